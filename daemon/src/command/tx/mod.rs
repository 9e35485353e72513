//! Transactions: MULTI and EXEC, interactive transactions, and key watches.

pub mod interactive;
pub mod multi;
pub mod prepared;
pub mod restriction;
pub mod watches;
