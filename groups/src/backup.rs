//! A backup of all groups at one moment. Each leader first pauses its admission of requests. Once
//! all have, each captures its state and goes on. Whatever a captured write depends on was thus
//! finished before any capture.
//!
//! Guards: an attempt counts only if its leaders have each slot once, and each has captured within
//! its pause and while it led (law 27). A prepared transaction is in a backup only if an outside
//! coordinator decides it, and then with all its parts.
//! Leaves to the engine: the directory, and what a crash leaves in it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corering_engine::backup::{BackupStats, BackupTarget, ClusterBackup, ClusterBackupOptions, GroupCapture};
use corering_engine::pending::pending;
use corering_engine::prepared::PreparedInfo;
use corering_engine::raft::{FeatureLevel, RaftGroup as _, Term};
use corering_engine::runtime::{Executor, Host, ShardMain};
use corering_engine::slots::SlotRange;
use corering_engine::wire::Wire;
use corering_engine::{BackupReport, Pending, Result};
use parking_lot::Mutex;

use crate::calls::CallResult;
use crate::canary::{Canary, planted};
use crate::frames::Call;
use crate::tasks::join_all;
use crate::{CallError, GroupId, Groups, Leader, SlotMap};

const ATTEMPTS_MAX: usize = 10;
/// How often a backup starts again because a leader has changed while it was written.
const RESTARTS_MAX: usize = 3;

/// In failover timeouts: how long a capture waits for the order to write it.
const CAPTURE_TIMEOUT: u64 = 10;

#[derive(Default)]
pub(crate) struct Barrier {
    /// The latest attempt.
    state: Mutex<(u64, BackupState)>,
}

#[derive(Default)]
enum BackupState {
    #[default]
    Idle,
    /// With the names of the prepared transactions that the capture must find.
    Paused(Vec<Vec<u8>>),
    Captured {
        capture: Box<GroupCapture>,
        at_ns: u64,
    },
    Writing(Pending<BackupReport>),
    Written(CallResult<BackupReport>),
}

impl Leader {
    pub(crate) fn is_backing_up(&self) -> bool {
        match &self.barrier.state.lock().1 {
            BackupState::Idle | BackupState::Paused(_) | BackupState::Written(_) => false,
            BackupState::Captured { .. } => true,
            BackupState::Writing(report) => !report.is_ready(),
        }
    }

    pub(crate) fn drop_abandoned_capture(&self, failover_ns: u64) {
        let (_, state) = &mut *self.barrier.state.lock();
        if matches!(state, BackupState::Captured { at_ns, .. } if self.now_ns() > *at_ns + CAPTURE_TIMEOUT * failover_ns)
        {
            *state = BackupState::Idle;
        }
    }

    fn begin_backup(&self, attempt: u64) -> CallResult<()> {
        match &mut *self.barrier.state.lock() {
            // A duplicate must not renew a pause that has timed out.
            (current, _) if *current == attempt => return Err(CallError::Unavailable),
            (_, BackupState::Writing(report)) if !report.is_ready() => {
                return Err(CallError::Failed("another backup is being written".to_owned()));
            }
            state => *state = (attempt, BackupState::Paused(Vec::new())),
        }
        Ok(())
    }

    pub(crate) async fn pause(&self, attempt: u64, failover_ns: u64, executor: &dyn Executor) -> CallResult<SlotRange> {
        self.begin_backup(attempt)?;
        self.hold(attempt, failover_ns / 2, executor).await?;
        self.client.slots().ok_or(CallError::Unavailable)
    }

    pub(crate) async fn pause_beside_prepared(
        &self,
        attempt: u64,
        failover_ns: u64,
        executor: &dyn Executor,
    ) -> CallResult<SlotRange> {
        self.begin_backup(attempt)?;
        self.reserve(attempt, failover_ns / 2, executor).await?;
        self.client.slots().ok_or(CallError::Unavailable)
    }

