//! The simulator state shared by its host, files and timers. One lock protects it. The lock is
//! taken for one step and never held while engine, waker or harness code runs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::task::Waker;

use corering_runtime::{IoDone, IoOp, ShardMain};
use parking_lot::{Mutex, MutexGuard};

use super::config::SimConfig;
use super::disk::{Disk, InFlightWrite, Ino};
use super::faults::{Fault, Faults};
use super::points::{CrashPoint, CrashPoints, OpKind, Phase};
use super::region::LiveRegion;
use super::rng::Rng;
use super::trace::Trace;

/// A core, or a thread outside the engine. Tasks on one lane run sequentially.
pub(super) type Lane = usize;

/// The key of a scheduled event, starting with its time. The middle word is random and breaks ties.
pub(super) type EventKey = (u64, u64, u64);

pub(super) enum SimEvent {
    Timer(Waker),
    Io(u64),
}

/// A transfer that was submitted and has not completed.
pub(super) struct InFlight {
    pub ino: Ino,
    pub path: Arc<Path>,
    pub op: IoOp,
    /// The changes up to this sequence number had completed at submission.
    pub up_to_seq: u64,
}

/// How a file was opened.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenFlags {
    pub writable: bool,
    pub direct: bool,
}

/// The completion slot of a transfer, for the task that waits on it.
#[derive(Default)]
pub(super) struct IoSlot {
    pub done: Option<IoDone>,
    pub waker: Option<Waker>,
}

pub(super) struct ShardStart {
    pub index: usize,
    pub main: ShardMain,
}

pub(super) struct ShardRecord {
    pub name: Arc<str>,
    pub lane: Lane,
    pub ended: bool,
    pub waiting: Vec<Waker>,
}

pub(super) struct SimState {
    pub config: SimConfig,
    pub seed: u64,
    pub disk: Disk,
    pub faults: Faults,
    pub faults_on: bool,
    /// No disk operation that starts before this time ends before it.
    pub disk_hangs_until: u64,
    /// When the last operation that [`Fault::Slow`] has struck ends.
    pub stalls_end: u64,
    /// Files with a lost or misdirected write.
    pub silent_faults: Vec<(String, Fault)>,
    pub trace: Trace,
    pub points: CrashPoints,
    pub now: u64,
    pub wall_offset_ms: i64,
    /// Total time that the machine was suspended. `now` does not advance meanwhile.
    pub suspended_ns: u64,
    /// Every crash starts a new epoch. Handles from older epochs are invalid.
    pub epoch: u64,
    pub crashed: Option<(CrashPoint, Phase)>,
    /// The disk state when this epoch crashed. Later writes by destructors do not affect it.
    pub crash_image: Option<DiskImage>,
    /// The lane on which a task or the driver's future is currently being polled.
    pub polling: Option<Lane>,
    pub busy_until: Vec<u64>,
    pub events: BTreeMap<EventKey, SimEvent>,
    pub in_flight: BTreeMap<u64, InFlight>,
    pub slots: BTreeMap<u64, IoSlot>,
    pub regions: Vec<LiveRegion>,
    pub handles: Vec<(Ino, Weak<()>)>,
    pub locks: BTreeMap<PathBuf, Weak<()>>,
    pub starts: Vec<ShardStart>,
    pub shards: Vec<ShardRecord>,
    next_id: u64,
    pub rng_tasks: Rng,
    pub rng_time: Rng,
    pub rng_faults: Rng,
    pub rng_host: Rng,
    pub rng_damage: Rng,
}

impl SimState {
    pub fn new(seed: u64, config: SimConfig, disk: Disk) -> SimState {
        SimState {
            trace: Trace::new(seed, config.log),
            config,
            seed,
            disk,
            faults: Faults::default(),
            faults_on: true,
            disk_hangs_until: 0,
            stalls_end: 0,
            silent_faults: Vec::new(),
            points: CrashPoints::default(),
            now: 0,
            wall_offset_ms: 0,
            suspended_ns: 0,
            epoch: 1,
            crashed: None,
            crash_image: None,
            polling: None,
            busy_until: Vec::new(),
            events: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            slots: BTreeMap::new(),
            regions: Vec::new(),
            handles: Vec::new(),
            locks: BTreeMap::new(),
            starts: Vec::new(),
            shards: Vec::new(),
            next_id: 0,
            rng_tasks: Rng::stream(seed, "tasks"),
            rng_time: Rng::stream(seed, "time"),
            rng_faults: Rng::stream(seed, "faults"),
            rng_host: Rng::stream(seed, "host"),
            rng_damage: Rng::stream(seed, "crashes"),
        }
    }

