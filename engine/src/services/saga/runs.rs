//! Stores and indexes the runs of one saga.
//!
//! Guards: a run that has not ended has one entry in each index, and does not expire. At most one
//! token is valid for it.
//! Does not: decide a run's next state (`machine.rs`).

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};

use super::SagaStore;
use super::format::{Phase, Progress, RUNS, SagaHeader, StoredRun};
use super::types::{Run, RunFilter, SagaStats, Started, Task};
use crate::services::Refusal;
use crate::services::limits::{COUNT_MAX, REPLY_BYTES};
use crate::services::rebuild::Rebuild;
use crate::services::store::BY_ID;

pub(super) const CLAIMED: u8 = Progress::Claimed as u8;
pub(super) const WAITING: u8 = Progress::Waiting as u8;
const PARKED: u8 = Progress::Parked as u8;

impl StoredRun {
    pub(super) fn data_size(&self) -> usize {
        self.input.len() + self.results.iter().map(Vec::len).sum::<usize>()
    }

    fn unique_name(&self) -> String {
        format!("{}-{}", self.started_ms, self.number)
    }

    pub(super) fn describe(self, id: &[u8]) -> Run {
        let (state, step) = (self.state(), self.current_step().name.clone());
        let StoredRun { phase, attempts, started_ms, cause, last_error, plan, input, results, .. } = self;
        let results = plan.steps.into_iter().map(|step| step.name).zip(results).collect();
        Run { id: id.to_vec(), state, step, phase, attempt: attempts, input, results, cause, last_error, started_ms }
    }

    pub(super) fn check_token(&self, token: u64, now_ms: u64) -> Result<()> {
        let is_current = self.token == token || planted(Canary::AcceptStaleTask);
        let why = match self.progress {
            Progress::Claimed if is_current && now_ms < self.due_ms => return Ok(()),
            Progress::Claimed if is_current => "its task has timed out",
            Progress::Claimed => "it is not from the run's last claim",
            Progress::Waiting | Progress::Parked | Progress::Ended => "the run has no claimed task",
        };
        Err(Refusal::Stale.error(format_args!("the token {token} is not valid: {why}")))
    }
}

impl SagaStore<'_, '_> {
    pub(super) fn start(&mut self, id: Option<&[u8]>, mut run: StoredRun) -> Result<Started> {
        (run.started_ms, run.due_ms) = (self.wall_ms, self.now_ms);
        run.deadline_ms = run.deadline_ms.saturating_add(self.now_ms);
        let id = id.map_or_else(|| run.unique_name().into_bytes(), <[u8]>::to_vec);
        let is_duplicate = self.run(&id)?.is_some();
        if !is_duplicate {
            self.header.started += 1;
            self.index.put(BY_ID, &id, &[])?;
            self.save(&id, &run)?;
        }
        Ok(Started { id, is_duplicate })
    }

    pub(super) fn run(&self, id: &[u8]) -> Result<Option<StoredRun>> {
        match self.get::<StoredRun>(RUNS, id)? {
            Some(run) if (run.step as usize) < run.plan.steps.len() => Ok(Some(run)),
            None if self.index.tree(BY_ID).get(id)?.is_none() => Ok(None),
            Some(_) | None => Err(self.namespace.damaged(&format!("the run \"{}\" is lost", id.escape_ascii()))),
        }
    }

    /// Applies `f` to a run and the current time, and stores the run if it has changed.
    pub(super) fn change(&mut self, id: &[u8], f: impl FnOnce(&mut StoredRun, u64) -> Result<()>) -> Result<()> {
        let missing = || Refusal::NotFound.error(format_args!("the run \"{}\" does not exist", id.escape_ascii()));
        let mut run = self.run(id)?.ok_or_else(missing)?;
        let (progress, due_ms) = (run.progress, run.due_ms);
        f(&mut run, self.now_ms)?;
        if progress == Progress::Ended {
            return Ok(());
        }
        self.unschedule(progress as u8, due_ms, id)?;
        self.save(id, &run)
    }

    /// Stores a run that has no entry in the time index.
    fn save(&mut self, id: &[u8], run: &StoredRun) -> Result<()> {
        if run.progress != Progress::Ended {
            self.put(RUNS, id, run);
            return self.schedule(run.progress as u8, run.due_ms, id, &[]);
        }
        match run.phase {
            Phase::Action | Phase::Confirm => self.header.completed += 1,
            Phase::Compensate => self.header.compensated += 1,
        }
        self.put_for(run.plan.retention_ms, RUNS, id, run);
        self.index.remove(BY_ID, id).map(drop)
    }

