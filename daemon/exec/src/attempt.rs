//! Optimistic execution of a script: its commands run one by one against a draft, then commit
//! together.
//!
//! Guards: a script's writes take effect in one atomic operation, across all shards, and only if no
//! key that it read has changed since. So the whole script appears to run at the moment of its
//! commit. Each command sees the writes of earlier ones. No other client sees anything before the
//! commit.
//!
//! Each command runs when the script calls it, in an operation that commits nothing: its writes are
//! kept as a draft, and its keys are added to the read set. The final operation validates the read
//! set and writes the draft. After a command over all keys, any later change by any client is a
//! conflict.

mod two_phase;

use std::sync::Arc;

use corering_engine::shard::tx::check_sizes;
use corering_engine::{CommitTs, Error, Expiry, Guard, Keys, Keyspace, OpenDraft, Pending, ScanRange, ShardId, Tx};
use corering_resp::{Value, direct};
use hashbrown::HashSet;

use super::cell::Response;
use super::context::CommandContext;
use super::errors::CommandError;
use super::operation::{Notification, rollback_error};
use super::receipts::ReceiptOrder;
use super::reply_limits::check_not_refused;
use super::services::Audience;
use super::watched::WatchedKey;
use super::work::PreparedCommand;
use crate::config::DATABASES;

/// One execution attempt of a script.
#[derive(Default)]
pub struct ScriptAttempt {
    /// The shards that the script needs, in ascending order.
    shards: Vec<ShardId>,
    guards: Vec<Guard>,
    seen_keys: HashSet<(Keyspace, Vec<u8>)>,
    watched: Vec<WatchedKey>,
    /// The latest commit when the script first read all keys, if it did.
    full_scan_ts: Option<CommitTs>,
    /// Keeps compactions from dropping the deletes and expired values that show a change since then.
    snapshot: Option<corering_engine::Snapshot>,
    draft: OpenDraft,
    /// The Unix time of its first command on keys, or the coordinator's.
    pub issued_ms: Option<u64>,
    notifications: Vec<Notification>,
    /// The script published a message. It must be delivered even if keyspace notifications are off.
    pub publishes: bool,
    /// Any error discards all writes, even those before it.
    pub is_all_or_nothing: bool,
    is_aborted: bool,
    decision: Option<two_phase::WriteDecision>,
}

/// The result of one command of a script.
pub enum AttemptResult<T = Value> {
    Done(T),
    /// A shard has no capacity at the moment. Restart the script when this completes.
    Retry(Pending<()>),
    Failed(CommandError),
}

impl<T> AttemptResult<T> {
    pub fn map<U>(self, f: impl FnOnce(T) -> U) -> AttemptResult<U> {
        match self {
            AttemptResult::Done(response) => AttemptResult::Done(f(response)),
            AttemptResult::Retry(pending) => AttemptResult::Retry(pending),
            AttemptResult::Failed(error) => AttemptResult::Failed(error),
        }
    }
}

impl ScriptAttempt {
    fn add_shard(&mut self, shard: ShardId) {
        if let Err(at) = self.shards.binary_search(&shard) {
            self.shards.insert(at, shard);
        }
    }

    /// Ends an all-or-nothing attempt because of an error reply.
    pub fn abort<T>(&mut self, error: CommandError) -> AttemptResult<T> {
        self.is_aborted = true;
        AttemptResult::Failed(error)
    }

    /// Queues a message for publication after the commit. Returns the current number of receivers.
    pub fn publish(&mut self, ctx: &CommandContext, to: Audience, channel: &[u8], message: &[u8]) -> usize {
        self.publishes = true;
        self.notifications.push(Notification::Published {
            audience: to,
            channel: channel.into(),
            message: message.into(),
        });
        ctx.services.receivers(to, channel)
    }
}

