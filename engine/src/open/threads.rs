//! Shard threads during an open: each recovers its shard, then runs commands until it serves or
//! exits.
//!
//! Guards: if one shard fails to recover, all other threads exit before the error is returned.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Life, SessionId, ShardId};
use corering_base::mailbox::Mailbox;
use corering_base::pending::{Completer, Pending, pending};
use corering_base::ring::Ring;
use corering_format::hold::StoredSession;
use corering_format::manifest::TableMeta;
use corering_runtime::{Clock, Executor, Host, ShardMain, ShardThread};
use corering_txn::fate::{Unsettled, VoidFrom};
use corering_txn::owed::Owed;
use corering_wal::journal_file::Journaled;

use super::reshard::{MoveOrder, Moved, Settled};
use crate::shard::ShardHandle;
use crate::shard::edits::Left;
use crate::shard::recover::{Home, ShardReport, recover_shard};
use crate::shard::service::{ServeOrder, SpawnTask, serve};

/// A command to a shard's thread during an open.
pub enum Order {
    /// Applies the outcome of the in-doubt commits at the end of the log. Always the first command.
    Decide { void_from: VoidFrom, life: Life, reply: Completer<()> },
    /// Flushes everything into tables that hold only keys of the current ring.
    Settle(Completer<Settled>),
    /// Copies the keys that the new ring assigns to other shards into files of those shards.
    MoveOut(MoveOrder, Completer<Moved>),
    /// Adds the tables that other shards wrote for this one, and covers every commit up to the
    /// given one.
    TakeIn(Vec<Vec<TableMeta>>, CommitTs, Completer<()>),
    /// Applies committed proposals and flushes the given commit to tables. Replies with the commit
    /// up to which everything is in tables.
    Take(Arc<[Vec<u8>]>, Option<CommitTs>, Completer<CommitTs>),
    /// At a follower: free disk space if asked to, and report a damaged table.
    Maintain { garbage_parts: Option<u64>, reply: Completer<Option<Error>> },
    /// Replies with the sessions that the given ring assigns to this shard.
    Sessions(Arc<Ring>, Completer<Vec<(SessionId, CommitTs, StoredSession)>>),
    /// Starts serving. Also replies with the collection edits that it found.
    Serve(ServeOrder, Completer<(Arc<ShardHandle>, Vec<Left>)>),
    /// Exits without serving.
    Leave,
}

/// What a shard reports after recovery.
pub struct Opened {
    pub report: ShardReport,
    pub max_commit: CommitTs,
    pub unsettled: Unsettled,
    pub owed: Owed,
    /// The first unused file number.
    pub next_file: u64,
}

/// The handle of a started shard thread.
pub struct Started {
    pub shard: ShardId,
    pub orders: Arc<Mailbox<Order>>,
    pub spawns: Arc<Mailbox<SpawnTask>>,
    pub thread: Box<dyn ShardThread>,
    pub ended: Pending<()>,
    pub opened: Opened,
}

/// Starts the shards' threads and waits until all have recovered. If one fails, the others exit.
/// The journal is read in the meantime.
pub async fn start_shards(
    host: &Arc<dyn Host>,
    home: &Home,
    shards: Range<u16>,
    read_journal: impl FnOnce() -> Result<Journaled>,
) -> Result<Vec<Started>> {
    let processors = host.processors();
    let (mut waiting, mut readers) = (Vec::new(), Vec::new());
    let mut failure = None;
    for shard in shards.map(ShardId) {
        let processor = processors.get(shard.index() % processors.len().max(1)).copied().unwrap_or(0);
        let orders = Arc::new(Mailbox::default());
        let spawns = Arc::new(Mailbox::default());
        let (opened, opened_answer) = pending(None);
        let (ended, ended_answer) = pending(None);
        let (reader, journaled) = pending(None);
        let ends = Ends { orders: Arc::clone(&orders), spawns: Arc::clone(&spawns) };
        let body = main(home.clone(), journaled, shard, Arc::clone(&home.clock), ends, opened, ended);
        match host.start_shard(shard, home.options.pin_threads.then_some(processor), body) {
            Ok(thread) => {
                waiting.push((shard, orders, spawns, thread, ended_answer, opened_answer));
                readers.push(reader);
            }
            Err(error) => {
                failure = Some(error);
                break;
            }
        }
    }
    let journaled = read_journal().map(Arc::new);
    readers.into_iter().for_each(|reader| reader.complete(journaled.clone()));
    let mut started = Vec::new();
    for (shard, orders, spawns, thread, ended, opened) in waiting {
        let opened = match thread.started() {
            Ok(()) => opened.await,
            Err(error) => Err(error),
        };
        match opened {
            Ok(opened) => started.push(Started { shard, orders, spawns, thread, ended, opened }),
            Err(error) => {
                failure.get_or_insert(error);
                let _ = ended.await;
            }
        }
    }
    match failure {
        None => Ok(started),
        Some(error) => {
            leave(started).await;
            Err(error)
        }
    }
}

