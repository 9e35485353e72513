//! The registry of open transactions, and transaction statistics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use corering_base::error::Error;
use corering_runtime::Clock;
use parking_lot::Mutex;

use super::key_locks::{ConflictKeys, TxNumber, TxStatus};
use super::outcome::Decided;
use crate::TxError;

/// All transactions of one engine.
pub struct Transactions {
    clock: Arc<dyn Clock>,
    registry: Mutex<TxRegistry>,
    next: AtomicU64,
    begun: AtomicU64,
    retried: AtomicU64,
    committed: AtomicU64,
    rolled_back: AtomicU64,
    changed: AtomicU64,
    key_locked: AtomicU64,
    wounded: AtomicU64,
    too_old: AtomicU64,
    failed: AtomicU64,
    waits: AtomicU64,
    /// Total and maximum duration of ended transactions, in milliseconds.
    ages_ms: AtomicU64,
    age_ms_max: AtomicU64,
    /// The in-doubt commits that recovery resolved.
    decided: Decided,
}

/// Open and recently aborted transactions, by number.
#[derive(Default)]
struct TxRegistry {
    /// Open transactions with their start times.
    open: BTreeMap<TxNumber, (Arc<TxStatus>, u64)>,
    /// The conflict keys of aborted transactions, for their retries. Each has a sequence number for
    /// eviction.
    conflicts: BTreeMap<TxNumber, (u64, ConflictKeys)>,
    sequence: u64,
}

/// Number of recent aborted transactions whose conflict keys are kept. Retries come soon.
const REMEMBERED_CONFLICTS_MAX: usize = 1024;

impl TxRegistry {
    fn remember(&mut self, number: TxNumber, conflicts: ConflictKeys) {
        if conflicts.keys.is_empty() {
            return;
        }
        self.sequence += 1;
        self.conflicts.insert(number, (self.sequence, conflicts));
        if self.conflicts.len() > REMEMBERED_CONFLICTS_MAX
            && let Some(first) = self.conflicts.iter().min_by_key(|(_, (at, _))| *at).map(|(number, _)| *number)
        {
            self.conflicts.remove(&first);
        }
    }
}

/// Transaction counts since the database was opened, and the currently open transactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TxStats {
    pub begun: u64,
    /// Begun transactions that were retries of aborted ones.
    pub retried: u64,
    pub committed: u64,
    pub rolled_back: u64,
    /// Aborted because their read set changed.
    pub aborted_changed: u64,
    /// Aborted because another transaction had locked a key that they write.
    pub aborted_kept: u64,
    /// Aborted because an older transaction took a key lock from them.
    pub aborted_wounded: u64,
    /// Aborted because they exceeded their timeout.
    pub aborted_too_old: u64,
    /// Ended with any other error.
    pub failed: u64,
    /// Waits for a key lock.
    pub waits: u64,
    pub open: u64,
    /// Age of the oldest open transaction, in milliseconds.
    pub oldest_ms: u64,
    /// Total and maximum duration of ended transactions, in milliseconds.
    pub ages_ms: u64,
    pub age_ms_max: u64,
    /// The in-doubt cross-shard commits that recovery resolved.
    pub decided: Decided,
}

impl Transactions {
    pub fn new(clock: Arc<dyn Clock>, decided: Decided) -> Transactions {
        Transactions {
            clock,
            registry: Mutex::default(),
            next: AtomicU64::default(),
            begun: AtomicU64::default(),
            retried: AtomicU64::default(),
            committed: AtomicU64::default(),
            rolled_back: AtomicU64::default(),
            changed: AtomicU64::default(),
            key_locked: AtomicU64::default(),
            wounded: AtomicU64::default(),
            too_old: AtomicU64::default(),
            failed: AtomicU64::default(),
            waits: AtomicU64::default(),
            ages_ms: AtomicU64::default(),
            age_ms_max: AtomicU64::default(),
            decided,
        }
    }

