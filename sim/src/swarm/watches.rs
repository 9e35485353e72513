//! The oracle for watches: which events they must deliver and which they delivered, across all
//! epochs.
//!
//! Guards: a watch delivers commits in order and each change once, with the value written and the
//! commit timestamp that the writer received. It delivers no rejected write. It delivers every
//! write acknowledged since it started, across crashes too if the write was durable.
//! Does not check: deletes for which no client received a commit timestamp (expiry, end of a
//! session).

use std::collections::BTreeMap;

use corering_engine::{CommitTs, Keyspace, WatchEvent, What};
use corering_simulator::CrashKind;

use super::model::number_of;

pub type Key = (Keyspace, Vec<u8>);

/// An acknowledged write. `number` identifies its value and is `None` for a delete.
#[derive(Clone, Copy, Debug)]
struct AckedWrite {
    number: Option<u64>,
    durable: bool,
}

/// A client's watch on a prefix, which resumes from its last position.
#[derive(Clone, Debug)]
pub struct Watcher {
    pub keyspace: Keyspace,
    pub prefix: Vec<u8>,
    /// Everything up to this commit was delivered; `None` if the watch has not started.
    pub reached: Option<CommitTs>,
    /// Everything after this commit must be delivered.
    since: CommitTs,
    delivered: BTreeMap<(CommitTs, Vec<u8>), Option<u64>>,
    /// The commit at which each value was delivered, by value number.
    numbers: BTreeMap<u64, CommitTs>,
}

impl Watcher {
    fn covers(&self, key: &Key) -> bool {
        key.0 == self.keyspace && key.1.starts_with(&self.prefix)
    }

    fn has_missed(&self, at: CommitTs, key: &Key, acked: &AckedWrite) -> bool {
        self.covers(key)
            && at > self.since
            && Some(at) <= self.reached
            && self.delivered.get(&(at, key.1.clone())) != Some(&acked.number)
    }
}

#[derive(Clone, Default, Debug)]
pub struct WatchOracle {
    /// The key, or key prefix, of each attempted write, by value number.
    attempted: BTreeMap<u64, Key>,
    acked: BTreeMap<(CommitTs, Key), AckedWrite>,
    /// The commit of each acknowledged value.
    commits: BTreeMap<u64, CommitTs>,
    watchers: BTreeMap<usize, Watcher>,
    /// The disk lost a log write in this epoch, so acknowledged writes may be gone afterwards.
    log_write_lost: bool,
}

impl WatchOracle {
    /// Records that a value is about to be written.
    pub fn on_invoke(&mut self, number: u64, keyspace: Keyspace, key: Vec<u8>) {
        self.attempted.insert(number, (keyspace, key));
    }

    /// Records that the write was rejected and had no effect.
    pub fn on_reject(&mut self, number: u64) -> Result<(), String> {
        self.attempted.remove(&number);
        match self.watchers.values().find_map(|watcher| watcher.numbers.get(&number)) {
            None => Ok(()),
            Some(at) => Err(format!("a watch delivered #{number} at {at}, but that write was rejected")),
        }
    }

    pub fn on_ack(
        &mut self,
        at: CommitTs,
        keyspace: Keyspace,
        key: Vec<u8>,
        number: Option<u64>,
        durable: bool,
    ) -> Result<(), String> {
        let (key, acked) = ((keyspace, key), AckedWrite { number, durable });
        if let Some(number) = number {
            self.commits.insert(number, at);
            let delivered = self.watchers.values().find_map(|watcher| watcher.numbers.get(&number));
            if let Some(delivered) = delivered.filter(|delivered| **delivered != at) {
                return Err(format!(
                    "#{number} was acknowledged as commit {at}, but a watch delivered it at {delivered}"
                ));
            }
        }
        if let Some(watcher) = self.watchers.values().find(|watcher| watcher.has_missed(at, &key, &acked)) {
            return Err(format!("a watch missed commit {at} of {key:?}, {acked:?}: {watcher:?}"));
        }
        self.acked.insert((at, key), acked);
        Ok(())
    }