/// Sends a command to each shard and waits for all replies. An error is returned only after all
/// have replied.
pub async fn ask_all<T>(started: &[Started], mut order: impl FnMut(&Started, Completer<T>) -> Order) -> Result<Vec<T>> {
    let mut answers = Vec::new();
    for shard in started {
        let (reply, answer) = pending(None);
        shard.orders.send(order(shard, reply));
        answers.push(answer);
    }
    let mut values = Vec::new();
    let mut first = Ok(());
    for answer in answers {
        match answer.await {
            Ok(value) => values.push(value),
            Err(error) => first = first.and(Err(error)),
        }
    }
    first.map(|()| values)
}

/// Stops shards that are not serving.
pub async fn leave(started: Vec<Started>) {
    for shard in started {
        shard.orders.send(Order::Leave);
        let _ = shard.ended.await;
    }
}

/// The mailboxes through which other threads reach a shard's thread.
struct Ends {
    orders: Arc<Mailbox<Order>>,
    spawns: Arc<Mailbox<SpawnTask>>,
}

/// The body of a shard's thread. `journal` yields the journal's contents. `opened` completes after
/// recovery, and `ended` just before the thread exits.
fn main(
    home: Home,
    journaled: Pending<Arc<Journaled>>,
    shard: ShardId,
    clock: Arc<dyn Clock>,
    ends: Ends,
    opened: Completer<Opened>,
    ended: Completer<()>,
) -> ShardMain {
    Box::new(move |executor| {
        Box::pin(async move {
            let result = live(home, journaled, shard, clock, ends, opened, executor).await;
            ended.complete(result);
        })
    })
}

async fn live(
    home: Home,
    journaled: Pending<Arc<Journaled>>,
    shard: ShardId,
    clock: Arc<dyn Clock>,
    ends: Ends,
    opened: Completer<Opened>,
    executor: Rc<dyn Executor>,
) -> Result<()> {
    let mut offline = match recover_shard(&home, journaled, shard, Arc::clone(&clock), executor).await {
        Ok(mut offline) => {
            let report = offline.report.clone();
            opened.complete(Ok(Opened {
                report,
                max_commit: offline.replay.undecided.max_commit,
                unsettled: offline.replay.undecided.unsettled(),
                owed: std::mem::take(&mut offline.replay.undecided.owed),
                next_file: offline.keeper.next_file(),
            }));
            offline
        }
        Err(error) => {
            opened.complete(Err(error));
            return Ok(());
        }
    };
    loop {
        match ends.orders.receive().await {
            Order::Decide { void_from, life, reply } => reply.complete(offline.decide(void_from, life).await),
            Order::Settle(reply) => reply.complete(offline.settle().await),
            Order::MoveOut(order, reply) => reply.complete(offline.move_out(&order).await),
            Order::TakeIn(tables, newest, reply) => reply.complete(offline.take_in(tables, newest).await),
            Order::Take(cuts, overdue, reply) => reply.complete(offline.take(&cuts, overdue).await),
            Order::Maintain { garbage_parts, reply } => reply.complete(offline.maintain(garbage_parts).await),
            Order::Sessions(ring, reply) => reply.complete(offline.sessions(&ring)),
            Order::Leave => return Ok(()),
            Order::Serve(order, reply) => {
                let left = offline.edits_left(&order.ring);
                let ((handle, tasks), left) = match left.and_then(|left| Ok((offline.into_tasks(&home, order)?, left)))
                {
                    Ok(made) => made,
                    Err(error) => {
                        reply.complete(Err(error));
                        return Ok(());
                    }
                };
                reply.complete(Ok((Arc::clone(&handle), left)));
                return serve(handle, tasks, ends.spawns).await;
            }
        }
    }
}
