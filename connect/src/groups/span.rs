//! [`Span`]: a transaction over groups at its coordinator, and its writes, locks and savepoints.
//!
//! Guards: once a part has ended or may have missed a step, the whole transaction has ended. A long
//! wait for a key lock follows the order of the groups, so there is no deadlock between them. A
//! transaction that fails for that order takes the key in its turn at the next attempt. Otherwise it
//! could keep the holder from its own keys for ever, because a retry keeps its age.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use corering_groups::{DecisionRecord, GroupId, RunningCommit};
use futures_lite::future::zip;

use super::messages::StepContext;
use super::part::{Key, Part};
use super::{Command, Group, Retries, Step, decode};
use crate::engine::runtime::{Executor, LocalFuture};
use crate::engine::services::Call;
use crate::engine::slots::{SlotRange, slot_of};
use crate::engine::wire::Wire;
use crate::engine::{
    self, Guard, Isolation, Keyspace, Savepoint, Transaction, TransactionOptions, UpdateResult, Usage, Value,
};
use crate::protocol::{PAGE_BYTES, TxOp, Write};
use crate::server::session::Encoded;
use crate::status::corering_status::*;
use crate::{Error, Result};

pub struct Span {
    /// Whether the commit causes keyspace notifications.
    pub publishes_events: bool,
    pub(super) group: Group,
    pub(super) executor: Rc<dyn Executor>,
    pub(super) options: TransactionOptions,
    /// The coordinator's own part. It also has the id, the timeout, the savepoints and the results.
    pub(super) home: Part,
    pub(super) others: Option<corering_groups::Transaction>,
    /// The slot map, from the first use of another group on.
    pub(super) ranges: Vec<SlotRange>,
    /// The groups that have taken their snapshots, and the one that did so after all others.
    pub(super) pinned: BTreeSet<GroupId>,
    pub(super) pinned_last: Option<GroupId>,
    pub(super) needs_commit: bool,
    pub(super) running_commit: Option<RunningCommit>,
    /// Each other group's results of blind updates, which its prepare computes.
    pub(super) results: BTreeMap<GroupId, Arc<OnceLock<Vec<UpdateResult>>>>,
    highest_locked: Option<GroupId>,
    /// What is left of the turn, last first. `None` stands for the coordinator's keys.
    turn: Option<Vec<Option<Key>>>,
    savepoints: Vec<u64>,
}

impl Span {
    pub fn begin(group: &Group, executor: &Rc<dyn Executor>, options: TransactionOptions) -> Result<Span> {
        // The earlier attempt may have had its number from another engine.
        let as_new = TransactionOptions { again: None, ..options };
        let tx = group.client().begin(options).or_else(|_| group.client().begin(as_new.clone()))?;
        Ok(Span {
            publishes_events: false,
            group: group.clone(),
            executor: Rc::clone(executor),
            // Only the coordinator records the outcome.
            options: TransactionOptions { remember: Duration::ZERO, ..as_new },
            home: Part::new(tx),
            others: None,
            ranges: Vec::new(),
            pinned: BTreeSet::new(),
            pinned_last: None,
            needs_commit: false,
            running_commit: None,
            results: BTreeMap::new(),
            highest_locked: None,
            turn: None,
            savepoints: Vec::new(),
        })
    }

    pub fn own_part(&mut self) -> &mut Transaction {
        &mut self.home.tx
    }

    pub fn rollback(&mut self) -> Result<()> {
        (self.others, self.running_commit) = (None, None);
        Ok(self.home.tx.rollback()?)
    }

    pub fn abort(&mut self, error: Error) -> Error {
        // It may have ended already.
        let _ = self.rollback();
        error
    }

    pub(crate) fn check_open(&mut self) -> Result<()> {
        self.home.tx.check_open().map_err(|error| self.abort(error.into()))
    }

    pub(super) fn home_group(&self) -> GroupId {
        self.group.leader.group
    }

