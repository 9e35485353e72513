//! Laws 23 to 25, and the parts of 18 and 27 about them: one commit over groups under aimed faults.

use std::cell::Cell;
use std::rc::Rc;

use corering_engine::prepared::Prepare;
use corering_engine::wire::Wire;
use corering_simulator::{CrashKind, Link, Phase};

use super::cluster::{Cluster, FAILOVER, KEYS, MS, with_cluster};
use super::drafts::{ListDraft, transact};
use super::{Bug, Canary, backup, finds, for_each_seed};
use crate::frames::{Call, Frame, Message, TxnStep};
use crate::{GroupId, Leader, TxnId};

/// In the first and the last quarter of the slots.
const PAIR: [&[u8]; 2] = [b"b", b"a"];

fn with_two_groups(seed: u64, nodes: u16, test: impl FnOnce(&Rc<Cluster>)) {
    with_cluster(
        seed,
        nodes,
        Link::RELIABLE,
        |_| (),
        |cluster| {
            cluster.split_into(2);
            cluster.settle();
            test(cluster);
        },
    );
}

/// Returns whether it has committed, if that is known.
fn append_to_both(cluster: &Rc<Cluster>) -> Option<bool> {
    let steps = PAIR.map(|key| (key.to_vec(), vec![1])).to_vec();
    cluster.block_on(async |cluster| transact(&cluster, steps, false).await.ok().map(|lists| lists.is_some()))
}

/// Waits until no record is left, and returns the common length of both lists.
fn check_atomic(cluster: &Rc<Cluster>) -> usize {
    cluster.await_no_records();
    cluster.block_on(async |cluster| {
        let [first, second] = [cluster.get(PAIR[0]).await.unwrap(), cluster.get(PAIR[1]).await.unwrap()];
        assert_eq!(first, second, "torn");
        first.map_or(0, |list| list.len())
    })
}

/// With one node, both groups stop at once. With three, the crash hits the coordinator's leader, the
/// participant's leader, and the node that follows both.
#[test]
fn a_commit_is_atomic_through_a_crash_at_each_write() {
    for_each_seed(0..6, |seed| {
        let nodes = if seed % 2 == 0 { 1 } else { 3 };
        with_two_groups(seed, nodes, |cluster| {
            cluster.crash_kind.set(if seed % 8 < 4 { CrashKind::Machine } else { CrashKind::Process });
            let mut len = 0;
            for (role, phase) in (0..nodes.into()).flat_map(|role: usize| [(role, Phase::Before), (role, Phase::After)])
            {
                for point in 0.. {
                    let leaders = Vec::from_iter(cluster.view().groups.values().map(|group| group.leader.unwrap()));
                    let follower = cluster.node_ids().find(|node| !leaders.contains(node));
                    let machine = cluster.world.machine(leaders.get(role).copied().or(follower).unwrap());
                    let crashes = cluster.crashes.get();
                    machine.crash_at(machine.crash_points() + point, phase);
                    let has_committed = append_to_both(cluster);
                    let before = std::mem::replace(&mut len, check_atomic(cluster));
                    assert!((before..=before + 1).contains(&len), "a commit was lost or repeated");
                    assert!(has_committed.is_none_or(|has| len == before + usize::from(has)), "{has_committed:?}");
                    machine.clear_crash_point();
                    if cluster.crashes.get() == crashes {
                        assert!(point >= 3 && len > before, "a commit writes a prepare, a decision and a resolve");
                        break;
                    }
                    cluster.run_for(FAILOVER);
                    cluster.settle();
                }
            }
            println!("{nodes} nodes: {} crashes, {len} commits", cluster.crashes.get());
        });
    });
}

/// Commits, and keeps the outcome from the participant for a while.
fn commit_in_doubt(cluster: &Rc<Cluster>) {
    let (world, until_ns) = (cluster.world.clone(), cluster.world.now_ns() + 6 * FAILOVER.as_nanos() as u64);
    *cluster.drops.borrow_mut() = Box::new(move |frame| {
        let Some(Frame::Message(Message::Call { call, .. })) = frame else { return false };
        // It can ask only after the coordinator has repeated the resolve, and has deleted its decision.
        matches!(call, Call::Txn { step: TxnStep::Resolve { .. }, .. }) && world.now_ns() < until_ns
            || matches!(call, Call::Outcome(_)) && world.now_ns() < until_ns + 4 * FAILOVER.as_nanos() as u64
    });
    assert_eq!(append_to_both(cluster), Some(true));
}

/// A child that had the record would get no resolve, and would find the decision deleted.
fn split_in_doubt(seed: u64) {
    with_two_groups(seed, 3, |cluster| {
        commit_in_doubt(cluster);
        let slots = cluster.view().groups[&GroupId(8192)].slots;
        cluster.root_leader().unwrap().request_split(slots).unwrap();
        cluster.wait_until("the split", || cluster.view().groups.len() == 3);
        cluster.run_for(2 * FAILOVER);
        assert!(!cluster.leaders().iter().any(|(_, it)| it.client.has_intents()), "torn by a split");
        assert_eq!(check_atomic(cluster), 1);
    });
}

