//! A shard's meter: it charges each write to the ledger of its keyspace, and proposes victims.
//!
//! Guards: it sees every record before the memtable does, and looks up what the record replaces.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use arc_swap::Guard;
use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, ShardId};
use corering_base::ring::Ring;
use corering_base::value::ValueRef;
use corering_format::block::Op;
use corering_format::page::{Generation, PAGES, parse_page_key};
use corering_format::range_tombstone::RangeTombstone;
use corering_format::record::OpRef;
use corering_lsm::merge::Direction;
use corering_lsm::range::Range;
use corering_lsm::read_state::ReadState;
use corering_runtime::Clock;
use corering_txn::timestamps::Timestamps;
use fastrand::Rng;

use super::CacheStats;
use super::budget::Budget;
use super::caches::{Caches, Config};
use super::candidates::{Candidate, SAMPLES_PER_VICTIM, Sample, VICTIMS_MAX, Victim};
use super::ledger::Ledger;
use super::measure::Purpose;
use super::pages::{PageSizes, PageWalk, generation, stored};
use super::usage::Size;
use crate::shard::ephemeral::Ephemerals;

/// A sample is at least large enough for this many victims, so that it spans several blocks.
const SAMPLED_VICTIMS_MIN: usize = 8;

/// What the meter reads of its locked shard.
pub(crate) struct ShardData<'a> {
    pub id: ShardId,
    pub state: Guard<Arc<ReadState>>,
    pub ring: &'a Ring,
    pub ephemerals: &'a Ephemerals,
    pub intents: &'a crate::prepared::Intents,
    pub clock: &'a dyn Clock,
    pub timestamps: &'a Timestamps,
}

impl ShardData<'_> {
    pub fn owns(&self, key: &[u8]) -> bool {
        self.ring.owner_of_key(key) == self.id && self.ring.has_slot_of(key)
    }
}

/// The growth of each collection's pages in one record.
type PageGrowth<'a> = BTreeMap<(Keyspace, &'a [u8], Generation), i64>;

/// The effect of a write on one key: its counted values before and after, with their sizes.
struct Change<'a> {
    hash: u64,
    old: Option<(ValueRef<'a>, i64)>,
    new: Option<(ValueRef<'a>, i64)>,
    /// The size of the new value's pages. If it is unknown, both sizes omit the old pages.
    page_bytes: Option<i64>,
}

impl Change<'_> {
    fn growth(&self) -> i64 {
        self.new.map_or(0, |(_, bytes)| bytes) - self.old.map_or(0, |(_, bytes)| bytes)
    }
}

pub(crate) struct Meter {
    caches: Arc<Caches>,
    pub config: Arc<Config>,
    ledgers: BTreeMap<Keyspace, Ledger>,
    page_sizes: PageSizes,
    rng: Rng,
    /// The bytes by which writes have grown each keyspace while its budget was overrun.
    debts: BTreeMap<Keyspace, i64>,
    /// Keys written to keyspaces that are being measured, since writers last helped with that.
    pub unmeasured_writes: usize,
    /// By how much the candidate lists may grow before their total is checked.
    list_bytes_free: usize,
}

impl Meter {
    pub fn new(caches: &Arc<Caches>, config: &Arc<Config>, shard: ShardId) -> Meter {
        Meter {
            caches: Arc::clone(caches),
            config: Arc::clone(config),
            ledgers: BTreeMap::new(),
            page_sizes: PageSizes::default(),
            rng: Rng::with_seed(caches.hash(Keyspace(shard.0), &[])),
            debts: BTreeMap::new(),
            unmeasured_writes: 0,
            list_bytes_free: 0,
        }
    }

    pub fn configure(&mut self, shard: &ShardData<'_>, config: &Arc<Config>) {
        self.config = Arc::clone(config);
        self.debts.clear();
        self.ledgers.retain(|keyspace, _| config.budgets.contains_key(keyspace));
        for (keyspace, budget) in &config.budgets {
            let existing = self.ledgers.entry(*keyspace).and_modify(|ledger| ledger.set_budget(budget, shard));
            existing.or_insert_with(|| Ledger::new(*keyspace, &self.caches, budget, shard));
        }
        self.caches.accesses.reserve(shard.id.index(), self.caches.keys());
    }

