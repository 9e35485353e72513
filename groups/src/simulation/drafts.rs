//! Transactions that read and append to lists, in any groups.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, Weak};

use corering_engine::prepared::{Decision, INTENT_CONFLICT, Prepare};
use corering_engine::runtime::{Executor, LocalFuture};
use corering_engine::wire::Wire;
use corering_engine::{
    Client, CommitTs, Expiry, Keys, Kind, Pending, Result, TransactionId, Tx, WriteOptions, wire_enums,
};

use super::cluster::{Cluster, KEYS};
use crate::canary::{Canary, planted};
use crate::{CallError, CallResult, DecisionRecord, Draft, Leader, Participant, SlotMap, Transaction};

/// A key, and the bytes to append. Each step returns the list before it.
pub type Step = (Vec<u8>, Vec<u8>);

pub enum Command {
    Step(Step),
    /// Return those of these lists that the group's part of a snapshot can answer for.
    ReadSnapshot {
        token: u64,
        is_exact: bool,
        lists: Vec<u64>,
    },
    /// An outside coordinator will decide, so the prepared record needs a transaction's id.
    Identify(TransactionId),
}

wire_enums! {
    Command { 0 => Step(step), 1 => ReadSnapshot { token, is_exact, lists }, 2 => Identify(id) }
}

pub fn list_key(list: u64) -> Vec<u8> {
    list.to_string().into_bytes()
}

#[derive(Clone)]
pub struct ListDraft {
    client: Client,
    reads: Vec<(Vec<u8>, Option<CommitTs>)>,
    writes: BTreeMap<Vec<u8>, Vec<u8>>,
    leader: Weak<Leader>,
    pub id: Option<TransactionId>,
}

impl ListDraft {
    pub fn new(leader: &Arc<Leader>) -> ListDraft {
        ListDraft {
            client: leader.client.clone(),
            reads: Vec::new(),
            writes: BTreeMap::new(),
            leader: Arc::downgrade(leader),
            id: None,
        }
    }

    fn step(&mut self, (key, suffix): Step) -> CallResult {
        let stored = self.client.owns(&key).then(|| self.client.get(KEYS, &key)).ok_or(CallError::Unavailable)??;
        self.reads.push((key.clone(), stored.as_ref().map(|value| value.version)));
        let list = self.writes.get(&key).cloned().or(stored.map(|value| value.bytes)).unwrap_or_default();
        if !suffix.is_empty() {
            self.writes.insert(key, [&list[..], &suffix].concat());
        }
        Ok(list)
    }

    fn read_snapshot(&self, token: u64, is_exact: bool, lists: Vec<u64>) -> CallResult {
        let captured = self.leader.upgrade().ok_or(CallError::Unavailable)?.take_snapshot(token, is_exact)?;
        let snapshot = if planted(Canary::SnapshotWithoutPause) { self.client.view()? } else { captured };
        let mut found = Vec::new();
        for list in lists.into_iter().filter(|list| self.client.owns(&list_key(*list))) {
            match self.client.get_at(&snapshot, KEYS, &list_key(list)) {
                Err(error) if error.is_lost_race() => {}
                value => found.push((list, value?.map(|value| value.bytes).unwrap_or_default())),
            }
        }
        Ok(found.to_wire())
    }

    fn prepare_without_id(&self, prepare: Prepare) -> Pending<()> {
        let draft = self.clone();
        self.client.prepare(prepare, move |tx, reads| {
            reads.keys.extend(draft.reads.iter().map(|(key, _)| (KEYS, key.clone())));
            draft.apply(tx)
        })
    }

    pub async fn prepare_with(&self, prepare: Prepare, decision: Option<DecisionRecord>) -> Result<()> {
        let Some(id) = self.id else { return self.prepare_without_id(prepare).await };
        let mut tx = self.client.begin(Default::default())?;
        tx.adopt(id, std::time::Duration::ZERO);
        if let Some(decision) = decision {
            let key = (DecisionRecord::KEYSPACE, Arc::from(&decision.key[..]));
            tx.call_durably(corering_engine::services::Call::new(key, decision.value.len(), move |tx| {
                decision.write(tx)
            }))?;
        }
        for (key, version) in &self.reads {
            (tx.get(KEYS, key)?.map(|value| value.version) == *version).then_some(()).ok_or(INTENT_CONFLICT)?;
        }
        self.writes.iter().try_for_each(|(key, list)| tx.put(KEYS, key, list))?;
        tx.prepare_part(prepare).await.map(drop)
    }

