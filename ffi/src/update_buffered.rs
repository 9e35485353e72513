//! Blind updates in batches and transactions, and their results.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_void;
use std::sync::{Arc, Mutex};

use crate::backend::Backend::Local;
use crate::backend::either;
use crate::batch::{Batch, corering_batch, lock};
use crate::engine::{Expiry, Update, UpdateResult};
use crate::failure::Failure;
use crate::guard::guarded;
use crate::object::using;
use crate::op::corering_condition;
use crate::options::{self, corering_write_options};
use crate::raw::Caller;
use crate::status::corering_status::{self, *};
use crate::transaction::{Txn, corering_tx};
use crate::transaction_keys;
use crate::value::corering_value;

/// Encodes results as an array of `int64_t`. The commit has succeeded, so running out of handles
/// omits them instead of failing the call.
pub(crate) fn publish_results(results: &[UpdateResult], version: u64) -> corering_value {
    if results.is_empty() {
        return corering_value::NONE;
    }
    let bytes = results.iter().flat_map(|result| result.to_integer().to_ne_bytes()).collect();
    corering_value::publish_bytes(bytes, version, 0).unwrap_or(corering_value::NONE)
}

/// The arguments that all blind updates have.
struct Target {
    key: *const c_void,
    key_len: usize,
    options: *const corering_write_options,
    index: *mut usize,
}

impl Target {
    /// Adds the update that `build` makes from the options' expiry to a batch.
    fn add_to_batch(
        self,
        c: &Caller,
        batch: *mut corering_batch,
        build: impl FnOnce(Expiry) -> Result<Update, Failure>,
    ) -> Result<corering_status, Failure> {
        let index = c.out(self.index);
        let batch = using::<Mutex<Batch>, _>(batch)?;
        let mut batch = lock(&batch)?;
        let key = c.key(self.key, self.key_len)?;
        let write = options::write(c, self.options, &batch.db)?.without_guards()?;
        index.set(batch.update(key, build(write.options.expiry)?, &write)?);
        Ok(CORERING_OK)
    }

    /// Like [`Target::add_to_batch`], for a transaction.
    fn add_to_tx(
        self,
        c: &Caller,
        tx: *mut corering_tx,
        build: impl FnOnce(Expiry) -> Result<Update, Failure>,
    ) -> Result<corering_status, Failure> {
        let index = c.out(self.index);
        let txn = using::<Arc<Txn>, _>(tx)?;
        let key = c.key(self.key, self.key_len)?;
        let write = transaction_keys::write(c, self.options, &txn)?;
        let update = build(write.options.expiry)?;
        index.set(either!(&mut txn.lock()?, |tx| tx.update(write.keyspace, key, update, write.options.session)?));
        Ok(CORERING_OK)
    }
}

/// Adds an increment to the batch. The commit applies it as `corering_incr` does. Its result is the
/// new number. `options` may be null; its keyspace, expiry and session apply. A `ttl_ms` counts
/// from this call.
///
/// This is a blind update: the commit computes it from the latest value, after the earlier writes
/// of the batch. If it fails there, the commit fails and writes nothing.
/// `corering_batch_commit_results` returns its result. Durability and guards in `options` are
/// treated as in `corering_batch_put`.
///
/// Owns: the caller keeps the key; it is copied.
/// Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
///   in the batch.
/// Threads: one at a time per batch; does not wait.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BATCH_TOO_LARGE.
/// Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `index` is null or
///   writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_batch_incr(
    batch: *mut corering_batch,
    key: *const c_void,
    key_len: usize,
    by: i64,
    options: *const corering_write_options,
    index: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let build = |expiry| Ok(Update::Incr { by, expiry });
        Target { key, key_len, options, index }.add_to_batch(c, batch, build)
    })
}

/// Adds an append to the batch. The commit applies it as `corering_append` does. Its result is the
/// new length. `options` may be null; its keyspace applies, and its expiry and session apply to a
/// new key. A `ttl_ms` counts from this call.
///
/// This is a blind update; see `corering_batch_incr`.
///
/// Owns: the caller keeps key and value; they are copied.
/// Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
///   in the batch.
/// Threads: one at a time per batch; does not wait.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE;
///   BATCH_TOO_LARGE.
/// Safety: `key` has `key_len` bytes, `value` has `value_len`; `options` is null or begins with its
///   size; `index` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_batch_append(
    batch: *mut corering_batch,
    key: *const c_void,
    key_len: usize,
    value: *const c_void,
    value_len: usize,
    options: *const corering_write_options,
    index: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let build = |expiry| Ok(Update::Append { bytes: c.value(value, value_len)?.to_vec(), expiry });
        Target { key, key_len, options, index }.add_to_batch(c, batch, build)
    })
}

