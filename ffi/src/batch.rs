//! Atomic write batches.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::c_void;
use std::sync::{Arc, Mutex, MutexGuard};

use corering_connect::Write;
use corering_connect::service::ServiceOp;

use crate::backend::Backend::{Local, Remote};
use crate::backend::{Started, either};
use crate::db::{Db, corering_db};
use crate::engine::{
    BATCH_BYTES_MAX, Client, CommitTs, Committed, Durability, Error, Keyspace, Kind, Pending, ScanRange, SessionKey,
    Update, WriteBatch, WriteOptions,
};
use crate::failure::Failure;
use crate::fork::serving;
use crate::guard::guarded;
use crate::object::{self, HandleKind, Object, using};
use crate::options::{self, corering_write_options};
use crate::status::corering_status::{self, *};
use crate::write::WriteParams;

/// An atomic write batch: all of its writes take effect or none, across any shards. For one thread
/// at a time.
#[allow(non_camel_case_types)]
pub struct corering_batch(());

pub(crate) struct Batch {
    pub db: Arc<Db>,
    pub writes: WriteBatch,
    /// For a remote database, the same writes as they are sent.
    encoded: Option<corering_connect::Batch>,
    summary: OptionsSummary,
}

/// A summary of the options passed with a batch's writes.
#[derive(Default)]
struct OptionsSummary {
    /// Number of blind updates.
    updates: usize,
    has_puts: bool,
    has_expiry: bool,
    /// The keyspaces used, except the default one.
    keyspaces: BTreeSet<Keyspace>,
    /// The strictest durability level requested.
    durability: Option<Durability>,
    /// The sessions of ephemeral keys, by the position of their puts.
    sessions: BTreeMap<usize, SessionKey>,
}

impl OptionsSummary {
    #[inline]
    fn record(&mut self, write: &WriteParams) {
        if write.keyspace != Keyspace::DEFAULT {
            self.keyspaces.insert(write.keyspace);
        }
        if let Some(level) = write.options.durability {
            self.durability = Some(stricter(level, self.durability.unwrap_or(level)));
        }
    }
}

fn stricter(one: Durability, other: Durability) -> Durability {
    match (one, other) {
        (Durability::Sync, _) | (_, Durability::Sync) => Durability::Sync,
        (Durability::Interval(one), Durability::Interval(other)) => Durability::Interval(one.min(other)),
        (level, Durability::None) | (Durability::None, level) => level,
    }
}

impl Batch {
    #[inline]
    fn encode<'a>(&mut self, write: impl FnOnce() -> Write<'a>) {
        if let Some(encoded) = &mut self.encoded {
            encoded.push(&write());
        }
    }

    /// Checks that a new write fits. Rejects early what the engine would reject at commit, so that a
    /// batch cannot grow without bound.
    fn check_fits(&self, bytes: usize) -> Result<(), Failure> {
        let bytes = self.writes.bytes() + bytes;
        if bytes > BATCH_BYTES_MAX && !self.writes.is_empty() {
            return Err(Error::BatchTooLarge { bytes: bytes as u64, max: BATCH_BYTES_MAX as u64 }.into());
        }
        Ok(())
    }

    /// Adds a blind update, and returns the index of its result.
    pub(crate) fn update(&mut self, key: &[u8], update: Update, write: &WriteParams) -> Result<usize, Failure> {
        update.check_sizes(key)?;
        self.check_fits(update.bytes(key))?;
        let summary = &mut self.summary;
        summary.record(write);
        if !matches!(update, Update::DeleteIf(_)) {
            summary.has_puts = true;
            summary.has_expiry |= !write.options.expiry.is_never();
        }
        if let Some(session) = write.options.session {
            summary.sessions.insert(self.writes.len(), session);
        }
        summary.updates += 1;
        let (keyspace, session) = (write.keyspace, write.options.session);
        self.encode(|| Write::Update { keyspace, key, update: update.clone(), session });
        self.writes.update(keyspace, key, update);
        Ok(self.summary.updates - 1)
    }

    /// Adds a call of a service, and returns the index of its result.
    pub(crate) fn call(&mut self, op: ServiceOp<'_>) -> Result<usize, Failure> {
        let copy = self.encoded.is_some().then(|| op.clone());
        let call = op.deferred()?;
        self.check_fits(call.bytes())?;
        copy.into_iter().for_each(|op| self.encode(|| Write::Service { op }));
        self.summary.keyspaces.insert(call.key().0);
        self.writes.call(call);
        self.summary.updates += 1;
        Ok(self.summary.updates - 1)
    }

    pub(crate) fn delete_range(&mut self, range: ScanRange) -> Result<(), Failure> {
        self.check_fits(WriteBatch::new().delete_range(range.clone()).bytes())?;
        self.summary.keyspaces.insert(range.keyspace);
        self.encode(|| Write::DeleteRange { range: range.clone() });
        self.writes.delete_range(range);
        Ok(())
    }

    pub(crate) fn commit_with_results(&self, write: WriteParams) -> Started<Committed> {
        match (self.db.client(), &self.encoded) {
            (Local(client), _) => Local(self.commit_later(write)(client)),
            (Remote(remote), Some(encoded)) => Remote(remote.write_batch(encoded, write.guards, write.options)),
            (Remote(_), None) => unreachable!("a remote batch is encoded"),
        }
    }

    /// Copies the writes. The result commits them on an embedded database.
    pub(crate) fn commit_later(&self, write: WriteParams) -> impl FnOnce(&Client) -> Pending<Committed> + Send + use<> {
        let (writes, sessions) = (self.writes.clone(), self.summary.sessions.clone());
        move |client| client.write_batch_full(writes, sessions, write.guards, write.options)
    }

    /// Checks the commit's options against those of the writes, and raises its durability to the
    /// strictest level that any write requested.
    pub(crate) fn commit_options(&self, mut write: WriteParams) -> Result<WriteParams, Failure> {
        let summary = &self.summary;
        write.check_applied(
            |keyspace| !self.writes.is_empty() && !summary.keyspaces.contains(&keyspace),
            || summary.has_puts && !summary.has_expiry,
        )?;
        if let Some(level) = summary.durability {
            let own =
                write.options.durability.unwrap_or(either!(self.db.client(), |client| client.default_durability()));
            write.options.durability = Some(stricter(own, level));
        }
        Ok(write)
    }

    pub(crate) fn commit(&self, client: &Client, write: WriteParams) -> Pending<CommitTs> {
        let writes = self.writes.clone();
        if !self.summary.sessions.is_empty() {
            return client.write_batch_with_sessions(
                writes,
                self.summary.sessions.clone(),
                write.guards,
                write.options,
            );
        }
        if write.is_guarded() {
            return client.write_batch_guarded(writes, write.guards, write.options);
        }
        client.write_batch(writes, write.options)
    }
}

