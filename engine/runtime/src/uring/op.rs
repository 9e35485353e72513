//! The asynchronous operations of a shard thread's reactor.

use super::bell_op::BellOp;
use super::call::{Calls, Part};
use super::file_op::FileOp;
use super::net_op::NetOp;
use super::timer_op::TimerOp;

/// An operation with the memory and the descriptor that the kernel uses for it.
pub enum Op {
    File(FileOp),
    Net(NetOp),
    Timer(TimerOp),
    Bell(BellOp),
}

impl Op {
    /// Returns the next requests. They point into memory owned by the operation, which must stay
    /// untouched until all of them complete.
    pub fn calls(&mut self) -> Calls {
        match self {
            Op::File(op) => op.calls(),
            Op::Net(op) => (op.call(), None),
            Op::Timer(op) => (op.call(), None),
            Op::Bell(op) => (op.call(), None),
        }
    }

    pub fn completed(&mut self, part: Part, answer: i32) {
        match self {
            Op::File(op) => op.completed(part, answer),
            Op::Net(op) => op.completed(answer),
            // An expired timer completes with the error ETIME.
            Op::Timer(_) => {}
            Op::Bell(op) => op.completed(answer),
        }
    }

    /// Delivers data to a multishot operation. Returns true if it must be cancelled because too
    /// much is unread.
    pub fn received(&mut self, bytes: &[u8]) -> bool {
        match self {
            Op::Net(op) => op.received(bytes),
            Op::File(_) | Op::Timer(_) | Op::Bell(_) => false,
        }
    }

    /// Marks a multishot operation as stopping, so that it is not resubmitted. Returns false if it
    /// was already stopping.
    pub fn end(&mut self) -> bool {
        match self {
            Op::Net(op) => op.end(),
            Op::File(_) | Op::Timer(_) | Op::Bell(_) => false,
        }
    }

    /// Called when all requests have completed. Returns whether there are more to submit.
    pub fn wants_more(&mut self) -> bool {
        match self {
            Op::File(op) => op.wants_more(),
            Op::Net(op) => op.wants_more(),
            Op::Timer(_) => false,
            Op::Bell(_) => true,
        }
    }

    /// Whether to cancel the operation when its future is dropped. File I/O finishes soon by
    /// itself.
    pub fn is_cancelled_when_abandoned(&self) -> bool {
        matches!(self, Op::Net(_) | Op::Timer(_) | Op::Bell(_))
    }
}
