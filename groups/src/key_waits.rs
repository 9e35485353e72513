//! Long polls, by which a command that is blocked on keys of several groups learns of a change.
//!
//! Guards: a poll changes nothing and keeps no state, so one that is lost or repeated does no harm.

use std::time::Duration;

use corering_engine::runtime::{Executor, LocalFuture};
use corering_engine::wire::Wire;

use crate::frames::Call;
use crate::{CallError, CallResult, GroupId, Groups, Leader};

/// Gives the polls their meaning, for one leader.
pub trait KeyWaits: Send + Sync {
    /// Answers when the keys have changed, or after `time`.
    fn wait<'a>(&'a self, poll: &'a [u8], time: Duration, executor: &'a dyn Executor) -> LocalFuture<'a, CallResult>;
}

impl Groups {
    /// Passes `poll` to [`KeyWaits::wait`] at the group's leader.
    pub async fn await_keys(&self, executor: &dyn Executor, group: GroupId, poll: Vec<u8>) -> CallResult {
        self.call(executor, group, Call::AwaitKeys(poll)).await
    }

    pub(crate) async fn answer_key_wait(&self, leader: &Leader, poll: &[u8], executor: &dyn Executor) -> CallResult {
        let waits = leader.key_waits.get().ok_or(CallError::Unavailable)?;
        Ok(waits.wait(poll, 2 * self.config.raft.failover, executor).await?.to_wire())
    }
}
