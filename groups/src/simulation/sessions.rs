//! Laws 21 and 22: a lock stays with its session through splits, and is freed only by its end.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use corering_engine::{Acquire, Error, FencingToken, Grant, Mode, NewSession, Result, SessionKey, Wait};
use corering_simulator::Link;

use super::cluster::{Cluster, FAILOVER, MS, with_cluster, with_machines};
use super::costs::fast_machine;
use super::{Bug, Canary, EngineCanary, finds, for_each_seed};
use crate::frames::{Call, Frame, Message};

const LOCKS: u8 = 8;

/// The session is renewed until the flag is cleared.
fn open_session(cluster: &Rc<Cluster>) -> (SessionKey, Rc<Cell<bool>>) {
    let key = cluster.block_on(async |cluster| {
        let create = cluster.request(None, async |leader| {
            leader.client.create_session(NewSession { ttl: 1000 * MS, label: Vec::new() }).await
        });
        create.await.unwrap()
    });
    let is_renewed = Rc::new(Cell::new(true));
    let flag = Rc::clone(&is_renewed);
    cluster.spawn(async move |cluster| {
        while flag.get() {
            cluster.request(None, async move |leader| leader.client.keep_alive(key)).await.unwrap();
            cluster.executor.sleep(100 * MS).await;
        }
    });
    (key, is_renewed)
}

/// The brace gives the stored key of a hold another hash tag than its name.
async fn acquire(cluster: &Cluster, session: SessionKey, lock: u8) -> Result<Grant> {
    let name = [b'}', lock];
    let acquire = cluster.request(Some(&name), async move |leader| {
        leader.admit_session(session).await.map_err(|_| Error::Closed)?;
        let request = Acquire { session, mode: Mode::Exclusive, wait: Wait::No, lease: None, durability: None };
        leader.client.acquire(&name, request).await
    });
    acquire.await
}

fn acquire_all(cluster: &Rc<Cluster>, session: SessionKey) -> Vec<Result<Grant>> {
    cluster.block_on(async move |cluster| {
        let mut grants = Vec::new();
        for lock in 0..LOCKS {
            grants.push(acquire(&cluster, session, lock).await);
        }
        grants
    })
}

/// It does not expire during a run.
async fn open_lasting_session(cluster: &Cluster) -> SessionKey {
    let create = cluster.request(None, async |leader| {
        leader.client.create_session(NewSession { ttl: 600_000 * MS, label: Vec::new() }).await
    });
    create.await.unwrap()
}

pub const GRANTS: &str = "locks granted";

/// The locks as the clients of a history see them: the last token, and its session until that ends.
#[derive(Default)]
pub struct Locks(RefCell<BTreeMap<u8, (FencingToken, Option<SessionKey>)>>);

impl Locks {
    /// Opens a session, takes some locks, and ends it a while later.
    pub async fn hold_some(&self, cluster: &Cluster) {
        let session = open_lasting_session(cluster).await;
        for lock in (0..LOCKS).filter(|_| cluster.below(2) == 0) {
            let Ok(Grant { token, .. }) = acquire(cluster, session, lock).await else {
                cluster.count("locks refused", 1);
                continue;
            };
            if let Some((last, holder)) = self.0.borrow_mut().insert(lock, (token, Some(session))) {
                assert!(holder.is_none(), "a lock has two holders");
                assert!(last < token, "a fencing token did not rise");
            }
            cluster.count(GRANTS, 1);
        }
        cluster.executor.sleep(cluster.below(1500) as u32 * MS).await;
        self.0.borrow_mut().values_mut().for_each(|(_, holder)| _ = holder.take_if(|holder| *holder == session));
        // A repeated request finds no session.
        let _ = cluster.request(None, async move |leader| leader.client.kill_session(session.id).await).await;
    }
}

/// Waits until a new session has got every lock.
pub fn await_free_locks(cluster: &Rc<Cluster>) {
    let session = cluster.block_on(async |cluster| open_lasting_session(&cluster).await);
    cluster.wait_until("the locks of ended sessions", || acquire_all(cluster, session).iter().all(Result::is_ok));
}

fn run(seed: u64) {
    with_cluster(
        seed,
        3,
        Link::RELIABLE,
        |_| (),
        |cluster| {
            let (holder, is_renewed) = open_session(cluster);
            let first = acquire_all(cluster, holder);
            cluster.split_into(2);
            *cluster.drops.borrow_mut() = Box::new(|frame| {
                matches!(frame, Some(Frame::Message(Message::Call { call: Call::Sessions { .. }, .. })))
            });
            cluster.settle();
            cluster.run_for(10 * FAILOVER);
            *cluster.drops.borrow_mut() = Box::new(|_| false);
            let (rival, _) = open_session(cluster);
            assert!(acquire_all(cluster, rival).iter().all(Result::is_err), "a lock has two holders");
            is_renewed.set(false);
            cluster.run_for(2000 * MS);
            assert!(acquire_all(cluster, holder).iter().all(Result::is_err), "an ended session came back");
            for (first, second) in first.into_iter().zip(acquire_all(cluster, rival)) {
                assert!(first.unwrap().token < second.unwrap().token);
            }
        },
    );
}

#[test]
fn a_lock_is_freed_only_by_the_end_of_its_session() {
    for_each_seed(0..2, run);
    for bug in [
        Bug::Own(Canary::EndGuestsOnSilence),
        Bug::Engine(EngineCanary::TimeGuestSessions),
        Bug::Engine(EngineCanary::SplitByStoredKey),
    ] {
        finds(bug, "two holders", 0..2, run);
    }
}

#[test]
fn a_lock_passes_on_without_waiting_for_the_regular_check_of_guests() {
    const HOLDERS: u32 = 20;
    let hand_over = async |cluster: Rc<Cluster>| {
        let started_ns = cluster.world.now_ns();
        for _ in 0..HOLDERS {
            let session = open_lasting_session(&cluster).await;
            while acquire(&cluster, session, 0).await.is_err() {
                cluster.executor.sleep(MS).await;
            }
            cluster.request(None, async move |leader| leader.client.kill_session(session.id).await).await.unwrap();
            let check = cluster.request(Some(b"}\0"), async move |leader| {
                leader.check_guest(session.id);
                Ok(())
            });
            check.await.unwrap();
        }
        Duration::from_nanos(cluster.world.now_ns() - started_ns) / HOLDERS
    };
    let run = |cluster: &Rc<Cluster>| {
        cluster.split_into(2);
        cluster.settle();
        cluster.block_on(hand_over)
    };
    let each = with_machines(0, 3, Some(fast_machine(0)), Link::RELIABLE, |_| (), run);
    let tick = FAILOVER / 7;
    assert!(each < tick / 2, "{each:?}");
}
