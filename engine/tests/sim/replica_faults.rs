//! Storage faults of replicas in the simulated cluster of `joining.rs`: full disks, damaged tables,
//! broken snapshot transfers, and membership changes after failovers. Any error that ends a process
//! fails the test.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use corering_engine::format::mirror_file::MirrorFile;
use corering_engine::format::superblock::Superblock;
use corering_engine::raft::RaftGroup as _;
use corering_engine::root::{SUPERBLOCK_FILE, above_all_issued};
use corering_engine::{Client, CommitTs, Error, Expiry, Keyspace, Load, LoadOrder, WriteOptions};
use corering_simulator::{CrashKind, Fault, FaultRule, Faults, Rng, Trigger};

use crate::joining::{ClusterState, MS, NODES, TestCluster, converge, node, run_with, text};
use crate::support::for_each_seed;

const KS: Keyspace = Keyspace::DEFAULT;
const VALUE_BYTES: usize = 20_000;
const DISK_BYTES: u64 = 8 << 20;

fn key(n: u64) -> Vec<u8> {
    format!("stored:{n:05}").into_bytes()
}

/// An incompressible value.
fn value(n: u64) -> Vec<u8> {
    let mut rng = Rng::stream(n, "value");
    (0..VALUE_BYTES / 4).flat_map(|_| (rng.below(1 << 32) as u32).to_le_bytes()).collect()
}

/// Starts these nodes without the usual clients.
fn start_quiet(group: &TestCluster, machines: Range<usize>) {
    group.shared.oracle.stop.set(true);
    machines.for_each(|at| group.start_node(at));
}

fn serves(shared: &ClusterState) -> bool {
    shared.leader().is_some() && shared.client.borrow().as_ref().is_some_and(Client::lets_in)
}

/// Runs a task with the leader's client.
fn at_leader<T: 'static>(group: &TestCluster, task: impl AsyncFnOnce(Client) -> T + 'static) -> Result<T, String> {
    group.wait_until("no leader serves", serves)?;
    let (shared, (leader, _)) = (&group.shared, group.shared.leader().expect("a leader was just observed"));
    let client = shared.client.borrow().clone().expect("a leader was just observed");
    shared.world.block_on(shared.world.machine(node(leader)).spawn("client", task(client))).map_err(text)
}

/// Returns the first key that was rejected for lack of space, with the error.
fn put(group: &TestCluster, keys: Range<u64>) -> Result<Option<(u64, String)>, String> {
    at_leader(group, async |client| {
        for n in keys {
            match client.put(KS, &key(n), &value(n), WriteOptions::default()).await {
                Ok(_) => {}
                Err(error @ Error::NoSpace { .. }) => return Ok(Some((n, text(error)))),
                Err(error) => return Err(format!("put {n}: {error}")),
            }
        }
        Ok(None)
    })?
}

/// Returns how many of the keys fail with a corruption error. All others must have their values.
fn read(group: &TestCluster, keys: Range<u64>) -> Result<usize, String> {
    at_leader(group, async |client| {
        let is_damaged = |n| match client.get(KS, &key(n)) {
            Ok(Some(found)) if *found.bytes == *value(n) => Ok(0),
            Err(Error::Corrupt { .. }) => Ok(1),
            other => Err(format!("key {n}: {:?}", other.map(|found| found.map(|found| found.bytes.len())))),
        };
        keys.map(is_damaged).sum()
    })?
}

fn restart(group: &TestCluster, at: usize) {
    group.crash(at, CrashKind::Machine);
    group.start_node(at);
}

/// Transfers leadership, and waits until the next leader serves.
fn transfer_leadership(group: &TestCluster, to: usize) -> Result<(), String> {
    let (leader, status) = group.shared.leader().ok_or("there is no leader")?;
    let [Some(from), Some(target)] = [leader, to].map(|at| group.shared.nodes.borrow()[at].clone()) else {
        return Ok(());
    };
    let before = group.shared.totals.get().failovers;
    if leader == to || from.transfer_leadership(status.term, Some(target.status().id)).is_err() {
        return Ok(());
    }
    drop((from, target));
    group.wait_until("no new leader serves", |shared| shared.totals.get().failovers > before && serves(shared))
}

