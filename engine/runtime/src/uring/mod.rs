//! The reactor for a shard thread's asynchronous file and socket I/O, backed by io_uring where
//! available.
//!
//! Guards: the kernel never holds memory that other code may free or touch. An operation owns its
//! buffers from submission to its last completion, even if its future is dropped. The reactor is
//! drained before its memory is freed.
//! Leaves to `glommio/`: when the thread runs, submits and sleeps.

mod bell_op;
mod call;
mod disk;
mod file_op;
mod kernel;
mod net_op;
mod op;
mod pool;
mod ring;
mod timer_op;
mod way;

pub(crate) use bell_op::BellOp;
pub(crate) use call::{Answer, Call, Calls, Part, Wait};
pub(crate) use disk::Disk;
pub use disk::DiskFacts;
pub(crate) use file_op::FileOp;
pub(crate) use net_op::NetOp;
pub(crate) use op::Op;
pub(crate) use pool::PIECE;
pub(crate) use ring::{Ring, Ticket};
pub(crate) use timer_op::TimerOp;
pub(crate) use way::{SpareTime, Ways};
