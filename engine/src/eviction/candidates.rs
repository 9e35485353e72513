//! Candidates for eviction, their rank, and the list from which a small cache draws them.

use corering_base::canary::{Canary, planted};
use corering_base::ids::{CommitTs, Expiry, Keyspace};
use hashbrown::HashTable;

use super::EvictionPolicy;
use super::access::AccessTable;

/// Keys that are sampled for each one that is evicted.
pub(crate) const SAMPLES_PER_VICTIM: usize = 10;
/// Maximum number of keys that one sample evicts.
pub(crate) const VICTIMS_MAX: usize = 64;
/// Memory of a listed candidate, in addition to its key.
const LISTED_BYTES: usize = 64;

/// One version of a key.
#[derive(Clone, Copy, Default)]
pub(super) struct Candidate<K> {
    pub key: K,
    pub expiry: Expiry,
    pub version: CommitTs,
}

impl<K: AsRef<[u8]>> Candidate<K> {
    pub fn borrowed(&self) -> Candidate<&[u8]> {
        Candidate { key: self.key.as_ref(), expiry: self.expiry, version: self.version }
    }

    /// Lower ranks are evicted first. Keys without a recorded access come before all others.
    pub fn rank(&self, policy: EvictionPolicy, hash: u64, accesses: &AccessTable, random: u64) -> (u64, u64) {
        let access = || accesses.get(hash).unwrap_or_default();
        match policy {
            EvictionPolicy::AllKeysLru | EvictionPolicy::VolatileLru => (0, access().tick()),
            EvictionPolicy::AllKeysLfu | EvictionPolicy::VolatileLfu => {
                let access = access();
                (access.count(), access.tick())
            }
            EvictionPolicy::AllKeysLrm | EvictionPolicy::VolatileLrm => (0, self.version.0),
            EvictionPolicy::VolatileTtl => (0, self.expiry.0),
            _ => (0, random),
        }
    }
}

/// The keys that a policy may evict.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Evictable {
    None,
    Expiring,
    All,
}

impl Evictable {
    pub fn under(policy: EvictionPolicy) -> Evictable {
        match policy {
            EvictionPolicy::NoEviction => Evictable::None,
            _ if policy.is_volatile() && !planted(Canary::EvictPersistentKey) => Evictable::Expiring,
            _ => Evictable::All,
        }
    }

    pub fn includes(self, expiry: Expiry) -> bool {
        self == Evictable::All || self == Evictable::Expiring && !expiry.is_never()
    }
}

/// A key that a sample proposes for eviction. The best victim sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Victim {
    pub(super) rank: (u64, u64),
    pub(super) version: CommitTs,
    pub keyspace: Keyspace,
    pub key: Box<[u8]>,
}

/// The best victims among `examined` random keys.
#[derive(Default)]
pub(crate) struct Sample {
    pub(super) victims: Vec<Victim>,
    pub(super) examined: usize,
}

impl Sample {
    /// Returns up to `wanted` victims, the best first. A small sample yields fewer.
    pub fn into_victims(mut self, wanted: usize) -> Vec<Victim> {
        self.victims.sort_unstable();
        self.victims.truncate(wanted.min(self.examined.div_ceil(SAMPLES_PER_VICTIM)));
        self.victims
    }
}

/// The candidates of one keyspace on one shard, by hash and by position. The LSM tree of a small
/// cache holds mostly tombstones, so sampling it would be slow.
#[derive(Default)]
pub(super) struct CandidateList {
    entries: Vec<(u64, Candidate<Box<[u8]>>)>,
    positions: HashTable<usize>,
    key_bytes: usize,
}

impl CandidateList {
    pub fn entries(&self) -> &[(u64, Candidate<Box<[u8]>>)] {
        &self.entries
    }

    pub fn memory_bytes(&self) -> usize {
        self.key_bytes + self.entries.len() * LISTED_BYTES
    }

    /// Lists a key, unless a later version of it is listed.
    pub fn insert(&mut self, hash: u64, Candidate { key, expiry, version }: Candidate<&[u8]>) {
        if let Some(at) = self.positions.find(hash, |at| self.entries[*at].0 == hash) {
            let listed = &mut self.entries[*at].1;
            if listed.version < version {
                (listed.expiry, listed.version) = (expiry, version);
            }
            return;
        }
        self.entries.push((hash, Candidate { key: key.into(), expiry, version }));
        self.positions.insert_unique(hash, self.entries.len() - 1, |at| self.entries[*at].0);
        self.key_bytes += key.len();
    }

    /// Removes a key, unless a later version than `version` is listed.
    pub fn remove(&mut self, hash: u64, version: CommitTs) {
        let is_match = |at: &usize| self.entries[*at].0 == hash && self.entries[*at].1.version <= version;
        let Ok(position) = self.positions.find_entry(hash, is_match) else { return };
        let (at, _) = position.remove();
        self.key_bytes -= self.entries.swap_remove(at).1.key.len();
        if let Some((moved, _)) = self.entries.get(at) {
            *self.positions.find_mut(*moved, |old| *old == self.entries.len()).expect("every entry has a position") =
                at;
        }
    }

    pub fn retain(&mut self, keeps: impl Fn(&Candidate<Box<[u8]>>) -> bool) {
        for at in (0..self.entries.len()).rev() {
            if !keeps(&self.entries[at].1) {
                self.remove(self.entries[at].0, CommitTs::MAX);
            }
        }
    }
}
