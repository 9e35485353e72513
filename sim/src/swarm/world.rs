//! State that the clients of one seed share across epochs, and the classification of errors.
//!
//! Guards: an error is accepted only if a fault, a limit or a close explains it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use corering_engine::{CommitTs, Engine, Error, Expiry, Keyspace, LockLost, TxError};
use corering_simulator::{CrashKind, Fault, Sim};

use super::config::SwarmConfig;
use super::counters::{Counter, Register};
use super::ephemeral::EphemeralOracle;
use super::locks::{ClientHold, LockOracle};
use super::model::{AckedPositions, Content, Model};
use super::watches::{Key, WatchOracle};
use crate::stats::RunStats;

/// The keyspace of the counters.
pub const COUNTERS: Keyspace = Keyspace(2);
pub const COUNTER_NAMES: [&[u8]; 3] = [b"count:a", b"count:b", b"{c}:c"];

/// The oracles and fault state that the clients of one seed share across epochs.
pub struct World {
    pub sim: Sim,
    pub config: SwarmConfig,
    pub model: RefCell<Model>,
    pub counters: RefCell<Vec<Counter>>,
    pub locks: RefCell<LockOracle>,
    /// For each lock, the register that is written under its guard.
    pub registers: RefCell<Vec<Register>>,
    pub ephemeral: RefCell<EphemeralOracle>,
    pub watches: RefCell<WatchOracle>,
    /// Expired holds, as reported by the engine's callback.
    pub lost_holds: Arc<Mutex<Vec<LockLost>>>,
    pub stats: RefCell<RunStats>,
    pub next_number: Cell<u64>,
    /// Faults may be injected in this epoch.
    pub faulty: Cell<bool>,
    /// The disk is full, or was earlier in this epoch.
    pub full: Cell<bool>,
    pub closing: Cell<bool>,
    /// How far the wall clock was moved forward.
    pub jumped_ms: Cell<u64>,
    /// How far this machine's clock is behind that of the machine it was copied from.
    pub behind_ms: u64,
    /// The number of silent faults that the oracles have been notified of.
    pub silent_faults_seen: Cell<usize>,
    /// The locations of the silent faults of all epochs.
    pub damaged_files: RefCell<Vec<FaultLocation>>,
}

/// A part of the database that lost a write.
#[derive(Clone, Debug)]
pub struct FaultLocation {
    /// The path fragment that an error about it must contain.
    pub path_fragment: String,
    /// The fault may make every later open fail. A damaged table cannot, because it is verified
    /// before a manifest lists it.
    pub may_fail_open: bool,
}

impl FaultLocation {
    fn from_path(path: &str) -> FaultLocation {
        let (dir, file) = path.rsplit_once('/').unwrap_or(("", path));
        let shard = dir.split('/').next().unwrap_or("");
        match (dir.ends_with("/tables"), file) {
            (true, _) => FaultLocation { path_fragment: path.to_owned(), may_fail_open: false },
            // A manifest that a later crash rolled back lists files of its shard that no longer
            // exist.
            (false, "manifest") => FaultLocation { path_fragment: format!("{shard}/"), may_fail_open: true },
            // The same holds for the superblock, for any file.
            (false, "superblock") => FaultLocation { path_fragment: String::new(), may_fail_open: true },
            // A record that the journal lost is missing from some log.
            (false, "journal") => FaultLocation { path_fragment: String::new(), may_fail_open: true },
            // A log spans all its segments.
            (false, _) => FaultLocation { path_fragment: dir.to_owned(), may_fail_open: true },
        }
    }
}

/// Everything acknowledged at the start of a sync, which the sync must make durable.
pub struct SyncPoint {
    writes: AckedPositions,
    counts: Vec<i64>,
    tokens: Vec<u64>,
    holds: Vec<ClientHold>,
    ephemeral: BTreeMap<Vec<u8>, usize>,
    watches: Vec<(CommitTs, Key)>,
}

/// The outcome of a call.
pub enum Outcome<T> {
    Done(T),
    /// The call had no effect.
    Rejected,
    /// The call may have taken effect.
    Unknown,
}