fn back_up_in_doubt(seed: u64) {
    with_two_groups(seed, 3, |cluster| {
        commit_in_doubt(cluster);
        backup::back_up(cluster);
        backup::gather(cluster);
        assert_eq!(
            backup::restore(cluster, |client| PAIR.map(|key| client.get(KEYS, key).unwrap().is_some())).expect("torn"),
            [true; 2],
            "torn"
        );
    });
}

fn resolve_late(seed: u64) {
    with_two_groups(seed, 3, |cluster| {
        commit_in_doubt(cluster);
        assert_eq!(check_atomic(cluster), 1);
    });
}

/// Holds back the first message between the two leaders that `is_wanted`, and sends it to `group`'s.
fn delay(cluster: &Rc<Cluster>, group: u16, is_wanted: fn(&Message) -> bool) {
    let this = Cell::new(Some(Rc::clone(cluster)));
    *cluster.drops.borrow_mut() = Box::new(move |frame| {
        let Some(Frame::Message(message)) = frame else { return false };
        let (Some(cluster), message) = (is_wanted(message).then(|| this.take()).flatten(), message.clone()) else {
            return false;
        };
        cluster.spawn(async move |cluster| {
            cluster.executor.sleep(FAILOVER).await;
            let [from, to] = [8192 - group, group].map(|group| cluster.view().groups[&GroupId(group)].leader.unwrap());
            cluster.nodes.borrow()[&from].send(to, message);
        });
        true
    });
}

fn report_prepare_late(seed: u64) {
    with_two_groups(seed, 3, |cluster| {
        delay(cluster, 0, |message| matches!(message, Message::Reply { result: Ok(bytes), .. } if bytes.is_empty()));
        assert_eq!(append_to_both(cluster), Some(true));
        assert!(cluster.block_on(async |cluster| cluster.get(PAIR[1]).await.unwrap().is_some()), "torn");
    });
}

/// The reader's coordinator reads its own key last, so only the other group can see the change.
fn read_around_a_commit(seed: u64) {
    with_two_groups(seed, 3, |cluster| {
        delay(cluster, 0, |message| matches!(message, Message::Reply { .. }));
        cluster.spawn(async |cluster| {
            let steps = [b"{b}other", PAIR[1], PAIR[0]].map(|key| (key.to_vec(), Vec::new())).to_vec();
            assert_eq!(transact(&cluster, steps, false).await.unwrap(), None, "torn");
        });
        cluster.run_for(50 * MS);
        assert_eq!(append_to_both(cluster), Some(true));
        cluster.run_for(4 * FAILOVER);
    });
}

#[test]
fn late_and_lost_messages_tear_no_commit() {
    let scenarios = [
        (report_prepare_late as fn(u64), Canary::AbortWhileRunning),
        (resolve_late, Canary::ForgetDecisionEarly),
        (read_around_a_commit, Canary::SkipValidation),
        (split_in_doubt, Canary::IgnorePrepared),
        (back_up_in_doubt, Canary::IgnorePrepared),
    ];
    for (scenario, canary) in scenarios {
        for_each_seed(0..1, scenario);
        finds(Bug::Own(canary), "torn", 0..1, scenario);
    }
}

/// One waits for an outside coordinator, and the other for a group that does not answer.
#[test]
fn a_transaction_that_stays_prepared_keeps_no_other_from_reserving_its_group() {
    for coordinator in [Vec::new(), TxnId { coordinator: GroupId(256), number: 1 }.to_wire()] {
        with_two_groups(0, 1, |cluster| {
            let refusal =
                (!coordinator.is_empty()).then_some("group 8192 has transactions in doubt, or too many at once");
            cluster.root_leader().unwrap().root.host.fs().create_dir("backup".as_ref()).unwrap();
            let prepare = async move |leader: std::sync::Arc<Leader>| {
                let record = Prepare { name: b"forgotten".to_vec(), coordinator, guards: Vec::new() };
                ListDraft::new(&leader).prepare_with(record, None).await
            };
            cluster.block_on(async |cluster| cluster.try_request(Some(PAIR[1]), prepare).await).unwrap();
            cluster.run_for(FAILOVER);
            let steps = PAIR.map(|key| (key.to_vec(), vec![1])).to_vec();
            assert!(cluster.block_on(async |cluster| transact(&cluster, steps, true).await).unwrap().is_some());
            assert!(cluster.leaders().iter().any(|(_, leader)| leader.client.has_intents()));
            let node = cluster.root_leader().unwrap();
            let executor = cluster.world.machine(node.own_node().unwrap()).executor("backup");
            let backup = cluster.block_on(async move |_| node.back_up(super::operations::per_node(), &*executor).await);
            assert_eq!(backup.err().map(|error| error.to_string()).as_deref(), refusal);
        });
    }
}