    fn holds(&self, tx: &Tx<'_>) -> Result<bool> {
        self.reads.iter().try_fold(true, |all, (key, version)| {
            Ok(all && tx.stored(KEYS, key)?.map(|value| value.version) == *version)
        })
    }

    fn apply(&self, tx: &mut Tx<'_>) -> Result<()> {
        self.holds(tx)?.then_some(()).ok_or(INTENT_CONFLICT)?;
        self.writes.iter().try_for_each(|(key, list)| tx.put(KEYS, key, list, Kind::BYTES, Expiry::NEVER))
    }
}

impl Participant for ListDraft {
    fn new_draft(&self) -> Box<dyn Draft> {
        Box::new(self.clone())
    }
}

impl Draft for ListDraft {
    fn run<'a>(&'a mut self, command: &'a [u8], _: &'a dyn Executor) -> LocalFuture<'a, CallResult> {
        Box::pin(async move {
            match Command::from_wire(command).unwrap() {
                Command::Step(step) => return self.step(step),
                Command::ReadSnapshot { token, is_exact, lists } => return self.read_snapshot(token, is_exact, lists),
                Command::Identify(id) => self.id = Some(id),
            }
            Ok(Vec::new())
        })
    }

    fn validate(&self) -> Pending<bool> {
        let draft = self.clone();
        self.client.run_over(Keys::All, Vec::new(), WriteOptions::default(), move |tx| draft.holds(tx))
    }

    fn prepare(&mut self, prepare: Prepare) -> LocalFuture<'_, CallResult<()>> {
        Box::pin(async { Ok(self.prepare_with(prepare, None).await?) })
    }

    fn commit(self: Box<Self>, name: Vec<u8>) -> LocalFuture<'static, Result<()>> {
        Box::pin(async move { self.client.resolve(name, Decision::Commit, |_| Ok(())).await.map(drop) })
    }
}

pub async fn run_steps(
    txn: &mut Transaction,
    own: &mut ListDraft,
    map: &SlotMap,
    steps: Vec<Step>,
) -> CallResult<Vec<Vec<u8>>> {
    let mut lists = Vec::new();
    for step in steps {
        lists.push(match map.group_of(&step.0) {
            Some(group) if !own.client.owns(&step.0) => {
                txn.run(vec![(group, Command::Step(step).to_wire())]).await?.remove(0)
            }
            _ => own.step(step)?,
        });
    }
    Ok(lists)
}

/// Makes one attempt at the leader of the first key. `None`: it had no effect. An error: unknown.
pub async fn transact(cluster: &Rc<Cluster>, steps: Vec<Step>, reserves: bool) -> Result<Option<Vec<Vec<u8>>>> {
    transact_at(cluster, Some(&steps[0].0.clone()), steps, reserves).await
}

/// The leader of `key` coordinates, or else the root group's.
pub async fn transact_at(
    cluster: &Rc<Cluster>,
    key: Option<&[u8]>,
    steps: Vec<Step>,
    reserves: bool,
) -> Result<Option<Vec<Vec<u8>>>> {
    let this = Rc::clone(cluster);
    let attempt = async move |node, leader: Arc<Leader>| {
        let groups = Arc::clone(&this.nodes.borrow()[&node]);
        let (map, writes) = (Arc::clone(&groups.slot_map()), steps.iter().any(|(_, suffix)| !suffix.is_empty()));
        let mut txn = Transaction::new(groups, Arc::clone(&leader), this.world.machine(node).executor("coordinator"));
        let (mut own, mut lists) = (ListDraft::new(&leader), Vec::new());
        let run = async {
            if reserves {
                txn.reserve(BTreeSet::from_iter(steps.iter().filter_map(|(key, _)| map.group_of(key)))).await?;
            }
            if this.runs_ahead.get() {
                let foreign = steps.iter().filter(|(key, _)| !leader.client.owns(key));
                txn.run_ahead(
                    foreign.filter_map(|step| Some((map.group_of(&step.0)?, Command::Step(step.clone()).to_wire()))),
                )
                .await?;
            }
            lists = run_steps(&mut txn, &mut own, &map, steps).await?;
            if writes { txn.prepare().await } else { txn.validate().await.map(|()| None) }
        };
        let Ok(decision) = run.await else { return Ok(None) };
        let decide = leader.client.run_over(Keys::All, Vec::new(), WriteOptions::default(), move |tx| {
            own.apply(tx).and_then(|()| decision.iter().try_for_each(|decision| decision.write(tx)))
        });
        match decide.await {
            Err(error) if error.is_lost_race() => Ok(None),
            decided => decided.map(|()| txn.committed()).map(|()| Some(lists)),
        }
    };
    cluster.try_request_at(key, attempt).await
}
