//! Feature levels, and frames of another release or algorithm. The test plays the learner of a sole
//! voter whose directory release 0.1.0 wrote.

use std::path::Path;

use corering_engine::layout::MEMBER_FILE;
use corering_engine::raft::format::member::MemberRecord;
use corering_engine::raft::format::peer::{ClockReadings, Frame};
use corering_engine::raft::protocol::{
    Entry, HardState, Membership, Message, Payload, UPGRADE_IN_PROGRESS, WriteRequest,
};
use corering_engine::raft::store::RaftStore;
use corering_engine::raft::{
    Algorithm, Bootstrap, FeatureLevel, LogId, LogIndex, Member, Members, RaftGroup, RaftNode, Term,
};
use corering_engine::runtime::peers::{NodeId, ReceivedFrame};
use corering_format::mirror_file::MirrorFile;
use corering_simulator::{CrashKind, Link, World};

use crate::consensus::{CLUSTER, MS, REPLICAS, id, members, options};

const OLD: FeatureLevel = FeatureLevel::RELEASE_0_1;
const NEW: FeatureLevel = FeatureLevel::CURRENT;

fn with_learners(count: usize) -> Members {
    members().into_iter().take(1 + count).map(|member| Member { is_voter: member.id == id(0), ..member }).collect()
}

/// Creates the directory. `edit` changes its record.
fn old_directory(edit: impl FnOnce(&mut MemberRecord)) -> World {
    let world = World::with(0, Link::RELIABLE);
    let [at, ..] = [(); REPLICAS].map(|()| world.add_machine());
    let fs = world.machine(at).host().fs();
    Bootstrap { cluster: CLUSTER, id: id(0), members: with_learners(1), last_included: LogId::default() }
        .create(&fs)
        .unwrap();
    let mut record = MemberRecord { build_level: OLD, group_level: OLD, ..RaftStore::peek_record(&fs).unwrap() };
    edit(&mut record);
    MirrorFile::load(&fs, Path::new(MEMBER_FILE)).unwrap().0.save(&record.encode()).unwrap();
    world
}

fn open(world: &World) -> Result<RaftNode, String> {
    let sim = world.machine(NodeId(0));
    RaftNode::open(&sim.host(), world.peers(NodeId(0)), &sim.executor("consensus"), options())
        .map_err(|error| error.to_string())
}

fn frame(algorithm: Algorithm, build_level: FeatureLevel) -> ReceivedFrame {
    let (message, clocks) = (Message::StaleTerm { term: Term(0) }, ClockReadings::default());
    let frame = Frame {
        algorithm,
        build_level,
        group_level: OLD,
        cluster: CLUSTER,
        from: id(1),
        to: id(0),
        message,
        clocks,
        write_ns: 0,
        watermark: 0,
    };
    ReceivedFrame { from: NodeId(1), frame: frame.encode().into() }
}

#[test]
fn members_change_once_all_were_upgraded_even_if_one_is_lost_later() {
    let world = old_directory(|_| ());
    let node = open(&world).unwrap();
    for level in [OLD, NEW] {
        world.run_for(2_000 * MS).unwrap();
        assert_eq!(node.change_members(&node.status(), with_learners(2)).unwrap_err().to_string(), UPGRADE_IN_PROGRESS);
        node.on_frame(&frame(Algorithm::Raft, level)).unwrap();
    }
    world.run_for(2_000 * MS).unwrap();
    world.crash(NodeId(0), CrashKind::Machine);
    let node = open(&world).unwrap();
    world.run_for(2_000 * MS).unwrap();
    node.change_members(&node.status(), with_learners(2)).unwrap();
    assert!(node.on_frame(&frame(Algorithm::Raft, OLD)).unwrap_err().contains("older release"));
    assert_eq!(
        node.on_frame(&frame(Algorithm::Paxos, NEW)).unwrap_err(),
        "the sender uses paxos, and this node uses raft"
    );
    world.power_off();
}

#[test]
fn a_replica_is_not_upgraded_in_the_middle_of_a_change_and_not_downgraded() {
    let world = old_directory(|record| record.group_level = FeatureLevel(NEW.0 + 1));
    assert!(open(&world).is_err_and(|error| error.contains("newer release")));
    world.power_off();
    for (build_level, opens) in [(OLD, false), (NEW, true)] {
        let world = old_directory(|record| record.build_level = build_level);
        let sim = world.machine(NodeId(0));
        let (fs, executor) = (sim.host().fs(), sim.executor("old release"));
        let joint = Membership::new(with_learners(1)).transition_to(members()[..2].to_vec());
        let request = WriteRequest {
            hard_state: Some(HardState { term: Term(1), vote: None }),
            prev: LogId::default(),
            entries: vec![Entry { term: Term(1), payload: Payload::Membership(joint) }],
            commit_index: LogIndex::ZERO,
        };
        drop(sim.spawn("old release", async move {
            let mut store = RaftStore::open(&fs, options().segment_bytes).unwrap().store;
            store.write(&executor, &request).await.unwrap();
            store.close().await;
        }));
        world.run_for(2_000 * MS).unwrap();
        let refusal = open(&world).err().map(|error| error.contains("middle of a membership change"));
        assert_eq!(refusal, (!opens).then_some(true));
        world.power_off();
    }
}