    /// The root group needs no pause, so its part of an attempt begins with a later step.
    fn begin_at_root(&self, attempt: u64) -> CallResult<()> {
        if self.group.is_root() && self.barrier.state.lock().0 != attempt { self.begin_backup(attempt) } else { Ok(()) }
    }

    fn prepared_now(&self) -> Vec<PreparedInfo> {
        let mut all = Vec::from_iter(self.client.intents().blocking().cloned());
        all.sort_by(|one, other| one.name.cmp(&other.name));
        all
    }

    pub(crate) fn list_prepared(&self, attempt: u64) -> CallResult<Vec<PreparedInfo>> {
        self.begin_at_root(attempt)?;
        match &mut *self.barrier.state.lock() {
            (current, BackupState::Paused(names)) if *current == attempt => {
                let all = self.prepared_now();
                *names = all.iter().map(|prepared| prepared.name.clone()).collect();
                Ok(all)
            }
            _ => Err(CallError::Unavailable),
        }
    }

    /// Returns whether the group is empty.
    pub(crate) async fn capture(&self, attempt: u64) -> CallResult<bool> {
        self.begin_at_root(attempt)?;
        let capture = Box::new(self.engine.capture_group().await?);
        self.client.let_in().await?;
        let is_empty = capture.is_empty;
        match &mut *self.barrier.state.lock() {
            (current, BackupState::Captured { .. }) if *current == attempt => Ok(is_empty),
            (current, BackupState::Paused(names))
                if *current == attempt
                    && self.prepared_now().iter().map(|prepared| &prepared.name).ne(names.iter())
                    && !planted(Canary::IgnorePrepared)
                    && !planted(Canary::CaptureChangedPrepared) =>
            {
                Err(CallError::Conflict)
            }
            (current, state @ BackupState::Paused(_))
                if *current == attempt
                    && (self.group.is_root() || self.is_held_by(attempt) || planted(Canary::CountLapsedPause)) =>
            {
                *state = BackupState::Captured { capture, at_ns: self.now_ns() };
                self.release(attempt);
                Ok(is_empty)
            }
            _ => Err(CallError::Unavailable),
        }
    }

    /// Starts to write the capture. Returns its report once it is complete.
    pub(crate) fn write_backup(&self, attempt: u64, target: BackupTarget) -> CallResult<Option<BackupReport>> {
        let lost = |cause: &str| Err(CallError::Failed(cause.to_owned()));
        let (current, state) = &mut *self.barrier.state.lock();
        if *current != attempt {
            return lost(if *current == 0 { "its leader has changed" } else { "another backup has started" });
        }
        *state = match std::mem::take(state) {
            BackupState::Idle | BackupState::Paused(_) => return lost("its capture has timed out"),
            BackupState::Captured { capture, .. } => {
                BackupState::Writing(self.engine.back_up_group(*capture, target, self.group.dir_name()))
            }
            BackupState::Writing(report) if report.is_ready() => {
                BackupState::Written(report.wait().map_err(CallError::from))
            }
            state @ (BackupState::Writing(_) | BackupState::Written(_)) => state,
        };
        if let BackupState::Written(result) = state { result.clone().map(Some) } else { Ok(None) }
    }
}

struct Captured {
    attempt: u64,
    /// The root group is the last.
    groups: Vec<GroupId>,
    is_empty: bool,
}

impl Groups {
    /// The backups that this node has made or coordinated, in any role.
    pub fn backup_stats(&self) -> BackupStats {
        *self.backups.lock()
    }

    /// Counts a backup of a cluster with one group. `None`: it has failed.
    pub fn record_backup(&self, report: Option<BackupReport>) {
        self.backups.lock().record(report, self.clock.wall_ms());
    }

    /// Has each leader write its group into the directory. Any node may coordinate that.
    pub async fn back_up(&self, options: ClusterBackupOptions, executor: &dyn Executor) -> CallResult<BackupReport> {
        let mut restarts = 0..RESTARTS_MAX;
        let result = loop {
            let mut has_new_leader = false;
            match self.try_back_up(options.clone(), &mut has_new_leader, executor).await {
                Err(error) if has_new_leader && restarts.next().is_some() => {
                    tracing::warn!(%error, "a group's leader has changed during the backup; starting again")
                }
                result => break result,
            }
        };
        self.record_backup(result.clone().ok());
        result
    }

