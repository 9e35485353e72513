//! The log entries of a split.
//!
//! ```text
//!  flush:  | SPLIT_HEADER: 8 | 0 |
//!  split:  | SPLIT_HEADER: 8 | 1 | kept: 2 + 2 | given: 2 + 2 | cluster: 8 | count: 4 | voter ...
//!  voter:  | node: 2 | replica of the parent: 8 | replica of the child: 8 |
//! ```
//!
//! Numbers are little-endian. There is no checksum, because the log has its own.

use std::sync::Arc;

use corering_base::slots::SlotRange;
use corering_format::proposal::SPLIT_HEADER;
use corering_raft::ReplicaId;
use corering_runtime::peers::NodeId;

use crate::wire::Wire;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SplitEntry {
    /// A split is coming: followers flush their memtables now, so that its pause is short.
    Flush,
    Split(Split),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Split {
    /// The slots that stay with the parent, and those of the child.
    pub kept: SlotRange,
    pub given: SlotRange,
    /// The number that identifies the child in its frames and files.
    pub cluster: u64,
    pub voters: Vec<ChildVoter>,
}

/// A replica of the parent that creates a replica of the child.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChildVoter {
    pub node: NodeId,
    pub parent: ReplicaId,
    pub child: ReplicaId,
}

crate::wire_structs! {
    Split { kept, given, cluster, voters }
    ChildVoter { node, parent, child }
}

crate::wire_enums! {
    SplitEntry { 0 => Flush, 1 => Split(split) }
}

impl SplitEntry {
    pub fn to_entry(&self) -> Arc<[u8]> {
        [&SPLIT_HEADER[..], &self.to_wire()].concat().into()
    }

    /// Returns `None` if the entry is malformed or of another kind.
    pub fn from_entry(entry: &[u8]) -> Option<SplitEntry> {
        SplitEntry::from_wire(entry.strip_prefix(&SPLIT_HEADER)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let [kept, given] = SlotRange::ALL.halves().unwrap();
        let voters = vec![ChildVoter { node: NodeId(2), parent: ReplicaId(3), child: ReplicaId(4) }];
        let entry = SplitEntry::Split(Split { kept, given, cluster: 9, voters });
        let mut bytes = vec![0x80, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0x20, 0, 0x20, 0, 0x40, 9, 0, 0, 0, 0, 0, 0, 0];
        bytes.extend([1, 0, 0, 0, 2, 0, 3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(*entry.to_entry(), *bytes);
        assert_eq!(SplitEntry::from_entry(&bytes), Some(entry));
        assert!((0..bytes.len()).all(|len| SplitEntry::from_entry(&bytes[..len]).is_none()));
        assert_eq!(*SplitEntry::Flush.to_entry(), [0x80, 0, 0, 0, 0, 0, 0, 0, 0]);
    }
}
