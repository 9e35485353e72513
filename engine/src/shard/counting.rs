//! A shard's keys are counted while it writes, once somebody has asked how many there are (`table/tally.rs`).
//!
//! Guards: whoever never asks pays nothing. The tally begins between two commits, and has the keys from before as of that moment.

use std::sync::Arc;

use corering_base::ids::{CommitTs, Keyspace};
use corering_base::now::Now;
use corering_format::record::OpRef;
use corering_lsm::read_state::ReadState;
use corering_lsm::{KeyCount, NewVersion, Tally};

use super::core::ShardCore;

impl ShardCore {
    /// Count what is written from now on, in the first keyspaces. Gives what the shard had before.
    pub fn begin_tally(&mut self, keyspaces: u16, now: Now, since: CommitTs) -> Arc<ReadState> {
        self.put_in_order(false);
        self.tally = Some(Box::new(Tally::new(keyspaces, now, since)));
        self.read_state()
    }

    /// The shard serves, and nobody counts its keys from before.
    pub fn may_begin_tally(&self) -> bool {
        self.refusal().is_none() && self.tally.as_ref().is_none_or(|tally| tally.is_whole())
    }

    /// The keys from before were counted.
    pub fn complete_tally(&mut self, before: Tally) {
        if let Some(tally) = &mut self.tally {
            tally.complete(before);
        }
    }

    /// Nobody will count the keys from before.
    pub fn give_up_tally(&mut self) {
        self.tally.take_if(|tally| !tally.is_whole());
    }

    /// How many keys there are now in each keyspace that is counted; `None` if that is not known.
    pub fn key_counts(&mut self, now: &Now) -> Option<Vec<KeyCount>> {
        if self.tally.as_mut().is_some_and(|tally| !tally.advance(now)) {
            self.tally = None;
        }
        self.expired_keys += self.tally.as_mut().map_or(0, |tally| tally.take_expired());
        let tally = self.tally.as_ref().filter(|_| self.refusal().is_none())?;
        (0..tally.keyspaces()).map(|keyspace| tally.count(Keyspace(keyspace), now)).collect()
    }

    /// Into memory, and into the tally.
    #[inline(never)]
    pub(super) fn insert_counted<'a>(&mut self, commit: CommitTs, ops: impl Iterator<Item = OpRef<'a>> + Clone) {
        let versions = ops.map(|op| (op.keyspace, op.key, NewVersion { ts: commit, op: op.change }));
        let (state, _) = self.view.latest();
        debug_assert!(Arc::ptr_eq(&state.active, self.memory.table()), "what is written to is published");
        let tally = self.tally.as_mut().expect("the caller saw one");
        if !tally.insert_all(&state, &mut self.memory, versions, || self.clock.now()) {
            self.expired_keys += tally.take_expired();
            self.tally = None;
        }
    }
}
