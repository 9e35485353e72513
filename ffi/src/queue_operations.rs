//! Starts a queue's single-key operations on an embedded database.

use std::sync::Arc;

use crate::backend::InFlight;
use crate::engine::pending::pending;
use crate::engine::{Client, CommitTs, PutIf, Unplaced, WriteOptions};
use crate::op::{Action, Op, Outcome};
use crate::queue::{Completion, QueueState};
use crate::write::{self, WriteParams};

impl QueueState {
    /// Submits one operation whose slot is already reserved.
    pub(crate) fn start_local(
        self: &Arc<Self>,
        client: &Client,
        user_data: u64,
        kind: u32,
        op: Op,
        write: &WriteParams,
    ) -> Unplaced {
        if write.is_guarded() && !matches!(op.action, Action::Sync) {
            return self.start_on_shard(client, user_data, kind, op, write);
        }
        let (Op { keyspace, key, action }, options) = (op, write.options);
        let with = |expiry| WriteOptions { expiry, ..options };
        let written = |version: CommitTs| Outcome::Written { version: version.0 };
        match action {
            Action::Put { value, expiry } => {
                self.complete_when_ready(user_data, kind, client.put(keyspace, &key, &value, with(expiry)), written)
            }
            Action::Delete => {
                self.complete_when_ready(user_data, kind, client.delete(keyspace, &key, options), Outcome::Existed)
            }
            Action::PutIf { value, expiry, condition } => {
                let pending = client.put_if(keyspace, &key, &value, condition, with(expiry));
                self.complete_when_ready(user_data, kind, pending, |outcome| match outcome {
                    PutIf::Done(version) => Outcome::Written { version: version.0 },
                    PutIf::Refused { current } => Outcome::Refused { version: current.map_or(0, |version| version.0) },
                })
            }
            Action::Incr { by, expiry } => self.complete_when_ready(
                user_data,
                kind,
                client.incr(keyspace, &key, by, with(expiry)),
                Outcome::Number,
            ),
            Action::Append { .. } | Action::DeleteIf { .. } | Action::PutSequential { .. } | Action::Expire { .. } => {
                self.start_on_shard(client, user_data, kind, Op { keyspace, key, action }, write)
            }
            // Runs on the shard, so that it sees the writes submitted before it.
            Action::Get => {
                self.complete_when_ready(user_data, kind, client.get_in_order(keyspace, key, options), Outcome::Value)
            }
            Action::Sync => self.complete_when_ready(user_data, kind, client.sync(), |()| Outcome::Done),
        }
    }

    /// Submits an operation as a program for its shard, under the guards, if any.
    fn start_on_shard(
        self: &Arc<Self>,
        client: &Client,
        user_data: u64,
        kind: u32,
        op: Op,
        write: &WriteParams,
    ) -> Unplaced {
        let pending = write::start(client, vec![op], write.guards.clone(), write.options);
        self.complete_when_ready(user_data, kind, pending, |outcomes| {
            outcomes.into_iter().next().unwrap_or(Outcome::Done)
        })
    }

    /// Pushes a completion when `call` resolves. The caller must trigger the log flush.
    pub(crate) fn complete_when_ready<T: Send + 'static>(
        self: &Arc<Self>,
        user_data: u64,
        kind: u32,
        call: impl InFlight<T>,
        to_outcome: impl FnOnce(T) -> Outcome + Send + 'static,
    ) -> Unplaced {
        let (shared, (placed, unplaced)) = (Arc::clone(self), (!call.has_place()).then(|| pending(None)).unzip());
        call.when_ready(move |outcome, wakes| {
            let outcome = outcome.map_or_else(Outcome::Failed, to_outcome);
            shared.complete_batched(Completion { user_data, kind, outcome }, wakes);
            if let Some(placed) = placed {
                placed.complete(Ok(()));
            }
        });
        unplaced
    }
}
