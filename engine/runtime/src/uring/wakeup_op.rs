//! The read that a shard thread always has pending on its eventfd, so that another thread can wake
//! it.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use super::request::Request;

pub struct WakeupOp {
    eventfd: Arc<OwnedFd>,
    /// Boxed because the kernel writes to it and the operation may move. The value is unused.
    count: Box<[u8; 8]>,
}

impl WakeupOp {
    pub fn new(eventfd: Arc<OwnedFd>) -> WakeupOp {
        WakeupOp { eventfd, count: Box::default() }
    }

    pub fn request(&mut self) -> Request {
        Request::ReadEventfd { fd: self.eventfd.as_raw_fd(), memory: self.count.as_mut_ptr() }
    }

    pub fn on_completion(&self, result: i32) {
        if result < 0 && result != -libc::EINTR && result != -libc::ECANCELED {
            tracing::error!(code = -result, "cannot read the wake-up eventfd of a shard thread");
        }
    }
}
