//! A replica of any group on this node: it follows, leads and splits, and is reopened in between.
//!
//! Guards: a leader's engine is closed before its split is proposed, and never serves again (law 18).

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use corering_engine::event::Event;
use corering_engine::raft::format::peer::Frame as RaftFrame;
use corering_engine::raft::protocol::Message;
use corering_engine::raft::{
    DiskProbe, LogId, LogIndex, RaftError, RaftGroup as _, RaftNode, RaftOptions, RaftTasks, Term,
};
use corering_engine::replication::format::split::{ChildVoter, Split, SplitEntry};
use corering_engine::replication::{
    Followed, HealthMonitor, Leadership, Promotion, Replica, ReplicaReads, last_entry, stored_slots,
};
use corering_engine::runtime::peers::{PeerTransport, ReceivedFrame};
use corering_engine::runtime::{Executor, Host, LocalFuture};
use corering_engine::slots::SlotRange;
use corering_engine::{Client, Result};
use futures_lite::future::or;
use parking_lot::Mutex;

use crate::acknowledgements::Acknowledgements;
use crate::canary::{Canary, planted};
use crate::leader::Resignation;
use crate::report::{Membership, ReplicaReport};
use crate::{GroupId, Groups, Leader};

pub struct LocalReplica {
    pub group: GroupId,
    pub raft: Arc<RaftNode>,
    pub reads: Arc<ReplicaReads>,
    pub monitor: Arc<HealthMonitor>,
    /// Ends [`Groups::follow_and_lead`], once the replica follows. The root group's leader resigns for that.
    pub stop: Event,
    /// A quarantined replica has heard from a leader that knows this node under another replica id.
    is_superseded: Event,
    pub(crate) host: Arc<dyn Host>,
    /// Shared by all replicas on this node.
    pub(crate) disk_probe: Arc<DiskProbe>,
    pub(crate) acknowledgements: Mutex<Acknowledgements>,
    state: Mutex<ReplicaState>,
}

struct ReplicaState {
    slots: Option<SlotRange>,
    /// A client of the open database, in either role.
    client: Option<Client>,
    leader: Option<Arc<Leader>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ended {
    Stopped,
    NeedsSnapshot,
}

impl LocalReplica {
    /// Starts the node's first Raft node and its disk probe on `executor`, whose thread must have no long-running work.
    pub fn open(
        group: GroupId,
        host: Arc<dyn Host>,
        peers: Arc<dyn PeerTransport>,
        executor: &Rc<dyn Executor>,
        options: RaftOptions,
    ) -> Result<Arc<LocalReplica>> {
        let (local, tasks) = LocalReplica::load(group, host, peers, options, Arc::default())?;
        local.start(tasks, executor);
        if !planted(Canary::SkipDiskProbe) {
            local.disk_probe.start(&*local.host, executor, options.segment_bytes);
        }
        Ok(local)
    }

    pub(crate) fn start(&self, tasks: RaftTasks, executor: &Rc<dyn Executor>) {
        tasks.spawn(executor);
        self.reads.start(executor);
    }

    /// Reads the log, which blocks.
    pub(crate) fn load(
        group: GroupId,
        host: Arc<dyn Host>,
        peers: Arc<dyn PeerTransport>,
        options: RaftOptions,
        disk_probe: Arc<DiskProbe>,
    ) -> Result<(Arc<LocalReplica>, RaftTasks)> {
        let (raft, tasks) = RaftNode::load(&host, Arc::clone(&peers), options)?;
        disk_probe.watch_reads(&*host.fs());
        raft.use_disk_probe(Arc::clone(&disk_probe));
        let raft = Arc::new(raft);
        // The tables of a quarantined replica are not opened, and may be unreadable.
        let slots = stored_slots(&host.fs()).or_else(|error| raft.quarantine_cause().map(|_| None).ok_or(error))?;
        let reads = ReplicaReads::new(&host, Arc::clone(&raft) as _, Arc::clone(&peers));
        let monitor = HealthMonitor::new(&host, Arc::clone(&raft) as _, peers, options);
        monitor.hold_promotions(slots.is_some() && crate::recovery::is_recovered_alone(&raft.status()));
        let state = Mutex::new(ReplicaState { slots, client: None, leader: None });
        let (stop, is_superseded, acknowledgements) = Default::default();
        let local = LocalReplica {
            group,
            raft,
            reads,
            monitor,
            stop,
            is_superseded,
            host,
            disk_probe,
            acknowledgements,
            state,
        };
        Ok((Arc::new(local), tasks))
    }

