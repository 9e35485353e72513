//! The state machine of one run, without storage (docs/internals/services.md).
//!
//! Guards: a run ends with all actions and confirms done, or with every action that was ever
//! claimed and not released compensated, in reverse order. A confirm or compensation is retried or parked, and never
//! dropped.

use corering_base::canary::{Canary, planted};

use super::format::{Phase, Progress, StoredRun, StoredStep};
use super::types::{Failure, RunState};
use crate::services::limits::backoff_ms;

impl StoredRun {
    pub(super) fn current_step(&self) -> &StoredStep {
        &self.plan.steps[self.step as usize]
    }

    pub(super) fn state(&self) -> RunState {
        match (self.progress, self.phase) {
            (Progress::Parked, _) => RunState::Parked,
            (Progress::Ended, Phase::Action | Phase::Confirm) => RunState::Completed,
            (Progress::Ended, Phase::Compensate) => RunState::Compensated,
            (Progress::Claimed | Progress::Waiting, Phase::Action) => RunState::Running,
            (Progress::Claimed | Progress::Waiting, Phase::Confirm) => RunState::Confirming,
            (Progress::Claimed | Progress::Waiting, Phase::Compensate) => RunState::Compensating,
        }
    }

    /// Handles a run whose index entry is due. Returns whether its task was claimed.
    pub(super) fn claim(&mut self, token: u64, now_ms: u64) -> bool {
        if self.progress == Progress::Claimed {
            self.fail(Failure::Transient, b"the task timed out", self.due_ms);
        } else if self.is_overdue(now_ms) {
            self.start_compensating(b"the run timed out", now_ms);
        } else {
            (self.progress, self.token, self.attempts) = (Progress::Claimed, token, self.attempts.saturating_add(1));
            self.due_ms = now_ms + self.current_step().timeout_ms;
        }
        self.progress == Progress::Claimed
    }

    /// Undoes the claim.
    pub(super) fn release(&mut self, now_ms: u64) {
        (self.progress, self.due_ms, self.attempts) = (Progress::Waiting, now_ms, self.attempts.saturating_sub(1));
    }

    pub(super) fn succeed(&mut self, result: &[u8], now_ms: u64) {
        if self.phase == Phase::Action {
            self.results.push(result.to_vec());
        }
        let next = Some(self.step + 1).filter(|next| (*next as usize) < self.plan.steps.len());
        match self.phase {
            Phase::Action if self.is_overdue(now_ms) => self.start_compensating(b"the run timed out", now_ms),
            Phase::Action if next.is_none() && self.plan.is_tcc => self.move_to(Phase::Confirm, Some(0), now_ms),
            Phase::Action | Phase::Confirm => self.move_to(self.phase, next, now_ms),
            Phase::Compensate => self.move_to(self.phase, self.step.checked_sub(1), now_ms),
        }
    }

    pub(super) fn fail(&mut self, failure: Failure, reason: &[u8], now_ms: u64) {
        let (max_attempts, deadline_ms) = match self.phase {
            Phase::Action => (self.current_step().max_attempts, self.deadline_ms),
            Phase::Confirm | Phase::Compensate => (self.plan.park_after, u64::MAX),
        };
        reason.clone_into(&mut self.last_error);
        if failure == Failure::Transient && self.attempts < max_attempts && now_ms < deadline_ms {
            let pause_ms = backoff_ms(self.plan.backoff_ms, self.plan.backoff_max_ms, self.attempts);
            (self.progress, self.due_ms) = (Progress::Waiting, deadline_ms.min(now_ms + pause_ms));
            return;
        }
        match self.phase {
            Phase::Action => self.start_compensating(reason, now_ms),
            Phase::Compensate if planted(Canary::DropFailedCompensation) => self.succeed(&[], now_ms),
            Phase::Confirm | Phase::Compensate => (self.progress, self.due_ms) = (Progress::Parked, 0),
        }
    }

    /// Makes a running run compensate. A claimed action ends first, so that its compensation does
    /// not run beside it.
    pub(super) fn abort(&mut self, reason: &[u8], now_ms: u64) {
        if self.progress == Progress::Claimed {
            (self.deadline_ms, self.cause) = (0, reason.to_vec());
        } else {
            self.start_compensating(reason, now_ms);
        }
    }

    /// Gives the task of a parked run new attempts.
    pub(super) fn resume(&mut self, now_ms: u64) {
        self.move_to(self.phase, Some(self.step), now_ms);
    }

    fn is_overdue(&self, now_ms: u64) -> bool {
        self.phase == Phase::Action && self.deadline_ms <= now_ms
    }

    fn start_compensating(&mut self, cause: &[u8], now_ms: u64) {
        if self.cause.is_empty() {
            self.cause = cause.to_vec();
        }
        // An action that failed or timed out may still have taken effect.
        let may_have_run = self.attempts > 0 && !planted(Canary::SkipFailedStep);
        self.move_to(Phase::Compensate, self.step.checked_sub(u32::from(!may_have_run)), now_ms);
    }