/// Adds a conditional delete to the batch. The commit applies it if `condition` holds then, and
/// otherwise fails with CONDITION_FAILED. Its result is 1 if the key existed, else 0. `options` may
/// be null; its keyspace applies.
///
/// This is a blind update; see `corering_batch_incr`.
///
/// Owns: the caller keeps key and condition; they are copied.
/// Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
///   in the batch.
/// Threads: one at a time per batch; does not wait.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE;
///   BATCH_TOO_LARGE.
/// Safety: `key` has `key_len` bytes, the condition's `expected` has `expected_len`; `options` is
///   null or begins with its size; `index` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_batch_delete_if(
    batch: *mut corering_batch,
    key: *const c_void,
    key_len: usize,
    condition: *const corering_condition,
    options: *const corering_write_options,
    index: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let build = |_| Ok(Update::DeleteIf(c.read_struct("the condition", condition)?.to_engine(c)?));
        Target { key, key_len, options, index }.add_to_batch(c, batch, build)
    })
}

/// Adds a sequential put to the batch. The commit applies it as `corering_put_sequential` does. Its
/// result is the generated number: the key is `prefix` followed by that number in 20 decimal
/// digits, with leading zeros. `options` may be null; its keyspace, expiry and session apply. A
/// `ttl_ms` counts from this call.
///
/// This is a blind update; see `corering_batch_incr`.
///
/// Owns: the caller keeps prefix and value; they are copied.
/// Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
///   in the batch.
/// Threads: one at a time per batch; does not wait.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE;
///   BATCH_TOO_LARGE.
/// Safety: `prefix` has `prefix_len` bytes, `value` has `value_len`; `options` is null or begins
///   with its size; `index` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_batch_put_sequential(
    batch: *mut corering_batch,
    prefix: *const c_void,
    prefix_len: usize,
    value: *const c_void,
    value_len: usize,
    options: *const corering_write_options,
    index: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let build = |expiry| Ok(Update::PutSequential { value: c.value(value, value_len)?.to_vec(), expiry });
        Target { key: prefix, key_len: prefix_len, options, index }.add_to_batch(c, batch, build)
    })
}

/// Adds an expiry change to the batch. The commit applies it as `corering_expire` does, and a
/// missing key is not an error. Its result is 1 if the key existed, else 0. `options` may be null;
/// its keyspace and expiry apply, and without an expiry the key's expiry is removed. A `ttl_ms`
/// counts from this call.
///
/// This is a blind update; see `corering_batch_incr`.
///
/// Owns: the caller keeps the key; it is copied.
/// Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
///   in the batch.
/// Threads: one at a time per batch; does not wait.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BATCH_TOO_LARGE.
/// Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `index` is null or
///   writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_batch_expire(
    batch: *mut corering_batch,
    key: *const c_void,
    key_len: usize,
    options: *const corering_write_options,
    index: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let build = |expiry| Ok(Update::Expire(expiry));
        Target { key, key_len, options, index }.add_to_batch(c, batch, build)
    })
}

/// Adds an increment to the transaction. The commit applies it as `corering_incr` does. Its result
/// is the new number. `options` may be null; its keyspace, expiry and session apply. A `ttl_ms`
/// counts from this call.
///
/// This is a blind update: the commit computes it from the latest value, after the earlier writes
/// of the transaction. If it fails there, the commit fails and writes nothing.
/// `corering_tx_commit_results` returns its result. It is not a read, so transactions that only
/// update a key do not conflict over it. If another transaction has locked the key, the younger of
/// the two gets CONFLICT.
///
/// A later get or scan of the key sees the update, or fails with the status that the update would
/// have, and makes the transaction depend on the key. A rollback to a savepoint discards the
/// update, and its index is used again. A transaction can have 1048576 blind updates.
///
/// Owns: the caller keeps the key; it is copied.
/// Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
///   in the transaction.
/// Threads: one at a time per transaction; does not wait.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; CONFLICT;
///   TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; READ_ONLY; NO_SESSION;
///   WRONG_SECRET.
/// Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `index` is null or
///   writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_incr(
    tx: *mut corering_tx,
    key: *const c_void,
    key_len: usize,
    by: i64,
    options: *const corering_write_options,
    index: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let build = |expiry| Ok(Update::Incr { by, expiry });
        Target { key, key_len, options, index }.add_to_tx(c, tx, build)
    })
}

/// Adds an append to the transaction. The commit applies it as `corering_append` does. Its result
/// is the new length. `options` may be null; its keyspace applies, and its expiry and session apply
/// to a new key. A `ttl_ms` counts from this call.
///
/// This is a blind update; see `corering_tx_incr`.
///
/// Owns: the caller keeps key and value; they are copied.
/// Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
///   in the transaction.
/// Threads: one at a time per transaction; does not wait.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE;
///   CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; READ_ONLY;
///   NO_SESSION; WRONG_SECRET.
/// Safety: `key` has `key_len` bytes, `value` has `value_len`; `options` is null or begins with its
///   size; `index` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_append(
    tx: *mut corering_tx,
    key: *const c_void,
    key_len: usize,
    value: *const c_void,
    value_len: usize,
    options: *const corering_write_options,
    index: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let build = |expiry| Ok(Update::Append { bytes: c.value(value, value_len)?.to_vec(), expiry });
        Target { key, key_len, options, index }.add_to_tx(c, tx, build)
    })
}

