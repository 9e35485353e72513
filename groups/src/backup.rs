//! A backup of all groups at one moment. Each leader first pauses its admission of requests. Once
//! all have, each captures its state and goes on. Whatever a captured write depends on was thus
//! finished before any capture.
//!
//! Guards: an attempt counts only if its leaders have each slot once, and each has captured within
//! its pause, without a prepared transaction and while it led (law 27).
//! Crash leaves: the backups of some groups, without that of the root group. A restore refuses them.

use std::path::Path;

use corering_engine::backup::GroupCapture;
use corering_engine::runtime::Executor;
use corering_engine::slots::SlotRange;
use corering_engine::{BackupReport, Pending};
use parking_lot::Mutex;

use crate::calls::CallResult;
use crate::canary::{Canary, planted};
use crate::frames::Call;
use crate::tasks::join_all;
use crate::{CallError, GroupId, Groups, Leader};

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
    Written(CallResult<u64>),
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

    pub(crate) async fn pause(&self, attempt: u64, failover_ns: u64, executor: &dyn Executor) -> CallResult<SlotRange> {
        match &mut *self.barrier.state.lock() {
            // A duplicate must not renew a pause that has timed out.
            (current, _) if *current == attempt => return Err(CallError::Unavailable),
            (_, BackupState::Writing(report)) if !report.is_ready() => {
                return Err(CallError::Failed("another backup is being written".to_owned()));
            }
            state => *state = (attempt, BackupState::Paused),
        }
        self.hold(attempt, failover_ns / 2, executor).await?;
        self.client.slots().ok_or(CallError::Unavailable)
    }

    pub(crate) async fn capture(&self, attempt: u64) -> CallResult<()> {
        let capture = Box::new(self.engine.capture_group().await?);
        self.client.let_in().await?;
        match &mut *self.barrier.state.lock() {
            (current, BackupState::Captured { .. }) if *current == attempt => Ok(()),
            (current, state @ BackupState::Paused)
                if *current == attempt && (self.is_held_by(attempt) || planted(Canary::CountLapsedPause)) =>
            {
                *state = BackupState::Captured { capture, at_ns: self.now_ns() };
                self.release(attempt);
                Ok(())
            }
            _ => Err(CallError::Unavailable),
        }
    }

    /// Starts to write the capture. Returns its bytes once it is complete.
    pub(crate) fn write_backup(&self, attempt: u64, dir: &str) -> CallResult<Option<u64>> {
        let lost = || CallError::Failed(format!("group {} has changed its leader during the backup", self.group));
        let (current, state) = &mut *self.barrier.state.lock();
        if *current != attempt {
            return Err(lost());
        }
        *state = match std::mem::take(state) {
            BackupState::Idle | BackupState::Paused => return Err(lost()),
            BackupState::Captured { capture, .. } => {
                BackupState::Writing(self.engine.back_up_group(*capture, Path::new(dir).join(self.group.dir_name())))
            }
            BackupState::Writing(report) if report.is_ready() => {
                BackupState::Written(report.wait().map(|report| report.bytes).map_err(CallError::from))
            }
            state @ (BackupState::Writing(_) | BackupState::Written(_)) => state,
        };
        if let BackupState::Written(result) = state { result.clone().map(Some) } else { Ok(None) }
    }
}

impl Groups {
    /// At the root group's leader: has each leader write its group into a directory below `dir` on
    /// its own machine. Returns the number of data groups, and the bytes of all.
    pub async fn back_up(&self, dir: &str, executor: &dyn Executor) -> CallResult<(usize, u64)> {
        let root = self.root.leader().ok_or(CallError::Unavailable)?;
        let mut captured = Err(CallError::Unavailable);
        for _ in 0..ATTEMPTS_MAX {
            captured = self.capture_all(executor).await;
            if !matches!(captured, Err(CallError::Unavailable | CallError::Conflict)) {
                break;
            }
            // Failed attempts hold clients back for about a tenth of the time.
            executor.sleep(4 * self.config.raft.failover).await;
        }
        let (attempt, groups) = captured?;
        // Last, so that it has the end of every session that a group has acted on.
        let root_capture = root.engine.capture_group().await?;
        root.client.let_in().await?;
        let write = async |group: &GroupId| loop {
            match self
                .call_with_retry::<Option<u64>>(executor, *group, Call::WriteBackup { attempt, dir: dir.to_owned() })
                .await
                .transpose()
            {
                Some(written) => return written,
                None => executor.sleep(self.tick()).await,
            }
        };
        let bytes = join_all(groups.iter().map(&write)).await.into_iter().sum::<CallResult<u64>>()?;
        let report = root.engine.back_up_group(root_capture, Path::new(dir).join(GroupId::ROOT.dir_name())).await?;
        Ok((groups.len(), bytes + report.bytes))
    }

    async fn capture_all(&self, executor: &dyn Executor) -> CallResult<(u64, Vec<GroupId>)> {
        let attempt = self.root.host.random_u64().max(1);
        let groups: Vec<GroupId> = self.view.lock().groups.keys().copied().collect();
        // Only to save memory: a capture keeps its memtables.
        join_all(groups.iter().map(|group| self.call::<()>(executor, *group, Call::Flush))).await;
        let paused = join_all(groups.iter().map(|group| self.call(executor, *group, Call::Pause(attempt)))).await;
        if !SlotRange::cover_all(paused.into_iter().collect::<CallResult<Vec<_>>>()?) {
            return Err(CallError::Unavailable);
        }
        let captured = join_all(groups.iter().map(|group| self.call(executor, *group, Call::Capture(attempt)))).await;
        captured.into_iter().collect::<CallResult<()>>().map(|()| (attempt, groups))
    }
}
