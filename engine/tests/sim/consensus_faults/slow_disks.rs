//! Disks on which persisting a vote takes longer than the election timeout.

use std::time::Duration;

use corering_simulator::CrashKind;

use super::{await_commit_after, committed_term, run_until, run_without_election, setup, with_group};
use crate::consensus::{MS, crash};
use crate::support::for_each_seed;

pub const SEEDS: u64 = 12;

/// All disks become slow at once. The leader stays and commits; when it is lost, another is
/// elected.
pub fn run(seed: u64) -> Result<(), String> {
    with_group(seed, |group, rng| {
        let delay = MS * rng.between(200, 600) as u32;
        group.setups.iter().for_each(|setup| setup.disk_delay.set(delay * rng.between(90, 110) as u32 / 100));
        let acknowledged = || group.oracle.borrow().acknowledged.len();
        let before = acknowledged();
        run_without_election(group, 40 * delay)?;
        if acknowledged() < before + 10 {
            return Err(format!("{} entries are committed in the time of 40 writes", acknowledged() - before));
        }
        let (leader, term) = (group.leader().ok_or("there is no leader")?, committed_term(group));
        match seed % 3 {
            0 => group.world.isolate(leader),
            // One of the two remaining replicas times out long before the other has written its
            // vote.
            1 => {
                group.world.isolate(leader);
                setup(group, group.others(leader)[0]).disk_delay.set(Duration::ZERO);
            }
            // All three compete.
            _ => crash(group, usize::from(leader.0), CrashKind::Process),
        }
        await_commit_after(group, term, 80 * delay).map(drop)
    })
}

#[test]
fn with_all_disks_slow_the_leader_stays_and_is_replaced_when_lost() {
    for_each_seed(0..SEEDS, run);
}

#[test]
fn a_leader_transfers_leadership_to_the_only_fast_disk() {
    for_each_seed(0..4, |seed| {
        with_group(seed, |group, _| {
            let (leader, term) = (group.leader().ok_or("there is no leader")?, committed_term(group));
            let [slow, fast] = group.others(leader);
            [leader, slow].into_iter().for_each(|node| setup(group, node).disk_delay.set(300 * MS));
            await_commit_after(group, term, 20_000 * MS)?;
            run_until(group, 20_000 * MS, "the node with the fast disk does not become leader", || {
                group.leader() == Some(fast)
            })?;
            run_without_election(group, 5_000 * MS)
        })
    });
}

#[test]
fn a_leader_whose_disk_hangs_transfers_leadership_to_a_slow_one() {
    for_each_seed(0..4, |seed| {
        with_group(seed, |group, _| {
            group.setups.iter().for_each(|setup| setup.disk_delay.set(300 * MS));
            run_without_election(group, 3_000 * MS)?;
            let (leader, term) = (group.leader().ok_or("there is no leader")?, committed_term(group));
            setup(group, leader).disk_delay.set(Duration::from_secs(3_600));
            await_commit_after(group, term, 60_000 * MS).map(drop)
        })
    });
}
