//! Writes: they are validated here and executed by the shard that owns their keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind, SessionId, ShardId};
use corering_base::options::{BATCH_BYTES_MAX, Durability};
use corering_base::pending::{Completer, Helper, Pending, pending};
use corering_base::value::Condition;
use corering_format::block::Op;
use corering_format::record::OpRef;
use corering_txn::lock::{Guard, SessionKey};

use super::{Client, KeyRead, Keys};
use crate::shard::request::{Program, Reply};
use crate::shard::tx::check_sizes;
use crate::shard::{Refused, Request, ShardHandle, Tx};
use crate::write_batch::WriteBatch;

/// Maximum number of queued requests that a caller's thread executes for others in one call.
const DRAIN_MAX: usize = 256;

/// Options of a single write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// The durability level. With `None` the engine's level applies.
    pub durability: Option<Durability>,
    /// When the written value expires. Default: never.
    pub expiry: Expiry,
    /// Makes the written key ephemeral: it is deleted when this session ends.
    pub session: Option<SessionKey>,
}

/// The result of [`Client::put_sequential`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Made {
    /// The generated key.
    pub key: Vec<u8>,
    /// The commit that wrote it.
    pub version: CommitTs,
}

impl WriteOptions {
    /// Returns the session that will own the written keys, if they are ephemeral.
    pub fn owner(&self) -> Option<SessionId> {
        self.session.map(|session| session.id)
    }
}

/// The result of a conditional write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PutIf {
    /// The value was written by this commit.
    Done(CommitTs),
    /// The condition did not hold. `current` is the key's version, or `None` if the key does not
    /// exist.
    Refused { current: Option<CommitTs> },
}

