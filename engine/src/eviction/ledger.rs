//! A ledger: the usage and the eviction candidates of one keyspace on one shard.
//!
//! Guards: once its measurements have finished, the usage equals what a scan would find.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use corering_base::canary::{Canary, planted};
use corering_base::error::Error;
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::now::Now;
use corering_format::block::{EntryRef, Op};
use corering_lsm::block_sample::BlockSampler;
use corering_lsm::merge::Direction;
use corering_lsm::range::Range;
use fastrand::Rng;

use super::budget::{Budget, Charge};
use super::caches::Caches;
use super::candidates::{Candidate, CandidateList, Evictable, SAMPLES_PER_VICTIM, Sample, Victim};
use super::measure::{Measurement, Purpose, Step};
use super::meter::ShardData;
use super::pages::PageSizes;
use super::usage::{Size, Usage};

/// With more range deletes than this waiting, the whole keyspace is measured again.
const MEASUREMENTS_MAX: usize = 16;
/// Blocks that one sample reads: usually, and while it has found too few keys for one victim.
const BLOCKS_USUAL: usize = 128;
const BLOCKS_MAX: usize = 2048;

pub(super) struct Ledger {
    keyspace: Keyspace,
    caches: Arc<Caches>,
    pub budget: Arc<Budget>,
    pub usage: Usage,
    /// `None` if the candidates outgrew their memory. They are then sampled from the LSM tree.
    list: Option<CandidateList>,
    /// Their number at that time.
    overflowed_at: i64,
    measurements: VecDeque<Measurement>,
    /// The usage is wrong, and must be measured again.
    is_stale: bool,
    /// The share of this ledger in the totals of `budget` and `caches`.
    charge: Charge,
    charged_keys: i64,
    pub evicted: Size,
    pub refused_writes: u64,
}

impl Ledger {
    pub fn new(keyspace: Keyspace, caches: &Arc<Caches>, budget: &Arc<Budget>, shard: &ShardData<'_>) -> Ledger {
        let mut ledger = Ledger {
            keyspace,
            caches: Arc::clone(caches),
            budget: Arc::clone(budget),
            usage: Usage::default(),
            list: None,
            overflowed_at: 0,
            measurements: VecDeque::new(),
            is_stale: false,
            charge: Charge::default(),
            charged_keys: 0,
            evicted: Size::default(),
            refused_writes: 0,
        };
        ledger.measure_again(shard);
        ledger
    }

    fn evictable(&self) -> Evictable {
        Evictable::under(self.budget.limit.policy)
    }

    pub fn evictable_size(&self) -> Size {
        match self.evictable() {
            Evictable::None => Size::default(),
            Evictable::Expiring => self.usage.expiring,
            Evictable::All => self.usage.total,
        }
    }

    pub fn may_evict(&self, shard: &ShardData<'_>, key: Candidate<&[u8]>) -> bool {
        self.evictable().includes(key.expiry)
            && self.usage.counts(key.expiry, key.version)
            && (shard.ephemerals.owner(self.keyspace, key.key).is_none() || planted(Canary::EvictEphemeralKey))
    }

    /// A prepared transaction holds the key. It stays a candidate, because no write may follow the decision.
    pub fn is_held(&self, shard: &ShardData<'_>, key: &[u8]) -> bool {
        shard.intents.any() && shard.intents.current().holds_write(self.keyspace, key)
    }

    /// Brings the totals of all shards up to date.
    pub fn publish(&mut self) {
        let (total, evictable) = (self.usage.total, self.evictable_size());
        let charge = Charge {
            bytes: total.bytes,
            pinned_bytes: total.bytes - evictable.bytes,
            candidates: self.list.as_ref().map_or(evictable.keys, |list| list.entries().len() as i64),
            measurements: self.measurements.len() as i64 + i64::from(self.is_stale),
        };
        self.budget.replace_charge(std::mem::replace(&mut self.charge, charge), charge);
        if total.keys != self.charged_keys {
            self.caches.keys.fetch_add(total.keys - std::mem::replace(&mut self.charged_keys, total.keys), Relaxed);
        }
    }

