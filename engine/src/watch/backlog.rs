//! Catch-up for a watch that starts before the in-memory history: reads the changes from the
//! shards' write-ahead logs.
//!
//! Guards: all changes after the watch's start are queued in order, or the watch fails because they
//! were trimmed or its start is not a version of this database. It becomes live at exactly the position
//! that it has read up to. The watcher's queue applies backpressure to the reading.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Lsn};
use corering_format::record::{RecordKind, RecordRef};
use corering_format::staged_load::LOAD_COMMITS;
use corering_runtime::Executor;
use corering_wal::LogIdentity;
use corering_wal::reader::{LogRange, LogReader, ReadOutcome};

use super::feed::change_from_op;
use super::hub::{Backlog, WatchHub};
use super::queue::WatchQueue;
use super::{WatchEvent, raft_backlog};
use crate::client::Client;

/// Delay before a retry after a shard was busy.
const RETRY: Duration = Duration::from_millis(20);

pub async fn catch_up(client: Client, executor: Rc<dyn Executor>, hub: Arc<WatchHub>, backlog: Backlog) {
    let Backlog { id, queue, from } = backlog;
    let mut at = from;
    loop {
        match read_from_logs(&client, &executor, &queue, at).await {
            Ok(Some(reached)) => at = reached,
            Ok(None) => return hub.unregister(id),
            Err(error) if error.is_retryable() => {
                executor.sleep(RETRY).await;
                continue;
            }
            Err(error) => return hub.fail_catch_up(id, &queue, error),
        }
        if hub.try_go_live(id, &queue, at) {
            return queue.signal();
        }
    }
}

/// Queues the logged changes after `from`, and returns the commit reached. Returns `None` if the
/// watcher is gone.
async fn read_from_logs(
    client: &Client,
    executor: &Rc<dyn Executor>,
    queue: &WatchQueue,
    from: CommitTs,
) -> Result<Option<CommitTs>> {
    let origin = client.epoch_origin();
    if origin.skips(from) {
        return Err(Error::Compacted { oldest: origin.start });
    }
    // After the sync, all commits up to this timestamp are in the logs.
    let upto = client.hub().last();
    client.sync().await?;
    if let Some(proposer) = client.proposer() {
        // The Raft log of a new cluster begins after the commits of its single server.
        let from = if origin.follows(from) { origin.start } else { from };
        let is_open = raft_backlog::read_from_raft_log(&*proposer.group, executor, queue, from, upto).await?;
        return Ok(is_open.then(|| queue.advance(upto)).map(|()| upto));
    }
    for handle in client.shards() {
        let end = handle.with_core(|core| core.log().marks().appended());
        handle.wait_logged(end).await?;
    }
    let mut oldest = client.history_after();
    let mut logs = Vec::new();
    for handle in client.shards() {
        let (id, ranges) = handle.with_core(|core| (core.log().identity(), core.log().durable_ranges()));
        let (log, begins_after) = ShardLog::open(executor, id, ranges, queue, from, upto).await?;
        oldest = oldest.max(begins_after);
        logs.push(log);
    }
    if from < oldest {
        return Err(Error::Compacted { oldest });
    }
    loop {
        let mut next = None;
        for log in &mut logs {
            if let Some(event) = log.peek().await? {
                next = Some(next.map_or(event, |next: CommitTs| next.min(event)));
            }
        }
        let Some(at) = next.filter(|at| *at <= upto) else { break };
        let changes = logs.iter_mut().filter_map(|log| log.take(at)).flatten().collect();
        if !queue.wait_for_capacity().await || !queue.push(WatchEvent { at, changes }) {
            return Ok(None);
        }
        queue.advance(at);
        queue.signal();
    }
    queue.advance(upto);
    Ok(Some(upto))
}

/// Reads a watch's changes from one shard's log, commit by commit.
struct ShardLog<'a> {
    log: LogReader,
    queue: &'a WatchQueue,
    from: CommitTs,
    upto: CommitTs,
    events: VecDeque<WatchEvent>,
    /// Cross-shard parts whose outcome is unknown so far. Events from the first of them on are held
    /// back.
    unsettled: VecDeque<CommitTs>,
    ended: bool,
}

