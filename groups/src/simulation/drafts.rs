//! Transactions that read and append to lists, in any groups.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use corering_engine::prepared::{Decision, INTENT_CONFLICT, Prepare};
use corering_engine::runtime::{Executor, LocalFuture};
use corering_engine::wire::Wire;
use corering_engine::{Client, CommitTs, Expiry, Keys, Kind, Pending, Result, Tx, WriteOptions};

use super::cluster::{Cluster, KEYS};
use crate::{CallError, CallResult, Draft, Leader, Participant, Transaction};

/// A key, and the bytes to append. Each step returns the list before it.
pub type Step = (Vec<u8>, Vec<u8>);

#[derive(Clone)]
pub struct ListDraft {
    client: Client,
    reads: Vec<(Vec<u8>, Option<CommitTs>)>,
    writes: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl ListDraft {
    pub fn new(client: &Client) -> ListDraft {
        ListDraft { client: client.clone(), reads: Vec::new(), writes: BTreeMap::new() }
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
        Box::pin(async move { self.step(Step::from_wire(command).unwrap()) })
    }

    fn validate(&self) -> Pending<bool> {
        let draft = self.clone();
        self.client.run_over(Keys::All, Vec::new(), WriteOptions::default(), move |tx| draft.holds(tx))
    }

    fn prepare(&mut self, prepare: Prepare) -> LocalFuture<'_, CallResult<()>> {
        let draft = self.clone();
        let prepared = self.client.prepare(prepare, move |tx, reads| {
            reads.keys.extend(draft.reads.iter().map(|(key, _)| (KEYS, key.clone())));
            draft.apply(tx)
        });
        Box::pin(async { Ok(prepared.await?) })
    }

    fn commit(self: Box<Self>, name: Vec<u8>) -> LocalFuture<'static, Result<()>> {
        Box::pin(async move { self.client.resolve(name, Decision::Commit, |_| Ok(())).await.map(drop) })
    }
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
        let (mut own, mut lists) = (ListDraft::new(&leader.client), Vec::new());
        let run = async {
            if reserves {
                txn.reserve(BTreeSet::from_iter(steps.iter().filter_map(|(key, _)| map.group_of(key)))).await?;
            }
            if this.runs_ahead.get() {
                let foreign = steps.iter().filter(|(key, _)| !leader.client.owns(key));
                txn.run_ahead(foreign.filter_map(|step| Some((map.group_of(&step.0)?, step.to_wire())))).await?;
            }
            for step in steps {
                lists.push(match map.group_of(&step.0) {
                    Some(group) if !leader.client.owns(&step.0) => {
                        txn.run(vec![(group, step.to_wire())]).await?.remove(0)
                    }
                    _ => own.step(step)?,
                });
            }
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
