//! Inference for registers. A version follows another if a transaction read the first and wrote the
//! second, or by real time. Every version follows the initial empty one.

use std::collections::{BTreeMap, BTreeSet};

use super::{Inference, Order, last_write};
use crate::txn::cycles::AnomalyKind;
use crate::txn::graph::Edge;
use crate::txn::history::{Action, Outcome};

/// A version of a register: the value written, or `None` for the initial state.
type Version = Option<i64>;

#[derive(Default)]
struct RegisterVersions {
    /// For each version, the transactions that read it without having written it.
    readers: BTreeMap<Version, BTreeSet<usize>>,
    /// The final writes of committed transactions.
    written: BTreeMap<i64, usize>,
    /// Versions that existed by the given time, because a transaction that read or wrote them
    /// completed then.
    completed: Vec<(u64, Version)>,
    /// Versions that were current at some point after the given time, because a transaction invoked
    /// then read or wrote them.
    invoked: Vec<(u64, Version)>,
}

pub fn infer(inference: &mut Inference<'_>, order: Order) {
    let mut keys: BTreeMap<u64, RegisterVersions> = BTreeMap::new();
    for n in 0..inference.history.len() {
        if inference.committed[n] {
            gather(inference, n, &mut keys);
        }
    }
    for (key, found) in &keys {
        let mut follows: BTreeSet<(Version, i64)> = found.written.keys().map(|value| (None, *value)).collect();
        for (version, readers) in &found.readers {
            let next = readers.iter().filter_map(|reader| last_write(&inference.history[*reader], *key));
            follows.extend(next.map(|next| (*version, next)));
        }
        if order == Order::Strict {
            add_real_time_order(found, &mut follows);
        }
        add_edges(inference, found, &follows);
        inference.report_lost_updates(*key, &found.readers);
    }
}

fn gather(inference: &mut Inference<'_>, n: usize, keys: &mut BTreeMap<u64, RegisterVersions>) {
    let txn = &inference.history[n];
    let end = match txn.outcome {
        Outcome::Committed { at } => Some(at),
        Outcome::Aborted | Outcome::Unknown => None,
    };
    let mut known: BTreeMap<u64, Version> = BTreeMap::new();
    let mut observed: Vec<(u64, Version)> = Vec::new();
    for action in &txn.actions {
        match *action {
            Action::Write { key, value } => {
                known.insert(key, Some(value));
            }
            Action::Read { key, value } if end.is_some() => match known.insert(key, value) {
                Some(before) if before != value => {
                    let explanation =
                        format!("T{n} read {value:?} from key {key}, after it had read or written {before:?}");
                    inference.report(AnomalyKind::Internal, vec![n], explanation);
                }
                Some(_) => {}
                None => {
                    keys.entry(key).or_default().readers.entry(value).or_default().insert(n);
                    observed.push((key, value));
                    if let Some(value) = value {
                        inference.resolve_writer(n, key, value, true);
                    }
                }
            },
            Action::Read { .. } | Action::Append { .. } | Action::ReadList { .. } => {}
        }
    }
    for key in known.keys() {
        if let Some(value) = last_write(txn, *key) {
            keys.entry(*key).or_default().written.insert(value, n);
            observed.push((*key, Some(value)));
        }
    }
    for (key, version) in observed {
        let found = keys.entry(key).or_default();
        found.invoked.push((txn.invoked, version));
        found.completed.extend(end.map(|at| (at, version)));
    }
}

/// Adds real-time version order: a version seen by a transaction that completed before another was
/// invoked is no newer than the version that the other saw.
fn add_real_time_order(found: &RegisterVersions, follows: &mut BTreeSet<(Version, i64)>) {
    for (invoked, later) in &found.invoked {
        let Some(later) = *later else { continue };
        let earlier = found.completed.iter().filter(|(at, version)| at < invoked && *version != Some(later));
        follows.extend(earlier.map(|(_, version)| (*version, later)));
    }
}

fn add_edges(inference: &mut Inference<'_>, found: &RegisterVersions, follows: &BTreeSet<(Version, i64)>) {
    for (before, after) in follows {
        let Some(after) = found.written.get(after) else { continue };
        if let Some(before) = before.and_then(|value| found.written.get(&value)) {
            inference.graph.add(*before, *after, Edge::Ww);
        }
        for reader in found.readers.get(before).into_iter().flatten() {
            inference.graph.add(*reader, *after, Edge::Rw);
        }
    }
    for (version, readers) in &found.readers {
        if let Some(writer) = version.and_then(|value| found.written.get(&value)) {
            readers.iter().for_each(|reader| inference.graph.add(*writer, *reader, Edge::Wr));
        }
    }
}
