//! The node's disk tasks: one writes the Raft log, and one reads entries that lagging replicas need
//! and that are no longer in memory.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::Result;
use corering_runtime::{Clock, Executor};

use super::NodeShared;
use crate::protocol::{Entry, Membership, Timeouts, WriteRequest};
use crate::store::{RaftStore, Retention};
use crate::{LogId, LogIndex, RaftOptions};

/// The maximum size of the entries in one read from memory.
const READ_BYTES_MAX: u64 = 1 << 20;
/// After this time without a write the extent of the log is saved, so that damage to the last batch
/// is not mistaken for a torn write. A busy log avoids the two syncs.
const IDLE_NS: u64 = 200_000_000;
const SPACE_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The work of one round of the writer.
struct WriterRound {
    request: Option<WriteRequest>,
    /// The index after which the in-memory log now starts, and the membership as of that index.
    compaction: Option<(LogIndex, (LogIndex, Membership))>,
    retention: Retention,
    saves_record: bool,
}

/// The writer task: persists pending state until the node stops.
pub(super) async fn run_writer(shared: &Arc<NodeShared>, executor: Rc<dyn Executor>, store: &mut RaftStore) {
    let RaftOptions { retained_disk_bytes, history_bytes, .. } = shared.options;
    let mut compacted_index = LogIndex::ZERO;
    let no_vote_ns = Timeouts::from_failover(shared.options.failover).election_min;
    let promises_end = shared.opened_at.saturating_add(store.record().no_vote_ns);
    loop {
        let round = {
            let mut state = shared.state.lock();
            if state.is_stopped() {
                break;
            }
            let (through, pinned_after) = (state.compactable_index, state.pinned_after());
            state.raft.compact_log(through, pinned_after);
            let starts_after = state.raft.log().compacted().index;
            let compaction =
                (starts_after != compacted_index).then(|| (starts_after, state.raft.config_at(starts_after).clone()));
            let retention = Retention {
                needed_after: state.raft.needed_after().min(pinned_after),
                bytes_max: retained_disk_bytes,
                history_bytes,
            };
            let request = state.raft.take_write();
            compacted_index = starts_after;
            let saves_record = store.set_group_level(state.raft.feature_level())
                || request.is_none() && state.save_extent_at.is_some_and(|at| shared.clock.boot_ns() >= at);
            let has_cleanup =
                compaction.is_some() || store.has_compacted_segment() || store.exceeds_retention(retention);
            (request.is_some() || saves_record || has_cleanup).then(|| {
                state.disk.start_write(shared.clock.monotonic_ns());
                WriterRound { request, compaction, retention, saves_record }
            })
        };
        let Some(round) = round else {
            shared.wake_writer.wait().await;
            continue;
        };
        if let Err(error) = run_round(shared, store, &executor, round).await {
            if error.is_no_space() && shared.state.lock().is_stopped() {
                return;
            }
            transfer_after_write_failure(shared).await;
            shared.fail(error);
            return;
        }
        shared.update(|state, now| {
            state.disk.finish_write(shared.clock.monotonic_ns());
            state.save_extent_at = store.is_record_stale().then_some(now + IDLE_NS);
            if now >= promises_end {
                store.shorten_no_vote_period(no_vote_ns);
            }
            state.has_retained_segments = store.has_retained();
            state.raft.set_on_disk_after(shared.entry_index.lock().starts_after());
            state.raft.on_write_durable(now);
            shared.check_disk(state, now);
        });
    }
    if store.is_record_stale()
        && let Err(error) = store.save(&executor).await
    {
        tracing::warn!(%error, "the extent of the Raft log was not saved");
    }
}

/// After a failed write, a leader transfers leadership at once, so that the group need not wait for
/// an election timeout. The write still counts as in flight, so nothing is acknowledged.
async fn transfer_after_write_failure(shared: &Arc<NodeShared>) {
    let transferred_term = shared.update(|state, now| {
        state.raft.leader_term().filter(|term| state.raft.transfer_leadership(now, *term, None).is_ok())
    });
    if transferred_term.is_some() {
        shared
            .wait_for(move |state| (state.is_stopped() || state.raft.leader_term() != transferred_term).then_some(()))
            .await;
    }
}

