//! Compares versions of the catalog across recoveries of the root group. No I/O.
//!
//! `cluster alone` skips log indexes, by a number that depends on the node. The version follows, so its upper
//! bits identify the recoveries that it comes from. Versions from different ones say nothing about each other.

use corering_engine::replication::{INDEX_GAP, NODE_INDEX_GAP};

/// The lowest version of a leader whose log has reached this index.
pub(super) fn floor(commit_index: u64) -> u64 {
    commit_index / NODE_INDEX_GAP * NODE_INDEX_GAP
}

pub(super) fn are_comparable(one: u64, other: u64) -> bool {
    one.max(other) < INDEX_GAP || floor(one) == floor(other)
}

/// Whether `one` is the higher of comparable versions, or comes from more recoveries.
pub(super) fn is_later(one: u64, other: u64) -> bool {
    if are_comparable(one, other) { one > other } else { one / INDEX_GAP > other / INDEX_GAP }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_versions_of_the_same_recoveries_are_comparable() {
        let [on_first, on_second] = [INDEX_GAP, INDEX_GAP + NODE_INDEX_GAP];
        for (one, other, comparable, later) in [
            (9, 8, true, true),
            // A long log raises the version, too.
            (NODE_INDEX_GAP, 8, true, true),
            (on_first + 1, on_first, true, true),
            (on_first, 9, false, true),
            (on_second, on_first + 9, false, false),
            (on_first + INDEX_GAP, on_second, false, true),
        ] {
            assert_eq!((are_comparable(one, other), is_later(one, other)), (comparable, later), "{one}, {other}");
            assert!(!is_later(other, one));
        }
    }
}
