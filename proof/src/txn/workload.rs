//! Transaction workloads, independent of what runs them: threads, simulated tasks or network
//! clients.
//!
//! Guards: every value is written once, so a read identifies the write it saw. The checkers get a
//! transaction's actions as they happened, or its intended writes if its outcome is unknown.
//!
//! There are four workloads: list append, registers, a bank (registers that also hold balances,
//! whose sum is always zero) and a set (keys that are created once and scanned, which reveals
//! phantoms).

use std::sync::atomic::{AtomicI64, Ordering};

use super::history::{Action, Outcome, Txn};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Workload {
    Lists,
    Registers,
    Bank,
    Set,
}

/// One instance of a workload, with its own keys. Its history is checked independently.
#[derive(Clone, Copy, Debug)]
pub struct WorkloadInstance {
    pub workload: Workload,
    pub number: u64,
}

/// How a transaction is submitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnStyle {
    /// One step at a time.
    Interactive,
    /// All its steps at once.
    OneShot,
    /// One step at a time, read-only.
    ReadOnly,
    /// One call that reads one key.
    Single,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    Read {
        key: u64,
        for_update: bool,
    },
    /// Reads the key, then writes `value` if the workload allows it. The bank workload adds `by` to
    /// the balance.
    Update {
        key: u64,
        for_update: bool,
        value: i64,
        by: i64,
    },
    ReadAll,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnPlan {
    pub style: TxnStyle,
    pub steps: Vec<Step>,
}

impl WorkloadInstance {
    /// The instance with this number. Workloads rotate with the number.
    pub fn new(number: u64) -> WorkloadInstance {
        let workload = match number % 4 {
            0 => Workload::Lists,
            1 => Workload::Registers,
            2 => Workload::Bank,
            _ => Workload::Set,
        };
        WorkloadInstance { workload, number }
    }

    pub fn keys(&self) -> u64 {
        match self.workload {
            Workload::Lists | Workload::Registers => 5,
            Workload::Bank => 6,
            Workload::Set => 40,
        }
    }

    pub fn prefix(&self) -> Vec<u8> {
        format!("course{}:", self.number).into_bytes()
    }

    pub fn key(&self, key: u64) -> Vec<u8> {
        [self.prefix(), format!("{key:02}").into_bytes()].concat()
    }

    /// Generates one transaction. `below(n)` returns a random number less than `n`.
    pub fn plan(&self, mut below: impl FnMut(u64) -> u64, values: &AtomicI64) -> TxnPlan {
        let style = match below(10) {
            0..5 => TxnStyle::Interactive,
            5..8 => TxnStyle::OneShot,
            8 => TxnStyle::ReadOnly,
            _ => TxnStyle::Single,
        };
        let mut steps = Vec::new();
        let keys = self.keys();
        let value = || values.fetch_add(1, Ordering::Relaxed);
        match style {
            TxnStyle::Single => steps.push(Step::Read { key: below(keys), for_update: false }),
            TxnStyle::ReadOnly => steps.push(Step::ReadAll),
            TxnStyle::OneShot | TxnStyle::Interactive if self.workload == Workload::Bank => {
                let (from, amount) = (below(keys), 1 + below(9) as i64);
                let to = (from + 1 + below(keys - 1)) % keys;
                let for_update = below(3) == 0;
                steps.push(Step::Update { key: from, for_update, value: value(), by: -amount });
                steps.push(Step::Update { key: to, for_update, value: value(), by: amount });
            }
            TxnStyle::OneShot | TxnStyle::Interactive => {
                // Of two conditional writes, one may happen without the other. If the reply were
                // lost, the checker could not know which.
                let changes_max =
                    if style == TxnStyle::OneShot && self.workload == Workload::Set { 1 } else { u64::MAX };
                let mut changes = 0;
                for _ in 0..1 + below(4) {
                    let (key, for_update) = (below(keys), below(4) == 0);
                    steps.push(if below(2) == 0 || changes == changes_max {
                        Step::Read { key, for_update }
                    } else {
                        changes += 1;
                        Step::Update { key, for_update, value: value(), by: 0 }
                    });
                }
            }
        }
        if style == TxnStyle::Interactive && below(8) == 0 {
            steps.push(Step::ReadAll);
        }
        TxnPlan { style, steps }
    }
}

/// Records the actions of a running transaction.
#[derive(Clone, Debug)]
pub struct TxnRecorder {
    instance: WorkloadInstance,
    pub actions: Vec<Action>,
}

impl TxnRecorder {
    pub fn new(instance: WorkloadInstance) -> TxnRecorder {
        TxnRecorder { instance, actions: Vec::new() }
    }

    fn numbers(bytes: &[u8]) -> Vec<i64> {
        let chunks = bytes.chunks(8);
        chunks.map(|chunk| i64::from_le_bytes(chunk.try_into().expect("values consist of 8-byte integers"))).collect()
    }

    fn read(&self, key: u64, found: Option<&[u8]>) -> Action {
        let numbers = found.map(TxnRecorder::numbers);
        match self.instance.workload {
            Workload::Lists => Action::ReadList { key, values: numbers.unwrap_or_default() },
            _ => Action::Read { key, value: numbers.and_then(|numbers| numbers.first().copied()) },
        }
    }

