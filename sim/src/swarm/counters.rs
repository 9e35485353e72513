//! Oracles for keys that all clients write concurrently.
//!
//! Guards: a counter never returns the same count twice, never goes back and never loses an
//! acknowledged increment. A lock's register holds the fencing token of its last write, and that
//! token never decreases.

use std::collections::BTreeSet;

use corering_engine::Value;
use corering_simulator::CrashKind;

/// Lower bounds for a value that only increases.
#[derive(Clone, Copy, Default, Debug)]
struct Reached<T> {
    floor: T,
    durable: T,
    /// The durable value at the time when the disk lost a log write in this epoch.
    owed: Option<T>,
}

impl<T: Ord + Copy + Default> Reached<T> {
    fn of(found: T) -> Reached<T> {
        Reached { floor: found, durable: found, owed: None }
    }

    fn answered(&mut self, value: T, at_sync: bool) {
        self.floor = self.floor.max(value);
        if at_sync {
            self.synced(value);
        }
    }

    fn synced(&mut self, floor: T) {
        self.durable = self.durable.max(floor);
    }

    /// Records a lost log write: nothing that becomes durable from now on is guaranteed to survive.
    fn lied(&mut self, astray: bool) {
        let owed = self.owed.get_or_insert(self.durable);
        *owed = if astray { T::default() } else { *owed };
    }

    /// Records the end of an epoch, by a crash or a close.
    fn ended(&mut self, death: Option<CrashKind>) {
        if death == Some(CrashKind::Machine) {
            self.floor = self.durable;
        }
        if let Some(owed) = self.owed.take() {
            (self.floor, self.durable) = (self.floor.min(owed), self.durable.min(owed));
        }
    }
}

#[derive(Clone, Default, Debug)]
pub struct Counter {
    /// The value found by the last open, or less if a crash may have lost part of it.
    base: i64,
    /// Increments attempted since then and not rejected.
    tried: i64,
    reached: Reached<i64>,
    answers: BTreeSet<i64>,
}

impl Counter {
    /// Records that an increment by one is about to be submitted. Its result must exceed the
    /// returned value.
    pub fn begin(&mut self) -> i64 {
        self.tried += 1;
        self.reached.floor
    }

    pub fn refused(&mut self) {
        self.tried -= 1;
    }

    pub fn answered(&mut self, count: i64, above: i64, at_sync: bool) -> Result<(), String> {
        if !self.answers.insert(count) || count <= above || count > self.base + self.tried {
            return Err(format!("an increment returned {count}, expected a new count above {above}; {self:?}"));
        }
        self.reached.answered(count, at_sync);
        Ok(())
    }

    pub fn read(&mut self, found: Option<&Value>) -> Result<(), String> {
        let count = count_of(found)?;
        if !(self.reached.floor..=self.base + self.tried).contains(&count) {
            return Err(format!("unexpected counter value {count}; {self:?}"));
        }
        self.reached.floor = count;
        Ok(())
    }

    pub fn sync_begins(&self) -> i64 {
        self.reached.floor
    }

    pub fn synced(&mut self, floor: i64) {
        self.reached.synced(floor);
    }

    /// Records a lost log write: nothing that becomes durable from now on is guaranteed to survive.
    pub fn lied(&mut self, astray: bool) {
        self.reached.lied(astray);
    }

    /// Records the end of an epoch, by a crash or a close.
    pub fn ended(&mut self, death: Option<CrashKind>) {
        self.reached.ended(death);
    }

    /// Checks the value found after recovery and makes it the new base.
    pub fn recovered(&mut self, found: Option<&Value>) -> Result<(), String> {
        self.read(found)?;
        *self = Counter { base: self.reached.floor, reached: Reached::of(self.reached.floor), ..Counter::default() };
        Ok(())
    }
}

/// The highest fencing tokens with which a register was written.
#[derive(Clone, Default, Debug)]
pub struct Register {
    tried: u64,
    reached: Reached<u64>,
}

impl Register {
    /// Records that a write with this token is about to be submitted.
    pub fn begin(&mut self, token: u64) {
        self.tried = self.tried.max(token);
    }

    /// Records an acknowledged write that overwrote the token `before`.
    pub fn answered(&mut self, token: u64, before: u64, at_sync: bool) -> Result<(), String> {
        if before > token {
            return Err(format!("a write with token {token} succeeded after one with token {before}; {self:?}"));
        }
        self.reached.answered(token, at_sync);
        Ok(())
    }

    pub fn sync_begins(&self) -> u64 {
        self.reached.floor
    }

    pub fn synced(&mut self, floor: u64) {
        self.reached.synced(floor);
    }

    pub fn lied(&mut self, astray: bool) {
        self.reached.lied(astray);
    }

    pub fn ended(&mut self, death: Option<CrashKind>) {
        self.reached.ended(death);
    }

    /// Checks the token found after recovery.
    pub fn recovered(&mut self, found: u64) -> Result<(), String> {
        if !(self.reached.floor..=self.tried).contains(&found) {
            return Err(format!("unexpected register value {found}; {self:?}"));
        }
        self.reached = Reached { owed: self.reached.owed, ..Reached::of(found) };
        Ok(())
    }
}

fn count_of(found: Option<&Value>) -> Result<i64, String> {
    let Some(value) = found else { return Ok(0) };
    let text = std::str::from_utf8(&value.bytes).map_err(|e| e.to_string())?;
    text.parse().map_err(|e| format!("a counter holds {text:?}: {e}"))
}