/// Writes until puts have been rejected for four seconds. Returns the number of stored values, and
/// the error.
fn put_until_full(group: &TestCluster, most: u64) -> Result<(u64, String), String> {
    let (mut stored, mut refused_s) = (0, 0);
    loop {
        let (refused, refusal) = put(group, stored..most)?.ok_or("no put was refused")?;
        refused_s = if refused == stored { refused_s + 1 } else { 0 };
        stored = refused;
        if refused_s == 4 {
            return Ok((stored, refusal));
        }
        group.run_for(1000 * MS)?;
    }
}

/// Writes until puts stay rejected, restarts every node, deletes everything, and writes again.
fn fill_and_empty(group: &TestCluster, small: &[usize]) -> Result<(), String> {
    small.iter().for_each(|at| group.shared.world.machine(node(*at)).set_capacity(Some(DISK_BYTES)));
    start_quiet(group, 0..NODES);
    group.wait_until("not all nodes are voters", ClusterState::has_converged)?;
    let most = DISK_BYTES / VALUE_BYTES as u64;
    let (stored, refusal) = put_until_full(group, most)?;
    if stored < most / 3 || !small.iter().any(|at| refusal.contains(&format!("node {at}"))) {
        return Err(format!("after {stored} of {most} values: {refusal}"));
    }
    for _ in 0..3 {
        (0..NODES).for_each(|at| restart(group, at));
        group.shared.client.take();
        group.wait_until("full replicas do not come back", |shared| shared.has_converged() && serves(shared))?;
    }
    if read(group, 0..stored)? > 0 {
        return Err("values are damaged".to_owned());
    }
    let delete = async move |client: Client| {
        for n in 0..stored {
            client.delete(KS, &key(n), WriteOptions::default()).await?;
        }
        Ok::<_, Error>(())
    };
    let leads_with_full_disk = || group.shared.leader().is_some_and(|(at, _)| small.contains(&at));
    let may_hand_over = small.len() < NODES && leads_with_full_disk();
    let mut deleted = at_leader(group, delete)?;
    // A full leader hands over to a node with space, which fails the delete in flight.
    if may_hand_over && matches!(deleted, Err(Error::Poisoned(_))) {
        group.wait_until("no node with space takes over", |shared| serves(shared) && !leads_with_full_disk())?;
        deleted = at_leader(group, delete)?;
    }
    deleted.map_err(|error| format!("a delete on a full disk: {error}"))?;
    let (again, refusal) = put_until_full(group, most)?;
    if again < stored * 3 / 4 {
        return Err(format!("{stored} values were deleted, and only {again} fit again: {refusal}"));
    }
    converge(group)
}

#[test]
fn when_all_disks_fill_puts_are_rejected_and_deletes_free_space() {
    for_each_seed(0..3, |seed| run_with(seed, |group, _| fill_and_empty(group, &[0, 1, 2])));
}

#[test]
fn the_leader_rejects_puts_when_the_disks_of_its_followers_are_full() {
    for_each_seed(0..3, |seed| run_with(seed, |group, _| fill_and_empty(group, &[1, 2])));
}

/// The first node leads at the start.
fn outlast_full_disk(group: &TestCluster, small: usize) -> Result<(), String> {
    let (machine, keys) = (group.shared.world.machine(node(small)), 0..2 * DISK_BYTES / VALUE_BYTES as u64);
    machine.set_capacity(Some(DISK_BYTES));
    start_quiet(group, 0..NODES);
    group.wait_until("not all nodes are voters", ClusterState::has_converged)?;
    for n in keys.clone() {
        // A leadership transfer fails the put in flight, and writes may outrun the demotion.
        let mut attempts = 0..20;
        while let failure @ (Err(_) | Ok(Some(_))) = put(group, n..n + 1) {
            attempts.next().ok_or(format!("{failure:?}"))?;
            group.run_for(100 * MS)?;
        }
    }
    restart(group, small);
    group.run_for(3000 * MS)?;
    let (_, status) = group.shared.leader().ok_or("there is no leader")?;
    if status.members.iter().any(|member| member.is_voter == (member.node == node(small))) {
        return Err(format!("the voters are not those with space: {status:?}"));
    }
    machine.set_capacity(None);
    group.wait_until("the replica does not vote again", ClusterState::has_converged)?;
    transfer_leadership(group, small)?;
    if read(group, keys)? > 0 { Err("values are damaged".to_owned()) } else { converge(group) }
}

