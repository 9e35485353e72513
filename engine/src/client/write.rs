//! Writes: checked here, executed by the shard that owns their keys.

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

use super::{Client, Keys};
use crate::shard::request::{Program, Reply};
use crate::shard::tx::check_sizes;
use crate::shard::{Refused, Request, ShardHandle, Tx};
use crate::write_batch::WriteBatch;

/// Requests that a caller's thread executes at once for others.
const WAITING_MAX: usize = 256;

/// How one write is made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// `None`: the level the engine was opened with.
    pub durability: Option<Durability>,
    /// When the value written ceases to exist.
    pub expiry: Expiry,
    /// The key that is put is ephemeral: it goes when this session ends.
    pub session: Option<SessionKey>,
}

/// A key that was made for its number.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Made {
    pub key: Vec<u8>,
    pub version: CommitTs,
}

impl WriteOptions {
    /// Whose the keys that are put will be.
    pub fn owner(&self) -> Option<SessionId> {
        self.session.map(|session| session.id)
    }
}

/// What became of a conditional write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PutIf {
    Done(CommitTs),
    /// The condition did not hold; the version that stands there.
    Refused {
        current: Option<CommitTs>,
    },
}

impl Client {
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

    /// Put under a new key: `prefix` and a number of 20 digits, larger than that of any key made so before (docs/watch.md).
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

    /// The session that a key is of, if it is ephemeral.
    pub fn ephemeral_owner(&self, keyspace: Keyspace, key: &[u8]) -> Pending<Option<SessionId>> {
        let owned = key.to_vec();
        self.run(key, WriteOptions::default(), move |tx| tx.owner(keyspace, &owned))
    }

    /// Says whether the key existed.
    pub fn delete(&self, keyspace: Keyspace, key: &[u8], options: WriteOptions) -> Pending<bool> {
        let owned = key.to_vec();
        self.run(key, options, move |tx| {
            let existed = tx.has(keyspace, &owned)?;
            if existed {
                tx.delete(keyspace, &owned)?;
            }
            Ok(existed)
        })
    }

    /// Put if the present value meets the condition.
    pub fn put_if(
        &self,
        keyspace: Keyspace,
        key: &[u8],
        value: &[u8],
        condition: Condition,
        options: WriteOptions,
    ) -> Pending<PutIf> {
        let (owned_key, owned_value) = (key.to_vec(), value.to_vec());
        self.run_commit(
            key,
            options,
            move |tx| tx.put_if(keyspace, &owned_key, &owned_value, &condition, options.expiry, options.owner()),
            |put, commit| match put {
                Err(Refused { current }) => PutIf::Refused { current },
                Ok(()) => PutIf::Done(commit),
            },
        )
    }

    /// Add to a decimal integer; an absent key counts as zero. The expiry of the key stays, and whose it is unless a session is named.
    pub fn incr(&self, keyspace: Keyspace, key: &[u8], by: i64, options: WriteOptions) -> Pending<i64> {
        let owned = key.to_vec();
        self.run(key, options, move |tx| tx.incr(keyspace, &owned, by, options.expiry, options.owner()))
    }

    /// Write all of the batch atomically, whatever shards its keys belong to. Over several it is always durable when it is answered.
    pub fn write_batch(&self, batch: WriteBatch, options: WriteOptions) -> Pending<CommitTs> {
        self.write_batch_guarded(batch, Vec::new(), options)
    }

    /// As [`Client::write_batch`], if every guard's token holds its lock, with a running lease, at the moment at which the batch takes
    /// effect. An empty batch has nothing to guard.
    pub fn write_batch_guarded(
        &self,
        batch: WriteBatch,
        guards: Vec<Guard>,
        options: WriteOptions,
    ) -> Pending<CommitTs> {
        let places = match self.check_batch(&batch) {
            Err(error) => return Pending::ready(Err(error)),
            Ok(places) if places.is_empty() => return Pending::ready(Ok(CommitTs::ZERO)),
            Ok(places) => places,
        };
        if let ([shard], true, None, 0) = (&places[..], guards.is_empty(), options.session, self.mark) {
            let mut batch = batch;
            batch.keep_last_of_each_key(self.shared.batch_seed);
            return self.write_on(&self.shared.shards[shard.index()], batch.ops(), options, || batch.clone());
        }
        let all = move |tx: &mut Tx<'_>| tx.write_all(&batch, options.owner());
        self.run_at(places, guards, options, all, |(), commit| commit)
    }

