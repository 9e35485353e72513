//! Converts C pointers to Rust slices. No other module does.
//!
//! Guards: rejects null pointers, impossible lengths, misaligned arrays and option structs that are
//! only partly understood. Outputs are zeroed at the start of a call, so they are zero after a
//! failure. That a non-null pointer really points to the stated number of bytes cannot be checked.
//! The caller promises it, under "Safety" in each exported function's comment, and a `Caller` is
//! the proof of that promise.

#![allow(unsafe_code)]

use std::ffi::{CStr, c_char, c_void};
use std::marker::PhantomData;
use std::ptr;

use crate::engine::{Error, KEY_LEN_MAX, VALUE_LEN_MAX};
use crate::failure::Failure;

/// A type for which all-zero bytes are a valid value.
///
/// # Safety
/// All-zero bytes must be a valid value of the type.
pub(crate) unsafe trait Zeroable: Copy {}

/// A type for which every bit pattern is a valid value.
///
/// # Safety
/// Every bit pattern must be a valid value of the type.
pub(crate) unsafe trait Plain: Zeroable {}

/// An extensible struct that begins with its size as the program was compiled.
///
/// # Safety
/// The type must be `repr(C)`, and its first field must be that size, as a `usize`.
pub(crate) unsafe trait Growing: Plain {
    /// Its size in the first version that had it.
    const LEN_MIN: usize;
}

macro_rules! mark {
    ($trait:ident: $($type:ty),* $(,)?) => {$(
        // SAFETY: integers and raw pointers have no invalid bits; a `bool` and a status may be zero.
        unsafe impl $trait for $type {}
    )*};
}

mark!(Zeroable: u8, u32, i32, u64, i64, usize, bool);
mark!(Plain: u8, u32, i32, u64, i64, usize);

// SAFETY: null is a value of a raw pointer.
unsafe impl<T> Zeroable for *mut T {}
// SAFETY: null is a value of a raw pointer.
unsafe impl<T> Zeroable for *const T {}

/// Lets the modules that define the header's structs mark them without an `unsafe` of their own.
macro_rules! c_struct {
    (zeroable $($type:ty),* $(,)?) => {$(
        // SAFETY: `repr(C)`, of integers, raw pointers and statuses; all may be zero.
        #[allow(unsafe_code)]
        unsafe impl $crate::raw::Zeroable for $type {}
    )*};
    (plain $($type:ty),* $(,)?) => {$(
        $crate::raw::c_struct!(zeroable $type);
        // SAFETY: `repr(C)`, of integers and raw pointers only.
        #[allow(unsafe_code)]
        unsafe impl $crate::raw::Plain for $type {}
    )*};
    (growing $type:ty, first_len $len:expr) => {
        $crate::raw::c_struct!(plain $type);
        const _: () = assert!(std::mem::offset_of!($type, struct_size) == 0);
        // SAFETY: as above; the assertion shows that the size is the first field.
        #[allow(unsafe_code)]
        unsafe impl $crate::raw::Growing for $type {
            const LEN_MIN: usize = $len;
        }
    };
}
pub(crate) use c_struct;

/// A larger `struct_size` is treated as uninitialized.
const STRUCT_LEN_MAX: usize = 4096;

/// Proof of the C caller's promise about the pointers that it passed, valid for the duration of the
/// call.
pub(crate) struct Caller(());

impl Caller {
    /// # Safety
    /// Called in an `unsafe extern "C"` function whose documented contract covers every pointer that is then given to
    /// the methods of this value.
    #[inline]
    pub(crate) unsafe fn promised() -> Caller {
        Caller(())
    }

    #[inline]
    pub(crate) fn bytes(&self, what: &'static str, data: *const c_void, len: usize) -> Result<&[u8], Failure> {
        self.array(what, data.cast::<u8>(), len)
    }

    #[inline]
    pub(crate) fn key(&self, data: *const c_void, len: usize) -> Result<&[u8], Failure> {
        if len > KEY_LEN_MAX {
            return Err(Error::KeyTooLarge { len: len as u64, max: KEY_LEN_MAX as u64 }.into());
        }
        self.bytes("the key", data, len)
    }

    #[inline]
    pub(crate) fn value(&self, data: *const c_void, len: usize) -> Result<&[u8], Failure> {
        if len > VALUE_LEN_MAX {
            return Err(Error::ValueTooLarge { len: len as u64, max: VALUE_LEN_MAX as u64 }.into());
        }
        self.bytes("the value", data, len)
    }

