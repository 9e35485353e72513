//! Key counting. A shard maintains key counts during writes once a caller has asked for them
//! (`engine/lsm/src/key_counter.rs`).
//!
//! Guards: counting costs nothing until it is requested. The count starts between two commits, and
//! includes the existing keys as of that moment.

use std::sync::Arc;

use corering_base::ids::{CommitTs, Keyspace};
use corering_base::now::Now;
use corering_format::record::OpRef;
use corering_lsm::read_state::ReadState;
use corering_lsm::{KeyCount, KeyCounter, NewVersion};

use super::core::ShardCore;

impl ShardCore {
    /// Starts counting writes to the first `keyspaces` keyspaces. Returns the shard's state before
    /// that point.
    pub fn start_key_count(&mut self, keyspaces: u16, now: Now, since: CommitTs) -> Arc<ReadState> {
        self.ensure_ordered(false);
        self.tally = Some(Box::new(KeyCounter::new(keyspaces, now, since)));
        self.read_state()
    }

    /// Whether the shard is serving and no count of its existing keys is in progress.
    pub fn can_start_key_count(&self) -> bool {
        self.refusal().is_none() && self.tally.as_ref().is_none_or(|tally| tally.is_complete())
    }

    /// Adds the count of the existing keys.
    pub fn complete_key_count(&mut self, before: KeyCounter) {
        if let Some(tally) = &mut self.tally
            && tally.complete(before)
        {
            tally.note_damage(&self.tables);
        }
    }

    /// Abandons the count if the existing keys have not been counted yet.
    pub fn abandon_key_count(&mut self) {
        self.tally.take_if(|tally| !tally.is_complete());
    }

    /// Returns the current number of keys in each counted keyspace, or `None` if it is unknown.
    pub fn key_counts(&mut self, now: &Now) -> Option<Vec<KeyCount>> {
        if self.tally.as_mut().is_some_and(|tally| !tally.advance(now) || tally.may_count_lost_keys(&self.tables)) {
            self.tally = None;
        }
        self.expired_keys += self.tally.as_mut().map_or(0, |tally| tally.take_expired());
        let tally = self.tally.as_ref().filter(|_| self.refusal().is_none())?;
        (0..tally.keyspaces()).map(|keyspace| tally.count(Keyspace(keyspace), now)).collect()
    }

    /// Inserts into the memtable and updates the key counts.
    #[inline(never)]
    pub(super) fn insert_counted<'a>(&mut self, commit: CommitTs, ops: impl Iterator<Item = OpRef<'a>> + Clone) {
        let versions = ops.map(|op| (op.keyspace, op.key, NewVersion { ts: commit, op: op.change }));
        let (state, _) = self.view.latest();
        debug_assert!(Arc::ptr_eq(&state.active, self.memory.table()), "the active memtable is published");
        let tally = self.tally.as_mut().expect("the caller checked that keys are counted");
        if !tally.insert_all(&state, &mut self.memory, versions, || self.clock.now()) {
            self.expired_keys += tally.take_expired();
            self.tally = None;
        }
    }
}
