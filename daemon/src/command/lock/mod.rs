//! Locks, the sessions that hold them, and fenced writes.

pub mod guard;
pub mod locks;
pub mod sessions;
