//! One group's part of a transaction: a transaction of its engine.
//!
//! Guards: each step does a bounded amount of work, and waits only briefly.

use std::time::Duration;

use corering_groups::{DecisionRecord, timeout};

use super::messages::{Step, StepContext};
use super::{Group, is_string};
use crate::engine::runtime::Executor;
use crate::engine::services::Call;
use crate::engine::services::barrier::Barrier;
use crate::engine::{Entry, Keyspace, Pending, Savepoint, ScanRange, Transaction, Update};
use crate::protocol::{PAGE_BYTES, TxOp, Write, decode_writes};
use crate::server::check_fits;
use crate::server::session::{Encoded, encoded};
use crate::server::transactions::write;
use crate::status::corering_status::*;
use crate::{Error, Result};

/// How long one step waits for a key lock.
const LOCK_WAIT: Duration = Duration::from_millis(50);
pub(super) const ROWS_PER_STEP: usize = 2048;

type Validator = Box<dyn FnOnce(&Transaction) -> Pending<()>>;
pub(super) type Key = (Keyspace, Vec<u8>);

pub(super) struct Part {
    pub tx: Transaction,
    /// The coordinator's latest savepoint at each of the part's own, which it sets at its next step.
    savepoints: Vec<(u64, Savepoint)>,
    /// What the last step has waited for, and the key if it was one.
    awaited: Option<(Option<Key>, Pending<()>)>,
    has_run: bool,
}

impl Part {
    pub fn new(tx: Transaction) -> Part {
        Part { tx, savepoints: Vec::new(), awaited: None, has_run: false }
    }

    pub async fn run(
        &mut self,
        group: &Group,
        context: &StepContext,
        step: Step<'_>,
        executor: &dyn Executor,
    ) -> Encoded {
        if !std::mem::replace(&mut self.has_run, true) && !matches!(step, Step::TakeSnapshot { .. }) {
            group.await_resolves(executor).await;
        }
        self.tx.check_open()?;
        if context.savepoint > self.savepoints.last().map_or(0, |(number, _)| *number) {
            self.savepoints.push((context.savepoint, self.tx.savepoint()?));
        }
        let validate: Validator = match &step {
            _ if !context.must_validate => return self.apply(group, context, step, executor).await,
            Step::Get { keyspace, keys } => of_keys(*keyspace, keys),
            Step::Op { op: TxOp::MayPut { keyspace, key, .. } } => of_keys(*keyspace, &[key]),
            Step::Scan { .. } | Step::Count { .. } => Box::new(Transaction::validate_last_scan),
            _ => Box::new(Transaction::validate_reads),
        };
        let reads = self.tx.usage().reads;
        let result = self.apply(group, context, step, executor).await;
        if self.tx.usage().reads > reads {
            validate(&self.tx).await.inspect_err(|_| _ = self.tx.rollback())?;
        }
        result
    }

    async fn apply(
        &mut self,
        group: &Group,
        context: &StepContext,
        step: Step<'_>,
        executor: &dyn Executor,
    ) -> Encoded {
        let (client, tx) = (group.client(), &mut self.tx);
        if matches!(step, Step::Scan { .. } | Step::Count { .. } | Step::Estimate { .. }) {
            client.in_order().await?;
        }
        match step {
            Step::Pin => encoded(drop(tx.pin(None))),
            Step::TakeSnapshot { token, is_exact } => {
                let version = tx.pin(Some(group.leader.take_snapshot(token, is_exact)?)).version();
                if is_exact {
                    // A watch from this version goes on at the next leader.
                    group.client().sync().await?;
                }
                encoded(version)
            }
            Step::Validate => encoded(tx.validate_reads().await?),
            Step::Get { keyspace, keys } => {
                // Also if it reads only its own writes, because the coordinator now counts it as pinned.
                tx.pin(None);
                let (mut values, mut bytes) = (Vec::new(), 0);
                for key in keys {
                    let value = tx.get(keyspace, key)?;
                    client.touch(keyspace, key);
                    bytes += value.as_ref().map_or(0, |value| value.bytes.len());
                    values.push(value);
                    if bytes >= PAGE_BYTES {
                        break;
                    }
                }
                encoded(values)
            }
            Step::Scan { range, keys_only, len } => encoded(self.scan(range, keys_only, len)?),
            Step::Count { range, strings_only, limit } => {
                let (mut entries, is_last) = self.scan(range, true, limit.try_into().unwrap_or(usize::MAX))?;
                let count = entries.iter().filter(|entry| !strings_only || is_string(entry.value.kind)).count();
                encoded((count, entries.pop().filter(|_| !is_last).map(|last| last.key)))
            }
            Step::Estimate { range } => encoded(client.estimate_at(&tx.pin(None), range)?),
            Step::Writes { writes } => {
                let mut indexes = Vec::new();
                for next in decode_writes(writes) {
                    indexes.extend(self.write(group, next?).await?);
                }
                encoded(indexes)
            }
            Step::Op { op } => self.apply_op(group, op, executor).await,
            Step::Release { savepoint } => encoded(self.release(savepoint, context.savepoint)?),
            Step::CallCommand { command } => {
                encoded(tx.call_durably(group.commands.call(command).ok_or_else(Error::malformed)?)?)
            }
            Step::RevokeRefill { keyspace, key } => encoded(client.revoke_refill(keyspace, key)),
            Step::Identify { id } => encoded(tx.adopt(id, Duration::ZERO)),
            Step::ClaimName { name } => {
                // The intent of this delete keeps other transactions from the name.
                let (keyspace, key) = (DecisionRecord::KEYSPACE, [b"prepared/", name].concat());
                if client.intents().blocks_write(keyspace, &key) {
                    let message = format!("the transaction \"{}\" is prepared; use a new name", name.escape_ascii());
                    return Err(Error::new(CORERING_ERROR_WRONG_STATE, message));
                }
                encoded(tx.call_durably(Call::new((keyspace, key[..].into()), 0, move |tx| tx.delete(keyspace, &key)))?)
            }
            Step::OpenKeyspace { name, must_be_new, occupied } => {
                encoded(tx.open_keyspace(name.to_vec(), must_be_new, occupied.into_iter().collect())?)
            }
            Step::DropKeyspace { name } => encoded(tx.drop_keyspace(name.to_vec())?),
            Step::SetCacheLimit { keyspace, limit } => encoded(tx.set_cache_limit(keyspace, limit)?),
        }
    }

