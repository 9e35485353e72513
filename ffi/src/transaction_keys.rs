//! Reads and writes in a transaction. Writes are buffered until the commit.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_void;
use std::sync::{Arc, Mutex, MutexGuard};

use corering_connect::Write;

use crate::backend::Backend::{Local, Remote};
use crate::backend::{Backend, either};
use crate::engine::{Condition, Keyspace, Kind, Pending, Transaction, Value};
use crate::failure::{Failure, HandleFault};
use crate::guard::guarded;
use crate::iterator::{Iter, corering_iterator, corering_scan_options};
use crate::object::{self, HandleKind, Object, using};
use crate::op::{Outcome, corering_condition, corering_op_kind};
use crate::options::{self, corering_read_options, corering_write_options};
use crate::queue::{Queue, corering_queue};
use crate::raw::{Caller, Out};
use crate::status::corering_status::{self, *};
use crate::transaction::{Txn, corering_tx, txn_for_queue};
use crate::value::corering_value;
use crate::write::WriteParams;

/// Returns the keyspace of a read. Rejects a snapshot: a transaction reads from its own view.
fn keyspace(caller: &Caller, raw: *const corering_read_options, txn: &Txn) -> Result<Keyspace, Failure> {
    let read = options::read(caller, raw, &txn.db)?;
    match read.snapshot {
        None => Ok(read.keyspace),
        Some(_) => Err(Failure::argument("a transaction reads from its own view; do not pass a snapshot")),
    }
}

/// Converts the options of a write. Rejects durability and guards, which are set for the whole
/// transaction.
pub(crate) fn write(caller: &Caller, raw: *const corering_write_options, txn: &Txn) -> Result<WriteParams, Failure> {
    let write = options::write(caller, raw, &txn.db)?.without_guards()?;
    match write.options.durability {
        None => Ok(write),
        Some(_) => {
            Err(Failure::argument("durability cannot be set per write in a transaction; set it in corering_tx_options"))
        }
    }
}

fn put(
    tx: Backend<MutexGuard<'_, Transaction>, &corering_connect::Transaction>,
    key: &[u8],
    value: &[u8],
    write: &WriteParams,
) -> Result<(), Failure> {
    let (keyspace, expiry, session) = (write.keyspace, write.options.expiry, write.options.session);
    let mut tx = match tx {
        Local(tx) => tx,
        Remote(tx) => return Ok(tx.write(Write::Put { keyspace, key, value, expiry, session }).map(drop)?),
    };
    Ok(match session {
        None => tx.put_full(keyspace, key, value, Kind::BYTES, expiry),
        Some(session) => tx.put_ephemeral(keyspace, key, value, expiry, session),
    }?)
}

fn deliver(out: Out<'_, corering_value>, found: Option<Value>) -> Result<corering_status, Failure> {
    let Some(found) = found else { return Ok(CORERING_NOT_FOUND) };
    out.set(corering_value::publish(found)?);
    Ok(CORERING_OK)
}

/// Gets the value of a key from the transaction's snapshot or from its own writes, whose `version`
/// is UINT64_MAX. It sees its blind updates too, or fails as they would (`corering_tx_incr`).
/// `options` may be null.
///
/// Owns: the caller owns the value and releases it with `corering_value_free`.
/// Writes: `value`, zeroes if there is none.
/// Threads: one at a time per transaction; does not wait.
/// Status: OK; NOT_FOUND; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; INVALID_ARGUMENT; INVALID_HANDLE;
///   CLOSED; FORKED; KEY_TOO_LARGE; TOO_MANY_HANDLES; CORRUPT; IO.
/// Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `value` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_get(
    tx: *mut corering_tx,
    key: *const c_void,
    key_len: usize,
    options: *const corering_read_options,
    value: *mut corering_value,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(value).required("value")?;
        let txn = using::<Arc<Txn>, _>(tx)?;
        let key = c.key(key, key_len)?;
        let keyspace = keyspace(c, options, &txn)?;
        let found = either!(&mut txn.lock()?, |tx| tx.get(keyspace, key)?);
        deliver(out, found)
    })
}