    #[inline]
    pub(crate) fn array<T: Plain>(&self, what: &'static str, data: *const T, count: usize) -> Result<&[T], Failure> {
        if count == 0 {
            return Ok(&[]);
        }
        check_array(what, data, count)?;
        // SAFETY: not null, aligned, of a possible size; the caller promises that it is readable during the call.
        Ok(unsafe { std::slice::from_raw_parts(data, count) })
    }

    /// Reads a required struct.
    #[inline]
    pub(crate) fn read_struct<T: Plain>(&self, what: &'static str, data: *const T) -> Result<T, Failure> {
        if data.is_null() {
            return Err(Failure::argument(format!("{what} is null")));
        }
        // SAFETY: not null; the caller promises that it is readable; no alignment is required.
        Ok(unsafe { data.read_unaligned() })
    }

    /// Reads an options struct of any version. Fields unknown to the program come from `default`.
    /// Fields unknown to this library must be zero. Null gives the default.
    #[inline]
    pub(crate) fn options<T: Growing>(&self, raw: *const T, default: T) -> Result<T, Failure> {
        if raw.is_null() { Ok(default) } else { self.read_options(raw, default) }
    }

    fn read_options<T: Growing>(&self, raw: *const T, default: T) -> Result<T, Failure> {
        // SAFETY: not null; the caller promises a struct that begins with its size.
        let len = unsafe { raw.cast::<usize>().read_unaligned() };
        if !(T::LEN_MIN..=STRUCT_LEN_MAX).contains(&len) {
            return Err(Failure::argument(format!(
                "struct_size is {len}; set it to the size of the struct, or call the struct's _init function"
            )));
        }
        let known = len.min(size_of::<T>());
        let mut options = default;
        // SAFETY: the caller promises `len` readable bytes; `known` of them fit; every bit pattern is a `T`.
        unsafe { ptr::copy_nonoverlapping(raw.cast::<u8>(), ptr::from_mut(&mut options).cast::<u8>(), known) };
        // SAFETY: as above, the rest of the `len` bytes.
        let unknown = unsafe { std::slice::from_raw_parts(raw.cast::<u8>().add(known), len - known) };
        if unknown.iter().any(|byte| *byte != 0) {
            return Err(Failure::argument("the options set a field that is unknown to this version of the library"));
        }
        Ok(options)
    }

    /// Fills an options struct of `len` bytes, of whatever version, with `default`.
    pub(crate) fn init_options<T: Growing>(&self, raw: *mut T, len: usize, default: &T) -> Result<(), Failure> {
        if raw.is_null() {
            return Err(Failure::argument("the options are null"));
        }
        if !(T::LEN_MIN..=STRUCT_LEN_MAX).contains(&len) {
            return Err(Failure::argument(format!("{len} is not the size of an options struct")));
        }
        let known = len.min(size_of::<T>());
        // SAFETY: the caller promises `len` writable bytes; `default` has `known` of them.
        unsafe {
            ptr::write_bytes(raw.cast::<u8>(), 0, len);
            ptr::copy_nonoverlapping(ptr::from_ref(default).cast::<u8>(), raw.cast::<u8>(), known);
            raw.cast::<usize>().write_unaligned(len);
        }
        Ok(())
    }

    /// Fills an extensible output struct, up to the `struct_size` that the program has set.
    pub(crate) fn fill<T: Growing>(&self, raw: *mut T, filled: &T) -> Result<(), Failure> {
        let len = self.read_struct("the struct", raw.cast_const().cast::<usize>())?;
        self.init_options(raw, len, filled)
    }

    /// Reads a zero-terminated string.
    pub(crate) fn text(&self, what: &'static str, text: *const c_char) -> Result<&CStr, Failure> {
        if text.is_null() {
            return Err(Failure::argument(format!("{what} is null")));
        }
        // SAFETY: not null; the caller promises a zero byte at the end.
        Ok(unsafe { CStr::from_ptr(text) })
    }

    /// Zeroes and wraps one output. Writes to a null pointer are ignored.
    #[inline]
    pub(crate) fn out<T: Zeroable>(&self, dest: *mut T) -> Out<'_, T> {
        if !dest.is_null() {
            // SAFETY: not null; the caller promises that it is writable.
            unsafe { ptr::write_bytes(dest.cast::<u8>(), 0, size_of::<T>()) };
        }
        Out { dest, call: PhantomData }
    }

    /// Zeroes and wraps an array of `count` outputs.
    pub(crate) fn outs<T: Zeroable>(
        &self,
        what: &'static str,
        dest: *mut T,
        count: usize,
    ) -> Result<Outs<'_, T>, Failure> {
        if count > 0 {
            check_array(what, dest, count)?;
            // SAFETY: not null, aligned, of a possible size; the caller promises that it is writable.
            unsafe { ptr::write_bytes(dest, 0, count) };
        }
        Ok(Outs { dest, count, call: PhantomData })
    }

    /// Wraps the caller's byte buffer.
    #[inline]
    pub(crate) fn buffer(&self, dest: *mut c_void, capacity: usize) -> Result<Buffer<'_>, Failure> {
        if dest.is_null() && capacity > 0 {
            return Err(Failure::argument("the buffer is null, but its capacity is not 0"));
        }
        Ok(Buffer { dest: dest.cast(), capacity, call: PhantomData })
    }
}

