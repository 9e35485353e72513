//! Cross-checks a history with the `adya` crate, an independent implementation of the same papers.

use std::collections::BTreeSet;

use adya::{Opts, Valid, Workload};
use serde_json::{Value, json};

use super::history::{Action, Outcome, Txn};

/// The second checker's verdict on strict serializability.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    Valid,
    /// The anomalies, as that checker names them.
    Invalid(Vec<String>),
    Undecided,
}

/// Checks a history of lists or of registers. The second checker does not accept both in one
/// history.
pub fn strictly_serializable(history: &[Txn]) -> Verdict {
    let lists = |action: &Action| matches!(action, Action::Append { .. } | Action::ReadList { .. });
    let kinds: BTreeSet<bool> = history.iter().flat_map(|txn| &txn.actions).map(lists).collect();
    assert!(kinds.len() <= 1, "lists and registers in one history");
    let workload = if kinds.contains(&true) { Workload::ListAppend } else { Workload::RwRegister };
    let parsed = adya::History::from_json(&json(history)).expect("the history is in the checker's format");
    let options = Opts { linearizable_keys: true, wfr_keys: true, ..Opts::default() };
    let report = adya::check(&parsed, workload, &options);
    match report.valid {
        Valid::True => Verdict::Valid,
        Valid::False => Verdict::Invalid(report.anomaly_types),
        Valid::Unknown => Verdict::Undecided,
    }
}

/// Encodes the history in Jepsen's format: invocations and completions, with one process per
/// transaction.
fn json(history: &[Txn]) -> String {
    let last = history.iter().map(last_event_time).max().unwrap_or(0) + 1;
    let mut events: Vec<(u64, bool, usize, &str)> = Vec::new();
    for (n, txn) in history.iter().enumerate() {
        events.push((txn.invoked, false, n, "invoke"));
        events.push(match txn.outcome {
            Outcome::Committed { at } => (at, true, n, "ok"),
            Outcome::Aborted => (txn.invoked, true, n, "fail"),
            Outcome::Unknown => (last, true, n, "info"),
        });
    }
    events.sort_unstable();
    let line = |(index, (time, _, n, kind)): (usize, &(u64, bool, usize, &str))| {
        let completed = *kind == "ok";
        let steps: Vec<Value> = history[*n].actions.iter().map(|action| micro_op(action, completed)).collect();
        json!({"index": index, "type": kind, "f": "txn", "process": n, "time": time, "value": steps}).to_string()
    };
    events.iter().enumerate().map(line).collect::<Vec<_>>().join("\n")
}

fn last_event_time(txn: &Txn) -> u64 {
    match txn.outcome {
        Outcome::Committed { at } => at,
        Outcome::Aborted | Outcome::Unknown => txn.invoked,
    }
}

fn micro_op(action: &Action, completed: bool) -> Value {
    match action {
        Action::Append { key, value } => json!(["append", key, value]),
        Action::Write { key, value } => json!(["w", key, value]),
        Action::ReadList { key, values } if completed => json!(["r", key, values]),
        Action::Read { key, value } if completed => json!(["r", key, value]),
        Action::ReadList { key, .. } | Action::Read { key, .. } => json!(["r", key, null]),
    }
}