impl World {
    /// Clones the oracles for another machine that has a copy of the disk.
    pub fn copied_to(&self, sim: &Sim) -> World {
        World {
            sim: sim.clone(),
            config: self.config.clone(),
            model: self.model.clone(),
            counters: self.counters.clone(),
            locks: self.locks.clone(),
            registers: self.registers.clone(),
            ephemeral: self.ephemeral.clone(),
            watches: self.watches.clone(),
            lost_holds: Arc::default(),
            stats: RefCell::default(),
            next_number: self.next_number.clone(),
            faulty: Cell::new(false),
            full: Cell::new(false),
            closing: Cell::new(false),
            jumped_ms: self.jumped_ms.clone(),
            behind_ms: self.now_ms(),
            silent_faults_seen: Cell::new(0),
            damaged_files: self.damaged_files.clone(),
        }
    }

    /// Records the start of a call whose success makes everything acknowledged so far durable.
    pub fn begin_sync(&self) -> SyncPoint {
        SyncPoint {
            writes: self.model.borrow().begin_sync(),
            counts: self.counters.borrow().iter().map(Counter::begin_sync).collect(),
            tokens: self.registers.borrow().iter().map(Register::begin_sync).collect(),
            holds: self.locks.borrow().begin_sync(),
            ephemeral: self.ephemeral.borrow().begin_sync(),
            watches: self.watches.borrow().begin_sync(),
        }
    }

    pub fn finish_sync(&self, sync_point: SyncPoint) {
        self.model.borrow_mut().finish_sync(sync_point.writes);
        self.counters
            .borrow_mut()
            .iter_mut()
            .zip(sync_point.counts)
            .for_each(|(counter, floor)| counter.finish_sync(floor));
        let mut registers = self.registers.borrow_mut();
        registers.iter_mut().zip(sync_point.tokens).for_each(|(register, floor)| register.finish_sync(floor));
        self.locks.borrow_mut().finish_sync(sync_point.holds);
        self.ephemeral.borrow_mut().finish_sync(sync_point.ephemeral);
        self.watches.borrow_mut().finish_sync(sync_point.watches);
    }

    /// The monotonic time that leases and sessions are measured in.
    pub fn now_ms(&self) -> u64 {
        self.behind_ms + self.sim.now_ns() / 1_000_000
    }

    /// Registers a callback that records every hold that expires.
    pub fn track_lost_holds(&self, engine: &Engine) {
        let lost_holds = Arc::clone(&self.lost_holds);
        engine
            .client()
            .on_lock_lost(move |notice| lost_holds.lock().unwrap_or_else(PoisonError::into_inner).push(notice.clone()));
    }

