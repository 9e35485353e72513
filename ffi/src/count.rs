//! Exact counts and size estimates of key ranges.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::sync::Arc;

use crate::db::corering_db;
use crate::failure::Failure;
use crate::fork::reading;
use crate::guard::guarded;
use crate::iterator::{Iter, corering_scan_options};
use crate::object::using;
use crate::options::{self, corering_scan_flags::*};
use crate::snapshot::Reader;
use crate::status::corering_status::{self, *};
use crate::transaction::{Txn, corering_tx};

/// The exact number of entries that `corering_scan` would return with these options, which may be
/// null for all keys of keyspace 0. `limit`, `snapshot` and CORERING_SCAN_STRINGS_ONLY apply. No value
/// is copied or assembled, but every key is visited; `corering_estimate` avoids that.
///
/// All of keyspace 0, without those three options, is visited only by the first call. Later calls
/// take constant time while none of its keys has an expiry and overwritten values are in memory.
/// In return, each later write to keyspace 0 looks up whether its key exists.
///
/// Owns: the caller keeps the options.
/// Writes: `count`, 0 on failure.
/// Threads: any; runs in the calling thread; may wait for a write that is on its way to disk.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; POISONED; CORRUPT; IO.
/// Safety: `options` is null or begins with its size, its bounds have the stated lengths; `count` is
///   writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_count(
    db: *mut corering_db,
    options: *const corering_scan_options,
    count: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(count).required("count")?;
        let db = reading(db)?;
        let options = c.options(options, corering_scan_options::NEW)?;
        let is_plain = options.snapshot.is_null() && options.limit == 0 && !options.has(CORERING_SCAN_STRINGS_ONLY);
        out.set(match db.reader(&options::snapshot_of(options.snapshot, &db)?) {
            Reader::Latest(client) if is_plain => client.count(options.range(c, &db)?)?,
            Reader::Remote(remote, at) => {
                remote.count(at, options.for_cursor(options.range(c, &db)?), options.limit())?
            }
            Reader::Latest(_) | Reader::At(..) => Iter::open(&db, c, &options)?.count()?,
        });
        Ok(CORERING_OK)
    })
}

/// The exact number of entries that `corering_tx_scan` would return with these options, including
/// the transaction's own writes. No value is copied or assembled, but every key is visited. The
/// range counts as read; if `limit` is reached, only up to the last key counted.
///
/// Owns: the caller keeps the options.
/// Writes: `count`, 0 on failure.
/// Threads: one at a time per transaction; runs in the calling thread.
/// Status: OK; INVALID_ARGUMENT, also if the options name a snapshot; INVALID_HANDLE; CLOSED; FORKED;
///   KEY_TOO_LARGE; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; CORRUPT; IO.
/// Safety: `options` is null or begins with its size, its bounds have the stated lengths; `count` is
///   writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_count(
    tx: *mut corering_tx,
    options: *const corering_scan_options,
    count: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(count).required("count")?;
        let txn = using::<Arc<Txn>, _>(tx)?;
        out.set(Iter::over_transaction(&txn, c, options)?.count()?);
        Ok(CORERING_OK)
    })
}

/// Estimates the number of keys in a range, and the sum of the lengths of these keys and their
/// values. Overwritten, deleted and expired values do not count, and compression has no effect, so
/// this is not the size on disk. A collection of a Redis client counts as one key, without most of
/// its elements. `options` may be null for all keys of keyspace 0. `snapshot` applies; `limit` and
/// CORERING_SCAN_STRINGS_ONLY are refused; the other flags only select the bounds.
///
/// The cost is bounded for any range: usually a few thousand gets. Results for up to about a
/// thousand keys are exact, unless the range also holds very many deleted keys. Others are a sample,
/// and within 20 %. The error can be larger if less than 1 % of the stored versions in the range are
/// live, or if a few values that are not yet in a table hold most of the bytes.
///
/// Owns: the caller keeps the options.
/// Writes: `keys` and `bytes`, 0 on failure. Each may be null.
/// Threads: any; runs in the calling thread.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; POISONED; CORRUPT; IO.
/// Safety: `options` is null or begins with its size, its bounds have the stated lengths; `keys` and
///   `bytes` are null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_estimate(
    db: *mut corering_db,
    options: *const corering_scan_options,
    keys: *mut u64,
    bytes: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let (keys, bytes) = (c.out(keys), c.out(bytes));
        let db = reading(db)?;
        let options = c.options(options, corering_scan_options::NEW)?;
        let range = options.range(c, &db)?;
        if options.limit != 0 || options.has(CORERING_SCAN_STRINGS_ONLY) {
            return Err(Failure::argument("an estimate takes neither a limit nor CORERING_SCAN_STRINGS_ONLY"));
        }
        let estimate = match db.reader(&options::snapshot_of(options.snapshot, &db)?) {
            Reader::Latest(client) => client.estimate(range)?,
            Reader::At(client, view) => client.estimate_at(view, range)?,
            Reader::Remote(remote, at) => remote.estimate(at, range)?,
        };
        keys.set(estimate.keys);
        bytes.set(estimate.bytes);
        Ok(CORERING_OK)
    })
}
