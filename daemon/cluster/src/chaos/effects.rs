//! The faults `cut` (network partition) and `slow-disk`, as wrappers around the Raft node's
//! transport and executor.
//!
//! Guards: they do only what real networks and disks may do. Only complete frames are dropped, and
//! a write that returns is durable.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::peers::{NodeId, PeerTransport, ReceivedFrame, SendQueueFull};
use corering_engine::runtime::{BlockingJob, DurableWay, Executor, File, IoDone, IoOp, LocalFuture, TaskClass};

use super::{Chaos, FaultKind};

/// Slightly longer than the threshold at which Raft counts a write as slow (`disk_health.rs`).
const DELAY: Duration = Duration::from_millis(300);

/// A transport that drops all frames during a `cut`.
pub struct ChaosTransport {
    pub peers: Arc<dyn PeerTransport>,
    pub chaos: Arc<Chaos>,
}

impl PeerTransport for ChaosTransport {
    fn send(&self, to: NodeId, frame: Arc<[u8]>) -> Result<(), SendQueueFull> {
        if self.chaos.is_injecting(FaultKind::Partition) { Ok(()) } else { self.peers.send(to, frame) }
    }

    fn receive(&self) -> LocalFuture<'static, ReceivedFrame> {
        let (peers, chaos) = (Arc::clone(&self.peers), Arc::clone(&self.chaos));
        Box::pin(async move {
            loop {
                let frame = peers.receive().await;
                if !chaos.is_injecting(FaultKind::Partition) {
                    return frame;
                }
            }
        })
    }
}

/// An executor that delays I/O during a `slow-disk`.
pub struct ChaosExecutor {
    pub executor: Rc<dyn Executor>,
    pub chaos: Arc<Chaos>,
}

impl Executor for ChaosExecutor {
    fn io(&self, file: &Arc<dyn File>, op: IoOp) -> LocalFuture<'static, IoDone> {
        if !self.chaos.is_injecting(FaultKind::SlowDisk) {
            return self.executor.io(file, op);
        }
        let (executor, file) = (Rc::clone(&self.executor), Arc::clone(file));
        Box::pin(async move {
            executor.sleep(DELAY).await;
            executor.io(&file, op).await
        })
    }

    fn spawn(&self, class: TaskClass, task: LocalFuture<'static, ()>) {
        self.executor.spawn(class, task);
    }

    fn sleep(&self, time: Duration) -> LocalFuture<'static, ()> {
        self.executor.sleep(time)
    }

    fn yield_now(&self) -> LocalFuture<'static, ()> {
        self.executor.yield_now()
    }

    fn off_core(&self, work: BlockingJob) -> LocalFuture<'static, ()> {
        self.executor.off_core(work)
    }

    fn finish_off_core(&self) -> LocalFuture<'static, ()> {
        self.executor.finish_off_core()
    }

    fn durable_way(&self, len: usize, waiting: usize) -> DurableWay {
        self.executor.durable_way(len, waiting)
    }
}
