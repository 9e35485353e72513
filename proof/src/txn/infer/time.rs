//! Real-time edges: a transaction that completed before another was invoked precedes it.
//!
//! Only the transitive reduction is added. A new transaction gets edges from the frontier: the
//! completed transactions that no other completed transaction follows.

use super::Inference;
use crate::txn::graph::Edge;
use crate::txn::history::Outcome;

pub fn infer(inference: &mut Inference<'_>) {
    // At equal times, invocations sort before completions, so the two transactions count as
    // concurrent.
    let mut events: Vec<(u64, bool, usize)> = Vec::new();
    for (n, txn) in inference.history.iter().enumerate() {
        if !inference.committed[n] {
            continue;
        }
        events.push((txn.invoked, false, n));
        if let Outcome::Committed { at } = txn.outcome {
            events.push((at, true, n));
        }
    }
    events.sort_unstable();
    let mut frontier: Vec<usize> = Vec::new();
    let mut predecessors: Vec<Vec<usize>> = vec![Vec::new(); inference.history.len()];
    for (_, is_completion, n) in events {
        if is_completion {
            let implied = std::mem::take(&mut predecessors[n]);
            frontier.retain(|other| implied.binary_search(other).is_err());
            frontier.push(n);
        } else {
            frontier.iter().for_each(|before| inference.graph.add(*before, n, Edge::Time));
            predecessors[n] = frontier.clone();
            predecessors[n].sort_unstable();
        }
    }
}