    pub fn take_lost_holds(&self) -> Vec<LockLost> {
        std::mem::take(&mut *self.lost_holds.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Records the end of an epoch, by a crash or a close.
    pub fn on_epoch_end(&self, crash: Option<CrashKind>) {
        self.model.borrow_mut().on_epoch_end(crash);
        self.counters.borrow_mut().iter_mut().for_each(|counter| counter.on_epoch_end(crash));
        self.registers.borrow_mut().iter_mut().for_each(|register| register.on_epoch_end(crash));
        self.locks.borrow_mut().on_epoch_end(crash);
        self.ephemeral.borrow_mut().on_epoch_end(crash);
        self.watches.borrow_mut().on_epoch_end(crash);
        drop(self.take_lost_holds());
    }

    /// Notifies the oracles of new silent faults. Call it before they see any result, so that they
    /// record what was durable at the time of the fault.
    pub fn poll_silent_faults(&self) {
        for (path, fault) in self.sim.silent_faults(self.silent_faults_seen.get()) {
            self.silent_faults_seen.set(self.silent_faults_seen.get() + 1);
            let of_log = path.strip_prefix("shard-").filter(|_| path.ends_with(".seg"));
            let of_log = of_log.map(|shard| shard[..4].parse().expect("a shard directory's name contains its number"));
            // The journal may hold the tail of any log.
            let all = if path == "journal" { 0..*self.config.shard_counts.iter().max().unwrap_or(&0) } else { 0..0 };
            for shard in of_log.into_iter().chain(all) {
                // A misdirected write may have overwritten durable data.
                let misdirected = fault == Fault::MisdirectedWrite;
                self.model.borrow_mut().on_lost_write(shard, misdirected);
                self.counters.borrow_mut().iter_mut().for_each(|counter| counter.on_lost_write(misdirected));
                self.registers.borrow_mut().iter_mut().for_each(|register| register.on_lost_write(misdirected));
                self.locks.borrow_mut().on_lost_write();
                self.ephemeral.borrow_mut().on_lost_write(misdirected);
                self.watches.borrow_mut().on_lost_write();
            }
            self.damaged_files.borrow_mut().push(FaultLocation::from_path(&path));
        }
    }

    /// Whether the error names a location that had a silent fault.
    pub fn names_silent_fault(&self, error: &Error, permanent: bool) -> bool {
        self.poll_silent_faults();
        let message = error.to_string();
        matches!(error, Error::Corrupt { .. } | Error::Incompatible { .. } | Error::Io { .. })
            && self
                .damaged_files
                .borrow()
                .iter()
                .any(|p| message.contains(&p.path_fragment) && (p.may_fail_open || !permanent))
    }

    pub fn classify<T>(&self, what: &str, result: Result<T, Error>) -> Result<Outcome<T>, String> {
        self.poll_silent_faults();
        let mut stats = self.stats.borrow_mut();
        match result {
            Ok(value) => Ok(Outcome::Done(value)),
            Err(Error::Busy { .. }) => {
                stats.record_rejection("busy");
                Ok(Outcome::Rejected)
            }
            Err(Error::NoSpace { .. }) if self.full.get() || self.faulty.get() => {
                stats.record_rejection("no space");
                Ok(Outcome::Rejected)
            }
            // Segments or tables could not be created for a long time. Writes that would wait for
            // them get the cause.
            Err(error @ Error::Io { .. }) if self.faulty.get() && !error.may_have_committed() => {
                stats.record_rejection("background failure");
                Ok(Outcome::Rejected)
            }
            // A table that fails verification is discarded and rewritten.
            Err(error @ Error::Corrupt { .. }) if self.names_silent_fault(&error, false) => {
                stats.record_rejection("silent fault detected");
                Ok(Outcome::Rejected)
            }
            // The transaction conflicted with another, or was open for too long.
            Err(Error::Tx(tx_error)) if tx_error.is_retryable() || matches!(tx_error, TxError::TooOld { .. }) => {
                stats.record_rejection("conflict");
                Ok(Outcome::Rejected)
            }
            Err(Error::Closed) if self.closing.get() => {
                stats.record_rejection("closed");
                Ok(Outcome::Rejected)
            }
            Err(Error::Poisoned(_)) if self.faulty.get() => {
                stats.record_rejection("poisoned");
                Ok(Outcome::Unknown)
            }
            Err(error) => Err(format!("{what}: {error}")),
        }
    }

    /// Classifies the result of a call that disk faults may fail as a whole, such as a checkpoint.
    /// Returns whether it succeeded.
    pub fn classify_maintenance(&self, what: &str, result: Result<(), Error>) -> Result<bool, String> {
        match result {
            Err(error @ Error::Io { .. }) if self.faulty.get() || (self.full.get() && error.is_no_space()) => {
                self.stats.borrow_mut().record_rejection("checkpoint failed");
                Ok(false)
            }
            other => Ok(matches!(self.classify(what, other)?, Outcome::Done(()))),
        }
    }

    pub fn content(&self, len: usize, expiry: Expiry) -> Content {
        let number = self.next_number.replace(self.next_number.get() + 1);
        let mut bytes = vec![number as u8; len.max(8)];
        bytes[..8].copy_from_slice(&number.to_le_bytes());
        Content { bytes: bytes.into(), expiry }
    }
}