#[test]
fn writes_go_on_beside_one_full_disk_and_its_replica_returns_once_it_has_space() {
    for_each_seed(0..2, |seed| run_with(seed, |group, _| outlast_full_disk(group, 0)));
    for_each_seed(0..2, |seed| run_with(seed, |group, rng| outlast_full_disk(group, 1 + rng.index(2))));
}

#[test]
fn a_leader_that_has_yet_to_apply_its_log_hands_over_to_a_voter_that_has() {
    let scenario = |group: &TestCluster, _: &mut Rng| {
        start_quiet(group, 0..NODES);
        group.wait_until("not all nodes are voters", ClusterState::has_converged)?;
        let absent = (group.shared.leader().expect("it has converged").0 + 1) % NODES;
        group.crash(absent, CrashKind::Machine);
        put(group, 0..600)?;
        group.start_node(absent);
        group.wait_until("the replica does not store the log", ClusterState::has_converged)?;
        let began_ns = group.shared.world.now_ns();
        transfer_leadership(group, absent)?;
        put(group, 600..601)?;
        let waited = Duration::from_nanos(group.shared.world.now_ns() - began_ns);
        if waited > 2000 * MS { Err(format!("clients waited {waited:?}")) } else { converge(group) }
    };
    // Every kind of log retention occurs among six seeds.
    for_each_seed(0..6, |seed| run_with(seed, scenario));
}

#[test]
fn replicas_survive_disks_that_another_program_fills() {
    let scenario = |group: &TestCluster, _: &mut Rng| {
        let machines = || (0..NODES).map(|at| group.shared.world.machine(node(at)));
        start_quiet(group, 0..NODES);
        group.wait_until("not all nodes are voters", ClusterState::has_converged)?;
        put(group, 0..20)?;
        let last = async |client: Client| client.put(KS, b"unflushed", b"", WriteOptions::default()).await.map(drop);
        at_leader(group, last)?.map_err(text)?;
        group.run_for(100 * MS)?;
        machines().for_each(|machine| machine.set_capacity(Some(machine.disk(|disk| disk.bytes_used()))));
        group.run_for(3000 * MS)?;
        put(group, 20..21)?.ok_or("a put was accepted without any free space")?;
        machines().for_each(|machine| machine.set_capacity(None));
        group.run_for(1500 * MS)?;
        if put(group, 20..30)?.is_some() || read(group, 0..30)? > 0 {
            return Err("the group has not recovered".to_owned());
        }
        converge(group)
    };
    for_each_seed(0..3, |seed| run_with(seed, scenario));
}

fn stage(group: &TestCluster, keys: Range<u64>) -> Result<Load, String> {
    let staged = at_leader(group, async |client| {
        let mut load = client.load(LoadOrder::Sorted)?;
        for n in keys {
            load.put_async(KS, &key(n), &value(n), Expiry::NEVER).await?;
        }
        Ok::<_, Error>(load)
    });
    let staged = staged?.map_err(text)?;
    // Entries that a follower has not applied count against its space.
    group.run_for(2000 * MS)?;
    group.wait_until("a follower lags", ClusterState::has_no_apply_lag)?;
    Ok(staged)
}

