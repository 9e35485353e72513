//! Saga operations. `service.rs` runs them.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::mem::take;
use std::time::Duration;

use corering_connect::service::{SagaOp, ServiceOp};

use crate::batch::corering_batch;
use crate::db::{Db, corering_db};
use crate::engine::Durability;
use crate::engine::services::saga::Failure::{Permanent, Transient};
use crate::engine::services::saga::{Plan, Resume, RunFilter, Step, Unfinished};
use crate::failure::Failure;
use crate::guard::guarded;
use crate::options;
use crate::queue::corering_queue;
use crate::raw::Caller;
use crate::reply::corering_reply;
use crate::saga_types::{corering_saga_flags::*, corering_saga_kind::*, *};
use crate::service::{self, Operation, Request, check_unused, take_time, take_wait, variant};
use crate::status::corering_status;
use crate::transaction::corering_tx;

fn step(c: &Caller, mut raw: corering_saga_step) -> Result<Step, Failure> {
    options::check_zero("the step's reserved field", raw.reserved)?;
    let default = Step::named(raw.name.take(c, "the step's name")?);
    Ok(Step {
        timeout: take_time("the step's timeout_ms", &mut raw.timeout_ms)?.unwrap_or(default.timeout),
        max_attempts: if raw.max_attempts == 0 { default.max_attempts } else { raw.max_attempts },
        ..default
    })
}

impl corering_saga_op {
    fn take_level(&mut self) -> Result<Option<Durability>, Failure> {
        options::durability(take(&mut self.durability), take(&mut self.interval_ms))
    }

    fn take_flag(&mut self, flag: corering_saga_flags) -> bool {
        let is_set = self.flags & flag as u32 != 0;
        self.flags &= !(flag as u32);
        is_set
    }

    fn take_plan(&mut self, c: &Caller) -> Result<Plan, Failure> {
        let (mut raw, default) = (take(&mut self.plan), Plan::default());
        let steps = c.array("steps", raw.steps, raw.steps_len)?;
        Ok(Plan {
            is_tcc: self.take_flag(CORERING_SAGA_TCC),
            steps: steps.iter().map(|raw| step(c, *raw)).collect::<Result<_, _>>()?,
            backoff: take_time("backoff_ms", &mut raw.backoff_ms)?.unwrap_or(default.backoff),
            backoff_max: take_time("backoff_max_ms", &mut raw.backoff_max_ms)?.unwrap_or(default.backoff_max),
            park_after: if raw.park_after == 0 { default.park_after } else { raw.park_after },
            timeout: take_time("the plan's timeout_ms", &mut raw.timeout_ms)?,
            retention: take_time("retention_ms", &mut raw.retention_ms)?.unwrap_or(default.retention),
        })
    }
}

impl Operation for corering_saga_op {
    fn take_request<'c>(&mut self, c: &'c Caller, _: &Db) -> Result<Request<'c>, Failure> {
        let kind = variant!(
            "corering_saga_kind",
            self.kind,
            [
                CORERING_SAGA_START,
                CORERING_SAGA_CLAIM,
                CORERING_SAGA_COMPLETE,
                CORERING_SAGA_FAIL,
                CORERING_SAGA_EXTEND,
                CORERING_SAGA_ABORT,
                CORERING_SAGA_RESUME,
                CORERING_SAGA_GET,
                CORERING_SAGA_RUNS,
                CORERING_SAGA_STATS,
                CORERING_SAGA_DELETE,
                CORERING_SAGA_LIST,
                CORERING_SAGA_RELEASE,
                CORERING_SAGA_BARRIERS,
                CORERING_SAGA_FORGET
            ]
        )?;
        let name = self.saga.take(c, "saga")?;
        let op = match kind {
            CORERING_SAGA_START => SagaOp::Start {
                id: self.id.take_optional(c, "id")?,
                plan: self.take_plan(c)?,
                input: self.data.take(c, "data")?,
            },
            CORERING_SAGA_CLAIM => SagaOp::Claim { count: take(&mut self.count) },
            CORERING_SAGA_COMPLETE => SagaOp::Complete {
                id: self.id.take(c, "id")?,
                token: take(&mut self.token),
                result: self.data.take(c, "data")?,
            },
            CORERING_SAGA_FAIL => SagaOp::Fail {
                id: self.id.take(c, "id")?,
                token: take(&mut self.token),
                failure: if self.take_flag(CORERING_SAGA_PERMANENT) { Permanent } else { Transient },
                reason: self.data.take(c, "data")?,
            },
            CORERING_SAGA_EXTEND => SagaOp::Extend {
                id: self.id.take(c, "id")?,
                token: take(&mut self.token),
                timeout: take_time("timeout_ms", &mut self.timeout_ms)?,
            },
            CORERING_SAGA_ABORT => SagaOp::Abort { id: self.id.take(c, "id")?, reason: self.data.take(c, "data")? },
            CORERING_SAGA_RESUME => SagaOp::Resume {
                id: self.id.take(c, "id")?,
                how: if self.take_flag(CORERING_SAGA_SKIP) { Resume::Skip } else { Resume::Retry },
            },
            CORERING_SAGA_GET => SagaOp::Outcome { id: self.id.take(c, "id")? },
            CORERING_SAGA_RUNS => SagaOp::Runs {
                filter: if self.take_flag(CORERING_SAGA_ONLY_PARKED) {
                    RunFilter::Parked
                } else {
                    RunFilter::Unfinished
                },
                after: self.id.take(c, "id")?,
                count: take(&mut self.count),
            },
            CORERING_SAGA_STATS => SagaOp::Stats,
            CORERING_SAGA_DELETE => SagaOp::Delete {
                unfinished: if self.take_flag(CORERING_SAGA_FORCE) { Unfinished::Abandon } else { Unfinished::Refuse },
            },
            CORERING_SAGA_LIST => SagaOp::List { count: take(&mut self.count) },
            CORERING_SAGA_RELEASE => SagaOp::Release { id: self.id.take(c, "id")?, token: take(&mut self.token) },
            CORERING_SAGA_BARRIERS => SagaOp::Barriers { count: take(&mut self.count) },
            CORERING_SAGA_FORGET => SagaOp::ForgetBarrier,
        };
        let wait = match kind {
            CORERING_SAGA_CLAIM | CORERING_SAGA_GET => take_wait(&mut self.wait_ms)?,
            _ => Duration::ZERO,
        };
        let level = match kind {
            CORERING_SAGA_GET
            | CORERING_SAGA_RUNS
            | CORERING_SAGA_STATS
            | CORERING_SAGA_DELETE
            | CORERING_SAGA_LIST
            | CORERING_SAGA_BARRIERS => None,
            _ => self.take_level()?,
        };
        Ok(Request { op: ServiceOp::Saga { name, op }, wait, level })
    }

    check_unused!(durability, interval_ms, flags, saga, id, token, data, count, wait_ms, timeout_ms, plan);
}