/// Locks a key and gets its latest value. No other transaction can change or lock the key until
/// this one ends. Conflicts follow wound-wait: the call waits for an older holder, and takes the
/// lock from a younger one. `options` may be null.
///
/// Owns: the caller owns the value and releases it with `corering_value_free`.
/// Writes: `value`, zeroes if there is none.
/// Threads: one at a time per transaction; blocks while an older transaction holds the key lock.
/// Status: OK; NOT_FOUND: the key does not exist, but is locked; CONFLICT; TRANSACTION_ENDED;
///   TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; READ_ONLY; INVALID_ARGUMENT; INVALID_HANDLE;
///   CLOSED; FORKED; KEY_TOO_LARGE; TOO_MANY_HANDLES; POISONED; CORRUPT; IO.
/// Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `value` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_get_for_update(
    tx: *mut corering_tx,
    key: *const c_void,
    key_len: usize,
    options: *const corering_read_options,
    value: *mut corering_value,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(value).required("value")?;
        let txn = using::<Arc<Txn>, _>(tx)?;
        let key = c.key(key, key_len)?;
        let keyspace = keyspace(c, options, &txn)?;
        deliver(out, txn.get_for_update(keyspace, key)?)
    })
}

/// Stores a value under a key when the transaction commits. `options` may be null; its keyspace,
/// expiry and session apply. If that session has ended, this call or the commit returns NO_SESSION.
///
/// Owns: the caller keeps key and value; they are copied.
/// Writes: nothing.
/// Threads: one at a time per transaction; does not wait.
/// Status: OK; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; READ_ONLY; INVALID_ARGUMENT; INVALID_HANDLE;
///   CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE.
/// Safety: `key` has `key_len` bytes, `value` has `value_len`; `options` is null or begins with its size.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_put(
    tx: *mut corering_tx,
    key: *const c_void,
    key_len: usize,
    value: *const c_void,
    value_len: usize,
    options: *const corering_write_options,
) -> corering_status {
    guarded!(|c| {
        let txn = using::<Arc<Txn>, _>(tx)?;
        let (key, value) = (c.key(key, key_len)?, c.value(value, value_len)?);
        let write = write(c, options, &txn)?;
        put(txn.lock()?, key, value, &write)?;
        Ok(CORERING_OK)
    })
}

/// Removes a key when the transaction commits. It does not report whether the key existed, since
/// that would be a read. `options` may be null; its keyspace applies.
///
/// Owns: the caller keeps the key; it is copied.
/// Writes: nothing.
/// Threads: one at a time per transaction; does not wait.
/// Status: OK; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; READ_ONLY; INVALID_ARGUMENT; INVALID_HANDLE;
///   CLOSED; FORKED; KEY_TOO_LARGE.
/// Safety: `key` has `key_len` bytes; `options` is null or begins with its size.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_delete(
    tx: *mut corering_tx,
    key: *const c_void,
    key_len: usize,
    options: *const corering_write_options,
) -> corering_status {
    guarded!(|c| {
        let txn = using::<Arc<Txn>, _>(tx)?;
        let key = c.key(key, key_len)?;
        let write = write(c, options, &txn)?;
        either!(&mut txn.lock()?, |tx| tx.delete(write.keyspace, key)?);
        Ok(CORERING_OK)
    })
}

/// Stores a value under a key when the transaction commits, if `condition` holds for the value that
/// the transaction sees. The check is a read, and is validated at the commit. `options` may be
/// null, and applies as in `corering_tx_put`.
///
/// Owns: the caller keeps key, value and condition; they are copied.
/// Writes: nothing.
/// Threads: one at a time per transaction; does not wait.
/// Status: OK; REFUSED: the condition does not hold, the transaction is still open; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD;
///   TRANSACTION_TOO_LARGE; READ_ONLY; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE; CORRUPT; IO.
/// Safety: `key` has `key_len` bytes, `value` has `value_len`, the condition's `expected` has
///   `expected_len`; `options` is null or begins with its size.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_put_if(
    tx: *mut corering_tx,
    key: *const c_void,
    key_len: usize,
    value: *const c_void,
    value_len: usize,
    condition: *const corering_condition,
    options: *const corering_write_options,
) -> corering_status {
    guarded!(|c| {
        let txn = using::<Arc<Txn>, _>(tx)?;
        let (key, value) = (c.key(key, key_len)?, c.value(value, value_len)?);
        let condition: Condition = c.read_struct("the condition", condition)?.to_engine(c)?;
        let write = write(c, options, &txn)?;
        let mut inner = txn.lock()?;
        if !either!(&mut inner, |inner| inner.may_put(write.keyspace, key, &condition)?) {
            return Ok(CORERING_REFUSED);
        }
        put(inner, key, value, &write)?;
        Ok(CORERING_OK)
    })
}

