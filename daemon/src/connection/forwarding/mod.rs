//! What a session needs to run its commands at the leader, and to continue at the next one
//! (docs/internals/forwarding.md).

pub mod batch;
pub mod execution;
pub mod frames;
pub mod groups;
pub mod link;
pub mod state;
pub mod unsynced;
pub mod wire;
