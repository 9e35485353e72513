//! A reader's view of one shard at one commit timestamp.

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace, ShardId};
use corering_base::now::Now;
use corering_base::value::ValueRef;
use corering_lsm::Lookup;
use corering_lsm::collection::View;
use corering_lsm::read_state::ReadState;
use corering_runtime::Clock;

use crate::prepared::{INTENT_CONFLICT, IntentSet};

/// Returns the value of a lookup, unless it is deleted, missing or expired.
pub(crate) fn live(found: Lookup<'_>, now: impl FnOnce() -> Now) -> Option<ValueRef<'_>> {
    match found {
        // The clock is read only for values that can expire.
        Lookup::Found(value) if value.expiry.is_never() || !now().is_past(value.expiry, value.version) => Some(value),
        Lookup::Found(_) | Lookup::Deleted { .. } | Lookup::Missing => None,
    }
}

/// A read view of a shard's visible data.
pub struct Look<'a> {
    pub(crate) shard: ShardId,
    pub(crate) state: &'a ReadState,
    pub(crate) at: CommitTs,
    pub(crate) clock: &'a dyn Clock,
    pub(crate) intents: &'a IntentSet,
}

impl<'a> Look<'a> {
    /// A view for the engine's own reads, which intents do not stop.
    pub(crate) fn new(shard: ShardId, state: &'a ReadState, at: CommitTs, clock: &'a dyn Clock) -> Look<'a> {
        Look { shard, state, at, clock, intents: IntentSet::NONE }
    }
}

impl View for Look<'_> {
    fn value(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<ValueRef<'_>>> {
        if !self.intents.is_empty() && self.intents.holds_read(keyspace, key, self.at, self.clock) {
            return Err(INTENT_CONFLICT);
        }
        Ok(live(self.state.get(keyspace, key, self.at)?, || self.clock.now()))
    }

    fn shard_of(&self, _: &[u8]) -> ShardId {
        self.shard
    }

    fn now_ms(&self) -> u64 {
        self.clock.wall_ms()
    }
}
