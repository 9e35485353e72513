//! Catch-up for a watch on a Raft replica: reads the changes from the Raft log, which also has the
//! proposals of earlier leaders.
//!
//! Guards: the same as `backlog.rs`. Proposals are in commit order, and no commit spans two of
//! them.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_format::damage::Damage;
use corering_format::proposal::{ProposalAssembler, ProposalRef, proposal_end};
use corering_format::staged_load::LOAD_COMMITS;
use corering_runtime::Executor;

use super::feed::change_from_op;
use super::queue::WatchQueue;
use super::{Change, WatchEvent};
use crate::shard::proposals::LeaderGroup;

/// Binary search stops at this many entries, which are read sequentially.
const LINEAR_READ_MAX: u64 = 64;

/// Queues the committed changes after `from`, up to `upto`. Returns `false` if the watcher is gone.
pub async fn read_from_raft_log(
    group: &dyn LeaderGroup,
    executor: &Rc<dyn Executor>,
    queue: &WatchQueue,
    mut from: CommitTs,
    upto: CommitTs,
) -> Result<bool> {
    let compacted = || Error::Compacted { oldest: upto };
    let damaged = |damage: Damage| Error::invalid(format!("cannot reread a Raft proposal: {}", damage.what));
    let (mut after, mut is_complete) = find_start(group, executor, from).await;
    is_complete |= after == 0 && queue.starts_at_split;
    let (end, mut joiner) = (group.retained().end, ProposalAssembler::default());
    while after < end {
        let Some((entries, last)) = group.read(executor, after).await else {
            // A compaction may have taken only entries that precede `from`.
            let failed = after;
            ((after, is_complete), joiner) = (find_start(group, executor, from).await, ProposalAssembler::default());
            if after <= failed {
                return Err(compacted());
            }
            continue;
        };
        after = last;
        for entry in entries {
            let Some(proposal) = joiner.add(&entry).map_err(damaged)? else { continue };
            let proposal = ProposalRef::decode(&proposal).map_err(damaged)?;
            let (begins_after, commits) = changes_in(&proposal, queue).map_err(damaged)?;
            if !std::mem::replace(&mut is_complete, true) && from < begins_after {
                return Err(Error::Compacted { oldest: begins_after.min(upto) });
            }
            for (at, changes) in commits.into_iter().filter(|(at, _)| from < *at && *at <= upto) {
                if changes.iter().any(|change| change.keyspace == LOAD_COMMITS) {
                    // The log has the loaded keys only as staged entries.
                    return Err(Error::Compacted { oldest: at });
                }
                if changes.iter().any(|change| change.is_in_pieces()) {
                    // The log has only the changed piece, and full values are not retained for
                    // watches.
                    return Err(compacted());
                }
                if !queue.wait_for_capacity().await || !queue.push(WatchEvent { at, changes }) {
                    return Ok(false);
                }
                queue.advance(at);
                queue.signal();
            }
            from = from.max(proposal.head.through.min(upto));
        }
        executor.yield_now().await;
    }
    if is_complete { Ok(true) } else { Err(compacted()) }
}

/// Returns the index after which to start reading, and whether all commits after `from` are known
/// to come later.
async fn find_start(group: &dyn LeaderGroup, executor: &Rc<dyn Executor>, from: CommitTs) -> (u64, bool) {
    let (mut range, mut is_complete) = (group.retained(), false);
    while range.end.saturating_sub(range.start) > LINEAR_READ_MAX {
        let middle = range.start.midpoint(range.end);
        let read = group.read(executor, middle).await;
        match read.map(|(entries, _)| entries.iter().find_map(|entry| proposal_end(entry))) {
            Some(Some(through)) if through <= from => (range.start, is_complete) = (middle, true),
            Some(_) => range.end = middle,
            None => (range.start, is_complete) = (middle, false),
        }
    }
    (range.start, is_complete)
}

type Commits = BTreeMap<CommitTs, Vec<Arc<Change>>>;

