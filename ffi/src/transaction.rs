//! Transactions: begin, commit, rollback, savepoints and retries. `transaction_keys.rs` has their
//! reads and writes.
//!
//! Guards: a call that blocks (on a key lock or a commit) does not hold the transaction's mutex
//! meanwhile, so another thread can end the transaction.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_void;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use crate::backend::Backend::{Local, Remote};
use crate::backend::{Backend, either};
use crate::batch::lock;
use crate::db::{Db, corering_db};
use crate::engine::{
    CommitTs, Committed, Error, Fate, Isolation, Keyspace, Pending, Savepoint, Transaction, TransactionId,
    TransactionOptions, TxNumber, Value,
};
use crate::failure::Failure;
use crate::fork::{serving, writing};
use crate::guard::guarded;
use crate::lock::{self as locks, corering_guard};
use crate::object::{self, HandleKind, Object, using};
use crate::op::{Outcome, corering_op_kind};
use crate::options;
use crate::queue::{Queue, corering_queue};
use crate::raw::{Caller, c_struct};
use crate::registry::Retired;
use crate::span;
use crate::status::corering_status::{self, *};
use crate::update_buffered::publish_results;
use crate::value::corering_value;

/// A transaction over any keys. For one thread at a time.
#[allow(non_camel_case_types)]
pub struct corering_tx(());

/// The isolation level of a transaction.
#[allow(non_camel_case_types, dead_code)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_isolation {
    /// Strict serializability: transactions appear to run one at a time, in an order consistent
    /// with real time.
    CORERING_ISOLATION_STRICT = 0,
    /// Snapshot isolation: reads see one snapshot, and write-write conflicts abort. Write skew is
    /// possible: two transactions that read each other's keys may both commit.
    CORERING_ISOLATION_SNAPSHOT = 1,
}
use corering_isolation::*;

/// The callback of `corering_transact`. It reads and writes through `tx`, and returns 0 or more to
/// commit, or an error status to abort.
// "C-unwind": an exception that escapes the callback stops at the guard, which aborts the process.
#[allow(non_camel_case_types)]
pub type corering_tx_function = Option<extern "C-unwind" fn(tx: *mut corering_tx, context: *mut c_void) -> i32>;

/// Flags of `corering_tx_options`.
#[allow(non_camel_case_types, dead_code)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_tx_flags {
    /// Writes are refused; it never waits and never aborts.
    CORERING_TX_READ_ONLY = 1,
    /// Do not record the commit outcome for `corering_tx_fate`, which saves a write.
    CORERING_TX_NO_FATE = 2,
}
use corering_tx_flags::*;

/// Options for beginning a transaction.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_tx_options {
    /// The size of this struct as the program was compiled: sizeof(corering_tx_options).
    pub struct_size: usize,
    /// A `corering_isolation`.
    pub isolation: u32,
    /// A `corering_durability`. A cross-shard commit is always durable when it is acknowledged.
    pub durability: u32,
    /// For CORERING_DURABILITY_INTERVAL: 1 to 3600000.
    pub interval_ms: u32,
    /// Any of `corering_tx_flags`.
    pub flags: u32,
    /// The transaction is aborted after it has been open for this many milliseconds; 0: 60000.
    pub timeout_ms: u64,
    /// How long after the commit `corering_tx_fate` can report it; 0: 600000.
    pub remember_ms: u64,
    /// For a retry: the `corering_tx_number` of the previous attempt, which must have ended. The
    /// retry keeps that age, and the oldest transaction wins a conflict. 0: a new transaction.
    pub again: u64,
}

/// A permanently unique transaction id. Save it before the commit in order to call
/// `corering_tx_fate` later.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_tx_id {
    pub bytes: [u8; 16],
}

/// A transaction's resource usage and limits.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_tx_usage {
    /// The size of this struct as the program was compiled: sizeof(corering_tx_usage). Set it
    /// before the call.
    pub struct_size: usize,
    /// Bytes of its writes.
    pub write_bytes: u64,
    pub write_bytes_max: u64,
    /// Keys and ranges that it has read.
    pub reads: u64,
    pub reads_max: u64,
    /// How long it has been open.
    pub age_ms: u64,
    pub age_ms_max: u64,
}

