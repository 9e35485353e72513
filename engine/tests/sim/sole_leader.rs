//! Decisions that a Raft leader makes alone, without elections or faults: which membership changes
//! it accepts, and when it drops log segments.

use corering_engine::raft::{Bootstrap, LogId, Member, RaftError, RaftGroup, RaftNode, RaftOptions};
use corering_simulator::{Link, World};

use crate::consensus::{CLUSTER, MS, REPLICAS, id, members, options};

/// A replica that leads a single-member group. The other nodes never reply.
fn sole_leader(options: RaftOptions) -> (World, RaftNode) {
    let world = World::with(0, Link::RELIABLE);
    let [at, ..] = [(); REPLICAS].map(|()| world.add_machine());
    let sim = world.machine(at);
    let bootstrap =
        Bootstrap { cluster: CLUSTER, id: id(0), members: members()[..1].to_vec(), last_included: LogId::default() };
    bootstrap.create(&sim.host().fs()).unwrap();
    let node = RaftNode::open(&sim.host(), world.peers(at), &sim.executor("consensus"), options).unwrap();
    world.run_for(2_000 * MS).unwrap();
    (world, node)
}

/// Two replicas that join concurrently must not displace each other.
#[test]
fn a_membership_change_based_on_a_stale_status_is_rejected() {
    let ((world, node), all) = (sole_leader(options()), members());
    let first_and = |other: usize| vec![all[0].clone(), Member { is_voter: false, ..all[other].clone() }];
    let seen = node.status();
    node.change_members(&seen, first_and(1)).unwrap();
    world.run_for(500 * MS).unwrap();
    assert!(matches!(node.change_members(&seen, first_and(2)), Err(RaftError::InvalidMembership { .. })));
    assert_eq!(node.status().members, first_and(1));
    node.change_members(&node.status(), first_and(2)).unwrap();
    world.power_off();
}

/// A replica whose snapshot transfer finished just in time must not lose the entries that it needs
/// a moment later.
#[test]
fn a_log_at_its_size_limit_drops_one_segment_at_a_time() {
    // An entry takes one block, so a segment holds 15 entries and the files 240. Memory is
    // compacted about 60 entries at a time.
    let (world, node) =
        sole_leader(RaftOptions { retained_memory_bytes: 64 << 10, retained_disk_bytes: 1 << 20, ..options() });
    let (_hold, term) = (node.pin_log(), node.status().term);
    let mut oldest = node.retained_after();
    for _ in 0..500 {
        let last = node.propose(term, [7; 1_000].into()).unwrap().index;
        world.run_for(50 * MS).unwrap();
        node.compact_log(last);
        let before = std::mem::replace(&mut oldest, node.retained_after());
        assert!(oldest.0 - before.0 <= 16, "from {before} to {oldest}");
        assert!((last.0.min(200)..=260).contains(&(last.0 - oldest.0)), "{oldest} to {last}");
    }
    world.power_off();
}
