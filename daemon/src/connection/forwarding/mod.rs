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

use std::time::Duration;

/// How long a request waits for a leader, and a leader for a bound connection that it cannot see.
pub fn leader_wait(failover: Duration) -> Duration {
    (3 * failover).max(Duration::from_secs(5))
}
