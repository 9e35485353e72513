//! A group's part in the transactions of other groups: it keeps their drafts in memory, prepares
//! them, and asks for the outcome of those that stay.
//!
//! Guards: each step consumes the draft's token, so a duplicate runs and prepares nothing. Only the
//! present leader reports a resolve, once that is committed (law 24).
//! Leaves to the engine: prepared records and their intents (laws 25 and 26).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::SeqCst;

use corering_engine::prepared::{Decision, Prepare};
use corering_engine::runtime::{Executor, LocalFuture};
use corering_engine::services::Refusal;
use corering_engine::wire::Wire;
use corering_engine::{Pending, Result};

use crate::coordinator::check_payload;
use crate::frames::{Call, TxnStep};
use crate::tasks::{join_all, run_each};
use crate::{CallError, CallResult, Claim, Footprint, Groups, Leader, TxnId};

/// Gives the commands of transactions their meaning, for one leader.
pub trait Participant: Send + Sync {
    fn new_draft(&self) -> Box<dyn Draft>;
    /// The first command may choose among several kinds of draft.
    fn new_draft_for(&self, _command: &[u8]) -> Box<dyn Draft> {
        self.new_draft()
    }
}

/// The reads and writes of one transaction in one group.
pub trait Draft {
    /// Runs a command without any effect on the database. Must refuse keys of other groups.
    fn run<'a>(&'a mut self, command: &'a [u8], executor: &'a dyn Executor) -> LocalFuture<'a, CallResult>;
    /// Whether all reads still hold.
    fn validate(&self) -> Pending<bool>;
    /// What the prepare must keep pipelines away from. It is called once.
    fn take_footprint(&mut self) -> Footprint {
        Footprint::default()
    }
    /// Calls [`Client::prepare`](corering_engine::Client::prepare), which must fail unless they do.
    fn prepare(&mut self, prepare: Prepare) -> LocalFuture<'_, CallResult<()>>;
    /// What the prepare has computed for the coordinator.
    fn report(&self) -> Vec<u8> {
        Vec::new()
    }
    /// Calls [`Client::resolve`](corering_engine::Client::resolve). After a failover, it is called on
    /// a new draft.
    fn commit(self: Box<Self>, name: Vec<u8>) -> LocalFuture<'static, Result<()>>;
}

enum State {
    Open {
        token: u64,
    },
    /// The claim lasts until the resolve.
    Prepared {
        _claim: Claim,
    },
}

impl State {
    fn is_prepared(&self) -> bool {
        matches!(self, State::Prepared { .. })
    }
}

type OpenDraft = (State, Box<dyn Draft>);

#[derive(Default)]
pub(crate) struct Drafts(RefCell<BTreeMap<TxnId, OpenDraft>>);

impl Drafts {
    fn take(&self, id: TxnId, token: u64) -> CallResult<Box<dyn Draft>> {
        let mut all = self.0.borrow_mut();
        let is_current = matches!(all.get(&id), Some((State::Open { token: current }, _)) if *current == token);
        is_current.then(|| all.remove(&id)).flatten().map(|(_, draft)| draft).ok_or(CallError::Conflict)
    }

    fn put(&self, id: TxnId, state: State, draft: Box<dyn Draft>) {
        self.0.borrow_mut().entry(id).or_insert((state, draft));
    }
}

fn prepared_name(id: TxnId) -> Vec<u8> {
    format!("group-{}-{:016x}", id.coordinator, id.number).into_bytes()
}

impl Leader {
    fn new_draft(&self) -> CallResult<Box<dyn Draft>> {
        Ok(self.participant.get().ok_or(CallError::Unavailable)?.new_draft())
    }

    /// Also has those whose resolve is not visible yet. A second resolve waits for the first.
    fn prepared_ids(&self) -> BTreeSet<TxnId> {
        self.client.intents().blocking().filter_map(|prepared| TxnId::from_wire(&prepared.coordinator)).collect()
    }

    async fn prepare(&self, drafts: &Drafts, id: TxnId, token: u64, executor: &dyn Executor) -> CallResult<()> {
        let mut draft = drafts.take(id, token)?;
        let claim = self.claim_for_prepare(draft.take_footprint(), executor).await?;
        if self.gate.refuses_prepares.load(SeqCst) || !self.is_open_to(id.number) {
            return Err(CallError::Conflict);
        }
        self.gate.prepares_in_flight.fetch_add(1, SeqCst);
        let prepared =
            draft.prepare(Prepare { name: prepared_name(id), coordinator: id.to_wire(), guards: Vec::new() }).await;
        self.gate.prepares_in_flight.fetch_sub(1, SeqCst);
        self.release(id.number);
        claim.release_ranges();
        prepared.map(|()| drafts.put(id, State::Prepared { _claim: claim }, draft))
    }