/// Locks a handle's mutex. Fails if an earlier call panicked and left the object in an unknown
/// state.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> Result<MutexGuard<'_, T>, Failure> {
    mutex.lock().map_err(|_| Failure::Panic("an earlier call with this handle panicked; free the handle".into()))
}

/// Creates an empty batch for a database.
///
/// Owns: the caller owns the batch and releases it with `corering_batch_free`.
/// Writes: the handle to `batch`, null on failure.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; TOO_MANY_HANDLES.
/// Safety: `batch` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_batch_new(db: *mut corering_db, batch: *mut *mut corering_batch) -> corering_status {
    guarded!(|c| {
        let out = c.out(batch).required("batch")?;
        let db = Arc::clone(&*serving(db)?);
        let new = Batch {
            encoded: matches!(db.backend, Remote(_)).then(Default::default),
            db,
            writes: WriteBatch::new(),
            summary: OptionsSummary::default(),
        };
        out.set(object::publish(Object::Batch(Box::new(Mutex::new(new))))?);
        Ok(CORERING_OK)
    })
}

/// Frees a batch and discards its uncommitted writes.
///
/// Owns: the handle becomes invalid.
/// Writes: nothing.
/// Threads: any.
/// Status: OK, also for null; CLOSED if it was already freed; INVALID_HANDLE; FORKED.
/// Safety: any pointer is allowed; it is not dereferenced.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_batch_free(batch: *mut corering_batch) -> corering_status {
    guarded!(|_c| {
        if let Some(retired) = object::retire(batch, HandleKind::Batch)? {
            drop(retired.finish());
        }
        Ok(CORERING_OK)
    })
}

/// Adds a put to the batch. `options` may be null; its keyspace, expiry and session apply, and a
/// `ttl_ms` counts from this call. The commit is at least as durable as `options` requests. Guards
/// are rejected.
///
/// Owns: the caller keeps key and value; they are copied.
/// Writes: nothing.
/// Threads: one at a time per batch.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE; BATCH_TOO_LARGE.
/// Safety: `key` has `key_len` bytes, `value` has `value_len`; `options` is null or begins with its size.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_batch_put(
    batch: *mut corering_batch,
    key: *const c_void,
    key_len: usize,
    value: *const c_void,
    value_len: usize,
    options: *const corering_write_options,
) -> corering_status {
    guarded!(|c| {
        let batch = using::<Mutex<Batch>, _>(batch)?;
        let mut batch = lock(&batch)?;
        let (key, value) = (c.key(key, key_len)?, c.value(value, value_len)?);
        let write = options::write(c, options, &batch.db)?.without_guards()?;
        batch.check_fits(key.len() + value.len())?;
        batch.summary.record(&write);
        batch.summary.has_puts = true;
        batch.summary.has_expiry |= !write.options.expiry.is_never();
        if let Some(session) = write.options.session {
            let at = batch.writes.len();
            batch.summary.sessions.insert(at, session);
        }
        let WriteOptions { expiry, session, .. } = write.options;
        batch.encode(|| Write::Put { keyspace: write.keyspace, key, value, expiry, session });
        batch.writes.put_full(write.keyspace, key, value, Kind::BYTES, write.options.expiry);
        Ok(CORERING_OK)
    })
}