impl<'a> ShardLog<'a> {
    /// Opens the log at the first change after `from`. Also returns the commit after which the log
    /// is complete.
    async fn open(
        executor: &Rc<dyn Executor>,
        id: LogIdentity,
        ranges: Vec<LogRange>,
        queue: &'a WatchQueue,
        from: CommitTs,
        upto: CommitTs,
    ) -> Result<(ShardLog<'a>, CommitTs)> {
        let mut needed = VecDeque::new();
        let mut first = None;
        let mut base = Lsn::ZERO;
        for range in ranges.into_iter().rev() {
            base = range.segment.base;
            let found = first_commit(executor, id, &range).await?;
            needed.push_front(range);
            first = found.or(first);
            if first.is_some_and(|first| first <= from) {
                break;
            }
        }
        let begins_after = match first {
            Some(first) if first <= from => CommitTs::ZERO,
            // Nothing was trimmed yet.
            _ if base == Lsn::ZERO => CommitTs::ZERO,
            Some(first) => CommitTs(first.0 - 1),
            None => upto,
        };
        let log = LogReader::new(Rc::clone(executor), id, needed);
        Ok((
            ShardLog { log, queue, from, upto, events: VecDeque::new(), unsettled: VecDeque::new(), ended: false },
            begins_after,
        ))
    }

    /// Returns the timestamp of the next event.
    async fn peek(&mut self) -> Result<Option<CommitTs>> {
        while !self.is_ready() && !self.ended {
            match self.log.next().await? {
                ReadOutcome::End => self.ended = true,
                // The data was trimmed. All trimmed commits lie before `upto`.
                ReadOutcome::Gone => return Err(Error::Compacted { oldest: self.upto }),
                ReadOutcome::Batch(frames) => {
                    while self.unsettled.front().is_some_and(|first| *first <= frames.settled()) {
                        self.unsettled.pop_front();
                    }
                    for (lsn, payload) in frames {
                        let bad = |bad| Error::invalid(format!("cannot reread the log record at {lsn}: {bad}"));
                        let record = RecordRef::decode(payload).map_err(bad)?;
                        let at = record.commit_ts;
                        if record.kind == RecordKind::Abort {
                            // Recovery aborted this commit and the later ones read so far.
                            self.events.retain(|event| event.at < at);
                            self.unsettled.retain(|part| *part < at);
                            continue;
                        }
                        if at <= self.from {
                            continue;
                        }
                        if at > self.upto {
                            self.ended = true;
                            break;
                        }
                        if let RecordKind::Part(_) = record.kind {
                            self.unsettled.push_back(at);
                        }
                        let (mut changes, mut is_load) = (Vec::new(), false);
                        record
                            .for_each(|op| {
                                is_load |= op.keyspace == LOAD_COMMITS;
                                if self.queue.selects(op.keyspace, op.key, op.change.value()) {
                                    changes.push(Arc::new(change_from_op(op)));
                                }
                            })
                            .map_err(bad)?;
                        if is_load {
                            // The log has the loaded keys only as staged entries.
                            return Err(Error::Compacted { oldest: at });
                        }
                        if changes.iter().any(|change| change.is_in_pieces()) {
                            // The log has only the changed piece, and full values are not retained
                            // for watches.
                            return Err(Error::Compacted { oldest: self.upto });
                        }
                        if !changes.is_empty() {
                            self.events.push_back(WatchEvent { at, changes });
                        }
                    }
                }
            }
        }
        Ok(self.events.front().map(|event| event.at))
    }

    /// Whether the next event is known to be committed. At the end of the requested range all
    /// events are, because they were visible.
    fn is_ready(&self) -> bool {
        let known = |event: &WatchEvent| self.unsettled.front().is_none_or(|part| event.at < *part);
        self.events.front().is_some_and(known)
    }

    /// Takes this shard's changes of a commit.
    fn take(&mut self, at: CommitTs) -> Option<Vec<Arc<super::Change>>> {
        self.events.front().filter(|event| event.at == at)?;
        self.events.pop_front().map(|event| event.changes)
    }
}

/// Returns the first commit of a log range, or `None` if it is empty or already trimmed.
async fn first_commit(executor: &Rc<dyn Executor>, id: LogIdentity, range: &LogRange) -> Result<Option<CommitTs>> {
    let mut log = LogReader::new(Rc::clone(executor), id, VecDeque::from([range.clone()]));
    match log.next().await? {
        ReadOutcome::Batch(mut frames) => {
            let first = frames.next().and_then(|(_, payload)| RecordRef::decode(payload).ok());
            Ok(first.map(|record| record.commit_ts))
        }
        ReadOutcome::End | ReadOutcome::Gone => Ok(None),
    }
}
