//! The calls that the root group puts to every group, and whose replies it combines.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_groups::{GroupId, OutsideDecision, Transaction, join_all, timeout};

use super::{Command, Group, Query, Retries, decode, has_atomic_cache_limits, is_unavailable, unavailable};
use crate::engine::prepared::{Decision, PreparedInfo};
use crate::engine::runtime::Executor;
use crate::engine::wire::Wire;
use crate::engine::{CommitTs, Fate, SessionId, TransactionId};
use crate::server::open_transactions::TxStatus;
use crate::server::session::{Encoded, encoded};
use crate::service::{CacheOp, QueueOp, Reply, SagaOp, ServiceOp};
use crate::stats::corering_stats;
use crate::status::corering_status::*;
use crate::{Error, Result};

const END_POLL: Duration = Duration::from_millis(2);

fn in_doubt(error: Error) -> Error {
    if is_unavailable(&error) { Error::unknown(error) } else { error }
}

impl Group {
    pub(super) fn new_attempt(&self, executor: &Rc<dyn Executor>) -> Transaction {
        Transaction::new(Arc::clone(&self.groups), Arc::clone(&self.leader), Rc::clone(executor))
    }

    /// Answers an encoded [`Query`] for this group.
    pub(super) async fn answer(&self, query: &[u8], executor: &dyn Executor) -> Encoded {
        let client = self.client();
        match Query::from_wire(query).ok_or_else(Error::malformed)? {
            Query::Sync => encoded(client.sync().await?),
            Query::Stats { shard } => encoded(corering_stats::of_engine(&self.leader.engine, shard)?),
            Query::Service { op } => {
                self.await_resolves(executor).await;
                encoded(op.prepare()?.run(client).await?)
            }
            Query::Fate { id } => {
                // This call may have overtaken the commit, which travels on another connection.
                let ended = async {
                    while self.transactions.may_commit(id) {
                        executor.sleep(END_POLL).await;
                    }
                };
                timeout(executor, self.groups.failover_timeout(), ended).await;
                self.transactions.abort_if_unknown(id, client.clock().monotonic_ms());
                match self.transactions.finalize_outcome(id) {
                    TxStatus::Committing => Err(unavailable()),
                    TxStatus::Ended => encoded(client.fate(id).await?),
                }
            }
            Query::Prepared => encoded(client.prepared().await?),
            Query::RollbackPrepared { name } => encoded(client.rollback_prepared(name).await?),
            Query::CommitPrepared { name, publishes_events } => {
                let (owned, commands) = (name.to_vec(), publishes_events.then(|| Arc::clone(&self.commands)));
                let resolved = client.resolve(name, Decision::Commit, move |tx| {
                    tx.check_outside_coordinator(&owned)?;
                    Ok((OutsideDecision::find(tx)?, commands.as_ref().map(|it| it.events(tx)).transpose()?))
                });
                let resolved = resolved.await?;
                let (decision, events) = resolved.value.unwrap_or_default();
                decision.into_iter().for_each(|decision| decision.deliver(&self.leader));
                events.into_iter().for_each(|publish| publish());
                encoded(resolved.version.unwrap_or_default())
            }
            Query::OccupiedKeyspaces => encoded(Vec::from_iter(client.occupied_keyspaces()?.iter().copied())),
            Query::Catalog => encoded(client.catalog_copy().await?),
            Query::AdoptCatalog { copy } => encoded(client.adopt_catalog(copy).await?),
            Query::EnforceCacheLimit { keyspace } => {
                self.await_resolves(executor).await;
                encoded(client.enforce_cache_limit(keyspace).await?)
            }
            Query::AwaitSessionEnd { id } => {
                self.leader.check_guest(id);
                let ended = async {
                    while self.leader.has_guest(id) {
                        executor.sleep(END_POLL).await;
                    }
                    encoded(())
                };
                timeout(executor, self.groups.failover_timeout(), ended).await.ok_or_else(unavailable)?
            }
        }
    }

    /// Returns the answer of each group, the root group's first.
    pub(super) async fn ask_once<T: for<'a> Wire<'a>>(
        &self,
        query: &Query<'_>,
        executor: &Rc<dyn Executor>,
    ) -> Vec<Result<T>> {
        let query = &query.to_wire()[..];
        let ask = |slots| async move {
            let command = (GroupId::of(slots), Command::Query { slots, query }.to_wire());
            super::draft::send(&mut self.new_attempt(executor), vec![command]).await?.remove(0)
        };
        let mut answers = vec![self.answer(query, &**executor).await];
        match self.ranges() {
            Ok(ranges) => answers.extend(join_all(ranges.into_iter().map(ask)).await),
            Err(error) => answers.push(Err(error)),
        }
        answers.into_iter().map(|answer| decode(&answer?)).collect()
    }

    /// Asks until all groups have answered, or one has an answer that makes the others needless.
    async fn ask<T: for<'a> Wire<'a>>(
        &self,
        query: Query<'_>,
        executor: &Rc<dyn Executor>,
        is_final: fn(&T) -> bool,
    ) -> Result<Vec<Result<T>>> {
        let mut retries = Retries::default();
        loop {
            let mut answers = self.ask_once(&query, executor).await;
            if let Some(at) = answers.iter().position(|answer| answer.as_ref().is_ok_and(is_final)) {
                return Ok(vec![answers.swap_remove(at)]);
            }
            match answers.iter().filter_map(|answer| answer.as_ref().err()).find(|error| is_unavailable(error)) {
                Some(error) => retries.after(error.clone(), self, &**executor).await?,
                None => return Ok(answers),
            }
        }
    }

