//! A common interface to the embedded key-value stores under comparison.
//!
//! Guards: each call does the same work on the same bytes in every system, and touches the data
//! that it reads. A system's `settings` reports its durability and memory configuration.

mod c_abi;
mod corering;
mod fjall;
mod lmdb;
mod redb;
pub mod rocksdb;

use std::path::Path;

use crate::data::{Key, Values};

/// An error message for the report.
pub type Fault = String;
pub type Outcome<T> = Result<T, Fault>;

/// When a write is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Level {
    /// Once it is durable on disk.
    Durable,
    /// Immediately. Uses the level that survives a process kill, if the system has one.
    NoWait,
}

/// Options for opening a database.
#[derive(Clone, Copy, Debug)]
pub struct StoreOptions {
    /// The level of the writes to come. Some systems need it at open.
    pub level: Level,
    pub tuning: Tuning,
}

/// Deviations from a system's default settings, other than durability.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tuning {
    Defaults,
    /// The defaults under a memory limit. Only redb deviates: its default cache of 1 GiB would get
    /// the process killed.
    MemoryLimit,
    /// Memtables of this total size in bytes, so that written data stays in memory and in the log.
    Memtables(u64),
    /// Corering's `memory` setting, in bytes.
    Budget(u64),
}

impl Tuning {
    /// For the report.
    pub fn describe(self) -> String {
        match self {
            Tuning::Defaults | Tuning::MemoryLimit => "otherwise defaults".to_owned(),
            Tuning::Memtables(bytes) => format!("tuned: memtables of up to {} MiB in total", bytes >> 20),
            Tuning::Budget(bytes) => format!("memory = {} MiB; otherwise defaults", bytes >> 20),
        }
    }
}

/// An open database. Dropping it closes it.
pub trait Store: Send + Sync {
    /// Creates a handle for one thread.
    fn session(&self) -> Outcome<Box<dyn Session + '_>>;

    /// Describes the settings that differ from the defaults.
    fn settings(&self) -> String;

    /// Writes the sorted `keys` and leaves them in fully compacted tables, if the system has
    /// tables. No background work remains for the measurement.
    fn load(&self, keys: &[Key], values: &mut Values) -> Outcome<()> {
        load_by_batches(self.session()?.as_mut(), keys, values)
    }

    /// Issues puts from one thread, `depth` in flight, until `next` returns `None`. `done` receives
    /// the start time of each completed put. Returns `None` if the system has no asynchronous put.
    fn put_async(&self, _run: &mut dyn AsyncRun, _values: &mut Values) -> Option<Outcome<()>> {
        None
    }

    /// Creates a cursor over a snapshot of all keys.
    fn cursor(&self) -> Outcome<Box<dyn Cursor + '_>> {
        unsupported()
    }

    /// Estimates the size of the rows from `from` up to, but excluding, `to`.
    fn estimate_bytes(&self, _from: &Key, _to: &Key) -> Outcome<u64> {
        unsupported()
    }

    /// Deletes the keys from `from` up to, but excluding, `to`.
    fn delete_range(&self, _from: &Key, _to: &Key, _level: Level) -> Outcome<()> {
        unsupported()
    }

    /// Flushes the memtables and compacts all tables.
    fn compact(&self) -> Outcome<()> {
        unsupported()
    }

    /// Like [`Store::load`], into a new named keyspace.
    fn load_keyspace(&self, _keys: &[Key], _values: &mut Values) -> Outcome<Box<dyn NamedKeyspace + '_>> {
        unsupported()
    }

    /// Writes the rows directly as tables, and returns once they are durable and visible.
    fn bulk_load(&self, _order: Order, _keys: &mut dyn Iterator<Item = Key>, _values: &mut Values) -> Outcome<()> {
        unsupported()
    }
}

/// The order of a bulk load's keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    Sorted,
    Unsorted,
}

fn unsupported<T>() -> Outcome<T> {
    Err("the harness does not implement this call for this system".to_owned())
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    Forward,
    Backward,
}

pub trait Cursor {
    /// Seeks `key`, which exists, and takes up to `steps` steps. Returns the number of rows read.
    fn seek_and_step(&mut self, key: &Key, direction: Direction, steps: u64) -> Outcome<u64>;
    /// Counts the keys from `key` to the end, without reading their values.
    fn count_from(&mut self, key: &Key) -> Outcome<u64>;
}

