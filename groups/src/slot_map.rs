//! The names of groups, and the map from slots to them.

use std::fmt;
use std::path::{Path, PathBuf};

use corering_engine::backup::ROOT_GROUP_DIR;
use corering_engine::layout::GROUPS_DIR;
use corering_engine::slots::{SLOTS, SlotRange, slot_of};

/// A data group is named by its first slot, which no split changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct GroupId(pub u16);

impl GroupId {
    pub const ROOT: GroupId = GroupId(u16::MAX);

    pub fn of(slots: SlotRange) -> GroupId {
        if slots.is_empty() { GroupId::ROOT } else { GroupId(slots.start()) }
    }

    pub fn is_root(self) -> bool {
        self == GroupId::ROOT
    }

    /// The number that identifies a data group in its frames and files, given that of the root group.
    pub fn raft_cluster(self, root: u64) -> u64 {
        root.wrapping_add(u64::from(self.0) + 1)
    }

    pub(crate) fn dir_name(self) -> String {
        if self.is_root() { ROOT_GROUP_DIR.to_owned() } else { format!("{:05}", self.0) }
    }

    pub fn from_dir_name(name: &str) -> Option<GroupId> {
        name.parse().ok().map(GroupId).filter(|group| group.0 < SLOTS && group.dir_name() == name)
    }

    /// A data group's directory, relative to that of its node.
    pub fn dir(self) -> PathBuf {
        Path::new(GROUPS_DIR).join(self.dir_name())
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_root() { f.write_str("root") } else { self.0.fmt(f) }
    }
}

/// Where to ask for a slot. It may be outdated: a group refuses the slots that it has given away.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SlotMap {
    /// Sorted and disjoint. There is a gap for a group that this node has not heard of.
    ranges: Vec<SlotRange>,
}

impl SlotMap {
    /// `ranges` are sorted by their first slot. One that overlaps the next is from before a split.
    pub(crate) fn new(mut ranges: Vec<SlotRange>) -> SlotMap {
        for at in 1..ranges.len() {
            let before = ranges[at - 1];
            ranges[at - 1] = SlotRange::new(before.start(), before.end().min(ranges[at].start())).unwrap_or(before);
        }
        SlotMap { ranges }
    }

    pub fn ranges(&self) -> &[SlotRange] {
        &self.ranges
    }

    pub fn is_complete(&self) -> bool {
        SlotRange::cover_all(self.ranges.iter().copied())
    }

    /// The slots of the groups that this node has not heard of.
    pub fn gaps(&self) -> impl Iterator<Item = SlotRange> {
        let ends = [0].into_iter().chain(self.ranges.iter().map(|range| range.end()));
        let starts = self.ranges.iter().map(|range| range.start()).chain([SLOTS]);
        ends.zip(starts).filter(|(end, start)| end < start).filter_map(|(end, start)| SlotRange::new(end, start))
    }

    pub fn range_of(&self, slot: u16) -> Option<SlotRange> {
        let at = self.ranges.partition_point(|range| range.end() <= slot);
        self.ranges.get(at).copied().filter(|range| range.contains(slot))
    }

    pub fn group_of(&self, key: &[u8]) -> Option<GroupId> {
        self.range_of(slot_of(key)).map(GroupId::of)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_overrides_an_old_report_of_its_parent_and_an_unknown_one_is_a_gap() {
        let [lower, upper] = SlotRange::ALL.halves().unwrap();
        let map = SlotMap::new(vec![SlotRange::ALL, upper]);
        assert_eq!([0, 8191, 8192, 16_383].map(|slot| map.range_of(slot)), [lower, lower, upper, upper].map(Some));
        assert!(map.is_complete() && !SlotMap::new(vec![lower]).is_complete());
        assert_eq!((SlotMap::new(vec![lower]).range_of(8192), SlotMap::new(vec![upper]).range_of(0)), (None, None));
    }
}
