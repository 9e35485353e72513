//! What a group's leader does besides serving clients: it answers calls and carries out orders.
//!
//! Guards: all of it ends with the engine. After a split the group keeps its replicas until the
//! child has committed an entry, because they may not have created theirs yet (law 20).

use std::cell::LazyCell;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use corering_engine::event::Event;
use corering_engine::mailbox::Mailbox;
use corering_engine::raft::{FeatureLevel, LogIndex, Member, RaftGroup, RaftNode, RaftStatus, ReplicaId, Term};
use corering_engine::replication::format::split::SplitEntry;
use corering_engine::replication::serve_snapshot;
use corering_engine::runtime::peers::NodeId;
use corering_engine::runtime::{Executor, LocalFuture};
use corering_engine::slots::{SLOTS, SlotRange};
use corering_engine::wire::Wire;
use corering_engine::{Client, Engine, Result};
use futures_lite::future::or;
use parking_lot::Mutex;

use crate::backup::Barrier;
use crate::calls::{CallResult, IncomingCall};
use crate::canary::{Canary, planted};
use crate::coordinator::Coordinator;
use crate::frames::{Call, Message};
use crate::gate::{Gate, NOBODY};
use crate::guests::{self, GuestRequests};
use crate::maintenance::Maintenance;
use crate::members::{Step, next_step, without_strays, without_surplus};
use crate::participant::{Drafts, Participant};
use crate::placement::NodeState;
use crate::recovery::describe_pending;
use crate::report::Order;
use crate::snapshots::SnapshotRequest;
use crate::tasks::run_each;
use crate::{CallError, GroupId, Groups, LocalReplica, SplitCheck};

/// A learner without an order is removed after this many ticks. A new balancer may still want it.
const STRAY_TICKS: u32 = 70;

/// One opening of a replica as leader. Its slots never change.
pub struct Leader {
    pub group: GroupId,
    pub term: Term,
    pub engine: Engine,
    pub client: Client,
    /// Set together with `participant`.
    pub key_waits: OnceLock<Box<dyn crate::KeyWaits>>,
    /// Only the root group's is used.
    pub catalog_repair: Mutex<CatalogRepair>,
    pub(crate) key_claims: crate::key_claims::KeyClaims,
    pub(crate) raft: Arc<RaftNode>,
    pub(crate) maintenance: Maintenance,
    pub(crate) calls: Mailbox<IncomingCall>,
    pub(crate) guests: GuestRequests,
    pub(crate) barrier: Barrier,
    pub(crate) gate: Gate,
    pub(crate) coordinator: Coordinator,
    /// [`Environment::start_serving`](crate::Environment::start_serving) sets it for a data group.
    pub participant: OnceLock<Box<dyn Participant>>,
    grow: Event,
    /// Whether an attempt to grow is requested or running.
    is_growing: AtomicBool,
    /// Whether it writes its memtables before a split, which may take long.
    is_flushing: AtomicBool,
    pub(crate) is_split_blocked: AtomicBool,
    pub(crate) split_refusal: Mutex<Option<String>>,
}

/// How far the groups' named keyspaces have been compared.
#[derive(Default)]
pub struct CatalogRepair {
    /// The [recoveries](Groups::recoveries) before the last complete comparison.
    pub covers: Vec<(GroupId, u64)>,
    /// The earliest time of the next, by the engine's monotonic clock.
    pub due_ms: u64,
}

/// Why a leader closes its engine.
#[derive(Clone, Copy)]
pub(crate) enum Resignation {
    /// The slots that it keeps, and those that it gives away.
    Split([SlotRange; 2]),
    Transfer(Option<ReplicaId>),
}

impl Leader {
    /// At the root group: whether it has made the groups' catalogs equal since these [recoveries](Groups::recoveries).
    pub fn has_compared_catalogs(&self, recoveries: &[(GroupId, u64)]) -> bool {
        self.catalog_repair.lock().covers == recoveries
    }

    pub(crate) fn new(local: &LocalReplica, term: Term, engine: Engine) -> Leader {
        let (calls, guests, barrier, gate, coordinator, participant, grow) = Default::default();
        Leader {
            group: local.group,
            is_split_blocked: AtomicBool::new(false),
            split_refusal: Mutex::default(),
            term,
            client: engine.client(),
            key_waits: OnceLock::new(),
            catalog_repair: Mutex::default(),
            key_claims: Default::default(),
            engine,
            raft: Arc::clone(&local.raft),
            maintenance: Maintenance::default(),
            calls,
            guests,
            barrier,
            gate,
            coordinator,
            participant,
            grow,
            is_growing: AtomicBool::new(false),
            is_flushing: AtomicBool::new(false),
        }
    }

