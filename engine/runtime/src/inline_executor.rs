//! A synchronous executor for a single task: each I/O operation runs immediately on the calling
//! thread.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::{BlockingJob, DurableWay, Executor, File, IoDone, IoOp, LocalFuture, TaskClass};

/// An executor that runs everything inline and cannot spawn tasks.
pub struct InlineExecutor;

impl InlineExecutor {
    pub fn executor() -> Rc<dyn Executor> {
        Rc::new(InlineExecutor)
    }
}

fn perform(file: &Arc<dyn File>, op: IoOp) -> IoDone {
    match op {
        IoOp::Read { offset, mut buf } => {
            let result = file.read_blocking(offset, &mut buf);
            IoDone { result, buf: Some(buf) }
        }
        IoOp::Write { offset, buf } => {
            let result = file.write_blocking(offset, &buf).map(|()| buf.len());
            IoDone { result, buf: Some(buf) }
        }
        IoOp::WriteDurable { offset, buf } => {
            let result = file.write_durable_blocking(offset, &buf).map(|()| buf.len());
            IoDone { result, buf: Some(buf) }
        }
        IoOp::SyncData => IoDone { result: file.sync_data_blocking().map(|()| 0), buf: None },
    }
}

fn ready<T: 'static>(value: T) -> LocalFuture<'static, T> {
    Box::pin(std::future::ready(value))
}

impl Executor for InlineExecutor {
    fn spawn(&self, _class: TaskClass, _task: LocalFuture<'static, ()>) {
        panic!("the inline executor cannot spawn tasks");
    }

    fn sleep(&self, _time: Duration) -> LocalFuture<'static, ()> {
        ready(())
    }

    fn yield_now(&self) -> LocalFuture<'static, ()> {
        ready(())
    }

    fn io(&self, file: &Arc<dyn File>, op: IoOp) -> LocalFuture<'static, IoDone> {
        ready(perform(file, op))
    }

    fn off_core(&self, work: BlockingJob) -> LocalFuture<'static, ()> {
        work();
        ready(())
    }

    fn finish_off_core(&self) -> LocalFuture<'static, ()> {
        ready(())
    }

    fn durable_way(&self, _len: usize, _waiting: usize) -> DurableWay {
        DurableWay::Blocking
    }
}
