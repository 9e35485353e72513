//! Write stalls in the simulation. A single writer that fills log buffer slots, segments and
//! memtables faster than they are written out is blocked, but never indefinitely.

use std::sync::Arc;
use std::time::Duration;

use corering_engine::{Durability, Engine, Error, Keyspace, Options, WriteOptions};
use corering_simulator::Sim;
use futures_lite::future;

const KS: Keyspace = Keyspace::DEFAULT;

fn tiny_options() -> Options {
    Options { shards: Some(1), segment_bytes: 64 << 10, memtable_bytes: 64 << 10, inbox_len: 2, ..Options::default() }
}

fn write_alone(seed: u64, level: Durability) {
    let sim = Sim::new(seed);
    let host = sim.host();
    let outcome = sim.block_on(async move {
        let engine = Engine::open_on(Arc::clone(&host), tiny_options()).await.map_err(|e| e.to_string())?;
        let client = engine.client();
        let options = WriteOptions { durability: Some(level), ..WriteOptions::default() };
        for i in 0..300u32 {
            let value = vec![i as u8; 700 + (i as usize * 37) % 5000];
            client.put(KS, &i.to_be_bytes(), &value, options).await.map_err(|e| e.to_string())?;
        }
        for i in 0..300u32 {
            let value = client.get(KS, &i.to_be_bytes()).map_err(|e| e.to_string())?;
            assert_eq!(value.map(|v| v.bytes.len()), Some(700 + (i as usize * 37) % 5000), "key {i}");
        }
        let stalls = engine.stats().sum(|shard| shard.counters.stalls);
        engine.close_async().await.map_err(|e| e.to_string())?;
        Ok::<u64, String>(stalls)
    });
    match outcome {
        Ok(Ok(stalls)) => assert!(level == Durability::Sync || stalls > 0, "seed {seed}: nothing was ever full"),
        other => panic!("seed {seed} at {level}: {other:?}"),
    }
}

#[test]
fn a_single_writer_never_stalls_indefinitely() {
    for seed in 0..24 {
        write_alone(seed, Durability::None);
        write_alone(seed, Durability::Interval(Duration::from_millis(3)));
        write_alone(seed, Durability::Sync);
    }
}

#[test]
fn a_stalled_write_completes_when_the_engine_closes() {
    for seed in 0..16 {
        let sim = Sim::new(seed);
        let host = sim.host();
        let outcome = sim.block_on(async move {
            let engine = Engine::open_on(host, tiny_options()).await.unwrap();
            let client = engine.client();
            let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
            // The writes are not awaited, so the log has no time to drain.
            let put = |i: u32| client.put(KS, &i.to_be_bytes(), &[7; 3_000], options);
            let results: Vec<_> = (0..60).map(put).collect();
            let stalls = engine.stats().sum(|shard| shard.counters.stalls);
            engine.close_async().await.unwrap();
            for result in results {
                match result.await {
                    Ok(_) | Err(Error::Closed | Error::Busy { .. }) => {}
                    Err(error) => panic!("seed {seed}: {error}"),
                }
            }
            stalls
        });
        match outcome {
            Ok(stalls) => assert!(stalls > 0, "seed {seed}: no write stalled"),
            Err(stop) => panic!("seed {seed}: {stop}"),
        }
    }
}

/// Unsynced writes overtake operations that only wait for the disk: a sync, and a memtable flush,
/// which first makes the log durable.
#[test]
fn an_unsynced_write_does_not_wait_behind_a_sync_or_flush() {
    for seed in 0..8 {
        let sim = Sim::new(seed);
        let host = sim.host();
        let timer = sim.executor("timer");
        let outcome = sim.block_on(async move {
            let engine = Engine::open_on(host, Options { shards: Some(1), ..Options::default() }).await.unwrap();
            // Wait for the second segment to be created, because the first is small.
            timer.sleep(Duration::from_secs(1)).await;
            let client = engine.client();
            let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
            let put = |i: u32| client.put(KS, &i.to_be_bytes(), b"value", options);
            put(0).await.unwrap();
            let synced = client.sync();
            assert!(put(1).is_ready() && !synced.is_ready(), "seed {seed}");
            synced.await.unwrap();
            let mut checkpoint = Box::pin(engine.checkpoint_async());
            assert!(future::poll_once(&mut checkpoint).await.is_none(), "seed {seed}: the flush finished immediately");
            // Few enough to fit in the log's memory.
            for number in 2..1_000 {
                assert!(put(number).is_ready(), "seed {seed}, write {number}");
                future::yield_now().await;
            }
            checkpoint.await.unwrap();
            engine.close_async().await.unwrap();
        });
        outcome.unwrap_or_else(|stop| panic!("seed {seed}: {stop}"));
    }
}

#[test]
fn a_record_larger_than_a_segment_gets_a_larger_segment() {
    for seed in 0..8 {
        let sim = Sim::new(seed);
        let host = sim.host();
        let outcome = sim.block_on(async move {
            let engine = Engine::open_on(host, tiny_options()).await.unwrap();
            let client = engine.client();
            let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
            // The new segment must also hold the partly built batch.
            for (i, len) in [100, 200_000, 777, 300_001].into_iter().enumerate() {
                client.put(KS, &[i as u8], &vec![i as u8; len], options).await.unwrap();
            }
            engine.checkpoint_async().await.unwrap();
            for (i, len) in [100, 200_000, 777, 300_001].into_iter().enumerate() {
                assert_eq!(client.get(KS, &[i as u8]).unwrap().unwrap().bytes, vec![i as u8; len]);
            }
            engine.close_async().await.unwrap();
        });
        outcome.unwrap_or_else(|stop| panic!("seed {seed}: {stop}"));
    }
}
