//! The oracle for ephemeral keys, which end with their session, and for sequential keys.
//!
//! Guards: an ephemeral key exists as long as its session can be relied on, across crashes too if
//! it was durable. It is never visible after the end of its session was acknowledged. Sequence
//! numbers are unique and increase within a prefix, across all epochs.
//!
//! Each key has one writer, so its history is a list. A read is consistent if it matches a position
//! that is still possible.

use std::collections::{BTreeMap, BTreeSet};

use corering_engine::{Keyspace, Made, SessionId, Value};
use corering_simulator::CrashKind;

use super::locks::Locks;
use super::model::number_of;

pub const OWNED: Keyspace = Keyspace(4);
pub const PREFIXES: [&[u8]; 2] = [b"numbered:", b"{1}-"];
const DIGITS: usize = 20;

/// The result of one write: the number that identifies the value (`None` for a delete), and the
/// owning session.
#[derive(Clone, Copy, Default, Debug)]
pub struct Left {
    pub number: Option<u64>,
    pub owner: Option<SessionId>,
    pub at_sync: bool,
}

#[derive(Clone, Debug)]
struct Past {
    /// The first entry is the value found by the last open.
    steps: Vec<Left>,
    /// No read may return an earlier position.
    floor: usize,
    /// No crash may roll the key back to an earlier position.
    durable: usize,
    /// The durable position at the time when the disk lost a log write in this epoch.
    owed: Option<usize>,
}

impl Past {
    fn of(found: Left) -> Past {
        Past { steps: vec![found], floor: 0, durable: 0, owed: None }
    }

    fn raise_floor(&mut self, place: usize) {
        self.floor = self.floor.max(place);
        let at_sync = self.steps[..=self.floor].iter().rposition(|left| left.at_sync);
        self.durable = self.durable.max(at_sync.unwrap_or(0));
    }
}

#[derive(Clone, Default, Debug)]
pub struct Owned {
    keys: BTreeMap<Vec<u8>, Past>,
    numbers: BTreeSet<u64>,
    last_numbers: [u64; PREFIXES.len()],
    /// The disk lost a log write in this epoch, so keys created since then are not guaranteed to
    /// survive.
    lied: bool,
}

impl Owned {
    pub fn names(&self) -> Vec<Vec<u8>> {
        self.keys.keys().cloned().collect()
    }

    /// Records that a write is about to be submitted.
    pub fn begin(&mut self, key: &[u8], left: Left) {
        let owed = self.lied.then_some(0);
        let new = || Past { owed, ..Past::of(Left::default()) };
        self.keys.entry(key.to_vec()).or_insert_with(new).steps.push(left);
    }

    fn past(&mut self, key: &[u8]) -> &mut Past {
        self.keys.get_mut(key).expect("the key was written")
    }

    /// Records that the key's last write was acknowledged.
    pub fn answered(&mut self, key: &[u8]) {
        let past = self.past(key);
        past.raise_floor(past.steps.len() - 1);
    }

    /// Records that the key's last write was rejected and had no effect.
    pub fn refused(&mut self, key: &[u8]) -> Result<(), String> {
        let past = self.past(key);
        past.steps.pop();
        if past.floor < past.steps.len() {
            Ok(())
        } else {
            Err(format!("{}: a read observed a write that was later rejected", shown(key)))
        }
    }

    /// The highest sequence number assigned so far.
    pub fn last_number(&self, prefix: usize) -> u64 {
        self.last_numbers[prefix]
    }

    /// Checks and records a new sequential key. `before` was the prefix's last number at the time
    /// of the request.
    pub fn made(&mut self, prefix: usize, made: &Made, before: u64, left: Left) -> Result<(), String> {
        let digits = made.key.strip_prefix(PREFIXES[prefix]).filter(|digits| digits.len() == DIGITS);
        let number = digits.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok());
        let Some(number) = number else { return Err(format!("{:?} is not a sequential key", made.key)) };
        if number <= before || !self.numbers.insert(number) || number >= made.version.0 {
            return Err(format!("number {number} of commit {} was assigned after {before}", made.version));
        }
        self.last_numbers[prefix] = number.max(self.last_numbers[prefix]);
        self.begin(&made.key, left);
        self.answered(&made.key);
        Ok(())
    }

    /// Checks a read of a key.
    pub fn read(&mut self, key: &[u8], found: Option<&Value>, locks: &Locks, now_ms: u64) -> Result<(), String> {
        let Some(past) = self.keys.get_mut(key) else { return Ok(()) };
        let number = found.map(|value| number_of(&value.bytes));
        let wrong = |past: &Past| Err(format!("at {now_ms} {} returned {number:?}: {past:?}", shown(key)));
        match number {
            None => {
                let may_be_gone = |left: &Left| match (left.number, left.owner) {
                    (None, _) => true,
                    (Some(_), None) => false,
                    (Some(_), Some(owner)) => locks.may_be_over(owner, now_ms),
                };
                if past.steps[past.floor..].iter().any(may_be_gone) { Ok(()) } else { wrong(past) }
            }
            Some(number) => {
                let place = past.steps.iter().position(|left| left.number == Some(number));
                let Some(place) = place.filter(|place| *place >= past.floor) else { return wrong(past) };
                if past.steps[place].owner.is_some_and(|owner| locks.has_ended(owner)) {
                    return Err(format!("{} exists after the end of its session was acknowledged: {past:?}", shown(key)));
                }
                past.raise_floor(place);
                Ok(())
            }
        }
    }

    /// The key's owner when it has the value with this number.
    pub fn owner(&self, key: &[u8], number: u64) -> Option<SessionId> {
        self.keys.get(key)?.steps.iter().find(|left| left.number == Some(number))?.owner
    }

    /// Returns the position of each key that a sync starting now must make durable.
    pub fn sync_begins(&self) -> BTreeMap<Vec<u8>, usize> {
        self.keys.iter().map(|(key, past)| (key.clone(), past.floor)).collect()
    }

    pub fn synced(&mut self, floors: BTreeMap<Vec<u8>, usize>) {
        for (key, floor) in floors {
            let past = self.past(&key);
            past.durable = past.durable.max(floor);
        }
    }

    /// Records that the disk lost a log write.
    pub fn lied(&mut self, astray: bool) {
        self.lied = true;
        for past in self.keys.values_mut() {
            let owed = past.owed.get_or_insert(past.durable);
            *owed = if astray { 0 } else { *owed };
        }
    }

    pub fn ended(&mut self, death: Option<CrashKind>) {
        self.lied = false;
        for past in self.keys.values_mut() {
            if death == Some(CrashKind::Machine) {
                past.floor = past.durable;
            }
            if let Some(owed) = past.owed.take() {
                (past.floor, past.durable) = (past.floor.min(owed), past.durable.min(owed));
            }
        }
    }

    /// Checks a key after recovery and makes its value the new base.
    pub fn recovered(&mut self, key: &[u8], found: Option<&Value>, locks: &Locks, now_ms: u64) -> Result<(), String> {
        self.read(key, found, locks, now_ms)?;
        let past = self.past(key);
        let number = found.map(|value| number_of(&value.bytes));
        let left = past.steps.iter().find(|left| left.number == number && number.is_some());
        *past = Past::of(left.copied().unwrap_or_default());
        Ok(())
    }
}

fn shown(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}
