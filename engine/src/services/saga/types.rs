//! The arguments and results of a saga's calls.

use std::time::Duration;

use corering_base::error::{Error, Result};

use super::format::{Phase, Progress, StoredPlan, StoredRun, StoredStep};
use super::{DATA_MAX, STEPS_MAX};
use crate::services::Deferrable;
use crate::services::limits::{check_name, millis, positive_millis};

/// One step of a [`Plan`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Step {
    /// Workers find the step's code by this name. It must be unique in the plan.
    pub name: Vec<u8>,
    /// The time for one attempt, in any phase. Default: 30 s.
    pub timeout: Duration,
    /// Attempts of the action before the run compensates. Default: 5.
    pub max_attempts: u32,
}

impl Step {
    /// Returns a step with the default settings.
    pub fn named(name: impl Into<Vec<u8>>) -> Step {
        Step { name: name.into(), timeout: Duration::from_secs(30), max_attempts: 5 }
    }
}

/// The steps and settings of a run. Each run keeps the plan with which it started.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// Try, confirm, cancel: once all actions have succeeded, each step is confirmed.
    pub is_tcc: bool,
    /// 1 to [`STEPS_MAX`] steps, which run in order.
    pub steps: Vec<Step>,
    /// The pause after a task's first failure. It doubles with each attempt. Default: 1 s.
    pub backoff: Duration,
    /// The longest such pause. Default: 5 minutes.
    pub backoff_max: Duration,
    /// Attempts of a confirm or compensation before the run is parked. Default: 10.
    pub park_after: u32,
    /// The run compensates unless all actions succeed within this time. Default: no limit.
    pub timeout: Option<Duration>,
    /// How long an ended run, and so its id, is remembered. Default: 7 days.
    pub retention: Duration,
}

impl Default for Plan {
    fn default() -> Plan {
        Plan {
            is_tcc: false,
            steps: Vec::new(),
            backoff: Duration::from_secs(1),
            backoff_max: Duration::from_secs(300),
            park_after: 10,
            timeout: None,
            retention: Duration::from_secs(7 * 86_400),
        }
    }
}

fn check_attempts(attempts: u32) -> Result<u32> {
    if attempts == 0 { Err(Error::invalid("the number of attempts must be at least 1")) } else { Ok(attempts) }
}

pub(super) fn check_data_size(bytes: usize) -> Result<()> {
    if bytes <= DATA_MAX {
        return Ok(());
    }
    Err(Error::invalid(format!("the input and results of a run have {bytes} bytes; at most {DATA_MAX} are allowed")))
}

impl Plan {
    /// Checks the plan, and returns a run that starts at time zero.
    pub(super) fn new_run(&self, input: Vec<u8>) -> Result<StoredRun> {
        check_data_size(input.len())?;
        if !(1..=STEPS_MAX).contains(&self.steps.len()) {
            return Err(Error::invalid(format!("a run must have 1 to {STEPS_MAX} steps, not {}", self.steps.len())));
        }
        let mut steps: Vec<StoredStep> = Vec::new();
        for Step { name, timeout, max_attempts } in &self.steps {
            check_name("the name of a step", name)?;
            if steps.iter().any(|earlier| earlier.name == *name) {
                return Err(Error::invalid(format!("two steps are named \"{}\"", name.escape_ascii())));
            }
            let timeout_ms = positive_millis("the timeout of a step", *timeout)?;
            steps.push(StoredStep { name: name.clone(), timeout_ms, max_attempts: check_attempts(*max_attempts)? });
        }
        let plan = StoredPlan {
            is_tcc: self.is_tcc,
            steps,
            backoff_ms: millis("the backoff", self.backoff)?,
            backoff_max_ms: millis("the maximum backoff", self.backoff_max)?,
            park_after: check_attempts(self.park_after)?,
            retention_ms: positive_millis("the retention", self.retention)?,
        };
        Ok(StoredRun {
            progress: Progress::Waiting,
            phase: Phase::Action,
            step: 0,
            attempts: 0,
            due_ms: 0,
            token: 0,
            deadline_ms: self.timeout.map_or(Ok(u64::MAX), |time| positive_millis("the timeout of a run", time))?,
            number: 0,
            started_ms: 0,
            cause: Vec::new(),
            last_error: Vec::new(),
            plan,
            input,
            results: Vec::new(),
        })
    }
}

