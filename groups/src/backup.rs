//! A backup of all groups at one moment. Each leader first pauses its admission of requests. Once
//! all have, each captures its state and goes on. Whatever a captured write depends on was thus
//! finished before any capture.
//!
//! Guards: an attempt counts only if its leaders have each slot once, and each has captured within
//! its pause, without a prepared transaction and while it led (law 27).
//! Leaves to the engine: the directory, and what a crash leaves in it.

use std::collections::BTreeMap;
use std::sync::Arc;

use corering_engine::backup::{BackupStats, BackupTarget, ClusterBackup, ClusterBackupOptions, GroupCapture};
use corering_engine::pending::pending;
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
    Paused,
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
            BackupState::Idle | BackupState::Paused | BackupState::Written(_) => false,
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
            state => *state = (attempt, BackupState::Paused),
        }
        Ok(())
    }

    pub(crate) async fn pause(&self, attempt: u64, failover_ns: u64, executor: &dyn Executor) -> CallResult<SlotRange> {
        self.begin_backup(attempt)?;
        self.hold(attempt, failover_ns / 2, executor).await?;
        self.client.slots().ok_or(CallError::Unavailable)
    }

    /// Returns whether the group is empty. The root group needs no pause.
    pub(crate) async fn capture(&self, attempt: u64) -> CallResult<bool> {
        if self.group.is_root() && self.barrier.state.lock().0 != attempt {
            self.begin_backup(attempt)?;
        }
        let capture = Box::new(self.engine.capture_group().await?);
        self.client.let_in().await?;
        let is_empty = capture.is_empty;
        match &mut *self.barrier.state.lock() {
            (current, BackupState::Captured { .. }) if *current == attempt => Ok(is_empty),
            (current, state @ BackupState::Paused)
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
        let lost = || CallError::Failed("its leader has changed, or another backup has started".to_owned());
        let (current, state) = &mut *self.barrier.state.lock();
        if *current != attempt {
            return Err(lost());
        }
        *state = match std::mem::take(state) {
            BackupState::Idle | BackupState::Paused => return Err(lost()),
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
        let mut stats = self.backups.lock();
        stats.is_failing = report.is_none();
        stats.failed += u64::from(report.is_none());
        stats.succeeded += u64::from(report.is_some());
        stats.last = report.or(stats.last);
    }

    /// Has each leader write its group into the directory. Any node may coordinate that.
    pub async fn back_up(&self, options: ClusterBackupOptions, executor: &dyn Executor) -> CallResult<BackupReport> {
        let result = self.try_back_up(options, executor).await;
        self.record_backup(result.clone().ok());
        result
    }

    async fn try_back_up(&self, options: ClusterBackupOptions, executor: &dyn Executor) -> CallResult<BackupReport> {
        let (cluster, is_per_node) = (self.config.cluster, options.is_per_node);
        let backup = self.on_worker(move |host| ClusterBackup::begin(host, cluster, options)).await?;
        let Captured { attempt, groups, is_empty } = self.capture_with_retry(executor).await?;
        let backup =
            if is_empty { self.on_worker(|_| backup.admit_empty_cluster().map(|()| backup)).await? } else { backup };
        let target = backup.target.clone();
        let write = |group: &GroupId| {
            self.call_until_done(executor, *group, Call::WriteBackup { attempt, target: target.clone() })
        };
        let reports = join_all(groups.iter().map(write)).await.into_iter().collect::<CallResult<Vec<_>>>()?;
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
        for _ in 1..ATTEMPTS_MAX {
            match self.capture_all(executor).await {
                // Failed attempts hold clients back for about a tenth of the time.
                Err((_, CallError::Unavailable | CallError::Conflict)) => {
                    executor.sleep(4 * self.config.raft.failover).await
                }
                result => return result.map_err(|(group, error)| error.in_group(group)),
            }
        }
        self.capture_all(executor).await.map_err(|(group, error)| match error {
            CallError::Conflict => CallError::Failed(format!(
                "group {group} has a prepared transaction: commit or roll back those that TX.PREPARED lists"
            )),
            error => error.in_group(group),
        })
    }

    async fn capture_all(&self, executor: &dyn Executor) -> std::result::Result<Captured, (GroupId, CallError)> {
        let (attempt, view) = (self.root.host.random_u64().max(1), self.view());
        if let Some(down) = self.health(&view, &[]).iter().find(|health| health.leader.is_none()) {
            return Err((GroupId::of(down.slots), CallError::Unavailable));
        }
        let mut groups = Vec::from_iter(view.groups.into_keys());
        // Only to save memory: a capture keeps its memtables.
        let _ = self.call_each::<()>(executor, &groups, Call::Flush).await;
        let paused: Vec<SlotRange> = self.call_each(executor, &groups, Call::Pause(attempt)).await?;
        if !SlotRange::cover_all(paused.iter().copied()) {
            return Err((SlotMap::new(paused).gaps().next().map_or(GroupId(0), GroupId::of), CallError::Unavailable));
        }
        let is_empty = !self.call_each::<bool>(executor, &groups, Call::Capture(attempt)).await?.contains(&false);
        // Last, so that it has the end of every session that a group has acted on.
        self.call_each::<bool>(executor, &[GroupId::ROOT], Call::Capture(attempt)).await?;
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
