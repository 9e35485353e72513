//! Pauses all groups, so that each can take its part of one snapshot (docs/internals/remote-calls.md).
//!
//! Guards: a pause counts only if every group was held from before the first snapshot until after its
//! own (law 27). Every step ends by itself. Pauses delay others for at most a tenth of the time.
//! Leaves to the engine: a snapshot refuses the keys that are prepared for outside coordinators.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use corering_engine::pending::{Completer, pending};
use corering_engine::prepared::PreparedInfo;
use corering_engine::runtime::Executor;
use corering_engine::wire::Wire;
use corering_engine::{TransactionId, wire_enums};
use parking_lot::Mutex;

use crate::canary::{Canary, planted};
use crate::frames::Call;
use crate::gate::POLL_INTERVAL;
use crate::tasks::{join_all, timeout};
use crate::{CallError, CallResult, GroupId, Groups, Leader};

/// The id in the record of an interactive transaction's part, unless an outside coordinator decides it.
pub const UNIDENTIFIED: TransactionId = TransactionId(0);

/// A pause is followed by a gap of this many times the longest delay that it has caused.
const GAP_FACTOR: u64 = 9;

/// Whether it is worth waiting for.
fn is_decided_by_group(prepared: &PreparedInfo) -> bool {
    !prepared.coordinator.is_empty() && prepared.transaction.is_none_or(|id| id == UNIDENTIFIED)
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PauseStep {
    /// Finish the interactive commits that this leader coordinates, and start no more. A hold would
    /// abort them. Safety does not depend on this step. The reply says whether others have held the
    /// group since the last pause.
    Announce,
    /// Admit no request, prepare or decision. The reply names the hold.
    Hold { awaits_holder: bool },
    /// The reply says whether this hold has lasted, and for how long the pause has delayed anybody.
    Resume(u64),
}

wire_enums! {
    PauseStep { 0 => Announce, 1 => Hold { awaits_holder }, 2 => Resume(hold) }
}

#[derive(Default)]
pub(crate) struct Announcement(Mutex<AnnouncementState>);

#[derive(Default)]
struct AnnouncementState {
    owner: u64,
    since_ns: u64,
    until_ns: u64,
    /// At the root group: the end of the gap.
    next_ns: u64,
    commits: usize,
    waiters: Vec<Completer<()>>,
}

/// Delays pauses until it is dropped.
pub struct RunningCommit(Arc<Leader>);

impl Drop for RunningCommit {
    fn drop(&mut self) {
        self.0.gate.announcement.0.lock().commits -= 1;
    }
}

impl Leader {
    /// Waits for the end of an announced pause, unless that must wait for the reservation of `owner`.
    pub(crate) async fn start_commit(self: &Arc<Self>, owner: u64, executor: &dyn Executor) -> RunningCommit {
        let try_start = || {
            let mut state = self.gate.announcement.0.lock();
            (self.now_ns() >= state.until_ns || self.is_held_by(owner)).then(|| state.commits += 1)
        };
        while !self.record_admission(try_start().is_some()) {
            self.await_resume(executor).await;
        }
        RunningCommit(Arc::clone(self))
    }

    /// Waits until the group may be open again. A pause is often shorter than the interval of a poll.
    pub(crate) async fn await_release(&self, executor: &dyn Executor) {
        let owner = self.gate.announcement.0.lock().owner;
        if self.is_held_by(owner) { self.await_resume(executor).await } else { executor.sleep(POLL_INTERVAL).await }
    }

    async fn await_resume(&self, executor: &dyn Executor) {
        let (completer, resumed) = pending(None);
        let left_ns = {
            let mut state = self.gate.announcement.0.lock();
            state.waiters.push(completer);
            state.until_ns.saturating_sub(self.now_ns())
        };
        timeout(executor, Duration::from_nanos(left_ns).max(POLL_INTERVAL), resumed).await;
    }

    /// At the root group: waits for the end of the gap after this node's last pause.
    pub(crate) async fn await_next_pause(&self, executor: &dyn Executor) {
        let left_ns = self.gate.announcement.0.lock().next_ns.saturating_sub(self.now_ns());
        if left_ns > 0 && !planted(Canary::PauseWithoutGap) {
            executor.sleep(Duration::from_nanos(left_ns)).await;
        }
    }

    /// Waits for the transactions that are prepared now for another group, while they are younger
    /// than `age_max`. Their clients may have been answered already.
    pub async fn await_recent_resolves(&self, age_max: Duration, executor: &dyn Executor) {
        let (intents, clock) = (self.client.intents(), self.client.clock());
        let is_recent = |at_ms: u64| Duration::from_millis(clock.wall_ms().saturating_sub(at_ms)) < age_max;
        let are_done = || !intents.blocking().any(|it| is_decided_by_group(it) && is_recent(it.prepared_ms));
        // Those that remain cause conflicts.
        let _ = self.poll(age_max.as_nanos() as u64, executor, are_done).await;
    }

    pub(crate) async fn step_pause(
        &self,
        owner: u64,
        step: PauseStep,
        time_ns: u64,
        executor: &dyn Executor,
    ) -> CallResult {
        let state = &self.gate.announcement.0;
        match step {
            PauseStep::Announce => {
                let last_owner = {
                    let mut state = state.lock();
                    state.since_ns = self.now_ns();
                    state.until_ns = state.since_ns + time_ns;
                    self.gate.has_refused.store(false, SeqCst);
                    self.gate.first_delay_ns.store(0, SeqCst);
                    std::mem::replace(&mut state.owner, owner)
                };
                let _ = self.poll(time_ns / 2, executor, || state.lock().commits == 0).await;
                Ok((self.last_holder() != last_owner).to_wire())
            }
            PauseStep::Hold { awaits_holder } => {
                self.poll(if awaits_holder { time_ns } else { 0 }, executor, || self.try_hold(owner, time_ns)).await?;
                let hold = self.hold_of(owner).ok_or(CallError::Conflict)?;
                let is_settled = || !self.is_preparing() && !self.client.intents().blocking().any(is_decided_by_group);
                self.poll(time_ns, executor, is_settled).await?;
                Ok(hold.to_wire())
            }
            PauseStep::Resume(hold) => {
                let (has_lasted, mut cost_ns) = (self.hold_of(owner) == Some(hold), 0);
                self.release(owner);
                let mut state = state.lock();
                if state.owner == owner {
                    // An aborted commit also loses its earlier work.
                    let has_refused = self.gate.has_refused.load(SeqCst);
                    let since_ns = if has_refused { state.since_ns } else { self.gate.first_delay_ns.load(SeqCst) };
                    if since_ns > 0 {
                        cost_ns = (self.now_ns() - since_ns).min(time_ns);
                    }
                    state.until_ns = 0;
                    state.waiters.drain(..).for_each(|waiter| waiter.complete(Ok(())));
                }
                Ok((has_lasted, cost_ns).to_wire())
            }
        }
    }
}

impl Groups {
    /// Runs `capture` while these groups are held for `owner`. They must be in ascending order.
    pub(crate) async fn pause<T>(
        &self,
        owner: u64,
        groups: &[GroupId],
        executor: &dyn Executor,
        capture: impl Future<Output = T>,
    ) -> CallResult<T> {
        if groups.iter().any(|group| self.leader_of(*group).is_none()) {
            return Err(CallError::Unavailable);
        }
        // The root group has no keys, but it coordinates commits.
        let (all, step) = (groups.iter().copied().chain([GroupId::ROOT]), |step| Call::PauseFor { owner, step });
        let mut holds = Vec::new();
        let captured = async {
            let announced = all.clone().map(|group| self.call::<bool>(executor, group, step(PauseStep::Announce)));
            let are_contended = join_all(announced).await.into_iter().collect::<CallResult<Vec<_>>>()?;
            // Waiting for reservations is free of deadlocks only in their own order, one group at a time.
            let awaits_holder = are_contended[..groups.len()].contains(&true) && !planted(Canary::YieldToReservations);
            let hold = |group: &GroupId| self.call::<u64>(executor, *group, step(PauseStep::Hold { awaits_holder }));
            for some in groups.chunks(if awaits_holder { 1 } else { usize::MAX }) {
                holds.extend(join_all(some.iter().map(hold)).await.into_iter().collect::<CallResult<Vec<_>>>()?);
            }
            Ok(capture.await)
        };
        let captured: CallResult<T> = captured.await;
        holds.resize(groups.len() + 1, 0);
        let resume = |(group, hold)| self.call::<(bool, u64)>(executor, group, step(PauseStep::Resume(hold)));
        let resumed = join_all(all.zip(holds).map(resume)).await;
        if let Some(root) = self.root.leader() {
            let cost_ns = resumed.iter().flatten().map(|(_, cost_ns)| *cost_ns).max().unwrap_or(0);
            root.gate.announcement.0.lock().next_ns = root.now_ns() + GAP_FACTOR * cost_ns;
        }
        let mut held = resumed.into_iter().take(groups.len());
        held.try_fold(captured?, |value, resumed| resumed?.0.then_some(value).ok_or(CallError::Conflict))
    }
}