/// Waits until the disk has space for the request, or the node stops. Meanwhile the write counts as in flight,
/// so the group treats this replica like one with a stalled disk.
async fn await_space(
    shared: &NodeShared,
    store: &mut RaftStore,
    executor: &Rc<dyn Executor>,
    request: &WriteRequest,
) -> Result<()> {
    let mut has_waited = false;
    loop {
        match store.reserve(executor, request).await {
            Err(error) if error.is_no_space() && !shared.state.lock().is_stopped() => {
                if store.has_retained() {
                    store.remove_oldest_retained(executor).await?;
                    continue;
                }
                if !std::mem::replace(&mut has_waited, true) {
                    tracing::error!(name: "fault starts", %error, "this replica stores no entries until its disk has space for the Raft log");
                }
                executor.sleep(SPACE_RETRY_INTERVAL).await;
            }
            Ok(()) if has_waited => {
                tracing::info!("the disk has space for the Raft log again");
                return Ok(());
            }
            result => return result,
        }
    }
}

async fn run_round(
    shared: &NodeShared,
    store: &mut RaftStore,
    executor: &Rc<dyn Executor>,
    round: WriterRound,
) -> Result<()> {
    let WriterRound { request, compaction, retention, saves_record } = round;
    if saves_record {
        store.save(executor).await?;
    }
    if let Some(request) = request {
        let is_one_append = !saves_record && store.is_one_batch(&request);
        await_space(shared, store, executor, &request).await?;
        store.write(executor, &request).await?;
        if is_one_append {
            shared.state.lock().disk.finish_append(shared.clock.monotonic_ns());
        }
    }
    store.retire_oldest(executor, retention).await?;
    if let Some((prev, config)) = compaction {
        store.compact(executor, prev, &config, retention).await?;
    }
    if store.exceeds_retention(retention) { store.remove_oldest_retained(executor).await } else { Ok(()) }
}

/// The reader task: sends lagging replicas the entries that are only on disk.
pub(super) async fn run_reader(shared: Arc<NodeShared>, executor: Rc<dyn Executor>) {
    while !shared.state.lock().is_stopped() {
        let wanted = shared.state.lock().raft.take_disk_read();
        let Some((id, after)) = wanted else {
            shared.wake_reader.wait().await;
            continue;
        };
        // If the entries were compacted, the next attempt to send them detects that.
        if let Some((prev, entries)) = read_committed(&shared, &*executor, after).await {
            shared.update(|state, now| state.raft.send_disk_entries(now, id, prev, entries));
        }
    }
}

/// Reads at least one committed entry after `after`, and the id of the preceding entry. Segments
/// that cannot be read are dropped from the entry index.
pub(super) async fn read_committed(
    shared: &NodeShared,
    executor: &dyn Executor,
    after: LogIndex,
) -> Option<(LogId, Vec<Entry>)> {
    let (span, until) = {
        let state = shared.state.lock();
        let log = state.raft.log();
        if let Some(term) = log.term_at(after) {
            let mut entries = log.entries_after(after, READ_BYTES_MAX);
            entries
                .truncate(usize::try_from(state.raft.commit_index().0.saturating_sub(after.0)).unwrap_or(usize::MAX));
            return (!entries.is_empty()).then_some((LogId { term, index: after }, entries));
        }
        (shared.entry_index.lock().span_after(after)?, log.compacted().index)
    };
    let segment = span.segment;
    let read = span.read(executor, after, until).await;
    let drop_segment = |error| {
        let mut state = shared.state.lock();
        let mut entry_index = shared.entry_index.lock();
        // Otherwise the segment was removed during the read.
        if entry_index.span_after(after).is_some() {
            tracing::warn!(%error, "cannot read entries from the Raft log; a replica that needs them will get a snapshot");
        }
        entry_index.remove_segments_through(segment);
        state.raft.set_on_disk_after(entry_index.starts_after());
    };
    read.map_err(drop_segment).ok()
}
