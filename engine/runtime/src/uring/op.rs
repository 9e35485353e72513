//! Anything that a shard's thread can have done beside itself.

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
    /// What to ask for next. The calls' pointers are into memory that the operation owns, which must stay untouched until all of them
    /// were answered.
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
            // That time has passed comes as an error, ETIME.
            Op::Timer(_) => {}
            Op::Bell(op) => op.completed(answer),
        }
    }

    /// Bytes of an operation that goes on. True: it is to end, since nobody takes them.
    pub fn received(&mut self, bytes: &[u8]) -> bool {
        match self {
            Op::Net(op) => op.received(bytes),
            Op::File(_) | Op::Timer(_) | Op::Bell(_) => false,
        }
    }

    /// An operation that goes on is to end, and not to be submitted again. False: it was to end already.
    pub fn end(&mut self) -> bool {
        match self {
            Op::Net(op) => op.end(),
            Op::File(_) | Op::Timer(_) | Op::Bell(_) => false,
        }
    }

    /// All calls were answered: is there more to ask for?
    pub fn wants_more(&mut self) -> bool {
        match self {
            Op::File(op) => op.wants_more(),
            Op::Net(op) => op.wants_more(),
            Op::Timer(_) => false,
            Op::Bell(_) => true,
        }
    }

    /// Whether to tell the kernel when nobody waits for it any more. A transfer with a file ends soon by itself.
    pub fn is_cancelled_when_abandoned(&self) -> bool {
        matches!(self, Op::Net(_) | Op::Timer(_) | Op::Bell(_))
    }
}
