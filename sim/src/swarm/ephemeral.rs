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

use super::locks::LockOracle;
use super::model::number_of;

pub const EPHEMERAL: Keyspace = Keyspace(4);
pub const PREFIXES: [&[u8]; 2] = [b"numbered:", b"{1}-"];
const DIGITS: usize = 20;

/// The result of one write: the number that identifies the value (`None` for a delete), and the
/// owning session.
#[derive(Clone, Copy, Default, Debug)]
pub struct KeyVersion {
    pub number: Option<u64>,
    pub owner: Option<SessionId>,
    pub durable_on_ack: bool,
}

#[derive(Clone, Debug)]
struct KeyHistory {
    /// The first entry is the value found by the last open.
    steps: Vec<KeyVersion>,
    /// No read may return an earlier position.
    floor: usize,
    /// No crash may roll the key back to an earlier position.
    durable: usize,
    /// The durable position at the time when the disk lost a log write in this epoch.
    guaranteed: Option<usize>,
}

impl KeyHistory {
    fn new(found: KeyVersion) -> KeyHistory {
        KeyHistory { steps: vec![found], floor: 0, durable: 0, guaranteed: None }
    }

    fn raise_floor(&mut self, position: usize) {
        self.floor = self.floor.max(position);
        let durable_on_ack = self.steps[..=self.floor].iter().rposition(|version| version.durable_on_ack);
        self.durable = self.durable.max(durable_on_ack.unwrap_or(0));
    }
}

#[derive(Clone, Default, Debug)]
pub struct EphemeralOracle {
    keys: BTreeMap<Vec<u8>, KeyHistory>,
    numbers: BTreeSet<u64>,
    last_numbers: [u64; PREFIXES.len()],
    /// The disk lost a log write in this epoch, so keys created since then are not guaranteed to
    /// survive.
    log_write_lost: bool,
}

impl EphemeralOracle {
    pub fn names(&self) -> Vec<Vec<u8>> {
        self.keys.keys().cloned().collect()
    }

    /// Records that a write is about to be submitted.
    pub fn on_invoke(&mut self, key: &[u8], version: KeyVersion) {
        let guaranteed = self.log_write_lost.then_some(0);
        let new = || KeyHistory { guaranteed, ..KeyHistory::new(KeyVersion::default()) };
        self.keys.entry(key.to_vec()).or_insert_with(new).steps.push(version);
    }

    fn history(&mut self, key: &[u8]) -> &mut KeyHistory {
        self.keys.get_mut(key).expect("the key was written")
    }

    /// Records that the key's last write was acknowledged.
    pub fn on_ack(&mut self, key: &[u8]) {
        let history = self.history(key);
        history.raise_floor(history.steps.len() - 1);
    }

    /// Records that the key's last write was rejected and had no effect.
    pub fn on_reject(&mut self, key: &[u8]) -> Result<(), String> {
        let history = self.history(key);
        history.steps.pop();
        if history.floor < history.steps.len() {
            Ok(())
        } else {
            Err(format!("{}: a read observed a write that was later rejected", display_key(key)))
        }
    }

    /// The highest sequence number assigned so far.
    pub fn last_number(&self, prefix: usize) -> u64 {
        self.last_numbers[prefix]
    }

    /// Checks and records a new sequential key. `before` was the prefix's last number at the time
    /// of the request.
    pub fn made(&mut self, prefix: usize, made: &Made, before: u64, version: KeyVersion) -> Result<(), String> {
        let digits = made.key.strip_prefix(PREFIXES[prefix]).filter(|digits| digits.len() == DIGITS);
        let number = digits.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok());
        let Some(number) = number else { return Err(format!("{:?} is not a sequential key", made.key)) };
        if number <= before || !self.numbers.insert(number) || number >= made.version.0 {
            return Err(format!("number {number} of commit {} was assigned after {before}", made.version));
        }
        self.last_numbers[prefix] = number.max(self.last_numbers[prefix]);
        self.on_invoke(&made.key, version);
        self.on_ack(&made.key);
        Ok(())
    }

    /// Checks a read of a key.
    pub fn check_read(
        &mut self,
        key: &[u8],
        found: Option<&Value>,
        locks: &LockOracle,
        now_ms: u64,
    ) -> Result<(), String> {
        let Some(history) = self.keys.get_mut(key) else { return Ok(()) };
        let number = found.map(|value| number_of(&value.bytes));
        let wrong =
            |history: &KeyHistory| Err(format!("at {now_ms} {} returned {number:?}: {history:?}", display_key(key)));
        match number {
            None => {
                let may_be_gone = |version: &KeyVersion| match (version.number, version.owner) {
                    (None, _) => true,
                    (Some(_), None) => false,
                    (Some(_), Some(owner)) => locks.may_have_ended(owner, now_ms),
                };
                if history.steps[history.floor..].iter().any(may_be_gone) { Ok(()) } else { wrong(history) }
            }
            Some(number) => {
                let position = history.steps.iter().position(|version| version.number == Some(number));
                let Some(position) = position.filter(|position| *position >= history.floor) else {
                    return wrong(history);
                };
                if history.steps[position].owner.is_some_and(|owner| locks.has_ended(owner)) {
                    return Err(format!(
                        "{} exists after the end of its session was acknowledged: {history:?}",
                        display_key(key)
                    ));
                }
                history.raise_floor(position);
                Ok(())
            }
        }
    }

    /// The key's owner when it has the value with this number.
    pub fn owner(&self, key: &[u8], number: u64) -> Option<SessionId> {
        self.keys.get(key)?.steps.iter().find(|version| version.number == Some(number))?.owner
    }

    /// Returns the position of each key that a sync starting now must make durable.
    pub fn begin_sync(&self) -> BTreeMap<Vec<u8>, usize> {
        self.keys.iter().map(|(key, history)| (key.clone(), history.floor)).collect()
    }

    pub fn finish_sync(&mut self, floors: BTreeMap<Vec<u8>, usize>) {
        for (key, floor) in floors {
            let history = self.history(&key);
            history.durable = history.durable.max(floor);
        }
    }

    /// Records that the disk lost a log write.
    pub fn on_lost_write(&mut self, misdirected: bool) {
        self.log_write_lost = true;
        for history in self.keys.values_mut() {
            let guaranteed = history.guaranteed.get_or_insert(history.durable);
            *guaranteed = if misdirected { 0 } else { *guaranteed };
        }
    }

    pub fn on_epoch_end(&mut self, crash: Option<CrashKind>) {
        self.log_write_lost = false;
        for history in self.keys.values_mut() {
            if crash == Some(CrashKind::Machine) {
                history.floor = history.durable;
            }
            if let Some(guaranteed) = history.guaranteed.take() {
                (history.floor, history.durable) = (history.floor.min(guaranteed), history.durable.min(guaranteed));
            }
        }
    }

    /// Checks a key after recovery and makes its value the new base.
    pub fn check_recovered(
        &mut self,
        key: &[u8],
        found: Option<&Value>,
        locks: &LockOracle,
        now_ms: u64,
    ) -> Result<(), String> {
        self.check_read(key, found, locks, now_ms)?;
        let history = self.history(key);
        let number = found.map(|value| number_of(&value.bytes));
        let version = history.steps.iter().find(|version| version.number == number && number.is_some());
        *history = KeyHistory::new(version.copied().unwrap_or_default());
        Ok(())
    }
}

fn display_key(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}
