//! The threads that serve connections: their load reports, and connection migration between them.
//!
//! Guards: a connection belongs to one thread or is in transit between two. It migrates only when
//! it has nothing in flight (`connection.rs`).
//! Does not: decide which threads serve (`balance.rs`).

use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use corering_cluster::notifier::Notifier;
use corering_engine::ShardId;
use corering_engine::runtime::CoreUsage;
use corering_exec::counter::Counter;
use crossbeam_utils::CachePadded;
use parking_lot::Mutex;

use super::balance::{Balancer, Directive, ThreadLoad};
use crate::connection::registry::ClientInfo;
use crate::connection::session::MigratedSession;
use crate::connection::transport::DetachedTransport;
use crate::process::Process;

/// A connection in transit to another thread.
pub struct MigratingConnection {
    pub stream: DetachedTransport,
    pub info: Arc<ClientInfo>,
    pub state: MigratedSession,
}

/// A connection that the console makes on behalf of a browser.
pub struct ConsoleConnection {
    /// The server's end of a socket pair.
    pub socket: UnixStream,
    pub browser: SocketAddr,
}

#[derive(Default)]
struct ThreadSlot {
    /// When the thread last reported, on the server's clock. The next two fields are its usage
    /// until then.
    reported_ns: AtomicU64,
    busy_ns: AtomicU64,
    sleeps: AtomicU64,
    /// Connections that sent a request, counted once per round.
    active: Counter,
    /// Where its connections must move. Zero means nowhere. Otherwise the high 32 bits are the
    /// target shard plus one, and the low 32 bits are the count. A count of `ALL` is never
    /// decremented.
    directive: AtomicU64,
    incoming: Mutex<Vec<MigratingConnection>>,
    notifier: Notifier,
}

const ALL: u32 = u32::MAX;

/// A thread's counters at the last round.
#[derive(Clone, Copy, Default)]
struct LoadSample {
    reported_ns: u64,
    usage: CoreUsage,
    active: u64,
}

struct Planner {
    /// `None` while connections stay on the thread that accepted them.
    balancer: Option<Balancer>,
    samples: Vec<LoadSample>,
    at_ns: u64,
    idle_s: Option<f64>,
}

pub struct ServingThreads {
    threads: Vec<CachePadded<ThreadSlot>>,
    /// The number of the next balancing round.
    round: AtomicU32,
    planner: Mutex<Planner>,
    from_console: Mutex<Vec<ConsoleConnection>>,
}

impl ServingThreads {
    pub fn new(count: u16) -> ServingThreads {
        ServingThreads {
            threads: (0..count).map(|_| CachePadded::default()).collect(),
            round: AtomicU32::new(1),
            from_console: Mutex::default(),
            planner: Mutex::new(Planner {
                balancer: None,
                samples: vec![LoadSample::default(); usize::from(count)],
                at_ns: 0,
                idle_s: None,
            }),
        }
    }

    /// Each thread calls this periodically for itself.
    pub fn report_usage(&self, thread: ShardId, now_ns: u64, usage: CoreUsage) {
        if let Some(thread) = self.threads.get(thread.index()) {
            thread.busy_ns.store(usage.busy_ns, Ordering::Relaxed);
            thread.sleeps.store(usage.sleeps, Ordering::Relaxed);
            thread.reported_ns.store(now_ns, Ordering::Relaxed);
        }
    }

    /// Counts a connection of `thread` as active, unless it was already counted in this round.
    /// Returns the round.
    pub fn count_active(&self, thread: ShardId, last_round: u32) -> u32 {
        let round = self.round.load(Ordering::Relaxed);
        if round != last_round
            && let Some(thread) = self.threads.get(thread.index())
        {
            thread.active.add(1);
        }
        round
    }

    /// The threads that do not move all their connections away.
    pub fn serving(&self) -> impl Iterator<Item = ShardId> {
        let serves = |thread: &ThreadSlot| thread.directive.load(Ordering::Relaxed) as u32 != ALL;
        self.threads.iter().zip(0..).filter(move |(thread, _)| serves(thread)).map(|(_, at)| ShardId(at))
    }

    /// Whether `thread` must move connections to another.
    pub fn should_migrate(&self, thread: ShardId) -> bool {
        self.threads.get(thread.index()).is_some_and(|thread| thread.directive.load(Ordering::Relaxed) != 0)
    }