    async fn resolve(&self, drafts: &Drafts, id: TxnId, commits: bool) -> CallResult<()> {
        self.release(id.number);
        let (_claim, draft) = drafts.0.borrow_mut().remove(&id).filter(|(state, _)| state.is_prepared()).unzip();
        if !commits {
            if self.prepared_ids().contains(&id) {
                self.client.resolve(prepared_name(id), Decision::Rollback, |_| Ok(())).await?;
            }
            return Ok(());
        }
        self.client.let_in().await?;
        match draft.map_or_else(|| self.new_draft(), Ok)?.commit(prepared_name(id)).await {
            // It was resolved long ago, or the group was only reserved.
            Err(error) if matches!(error.refusal(), Some((Refusal::NotFound, _))) => Ok(()),
            resolved => Ok(resolved?),
        }
    }
}

impl Groups {
    pub(crate) async fn participate(
        &self,
        leader: &Leader,
        drafts: &Drafts,
        id: TxnId,
        step: TxnStep,
        executor: &dyn Executor,
    ) -> CallResult {
        match step {
            TxnStep::Reserve => leader.reserve(id.number, self.failover_ns() / 2, executor).await?,
            TxnStep::Run { token, command } => {
                leader.key_claims.expect_prepares();
                leader.await_open(id.number, executor).await;
                let participant = leader.participant.get().ok_or(CallError::Unavailable)?;
                let mut draft =
                    if token == 0 { participant.new_draft_for(&command) } else { drafts.take(id, token)? };
                let reply = draft.run(&command, executor).await.and_then(check_payload);
                // After an error the coordinator may still validate, to learn whether it stands.
                let next = if reply.is_ok() { self.root.host.random_u64().max(1) } else { token };
                drafts.put(id, State::Open { token: next }, draft);
                return Ok((next, reply?).to_wire());
            }
            TxnStep::Validate { token } => {
                leader.client.let_in().await?;
                let draft = drafts.take(id, token)?;
                let holds = draft.validate();
                drafts.put(id, State::Open { token }, draft);
                holds.await?.then_some(()).ok_or(CallError::Conflict)?;
            }
            TxnStep::Report => {
                let report = drafts
                    .0
                    .borrow()
                    .get(&id)
                    .filter(|(state, _)| state.is_prepared())
                    .map(|(_, draft)| draft.report());
                return check_payload(report.ok_or(CallError::Conflict)?.to_wire());
            }
            TxnStep::Prepare { token } => leader.prepare(drafts, id, token, executor).await?,
            TxnStep::Resolve { commits } => leader.resolve(drafts, id, commits).await?,
        }
        Ok(Vec::new())
    }

    /// After a failure the transaction stays, and is asked for again.
    async fn ask_for_outcome(&self, leader: &Leader, drafts: &Drafts, id: TxnId, executor: &dyn Executor) {
        if let Ok(Some(commits)) = self.call(executor, id.coordinator, Call::Outcome(id)).await {
            let _ = leader.resolve(drafts, id, commits).await;
        }
    }

    pub(crate) async fn ask_for_outcomes(
        &self,
        leader: &Leader,
        drafts: &Drafts,
        executor: &dyn Executor,
    ) -> CallResult {
        join_all(leader.prepared_ids().into_iter().map(|id| self.ask_for_outcome(leader, drafts, id, executor))).await;
        Ok(Vec::new())
    }

    /// Asks for the outcome of each draft and prepared transaction that outlasts a tick. A group that
    /// does not answer delays no other.
    #[allow(clippy::async_yields_async, reason = "`run_each` runs the future")]
    pub(crate) async fn recover<T>(&self, leader: &Leader, drafts: &Drafts, executor: &dyn Executor) -> T {
        let (due, asking) = (RefCell::new(Vec::new()), &RefCell::new(BTreeSet::new()));
        let open = || BTreeSet::from_iter(leader.prepared_ids().into_iter().chain(drafts.0.borrow().keys().copied()));
        run_each(async || {
            let id: TxnId = loop {
                if let Some(id) = due.borrow_mut().pop() {
                    break id;
                }
                let before = open();
                executor.sleep(self.until_tick()).await;
                due.replace(
                    open().intersection(&before).copied().filter(|id| asking.borrow_mut().insert(*id)).collect(),
                );
            };
            Box::pin(async move {
                self.ask_for_outcome(leader, drafts, id, executor).await;
                asking.borrow_mut().remove(&id);
            }) as LocalFuture<'_, ()>
        })
        .await
    }
}
