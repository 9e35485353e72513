//! A replica may lose its leadership at any step of its promotion.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::replication::{Promotion, Replica, convert_to_replica};
use corering_engine::{Keyspace, Options};
use corering_simulator::{Link, World};
use futures_lite::future::{or, poll_fn};
use parking_lot::Mutex;

use crate::support::group::{AppointedGroup, Coordinator, NODES};

/// Returns whether the replica got an engine, or `None` if its promotion has fewer steps.
fn depose_at(step: u32) -> Option<bool> {
    let (world, board) = (World::with(0, Link::RELIABLE), Arc::<Mutex<Coordinator>>::default());
    let mut nodes = Vec::from_iter((0..NODES).map(|at| {
        let node = world.add_machine();
        let sim = world.machine(node);
        (AppointedGroup::open(&sim.host(), at, world.peers(node), Arc::clone(&board), sim.executor("raft")), sim)
    }));
    board.lock().elect(false);
    let (group, sim) = nodes.swap_remove(board.lock().leader.unwrap());
    let (host, executor, timer) = (sim.host(), sim.executor("replica"), sim.executor("timer"));
    let test = async move {
        let options = Options { shards: Some(2), segment_bytes: 64 << 10, ..Options::default() };
        convert_to_replica(&host, options.clone()).await.unwrap();
        let mut replica = Replica::open(host, options, group).await.unwrap();
        let term = replica.follow().await.unwrap();
        let (mut promotion, mut steps) = (pin!(replica.promote(term, executor)), 0);
        let promoted = poll_fn(|context| {
            steps += 1;
            if steps == step {
                let mut board = board.lock();
                (board.term, board.leader) = (board.term + 1, None);
            }
            promotion.as_mut().poll(context)
        });
        let Promotion::Leader(engine, leadership) = promoted.await.unwrap() else { return Some(false) };
        if steps < step {
            return None;
        }
        leadership.ended().await.unwrap();
        assert!(engine.client().put(Keyspace(0), b"key", b"value", Default::default()).await.is_err(), "step {step}");
        // The error only reports that its shards were stopped.
        let _ = engine.close_async().await;
        Some(true)
    };
    let hang = async move {
        timer.sleep(Duration::from_secs(30)).await;
        panic!("the replica hangs if it is deposed at step {step}")
    };
    let outcome = world.block_on(sim.spawn("test", or(test, hang))).unwrap();
    world.power_off();
    outcome
}

#[test]
fn a_replica_that_is_deposed_during_its_promotion_refuses_writes_and_closes() {
    let got_engine = Vec::from_iter((1..).map_while(depose_at));
    assert!(got_engine.contains(&false) && got_engine.contains(&true), "{got_engine:?}");
}
