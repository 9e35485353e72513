//! Named keyspaces: opening, listing and dropping them.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_void;

use crate::backend::either;
use crate::db::corering_db;
use crate::failure::Failure;
use crate::fork::{reading, writing};
use crate::guard::guarded;
use crate::status::corering_status::{self, *};
use crate::value::corering_value;

/// Flags of `corering_keyspace_open`. Without them, a missing keyspace is created.
#[allow(non_camel_case_types)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_keyspace_flags {
    /// Return NOT_FOUND instead of creating the keyspace.
    CORERING_KEYSPACE_MUST_EXIST = 1,
    /// Fail with INVALID_ARGUMENT if the keyspace exists.
    CORERING_KEYSPACE_MUST_NOT_EXIST = 2,
}
use corering_keyspace_flags::*;

/// The number of the keyspace with this name, which has 1 to 255 bytes. Use it as `keyspace` in any
/// options. It is the same after a restart and in backups, until the keyspace is dropped.
///
/// Names get the numbers from 65279 down to 32768, skipping those that hold keys. A program that
/// also chooses numbers itself should stay below 32768.
///
/// Owns: the caller keeps the name.
/// Writes: `keyspace`, 0 unless the status is OK.
/// Threads: any; blocks until a new keyspace is durable.
/// Status: OK; NOT_FOUND; INVALID_ARGUMENT, also for a new name in a read-only database; INVALID_HANDLE; CLOSED;
///   FORKED; KEY_TOO_LARGE; BUSY; NO_SPACE; POISONED; CORRUPT; IO.
/// Safety: `name` has `name_len` bytes; `keyspace` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_keyspace_open(
    db: *mut corering_db,
    name: *const c_void,
    name_len: usize,
    flags: u32,
    keyspace: *mut u32,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(keyspace).required("keyspace")?;
        let db = reading(db)?;
        let name = c.key(name, name_len)?;
        let found = match flags {
            0 => Some(either!(db.client(), |client| client.keyspace(name).wait()?)),
            _ if flags == CORERING_KEYSPACE_MUST_EXIST as u32 => {
                either!(db.client(), |client| client.find_keyspace(name)?)
            }
            _ if flags == CORERING_KEYSPACE_MUST_NOT_EXIST as u32 => {
                Some(either!(db.client(), |client| client.create_keyspace(name).wait()?))
            }
            _ => return Err(Failure::argument(format!("flags is {flags}; use 0 or one of corering_keyspace_flags"))),
        };
        let Some(found) = found else { return Ok(CORERING_NOT_FOUND) };
        out.set(found.0.into());
        Ok(CORERING_OK)
    })
}

/// Lists the named keyspaces, ordered by name. Each entry of the list is one byte with the length of
/// the name, followed by the name. `corering_count` and `corering_estimate` give their sizes.
///
/// Owns: the caller owns `names` and releases it with `corering_value_free`.
/// Writes: `names`, which is empty if there are none.
/// Threads: any; runs in the calling thread, without waiting for a write.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; TOO_MANY_HANDLES; CORRUPT; IO.
/// Safety: `names` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_keyspace_list(db: *mut corering_db, names: *mut corering_value) -> corering_status {
    guarded!(|c| {
        let out = c.out(names).required("names")?;
        let db = reading(db)?;
        let entries = either!(db.client(), |client| client.keyspaces()?)
            .into_iter()
            .map(|(name, _)| std::iter::once(name.len() as u8).chain(name));
        out.set(corering_value::publish_bytes(entries.flatten().collect(), 0, 0)?);
        Ok(CORERING_OK)
    })
}

/// Deletes a named keyspace with all its keys, in constant time. Calls with its number fail with
/// INVALID_ARGUMENT from then on, except for reads from a snapshot. The name gets a new number if it is
/// opened again; the old one is reused only after all others.
///
/// Owns: the caller keeps the name.
/// Writes: nothing.
/// Threads: any; blocks until the drop is durable.
/// Status: OK; NOT_FOUND; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BUSY; NO_SPACE;
///   POISONED; CORRUPT; IO.
/// Safety: `name` has `name_len` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_keyspace_drop(
    db: *mut corering_db,
    name: *const c_void,
    name_len: usize,
) -> corering_status {
    guarded!(|c| {
        let db = writing(db)?;
        let existed = either!(db.client(), |client| client.drop_keyspace(c.key(name, name_len)?).wait()?);
        Ok(if existed { CORERING_OK } else { CORERING_NOT_FOUND })
    })
}
