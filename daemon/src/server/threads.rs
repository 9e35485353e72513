//! The threads that serve connections: their load reports, and connection migration between them.
//!
//! Guards: a connection belongs to one thread or is in transit between two. It migrates only when
//! it has nothing in flight (`connection.rs`).
//! Does not: decide which threads serve (`balance.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use corering_cluster::bell::Bell;
use corering_engine::ShardId;
use corering_engine::runtime::CoreUsage;
use corering_exec::counter::Counter;
use crossbeam_utils::CachePadded;
use parking_lot::Mutex;

use super::balance::{Balance, Load, Order};
use crate::connection::registry::ClientInfo;
use crate::connection::session::Carried;
use crate::connection::wire::PartedWire;
use crate::process::Process;

/// A connection in transit to another thread.
pub struct Arrival {
    pub stream: PartedWire,
    pub info: Arc<ClientInfo>,
    pub state: Carried,
}

#[derive(Default)]
struct Thread {
    /// When the thread last reported, on the server's clock. The next two fields are its usage
    /// until then.
    told_ns: AtomicU64,
    busy_ns: AtomicU64,
    sleeps: AtomicU64,
    /// Connections that sent a request, counted once per round.
    active: Counter,
    /// Where its connections must move. Zero means nowhere. Otherwise the high 32 bits are the
    /// target shard plus one, and the low 32 bits are the count. A count of `ALL` is never
    /// decremented.
    order: AtomicU64,
    arrivals: Mutex<Vec<Arrival>>,
    bell: Bell,
}

const ALL: u32 = u32::MAX;

/// A thread's counters at the last round.
#[derive(Clone, Copy, Default)]
struct Seen {
    told_ns: u64,
    usage: CoreUsage,
    active: u64,
}

struct Planner {
    /// `None` while connections stay on the thread that accepted them.
    balance: Option<Balance>,
    seen: Vec<Seen>,
    at_ns: u64,
    idle_s: Option<f64>,
}

pub struct Threads {
    threads: Vec<CachePadded<Thread>>,
    /// The number of the next balancing round.
    look: AtomicU32,
    planner: Mutex<Planner>,
}

impl Threads {
    pub fn new(count: u16) -> Threads {
        Threads {
            threads: (0..count).map(|_| CachePadded::default()).collect(),
            look: AtomicU32::new(1),
            planner: Mutex::new(Planner {
                balance: None,
                seen: vec![Seen::default(); usize::from(count)],
                at_ns: 0,
                idle_s: None,
            }),
        }
    }

    /// Each thread calls this periodically for itself.
    pub fn tell(&self, thread: ShardId, now_ns: u64, usage: CoreUsage) {
        if let Some(thread) = self.threads.get(thread.index()) {
            thread.busy_ns.store(usage.busy_ns, Ordering::Relaxed);
            thread.sleeps.store(usage.sleeps, Ordering::Relaxed);
            thread.told_ns.store(now_ns, Ordering::Relaxed);
        }
    }

    /// Counts a connection of `thread` as active, unless it was already counted in this round.
    /// Returns the round.
    pub fn count_active(&self, thread: ShardId, seen: u32) -> u32 {
        let look = self.look.load(Ordering::Relaxed);
        if look != seen
            && let Some(thread) = self.threads.get(thread.index())
        {
            thread.active.add(1);
        }
        look
    }

    /// The threads that do not move all their connections away.
    pub fn serving(&self) -> impl Iterator<Item = ShardId> {
        let serves = |thread: &Thread| thread.order.load(Ordering::Relaxed) as u32 != ALL;
        self.threads.iter().zip(0..).filter(move |(thread, _)| serves(thread)).map(|(_, at)| ShardId(at))
    }

    /// Whether `thread` must move connections to another.
    pub fn gives(&self, thread: ShardId) -> bool {
        self.threads.get(thread.index()).is_some_and(|thread| thread.order.load(Ordering::Relaxed) != 0)
    }

