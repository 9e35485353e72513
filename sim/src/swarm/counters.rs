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
struct LowerBounds<T> {
    floor: T,
    durable: T,
    /// The durable value at the time when the disk lost a log write in this epoch.
    guaranteed: Option<T>,
}

impl<T: Ord + Copy + Default> LowerBounds<T> {
    fn new(found: T) -> LowerBounds<T> {
        LowerBounds { floor: found, durable: found, guaranteed: None }
    }

    fn on_ack(&mut self, value: T, durable_on_ack: bool) {
        self.floor = self.floor.max(value);
        if durable_on_ack {
            self.finish_sync(value);
        }
    }

    fn finish_sync(&mut self, floor: T) {
        self.durable = self.durable.max(floor);
    }

    /// Records a lost log write: nothing that becomes durable from now on is guaranteed to survive.
    fn on_lost_write(&mut self, misdirected: bool) {
        let guaranteed = self.guaranteed.get_or_insert(self.durable);
        *guaranteed = if misdirected { T::default() } else { *guaranteed };
    }

    /// Records the end of an epoch, by a crash or a close.
    fn on_epoch_end(&mut self, crash: Option<CrashKind>) {
        if crash == Some(CrashKind::Machine) {
            self.floor = self.durable;
        }
        if let Some(guaranteed) = self.guaranteed.take() {
            (self.floor, self.durable) = (self.floor.min(guaranteed), self.durable.min(guaranteed));
        }
    }
}

#[derive(Clone, Default, Debug)]
pub struct Counter {
    /// The value found by the last open, or less if a crash may have lost part of it.
    base: i64,
    /// Increments attempted since then and not rejected.
    attempted: i64,
    bounds: LowerBounds<i64>,
    results: BTreeSet<i64>,
}

impl Counter {
    /// Records that an increment by one is about to be submitted. Its result must exceed the
    /// returned value.
    pub fn on_invoke(&mut self) -> i64 {
        self.attempted += 1;
        self.bounds.floor
    }

    pub fn on_reject(&mut self) {
        self.attempted -= 1;
    }

    pub fn on_ack(&mut self, count: i64, above: i64, durable_on_ack: bool) -> Result<(), String> {
        if !self.results.insert(count) || count <= above || count > self.base + self.attempted {
            return Err(format!("an increment returned {count}, expected a new count above {above}; {self:?}"));
        }
        self.bounds.on_ack(count, durable_on_ack);
        Ok(())
    }

    pub fn check_read(&mut self, found: Option<&Value>) -> Result<(), String> {
        let count = count_of(found)?;
        if !(self.bounds.floor..=self.base + self.attempted).contains(&count) {
            return Err(format!("unexpected counter value {count}; {self:?}"));
        }
        self.bounds.floor = count;
        Ok(())
    }

    pub fn begin_sync(&self) -> i64 {
        self.bounds.floor
    }

    pub fn finish_sync(&mut self, floor: i64) {
        self.bounds.finish_sync(floor);
    }

    /// Records a lost log write: nothing that becomes durable from now on is guaranteed to survive.
    pub fn on_lost_write(&mut self, misdirected: bool) {
        self.bounds.on_lost_write(misdirected);
    }

    /// Records the end of an epoch, by a crash or a close.
    pub fn on_epoch_end(&mut self, crash: Option<CrashKind>) {
        self.bounds.on_epoch_end(crash);
    }

    /// Checks the value found after recovery and makes it the new base.
    pub fn check_recovered(&mut self, found: Option<&Value>) -> Result<(), String> {
        self.check_read(found)?;
        *self = Counter { base: self.bounds.floor, bounds: LowerBounds::new(self.bounds.floor), ..Counter::default() };
        Ok(())
    }
}

/// The highest fencing tokens with which a register was written.
#[derive(Clone, Default, Debug)]
pub struct Register {
    attempted: u64,
    bounds: LowerBounds<u64>,
}

impl Register {
    /// Records that a write with this token is about to be submitted.
    pub fn on_invoke(&mut self, token: u64) {
        self.attempted = self.attempted.max(token);
    }

    /// Records an acknowledged write that overwrote the token `before`.
    pub fn on_ack(&mut self, token: u64, before: u64, durable_on_ack: bool) -> Result<(), String> {
        if before > token {
            return Err(format!("a write with token {token} succeeded after one with token {before}; {self:?}"));
        }
        self.bounds.on_ack(token, durable_on_ack);
        Ok(())
    }

    pub fn begin_sync(&self) -> u64 {
        self.bounds.floor
    }

    pub fn finish_sync(&mut self, floor: u64) {
        self.bounds.finish_sync(floor);
    }

    pub fn on_lost_write(&mut self, misdirected: bool) {
        self.bounds.on_lost_write(misdirected);
    }

    pub fn on_epoch_end(&mut self, crash: Option<CrashKind>) {
        self.bounds.on_epoch_end(crash);
    }

    /// Checks the token found after recovery.
    pub fn check_recovered(&mut self, found: u64) -> Result<(), String> {
        if !(self.bounds.floor..=self.attempted).contains(&found) {
            return Err(format!("unexpected register value {found}; {self:?}"));
        }
        self.bounds = LowerBounds { guaranteed: self.bounds.guaranteed, ..LowerBounds::new(found) };
        Ok(())
    }
}

fn count_of(found: Option<&Value>) -> Result<i64, String> {
    let Some(value) = found else { return Ok(0) };
    let text = std::str::from_utf8(&value.bytes).map_err(|e| e.to_string())?;
    text.parse().map_err(|e| format!("a counter holds {text:?}: {e}"))
}
