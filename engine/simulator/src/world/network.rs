//! The simulated network: frames in flight, and their delay, loss, duplication and partition.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use corering_runtime::LocalFuture;
use corering_runtime::peers::{FRAME_LEN_MAX, NodeId, PeerTransport, ReceivedFrame, SendQueueFull};
use parking_lot::Mutex;

use crate::rng::{Rng, splitmix};

/// The behaviour of the link from one node to another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Link {
    /// The minimum and maximum delay. Frames are reordered within this range.
    pub delay_ns: (u64, u64),
    /// One in this many frames is delayed up to a hundred times longer. Zero: none.
    pub late_one_in: u64,
    /// Lost frames per million.
    pub lost: u32,
    /// Duplicated frames per million.
    pub duplicated: u32,
    /// All frames are dropped.
    pub is_partitioned: bool,
    /// The number of bytes that may be in flight before frames are rejected.
    pub window: usize,
}

impl Link {
    /// A link without faults.
    pub const RELIABLE: Link = Link {
        delay_ns: (50_000, 50_000),
        late_one_in: 0,
        lost: 0,
        duplicated: 0,
        is_partitioned: false,
        window: FRAME_LEN_MAX,
    };

    /// A link whose behaviour is derived from the seed.
    pub fn of_seed(seed: u64) -> Link {
        let mut rng = Rng::stream(seed, "network");
        Link {
            delay_ns: *rng.pick(&[(20_000, 60_000), (100_000, 5_000_000), (0, 1_000), (30_000, 30_000)]),
            late_one_in: *rng.pick(&[0, 50, 1_000]),
            lost: *rng.pick(&[0, 1_000, 50_000]),
            duplicated: *rng.pick(&[0, 1_000, 50_000]),
            ..Link::RELIABLE
        }
    }
}

/// Frame statistics.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct NetworkStats {
    pub sent: u64,
    pub arrived: u64,
    /// Lost at random, by a partition, or because the receiver was down.
    pub lost: u64,
    pub duplicated: u64,
    /// Delivered after a frame of the same link that was sent later.
    pub overtaken: u64,
    pub refused: u64,
}

struct Frame {
    from: NodeId,
    to: NodeId,
    /// Its sequence number on its link.
    number: u64,
    bytes: Arc<[u8]>,
}

#[derive(Default)]
struct Endpoint {
    /// Identifies the process of the node that owns this endpoint.
    generation: u64,
    is_open: bool,
    arrived: VecDeque<ReceivedFrame>,
    receiver: Option<Waker>,
}

struct LinkState {
    link: Link,
    sent: u64,
    newest_arrived: u64,
    bytes_in_flight: usize,
    /// A seeded random number that orders simultaneous arrivals from different links. Within one
    /// link they keep the order of sending.
    rank: u64,
}

pub(super) struct SimNetwork {
    /// The current simulated time.
    pub now: u64,
    rng: Rng,
    default_link: Link,
    links: BTreeMap<(NodeId, NodeId), LinkState>,
    /// Keyed by arrival time, link rank and order of sending.
    in_flight: BTreeMap<(u64, u64, u64), Frame>,
    next: u64,
    endpoints: BTreeMap<NodeId, Endpoint>,
    pub stats: NetworkStats,
    pub trace: u64,
}

impl SimNetwork {
    pub fn new(seed: u64, default_link: Link) -> SimNetwork {
        SimNetwork {
            now: 0,
            rng: Rng::stream(seed, "frames"),
            default_link,
            links: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            next: 0,
            endpoints: BTreeMap::new(),
            stats: NetworkStats::default(),
            trace: splitmix(seed),
        }
    }

    pub fn link(&mut self, from: NodeId, to: NodeId) -> &mut Link {
        &mut self.link_state(from, to).link
    }

    fn link_state(&mut self, from: NodeId, to: NodeId) -> &mut LinkState {
        let (link, rng) = (self.default_link, &mut self.rng);
        let new = || LinkState { link, sent: 0, newest_arrived: 0, bytes_in_flight: 0, rank: rng.next_u64() };
        self.links.entry((from, to)).or_insert_with(new)
    }

    /// Opens the endpoint for a new process of the node. Frames that were queued for the previous
    /// one are lost.
    pub fn open(&mut self, node: NodeId) -> u64 {
        let generation = self.endpoints.get(&node).map_or(0, |end| end.generation);
        self.close(node);
        self.endpoints.insert(node, Endpoint { generation: generation + 1, is_open: true, ..Endpoint::default() });
        generation + 1
    }