c_struct!(growing corering_tx_options, first_len 48);
c_struct!(growing corering_tx_usage, first_len 56);
c_struct!(plain corering_tx_id);

impl corering_tx_options {
    const NEW: corering_tx_options = corering_tx_options {
        struct_size: size_of::<corering_tx_options>(),
        isolation: CORERING_ISOLATION_STRICT as u32,
        durability: options::corering_durability::CORERING_DURABILITY_DEFAULT as u32,
        interval_ms: 0,
        flags: 0,
        timeout_ms: 0,
        remember_ms: 0,
        again: 0,
    };

    fn to_engine(self) -> Result<TransactionOptions, Failure> {
        const STRICT: u32 = CORERING_ISOLATION_STRICT as u32;
        const SNAPSHOT: u32 = CORERING_ISOLATION_SNAPSHOT as u32;
        options::check_flags("flags", self.flags, CORERING_TX_READ_ONLY as u32 | CORERING_TX_NO_FATE as u32)?;
        let has = |flag: corering_tx_flags| self.flags & flag as u32 != 0;
        if has(CORERING_TX_NO_FATE) && self.remember_ms != 0 {
            return Err(Failure::argument("remember_ms is set together with CORERING_TX_NO_FATE"));
        }
        let default = TransactionOptions::default();
        let span = |what, ms, default| match span::checked(what, ms)? {
            0 => Ok::<_, Failure>(default),
            ms => Ok(Duration::from_millis(ms)),
        };
        Ok(TransactionOptions {
            isolation: match self.isolation {
                STRICT => Isolation::StrictSerializable,
                SNAPSHOT => Isolation::Snapshot,
                other => {
                    return Err(Failure::argument(format!(
                        "isolation is {other}, which is not a valid corering_isolation"
                    )));
                }
            },
            durability: options::durability(self.durability, self.interval_ms)?,
            read_only: has(CORERING_TX_READ_ONLY),
            timeout: span("timeout_ms", self.timeout_ms, default.timeout)?,
            remember: match has(CORERING_TX_NO_FATE) {
                true => Duration::ZERO,
                false => span("remember_ms", self.remember_ms, default.remember)?,
            },
            // In the engine, zero is the oldest transaction's number. In the C ABI it means none.
            again: self.again.checked_sub(1).map(TxNumber),
        })
    }
}

/// The object behind a transaction handle. Its iterators and queued requests hold weak references
/// to it.
pub(crate) struct Txn {
    pub db: Arc<Db>,
    /// A connected transaction must know whether its id was asked for.
    local_id: TransactionId,
    number: TxNumber,
    /// Only `corering_transact` may commit it, so that the retry loop knows whether a retry is
    /// safe.
    is_managed: bool,
    inner: Backend<Mutex<Transaction>, corering_connect::Transaction>,
    /// Only a repeated transaction has a turn to wait for.
    is_repeated: bool,
}

/// What a caller needs from a commit.
#[derive(Clone, Copy, PartialEq)]
enum Wanted {
    Version,
    Results,
}

impl Txn {
    fn begin(db: &Arc<Db>, options: TransactionOptions, is_managed: bool) -> Result<Txn, Failure> {
        let is_repeated = options.again.is_some();
        let (local_id, number, inner) = match db.client() {
            Local(client) => client.begin(options).map(|tx| (tx.id(), tx.number(), Local(Mutex::new(tx))))?,
            Remote(remote) => remote.begin(options).map(|tx| (TransactionId(0), tx.number(), Remote(tx)))?,
        };
        Ok(Txn { db: Arc::clone(db), local_id, number, is_managed, inner, is_repeated })
    }

    pub(crate) fn check_commit(&self) -> Result<(), Failure> {
        if self.is_managed {
            return Err(Failure::argument(
                "corering_transact commits this transaction itself: return 0 from the function instead",
            ));
        }
        Ok(())
    }

