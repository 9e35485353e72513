//! Reads at followers (docs/internals/replication.md). A follower publishes a [`FollowerReader`]
//! over its own data, and asks the leader for a read index to learn how fresh that is.
//!
//! Guards: laws 11 to 13. Frames may be lost, late or duplicated.
//! Leaves to the caller: sending a read to the leader if the follower does not admit it.

mod clock;
mod leader;
mod level;
mod publisher;
mod reader;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use corering_raft::RaftGroup;
use corering_runtime::peers::{PeerTransport, ReceivedFrame};
use corering_runtime::{Clock, Executor, Host, TaskClass};

pub(super) use self::clock::ReadClock;
pub(super) use self::leader::ReadIndexServer;
pub use self::level::{Freshness, ReadLevel};
pub(super) use self::publisher::Publisher;
pub use self::reader::FollowerReader;
use super::format::read_index::ReadFrame;
use super::until_next_period;

/// A follower without readers advances its watermark at this interval.
const IDLE_TICK: Duration = Duration::from_millis(100);
/// One with readers asks for a read index at least this often, which also repairs lost frames.
const BUSY_TICK: Duration = Duration::from_millis(20);

/// A node's part in reads at followers, in either role. Each node has one, for the lifetime of its
/// Raft node; see [`Replica::with_reads`](super::Replica::with_reads).
pub struct ReplicaReads {
    group: Arc<dyn RaftGroup>,
    peers: Arc<dyn PeerTransport>,
    clock: Arc<dyn Clock>,
    following: ArcSwapOption<FollowerReader>,
    server: Arc<ReadIndexServer>,
}

impl ReplicaReads {
    pub fn new(host: &Arc<dyn Host>, group: Arc<dyn RaftGroup>, peers: Arc<dyn PeerTransport>) -> Arc<ReplicaReads> {
        let server = Arc::new(ReadIndexServer::new(Arc::clone(&peers), host.clock()));
        Arc::new(ReplicaReads { group, peers, clock: host.clock(), following: ArcSwapOption::empty(), server })
    }

    /// Runs the timers on this executor until the value is dropped.
    pub fn start(self: &Arc<Self>, executor: &Rc<dyn Executor>) {
        let (reads, sleeper) = (Arc::downgrade(self), Rc::clone(executor));
        let tick = async move {
            while let Some(interval) = reads.upgrade().map(move |reads| until_next_period(&*reads.clock, reads.tick()))
            {
                sleeper.sleep(interval).await;
            }
        };
        executor.spawn(TaskClass::Foreground, Box::pin(tick));
    }

    fn tick(&self) -> Duration {
        if let Some(shown) = self.server.shown() {
            self.group.announce_watermark(shown.0);
        }
        let Some(reader) = self.following.load_full() else { return IDLE_TICK };
        reader.tick();
        if reader.has_readers() { BUSY_TICK } else { IDLE_TICK }
    }

    /// Consumes a frame if it is about reads. It waits for no shard and no disk.
    pub fn on_frame(&self, received: &ReceivedFrame) -> bool {
        match ReadFrame::decode(&received.frame) {
            Some(ReadFrame::Request(request)) => self.server.on_request(received.from, request),
            Some(ReadFrame::Notice(notice)) => self.following.load().iter().for_each(|reader| reader.on_notice(notice)),
            None => return false,
        }
        true
    }

    /// The reader of this node's replica. `None` while the replica leads, is closed, or has not yet
    /// reached a consistent state after it was opened.
    pub fn reader(&self) -> Option<Arc<FollowerReader>> {
        self.following.load_full().filter(|reader| reader.is_readable())
    }

    /// The clock of [`ReadLevel::freshness`]. It also runs while the machine is suspended.
    pub fn now_ns(&self) -> u64 {
        self.clock.boot_ns()
    }
}

const fn nanos(time: Duration) -> u64 {
    time.as_nanos() as u64
}
