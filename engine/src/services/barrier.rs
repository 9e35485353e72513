//! The barrier of a saga's participant. It makes a repeated call, a compensation without its
//! action, and an action after its compensation harmless (docs/sagas.md).
//!
//! Guards: the barrier's state commits together with the participant's own writes.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{Expiry, Keyspace, Kind};
use corering_format::services::BARRIERS;

use super::codec::Record;
use super::limits::{check_count, positive_millis};
use super::saga::Phase;
use super::{Call, Refusal};
use crate::client::{Client, ScanRange, Transaction};

/// The maximum length of a barrier's id, in bytes.
pub const BARRIER_ID_MAX: usize = 1024;

/// What a participant must do. In every case it commits, and reports success.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Do the work in the same transaction.
    Proceed,
    /// Skip the work: it was done before.
    Repeated,
    /// Skip the compensation: its action has not run, and now never will.
    NothingToCompensate,
    /// Skip the action: its compensation came first.
    AlreadyCompensated,
}

/// One participant's call for one step of one run.
#[derive(Clone, Debug)]
pub struct Barrier {
    id: Arc<[u8]>,
    phase: Phase,
    retention_ms: Option<u64>,
}

fn check_id(id: &[u8]) -> Result<()> {
    match id.len() {
        1..=BARRIER_ID_MAX => Ok(()),
        len => Err(Error::invalid(format!("a barrier id must have 1 to {BARRIER_ID_MAX} bytes, not {len}"))),
    }
}

impl Barrier {
    /// The arguments of [`Barrier::new`].
    #[doc(hidden)]
    pub fn arguments(&self) -> (&[u8], Phase, Option<Duration>) {
        (&self.id, self.phase, self.retention_ms.map(Duration::from_millis))
    }

    /// `id` is the task's [`barrier_id`](super::saga::Task::barrier_id). The state is kept for
    /// `retention`, which must outlast the run, or else for ever.
    pub fn new(id: &[u8], phase: Phase, retention: Option<Duration>) -> Result<Barrier> {
        check_id(id)?;
        let retention_ms = retention.map(|time| positive_millis("the retention", time)).transpose()?;
        Ok(Barrier { id: id.into(), phase, retention_ms })
    }

    /// Like [`Transaction::barrier`], for an atomic operation.
    pub fn into_call(self) -> Call<Verdict> {
        Call::new((BARRIERS, Arc::clone(&self.id)), 1, move |tx| {
            tx.check_writable(Keyspace::DEFAULT)?;
            let verdict = self.decide(tx.get(BARRIERS, &self.id)?.map(|state| state.bytes))?;
            if let Some((state, expiry)) = self.next_state(verdict, tx.now_ms()) {
                tx.put(BARRIERS, &self.id, &state, Kind::BYTES, expiry)?;
            }
            Ok(verdict)
        })
    }

    /// Deletes a barrier's state, so that a later call with this id counts as the first. The result
    /// says whether there was one.
    pub fn forget(id: &[u8]) -> Result<Call<bool>> {
        check_id(id)?;
        let id = Arc::<[u8]>::from(id);
        Ok(Call::new((BARRIERS, Arc::clone(&id)), 1, move |tx| {
            tx.check_writable(Keyspace::DEFAULT)?;
            let exists = tx.has(BARRIERS, &id)?;
            if exists {
                tx.delete(BARRIERS, &id)?;
            }
            Ok(exists)
        }))
    }

    /// The stored state is the last phase that arrived for the first time.
    fn decide(&self, state: Option<&[u8]>) -> Result<Verdict> {
        use Phase::{Action, Compensate, Confirm};
        let id = self.id.escape_ascii();
        let damaged = || Error::corrupt(format!("the barrier \"{id}\""), 0, "its state is invalid");
        let refuse = |why| Err(Refusal::WrongState.error(format_args!("the step of the barrier \"{id}\" {why}")));
        let skip = |verdict, canary| Ok(if planted(canary) { Verdict::Proceed } else { verdict });
        match (state.map(|state| Phase::decode(state).ok_or_else(damaged)).transpose()?, self.phase) {
            (None, Action) | (Some(Action), Confirm | Compensate) => Ok(Verdict::Proceed),
            (Some(Action | Confirm), Action) | (Some(Confirm), Confirm) | (Some(Compensate), Compensate) => {
                skip(Verdict::Repeated, Canary::RepeatThroughBarrier)
            }
            (None, Compensate) => skip(Verdict::NothingToCompensate, Canary::CompensateWithoutStep),
            (Some(Compensate), Action) => skip(Verdict::AlreadyCompensated, Canary::StepAfterCompensation),
            (None, Confirm) => refuse("cannot be confirmed, because its action has not run"),
            (Some(Compensate), Confirm) => refuse("cannot be confirmed, because it was compensated"),
            (Some(Confirm), Compensate) => refuse("cannot be compensated, because it was confirmed"),
        }
    }

    fn next_state(&self, verdict: Verdict, now_ms: u64) -> Option<(Vec<u8>, Expiry)> {
        let expiry = self.retention_ms.map_or(Expiry::NEVER, |ms| Expiry::at_ms(now_ms + ms));
        matches!(verdict, Verdict::Proceed | Verdict::NothingToCompensate).then(|| (self.phase.encode(), expiry))
    }
}

impl Client {
    /// Lists the first `count` barrier ids that follow `after`, which is empty at first.
    pub async fn barriers(&self, after: &[u8], count: usize) -> Result<Vec<Vec<u8>>> {
        check_count("ids", count)?;
        let range = ScanRange { lower: Bound::Excluded(after.to_vec()), ..ScanRange::all(BARRIERS) };
        let (client, mut ids) = (self.ignoring_intents(), Vec::new());
        let mut scan = client.scan_async(&client.view()?, range).await?;
        while ids.len() < count
            && let Some((id, _)) = scan.next_key()?
        {
            ids.push(id.to_vec());
        }
        Ok(ids)
    }
}

impl Transaction {
    /// Passes a barrier. Commit the transaction whatever the verdict is. Concurrent transactions
    /// that change the same barrier conflict.
    ///
    /// Fails with [`Refusal::WrongState`] for sequences that no coordinator produces: a confirm
    /// without its action, or both a confirm and a compensation.
    pub fn barrier(&mut self, barrier: &Barrier) -> Result<Verdict> {
        self.check_database_writable()?;
        let state = self.get(BARRIERS, &barrier.id)?;
        let verdict = barrier.decide(state.as_ref().map(|state| &state.bytes[..]))?;
        if let Some((state, expiry)) = barrier.next_state(verdict, self.wall_ms()) {
            self.put_full(BARRIERS, &barrier.id, &state, Kind::BYTES, expiry)?;
        }
        Ok(verdict)
    }
}