    /// Resolves when the requests that arrived before this call may run. Replaces [`Client::let_in`].
    pub async fn admit(&self, executor: &dyn Executor) -> Result<()> {
        self.await_open(NOBODY, executor).await;
        self.client.let_in().await
    }

    async fn is_removed(&self, id: ReplicaId) -> CallResult<bool> {
        let lacks = || self.raft.status().members.iter().all(|member| member.id != id);
        let is_removed = lacks() && !self.raft.is_changing_members();
        self.raft.read_index(self.term).await.map_err(|_| CallError::Unavailable)?;
        Ok(is_removed)
    }
}

impl Groups {
    /// At the root group's leader: starts to give all slots to the first data group. Must be
    /// repeated until the cluster [has grown](Groups::is_grown).
    pub fn grow(&self) -> std::result::Result<(), &'static str> {
        if self.root.raft.feature_level() < FeatureLevel::GROUPS {
            return Err("all nodes must run a release that supports groups");
        }
        // An attempt may still succeed, so nothing is refused until it has ended.
        let Some(leader) = self.root.leader().filter(|it| !it.is_growing.load(Ordering::SeqCst)) else { return Ok(()) };
        if leader.client.has_intents() {
            return Err("all prepared transactions must be committed or rolled back first");
        }
        leader.is_growing.store(true, Ordering::SeqCst);
        leader.grow.set();
        Ok(())
    }

    /// Whether an attempt to [grow](Groups::grow) has found all voters ready, and now waits for the disk.
    pub fn is_flushing_to_grow(&self) -> bool {
        self.root.leader().is_some_and(|leader| leader.is_flushing.load(Ordering::SeqCst))
    }

    /// Each claim to lead a data group in the nodes' last reports, outdated or not, and the age of its report.
    pub fn reported_leaders(&self) -> Vec<(GroupId, Term, NodeId, Duration)> {
        let (view, mut leaders) = (self.view.lock(), Vec::new());
        for (node, (report, at_ns)) in &view.nodes {
            let age = Duration::from_nanos(self.now_ns().saturating_sub(*at_ns));
            let led = report.replicas.iter().filter(|replica| replica.leads.is_some());
            leaders.extend(led.map(|replica| (GroupId::of(replica.slots), replica.term, *node, age)));
        }
        leaders
    }

    /// The groups that have gone on without their quorums, and how often.
    pub fn recoveries(&self) -> Vec<(GroupId, u64)> {
        let root = (GroupId::ROOT, self.root.raft.status().term);
        let view = self.view.lock();
        let terms = view.groups.iter().map(|(id, group)| (*id, group.term)).chain([root]);
        terms.map(|(id, term)| (id, crate::recoveries(term))).filter(|(_, count)| *count > 0).collect()
    }

    /// Whether a group with these slots may lose or discard a replica (law 20).
    pub fn may_change_members(&self, slots: Option<SlotRange>) -> bool {
        let is_established = |child| self.view.lock().groups.get(&child).is_some_and(|child| child.is_established);
        slots.is_none_or(|slots| slots.end() == SLOTS || is_established(GroupId(slots.end())))
            || planted(Canary::MoveBeforeChildCommits)
    }

    /// Returns when the engine is idle and must be closed.
    #[allow(clippy::async_yields_async, reason = "`run_each` runs the future")]
    pub(crate) async fn run_duties(&self, leader: &Arc<Leader>, executor: &Rc<dyn Executor>) -> Resignation {
        let drafts = &Drafts::default();
        let calls = run_each(async || {
            Box::pin(self.answer(leader, drafts, leader.calls.receive().await, executor)) as LocalFuture<'_, ()>
        });
        let orders = async {
            let resignation = if leader.group.is_root() {
                let resignation =
                    or(self.await_growth(leader, &**executor), self.await_broken_link(leader, &**executor));
                or(resignation, self.serve_snapshot_requests(leader, &**executor)).await
            } else {
                self.follow_orders(leader, &**executor).await
            };
            self.env.drain(leader, &**executor).await;
            // Writes below `sync` were acknowledged by this node alone. On failure it is deposed.
            let _ = leader.client.sync().await;
            // Before a cluster grows, a client may have prepared a transaction in the last moment.
            let is_blocked = leader.group.is_root() && leader.client.has_intents();
            if is_blocked { Resignation::Transfer(None) } else { resignation }
        };
        if leader.client.slots().is_none() {
            return or(orders, calls).await;
        }
        let transactions = or(self.finish_transactions(leader, &**executor), self.recover(leader, drafts, &**executor));
        or(or(orders, calls), or(transactions, self.keep_guests(leader, &**executor))).await
    }

    /// Whether a member responds, and has what was committed a moment ago.
    fn is_caught_up(&self, status: &RaftStatus, recent: LogIndex, member: &Member) -> bool {
        let responds = status
            .since_last_contact
            .iter()
            .any(|(id, time)| *id == member.id && *time < self.config.raft.failover / 2);
        member.id == status.id
            || responds && status.match_indexes.iter().any(|(id, index)| *id == member.id && *index >= recent)
    }

    /// Has all replicas flush while they serve. Returns whether the split can follow.
    async fn prepare_split(&self, leader: &Leader, executor: &dyn Executor) -> bool {
        let are_all_caught_up = async || {
            let recent = leader.raft.status().commit_index;
            executor.sleep(self.tick()).await;
            let status = leader.raft.status();
            !leader.raft.is_changing_members()
                && status.members.iter().all(|it| !it.is_voter || self.is_caught_up(&status, recent, it))
        };
        // A lagging voter would start its replica of the new group late, and could not vote in it until then.
        let have_all_applied = || {
            let status = leader.raft.status();
            let lagging = self.lagging(leader, &status);
            status.members.iter().all(|it| !it.is_voter || it.id == status.id || !lagging.contains(&it.id))
        };
        if !are_all_caught_up().await
            || !have_all_applied()
            || leader.raft.propose(leader.term, SplitEntry::Flush.to_entry()).is_err()
        {
            return false;
        }
        leader.is_flushing.store(true, Ordering::SeqCst);
        let is_ready = leader.client.flush_memtables().await.is_ok() && are_all_caught_up().await;
        leader.is_flushing.store(is_ready, Ordering::SeqCst);
        is_ready
    }

    /// Returns false, and reports why, if a prepared transaction keeps the group from splitting.
    async fn await_decisions(&self, leader: &Leader, executor: &dyn Executor) -> bool {
        let are_decided = leader.await_earlier_resolves(self.failover_ns(), executor).await.is_ok();
        if !leader.is_split_blocked.swap(!are_decided, Ordering::Relaxed) && !are_decided {
            tracing::warn!(
                "group {} cannot split until its prepared transactions are committed or rolled back",
                leader.group
            );
        }
        are_decided
    }

    /// A refusal ends the order, so it is checked again without one.
    fn may_split(&self, leader: &Leader, is_ordered: bool) -> bool {
        if !is_ordered && leader.split_refusal.lock().is_none() {
            return false;
        }
        let check = match &self.awaited_nodes(leader.group, &leader.raft.status())[..] {
            [] => self.env.check_split(leader),
            nodes => SplitCheck::Refused(describe_pending(&[leader.group], nodes)),
        };
        match check {
            SplitCheck::Allowed => *leader.split_refusal.lock() = None,
            SplitCheck::Undecided => return false,
            SplitCheck::Refused(reason) => {
                if leader.split_refusal.lock().replace(reason.clone()).is_none() {
                    tracing::warn!("{reason}");
                }
                return false;
            }
        }
        true
    }

    async fn await_growth(&self, leader: &Leader, executor: &dyn Executor) -> Resignation {
        loop {
            leader.grow.wait().await;
            if leader.client.slots().is_none() && self.prepare_split(leader, executor).await {
                return Resignation::Split([SlotRange::EMPTY, SlotRange::ALL]);
            }
            leader.is_growing.store(false, Ordering::SeqCst);
        }
    }

    async fn await_broken_link(&self, leader: &Leader, executor: &dyn Executor) -> Resignation {
        if leader.client.slots().is_none() {
            return std::future::pending().await;
        }
        loop {
            let recent = leader.raft.status().commit_index;
            executor.sleep(self.until_tick()).await;
            if let Some(resignation) = self.leave_broken_link(leader, recent) {
                return resignation;
            }
        }
    }

    fn leave_broken_link(&self, leader: &Leader, recent: LogIndex) -> Option<Resignation> {
        let can_lead = |member: &Member| {
            let status = leader.raft.status();
            self.is_fit(leader, &status, recent, member) && !self.lagging(leader, &status).contains(&member.id)
        };
        self.successor_at_broken_link(leader.group, can_lead).map(|it| Resignation::Transfer(Some(it)))
    }

    fn lagging(&self, leader: &Leader, status: &RaftStatus) -> Vec<ReplicaId> {
        self.replica(leader.group).map(|local| local.monitor.lagging(status)).unwrap_or_default()
    }

    /// Whether a replica may lead, or count for a quorum. A damaged one would hand the group back
    /// each time, and so keep every leader from repairing it.
    fn is_fit(&self, leader: &Leader, status: &RaftStatus, recent: LogIndex, member: &Member) -> bool {
        self.is_caught_up(status, recent, member)
            && !leader.raft.faulty_disks().contains(&member.id)
            && self.replica(leader.group).is_none_or(|local| !local.monitor.damaged(status).contains(&member.id))
    }

    pub(crate) fn order_for(&self, group: GroupId) -> Option<Order> {
        self.orders().into_iter().find(|order| order.group() == group)
    }

    async fn follow_orders(&self, leader: &Leader, executor: &dyn Executor) -> Resignation {
        let mut stray_ticks = 0;
        while !self.is_stopping.load(Ordering::Relaxed) && !leader.maintenance.must_resign.load(Ordering::Relaxed) {
            let recent = leader.raft.status().commit_index;
            executor.sleep(self.until_tick()).await;
            // The end of a leadership also stops the shards, but it ends this task first.
            if let Some(error) = leader.client.shard_failure() {
                self.env.on_failure(leader.group, error);
                break;
            }
            leader.drop_abandoned_capture(self.failover_ns());
            leader.drop_abandoned_snapshots();
            if !self.may_change_members(leader.client.slots()) || leader.raft.is_changing_members() {
                continue;
            }
            if let Some(resignation) = self.leave_broken_link(leader, recent) {
                return resignation;
            }
            let (status, order) = (leader.raft.status(), self.order_for(leader.group));
            leader.is_split_blocked.fetch_and(matches!(order, Some(Order::Split(_))), Ordering::Relaxed);
            let slots = leader.client.slots().filter(|slots| order == Some(Order::Split(*slots)));
            // A split or a transfer would end a backup. A change of members must not wait for one.
            if self.may_split(leader, slots.is_some())
                && !leader.is_backing_up()
                && let Some(halves) = slots.and_then(SlotRange::halves)
                && self.await_decisions(leader, executor).await
                && self.prepare_split(leader, executor).await
            {
                leader.gate.refuses_prepares.store(true, Ordering::SeqCst);
                if leader.await_resolves(self.failover_ns(), executor).await.is_ok() {
                    return Resignation::Split(halves);
                }
                leader.gate.refuses_prepares.store(false, Ordering::SeqCst);
                executor.sleep(2 * self.config.raft.failover).await;
            }
            let cleaned = without_strays(&status.members, order, self.config.replicas);
            stray_ticks = if cleaned.is_some() { stray_ticks + 1 } else { 0 };
            let is_fit = |member: &Member| self.is_fit(leader, &status, recent, member);
            let step = order.and_then(|order| {
                let leaving = self.root.raft.status().members.into_iter().filter(|it| !self.env.may_hold_data(it));
                let leaving = Vec::from_iter(leaving.map(|member| member.node));
                next_step(&status, order, &self.lagging(leader, &status), &leaving, is_fit)
            });
            let unordered = || {
                let (replicas, layout) =
                    (self.policy(&self.view.lock()).replicas, LazyCell::new(|| self.layout(&self.view())));
                without_surplus(&status, replicas, |node| layout.state(node) == NodeState::Leaving, is_fit)
                    .or(cleaned.filter(|_| stray_ticks > STRAY_TICKS))
            };
            let is_held = |members: &[Member]| {
                members.iter().any(|it| it.is_voter && it.id != status.id)
                    && !self.awaited_nodes(leader.group, &status).is_empty()
            };
            match step.or_else(|| unordered().map(Step::Change)) {
                Some(Step::Transfer(to)) if !leader.is_backing_up() => return Resignation::Transfer(Some(to)),
                // If Raft rejects it, the next round tries again.
                Some(Step::Change(members)) if status.term == leader.term && !is_held(&members) => {
                    drop(leader.raft.change_members(&status, members))
                }
                Some(Step::Transfer(_) | Step::Change(_)) | None => {}
            }
        }
        Resignation::Transfer(None)
    }

    async fn answer(
        &self,
        leader: &Leader,
        drafts: &Drafts,
        IncomingCall { from, id, call }: IncomingCall,
        executor: &Rc<dyn Executor>,
    ) {
        fn encoded<'a>(result: CallResult<impl Wire<'a>>) -> CallResult {
            result.map(|value| value.to_wire())
        }
        let reply = |result| self.send(from, Message::Reply { id, result });
        reply(match call {
            Call::IsRemoved(replica) => encoded(leader.is_removed(replica).await),
            Call::Snapshot => return self.send_snapshot(leader, from, reply, executor).await,
            Call::Deadlock(call) => return self.answer_deadlock_call(leader, call, reply, &**executor).await,
            Call::AwaitKeys(poll) => self.answer_key_wait(leader, &poll, &**executor).await,
            Call::Sessions { wanted, guests } => encoded(guests::look_up(&leader.client, &wanted, &guests).await),
            Call::Flush => encoded(leader.client.flush_memtables().await.map_err(CallError::from)),
            Call::Pause(attempt) => encoded(leader.pause(attempt, self.failover_ns(), &**executor).await),
            Call::PauseBesidePrepared(attempt) => {
                encoded(leader.pause_beside_prepared(attempt, self.failover_ns(), &**executor).await)
            }
            Call::AwaitCatalogs(recoveries) => {
                encoded(leader.has_compared_catalogs(&recoveries).then_some(()).ok_or(CallError::Unavailable))
            }
            Call::ListPrepared(attempt) => encoded(leader.list_prepared(attempt)),
            Call::Txn { id, step } => self.participate(leader, drafts, id, step, &**executor).await,
            Call::RunAhead { id, token, commands } => {
                Ok(self.run_ahead(leader, drafts, (id, token), commands, &**executor).await.to_wire())
            }
            Call::PauseFor { owner, step } => leader.step_pause(owner, step, self.failover_ns() / 2, &**executor).await,
            Call::SnapshotAll { is_exact } => {
                return leader.gate.snapshots.requests.send(SnapshotRequest { from, id, is_exact });
            }
            Call::CaptureSnapshots { slots, exact, views } => {
                encoded(self.capture_snapshots(leader, slots, exact, views).await)
            }
            Call::Settle => self.ask_for_outcomes(leader, drafts, &**executor).await,
            Call::LockLost(lost) => return leader.client.record_loss(&lost),
            Call::Outcome(id) => encoded(leader.outcome(id).await),
            Call::Capture(attempt) => encoded(leader.capture(attempt).await),
            Call::WriteBackup { attempt, target } => encoded(leader.write_backup(attempt, target)),
            Call::RemoveEarlierBackups(target) => {
                encoded(self.on_worker(move |host| target.remove_earlier(host)).await)
            }
            Call::Maintain { id, task } => return leader.maintain(id, task, |result| reply(encoded(result))).await,
            Call::Describe(request) => encoded(self.describe(leader, request).await),
        });
    }

    async fn send_snapshot(
        &self,
        leader: &Leader,
        to: NodeId,
        reply: impl Fn(CallResult),
        executor: &Rc<dyn Executor>,
    ) {
        let is_wanted = self.order_for(leader.group).and_then(Order::receiver) == Some(to)
            || leader.raft.status().members.iter().any(|member| member.node == to);
        if !is_wanted || !self.may_change_members(leader.client.slots()) || leader.client.let_in().await.is_err() {
            return reply(Err(CallError::Unavailable));
        }
        let id = self.root.host.random_u64();
        let mut stream = self.open_stream(&**executor, to, id);
        reply(Ok(id.to_wire()));
        let raft: Arc<dyn RaftGroup> = Arc::clone(&leader.raft) as _;
        if let Err(error) = serve_snapshot(&leader.client, &raft, executor, &mut stream).await {
            tracing::warn!(group = %leader.group, node = %to, %error, "snapshot transfer failed; the node will retry");
        }
    }
}