    pub(super) fn others(&mut self) -> &mut corering_groups::Transaction {
        self.others.get_or_insert_with(|| self.group.new_attempt(&self.executor))
    }

    /// The group of a slot, or all data groups.
    pub(super) async fn groups_of(&mut self, slot: Option<u16>) -> Result<Vec<GroupId>> {
        if slot.is_some_and(|slot| self.group.slots().contains(slot)) {
            return Ok(vec![self.home_group()]);
        }
        let mut retries = Retries::default();
        while self.ranges.is_empty() {
            match self.group.ranges() {
                Ok(ranges) => self.ranges = ranges,
                Err(error) => retries.after(error, &self.group, &*self.executor).await?,
            }
        }
        let wanted = self.ranges.iter().filter(|range| slot.is_none_or(|slot| range.contains(slot)));
        Ok(wanted.copied().map(GroupId::of).collect())
    }

    pub(super) async fn group_of(&mut self, key: &[u8]) -> Result<GroupId> {
        Ok(self.groups_of(Some(slot_of(key))).await?[0])
    }

    fn context(&self, group: GroupId, validates: bool) -> StepContext {
        StepContext {
            options: self.options.clone(),
            savepoint: self.savepoints.last().copied().filter(|_| group != self.home_group()).unwrap_or(0),
            must_validate: validates && self.pinned_last != Some(group),
            publishes_events: self.publishes_events,
        }
    }

