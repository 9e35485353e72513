//! Byte layouts of the Raft log, of a replica's persistent state, and of the messages between
//! peers.

pub mod entry;
pub mod entry_log;
pub mod member;
pub mod peer;

use crate::Algorithm;

/// The version of frames and of `member`. Paxos has its own, so that release 2d3b80d rejects it.
fn version_of(algorithm: Algorithm) -> u8 {
    match algorithm {
        Algorithm::Raft => 1,
        Algorithm::Paxos => 2,
    }
}

fn algorithm_of(version: u16) -> Option<Algorithm> {
    Algorithm::ALL.into_iter().find(|algorithm| u16::from(version_of(*algorithm)) == version)
}