    pub fn new_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    pub fn new_lane(&mut self) -> Lane {
        self.busy_until.push(0);
        self.busy_until.len() - 1
    }

    pub fn is_dead(&self, epoch: u64) -> bool {
        self.epoch != epoch || self.crash_image.is_some()
    }

    pub fn schedule(&mut self, at: u64, due: SimEvent) -> EventKey {
        let key = (at, self.rng_time.next_u64(), self.new_id());
        self.events.insert(key, due);
        key
    }

    /// Keeps the lane that is being polled busy for `ns`.
    pub fn occupy(&mut self, ns: u64) {
        if let Some(lane) = self.polling {
            self.busy_until[lane] = self.busy_until[lane].max(self.now) + ns;
        }
    }

    pub fn is_open(&self, ino: Ino) -> bool {
        self.handles.iter().any(|(open, handle)| *open == ino && handle.strong_count() > 0)
            || self.in_flight.values().any(|flight| flight.ino == ino)
            || self.regions.iter().any(|region| region.ino == ino)
    }

    pub fn forget_unreachable(&mut self) {
        self.handles.retain(|(_, handle)| handle.strong_count() > 0);
        let open: BTreeSet<Ino> = self
            .handles
            .iter()
            .map(|(ino, _)| *ino)
            .chain(self.in_flight.values().map(|flight| flight.ino))
            .chain(self.regions.iter().map(|region| region.ino))
            .collect();
        self.disk.forget_unreachable(|ino| open.contains(&ino));
    }

    /// Whether the disk has space for `bytes` more.
    pub fn has_free_space(&self, bytes: u64) -> bool {
        match self.disk.capacity {
            Some(capacity) if bytes > 0 => self.disk.used(|ino| self.is_open(ino)) + bytes <= capacity,
            _ => true,
        }
    }

    pub fn inject_fault(&mut self, op: OpKind, path: &Path) -> Option<Fault> {
        if !self.faults_on {
            return None;
        }
        let fault = self.faults.inject(&mut self.rng_faults, op, path)?;
        *self.trace.counters.faults.entry(fault).or_default() += 1;
        if fault.is_silent() {
            self.silent_faults.push((path.display().to_string(), fault));
        }
        self.trace.mix(&[0xfa, fault as u64], || format!("fault {fault:?} {op:?} {}", path.display()));
        Some(fault)
    }

    pub fn latency(&mut self, op: OpKind, path: &Path, len: usize) -> u64 {
        let ns = self.config.latency.draw(&mut self.rng_time, op, len);
        if self.faults_on && self.faults.slow(&mut self.rng_faults, op, path) {
            *self.trace.counters.faults.entry(Fault::Slow).or_default() += 1;
            let stall_ns = ns * self.rng_time.between(10, 10_000);
            self.stalls_end = self.stalls_end.max(self.now + stall_ns);
            return stall_ns;
        }
        ns + self.disk_hangs_until.saturating_sub(self.now)
    }

    /// Records the engine's stores to shared regions as changes to their files. Returns the path of
    /// the first changed file.
    pub fn observe_regions(&mut self) -> Option<PathBuf> {
        let mut changed = None;
        let regions = std::mem::take(&mut self.regions);
        for region in &regions {
            let seq = self.disk.seq() + 1;
            let pages: Vec<_> = region.changes(self.disk.inode(region.ino)).map(|(i, page)| (i, *page)).collect();
            if pages.is_empty() {
                continue;
            }
            self.disk.next_seq();
            for (block, page) in &pages {
                self.disk.inode_mut(region.ino).store_page(seq, *block, page);
                let hash = xxhash_rust::xxh3::xxh3_64(page);
                self.trace.mix(&[0x5e, *block as u64, hash], || format!("region page {block} {hash:016x}"));
            }
            changed.get_or_insert(region.ino);
        }
        self.regions = regions.into_iter().filter(|region| !region.is_unmapped()).collect();
        let ino = changed?;
        let named = self.disk.names.walk().into_iter().find(|(_, named)| *named == ino);
        Some(PathBuf::from(named.map_or_else(|| format!("(removed, inode {ino})"), |(path, _)| path)))
    }

    /// Freezes the disk state: nothing that this epoch does takes effect any more.
    pub fn mark_crashed(&mut self) {
        if self.crash_image.is_none() {
            self.crash_image = Some(self.disk_image());
        }
    }

