//! The barrier of a saga's participant.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_void;
use std::sync::Arc;
use std::time::Duration;

use crate::backend::Backend::{Local, Remote};
use crate::engine::services::barrier::{Barrier, Verdict};
use crate::engine::services::saga::Phase;
use crate::failure::Failure;
use crate::guard::guarded;
use crate::object::using;
use crate::saga_types::corering_phase::*;
use crate::service::variant;
use crate::span;
use crate::status::corering_status::{self, *};
use crate::transaction::{Txn, corering_tx};

/// What a participant must do. In every case it commits, and reports success.
#[allow(non_camel_case_types)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_verdict {
    /// Do the work in the same transaction.
    CORERING_VERDICT_PROCEED = 1,
    /// Skip the work: it was done before.
    CORERING_VERDICT_REPEATED = 2,
    /// Skip the compensation: its action has not run, and now never will.
    CORERING_VERDICT_NOTHING_TO_COMPENSATE = 3,
    /// Skip the action: its compensation came first.
    CORERING_VERDICT_ALREADY_COMPENSATED = 4,
}
use corering_verdict::*;

/// Passes the barrier of a saga's step, which makes repeated and reordered calls harmless. `id` and
/// `phase` are the task's `barrier_id` and `phase`. Commit the transaction whatever the verdict is.
/// The barrier's state is kept for `retention_ms`, which must outlast the run; 0: for ever.
///
/// Owns: the caller keeps the id.
/// Writes: a `corering_verdict` to `verdict`, 0 on failure.
/// Threads: one at a time per transaction.
/// Status: OK; WRONG_STATE for a confirm without its action, or both a confirm and a compensation;
///   those of `corering_tx_get` and `corering_tx_put`, except NOT_FOUND.
/// Safety: `id` has `id_len` bytes; `verdict` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tx_barrier(
    tx: *mut corering_tx,
    id: *const c_void,
    id_len: usize,
    phase: u32,
    retention_ms: u64,
    verdict: *mut u32,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(verdict).required("verdict")?;
        let txn = using::<Arc<Txn>, _>(tx)?;
        let phase = variant!(
            "corering_phase",
            phase,
            [CORERING_PHASE_ACTION, CORERING_PHASE_CONFIRM, CORERING_PHASE_COMPENSATE]
        )?;
        let phase = match phase {
            CORERING_PHASE_ACTION => Phase::Action,
            CORERING_PHASE_CONFIRM => Phase::Confirm,
            CORERING_PHASE_COMPENSATE => Phase::Compensate,
        };
        let retention = (span::checked("retention_ms", retention_ms)? > 0).then(|| Duration::from_millis(retention_ms));
        let id = c.bytes("the id", id, id_len)?;
        let barrier = Barrier::new(id, phase, retention)?;
        let verdict = match txn.lock()? {
            Local(mut tx) => tx.barrier(&barrier)?,
            Remote(tx) => tx.barrier(id, phase, retention)?,
        };
        let verdict = match verdict {
            Verdict::Proceed => CORERING_VERDICT_PROCEED,
            Verdict::Repeated => CORERING_VERDICT_REPEATED,
            Verdict::NothingToCompensate => CORERING_VERDICT_NOTHING_TO_COMPENSATE,
            Verdict::AlreadyCompensated => CORERING_VERDICT_ALREADY_COMPENSATED,
        };
        out.set(verdict as u32);
        Ok(CORERING_OK)
    })
}