    /// Returns the watcher with this number, creating it if needed.
    pub fn watcher(&mut self, number: usize, make: impl FnOnce() -> (Keyspace, Vec<u8>)) -> &mut Watcher {
        self.watchers.entry(number).or_insert_with(|| {
            let (keyspace, prefix) = make();
            let (delivered, numbers) = (BTreeMap::new(), BTreeMap::new());
            Watcher { keyspace, prefix, reached: None, since: CommitTs::ZERO, delivered, numbers }
        })
    }

    fn get(&mut self, number: usize) -> &mut Watcher {
        self.watchers.get_mut(&number).expect("the watcher exists")
    }

    /// Records that the watch starts at `from`, or resumes there after a gap.
    pub fn on_start(&mut self, number: usize, from: CommitTs) {
        let watcher = self.get(number);
        (watcher.reached, watcher.since) = (Some(from), from);
    }

    pub fn on_event(&mut self, number: usize, event: &WatchEvent) -> Result<(), String> {
        let (attempted, commits) = (&self.attempted, &self.commits);
        let watcher = self.watchers.get_mut(&number).expect("the watcher exists");
        if watcher.reached.is_none_or(|reached| event.at <= reached) {
            return Err(format!("commit {} came after {:?} had been reached", event.at, watcher.reached));
        }
        for change in &event.changes {
            let key = (change.keyspace, change.key.clone());
            let value = match &change.what {
                What::Put { value, .. } => Some(number_of(value)),
                What::Deleted => None,
            };
            let wrong = |why: &str| Err(format!("at {} a watch delivered {key:?} with {value:?}: {why}", event.at));
            if !watcher.covers(&key) {
                return wrong("the key is not watched");
            }
            if let Some(number) = value {
                let was_attempted =
                    attempted.get(&number).is_some_and(|entry| entry.0 == key.0 && key.1.starts_with(&entry.1));
                if !was_attempted {
                    return wrong("the write was never attempted, or was rejected");
                }
                if commits.get(&number).is_some_and(|at| *at != event.at) {
                    return wrong("the write was acknowledged as another commit");
                }
                if watcher.numbers.insert(number, event.at).is_some() {
                    return wrong("the value was already delivered");
                }
            }
            if watcher.delivered.insert((event.at, key.1.clone()), value).is_some() {
                return wrong("the key occurs twice in the event");
            }
        }
        watcher.reached = Some(event.at);
        Ok(())
    }

    /// Records the watch's claim that everything up to `at` was delivered, and checks it.
    pub fn on_progress(&mut self, number: usize, at: CommitTs) -> Result<(), String> {
        let watcher = self.get(number);
        let Some(before) = watcher.reached.replace(at) else {
            return Err("a watch reported progress before it started".to_owned());
        };
        if at < before {
            return Err(format!("the progress of a watch went back from {before} to {at}"));
        }
        self.check_complete(number)
    }

    fn check_complete(&self, number: usize) -> Result<(), String> {
        let watcher = &self.watchers[&number];
        let missed = self.acked.iter().find(|((at, key), acked)| watcher.has_missed(*at, key, acked));
        match missed {
            None => Ok(()),
            Some(((at, key), acked)) => Err(format!("a watch missed commit {at} of {key:?}, {acked:?}")),
        }
    }

    /// Records that the disk lost a log write.
    pub fn on_lost_write(&mut self) {
        self.log_write_lost = true;
    }

    pub fn on_epoch_end(&mut self, crash: Option<CrashKind>) {
        if std::mem::take(&mut self.log_write_lost) {
            self.acked.clear();
        }
        match crash {
            Some(CrashKind::Machine) => self.acked.retain(|_, acked| acked.durable),
            Some(CrashKind::Process) | None => {}
        }
    }

    /// Marks all acknowledged writes durable, after recovery has read them back.
    pub fn on_recovery(&mut self) {
        self.acked.values_mut().for_each(|acked| acked.durable = true);
    }

    /// Returns the acknowledged writes that a sync starting now must make durable.
    pub fn begin_sync(&self) -> Vec<(CommitTs, Key)> {
        self.acked.iter().filter(|(_, acked)| !acked.durable).map(|(entry, _)| entry.clone()).collect()
    }

    pub fn finish_sync(&mut self, writes: Vec<(CommitTs, Key)>) {
        for entry in writes {
            if let Some(acked) = self.acked.get_mut(&entry) {
                acked.durable = true;
            }
        }
    }
}