    /// Invalidates every handle of this epoch. Drop the returned value outside the lock.
    pub fn end_epoch(&mut self) -> impl Sized + use<> {
        self.epoch += 1;
        self.handles.clear();
        self.locks.clear();
        (
            std::mem::take(&mut self.in_flight),
            std::mem::take(&mut self.slots),
            std::mem::take(&mut self.events),
            std::mem::take(&mut self.starts),
            std::mem::take(&mut self.shards),
            std::mem::take(&mut self.regions),
        )
    }

    /// The current disk state, including in-flight writes.
    pub fn disk_image(&mut self) -> DiskImage {
        self.observe_regions();
        let torn = |flight: &InFlight| match &flight.op {
            IoOp::Write { offset, buf } | IoOp::WriteDurable { offset, buf } => {
                Some(InFlightWrite { ino: flight.ino, offset: *offset, data: Arc::from(&buf[..]) })
            }
            IoOp::Read { .. } | IoOp::SyncData => None,
        };
        DiskImage { disk: self.disk.clone(), in_flight: self.in_flight.values().filter_map(torn).collect() }
    }
}

/// The state of a disk at one moment of a run.
#[derive(Clone)]
pub struct DiskImage {
    pub(super) disk: Disk,
    in_flight: Vec<InFlightWrite>,
}

impl DiskImage {
    /// The disk that a crash at that moment leaves, with damage chosen by `seed`.
    pub fn after_crash(&self, kind: super::CrashKind, seed: u64) -> Disk {
        self.disk.after_crash(kind, seed, &self.in_flight)
    }
}

pub(super) struct SharedState {
    pub id: u64,
    state: Mutex<SimState>,
}

/// Describes an operation, for its crash point and the trace.
pub(super) struct OpInfo<'a> {
    pub kind: OpKind,
    pub path: &'a Path,
    pub offset: u64,
    pub len: usize,
    /// Hash of the written data.
    pub content: u64,
}

impl<'a> OpInfo<'a> {
    pub fn for_path(kind: OpKind, path: &'a Path) -> OpInfo<'a> {
        OpInfo { kind, path, offset: 0, len: 0, content: 0 }
    }
}

/// The panic payload that unwinds the task that reached the armed crash point.
pub(super) struct CrashUnwind;

pub(super) fn crashed_error() -> io::Error {
    io::Error::other("the simulated process is dead")
}

impl SharedState {
    pub fn new(id: u64, state: SimState) -> SharedState {
        SharedState { id, state: Mutex::new(state) }
    }

    pub fn lock(&self) -> MutexGuard<'_, SimState> {
        self.state.lock()
    }

    /// Runs `apply` as one operation of `epoch`: passes its crash point, traces it and counts it.
    pub fn perform<T>(
        &self,
        epoch: u64,
        op: &OpInfo<'_>,
        apply: impl FnOnce(&mut SimState) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = self.lock();
        if state.is_dead(epoch) {
            return Err(crashed_error());
        }
        state.observe_regions();
        let now = state.now;
        state.trace.mix(&[now, op.kind as u64, op.offset, op.len as u64, op.content], || {
            format!("{now:>12} {:?} {} {}+{}", op.kind, op.path.display(), op.offset, op.len)
        });
        if !op.kind.is_crash_point() {
            *state.trace.counters.ops.entry(op.kind).or_default() += 1;
            return apply(&mut state);
        }
        let point = CrashPoint {
            index: state.points.take_index(),
            kind: op.kind,
            path: op.path.to_path_buf(),
            offset: op.offset,
            len: op.len as u64,
        };
        state = self.pass_crash_point(state, &point, Phase::Before)?;
        let result = apply(&mut state);
        *state.trace.counters.ops.entry(op.kind).or_default() += 1;
        if op.kind != OpKind::RegionStore {
            drop(self.pass_crash_point(state, &point, Phase::After)?);
        }
        result
    }

    /// Reports a crash point to the hook, if there is one, and crashes if the point is armed.
    fn pass_crash_point<'a>(
        &'a self,
        mut state: MutexGuard<'a, SimState>,
        point: &CrashPoint,
        phase: Phase,
    ) -> io::Result<MutexGuard<'a, SimState>> {
        if state.points.watched {
            let image = state.disk_image();
            drop(state);
            super::core::call_crash_point_hook(self.id, point, phase, image);
            state = self.lock();
        }
        if !state.points.is_armed(point.index, phase) {
            return Ok(state);
        }
        state.trace.mix(&[0xdead], || format!("crashes at {point}, {phase:?}"));
        state.crashed = Some((point.clone(), phase));
        state.mark_crashed();
        let unwind = state.polling.is_some() && !std::thread::panicking();
        drop(state);
        if unwind {
            std::panic::resume_unwind(Box::new(CrashUnwind));
        }
        Err(crashed_error())
    }
}
