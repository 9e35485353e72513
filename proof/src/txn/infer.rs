//! Infers the dependency graph from the values read: the writer of each value, the version order of
//! each key, and from those the order of transactions.
//!
//! Guards: an edge is added only if every order that explains the reads (and respects real time, if
//! requested) has it, so a cycle is never a false positive. Anomalies that are not cycles are
//! reported here.

mod lists;
mod registers;
mod time;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::cycles::{Anomaly, AnomalyKind};
use super::graph::Graph;
use super::history::{Action, Outcome, Txn};

/// Which orders an explanation of the history must respect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    Logical,
    /// Real time too.
    Strict,
}

pub struct Inferred {
    pub graph: Graph,
    pub anomalies: Vec<Anomaly>,
}

/// The state that each inference pass adds to.
struct Inference<'a> {
    history: &'a [Txn],
    /// Whether each transaction committed, by acknowledgement or by observation.
    committed: Vec<bool>,
    /// The writer of each key and value.
    writers: HashMap<(u64, i64), usize>,
    graph: Graph,
    anomalies: Vec<Anomaly>,
}

pub fn infer(history: &[Txn], order: Order) -> Inferred {
    let writers = writers(history);
    let committed = committed(history, &writers);
    let graph = Graph::new(history.len());
    let mut inference = Inference { history, committed, writers, graph, anomalies: Vec::new() };
    lists::infer(&mut inference);
    registers::infer(&mut inference, order);
    if order == Order::Strict {
        time::infer(&mut inference);
    }
    Inferred { graph: inference.graph, anomalies: inference.anomalies }
}

fn writers(history: &[Txn]) -> HashMap<(u64, i64), usize> {
    let mut writers = HashMap::new();
    for (n, txn) in history.iter().enumerate() {
        for action in &txn.actions {
            if let Action::Append { key, value } | Action::Write { key, value } = *action {
                let before = writers.insert((key, value), n);
                assert!(before.is_none(), "the workload wrote {value} to key {key} twice");
            }
        }
    }
    writers
}

/// Marks the transactions acknowledged as committed, and the indeterminate ones whose writes were
/// read.
fn committed(history: &[Txn], writers: &HashMap<(u64, i64), usize>) -> Vec<bool> {
    let acked = |txn: &Txn| matches!(txn.outcome, Outcome::Committed { .. });
    let mut committed: Vec<bool> = history.iter().map(acked).collect();
    for txn in history.iter().filter(|txn| acked(txn)) {
        for action in &txn.actions {
            let read: &[i64] = match action {
                Action::ReadList { values, .. } => values,
                Action::Read { value, .. } => value.as_slice(),
                Action::Append { .. } | Action::Write { .. } => &[],
            };
            for value in read {
                if let Some(writer) = writers.get(&(action.key(), *value))
                    && history[*writer].outcome == Outcome::Unknown
                {
                    committed[*writer] = true;
                }
            }
        }
    }
    committed
}

impl Inference<'_> {
    fn report(&mut self, kind: AnomalyKind, txns: Vec<usize>, explanation: String) {
        self.anomalies.push(Anomaly::direct(kind, txns, explanation));
    }

    /// Returns the writer of a value that `reader` read, and reports illegal reads. With
    /// `must_be_last`, the value must be its writer's final write to the key.
    fn resolve_writer(&mut self, reader: usize, key: u64, value: i64, must_be_last: bool) -> Option<usize> {
        let Some(writer) = self.writers.get(&(key, value)).copied() else {
            self.report(
                AnomalyKind::ThinAir,
                vec![reader],
                format!("T{reader} read {value} from key {key}, which was never written"),
            );
            return None;
        };
        if self.history[writer].outcome == Outcome::Aborted {
            let explanation = format!("T{reader} read {value} from key {key}, written by the aborted T{writer}");
            self.report(AnomalyKind::G1a, vec![reader, writer], explanation);
            return None;
        }
        if must_be_last && writer != reader && last_write(&self.history[writer], key) != Some(value) {
            let explanation = format!("T{reader} read {value} from key {key}, an intermediate write of T{writer}");
            self.report(AnomalyKind::G1b, vec![reader, writer], explanation);
        }
        Some(writer)
    }

    /// Reports transactions that read the same version and each wrote the key.
    fn report_lost_updates<V: Ord>(&mut self, key: u64, readers: &BTreeMap<V, BTreeSet<usize>>) {
        for same in readers.values() {
            let wrote = |n: &usize| last_write(&self.history[*n], key).is_some();
            let updates: Vec<usize> = same.iter().copied().filter(wrote).collect();
            if updates.len() > 1 {
                let explanation = format!("{updates:?} read the same version of key {key} and each wrote the next");
                self.report(AnomalyKind::LostUpdate, updates, explanation);
            }
        }
    }

    /// The transactions acknowledged as committed, with their indices.
    fn acked(&self) -> Vec<(usize, &Txn)> {
        let is_acked = |txn: &&Txn| matches!(txn.outcome, Outcome::Committed { .. });
        self.history.iter().enumerate().filter(|(_, txn)| is_acked(txn)).collect()
    }
}

/// The transaction's final write to a key, if any.
fn last_write(txn: &Txn, key: u64) -> Option<i64> {
    txn.actions.iter().rev().find_map(|action| match *action {
        Action::Append { key: at, value } | Action::Write { key: at, value } if at == key => Some(value),
        _ => None,
    })
}
