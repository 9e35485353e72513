//! The node's disk tasks: one writes the Raft log, and one reads entries that lagging replicas need
//! and that are no longer in memory.

use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::Result;
use corering_runtime::{Clock, Executor};

use super::Shared;
use crate::protocol::{Config, Entry, Times, Work};
use crate::pulse::Wrote;
use crate::store::{Keep, Store};
use crate::{Index, NodeOptions, Place};

/// The maximum size of the entries in one read from memory.
const READ_WEIGHT_MAX: u64 = 1 << 20;
/// After this time without a write the extent of the log is saved, so that damage to the last batch
/// is not mistaken for a torn write. A busy log avoids the two syncs.
const IDLE_NS: u64 = 200_000_000;

/// The work of one round of the writer.
struct Turn {
    work: Option<Work>,
    /// The index after which the in-memory log now starts, and the membership as of that index.
    let_go: Option<(Index, (Index, Config))>,
    keep: Keep,
    saves_extent: bool,
}

/// The writer task: persists pending state until the node stops.
pub(super) async fn write(shared: &Arc<Shared>, executor: Rc<dyn Executor>, store: &mut Store) {
    let NodeOptions { filed_bytes, history_bytes, .. } = shared.options;
    let mut before = Index::ZERO;
    let silence_ns = Times::of_failover(shared.options.failover).silence;
    let promises_end = shared.opened_at.saturating_add(store.record().silence_ns);
    loop {
        let turn = {
            let mut state = shared.state.lock();
            if state.is_over() {
                break;
            }
            let (through, held) = (state.let_go, state.held());
            state.raft.let_go(through, held);
            let begins = state.raft.log().before().index;
            let let_go = (begins != before).then(|| (begins, state.raft.config_at(begins).clone()));
            let keep = Keep { behind: state.raft.needed().min(held), bytes_max: filed_bytes, history_bytes };
            let work = state.raft.take_work();
            before = begins;
            let saves_extent = work.is_none() && state.save_extent_at.is_some_and(|at| shared.clock.boot_ns() >= at);
            let tidies = let_go.is_some() || store.has_unneeded() || store.has_surplus(keep);
            (work.is_some() || saves_extent || tidies).then(|| {
                state.disk.begin(shared.clock.monotonic_ns());
                Turn { work, let_go, keep, saves_extent }
            })
        };
        let Some(turn) = turn else {
            shared.to_write.wait().await;
            continue;
        };
        let is_one_batch = turn.work.as_ref().is_some_and(|work| store.is_one_batch(work));
        let is_all = turn.let_go.is_none() && !store.has_unneeded() && !store.has_surplus(turn.keep);
        let wrote = if is_one_batch && is_all { Wrote::OneBatch } else { Wrote::Other };
        if let Err(error) = perform(store, &executor, turn).await {
            pass_lead_on(shared).await;
            shared.fail(error);
            return;
        }
        shared.act(|state, now| {
            state.disk.end(shared.clock.monotonic_ns(), wrote);
            state.save_extent_at = store.is_record_stale().then_some(now + IDLE_NS);
            if now >= promises_end {
                store.shorten_silence(silence_ns);
            }
            state.has_old_files = store.has_old();
            state.raft.set_filed(shared.shelf.lock().begins());
            state.raft.written(now);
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
async fn pass_lead_on(shared: &Arc<Shared>) {
    let handed =
        shared.act(|state, now| state.raft.leads().filter(|term| state.raft.hand_over(now, *term, None).is_ok()));
    if handed.is_some() {
        shared.when(move |state| (state.is_over() || state.raft.leads() != handed).then_some(())).await;
    }
}

async fn perform(store: &mut Store, executor: &Rc<dyn Executor>, turn: Turn) -> Result<()> {
    let Turn { work, let_go, keep, saves_extent } = turn;
    if saves_extent {
        store.save(executor).await?;
    }
    if let Some(work) = work {
        store.write(executor, &work).await?;
    }
    store.retire_oldest(executor, keep).await?;
    if let Some((before, config)) = let_go {
        store.let_go(executor, before, &config, keep).await?;
    }
    if store.has_surplus(keep) { store.remove_oldest(executor).await } else { Ok(()) }
}

/// The reader task: sends lagging replicas the entries that are only on disk.
pub(super) async fn send(shared: Arc<Shared>, executor: Rc<dyn Executor>) {
    while !shared.state.lock().is_over() {
        let wanted = shared.state.lock().raft.take_read();
        let Some((id, after)) = wanted else {
            shared.to_read.wait().await;
            continue;
        };
        // If the entries were compacted, the next attempt to send them detects that.
        if let Some((before, entries)) = read(&shared, &*executor, after).await {
            shared.act(|state, now| state.raft.send_read(now, id, before, entries));
        }
    }
}

/// Reads at least one committed entry after `after`, and the id of the preceding entry. Segments
/// that cannot be read are dropped from the entry index.
pub(super) async fn read(shared: &Shared, executor: &dyn Executor, after: Index) -> Option<(Place, Vec<Entry>)> {
    let (stretch, until) = {
        let state = shared.state.lock();
        let log = state.raft.log();
        if let Some(term) = log.term_at(after) {
            let mut entries = log.behind_index(after, READ_WEIGHT_MAX);
            entries.truncate(usize::try_from(state.raft.agreed().0.saturating_sub(after.0)).unwrap_or(usize::MAX));
            return (!entries.is_empty()).then_some((Place { term, index: after }, entries));
        }
        (shared.shelf.lock().behind(after)?, log.before().index)
    };
    let segment = stretch.segment;
    let read = stretch.read(executor, after, until).await;
    let give_up = |error| {
        let mut state = shared.state.lock();
        let mut shelf = shared.shelf.lock();
        // Otherwise the segment was removed during the read.
        if shelf.behind(after).is_some() {
            tracing::warn!(%error, "cannot read entries from the Raft log; a replica that needs them will get a snapshot");
        }
        shelf.forget(segment);
        state.raft.set_filed(shelf.begins());
    };
    read.map_err(give_up).ok()
}