    pub fn on_frame(&self, frame: &ReceivedFrame) {
        if !self.monitor.on_frame(frame)
            && !self.reads.on_frame(frame)
            && let Err(reason) = self.raft.on_frame(frame)
        {
            tracing::debug!("ignored a frame that is not for this node: {reason}");
            let is_from_leader = |frame: RaftFrame| matches!(frame.message, Message::Heartbeat { term, .. } if term >= self.raft.status().term);
            if self.raft.quarantine_cause().is_some() && RaftFrame::decode(&frame.frame).is_ok_and(is_from_leader) {
                self.is_superseded.set();
            }
        }
    }

    pub fn slots(&self) -> Option<SlotRange> {
        self.state.lock().slots
    }

    /// The last entry in the files of the log. Blocks.
    pub fn last_logged(&self) -> Result<Option<LogId>> {
        Ok(last_entry(&self.host.fs())?.map(|last| last.log_id))
    }

    pub fn leader(&self) -> Option<Arc<Leader>> {
        self.state.lock().leader.clone()
    }

    /// For a quarantined replica, whose tables may be as unusable as its log: waits until it may be
    /// replaced by a snapshot.
    pub async fn await_rebuild(&self, executor: &dyn Executor) -> Ended {
        let allowed = async {
            or(self.raft.await_needs_snapshot(), self.is_superseded.wait()).await;
            // These tables may be the last intact ones. Every replica reports within a second.
            let reports = || executor.sleep(std::time::Duration::from_millis(1200));
            reports().await;
            while self.monitor.are_others_damaged() {
                reports().await;
            }
            Ended::NeedsSnapshot
        };
        or(allowed, self.await_stop()).await
    }

    async fn await_stop(&self) -> Ended {
        self.stop.wait().await;
        Ended::Stopped
    }

