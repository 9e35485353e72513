//! Key counts and random keys.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace, ShardId};
use corering_base::now::Now;
use corering_base::pending::{Helper, Pending, pending};
use corering_format::block::Op;
use corering_lsm::merge::Direction;
use corering_lsm::merged_scan::{MergedScan, ScanPart};
use corering_lsm::range::Range;
use corering_lsm::read_state::ReadState;
use corering_lsm::sample::KeySampler;
use corering_lsm::{KeyCount, KeyCounter};
use corering_runtime::{ColdRange, LocalFuture};
use corering_txn::snapshots::RegisteredSnapshot;

use super::{Client, ScanRange, Snapshot};
use crate::shard::{Request, ShardHandle};

/// Positions sampled for a random key. If fewer than one in this many has a key, keys are sparse.
const SAMPLES_MAX: usize = 1000;

/// A count of all keys in progress; see [`Client::count_keys`].
pub struct Counting {
    client: Client,
    keyspaces: u16,
    now: Now,
    /// The state of each remaining shard when the count began, starting with the current shard.
    states: VecDeque<(ShardId, Arc<ReadState>)>,
    /// The current shard's counts so far. `keyspace` and `scan` are the position in that shard.
    counter: KeyCounter,
    keyspace: u16,
    scan: Option<MergedScan<'static>>,
    view: RegisteredSnapshot,
}

impl Client {
    /// Returns the exact number of keys in `range`. It copies and assembles no value, but visits
    /// every key, as a scan does.
    ///
    /// A whole keyspace is counted in constant time if [`Client::key_counts`] covers it and none of
    /// its keys has an expiry. The first count of all of keyspace 0 establishes these counts. From
    /// then on, each write to that keyspace looks up whether its key exists.
    pub fn count(&self, range: ScanRange) -> Result<u64> {
        let is_from_start = match &range.lower {
            Bound::Included(lower) => lower.is_empty(),
            lower => *lower == Bound::Unbounded,
        };
        // A forked child, whose database is always read-only, must not lock the shards.
        if is_from_start
            && !self.shared.read_only
            && !self.has_intents()
            && range.upper == Bound::Unbounded
            && let Some(count) = self.maintained_count(range.keyspace)?
            // Expired keys may be counted for a moment longer.
            && count.expiring == 0
        {
            return Ok(count.keys);
        }
        self.count_at(&self.view()?, range)
    }

    /// Returns the exact number of keys that `range` has in a snapshot. It visits every key.
    pub fn count_at(&self, snapshot: &Snapshot, range: ScanRange) -> Result<u64> {
        let mut scan = self.scan(snapshot, ScanRange { reverse: false, ..range })?;
        let mut keys = 0;
        while scan.next_key()?.is_some() {
            keys += 1;
        }
        Ok(keys)
    }

    /// Returns the count that the shards maintain for a keyspace. It is established only for
    /// keyspace 0, because any other would require a scan of all keyspaces before it.
    fn maintained_count(&self, keyspace: Keyspace) -> Result<Option<KeyCount>> {
        let read = || -> Result<Option<KeyCount>> {
            let (counts, fences) = self.read_key_counts()?;
            fences.into_iter().try_for_each(Pending::wait)?;
            Ok(counts.and_then(|counts| counts.get(usize::from(keyspace.0)).copied()))
        };
        let known = read()?;
        if known.is_some() || keyspace != Keyspace::DEFAULT {
            return Ok(known);
        }
        let Some(mut counting) = self.count_keys(1)? else { return Ok(None) };
        while counting.pass(usize::MAX)? {}
        read()
    }