    /// A split also ends an opening of a leader.
    fn openings(&self) -> Vec<(Option<SlotRange>, Term)> {
        let root = (None, self.root.raft.status().term);
        self.view.lock().groups.values().map(|group| (Some(group.slots), group.term)).chain([root]).collect()
    }

    /// Each try has a new id, so the images of a failed one are never part of a backup.
    async fn try_back_up(
        &self,
        options: ClusterBackupOptions,
        has_new_leader: &mut bool,
        executor: &dyn Executor,
    ) -> CallResult<BackupReport> {
        let (cluster, is_per_node) = (self.config.cluster, options.is_per_node);
        let backup = self.on_worker(move |host| ClusterBackup::begin(host, cluster, options)).await?;
        let openings = self.openings();
        let Captured { attempt, groups, is_empty } = self.capture_with_retry(executor).await?;
        let backup =
            if is_empty { self.on_worker(|_| backup.admit_empty_cluster().map(|()| backup)).await? } else { backup };
        let target = backup.target.clone();
        let write = |group: &GroupId| {
            self.call_until_done(executor, *group, Call::WriteBackup { attempt, target: target.clone() })
        };
        let reports = join_all(groups.iter().map(write)).await.into_iter().collect::<CallResult<Vec<_>>>();
        let reports = reports.inspect_err(|_| *has_new_leader = self.openings() != openings)?;
        let backup = self.on_worker(|_| backup.complete().map(|()| backup)).await?;
        let mut removed = self.on_worker(move |host| backup.target.remove_earlier(host)).await;
        let by_node = BTreeMap::from_iter(groups.iter().filter_map(|group| Some((self.leader_of(*group)?.0, *group))));
        for group in by_node.into_values().filter(|_| is_per_node) {
            removed = removed.and(self.call(executor, group, Call::RemoveEarlierBackups(target.clone())).await);
        }
        if let Err(error) = removed {
            tracing::warn!(%error, "the backup is complete, but files of an earlier one may remain");
        }
        Ok(reports.into_iter().fold(BackupReport::default(), add_report))
    }

