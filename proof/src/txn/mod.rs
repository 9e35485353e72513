//! The transaction checker: finds isolation anomalies in a history.
//!
//! Follows Adya ("Weak consistency", 1999) and Elle (Kingsbury and Alvaro, 2020). [`infer`] derives
//! a dependency graph from the values read, and [`cycles`] finds its cycles, each of which is a
//! named anomaly. With real-time edges included, a history without anomalies is strictly
//! serializable as far as its reads reveal. [`cross_check`] runs an independent checker.
//!
//! There are two kinds of object. In an append-only list, a read reveals the whole order of writes.
//! In a register, each write has a unique value, and the order is known only where a transaction
//! read before it wrote, or from real time.

pub mod cross_check;
pub mod cycles;
mod graph;
pub mod history;
pub mod infer;
pub mod workload;

pub use cycles::{Anomaly, AnomalyKind};
pub use history::{Action, Outcome, Txn};

use infer::{Inferred, Order, infer};

/// Returns every anomaly that strict serializability forbids, or none for a valid history. Cycles
/// that need real-time edges are searched for only if there are no other anomalies.
pub fn check(history: &[Txn]) -> Vec<Anomaly> {
    let Inferred { graph, mut anomalies } = infer(history, Order::Logical);
    anomalies.extend(cycles::cycles(&graph, false));
    if anomalies.is_empty() {
        anomalies = cycles::cycles(&infer(history, Order::Strict).graph, true);
    }
    anomalies
}

/// Like [`check`] without real time: returns the anomalies that serializability forbids.
pub fn check_serializable(history: &[Txn]) -> Vec<Anomaly> {
    let Inferred { graph, mut anomalies } = infer(history, Order::Logical);
    anomalies.extend(cycles::cycles(&graph, false));
    anomalies
}