    /// As [`Client::write_batch_guarded`]. The puts at the positions in `sessions` are ephemeral keys of these sessions, whatever
    /// `options` says of the other puts.
    pub fn write_batch_with_sessions(
        &self,
        batch: WriteBatch,
        sessions: BTreeMap<usize, SessionKey>,
        guards: Vec<Guard>,
        options: WriteOptions,
    ) -> Pending<CommitTs> {
        let checked = sessions.values().try_for_each(|session| self.check_session_key(*session));
        let places = match checked.and_then(|()| self.check_batch(&batch)) {
            Err(error) => return Pending::ready(Err(error)),
            Ok(places) if places.is_empty() => return Pending::ready(Ok(CommitTs::ZERO)),
            Ok(places) => places,
        };
        let all = move |tx: &mut Tx<'_>| {
            batch.ops().enumerate().try_for_each(|(at, OpRef { keyspace, key, change })| match change {
                Op::Put { value, kind, expiry } => {
                    let owner = sessions.get(&at).map(|session| session.id).or(options.owner());
                    tx.put_as(keyspace, key, value, kind, expiry, owner)
                }
                Op::Delete => tx.delete(keyspace, key),
            })
        };
        self.run_at(places, guards, options, all, |(), commit| commit)
    }

    /// As [`Client::run`], but only if every guard's token holds its lock, with a running lease, at the moment at which the
    /// step takes effect. `f` may be called again if the log had no room for what it wrote.
    pub fn run_guarded<T: Send + 'static>(
        &self,
        key: &[u8],
        guards: Vec<Guard>,
        options: WriteOptions,
        f: impl FnMut(&mut Tx<'_>) -> Result<T> + Send + 'static,
    ) -> Pending<T> {
        self.run_over(Keys::Of(&[key]), guards, options, f)
    }

    /// Run `f` on the shard that owns `key`, in one step with all its reads and writes. The answer comes when its writes,
    /// and any write that it read, are durable at their level. `f` must be quick and must not block.
    pub fn run<T: Send + 'static>(
        &self,
        key: &[u8],
        options: WriteOptions,
        f: impl FnOnce(&mut Tx<'_>) -> Result<T> + Send + 'static,
    ) -> Pending<T> {
        self.run_commit(key, options, f, |value, _| value)
    }

    /// As [`Client::run`]; `finish` is given the commit too.
    pub fn run_commit<T: Send + 'static, U: Send + 'static>(
        &self,
        key: &[u8],
        options: WriteOptions,
        f: impl FnOnce(&mut Tx<'_>) -> Result<T> + Send + 'static,
        finish: impl FnOnce(T, CommitTs) -> U + Send + 'static,
    ) -> Pending<U> {
        let checked = self.check_open().and_then(|()| check_sizes(key, 0));
        if let Err(error) = checked.and_then(|()| self.check_session(options)) {
            return Pending::ready(Err(error));
        }
        let (handle, level, mark) = (self.handle_of(key), self.level(options), self.mark);
        let f = move |tx: &mut Tx<'_>| {
            tx.set_mark(mark);
            f(tx)
        };
        let new = || pending(Some(Arc::clone(handle) as Arc<dyn Helper>));
        // Both ends of the answer are made only if it has to wait.
        let (mut finish, mut waiting) = (Some(finish), None);
        let ran = handle.run_now(f, level, |made| {
            let (completer, answer) = new();
            waiting = Some(answer);
            answer_with(completer, made, finish.take().expect("one answer is made"))
        });
        match (ran, waiting, finish) {
            (Ok(None), Some(answer), _) => answer,
            (Ok(Some(done)), _, Some(finish)) => Pending::ready(done.map(|(made, commit)| finish(made, commit))),
            (Err(f), _, Some(finish)) => {
                let (completer, answer) = new();
                submit(handle, Request::Run { program: Box::new(Call { f, finish, completer }), level });
                answer
            }
            (Ok(_), ..) | (Err(_), _, None) => unreachable!("the step was answered, or its answer waits"),
        }
    }

    /// Execute what was asked of a shard and waits until somebody comes to it, in this thread.
    pub fn run_waiting(&self, shard: ShardId) {
        if let Some(handle) = self.shared.shards.get(shard.index()) {
            handle.drain_inbox(WAITING_MAX);
        }
    }

    /// Everything answered before, on every shard, becomes durable.
    pub fn sync(&self) -> Pending<()> {
        self.on_every_shard(|reply| Request::Sync { reply })
    }

    /// Write what is in memory as tables and trim the logs.
    pub(crate) fn checkpoint(&self) -> Pending<()> {
        self.on_every_shard(|reply| Request::Checkpoint { reply })
    }

    /// Merge the tables that there are.
    pub(crate) fn merge(&self) -> Pending<()> {
        self.on_every_shard(|reply| Request::Merge { reply })
    }

    pub(super) fn on_every_shard(&self, make: impl Fn(Completer<()>) -> Request) -> Pending<()> {
        match self.check_open() {
            Ok(()) => Pending::all(self.ask_every_shard(make)).then(|_| Ok(())),
            Err(error) => Pending::ready(Err(error)),
        }
    }

    /// What each shard answers, in their order.
    pub(super) fn ask_every_shard<T>(&self, make: impl Fn(Completer<T>) -> Request) -> Vec<Pending<T>> {
        let ask = |handle: &Arc<ShardHandle>| {
            let (completer, answer) = pending(Some(Arc::clone(handle) as Arc<dyn Helper>));
            submit(handle, make(completer));
            answer
        };
        self.shared.shards.iter().map(ask).collect()
    }

    fn write_one(&self, op: OpRef<'_>, options: WriteOptions) -> Pending<CommitTs> {
        if let Err(error) = self.check_open().and_then(|()| check_sizes(op.key, op.change.value_len())) {
            return Pending::ready(Err(error));
        }
        if self.mark != 0 {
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

    /// Write what was checked, each key once, in this thread if the shard is free; else it is handed over as `to_batch` makes it.
    fn write_on<'a>(
        &self,
        handle: &Arc<ShardHandle>,
        ops: impl Iterator<Item = OpRef<'a>> + Clone,
        options: WriteOptions,
        to_batch: impl FnOnce() -> WriteBatch,
    ) -> Pending<CommitTs> {
        if let Err(error) = self.shared.check_writes() {
            return Pending::ready(Err(error));
        }
        // Was the clock set back, the commit must come behind that: the expiry may have been reckoned from it.
        if ops.clone().any(|op| op.change.expires()) {
            self.shared.clock.now();
        }
        let level = self.level(options);
        let new = || pending(Some(Arc::clone(handle) as Arc<dyn Helper>));
        // Both ends are made only for a write that has to wait.
        let mut waiting = None;
        let taken = handle.write_now(ops, level, || {
            let (completer, answer) = new();
            waiting = Some(answer);
            completer.into()
        });
        match (taken, waiting) {
            (Some(Ok(Some(commit))), _) => Pending::ready(Ok(commit)),
            (Some(Ok(None)), Some(answer)) => answer,
            (Some(Err(error)), _) => Pending::ready(Err(error)),
            (Some(Ok(None)), None) => unreachable!("a write that waits was given a reply"),
            (None, _) => {
                let (reply, answer) = new();
                submit(handle, Request::Write { batch: to_batch(), level, reply });
                answer
            }
        }
    }

    /// The session lives and this is its secret.
    pub fn check_session_key(&self, session: SessionKey) -> Result<()> {
        self.check_open()?;
        self.shared.sessions.check(session, self.now_ms()).map(drop).map_err(Error::Lock)
    }

    /// Whoever writes for a session knows its secret.
    pub(super) fn check_session(&self, options: WriteOptions) -> Result<()> {
        match options.session {
            Some(session) => self.shared.sessions.check(session, self.now_ms()).map(drop).map_err(Error::Lock),
            None => Ok(()),
        }
    }

    fn level(&self, options: WriteOptions) -> Durability {
        self.level_of(options.durability)
    }

    /// The shards of all keys, ascending.
    fn check_batch(&self, batch: &WriteBatch) -> Result<Vec<ShardId>> {
        self.check_open()?;
        let mut places = Vec::new();
        for op in batch.ops() {
            check_sizes(op.key, op.change.value_len())?;
            let place = self.shard_of(op.key);
            if let Err(at) = places.binary_search(&place) {
                places.insert(at, place);
            }
        }
        let bytes = batch.byte_len();
        if bytes > BATCH_BYTES_MAX && batch.len() > 1 {
            return Err(Error::BatchTooLarge { bytes: bytes as u64, max: BATCH_BYTES_MAX as u64 });
        }
        Ok(places)
    }
}

