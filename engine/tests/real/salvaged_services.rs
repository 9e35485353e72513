//! Queues and sagas work after a salvage, whichever block was damaged.

use std::collections::BTreeMap;
use std::path::Path;

use corering_engine::salvage::salvage;
use corering_engine::services::queue::{NewMessage, Queue, Retry};
use corering_engine::services::saga::{Plan, RunState, Saga, Step};
use corering_engine::{Compression, Durability, Engine, Keyspace, Options};

const MESSAGES: u64 = 450;
const RUNS: u64 = 200;

fn open(dir: &Path) -> Engine {
    let options =
        Options { shards: Some(1), durability: Durability::None, compression: Compression::None, ..Options::default() };
    Engine::open(dir, options).unwrap()
}

fn fill(dir: &Path, queue: &Queue, saga: &Saga) {
    let (engine, plan) = (open(dir), Plan { steps: vec![Step::named("a")], ..Plan::default() });
    let db = engine.client();
    let message = |n| NewMessage { ordering_key: (n % 8 > 1).then(|| vec![(n % 50) as u8]), ..NewMessage::new("body") };
    db.call(queue.send_many((0..MESSAGES).map(message).collect()).unwrap()).wait().unwrap();
    let first = db.call(queue.receive(1, None).unwrap().once()).wait().unwrap().remove(0);
    db.call(queue.reject(first.receipt, Retry::Never, b"").unwrap()).wait().unwrap();
    let second = db.call(queue.receive(1, None).unwrap().once()).wait().unwrap().remove(0);
    db.call(queue.ack(vec![second.receipt]).unwrap()).wait().unwrap();
    (0..RUNS).for_each(|n| drop(db.call(saga.start(Some(&n.to_be_bytes()), &plan, b"").unwrap()).wait().unwrap()));
    engine.compact().unwrap();
    engine.close().unwrap();
}

/// Does all work. Returns the numbers of messages, dead letters and runs.
fn drain(dir: &Path, queue: &Queue, saga: &Saga) -> [u64; 3] {
    let (engine, mut last_of_key) = (open(dir), BTreeMap::new());
    let db = engine.client();
    while let Some(message) = db.call(queue.receive(1, None).unwrap().once()).wait().unwrap().pop() {
        assert!(last_of_key.insert(message.ordering_key, message.receipt.id) < Some(message.receipt.id));
        db.call(queue.ack(vec![message.receipt]).unwrap()).wait().unwrap();
    }
    while let Some(task) = db.call(saga.claim(1).unwrap().once()).wait().unwrap().pop() {
        db.call(saga.complete(&task.run.id, task.token, b"").unwrap()).wait().unwrap();
    }
    let runs: Vec<_> = (0..RUNS).filter_map(|n| db.call(saga.run(&n.to_be_bytes()).unwrap()).wait().unwrap()).collect();
    assert!(runs.iter().all(|run| run.state == RunState::Completed));
    let stats = db.queue_stats(queue).unwrap().unwrap();
    assert_eq!(stats.depth, 0);
    [stats.acknowledged + stats.dead, stats.dead, runs.len() as u64]
}

#[test]
fn every_surviving_message_and_run_is_processed_and_every_loss_is_named() {
    let (home, queue, saga) = (tempfile::tempdir().unwrap(), Queue::named("q").unwrap(), Saga::named("s{t}").unwrap());
    let source = home.path().join("source");
    fill(&source, &queue, &saga);
    let tables = source.join("shard-0000/tables").read_dir().unwrap().map(|entry| entry.unwrap().path());
    let table = tables.max().unwrap();
    let (intact, mut outcomes) = (std::fs::read(&table).unwrap(), Vec::new());
    for offset in (100..intact.len()).step_by(3500) {
        let (mut damaged, target) = (intact.clone(), tempfile::tempdir().unwrap());
        damaged[offset] ^= 0xff;
        std::fs::write(&table, damaged).unwrap();
        let losses = salvage(&source, target.path(), &mut |_| ()).unwrap().losses;
        let is_named = |name| losses.iter().any(|loss| loss.what.contains(name));
        let outcome @ [messages, _, runs] = drain(target.path(), &queue, &saga);
        assert!(
            messages == MESSAGES || messages > MESSAGES / 2 && is_named("the queue \"q\""),
            "{offset}: {outcome:?}"
        );
        assert!(runs == RUNS || runs > RUNS / 2 && is_named("the saga \"s{t}\""), "{offset}: {outcome:?}");
        outcomes.push(outcome);
    }
    assert!(outcomes.contains(&[MESSAGES, 1, RUNS]), "{outcomes:?}");
    assert!(
        outcomes.iter().any(|[messages, ..]| *messages < MESSAGES) && outcomes.iter().any(|[.., runs]| *runs < RUNS)
    );
}

#[test]
fn a_prepared_transaction_on_a_queue_survives_damage_elsewhere() {
    let (home, queue) = (tempfile::tempdir().unwrap(), Queue::named("q").unwrap());
    let (source, target) = (home.path().join("source"), home.path().join("target"));
    let engine = open(&source);
    let db = engine.client();
    for key in 0..1000_u32 {
        db.put(Keyspace(0), &key.to_be_bytes(), &[7; 200], Default::default()).wait().unwrap();
    }
    let send = || queue.send_many(vec![NewMessage::new("body")]).unwrap().map(drop);
    db.call(send()).wait().unwrap();
    let mut tx = db.begin(Default::default()).unwrap();
    tx.call(send()).unwrap();
    tx.prepare("p").wait().unwrap();
    drop(tx);
    engine.compact().unwrap();
    engine.close().unwrap();
    let table = source.join("shard-0000/tables").read_dir().unwrap().map(|entry| entry.unwrap().path()).max().unwrap();
    let mut bytes = std::fs::read(&table).unwrap();
    bytes[50_000] ^= 1;
    std::fs::write(&table, bytes).unwrap();

    let losses = salvage(&source, &target, &mut |_| ()).unwrap().losses;
    assert!(losses.iter().any(|loss| loss.what.contains("the queue \"q\" was not checked")), "{losses:?}");
    let engine = open(&target);
    engine.client().commit_prepared("p").wait().unwrap();
    assert_eq!(engine.client().queue_stats(&queue).unwrap().unwrap().depth, 2);
}
