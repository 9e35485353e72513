//! The log messages of a database.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_char;

use crate::db::corering_db;
use crate::engine::{MESSAGE_LEN_MAX, MESSAGES_MAX, Message, MessageLevel};
use crate::fork::serving;
use crate::guard::guarded;
use crate::raw::c_struct;
use crate::span;
use crate::status::corering_status::{self, *};

/// The number of log messages that a database queues.
pub const CORERING_MESSAGES_MAX: usize = 256;

const _: () = assert!(CORERING_MESSAGES_MAX == MESSAGES_MAX && MESSAGE_LEN_MAX < 2048);

/// The severity of a log message. The numbers are those of Python's `logging`.
#[allow(non_camel_case_types)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_level {
    /// Normal operation, such as a recovery or the end of a failure.
    CORERING_LEVEL_INFO = 20,
    /// A failure that the engine retries or works around.
    CORERING_LEVEL_WARNING = 30,
    /// A failure that affects calls or data, such as a full disk or a damaged block.
    CORERING_LEVEL_ERROR = 40,
}
use corering_level::*;

/// A log message.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_message {
    /// When it was logged, in milliseconds since 1970.
    pub time_ms: u64,
    /// The number of messages dropped directly before this one, because the queue was full.
    pub dropped: u64,
    /// A `corering_level`.
    pub level: u32,
    /// The length of `text` without its zero byte.
    pub text_len: u32,
    /// One line of zero-terminated UTF-8, with control characters escaped, truncated to fit. The
    /// wording may change between releases.
    pub text: [c_char; 2048],
}

c_struct!(plain corering_message);

impl corering_message {
    fn of(message: &Message) -> corering_message {
        let level = match message.level {
            MessageLevel::Info => CORERING_LEVEL_INFO,
            MessageLevel::Warning => CORERING_LEVEL_WARNING,
            MessageLevel::Error => CORERING_LEVEL_ERROR,
        };
        let mut text = [0; 2048];
        text.iter_mut().zip(message.text.bytes()).for_each(|(to, byte)| *to = byte as c_char);
        let (time_ms, dropped, text_len) = (message.time_ms, message.dropped, message.text.len() as u32);
        corering_message { time_ms, dropped, level: level as u32, text_len, text }
    }
}

/// Takes the database's oldest log message, waiting up to `wait_ms`; 0 does not wait, and
/// CORERING_WAIT_FOREVER has no timeout. Messages report recovery, a full disk, a damaged block, a
/// failing log archive and the like. Every open logs a summary at level INFO.
///
/// A database queues up to CORERING_MESSAGES_MAX messages and then drops the oldest, so a program
/// need not read them. Messages that are unread at `corering_close`, or that it logs, are lost.
///
/// Owns: the caller keeps the struct; there is nothing to free.
/// Writes: `message`, zeroes if there is none.
/// Threads: any; each message goes to one caller.
/// Status: OK; END on timeout; CLOSED, also if the database is closed during the wait;
///   INVALID_ARGUMENT; INVALID_HANDLE; FORKED, also for a read-only database.
/// Safety: `message` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_next_message(
    db: *mut corering_db,
    wait_ms: u64,
    message: *mut corering_message,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(message).required("message")?;
        let db = serving(db)?;
        let Some(next) = db.messages.wait(span::timeout(wait_ms)?)? else { return Ok(CORERING_END) };
        out.set(corering_message::of(&next));
        Ok(CORERING_OK)
    })
}

/// Returns the number of queued log messages. It takes no lock and makes no system call, so a
/// binding can call it after each operation.
///
/// Owns: nothing.
/// Writes: `count`, 0 on failure.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED, also for a read-only database.
/// Safety: `count` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_message_count(db: *mut corering_db, count: *mut usize) -> corering_status {
    guarded!(|c| {
        let out = c.out(count).required("count")?;
        out.set(serving(db)?.messages.count());
        Ok(CORERING_OK)
    })
}

/// Returns a file descriptor that is readable while log messages are queued. When it is, call
/// `corering_next_message` with a `wait_ms` of 0 until END. Do not read or close it.
///
/// Owns: the database owns the descriptor. Remove it from the event loop before `corering_close`.
/// Writes: `fd`, 0 on failure. Each call returns the same descriptor.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED, also for a read-only database; IO.
/// Safety: `fd` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_message_fd(db: *mut corering_db, fd: *mut i32) -> corering_status {
    guarded!(|c| {
        let out = c.out(fd).required("fd")?;
        out.set(serving(db)?.messages.fd()?);
        Ok(CORERING_OK)
    })
}
