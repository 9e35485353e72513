//! One interface to every system that is compared in this process.
//!
//! Guards: each call does the same thing in all of them, with the same bytes, and touches what it reads; what a system was told
//! about durability and memory is said in its settings.

mod c_abi;
mod corering;
mod fjall;
mod lmdb;
mod redb;
pub mod rocksdb;

use std::path::Path;

use crate::data::{Key, Values};

/// What went wrong, for the report.
pub type Fault = String;
pub type Outcome<T> = Result<T, Fault>;

/// When a write is answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Level {
    /// Once it is durable on disk.
    Durable,
    /// At once, so that a kill of the process loses nothing if the system has such a level.
    NoWait,
}

/// How a database is to be opened.
#[derive(Clone, Copy, Debug)]
pub struct StoreOptions {
    /// Of the writes to come; some systems need to know it at the opening.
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
    /// Memtables of this many bytes in all, so that written data stays in memory and in the log.
    Memtables(u64),
}

impl Tuning {
    /// For the report.
    pub fn describe(self) -> String {
        match self {
            Tuning::Defaults | Tuning::MemoryLimit => "otherwise defaults".to_owned(),
            Tuning::Memtables(bytes) => format!("tuned: memtables of up to {} MiB in all", bytes >> 20),
        }
    }
}

/// An open database. Dropped, it is closed.
pub trait Store: Send + Sync {
    /// A thread's own access.
    fn session(&self) -> Outcome<Box<dyn Session + '_>>;

    /// What it was told, beside its defaults.
    fn settings(&self) -> String;

    /// Write these keys, which are sorted, and leave them in fully compacted tables if the system has
    /// tables. No background work is left for the measurement.
    fn load(&self, keys: &[Key], values: &mut Values) -> Outcome<()> {
        load_by_batches(self.session()?.as_mut(), keys, values)
    }

    /// Puts with many under way in one thread: `depth` at a time until `go_on` says no; `done` is told when each began.
    /// `None`: the system has no such call.
    fn put_async(&self, _run: &mut dyn AsyncRun, _values: &mut Values) -> Option<Outcome<()>> {
        None
    }
}

/// Drives [`Store::put_async`].
pub trait AsyncRun {
    fn depth(&self) -> usize;
    /// The next key, or the end.
    fn next(&mut self) -> Option<Key>;
    fn done(&mut self, began: std::time::Instant);
}

pub trait Session {
    fn put(&mut self, key: &[u8], value: &[u8], level: Level) -> Outcome<()>;
    /// All or nothing. `values` holds one value for each key, concatenated; see [`pairs`].
    fn batch(&mut self, keys: &[Key], values: &[u8], level: Level) -> Outcome<()>;
    /// Some sum over the value, so that it was really read; `None` if there is no such key.
    fn get(&mut self, key: &[u8]) -> Outcome<Option<u64>>;
    /// How many of the keys were found.
    fn multi_get(&mut self, keys: &[Key]) -> Outcome<usize>;
    /// Read at most `rows` rows in key order from `from` on; how many there were.
    fn scan(&mut self, from: &[u8], rows: u64) -> Outcome<u64>;
    /// Find the first key and delete it, without waiting for the disk. `None`: it is not compared in that.
    fn take_first(&mut self) -> Option<Outcome<()>> {
        None
    }
}

/// A sum that needs the value's first and last bytes.
pub fn touch(value: &[u8]) -> u64 {
    value.first().map_or(0, |first| u64::from(*first))
        + value.last().map_or(0, |last| u64::from(*last))
        + value.len() as u64
}

/// The keys of a batch, each with its value.
fn pairs<'a>(keys: &'a [Key], values: &'a [u8]) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
    keys.iter().map(Key::as_slice).zip(values.chunks_exact(values.len() / keys.len()))
}

/// Write the keys in batches of a thousand.
pub fn load_by_batches(session: &mut dyn Session, keys: &[Key], values: &mut Values) -> Outcome<()> {
    keys.chunks(1000).try_for_each(|keys| session.batch(keys, values.take(keys.len()), Level::NoWait))
}

/// The systems of this process, ours first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum System {
    /// Our engine by its Rust API.
    Corering,
    /// The same with memtables that hold all keys, so that no get reads a table.
    CoreringTuned,
    /// Our engine through the C ABI of libcorering.so.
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
        System::ALL.into_iter().find(|system| system.name() == name).ok_or_else(|| format!("there is no system {name}"))
    }

    /// Whether a loaded database can be closed and opened again for further runs as it was.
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