/// Runs a saga operation. `reply` may be null.
///
/// Owns: the caller keeps `op`, and releases `reply` with `corering_reply_free`.
/// Writes: `reply`, zeroes on failure.
/// Threads: any; blocks for up to `wait_ms`, and until a write is as durable as requested. Closing
///   the database ends the wait with CLOSED.
/// Status: OK; those that `corering_saga_kind` names; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
///   FORKED; READ_ONLY; VALUE_TOO_LARGE; BATCH_TOO_LARGE; TOO_MANY_HANDLES; BUSY; NO_SPACE;
///   POISONED; CORRUPT; IO.
/// Safety: `op` begins with its size, and its pointers have the stated lengths; `reply` is null or
///   writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_saga_call(
    db: *mut corering_db,
    op: *const corering_saga_op,
    reply: *mut corering_reply,
) -> corering_status {
    guarded!(|c| service::call(c, db, op, reply))
}

/// Adds a saga write to a transaction, like a blind update. It runs at the commit and
/// causes no conflict. If it fails there, the commit returns its status and writes nothing.
///
/// Owns: the caller keeps `op`; its bytes are copied.
/// Writes: to `index`, if not null, the position of the reply's `number` in the commit's results.
/// Threads: one at a time per transaction; does not wait.
/// Status: those of `corering_tx_append`; INVALID_ARGUMENT if `op` is no write or has a durability.
/// Safety: `op` as for `corering_saga_call`; `index` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_saga_in_tx(
    tx: *mut corering_tx,
    op: *const corering_saga_op,
    index: *mut usize,
) -> corering_status {
    guarded!(|c| service::add_to_tx(c, tx, op, index))
}

/// Like `corering_saga_in_tx`, for a batch.
///
/// Owns: the caller keeps `op`; its bytes are copied.
/// Writes: to `index`, if not null, the position of the reply's `number` in the commit's results.
/// Threads: one at a time per batch; does not wait.
/// Status: those of `corering_batch_append`; INVALID_ARGUMENT if `op` is no write or has a durability.
/// Safety: `op` as for `corering_saga_call`; `index` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_saga_in_batch(
    batch: *mut corering_batch,
    op: *const corering_saga_op,
    index: *mut usize,
) -> corering_status {
    guarded!(|c| service::add_to_batch(c, batch, op, index))
}

/// Like `corering_saga_call`, through a completion queue; see CORERING_OP_SERVICE.
/// `corering_queue_cancel` ends its wait.
///
/// Owns: the caller keeps `op`; its bytes are copied.
/// Writes: nothing.
/// Threads: any; does not wait for a write or for another client.
/// Status: OK; BUSY if the completion queue is full; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED;
///   KEY_TOO_LARGE; VALUE_TOO_LARGE. The completion has the operation's own status.
/// Safety: `op` as for `corering_saga_call`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_saga_submit(
    queue: *mut corering_queue,
    op: *const corering_saga_op,
    user_data: u64,
) -> corering_status {
    guarded!(|c| service::submit(c, queue, op, user_data))
}
