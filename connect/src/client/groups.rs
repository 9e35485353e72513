//! What the channels of one handle share, in a cluster with several groups.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use super::{lock, random};
use crate::Error;
use crate::engine::slots::SLOTS;
use crate::engine::{CommitTs, TxNumber};
use crate::protocol::{GroupVersion, Versions};
use crate::status::corering_status::CORERING_ERROR_COMPACTED;

/// No engine reaches this transaction number. Those from here on are the client's own.
pub const CLIENT_NUMBERS: u64 = 1 << 62;
/// The names of versions start between this and its double, below the commit numbers. A program that
/// skips the events up to a snapshot's version then skips none, rather than all.
const VERSION_NAMES: u64 = 1 << 46;
const REMEMBERED_MAX: usize = 4096;

pub struct Common {
    /// A call keeps its id, and so its receipt, when it moves to another channel.
    pub last_id: AtomicU64,
    pub has_groups: AtomicBool,
    /// Its group coordinates the calls that any group could. It is random, to spread the handles.
    pub own_slot: u16,
    versions: Mutex<BTreeMap<u64, Versions>>,
    /// The slot at which each recent transaction began, and its number there.
    attempts: Mutex<BTreeMap<u64, (u16, TxNumber)>>,
}

impl Default for Common {
    fn default() -> Common {
        let (last_id, has_groups, versions, attempts) = Default::default();
        Common { last_id, has_groups, own_slot: random() as u16 % SLOTS, versions, attempts }
    }
}

fn remember<T>(all: &mut BTreeMap<u64, T>, number: u64, value: T) {
    if all.len() >= REMEMBERED_MAX {
        all.pop_first();
    }
    all.insert(number, value);
}

pub fn foreign_position() -> Error {
    let message = "the cluster has several groups, each with its own commit numbers: start the watch from a recent \
        snapshot or progress of this handle, or watch keys with one {hash tag}";
    Error::new(CORERING_ERROR_COMPACTED, message)
}

impl Common {
    pub fn has_groups(&self) -> bool {
        self.has_groups.load(Relaxed)
    }

    /// Returns one number that stands for the versions of all groups. The numbers of a handle rise
    /// from a random start, so that it does not mistake another's for its own.
    pub fn name_versions(&self, versions: Versions) -> CommitTs {
        if let [GroupVersion { version: Some(only), .. }] = versions[..] {
            return only;
        }
        let mut all = lock(&self.versions);
        let number = match all.last_key_value() {
            Some((number, last)) if *last == versions => return CommitTs(*number),
            Some((number, _)) => number + 1,
            None => VERSION_NAMES + random() % VERSION_NAMES,
        };
        remember(&mut all, number, versions);
        CommitTs(number)
    }

    /// Undoes [`Common::name_versions`]. `None` for any other number.
    pub fn versions_named(&self, name: CommitTs) -> Option<Versions> {
        lock(&self.versions).get(&name.0).cloned()
    }

    pub fn record_attempt(&self, own: TxNumber, slot: u16, in_group: TxNumber) {
        remember(&mut lock(&self.attempts), own.0, (slot, in_group));
    }

    pub fn earlier_attempt(&self, own: TxNumber) -> Option<(u16, TxNumber)> {
        lock(&self.attempts).get(&own.0).copied()
    }
}