    /// Begins a transaction. For a retry, `retry_of` is the number of the previous attempt.
    pub fn begin(&self, retry_of: Option<TxNumber>, now_ms: u64, deadline_ms: u64) -> Result<Arc<TxStatus>, Error> {
        let mut registry = self.registry.lock();
        let number = match retry_of {
            None => TxNumber(self.next.fetch_add(1, Ordering::Relaxed)),
            // Two transactions with the same number would share their key locks.
            Some(number) if registry.open.contains_key(&number) => {
                return Err(Error::invalid(format!("the transaction with age {} is still open", number.0)));
            }
            Some(number) if number.0 >= self.next.load(Ordering::Relaxed) => {
                return Err(Error::invalid(format!("no transaction had age {}", number.0)));
            }
            Some(number) => number,
        };
        let before = retry_of.and_then(|number| registry.conflicts.remove(&number));
        let txn = TxStatus::new(number, deadline_ms, before.map(|(_, conflicts)| conflicts.keys).unwrap_or_default());
        self.begun.fetch_add(1, Ordering::Relaxed);
        self.retried.fetch_add(u64::from(retry_of.is_some()), Ordering::Relaxed);
        registry.open.insert(number, (Arc::clone(&txn), now_ms));
        Ok(txn)
    }

    /// Records a transaction that ended without a commit request.
    pub fn rolled_back(&self, number: TxNumber) {
        self.close(number, true);
        self.rolled_back.fetch_add(1, Ordering::Relaxed);
    }

    pub fn ended(&self, number: TxNumber, outcome: Result<(), &Error>) {
        self.close(number, outcome.is_err());
        let count = match outcome {
            Ok(()) => &self.committed,
            Err(Error::Tx(TxError::Changed { .. } | TxError::RangeChanged)) => &self.changed,
            Err(Error::Tx(TxError::Kept { .. })) => &self.key_locked,
            Err(Error::Tx(TxError::Wounded)) => &self.wounded,
            Err(Error::Tx(TxError::TooOld { .. })) => &self.too_old,
            Err(_) => &self.failed,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }

    fn close(&self, number: TxNumber, may_run_again: bool) {
        let mut registry = self.registry.lock();
        let open = registry.open.remove(&number);
        if let Some((txn, begun_ms)) = open {
            if may_run_again {
                registry.remember(number, txn.conflicts());
            }
            drop(registry);
            let age_ms = self.clock.monotonic_ms().saturating_sub(begun_ms);
            self.ages_ms.fetch_add(age_ms, Ordering::Relaxed);
            self.age_ms_max.fetch_max(age_ms, Ordering::Relaxed);
        }
    }

    /// Whether an ended transaction lost a conflict, so that its retry has key locks to wait for.
    pub fn has_conflict_keys(&self, number: TxNumber) -> bool {
        self.registry.lock().conflicts.get(&number).is_some_and(|(_, conflicts)| conflicts.in_last_attempt)
    }

    pub fn record_wait(&self) {
        self.waits.fetch_add(1, Ordering::Relaxed);
    }

    pub fn stats(&self, now_ms: u64) -> TxStats {
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let (open, oldest_ms) = {
            let open = &self.registry.lock().open;
            let oldest = open.values().map(|(_, begun_ms)| now_ms.saturating_sub(*begun_ms)).max();
            (open.len() as u64, oldest.unwrap_or(0))
        };
        TxStats {
            begun: load(&self.begun),
            retried: load(&self.retried),
            committed: load(&self.committed),
            rolled_back: load(&self.rolled_back),
            aborted_changed: load(&self.changed),
            aborted_kept: load(&self.key_locked),
            aborted_wounded: load(&self.wounded),
            aborted_too_old: load(&self.too_old),
            failed: load(&self.failed),
            waits: load(&self.waits),
            open,
            oldest_ms,
            ages_ms: load(&self.ages_ms),
            age_ms_max: load(&self.age_ms_max),
            decided: self.decided,
        }
    }
}
