//! The operations of message queues, sagas and caches as data. The C library runs them on its own
//! engine in the same way as a server does.

use std::time::Duration;

use futures_lite::future::block_on;

use crate::engine::runtime::LocalFuture;
use crate::engine::services::barrier::Barrier;
use crate::engine::services::queue::{
    DeadLetter, DeadLetters, Message, NewMessage, Queue, QueueConfig, QueueStats, Receipt, Retry, Sent, Undecided,
};
use crate::engine::services::refill::{CacheKey, Lookup, LookupOptions, RefillStats};
use crate::engine::services::saga::{
    Failure, Plan, Resume, Run, RunFilter, Saga, SagaStats, Started, Task, Unfinished,
};
use crate::engine::services::{Call, Cancel, Deferrable, Poll};
use crate::engine::{CacheLimit, CacheStats, Client, Durability, Error, Keyspace, Pending, Result, wire_enums};
use crate::protocol::{Effect, message};

message! {
    #[derive(Clone)]
    pub enum ServiceOp<'a> {
        0 => Queue { name: &'a [u8], op: QueueOp<'a> },
        1 => Saga { name: &'a [u8], op: SagaOp<'a> },
        2 => Cache { keyspace: Keyspace, key: &'a [u8], op: CacheOp<'a> },
    }
}