    /// Locks the transaction for a short, non-blocking operation.
    pub(crate) fn lock(&self) -> Result<Backend<MutexGuard<'_, Transaction>, &corering_connect::Transaction>, Failure> {
        self.db.check_open()?;
        Ok(match &self.inner {
            Local(tx) => Local(lock(tx)?),
            Remote(tx) => Remote(tx),
        })
    }

    pub(crate) fn check_open(&self) -> Result<(), Failure> {
        either!(&mut self.lock()?, |tx| Ok(tx.check_open()?))
    }

    /// Reads a key once a local transaction has locked it.
    pub(crate) fn get_kept(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Value>, Failure> {
        let Local(mut tx) = self.lock()? else { unreachable!("a server locks and reads in one call") };
        Ok(tx.get_kept(keyspace, key)?)
    }

    /// Starts the commit, and returns the function that waits for it.
    fn commit(&self, wanted: Wanted) -> Result<impl FnOnce() -> Result<Committed, Failure> + use<>, Failure> {
        self.db.follow_queued();
        let started = match self.lock()? {
            Local(mut tx) => Local(((wanted == Wanted::Results).then(|| tx.update_results()), tx.commit())),
            Remote(tx) => Remote(tx.commit()),
        };
        Ok(move || match started {
            Local((results, pending)) => Ok(Committed {
                version: pending.wait()?,
                results: results.map_or_else(Vec::new, |all| all.get().to_vec()),
            }),
            Remote(call) => Ok(call.wait()?),
        })
    }

    /// Waits for the key lock without holding the transaction's mutex.
    pub(crate) fn get_for_update(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Value>, Failure> {
        let granted = match self.lock()? {
            Local(mut tx) => tx.keep(keyspace, key)?,
            Remote(tx) => return Ok(tx.get_for_update(keyspace, key).wait()?),
        };
        match granted.wait() {
            Ok(()) => self.get_kept(keyspace, key),
            Err(error) => Err(self.wait_failure(error)),
        }
    }

    /// Waits for the transaction's turn without holding its mutex.
    pub(crate) fn wait_turn(&self) -> Result<(), Failure> {
        let waits = match self.lock()? {
            Local(mut tx) => tx.turn()?,
            Remote(tx) if self.is_repeated => return Ok(tx.turn().wait()?),
            Remote(tx) => return Ok(tx.check_open()?),
        };
        waits.into_iter().try_for_each(Pending::wait).map_err(|error| self.wait_failure(error))
    }

    /// Maps the error of a failed wait. If the transaction has ended, reports that instead.
    pub(crate) fn wait_failure(&self, error: Error) -> Failure {
        match self.lock() {
            Ok(Local(mut inner)) if !inner.is_open() => inner.rollback().map_or_else(Failure::from, |()| error.into()),
            Ok(_) => error.into(),
            Err(failure) => failure,
        }
    }

    /// Commits or aborts, according to the return value of the `corering_transact` callback.
    fn finish_attempt(&self, returned: i32, wanted: Wanted) -> Result<Attempt, Failure> {
        if returned >= 0 {
            return match self.commit(wanted)?() {
                Ok(commit) => Ok(Attempt::Committed(commit)),
                Err(error) if error.is_lost_race() => Ok(Attempt::Retry),
                Err(error) => Err(error),
            };
        }
        match corering_status::from_number(returned) {
            Some(status) if status.is_lost_race() => Ok(Attempt::Retry),
            Some(status) => Ok(Attempt::Aborted(status)),
            None => Err(Failure::argument(format!(
                "the function returned {returned}, which is not a valid corering_status; nothing was written"
            ))),
        }
    }

    /// Rolls back, which wakes any call that still waits for a key lock.
    fn end(&self) {
        match &self.inner {
            Local(tx) => _ = lock(tx).map(|mut tx| tx.rollback()),
            Remote(tx) => tx.abandon(),
        }
    }
}

/// Fills `options` with the defaults: strict serializability, the database's durability, a timeout
/// of one minute, not a retry.
///
/// Owns: the caller keeps the struct.
/// Writes: `struct_size` bytes at `options`.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
/// Safety: `options` has space for `struct_size` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_options_init(
    options: *mut corering_tx_options,
    struct_size: usize,
) -> corering_status {
    guarded!(|c| {
        c.init_options(options, struct_size, &corering_tx_options::NEW)?;
        Ok(CORERING_OK)
    })
}