    /// Returns the number of keys in each keyspace, starting with keyspace 0. The cost does not
    /// depend on the number of keys. An expired key may be counted for a moment longer.
    ///
    /// Returns `None` if the counts are unknown; [`Client::count_keys`] establishes them.
    pub fn key_counts(&self) -> LocalFuture<'static, Result<Option<Vec<KeyCount>>>> {
        let started = self.read_key_counts();
        Box::pin(async move {
            let (counts, fences) = started?;
            for fence in fences {
                fence.await?;
            }
            Ok(counts)
        })
    }

    /// Returns the counts, and the fences to wait for before reporting them.
    #[allow(clippy::type_complexity)]
    fn read_key_counts(&self) -> Result<(Option<Vec<KeyCount>>, Vec<Pending<()>>)> {
        self.check_open()?;
        let all: Vec<&Arc<ShardHandle>> = self.shared.shards.iter().collect();
        let now = self.shared.clock.now();
        let result = ShardHandle::with_cores(&all, |cores| {
            let mut sum: Vec<KeyCount> = Vec::new();
            for core in cores.iter_mut() {
                let Some(counts) = core.key_counts(&now) else { return (None, Vec::new()) };
                sum.resize(counts.len(), KeyCount::default());
                sum.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count);
            }
            let mut fences = Vec::new();
            for (core, handle) in cores.iter_mut().zip(&all) {
                if core.has_invisible_commits() {
                    let (reply, fence) = pending(Some(Arc::clone(handle) as Arc<dyn Helper>));
                    core.execute(Request::Fence { reply });
                    fences.push(fence);
                }
            }
            (Some(sum), fences)
        });
        self.check_open().map(|()| result)
    }

    /// Starts to count the keys of the first `keyspaces` keyspaces. Call [`Counting::pass`] until
    /// it returns false.
    ///
    /// [`Client::key_counts`] then has the counts. They stay current while the engine is open, as
    /// long as the values that writes replace are in memory.
    ///
    /// Returns `None` if another count is in progress, a shard has stopped, or the database is
    /// read-only.
    pub fn count_keys(&self, keyspaces: u16) -> Result<Option<Counting>> {
        self.check_open()?;
        if self.shared.read_only {
            return Ok(None);
        }
        let all: Vec<&Arc<ShardHandle>> = self.shared.shards.iter().collect();
        let now = self.shared.clock.now();
        let started = ShardHandle::with_cores(&all, |cores| {
            if !cores.iter().all(|core| core.can_start_key_count()) {
                return None;
            }
            // No shard has an unapplied commit now. The states hold all commits up to this
            // snapshot, and all others come after it.
            let view = self.shared.snapshots.register(&*self.shared.clock, []);
            let states =
                cores.iter_mut().map(|core| core.start_key_count(keyspaces, now, view.newest())).collect::<Vec<_>>();
            Some((view, states))
        });
        let Some((view, states)) = started else { return Ok(None) };
        let counter = KeyCounter::new(keyspaces, now, view.newest());
        let states = all.iter().map(|handle| handle.view.id).zip(states).collect();
        let client = self.clone();
        Ok(Some(Counting { client, keyspaces, now, states, counter, keyspace: 0, scan: None, view }))
    }

    /// Returns a uniformly random key of a keyspace. `draw(n)` must return a random number below
    /// `n`.
    ///
    /// Returns `None` if sampling finds no key, because there are few keys or none.
    pub fn random_key(&self, keyspace: Keyspace, mut draw: impl FnMut(u64) -> u64) -> Result<Option<Vec<u8>>> {
        self.check_open()?;
        let views: Vec<_> = self.shared.shards.iter().map(|handle| handle.view.latest()).collect();
        let shards: Vec<(&ReadState, CommitTs)> = views.iter().map(|(state, at)| (&***state, *at)).collect();
        let now = self.shared.clock.now();
        let is_live = |shard: usize, entry: &corering_format::block::EntryRef<'_>| {
            let now = self.shared.shards[shard].view.time_at(shards[shard].1, now);
            matches!(entry.op, Op::Put { expiry, .. } if !now.is_past(expiry, entry.ts))
                && self.shard_of(entry.key).index() == shard
        };
        let found = KeySampler::new(&shards, keyspace).draw(SAMPLES_MAX, &mut draw, is_live)?;
        Ok(found.map(<[u8]>::to_vec))
    }
}

impl Counting {
    /// Counts up to `at_most` more keys. Returns false once all keys are counted.
    pub fn pass(&mut self, at_most: usize) -> Result<bool> {
        self.client.check_open()?;
        for _ in 0..at_most {
            let Some(scan) = &mut self.scan else {
                if !self.begin_next()? {
                    return Ok(false);
                }
                continue;
            };
            match scan.next_stored()? {
                Some((_, value)) => self.counter.add(Keyspace(self.keyspace), value.expiry),
                None => {
                    self.scan = None;
                    self.keyspace += 1;
                }
            }
        }
        Ok(true)
    }

    /// The ranges of files for which the next key would wait first.
    #[doc(hidden)]
    pub fn cold_ranges(&self) -> Vec<ColdRange> {
        if let Some(scan) = &self.scan {
            return scan.cold_ranges_of_step();
        }
        let (shard, keyspace) = if self.keyspace == self.keyspaces { (1, 0) } else { (0, self.keyspace) };
        let runs = self.states.get(shard).into_iter().flat_map(|(_, state)| state.tables.runs());
        Range::all(Keyspace(keyspace), Direction::Forward).cold_ranges_of_start(runs)
    }

    /// Starts the next keyspace, possibly on the next shard. Returns false if there is none.
    fn begin_next(&mut self) -> Result<bool> {
        if self.keyspace == self.keyspaces {
            let next = KeyCounter::new(self.keyspaces, self.now, self.view.newest());
            let counted = std::mem::replace(&mut self.counter, next);
            if let Some((shard, _)) = self.states.pop_front() {
                self.client.shared.shards[shard.index()].with_core(|core| core.complete_key_count(counted));
            }
            self.keyspace = 0;
        }
        let Some((shard, state)) = self.states.front() else { return Ok(false) };
        let owns = self.client.owner_filter(state, *shard, Keyspace(self.keyspace));
        let part = ScanPart { state: Arc::clone(state), at: self.view.newest(), owns };
        let range = Range::all(Keyspace(self.keyspace), Direction::Forward);
        self.scan.insert(MergedScan::new(vec![part], range, self.now)?).set_skips_gaps(self.client.shared.skips_damage);
        Ok(true)
    }
}

impl Drop for Counting {
    fn drop(&mut self) {
        for (shard, _) in &self.states {
            self.client.shared.shards[shard.index()].with_core(|core| core.abandon_key_count());
        }
    }
}
