//! The fallback I/O backend, for hosts without io_uring such as most containers: epoll and blocking
//! system calls.
//!
//! Guards: the same guarantees as the io_uring backend (`uring/`), at a higher cost.
//!
//! Worker threads read, write and sync files ([`workers`]). Sockets are accessed when `epoll`
//! reports them ready ([`queue`]). A simple scheduler runs the tasks ([`scheduler`]), because
//! glommio cannot start without io_uring.

mod queue;
mod scheduler;
mod sys;
mod workers;

pub(crate) use queue::SyscallQueue;
pub(crate) use scheduler::FallbackScheduler;
pub(crate) use sys::execute_request;
