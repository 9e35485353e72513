//! Shard threads during an open: each recovers its shard, then runs commands until it serves or
//! exits.
//!
//! Guards: if one shard fails to recover, all other threads exit before the error is returned.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Epoch, SessionId, ShardId};
use corering_base::mailbox::Mailbox;
use corering_base::pending::{Completer, Pending, pending};
use corering_base::ring::Ring;
use corering_format::hold::StoredSession;
use corering_format::manifest::TableMeta;
use corering_runtime::{Clock, Executor, Host, ShardMain, ShardThread};
use corering_txn::expected::ExpectedCommits;
use corering_txn::outcome::{AbortFrom, UnsettledShard};
use corering_wal::journal_file::JournalContents;

use super::reshard::{MoveOrder, Moved, Settled};
use crate::shard::ShardHandle;
use crate::shard::edits::PendingEdits;
use crate::shard::follower::{FollowerCommand, FollowerShard};
use crate::shard::follower_view::FollowerParams;
use crate::shard::recover::{ShardEnv, ShardReport, recover_shard};
use crate::shard::service::{ServeParams, SpawnTask, serve};

/// A command to a shard's thread during an open.
pub enum OpenCommand {
    /// Applies the outcome of the in-doubt commits at the end of the log. Always the first command.
    Resolve {
        abort_from: AbortFrom,
        epoch: Epoch,
        reply: Completer<()>,
    },
    /// Flushes everything into tables that hold only keys of the current ring.
    PrepareReshard(Completer<Settled>),
    /// Copies the keys that the new ring assigns to other shards into files of those shards.
    ExportKeys(MoveOrder, Completer<Moved>),
    /// Adds the tables that other shards wrote for this one, and covers every commit up to the
    /// given one.
    ImportTables(Vec<Vec<TableMeta>>, CommitTs, Completer<()>),
    /// Starts to follow, and replies with the handle for readers. Only [`OpenCommand::Follower`] may
    /// come next, up to [`FollowerCommand::Stop`].
    Follow(FollowerParams, Completer<Arc<ShardHandle>>),
    Follower(FollowerCommand),
    /// Replies with the sessions that the given ring assigns to this shard.
    Sessions(Arc<Ring>, Completer<Vec<(SessionId, CommitTs, StoredSession)>>),
    /// Starts serving. Also replies with the collection edits that it found.
    Serve(ServeParams, Completer<(Arc<ShardHandle>, Vec<PendingEdits>)>),
    /// Exits without serving.
    Exit,
}

/// What a shard reports after recovery.
pub struct RecoveredShard {
    pub report: ShardReport,
    pub max_commit: CommitTs,
    pub unsettled: UnsettledShard,
    pub owed: ExpectedCommits,
    /// The first unused file number.
    pub next_file: u64,
}

/// The handle of a started shard thread.
pub struct ShardWorker {
    pub shard: ShardId,
    pub commands: Arc<Mailbox<OpenCommand>>,
    pub spawns: Arc<Mailbox<SpawnTask>>,
    pub thread: Box<dyn ShardThread>,
    pub ended: Pending<()>,
    pub opened: RecoveredShard,
}

/// Starts the shards' threads and waits until all have recovered. If one fails, the others exit.
/// The journal is read in the meantime.
pub async fn start_shards(
    host: &Arc<dyn Host>,
    home: &ShardEnv,
    shards: Range<u16>,
    read_journal: impl FnOnce() -> Result<JournalContents>,
) -> Result<Vec<ShardWorker>> {
    let processors = host.processors();
    let (mut waiting, mut readers) = (Vec::new(), Vec::new());
    let mut failure = None;
    for shard in shards.map(ShardId) {
        let processor = processors.get(shard.index() % processors.len().max(1)).copied().unwrap_or(0);
        let commands = Arc::new(Mailbox::default());
        let spawns = Arc::new(Mailbox::default());
        let (opened, opened_result) = pending(None);
        let (ended, ended_result) = pending(None);
        let (reader, journal) = pending(None);
        let mailboxes = Mailboxes { commands: Arc::clone(&commands), spawns: Arc::clone(&spawns) };
        let body = shard_main(home.clone(), journal, shard, Arc::clone(&home.clock), mailboxes, opened, ended);
        match host.start_shard(shard, home.options.pin_threads.then_some(processor), body) {
            Ok(thread) => {
                waiting.push((shard, commands, spawns, thread, ended_result, opened_result));
                readers.push(reader);
            }
            Err(error) => {
                failure = Some(error);
                break;
            }
        }
    }
    let journal = read_journal().map(Arc::new);
    readers.into_iter().for_each(|reader| reader.complete(journal.clone()));
    let mut workers = Vec::new();
    for (shard, commands, spawns, thread, ended, opened) in waiting {
        let opened = match thread.started() {
            Ok(()) => opened.await,
            Err(error) => Err(error),
        };
        match opened {
            Ok(opened) => workers.push(ShardWorker { shard, commands, spawns, thread, ended, opened }),
            Err(error) => {
                failure.get_or_insert(error);
                let _ = ended.await;
            }
        }
    }
    match failure {
        None => Ok(workers),
        Some(error) => {
            stop_shards(workers).await;
            Err(error)
        }
    }
}

