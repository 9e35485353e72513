//! Replicas with different values of `failover`, as in a rolling restart. No read under a lease may
//! be stale.

use std::rc::Rc;
use std::time::Duration;

use corering_engine::raft::RaftGroup;
use corering_engine::runtime::peers::NodeId;
use corering_simulator::{CrashKind, Rng};

use super::{await_commit_after, committed_term, run_until, run_without_election, setup, with_group};
use crate::consensus::{MS, TestCluster, crash, id, run_for};
use crate::support::for_each_seed;

pub const SEEDS: u64 = 4;

fn restart(group: &Rc<TestCluster>, node: NodeId, failover: Duration) {
    setup(group, node).failover.set(Some(failover));
    crash(group, usize::from(node.0), CrashKind::Process);
}

/// Restarts a follower with a long election timeout and makes it the leader.
fn elect_long_timeout_leader(group: &Rc<TestCluster>, rng: &mut Rng) -> Result<NodeId, String> {
    let [target, _] = group.others(group.leader().ok_or("there is no leader")?);
    restart(group, target, MS * rng.between(4_000, 12_000) as u32);
    run_until(group, 10_000 * MS, "leadership is not transferred", || {
        let node = group.leader().and_then(|leader| setup(group, leader).node.borrow().upgrade());
        if let Some(node) = node.filter(|_| group.leader() != Some(target)) {
            // Rejected until the restarted replica has replied.
            let _ = node.transfer_leadership(node.status().term, Some(id(usize::from(target.0))));
        }
        group.leader() == Some(target)
    })?;
    Ok(target)
}

/// Isolates the leader. Its readers continue while the others elect a new leader and commit.
fn depose(group: &Rc<TestCluster>, leader: NodeId) -> Result<(), String> {
    group.world.isolate(leader);
    let term = setup(group, leader).node.borrow().upgrade().expect("the node is running").status().term;
    await_commit_after(group, term, 15_000 * MS)?;
    run_for(group, 200 * MS)
}

fn idle_then_isolate(group: &Rc<TestCluster>, rng: &mut Rng) -> Result<(), String> {
    let leader = elect_long_timeout_leader(group, rng)?;
    // Only heartbeats keep the followers from campaigning.
    group.is_idle.set(true);
    run_without_election(group, 3_000 * MS)?;
    group.is_idle.set(false);
    let node = setup(group, leader).node.borrow().upgrade().expect("the node is running");
    run_until(group, 1_000 * MS, "the leader has no lease", || node.has_lease(node.status().term))?;
    drop(node);
    depose(group, leader)
}

pub fn run_with_long_timeout_leader(seed: u64) -> Result<(), String> {
    with_group(seed, idle_then_isolate)
}

pub fn run_with_released_followers(seed: u64) -> Result<(), String> {
    with_group(seed, |group, rng| {
        group.setups.iter().for_each(|setup| setup.is_old_release.set(true));
        idle_then_isolate(group, rng)
    })
}

/// The followers support a long lease, and restart with a short timeout before it ends.
pub fn run_with_shortened_timeout(seed: u64) -> Result<(), String> {
    with_group(seed, |group, rng| {
        let leader = elect_long_timeout_leader(group, rng)?;
        let followers = group.others(leader);
        followers.into_iter().for_each(|node| restart(group, node, 4_000 * MS));
        run_for(group, 1_000 * MS)?;
        group.world.isolate(leader);
        // The promise must outlast a second restart, too.
        for _ in 0..2 {
            followers.into_iter().for_each(|node| restart(group, node, 200 * MS));
            run_for(group, 50 * MS)?;
        }
        depose(group, leader)?;
        // Once the promise has expired and the log was idle, it no longer delays a restart.
        group.is_idle.set(true);
        run_for(group, 1_000 * MS)?;
        group.is_idle.set(false);
        let term = committed_term(group);
        followers.into_iter().for_each(|node| restart(group, node, 200 * MS));
        await_commit_after(group, term, 1_900 * MS).map(drop)
    })
}

#[test]
fn a_leader_with_a_longer_timeout_stays_and_serves_no_stale_read() {
    for_each_seed(0..SEEDS, run_with_long_timeout_leader);
}

#[test]
fn followers_that_do_not_report_their_timeout_cause_no_stale_read() {
    for_each_seed(0..SEEDS, run_with_released_followers);
}

#[test]
fn a_restart_with_a_shorter_timeout_waits_for_the_lease_that_it_supported() {
    for_each_seed(0..SEEDS, run_with_shortened_timeout);
}
