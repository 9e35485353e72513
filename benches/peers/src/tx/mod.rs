//! A common interface to the systems that have transactions.
//!
//! Guards: every system gives the same guarantees. A read-write transaction's reads are still valid
//! when it commits (serializable). A read-only transaction sees one consistent state. A commit is
//! durable when it is acknowledged.

pub mod corering;
pub mod etcd;
pub mod rocksdb;

use std::path::Path;
use std::time::Duration;

use crate::data::random;
use crate::store::Outcome;

/// Why a transaction did not commit.
pub enum TxError {
    /// It conflicted with other transactions. A retry may succeed.
    Conflict,
    Failed(String),
}

pub type TxResult<T> = Result<T, TxError>;

/// Whether a transaction is read-only.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    Reads,
    Writes,
}

pub trait Store: Send + Sync {
    fn session(&self) -> Outcome<Box<dyn Session + '_>>;
    fn settings(&self) -> String;
    /// Whether the work is done in this process.
    fn is_in_process(&self) -> bool {
        true
    }
}

/// One thread's handle to a store.
pub trait Session {
    /// Runs `f` in one transaction and commits it.
    fn attempt(&mut self, access: Access, f: &mut dyn FnMut(&mut dyn Tx) -> TxResult<()>) -> TxResult<()>;
    /// Backs off before a retry. `failed` is the number of retries so far.
    fn pause(&mut self, failed: u32) {
        let most_us = (50_u64 << failed.min(10)).min(PAUSE_MAX_US);
        std::thread::sleep(Duration::from_nanos(random() % (most_us * 1000)));
    }
}

/// The backoff is random below a bound that doubles up to this value, as in Corering's `transact`.
const PAUSE_MAX_US: u64 = 5000;

pub trait Tx {
    fn get(&mut self, key: &[u8]) -> TxResult<Option<Vec<u8>>>;
    /// Reads a key that this transaction will write.
    fn get_for_update(&mut self, key: &[u8]) -> TxResult<Option<Vec<u8>>>;
    fn put(&mut self, key: &[u8], value: &[u8]) -> TxResult<()>;
    /// Adds one to a decimal counter. Without a blind update, this is a read and a write.
    fn increment(&mut self, key: &[u8]) -> TxResult<()> {
        let counter = parse_counter(self.get_for_update(key)?)?;
        self.put(key, (counter + 1).to_string().as_bytes())
    }
}

/// A missing counter is zero.
pub fn parse_counter(value: Option<Vec<u8>>) -> TxResult<u64> {
    let parsed = value.map_or(Ok(0), |value| String::from_utf8_lossy(&value).parse());
    parsed.map_err(|error| TxError::Failed(format!("the counter is not a number: {error}")))
}

/// Retries the transaction until it commits. Returns the number of retries.
pub fn run(session: &mut dyn Session, access: Access, f: &mut dyn FnMut(&mut dyn Tx) -> TxResult<()>) -> Outcome<u32> {
    let mut retries = 0;
    loop {
        match session.attempt(access, f) {
            Ok(()) => return Ok(retries),
            Err(TxError::Failed(why)) => return Err(why),
            Err(TxError::Conflict) => {
                session.pause(retries);
                retries += 1;
            }
        }
    }
}

pub fn open(system: &str, dir: &Path) -> Outcome<Box<dyn Store>> {
    let _ = std::fs::remove_dir_all(dir);
    std::fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    match system {
        "corering" => corering::Corering::open(dir, corering::Concurrency::Optimistic),
        "corering-kept" => corering::Corering::open(dir, corering::Concurrency::Pessimistic),
        "rocksdb" => rocksdb::RocksDb::open(dir, rocksdb::Concurrency::Pessimistic),
        "rocksdb-optimistic" => rocksdb::RocksDb::open(dir, rocksdb::Concurrency::Optimistic),
        "etcd" => etcd::Etcd::open(dir),
        _ => Err(format!("unknown transactional system {system}")),
    }
}