/// Begins a transaction. `options` may be null.
///
/// Owns: the caller owns the transaction and releases it with `corering_tx_free`, also after a
///   commit or rollback.
/// Writes: the handle to `tx`, null on failure.
/// Threads: any; does not wait.
/// Status: OK; INVALID_ARGUMENT, also for an `again` that was never issued or is still open;
///   INVALID_HANDLE; CLOSED; FORKED; TOO_MANY_HANDLES.
/// Safety: `options` is null or begins with its size; `tx` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_begin(
    db: *mut corering_db,
    options: *const corering_tx_options,
    tx: *mut *mut corering_tx,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(tx).required("tx")?;
        let db = serving(db)?;
        db.check_open()?;
        let options = c.options(options, corering_tx_options::NEW)?.to_engine()?;
        out.set(object::publish(Object::Tx(Arc::new(Txn::begin(&db, options, false)?)))?);
        Ok(CORERING_OK)
    })
}

/// Frees a transaction, and rolls it back if it is open. A commit already submitted to a queue
/// continues.
///
/// Owns: the handle becomes invalid.
/// Writes: nothing.
/// Threads: any.
/// Status: OK, also for null; CLOSED if it was already freed; INVALID_HANDLE; FORKED.
/// Safety: any pointer is allowed; it is not dereferenced.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_free(tx: *mut corering_tx) -> corering_status {
    guarded!(|_c| {
        let Some(retired) = object::retire(tx, HandleKind::Tx)? else { return Ok(CORERING_OK) };
        let Object::Tx(txn) = retired.object() else { unreachable!("the kind was checked") };
        txn.end();
        drop(retired.finish());
        Ok(CORERING_OK)
    })
}

/// Returns the transaction's id, with which `corering_tx_fate` looks up its commit outcome.
///
/// Owns: the caller keeps the struct.
/// Writes: `id`, zeroes on failure.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: `id` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_get_id(tx: *mut corering_tx, id: *mut corering_tx_id) -> corering_status {
    guarded!(|c| {
        let out = c.out(id).required("id")?;
        let tx = using::<Arc<Txn>, _>(tx)?;
        let id = if let Remote(remote) = &tx.inner { remote.id() } else { tx.local_id };
        out.set(corering_tx_id { bytes: id.0.to_be_bytes() });
        Ok(CORERING_OK)
    })
}

/// Returns the number that represents the transaction's age, to pass as `again` in a retry. Never
/// zero.
///
/// Owns: nothing.
/// Writes: `number`, 0 on failure.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: `number` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_number(tx: *mut corering_tx, number: *mut u64) -> corering_status {
    guarded!(|c| {
        let out = c.out(number).required("number")?;
        out.set(using::<Arc<Txn>, _>(tx)?.number.0 + 1);
        Ok(CORERING_OK)
    })
}

/// Returns a transaction's resource usage and limits.
///
/// Owns: the caller keeps the struct.
/// Writes: as many bytes of `usage` as its `struct_size` says; nothing on failure.
/// Threads: one at a time per transaction.
/// Status: OK, also after its end; INVALID_ARGUMENT for null, or for a size that no version of the struct has; INVALID_HANDLE; CLOSED;
///   FORKED.
/// Safety: `usage` is null or begins with its size.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_get_usage(tx: *mut corering_tx, usage: *mut corering_tx_usage) -> corering_status {
    guarded!(|c| {
        let used = match using::<Arc<Txn>, _>(tx)?.lock()? {
            Local(tx) => tx.usage(),
            Remote(tx) => tx.usage()?,
        };
        let filled = corering_tx_usage {
            struct_size: size_of::<corering_tx_usage>(),
            write_bytes: used.write_bytes,
            write_bytes_max: used.write_bytes_max,
            reads: used.reads,
            reads_max: used.reads_max,
            age_ms: used.age_ms,
            age_ms_max: used.age_ms_max,
        };
        c.fill(usage, &filled)?;
        Ok(CORERING_OK)
    })
}

/// Creates a savepoint.
///
/// Owns: the transaction keeps it.
/// Writes: its number to `savepoint`, 0 on failure.
/// Threads: one at a time per transaction.
/// Status: OK; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: `savepoint` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_savepoint(tx: *mut corering_tx, savepoint: *mut u64) -> corering_status {
    guarded!(|c| {
        let out = c.out(savepoint).required("savepoint")?;
        out.set(either!(&mut using::<Arc<Txn>, _>(tx)?.lock()?, |tx| tx.savepoint()?).0);
        Ok(CORERING_OK)
    })
}