    /// Records a read.
    pub fn record_read(&mut self, key: u64, found: Option<&[u8]>) {
        let action = self.read(key, found);
        self.actions.push(action);
    }

    /// Records a read for an update. Returns the value to write, if any.
    pub fn record_update(&mut self, key: u64, found: Option<&[u8]>, value: i64, by: i64) -> Option<Vec<u8>> {
        let write = match self.instance.workload {
            Workload::Lists => {
                self.actions.push(Action::Append { key, value });
                [found.unwrap_or_default(), &value.to_le_bytes()].concat()
            }
            Workload::Registers => value.to_le_bytes().to_vec(),
            Workload::Bank => {
                let balance = found.map_or(0, |found| TxnRecorder::numbers(found)[1]) + by;
                [value.to_le_bytes(), balance.to_le_bytes()].concat()
            }
            Workload::Set => value.to_le_bytes().to_vec(),
        };
        if self.instance.workload != Workload::Lists {
            self.record_read(key, found);
            if self.instance.workload == Workload::Set && found.is_some() {
                return None;
            }
            self.actions.push(Action::Write { key, value });
        }
        Some(write)
    }

    /// Records an atomic read of all keys of the instance. Keys missing from `rows` are absent.
    /// Fails if the bank's balances do not sum to zero.
    pub fn record_read_all<'r>(&mut self, rows: impl Iterator<Item = (&'r [u8], &'r [u8])>) -> Result<(), String> {
        let rows: Vec<_> = rows.collect();
        for key in 0..self.instance.keys() {
            let name = self.instance.key(key);
            let row = rows.iter().find(|(key, _)| *key == name);
            self.record_read(key, row.map(|(_, value)| *value));
        }
        if self.instance.workload == Workload::Bank {
            let balances: Vec<i64> = rows.iter().map(|(_, value)| TxnRecorder::numbers(value)[1]).collect();
            if balances.iter().sum::<i64>() != 0 {
                return Err(format!("the balances are {balances:?}"));
            }
        }
        Ok(())
    }

    /// The actions of a transaction whose outcome and reads are unknown: its intended writes.
    pub fn intended_writes(instance: WorkloadInstance, plan: &TxnPlan) -> Vec<Action> {
        let intended = plan.steps.iter().filter_map(|step| match *step {
            Step::Update { key, value, .. } if instance.workload == Workload::Lists => {
                Some(Action::Append { key, value })
            }
            Step::Update { key, value, .. } => Some(Action::Write { key, value }),
            Step::Read { .. } | Step::ReadAll => None,
        });
        intended.collect()
    }
}

/// Totals over the checked workload instances.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub struct CheckSummary {
    pub histories: u64,
    pub transactions: u64,
    pub committed: u64,
    pub aborted: u64,
    pub unknown: u64,
    /// Histories for which the second checker gave no verdict.
    pub undecided: u64,
}

impl CheckSummary {
    /// Adds `other`. Panics if the second checker left more than two histories plus a tenth of all
    /// undecided, because it would then check too little.
    pub fn add(&mut self, other: &CheckSummary) {
        let CheckSummary { histories, transactions, committed, aborted, unknown, undecided } = other;
        self.histories += histories;
        self.transactions += transactions;
        self.committed += committed;
        self.aborted += aborted;
        self.unknown += unknown;
        self.undecided += undecided;
        assert!(self.undecided <= 2 + self.histories / 10, "{self}");
    }
}

impl std::fmt::Display for CheckSummary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let CheckSummary { histories, transactions, committed, aborted, unknown, undecided } = self;
        write!(
            f,
            "{transactions} transactions in {histories} histories: {committed} committed, {aborted} aborted, {unknown} of unknown outcome; \
             the second checker left {undecided} histories undecided"
        )
    }
}

/// Runs both checkers on the history of one workload instance.
pub fn check_history(history: &[Txn]) -> Result<CheckSummary, String> {
    use super::cross_check::{Verdict, strictly_serializable};
    let anomalies = super::check(history);
    if !anomalies.is_empty() {
        let named: std::collections::BTreeSet<usize> = anomalies.iter().flat_map(|one| one.txns.clone()).collect();
        let lines: Vec<String> = named.into_iter().map(|n| format!("T{n}: {:?}", history[n])).collect();
        return Err(format!("{anomalies:#?}\n{}", lines.join("\n")));
    }
    let count = |of: fn(&Outcome) -> bool| history.iter().filter(|txn| of(&txn.outcome)).count() as u64;
    let mut summary = CheckSummary {
        histories: 1,
        transactions: history.len() as u64,
        committed: count(|outcome| matches!(outcome, Outcome::Committed { .. })),
        aborted: count(|outcome| *outcome == Outcome::Aborted),
        unknown: count(|outcome| *outcome == Outcome::Unknown),
        undecided: 0,
    };
    match strictly_serializable(history) {
        Verdict::Valid => {}
        Verdict::Undecided => summary.undecided = 1,
        Verdict::Invalid(names) => return Err(format!("the second checker found {names:?}")),
    }
    Ok(summary)
}