/// Starts all nodes, and returns the leader. A log fits its reserves to the disk that it is opened on.
fn start_on_disks_of(group: &TestCluster, bytes: u64) -> Result<usize, String> {
    (0..NODES).for_each(|at| group.shared.world.machine(node(at)).set_capacity(Some(bytes)));
    start_quiet(group, 0..NODES);
    group.wait_until("not all nodes are voters", ClusterState::has_converged)?;
    Ok(group.shared.leader().ok_or("there is no leader")?.0)
}

/// Leaves the followers the space of this many values.
fn leave_followers(group: &TestCluster, leader: usize, values: u64) {
    for machine in (0..NODES).filter(|at| *at != leader).map(|at| group.shared.world.machine(node(at))) {
        machine.set_capacity(Some(machine.disk(|disk| disk.bytes_used()) + values * VALUE_BYTES as u64));
    }
}

/// Stages the keys, calls `before_commit`, and returns the outcome of the commit.
fn load(
    group: &TestCluster,
    keys: Range<u64>,
    before_commit: impl FnOnce(),
) -> Result<Result<CommitTs, Error>, String> {
    let staged = stage(group, keys)?;
    before_commit();
    group.run_for(300 * MS)?;
    at_leader(group, async |_| staged.commit().await)
}

#[test]
fn a_load_commits_only_if_the_followers_have_space_for_its_tables() {
    let scenario = |group: &TestCluster, _: &mut Rng| {
        let leader = start_on_disks_of(group, 5 * DISK_BYTES)?;
        match load(group, 0..300, || leave_followers(group, leader, 290))? {
            Err(error @ Error::NoSpace { .. }) if text(&error).contains("the disk of node") => {}
            other => return Err(format!("a load that does not fit: {other:?}")),
        }
        // The followers look for garbage, such as the staged entries, every ten seconds.
        group.run_for(15_000 * MS)?;
        load(group, 0..20, || ())?.map_err(text)?;
        transfer_leadership(group, (leader + 1) % NODES)?;
        if read(group, 0..20)? > 0 { Err("values are damaged".to_owned()) } else { converge(group) }
    };
    for_each_seed(0..2, |seed| run_with(seed, scenario));
}

#[test]
fn a_prepared_load_holds_the_space_of_the_followers_until_it_ends() {
    let scenario = |group: &TestCluster, _: &mut Rng| {
        let leader = start_on_disks_of(group, 8 * DISK_BYTES)?;
        let [first, second, third] = [(); 3].map(|()| stage(group, 0..300));
        leave_followers(group, leader, 590);
        group.run_for(300 * MS)?;
        let prepare = |load: Load| at_leader(group, async |_| load.prepare().await);
        let first = prepare(first?)?.map_err(text)?;
        if !matches!(prepare(second?)?, Err(Error::NoSpace { .. })) {
            return Err("two loads have the same space".to_owned());
        }
        drop(first);
        let third = prepare(third?)?.map_err(text)?;
        at_leader(group, async |_| third.commit().await)?.map_err(text)?;
        if read(group, 0..300)? > 0 { Err("values are damaged".to_owned()) } else { Ok(()) }
    };
    for_each_seed(0..4, |seed| run_with(seed, scenario));
}

#[test]
fn a_follower_waits_for_the_space_of_a_committed_load() {
    let scenario = |group: &TestCluster, _: &mut Rng| {
        start_quiet(group, 0..NODES);
        group.wait_until("not all nodes are voters", ClusterState::has_converged)?;
        let follower = (group.shared.leader().ok_or("there is no leader")?.0 + 1) % NODES;
        let machine = group.shared.world.machine(node(follower));
        let fill = || machine.set_faults(Faults::new([FaultRule::new("*.table", Fault::NoSpace, Trigger::From(0))]));
        load(group, 0..20, fill)?.map_err(text)?;
        group.run_for(3000 * MS)?;
        machine.set_faults(Faults::default());
        group.run_for(2000 * MS)?;
        transfer_leadership(group, follower)?;
        if read(group, 0..20)? > 0 { Err("values are damaged".to_owned()) } else { converge(group) }
    };
    for_each_seed(0..2, |seed| run_with(seed, scenario));
}