    /// Returns the target thread for one connection that can migrate, and counts it as moved.
    pub fn take_migration_target(&self, thread: ShardId) -> Option<ShardId> {
        let directive = &self.threads.get(thread.index())?.directive;
        let decrement = |directive: u64| match directive as u32 {
            ALL => Some(directive),
            0 => None,
            1 => Some(0),
            _ => Some(directive - 1),
        };
        let directive = directive.try_update(Ordering::Relaxed, Ordering::Relaxed, decrement).ok()?;
        Some(ShardId((directive >> 32) as u16 - 1))
    }

    pub fn send(&self, to: ShardId, migration: MigratingConnection) {
        if let Some(thread) = self.threads.get(to.index()) {
            migration.info.set_thread(to);
            thread.incoming.lock().push(migration);
            thread.notifier.notify();
        }
    }

    /// Waits for incoming connections or for [`ServingThreads::notify_all`], and returns the
    /// connections.
    pub async fn take_incoming(&self, thread: ShardId) -> Vec<MigratingConnection> {
        let Some(thread) = self.threads.get(thread.index()) else { return Vec::new() };
        thread.notifier.notified().await;
        std::mem::take(&mut *thread.incoming.lock())
    }

    pub fn send_from_console(&self, connection: ConsoleConnection) {
        self.from_console.lock().push(connection);
        self.threads[self.serving().next().map_or(0, |thread| thread.index())].notifier.notify();
    }

    pub fn take_from_console(&self) -> Vec<ConsoleConnection> {
        std::mem::take(&mut *self.from_console.lock())
    }

    pub fn notify_all(&self) {
        self.threads.iter().for_each(|thread| thread.notifier.notify());
    }

    /// Samples the threads' load and decides which of them serve. One thread calls this a few times
    /// a second. `may_migrate` allows connections to move. Returns the serving thread if there is
    /// exactly one.
    pub fn rebalance(&self, now_ns: u64, may_migrate: bool) -> Option<ShardId> {
        let mut planner = self.planner.lock();
        if may_migrate != planner.balancer.is_some() {
            planner.balancer = may_migrate.then(|| Balancer::new(self.threads.len()));
            self.threads.iter().for_each(|thread| thread.directive.store(0, Ordering::Relaxed));
        }
        let loads: Vec<ThreadLoad> =
            self.threads.iter().zip(&mut planner.samples).map(|(thread, seen)| thread.load_since(seen)).collect();
        self.round.fetch_add(1, Ordering::Relaxed);
        let idle_s = Process::idle_seconds();
        let elapsed = now_ns.saturating_sub(planner.at_ns).max(1) as f64 / 1e9;
        // If the idle time is unknown, assume that a processor is idle.
        let spare = idle_s.zip(planner.idle_s).map_or(f64::INFINITY, |(now, before)| (now - before) / elapsed);
        (planner.at_ns, planner.idle_s) = (now_ns, idle_s);
        let balancer = planner.balancer.as_mut()?;
        for (thread, order) in balancer.rebalance(&loads, spare) {
            tracing::debug!(thread, ?order, ?loads, spare, "rebalancing connections");
            let (to, count) = match order {
                Directive::Keep => (None, 0),
                Directive::Move { to, count } => (Some(to), (count as u32).min(ALL - 1)),
                Directive::MoveAll { to } => (Some(to), ALL),
            };
            let directive = to.map_or(0, |to| (to as u64 + 1) << 32 | u64::from(count));
            self.threads[thread].directive.store(directive, Ordering::Relaxed);
        }
        let mut serving = self.serving();
        serving.next().filter(|_| serving.next().is_none())
    }
}

impl ThreadSlot {
    fn load_since(&self, previous: &mut LoadSample) -> ThreadLoad {
        let now = LoadSample {
            reported_ns: self.reported_ns.load(Ordering::Relaxed),
            usage: CoreUsage {
                busy_ns: self.busy_ns.load(Ordering::Relaxed),
                sleeps: self.sleeps.load(Ordering::Relaxed),
            },
            active: self.active.get(),
        };
        let before = std::mem::replace(previous, now);
        let elapsed = now.reported_ns.saturating_sub(before.reported_ns);
        let active = (now.active - before.active) as usize;
        if elapsed == 0 {
            // The thread was too busy to report.
            return ThreadLoad { busy: 1.0, sleeps_per_s: 0.0, active };
        }
        let used = |now: u64, before: u64| now.saturating_sub(before) as f64 / elapsed as f64;
        let busy = used(now.usage.busy_ns, before.usage.busy_ns).min(1.0);
        ThreadLoad { busy, sleeps_per_s: used(now.usage.sleeps, before.usage.sleeps) * 1e9, active }
    }
}
