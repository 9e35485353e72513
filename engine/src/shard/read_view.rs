//! A reader's view of one shard at one commit timestamp.

use std::sync::OnceLock;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, Kind, ShardId};
use corering_base::now::Now;
use corering_base::value::ValueRef;
use corering_lsm::collection::View;
use corering_lsm::read_state::ReadState;
use corering_lsm::value_tables::is_reference;
use corering_lsm::{Lookup, Scratch};
use corering_runtime::{Clock, ColdRange, OnMiss};

use super::view::ShardView;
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
    /// The shard whose commits in flight may delay `clock`.
    pub(crate) view: Option<&'a ShardView>,
    pub(crate) intents: &'a IntentSet,
    pub(crate) on_miss: OnMiss,
    /// The first read that failed because its data is not in memory.
    pub(crate) miss: OnceLock<Box<Error>>,
}

impl<'a> Look<'a> {
    /// A view for the engine's own reads, which intents do not stop.
    pub(crate) fn new(shard: ShardId, state: &'a ReadState, at: CommitTs, clock: &'a dyn Clock) -> Look<'a> {
        Look {
            shard,
            state,
            at,
            clock,
            view: None,
            intents: IntentSet::NONE,
            on_miss: OnMiss::Wait,
            miss: OnceLock::new(),
        }
    }

    #[inline(always)]
    pub(crate) fn run<T>(self, f: impl FnOnce(&Look<'_>) -> T) -> Result<T> {
        let done = f(&self);
        self.miss.get().map_or(Ok(done), |miss| Err(Error::clone(miss)))
    }

    /// Returns the type of the key's value, without reading a large value.
    #[doc(hidden)]
    pub fn kind(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Kind>> {
        Ok(self.stored(keyspace, key)?.map(|stored| if is_reference(&stored) { Kind::BYTES } else { stored.kind }))
    }

    /// Like [`View::value`], but returns the reference in place of a large value.
    pub(crate) fn stored(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<ValueRef<'_>>> {
        self.read(keyspace, key, || self.state.get_stored(keyspace, key, self.at, self.on_miss))
    }

    #[inline(always)]
    fn read<'s>(
        &'s self,
        keyspace: Keyspace,
        key: &[u8],
        look_up: impl FnOnce() -> Result<Lookup<'s>>,
    ) -> Result<Option<ValueRef<'s>>> {
        if !self.intents.is_empty() && self.intents.holds_read(keyspace, key, self.at, self.clock) {
            return Err(INTENT_CONFLICT);
        }
        Ok(live(look_up().inspect_err(|error| self.record_miss(error))?, || self.now()))
    }

    pub(crate) fn now(&self) -> Now {
        let now = self.clock.now();
        self.view.map_or(now, |view| view.time_at(self.at, now))
    }

    #[cold]
    fn record_miss(&self, error: &Error) {
        if ColdRange::of(error).is_some() {
            self.miss.get_or_init(|| Box::new(error.clone()));
        }
    }
}

impl View for Look<'_> {
    fn value(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<ValueRef<'_>>> {
        self.read(keyspace, key, || self.state.look_up(keyspace, key, self.at, self.on_miss))
    }

    fn value_in<'a>(&'a self, keyspace: Keyspace, key: &[u8], scratch: &'a Scratch) -> Result<Option<ValueRef<'a>>> {
        self.read(keyspace, key, || self.state.look_up(keyspace, key, self.at, scratch.policy(self.on_miss)))
    }

    fn shard_of(&self, _: &[u8]) -> ShardId {
        self.shard
    }

    fn now_ms(&self) -> u64 {
        self.now().unix_ms
    }
}
