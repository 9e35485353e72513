//! Pauses all groups, so that each can take its part of one snapshot (docs/internals/remote-calls.md).
//!
//! Guards: a pause counts only if every group was held from before the first snapshot until after its
//! own (law 27). Every step ends by itself. Pauses take at most half of the time.
//! Leaves to the engine: a snapshot refuses the keys that are prepared for outside coordinators.

use std::sync::Arc;
use std::time::Duration;

use corering_engine::prepared::PreparedInfo;
use corering_engine::runtime::Executor;
use corering_engine::{TransactionId, wire_enums};
use parking_lot::Mutex;

use crate::frames::Call;
use crate::gate::POLL_INTERVAL;
use crate::tasks::join_all;
use crate::{CallError, CallResult, GroupId, Groups, Leader};

/// The id in the record of an interactive transaction's part, unless an outside coordinator decides it.
pub const UNIDENTIFIED: TransactionId = TransactionId(0);

/// Whether it is worth waiting for.
fn is_decided_by_group(prepared: &PreparedInfo) -> bool {
    !prepared.coordinator.is_empty() && prepared.transaction.is_none_or(|id| id == UNIDENTIFIED)
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PauseStep {
    /// Finish the interactive commits that this leader coordinates, and start no more. A hold would
    /// abort them. Safety does not depend on this step.
    Announce,
    /// Admit no request, prepare or decision. The reply names the hold.
    Hold,
    /// Fails unless this hold has lasted.
    Resume(u64),
}

wire_enums! {
    PauseStep { 0 => Announce, 1 => Hold, 2 => Resume(hold) }
}

#[derive(Default)]
pub(crate) struct Announcement(Mutex<AnnouncementState>);

#[derive(Default)]
struct AnnouncementState {
    owner: u64,
    since_ns: u64,
    until_ns: u64,
    /// The root group accepts no other announcement before this time, so pauses take turns.
    next_ns: u64,
    commits: usize,
}

/// Delays pauses until it is dropped.
pub struct RunningCommit(Arc<Leader>);

impl Drop for RunningCommit {
    fn drop(&mut self) {
        self.0.gate.announcement.0.lock().commits -= 1;
    }
}

impl Leader {
    /// Waits for the end of an announced pause.
    pub async fn start_commit(self: &Arc<Self>, executor: &dyn Executor) -> RunningCommit {
        let try_start = || {
            let mut state = self.gate.announcement.0.lock();
            (self.now_ns() >= state.until_ns).then(|| state.commits += 1)
        };
        while try_start().is_none() {
            executor.sleep(POLL_INTERVAL).await;
        }
        RunningCommit(Arc::clone(self))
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
    ) -> CallResult<u64> {
        let state = &self.gate.announcement.0;
        match step {
            PauseStep::Announce => {
                let announce = || {
                    let (mut state, now_ns) = (state.lock(), self.now_ns());
                    let (is_free, until_ns) = (!self.group.is_root() || now_ns >= state.next_ns, now_ns + time_ns);
                    if is_free {
                        *state = AnnouncementState { owner, since_ns: now_ns, until_ns, next_ns: until_ns, ..*state };
                    }
                    is_free
                };
                self.poll(4 * time_ns, executor, announce).await?;
                let _ = self.poll(time_ns / 2, executor, || state.lock().commits == 0).await;
                Ok(0)
            }
            PauseStep::Hold => {
                self.try_hold(owner, time_ns);
                let hold = self.hold_of(owner).ok_or(CallError::Conflict)?;
                let is_settled = || !self.is_preparing() && !self.client.intents().blocking().any(is_decided_by_group);
                self.poll(time_ns, executor, is_settled).await?;
                Ok(hold)
            }
            PauseStep::Resume(hold) => {
                let (has_lasted, mut state, now_ns) = (self.hold_of(owner) == Some(hold), state.lock(), self.now_ns());
                self.release(owner);
                if state.owner == owner {
                    (state.until_ns, state.next_ns) = (0, now_ns + (now_ns - state.since_ns).min(time_ns));
                }
                has_lasted.then_some(hold).ok_or(CallError::Conflict)
            }
        }
    }
}

impl Groups {
    /// Runs `capture` while these groups serve only the transaction with the number `owner`.
    pub async fn pause<T>(
        &self,
        owner: u64,
        groups: &[GroupId],
        executor: &dyn Executor,
        capture: impl Future<Output = T>,
    ) -> CallResult<T> {
        let call = |group, step| self.call::<u64>(executor, group, Call::PauseFor { owner, step });
        let call_all = async |step: PauseStep| -> CallResult<Vec<u64>> {
            join_all(groups.iter().map(|group| call(*group, step.clone()))).await.into_iter().collect()
        };
        if groups.iter().any(|group| self.leader_of(*group).is_none()) {
            return Err(CallError::Unavailable);
        }
        call(GroupId::ROOT, PauseStep::Announce).await?;
        let mut holds = vec![0; groups.len()];
        let captured = async {
            call_all(PauseStep::Announce).await?;
            holds = call_all(PauseStep::Hold).await?;
            Ok(capture.await)
        };
        let captured: CallResult<T> = captured.await;
        let held = groups.iter().copied().zip(holds).chain([(GroupId::ROOT, 0)]);
        let resumed = join_all(held.map(|(group, hold)| call(group, PauseStep::Resume(hold)))).await;
        captured.and_then(|value| resumed.into_iter().take(groups.len()).find_map(Result::err).map_or(Ok(value), Err))
    }
}
