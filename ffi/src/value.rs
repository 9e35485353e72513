//! Values that the library owns until the program frees them.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use crate::engine::Value;
use crate::failure::Failure;
use crate::guard::guarded;
use crate::object::{self, HandleKind, Object};
use crate::raw::c_struct;
use crate::registry;
use crate::status::corering_status::{self, *};

/// Bytes allocated by the library. Free them with `corering_value_free`. An all-zero value (null
/// `data`) means no value, and needs no freeing.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_value {
    /// The bytes; null only if there is no value. Valid until the value is freed.
    pub data: *const u8,
    pub len: usize,
    /// The commit that wrote it, for CORERING_IF_VERSION.
    pub version: u64,
    /// Expiry time in milliseconds since 1970; 0: never.
    pub expires_at_ms: u64,
    /// Internal to the library; do not change it.
    pub owner: u64,
}

c_struct!(plain corering_value);

impl corering_value {
    pub(crate) const NONE: corering_value =
        corering_value { data: std::ptr::null(), len: 0, version: 0, expires_at_ms: 0, owner: 0 };

    pub(crate) fn publish(value: Value) -> Result<corering_value, Failure> {
        Self::publish_bytes(value.bytes, value.version.0, value.expiry.0)
    }

    pub(crate) fn publish_bytes(bytes: Vec<u8>, version: u64, expires_at_ms: u64) -> Result<corering_value, Failure> {
        // The bytes stay where they are when the vector that owns them moves into the registry.
        let (data, len) = (bytes.as_ptr(), bytes.len());
        let owner = registry::insert(Object::Value(bytes))?;
        Ok(corering_value { data, len, version, expires_at_ms, owner })
    }

    pub(crate) fn free(self) -> Result<(), Failure> {
        object::retire_number(self.owner, HandleKind::Value).map(drop)
    }
}

/// Frees a value that the library returned, and zeroes it.
///
/// Owns: the value becomes invalid.
/// Writes: zeroes to `value`.
/// Threads: any.
/// Status: OK, also for null and for a value of zeroes; CLOSED if a copy of it was already freed;
///   INVALID_HANDLE if it is not one of the library's; FORKED.
/// Safety: `value` is null or points to a `corering_value`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_value_free(value: *mut corering_value) -> corering_status {
    guarded!(|c| {
        if value.is_null() {
            return Ok(CORERING_OK);
        }
        let to_free = c.read_struct("the value", value.cast_const())?;
        c.out(value);
        to_free.free()?;
        Ok(CORERING_OK)
    })
}
