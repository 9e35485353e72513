//! Corering through the Rust API.

use std::collections::VecDeque;
use std::ops::Bound;
use std::path::Path;
use std::time::Instant;

use corering_engine::{
    Client, Durability, Engine, Expiry, Keyspace, LoadOrder, Options, Pending, ScanRange, WriteBatch, WriteOptions,
};

use super::{AsyncRun, Cursor, Direction, Level, NamedKeyspace, Order, Outcome, Session, Store, Tuning, pairs, touch};
use crate::data::{Key, Values};

const KS: Keyspace = Keyspace::DEFAULT;
const KEYSPACE_NAME: &str = "named";

pub struct Corering {
    engine: Engine,
    tuning: Tuning,
}

impl Corering {
    pub fn open(dir: &Path, tuning: Tuning) -> Outcome<Box<dyn Store>> {
        let mut options = Options::default();
        if let Tuning::Memtables(bytes) = tuning {
            let processors = std::thread::available_parallelism().map_or(1, |n| n.get() as u64);
            options.memtable_bytes = bytes / processors;
        }
        if let Tuning::Budget(bytes) = tuning {
            options.memory = Some(bytes);
        }
        let engine = Engine::open(dir, options).map_err(|error| error.to_string())?;
        Ok(Box::new(Corering { engine, tuning }))
    }
}

fn write_options(level: Level) -> WriteOptions {
    let durability = match level {
        Level::Durable => Durability::Sync,
        Level::NoWait => Durability::None,
    };
    WriteOptions { durability: Some(durability), ..WriteOptions::default() }
}

impl Store for Corering {
    fn session(&self) -> Outcome<Box<dyn Session + '_>> {
        Ok(Box::new(CoreringSession { client: self.engine.client() }))
    }

    fn settings(&self) -> String {
        format!(
            "durable: Durability::Sync; not waiting: Durability::None; {} shards; {}",
            self.engine.shard_count(),
            self.tuning.describe()
        )
    }

    fn load(&self, keys: &[Key], values: &mut Values) -> Outcome<()> {
        put_all(&self.engine.client(), KS, keys, values)?;
        match self.tuning {
            Tuning::Defaults | Tuning::MemoryLimit | Tuning::Budget(_) => self.compact(),
            Tuning::Memtables(_) if self.engine.stats().sum(|shard| shard.tables) == 0 => Ok(()),
            Tuning::Memtables(_) => Err("the memtables did not hold all keys".to_owned()),
        }
    }

    fn put_async(&self, run: &mut dyn AsyncRun, values: &mut Values) -> Option<Outcome<()>> {
        Some(put_async(&self.engine.client(), run, values))
    }

    fn cursor(&self) -> Outcome<Box<dyn Cursor + '_>> {
        let client = self.engine.client();
        let cursor = client.snapshot().and_then(|snapshot| client.cursor(&snapshot, ScanRange::all(KS)));
        Ok(Box::new(CoreringCursor { cursor: cursor.map_err(|error| error.to_string())?, client }))
    }

    fn estimate_bytes(&self, from: &Key, to: &Key) -> Outcome<u64> {
        let estimate = self.engine.client().estimate(range(from, to));
        estimate.map(|estimate| estimate.bytes).map_err(|error| error.to_string())
    }

    fn delete_range(&self, from: &Key, to: &Key, level: Level) -> Outcome<()> {
        finish(Some(self.engine.client().delete_range(range(from, to), write_options(level))))
    }

    fn compact(&self) -> Outcome<()> {
        self.engine.compact().map_err(|error| error.to_string())
    }

    fn bulk_load(&self, order: Order, keys: &mut dyn Iterator<Item = Key>, values: &mut Values) -> Outcome<()> {
        let order = if order == Order::Sorted { LoadOrder::Sorted } else { LoadOrder::Unsorted };
        let mut load = self.engine.client().load(order).map_err(|error| error.to_string())?;
        for key in keys {
            load.put(KS, &key, values.take(1), Expiry::NEVER).map_err(|error| error.to_string())?;
        }
        finish(Some(load.commit()))
    }

    fn load_keyspace(&self, keys: &[Key], values: &mut Values) -> Outcome<Box<dyn NamedKeyspace + '_>> {
        let client = self.engine.client();
        let keyspace = client.create_keyspace(KEYSPACE_NAME).wait().map_err(|error| error.to_string())?;
        put_all(&client, keyspace, keys, values)?;
        self.compact()?;
        Ok(Box::new(CoreringSession { client }))
    }
}

fn range(from: &Key, to: &Key) -> ScanRange {
    ScanRange { lower: Bound::Included(from.to_vec()), upper: Bound::Excluded(to.to_vec()), ..ScanRange::all(KS) }
}

fn put_all(client: &Client, keyspace: Keyspace, keys: &[Key], values: &mut Values) -> Outcome<()> {
    let mut in_flight = VecDeque::new();
    for key in keys {
        in_flight.push_back(client.put(keyspace, key, values.take(1), write_options(Level::NoWait)));
        if in_flight.len() == 64 {
            finish(in_flight.pop_front())?;
        }
    }
    while !in_flight.is_empty() {
        finish(in_flight.pop_front())?;
    }
    finish(Some(client.sync()))
}

