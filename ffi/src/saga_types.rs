//! The C types of sagas.

#![allow(non_camel_case_types)]

use crate::engine::services::saga::{Phase, Run, RunState, SagaStats, Task};
use crate::op::corering_bytes;
use crate::raw::c_struct;
use crate::reply::Arena;

/// What a `corering_saga_op` does. Each kind names the fields that it uses besides `saga`, and those
/// of its reply. A "write" can also be part of a transaction or batch. A change of a run that does
/// not exist fails with UNKNOWN_ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_saga_kind {
    /// Write. Starts the run `id` with `plan` and the input `data`. A null id gives it a unique
    /// one. Reply: `data` is the id; `number` is 1, or 0 if such a run exists already.
    CORERING_SAGA_START = 1,
    /// Waits up to `wait_ms`, and claims the tasks of up to `count` runs. Reply: `runs`, none after
    /// the timeout.
    CORERING_SAGA_CLAIM = 2,
    /// Write. Reports the success of the task `id`, `token`, with the result `data`; or STALE.
    CORERING_SAGA_COMPLETE = 3,
    /// Write. Reports the failure of the task `id`, `token`, with the reason `data`; or STALE.
    CORERING_SAGA_FAIL = 4,
    /// Write. Restarts the timeout of the task `id`, `token` with `timeout_ms`; or STALE.
    CORERING_SAGA_EXTEND = 5,
    /// Write. Makes the run `id` compensate, with the reason `data`. WRONG_STATE once all its
    /// actions have succeeded.
    CORERING_SAGA_ABORT = 6,
    /// Write. Gives the task of the parked run `id` new attempts; WRONG_STATE for any other run.
    CORERING_SAGA_RESUME = 7,
    /// Waits up to `wait_ms` until the run `id` has ended or is parked. Reply: one of `runs`, after
    /// the timeout as it is then; or NOT_FOUND.
    CORERING_SAGA_GET = 8,
    /// Lists up to `count` unfinished runs that follow `id`, which is empty at first. Reply: `runs`.
    CORERING_SAGA_RUNS = 9,
    /// Reply: `saga_stats`; or NOT_FOUND.
    CORERING_SAGA_STATS = 10,
    /// Deletes the saga; WRONG_STATE if it has unfinished runs. Reply: `number` is 1 if it existed.
    CORERING_SAGA_DELETE = 11,
    /// Lists up to `count` names that follow `saga`, which is empty at first. Reply: `names`.
    CORERING_SAGA_LIST = 12,
    /// Write. Gives back the task `id`, `token`, whose work has not begun; or STALE. It does not
    /// count as an attempt, and is not compensated.
    CORERING_SAGA_RELEASE = 13,
    /// Lists up to `count` barrier ids that follow `saga`, which is empty at first. Reply: `names`.
    CORERING_SAGA_BARRIERS = 14,
    /// Write. Deletes the state of the barrier whose id is in `saga`. Reply: `number` is 1 if it
    /// existed.
    CORERING_SAGA_FORGET = 15,
}

/// Flags of `corering_saga_op`, each for one kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_saga_flags {
    /// START: try, confirm, cancel. Once all actions have succeeded, each step is confirmed.
    CORERING_SAGA_TCC = 1,
    /// FAIL: do not retry. After an action the run compensates; otherwise it is parked.
    CORERING_SAGA_PERMANENT = 2,
    /// RESUME: count the task as done, because it was done by hand.
    CORERING_SAGA_SKIP = 4,
    /// RUNS: only the parked ones.
    CORERING_SAGA_ONLY_PARKED = 8,
    /// DELETE: delete unfinished runs without compensation.
    CORERING_SAGA_FORCE = 16,
}

/// The part of a step that a task runs. TCC calls them try, confirm and cancel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_phase {
    CORERING_PHASE_ACTION = 1,
    CORERING_PHASE_CONFIRM = 2,
    CORERING_PHASE_COMPENSATE = 3,
}
use corering_phase::*;

/// The state of a saga's run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_run_state {
    CORERING_RUN_RUNNING = 1,
    CORERING_RUN_CONFIRMING = 2,
    CORERING_RUN_COMPENSATING = 3,
    /// A confirm or compensation keeps failing, and the run waits for an operator.
    CORERING_RUN_PARKED = 4,
    CORERING_RUN_COMPLETED = 5,
    CORERING_RUN_COMPENSATED = 6,
}
use corering_run_state::*;

/// One step of a plan.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
pub struct corering_saga_step {
    /// 1 to 255 bytes, unique in the plan.
    pub name: corering_bytes,
    /// The time for one attempt, in any phase; 0: 30 s.
    pub timeout_ms: u64,
    /// Attempts of the action before the run compensates; 0: 5.
    pub max_attempts: u32,
    /// Zero.
    pub reserved: u32,
}

