//! Inference for lists: the longest read of a key gives its version order.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::Inference;
use crate::txn::cycles::AnomalyKind;
use crate::txn::graph::Edge;
use crate::txn::history::{Action, Outcome};

/// The part of a list that a transaction read and others wrote, without its own appends.
struct ExternalRead {
    reader: usize,
    values: Vec<i64>,
}

pub fn infer(inference: &mut Inference<'_>) {
    let mut seen: BTreeMap<u64, Vec<ExternalRead>> = BTreeMap::new();
    let mut longest: BTreeMap<u64, Vec<i64>> = BTreeMap::new();
    let mut reads: BTreeMap<u64, Vec<(usize, Vec<i64>)>> = BTreeMap::new();
    let acked: Vec<usize> = inference.acked().into_iter().map(|(n, _)| n).collect();
    for reader in acked {
        for (key, values) in external_reads(inference, reader) {
            seen.entry(key).or_default().push(ExternalRead { reader, values });
        }
        for action in &inference.history[reader].actions {
            if let Action::ReadList { key, values } = action {
                let order = longest.entry(*key).or_default();
                if values.len() > order.len() {
                    order.clone_from(values);
                }
                reads.entry(*key).or_default().push((reader, values.clone()));
            }
        }
    }
    for (key, reads) in reads {
        check_reads(inference, key, &reads, &longest[&key]);
    }
    let unread = unread(inference, &longest);
    for (key, order) in &longest {
        let beyond = unread.get(key).map_or(&[] as &[usize], Vec::as_slice);
        add_edges(inference, *key, order, beyond, seen.get(key).map_or(&[] as &[ExternalRead], Vec::as_slice));
    }
}

/// Returns the transaction's first read of each key, without its own appends. Reports internal
/// inconsistencies.
fn external_reads(inference: &mut Inference<'_>, n: usize) -> Vec<(u64, Vec<i64>)> {
    struct ListState {
        /// The whole list, known once it has been read.
        known: Option<Vec<i64>>,
        own: Vec<i64>,
    }
    let mut keys: BTreeMap<u64, ListState> = BTreeMap::new();
    let (mut first, mut wrong) = (Vec::new(), Vec::new());
    for action in &inference.history[n].actions {
        let state = keys.entry(action.key()).or_insert_with(|| ListState { known: None, own: Vec::new() });
        match action {
            Action::Append { value, .. } => {
                state.own.push(*value);
                state.known.iter_mut().for_each(|known| known.push(*value));
            }
            Action::ReadList { key, values } => {
                let fits = match &state.known {
                    Some(known) => known == values,
                    None => values.ends_with(&state.own),
                };
                if !fits {
                    wrong.push(format!(
                        "T{n} read {values:?} from key {key}, which contradicts its own earlier operations"
                    ));
                } else if state.known.is_none() {
                    first.push((*key, values[..values.len() - state.own.len()].to_vec()));
                }
                state.known = Some(values.clone());
            }
            Action::Write { .. } | Action::Read { .. } => {}
        }
    }
    wrong.into_iter().for_each(|explanation| inference.report(AnomalyKind::Internal, vec![n], explanation));
    first
}

fn check_reads(inference: &mut Inference<'_>, key: u64, reads: &[(usize, Vec<i64>)], longest: &[i64]) {
    for (reader, values) in reads {
        if !longest.starts_with(values) {
            let explanation =
                format!("T{reader} read {values:?} from key {key}, but another transaction read {longest:?}");
            inference.report(AnomalyKind::Incompatible, vec![*reader], explanation);
        }
        let distinct: BTreeSet<_> = values.iter().collect();
        if distinct.len() < values.len() {
            inference.report(
                AnomalyKind::Duplicate,
                vec![*reader],
                format!("T{reader} read {values:?} from key {key}"),
            );
        }
        for (at, value) in values.iter().enumerate() {
            inference.resolve_writer(*reader, key, *value, at + 1 == values.len());
        }
    }
}

/// For each key, the committed transactions with an append that no read observed. Such an append
/// follows all observed ones.
fn unread(inference: &Inference<'_>, longest: &BTreeMap<u64, Vec<i64>>) -> HashMap<u64, Vec<usize>> {
    let mut unread: HashMap<u64, Vec<usize>> = HashMap::new();
    let read: BTreeSet<(u64, i64)> =
        longest.iter().flat_map(|(key, order)| order.iter().map(|value| (*key, *value))).collect();
    for (n, txn) in inference.history.iter().enumerate().filter(|(n, _)| inference.committed[*n]) {
        for action in &txn.actions {
            if let Action::Append { key, value } = action
                && !read.contains(&(*key, *value))
            {
                unread.entry(*key).or_default().push(n);
            }
        }
    }
    unread
}

fn add_edges(inference: &mut Inference<'_>, key: u64, order: &[i64], beyond: &[usize], seen: &[ExternalRead]) {
    let writer = |inference: &Inference<'_>, value: &i64| inference.writers.get(&(key, *value)).copied();
    for pair in order.windows(2) {
        if let (Some(before), Some(after)) = (writer(inference, &pair[0]), writer(inference, &pair[1])) {
            inference.graph.add(before, after, Edge::Ww);
        }
    }
    if let Some(last) = order.last().and_then(|value| writer(inference, value)) {
        beyond.iter().for_each(|after| inference.graph.add(last, *after, Edge::Ww));
    }
    let mut readers: BTreeMap<usize, BTreeSet<usize>> = BTreeMap::new();
    for ExternalRead { reader, values } in seen.iter().filter(|seen| order.starts_with(&seen.values)) {
        readers.entry(values.len()).or_default().insert(*reader);
        if let Some(wrote) = values.last().and_then(|value| writer(inference, value)) {
            inference.graph.add(wrote, *reader, Edge::Wr);
        }
        match order.get(values.len()) {
            Some(next) => {
                if let Some(next) = writer(inference, next) {
                    inference.graph.add(*reader, next, Edge::Rw);
                }
            }
            None => beyond.iter().for_each(|next| inference.graph.add(*reader, *next, Edge::Rw)),
        }
    }
    // An aborted transaction has no edges. Reads of its writes were already reported.
    debug_assert!(beyond.iter().all(|n| inference.history[*n].outcome != Outcome::Aborted));
    inference.report_lost_updates(key, &readers);
}
