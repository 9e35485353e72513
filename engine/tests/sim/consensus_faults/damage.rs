//! Two replicas commit entries that the third lacks. One of the two then loses part of its log
//! while the other is unreachable.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use corering_engine::Error;
use corering_engine::format::mirror_file::MirrorFile;
use corering_engine::layout::{ENTRIES_DIR, MEMBER_FILE, parse_segment_name};
use corering_engine::raft::format::entry_log::{LogBatch, LogSegmentHeader};
use corering_engine::raft::format::member::MemberRecord;
use corering_engine::raft::store::RaftStore;
use corering_engine::raft::{Bootstrap, LogId, RaftGroup, RaftNode};
use corering_engine::runtime::BLOCK;
use corering_simulator::{CrashKind, Link, Rng, Sim, World};

use super::{await_commit_after, committed_term, run_until, setup, with_group};
use crate::consensus::{CLUSTER, MS, TestCluster, id, members, options, run_for, start_replica};
use crate::support::for_each_seed;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Damage {
    NewestHeader,
    NewestMissing,
    NewestTruncated,
    NewestZeroed,
    /// In a directory that release 2d3b80d wrote.
    NewestHeaderWithoutExtent,
    OldestHeader,
    OldestMissing,
    AllMissing,
    EarlierBatch,
    LastBatch,
    HardStateLost,
}

const ALL: [Damage; 11] = {
    use Damage::*;
    [
        NewestHeader,
        NewestMissing,
        NewestTruncated,
        NewestZeroed,
        NewestHeaderWithoutExtent,
        OldestHeader,
        OldestMissing,
        AllMissing,
        EarlierBatch,
        LastBatch,
        HardStateLost,
    ]
};
pub const SEEDS: u64 = 2 * ALL.len() as u64;

/// The segments of a log, oldest first, with the offsets of their batches.
fn segments(sim: &Sim) -> Vec<(PathBuf, Vec<u64>)> {
    let segment = |name: String| {
        let path = Path::new(ENTRIES_DIR).join(&name);
        let bytes = sim.disk(|disk| disk.read(&path)).unwrap();
        let header = LogSegmentHeader::decode(bytes.get(..BLOCK)?)?;
        let batches =
            (BLOCK..bytes.len()).step_by(BLOCK).filter(|at| LogBatch::decode(&bytes[*at..], header.segment).is_some());
        (Some(header.segment) == parse_segment_name(&name)).then(|| (path, batches.map(|at| at as u64).collect()))
    };
    sim.host().fs().list(Path::new(ENTRIES_DIR)).unwrap().into_iter().filter_map(segment).collect()
}

fn change_record(sim: &Sim, change: impl FnOnce(&mut MemberRecord)) {
    let fs = sim.host().fs();
    let mut record = RaftStore::peek_record(&fs).unwrap();
    change(&mut record);
    MirrorFile::load(&fs, Path::new(MEMBER_FILE)).unwrap().0.save(&record.encode()).unwrap();
}

/// The newest segment must have at least two batches.
fn inflict(sim: &Sim, damage: Damage, rng: &mut Rng) {
    let all = segments(sim);
    let ((oldest, _), (newest, batches)) = (&all[0], &all[all.len() - 1]);
    let (byte, bit) = (rng.below(64), rng.below(8) as u8);
    let flip = |path: &Path, at: u64| sim.disk(|disk| disk.flip_bit(path, at + byte, bit)).unwrap();
    let remove = |path: &Path| sim.host().fs().remove_file(path).unwrap();
    let bytes = sim.disk(|disk| disk.read(newest)).unwrap();
    let replace = |bytes: &[u8]| sim.disk(|disk| disk.write(newest, bytes)).unwrap();
    match damage {
        Damage::NewestHeader => flip(newest, 0),
        Damage::NewestMissing => remove(newest),
        Damage::NewestTruncated => replace(&bytes[..*rng.pick(batches) as usize]),
        Damage::NewestZeroed => replace(&vec![0; bytes.len()]),
        Damage::NewestHeaderWithoutExtent => {
            change_record(sim, |record| record.extent = None);
            flip(newest, 0);
        }
        Damage::OldestHeader => flip(oldest, 0),
        Damage::OldestMissing => remove(oldest),
        Damage::AllMissing => all.iter().for_each(|(path, _)| remove(path)),
        Damage::EarlierBatch => flip(newest, *rng.pick(&batches[..batches.len() - 1])),
        Damage::LastBatch => flip(newest, batches[batches.len() - 1]),
        Damage::HardStateLost => change_record(sim, |record| record.hard_state = Default::default()),
    }
}