/// The steps and settings of a run. Each run keeps the plan with which it started.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
pub struct corering_saga_plan {
    /// 1 to 100 steps, which run in order.
    pub steps: *const corering_saga_step,
    pub steps_len: usize,
    /// The pause after a task's first failure, which doubles with each attempt; 0: 1 s.
    pub backoff_ms: u64,
    /// The longest such pause; 0: 5 minutes.
    pub backoff_max_ms: u64,
    /// Attempts of a confirm or compensation before the run is parked; 0: 10.
    pub park_after: u32,
    /// The run compensates unless all actions succeed within this time; 0: no limit.
    pub timeout_ms: u64,
    /// How long an ended run, and so its id, is remembered; 0: 7 days.
    pub retention_ms: u64,
}

/// An operation on a saga (docs/sagas.md). Fields that its kind does not use must be zero.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
pub struct corering_saga_op {
    /// The size of this struct as the program was compiled: sizeof(corering_saga_op).
    pub struct_size: usize,
    /// A `corering_saga_kind`.
    pub kind: u32,
    /// For writes and CLAIM: a `corering_durability`.
    pub durability: u32,
    /// For CORERING_DURABILITY_INTERVAL: 1 to 3600000.
    pub interval_ms: u32,
    /// Any of `corering_saga_flags`.
    pub flags: u32,
    /// The saga's name: 1 to 255 bytes. The first start creates the saga.
    pub saga: corering_bytes,
    /// The run's id: 1 to 255 bytes.
    pub id: corering_bytes,
    pub token: u64,
    /// The input and results of a run may have 1 MiB together.
    pub data: corering_bytes,
    /// 1 to 1000.
    pub count: usize,
    /// 0 does not wait; CORERING_WAIT_FOREVER has no timeout.
    pub wait_ms: u64,
    /// 0: the step's timeout.
    pub timeout_ms: u64,
    pub plan: corering_saga_plan,
}

/// The result of a step's action.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
pub struct corering_saga_result {
    pub step: corering_bytes,
    pub data: corering_bytes,
}

/// A run and its current task.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
pub struct corering_saga_run {
    pub id: corering_bytes,
    /// A `corering_run_state`.
    pub state: u32,
    /// A `corering_phase`.
    pub phase: u32,
    /// The name of the current step. An ended run has that of its last task.
    pub step: corering_bytes,
    /// The number of claims of the current task.
    pub attempt: u32,
    pub input: corering_bytes,
    /// One for each action that has succeeded, in order.
    pub results: *const corering_saga_result,
    pub results_len: usize,
    /// Why the run compensates, or empty.
    pub cause: corering_bytes,
    /// Why the last attempt of the current task failed, or empty.
    pub last_error: corering_bytes,
    /// In milliseconds since 1970.
    pub started_ms: u64,
    /// After CLAIM: completes, fails or extends the task.
    pub token: u64,
    /// After CLAIM: the time until the claim ends.
    pub timeout_ms: u64,
    /// After CLAIM: the id for `corering_tx_barrier`, the same in all phases and attempts of a step.
    pub barrier_id: corering_bytes,
    /// Zero.
    pub reserved: [u64; 2],
}

/// The state of a saga. Later versions may append fields.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
pub struct corering_saga_stats {
    /// Runs that have neither ended nor been parked.
    pub active: u64,
    /// Active runs that wait for a worker.
    pub ready: u64,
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

c_struct!(plain corering_saga_step);
c_struct!(growing corering_saga_op, first_len 160);

impl corering_saga_run {
    pub(crate) fn new(arena: &mut Arena, run: Run) -> Self {
        let (results, results_len) = arena.array(run.results, |arena, (step, data)| corering_saga_result {
            step: arena.bytes(step),
            data: arena.bytes(data),
        });
        let state = match run.state {
            RunState::Running => CORERING_RUN_RUNNING,
            RunState::Confirming => CORERING_RUN_CONFIRMING,
            RunState::Compensating => CORERING_RUN_COMPENSATING,
            RunState::Parked => CORERING_RUN_PARKED,
            RunState::Completed => CORERING_RUN_COMPLETED,
            RunState::Compensated => CORERING_RUN_COMPENSATED,
        };
        let phase = match run.phase {
            Phase::Action => CORERING_PHASE_ACTION,
            Phase::Confirm => CORERING_PHASE_CONFIRM,
            Phase::Compensate => CORERING_PHASE_COMPENSATE,
        };
        Self {
            id: arena.bytes(run.id),
            state: state as u32,
            phase: phase as u32,
            step: arena.bytes(run.step),
            attempt: run.attempt,
            input: arena.bytes(run.input),
            results,
            results_len,
            cause: arena.bytes(run.cause),
            last_error: arena.bytes(run.last_error),
            started_ms: run.started_ms,
            ..Self::default()
        }
    }

    pub(crate) fn claimed(arena: &mut Arena, task: Task) -> Self {
        Self {
            token: task.token,
            timeout_ms: task.timeout_ms,
            barrier_id: arena.bytes(task.barrier_id),
            ..Self::new(arena, task.run)
        }
    }
}

impl From<SagaStats> for corering_saga_stats {
    fn from(stats: SagaStats) -> Self {
        Self {
            active: stats.active,
            ready: stats.ready,
            claimed: stats.claimed,
            parked: stats.parked,
            lag_ms: stats.lag_ms,
            started: stats.started,
            completed: stats.completed,
            compensated: stats.compensated,
            failed_attempts: stats.failed_attempts,
        }
    }
}
