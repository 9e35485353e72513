//! Benchmarks transactions against a single put in the same run: single-shard, two-shard, as a
//! batch, and read-only. Also runs a small multi-threaded mix of new orders and payments (after
//! TPC-C), in which every commit is cross-shard.

use std::sync::Barrier;
use std::time::{Duration, Instant};

use corering_benches::data::{Database, KS, RandomNumbers, VALUE, key, options, with_durability};
use corering_engine::{Client, Durability, Transaction, TransactionOptions, WriteBatch};
use criterion::{Criterion, Throughput};

const KEYS: u64 = 100_000;
const DISTRICTS: u64 = 20;
const STOCK: u64 = 5_000;

pub fn benches(c: &mut Criterion) {
    let mut group = c.benchmark_group("txn");
    group.throughput(Throughput::Elements(1));
    group.bench_function("one_put", |b| {
        let database = Database::create("txn", options());
        let (client, mut numbers) = (database.engine.client(), RandomNumbers::new(1, KEYS));
        b.iter(|| {
            client.put(KS, &key(numbers.draw()), &VALUE, with_durability(Durability::Sync)).wait().expect("a put")
        });
    });
    group.bench_function("one_shard", |b| {
        let database = Database::create("txn", options());
        let (client, mut numbers) = (database.engine.client(), RandomNumbers::new(1, KEYS));
        b.iter(|| commit(&client, &[numbers.draw()]));
    });
    group.bench_function("two_shards", |b| {
        let database = Database::create("txn", options());
        let (client, mut numbers) = (database.engine.client(), RandomNumbers::new(1, KEYS));
        b.iter(|| commit(&client, &keys_on_two_shards(&client, &mut numbers)));
    });
    group.bench_function("two_shards_batch", |b| {
        let database = Database::create("txn", options());
        let (client, mut numbers) = (database.engine.client(), RandomNumbers::new(1, KEYS));
        b.iter(|| {
            let mut batch = WriteBatch::new();
            for n in keys_on_two_shards(&client, &mut numbers) {
                batch.put(KS, &key(n), &VALUE);
            }
            client.write_batch(batch, with_durability(Durability::Sync)).wait().expect("a batch")
        });
    });
    group.bench_function("read_only_of_ten", |b| {
        let database = Database::create("txn", options());
        let (client, mut numbers) = (database.engine.client(), RandomNumbers::new(1, KEYS));
        for n in 0..KEYS {
            client.put(KS, &key(n), &VALUE, with_durability(Durability::None)).wait().expect("a put");
        }
        b.iter(|| {
            let options = TransactionOptions { read_only: true, ..TransactionOptions::default() };
            let mut tx = client.begin(options).expect("a transaction");
            for _ in 0..10 {
                tx.get(KS, &key(numbers.draw())).expect("a read");
            }
        });
    });
    for threads in [1, 8, 32] {
        group.bench_function(format!("orders_{threads}_threads"), |b| {
            let database = Database::create("txn", options());
            b.iter_custom(|orders| orders_from(&database.engine.client(), threads, orders));
        });
    }
    group.finish();
}

fn commit(client: &Client, keys: &[u64]) {
    let mut tx = client.begin(TransactionOptions::default()).expect("a transaction");
    keys.iter().for_each(|n| tx.put(KS, &key(*n), &VALUE).expect("a put"));
    tx.commit().wait().expect("a commit");
}

/// Two keys on different shards.
fn keys_on_two_shards(client: &Client, numbers: &mut RandomNumbers) -> [u64; 2] {
    let one = numbers.draw();
    loop {
        let two = numbers.draw();
        if client.shard_of(&key(one)) != client.shard_of(&key(two)) {
            return [one, two];
        }
    }
}

/// Runs new orders, each of which updates its district's counter and ten stock items. Every second
/// transaction is a payment instead.
fn orders_from(client: &Client, threads: u64, orders: u64) -> Duration {
    let (start, end) = (Barrier::new(threads as usize + 1), Barrier::new(threads as usize + 1));
    std::thread::scope(|scope| {
        for thread in 0..threads {
            let share = orders / threads + u64::from(thread < orders % threads);
            let (start, end) = (&start, &end);
            scope.spawn(move || {
                let (mut district, mut stock) =
                    (RandomNumbers::new(thread, DISTRICTS), RandomNumbers::new(thread, STOCK));
                start.wait();
                for n in 0..share {
                    let (district_id, lines) = (district.draw(), if n % 2 == 0 { 10 } else { 1 });
                    let items: Vec<u64> = (0..lines).map(|_| stock.draw()).collect();
                    let order = |tx: &mut Transaction| {
                        let number = increment(tx, format!("district:{district_id}").as_bytes(), true)?;
                        for item in &items {
                            increment(tx, format!("stock:{item}").as_bytes(), false)?;
                        }
                        tx.put(KS, format!("order:{district_id}:{number}").as_bytes(), &VALUE)
                    };
                    client.transact(TransactionOptions::default(), order).expect("an order");
                }
                end.wait();
            });
        }
        start.wait();
        let started = Instant::now();
        end.wait();
        started.elapsed()
    })
}

/// Increments a key. With `for_update` the key is locked first, for hot keys.
fn increment(tx: &mut Transaction, key: &[u8], for_update: bool) -> corering_engine::Result<u64> {
    let found = if for_update { tx.get_for_update(KS, key)? } else { tx.get(KS, key)? };
    let number = found.map_or(0, |value| u64::from_le_bytes(value.bytes[..].try_into().expect("eight bytes"))) + 1;
    tx.put(KS, key, &number.to_le_bytes())?;
    Ok(number)
}
