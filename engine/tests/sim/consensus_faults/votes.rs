//! A voter crashes right after its vote has elected a leader, and is then asked by another candidate.

use std::time::Duration;

use corering_engine::raft::Algorithm;
use corering_engine::runtime::peers::NodeId;
use corering_simulator::CrashKind;

use super::{await_commit_after, committed_term, run_until, setup, with_group_of};
use crate::consensus::{MS, crash};
use crate::support::for_each_seed;

pub const SEEDS: u64 = 4;

pub fn run(algorithm: Algorithm, seed: u64) -> Result<(), String> {
    with_group_of(algorithm, seed, |group, _| {
        let former = group.leader().expect("an entry was just committed");
        let (others, term) = (group.others(former), committed_term(group));
        // A vote that does not wait for the disk is then still in memory at the crash.
        others.iter().for_each(|node| setup(group, *node).disk_delay.set(10 * MS));
        group.world.isolate(former);
        let winner = || {
            let oracle = group.oracle.borrow();
            oracle.elected.last_key_value().filter(|(won, _)| **won > term).map(|(_, at)| NodeId(*at as u16))
        };
        run_until(group, 10_000 * MS, "nobody is elected", || winner().is_some())?;
        let winner = winner().expect("an election was just observed");
        group.world.heal();
        group.world.isolate(winner);
        for node in others {
            setup(group, node).disk_delay.set(Duration::ZERO);
            if node != winner {
                crash(group, node.0.into(), CrashKind::Machine);
            }
        }
        await_commit_after(group, term, 10_000 * MS).map(drop)
    })
}

#[test]
fn a_vote_survives_a_crash() {
    for algorithm in Algorithm::ALL {
        for_each_seed(0..SEEDS, |seed| run(algorithm, seed));
    }
}