    /// Makes `step` the current task, or ends the run if there is none.
    fn move_to(&mut self, phase: Phase, step: Option<u32>, now_ms: u64) {
        self.progress = if step.is_some() { Progress::Waiting } else { Progress::Ended };
        (self.phase, self.step, self.attempts, self.due_ms) = (phase, step.unwrap_or(self.step), 0, now_ms);
        self.last_error.clear();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;
    use crate::services::codec::Record;
    use crate::services::saga::{Plan, Step};

    const STEPS: u32 = 3;
    const DEADLINE_MS: u64 = 1000;

    /// What the workers have seen. Each field is a set of steps.
    #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
    struct Seen {
        tried: u8,
        done: [u8; 3],
        is_aborted: bool,
    }

    /// Returns the state after each possible event.
    fn successors(run: &StoredRun, seen: Seen, now_ms: u64) -> Vec<(StoredRun, Seen)> {
        let after = |seen, event: &dyn Fn(&mut StoredRun)| {
            let mut run = run.clone();
            event(&mut run);
            (StoredRun { due_ms: now_ms, ..run }, seen)
        };
        let mut succeeded = seen;
        succeeded.done[run.phase as usize] |= 1 << run.step;
        let mut all = match run.progress {
            Progress::Ended => vec![],
            Progress::Parked => vec![after(seen, &|run| run.resume(now_ms))],
            Progress::Waiting => vec![
                after(seen, &|run| _ = run.claim(1, now_ms)),
                after(seen, &|run| _ = run.claim(1, now_ms).then(|| run.release(now_ms))),
            ],
            Progress::Claimed => vec![
                after(succeeded, &|run| run.succeed(b"", now_ms)),
                after(seen, &|run| run.fail(Failure::Transient, b"e", now_ms)),
                after(seen, &|run| run.fail(Failure::Permanent, b"e", now_ms)),
                after(seen, &|run| assert!(!run.claim(1, now_ms))),
            ],
        };
        if run.state() == RunState::Running && run.progress == Progress::Waiting {
            let abort_unseen = |run: &mut StoredRun| {
                if run.claim(1, now_ms) {
                    run.abort(b"e", now_ms);
                    run.release(now_ms);
                }
            };
            all.push(after(Seen { is_aborted: true, ..seen }, &abort_unseen));
        }
        if run.state() == RunState::Running {
            all.push(after(Seen { is_aborted: true, ..seen }, &|run| run.abort(b"e", now_ms)));
        }
        all
    }

    #[test]
    fn every_sequence_of_events_ends_fully_done_or_fully_compensated() {
        const ALL: u8 = (1 << STEPS) - 1;
        for is_tcc in [false, true] {
            let steps = (0..STEPS).map(|step| Step { max_attempts: 2, ..Step::named(step.to_string()) }).collect();
            let timeout = Some(Duration::from_millis(DEADLINE_MS));
            let plan = Plan { is_tcc, steps, park_after: 2, timeout, ..Plan::default() };
            let mut open = vec![(plan.new_run(Vec::new()).unwrap(), Seen::default())];
            let (mut visited, mut ends) = (BTreeSet::new(), BTreeSet::new());
            while let Some((run, mut seen)) = open.pop() {
                let ([acted, confirmed, compensated], earlier) = (seen.done, (1 << run.step) - 1);
                match (run.progress, run.phase) {
                    (Progress::Claimed, Phase::Action) => {
                        assert_eq!((acted, confirmed, compensated), (earlier, 0, 0));
                        seen.tried |= 1 << run.step;
                    }
                    (Progress::Claimed, Phase::Confirm) => assert_eq!(seen.done, [ALL, earlier, 0]),
                    (Progress::Claimed, Phase::Compensate) => {
                        assert_eq!((confirmed, seen.tried & !compensated), (0, earlier << 1 | 1));
                    }
                    (Progress::Ended, Phase::Compensate) => assert_eq!((confirmed, compensated), (0, seen.tried)),
                    (Progress::Ended, _) => {
                        assert_eq!((seen.done, seen.is_aborted), ([ALL, if is_tcc { ALL } else { 0 }, 0], false));
                    }
                    (Progress::Parked, phase) => assert_ne!(phase, Phase::Action),
                    (Progress::Waiting, _) => {}
                }
                ends.insert(run.state().as_str());
                if visited.insert((run.encode(), seen)) {
                    open.extend(
                        [run.due_ms, DEADLINE_MS].into_iter().flat_map(|now_ms| successors(&run, seen, now_ms)),
                    );
                }
            }
            assert_eq!(ends.len(), if is_tcc { 6 } else { 5 }, "{ends:?}");
        }
    }
}
