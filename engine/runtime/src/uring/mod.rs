//! The reactor for a shard thread's asynchronous file and socket I/O, backed by io_uring where
//! available.
//!
//! Guards: the kernel never holds memory that other code may free or touch. An operation owns its
//! buffers from submission to its last completion, even if its future is dropped. The reactor is
//! drained before its memory is freed.
//! Leaves to `glommio/`: when the thread runs, submits and sleeps.

mod buffer_ring;
mod disk;
mod file_op;
mod kernel;
mod net_op;
mod op;
mod reactor;
mod request;
mod timer_op;
mod wakeup_op;
mod write_mode;

pub(crate) use buffer_ring::RECV_BUFFER_BYTES;
pub use disk::DiskFacts;
pub(crate) use disk::DiskProfile;
pub(crate) use file_op::FileOp;
pub(crate) use net_op::NetOp;
pub(crate) use op::Op;
pub(crate) use reactor::{OpHandle, Reactor};
pub(crate) use request::{Completion, LinkedRequests, Request, RequestPart, Wait};
pub(crate) use timer_op::TimerOp;
pub(crate) use wakeup_op::WakeupOp;
pub(crate) use write_mode::{IdleTime, WriteModeChooser};