fn lose_part_of_a_log(group: &Rc<TestCluster>, rng: &mut Rng, damage: Damage) -> Result<(), String> {
    run_for(group, MS * rng.between(50, 300) as u32)?;
    let leader = group.leader().ok_or("there is no leader")?;
    let [victim, lagging] = group.others(leader);
    let (world, sim) = (&group.world, group.world.machine(victim));
    world.isolate(lagging);
    run_for(group, MS * rng.between(50, 200) as u32)?;
    // Avoid a segment switch, during which the damage could hit a file that is not needed.
    let is_settled = || {
        let (all, extent) = (segments(&sim), RaftStore::peek_record(&sim.host().fs()).unwrap().extent.unwrap());
        let first = all[0].0.file_name().and_then(|name| parse_segment_name(name.to_str()?));
        first == Some(extent.first_segment) && (3..10).contains(&all[all.len() - 1].1.len())
    };
    run_until(group, 10_000 * MS, "the log does not settle", is_settled)?;
    if damage == Damage::LastBatch {
        // Otherwise the damage looks like a torn write.
        group.is_idle.set(true);
        run_for(group, 1_000 * MS)?;
        group.is_idle.set(false);
    }
    let term = committed_term(group);
    [leader, victim].into_iter().for_each(|node| world.crash(node, CrashKind::Machine));
    inflict(&sim, damage, rng);
    setup(group, victim).is_damaged.set(true);
    world.heal();
    world.isolate(leader);
    [leader, victim].into_iter().for_each(|node| start_replica(group, usize::from(node.0)));
    run_for(group, 3_000 * MS)?;
    if group.leader().is_some() || setup(group, victim).asks_for_snapshot.get() {
        return Err("the damaged replica took part in an election, or requested a snapshot without a leader".to_owned());
    }
    world.heal();
    await_commit_after(group, term, 10_000 * MS)?;
    run_until(group, 1_000 * MS, "no snapshot is requested", || setup(group, victim).asks_for_snapshot.get())
}

pub fn run(seed: u64) -> Result<(), String> {
    let damage = ALL[seed as usize % ALL.len()];
    with_group(seed, |group, rng| lose_part_of_a_log(group, rng, damage)).map_err(|why| format!("{damage:?}: {why}"))
}

#[test]
fn a_replica_with_a_damaged_log_does_not_vote_and_asks_the_next_leader_for_a_snapshot() {
    for_each_seed(0..SEEDS, run);
}

#[test]
fn the_only_voter_refuses_a_damaged_log_and_removes_nothing() {
    for damage in ALL {
        let world = World::with(0, Link::RELIABLE);
        let at = world.add_machine();
        let sim = world.machine(at);
        let bootstrap = Bootstrap {
            cluster: CLUSTER,
            id: id(0),
            members: members()[..1].to_vec(),
            last_included: LogId::default(),
        };
        bootstrap.create(&sim.host().fs()).unwrap();
        let open = || RaftNode::open(&sim.host(), world.peers(at), &sim.executor("consensus"), options());
        let node = open().unwrap();
        world.run_for(2_000 * MS).unwrap();
        for _ in 0..20 {
            node.propose(node.status().term, [7; 100].into()).unwrap();
            world.run_for(50 * MS).unwrap();
        }
        // The log is not idle yet, so the shutdown must record its extent.
        world.block_on(node.shutdown()).unwrap();
        drop(node);
        world.crash(at, CrashKind::Machine);
        inflict(&sim, damage, &mut Rng::new(0));
        let files = sim.disk(|disk| disk.files());
        let refused = open().err();
        assert!(matches!(refused, Some(Error::Corrupt { .. })), "{damage:?}: {refused:?}");
        assert_eq!(sim.disk(|disk| disk.files()), files, "{damage:?}");
        world.power_off();
    }
}