    /// Moves the ledger to a new budget.
    pub fn set_budget(&mut self, budget: &Arc<Budget>, shard: &ShardData<'_>) {
        let before = self.evictable();
        (self.budget, self.charge) = (Arc::clone(budget), Charge::default());
        if self.evictable() != before {
            self.list = Some(CandidateList::default());
            if self.evictable() != Evictable::None {
                self.measure_all(Purpose::List, shard);
            }
        }
        self.publish();
    }

    fn clear(&mut self, shard: &ShardData<'_>) {
        (self.usage, self.list, self.is_stale) = (Usage::new(shard.clock.now()), Some(CandidateList::default()), false);
        self.measurements.clear();
    }

    fn measure_all(&mut self, purpose: Purpose, shard: &ShardData<'_>) {
        let all = Range::all(self.keyspace, Direction::Forward);
        self.measurements.push_back(Measurement::new(purpose, &shard.state, shard.timestamps.last(), all));
    }

    fn measure_again(&mut self, shard: &ShardData<'_>) {
        self.clear(shard);
        self.measure_all(Purpose::Add, shard);
        self.publish();
    }

    pub fn invalidate(&mut self) {
        self.is_stale = true;
        self.measurements.clear();
        self.publish();
    }

    pub fn fail(&mut self, error: &Error) {
        tracing::warn!(keyspace = self.keyspace.0, %error, "cannot measure a cache; its limit is suspended until a retry succeeds");
        self.invalidate();
    }

    /// Accounts for the range deletes of one commit, which `shard` does not have yet.
    pub fn delete_ranges(&mut self, shard: &ShardData<'_>, commit: CommitTs, ranges: &[Range]) {
        match ranges {
            _ if ranges.contains(&Range::all(self.keyspace, Direction::Forward)) => self.clear(shard),
            [range] if self.measurements.len() < MEASUREMENTS_MAX => {
                let before = CommitTs(commit.0 - 1);
                self.measurements.push_back(Measurement::new(Purpose::Subtract, &shard.state, before, range.clone()));
            }
            // The ranges may overlap.
            _ => self.invalidate(),
        }
        self.publish();
    }

    /// Subtracts the keys that have expired.
    pub fn expire(&mut self, now: Now) {
        self.is_stale |= !self.usage.advance(now);
        let live = self.evictable_size().keys;
        if let Some(list) = &mut self.list
            && self.measurements.is_empty()
            && list.entries().len() as i64 > live + live / 2
        {
            list.retain(|key| self.usage.counts(key.expiry, key.version));
        }
        self.publish();
    }

    /// Starts the measurements that have become necessary.
    pub fn repair(&mut self, shard: &ShardData<'_>) {
        if self.is_stale {
            self.measure_again(shard);
        } else if self.list.is_none()
            && self.measurements.is_empty()
            && self.evictable_size().keys < self.overflowed_at / 4
        {
            self.list = Some(CandidateList::default());
            self.measure_all(Purpose::List, shard);
            self.publish();
        }
    }

    pub fn measurements(&self) -> impl Iterator<Item = &Measurement> {
        self.measurements.iter()
    }

    /// Continues the measurements, and deducts the keys and pages that it reads from `steps`.
    pub fn measure(&mut self, shard: &ShardData<'_>, page_sizes: &mut PageSizes, steps: &mut usize) {
        while let Some(mut measurement) = self.measurements.pop_front() {
            let purpose = measurement.purpose;
            loop {
                let Some(left) = steps.checked_sub(1) else {
                    self.measurements.push_front(measurement);
                    return self.publish();
                };
                *steps = left;
                let (key, value_bytes, page_bytes) = match measurement.step(|key| shard.owns(key)) {
                    Ok(Step::Key { key, value_bytes, page_bytes }) => (key, value_bytes, page_bytes),
                    Ok(Step::Continue) => continue,
                    Ok(Step::Finished) => break,
                    Err(error) => return self.fail(&error),
                };
                let hash = self.caches.hash(self.keyspace, key.key);
                let size = Size { keys: 1, bytes: key.key.len() as i64 + value_bytes + page_bytes };
                match purpose {
                    Purpose::Add => {
                        self.usage.add(key.expiry, key.version, size);
                        self.update_list(shard, hash, key);
                        if page_bytes > 0 {
                            page_sizes.insert(hash, key.version, page_bytes);
                        }
                    }
                    Purpose::Subtract => {
                        self.usage.add(key.expiry, key.version, -size);
                        self.unlist(hash, key.version);
                    }
                    Purpose::List => self.update_list(shard, hash, key),
                }
            }
        }
        self.publish();
    }

