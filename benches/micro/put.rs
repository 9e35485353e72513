//! Benchmarks puts: durable ones from one and from many threads, unsynced ones, and batches.

use std::sync::Barrier;
use std::time::{Duration, Instant};

use corering_benches::data::{Database, KS, RandomNumbers, VALUE, key, options, with_durability};
use corering_engine::{Client, Durability, WriteBatch};
use criterion::{Criterion, Throughput};

/// The number of keys, which are overwritten repeatedly.
const KEYS: u64 = 100_000;
const BATCH: u64 = 100;

pub fn benches(c: &mut Criterion) {
    let mut group = c.benchmark_group("put");
    group.throughput(Throughput::Elements(1));
    group.bench_function("sync_1_thread", |b| {
        let database = Database::create("put", options());
        b.iter_custom(|puts| put_from(&database.engine.client(), 1, puts, Durability::Sync));
    });
    group.bench_function("sync_16_threads", |b| {
        let database = Database::create("put", options());
        b.iter_custom(|puts| put_from(&database.engine.client(), 16, puts, Durability::Sync));
    });
    group.bench_function("none_1_thread", |b| {
        let database = Database::create("put", options());
        b.iter_custom(|puts| put_from(&database.engine.client(), 1, puts, Durability::None));
    });
    group.throughput(Throughput::Elements(BATCH));
    group.bench_function("sync_batch_of_100", |b| {
        let database = Database::create("batch", options());
        let client = database.engine.client();
        let mut next = 0;
        b.iter(|| {
            next = (next + BATCH) % KEYS;
            client.write_batch(batch_from(next), with_durability(Durability::Sync)).wait().expect("a batch")
        });
    });
    group.finish();
}

/// The time that `threads` threads take for `puts` puts in total. Each thread has one put in
/// flight.
fn put_from(client: &Client, threads: u64, puts: u64, level: Durability) -> Duration {
    let (start, end) = (Barrier::new(threads as usize + 1), Barrier::new(threads as usize + 1));
    std::thread::scope(|scope| {
        for thread in 0..threads {
            let share = puts / threads + u64::from(thread < puts % threads);
            let (start, end) = (&start, &end);
            scope.spawn(move || {
                let mut numbers = RandomNumbers::new(thread, KEYS);
                start.wait();
                for _ in 0..share {
                    client.put(KS, &key(numbers.draw()), &VALUE, with_durability(level)).wait().expect("a put");
                }
                end.wait();
            });
        }
        start.wait();
        let began = Instant::now();
        end.wait();
        began.elapsed()
    })
}

/// A batch of keys that share a hash tag, and so a shard.
fn batch_from(first: u64) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for i in first..first + BATCH {
        let mut tagged = *b"{batch}\0\0\0\0\0\0\0\0\0";
        tagged[8..].copy_from_slice(&i.to_be_bytes());
        batch.put(KS, &tagged, &VALUE);
    }
    batch
}
