//! The pending run of a bulk load in a manifest (docs/internals/bulk-load.md).
//!
//! A load lists its run in every manifest before it commits. The run comes first, and its only
//! version is above the manifest's last commit, which is true of no other run. The load commits
//! when the superblock's `history_after` reaches that version.

use corering_base::canary::{Canary, planted};
use corering_base::ids::CommitTs;

use super::manifest::Manifest;

impl Manifest {
    /// Keeps or drops the pending run of a bulk load, given the superblock's `history_after`.
    /// Returns whether there was one.
    pub fn resolve_pending_load(&mut self, history_after: CommitTs) -> bool {
        let Some(version) = self.pending_load() else { return false };
        if version <= history_after || planted(Canary::KeepUncommittedLoad) {
            self.max_ts = version;
        } else {
            self.runs.remove(0);
        }
        true
    }

    fn pending_load(&self) -> Option<CommitTs> {
        let run = self.runs.first()?;
        let version = run.first()?.max_ts;
        let has_one_version = run.iter().all(|table| (table.min_ts, table.max_ts) == (version, version));
        (has_one_version && version > self.max_ts).then_some(version)
    }
}
