//! The server's side of calls that need several groups (docs/internals/remote-calls.md). The daemon's
//! `TX.*` commands use it too.
//!
//! Leaves to the caller: permissions, which the other groups trust.

#![allow(clippy::unit_arg)] // an empty result is encoded like any other

mod cache_limits;
mod catalogs;
mod commit;
mod cursor;
mod draft;
mod each_group;
mod footprint;
mod messages;
mod part;
pub mod pieces;
mod reads;
mod span;

use std::sync::Arc;
use std::time::Duration;

use corering_groups::{CallError, Groups, Leader};

pub use self::cache_limits::has_atomic_cache_limits;
pub use self::cursor::{MergedCursor, is_string};
pub use self::draft::Drafts;
pub use self::messages::{Command, Query, Step};
pub use self::span::Span;
use crate::engine::runtime::Executor;
use crate::engine::services::Call;
use crate::engine::slots::SlotRange;
use crate::engine::wire::Wire;
use crate::engine::{self, Client, SessionKey, Tx};
use crate::server::open_transactions::OpenTransactions;
use crate::status::corering_status::{self, *};
use crate::{Error, Result};

/// What the daemon adds for the transactions of Redis clients.
pub trait Commands: Send + Sync {
    /// Returns the call of a command that was passed to [`Span::call_command`].
    fn call(&self, command: &[u8]) -> Option<Call<()>>;
    /// Sees the writes of a commit, and returns what publishes their events.
    fn events(&self, tx: &Tx<'_>) -> engine::Result<Box<dyn FnOnce() + Send>>;
}

/// A group that this node leads.
#[derive(Clone)]
pub struct Group {
    pub groups: Arc<Groups>,
    pub leader: Arc<Leader>,
    pub commands: Arc<dyn Commands>,
    pub transactions: Arc<OpenTransactions>,
}

impl Group {
    fn client(&self) -> &Client {
        &self.leader.client
    }

    fn slots(&self) -> SlotRange {
        self.client().slots().unwrap_or(SlotRange::ALL)
    }

    /// The slots of all data groups. Each checks its own when it is called.
    fn ranges(&self) -> Result<Vec<SlotRange>> {
        let map = self.groups.slot_map();
        let is_current = map.is_complete() && (self.slots().is_empty() || map.ranges().contains(&self.slots()));
        is_current.then(|| map.ranges().to_vec()).ok_or_else(unavailable)
    }

    pub(crate) async fn admit_sessions(&self, sessions: impl IntoIterator<Item = SessionKey>) -> Result<()> {
        for session in sessions {
            self.leader.admit_session(session).await?;
        }
        Ok(())
    }

    /// Keeps a client's next call from meeting the intents of its own last commit.
    pub async fn await_resolves(&self, executor: &dyn Executor) {
        if self.client().has_intents() {
            self.leader.await_recent_resolves(2 * self.groups.failover_timeout(), executor).await;
        }
    }
}

/// Repeats what has failed without effect, because of other transactions or a missing leader.
#[derive(Default)]
pub(crate) struct Retries {
    first_ms: Option<u64>,
    failures: u32,
    conflicts: u32,
}

impl Retries {
    /// Whether the next attempt should hold other requests back.
    pub fn is_starving(&self) -> bool {
        self.conflicts >= 3
    }

    /// Waits for the next attempt, or returns the error.
    pub async fn after(&mut self, error: Error, group: &Group, executor: &dyn Executor) -> Result<()> {
        let (now_ms, is_conflict) = (group.client().clock().monotonic_ms(), error.status.is_lost_race());
        let elapsed = Duration::from_millis(now_ms - *self.first_ms.get_or_insert(now_ms));
        let is_over = elapsed > Duration::from_secs(5).max(7 * group.groups.failover_timeout());
        if is_over || !is_conflict && !is_unavailable(&error) {
            return Err(error);
        }
        // Holding others back does not help against a transaction that stays prepared.
        self.conflicts = if is_conflict && !self.is_starving() { self.conflicts + 1 } else { 0 };
        executor.sleep(backoff(self.failures)).await;
        self.failures += 1;
        Ok(group.leader.admit(executor).await?)
    }
}

fn backoff(failures: u32) -> Duration {
    Duration::from_micros(crate::client::random() % (1000 << failures.min(6)))
}

const UNAVAILABLE: &str = "a group of the cluster is splitting, or has no leader that answers";

fn unavailable() -> Error {
    Error::disconnected(UNAVAILABLE)
}

pub fn is_unavailable(error: &Error) -> bool {
    error.message == UNAVAILABLE
}

fn decode<T: for<'a> Wire<'a>>(bytes: &[u8]) -> Result<T> {
    T::from_wire(bytes).ok_or_else(Error::malformed)
}

/// A failure travels as its status and its message.
impl From<Error> for CallError {
    fn from(error: Error) -> CallError {
        match error.status {
            CORERING_ERROR_CLOSED | CORERING_ERROR_POISONED => CallError::Unavailable,
            status => CallError::Failed(format!("{} {error}", status as i32)),
        }
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Error {
        match error {
            CallError::Unavailable => unavailable(),
            CallError::Conflict => {
                Error::new(CORERING_ERROR_CONFLICT, "a group of the cluster was held, or has changed its leader")
            }
            CallError::Failed(text) if crate::engine::Error::is_no_space_text(&text) => {
                Error::new(corering_status::CORERING_ERROR_NO_SPACE, &text)
            }
            CallError::Failed(text) => {
                let parse = |(status, message): (&str, &str)| {
                    Some(Error::new(corering_status::from_number(status.parse().ok()?)?, message))
                };
                text.split_once(' ').and_then(parse).unwrap_or_else(|| Error::new(CORERING_ERROR_UNSUPPORTED, &text))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_in_another_group_keeps_its_status() {
        let full = || crate::engine::Error::NoSpace { path: "the disk of node 1".into() };
        for sent in [CallError::from(full()), CallError::from(Error::from(full()))] {
            assert_eq!(Error::from(sent).status, corering_status::CORERING_ERROR_NO_SPACE);
        }
    }
}
