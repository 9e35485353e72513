//! Status names and predicates, and the message and errno of the last failure.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::{c_char, c_void};

use crate::failure;
use crate::guard::guarded;
use crate::status::corering_status::{self, *};

/// A status's name, such as "not_found"; "unknown" for a number that this version does not have.
///
/// Owns: the library; the text is static.
/// Writes: nothing.
/// Threads: any.
/// Status: none.
/// Safety: no pointers.
#[unsafe(no_mangle)]
pub extern "C" fn corering_status_name(status: i32) -> *const c_char {
    corering_status::from_number(status).map_or(c"unknown", corering_status::name).as_ptr()
}

/// Whether nothing was done and the same call may succeed later.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: any.
/// Status: none.
/// Safety: no pointers.
#[unsafe(no_mangle)]
pub extern "C" fn corering_status_is_retryable(status: i32) -> bool {
    corering_status::from_number(status).is_some_and(corering_status::is_retryable)
}

/// Whether a write that was not acknowledged may still have committed. Every other error means that
/// nothing was written. A status unknown to this version could mean anything, so the result is
/// true.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: any.
/// Status: none.
/// Safety: no pointers.
#[unsafe(no_mangle)]
pub extern "C" fn corering_status_may_have_committed(status: i32) -> bool {
    corering_status::from_number(status).is_none_or(corering_status::may_have_committed)
}

/// Returns the message of this thread's last failed call, which names the argument, file, byte,
/// limit or process. The text is UTF-8, zero-terminated and truncated to fit. Successful calls do
/// not change it. It is empty if no call on this thread has failed.
///
/// Owns: the caller keeps the buffer.
/// Writes: `buffer`; the text's length without the zero byte to `len`, if not null.
/// Threads: any; each has its own text.
/// Status: OK; BUFFER_TOO_SMALL if the text was truncated; INVALID_ARGUMENT for a null buffer with
///   a capacity (the message is kept).
/// Safety: `buffer` has space for `capacity` bytes; `len` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_error_message(
    buffer: *mut c_char,
    capacity: usize,
    len: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let len = c.out(len);
        let text = failure::last_message();
        let Ok(buffer) = c.buffer(buffer.cast::<c_void>(), capacity) else {
            return Ok(CORERING_ERROR_INVALID_ARGUMENT);
        };
        len.set(text.len());
        buffer.put_text(&text);
        Ok(if text.len() < capacity { CORERING_OK } else { CORERING_BUFFER_TOO_SMALL })
    })
}

/// Returns the errno of this thread's last failed call, if that failed with IO or NO_SPACE; 0 if
/// the last failure has none. Successful calls do not change it.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: any; each has its own number.
/// Status: none.
/// Safety: no pointers.
#[unsafe(no_mangle)]
pub extern "C" fn corering_error_errno() -> i32 {
    failure::with_last(failure::Failure::errno)
}
