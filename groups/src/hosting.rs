//! The directories of data groups on this node: each is fetched, run and finally deleted by one thread.
//!
//! Guards: a directory is left alone while another replica on this node has its first slot, because
//! that one may still create it (law 19). A whole replica is discarded only with its leader's consent,
//! and for a recovered leader that is the only voter only once the snapshot has arrived.
//! Crash leaves: whole replicas, and directories without a valid `member`, which are deleted once
//! their group has a leader. Until then, they may be damaged replicas with the last copy of the data.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use corering_engine::layout::{GROUPS_DIR, MEMBER_FILE};
use corering_engine::pending::pending;
use corering_engine::raft::{Member, RaftGroup as _, ReplicaId};
use corering_engine::replication::{
    Replica, SnapshotTransfer, TransferProgress, VoterPolicy, has_replica, receive_snapshot, stored_slots,
};
use corering_engine::runtime::{Executor, Fs, Host, ShardMain};
use corering_engine::slots::SlotRange;
use corering_engine::{Error, Result};
use futures_lite::future::or;

use crate::calls::CallResult;
use crate::frames::{Call, GroupTransport};
use crate::node::SILENT_AFTER;
use crate::report::{ReplicaReport, TransferReport};
use crate::staging::{install_staged, recover_staged};
use crate::{CallError, Ended, Environment, GroupId, Groups, LocalReplica, recoveries};

