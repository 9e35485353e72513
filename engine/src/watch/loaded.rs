//! The changes of a bulk load, which reach watches from its tables instead of the change feeds.

use std::sync::Arc;

use corering_base::ids::CommitTs;
use corering_format::record::OpRef;
use corering_lsm::source::Source;
use corering_lsm::table_set::Run;

use super::Change;
use super::feed::change_from_op;
use super::queue::WatchQueue;

/// Maximum bytes of one load that are read for all watches together.
const READ_BYTES_MAX: u64 = 16 << 20;

/// A committed bulk load that the hub has not delivered yet.
pub struct LoadedRuns {
    pub at: CommitTs,
    /// One run per shard.
    runs: Vec<Run>,
    bytes_left: u64,
}

impl LoadedRuns {
    pub fn new(at: CommitTs, runs: Vec<Run>) -> LoadedRuns {
        LoadedRuns { at, runs, bytes_left: READ_BYTES_MAX }
    }

    /// Returns the loaded keys of a watch in key order. Returns `None` if they are too large for
    /// it, or cannot be read.
    pub(super) fn changes_of(&mut self, queue: &WatchQueue) -> Option<Vec<Arc<Change>>> {
        let (mut changes, mut watch_bytes_left) = (Vec::new(), queue.limit_bytes());
        for run in self.runs.iter().filter(|run| !run.tables().is_empty()) {
            let mut cursor = Source::Run(run.clone()).cursor().ok()?;
            cursor.seek(queue.keyspace, &queue.keys.lower).ok()?;
            while let Some(entry) = cursor.entry()
                && entry.keyspace == queue.keyspace
                && queue.keys.matches(entry.key)
            {
                let op = OpRef { keyspace: entry.keyspace, key: entry.key, change: entry.op };
                let bytes = (size_of::<Change>() + op.byte_len()) as u64;
                watch_bytes_left = watch_bytes_left.checked_sub(bytes)?;
                self.bytes_left = self.bytes_left.checked_sub(bytes)?;
                changes.push(Arc::new(change_from_op(op)));
                cursor.next_key().ok()?;
            }
        }
        changes.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        Some(changes)
    }
}