    pub(crate) fn report(&self) -> Option<ReplicaReport> {
        let unready = self.unready_voters();
        let status = self.raft.status();
        // The term of a recovery tells its leader that this replica will never vote again.
        let term = if self.raft.is_storing_acceptance() { Term::default() } else { status.term };
        let state = self.state.lock();
        let nodes = |is_voter| {
            let mut nodes =
                Vec::from_iter(status.members.iter().filter(|it| it.is_voter == is_voter).map(|it| it.node));
            nodes.sort_unstable();
            nodes
        };
        let leads = state.leader.as_ref().is_some_and(|leader| leader.term == status.term);
        let bytes = state.client.as_ref().map(Client::table_bytes);
        Some(ReplicaReport {
            slots: state.slots?,
            term,
            is_established: status.commit_index > LogIndex::ZERO,
            is_pure: bytes.is_some_and(|(_, impure)| impure == 0),
            is_split_blocked: state.leader.as_ref().is_some_and(|it| it.is_split_blocked.load(Ordering::Relaxed)),
            table_bytes: bytes.map_or(0, |(all, _)| all),
            commands: state.leader.as_ref().map_or(0, |leader| leader.commands()),
            leads: leads.then(|| Membership { voters: nodes(true), learners: nodes(false), unready }),
        })
    }
}

type OpenReplica<'a> = dyn Fn() -> LocalFuture<'a, Result<Replica>> + 'a;

impl Groups {
    /// Runs a replica on a thread of its own. `open` opens its database.
    pub fn follow_and_lead<'a>(
        &'a self,
        local: &'a LocalReplica,
        executor: &'a Rc<dyn Executor>,
        open: &'a OpenReplica<'a>,
    ) -> LocalFuture<'a, Result<Ended>> {
        Box::pin(async move {
            local.monitor.start(executor);
            let ended = self.run_openings(local, executor, open).await;
            local.state.lock().client = None;
            let Err(error) = ended else { return ended };
            let repair = async {
                let is_allowed = local.monitor.await_rebuild_permission(&error, &**executor).await;
                if is_allowed { Ok(Ended::NeedsSnapshot) } else { Err(error) }
            };
            or(repair, async { Ok(local.await_stop().await) }).await
        })
    }

    async fn run_openings(
        &self,
        local: &LocalReplica,
        executor: &Rc<dyn Executor>,
        open: &OpenReplica<'_>,
    ) -> Result<Ended> {
        let mut leads_after = None;
        while local.group.is_root() || !self.is_stopping.load(Ordering::Relaxed) {
            local.state.lock().client = None;
            let replica = open().await?.with_monitor(Arc::clone(&local.monitor)).with_reads(Arc::clone(&local.reads));
            let mut replica = replica.leading_after(leads_after);
            local.state.lock().client = Some(replica.client());
            loop {
                let stopped = async {
                    local.stop.wait().await;
                    None
                };
                match or(stopped, async { Some(replica.follow_or_split().await) }).await {
                    Some(Ok(Followed::Split(split))) => {
                        break self.apply_split(local, replica, &split, executor).await?;
                    }
                    Some(Ok(Followed::Elected(term))) => match replica.promote(term, Rc::clone(executor)).await? {
                        Promotion::Follower(follower) => replica = *follower,
                        Promotion::Leader(engine, leadership) => {
                            let leader = Arc::new(Leader::new(local, term, engine));
                            leads_after = self.lead(local, &leader, leadership, executor).await?;
                            break;
                        }
                    },
                    Some(Err(error)) => {
                        let ended = if replica.needs_snapshot() { Ok(Ended::NeedsSnapshot) } else { Err(error) };
                        replica.close().await;
                        return ended;
                    }
                    None => {
                        replica.close().await;
                        return Ok(Ended::Stopped);
                    }
                }
            }
        }
        Ok(Ended::Stopped)
    }

    async fn apply_split(
        &self,
        local: &LocalReplica,
        replica: Replica,
        split: &Split,
        executor: &Rc<dyn Executor>,
    ) -> Result<()> {
        let (child, id) = (GroupId::of(split.given), local.raft.status().id);
        replica.split(split, local.raft.algorithm(), executor, &|| self.create_directory(&child.dir())).await?;
        tracing::info!("group {} has given the slots {} to group {child}", local.group, split.given);
        // In this order, so that some replica on this node has the slots all the time.
        if split.voters.iter().any(|voter| voter.parent == id) {
            self.hosted.lock().entry(child).or_default().slots = Some(split.given);
        }
        self.hosted.lock().entry(local.group).and_modify(|hosted| hosted.slots = Some(split.kept));
        *local.state.lock() = ReplicaState { slots: Some(split.kept), client: None, leader: None };
        self.mark_grown();
        Ok(())
    }

    /// Serves until the engine is closed. Returns the end of the log if the Raft node still leads.
    async fn lead(
        &self,
        local: &LocalReplica,
        leader: &Arc<Leader>,
        mut leadership: Leadership,
        executor: &Rc<dyn Executor>,
    ) -> Result<Option<LogId>> {
        let set_leader = |leader| {
            local.state.lock().leader = leader;
            self.changed.set();
        };
        local.state.lock().client = Some(leader.client.clone());
        self.env.start_serving(leader, &**executor).await;
        set_leader(Some(Arc::clone(leader)));
        let duties = async { Ok(Some(self.run_duties(leader, executor).await)) };
        let stopped = async {
            // A data group's duties end by themselves, after its running requests.
            if !local.group.is_root() {
                return std::future::pending().await;
            }
            local.stop.wait().await;
            local.stop.set();
            Ok(Some(Resignation::Transfer(None)))
        };
        let resignation = or(async { leadership.wait().await.map(|()| None) }, or(stopped, duties)).await;
        if planted(Canary::ServeDuringSplit)
            && let Ok(Some(Resignation::Split(halves))) = resignation
        {
            self.propose(local, leader.term, &self.split_entry(local, halves), &**executor).await;
            executor.sleep(3 * self.config.raft.failover).await;
        }
        set_leader(None);
        leader.guests.close();
        let resignation = resignation?;
        if resignation.is_some() {
            leadership.resign().await?;
        }
        self.env.stop_serving(leader, &**executor).await;
        // The error only reports that its shards were stopped.
        let _ = leader.engine.close_async().await;
        let entry = match resignation {
            None => return Ok(None),
            Some(Resignation::Transfer(to)) if local.raft.transfer_leadership(leader.term, to).is_ok() => {
                return Ok(None);
            }
            Some(Resignation::Split(halves)) if !local.raft.is_changing_members() => self.split_entry(local, halves),
            // It goes on leading. The entry marks the end of what this engine has proposed.
            Some(Resignation::Transfer(_) | Resignation::Split(_)) => SplitEntry::Flush,
        };
        Ok(self.propose(local, leader.term, &entry, &**executor).await)
    }

    fn split_entry(&self, local: &LocalReplica, [kept, given]: [SlotRange; 2]) -> SplitEntry {
        let voters = local.raft.status().members.into_iter().filter(|member| member.is_voter);
        let voters =
            voters.map(|voter| ChildVoter { node: voter.node, parent: voter.id, child: self.new_replica_id() });
        SplitEntry::Split(Split { kept, given, cluster: self.cluster_of(GroupId::of(given)), voters: voters.collect() })
    }

    /// Returns `None` if the term is over.
    async fn propose(
        &self,
        local: &LocalReplica,
        term: Term,
        entry: &SplitEntry,
        executor: &dyn Executor,
    ) -> Option<LogId> {
        loop {
            match local.raft.propose(term, entry.to_entry()) {
                Ok(log_id) => return Some(log_id),
                Err(RaftError::TooManyUncommitted | RaftError::TransferInProgress) => executor.sleep(self.tick()).await,
                Err(RaftError::NotLeader { .. } | RaftError::InvalidMembership { .. }) => return None,
            }
        }
    }
}
