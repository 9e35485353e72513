//! The faults `cut` and `slow-disk`, as layers between a node's part in its group and the machine.
//!
//! Guards: they do only what networks and disks may do anyway. Frames are lost whole, and a write that returns is durable.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::peers::{Arrived, Full, NodeId, Peers};
use corering_engine::runtime::{Blocking, DurableWay, Executor, File, IoDone, IoOp, LocalFuture, TaskClass};

use super::{Chaos, Kind};

/// A little longer than the writes that the group counts as late (`consensus/pulse.rs`).
const DELAY: Duration = Duration::from_millis(300);

/// Connections that lose all frames during a `cut`.
pub struct Cuttable {
    pub peers: Arc<dyn Peers>,
    pub chaos: Arc<Chaos>,
}

impl Peers for Cuttable {
    fn send(&self, to: NodeId, frame: Arc<[u8]>) -> Result<(), Full> {
        if self.chaos.suffers(Kind::Cut) { Ok(()) } else { self.peers.send(to, frame) }
    }

    fn receive(&self) -> LocalFuture<'static, Arrived> {
        let (peers, chaos) = (Arc::clone(&self.peers), Arc::clone(&self.chaos));
        Box::pin(async move {
            loop {
                let arrived = peers.receive().await;
                if !chaos.suffers(Kind::Cut) {
                    return arrived;
                }
            }
        })
    }
}

/// An executor whose transfers are late during a `slow-disk`.
pub struct Slowable {
    pub executor: Rc<dyn Executor>,
    pub chaos: Arc<Chaos>,
}

impl Executor for Slowable {
    fn io(&self, file: &Arc<dyn File>, op: IoOp) -> LocalFuture<'static, IoDone> {
        if !self.chaos.suffers(Kind::SlowDisk) {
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

    fn off_core(&self, work: Blocking) -> LocalFuture<'static, ()> {
        self.executor.off_core(work)
    }

    fn finish_off_core(&self) -> LocalFuture<'static, ()> {
        self.executor.finish_off_core()
    }

    fn durable_way(&self, len: usize, waiting: usize) -> DurableWay {
        self.executor.durable_way(len, waiting)
    }
}