/// Discards the writes and savepoints made since a savepoint. The savepoint itself stays. Reads
/// stay in the read set, and locked keys stay locked.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: one at a time per transaction.
/// Status: OK; NO_SAVEPOINT; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: no pointers except the handle.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_rollback_to(tx: *mut corering_tx, savepoint: u64) -> corering_status {
    guarded!(|_c| {
        either!(&mut using::<Arc<Txn>, _>(tx)?.lock()?, |tx| tx.rollback_to(Savepoint(savepoint))?);
        Ok(CORERING_OK)
    })
}

/// Releases a savepoint and all later ones. The writes stay.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: one at a time per transaction.
/// Status: OK; NO_SAVEPOINT; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: no pointers except the handle.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_release(tx: *mut corering_tx, savepoint: u64) -> corering_status {
    guarded!(|_c| {
        either!(&mut using::<Arc<Txn>, _>(tx)?.lock()?, |tx| tx.release(Savepoint(savepoint))?);
        Ok(CORERING_OK)
    })
}

/// Makes the commit conditional on fencing tokens. Unless all of them hold their locks at that
/// moment, the commit fails with FENCED.
///
/// Owns: the caller keeps the guards; they are copied.
/// Writes: nothing.
/// Threads: one at a time per transaction.
/// Status: OK; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: `guards` has `count` guards, each with its name's bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_guard(
    tx: *mut corering_tx,
    guards: *const corering_guard,
    count: usize,
) -> corering_status {
    guarded!(|c| {
        let txn = using::<Arc<Txn>, _>(tx)?;
        let guards = locks::guards(c, guards, count)?;
        either!(&mut txn.lock()?, |tx| guards.into_iter().try_for_each(|guard| tx.guard(guard))?);
        Ok(CORERING_OK)
    })
}

/// Commits the transaction. It ends whatever the status; the handle must still be freed.
///
/// Owns: the caller keeps the handle.
/// Writes: the commit version to `version`, if not null; 0 if it wrote nothing.
/// Threads: one at a time per transaction; blocks until the commit is durable and visible on all
///   shards.
/// Status: OK; CONFLICT: nothing was done, retry; FENCED; TRANSACTION_ENDED; TRANSACTION_TOO_OLD;
///   INVALID_HANDLE; CLOSED; FORKED; BUSY; NO_SPACE; POISONED: call `corering_tx_fate` after the
///   next open; INVALID_ARGUMENT for a transaction of `corering_transact`, which stays open; with
///   blind updates, also those of `corering_tx_commit_results`.
/// Safety: `version` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_commit(tx: *mut corering_tx, version: *mut u64) -> corering_status {
    guarded!(|c| {
        let out = c.out(version);
        let txn = using::<Arc<Txn>, _>(tx)?;
        txn.check_commit()?;
        let wait = txn.commit(Wanted::Version)?;
        drop(txn);
        out.set(wait()?.version.0);
        Ok(CORERING_OK)
    })
}

/// Like `corering_tx_commit`, and returns the results of the transaction's blind updates, as
/// `corering_batch_commit_results` does. Updates that were rolled back to a savepoint have none.
///
/// Owns: the caller keeps the handle, and releases `results` with `corering_value_free`.
/// Writes: the commit version to `version`, if not null; `results`, zeroes if there are none.
/// Threads: as for `corering_tx_commit`.
/// Status: those of `corering_tx_commit`. If a blind update fails, nothing is written:
///   CONDITION_FAILED; NOT_AN_INTEGER; OVERFLOW; INVALID_ARGUMENT for an append to a collection;
///   VALUE_TOO_LARGE; BATCH_TOO_LARGE; NO_SESSION; CORRUPT; IO.
/// Safety: `version` is null or writable; `results` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_commit_results(
    tx: *mut corering_tx,
    version: *mut u64,
    results: *mut corering_value,
) -> corering_status {
    guarded!(|c| {
        let version = c.out(version);
        let results = c.out(results).required("results")?;
        let txn = using::<Arc<Txn>, _>(tx)?;
        txn.check_commit()?;
        let wait = txn.commit(Wanted::Results)?;
        drop(txn);
        let committed = wait()?;
        version.set(committed.version.0);
        results.set(publish_results(&committed.results, committed.version.0));
        Ok(CORERING_OK)
    })
}

