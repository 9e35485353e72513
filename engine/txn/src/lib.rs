//! Transactions: commit timestamps, snapshots, key locks, and the outcome of cross-shard commits
//! after a crash.

#![deny(unsafe_code)]

pub mod expected;
pub mod expiry_delay;
pub mod in_doubt;
pub mod key_locks;
pub mod lock;
pub mod outcome;
pub mod snapshots;
pub mod stats;
pub mod timestamps;

pub use corering_base::tx_error::TxError;
pub use key_locks::{TxNumber, TxStatus};