impl CommandContext {
    /// Starts an attempt that commits only if the `watched` keys have not changed.
    pub fn attempt_if(&self, watched: &[WatchedKey]) -> ScriptAttempt {
        let mut attempt = ScriptAttempt { watched: watched.to_vec(), ..ScriptAttempt::default() };
        for watched in watched {
            attempt.add_shard(self.client().shard_of(watched.key()));
        }
        attempt
    }

    /// Whether the error that ended an attempt may stem from reads of different moments, so that
    /// the script must be retried.
    pub async fn is_outdated(&self, attempt: &ScriptAttempt, error: &CommandError) -> Result<bool, CommandError> {
        let is_from_data = |cause: &Error| matches!(cause, Error::Corrupt { .. }) || cause.refusal().is_some();
        Ok((attempt.is_aborted || error.cause().is_some_and(is_from_data))
            && self.any_changed(&attempt.watched).await?)
    }

    /// Runs a prepared command as the script's next command.
    pub async fn try_command(&self, attempt: &mut ScriptAttempt, program: PreparedCommand) -> AttemptResult {
        match self.try_command_response(attempt, program).await {
            AttemptResult::Done(response) => value_of(response),
            AttemptResult::Retry(pending) => AttemptResult::Retry(pending),
            AttemptResult::Failed(error) => AttemptResult::Failed(error),
        }
    }

    /// Like [`CommandContext::try_command`], but returns the response as a client would get it.
    pub async fn try_command_response(
        &self,
        attempt: &mut ScriptAttempt,
        mut program: PreparedCommand,
    ) -> AttemptResult<Response> {
        attempt.guards.append(&mut program.guards);
        let Some(mut op) = program.op.take() else { return AttemptResult::Done(program.response) };
        let starts_full_scan = program.all_keys && attempt.full_scan_ts.is_none();
        if program.all_keys
            && let Err(error) = self.client().in_order().await
        {
            return AttemptResult::Failed(error.into());
        }
        if starts_full_scan {
            match self.client().view() {
                Ok(snapshot) => attempt.snapshot = Some(snapshot),
                Err(error) => return AttemptResult::Failed(error.into()),
            }
            attempt.shards = (0..self.client().shard_count()).map(ShardId).collect();
        }
        let (keyspace, mut new_keys) = (program.keyspace, Vec::new());
        let destination = program.destination.and_then(|other| Some((other, program.keys.last()?.clone())));
        for entry in program.keys.into_iter().map(|key| (keyspace, key)).chain(destination) {
            if !attempt.seen_keys.contains(&entry) {
                if let Err(error) = check_sizes(&entry.1, 0) {
                    return AttemptResult::Failed(error.into());
                }
                attempt.add_shard(self.client().shard_of(&entry.1));
                new_keys.push(entry.clone());
                attempt.seen_keys.insert(entry);
            }
        }
        let issued_ms = *attempt.issued_ms.get_or_insert_with(|| self.wall_ms());
        let result = self.client().run_uncommitted(&attempt.shards, |tx| {
            for (keyspace, key) in new_keys {
                let mut watched = WatchedKey::capture(tx, keyspace, key)?;
                if attempt.full_scan_ts.is_some() && tx.has_expired_since(keyspace, &watched.key, issued_ms)? {
                    // The scan may have seen it, so its expiry is a change.
                    watched.version = Some(watched.last_change);
                }
                attempt.watched.push(watched);
            }
            if starts_full_scan {
                attempt.full_scan_ts = Some(tx.last_commit());
            }
            tx.with_draft(&mut attempt.draft, |tx| tx.issued_at(issued_ms, &mut op))
        });
        match result {
            None => {
                let options = self.write_options(Expiry::NEVER);
                AttemptResult::Retry(self.client().run_over(Keys::On(&attempt.shards), Vec::new(), options, |_| Ok(())))
            }
            Some(Err(error)) => AttemptResult::Failed(error.into()),
            Some(Ok((response, mut notifications))) => {
                attempt.notifications.append(&mut notifications);
                match rollback_error(&response) {
                    Some(error) => AttemptResult::Failed(error.into()),
                    None => AttemptResult::Done(response),
                }
            }
        }
    }