message! {
    /// The methods of the engine's [`Queue`].
    #[derive(Clone)]
    pub enum QueueOp<'a> {
        0 => Send { messages: Vec<NewMessage> },
        1 => Receive { count: usize, visibility: Option<Duration> },
        2 => Ack { receipts: Vec<Receipt> },
        3 => Reject { receipt: Receipt, retry: Retry, reason: &'a [u8] },
        4 => Extend { receipt: Receipt, visibility: Option<Duration> },
        5 => Prepare { id: &'a [u8], message: NewMessage, check_after: Option<Duration> },
        6 => Commit { id: &'a [u8] },
        7 => Rollback { id: &'a [u8] },
        8 => Check { count: usize, visibility: Option<Duration> },
        9 => DeadLetters { after: u64, count: usize },
        10 => Redrive { selection: DeadLetters },
        11 => Discard { selection: DeadLetters },
        12 => Configure { config: QueueConfig },
        13 => Stats,
        14 => Purge,
        15 => Delete,
        /// The names after this one.
        16 => List { count: usize },
        17 => Release { receipt: Receipt },
    }
}

message! {
    /// The methods of the engine's [`Saga`].
    #[derive(Clone)]
    pub enum SagaOp<'a> {
        0 => Start { id: Option<&'a [u8]>, plan: Plan, input: &'a [u8] },
        1 => Claim { count: usize },
        2 => Complete { id: &'a [u8], token: u64, result: &'a [u8] },
        3 => Fail { id: &'a [u8], token: u64, failure: Failure, reason: &'a [u8] },
        4 => Extend { id: &'a [u8], token: u64, timeout: Option<Duration> },
        5 => Abort { id: &'a [u8], reason: &'a [u8] },
        6 => Resume { id: &'a [u8], how: Resume },
        7 => Outcome { id: &'a [u8] },
        8 => Runs { filter: RunFilter, after: &'a [u8], count: usize },
        9 => Stats,
        10 => Delete { unfinished: Unfinished },
        /// The names after this one.
        11 => List { count: usize },
        12 => Release { id: &'a [u8], token: u64 },
        /// The ids after this name.
        13 => Barriers { count: usize },
        /// The name is the barrier's id.
        14 => ForgetBarrier,
    }
}

message! {
    /// The methods of the engine's [`CacheKey`]. The last three concern the whole keyspace.
    #[derive(Clone)]
    pub enum CacheOp<'a> {
        0 => Lookup { options: LookupOptions },
        1 => Fill { token: u64, value: &'a [u8], ttl: Option<Duration> },
        2 => Abandon { token: u64 },
        3 => Invalidate { stale: Duration },
        4 => Access,
        5 => Revoke,
        6 => SetLimit { limit: Option<CacheLimit> },
        7 => Stats,
    }
}

/// The result of a [`ServiceOp`].
#[derive(Debug)]
pub enum Reply {
    NotFound,
    Number(u64),
    Names(Vec<Vec<u8>>),
    Sent(Vec<Sent>),
    Messages(Vec<Message>),
    DeadLetters(Vec<DeadLetter>),
    Undecided(Vec<Undecided>),
    QueueStats(Box<QueueStats>),
    Started(Started),
    Tasks(Vec<Task>),
    Runs(Vec<Run>),
    SagaStats(SagaStats),
    Lookup(Lookup),
    CacheStats(Box<(CacheStats, RefillStats)>),
    Access { count: u32, idle_ms: u64 },
}

wire_enums! {
    Reply {
        0 => NotFound, 1 => Number(number), 2 => Names(all), 3 => Sent(all), 4 => Messages(all), 5 => DeadLetters(all),
        6 => Undecided(all), 7 => QueueStats(stats), 8 => Started(started), 9 => Tasks(all), 10 => Runs(all),
        11 => SagaStats(stats), 12 => Lookup(lookup), 13 => CacheStats(stats), 14 => Access { count, idle_ms },
    }
}

impl Deferrable for Reply {
    fn to_number(&self) -> i64 {
        match self {
            Reply::Number(number) => *number as i64,
            Reply::Sent(sent) => sent.first().map_or(0, Sent::to_number),
            Reply::Started(started) => started.to_number(),
            _ => 0,
        }
    }
}

impl Reply {
    pub(crate) fn done((): ()) -> Reply {
        Reply::Number(0)
    }

    fn flag(flag: bool) -> Reply {
        Reply::Number(flag.into())
    }

    /// Whether a poll has taken messages or tasks.
    pub(crate) fn has_claims(&self) -> bool {
        match self {
            Reply::Messages(all) => !all.is_empty(),
            Reply::Undecided(all) => !all.is_empty(),
            Reply::Tasks(all) => !all.is_empty(),
            _ => false,
        }
    }
}

type Start = Box<dyn FnOnce(&Client) -> Pending<Reply>>;

/// A validated operation, ready for an engine.
pub enum Prepared {
    /// Runs alone, or as part of a transaction or batch.
    Write(Call<Reply>),
    Poll(Poll<Reply>),
    Lookup(CacheKey, LookupOptions),
    Direct(Start),
    /// A short scan. [`Prepared::start`] blocks for it, and [`Prepared::run`] does not.
    Scan(Box<dyn FnOnce(Client) -> LocalFuture<'static, Result<Reply>>>),
}

impl Prepared {
    fn in_place(run: impl FnOnce(&Client) -> Result<Reply> + 'static) -> Prepared {
        Prepared::Direct(Box::new(|client| Pending::ready(run(client))))
    }

    fn direct<T: Send + 'static>(
        start: impl FnOnce(&Client) -> Pending<T> + 'static,
        to_reply: fn(T) -> Reply,
    ) -> Prepared {
        Prepared::Direct(Box::new(move |client| start(client).then(move |found| Ok(to_reply(found)))))
    }

    fn query<T: Send + 'static>(call: Call<T>, to_reply: fn(T) -> Reply) -> Prepared {
        Prepared::direct(|client| client.call(call), to_reply)
    }

    pub fn start(self, client: &Client, wait: Duration, level: Option<Durability>) -> (Pending<Reply>, Cancel) {
        match self {
            Prepared::Write(call) => (client.call_at(call, level), Cancel::default()),
            Prepared::Direct(start) => (start(client), Cancel::default()),
            Prepared::Scan(scan) => (Pending::ready(block_on(scan(client.clone()))), Cancel::default()),
            Prepared::Poll(poll) => client.poll_at(poll, wait, level).into_parts(),
            Prepared::Lookup(key, options) => {
                let (pending, cancel) = client.cache_lookup(&key, options, wait).into_parts();
                (pending.then(|lookup| Ok(Reply::Lookup(lookup))), cancel)
            }
        }
    }

    /// Runs it on a shard's thread. A poll does not wait.
    pub(crate) async fn run(self, client: &Client) -> Result<Reply> {
        match self {
            Prepared::Scan(scan) => scan(client.clone()).await,
            other => other.start(client, Duration::ZERO, None).0.await,
        }
    }
}

impl ServiceOp<'_> {
    pub(crate) fn is_release(&self) -> bool {
        match self {
            Self::Queue { op, .. } => matches!(op, QueueOp::Release { .. }),
            Self::Saga { op, .. } => matches!(op, SagaOp::Release { .. }),
            Self::Cache { op, .. } => matches!(op, CacheOp::Abandon { .. }),
        }
    }

    pub fn prepare(self) -> Result<Prepared> {
        match self {
            ServiceOp::Queue { name, op } => op.prepare(name),
            ServiceOp::Saga { name, op } => op.prepare(name),
            ServiceOp::Cache { keyspace, key, op } => op.prepare(keyspace, key),
        }
    }

    /// Returns the call for a transaction or batch.
    pub fn deferred(self) -> Result<Call<Reply>> {
        match self.prepare()? {
            Prepared::Write(call) => Ok(call),
            _ => Err(Error::invalid("this kind of operation cannot be part of a transaction or batch")),
        }
    }

    pub(crate) fn effect(&self) -> Effect {
        use ServiceOp::*;
        match self {
            Queue { op: QueueOp::DeadLetters { .. } | QueueOp::Stats | QueueOp::List { .. }, .. }
            | Saga {
                op:
                    SagaOp::Outcome { .. }
                    | SagaOp::Runs { .. }
                    | SagaOp::Stats
                    | SagaOp::List { .. }
                    | SagaOp::Barriers { .. },
                ..
            }
            | Cache { op: CacheOp::Lookup { .. } | CacheOp::Access | CacheOp::Revoke | CacheOp::Stats, .. } => {
                Effect::Read
            }
            Cache { op: CacheOp::SetLimit { .. }, .. } => Effect::Idempotent,
            Queue { op: QueueOp::Purge | QueueOp::Delete, .. } | Saga { op: SagaOp::Delete { .. }, .. } => {
                Effect::AtMostOnce
            }
            _ => Effect::Receipted,
        }
    }
}

impl QueueOp<'_> {
    fn prepare(self, name: &[u8]) -> Result<Prepared> {
        use Prepared::{Poll, Write};
        let queue = Queue::named(name);
        Ok(match self {
            Self::Send { messages } => Write(queue?.send_many(messages)?.map(Reply::Sent)),
            Self::Receive { count, visibility } => Poll(queue?.receive(count, visibility)?.map(Reply::Messages)),
            Self::Ack { receipts } => Write(queue?.ack(receipts)?.map(Reply::done)),
            Self::Reject { receipt, retry, reason } => Write(queue?.reject(receipt, retry, reason)?.map(Reply::flag)),
            Self::Release { receipt } => Write(queue?.release(receipt).map(Reply::done)),
            Self::Extend { receipt, visibility } => Write(queue?.extend(receipt, visibility)?.map(Reply::done)),
            Self::Prepare { id, message, check_after } => {
                Write(queue?.prepare(id, message, check_after)?.map(Reply::flag))
            }
            Self::Commit { id } => Write(queue?.commit(id)?.map(|sent| Reply::Sent(vec![sent]))),
            Self::Rollback { id } => Write(queue?.rollback(id)?.map(Reply::flag)),
            Self::Check { count, visibility } => Poll(queue?.check(count, visibility)?.map(Reply::Undecided)),
            Self::DeadLetters { after, count } => {
                Prepared::query(queue?.dead_letters(after, count)?, Reply::DeadLetters)
            }
            Self::Redrive { selection } => Write(queue?.redrive(selection)?.map(Reply::Number)),
            Self::Discard { selection } => Write(queue?.discard(selection)?.map(Reply::Number)),
            Self::Configure { config } => Write(queue?.configure(config)?.map(Reply::done)),
            Self::Stats => {
                let queue = queue?;
                Prepared::in_place(move |db| {
                    Ok(db.queue_stats(&queue)?.map(Box::new).map_or(Reply::NotFound, Reply::QueueStats))
                })
            }
            Self::Purge => queue.map(|queue| Prepared::direct(move |db| db.purge_queue(&queue), Reply::Number))?,
            Self::Delete => queue.map(|queue| Prepared::direct(move |db| db.delete_queue(&queue), Reply::flag))?,
            Self::List { count } => {
                let after = name.to_vec();
                Prepared::in_place(move |db| db.queues(&after, count).map(Reply::Names))
            }
        })
    }
}

impl SagaOp<'_> {
    fn prepare(self, name: &[u8]) -> Result<Prepared> {
        use Prepared::{Poll, Write};
        let saga = Saga::named(name);
        Ok(match self {
            Self::Start { id, plan, input } => Write(saga?.start(id, &plan, input)?.map(Reply::Started)),
            Self::Claim { count } => Poll(saga?.claim(count)?.map(Reply::Tasks)),
            Self::Complete { id, token, result } => Write(saga?.complete(id, token, result)?.map(Reply::done)),
            Self::Fail { id, token, failure, reason } => {
                Write(saga?.fail(id, token, failure, reason)?.map(Reply::done))
            }
            Self::Release { id, token } => Write(saga?.release(id, token)?.map(Reply::done)),
            Self::Extend { id, token, timeout } => Write(saga?.extend(id, token, timeout)?.map(Reply::done)),
            Self::Abort { id, reason } => Write(saga?.abort(id, reason)?.map(Reply::done)),
            Self::Resume { id, how } => Write(saga?.resume(id, how)?.map(Reply::done)),
            Self::Outcome { id } => {
                Poll(saga?.outcome(id)?.map(|run| run.map_or(Reply::NotFound, |run| Reply::Runs(vec![run]))))
            }
            Self::Runs { filter, after, count } => Prepared::query(saga?.runs(filter, after, count)?, Reply::Runs),
            Self::Stats => {
                let saga = saga?;
                Prepared::in_place(move |db| Ok(db.saga_stats(&saga)?.map_or(Reply::NotFound, Reply::SagaStats)))
            }
            Self::Delete { unfinished } => {
                saga.map(|saga| Prepared::direct(move |db| db.delete_saga(&saga, unfinished), Reply::flag))?
            }
            Self::List { count } => {
                let after = name.to_vec();
                Prepared::in_place(move |db| db.sagas(&after, count).map(Reply::Names))
            }
            Self::Barriers { count } => {
                let after = name.to_vec();
                Prepared::Scan(Box::new(move |db| {
                    Box::pin(async move { db.barriers(&after, count).await.map(Reply::Names) })
                }))
            }
            Self::ForgetBarrier => Write(Barrier::forget(name)?.map(Reply::flag)),
        })
    }
}

impl CacheOp<'_> {
    fn prepare(self, keyspace: Keyspace, key: &[u8]) -> Result<Prepared> {
        let cached = || CacheKey::new(keyspace, key);
        Ok(match self {
            Self::Lookup { options } => Prepared::Lookup(cached()?, options),
            Self::Fill { token, value, ttl } => Prepared::Write(cached()?.fill(token, value, ttl)?.map(Reply::flag)),
            Self::Abandon { token } => Prepared::Write(cached()?.abandon(token).map(Reply::flag)),
            Self::Invalidate { stale } => Prepared::Write(cached()?.invalidate(stale)?.map(Reply::flag)),
            Self::Access => {
                let key = key.to_vec();
                Prepared::in_place(move |db| {
                    let Some(access) = db.key_access(keyspace, &key) else { return Ok(Reply::NotFound) };
                    Ok(Reply::Access { count: access.count, idle_ms: access.idle.as_millis() as u64 })
                })
            }
            Self::Revoke => Prepared::in_place(move |db| db.revoke_refills(keyspace).map(Reply::done)),
            Self::SetLimit { limit } => Prepared::direct(move |db| db.set_cache_limit(keyspace, limit), Reply::done),
            Self::Stats => Prepared::in_place(move |db| {
                Ok(Reply::CacheStats(Box::new((db.cache_stats(keyspace)?, db.refill_stats()?))))
            }),
        })
    }
}
