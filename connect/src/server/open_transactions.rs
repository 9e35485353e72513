//! Guards: a reported commit outcome is final, because an open transaction is doomed to roll back
//! before its outcome is reported to another connection. With several groups, a library's transaction
//! is known only from its first key on, so the ids of recent reports are kept too.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::Result;
use crate::engine::{self, TransactionId, TxError};

const REPORTS_MAX: usize = 1 << 14;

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
pub struct OpenTransactions {
    states: Mutex<HashMap<TransactionId, TxState>>,
    reports: Mutex<Reports>,
}

/// The outcome queries of unknown transactions, which stay in `states` as aborted. Times are monotonic.
struct Reports {
    recent: VecDeque<(TransactionId, u64)>,
    /// Earlier ones are forgotten, or went to another leader.
    since_ms: u64,
}

impl OpenTransactions {
    pub fn new(now_ms: u64) -> OpenTransactions {
        let reports = Mutex::new(Reports { recent: VecDeque::new(), since_ms: now_ms });
        OpenTransactions { states: Mutex::default(), reports }
    }

    /// Keeps a transaction that has not begun here yet from committing.
    pub(crate) fn abort_if_unknown(&self, id: TransactionId, now_ms: u64) {
        let (mut reports, mut states) = (self.reports.lock(), self.states.lock());
        states.entry(id).or_insert_with(|| {
            reports.recent.push_back((id, now_ms));
            TxState::Aborted
        });
        if reports.recent.len() > REPORTS_MAX
            && let Some((oldest, at_ms)) = reports.recent.pop_front()
        {
            states.remove(&oldest);
            reports.since_ms = at_ms + 1;
        }
    }

    /// Whether every outcome query from this time on has left its mark.
    pub(super) fn knows_reports_since(&self, at_ms: u64) -> bool {
        self.reports.lock().since_ms <= at_ms
    }

    /// Makes a transaction's outcome final before it is reported. An open transaction can no longer
    /// commit afterwards.
    pub fn finalize_outcome(&self, id: TransactionId) -> TxStatus {
        let mut states = self.states.lock();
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
        self.states.lock().entry(id).or_insert(TxState::Open);
    }

    pub fn remove(&self, id: TransactionId) {
        self.states.lock().remove(&id);
    }

    pub fn may_commit(&self, id: TransactionId) -> bool {
        self.states.lock().get(&id).is_some_and(|state| *state != TxState::Aborted)
    }

    pub fn is_aborted(&self, id: TransactionId) -> bool {
        self.states.lock().get(&id) == Some(&TxState::Aborted)
    }

    /// Returns whether the transaction may commit. If so, it can no longer be aborted by an outcome
    /// query.
    pub fn start_commit(&self, id: TransactionId) -> bool {
        let mut states = self.states.lock();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_kept_or_known_to_be_forgotten() {
        let all = Arc::new(OpenTransactions::new(10));
        assert!(!all.knows_reports_since(9) && all.knows_reports_since(10));
        (0..=REPORTS_MAX as u64).for_each(|nth| all.abort_if_unknown(TransactionId(nth.into()), 20 + nth));
        assert_eq!(all.states.lock().len(), REPORTS_MAX);
        assert!(!all.knows_reports_since(20) && all.knows_reports_since(21));
        assert!(Registration::new(&all, TransactionId(1)).start_commit().is_err());
    }
}
