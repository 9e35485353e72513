//! Tests the history checkers against histories with known verdicts.

mod linearizability;
mod read_levels;
mod txn;