/// Rolls the transaction back. The handle must still be freed.
///
/// Owns: the caller keeps the handle.
/// Writes: nothing.
/// Threads: any; a call on another thread that waits for a key in this transaction returns
///   TRANSACTION_ENDED.
/// Status: OK; TRANSACTION_ENDED; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: no pointers except the handle.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_rollback(tx: *mut corering_tx) -> corering_status {
    guarded!(|_c| {
        either!(&mut using::<Arc<Txn>, _>(tx)?.lock()?, |tx| tx.rollback()?);
        Ok(CORERING_OK)
    })
}

/// Looks up the commit outcome of a transaction, also after the database was reopened. The
/// transaction must no longer be in progress.
///
/// Owns: nothing.
/// Writes: the commit version to `version`, if not null; 0 if it did not commit.
/// Threads: any; may wait for writes in progress.
/// Status: OK if it committed; NOT_FOUND if it did not, or wrote nothing; TRANSACTION_TOO_OLD if
///   its retention period has passed and the outcome is unknown; INVALID_ARGUMENT; INVALID_HANDLE;
///   CLOSED; FORKED; POISONED; CORRUPT; IO.
/// Safety: `id` is null or an id; `version` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_fate(
    db: *mut corering_db,
    id: *const corering_tx_id,
    version: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(version);
        let db = writing(db)?;
        db.check_open()?;
        let id = c.read_struct("the id", id)?;
        match either!(db.client(), |client| client.fate(TransactionId(u128::from_be_bytes(id.bytes))).wait()?) {
            Fate::Committed(commit) => {
                out.set(commit.0);
                Ok(CORERING_OK)
            }
            Fate::NotCommitted => Ok(CORERING_NOT_FOUND),
        }
    })
}

/// How an attempt of `corering_transact` ended.
enum Attempt {
    Committed(Committed),
    /// The attempt lost to concurrent work and had no effect.
    Retry,
    /// The callback returned this error. The thread's message is that of the call that failed in
    /// the callback.
    Aborted(corering_status),
}

/// Runs the callback once, then commits or aborts according to its return value.
fn attempt(txn: &Arc<Txn>, wanted: Wanted, function: impl FnOnce(*mut corering_tx) -> i32) -> Result<Attempt, Failure> {
    if let Err(failure) = txn.wait_turn() {
        txn.end();
        return if failure.is_lost_race() { Ok(Attempt::Retry) } else { Err(failure) };
    }
    let tx = object::publish::<corering_tx>(Object::Tx(Arc::clone(txn)))?;
    let returned = function(tx);
    // Invalidate the handle. The callback may already have freed it.
    let retired = object::retire(tx, HandleKind::Tx).ok().flatten();
    let attempt = txn.finish_attempt(returned, wanted);
    // Wake any call that waits for a key lock, so that no call uses the transaction any more.
    txn.end();
    drop(retired.map(Retired::finish));
    attempt
}

/// The retry loop of `corering_transact`. It passes the attempt that committed to `committed`.
fn transact(
    c: &Caller,
    db: *mut corering_db,
    options: *const corering_tx_options,
    function: corering_tx_function,
    context: *mut c_void,
    wanted: Wanted,
    committed: impl FnOnce(Committed),
) -> Result<corering_status, Failure> {
    // Unpin the handle, because the callback may close the database.
    let db = Arc::clone(&*writing(db)?);
    let mut options = c.options(options, corering_tx_options::NEW)?.to_engine()?;
    let function = function.ok_or_else(|| Failure::argument("function is null"))?;
    let mut attempts = 0_u32;
    loop {
        db.check_open()?;
        let txn = Arc::new(Txn::begin(&db, options.clone(), true)?);
        options.again = Some(txn.number);
        match attempt(&txn, wanted, |tx| function(tx, context))? {
            Attempt::Committed(commit) => {
                committed(commit);
                return Ok(CORERING_OK);
            }
            Attempt::Aborted(status) => return Ok(status),
            Attempt::Retry => std::thread::sleep(pause(&db, options.again, attempts)?),
        }
        attempts = attempts.saturating_add(1);
    }
}

