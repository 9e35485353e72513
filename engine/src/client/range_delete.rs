//! Deleting a range of keys with one record on each shard.

use corering_base::ids::CommitTs;
use corering_base::pending::Pending;

use super::{Client, Keys, ScanRange, WriteOptions};
use crate::Guard;
use crate::shard::range_deletes::check_deletable;

impl Client {
    /// Deletes all keys of a range, atomically on all shards. The time does not depend on the number
    /// of keys; compaction frees their space later. Returns the commit number, or zero if the bounds
    /// allow no key.
    ///
    /// Like every write to several shards, it is durable when it is acknowledged.
    pub fn delete_range(&self, range: ScanRange, options: WriteOptions) -> Pending<CommitTs> {
        self.delete_range_guarded(range, Vec::new(), options)
    }

    /// Like [`Client::delete_range`], if all the guards' locks are still held.
    pub fn delete_range_guarded(
        &self,
        range: ScanRange,
        guards: Vec<Guard>,
        options: WriteOptions,
    ) -> Pending<CommitTs> {
        if let Err(error) = check_deletable(range.keyspace).and_then(|()| self.check_keyspace(range.keyspace)) {
            return Pending::ready(Err(error));
        }
        self.run_over_commit(Keys::All, guards, options, move |tx| tx.delete_range(range.clone()), |(), commit| commit)
    }
}