/// Called with the commit, gives the answer that `finish` makes of it and of what the step made.
fn answer_with<T: Send + 'static, U: Send + 'static>(
    completer: Completer<U>,
    made: Result<T>,
    finish: impl FnOnce(T, CommitTs) -> U + Send + 'static,
) -> Reply {
    Reply::to(completer, move |done| made.and_then(|made| done.map(|commit| finish(made, commit))))
}

/// A closure as a shard's program.
struct Call<F, G, U> {
    f: F,
    finish: G,
    completer: Completer<U>,
}

impl<F, G, T, U> Program for Call<F, G, U>
where
    F: FnOnce(&mut Tx<'_>) -> Result<T> + Send + 'static,
    G: FnOnce(T, CommitTs) -> U + Send + 'static,
    T: Send + 'static,
    U: Send + 'static,
{
    fn run(self: Box<Self>, tx: &mut Tx<'_>) -> Reply {
        let Call { f, finish, completer } = *self;
        let result = f(tx);
        if result.is_err() {
            tx.discard();
        }
        answer_with(completer, result, finish)
    }

    fn refuse(self: Box<Self>, error: Error) {
        self.completer.complete(Err(error));
    }
}

/// Hand over a request; if the inbox is full it is answered `Busy`.
pub(super) fn submit(handle: &Arc<ShardHandle>, request: Request) {
    if handle.is_closed() {
        return request.refuse(Error::Closed);
    }
    if let Err(request) = handle.submit(request) {
        request.refuse(Error::Busy { queue: "inbox of the shard", limit: handle.inbox_capacity() });
    }
}