/// A watch that catches up ends as compacted if it cannot read what counts as retained.
#[test]
fn entries_stop_counting_as_retained_once_they_cannot_be_read() {
    let scenario = |group: &TestCluster, _: &mut Rng| {
        start_quiet(group, 0..NODES);
        group.wait_until("not all nodes are voters", ClusterState::has_converged)?;
        let (leader, _) = group.shared.leader().ok_or("there is no leader")?;
        let raft = group.shared.nodes.borrow()[leader].clone().expect("a leader was just observed");
        let machine = group.shared.world.machine(node(leader));
        let executor = machine.executor("reader");
        let reader = machine.spawn("reader", async move {
            while raft.retained_after().0 < 60 {
                let after = raft.retained_after();
                if raft.read_committed(&executor, after).await.is_none() && raft.retained_after() == after {
                    return Err(format!("the entry after {after} cannot be read"));
                }
                executor.sleep(MS / 10).await;
            }
            Ok(())
        });
        put(group, 0..200)?;
        group.shared.world.block_on(reader).map_err(text)?
    };
    for_each_seed(0..2, |seed| run_with(seed, scenario));
}

/// After a start, the first entry needs a new segment.
#[test]
fn a_replica_waits_for_the_space_of_a_log_segment() {
    let scenario = |group: &TestCluster, rng: &mut Rng| {
        start_quiet(group, 0..NODES);
        group.wait_until("not all nodes are voters", ClusterState::has_converged)?;
        put(group, 0..20)?;
        group.run_for(1000 * MS)?;
        let (leader, _) = group.shared.leader().ok_or("there is no leader")?;
        let follower = (leader + 1 + rng.index(2)) % NODES;
        restart(group, follower);
        group.run_for(3000 * MS)?;
        let machine = group.shared.world.machine(node(follower));
        machine.set_capacity(Some(machine.disk(|disk| disk.bytes_used())));
        group.run_for(3000 * MS)?;
        if put(group, 20..25)?.is_some() {
            return Err("one full disk has stopped writes".to_owned());
        }
        machine.set_capacity(None);
        group.wait_until("the replica does not vote again", ClusterState::has_converged)?;
        transfer_leadership(group, follower)?;
        if read(group, 0..25)? > 0 { Err("values are damaged".to_owned()) } else { converge(group) }
    };
    for_each_seed(0..3, |seed| run_with(seed, scenario));
}

/// A full XFS refuses the new name of a segment that is kept for a lagging replica.
#[test]
fn a_segment_that_cannot_be_kept_for_lack_of_space_is_dropped() {
    let scenario = |group: &TestCluster, _: &mut Rng| {
        start_quiet(group, 0..NODES);
        group.wait_until("not all nodes are voters", ClusterState::has_converged)?;
        let (leader, _) = group.shared.leader().ok_or("there is no leader")?;
        let (lagging, machine) = ((leader + 1) % NODES, group.shared.world.machine(node(leader)));
        let kept = || machine.disk(|disk| disk.files().iter().filter(|(path, _)| path.ends_with(".old")).count());
        group.crash(lagging, CrashKind::Machine);
        put(group, 0..100)?;
        let before = kept();
        machine.set_faults(Faults::new([FaultRule::new("*.old", Fault::NoSpace, Trigger::From(0))]));
        put(group, 100..200)?;
        if before == 0 || kept() > 0 {
            return Err(format!("{before} segments were kept before the fault, and {} after it", kept()));
        }
        restart(group, leader);
        group.start_node(lagging);
        if read(group, 0..200)? > 0 { Err("values are damaged".to_owned()) } else { converge(group) }
    };
    // These seeds give the log little memory and much disk.
    for_each_seed(0..2, |seed| run_with(6 * seed + 4, scenario));
}

#[derive(Clone, Copy)]
enum TablePart {
    Block,
    Footer,
    /// Not a bit of a table, but the whole list of them.
    Manifest,
}

