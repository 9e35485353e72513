//! Tests of multi-node simulation: the effect of each network and clock fault, and its absence
//! without the fault.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_runtime::peers::{NodeId, PeerTransport, SendQueueFull};

use super::*;

const MS: Duration = Duration::from_millis(1);

fn frame(number: u64) -> Arc<[u8]> {
    number.to_le_bytes().as_slice().into()
}

/// Two linked nodes, and the numbers that the second one receives, each with its local arrival
/// time.
struct Pair {
    world: World,
    nodes: [NodeId; 2],
    sender: Arc<dyn PeerTransport>,
    received: Rc<RefCell<Vec<(u64, u64)>>>,
}

impl Pair {
    fn new(seed: u64, link: Link) -> Pair {
        let world = World::with(seed, link);
        let nodes = [world.add_machine(), world.add_machine()];
        let sender = world.peers(nodes[0]);
        let pair = Pair { world, nodes, sender, received: Rc::default() };
        pair.listen();
        pair
    }

    /// Starts a process on the second node that records what it receives.
    fn listen(&self) {
        let machine = self.world.machine(self.nodes[1]);
        let (peer, clock, received) =
            (self.world.peers(self.nodes[1]), machine.host().clock(), Rc::clone(&self.received));
        machine.spawn("listener", async move {
            loop {
                let number = u64::from_le_bytes(peer.receive().await.frame[..].try_into().unwrap());
                received.borrow_mut().push((number, clock.monotonic_ns()));
            }
        });
    }

    fn send(&self, numbers: std::ops::Range<u64>) {
        numbers.for_each(|number| self.sender.send(self.nodes[1], frame(number)).unwrap());
    }

    /// Runs for `time` and returns the numbers received since the last call.
    fn receive_for(&self, time: Duration) -> Vec<u64> {
        self.world.run_for(time).unwrap();
        self.received.borrow_mut().drain(..).map(|(number, _)| number).collect()
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        self.world.power_off();
    }
}

#[test]
fn one_seed_determines_the_run_of_all_nodes() {
    let run = |seed| {
        let pair = Pair::new(seed, Link { lost: 100_000, duplicated: 100_000, ..Link::of_seed(seed) });
        pair.send(0..200);
        let received = pair.receive_for(1_000 * MS);
        (received, pair.world.network_stats(), pair.world.trace_hash())
    };
    for seed in 0..8 {
        assert_eq!(run(seed), run(seed), "seed {seed}");
        assert_ne!(run(seed).2, run(seed + 1).2, "seeds {seed} and {}", seed + 1);
    }
}

#[test]
fn a_fault_free_network_delivers_each_frame_once_in_order() {
    let pair = Pair::new(1, Link::RELIABLE);
    pair.send(0..100);
    assert_eq!(pair.receive_for(MS), (0..100).collect::<Vec<_>>());
}

#[test]
fn frames_are_lost_duplicated_delayed_and_reordered_as_configured() {
    let all = |link: Link| {
        let pair = Pair::new(3, link);
        pair.send(0..1_000);
        (pair.receive_for(10_000 * MS), pair.world.network_stats())
    };
    let (received, carried) = all(Link { lost: 100_000, ..Link::RELIABLE });
    assert!(received.is_sorted() && received.len() as u64 == 1_000 - carried.lost && (50..200).contains(&carried.lost));
    let (received, carried) = all(Link { duplicated: 100_000, ..Link::RELIABLE });
    assert!(
        received.len() as u64 == 1_000 + carried.duplicated && (50..200).contains(&carried.duplicated),
        "{carried:?}"
    );
    let (received, carried) = all(Link { delay_ns: (1_000, 100_000), ..Link::RELIABLE });
    assert!(received.len() == 1_000 && !received.is_sorted() && carried.overtaken > 100, "{carried:?}");
    let (received, carried) = all(Link { late_one_in: 100, ..Link::RELIABLE });
    assert!(received.len() == 1_000 && (1..1_000).contains(&carried.overtaken), "{carried:?}");
}

#[test]
fn a_partition_blocks_one_direction_and_drops_its_in_flight_frames() {
    let pair = Pair::new(1, Link::RELIABLE);
    let [a, b] = pair.nodes;
    pair.send(0..1);
    pair.world.partition(a, b);
    pair.send(1..2);
    let back = pair.world.peers(a);
    // This is a new process on the first node. The second node can still send to it.
    let peer = pair.world.peers(b);
    peer.send(a, frame(7)).unwrap();
    let received = pair.world.block_on(async move { back.receive().await }).unwrap();
    assert_eq!((received.from, received.frame), (b, frame(7)));
    pair.listen();
    assert_eq!(pair.receive_for(MS), []);
    pair.world.heal();
    pair.world.peers(a).send(b, frame(2)).unwrap();
    assert_eq!(pair.receive_for(MS), [2]);
}

