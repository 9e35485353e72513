//! Prepared transactions, for a two-phase commit with other databases.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_void;
use std::sync::Arc;

use crate::backend::Backend::{Local, Remote};
use crate::backend::{Started, either};
use crate::db::corering_db;
use crate::engine::Committed;
use crate::engine::prepared::check_name;
use crate::fork::writing;
use crate::guard::guarded;
use crate::object::using;
use crate::status::corering_status::{self, *};
use crate::transaction::{Txn, corering_tx};
use crate::update_buffered::publish_results;
use crate::value::corering_value;

/// The first phase of a two-phase commit: validates the transaction, stores it durably under a name
/// of 1 to 255 bytes, and ends it. Its keys are held, also over restarts, until
/// `corering_prepared_commit` or `corering_prepared_rollback`. Other calls that use them fail with
/// BUSY, or with CONFLICT in a transaction or snapshot.
///
/// Owns: the caller keeps the handle and the name, and releases `results` with `corering_value_free`.
/// Writes: `results`, if not null, as `corering_tx_commit_results` does.
/// Threads: one at a time per transaction; blocks until the prepare is durable.
/// Status: those of `corering_tx_commit_results`; WRONG_STATE if the name is prepared, or was resolved
///   in the last ten minutes; UNSUPPORTED during the upgrade of a cluster. After INVALID_ARGUMENT for
///   the name, the transaction stays open.
/// Safety: `name` has `name_len` bytes; `results` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_prepare(
    tx: *mut corering_tx,
    name: *const c_void,
    name_len: usize,
    results: *mut corering_value,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(results);
        let txn = using::<Arc<Txn>, _>(tx)?;
        txn.check_commit()?;
        let name = c.key(name, name_len)?;
        check_name(name)?;
        txn.db.follow_queued();
        let started: Started<Committed> = match txn.lock()? {
            Local(mut tx) => {
                let results = tx.update_results();
                Local(
                    tx.prepare_for(name, None)
                        .then(move |version| Ok(Committed { version, results: results.get().to_vec() })),
                )
            }
            Remote(tx) => Remote(tx.prepare(name)),
        };
        drop(txn);
        let prepared = started.wait()?;
        if !results.is_null() {
            out.set(publish_results(&prepared.results, prepared.version.0));
        }
        Ok(CORERING_OK)
    })
}

/// Lists the prepared transactions, oldest first. Each entry of the list is a `uint64_t` with the time
/// of the prepare in Unix milliseconds, one byte with the length of the name, and the name. Entries
/// are not aligned.
///
/// Owns: the caller owns `list` and releases it with `corering_value_free`.
/// Writes: `list`, which is empty if there are none.
/// Threads: any; may wait for writes in progress.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; TOO_MANY_HANDLES; BUSY; POISONED.
/// Safety: `list` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_prepared_list(db: *mut corering_db, list: *mut corering_value) -> corering_status {
    guarded!(|c| {
        let out = c.out(list).required("list")?;
        let db = writing(db)?;
        let entries = either!(db.client(), |client| client.prepared().wait()?)
            .into_iter()
            .filter(|info| info.coordinator.is_empty())
            .flat_map(|info| [&info.prepared_ms.to_ne_bytes()[..], &[info.name.len() as u8], &info.name].concat());
        out.set(corering_value::publish_bytes(entries.collect(), 0, 0)?);
        Ok(CORERING_OK)
    })
}

/// Commits a prepared transaction. For ten minutes, a repeated call has the same result.
///
/// Owns: the caller keeps the name.
/// Writes: the commit version to `version`, if not null.
/// Threads: any; blocks until the commit is durable and visible on all shards.
/// Status: OK; UNKNOWN_ID; WRONG_STATE if it was rolled back; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
///   FORKED; BUSY; NO_SPACE; POISONED: repeat the call after the next open; CORRUPT; IO.
/// Safety: `name` has `name_len` bytes; `version` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_prepared_commit(
    db: *mut corering_db,
    name: *const c_void,
    name_len: usize,
    version: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(version);
        let db = writing(db)?;
        out.set(either!(db.client(), |client| client.commit_prepared(c.key(name, name_len)?).wait()?).0);
        Ok(CORERING_OK)
    })
}

/// Rolls a prepared transaction back. For ten minutes, a repeated call has the same result, and a
/// prepare of the name fails even if the name was unknown.
///
/// Owns: the caller keeps the name.
/// Writes: nothing.
/// Threads: any; blocks until the rollback is durable.
/// Status: OK; NOT_FOUND; WRONG_STATE if it was committed; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
///   FORKED; BUSY; NO_SPACE; POISONED: repeat the call after the next open; CORRUPT; IO.
/// Safety: `name` has `name_len` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_prepared_rollback(
    db: *mut corering_db,
    name: *const c_void,
    name_len: usize,
) -> corering_status {
    guarded!(|c| {
        let db = writing(db)?;
        let was_prepared = either!(db.client(), |client| client.rollback_prepared(c.key(name, name_len)?).wait()?);
        Ok(if was_prepared { CORERING_OK } else { CORERING_NOT_FOUND })
    })
}