/// Sends a command to each shard and waits for all replies. An error is returned only after all
/// have replied.
pub async fn broadcast<T>(
    workers: &[ShardWorker],
    mut command: impl FnMut(&ShardWorker, Completer<T>) -> OpenCommand,
) -> Result<Vec<T>> {
    let mut results = Vec::new();
    for shard in workers {
        let (reply, response) = pending(None);
        shard.commands.send(command(shard, reply));
        results.push(response);
    }
    let mut values = Vec::new();
    let mut first_error = Ok(());
    for response in results {
        match response.await {
            Ok(value) => values.push(value),
            Err(error) => first_error = first_error.and(Err(error)),
        }
    }
    first_error.map(|()| values)
}

/// Stops shards that are not serving.
pub async fn stop_shards(workers: Vec<ShardWorker>) {
    for shard in workers {
        shard.commands.send(OpenCommand::Exit);
        let _ = shard.ended.await;
    }
}

/// The mailboxes through which other threads reach a shard's thread.
struct Mailboxes {
    commands: Arc<Mailbox<OpenCommand>>,
    spawns: Arc<Mailbox<SpawnTask>>,
}

/// The body of a shard's thread. `journal` yields the journal's contents. `opened` completes after
/// recovery, and `ended` just before the thread exits.
fn shard_main(
    home: ShardEnv,
    journal: Pending<Arc<JournalContents>>,
    shard: ShardId,
    clock: Arc<dyn Clock>,
    mailboxes: Mailboxes,
    opened: Completer<RecoveredShard>,
    ended: Completer<()>,
) -> ShardMain {
    Box::new(move |executor| {
        Box::pin(async move {
            let result = run_shard(home, journal, shard, clock, mailboxes, opened, executor).await;
            ended.complete(result);
        })
    })
}

async fn run_shard(
    home: ShardEnv,
    journal: Pending<Arc<JournalContents>>,
    shard: ShardId,
    clock: Arc<dyn Clock>,
    mailboxes: Mailboxes,
    opened: Completer<RecoveredShard>,
    executor: Rc<dyn Executor>,
) -> Result<()> {
    let mut offline = match recover_shard(&home, journal, shard, Arc::clone(&clock), executor).await {
        Ok(mut offline) => {
            let report = offline.report.clone();
            opened.complete(Ok(RecoveredShard {
                report,
                max_commit: offline.replay.in_doubt.max_commit,
                unsettled: offline.replay.in_doubt.unsettled(),
                owed: std::mem::take(&mut offline.replay.in_doubt.expected),
                next_file: offline.table_manager.next_file(),
            }));
            offline
        }
        Err(error) => {
            opened.complete(Err(error));
            return Ok(());
        }
    };
    loop {
        match mailboxes.commands.receive().await {
            OpenCommand::Resolve { abort_from, epoch, reply } => {
                reply.complete(offline.resolve_in_doubt(abort_from, epoch).await)
            }
            OpenCommand::PrepareReshard(reply) => reply.complete(offline.prepare_reshard().await),
            OpenCommand::ExportKeys(command, reply) => reply.complete(offline.export_keys(&command).await),
            OpenCommand::ImportTables(tables, newest, reply) => {
                reply.complete(offline.import_tables(tables, newest).await)
            }
            OpenCommand::Follow(params, reply) => {
                let (mut follower, handle) = FollowerShard::start(&mut offline, &home, params);
                reply.complete(Ok(handle));
                loop {
                    let OpenCommand::Follower(command) = mailboxes.commands.receive().await else { return Ok(()) };
                    if !follower.execute(command).await {
                        break;
                    }
                }
            }
            // The shard has stopped following, so the command fails.
            OpenCommand::Follower(_) => {}
            OpenCommand::Sessions(ring, reply) => reply.complete(offline.sessions(&ring)),
            OpenCommand::Exit => return Ok(()),
            OpenCommand::Serve(command, reply) => {
                offline.redo_buffered_edits().await;
                let edits = offline.pending_edits(&command.ring);
                let ((handle, tasks), edits) =
                    match edits.and_then(|edits| Ok((offline.into_tasks(&home, command)?, edits))) {
                        Ok(parts) => parts,
                        Err(error) => {
                            reply.complete(Err(error));
                            return Ok(());
                        }
                    };
                reply.complete(Ok((Arc::clone(&handle), edits)));
                return serve(handle, tasks, mailboxes.spawns).await;
            }
        }
    }
}
