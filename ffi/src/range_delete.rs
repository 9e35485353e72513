//! Range deletes: on the database, in batches and in transactions.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::sync::{Arc, Mutex};

use crate::backend::either;
use crate::batch::{Batch, corering_batch, lock};
use crate::db::{Db, corering_db};
use crate::engine::ScanRange;
use crate::failure::Failure;
use crate::fork::writing;
use crate::guard::guarded;
use crate::iterator::corering_scan_options;
use crate::object::using;
use crate::options::{self, corering_scan_flags::*, corering_write_options};
use crate::raw::Caller;
use crate::status::corering_status::{self, *};
use crate::transaction::{Txn, corering_tx};

/// Converts the options, and refuses those that would promise to delete less than the whole range.
fn range_of(c: &Caller, raw: *const corering_scan_options, db: &Db) -> Result<ScanRange, Failure> {
    if raw.is_null() {
        return Err(Failure::argument("range is null; options without bounds delete a whole keyspace"));
    }
    let options = c.options(raw, corering_scan_options::NEW)?;
    if options.limit != 0 || !options.snapshot.is_null() || options.has(CORERING_SCAN_STRINGS_ONLY) {
        return Err(Failure::argument("a range delete takes no limit, snapshot or CORERING_SCAN_STRINGS_ONLY"));
    }
    let range = options.range(c, db)?;
    if options.upper.is_null() && options.lower_len + options.prefix_len == 0 && !options.has(CORERING_SCAN_ALL_KEYS) {
        db.messages.warn(&format!(
            "a range delete without bounds covers all of keyspace {}: set CORERING_SCAN_ALL_KEYS if that is intended, \
             and CORERING_SCAN_BOUNDED to refuse it",
            range.keyspace.0
        ));
    }
    Ok(range)
}

/// Deletes all keys of a range, atomically on all shards. The time does not depend on the number of
/// keys; compaction frees their space later. `range` gives the keyspace, bounds and prefix as for a
/// scan, and must not have a limit, a snapshot or CORERING_SCAN_STRINGS_ONLY. **A null bound is no
/// bound**, so set CORERING_SCAN_BOUNDED unless you mean to delete to the end. `options` may be null;
/// its guards and durability apply. With several shards the call always waits for the disk.
///
/// Owns: the caller keeps both options.
/// Writes: to `version`, if not null, the commit's version. It may be 0 if the bounds allow no key.
/// Threads: any; blocks until the write is durable.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BUSY; NO_SPACE; POISONED;
///   the failures of guards.
/// Safety: `range` and `options` begin with their size, the bounds have the stated lengths; `version`
///   is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_delete_range(
    db: *mut corering_db,
    range: *const corering_scan_options,
    options: *const corering_write_options,
    version: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let version = c.out(version);
        let db = writing(db)?;
        let (range, write) = (range_of(c, range, &db)?, options::write(c, options, &db)?);
        write.check_applied(|keyspace| keyspace != range.keyspace, || true)?;
        version.set(
            either!(db.client(), |client| client.delete_range_guarded(range, write.guards, write.options).wait()?).0,
        );
        Ok(CORERING_OK)
    })
}

/// Adds a range delete to the batch; see `corering_delete_range`. It also deletes the batch's earlier
/// writes in the range, and not its later ones. Submit the batch to a queue to delete without blocking.
///
/// Owns: the caller keeps `range`; its bounds are copied.
/// Writes: nothing.
/// Threads: one at a time per batch; does not wait.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BATCH_TOO_LARGE.
/// Safety: `range` begins with its size, its bounds have the stated lengths.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_batch_delete_range(
    batch: *mut corering_batch,
    range: *const corering_scan_options,
) -> corering_status {
    guarded!(|c| {
        let batch = using::<Mutex<Batch>, _>(batch)?;
        let mut batch = lock(&batch)?;
        let range = range_of(c, range, &batch.db)?;
        batch.delete_range(range)?;
        Ok(CORERING_OK)
    })
}

/// Deletes a range in the transaction; see `corering_delete_range`. It also deletes the
/// transaction's earlier writes in the range, and later reads see that. It is not a read: the commit
/// also deletes keys that others have written in the meantime.
///
/// Owns: the caller keeps `range`; its bounds are copied.
/// Writes: nothing.
/// Threads: one at a time per transaction; does not wait.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; READ_ONLY; CONFLICT;
///   TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE.
/// Safety: `range` begins with its size, its bounds have the stated lengths.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_delete_range(
    tx: *mut corering_tx,
    range: *const corering_scan_options,
) -> corering_status {
    guarded!(|c| {
        let txn = using::<Arc<Txn>, _>(tx)?;
        let range = range_of(c, range, &txn.db)?;
        either!(&mut txn.lock()?, |tx| tx.delete_range(range)?);
        Ok(CORERING_OK)
    })
}