impl Client {
    /// Stores `value` under `key`. The result is the commit number, and is ready once the write has
    /// reached its durability level.
    ///
    /// # Errors
    ///
    /// These apply to all writes:
    ///
    /// - [`Error::KeyTooLarge`], [`Error::ValueTooLarge`]: a size limit is exceeded.
    /// - [`Error::Busy`], [`Error::NoSpace`]: nothing was written, and the call can be retried.
    /// - [`Error::Lock`]: `options.session` has ended.
    /// - [`Error::InvalidArgument`]: the database is read-only.
    /// - [`Error::Poisoned`]: the shard has stopped, and the write may or may not be durable.
    pub fn put(&self, keyspace: Keyspace, key: &[u8], value: &[u8], options: WriteOptions) -> Pending<CommitTs> {
        if options.session.is_some() {
            let (owned_key, owned_value) = (key.to_vec(), value.to_vec());
            let put = move |tx: &mut Tx<'_>| {
                let owner = options.owner();
                tx.put_as(keyspace, &owned_key, &owned_value, Kind::BYTES, options.expiry, owner)
            };
            return self.run_commit(key, options, put, |(), commit| commit);
        }
        let change = Op::Put { value, kind: Kind::BYTES, expiry: options.expiry };
        self.write_one(OpRef { keyspace, key, change }, options)
    }

    /// Stores `value` under a new key: `prefix` followed by a 20-digit number that is larger than
    /// that of any earlier sequential key (docs/watch.md).
    pub fn put_sequential(
        &self,
        keyspace: Keyspace,
        prefix: &[u8],
        value: &[u8],
        options: WriteOptions,
    ) -> Pending<Made> {
        let (prefix_owned, value) = (prefix.to_vec(), value.to_vec());
        let put = move |tx: &mut Tx<'_>| {
            let owner = options.owner();
            tx.put_sequential(keyspace, &prefix_owned, &value, Kind::BYTES, options.expiry, owner)
        };
        self.run_commit(prefix, options, put, |key, version| Made { key, version })
    }

    /// Returns the session that owns `key`, if the key is ephemeral.
    pub fn ephemeral_owner(&self, keyspace: Keyspace, key: &[u8]) -> Pending<Option<SessionId>> {
        let owned = key.to_vec();
        self.run(key, WriteOptions::default(), move |tx| tx.owner(keyspace, &owned))
    }

    /// Deletes `key`. The result says whether it existed.
    pub fn delete(&self, keyspace: Keyspace, key: &[u8], options: WriteOptions) -> Pending<bool> {
        let owned = key.to_vec();
        self.run_reading(KeyRead::without_value(keyspace, key), options, move |tx| {
            let existed = tx.has(keyspace, &owned)?;
            if existed {
                tx.delete(keyspace, &owned)?;
            } else {
                tx.revoke_refill(keyspace, &owned);
            }
            Ok(existed)
        })
    }

    /// Stores `value` if the key's current value meets `condition` (compare-and-swap).
    pub fn put_if(
        &self,
        keyspace: Keyspace,
        key: &[u8],
        value: &[u8],
        condition: Condition,
        options: WriteOptions,
    ) -> Pending<PutIf> {
        let (owned_key, owned_value) = (key.to_vec(), value.to_vec());
        self.run_commit_reading(
            KeyRead::with_value(keyspace, key),
            options,
            move |tx| tx.put_if(keyspace, &owned_key, &owned_value, &condition, options.expiry, options.owner()),
            |put, commit| match put {
                Err(Refused { current }) => PutIf::Refused { current },
                Ok(()) => PutIf::Done(commit),
            },
        )
    }

    /// Adds `by` to a decimal integer and returns the sum. An absent key counts as zero.
    ///
    /// An existing key keeps its expiry, and also its owner unless `options` names a session. Fails
    /// with [`Error::NotAnInteger`] or [`Error::Overflow`].
    pub fn incr(&self, keyspace: Keyspace, key: &[u8], by: i64, options: WriteOptions) -> Pending<i64> {
        let owned = key.to_vec();
        self.run_reading(KeyRead::with_value(keyspace, key), options, move |tx| {
            tx.incr(keyspace, &owned, by, options.expiry, options.owner())
        })
    }

    /// Writes a batch atomically, whichever shards own its keys. The result is the commit number,
    /// or zero for an empty batch. A cross-shard batch is always durable when it is acknowledged.
    ///
    /// Fails with [`Error::BatchTooLarge`] if a batch of several writes exceeds
    /// [`BATCH_BYTES_MAX`].
    pub fn write_batch(&self, batch: WriteBatch, options: WriteOptions) -> Pending<CommitTs> {
        self.write_batch_guarded(batch, Vec::new(), options)
    }

    /// Like [`Client::write_batch`], but only if each guard's fencing token holds its lock, with an
    /// unexpired lease, when the batch takes effect. The guards of an empty batch are not checked.
    pub fn write_batch_guarded(
        &self,
        batch: WriteBatch,
        guards: Vec<Guard>,
        options: WriteOptions,
    ) -> Pending<CommitTs> {
        if batch.has_updates() {
            return self.write_batch_with_sessions(batch, BTreeMap::new(), guards, options);
        }
        let shards = match self.check_batch(&batch) {
            Err(error) => return Pending::ready(Err(error)),
            Ok(shards) if shards.is_empty() => return Pending::ready(Ok(CommitTs::ZERO)),
            Ok(shards) => shards,
        };
        if let ([shard], true, None, 0) = (&shards[..], guards.is_empty(), options.session, self.writer_tag) {
            let mut batch = batch;
            batch.keep_last_of_each_key(self.shared.batch_seed);
            return self.write_on(&self.shared.shards[shard.index()], batch.ops(), options, || batch.clone());
        }
        let all = move |tx: &mut Tx<'_>| tx.write_all(&batch, options.owner());
        self.run_on_shards(shards, guards, options, all, |(), commit| commit)
    }

    /// Like [`Client::write_batch_guarded`]. `sessions` maps positions in the batch to sessions:
    /// those puts create ephemeral keys of those sessions. `options` applies to the other puts.
    pub fn write_batch_with_sessions(
        &self,
        batch: WriteBatch,
        sessions: BTreeMap<usize, SessionKey>,
        guards: Vec<Guard>,
        options: WriteOptions,
    ) -> Pending<CommitTs> {
        self.write_batch_full(batch, sessions, guards, options).then(|committed| Ok(committed.version))
    }

    /// Like [`Client::run`], but only if each guard's fencing token holds its lock, with an
    /// unexpired lease, when the operation takes effect. `f` may be called again if the log had no
    /// space for its writes.
    pub fn run_guarded<T: Send + 'static>(
        &self,
        key: &[u8],
        guards: Vec<Guard>,
        options: WriteOptions,
        f: impl FnMut(&mut Tx<'_>) -> Result<T> + Send + 'static,
    ) -> Pending<T> {
        self.run_over(Keys::Of(&[key]), guards, options, f)
    }

    /// Runs `f` as one atomic operation on the shard that owns `key`. The result is ready once its
    /// writes, and all writes that it read, are durable at their level.
    ///
    /// `f` must be quick and must not block. If it fails, its writes are discarded. Using a key of
    /// another shard fails with [`Error::CrossShard`].
    pub fn run<T: Send + 'static>(
        &self,
        key: &[u8],
        options: WriteOptions,
        f: impl FnOnce(&mut Tx<'_>) -> Result<T> + Send + 'static,
    ) -> Pending<T> {
        self.run_commit(key, options, f, |value, _| value)
    }

    /// Like [`Client::run`], and passes the commit number to `finish`.
    pub fn run_commit<T: Send + 'static, U: Send + 'static>(
        &self,
        key: &[u8],
        options: WriteOptions,
        f: impl FnOnce(&mut Tx<'_>) -> Result<T> + Send + 'static,
        finish: impl FnOnce(T, CommitTs) -> U + Send + 'static,
    ) -> Pending<U> {
        self.run_on(self.handle_of(key), key, options, f, finish)
    }

    /// Like [`Client::run`], for an operation that reads its key.
    #[inline]
    pub(super) fn run_reading<T: Send + 'static>(
        &self,
        read: KeyRead<'_>,
        options: WriteOptions,
        f: impl FnOnce(&mut Tx<'_>) -> Result<T> + Send + 'static,
    ) -> Pending<T> {
        self.run_commit_reading(read, options, f, |value, _| value)
    }

    #[inline]
    fn run_commit_reading<T: Send + 'static, U: Send + 'static>(
        &self,
        read: KeyRead<'_>,
        options: WriteOptions,
        f: impl FnOnce(&mut Tx<'_>) -> Result<T> + Send + 'static,
        finish: impl FnOnce(T, CommitTs) -> U + Send + 'static,
    ) -> Pending<U> {
        let handle = self.handle_of(read.key);
        read.preload(handle);
        self.run_on(handle, read.key, options, f, finish)
    }

    /// `handle` is the shard of `key`.
    fn run_on<T: Send + 'static, U: Send + 'static>(
        &self,
        handle: &Arc<ShardHandle>,
        key: &[u8],
        options: WriteOptions,
        f: impl FnOnce(&mut Tx<'_>) -> Result<T> + Send + 'static,
        finish: impl FnOnce(T, CommitTs) -> U + Send + 'static,
    ) -> Pending<U> {
        let checked = self.check_open().and_then(|()| check_sizes(key, 0));
        if let Err(error) = checked.and_then(|()| self.check_session(options)) {
            return Pending::ready(Err(error));
        }
        let (level, writer_tag) = (self.level(options), self.writer_tag);
        let f = move |tx: &mut Tx<'_>| {
            tx.set_writer_tag(writer_tag);
            f(tx)
        };
        let new_pending = || pending(Some(Arc::clone(handle) as Arc<dyn Helper>));
        // The pending result is allocated only if the operation has to wait.
        let (mut finish, mut waiting) = (Some(finish), None);
        let ran = handle.run_now(f, level, |output| {
            let (completer, result) = new_pending();
            waiting = Some(result);
            reply_with(completer, output, finish.take().expect("only one reply is built"))
        });
        match (ran, waiting, finish) {
            (Ok(None), Some(result), _) => result,
            (Ok(Some(done)), _, Some(finish)) => Pending::ready(done.map(|(output, commit)| finish(output, commit))),
            (Err(f), _, Some(finish)) => {
                let (completer, result) = new_pending();
                submit(handle, Request::Run { program: Box::new(ClosureProgram { f, finish, completer }), level });
                result
            }
            (Ok(_), ..) | (Err(_), _, None) => unreachable!("the operation either completed or has a pending result"),
        }
    }

    /// Executes requests from a shard's inbox on the calling thread.
    pub fn run_waiting(&self, shard: ShardId) {
        if let Some(handle) = self.shared.shards.get(shard.index()) {
            handle.drain_inbox(DRAIN_MAX);
        }
    }

    /// Makes all previously acknowledged writes durable, on every shard.
    pub fn sync(&self) -> Pending<()> {
        self.on_every_shard(|reply| Request::Sync { reply })
    }

    /// Completes when the shards have executed all requests that they have accepted.
    #[doc(hidden)]
    pub fn fence(&self) -> Pending<()> {
        self.on_every_shard(|reply| Request::Fence { reply })
    }

    /// Flushes the memtables and trims the logs.
    pub(crate) fn checkpoint(&self) -> Pending<()> {
        self.on_every_shard(|reply| Request::Checkpoint { reply })
    }

    /// Compacts the existing tables.
    pub(crate) fn compact(&self) -> Pending<()> {
        self.on_every_shard(|reply| Request::Compact { reply })
    }

    pub(super) fn on_every_shard(&self, make: impl Fn(Completer<()>) -> Request) -> Pending<()> {
        match self.check_open() {
            Ok(()) => Pending::all(self.submit_to_every_shard(make)).then(|_| Ok(())),
            Err(error) => Pending::ready(Err(error)),
        }
    }

    /// Submits a request to every shard. Returns the results in shard order.
    pub(super) fn submit_to_every_shard<T>(&self, make: impl Fn(Completer<T>) -> Request) -> Vec<Pending<T>> {
        let submit_one = |handle: &Arc<ShardHandle>| {
            let (completer, result) = pending(Some(Arc::clone(handle) as Arc<dyn Helper>));
            submit(handle, make(completer));
            result
        };
        self.shared.shards.iter().map(submit_one).collect()
    }

    fn write_one(&self, op: OpRef<'_>, options: WriteOptions) -> Pending<CommitTs> {
        if let Err(error) = self.check_open().and_then(|()| check_sizes(op.key, op.change.value_len())) {
            return Pending::ready(Err(error));
        }
        if self.writer_tag != 0 {
            let mut batch = WriteBatch::new();
            batch.push(op);
            return self.run_commit(op.key, options, move |tx| tx.write_all(&batch, None), |(), commit| commit);
        }
        self.write_on(self.handle_of(op.key), std::iter::once(op), options, || {
            let mut batch = WriteBatch::new();
            batch.push(op);
            batch
        })
    }

    /// Writes validated operations with distinct keys. It runs on this thread if the shard is free,
    /// and otherwise submits the batch that `to_batch` builds.
    fn write_on<'a>(
        &self,
        handle: &Arc<ShardHandle>,
        ops: impl Iterator<Item = OpRef<'a>> + Clone,
        options: WriteOptions,
        to_batch: impl FnOnce() -> WriteBatch,
    ) -> Pending<CommitTs> {
        if let Err(error) = self.shared.check_writable() {
            return Pending::ready(Err(error));
        }
        // Detect a clock set-back before the commit, because the expiry may be based on the new
        // time.
        if ops.clone().any(|op| op.change.expires()) {
            self.shared.clock.now();
        }
        let level = self.level(options);
        let new_pending = || pending(Some(Arc::clone(handle) as Arc<dyn Helper>));
        // The pending result is allocated only if the write has to wait.
        let mut waiting = None;
        let taken = handle.write_now(ops, level, || {
            let (completer, result) = new_pending();
            waiting = Some(result);
            completer.into()
        });
        match (taken, waiting) {
            (Some(Ok(Some(commit))), _) => Pending::ready(Ok(commit)),
            (Some(Ok(None)), Some(result)) => result,
            (Some(Err(error)), _) => Pending::ready(Err(error)),
            (Some(Ok(None)), None) => unreachable!("a waiting write has a pending result"),
            (None, _) => {
                let (reply, result) = new_pending();
                submit(handle, Request::Write { batch: to_batch(), level, reply });
                result
            }
        }
    }

    /// Checks that the session is live and that its secret matches. Fails with [`Error::Lock`]
    /// otherwise.
    pub fn check_session_key(&self, session: SessionKey) -> Result<()> {
        self.check_open()?;
        self.shared.sessions.check(session, self.now_ms()).map(drop).map_err(Error::Lock)
    }

    /// Checks the session of an ephemeral write, including its secret.
    #[inline]
    pub(super) fn check_session(&self, options: WriteOptions) -> Result<()> {
        match options.session {
            Some(session) => self.shared.sessions.check(session, self.now_ms()).map(drop).map_err(Error::Lock),
            None => Ok(()),
        }
    }

    fn level(&self, options: WriteOptions) -> Durability {
        self.level_of(options.durability)
    }

    /// Validates the batch's sizes, and returns the shards of its puts and deletes in ascending
    /// order.
    pub(super) fn check_batch(&self, batch: &WriteBatch) -> Result<Vec<ShardId>> {
        self.check_open()?;
        let mut shards = Vec::new();
        for op in batch.ops() {
            check_sizes(op.key, op.change.value_len())?;
            let shard = self.shard_of(op.key);
            if let Err(at) = shards.binary_search(&shard) {
                shards.insert(at, shard);
            }
        }
        let bytes = batch.bytes();
        if bytes > BATCH_BYTES_MAX && batch.len() > 1 {
            return Err(Error::BatchTooLarge { bytes: bytes as u64, max: BATCH_BYTES_MAX as u64 });
        }
        Ok(shards)
    }
}