    pub(crate) async fn ask_all<T: for<'a> Wire<'a>>(
        &self,
        query: Query<'_>,
        executor: &Rc<dyn Executor>,
    ) -> Result<Vec<T>> {
        self.ask(query, executor, |_| false).await?.into_iter().collect()
    }

    /// Gives the groups a moment to release what an ended session holds.
    pub async fn await_session_end(&self, id: SessionId, executor: &Rc<dyn Executor>) {
        let query = Query::AwaitSessionEnd { id };
        timeout(&**executor, self.groups.failover_timeout(), self.ask_once::<()>(&query, executor)).await;
    }

    /// Waits until no group accepts the guards or keys of a killed session, whose owner may still be running.
    pub async fn confirm_session_end(&self, id: SessionId, executor: &Rc<dyn Executor>) -> Result<()> {
        self.ask_all::<()>(Query::AwaitSessionEnd { id }, executor).await.map(drop).map_err(|error| {
            let message = format!("the session has ended, but may still hold locks and keys in some groups: {error}");
            Error::new(CORERING_ERROR_OUTCOME_UNKNOWN, message)
        })
    }

    pub async fn fate(&self, id: TransactionId, executor: &Rc<dyn Executor>) -> Result<Fate> {
        let answers = self.ask(Query::Fate { id }, executor, |fate| *fate != Fate::NotCommitted).await?;
        answers.into_iter().try_fold(Fate::NotCommitted, |_, answer| answer)
    }

    /// The transactions of outside coordinators, oldest first.
    pub async fn prepared(&self, executor: &Rc<dyn Executor>) -> Result<Vec<PreparedInfo>> {
        let all = self.ask_all::<Vec<PreparedInfo>>(Query::Prepared, executor).await?.into_iter().flatten();
        let (mut named, parts): (Vec<_>, Vec<_>) = all.partition(|info| info.coordinator.is_empty());
        named.iter_mut().for_each(|info| info.count_writes_over_groups(&parts));
        named.sort_by(|a, b| (a.prepared_ms, &a.name).cmp(&(b.prepared_ms, &b.name)));
        Ok(named)
    }

    pub async fn commit_prepared(
        &self,
        name: &[u8],
        publishes_events: bool,
        executor: &Rc<dyn Executor>,
    ) -> Result<CommitTs> {
        let answers =
            self.ask(Query::CommitPrepared { name, publishes_events }, executor, |_| true).await.map_err(in_doubt)?;
        let is_unknown = |answer: &Result<_>| answer.as_ref().is_err_and(|it| it.status == CORERING_ERROR_UNKNOWN_ID);
        let version = answers.into_iter().min_by_key(is_unknown).ok_or_else(Error::malformed)??;
        // The rollback of an unknown name bars it, so that the other groups refuse it too.
        self.ask_once::<bool>(&Query::RollbackPrepared { name }, executor).await;
        self.groups.settle(&**executor).await;
        Ok(version)
    }

    pub async fn rollback_prepared(&self, name: &[u8], executor: &Rc<dyn Executor>) -> Result<bool> {
        let answers = self
            .ask(Query::RollbackPrepared { name }, executor, |was_prepared| *was_prepared)
            .await
            .map_err(in_doubt)?;
        self.groups.settle(&**executor).await;
        answers.into_iter().try_fold(false, |_, answer| answer)
    }

    pub(crate) async fn stats(&self, shard: Option<u32>, executor: &Rc<dyn Executor>) -> Result<corering_stats> {
        let all = self.ask_all::<corering_stats>(Query::Stats { shard }, executor).await?;
        let mut sum = all[0];
        all[1..].iter().for_each(|stats| sum.add_group(stats));
        Ok(sum)
    }

    /// Runs an operation on all queues or sagas, or on a whole cache.
    pub(crate) async fn service(&self, op: ServiceOp<'_>, executor: &Rc<dyn Executor>) -> Result<Reply> {
        if let ServiceOp::Cache { keyspace, op: CacheOp::SetLimit { limit }, .. } = op
            && has_atomic_cache_limits(&self.groups)
        {
            return self.set_cache_limit(keyspace, limit, executor).await.map(Reply::done);
        }
        let writes = matches!(op, ServiceOp::Cache { op: CacheOp::SetLimit { .. }, .. });
        let replies = self.ask_all(Query::Service { op: op.clone() }, executor).await;
        let mut replies = if writes { replies.map_err(in_doubt)? } else { replies? };
        // The root group has no keys, and no share of a limit.
        let mut sum = replies.remove(1);
        for reply in replies.into_iter().skip(1) {
            match (&mut sum, reply) {
                (Reply::Names(all), Reply::Names(names)) => all.extend(names),
                (Reply::CacheStats(sum), Reply::CacheStats(part)) => {
                    let ((cache, refills), (other, other_refills)) = (&mut **sum, *part);
                    cache.used_bytes += other.used_bytes;
                    cache.keys += other.keys;
                    cache.evicted_keys += other.evicted_keys;
                    cache.evicted_bytes += other.evicted_bytes;
                    cache.refused_writes += other.refused_writes;
                    cache.is_measuring |= other.is_measuring;
                    cache.limit.iter_mut().zip(other.limit).for_each(|(sum, share)| sum.bytes += share.bytes);
                    refills.granted += other_refills.granted;
                    refills.filled += other_refills.filled;
                    refills.refused += other_refills.refused;
                    refills.stale_hits += other_refills.stale_hits;
                }
                _ => {}
            }
        }
        if let ServiceOp::Queue { op: QueueOp::List { count }, .. }
        | ServiceOp::Saga { op: SagaOp::List { count } | SagaOp::Barriers { count }, .. } = op
            && let Reply::Names(all) = &mut sum
        {
            all.sort();
            all.truncate(count);
        }
        Ok(sum)
    }
}