/// Restarts a node with a flipped bit in its largest table.
fn damage(group: &TestCluster, at: usize, part: TablePart) {
    group.crash(at, CrashKind::Machine);
    group.shared.world.machine(node(at)).disk(|disk| {
        let tables = disk.files().into_iter().filter(|(path, _)| path.ends_with(".table"));
        let (path, len) = tables.max_by_key(|(_, len)| *len).expect("values were flushed");
        let byte = match part {
            TablePart::Block => VALUE_BYTES as u64 / 2,
            TablePart::Footer => len - 5,
            TablePart::Manifest => {
                return disk.write("shard-0000/manifest", &disk.read("shard-0000/manifest").unwrap()[..10]).unwrap();
            }
        };
        disk.flip_bit(path, byte, 2).unwrap();
    });
    group.start_node(at);
}

fn repairs(group: &TestCluster, damaged: &[usize], part: TablePart) -> Result<(), String> {
    const KEYS: Range<u64> = 0..40;
    start_quiet(group, 0..NODES);
    group.wait_until("not all nodes are voters", ClusterState::has_converged)?;
    put(group, KEYS)?;
    group.run_for(1500 * MS)?;
    let before = group.shared.totals.get().rebuilds;
    damaged.iter().for_each(|at| damage(group, *at, part));
    if let TablePart::Block = part {
        // Only a read finds it.
        for at in damaged {
            group.wait_until("the group does not settle", |shared| shared.has_converged() && serves(shared))?;
            transfer_leadership(group, *at)?;
            if read(group, KEYS)? == 0 {
                return Err(format!("node {at} detects no damage"));
            }
        }
    }
    let is_repaired =
        |shared: &ClusterState| shared.totals.get().rebuilds == before + damaged.len() as u64 && shared.has_converged();
    group.wait_until("the damage is not repaired", is_repaired)?;
    for at in damaged {
        transfer_leadership(group, *at)?;
        if read(group, KEYS)? > 0 {
            return Err(format!("node {at} is still damaged"));
        }
    }
    converge(group)
}

#[test]
fn a_leader_that_reads_a_damaged_block_transfers_leadership_and_is_rebuilt() {
    for_each_seed(0..3, |seed| run_with(seed, |group, _| repairs(group, &[1], TablePart::Block)));
}

#[test]
fn two_damaged_replicas_are_rebuilt_one_after_the_other() {
    for_each_seed(0..3, |seed| run_with(seed, |group, _| repairs(group, &[1, 2], TablePart::Block)));
    for_each_seed(0..3, |seed| run_with(seed, |group, _| repairs(group, &[1, 2], TablePart::Footer)));
}

#[test]
fn a_replica_with_a_truncated_manifest_is_rebuilt() {
    for_each_seed(0..3, |seed| run_with(seed, |group, _| repairs(group, &[1], TablePart::Manifest)));
}

#[test]
fn a_failed_snapshot_transfer_names_the_leader_that_has_the_damage() {
    let scenario = |group: &TestCluster, _: &mut Rng| {
        start_quiet(group, 0..1);
        put(group, 0..20)?;
        group.run_for(500 * MS)?;
        damage(group, 0, TablePart::Block);
        group.start_node(1);
        group.wait_until("the damage is not named", |shared| {
            let [receiver, leader] = shared.transfer_errors.each_ref().map(|why| why.borrow().clone());
            receiver.contains(".table on node 0 (the leader) is damaged") && leader.contains(".table is damaged")
        })
    };
    for_each_seed(0..3, |seed| run_with(seed, scenario));
}

