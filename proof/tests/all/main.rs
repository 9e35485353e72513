//! Tests the history checkers against histories with known verdicts.

mod linearizability;
mod txn;
