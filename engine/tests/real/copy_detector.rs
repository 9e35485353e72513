//! The copy detector, which recognises a copy that was made of an open database.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use corering_engine::{Durability, Engine, Keyspace, Options, ShardId, WriteOptions};

#[test]
fn the_marker_advances_while_a_shards_blocking_thread_is_stalled() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), Options { shards: Some(1), ..Options::default() }).unwrap();
    let ((started_tx, started_rx), (release_tx, release_rx)) = (mpsc::channel(), mpsc::channel::<()>());
    let hold = move || {
        started_tx.send(()).unwrap();
        let _ = release_rx.recv();
    };
    engine.spawn_on(ShardId(0), move |local| local.executor.off_core(Box::new(hold))).unwrap();
    started_rx.recv().unwrap();
    let (start, mut seen) = (Instant::now(), std::collections::BTreeSet::new());
    while seen.len() < 4 && start.elapsed() < Duration::from_secs(20) {
        let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
        engine.client().put(Keyspace::DEFAULT, b"key", b"value", options).wait().unwrap();
        seen.insert(std::fs::read(dir.path().join("pulse")).unwrap());
        std::thread::sleep(Duration::from_millis(5));
    }
    drop(release_tx);
    assert_eq!(seen.len(), 4);
}