    /// Runs one encoded step in each of some groups, all at once.
    pub(super) fn exchange<'a>(
        &'a mut self,
        steps: &'a [(GroupId, Vec<u8>)],
        validates: bool,
    ) -> LocalFuture<'a, Result<Vec<Encoded>>> {
        Box::pin(async move {
            self.check_open()?;
            let (home, mut commands) = (self.home_group(), Vec::new());
            for (group, step) in steps.iter().filter(|(group, _)| *group != home) {
                let slots = self.ranges[self.ranges.partition_point(|range| range.start() < group.0)];
                commands
                    .push((*group, Command::Step { slots, context: self.context(*group, validates), step }.to_wire()));
                self.others();
            }
            let context = self.context(home, validates);
            let remote = async {
                let Some(others) = self.others.as_mut().filter(|_| !commands.is_empty()) else { return Ok(Vec::new()) };
                super::draft::send(others, commands).await
            };
            let local = async {
                let at = steps.iter().position(|(group, _)| *group == home)?;
                let step = Step::from_wire(&steps[at].1).expect("it was just encoded");
                let run = async {
                    self.group.client().let_in().await?;
                    self.home.run(&self.group, &context, step, &*self.executor).await
                };
                Some((at, run.await))
            };
            match zip(remote, local).await {
                (Err(error), _) => Err(self.abort(error)),
                (_, Some((_, Err(error)))) if !self.home.tx.is_open() => Err(self.abort(error)),
                (Ok(mut replies), local) => {
                    local.into_iter().for_each(|(at, reply)| replies.insert(at, reply));
                    Ok(replies)
                }
            }
        })
    }

    pub(super) async fn run_in<T: for<'a> Wire<'a>>(&mut self, groups: &[GroupId], step: Step<'_>) -> Result<Vec<T>> {
        let steps = Vec::from_iter(groups.iter().map(|group| (*group, step.to_wire())));
        self.exchange(&steps, false).await?.into_iter().map(|reply| decode(&reply?)).collect()
    }

    /// Runs a step that the commit must include, in the group of `key`.
    pub(super) async fn change<T: for<'a> Wire<'a>>(&mut self, key: &[u8], step: Step<'_>) -> Result<T> {
        let group = self.group_of(key).await?;
        let reply = self.run_in(&[group], step).await?.remove(0);
        self.needs_commit = true;
        Ok(reply)
    }

    pub(super) async fn run_in_others<T: for<'a> Wire<'a>>(&mut self, step: Step<'_>) -> Result<Vec<T>> {
        let groups = Vec::from_iter(self.others.iter().flat_map(|others| others.groups()));
        self.run_in(&groups, step).await.map_err(|error| self.abort(error))
    }

    pub fn check_writable(&mut self) -> Result<()> {
        self.check_open()?;
        if self.options.read_only { Err(engine::Error::Tx(engine::TxError::ReadOnly).into()) } else { Ok(()) }
    }

    /// Returns the index of the last result, or zero.
    pub fn write<'a>(&'a mut self, writes: Vec<Write<'a>>) -> LocalFuture<'a, Result<usize>> {
        Box::pin(async move {
            self.check_writable()?;
            let (home, mut pages, mut routed) =
                (self.home_group(), BTreeMap::<_, VecDeque<Vec<u8>>>::new(), Vec::new());
            for write in writes {
                let groups = self.groups_of(write.slot()).await?;
                if self.options.isolation == Isolation::Snapshot {
                    // The commit compares each written key with its group's snapshot.
                    self.pin(&groups).await?;
                }
                for group in &groups {
                    // The coordinator's page stays empty. Its writes must alternate with the others' results.
                    let (pages, bytes) =
                        (pages.entry(*group).or_default(), if *group == home { Vec::new() } else { write.to_wire() });
                    match pages.back_mut().filter(|page| page.len() + bytes.len() <= PAGE_BYTES) {
                        Some(page) => page.extend(bytes),
                        None => pages.push_back(bytes),
                    }
                }
                routed.push((if groups.contains(&home) { home } else { groups[0] }, write));
            }
            let is_single = routed.len() == 1 && pages.len() == 1;
            let index = self
                .send_writes(pages, routed)
                .await
                .map_err(|error| if is_single { error } else { self.abort(error) })?;
            self.needs_commit = true;
            Ok(index)
        })
    }

    async fn send_writes(
        &mut self,
        mut pages: BTreeMap<GroupId, VecDeque<Vec<u8>>>,
        routed: Vec<(GroupId, Write<'_>)>,
    ) -> Result<usize> {
        let (mut indexes, mut last) = (BTreeMap::<_, VecDeque<usize>>::new(), None);
        while pages.values().any(|pages| !pages.is_empty()) {
            let next = pages.iter_mut().filter_map(|(group, pages)| Some((*group, pages.pop_front()?)));
            let steps = Vec::from_iter(next.map(|(group, page)| (group, Step::Writes { writes: &page }.to_wire())));
            for ((group, _), reply) in steps.iter().zip(self.exchange(&steps, false).await?) {
                indexes.entry(*group).or_default().extend(decode::<Vec<usize>>(&reply?)?);
            }
        }
        for (group, write) in routed {
            if group == self.home_group() {
                last = self.home.write(&self.group, write).await?;
            } else if write.has_result() {
                let index = indexes.entry(group).or_default().pop_front().ok_or_else(Error::malformed);
                last =
                    Some(index.and_then(|index| self.mirror_result(group, index)).map_err(|error| self.abort(error))?);
            }
        }
        Ok(last.unwrap_or(0))
    }

    /// Gives another group's result its place among the coordinator's, and so in the receipt.
    fn mirror_result(&mut self, group: GroupId, index: usize) -> Result<usize> {
        let results = Arc::clone(self.results.entry(group).or_default());
        Ok(self.home.tx.call_for_result(Call::new((DecisionRecord::KEYSPACE, b"result"[..].into()), 0, move |_| {
            let result = results.get().and_then(|results| results.get(index).cloned());
            result.ok_or_else(|| engine::Error::invalid("a group has not reported the result of an update"))
        }))?)
    }

    pub async fn guard(&mut self, guard: Guard) -> Result<()> {
        self.change(&guard.name.clone(), Step::Op { op: TxOp::Guard { guard } }).await
    }

    /// Takes effect at once.
    pub async fn revoke_refill(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        let group = self.group_of(key).await?;
        self.run_in::<()>(&[group], Step::RevokeRefill { keyspace, key }).await.map(drop)
    }

    /// Defers a command on `key` to the commit; see [`Commands::call`](super::Commands::call).
    pub async fn call_command(&mut self, key: &[u8], command: &[u8]) -> Result<()> {
        self.check_writable()?;
        self.change(key, Step::CallCommand { command }).await
    }

    /// Locks and reads a key. Returns `None` after a short wait, which the next call continues.
    pub async fn try_lock(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Option<Value>>> {
        self.check_writable()?;
        let group = Some(self.group_of(key).await?);
        let found: Option<_> = self.change(key, Step::Op { op: TxOp::GetForUpdate { keyspace, key } }).await?;
        if found.is_none() && group < self.highest_locked {
            self.home.tx.record_conflict(keyspace, key);
            let message =
                format!("another transaction has locked \"{}\", and may wait for this one", key.escape_ascii());
            return Err(self.abort(Error::new(CORERING_ERROR_CONFLICT, message)));
        }
        self.highest_locked = self.highest_locked.max(group);
        Ok(found)
    }

    /// Like [`Span::try_lock`], for the keys on which earlier attempts had a conflict.
    pub async fn try_turn(&mut self) -> Result<bool> {
        let mut turn = match self.turn.take() {
            Some(turn) => turn,
            None => self.plan_turn().await?,
        };
        while let Some(next) = turn.last() {
            let is_locked = match next {
                Some((keyspace, key)) => self.try_lock(*keyspace, key).await?.is_some(),
                None => {
                    self.highest_locked = self.highest_locked.max(Some(self.home_group()));
                    self.run_in(&[self.home_group()], Step::Op { op: TxOp::WaitTurn }).await?.remove(0)
                }
            };
            if !is_locked {
                self.turn = Some(turn);
                return Ok(false);
            }
            turn.pop();
        }
        Ok(true)
    }

    async fn plan_turn(&mut self) -> Result<Vec<Option<Key>>> {
        let (home, keys) = (self.home_group(), self.home.tx.conflict_keys());
        let mut turn = BTreeSet::from([(home, None)]);
        // The coordinator's own records stay with it, whatever their slots.
        let is_users = |keyspace| keyspace < Keyspace::FIRST_INTERNAL && !Keyspace::OF_DAEMON.contains(&keyspace);
        for (keyspace, key) in keys.into_iter().filter(|(keyspace, _)| is_users(*keyspace)) {
            let group = self.group_of(&key).await?;
            turn.insert((group, (group != home).then(|| (keyspace, key.into_vec()))));
        }
        Ok(turn.into_iter().rev().map(|(_, key)| key).collect())
    }

    pub(super) fn has_savepoints(&self) -> bool {
        !self.savepoints.is_empty()
    }

    pub fn savepoint(&mut self) -> Result<Savepoint> {
        Ok(self.home.tx.savepoint().inspect(|savepoint| self.savepoints.push(savepoint.0))?)
    }

    pub async fn rollback_to(&mut self, savepoint: Savepoint) -> Result<()> {
        self.home.tx.rollback_to(savepoint)?;
        self.savepoints.retain(|number| *number <= savepoint.0);
        self.run_in_others::<()>(Step::Op { op: TxOp::RollbackTo { savepoint } }).await.map(drop)
    }

    pub async fn release(&mut self, savepoint: Savepoint) -> Result<()> {
        self.home.tx.release(savepoint)?;
        self.savepoints.retain(|number| *number < savepoint.0);
        self.run_in_others::<()>(Step::Release { savepoint }).await.map(drop)
    }

    pub async fn usage(&mut self) -> Result<Usage> {
        let mut usage = self.home.tx.usage();
        if self.others.is_some() {
            for part in self.run_in_others::<Usage>(Step::Op { op: TxOp::Usage }).await? {
                usage.write_bytes += part.write_bytes;
                usage.reads += part.reads;
            }
        }
        Ok(usage)
    }
}
