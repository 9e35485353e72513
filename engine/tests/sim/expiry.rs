//! Key expiry while the wall clock jumps backward or forward.

use std::rc::Rc;
use std::time::Duration;

use corering_engine::runtime::Executor;
use corering_engine::{Engine, Error, Expiry, Fate, Keyspace, Options, ScanRange, TxError, WriteOptions};
use corering_simulator::{CrashKind, Sim};

const KS: Keyspace = Keyspace::DEFAULT;
const HOUR_MS: i64 = 3_600_000;

struct World {
    sim: Rc<Sim>,
    engine: Engine,
    timer: Rc<dyn Executor>,
}

impl World {
    async fn open(sim: &Rc<Sim>) -> World {
        let options =
            Options { shards: Some(2), segment_bytes: 1 << 20, memtable_bytes: 1 << 20, ..Options::default() };
        let engine = Engine::open_on(sim.host(), options).await.unwrap();
        World { sim: Rc::clone(sim), engine, timer: sim.executor("timer") }
    }

    /// Puts a key that expires `ttl_ms` from now.
    async fn put(&self, key: &str, ttl_ms: i64) {
        let now_ms = self.sim.host().clock().wall_ms();
        let options =
            WriteOptions { expiry: Expiry::at_ms(now_ms.saturating_add_signed(ttl_ms)), ..WriteOptions::default() };
        self.engine.client().put(KS, key.as_bytes(), b"value", options).await.unwrap();
    }

    async fn sleep_ms(&self, ms: u64) {
        self.timer.sleep(Duration::from_millis(ms)).await;
    }

    /// The visible keys, cross-checked through every read path.
    async fn keys(&self) -> Vec<String> {
        let client = self.engine.client();
        let view = client.view().unwrap();
        let scan = client.scan(&view, ScanRange::all(KS)).unwrap();
        let found: Vec<Vec<u8>> = scan.map(|entry| entry.unwrap().key).collect();
        for key in ["short", "long", "later", "last"] {
            let exists = found.iter().any(|found| found == key.as_bytes());
            assert_eq!(client.get(KS, key.as_bytes()).unwrap().is_some(), exists, "{key} by get");
            let in_op = client.run(key.as_bytes(), WriteOptions::default(), move |tx| tx.has(KS, key.as_bytes()));
            assert_eq!(in_op.await.unwrap(), exists, "{key} in an atomic operation");
        }
        found.into_iter().map(|key| String::from_utf8(key).unwrap()).collect()
    }
}

#[test]
fn no_step_of_the_clock_makes_a_committed_transaction_uncommitted() {
    for (before_commit, after_commit) in [(0, 2), (-2, 0), (2, 0), (0, 100)] {
        let sim = Rc::new(Sim::new(0));
        let result = sim.block_on(async {
            let world = World::open(&sim).await;
            let client = world.engine.client();
            let mut tx = client.begin(Default::default()).unwrap();
            let id = tx.id();
            tx.put(KS, b"key", b"value").unwrap();
            sim.jump_wall_ms(before_commit * HOUR_MS);
            tx.commit().await.unwrap();
            sim.jump_wall_ms(after_commit * HOUR_MS);
            world.keys().await;
            sim.jump_wall_ms(-(before_commit + after_commit) * HOUR_MS);
            let is_forgotten = |fate| matches!(fate, Err(Error::Tx(TxError::Forgotten { .. })));
            let fate = client.fate(id).await;
            assert!(if after_commit > 0 { is_forgotten(fate) } else { matches!(fate, Ok(Fate::Committed(_))) });
            let unused = client.begin(Default::default()).unwrap().id();
            let fate = client.fate(unused).await;
            assert!(if after_commit > 24 { is_forgotten(fate) } else { matches!(fate, Ok(Fate::NotCommitted)) });
            drop(tx);
            world.engine.close_async().await.unwrap();
        });
        result.unwrap();
        sim.power_off();
    }
}

#[test]
fn expired_keys_stay_expired_when_the_clock_is_set_back() {
    for seed in 0..8 {
        let sim = Rc::new(Sim::new(seed));
        let inner = Rc::clone(&sim);
        let before = sim.block_on(async move {
            let world = World::open(&inner).await;
            world.put("short", 1_000).await;
            world.put("long", 10_000).await;
            world.sleep_ms(1_500).await;
            assert_eq!(world.keys().await, ["long"]);
            inner.jump_wall_ms(-HOUR_MS);
            // The engine has not read the clock since the jump.
            world.put("later", 1_000).await;
            assert_eq!(world.keys().await, ["later", "long"]);
            world.sleep_ms(1_500).await;
            assert_eq!(world.keys().await, ["long"], "time keeps advancing");
            // Persisting the clock jump takes a moment.
            if seed % 2 == 0 {
                world.engine.compact_async().await.unwrap();
                assert_eq!(world.keys().await, ["long"]);
            }
            world.put("last", 1_000).await;
            std::mem::forget(world);
        });
        before.unwrap_or_else(|stop| panic!("seed {seed}: {stop}"));
        sim.crash(if seed % 4 < 2 { CrashKind::Machine } else { CrashKind::Process });
        let inner = Rc::clone(&sim);
        let after = sim.block_on(async move {
            let world = World::open(&inner).await;
            assert_eq!(world.keys().await, ["last", "long"], "after a crash");
            world.engine.close_async().await.unwrap();
        });
        after.unwrap_or_else(|stop| panic!("seed {seed}: {stop}"));
        sim.power_off();
    }
}

#[test]
fn expired_keys_stay_expired_when_the_clock_is_set_back_while_closed() {
    let sim = Rc::new(Sim::new(1));
    let inner = Rc::clone(&sim);
    let result = sim.block_on(async move {
        let world = World::open(&inner).await;
        world.put("short", 1_000).await;
        world.put("long", 10_000).await;
        world.sleep_ms(1_500).await;
        world.engine.close_async().await.unwrap();
        drop(world);
        for _ in 0..2 {
            inner.jump_wall_ms(-HOUR_MS);
            let world = World::open(&inner).await;
            assert_eq!(world.keys().await, ["long"]);
            world.put("later", 1_000).await;
            assert_eq!(world.keys().await, ["later", "long"]);
            world.sleep_ms(1_500).await;
            assert_eq!(world.keys().await, ["long"]);
            world.engine.close_async().await.unwrap();
        }
    });
    result.unwrap();
    sim.power_off();
}

#[test]
fn a_temporary_forward_clock_jump_expires_no_key_written_later() {
    let sim = Rc::new(Sim::new(2));
    let inner = Rc::clone(&sim);
    let result = sim.block_on(async move {
        let world = World::open(&inner).await;
        world.put("short", HOUR_MS).await;
        inner.jump_wall_ms(9_000 * 24 * HOUR_MS);
        assert!(world.keys().await.is_empty());
        inner.jump_wall_ms(-9_000 * 24 * HOUR_MS);
        world.put("long", HOUR_MS).await;
        world.put("later", 1_000).await;
        assert_eq!(world.keys().await, ["later", "long"]);
        world.sleep_ms(1_500).await;
        assert_eq!(world.keys().await, ["long"]);
        world.engine.close_async().await.unwrap();
    });
    result.unwrap();
    sim.power_off();
}