    /// Commits the script's writes. Returns false, without any effect, if something that it read
    /// has changed. `result` returns what its receipt stores.
    pub async fn commit_script(
        &self,
        attempt: ScriptAttempt,
        result: impl FnOnce(ReceiptOrder) -> Vec<u8>,
    ) -> Result<bool, CommandError> {
        let ScriptAttempt {
            mut shards,
            guards,
            watched,
            full_scan_ts,
            snapshot: _held_until_validated,
            mut draft,
            mut notifications,
            publishes,
            decision,
            ..
        } = attempt;
        let order = self.receipt.map(|order| ReceiptOrder { is_required: order.is_required || publishes, ..order });
        let receipt = order.map(|order| (order, result(order)));
        if shards.is_empty() {
            shards.extend(guards.first().map(|guard| self.client().shard_of(&guard.name)));
        }
        if shards.is_empty() && order.is_some_and(|order| order.is_required) {
            shards.push(ShardId(0));
        }
        if shards.is_empty() {
            if publishes {
                self.services.reserve_slot().publish(notifications);
            }
            return Ok(true);
        }
        if full_scan_ts.is_some() {
            self.client().in_order().await?;
        }
        let (services, notifies) = (Arc::clone(&self.services), publishes || self.notifies());
        let ready_keys: Vec<(Keyspace, Box<[u8]>)> = notifications
            .iter()
            .filter_map(Notification::as_ready_key)
            .map(|(keyspace, key)| (keyspace, key.into()))
            .collect();
        let mut options = self.write_options(Expiry::NEVER);
        options.durability = decision.as_ref().map(|_| corering_engine::Durability::Sync).or(options.durability);
        let program = move |tx: &mut Tx<'_>| {
            for watched in &watched {
                if watched.has_changed(tx)? {
                    return Ok(None);
                }
            }
            if let Some(since) = full_scan_ts {
                for database in 0..DATABASES {
                    if tx.has_changed_after(ScanRange::all(Keyspace(database)), since)? {
                        return Ok(None);
                    }
                }
            }
            tx.resume_open(&mut draft);
            decision.iter().try_for_each(|write| write(tx))?;
            if let Some((order, result)) = &receipt {
                order.store(tx, || result.clone());
            }
            let ready_keys = ready_keys.iter().map(|(keyspace, key)| Notification::key_ready(*keyspace, key)).collect();
            Ok(Some(services.serve(tx, &mut Vec::new(), ready_keys, notifies)))
        };
        let extra_keys = self
            .services
            .blocked_clients
            .extra_keys_across(notifications.iter().filter_map(Notification::as_ready_key));
        shards.extend(extra_keys.iter().map(|key| self.client().shard_of(key)));
        let result = self.client().run_over(Keys::On(&shards), guards, options, program).await?;
        let Some(mut outbox) = result else { return Ok(false) };
        outbox.prepend(&mut notifications);
        outbox.publish();
        Ok(true)
    }
}

/// Converts a response that was encoded for a script.
pub fn value_of(response: Response) -> AttemptResult {
    if let Err(error) = check_not_refused(&response) {
        return AttemptResult::Failed(error);
    }
    match response {
        Response::Ok => AttemptResult::Done(Value::Simple(b"OK".to_vec())),
        Response::Null => AttemptResult::Done(Value::Null),
        Response::Integer(number) => AttemptResult::Done(Value::Integer(number)),
        Response::Bulk(bytes) => AttemptResult::Done(Value::Bulk(bytes)),
        Response::Raw(bytes) => match direct::read(&bytes) {
            Some((value, _)) => AttemptResult::Done(value),
            None => {
                AttemptResult::Failed(CommandError::fixed("ERR the command's reply cannot be converted for a script"))
            }
        },
        Response::Failed(error) => AttemptResult::Done(Value::Error(error.as_bytes().to_vec())),
    }
}
