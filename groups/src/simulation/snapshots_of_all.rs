//! Requests for snapshots share pauses, and leave writers their time.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use corering_engine::runtime::peers::NodeId;
use corering_simulator::{Latency, Link, SimConfig, StepTiming};

use super::cluster::{Cluster, FAILOVER, KEYS, MS, key_in, with_machines};
use super::drafts::transact;
use super::{Bug, Canary, finds, for_each_seed};
use crate::Leader;

const READERS: u16 = 24;

fn with_two_groups(seed: u64, test: fn(&Rc<Cluster>, Vec<Vec<u8>>)) {
    let run = move |cluster: &Rc<Cluster>| {
        cluster.split_into(2);
        cluster.settle();
        test(cluster, Vec::from_iter(cluster.view().groups.values().map(|group| key_in(group.slots, "key", 0))));
    };
    // Without random stalls, the rates of two periods can be compared.
    let time_ns = (400_000, 600_000);
    let latency = Latency { transfer_ns: time_ns, sync_ns: time_ns, name_ns: (1000, 1000), tail_one_in: u64::MAX };
    let machine = SimConfig { latency, pace: StepTiming::Instant, ..SimConfig::of_seed(seed) };
    with_machines(seed, 3, Some(machine), Link::RELIABLE, |_| (), run);
}

/// Returns each group's leader and token.
async fn request(cluster: &Cluster, reader: u16, is_exact: bool) -> Vec<(Arc<Leader>, u64)> {
    let node = Arc::clone(&cluster.nodes.borrow()[&NodeId(reader % 3)]);
    let tokens = node.snapshot_all(is_exact, &*cluster.executor).await.unwrap();
    let leader_of = |slots| cluster.leaders().into_iter().find(|(_, it)| it.client.slots() == Some(slots)).unwrap().1;
    tokens.into_iter().map(|(slots, token)| (leader_of(slots), token)).collect()
}

/// In each round the writer makes both values one byte longer.
fn write_beside_readers(cluster: &Rc<Cluster>, keys: Vec<Vec<u8>>, is_atomic: bool) {
    let (rounds, snapshots) = (Rc::new(Cell::new(0)), Rc::new([(); READERS as usize].map(|()| Cell::new(0))));
    let (written, done) = (keys.clone(), Rc::clone(&rounds));
    cluster.spawn(async move |cluster| {
        loop {
            if is_atomic {
                let steps = Vec::from_iter(written.iter().map(|key| (key.clone(), vec![0])));
                while transact(&cluster, steps.clone(), false).await.unwrap().is_none() {
                    cluster.executor.sleep(MS).await;
                }
            } else {
                for key in &written {
                    cluster.put(key, &vec![0; done.get() + 1]).await;
                }
            }
            done.update(|rounds| rounds + 1);
        }
    });
    cluster.run_for(FAILOVER);
    let alone = rounds.get();
    for reader in 0..READERS {
        let (keys, rounds, snapshots, is_exact) = (keys.clone(), Rc::clone(&rounds), Rc::clone(&snapshots), reader < 9);
        cluster.spawn(async move |cluster| {
            loop {
                let acknowledged = rounds.get();
                let parts = request(&cluster, reader, is_exact).await;
                let lens = Vec::from_iter(parts.iter().zip(&keys).map(|((leader, token), key)| {
                    let snapshot = leader.take_snapshot(*token, is_exact).expect("captured before its request");
                    leader.client.get_at(&snapshot, KEYS, key).unwrap().unwrap().bytes.len()
                }));
                assert!(lens[1] >= acknowledged, "captured before its request");
                assert!(lens[0] == lens[1] || !is_atomic && lens[0] == lens[1] + 1, "not one moment: {lens:?}");
                snapshots[usize::from(reader)].update(|count| count + 1);
            }
        });
    }
    cluster.run_for(FAILOVER);
    let beside = rounds.get() - alone;
    // Pauses take a tenth of the time, and each may abort a commit.
    assert!(10 * beside >= 8 * alone, "{beside} rounds beside readers, and {alone} alone");
    assert!(snapshots.iter().all(|count| count.get() >= 4), "{snapshots:?}");
}

#[test]
fn writers_keep_their_share_beside_many_readers_of_snapshots() {
    let puts = |seed| with_two_groups(seed, |cluster, keys| write_beside_readers(cluster, keys, false));
    let commits = |seed| with_two_groups(seed, |cluster, keys| write_beside_readers(cluster, keys, true));
    for_each_seed(0..1, |seed| (puts(seed), commits(seed)));
    finds(Bug::Own(Canary::ShareEarlierCapture), "before its request", 0..1, puts);
    finds(Bug::Own(Canary::PauseWithoutGap), "beside readers", 0..1, commits);
}

#[test]
fn snapshots_get_their_turn_among_transactions_that_reserve_groups() {
    let run = |seed| {
        with_two_groups(seed, |cluster, keys| {
            for _ in 0..3 {
                let steps = Vec::from_iter(keys.iter().map(|key| (key.clone(), vec![0])));
                cluster.spawn(async move |cluster| {
                    loop {
                        let _ = transact(&cluster, steps.clone(), true).await;
                    }
                });
            }
            cluster.run_for(20 * MS);
            cluster.block_on(async |cluster| {
                let (node, mut served) = (cluster.root_leader().unwrap(), 0);
                for _ in 0..8 {
                    served += u32::from(node.snapshot_all(false, &*cluster.executor).await.is_ok());
                }
                assert!(served >= 6, "only {served} of 8 requests were served");
            });
        })
    };
    for_each_seed(0..1, run);
    finds(Bug::Own(Canary::YieldToReservations), "requests were served", 0..1, run);
}

#[test]
fn a_pause_that_delays_nobody_needs_no_gap_and_its_abandoned_snapshots_are_dropped() {
    with_two_groups(0, |cluster, _| {
        cluster.block_on(async |cluster| {
            let time_of_requests = async |gap| {
                let mut total_ns = 0;
                for _ in 0..20 {
                    let started_ns = cluster.world.now_ns();
                    request(&cluster, 0, false).await;
                    total_ns += cluster.world.now_ns() - started_ns;
                    cluster.executor.sleep(gap).await;
                }
                total_ns
            };
            assert!(time_of_requests(MS / 1000).await < 2 * time_of_requests(FAILOVER / 3).await);
            let parts = request(&cluster, 0, false).await;
            assert!(parts[0].0.take_snapshot(parts[0].1, false).is_ok());
            cluster.executor.sleep(4 * FAILOVER).await;
            assert!(parts[1].0.take_snapshot(parts[1].1, false).is_err());
        });
    });
}
