//! Transactions: MULTI and EXEC, interactive transactions, and key watches.

mod early_commands;
pub mod interactive;
pub mod multi;
pub mod prepared;
pub mod watches;