#[derive(Default)]
pub(crate) struct Hosted {
    /// Set if the directory holds a whole replica.
    pub slots: Option<SlotRange>,
    pub replica: Option<Arc<LocalReplica>>,
    transfer: Option<Arc<SnapshotTransfer>>,
    thread: ThreadState,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum ThreadState {
    #[default]
    NotStarted,
    Running,
    Failed,
}

pub(crate) fn list_groups_dir(fs: &dyn Fs) -> Result<Vec<String>> {
    match fs.list(Path::new(GROUPS_DIR)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        names => names.map_err(|error| Error::io("list", fs.root().join(GROUPS_DIR), error)),
    }
}

pub(crate) fn scan(fs: &Arc<dyn Fs>, env: &dyn Environment) -> Result<BTreeMap<GroupId, Hosted>> {
    recover_staged(&**fs)?;
    let names = list_groups_dir(&**fs)?;
    let describe = |group: GroupId| {
        let host = env.host(&group.dir())?;
        // A process that was killed may not have synced the removal of a marker.
        host.fs().sync_dir(Path::new("")).map_err(|error| Error::io("sync", host.fs().root(), error))?;
        let slots = if has_replica(&host)? { stored_slots(&host.fs())? } else { None };
        Ok((group, Hosted { slots, ..Hosted::default() }))
    };
    names.iter().filter_map(|name| GroupId::from_dir_name(name)).map(describe).collect()
}

pub(crate) fn remove_tree(fs: &dyn Fs, path: &Path) -> io::Result<()> {
    match fs.list(path) {
        Ok(names) => {
            names.iter().try_for_each(|name| remove_tree(fs, &path.join(name)))?;
            fs.remove_dir(path)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(_) => fs.remove_file(path),
    }
}

/// Deletes the closed replica of a data group. `fs` is the node's directory.
pub fn delete_replica(fs: &dyn Fs, group: GroupId) -> Result<()> {
    let dir = group.dir();
    let delete = || {
        remove_tree(fs, &group.staging_dir())?;
        if fs.exists(&dir)? {
            remove_tree(fs, &dir.join(MEMBER_FILE))?;
            fs.sync_dir(&dir)?;
        }
        remove_tree(fs, &dir)
    };
    delete().map_err(|error| Error::io("remove", fs.root().join(&dir), error))
}

impl Groups {
    /// `dir` is in the directory of the groups.
    pub(crate) fn create_directory(&self, dir: &Path) -> Result<Arc<dyn Host>> {
        let fs = self.root.host.fs();
        for (parent, dir) in [("", Path::new(GROUPS_DIR)), (GROUPS_DIR, dir)] {
            let created = fs.create_dir(dir).or_else(|error| if fs.exists(dir)? { Ok(()) } else { Err(error) });
            created
                .and_then(|()| fs.sync_dir(Path::new(parent)))
                .map_err(|error| Error::io("create", fs.root().join(dir), error))?;
        }
        self.env.host(dir)
    }

    fn update_hosted(&self, group: GroupId, update: impl FnOnce(&mut Hosted)) {
        self.hosted.lock().entry(group).and_modify(update);
        self.changed.set();
    }

    /// The groups of which this node should have a replica, according to their leaders and the balancer.
    fn wanted_groups(&self) -> Vec<GroupId> {
        let Some(own) = self.own_node() else { return Vec::new() };
        let ordered =
            self.orders().into_iter().filter(|order| order.receiver() == Some(own)).map(|order| order.group());
        self.view
            .lock()
            .groups
            .iter()
            .filter(|(_, group)| group.members.contains(own))
            .map(|(id, _)| *id)
            .chain(ordered)
            .collect()
    }

    pub(crate) fn describe_replicas(&self) -> (Vec<ReplicaReport>, Vec<TransferReport>) {
        let (mut replicas, mut transfers) = (Vec::new(), Vec::new());
        for (group, hosted) in self.hosted.lock().iter() {
            replicas.extend(hosted.replica.clone());
            transfers.extend(hosted.transfer.iter().map(|transfer| {
                let TransferProgress { bytes_done, bytes_total } = transfer.progress();
                TransferReport { group: *group, bytes_done, bytes_total }
            }));
        }
        (replicas.iter().filter_map(|replica| replica.report()).collect(), transfers)
    }

    pub(crate) fn start_replicas(self: &Arc<Self>) {
        if self.root.slots().is_none() {
            return;
        }
        let (wanted, mut starting) = (self.wanted_groups(), Vec::new());
        {
            let (mut hosted, mut covered_below) = (self.hosted.lock(), 0);
            if self.is_stopping.load(Ordering::Relaxed) {
                return;
            }
            wanted.into_iter().for_each(|group| _ = hosted.entry(group).or_default());
            for (group, hosted) in hosted.iter_mut() {
                if hosted.thread == ThreadState::NotStarted && group.0 >= covered_below {
                    hosted.thread = ThreadState::Running;
                    starting.push((*group, hosted.slots.is_some()));
                }
                covered_below = covered_below.max(hosted.slots.map_or(0, SlotRange::end));
            }
        }
        for (group, is_whole) in starting {
            let this = Arc::clone(self);
            let main: ShardMain = Box::new(move |executor| {
                Box::pin(
                    async move { this.on_thread_ended(group, this.host_replica(group, is_whole, &executor).await) },
                )
            });
            if let Err(error) =
                self.root.host.start_worker("corering-replica", main).and_then(|thread| thread.started())
            {
                self.on_thread_ended(group, Err(error));
            }
        }
    }

    fn on_thread_ended(&self, group: GroupId, result: Result<()>) {
        match result {
            Ok(()) => drop(self.hosted.lock().remove(&group)),
            Err(error) => {
                self.update_hosted(group, |hosted| hosted.thread = ThreadState::Failed);
                self.env.on_failure(group, error);
            }
        }
    }

    /// Has all data groups hand over their leadership and close. Returns whether they have.
    pub fn stop_replicas(&self) -> bool {
        let hosted = self.hosted.lock();
        self.is_stopping.store(true, Ordering::Relaxed);
        hosted.values().flat_map(|hosted| &hosted.replica).for_each(|replica| replica.stop.set());
        hosted.values().all(|hosted| hosted.thread != ThreadState::Running || hosted.transfer.is_some())
    }

    /// Whether this node has a whole replica of the group, open or not. True for any group once it is stopping.
    pub fn keeps_replica(&self, group: GroupId) -> bool {
        let hosted = self.hosted.lock();
        self.is_stopping.load(Ordering::Relaxed) || hosted.get(&group).is_some_and(|hosted| hosted.slots.is_some())
    }

    /// The slots of this node's whole replicas of data groups, open or not.
    pub fn kept_slots(&self) -> Vec<SlotRange> {
        self.hosted.lock().values().filter_map(|hosted| hosted.slots).collect()
    }

    async fn host_replica(&self, group: GroupId, is_whole: bool, executor: &Rc<dyn Executor>) -> Result<()> {
        if !is_whole {
            if !self.may_discard(group, &**executor).await {
                return Ok(());
            }
            delete_replica(&*self.root.host.fs(), group)?;
        }
        let mut has_replica = is_whole || self.fetch(group, None, executor).await?;
        while has_replica {
            has_replica = match self.run_replica(group, executor).await? {
                (Ended::NeedsSnapshot, id) => {
                    tracing::warn!(
                        "replacing the replica of group {group} by a snapshot: it is too far behind, is damaged, or \
                         `corering cluster alone` has made another replica the only voter"
                    );
                    self.fetch(group, Some(id), executor).await?
                }
                // The group may list a replica instead whose transfer was interrupted.
                (Ended::Stopped, id) if self.depends_on_leader(group) => self.fetch(group, Some(id), executor).await?,
                (Ended::Stopped, _) => false,
            };
        }
        if self.is_stopping.load(Ordering::Relaxed) { Ok(()) } else { delete_replica(&*self.root.host.fs(), group) }
    }

    /// Waits until another node leads the group of an incomplete directory. Returns false if the node is stopping.
    async fn may_discard(&self, group: GroupId, executor: &dyn Executor) -> bool {
        let (fs, mut warn_at_ns) = (self.root.host.fs(), Some(self.now_ns() + 4 * self.failover_ns()));
        while self.leader_of(group).is_none() && fs.exists(&group.dir()).unwrap_or(true) {
            if self.is_stopping.load(Ordering::Relaxed) {
                return false;
            }
            if warn_at_ns.take_if(|at_ns| *at_ns < self.now_ns()).is_some() {
                tracing::warn!(
                    %group,
                    "this replica lacks a valid `member` or `superblock`; its files are kept while the group has no leader"
                );
            }
            executor.sleep(self.tick()).await;
        }
        true
    }

    async fn is_removed(&self, group: GroupId, id: ReplicaId, executor: &dyn Executor) -> bool {
        self.call(executor, group, Call::IsRemoved(id)).await == Ok(true) && !self.env.is_disputed(group)
    }

    /// Whether the group was recovered and has one voter, so that an old replica may be the only other copy.
    fn depends_on_leader(&self, group: GroupId) -> bool {
        self.view.lock().groups.get(&group).is_some_and(|it| recoveries(it.term) > 0 && it.members.voters.len() <= 1)
    }

    /// Receives a snapshot, in place of the replica `old`. Returns false if the node is stopping, or
    /// needs neither of them.
    async fn fetch(&self, group: GroupId, old: Option<ReplicaId>, executor: &Rc<dyn Executor>) -> Result<bool> {
        let (transfer, mut target) = (Arc::<SnapshotTransfer>::default(), old.is_none().then(|| group.dir()));
        self.update_hosted(group, |hosted| hosted.transfer = Some(Arc::clone(&transfer)));
        while !self.is_stopping.load(Ordering::Relaxed) {
            let mut pause = self.tick();
            if self.wanted_groups().contains(&group) && !(old.is_some() && self.env.is_disputed(group)) {
                match self.try_fetch(group, &mut target, &transfer, executor).await {
                    Ok(()) => {
                        if target == Some(group.staging_dir()) {
                            install_staged(&*self.root.host.fs(), group)?;
                        }
                        let slots = stored_slots(&self.env.host(&group.dir())?.fs())?;
                        self.update_hosted(group, |hosted| (hosted.slots, hosted.transfer) = (slots, None));
                        return Ok(true);
                    }
                    Err(CallError::Unavailable | CallError::Conflict) => {}
                    Err(CallError::Failed(error)) => {
                        tracing::warn!(%group, %error, "cannot receive the snapshot of a group; trying again");
                        pause = self.config.raft.failover;
                    }
                }
            } else if match old {
                Some(id) => self.is_removed(group, id, &**executor).await,
                None => true,
            } {
                break;
            }
            executor.sleep(pause).await;
        }
        Ok(false)
    }

    /// The directory for the snapshot that replaces a whole replica.
    fn choose_target(&self, group: GroupId) -> Result<PathBuf> {
        if !self.depends_on_leader(group) {
            return Ok(group.dir());
        }
        let (fs, needed) = (self.root.host.fs(), self.view.lock().groups.get(&group).map_or(0, |it| it.table_bytes));
        if fs.space().is_some_and(|space| space.free < needed) {
            return Err(Error::invalid(format!(
                "the disk lacks {needed} bytes beside the old replica, which is the only other copy. Add space, or stop this \
                 node and run `corering cluster discard {} --group {group}`",
                fs.root().display()
            )));
        }
        Ok(group.staging_dir())
    }

    /// Sets `target` once it writes there, because later attempts continue in the same directory.
    async fn try_fetch(
        &self,
        group: GroupId,
        target: &mut Option<PathBuf>,
        transfer: &SnapshotTransfer,
        executor: &Rc<dyn Executor>,
    ) -> CallResult<()> {
        let (node, (leader, _)) = self.own_node().zip(self.leader_of(group)).ok_or(CallError::Unavailable)?;
        let (id, dir) = (self.new_replica_id(), target.clone().map_or_else(|| self.choose_target(group), Ok)?);
        let mut stream = self.open_stream(&**executor, leader, self.call(&**executor, group, Call::Snapshot).await?);
        stream.sender_leads = Some(group);
        let host = self.create_directory(target.insert(dir))?;
        let member = Member { id, node, is_voter: false, metadata: [].into() };
        let received = receive_snapshot(&host, executor, member, &mut stream, transfer).await?;
        Ok(received.join_with(self.cluster_of(group), self.root.raft.algorithm())?)
    }

    /// [`Ended::Stopped`] means that the node is stopping, or that the replica was removed.
    async fn run_replica(&self, group: GroupId, executor: &Rc<dyn Executor>) -> Result<(Ended, ReplicaId)> {
        let peers = Arc::new(GroupTransport { group, peers: Arc::clone(&self.peers) });
        let disk_probe = Arc::clone(&self.root.disk_probe);
        let (local, tasks) =
            LocalReplica::load(group, self.env.host(&group.dir())?, peers, self.config.raft, disk_probe)?;
        let (_keeps_running, released) = pending::<()>(None);
        let (env, replica, mut pause) = (Arc::clone(&self.env), Arc::clone(&local), self.tick() / 8);
        let main: ShardMain = Box::new(move |executor| {
            replica.start(tasks, &env.log_executor(Rc::clone(&executor)));
            let hasten = async move {
                // The pause grows, so that an election can finish on a slow network too.
                while replica.raft.hasten_first_election() {
                    executor.sleep(pause).await;
                    pause = pause * 3 / 2;
                }
                std::future::pending().await
            };
            Box::pin(or(hasten, async { _ = released.await }))
        });
        self.env.start_raft(&*self.root.host, main)?;
        self.update_hosted(group, |hosted| hosted.replica = Some(Arc::clone(&local)));
        let ended = or(self.replicate(&local, executor), self.watch_membership(&local, &**executor)).await;
        // The successor in a leadership transfer may need the last entries, and a vote.
        let deadline_ns = self.now_ns() + self.failover_ns();
        while self.now_ns() < deadline_ns
            && let status = local.raft.status()
            && status.leader.is_none_or(|leader| leader == status.id)
            && status.members.iter().any(|member| member.is_voter && member.id != status.id)
        {
            executor.sleep(self.tick() / 4).await;
        }
        self.update_hosted(group, |hosted| hosted.replica = None);
        local.raft.shutdown().await;
        Ok((ended?, local.raft.status().id))
    }

    async fn replicate(&self, local: &LocalReplica, executor: &Rc<dyn Executor>) -> Result<Ended> {
        if local.raft.quarantine_cause().is_some() {
            return Ok(local.await_rebuild(&**executor).await);
        }
        let open = async || {
            let replica =
                Replica::open(Arc::clone(&local.host), self.config.options.clone(), Arc::clone(&local.raft) as _);
            Ok(replica.await?.voting(VoterPolicy { voters: self.config.replicas, ..VoterPolicy::default() }))
        };
        self.follow_and_lead(local, executor, &|| Box::pin(open())).await
    }

    /// Stops a removed replica, which gets no more entries and so may never learn of that from the log.
    /// Fails if its slots belong to another group: it would take them whenever that has no leader.
    async fn watch_membership<T>(&self, local: &LocalReplica, executor: &dyn Executor) -> Result<T> {
        let mut owned_rounds = 0;
        loop {
            executor.sleep(self.config.raft.failover).await;
            let owner = self.view.lock().owner_of(local.group);
            owned_rounds = owner.map_or(0, |_| owned_rounds + 1);
            // A leader from before an ordinary split has resigned or fallen silent by then.
            if let Some(owner) = owner.filter(|_| owned_rounds > 2 * SILENT_AFTER) {
                return Err(Error::invalid(format!(
                    "group {} has split from a recovery of group {owner}, whose earlier quorum works and has its slots. Run \
                     `corering cluster discard {} --group {owner}`, and start this node again",
                    local.group,
                    self.root.host.fs().root().display()
                )));
            }
            let own = self.own_node();
            let is_listed = self
                .view
                .lock()
                .groups
                .get(&local.group)
                .zip(own)
                .is_some_and(|(group, own)| group.members.contains(own));
            let status = local.raft.status();
            if !(is_listed && status.leader.is_some()) && self.is_removed(local.group, status.id, executor).await {
                tracing::info!("group {} no longer has a replica on this node", local.group);
                local.stop.set();
            }
        }
    }
}