/// Runs `function` in a transaction and commits it, retrying until it succeeds or fails for a
/// reason other than contention. Each retry is a new transaction of the same age. It backs off
/// (`corering_tx_pause_ns`) and waits for its turn (`corering_tx_wait_turn`). `options` may be
/// null.
///
/// `function` receives the transaction and `context`. It may run any number of times, so its side
/// effects outside the transaction must be safe to repeat. If it returns 0 or more, the transaction
/// is committed. If it returns CONFLICT or BUSY, as calls on the transaction may, it is retried.
/// Any other error aborts: nothing is written, and this call returns that error. `function` must
/// not commit. If it rolls back or frees the transaction, this call returns TRANSACTION_ENDED,
/// unless `function` aborts with an error.
///
/// A commit with an unknown outcome, or a full disk, ends the loop: work that may have committed is
/// never retried. To call `corering_tx_fate` in that case, have `function` save the result of
/// `corering_tx_get_id`.
///
/// Owns: the library owns the transaction; `function` must not keep it. Iterators that it created
///   must still be freed.
/// Writes: the commit version to `version`, if not null; 0 if it wrote nothing.
/// Threads: any; `function` runs only in the calling thread, with no library lock held, and may
///   call any function. Blocks until the commit is durable and visible on all shards.
/// Status: OK; the error that `function` aborted with; those of `corering_tx_begin` and
///   `corering_tx_commit`, except CONFLICT and BUSY; INVALID_ARGUMENT for null, or if `function`
///   returns a negative number that is not a status.
/// Safety: `options` is null or begins with its size; `version` is null or writable; `function` is a function of this type that can be
///   called with `context`, and returns: no `longjmp` may leave it, and an exception that does ends the process.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_transact(
    db: *mut corering_db,
    options: *const corering_tx_options,
    function: corering_tx_function,
    context: *mut c_void,
    version: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(version);
        transact(c, db, options, function, context, Wanted::Version, |commit| out.set(commit.version.0))
    })
}

/// Like `corering_transact`, and returns the results of the blind updates of the attempt that
/// committed, as `corering_batch_commit_results` does.
///
/// Owns: as for `corering_transact`; the caller releases `results` with `corering_value_free`.
/// Writes: the commit version to `version`, if not null; `results`, zeroes if there are none.
/// Threads: as for `corering_transact`.
/// Status: as for `corering_transact`.
/// Safety: as for `corering_transact`; `results` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_transact_results(
    db: *mut corering_db,
    options: *const corering_tx_options,
    function: corering_tx_function,
    context: *mut c_void,
    version: *mut u64,
    results: *mut corering_value,
) -> corering_status {
    guarded!(|c| {
        let version = c.out(version);
        let results = c.out(results).required("results")?;
        transact(c, db, options, function, context, Wanted::Results, |commit| {
            version.set(commit.version.0);
            results.set(publish_results(&commit.results, commit.version.0));
        })
    })
}

/// Returns the backoff before retrying a transaction that has already failed `attempt` times. It is
/// random, below a limit that starts at 50 us and doubles with each attempt up to 5 ms. `again` is
/// as in `corering_tx_options`. The backoff is 0 if the conflicting keys are known, because the
/// retry then waits for its turn (`corering_tx_wait_turn`).
///
/// Owns: nothing.
/// Writes: `nanoseconds`, 0 on failure.
/// Threads: any; does not wait.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: `nanoseconds` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_pause_ns(
    db: *mut corering_db,
    again: u64,
    attempt: u32,
    nanoseconds: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(nanoseconds).required("nanoseconds")?;
        let db = serving(db)?;
        db.check_open()?;
        let pause = pause(&db, again.checked_sub(1).map(TxNumber), attempt)?;
        out.set(pause.as_nanos() as u64);
        Ok(CORERING_OK)
    })
}

