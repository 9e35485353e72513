//! The read that a shard thread always has pending on its eventfd, so that another thread can wake
//! it.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use super::call::Call;

pub struct BellOp {
    bell: Arc<OwnedFd>,
    /// Boxed because the kernel writes to it and the operation may move. The value is unused.
    count: Box<[u8; 8]>,
}

impl BellOp {
    pub fn new(bell: Arc<OwnedFd>) -> BellOp {
        BellOp { bell, count: Box::default() }
    }

    pub fn call(&mut self) -> Call {
        Call::Bell { fd: self.bell.as_raw_fd(), memory: self.count.as_mut_ptr() }
    }

    pub fn completed(&self, answer: i32) {
        if answer < 0 && answer != -libc::EINTR && answer != -libc::ECANCELED {
            tracing::error!(code = -answer, "cannot read the wake-up eventfd of a shard thread");
        }
    }
}
