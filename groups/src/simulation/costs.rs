//! The frames and disk writes of a request, in a small cluster and a large one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use corering_engine::raft::format::peer::Frame as RaftFrame;
use corering_engine::raft::protocol::Message as RaftMessage;
use corering_engine::replication::format::read_index::ReadFrame;
use corering_simulator::{Latency, Link, OpKind, SimConfig, StepTiming};

use super::cluster::{Cluster, FAILOVER, KEYS, MS, key_in, with_machines};
use super::drafts::transact;
use super::for_each_seed;
use crate::GroupId;
use crate::frames::{Frame, Message};

/// Requests per second. Twelve nodes have four times the groups of three.
const LOW: usize = 160;
const HIGH: usize = 4 * LOW;

const FRAMES: &str = "all frames";
const WRITES: &str = "disk writes";
const LOG: &str = "log";

/// Frames of each kind, their sum, and disk writes.
type Cost = BTreeMap<&'static str, f64>;

fn kind(frame: Option<&Frame<'_>>) -> &'static str {
    match frame {
        None => "root group",
        Some(Frame::Message(Message::Report(_))) => "reports",
        Some(Frame::Message(_)) => "calls",
        Some(Frame::OfGroup(_, bytes)) => match RaftFrame::decode(bytes).map(|frame| frame.message) {
            Ok(RaftMessage::Heartbeat { .. } | RaftMessage::HeartbeatReply { .. }) => "heartbeats",
            Ok(_) => LOG,
            Err(_) if ReadFrame::decode(bytes).is_some() => "read indexes",
            Err(_) => "health",
        },
    }
}

/// Counts over all nodes for the whole seconds in which `work` runs, and returns their number. All
/// periodic frames recur in a second.
fn measure(cluster: &Rc<Cluster>, work: impl FnOnce()) -> (Cost, f64) {
    let writes = || {
        let counters = cluster.node_ids().map(|node| cluster.world.machine(node).counters());
        counters.map(|it| it.op(OpKind::Write) + it.op(OpKind::WriteDurable)).sum::<u64>() as f64
    };
    let (start_ns, writes_before, cost) = (cluster.world.now_ns(), writes(), Rc::<RefCell<Cost>>::default());
    let counted = Rc::clone(&cost);
    *cluster.drops.borrow_mut() = Box::new(move |frame| {
        [FRAMES, kind(frame)].into_iter().for_each(|name| *counted.borrow_mut().entry(name).or_default() += 1.0);
        false
    });
    work();
    let elapsed = Duration::from_nanos(cluster.world.now_ns() - start_ns);
    let window = Duration::from_secs(elapsed.as_secs() + 1);
    cluster.run_for(window - elapsed);
    cost.borrow_mut().insert(WRITES, writes() - writes_before);
    (cost.take(), window.as_secs_f64())
}

/// Spreads puts, or commits over two groups with leaders on different nodes, over the groups.
async fn send_requests(cluster: Rc<Cluster>, width: usize, count: usize) {
    let groups = Vec::from_iter(cluster.view().groups.into_values());
    for (at, first) in groups.iter().cycle().take(count).enumerate() {
        let turn = cluster.executor.sleep(900 * MS / count as u32);
        let second = groups.iter().cycle().skip(at).find(|it| it.leader != first.leader).unwrap();
        let steps = [first, second].map(|group| (key_in(group.slots, &format!("{at}:"), 0), vec![1]));
        match width {
            1 => cluster.put(&steps[0].0, b"value").await,
            _ => assert!(transact(&cluster, steps.to_vec(), false).await.unwrap().is_some()),
        }
        turn.await;
    }
}

pub fn fast_machine(seed: u64) -> SimConfig {
    let time_ns = (20_000, 20_000);
    let latency = Latency { transfer_ns: time_ns, sync_ns: time_ns, name_ns: time_ns, tail_one_in: u64::MAX };
    SimConfig { latency, pace: StepTiming::Steady, ..SimConfig::of_seed(seed) }
}

/// What a request adds to an idle cluster, by the number of its groups and the total load.
fn costs(seed: u64, nodes: u16) -> BTreeMap<(usize, usize), Cost> {
    let adjust = |config: &mut crate::Config| {
        (config.groups_per_node, config.raft.segment_bytes, config.options.segment_bytes) = (1, 4 << 20, 1 << 20);
        // Only the small cluster's groups would reach a flush, and look dearer.
        config.options.memtable_bytes = 4 << 20;
    };
    // A slow machine would batch its entries, and so make one cluster look cheaper.
    with_machines(seed, nodes, Some(fast_machine(seed)), Link::RELIABLE, adjust, |cluster| {
        *cluster.holders.lock() = (0..nodes).collect();
        cluster.split_into(1);
        cluster.settle();
        cluster.run_for(FAILOVER);
        let (idle, _) = measure(cluster, || ());
        println!("{nodes} nodes, idle: {idle:.0?}");
        BTreeMap::from([(1, LOW), (1, HIGH), (2, LOW), (2, HIGH)].map(|(width, count)| {
            let (mut cost, seconds) =
                measure(cluster, || cluster.block_on(async move |it| send_requests(it, width, count).await));
            cost.iter_mut()
                .for_each(|(name, sum)| *sum = (*sum - seconds * idle.get(name).unwrap_or(&0.0)) / count as f64);
            println!("{nodes} nodes, {count} requests over {width} groups: {cost:.2?}");
            ((width, count), cost)
        }))
    })
}

#[test]
fn messages_and_disk_writes_per_request_do_not_grow_from_3_to_12_nodes() {
    for_each_seed(0..1, |seed| {
        let (small, large) = (costs(seed, 3), costs(seed, 12));
        // Equal total loads, and then an equal load on each group.
        for (at_small, at_large) in [(LOW, LOW), (HIGH, HIGH), (LOW, HIGH)] {
            for width in [1, 2] {
                let (small, large) = (&small[&(width, at_small)], &large[&(width, at_large)]);
                assert!(small[LOG] >= 4.0 && small[WRITES] >= 3.0, "the counts miss something");
                for name in [FRAMES, WRITES] {
                    assert!(large[name] <= 1.1 * small[name], "{at_small}/s: {small:.2?}, {at_large}/s: {large:.2?}");
                }
            }
        }
    });
}

/// It asks for a read index only once a second, so the heartbeats must tell it what the leader shows.
#[test]
fn a_follower_without_readers_keeps_up() {
    let check = |cluster: &Rc<Cluster>| {
        cluster.split_into(1);
        cluster.settle();
        for value in 0..8 {
            cluster.block_on(async move |cluster| cluster.put(b"key", &[value]).await);
            cluster.run_for(300 * MS);
            let nodes = cluster.nodes.borrow();
            let readers = nodes.values().filter_map(|node| node.replica(GroupId(0))?.reads.reader());
            let shown = readers.map(|reader| reader.client().get(KEYS, b"key").unwrap().map(|it| it.bytes[0]));
            assert_eq!(Vec::from_iter(shown), [Some(value); 2]);
        }
    };
    for_each_seed(0..3, |seed| with_machines(seed, 3, Some(fast_machine(seed)), Link::RELIABLE, |_| (), check));
}
