//! Runs the commands of a MULTI/EXEC transaction as one atomic operation.

use std::sync::Arc;

use corering_engine::{Expiry, Guard, Keys, Tx};

use super::cell::Response;
use super::context::CommandContext;
use super::errors::CommandError;
use super::operation::{Operation, rollback_error};
use super::watched::WatchedKey;
use super::work::PreparedCommand;

/// The result of one command of an EXEC.
pub enum ExecResult {
    Replied(Response),
    Failed(CommandError),
}

impl ExecResult {
    pub fn error(&self) -> Option<&CommandError> {
        match self {
            ExecResult::Replied(Response::Failed(error)) | ExecResult::Failed(error) => Some(error),
            ExecResult::Replied(_) => None,
        }
    }

    /// Whether a barrier with this result skips the commands after it.
    pub fn is_zero(&self) -> bool {
        matches!(self, ExecResult::Replied(Response::Integer(0)))
    }
}

/// Collects the key commands of an EXEC into one atomic operation.
#[derive(Default)]
pub struct ExecBatch {
    keys: Vec<Vec<u8>>,
    all_keys: bool,
    pub guards: Vec<Guard>,
    ops: Vec<Operation>,
    results: Vec<Option<ExecResult>>,
    /// The positions of the barriers in `ops`, ascending.
    barriers: Vec<usize>,
    /// Any error discards all writes.
    pub is_all_or_nothing: bool,
}

impl ExecBatch {
    /// Makes the next command a barrier: if it replies 0, the operations after it do not run.
    pub fn mark_barrier(&mut self) {
        self.barriers.push(self.ops.len());
    }

    pub fn add(&mut self, program: Result<PreparedCommand, CommandError>) {
        self.results.push(match program {
            Err(error) => Some(ExecResult::Failed(error)),
            Ok(PreparedCommand { mut keys, all_keys, mut guards, op, response, .. }) => {
                self.guards.append(&mut guards);
                match op {
                    None => Some(ExecResult::Replied(response)),
                    Some(op) => {
                        self.keys.append(&mut keys);
                        self.all_keys |= all_keys;
                        self.ops.push(op);
                        None
                    }
                }
            }
        });
    }
}

impl CommandContext {
    /// Runs the whole batch atomically. Returns `None`, without any effect, if a watched key has
    /// changed. `issued_ms` is the Unix time before its commands were prepared.
    pub async fn run_exec_batch(
        &self,
        batch: ExecBatch,
        watched: Vec<WatchedKey>,
        issued_ms: u64,
    ) -> Result<Option<Vec<ExecResult>>, CommandError> {
        let ExecBatch { mut keys, all_keys, guards, mut ops, results, barriers, is_all_or_nothing } = batch;
        if is_all_or_nothing && let Some(error) = results.iter().flatten().find_map(ExecResult::error) {
            return Err(error.clone());
        }
        keys.extend(watched.iter().map(|watched| watched.key().to_vec()));
        let mut responses = Vec::new();
        if keys.is_empty() && !all_keys {
            // With only guards, run on the shard of the first guard's lock, plus the shards of the
            // other guards.
            keys.extend(guards.first().map(|guard| guard.name.clone()));
        }
        if keys.is_empty() && self.receipt.is_some_and(|order| order.is_required) {
            // Any shard can store the receipt.
            keys.push(Vec::new());
        }
        if !keys.is_empty() || all_keys {
            let receipt = self.receipt.map(|order| {
                (order, Vec::from_iter(results.iter().map(|result| Some(order.encode_exec_result(result.as_ref()?)))))
            });
            let (services, notifies, limits) = (Arc::clone(&self.services), self.notifies(), self.reply_limits());
            let mut keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
            let extra_keys = services.blocked_clients.extra_keys(self.keyspace(), &keys);
            keys.extend(extra_keys.iter().map(|key| &**key));
            let keys = if all_keys { Keys::All } else { Keys::Of(&keys) };
            if all_keys {
                self.client().in_order().await?;
            }
            let program = move |tx: &mut Tx<'_>| {
                for watched in &watched {
                    if watched.has_changed(tx)? {
                        return Ok(Ok(None));
                    }
                }
                let (mut op_responses, mut notifications) = (Vec::with_capacity(ops.len()), Vec::new());
                let mut budget = limits.budget();
                for (at, op) in ops.iter_mut().enumerate() {
                    let (response, more) = tx.issued_at(issued_ms, op)?;
                    if let Some(error) = rollback_error(&response) {
                        return Err(error);
                    }
                    let refusal = match &response {
                        Response::Failed(error) if is_all_or_nothing => Some(error.clone()),
                        response => budget.spend_on_exec(response).err(),
                    };
                    if let Some(error) = refusal {
                        drop(tx.take_draft());
                        return Ok(Err(error));
                    }
                    let is_last = matches!(response, Response::Integer(0)) && barriers.binary_search(&at).is_ok();
                    op_responses.push(response);
                    notifications.extend(more);
                    if is_last {
                        break;
                    }
                }
                if let Some((order, known)) = &receipt {
                    order.store_exec(tx, known, &op_responses);
                }
                // Blocked clients see only the state after all commands.
                Ok(Ok(Some((op_responses, services.serve(tx, &mut Vec::new(), notifications, notifies)))))
            };
            let options = self.write_options(Expiry::NEVER);
            let Some((op_responses, outbox)) = self.client().run_over(keys, guards, options, program).await?? else {
                return Ok(None);
            };
            outbox.publish();
            responses = op_responses;
        }
        let mut responses = responses.into_iter();
        let results = results
            .into_iter()
            .map(|result| result.unwrap_or_else(|| ExecResult::Replied(responses.next().unwrap_or(Response::Null))));
        Ok(Some(results.collect()))
    }
}