/// Returns an upper bound on the commits of earlier proposals, and this proposal's changes to the
/// watched keys, including the commit markers of bulk loads.
fn changes_in(proposal: &ProposalRef<'_>, queue: &WatchQueue) -> std::result::Result<(CommitTs, Commits), Damage> {
    let (mut begins_after, mut commits) = (proposal.head.through, Commits::new());
    proposal.for_each(|record| {
        begins_after = begins_after.min(CommitTs(record.commit_ts.0.saturating_sub(1)));
        let walked = record.for_each(|op| {
            if op.keyspace == LOAD_COMMITS || queue.selects(op.keyspace, op.key, op.change.value()) {
                commits.entry(record.commit_ts).or_default().push(Arc::new(change_from_op(op)));
            }
        });
        walked.map_err(|bad| Damage::new(0, bad.to_string()))
    })?;
    Ok((begins_after, commits))
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    use corering_base::ids::Keyspace;
    use corering_format::block::Op;
    use corering_format::proposal::{ProposalHeader, ProposalWriter};
    use corering_format::record::{OpRef, RecordRef, encode, encoded_len};
    use corering_runtime::LocalFuture;
    use corering_simulator::Sim;

    use super::*;
    use crate::shard::proposals::ReadEntries;
    use crate::watch::hub::WatchHub;
    use crate::watch::{Watch, WatchKeys};

    const LAST: u64 = 10;

    /// Entry `n` has commit `n`. Before read number `compacts_at`, the entries up to `through` are compacted.
    struct ShrinkingLog {
        reads: AtomicU64,
        compacts_at: u64,
        through: u64,
    }

    impl LeaderGroup for ShrinkingLog {
        fn has_lease(&self) -> bool {
            true
        }

        fn retained(&self) -> Range<u64> {
            (if self.reads.load(Relaxed) > self.compacts_at { self.through } else { 0 })..LAST
        }

        fn read(&self, _: &Rc<dyn Executor>, after: u64) -> LocalFuture<'static, Option<ReadEntries>> {
            self.reads.fetch_add(1, Relaxed);
            let read = self.retained().contains(&after).then(|| (proposal(CommitTs(after + 1)), after + 1));
            Box::pin(async move { read })
        }
    }

    fn proposal(at: CommitTs) -> Vec<Arc<[u8]>> {
        let mut writer = ProposalWriter::default();
        let ops = || std::iter::once(OpRef { keyspace: Keyspace(0), key: b"k", change: Op::Delete });
        let mut record = vec![0; encoded_len(&[], ops())];
        encode(&mut record, at, &[], ops());
        writer.push(&RecordRef::decode(&record).unwrap());
        writer.finish(ProposalHeader { through: at, ..ProposalHeader::default() }, 1 << 10)
    }

    #[test]
    fn a_compaction_during_catch_up_ends_a_watch_only_if_it_takes_unread_changes() {
        const FROM: u64 = 4;
        for (compacts_at, through) in (0..LAST).flat_map(|at| (0..LAST).map(move |through| (at, through))) {
            let (sim, log) = (Sim::new(0), ShrinkingLog { reads: AtomicU64::new(0), compacts_at, through });
            let keys = WatchKeys::Prefix(Vec::new()).into();
            let queue = Arc::new(WatchQueue::new(Keyspace(0), keys, 1 << 20, CommitTs(FROM), 0));
            let (executor, filled) = (sim.executor("reader"), Arc::clone(&queue));
            let read =
                async move { read_from_raft_log(&log, &executor, &filled, CommitTs(FROM), CommitTs(LAST)).await };
            let result = sim.block_on(sim.spawn("reader", read)).unwrap();
            let watch = Watch::new(queue, Arc::new(WatchHub::new(Arc::default(), 1)), 0, None);
            let seen: Vec<u64> = std::iter::from_fn(|| watch.try_next().unwrap()).map(|event| event.at.0).collect();
            let reached = compacts_at.max(FROM);
            assert_eq!(result.is_ok(), through <= reached, "read {compacts_at}, through {through}: {result:?}");
            assert_eq!(seen, Vec::from_iter(FROM + 1..=if result.is_ok() { LAST } else { reached }));
        }
    }
}
