//! Collects the commits of all shards into proposals for the Raft log. On a leader this replaces
//! the shared journal.
//!
//! Guards: a proposal contains every commit of every shard up to one timestamp. Timestamps are
//! allocated only under a shard's lock. The last timestamp is read first, and then each shard is
//! locked and drained up to it, so no earlier commit can appear later.
//! Does not: run consensus (`corering_raft`), or decide when to propose (`replication/`).

use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Stage};
use corering_base::event::Event;
use corering_base::ids::{CommitTs, Lsn};
use corering_base::now::Now;
use corering_base::options::SHARDS_MAX;
use corering_base::pending::{Completer, pending};
use corering_format::proposal::{ProposalHeader, ProposalWriter};
use corering_runtime::{Clock, Executor, LocalFuture};
use corering_txn::timestamps::Timestamps;
use corering_wal::quota::Quota;
pub(crate) use corering_wal::quota::Reservation;
use parking_lot::Mutex;

use super::follower::{damage_in, is_table_damage};
use super::handle::ShardHandle;
use super::request::Request;
use crate::root::leader_reserve;

/// The leader's source of proposals. See the module documentation.
pub struct Proposer {
    /// Set when a writer waits for the next proposal.
    pub wanted: Event,
    attached: OnceLock<AttachedShards>,
    pub group: Box<dyn LeaderGroup>,
    /// Set when a read index request is ready for [`Proposer::take_read_requests`].
    pub read_requested: Event,
    /// Pending read index requests. `None` once this replica has lost leadership.
    read_requests: Mutex<Option<Vec<Completer<()>>>>,
    pub quota: Arc<Quota>,
    /// Table corruption that was not found by one of the shard's reads.
    damage: OnceLock<Error>,
    /// The next proposal has the commit marker of a bulk load.
    pub(crate) has_load_marker: AtomicBool,
}

/// The leader engine's interface to its Raft group. Entries are identified by their log index.
pub trait LeaderGroup: Send + Sync {
    /// Whether the leader lease is valid: no other replica can have led and acknowledged anything
    /// before this call.
    fn has_lease(&self) -> bool;
    /// Whether all members honour the intents of prepared transactions.
    fn honours_intents(&self) -> bool {
        false
    }
    /// The entries after `start`, up to and including `end`, are committed and readable.
    fn retained(&self) -> Range<u64>;
    /// Reads some entries after index `after`, and returns them with the last index. Returns `None`
    /// if they were compacted.
    fn read(&self, executor: &Rc<dyn Executor>, after: u64) -> LocalFuture<'static, Option<ReadEntries>>;
}

/// The result of [`LeaderGroup::read`].
pub type ReadEntries = (Vec<Arc<[u8]>>, u64);

struct AttachedShards {
    shards: Vec<Weak<ShardHandle>>,
    timestamps: Arc<Timestamps>,
    clock: Arc<dyn Clock>,
}

/// The commits of all shards since the previous proposal.
pub struct CommitProposal {
    /// Raft log entries, in order. The proposal takes effect once the last one is committed.
    pub entries: Vec<Arc<[u8]>>,
    pub through: CommitTs,
    /// The position in each shard's log up to which the proposal reaches.
    pub ends: Vec<Lsn>,
}

/// Builds a proposal without commits. Timestamps after `start` may be allocated once it is
/// committed.
pub fn reserve_for(shards: usize, start: CommitTs, now: Now, entry_len_max: usize) -> Vec<Arc<[u8]>> {
    ProposalWriter::default().finish(head(shards, start, now), entry_len_max)
}

/// Like [`reserve_for`], for any number of shards.
pub fn reserve(start: CommitTs, now: Now, entry_len_max: usize) -> Vec<Arc<[u8]>> {
    reserve_for(SHARDS_MAX.into(), start, now, entry_len_max)
}

fn head(shards: usize, through: CommitTs, now: Now) -> ProposalHeader {
    ProposalHeader {
        through,
        reserved: CommitTs(through.0.saturating_add(leader_reserve(shards))),
        now: now.as_of(through),
    }
}

impl Proposer {
    pub fn new(group: Box<dyn LeaderGroup>) -> Proposer {
        Proposer {
            wanted: Event::default(),
            attached: OnceLock::new(),
            group,
            read_requested: Event::default(),
            read_requests: Mutex::new(Some(Vec::new())),
            quota: Arc::default(),
            damage: OnceLock::new(),
            has_load_marker: AtomicBool::new(false),
        }
    }

    /// Requests a read index: `reply` completes once a quorum has confirmed, after this call, that
    /// this replica is still the leader.
    pub fn confirm_leadership(&self, reply: Completer<()>) {
        let mut unconfirmed = self.read_requests.lock();
        let Some(waiting) = &mut *unconfirmed else {
            drop(unconfirmed);
            return reply.complete(Err(Error::Closed));
        };
        waiting.push(reply);
        drop(unconfirmed);
        self.read_requested.set();
    }

    /// Whether this replica has lost leadership. It may have been reopened since.
    pub fn has_stepped_down(&self) -> bool {
        self.read_requests.lock().is_none()
    }