/// A keyspace of Corering, or a column family of RocksDB.
pub trait NamedKeyspace {
    /// Drops the keyspace durably. Its files may be removed later.
    fn drop_keyspace(&mut self) -> Outcome<()>;
}

pub fn expect_rows(seen: u64, expected: u64) -> Outcome<()> {
    if seen == expected { Ok(()) } else { Err(format!("found {seen} rows instead of {expected}")) }
}

/// Drives [`Store::put_async`].
pub trait AsyncRun {
    fn depth(&self) -> usize;
    /// The next key, or `None` to stop.
    fn next(&mut self) -> Option<Key>;
    fn done(&mut self, began: std::time::Instant);
}

pub trait Session {
    fn put(&mut self, key: &[u8], value: &[u8], level: Level) -> Outcome<()>;
    /// Writes atomically. `values` holds one value for each key, concatenated; see [`pairs`].
    fn batch(&mut self, keys: &[Key], values: &[u8], level: Level) -> Outcome<()>;
    /// Returns a sum over the value, which forces it to be read, or `None` if the key is absent.
    fn get(&mut self, key: &[u8]) -> Outcome<Option<u64>>;
    /// Returns the number of keys found.
    fn multi_get(&mut self, keys: &[Key]) -> Outcome<usize>;
    /// Reads at most `rows` rows in key order, starting at `from`. Returns the number read.
    fn scan(&mut self, from: &[u8], rows: u64) -> Outcome<u64>;
    /// Finds the first key and deletes it without waiting for the disk. Returns `None` if the
    /// system does not take part in this workload.
    fn take_first(&mut self) -> Option<Outcome<()>> {
        None
    }
}

/// A sum that reads the value's first and last bytes.
pub fn touch(value: &[u8]) -> u64 {
    value.first().map_or(0, |first| u64::from(*first))
        + value.last().map_or(0, |last| u64::from(*last))
        + value.len() as u64
}

/// The keys of a batch, each with its value.
fn pairs<'a>(keys: &'a [Key], values: &'a [u8]) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
    keys.iter().map(Key::as_slice).zip(values.chunks_exact(values.len() / keys.len()))
}

/// Writes the keys in batches of 1,000.
pub fn load_by_batches(session: &mut dyn Session, keys: &[Key], values: &mut Values) -> Outcome<()> {
    keys.chunks(1000).try_for_each(|keys| session.batch(keys, values.take(keys.len()), Level::NoWait))
}

/// The embedded systems, Corering first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum System {
    /// Corering through its Rust API.
    Corering,
    /// The same with memtables that hold all keys, so that no get reads a table.
    CoreringTuned,
    /// Corering through the C ABI of libcorering.so.
    CoreringC,
    RocksDb,
    Lmdb,
    Redb,
    Fjall,
}

impl System {
    pub const ALL: [System; 7] = [
        System::Corering,
        System::CoreringTuned,
        System::CoreringC,
        System::RocksDb,
        System::Lmdb,
        System::Redb,
        System::Fjall,
    ];

    pub fn name(self) -> &'static str {
        match self {
            System::Corering => "corering",
            System::CoreringTuned => "corering-tuned",
            System::CoreringC => "corering-c",
            System::RocksDb => "rocksdb",
            System::Lmdb => "lmdb",
            System::Redb => "redb",
            System::Fjall => "fjall",
        }
    }

    pub fn parse(name: &str) -> Outcome<System> {
        System::ALL.into_iter().find(|system| system.name() == name).ok_or_else(|| format!("unknown system {name}"))
    }

    /// Whether a loaded database is in the same state after reopening, so that later runs can reuse
    /// it.
    pub fn reopens(self) -> bool {
        self != System::CoreringTuned
    }

    pub fn open(self, dir: &Path, opening: StoreOptions) -> Outcome<Box<dyn Store>> {
        std::fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        match self {
            System::Corering => corering::Corering::open(dir, opening.tuning),
            System::CoreringTuned => corering::Corering::open(dir, Tuning::Memtables(4 << 30)),
            System::CoreringC => c_abi::CoreringC::open(dir),
            System::RocksDb => rocksdb::RocksDb::open(dir, opening),
            System::Lmdb => lmdb::Lmdb::open(dir, opening),
            System::Redb => redb::Redb::open(dir, opening),
            System::Fjall => fjall::Fjall::open(dir, opening),
        }
    }
}