    /// Runs work on a thread of its own, because a backup's disk may hang.
    pub(crate) async fn on_worker<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Host) -> Result<T> + Send + 'static,
    ) -> CallResult<T> {
        let (host, (done, result)) = (Arc::clone(&self.root.host), pending(None));
        let main: ShardMain = Box::new(move |_| Box::pin(async move { done.complete(work(&*host)) }));
        self.root.host.start_worker("corering-image", main)?.started()?;
        Ok(result.await?)
    }

    async fn capture_with_retry(&self, executor: &dyn Executor) -> CallResult<Captured> {
        // Nodes of an earlier build know only the plain pause, so the two alternate.
        for number in 1..ATTEMPTS_MAX {
            match self.capture_all(number.is_multiple_of(2), executor).await {
                // Failed attempts hold clients back for about a tenth of the time.
                Err((_, CallError::Unavailable | CallError::Conflict)) => {
                    executor.sleep(4 * self.config.raft.failover).await
                }
                result => return result.map_err(|(group, error)| error.in_group(group)),
            }
        }
        self.capture_all(true, executor).await.map_err(|(group, error)| match error {
            CallError::Conflict => {
                CallError::Failed(format!("group {group} has transactions in doubt, or too many at once"))
            }
            error => error.in_group(group),
        })
    }

    /// Waits, while the groups are held, until each prepared part has its transaction's named record. The
    /// others are being prepared or resolved.
    async fn await_whole_transactions(
        &self,
        attempt: u64,
        groups: &[GroupId],
        executor: &dyn Executor,
    ) -> std::result::Result<(), (GroupId, CallError)> {
        let (groups, deadline_ns) = ([groups, &[GroupId::ROOT]].concat(), self.now_ns() + self.failover_ns() / 2);
        loop {
            let lists: Vec<Vec<PreparedInfo>> = self.call_each(executor, &groups, Call::ListPrepared(attempt)).await?;
            let named = lists.iter().flatten().filter(|prepared| prepared.coordinator.is_empty());
            let named = BTreeSet::from_iter(named.filter_map(|prepared| prepared.transaction));
            let is_whole =
                |it: &PreparedInfo| it.coordinator.is_empty() || it.transaction.is_some_and(|id| named.contains(&id));
            match lists.iter().position(|list| !list.iter().all(is_whole)) {
                None => return Ok(()),
                Some(at) if self.now_ns() >= deadline_ns => return Err((groups[at], CallError::Conflict)),
                Some(_) => executor.sleep(self.tick() / 8).await,
            }
        }
    }

    async fn capture_all(
        &self,
        allows_prepared: bool,
        executor: &dyn Executor,
    ) -> std::result::Result<Captured, (GroupId, CallError)> {
        let (attempt, view) = (self.root.host.random_u64().max(1), self.view());
        if let Some(down) = self.health(&view, &[]).iter().find(|health| health.leader.is_none()) {
            return Err((GroupId::of(down.slots), CallError::Unavailable));
        }
        // After a forced recovery, a group may lack named keyspaces and cache limits for a moment.
        let recoveries = self.recoveries();
        if !recoveries.is_empty() && self.feature_level() > FeatureLevel::GROUPS {
            let compared = self.call_with_retry::<()>(executor, GroupId::ROOT, Call::AwaitCatalogs(recoveries.clone()));
            compared.await.map_err(|error| (GroupId::ROOT, error))?;
        }
        let mut groups = Vec::from_iter(view.groups.into_keys());
        // Only to save memory: a capture keeps its memtables.
        let _ = self.call_each::<()>(executor, &groups, Call::Flush).await;
        let pause = if allows_prepared { Call::PauseBesidePrepared(attempt) } else { Call::Pause(attempt) };
        let paused: Vec<SlotRange> = self.call_each(executor, &groups, pause).await?;
        if !SlotRange::cover_all(paused.iter().copied()) {
            return Err((SlotMap::new(paused).gaps().next().map_or(GroupId(0), GroupId::of), CallError::Unavailable));
        }
        if allows_prepared {
            self.await_whole_transactions(attempt, &groups, executor).await?;
        }
        let is_empty = !self.call_each::<bool>(executor, &groups, Call::Capture(attempt)).await?.contains(&false);
        // Last, so that it has the end of every session that a group has acted on.
        self.call_each::<bool>(executor, &[GroupId::ROOT], Call::Capture(attempt)).await?;
        if self.recoveries() != recoveries {
            return Err((GroupId::ROOT, CallError::Unavailable));
        }
        groups.push(GroupId::ROOT);
        Ok(Captured { attempt, groups, is_empty })
    }

    async fn call_each<T: for<'a> Wire<'a>>(
        &self,
        executor: &dyn Executor,
        groups: &[GroupId],
        call: Call,
    ) -> std::result::Result<Vec<T>, (GroupId, CallError)> {
        let results = join_all(groups.iter().map(|group| self.call(executor, *group, call.clone()))).await;
        results.into_iter().zip(groups).map(|(result, group)| result.map_err(|error| (*group, error))).collect()
    }
}

fn add_report(all: BackupReport, one: BackupReport) -> BackupReport {
    BackupReport {
        at: all.at.max(one.at),
        wall_ms: all.wall_ms.max(one.wall_ms),
        tables: all.tables + one.tables,
        bytes: all.bytes + one.bytes,
        bytes_there: all.bytes_there + one.bytes_there,
        bytes_shared: all.bytes_shared + one.bytes_shared,
        bytes_copied: all.bytes_copied + one.bytes_copied,
        lost_ranges: all.lost_ranges + one.lost_ranges,
    }
}