    /// Takes all pending read index requests.
    pub fn take_read_requests(&self) -> Vec<Completer<()>> {
        self.read_requests.lock().as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Attaches all shards of the database. From now on their commits go into proposals.
    pub fn attach(&self, shards: &[Arc<ShardHandle>], timestamps: &Arc<Timestamps>, clock: Arc<dyn Clock>) {
        for shard in shards {
            shard.with_core(|core| core.log_mut().limit_puts(Arc::clone(&self.quota)));
        }
        let shards = shards.iter().map(Arc::downgrade).collect();
        let _ = self.attached.set(AttachedShards { shards, timestamps: Arc::clone(timestamps), clock });
        // Nothing would ever commit their writes, and their close would wait for that.
        if self.has_stepped_down() {
            self.step_down("this replica lost its leadership while it was promoted");
        }
        self.wanted.set();
    }

    /// Replicates large collections as edits from now on. All members must be able to redo them.
    pub fn replicate_edits(&self) {
        self.shards().for_each(|(_, shard)| shard.with_core(|core| core.logs_edits = true));
    }

    /// Without an intact voter to take over, operations treat the keys of a damaged block as lost.
    pub(crate) fn note_intact_peer(&self, exists: bool) {
        self.shards().for_each(|(_, shard)| shard.with_core(|core| core.has_intact_peer = exists));
    }

    /// The shards that are still running, with their indexes.
    fn shards(&self) -> impl Iterator<Item = (usize, Arc<ShardHandle>)> {
        let shards = self.attached.get().into_iter().flat_map(|served| &served.shards).enumerate();
        shards.filter_map(|(at, shard)| Some((at, shard.upgrade()?)))
    }

    /// Builds a proposal from the commits since the previous one, or returns `None` if there are
    /// none. Only one task may call this, and it must propose the results in order.
    pub async fn build_proposal(&self, executor: &dyn Executor, entry_len_max: usize) -> Option<CommitProposal> {
        let attached = self.attached.get()?;
        let mut through = attached.timestamps.last();
        let mut writer = ProposalWriter::default();
        let mut ends = vec![Lsn::ZERO; attached.shards.len()];
        for (at, shard) in self.shards() {
            if planted(Canary::ProposeWithoutBound) {
                executor.sleep(Duration::from_millis(1)).await;
                through = attached.timestamps.last();
            }
            ends[at] = shard.with_core(|core| core.copy_to_proposal(through, &mut writer));
        }
        if writer.is_empty() {
            return None;
        }
        if self.has_load_marker.swap(false, Ordering::SeqCst) {
            writer.note_load_marker();
        }
        // A commit of the next proposal may delay an expiry.
        let now = attached.clock.now();
        let times = self.shards().map(|(_, shard)| shard.view.time_at(through, now));
        let now = times.min_by_key(|time| time.unix_ms).unwrap_or(now);
        let entries = writer.finish(head(attached.shards.len(), through, now), entry_len_max);
        if planted(Canary::AcknowledgeBeforeQuorum) {
            self.on_committed(&ends);
        }
        Some(CommitProposal { entries, through, ends })
    }

    /// Reports that a quorum of replicas has the proposal with these end positions.
    pub fn on_committed(&self, ends: &[Lsn]) {
        self.shards().for_each(|(at, shard)| shard.advance_durable(|core| core.on_committed(ends[at])));
    }

    /// Reports that this replica's own log has the proposal too, so it may be flushed to SSTables.
    pub fn on_persisted(&self, ends: &[Lsn]) {
        self.shards().for_each(|(at, shard)| shard.advance_durable(|core| core.on_persisted(ends[at])));
    }

    /// Returns the timestamp up to which all commits made before this call are in SSTables.
    pub fn flushed_through(&self) -> CommitTs {
        self.shards().map(|(_, shard)| shard.with_core(|core| core.flushed_through())).min().unwrap_or(CommitTs::ZERO)
    }

    /// Starts a memtable flush on each shard that has a commit up to `through` only in memory.
    pub fn flush_through(&self, through: CommitTs) {
        for (_, shard) in self.shards().filter(|(_, shard)| shard.with_core(|core| core.flushed_through()) < through) {
            // The shard retries a failed flush.
            let (reply, _) = pending(None);
            shard.with_core(|core| core.execute(Request::Checkpoint { reply }));
        }
    }

    /// Remembers the error if it is about a damaged table of this replica.
    pub fn note_damage(&self, error: &Error) {
        if is_table_damage(error) {
            let _ = self.damage.set(error.clone());
        }
    }

    /// The first damage that is known in the tables of this replica.
    pub fn damage(&self) -> Option<Error> {
        let of_shard =
            |(_, shard): (usize, Arc<ShardHandle>)| damage_in(&shard.with_core(|core| Arc::clone(core.tables())));
        self.damage.get().cloned().or_else(|| self.shards().find_map(of_shard))
    }

    /// Whether a shard's flushes keep failing, other than for lack of space.
    pub(crate) fn cannot_flush(&self) -> bool {
        let is_lasting = |error: &Error| !error.is_no_space();
        self.shards().any(|(_, shard)| shard.with_core(|core| core.flush_error.as_ref().is_some_and(is_lasting)))
    }

    pub(crate) fn has_table(&self, path: &std::path::Path) -> bool {
        self.shards().any(|(_, shard)| shard.with_core(|core| core.tables().tables().any(|table| table.path() == path)))
    }

    /// Steps down after the loss of leadership. Waiting writers get an error saying that the
    /// outcome of their commit is unknown.
    pub fn step_down(&self, cause: &str) {
        let unconfirmed = self.read_requests.lock().take();
        unconfirmed.into_iter().flatten().for_each(|reply| reply.complete(Err(Error::Closed)));
        self.shards().for_each(|(_, shard)| shard.with_core(|core| core.stop(Stage::Sync, cause.to_owned())));
    }
}

// Former name.
#[doc(hidden)]
pub use self::{CommitProposal as Cut, LeaderGroup as OfGroup, Proposer as Entries, ReadEntries as ReadAgain};
