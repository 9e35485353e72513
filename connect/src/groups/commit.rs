//! The commit of a transaction over groups.
//!
//! Guards: the coordinator's part holds the decision, the outcome and the receipt (laws 14 and 23).
//! For an outside coordinator that part is prepared too, so the decision stays under an intent.

use std::collections::BTreeSet;
use std::sync::Arc;

use corering_groups::{CallError, DecisionRecord, join_all};

use super::{Span, Step, decode, is_unavailable};
use crate::Result;
use crate::engine::Committed;
use crate::engine::prepared::{check_name, is_intent_conflict};
use crate::engine::receipts::RequestId;
use crate::engine::runtime::LocalFuture;
use crate::engine::services::Call;

impl Span {
    /// Holds back the other requests in the groups of these slots, if it can.
    pub(crate) async fn reserve(&mut self, slots: BTreeSet<Option<u16>>) -> Result<()> {
        let mut groups = BTreeSet::new();
        for slot in slots {
            groups.extend(self.groups_of(slot).await?);
        }
        // Without the reservation it is an ordinary attempt.
        let _ = self.others().reserve(groups).await;
        Ok(())
    }

    /// The other groups stay prepared until the transaction ends.
    pub(crate) async fn prepare_others(&mut self) -> Result<Option<DecisionRecord>> {
        self.check_open()?;
        let Some(others) = self.others.as_mut().filter(|_| self.needs_commit) else { return Ok(None) };
        self.running_commit = Some(others.start_commit().await);
        let decision = others.prepare().await?;
        let reports = join_all(self.results.keys().map(|group| others.report(*group))).await;
        for (results, report) in self.results.values().zip(reports) {
            let report = decode(&report?)?;
            results.get_or_init(|| report);
        }
        Ok(decision)
    }

    /// Commits, or with a name prepares for an outside coordinator.
    pub fn finish<'a>(
        &'a mut self,
        name: Option<&'a [u8]>,
        receipt: Option<RequestId>,
    ) -> LocalFuture<'a, Result<Committed>> {
        Box::pin(async move {
            let decided = self.decide(name, receipt).await.map_err(|error| self.abort(error));
            if name.is_some() && decided.as_ref().is_err_and(|error| !is_unavailable(error)) {
                // No snapshot waits for the parts that were prepared, so the caller's next one would meet them.
                self.group.groups.settle(&*self.executor).await;
            }
            let committed = decided?;
            self.running_commit = None;
            if let Some(others) = self.others.take().filter(|_| name.is_none()) {
                others.committed();
            }
            Ok(committed)
        })
    }

    async fn decide(&mut self, name: Option<&[u8]>, receipt: Option<RequestId>) -> Result<Committed> {
        if let Some(name) = name {
            check_name(name)?;
            self.change::<()>(name, Step::ClaimName { name }).await?;
            self.run_in_others::<()>(Step::Identify { id: self.home.tx.id() }).await?;
        }
        if let Some(decision) = self.prepare_others().await? {
            let key = (DecisionRecord::KEYSPACE, Arc::from(&decision.key[..]));
            self.home.tx.call_durably(Call::new(key, decision.value.len(), move |tx| decision.write(tx)))?;
        }
        let (results, tx) = (self.home.tx.update_results(), &mut self.home.tx);
        let version = match name {
            Some(name) => self.group.leader.prepare_outside(async { tx.prepare_for(name, receipt).await }).await,
            None => tx.commit_for(receipt).await,
        };
        // The decision is refused once a participant has aborted the transaction. A retry can succeed.
        if name.is_none() && version.as_ref().is_err_and(is_intent_conflict) {
            return Err(CallError::Conflict.into());
        }
        let version = version?;
        Ok(Committed { version, results: results.get().to_vec() })
    }

    /// At the root group: commits a change of the named keyspaces or cache limits in every group, so that
    /// all have the same.
    pub(crate) async fn change_catalog(mut self, step: Step<'_>) -> Result<i64> {
        let mut groups = self.groups_of(None).await?;
        groups.push(self.home_group());
        self.run_in::<usize>(&groups, step).await?;
        // Only now is a group known that has just been recovered.
        if let Err(error) = self.group.require_equal_catalogs() {
            return Err(self.abort(error));
        }
        self.needs_commit = true;
        let committed = self.finish(None, None).await?;
        // No intent keeps a group that has not resolved it from misjudging the keyspace's number.
        self.group.groups.settle(&*self.executor).await;
        Ok(committed.results[0].to_integer())
    }
}