    /// Lists a key if it may be evicted, and otherwise removes it from the list.
    pub fn update_list(&mut self, shard: &ShardData<'_>, hash: u64, key: Candidate<&[u8]>) {
        match (self.may_evict(shard, key), &mut self.list) {
            (true, Some(list)) => list.insert(hash, key),
            _ => self.unlist(hash, key.version),
        }
    }

    pub fn unlist(&mut self, hash: u64, version: CommitTs) {
        if let Some(list) = &mut self.list {
            list.remove(hash, version);
        }
    }

    pub fn list_bytes(&self) -> usize {
        self.list.as_ref().map_or(0, CandidateList::memory_bytes)
    }

    pub fn drop_list(&mut self) {
        self.overflowed_at = self.list.take().map_or(0, |list| list.entries().len() as i64);
        self.publish();
    }

    pub fn candidates(&self) -> i64 {
        self.charge.candidates
    }

    /// Examines about `count` random candidates, and adds the best `wanted` to `sample`.
    pub fn sample(&self, shard: &ShardData<'_>, rng: &mut Rng, count: usize, wanted: usize, sample: &mut Sample) {
        let drawn: Vec<_> = match self.list.as_ref().map(CandidateList::entries) {
            Some(all) if all.len() <= count => all.iter().map(|(hash, key)| (*hash, key.borrowed())).collect(),
            Some(all) => {
                (0..count).map(|_| &all[rng.usize(..all.len())]).map(|(hash, key)| (*hash, key.borrowed())).collect()
            }
            None => self.draw_stored(shard, rng, count),
        };
        sample.examined += drawn.len();
        let (policy, accesses) = (self.budget.limit.policy, &self.caches.accesses);
        let mut ranked: Vec<_> = drawn
            .iter()
            .filter(|(_, key)| !self.is_held(shard, key.key))
            .map(|(hash, key)| (key.rank(policy, *hash, accesses, rng.u64(..)), key.version, key.key))
            .collect();
        if ranked.len() > wanted {
            ranked.select_nth_unstable(wanted);
        }
        let best = ranked.into_iter().take(wanted);
        sample.victims.extend(best.map(|(rank, version, key)| Victim {
            rank,
            version,
            keyspace: self.keyspace,
            key: key.into(),
        }));
    }

    fn draw_stored<'a>(
        &self,
        shard: &'a ShardData<'_>,
        rng: &mut Rng,
        count: usize,
    ) -> Vec<(u64, Candidate<&'a [u8]>)> {
        let candidate = |entry: &EntryRef<'a>| match entry.op {
            Op::Put { expiry, .. } => Some(Candidate { key: entry.key, expiry, version: entry.ts }),
            Op::Delete => None,
        };
        let accepts = |entry: &EntryRef<'a>| {
            candidate(entry)
                .is_some_and(|key| self.may_evict(shard, key) && shard.owns(key.key) && !self.is_held(shard, key.key))
        };
        let (sampler, mut drawn) = (BlockSampler::new(&shard.state, self.keyspace), Vec::new());
        for blocks in 0..BLOCKS_MAX {
            if drawn.len() >= count || blocks >= BLOCKS_USUAL && drawn.len() >= SAMPLES_PER_VICTIM {
                break;
            }
            // An unreadable block yields no candidates. Its readers get the error.
            let _ = sampler.draw(rng.u64(..), accepts, |entry| {
                drawn.extend(candidate(&entry).map(|key| (self.caches.hash(self.keyspace, key.key), key)));
            });
        }
        drawn
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        self.caches.keys.fetch_sub(self.charged_keys, Relaxed);
    }
}
