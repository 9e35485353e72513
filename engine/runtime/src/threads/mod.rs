//! How a shard's thread works where io_uring is not to be had, as in most containers: system calls.
//!
//! Guards: the same promises as a ring's (`uring/`), at a higher price.
//!
//! Files are read, written and synced by threads beside the shard's own ([`workers`]); sockets are asked when `epoll` says that they
//! are ready ([`queue`]); the tasks take turns without glommio ([`turns`]), which cannot start without io_uring.

mod queue;
mod sys;
mod turns;
mod workers;

pub(crate) use queue::CallQueue;
pub(crate) use sys::make;
pub(crate) use turns::Turns;
