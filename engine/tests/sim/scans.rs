//! Work that scans trigger on a shard. Its memtable is kept sorted, and its tables are compacted
//! further than usual once scans have lost as much time as the compaction costs.

use std::time::Duration;

use corering_engine::{Client, Durability, Engine, Keyspace, Options, Scan, ScanRange, WriteOptions};
use corering_simulator::Sim;

const KS: Keyspace = Keyspace::DEFAULT;
const KEYS: u32 = 300;

async fn put_all(client: &Client, fill: u8) {
    let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
    for key in 0..KEYS {
        client.put(KS, &key.to_be_bytes(), &[fill; 100], options).await.unwrap();
    }
}

async fn check(client: &Client, fill: u8) {
    let snapshot = client.snapshot_async().await.unwrap();
    check_rows(client.scan_async(&snapshot, ScanRange::all(KS)).await.unwrap(), fill);
}

fn check_rows(rows: Scan, fill: u8) {
    let rows: Vec<_> = rows.map(Result::unwrap).collect();
    assert!((0..KEYS).map(|key| key.to_be_bytes().to_vec()).eq(rows.iter().map(|row| row.key.clone())));
    assert!(rows.iter().all(|row| row.value.bytes == [fill; 100]));
}

/// The number of sealed memtables and of sorted runs.
fn sources(engine: &Engine) -> (u64, u64) {
    let stats = engine.stats();
    (stats.sum(|shard| shard.sealed_memtables), stats.sum(|shard| shard.runs))
}

#[test]
fn repeated_scans_trigger_a_compaction() {
    let sim = Sim::new(1);
    let (host, executor) = (sim.host(), sim.executor("test"));
    let outcome = sim.block_on(async move {
        let engine = Engine::open_on(host, Options { shards: Some(1), ..Options::default() }).await.unwrap();
        let client = engine.client();
        for fill in 0..4 {
            put_all(&client, fill).await;
            engine.checkpoint_async().await.unwrap();
        }
        put_all(&client, 4).await;
        executor.sleep(Duration::from_secs(5)).await;
        assert_eq!(sources(&engine), (0, 4), "without scans, so few runs are not compacted");
        check(&client, 4).await;
        executor.sleep(Duration::from_secs(5)).await;
        assert_eq!(sources(&engine), (0, 5), "the memtable is flushed, but one scan does not justify a compaction");
        for _ in 0..100 {
            check(&client, 4).await;
        }
        executor.sleep(Duration::from_secs(1)).await;
        assert_eq!(sources(&engine), (0, 1));
        check(&client, 4).await;
        engine.close_async().await.unwrap();
    });
    outcome.unwrap_or_else(|stop| panic!("{stop}"));
}

#[test]
fn scan_once_sees_its_snapshot_and_leaves_later_puts_unsorted() {
    let sim = Sim::new(1);
    let host = sim.host();
    let outcome = sim.block_on(async move {
        let engine = Engine::open_on(host, Options { shards: Some(2), ..Options::default() }).await.unwrap();
        let client = engine.client();
        for fill in [0, 2] {
            put_all(&client, fill).await;
            let snapshot = client.snapshot_async().await.unwrap();
            for _ in 0..2 {
                put_all(&client, fill + 1).await;
                check_rows(client.scan_once(&snapshot, ScanRange::all(KS)).await.unwrap(), fill);
            }
        }
        let scan_in_op = || client.run(b"", WriteOptions::default(), |tx| tx.scan(ScanRange::all(KS), |_, _| true));
        assert!(scan_in_op().await.unwrap_err().to_string().contains("cannot scan an unordered memtable"));
        check(&client, 3).await;
        scan_in_op().await.unwrap();
        engine.close_async().await.unwrap();
    });
    outcome.unwrap_or_else(|stop| panic!("{stop}"));
}