/// The result of a start. A transaction or batch reports 1 for a new run, and 0 otherwise.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Started {
    pub id: Vec<u8>,
    /// Nothing was started, because a run with this id exists.
    pub is_duplicate: bool,
}

impl Deferrable for Started {
    fn to_number(&self) -> i64 {
        i64::from(!self.is_duplicate)
    }
}

impl Phase {
    /// Returns `action`, `confirm` or `compensate`.
    pub fn as_str(self) -> &'static str {
        match self {
            Phase::Action => "action",
            Phase::Confirm => "confirm",
            Phase::Compensate => "compensate",
        }
    }
}

/// The state of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RunState {
    /// Its actions are under way.
    Running,
    Confirming,
    Compensating,
    /// A confirm or compensation keeps failing, and the run waits for an operator.
    Parked,
    Completed,
    Compensated,
}

impl RunState {
    /// Returns the variant's name in lower case.
    pub fn as_str(self) -> &'static str {
        match self {
            RunState::Running => "running",
            RunState::Confirming => "confirming",
            RunState::Compensating => "compensating",
            RunState::Parked => "parked",
            RunState::Completed => "completed",
            RunState::Compensated => "compensated",
        }
    }
}

/// A run and its current task.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Run {
    pub id: Vec<u8>,
    pub state: RunState,
    /// The name of the current step. An ended run has that of its last task.
    pub step: Vec<u8>,
    pub phase: Phase,
    /// The number of claims of the current task.
    pub attempt: u32,
    pub input: Vec<u8>,
    /// The step name and result of each action that has succeeded, in order.
    pub results: Vec<(Vec<u8>, Vec<u8>)>,
    /// Why the run compensates, or empty.
    pub cause: Vec<u8>,
    /// Why the last attempt of the current task failed, or empty.
    pub last_error: Vec<u8>,
    /// When it started, in Unix milliseconds.
    pub started_ms: u64,
}

/// A claimed task: the worker runs the phase `run.phase` of the step `run.step`.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Task {
    pub run: Run,
    /// Completes, fails or extends this claim.
    pub token: u64,
    /// The time until the claim ends.
    pub timeout_ms: u64,
    /// The id for the participant's [barrier](crate::services::barrier). It is the same for all
    /// phases and attempts of this step of this run, and starts with the saga's name and a colon.
    pub barrier_id: Vec<u8>,
}

/// Whether a failed task is worth another attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    /// It is retried after the backoff, if it has attempts left.
    Transient,
    /// After an action the run compensates; after a confirm or compensation it is parked.
    Permanent,
}

/// An operator's decision about the task of a parked run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resume {
    /// Give it new attempts.
    Retry,
    /// Count it as done, because it was done by hand.
    Skip,
}

/// Selects the runs to list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RunFilter {
    /// All runs that have not ended, including the parked ones.
    Unfinished,
    Parked,
}

/// The state of a saga.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct SagaStats {
    /// Runs that have neither ended nor been parked.
    pub active: u64,
    /// Active runs that wait for a worker.
    pub ready: u64,
    /// Active runs whose task a worker has claimed.
    pub claimed: u64,
    pub parked: u64,
    /// The longest time for which a run has waited for a worker.
    pub lag_ms: u64,
    /// This and the following counts are totals since the saga was created.
    pub started: u64,
    pub completed: u64,
    pub compensated: u64,
    pub failed_attempts: u64,
}
