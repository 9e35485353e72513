//! Byte layouts of the Raft log, of a replica's persistent state, and of the messages between
//! peers.

pub mod entry;
pub mod entry_log;
pub mod member;
pub mod peer;