/// Adds a conditional delete to the transaction. The commit applies it if `condition` holds then,
/// and otherwise fails with CONDITION_FAILED. Its result is 1 if the key existed, else 0. `options`
/// may be null; its keyspace applies.
///
/// This is a blind update; see `corering_tx_incr`. Unlike `corering_tx_put_if`, it does not read
/// the key.
///
/// Owns: the caller keeps key and condition; they are copied.
/// Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
///   in the transaction.
/// Threads: one at a time per transaction; does not wait.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE;
///   CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; READ_ONLY;
///   NO_SESSION; WRONG_SECRET.
/// Safety: `key` has `key_len` bytes, the condition's `expected` has `expected_len`; `options` is
///   null or begins with its size; `index` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_delete_if(
    tx: *mut corering_tx,
    key: *const c_void,
    key_len: usize,
    condition: *const corering_condition,
    options: *const corering_write_options,
    index: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let build = |_| Ok(Update::DeleteIf(c.read_struct("the condition", condition)?.to_engine(c)?));
        Target { key, key_len, options, index }.add_to_tx(c, tx, build)
    })
}

/// Adds a sequential put to the transaction. The commit applies it as `corering_put_sequential`
/// does. Its result is the generated number: the key is `prefix` followed by that number in 20
/// decimal digits, with leading zeros. `options` may be null; its keyspace, expiry and session
/// apply. A `ttl_ms` counts from this call.
///
/// This is a blind update; see `corering_tx_incr`. The transaction's own gets and scans do not see
/// the new key.
///
/// Owns: the caller keeps prefix and value; they are copied.
/// Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
///   in the transaction.
/// Threads: one at a time per transaction; does not wait.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE;
///   CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; READ_ONLY;
///   NO_SESSION; WRONG_SECRET.
/// Safety: `prefix` has `prefix_len` bytes, `value` has `value_len`; `options` is null or begins
///   with its size; `index` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_put_sequential(
    tx: *mut corering_tx,
    prefix: *const c_void,
    prefix_len: usize,
    value: *const c_void,
    value_len: usize,
    options: *const corering_write_options,
    index: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let build = |expiry| Ok(Update::PutSequential { value: c.value(value, value_len)?.to_vec(), expiry });
        Target { key: prefix, key_len: prefix_len, options, index }.add_to_tx(c, tx, build)
    })
}

/// Adds an expiry change to the transaction. The commit applies it as `corering_expire` does, and a
/// missing key is not an error. Its result is 1 if the key existed, else 0. `options` may be null;
/// its keyspace and expiry apply, and without an expiry the key's expiry is removed. A `ttl_ms`
/// counts from this call.
///
/// This is a blind update; see `corering_tx_incr`.
///
/// Owns: the caller keeps the key; it is copied.
/// Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
///   in the transaction.
/// Threads: one at a time per transaction; does not wait.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; CONFLICT;
///   TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; READ_ONLY; NO_SESSION;
///   WRONG_SECRET.
/// Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `index` is null or
///   writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_expire(
    tx: *mut corering_tx,
    key: *const c_void,
    key_len: usize,
    options: *const corering_write_options,
    index: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let build = |expiry| Ok(Update::Expire(expiry));
        Target { key, key_len, options, index }.add_to_tx(c, tx, build)
    })
}

/// Like `corering_batch_commit`, and returns the results of the batch's blind updates. The bytes of
/// `results` are one `int64_t` for each update, in the order in which they were added, and in the
/// machine's byte order. They may be unaligned, so read them with `memcpy`. If the limit on open
/// handles is reached, the commit succeeds without results.
///
/// Owns: the caller keeps the batch, and releases `results` with `corering_value_free`.
/// Writes: the commit version to `version`, if not null, 0 if nothing was written; `results`, zeroes
///   if there are none.
/// Threads: as for `corering_batch_commit`.
/// Status: those of `corering_batch_commit`. If a blind update fails, nothing is written:
///   CONDITION_FAILED; NOT_AN_INTEGER; OVERFLOW; INVALID_ARGUMENT for an append to a collection;
///   VALUE_TOO_LARGE; CORRUPT; IO.
/// Safety: `options` is null or begins with its size; `version` is null or writable; `results` is
///   writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_batch_commit_results(
    batch: *mut corering_batch,
    options: *const corering_write_options,
    version: *mut u64,
    results: *mut corering_value,
) -> corering_status {
    guarded!(|c| {
        let version = c.out(version);
        let results = c.out(results).required("results")?;
        let batch = using::<Mutex<Batch>, _>(batch)?;
        let batch = lock(&batch)?;
        let write = batch.commit_options(options::write(c, options, &batch.db)?)?;
        batch.db.follow_queued();
        if let (Local(client), false) = (batch.db.client(), batch.writes.has_updates()) {
            version.set(batch.commit(client, write).wait()?.0);
            return Ok(CORERING_OK);
        }
        let committed = batch.commit_with_results(write).wait()?;
        version.set(committed.version.0);
        results.set(publish_results(&committed.results, committed.version.0));
        Ok(CORERING_OK)
    })
}
