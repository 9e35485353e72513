//! The read that a shard's thread always has on its bell, so that another thread can end its sleep.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use super::call::Call;

pub struct BellOp {
    bell: Arc<OwnedFd>,
    /// On the heap, because the kernel writes to it and the operation may move. What it holds is of no interest.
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
            tracing::error!(code = -answer, "the bell of a shard's thread cannot be read");
        }
    }
}