#[test]
fn a_paused_node_does_nothing_while_its_clock_advances() {
    let pair = Pair::new(1, Link::RELIABLE);
    pair.world.pause(pair.nodes[1], 500 * MS);
    pair.send(0..3);
    assert_eq!(pair.receive_for(499 * MS), []);
    pair.world.run_for(2 * MS).unwrap();
    let received = pair.received.borrow().clone();
    assert_eq!(received.iter().map(|(number, _)| *number).collect::<Vec<_>>(), [0, 1, 2]);
    assert!(received.iter().all(|(_, at)| *at >= 500_000_000), "{received:?}");
}

#[test]
fn the_monotonic_clock_of_a_sleeping_machine_stands_still_and_its_wall_clock_does_not() {
    let pair = Pair::new(1, Link::RELIABLE);
    pair.world.run_for(10 * MS).unwrap();
    let wall_before = pair.world.machine(pair.nodes[1]).host().clock().wall_ms();
    pair.world.suspend(pair.nodes[1], 60_000 * MS);
    pair.send(0..1);
    pair.world.run_for(60_001 * MS).unwrap();
    let (_, at) = pair.received.borrow()[0];
    assert!((10_000_000..20_000_000).contains(&at), "{at}");
    let passed = pair.world.machine(pair.nodes[1]).host().clock().wall_ms() - wall_before;
    assert!((60_000..60_020).contains(&passed), "{passed}");
}

#[test]
fn clocks_drift_apart_and_timers_with_them() {
    let world = World::with(1, Link::RELIABLE);
    let nodes = [world.add_machine(), world.add_machine()];
    world.drift(nodes[0], 50_000);
    world.drift(nodes[1], -50_000);
    let fired = nodes.map(|node| {
        let (machine, outside) = (world.machine(node), world.clone());
        let timer = machine.executor("timer");
        let fired = Rc::new(Cell::new(0));
        let note = Rc::clone(&fired);
        machine.spawn("timer", async move {
            timer.sleep(1_000 * MS).await;
            note.set(outside.now_ns() / 1_000_000);
        });
        fired
    });
    world.run_for(2_000 * MS).unwrap();
    assert_eq!(fired.map(|at| at.get()), [952, 1052]);
    world.power_off();
}

#[test]
fn a_crash_of_one_node_does_not_affect_the_others() {
    let pair = Pair::new(1, Link::RELIABLE);
    let [a, b] = pair.nodes;
    let kept = pair.world.machine(b).host().fs();
    let file = kept.open(Path::new("kept"), OpenMode::CreateNew).unwrap();
    file.write_durable_blocking(0, b"kept").unwrap();
    kept.sync_dir(Path::new("")).unwrap();
    let ticks = Rc::new(Cell::new(0));
    let (count, timer) = (Rc::clone(&ticks), pair.world.machine(a).executor("ticker"));
    pair.world.machine(a).spawn("ticker", async move {
        loop {
            timer.sleep(MS).await;
            count.set(count.get() + 1);
        }
    });
    pair.send(0..1);
    assert_eq!(pair.receive_for(MS), [0]);
    pair.world.crash(b, CrashKind::Machine);
    pair.send(1..2);
    assert_eq!(pair.receive_for(50 * MS), []);
    assert!(ticks.get() >= 40, "{}", ticks.get());
    assert_eq!(pair.world.machine(b).disk(|disk| disk.read("kept").unwrap()), b"kept");
    pair.listen();
    pair.send(2..3);
    assert_eq!(pair.receive_for(MS), [2], "frames that arrived while no process listened are lost");
}

#[test]
fn a_node_crashes_at_its_armed_point_and_the_others_continue() {
    let pair = Pair::new(1, Link::RELIABLE);
    let machine = pair.world.machine(pair.nodes[1]);
    machine.crash_at(0, Phase::Before);
    let fs = machine.host().fs();
    machine.spawn("writer", async move { drop(fs.open(Path::new("a"), OpenMode::CreateNew)) });
    let stop = pair.world.run_for(MS).unwrap_err();
    assert_eq!(stop.machine, Some(pair.nodes[1]));
    assert!(matches!(stop.stop, Stop::Crashed { .. }), "{stop}");
    pair.world.crash(pair.nodes[1], CrashKind::Process);
    machine.clear_crash_point();
    pair.listen();
    pair.send(0..1);
    assert_eq!(pair.receive_for(MS), [0]);
}

#[test]
fn a_full_link_rejects_frames() {
    let pair = Pair::new(1, Link { window: 20, ..Link::RELIABLE });
    pair.send(0..2);
    assert_eq!(pair.sender.send(pair.nodes[1], frame(2)), Err(SendQueueFull));
    assert_eq!(pair.receive_for(MS), [0, 1]);
    pair.send(3..4);
    assert_eq!(pair.receive_for(MS), [3]);
}
