//! A timer operation, implemented by the kernel.

use std::time::Duration;

use io_uring::types;

use super::request::Request;

pub struct TimerOp {
    after: Duration,
    /// Boxed because the kernel reads it at submission, and the operation may move before that.
    time: Box<types::Timespec>,
}

impl TimerOp {
    pub fn new(after: Duration) -> TimerOp {
        TimerOp { after, time: Box::new(types::Timespec::from(after)) }
    }

    pub fn request(&self) -> Request {
        Request::Timer { after: self.after, kernel_time: &raw const *self.time }
    }
}
