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
use corering_format::cut::{CutRef, Joiner, begins_cut};
use corering_format::damage::Damage;
use corering_runtime::Executor;

use super::feed::change;
use super::queue::Queue;
use super::{Change, WatchEvent};
use crate::shard::entries::OfGroup;

/// Binary search stops at this many entries, which are read sequentially.
const FEW: u64 = 64;

/// Queues the committed changes after `from`, up to `upto`. Returns `false` if the watcher is gone.
pub async fn read_on(
    group: &dyn OfGroup,
    executor: &Rc<dyn Executor>,
    queue: &Queue,
    from: CommitTs,
    upto: CommitTs,
) -> Result<bool> {
    let gone = || Error::Compacted { oldest: upto };
    let damaged = |damage: Damage| Error::invalid(format!("cannot reread a Raft proposal: {}", damage.what));
    let (mut after, mut is_whole) = find(group, executor, from).await;
    let (end, mut joiner) = (group.kept().end, Joiner::default());
    while after < end {
        let entries;
        (entries, after) = group.read(executor, after).await.ok_or_else(gone)?;
        for entry in entries {
            let Some(cut) = joiner.add(&entry).map_err(damaged)? else { continue };
            let cut = CutRef::decode(&cut).map_err(damaged)?;
            let (begins_after, commits) = changes_in(&cut, queue).map_err(damaged)?;
            if !std::mem::replace(&mut is_whole, true) && from < begins_after {
                return Err(Error::Compacted { oldest: begins_after.min(upto) });
            }
            for (at, changes) in commits.into_iter().filter(|(at, _)| from < *at && *at <= upto) {
                if changes.iter().any(|change| change.is_in_pieces()) {
                    // The log has only the changed piece, and full values are not retained for
                    // watches.
                    return Err(gone());
                }
                if !queue.wait_for_room().await || !queue.push(WatchEvent { at, changes }) {
                    return Ok(false);
                }
                queue.reach_reading(at);
                queue.signal();
            }
        }
        executor.yield_now().await;
    }
    if is_whole { Ok(true) } else { Err(gone()) }
}

/// Returns the index after which to start reading, and whether all commits after `from` are known
/// to come later.
async fn find(group: &dyn OfGroup, executor: &Rc<dyn Executor>, from: CommitTs) -> (u64, bool) {
    let (mut left, mut is_whole) = (group.kept(), false);
    while left.end.saturating_sub(left.start) > FEW {
        let middle = left.start.midpoint(left.end);
        let read = group.read(executor, middle).await;
        match read.map(|(entries, _)| entries.iter().find_map(|entry| begins_cut(entry))) {
            Some(Some(through)) if through <= from => (left.start, is_whole) = (middle, true),
            Some(_) => left.end = middle,
            None => (left.start, is_whole) = (middle, false),
        }
    }
    (left.start, is_whole)
}

type Commits = BTreeMap<CommitTs, Vec<Arc<Change>>>;

/// Returns an upper bound on the commits of earlier proposals, and this proposal's changes to the
/// watched keys.
fn changes_in(cut: &CutRef<'_>, queue: &Queue) -> std::result::Result<(CommitTs, Commits), Damage> {
    let (mut begins_after, mut commits) = (cut.head.through, Commits::new());
    cut.for_each(|record| {
        begins_after = begins_after.min(CommitTs(record.commit_ts.0.saturating_sub(1)));
        let walked = record.for_each(|op| {
            if op.keyspace == queue.keyspace && queue.keys.holds(op.key) {
                commits.entry(record.commit_ts).or_default().push(Arc::new(change(op)));
            }
        });
        walked.map_err(|bad| Damage::new(0, bad.to_string()))
    })?;
    Ok((begins_after, commits))
}
