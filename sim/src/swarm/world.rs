//! State that the clients of one seed share across epochs, and the classification of errors.
//!
//! Guards: an error is accepted only if a fault, a limit or a close explains it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use corering_engine::{CommitTs, Engine, Error, Expiry, Keyspace, LockLost, TxError};
use corering_simulator::{CrashKind, Fault, Sim};

use super::changes::{Changes, Key};
use super::counters::{Counter, Register};
use super::locks::{Belief, Locks};
use super::mix::Mix;
use super::model::{Answered, Content, Model};
use super::owned::Owned;
use crate::account::Account;

/// The keyspace of the counters.
pub const COUNTERS: Keyspace = Keyspace(2);
pub const COUNTER_NAMES: [&[u8]; 3] = [b"count:a", b"count:b", b"{c}:c"];

/// The oracles and fault state that the clients of one seed share across epochs.
pub struct World {
    pub sim: Sim,
    pub mix: Mix,
    pub model: RefCell<Model>,
    pub counters: RefCell<Vec<Counter>>,
    pub locks: RefCell<Locks>,
    /// For each lock, the register that is written under its guard.
    pub registers: RefCell<Vec<Register>>,
    pub owned: RefCell<Owned>,
    pub changes: RefCell<Changes>,
    /// Expired holds, as reported by the engine's callback.
    pub lost: Arc<Mutex<Vec<LockLost>>>,
    pub account: RefCell<Account>,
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
    pub lies_noticed: Cell<usize>,
    /// The locations of the silent faults of all epochs.
    pub lied_of: RefCell<Vec<Place>>,
}

/// A part of the database that lost a write.
#[derive(Clone, Debug)]
pub struct Place {
    /// The path fragment that an error about it must contain.
    pub named: String,
    /// The fault may make every later open fail. A damaged table cannot, because it is verified
    /// before a manifest lists it.
    pub may_refuse: bool,
}

impl Place {
    fn of(path: &str) -> Place {
        let (dir, file) = path.rsplit_once('/').unwrap_or(("", path));
        let shard = dir.split('/').next().unwrap_or("");
        match (dir.ends_with("/tables"), file) {
            (true, _) => Place { named: path.to_owned(), may_refuse: false },
            // A manifest that a later crash rolled back lists files of its shard that no longer
            // exist.
            (false, "manifest") => Place { named: format!("{shard}/"), may_refuse: true },
            // The same holds for the superblock, for any file.
            (false, "superblock") => Place { named: String::new(), may_refuse: true },
            // A record that the journal lost is missing from some log.
            (false, "journal") => Place { named: String::new(), may_refuse: true },
            // A log spans all its segments.
            (false, _) => Place { named: dir.to_owned(), may_refuse: true },
        }
    }
}

/// Everything acknowledged at the start of a sync, which the sync must make durable.
pub struct Promise {
    writes: Answered,
    counts: Vec<i64>,
    tokens: Vec<u64>,
    holds: Vec<Belief>,
    owned: BTreeMap<Vec<u8>, usize>,
    changes: Vec<(CommitTs, Key)>,
}

/// The outcome of a call.
pub enum Outcome<T> {
    Done(T),
    /// The call had no effect.
    Refused,
    /// The call may have taken effect.
    Unknown,
}

impl World {
    /// Clones the oracles for another machine that has a copy of the disk.
    pub fn copied_to(&self, sim: &Sim) -> World {
        World {
            sim: sim.clone(),
            mix: self.mix.clone(),
            model: self.model.clone(),
            counters: self.counters.clone(),
            locks: self.locks.clone(),
            registers: self.registers.clone(),
            owned: self.owned.clone(),
            changes: self.changes.clone(),
            lost: Arc::default(),
            account: RefCell::default(),
            next_number: self.next_number.clone(),
            faulty: Cell::new(false),
            full: Cell::new(false),
            closing: Cell::new(false),
            jumped_ms: self.jumped_ms.clone(),
            behind_ms: self.now_ms(),
            lies_noticed: Cell::new(0),
            lied_of: self.lied_of.clone(),
        }
    }

    /// Records the start of a call whose success makes everything acknowledged so far durable.
    pub fn promises(&self) -> Promise {
        Promise {
            writes: self.model.borrow().sync_begins(),
            counts: self.counters.borrow().iter().map(Counter::sync_begins).collect(),
            tokens: self.registers.borrow().iter().map(Register::sync_begins).collect(),
            holds: self.locks.borrow().sync_begins(),
            owned: self.owned.borrow().sync_begins(),
            changes: self.changes.borrow().sync_begins(),
        }
    }

    pub fn promised(&self, promise: Promise) {
        self.model.borrow_mut().synced(promise.writes);
        self.counters.borrow_mut().iter_mut().zip(promise.counts).for_each(|(counter, floor)| counter.synced(floor));
        let mut registers = self.registers.borrow_mut();
        registers.iter_mut().zip(promise.tokens).for_each(|(register, floor)| register.synced(floor));
        self.locks.borrow_mut().synced(promise.holds);
        self.owned.borrow_mut().synced(promise.owned);
        self.changes.borrow_mut().synced(promise.changes);
    }

    /// The monotonic time that leases and sessions are measured in.
    pub fn now_ms(&self) -> u64 {
        self.behind_ms + self.sim.now_ns() / 1_000_000
    }

