//! Tests the history checkers against histories with known verdicts.

mod linear;
mod txn;
