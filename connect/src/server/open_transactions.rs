//! Guards: a reported commit outcome is final, because an open transaction is doomed to roll back
//! before its outcome is reported to another connection.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::Result;
use crate::engine::{self, TransactionId, TxError};

#[derive(Clone, Copy, PartialEq, Eq)]
enum TxState {
    Open,
    /// The commit is in progress.
    Committing,
    /// A client was told that the transaction did not commit.
    Aborted,
}

/// The server's status of a transaction whose commit outcome is requested.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxStatus {
    /// The transaction is not open, or can no longer commit. The database knows its outcome.
    Ended,
    Committing,
}

/// The open transactions of all connections to one engine.
#[derive(Default)]
pub struct OpenTransactions(Mutex<HashMap<TransactionId, TxState>>);

impl OpenTransactions {
    /// Makes a transaction's outcome final before it is reported. An open transaction can no longer
    /// commit afterwards.
    pub fn finalize_outcome(&self, id: TransactionId) -> TxStatus {
        let mut states = self.0.lock();
        match states.get_mut(&id) {
            None => TxStatus::Ended,
            Some(TxState::Committing) => TxStatus::Committing,
            Some(state) => {
                *state = TxState::Aborted;
                TxStatus::Ended
            }
        }
    }

    pub fn insert(&self, id: TransactionId) {
        self.0.lock().entry(id).or_insert(TxState::Open);
    }

    pub fn remove(&self, id: TransactionId) {
        self.0.lock().remove(&id);
    }

    pub fn may_commit(&self, id: TransactionId) -> bool {
        self.0.lock().get(&id).is_some_and(|state| *state != TxState::Aborted)
    }

    pub fn is_aborted(&self, id: TransactionId) -> bool {
        self.0.lock().get(&id) == Some(&TxState::Aborted)
    }

    /// Returns whether the transaction may commit. If so, it can no longer be aborted by an outcome
    /// query.
    pub fn start_commit(&self, id: TransactionId) -> bool {
        let mut states = self.0.lock();
        match states.get_mut(&id) {
            Some(state @ TxState::Open) => {
                *state = TxState::Committing;
                true
            }
            Some(TxState::Committing | TxState::Aborted) | None => false,
        }
    }
}

/// Lists a library's transaction as open, until it is dropped.
pub(super) struct Registration {
    all: Arc<OpenTransactions>,
    pub id: TransactionId,
}

impl Registration {
    pub fn new(all: &Arc<OpenTransactions>, id: TransactionId) -> Registration {
        all.insert(id);
        Registration { all: Arc::clone(all), id }
    }

    pub fn start_commit(&self) -> Result<()> {
        let how = "its outcome was queried before its commit arrived";
        if self.all.start_commit(self.id) { Ok(()) } else { Err(engine::Error::Tx(TxError::Ended { how }).into()) }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.all.remove(self.id);
    }
}
