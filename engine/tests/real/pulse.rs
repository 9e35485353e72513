//! The copy detector, which recognises a copy that was made of an open database.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use corering_engine::{Durability, Engine, Keyspace, Options, ShardId, WriteOptions};

#[test]
fn it_goes_on_while_a_sync_holds_up_the_thread_beside_a_shard() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), Options { shards: Some(1), ..Options::default() }).unwrap();
    let ((tell, held), (let_go, holding)) = (mpsc::channel(), mpsc::channel::<()>());
    let hold = move || {
        tell.send(()).unwrap();
        let _ = holding.recv();
    };
    engine.spawn_on(ShardId(0), move |local| local.executor.off_core(Box::new(hold))).unwrap();
    held.recv().unwrap();
    let (began, mut seen) = (Instant::now(), std::collections::BTreeSet::new());
    while seen.len() < 4 && began.elapsed() < Duration::from_secs(20) {
        let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
        engine.client().put(Keyspace::DEFAULT, b"key", b"value", options).wait().unwrap();
        seen.insert(std::fs::read(dir.path().join("pulse")).unwrap());
        std::thread::sleep(Duration::from_millis(5));
    }
    drop(let_go);
    assert_eq!(seen.len(), 4);
}