/// Adds a delete to the batch. `options` may be null; its keyspace applies, and its durability as
/// in `corering_batch_put`.
///
/// Owns: the caller keeps the key; it is copied.
/// Writes: nothing.
/// Threads: one at a time per batch.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BATCH_TOO_LARGE.
/// Safety: `key` has `key_len` bytes; `options` is null or begins with its size.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_batch_delete(
    batch: *mut corering_batch,
    key: *const c_void,
    key_len: usize,
    options: *const corering_write_options,
) -> corering_status {
    guarded!(|c| {
        let batch = using::<Mutex<Batch>, _>(batch)?;
        let mut batch = lock(&batch)?;
        let key = c.key(key, key_len)?;
        let write = options::write(c, options, &batch.db)?.without_guards()?;
        batch.check_fits(key.len())?;
        batch.summary.record(&write);
        batch.encode(|| Write::Delete { keyspace: write.keyspace, key });
        batch.writes.delete(write.keyspace, key);
        Ok(CORERING_OK)
    })
}

/// Empties a batch for reuse.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: one at a time per batch.
/// Status: OK; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: no pointers except the handle.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_batch_clear(batch: *mut corering_batch) -> corering_status {
    guarded!(|_c| {
        let batch = using::<Mutex<Batch>, _>(batch)?;
        let mut batch = lock(&batch)?;
        batch.writes.clear();
        batch.encoded.iter_mut().for_each(corering_connect::Batch::clear);
        batch.summary = OptionsSummary::default();
        Ok(CORERING_OK)
    })
}

/// Returns the number of writes in a batch, including blind updates.
///
/// Owns: nothing.
/// Writes: `count`, 0 on failure.
/// Threads: one at a time per batch.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: `count` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_batch_len(batch: *mut corering_batch, count: *mut usize) -> corering_status {
    guarded!(|c| {
        let out = c.out(count).required("count")?;
        out.set(lock(&*using::<Mutex<Batch>, _>(batch)?)?.writes.len());
        Ok(CORERING_OK)
    })
}

/// Returns the size of a batch as it counts towards the limit of 128 MiB: the keys and values of all
/// its writes, and 20 more bytes for each blind update. A loader can commit whenever this passes a
/// threshold.
///
/// Owns: nothing.
/// Writes: `bytes`, 0 on failure.
/// Threads: one at a time per batch.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: `bytes` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_batch_bytes(batch: *mut corering_batch, bytes: *mut usize) -> corering_status {
    guarded!(|c| {
        let out = c.out(bytes).required("bytes")?;
        out.set(lock(&*using::<Mutex<Batch>, _>(batch)?)?.writes.bytes());
        Ok(CORERING_OK)
    })
}

/// Commits all writes of a batch atomically. The batch keeps them, so that a rejected commit can be
/// retried; `corering_batch_clear` empties it. `options` may be null; its durability and guards
/// apply, and its session applies to the puts that name none. Keyspace and expiry are set per
/// write, and are rejected in `options` if no write has them.
///
/// Owns: the caller keeps the batch.
/// Writes: the commit version to `version`, if not null.
/// Threads: one at a time per batch; blocks until the writes are as durable as requested.
/// Status: OK; BATCH_TOO_LARGE; FENCED; NO_SESSION; WRONG_SECRET; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; BUSY; NO_SPACE;
///   POISONED; with blind updates, also those of `corering_batch_commit_results`.
/// Safety: `options` is null or begins with its size; `version` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_batch_commit(
    batch: *mut corering_batch,
    options: *const corering_write_options,
    version: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(version);
        let batch = using::<Mutex<Batch>, _>(batch)?;
        let batch = lock(&batch)?;
        let write = batch.commit_options(options::write(c, options, &batch.db)?)?;
        batch.db.follow_queued();
        out.set(match batch.db.client() {
            Local(client) => batch.commit(client, write).wait()?.0,
            Remote(_) => batch.commit_with_results(write).wait()?.version.0,
        });
        Ok(CORERING_OK)
    })
}