#[inline]
fn check_array<T>(what: &'static str, data: *const T, count: usize) -> Result<(), Failure> {
    if !data.is_null() && data.is_aligned() && count <= isize::MAX as usize / size_of::<T>() {
        return Ok(());
    }
    Err(array_fault(what, data, count))
}

#[cold]
fn array_fault<T>(what: &'static str, data: *const T, count: usize) -> Failure {
    Failure::argument(if data.is_null() {
        format!("{what}: a null pointer with a length of {count}")
    } else if !data.is_aligned() {
        format!("{what}: the address {data:p} is not aligned")
    } else {
        format!("{what}: a length of {count} is more than memory can hold")
    })
}

/// One output parameter.
#[derive(Clone, Copy)]
pub(crate) struct Out<'c, T> {
    dest: *mut T,
    call: PhantomData<&'c Caller>,
}

impl<T: Zeroable> Out<'_, T> {
    /// Rejects null for a required output.
    #[inline]
    pub(crate) fn required(self, what: &'static str) -> Result<Self, Failure> {
        if self.dest.is_null() {
            return Err(Failure::argument(format!("the output {what} is null")));
        }
        Ok(self)
    }

    #[inline]
    pub(crate) fn set(self, value: T) {
        if !self.dest.is_null() {
            // SAFETY: not null; the caller promises that it is writable; no alignment is required.
            unsafe { self.dest.write_unaligned(value) };
        }
    }
}

/// An output array.
pub(crate) struct Outs<'c, T> {
    dest: *mut T,
    count: usize,
    call: PhantomData<&'c Caller>,
}

impl<T: Zeroable> Outs<'_, T> {
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// Zeroes all outputs again.
    pub(crate) fn clear(&self) {
        // SAFETY: the array that was checked when this was made; empty ones may be null, and nothing is written there.
        (0..self.count).for_each(|index| unsafe { ptr::write_bytes(self.dest.add(index), 0, 1) });
    }

    pub(crate) fn set(&self, index: usize, value: T) {
        assert!(index < self.count, "an output beyond the end of the array");
        // SAFETY: within the array that was checked when this was made.
        unsafe { self.dest.add(index).write(value) };
    }
}

/// The caller's buffer, for output whose length is not known in advance.
#[derive(Clone, Copy)]
pub(crate) struct Buffer<'c> {
    dest: *mut u8,
    capacity: usize,
    call: PhantomData<&'c Caller>,
}

impl Buffer<'_> {
    /// Copies all of `bytes`, or nothing if they do not fit. Returns whether they fit.
    #[inline]
    pub(crate) fn put(self, bytes: &[u8]) -> bool {
        if bytes.len() > self.capacity {
            return false;
        }
        if !bytes.is_empty() {
            // SAFETY: the caller promises `capacity` writable bytes, which are at least as many; `copy` lets them overlap.
            unsafe { ptr::copy(bytes.as_ptr(), self.dest, bytes.len()) };
        }
        true
    }

    /// Like [`Buffer::put`], but advances past the copied bytes. Returns their address, which is never null.
    #[inline]
    pub(crate) fn append(&mut self, bytes: &[u8]) -> Option<*const c_void> {
        let dest = self.dest;
        if dest.is_null() {
            return bytes.is_empty().then_some(c"".as_ptr().cast());
        }
        if !self.put(bytes) {
            return None;
        }
        // SAFETY: `bytes.len()` bytes of the buffer were just written.
        self.dest = unsafe { dest.add(bytes.len()) };
        self.capacity -= bytes.len();
        Some(dest.cast())
    }

    /// Copies as much of `text` as fits, and zero-terminates it unless the capacity is 0.
    pub(crate) fn put_text(self, text: &str) {
        let Some(text_capacity) = self.capacity.checked_sub(1) else { return };
        let len = text.floor_char_boundary(text_capacity);
        self.put(&text.as_bytes()[..len]);
        // SAFETY: `len` is less than `capacity`.
        unsafe { self.dest.add(len).write(0) };
    }
}
