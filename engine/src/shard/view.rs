//! A shard's read view, which any thread can use without a lock and without going through the
//! inbox.
//!
//! Guards: a reader sees only visible commits. These were, or may now be, acknowledged: each is
//! durable at its level, and so is everything before it on the shard.

use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, OnceLock};

use arc_swap::{ArcSwap, Guard};
use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Poisoned};
use corering_base::ids::{CommitTs, ShardId};
use corering_base::now::Now;
use corering_lsm::KeyOrder;
use corering_lsm::deleted_ranges::DeletedRanges;
use corering_lsm::read_state::ReadState;
use corering_runtime::BACKGROUND_WEIGHT;
use corering_txn::expiry_delay::ExpiryDelay;
use corering_txn::timestamps::InFlight;

use super::gate::Gate;
use super::service_state::ServiceState;
use super::watermark::Watermark;
use crate::prepared::Intents;

pub struct ShardView {
    pub id: ShardId,
    state: ArcSwap<ReadState>,
    visible: Watermark<Gate>,
    pub in_flight: InFlight,
    pub(crate) expiry_delay: ExpiryDelay,
    /// A change listener is notified of changes before their writers are acknowledged.
    pub has_listener: AtomicBool,
    /// The shard's changes go to watches.
    pub(crate) is_watched: AtomicBool,
    poisoned: OnceLock<Arc<Poisoned>>,
    /// Deleted ranges that scans can skip.
    pub deleted_ranges: DeletedRanges,
    pub(crate) services: ServiceState,
    /// Shared by all shards.
    pub(crate) intents: Arc<Intents>,
    /// The scheduling weight of the shard's background tasks; see
    /// [`Executor::weigh_background`](crate::runtime::Executor::weigh_background).
    pub background_weight: Arc<AtomicU32>,
}

impl ShardView {
    pub fn new(id: ShardId, state: Arc<ReadState>, visible: CommitTs) -> ShardView {
        ShardView {
            id,
            state: ArcSwap::new(state),
            visible: Watermark::new(visible),
            in_flight: InFlight::default(),
            expiry_delay: ExpiryDelay::default(),
            has_listener: AtomicBool::new(false),
            is_watched: AtomicBool::new(false),
            poisoned: OnceLock::new(),
            deleted_ranges: DeletedRanges::default(),
            services: ServiceState::default(),
            intents: Arc::default(),
            background_weight: Arc::new(AtomicU32::new(BACKGROUND_WEIGHT)),
        }
    }

    pub(super) fn with_intents(self, intents: Arc<Intents>) -> ShardView {
        ShardView { intents, ..self }
    }

    /// Returns the memtables and SSTables to read, and the newest visible commit. They are loaded
    /// first, so they still contain any version that a later flush drops.
    #[inline(always)]
    pub fn latest(&self) -> (Guard<Arc<ReadState>>, CommitTs) {
        let state = self.state.load();
        let at = if planted(Canary::ServeNotDurable) { CommitTs::MAX } else { self.visible() };
        (state, at)
    }

    /// Whether a result of [`ShardView::latest`] is still current, so that `state` has every commit up
    /// to `at`.
    #[inline]
    pub fn is_latest(&self, state: &Arc<ReadState>, at: CommitTs) -> bool {
        self.visible() <= at && Arc::ptr_eq(&self.state.load(), state)
    }

    /// Returns the read state for a snapshot at `at`, which the caller has registered and found
    /// settled.
    pub fn at(&self, at: CommitTs) -> (Arc<ReadState>, CommitTs) {
        let state = self.state.load_full();
        // A stopped shard keeps commits that never became visible. Readers must not see them.
        let at = if self.poisoned.get().is_some() { at.min(self.visible()) } else { at };
        (state, at)
    }

    /// The time by which values expire for a reader at `at`; see [`ExpiryDelay::time_at`].
    #[inline]
    pub(crate) fn time_at(&self, at: CommitTs, now: Now) -> Now {
        Now { unix_ms: self.expiry_delay.time_at(at, now.unix_ms), ..now }
    }

    /// Whether the memtables can be read in key order.
    pub fn is_ordered(&self) -> bool {
        self.state.load().active.order() == KeyOrder::Maintained
    }

    /// Whether the commits up to `at` can be read in key order.
    pub fn is_ordered_up_to(&self, at: CommitTs) -> bool {
        let active = &self.state.load().active;
        active.order() == KeyOrder::Maintained || active.min_ts() > at
    }

    /// The number of sorted runs of SSTables.
    pub fn runs(&self) -> usize {
        self.state.load().tables.runs().len()
    }

    #[inline]
    pub fn visible(&self) -> CommitTs {
        self.visible.get()
    }

    /// Makes the shard's next commit visible as soon as `gate` opens. Only the shard calls this.
    pub fn attach_gate(&self, gate: &Arc<Gate>) {
        self.visible.attach_gate(gate);
    }

    /// Whether a snapshot at `at` can be read now.
    pub fn is_settled(&self, at: CommitTs) -> bool {
        self.poisoned.get().is_some() || self.in_flight.is_settled(at)
    }

    /// Publishes a new read state. Only the shard calls this.
    pub fn publish(&self, state: Arc<ReadState>) {
        self.state.store(state);
    }

    /// Advances the watermark. Only the shard calls this, with increasing timestamps.
    pub fn set_visible(&self, at: CommitTs) {
        self.visible.set(at);
    }

    /// Poisons the shard. The first cause is kept, because later ones are its consequences.
    pub fn poison(&self, cause: Arc<Poisoned>) {
        let _ = self.poisoned.set(cause);
    }

    pub fn is_poisoned(&self) -> bool {
        self.poisoned.get().is_some()
    }

    pub fn poisoned(&self) -> Option<Error> {
        self.poisoned.get().map(|p| Error::Poisoned(Arc::clone(p)))
    }
}