    /// Closes the endpoint of a node whose process has ended.
    pub fn close(&mut self, node: NodeId) {
        if let Some(end) = self.endpoints.get_mut(&node) {
            end.is_open = false;
            self.stats.lost += std::mem::take(&mut end.arrived).len() as u64;
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, bytes: Arc<[u8]>) -> Result<(), SendQueueFull> {
        let link_state = self.link_state(from, to);
        let link = link_state.link;
        // One frame is always accepted, whatever its length.
        if link_state.bytes_in_flight > 0 && link_state.bytes_in_flight + bytes.len() > link.window {
            self.stats.refused += 1;
            return Err(SendQueueFull);
        }
        link_state.sent += 1;
        let number = link_state.sent;
        self.stats.sent += 1;
        if link.is_partitioned || self.rng.per_million(link.lost) {
            self.stats.lost += 1;
            return Ok(());
        }
        let deliveries = if self.rng.per_million(link.duplicated) { 2 } else { 1 };
        self.stats.duplicated += deliveries - 1;
        for _ in 0..deliveries {
            let mut delay = self.rng.between(link.delay_ns.0, link.delay_ns.1);
            if link.late_one_in > 0 && self.rng.one_in(link.late_one_in) {
                delay *= self.rng.between(2, 100);
            }
            let link_state = self.link_state(from, to);
            link_state.bytes_in_flight += bytes.len();
            let rank = link_state.rank;
            self.next += 1;
            let key = (self.now + delay, rank, self.next);
            self.in_flight.insert(key, Frame { from, to, number, bytes: Arc::clone(&bytes) });
        }
        Ok(())
    }

    /// When the next frame arrives.
    pub fn next_at(&self) -> Option<u64> {
        self.in_flight.keys().next().map(|key| key.0)
    }

    /// Delivers the next frame. Returns the waker to call after the lock is released.
    pub fn deliver(&mut self) -> Option<Waker> {
        let ((at, ..), Frame { from, to, number, bytes }) = self.in_flight.pop_first()?;
        let link_state = self.link_state(from, to);
        link_state.bytes_in_flight -= bytes.len();
        let (is_partitioned, is_overtaken) = (link_state.link.is_partitioned, number < link_state.newest_arrived);
        let end = self.endpoints.get_mut(&to).filter(|end| end.is_open && !is_partitioned);
        let Some(end) = end else {
            self.stats.lost += 1;
            return None;
        };
        end.arrived.push_back(ReceivedFrame { from, frame: bytes });
        let waker = end.receiver.take();
        let link_state = self.link_state(from, to);
        link_state.newest_arrived = link_state.newest_arrived.max(number);
        self.stats.arrived += 1;
        self.stats.overtaken += u64::from(is_overtaken);
        self.trace = splitmix(self.trace ^ splitmix(at ^ splitmix(number ^ u64::from(from.0) << 48)));
        waker
    }
}

/// The network endpoint of one process of a node.
pub(super) struct SimPeers {
    pub wire: Arc<Mutex<SimNetwork>>,
    pub node: NodeId,
    pub generation: u64,
}

impl SimPeers {
    fn is_open(&self, wire: &SimNetwork) -> bool {
        wire.endpoints.get(&self.node).is_some_and(|end| end.is_open && end.generation == self.generation)
    }
}

impl PeerTransport for SimPeers {
    fn send(&self, to: NodeId, frame: Arc<[u8]>) -> Result<(), SendQueueFull> {
        assert!(frame.len() <= FRAME_LEN_MAX, "a frame of {} bytes", frame.len());
        let mut wire = self.wire.lock();
        // Anything that a killed process still sends is dropped.
        if self.is_open(&wire) { wire.send(self.node, to, frame) } else { Ok(()) }
    }

    fn receive(&self) -> LocalFuture<'static, ReceivedFrame> {
        let end = SimPeers { wire: Arc::clone(&self.wire), ..*self };
        Box::pin(poll_fn(move |cx| {
            let mut wire = end.wire.lock();
            if !end.is_open(&wire) {
                return Poll::Pending;
            }
            let own = wire.endpoints.get_mut(&end.node).expect("the endpoint is open");
            if let Some(arrived) = own.arrived.pop_front() {
                return Poll::Ready(arrived);
            }
            let replaced = own.receiver.replace(cx.waker().clone());
            drop(wire);
            // Not under the lock: a waker may own futures.
            drop(replaced);
            Poll::Pending
        }))
    }
}
