//! A watch reports every expiry, even if a flush or a compaction comes before the key's delete.

use std::time::Duration;

use corering_engine::canary::Canary;
use corering_engine::{Engine, Expiry, Keyspace, Options, WatchKeys, WatchOptions, What, WriteOptions};

use crate::bulk_load::{simulate, with_engine};
use crate::joining::text;
use crate::planted::assert_detected;
use crate::support::for_each_seed;

/// Several batches of deletes.
const KEYS: usize = 4000;

fn run(seed: u64) -> Result<(), String> {
    simulate(seed, async |sim, host| {
        let body = async |engine: &Engine| {
            let (client, timer) = (engine.client(), sim.executor("timer"));
            let due_ms = client.clock().wall_ms() + 30_000;
            let expiring = WriteOptions { expiry: Expiry::at_ms(due_ms), ..WriteOptions::default() };
            for number in 0..KEYS {
                client.put(Keyspace::DEFAULT, &number.to_be_bytes(), b"value", expiring).await.map_err(text)?;
            }
            if seed.is_multiple_of(2) {
                engine.checkpoint_async().await.map_err(text)?;
            }
            let all = WatchKeys::Prefix(Vec::new());
            let watch = client.watch(Keyspace::DEFAULT, all, WatchOptions::default()).map_err(text)?;
            timer.sleep(Duration::from_millis(due_ms - client.clock().wall_ms())).await;
            engine.compact_async().await.map_err(text)?;
            timer.sleep(Duration::from_secs(5)).await;
            let mut reported = 0;
            while let Some(event) = watch.try_next().map_err(text)? {
                reported += event.changes.iter().filter(|change| matches!(change.what, What::Deleted)).count();
            }
            if reported == KEYS { Ok(()) } else { Err(format!("{reported} of {KEYS} expiries were reported")) }
        };
        with_engine(&host, Options { shards: Some(2), ..Options::default() }, body).await
    })
}

#[test]
fn compaction_keeps_an_expired_value_until_watches_are_told() {
    for_each_seed(0..4, run);
    assert_detected(Canary::DropUnreportedExpiry, 4, run, &["expiries were reported"]);
}