#[test]
fn a_snapshot_transfer_keeps_its_complete_tables_over_a_broken_connection() {
    let scenario = |group: &TestCluster, _: &mut Rng| {
        let (shared, step) = (&group.shared, MS / 20);
        let progress = || shared.transfer.borrow().progress();
        start_quiet(group, 0..1);
        put(group, 0..60)?;
        group.run_for(500 * MS)?;
        let files = shared.world.machine(node(0)).disk(|disk| disk.files());
        let tables = files.iter().filter(|(path, _)| path.ends_with(".table")).map(|(_, len)| *len);
        let (largest, total) = (tables.clone().max().expect("values were flushed"), tables.sum::<u64>());
        group.start_node(1);
        while progress().bytes_done <= largest {
            group.run_for(step)?;
        }
        shared.world.partition(node(0), node(1));
        group.run_for(20 * MS)?;
        if shared.totals.get().snapshots > 0 || progress().bytes_total != total {
            return Err(format!("{:?} of {total} bytes when the connection broke", progress()));
        }
        let complete = progress().bytes_done - largest;
        shared.world.heal();
        while shared.totals.get().snapshots == 0 {
            group.run_for(step)?;
            if progress().bytes_done < complete {
                return Err(format!("{:?}, after {complete} bytes were complete", progress()));
            }
        }
        assert_eq!(progress().bytes_done, total);
        group.start_node(2);
        converge(group)
    };
    // With three shards there are three tables at least.
    run_with(2, scenario).unwrap();
}

#[test]
fn nodes_are_replaced_after_failovers_while_clients_write() {
    let scenario = |group: &TestCluster, rng: &mut Rng| {
        (0..NODES).for_each(|at| group.start_node(at));
        group.wait_until("not all nodes are voters", ClusterState::are_all_voters)?;
        for _ in 0..3 {
            // Until a change is complete, it also needs a quorum of the earlier voters.
            group.wait_until("the change of members does not end", |shared| {
                let is_changing =
                    |at: usize| shared.nodes.borrow()[at].as_ref().is_none_or(|it| it.is_changing_members());
                shared.are_all_voters() && shared.leader().is_some_and(|(at, _)| !is_changing(at))
            })?;
            let (old, before) = group.shared.leader().expect("a leader was just observed");
            group.crash(old, CrashKind::Machine);
            group.wait_until("no failover", |shared| shared.leader().is_some_and(|(_, now)| now.term > before.term))?;
            group.run_for(MS * rng.between(0, 50) as u32)?;
            group.shared.is_wiped[old].set(true);
            group.start_node(old);
            let gone = before.id;
            group.wait_until("the new node does not become a voter", |shared| {
                let Some((_, now)) = shared.leader() else { return false };
                shared.are_all_voters() && now.members.iter().all(|member| member.id != gone)
            })?;
        }
        converge(group)
    };
    let totals = for_each_seed(0..3, |seed| run_with(seed, scenario));
    assert!(totals.values().all(|totals| totals.snapshots >= 5 && totals.failovers >= 4), "{totals:?}");
}

#[test]
fn a_restore_starts_above_all_versions_after_hundreds_of_failovers() {
    let scenario = |group: &TestCluster, _: &mut Rng| {
        start_quiet(group, 0..NODES);
        group.wait_until("not all nodes are voters", |shared| shared.has_converged() && serves(shared))?;
        let host = group.shared.world.machine(node(0)).host();
        let root =
            MirrorFile::peek(&host.fs(), Path::new(SUPERBLOCK_FILE)).map_err(text)?.expect("the superblock exists");
        let backed_up = Superblock::decode(&root).map_err(text)?;
        while group.shared.totals.get().failovers < 300 {
            group.wait_until("no leader serves", serves)?;
            transfer_leadership(group, (group.shared.leader().expect("a leader was just observed").0 + 1) % NODES)?;
            group.run_for(MS)?;
        }
        let version = at_leader(group, async |client| client.put(KS, b"k", b"", WriteOptions::default()).await)?;
        let (version, restored) =
            (version.map_err(text)?, above_all_issued(&backed_up, CommitTs::ZERO, host.clock().wall_ms()));
        // These failovers use up less than a hundredth of the margin.
        let used = version.0.saturating_sub(backed_up.reserved_commits.0);
        if used < restored.0.saturating_sub(version.0) / 100 {
            Ok(())
        } else {
            Err(format!("{version}, then {restored}"))
        }
    };
    run_with(0, scenario).unwrap();
}
