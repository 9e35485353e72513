//! Corering's transactions, through the Rust API.

use std::path::Path;

use corering_engine::{
    Client, Durability, Engine, Error, Keyspace, Options, Transaction, TransactionOptions, TxNumber,
};

use super::{Access, Session, Store, Tx, TxError, TxResult};
use crate::store::Outcome;

const KS: Keyspace = Keyspace::DEFAULT;

/// Concurrency control for keys that will be written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Concurrency {
    /// The keys are validated at commit.
    Optimistic,
    /// The keys are locked when they are read.
    Pessimistic,
}

pub struct Corering {
    engine: Engine,
    concurrency: Concurrency,
}

impl Corering {
    pub fn open(dir: &Path, concurrency: Concurrency) -> Outcome<Box<dyn Store>> {
        let engine = Engine::open(dir, Options::default()).map_err(|error| error.to_string())?;
        Ok(Box::new(Corering { engine, concurrency }))
    }
}

impl Store for Corering {
    fn session(&self) -> Outcome<Box<dyn Session + '_>> {
        Ok(Box::new(CoreringSession { client: self.engine.client(), concurrency: self.concurrency, again: None }))
    }

    fn settings(&self) -> String {
        let shards = self.engine.shard_count();
        let concurrency = match self.concurrency {
            Concurrency::Optimistic => "get",
            Concurrency::Pessimistic => "get_for_update on keys that will be written",
        };
        format!(
            "Durability::Sync; {shards} shards; strictly serializable; {concurrency}; commit outcomes are not retained"
        )
    }
}

struct CoreringSession {
    client: Client,
    concurrency: Concurrency,
    /// The number of the transaction being retried, which preserves its age.
    again: Option<TxNumber>,
}

fn to_tx_error(error: Error) -> TxError {
    // A full disk is also retryable, but an immediate retry does not help.
    if error.is_retryable() && !error.is_no_space() { TxError::Conflict } else { TxError::Failed(error.to_string()) }
}

impl Session for CoreringSession {
    fn attempt(&mut self, access: Access, f: &mut dyn FnMut(&mut dyn Tx) -> TxResult<()>) -> TxResult<()> {
        let options = TransactionOptions {
            durability: Some(Durability::Sync),
            read_only: access == Access::Reads,
            // The peers do not retain commit outcomes.
            remember: std::time::Duration::ZERO,
            again: self.again.take(),
            ..TransactionOptions::default()
        };
        let transaction = self.client.begin(options).map_err(to_tx_error)?;
        let mut running = ActiveTx { transaction, concurrency: self.concurrency };
        // The same steps as `Client::transact`.
        let done = running.transaction.wait_turn().map_err(to_tx_error).and_then(|()| f(&mut running));
        let done = done.and_then(|()| running.transaction.commit().wait().map(drop).map_err(to_tx_error));
        if matches!(done, Err(TxError::Conflict)) {
            self.again = Some(running.transaction.number());
        }
        done
    }

    fn pause(&mut self, failed: u32) {
        std::thread::sleep(self.client.pause(self.again, failed));
    }
}

struct ActiveTx {
    transaction: Transaction,
    concurrency: Concurrency,
}

impl Tx for ActiveTx {
    fn get(&mut self, key: &[u8]) -> TxResult<Option<Vec<u8>>> {
        self.transaction.get(KS, key).map(|found| found.map(|value| value.bytes)).map_err(to_tx_error)
    }

    fn get_for_update(&mut self, key: &[u8]) -> TxResult<Option<Vec<u8>>> {
        match self.concurrency {
            Concurrency::Optimistic => self.get(key),
            Concurrency::Pessimistic => {
                let found = self.transaction.get_for_update(KS, key);
                found.map(|found| found.map(|value| value.bytes)).map_err(to_tx_error)
            }
        }
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> TxResult<()> {
        self.transaction.put(KS, key, value).map_err(to_tx_error)
    }

    fn increment(&mut self, key: &[u8]) -> TxResult<()> {
        self.transaction.incr(KS, key, 1).map(drop).map_err(to_tx_error)
    }
}