    pub(super) fn claim(&mut self, count: usize, token: u64) -> Result<Vec<Task>> {
        let (mut tasks, mut bytes) = (Vec::new(), 0);
        // The bound limits the timeouts that one call handles.
        for _ in 0..count + COUNT_MAX {
            if tasks.len() == count || bytes >= REPLY_BYTES {
                break;
            }
            let due = [(CLAIMED, self.first_due(CLAIMED)?), (WAITING, self.first_due(WAITING)?)];
            let due = due.into_iter().filter_map(|(class, due)| due.map(|due| (due.at_ms, class, due.id.to_vec())));
            let Some((at_ms, class, id)) = due.min() else { break };
            self.unschedule(class, at_ms, &id)?;
            let mut run = match self.run(&id) {
                Ok(Some(run)) => run,
                Ok(None) | Err(Error::Corrupt { .. }) => {
                    // Fails if another voter may have it.
                    self.intact_bytes(RUNS, &id)?;
                    self.schedule(PARKED, 0, &id, &[])?;
                    continue;
                }
                Err(error) => return Err(error),
            };
            self.header.failed_attempts += u64::from(class == CLAIMED);
            bytes += run.data_size();
            let is_claimed = run.claim(token, self.now_ms);
            self.save(&id, &run)?;
            if is_claimed {
                let barrier_id =
                    [&self.namespace.name, format!(":{}:{}", run.unique_name(), run.step).as_bytes()].concat();
                tasks.push(Task {
                    token,
                    timeout_ms: run.current_step().timeout_ms,
                    barrier_id,
                    run: run.describe(&id),
                });
            }
        }
        Ok(tasks)
    }

    pub(super) fn runs(&self, filter: RunFilter, after: &[u8], count: usize) -> Result<Vec<Run>> {
        let by_id = self.index.tree(BY_ID);
        let first = match filter {
            RunFilter::Unfinished => by_id.rank(after).map(|(rank, exists)| rank + u64::from(exists))?,
            RunFilter::Parked => self.rank_after(PARKED, 0, after)?,
        };
        let (mut runs, mut bytes) = (Vec::new(), 0);
        for rank in (first..).take(count) {
            let id = match filter {
                RunFilter::Unfinished => by_id.at(rank)?.map(|(id, _)| id),
                RunFilter::Parked => self.entry_at(PARKED, rank)?.map(|entry| entry.id),
            };
            let Some(id) = id.filter(|_| bytes < REPLY_BYTES) else { break };
            if let Some(run) = self.run(id)? {
                bytes += run.data_size();
                runs.push(run.describe(id));
            }
        }
        Ok(runs)
    }

    pub(super) fn stats(&self) -> Result<Option<SagaStats>> {
        if !self.exists() {
            return Ok(None);
        }
        let SagaHeader { started, completed, compensated, failed_attempts } = self.header;
        let (claimed, timed_out) = (self.count(CLAIMED)?, self.count_due(CLAIMED)?);
        Ok(Some(SagaStats {
            active: claimed + self.count(WAITING)?,
            ready: timed_out + self.count_due(WAITING)?,
            claimed: claimed - timed_out,
            parked: self.count(PARKED)?,
            lag_ms: self.overdue_ms(CLAIMED)?.max(self.overdue_ms(WAITING)?),
            started,
            completed,
            compensated,
            failed_attempts,
        }))
    }
}

/// A run's record has its whole state.
impl Rebuild for SagaHeader {
    const ITEMS: &str = "unfinished runs";
    const DERIVED: &[u8] = &[];
    const INDEXED: &[u8] = &[RUNS];
    type Remembered = ();

    fn count(store: &SagaStore<'_, '_>) -> Result<u64> {
        Ok(store.index.tree(BY_ID).len())
    }

    fn remember(_: &SagaStore<'_, '_>, _: &[u8]) -> Result<()> {
        Ok(())
    }

    fn reset(&mut self) {}

    fn restore(store: &mut SagaStore<'_, '_>, _: u8, id: &[u8], (): &()) -> Result<()> {
        let Some(run) = store.run(id)?.filter(|run| run.progress != Progress::Ended) else { return Ok(()) };
        store.index.put(BY_ID, id, &[])?;
        store.schedule(run.progress as u8, run.due_ms, id, &[])
    }
}