    async fn apply_op(&mut self, group: &Group, op: TxOp<'_>, executor: &dyn Executor) -> Encoded {
        let tx = &mut self.tx;
        if matches!(op, TxOp::MayPut { .. } | TxOp::Barrier { .. }) {
            tx.pin(None);
        }
        match op {
            TxOp::MayPut { keyspace, key, condition } => encoded(tx.may_put(keyspace, key, &condition)?),
            TxOp::Guard { guard } => encoded(tx.guard(guard)?),
            TxOp::Barrier { id, phase, retention } => encoded(tx.barrier(&Barrier::new(id, phase, retention)?)?),
            TxOp::Usage => encoded(tx.usage()),
            TxOp::RollbackTo { savepoint } => {
                let first = self.savepoints.partition_point(|(number, _)| *number < savepoint.0);
                if let Some((_, own)) = self.savepoints.drain(first..).next() {
                    tx.rollback_to(own).and_then(|()| tx.release(own))?;
                }
                encoded(())
            }
            TxOp::WaitTurn => encoded(self.await_locks(group, None, executor).await?),
            TxOp::GetForUpdate { keyspace, key } => {
                let is_locked = self.await_locks(group, Some((keyspace, key.to_vec())), executor).await?;
                encoded(is_locked.then(|| self.tx.get_kept(keyspace, key)).transpose()?)
            }
            _ => Err(Error::malformed()),
        }
    }

    /// Returns the index of the write's result, if it has one.
    pub async fn write(&mut self, group: &Group, op: Write<'_>) -> Result<Option<usize>> {
        group.admit_sessions(op.session()).await?;
        match op {
            Write::Update { update: Update::DeleteIf(_) | Update::Expire(_), .. } => {}
            Write::Put { keyspace, .. } | Write::Update { keyspace, .. } => {
                group.client().check_cache_space(keyspace)?
            }
            Write::Delete { .. } | Write::DeleteRange { .. } | Write::Service { .. } => {}
        }
        op.stored_value().map_or(Ok(()), |(keyspace, key, value)| check_fits(group.client(), keyspace, key, value))?;
        Ok(op.has_result().then_some(write(&mut self.tx, op)?))
    }

    /// Returns a page, and whether the range ends with it.
    fn scan(&mut self, range: ScanRange, keys_only: bool, len: usize) -> Result<(Vec<Entry>, bool)> {
        // Also if the range is refused, because the coordinator now counts it as pinned.
        self.tx.pin(None);
        let cursor = self.tx.cursor(range)?;
        let (mut cursor, mut entries, mut bytes) = (if keys_only { cursor.keys_only() } else { cursor }, Vec::new(), 0);
        while entries.len() < len.clamp(1, ROWS_PER_STEP) && bytes < PAGE_BYTES {
            let Some((key, value)) = cursor.next(&mut self.tx)? else { return Ok((entries, true)) };
            bytes += key.len() + value.bytes.len();
            entries.push(Entry { key: key.to_vec(), value: value.to_value() });
        }
        Ok((entries, false))
    }

    /// The first of the released savepoints stays if `latest` has no other.
    fn release(&mut self, savepoint: Savepoint, latest: u64) -> Result<()> {
        let mut kept = self.savepoints.partition_point(|(number, _)| *number < savepoint.0);
        if kept < self.savepoints.len() && latest > self.savepoints[..kept].last().map_or(0, |(number, _)| *number) {
            self.savepoints[kept].0 = latest;
            kept += 1;
        }
        Ok(self.savepoints.drain(kept..).next().map_or(Ok(()), |(_, own)| self.tx.release(own))?)
    }

    /// Waits a moment for the lock of a key, or for those of a retry. Returns whether it has them.
    async fn await_locks(&mut self, group: &Group, key: Option<Key>, executor: &dyn Executor) -> Result<bool> {
        let mut granted = match (self.awaited.take(), &key) {
            (Some((awaited, granted)), _) if awaited == key => granted,
            (_, Some((keyspace, key))) => self.tx.keep(*keyspace, key)?,
            (_, None) => Pending::all(self.tx.turn()?).then(|_| Ok(())),
        };
        let Some(result) = timeout(executor, LOCK_WAIT, &mut granted).await else {
            self.awaited = Some((key, granted));
            return Ok(false);
        };
        self.tx.check_open().and(result)?;
        // The last holder gives up its locks when it prepares.
        if key.is_none_or(|(keyspace, key)| group.client().intents().blocks_write(keyspace, &key)) {
            group.await_resolves(executor).await;
        }
        Ok(true)
    }
}

fn of_keys(keyspace: Keyspace, keys: &[&[u8]]) -> Validator {
    let keys = Vec::from_iter(keys.iter().map(|key| (keyspace, key.to_vec())));
    Box::new(move |tx| tx.validate_keys(&keys))
}
