//! The asynchronous operations of a shard thread's reactor.

use super::file_op::FileOp;
use super::net_op::NetOp;
use super::request::{LinkedRequests, RequestPart};
use super::timer_op::TimerOp;
use super::wakeup_op::WakeupOp;

/// An operation with the memory and the descriptor that the kernel uses for it.
pub enum Op {
    File(FileOp),
    Net(NetOp),
    Timer(TimerOp),
    Wakeup(WakeupOp),
}

impl Op {
    /// Returns the next requests. They point into memory owned by the operation, which must stay
    /// untouched until all of them complete.
    #[inline]
    pub fn requests(&mut self) -> LinkedRequests {
        match self {
            Op::File(op) => op.requests(),
            Op::Net(op) => (op.request(), None),
            Op::Timer(op) => (op.request(), None),
            Op::Wakeup(op) => (op.request(), None),
        }
    }

    pub fn on_completion(&mut self, part: RequestPart, result: i32) {
        match self {
            Op::File(op) => op.on_completion(part, result),
            Op::Net(op) => op.on_completion(result),
            // An expired timer completes with the error ETIME.
            Op::Timer(_) => {}
            Op::Wakeup(op) => op.on_completion(result),
        }
    }

    /// Delivers data to a multishot operation. Returns true if it must be cancelled because too
    /// much is unread.
    pub fn on_data(&mut self, bytes: &[u8]) -> bool {
        match self {
            Op::Net(op) => op.on_data(bytes),
            Op::File(_) | Op::Timer(_) | Op::Wakeup(_) => false,
        }
    }

    /// Marks a multishot operation as stopping, so that it is not resubmitted. Returns false if it
    /// was already stopping.
    pub fn stop(&mut self) -> bool {
        match self {
            Op::Net(op) => op.stop(),
            Op::File(_) | Op::Timer(_) | Op::Wakeup(_) => false,
        }
    }

    /// Called when all requests have completed. Returns whether there are more to submit.
    pub fn needs_resubmit(&mut self) -> bool {
        match self {
            Op::File(op) => op.needs_resubmit(),
            Op::Net(op) => op.needs_resubmit(),
            Op::Timer(_) => false,
            Op::Wakeup(_) => true,
        }
    }

    /// Whether to cancel the operation when its future is dropped. File I/O finishes soon by
    /// itself.
    pub fn is_cancelled_when_abandoned(&self) -> bool {
        matches!(self, Op::Net(_) | Op::Timer(_) | Op::Wakeup(_))
    }
}