    /// Whether the op writes a key or a page of a keyspace that has a limit.
    pub fn covers(&self, op: &OpRef<'_>) -> bool {
        self.ledgers.contains_key(&charged_keyspace(op))
    }

    /// Sizes the writes of a record that is not applied yet. The meter must cover them.
    fn changes<'a>(
        &self,
        shard: &'a ShardData<'_>,
        commit: CommitTs,
        ops: &[OpRef<'a>],
    ) -> Result<Vec<(OpRef<'a>, Change<'a>)>> {
        let mut pages = PageGrowth::new();
        for op in ops.iter().filter(|op| op.keyspace == PAGES && !planted(Canary::SkipCollectionPages)) {
            let Some(collection) = parse_page_key(op.key) else { continue };
            let old = stored(&shard.state, PAGES, op.key, CommitTs::MAX)?.map_or(0, |page| page.bytes.len());
            *pages.entry(collection).or_default() += op.change.value_len() as i64 - old as i64;
        }
        ops.iter()
            .filter(|op| op.keyspace != PAGES)
            .map(|op| Ok((*op, self.change(shard, commit, *op, &pages)?)))
            .collect()
    }

    fn change<'a>(
        &self,
        shard: &'a ShardData<'_>,
        commit: CommitTs,
        op: OpRef<'a>,
        pages: &PageGrowth<'a>,
    ) -> Result<Change<'a>> {
        let OpRef { keyspace, key, change } = op;
        let (hash, usage) = (self.caches.hash(keyspace, key), &self.ledgers[&keyspace].usage);
        let is_counted = |value: &ValueRef<'_>| usage.counts(value.expiry, value.version);
        let old = stored(&shard.state, keyspace, key, CommitTs::MAX)?;
        let new = match change {
            Op::Put { value, kind, expiry } => Some(ValueRef { bytes: value, kind, expiry, version: commit }),
            Op::Delete => None,
        };
        let new_generation = new.and_then(generation);
        let keeps_pages = new_generation.is_some() && new_generation == old.and_then(generation);
        let old_pages = match old.filter(|old| generation(*old).is_some() && (keeps_pages || is_counted(old))) {
            None => Some(0),
            Some(old) => match (self.page_sizes.get(hash, old.version), PageWalk::new(keyspace, key, old)) {
                (Some(cached), _) => Some(cached),
                // The old pages stay in the same expiry group, so their size cancels out.
                (None, walk)
                    if !walk.is_finished() && keeps_pages && new.is_some_and(|new| new.expiry == old.expiry) =>
                {
                    None
                }
                (None, mut walk) => {
                    while walk.step(&shard.state, CommitTs::MAX)? {}
                    Some(walk.bytes)
                }
            },
        };
        let written = new_generation.and_then(|generation| pages.get(&(keyspace, key, generation)).copied());
        let new_pages = old_pages.filter(|_| keeps_pages).unwrap_or(0) + written.unwrap_or(0);
        let sized = |value: ValueRef<'a>, pages: i64| {
            (value, (key.len() + corering_lsm::value_tables::value_len(&value)) as i64 + pages)
        };
        Ok(Change {
            hash,
            old: old.filter(is_counted).map(|old| sized(old, old_pages.unwrap_or(0))),
            new: new.filter(is_counted).map(|new| sized(new, new_pages)),
            page_bytes: old_pages.map(|_| new_pages),
        })
    }

    /// Whether a write fits even if its commit of `bytes` bytes replaces nothing.
    pub fn surely_admits(&self, op: &OpRef<'_>, bytes: usize) -> bool {
        let fits = self.ledgers.get(&charged_keyspace(op)).is_none_or(|ledger| ledger.budget.admits(bytes as i64));
        fits || op.change == Op::Delete || planted(Canary::AdmitOverLimit)
    }

    /// Adds the growth of each keyspace by these writes to `growth`.
    pub fn add_growth(
        &mut self,
        shard: &ShardData<'_>,
        ops: &[OpRef<'_>],
        growth: &mut BTreeMap<Keyspace, i64>,
    ) -> Result<()> {
        self.expire(shard);
        for (op, change) in self.changes(shard, CommitTs::MAX, ops)? {
            *growth.entry(op.keyspace).or_default() += change.growth();
        }
        Ok(())
    }

    /// Refuses growth for which eviction cannot free enough.
    pub fn admit(&mut self, growth: &BTreeMap<Keyspace, i64>) -> Result<()> {
        match growth.iter().find(|(keyspace, bytes)| **bytes > 0 && !self.ledgers[keyspace].budget.admits(**bytes)) {
            Some((keyspace, _)) => self.refuse(*keyspace),
            None => Ok(()),
        }
    }

    /// Refuses a value that would first evict all other keys of its cache, and then its own.
    pub fn check_value_sizes<'a>(&mut self, mut ops: impl Iterator<Item = OpRef<'a>>) -> Result<()> {
        let limit = |keyspace| self.ledgers.get(&keyspace).map_or(u64::MAX, |ledger| ledger.budget.limit.bytes);
        let too_large = ops.find(|op| op.change != Op::Delete && op.byte_len() as u64 > limit(op.keyspace));
        too_large.map_or(Ok(()), |op| self.refuse(op.keyspace))
    }

    /// Counts a refused write and returns its error, unless the keyspace has no limit.
    pub fn refuse(&mut self, keyspace: Keyspace) -> Result<()> {
        let Some(ledger) = self.ledgers.get_mut(&keyspace) else { return Ok(()) };
        ledger.refused_writes += 1;
        Err(Error::cache_full(keyspace, ledger.budget.limit.bytes, ledger.budget.limit.policy.name()))
    }

    /// Charges the writes of a record.
    pub fn record(&mut self, shard: &ShardData<'_>, commit: CommitTs, ops: &[OpRef<'_>]) {
        let changes = match self.changes(shard, commit, ops) {
            Ok(changes) => changes,
            Err(error) => return self.ledgers.values_mut().for_each(|ledger| ledger.fail(&error)),
        };
        let (accesses, keys) = (&self.caches.accesses, self.caches.keys());
        accesses.advance_clock(shard.clock.monotonic_ns());
        accesses.reserve(shard.id.index(), keys);
        for changes in changes.chunk_by(|(a, _), (b, _)| a.keyspace == b.keyspace) {
            let keyspace = changes[0].0.keyspace;
            let ledger = self.ledgers.get_mut(&keyspace).expect("the meter covers these writes");
            let (bytes_before, list_bytes_before) = (ledger.usage.total.bytes, ledger.list_bytes());
            for &(OpRef { key, .. }, Change { hash, old, new, page_bytes }) in changes {
                if let Some((old, bytes)) = old {
                    ledger.usage.add(old.expiry, old.version, -Size { keys: 1, bytes });
                }
                match page_bytes {
                    Some(bytes @ 1..) => self.page_sizes.insert(hash, commit, bytes),
                    _ => self.page_sizes.remove(hash),
                }
                let Some((ValueRef { expiry, .. }, bytes)) = new else {
                    ledger.unlist(hash, commit);
                    accesses.record_removal(hash);
                    continue;
                };
                ledger.usage.add(expiry, commit, Size { keys: 1, bytes });
                ledger.update_list(shard, hash, Candidate { key, expiry, version: commit });
                if old.is_some() { accesses.record_use(hash) } else { accesses.record_creation(hash, keys) }
            }
            ledger.publish();
            self.list_bytes_free = (self.list_bytes_free + list_bytes_before).saturating_sub(ledger.list_bytes());
            let growth = ledger.usage.total.bytes - bytes_before;
            if ledger.budget.is_measuring() {
                self.unmeasured_writes += changes.len();
            } else if growth > 0 && ledger.budget.is_exceeded() {
                self.caches.wake.set();
                if ledger.budget.is_overrun() && !planted(Canary::SkipWriterEviction) {
                    *self.debts.entry(keyspace).or_default() += growth;
                }
            }
        }
        if self.list_bytes_free == 0 {
            self.bound_lists();
        }
    }

    /// Drops the largest candidate lists until the others fit into their memory.
    fn bound_lists(&mut self) {
        loop {
            if let Some(free) =
                self.caches.list_bytes_max.checked_sub(self.ledgers.values().map(Ledger::list_bytes).sum())
            {
                self.list_bytes_free = free;
                return;
            }
            self.ledgers.values_mut().max_by_key(|ledger| ledger.list_bytes()).expect("a list has bytes").drop_list();
        }
    }

    /// Accounts for the range deletes of a record, before they are applied.
    pub fn record_range_deletes(&mut self, shard: &ShardData<'_>, commit: CommitTs, tombstones: Vec<RangeTombstone>) {
        let mut ranges: BTreeMap<Keyspace, Vec<Range>> = BTreeMap::new();
        for RangeTombstone { keyspace, lower, upper } in tombstones {
            let lower = if lower.is_empty() { Bound::Unbounded } else { Bound::Included(lower) };
            let upper = upper.map_or(Bound::Unbounded, Bound::Excluded);
            ranges.entry(keyspace).or_default().push(Range { keyspace, lower, upper, direction: Direction::Forward });
        }
        for (keyspace, ranges) in ranges {
            if let Some(ledger) = self.ledgers.get_mut(&keyspace) {
                ledger.delete_ranges(shard, commit, &ranges);
                self.unmeasured_writes += 1;
                self.caches.wake.set();
            }
        }
    }

    /// Has these keyspaces measured again, because a bulk load may have changed them.
    pub fn invalidate(&mut self, keyspaces: std::ops::RangeInclusive<Keyspace>) {
        self.ledgers.range_mut(keyspaces).for_each(|(_, ledger)| ledger.invalidate());
    }

    fn expire(&mut self, shard: &ShardData<'_>) {
        let now = shard.clock.now();
        self.ledgers.values_mut().for_each(|ledger| ledger.expire(now));
    }

    /// The periodic upkeep.
    pub fn tick(&mut self, shard: &ShardData<'_>) {
        self.expire(shard);
        self.ledgers.values_mut().for_each(|ledger| ledger.repair(shard));
        self.caches.accesses.reserve(shard.id.index(), self.caches.keys());
    }

    /// Returns `Some` if a measurement needs the memtables in key order, with whether later ones
    /// probably will too.
    pub fn needs_order(&self) -> Option<bool> {
        let waiting =
            self.ledgers.values().flat_map(Ledger::measurements).filter(|measurement| measurement.needs_seal());
        waiting.map(|measurement| measurement.purpose == Purpose::Subtract).max()
    }

    /// Measures up to `steps` keys and pages. Returns whether more may remain.
    pub fn measure(&mut self, shard: &ShardData<'_>, mut steps: usize) -> bool {
        self.ledgers.values_mut().for_each(|ledger| ledger.measure(shard, &mut self.page_sizes, &mut steps));
        self.bound_lists();
        steps == 0
    }

    fn ledgers_of<'a>(&'a self, budget: &'a Arc<Budget>) -> impl Iterator<Item = &'a Ledger> {
        let ledgers = budget.keyspaces.iter().filter_map(|keyspace| self.ledgers.get(keyspace));
        ledgers.filter(|ledger| Arc::ptr_eq(&ledger.budget, budget))
    }

    pub fn has_work_for_writers(&self) -> bool {
        self.unmeasured_writes > 0 || !self.debts.is_empty()
    }

    /// Takes a budget from which this shard's writers must evict, and the number of bytes.
    pub fn take_debt(&mut self) -> Option<(Arc<Budget>, i64)> {
        self.debts.pop_first().map(|(keyspace, bytes)| (Arc::clone(&self.ledgers[&keyspace].budget), bytes))
    }

    /// Returns the best victims of this shard alone. There are none if it has so little of the cache
    /// that they would be recent keys.
    pub fn local_victims(&mut self, shard: &ShardData<'_>, budget: &Arc<Budget>) -> Vec<Victim> {
        let bytes: i64 = self.ledgers_of(budget).map(|ledger| ledger.evictable_size().bytes).sum();
        if bytes < budget.evictable_bytes() / i64::from(shard.ring.shards()) / 2 {
            return Vec::new();
        }
        let (mut sample, wanted) = (Sample::default(), victims_wanted(budget));
        self.sample(shard, budget, self.ledgers_of(budget).map(Ledger::candidates).sum(), wanted, &mut sample);
        sample.into_victims(wanted)
    }

    /// Adds this shard's share of a sample for `wanted` victims among `population` candidates.
    pub fn sample(
        &mut self,
        shard: &ShardData<'_>,
        budget: &Arc<Budget>,
        population: i64,
        wanted: usize,
        sample: &mut Sample,
    ) {
        self.expire(shard);
        let (mut rng, size) = (self.rng.fork(), (wanted.max(SAMPLED_VICTIMS_MIN) * SAMPLES_PER_VICTIM) as i64);
        let population = population.max(1);
        for ledger in self.ledgers_of(budget) {
            let share = ((size * ledger.candidates() + rng.i64(0..population)) / population).min(size);
            if share > 0 {
                ledger.sample(shard, &mut rng, share as usize, wanted, sample);
            }
        }
    }

    /// Returns the victims that are unchanged since the sample and still have to go, with their sizes.
    pub fn confirm(&mut self, shard: &ShardData<'_>, budget: &Arc<Budget>, victims: Vec<Victim>) -> Vec<(Victim, i64)> {
        let (mut confirmed, mut seen, mut remaining) = (Vec::new(), BTreeSet::new(), budget.bytes_to_evict());
        for victim in victims {
            let Victim { keyspace, ref key, version, .. } = victim;
            if remaining <= 0 || !self.ledgers.get(&keyspace).is_some_and(|ledger| Arc::ptr_eq(&ledger.budget, budget))
            {
                break;
            }
            let delete = OpRef { keyspace, key, change: Op::Delete };
            let change = self.change(shard, CommitTs::MAX, delete, &PageGrowth::new());
            let ledger = self.ledgers.get_mut(&keyspace).expect("checked above");
            let Ok(Change { hash, old, .. }) = change.inspect_err(|error| ledger.fail(error)) else { break };
            match old.filter(|(old, _)| old.version == version) {
                Some(_) if ledger.is_held(shard, key) => {}
                Some((ValueRef { expiry, .. }, bytes))
                    if ledger.may_evict(shard, Candidate { key, expiry, version }) =>
                {
                    if seen.insert(hash) {
                        remaining -= bytes;
                        confirmed.push((victim, bytes));
                    }
                }
                _ => ledger.unlist(hash, version),
            }
        }
        confirmed
    }

    pub fn count_evictions(&mut self, evicted: &[(Victim, i64)]) {
        self.caches.evicted_keys.fetch_add(evicted.len() as u64, Relaxed);
        for (victim, bytes) in evicted {
            self.ledgers.entry(victim.keyspace).and_modify(|ledger| ledger.evicted += Size { keys: 1, bytes: *bytes });
        }
    }

    /// Adds this shard's share to the statistics of a keyspace.
    pub fn add_stats(&mut self, shard: &ShardData<'_>, keyspace: Keyspace, stats: &mut CacheStats) {
        let Some(ledger) = self.ledgers.get_mut(&keyspace) else { return };
        ledger.expire(shard.clock.now());
        (stats.limit, stats.is_shared) = (Some(ledger.budget.limit), ledger.budget.is_shared);
        stats.is_measuring |= ledger.budget.is_measuring();
        stats.used_bytes += ledger.usage.total.bytes.max(0) as u64;
        stats.keys += ledger.usage.total.keys.max(0) as u64;
        stats.evicted_keys += ledger.evicted.keys as u64;
        stats.evicted_bytes += ledger.evicted.bytes as u64;
        stats.refused_writes += ledger.refused_writes;
    }
}

/// The keyspace of a key, or that of the collection to which a page belongs.
fn charged_keyspace(op: &OpRef<'_>) -> Keyspace {
    if op.keyspace == PAGES { parse_page_key(op.key).map_or(PAGES, |(keyspace, ..)| keyspace) } else { op.keyspace }
}

/// The number of keys of average size that the next eviction should delete.
pub(super) fn victims_wanted(budget: &Budget) -> usize {
    let average = (budget.evictable_bytes() / budget.candidates().max(1)).max(1);
    (budget.bytes_to_evict() / average + 1).clamp(1, VICTIMS_MAX as i64) as usize
}