/// Waits for the turn of a retried transaction; call it before anything else on the transaction. It
/// locks the keys on which earlier attempts conflicted, like `corering_tx_get_for_update`, each
/// after all older transactions that want the key have had it. Without this call, the retry may
/// lose the same conflict again. It returns at once for a transaction that is not a retry.
///
/// Owns: the caller keeps the handle.
/// Writes: nothing.
/// Threads: one at a time per transaction; blocks. Rolling the transaction back in another thread
///   ends the wait.
/// Status: OK; CONFLICT: an older transaction needed a key, retry; TRANSACTION_ENDED;
///   TRANSACTION_TOO_OLD; INVALID_HANDLE; CLOSED; FORKED; POISONED.
/// Safety: no pointers except the handle.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_wait_turn(tx: *mut corering_tx) -> corering_status {
    guarded!(|_c| {
        using::<Arc<Txn>, _>(tx)?.wait_turn()?;
        Ok(CORERING_OK)
    })
}

/// Asynchronous `corering_tx_wait_turn`: the turn arrives as a completion of kind CORERING_OP_TURN.
///
/// Owns: the caller keeps the handle.
/// Writes: nothing.
/// Threads: one at a time per transaction; does not wait.
/// Status: OK; BUSY if the queue has too many waits; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; INVALID_ARGUMENT for the transaction
///   of another database; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: no pointers except the handles.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_queue_wait_turn(
    queue: *mut corering_queue,
    tx: *mut corering_tx,
    user_data: u64,
) -> corering_status {
    guarded!(|_c| {
        let queue = using::<Queue, _>(queue)?;
        let txn = txn_for_queue(&queue, tx)?;
        let kind = corering_op_kind::CORERING_OP_TURN as u32;
        let mut inner = match txn.lock()? {
            Local(tx) => tx,
            Remote(tx) => {
                tx.check_open()?;
                queue.begin_wait(user_data, kind)?.complete_after(tx.turn(), |()| Outcome::Done);
                return Ok(CORERING_OK);
            }
        };
        let weak_txn = Arc::downgrade(&txn);

        queue.submit_wait(
            user_data,
            kind,
            |_| Ok(Pending::all(inner.turn()?)),
            move |turns| match (turns, weak_txn.upgrade()) {
                (Ok(_), _) => Ok(Outcome::Done),
                (Err(error), Some(txn)) => Err(txn.wait_failure(error)),
                (Err(error), None) => Err(error.into()),
            },
        )?;
        Ok(CORERING_OK)
    })
}

/// Asynchronous `corering_tx_commit`: the outcome arrives as a completion of kind
/// CORERING_OP_COMMIT. The handle may be freed at once. If the transaction has blind updates, the
/// completion's `value` holds their results, as in `corering_tx_commit_results`, and must be freed.
///
/// Owns: the caller keeps the handle.
/// Writes: nothing.
/// Threads: one at a time per transaction; does not wait for the disk.
/// Status: OK; BUSY if the queue is full: the transaction is still open; INVALID_ARGUMENT, also for
///   a transaction of another database or of `corering_transact`; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: no pointers except the handles.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_queue_commit(
    queue: *mut corering_queue,
    tx: *mut corering_tx,
    user_data: u64,
) -> corering_status {
    guarded!(|_c| {
        let queue = using::<Queue, _>(queue)?;
        let txn = txn_for_queue(&queue, tx)?;
        txn.check_commit()?;
        let kind = corering_op_kind::CORERING_OP_COMMIT as u32;
        let mut inner = match txn.lock()? {
            Local(tx) => tx,
            Remote(tx) => {
                queue.submit(user_data, kind, Outcome::from, |_| tx.commit())?;
                return Ok(CORERING_OK);
            }
        };

        let receiver = inner.update_results();
        let committed =
            move |commit: CommitTs| Outcome::Committed { version: commit.0, results: receiver.get().to_vec() };
        queue.submit(user_data, kind, committed, |_| inner.commit())?;
        Ok(CORERING_OK)
    })
}

/// Looks up a transaction, and checks that it belongs to the queue's database.
pub(crate) fn txn_for_queue(queue: &Queue, tx: *mut corering_tx) -> Result<object::HandleGuard<Arc<Txn>>, Failure> {
    let txn = using::<Arc<Txn>, _>(tx)?;
    if txn.db.is(queue.db()) { Ok(txn) } else { Err(Failure::argument("the transaction belongs to another database")) }
}

fn pause(db: &Db, again: Option<TxNumber>, attempt: u32) -> Result<Duration, Failure> {
    Ok(match db.client() {
        Local(client) => client.pause(again, attempt),
        Remote(remote) => remote.pause(again, attempt)?,
    })
}