/// Creates an iterator over a range of keys as the transaction sees it, merged with its own writes.
/// The range is read one page at a time. Keys beyond the current page have not been read yet, so
/// others may change them, and later writes of the transaction appear there. `options` may be null
/// for all keys of keyspace 0; it must not name a snapshot.
///
/// Owns: the caller owns the iterator and releases it with `corering_iterator_free`. It returns
///   TRANSACTION_ENDED once the transaction has ended, and CLOSED once that was freed.
/// Writes: the handle to `iterator`, null on failure.
/// Threads: one at a time per transaction, including its iterators; does not wait.
/// Status: OK, also if the range is empty; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED;
///   KEY_TOO_LARGE; TRANSACTION_ENDED; TOO_MANY_HANDLES. Calls on the iterator may also return
///   CONFLICT, TRANSACTION_ENDED, TRANSACTION_TOO_OLD and TRANSACTION_TOO_LARGE.
/// Safety: `options` is null or begins with its size, its bounds have the stated lengths;
///   `iterator` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_scan(
    tx: *mut corering_tx,
    options: *const corering_scan_options,
    iterator: *mut *mut corering_iterator,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(iterator).required("iterator")?;
        let txn = using::<Arc<Txn>, _>(tx)?;
        let iter = Iter::over_transaction(&txn, c, options)?;
        out.set(object::publish(Object::Iterator(Box::new(Mutex::new(iter))))?);
        Ok(CORERING_OK)
    })
}

/// Asynchronous `corering_tx_get_for_update`: the grant arrives as a completion of kind
/// CORERING_OP_GET_FOR_UPDATE. Its value is read when the completion is reaped. Rolling the
/// transaction back ends the wait.
///
/// Owns: the caller keeps the key; it is copied.
/// Writes: nothing.
/// Threads: one at a time per transaction; does not wait.
/// Status: OK; BUSY if the queue has too many waits; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; READ_ONLY; INVALID_ARGUMENT, also for
///   the transaction of another database; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE.
/// Safety: `key` has `key_len` bytes; `options` is null or begins with its size.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_queue_get_for_update(
    queue: *mut corering_queue,
    tx: *mut corering_tx,
    key: *const c_void,
    key_len: usize,
    options: *const corering_read_options,
    user_data: u64,
) -> corering_status {
    guarded!(|c| {
        let queue = using::<Queue, _>(queue)?;
        let txn = txn_for_queue(&queue, tx)?;
        let key = c.key(key, key_len)?;
        let keyspace = keyspace(c, options, &txn)?;
        let kind = corering_op_kind::CORERING_OP_GET_FOR_UPDATE as u32;
        let mut inner = match txn.lock()? {
            Local(tx) => tx,
            Remote(tx) => {
                tx.check_open()?;
                queue.begin_wait(user_data, kind)?.complete_after(tx.get_for_update(keyspace, key), Outcome::Value);
                return Ok(CORERING_OK);
            }
        };
        let weak_txn = Arc::downgrade(&txn);
        let key = key.to_vec();

        inner.check_open()?;
        // A key that the transaction has already locked is granted at once, however busy the shard
        // is.
        let is_locked = inner.is_keeping(keyspace, &key);
        let lock_key = |_: &_| Ok(if is_locked { Pending::ready(Ok(())) } else { inner.keep(keyspace, &key)? });
        queue.db().follow_queued();
        queue.submit_wait(user_data, kind, lock_key, {
            let key = key.clone();
            move |granted| {
                // Runs on the reaping thread: a shard's thread must not wait for a thread that uses
                // the transaction.
                let Some(txn) = weak_txn.upgrade() else {
                    return Err(Failure::Handle(HandleFault::Closed { kind: HandleKind::Tx }));
                };
                match granted {
                    Ok(()) => Ok(Outcome::Value(txn.get_kept(keyspace, &key)?)),
                    Err(error) => Err(txn.wait_failure(error)),
                }
            }
        })?;
        Ok(CORERING_OK)
    })
}
