//! The encoding of wall clock set-backs in the superblock and in Raft proposals: pairs of a commit
//! and a time in milliseconds ([`SetBack`]), newest first.

use std::ops::Range;

use corering_base::ids::CommitTs;
use corering_base::now::{SET_BACKS_MAX, SetBack, SetBacks};

use super::le::fixed_u64;

const UP_TO: Range<usize> = 0..8;
const LATEST_MS: Range<usize> = UP_TO.end..UP_TO.end + 8;
pub const PAIR_LEN: usize = LATEST_MS.end;

pub fn encode(backs: &SetBacks) -> impl Iterator<Item = u8> + '_ {
    backs.iter().flat_map(|back| [back.up_to.0, back.latest_ms]).flat_map(u64::to_le_bytes)
}

/// `None` if a pair is incomplete or there are too many.
pub fn decode(bytes: &[u8]) -> Option<SetBacks> {
    let pair = |pair: &[u8; PAIR_LEN]| SetBack {
        up_to: CommitTs(fixed_u64(pair, UP_TO)),
        latest_ms: fixed_u64(pair, LATEST_MS),
    };
    let is_valid = bytes.len().is_multiple_of(PAIR_LEN) && bytes.len() <= SET_BACKS_MAX * PAIR_LEN;
    is_valid.then(|| bytes.as_chunks().0.iter().map(pair).collect())
}