    /// Returns the target thread for one connection that can migrate, and counts it as moved.
    pub fn leave(&self, thread: ShardId) -> Option<ShardId> {
        let order = &self.threads.get(thread.index())?.order;
        let left = |order: u64| match order as u32 {
            ALL => Some(order),
            0 => None,
            1 => Some(0),
            _ => Some(order - 1),
        };
        let order = order.fetch_update(Ordering::Relaxed, Ordering::Relaxed, left).ok()?;
        Some(ShardId((order >> 32) as u16 - 1))
    }

    pub fn send(&self, to: ShardId, arrival: Arrival) {
        if let Some(thread) = self.threads.get(to.index()) {
            arrival.info.set_thread(to);
            thread.arrivals.lock().push(arrival);
            thread.bell.ring();
        }
    }

    /// Waits for incoming connections or for [`ServingThreads::notify_all`], and returns the
    /// connections.
    pub async fn arrivals(&self, thread: ShardId) -> Vec<Arrival> {
        let Some(thread) = self.threads.get(thread.index()) else { return Vec::new() };
        thread.bell.heard().await;
        std::mem::take(&mut *thread.arrivals.lock())
    }

    pub fn ring_all(&self) {
        self.threads.iter().for_each(|thread| thread.bell.ring());
    }

    /// Samples the threads' load and decides which of them serve. One thread calls this a few times
    /// a second. `may_migrate` allows connections to move. Returns the serving thread if there is
    /// exactly one.
    pub fn look(&self, now_ns: u64, moves: bool) -> Option<ShardId> {
        let mut planner = self.planner.lock();
        if moves != planner.balance.is_some() {
            planner.balance = moves.then(|| Balance::new(self.threads.len()));
            self.threads.iter().for_each(|thread| thread.order.store(0, Ordering::Relaxed));
        }
        let loads: Vec<Load> =
            self.threads.iter().zip(&mut planner.seen).map(|(thread, seen)| thread.since(seen)).collect();
        self.look.fetch_add(1, Ordering::Relaxed);
        let idle_s = Process::idle_seconds();
        let time = now_ns.saturating_sub(planner.at_ns).max(1) as f64 / 1e9;
        // If the idle time is unknown, assume that a processor is idle.
        let spare = idle_s.zip(planner.idle_s).map_or(f64::INFINITY, |(now, before)| (now - before) / time);
        (planner.at_ns, planner.idle_s) = (now_ns, idle_s);
        let balance = planner.balance.as_mut()?;
        for (thread, order) in balance.look(&loads, spare) {
            tracing::debug!(thread, ?order, ?loads, spare, "rebalancing connections");
            let (to, count) = match order {
                Order::Keep => (None, 0),
                Order::Give { to, count } => (Some(to), (count as u32).min(ALL - 1)),
                Order::GiveAll { to } => (Some(to), ALL),
            };
            let order = to.map_or(0, |to| (to as u64 + 1) << 32 | u64::from(count));
            self.threads[thread].order.store(order, Ordering::Relaxed);
        }
        let mut serving = self.serving();
        serving.next().filter(|_| serving.next().is_none())
    }
}

impl Thread {
    fn since(&self, seen: &mut Seen) -> Load {
        let now = Seen {
            told_ns: self.told_ns.load(Ordering::Relaxed),
            usage: CoreUsage {
                busy_ns: self.busy_ns.load(Ordering::Relaxed),
                sleeps: self.sleeps.load(Ordering::Relaxed),
            },
            active: self.active.get(),
        };
        let before = std::mem::replace(seen, now);
        let time = now.told_ns.saturating_sub(before.told_ns);
        let active = (now.active - before.active) as usize;
        if time == 0 {
            // The thread was too busy to report.
            return Load { busy: 1.0, sleeps_per_s: 0.0, active };
        }
        let used = |now: u64, before: u64| now.saturating_sub(before) as f64 / time as f64;
        let busy = used(now.usage.busy_ns, before.usage.busy_ns).min(1.0);
        Load { busy, sleeps_per_s: used(now.usage.sleeps, before.usage.sleeps) * 1e9, active }
    }
}