    /// Registers a callback that records every hold that expires.
    pub fn listen(&self, engine: &Engine) {
        let lost = Arc::clone(&self.lost);
        engine
            .client()
            .on_lock_lost(move |told| lost.lock().unwrap_or_else(PoisonError::into_inner).push(told.clone()));
    }

    pub fn take_lost(&self) -> Vec<LockLost> {
        std::mem::take(&mut *self.lost.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Records the end of an epoch, by a crash or a close.
    pub fn life_ended(&self, death: Option<CrashKind>) {
        self.model.borrow_mut().ended(death);
        self.counters.borrow_mut().iter_mut().for_each(|counter| counter.ended(death));
        self.registers.borrow_mut().iter_mut().for_each(|register| register.ended(death));
        self.locks.borrow_mut().ended(death);
        self.owned.borrow_mut().ended(death);
        self.changes.borrow_mut().ended(death);
        drop(self.take_lost());
    }

    /// Notifies the oracles of new silent faults. Call it before they see any result, so that they
    /// record what was durable at the time of the fault.
    pub fn notice_lies(&self) {
        for (path, fault) in self.sim.lies(self.lies_noticed.get()) {
            self.lies_noticed.set(self.lies_noticed.get() + 1);
            let of_log = path.strip_prefix("shard-").filter(|_| path.ends_with(".seg"));
            let of_log = of_log.map(|shard| shard[..4].parse().expect("a shard directory's name contains its number"));
            // The journal may hold the tail of any log.
            let all = if path == "journal" { 0..*self.mix.shard_counts.iter().max().unwrap_or(&0) } else { 0..0 };
            for shard in of_log.into_iter().chain(all) {
                // A misdirected write may have overwritten durable data.
                let astray = fault == Fault::MisdirectedWrite;
                self.model.borrow_mut().lied(shard, astray);
                self.counters.borrow_mut().iter_mut().for_each(|counter| counter.lied(astray));
                self.registers.borrow_mut().iter_mut().for_each(|register| register.lied(astray));
                self.locks.borrow_mut().lied();
                self.owned.borrow_mut().lied(astray);
                self.changes.borrow_mut().lied();
            }
            self.lied_of.borrow_mut().push(Place::of(&path));
        }
    }

    /// Whether the error names a location that had a silent fault.
    pub fn tells_of_a_lie(&self, error: &Error, for_good: bool) -> bool {
        self.notice_lies();
        let said = error.to_string();
        matches!(error, Error::Corrupt { .. } | Error::Incompatible { .. } | Error::Io { .. })
            && self.lied_of.borrow().iter().any(|p| said.contains(&p.named) && (p.may_refuse || !for_good))
    }

    pub fn judge<T>(&self, what: &str, result: Result<T, Error>) -> Result<Outcome<T>, String> {
        self.notice_lies();
        let mut account = self.account.borrow_mut();
        match result {
            Ok(value) => Ok(Outcome::Done(value)),
            Err(Error::Busy { .. }) => {
                account.refusal("busy");
                Ok(Outcome::Refused)
            }
            Err(Error::NoSpace { .. }) if self.full.get() || self.faulty.get() => {
                account.refusal("no space");
                Ok(Outcome::Refused)
            }
            // Segments or tables could not be created for a long time. Writes that would wait for
            // them get the cause.
            Err(error @ Error::Io { .. }) if self.faulty.get() && !error.may_have_committed() => {
                account.refusal("background failure");
                Ok(Outcome::Refused)
            }
            // A table that fails verification is discarded and rewritten.
            Err(error @ Error::Corrupt { .. }) if self.tells_of_a_lie(&error, false) => {
                account.refusal("silent fault detected");
                Ok(Outcome::Refused)
            }
            // The transaction conflicted with another, or was open for too long.
            Err(Error::Tx(refusal)) if refusal.is_retryable() || matches!(refusal, TxError::TooOld { .. }) => {
                account.refusal("conflict");
                Ok(Outcome::Refused)
            }
            Err(Error::Closed) if self.closing.get() => {
                account.refusal("closed");
                Ok(Outcome::Refused)
            }
            Err(Error::Poisoned(_)) if self.faulty.get() => {
                account.refusal("poisoned");
                Ok(Outcome::Unknown)
            }
            Err(error) => Err(format!("{what}: {error}")),
        }
    }

    /// Classifies the result of a call that disk faults may fail as a whole, such as a checkpoint.
    /// Returns whether it succeeded.
    pub fn excuse(&self, what: &str, result: Result<(), Error>) -> Result<bool, String> {
        match result {
            Err(error @ Error::Io { .. }) if self.faulty.get() || (self.full.get() && error.is_no_space()) => {
                self.account.borrow_mut().refusal("checkpoint failed");
                Ok(false)
            }
            other => Ok(matches!(self.judge(what, other)?, Outcome::Done(()))),
        }
    }

    pub fn content(&self, len: usize, expiry: Expiry) -> Content {
        let number = self.next_number.replace(self.next_number.get() + 1);
        let mut bytes = vec![number as u8; len.max(8)];
        bytes[..8].copy_from_slice(&number.to_le_bytes());
        Content { bytes: bytes.into(), expiry }
    }
}