fn finish<T>(pending: Option<Pending<T>>) -> Outcome<()> {
    pending.map_or(Ok(()), |pending| pending.wait().map(drop).map_err(|error| error.to_string()))
}

fn put_async(client: &Client, run: &mut dyn AsyncRun, values: &mut Values) -> Outcome<()> {
    let mut in_flight: VecDeque<(Pending<_>, Instant)> = VecDeque::new();
    while let Some(key) = run.next() {
        in_flight.push_back((client.put(KS, &key, values.take(1), write_options(Level::Durable)), Instant::now()));
        // Collect completed puts, and block on the oldest only when `depth` are in flight.
        while in_flight.len() >= run.depth() || in_flight.front().is_some_and(|(oldest, _)| oldest.is_ready()) {
            let Some((oldest, began)) = in_flight.pop_front() else { break };
            finish(Some(oldest))?;
            run.done(began);
        }
    }
    for (oldest, began) in in_flight {
        finish(Some(oldest))?;
        run.done(began);
    }
    Ok(())
}

struct CoreringSession {
    client: Client,
}

impl Session for CoreringSession {
    fn take_first(&mut self) -> Option<Outcome<()>> {
        let take = || {
            let mut scan = self.client.scan(&self.client.view()?, ScanRange::all(KS))?;
            let (key, _) = scan.next_ref()?.expect("the queue is not empty");
            self.client.delete(KS, key, write_options(Level::NoWait)).wait().map(drop)
        };
        Some(take().map_err(|error| error.to_string()))
    }

    fn put(&mut self, key: &[u8], value: &[u8], level: Level) -> Outcome<()> {
        finish(Some(self.client.put(KS, key, value, write_options(level))))
    }

    fn batch(&mut self, keys: &[Key], values: &[u8], level: Level) -> Outcome<()> {
        let mut batch = WriteBatch::new();
        for (key, value) in pairs(keys, values) {
            batch.put(KS, key, value);
        }
        finish(Some(self.client.write_batch(batch, write_options(level))))
    }

    fn get(&mut self, key: &[u8]) -> Outcome<Option<u64>> {
        let found = self.client.get_with(KS, key, |value| value.map(|value| touch(value.bytes)));
        found.map_err(|error| error.to_string())
    }

    fn multi_get(&mut self, keys: &[Key]) -> Outcome<usize> {
        let keys: Vec<&[u8]> = keys.iter().map(|key| key.as_slice()).collect();
        let mut found = 0;
        // Borrow the values without copying, as the peers do.
        let read = self.client.multi_get_with(KS, &keys, |value| {
            found += usize::from(value.is_some_and(|value| touch(value.bytes) > 0));
        });
        read.map(|()| found).map_err(|error| error.to_string())
    }

    fn scan(&mut self, from: &[u8], rows: u64) -> Outcome<u64> {
        let scan = || {
            let snapshot = self.client.snapshot()?;
            let lower = Bound::Included(from.to_vec());
            let mut scan = self.client.scan(&snapshot, ScanRange { lower, ..ScanRange::all(KS) })?;
            let mut seen = 0;
            while seen < rows {
                let Some((key, value)) = scan.next_ref()? else { break };
                std::hint::black_box(touch(key) + touch(value.bytes));
                seen += 1;
            }
            Ok(seen)
        };
        scan().map_err(|error: corering_engine::Error| error.to_string())
    }
}

impl NamedKeyspace for CoreringSession {
    fn drop_keyspace(&mut self) -> Outcome<()> {
        let existed = self.client.drop_keyspace(KEYSPACE_NAME).wait().map_err(|error| error.to_string())?;
        if existed { Ok(()) } else { Err("the keyspace did not exist".to_owned()) }
    }
}

struct CoreringCursor {
    client: Client,
    cursor: corering_engine::Cursor,
}

impl Cursor for CoreringCursor {
    fn seek_and_step(&mut self, key: &Key, direction: Direction, steps: u64) -> Outcome<u64> {
        let cursor = &mut self.cursor;
        let mut read = || {
            let mut row = if direction == Direction::Forward { cursor.seek(key)? } else { cursor.seek_back(key)? };
            let mut seen = 0;
            while let Some((key, value)) = row {
                std::hint::black_box(touch(key) + touch(value.bytes));
                seen += 1;
                if seen > steps {
                    break;
                }
                row = if direction == Direction::Forward { cursor.next()? } else { cursor.prev()? };
            }
            Ok(seen)
        };
        read().map_err(|error: corering_engine::Error| error.to_string())
    }

    fn count_from(&mut self, key: &Key) -> Outcome<u64> {
        let range = ScanRange { lower: Bound::Included(key.to_vec()), ..ScanRange::all(KS) };
        self.client.count(range).map_err(|error| error.to_string())
    }
}