/// Builds a reply that completes with `finish(output, commit)` once the commit number is known.
fn reply_with<T: Send + 'static, U: Send + 'static>(
    completer: Completer<U>,
    output: Result<T>,
    finish: impl FnOnce(T, CommitTs) -> U + Send + 'static,
) -> Reply {
    Reply::to(completer, move |done| output.and_then(|output| done.map(|commit| finish(output, commit))))
}

/// Adapts a closure to a single-shard program.
struct ClosureProgram<F, G, U> {
    f: F,
    finish: G,
    completer: Completer<U>,
}

impl<F, G, T, U> Program for ClosureProgram<F, G, U>
where
    F: FnOnce(&mut Tx<'_>) -> Result<T> + Send + 'static,
    G: FnOnce(T, CommitTs) -> U + Send + 'static,
    T: Send + 'static,
    U: Send + 'static,
{
    fn run(self: Box<Self>, tx: &mut Tx<'_>) -> Reply {
        let ClosureProgram { f, finish, completer } = *self;
        let result = f(tx);
        if result.is_err() {
            tx.discard();
        }
        reply_with(completer, result, finish)
    }

    fn refuse(self: Box<Self>, error: Error) {
        self.completer.complete(Err(error));
    }
}

/// Submits a request to a shard. It fails with `Busy` if the inbox is full.
pub(super) fn submit(handle: &Arc<ShardHandle>, request: Request) {
    if handle.is_closed() {
        return request.refuse(Error::Closed);
    }
    if let Err(request) = handle.submit(request) {
        request.refuse(Error::Busy { queue: "inbox of the shard", limit: handle.inbox_capacity() });
    }
}
