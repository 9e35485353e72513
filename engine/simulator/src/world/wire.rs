//! The simulated network: frames in flight, and their delay, loss, duplication and partition.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use corering_runtime::LocalFuture;
use corering_runtime::peers::{Arrived, FRAME_LEN_MAX, Full, NodeId, Peers};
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
    pub twice: u32,
    /// All frames are dropped.
    pub is_cut: bool,
    /// The number of bytes that may be in flight before frames are rejected.
    pub window: usize,
}

impl Link {
    /// A link without faults.
    pub const CALM: Link =
        Link { delay_ns: (50_000, 50_000), late_one_in: 0, lost: 0, twice: 0, is_cut: false, window: FRAME_LEN_MAX };

    /// A link whose behaviour is derived from the seed.
    pub fn of_seed(seed: u64) -> Link {
        let mut rng = Rng::stream(seed, "network");
        Link {
            delay_ns: *rng.pick(&[(20_000, 60_000), (100_000, 5_000_000), (0, 1_000), (30_000, 30_000)]),
            late_one_in: *rng.pick(&[0, 50, 1_000]),
            lost: *rng.pick(&[0, 1_000, 50_000]),
            twice: *rng.pick(&[0, 1_000, 50_000]),
            ..Link::CALM
        }
    }
}

/// Frame statistics.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Carried {
    pub sent: u64,
    pub arrived: u64,
    /// Lost at random, by a partition, or because the receiver was down.
    pub lost: u64,
    pub twice: u64,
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
struct End {
    /// Identifies the process of the node that owns this endpoint.
    opening: u64,
    is_open: bool,
    arrived: VecDeque<Arrived>,
    receiver: Option<Waker>,
}

struct Course {
    link: Link,
    sent: u64,
    newest_arrived: u64,
    bytes_under_way: usize,
    /// A seeded random number that orders simultaneous arrivals from different links. Within one
    /// link they keep the order of sending.
    rank: u64,
}

pub(super) struct Wire {
    /// The current simulated time.
    pub now: u64,
    rng: Rng,
    usual: Link,
    courses: BTreeMap<(NodeId, NodeId), Course>,
    /// Keyed by arrival time, link rank and order of sending.
    under_way: BTreeMap<(u64, u64, u64), Frame>,
    next: u64,
    ends: BTreeMap<NodeId, End>,
    pub carried: Carried,
    pub trace: u64,
}

impl Wire {
    pub fn new(seed: u64, usual: Link) -> Wire {
        Wire {
            now: 0,
            rng: Rng::stream(seed, "frames"),
            usual,
            courses: BTreeMap::new(),
            under_way: BTreeMap::new(),
            next: 0,
            ends: BTreeMap::new(),
            carried: Carried::default(),
            trace: splitmix(seed),
        }
    }

    pub fn link(&mut self, from: NodeId, to: NodeId) -> &mut Link {
        &mut self.course(from, to).link
    }

    fn course(&mut self, from: NodeId, to: NodeId) -> &mut Course {
        let (link, rng) = (self.usual, &mut self.rng);
        let new = || Course { link, sent: 0, newest_arrived: 0, bytes_under_way: 0, rank: rng.next_u64() };
        self.courses.entry((from, to)).or_insert_with(new)
    }

    /// Opens the endpoint for a new process of the node. Frames that were queued for the previous
    /// one are lost.
    pub fn open(&mut self, node: NodeId) -> u64 {
        let openings = self.ends.get(&node).map_or(0, |end| end.opening);
        self.close(node);
        self.ends.insert(node, End { opening: openings + 1, is_open: true, ..End::default() });
        openings + 1
    }

    /// Closes the endpoint of a node whose process has ended.
    pub fn close(&mut self, node: NodeId) {
        if let Some(end) = self.ends.get_mut(&node) {
            end.is_open = false;
            self.carried.lost += std::mem::take(&mut end.arrived).len() as u64;
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, bytes: Arc<[u8]>) -> Result<(), Full> {
        let course = self.course(from, to);
        let link = course.link;
        // One frame is always accepted, whatever its length.
        if course.bytes_under_way > 0 && course.bytes_under_way + bytes.len() > link.window {
            self.carried.refused += 1;
            return Err(Full);
        }
        course.sent += 1;
        let number = course.sent;
        self.carried.sent += 1;
        if link.is_cut || self.rng.per_million(link.lost) {
            self.carried.lost += 1;
            return Ok(());
        }
        let copies = if self.rng.per_million(link.twice) { 2 } else { 1 };
        self.carried.twice += copies - 1;
        for _ in 0..copies {
            let mut delay = self.rng.between(link.delay_ns.0, link.delay_ns.1);
            if link.late_one_in > 0 && self.rng.one_in(link.late_one_in) {
                delay *= self.rng.between(2, 100);
            }
            let course = self.course(from, to);
            course.bytes_under_way += bytes.len();
            let rank = course.rank;
            self.next += 1;
            let key = (self.now + delay, rank, self.next);
            self.under_way.insert(key, Frame { from, to, number, bytes: Arc::clone(&bytes) });
        }
        Ok(())
    }

    /// When the next frame arrives.
    pub fn next_at(&self) -> Option<u64> {
        self.under_way.keys().next().map(|key| key.0)
    }

    /// Delivers the next frame. Returns the waker to call after the lock is released.
    pub fn deliver(&mut self) -> Option<Waker> {
        let ((at, ..), Frame { from, to, number, bytes }) = self.under_way.pop_first()?;
        let course = self.course(from, to);
        course.bytes_under_way -= bytes.len();
        let (is_cut, is_overtaken) = (course.link.is_cut, number < course.newest_arrived);
        let end = self.ends.get_mut(&to).filter(|end| end.is_open && !is_cut);
        let Some(end) = end else {
            self.carried.lost += 1;
            return None;
        };
        end.arrived.push_back(Arrived { from, frame: bytes });
        let waker = end.receiver.take();
        let course = self.course(from, to);
        course.newest_arrived = course.newest_arrived.max(number);
        self.carried.arrived += 1;
        self.carried.overtaken += u64::from(is_overtaken);
        self.trace = splitmix(self.trace ^ splitmix(at ^ splitmix(number ^ u64::from(from.0) << 48)));
        waker
    }
}

/// The network endpoint of one process of a node.
pub(super) struct SimPeers {
    pub wire: Arc<Mutex<Wire>>,
    pub node: NodeId,
    pub opening: u64,
}

impl SimPeers {
    fn is_open(&self, wire: &Wire) -> bool {
        wire.ends.get(&self.node).is_some_and(|end| end.is_open && end.opening == self.opening)
    }
}

impl Peers for SimPeers {
    fn send(&self, to: NodeId, frame: Arc<[u8]>) -> Result<(), Full> {
        assert!(frame.len() <= FRAME_LEN_MAX, "a frame of {} bytes", frame.len());
        let mut wire = self.wire.lock();
        // Anything that a killed process still sends is dropped.
        if self.is_open(&wire) { wire.send(self.node, to, frame) } else { Ok(()) }
    }

    fn receive(&self) -> LocalFuture<'static, Arrived> {
        let end = SimPeers { wire: Arc::clone(&self.wire), ..*self };
        Box::pin(poll_fn(move |cx| {
            let mut wire = end.wire.lock();
            if !end.is_open(&wire) {
                return Poll::Pending;
            }
            let own = wire.ends.get_mut(&end.node).expect("the endpoint is open");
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
