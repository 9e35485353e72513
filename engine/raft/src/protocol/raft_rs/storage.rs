//! The log as raft-rs sees it: the term, index and type of each entry, without its payload.
//!
//! Guards: raft-rs gets no bytes from the network or the disk, so its protobuf decoder sees none.

use raft::{GetEntriesContext, RaftState, Storage, StorageError, eraftpb as pb};

use super::membership::conf_state;
use crate::LogIndex;
use crate::protocol::state::ReplicaState;
use crate::protocol::{Entry, Payload};

pub(super) fn entry_type(payload: &Payload) -> pb::EntryType {
    match payload {
        Payload::Noop | Payload::Data(_) => pb::EntryType::EntryNormal,
        Payload::Membership(_) => pb::EntryType::EntryConfChangeV2,
    }
}

pub(super) fn header(index: u64, entry: &Entry) -> pb::Entry {
    pb::Entry { index, term: entry.term.0, entry_type: entry_type(&entry.payload), ..pb::Entry::default() }
}

impl Storage for ReplicaState {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let hard_state = pb::HardState {
            term: self.hard_state.term.0,
            vote: self.hard_state.vote.map_or(raft::INVALID_ID, |vote| vote.0),
            commit: self.commit_index.0,
            ..pb::HardState::default()
        };
        Ok(RaftState::new(hard_state, conf_state(&self.config_at(self.commit_index).1)))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<pb::Entry>> {
        let size_max = max_size.into().unwrap_or(u64::MAX);
        (low..high)
            .take_while(|index| *index == low || self.log.size_between(LogIndex(low - 1), LogIndex(*index)) <= size_max)
            .map(|index| Ok(header(index, self.log.entry(LogIndex(index)).ok_or(StorageError::Compacted)?)))
            .collect()
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let missing = if index > self.log.last_index().0 { StorageError::Unavailable } else { StorageError::Compacted };
        Ok(self.log.term_at(LogIndex(index)).ok_or(missing)?.0)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log.compacted().index.next().0)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.last_index().0)
    }

    /// `flow.rs` serves the followers that need compacted entries.
    fn snapshot(&self, _request_index: u64, _to: u64) -> raft::Result<pb::Snapshot> {
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}
