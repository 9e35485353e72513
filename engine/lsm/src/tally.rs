//! How many keys a shard has in each keyspace, kept by its writer while somebody wants to know.
//!
//! Guards: it says what a scan of all keys would count at that moment. A key whose time has come may count a little longer: until all keys of
//! its pile have expired.
//! Does not: wait for the disk. Where a key may have an older value that is not in memory, the tally ends, and the next question counts anew.

use std::collections::BTreeMap;

use corering_base::ids::{CommitTs, Expiry, Keyspace};
use corering_base::now::Now;
use corering_format::block::Op;

use super::Lookup;
use super::memtable::MemWriter;
use super::node::NewVersion;
use super::read_state::ReadState;

/// Misses of memory that overlap when several versions are inserted.
const TOGETHER: usize = 16;
/// Keys expire in at most so many piles of a keyspace; where there are more, neighbours become one.
const PILES_MAX: usize = if cfg!(test) { 8 } else { 64 << 10 };

/// The keys of one keyspace.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct KeyCount {
    pub keys: u64,
    /// Those that expire some day.
    pub expiring: u64,
    /// Milliseconds to live of all of these together.
    pub ttl_ms: u64,
}

/// Keys that expire at about the same time. Fewer than none while the keys that were there before are being counted.
#[derive(Clone, Copy, Default)]
struct Pile {
    keys: i64,
    /// Their expiries, in milliseconds since 1970, added up.
    sum_ms: i128,
}

impl Pile {
    fn add(&mut self, other: Pile) {
        self.keys += other.keys;
        self.sum_ms += other.sum_ms;
    }

    fn negative(self) -> Pile {
        Pile { keys: -self.keys, sum_ms: -self.sum_ms }
    }
}

#[derive(Clone, Default)]
struct Space {
    /// Keys that never expire.
    lasting: i64,
    /// Keys that do, by their expiry in units of the tally's grain.
    piles: BTreeMap<u64, Pile>,
    /// All piles together.
    expiring: Pile,
}

impl Space {
    fn add(&mut self, at: u64, pile: Pile) {
        self.piles.entry(at).or_default().add(pile);
        self.expiring.add(pile);
    }

    /// Two neighbours become one.
    fn coarsen(&mut self) {
        for (at, pile) in std::mem::take(&mut self.piles) {
            self.piles.entry(at / 2).or_default().add(pile);
        }
    }
}

/// See the module.
#[derive(Clone)]
pub struct Tally {
    /// From keyspace 0 on. Others are not counted.
    spaces: Vec<Space>,
    /// What had expired by then does not count. Between two piles.
    horizon: Now,
    /// A pile has expiries of two to this power milliseconds.
    grain_log2: u32,
    /// The commit behind which it began.
    since: CommitTs,
    /// It has the keys from before, too.
    is_whole: bool,
    /// Keys that have expired since this was [taken](Tally::take_expired) last.
    expired: u64,
}

impl Tally {
    /// Of no keys yet. What has expired by `now` will not count.
    pub fn new(keyspaces: u16, now: Now, since: CommitTs) -> Tally {
        let spaces = vec![Space::default(); usize::from(keyspaces)];
        Tally { spaces, horizon: now, grain_log2: 0, since, is_whole: false, expired: 0 }
    }

    pub fn is_whole(&self) -> bool {
        self.is_whole
    }

    /// A key that has not expired by the tally's beginning, with this expiry.
    pub fn add(&mut self, keyspace: Keyspace, expiry: Expiry) {
        self.change(keyspace, expiry, 1);
    }

    fn change(&mut self, keyspace: Keyspace, expiry: Expiry, keys: i64) {
        let grain_log2 = self.grain_log2;
        let Some(space) = self.spaces.get_mut(usize::from(keyspace.0)) else { return };
        let Some(ms) = expiry.unix_ms() else {
            space.lasting += keys;
            return;
        };
        space.add(ms >> grain_log2, Pile { keys, sum_ms: i128::from(ms) * i128::from(keys) });
        if space.piles.len() > PILES_MAX {
            self.coarsen();
        }
    }

    fn coarsen(&mut self) {
        self.grain_log2 += 1;
        self.spaces.iter_mut().for_each(Space::coarsen);
    }

    /// A key had this value and has that one.
    fn note(&mut self, keyspace: Keyspace, before: Lookup<'_>, version: &NewVersion<'_>, now: &impl Fn() -> Now) {
        if let Lookup::Found(value) = before
            && !self.horizon.is_past(value.expiry, value.version)
        {
            self.change(keyspace, value.expiry, -1);
            self.expired += u64::from(!value.expiry.is_never() && now().is_past(value.expiry, value.version));
        }
        if let Op::Put { expiry, .. } = version.op
            && !self.horizon.is_past(expiry, version.ts)
        {
            self.change(keyspace, expiry, 1);
        }
    }

    /// Inserts versions as [`super::insert_all`] does, and counts what they change. `state` has the memtable of `writer` as its active one. False: the
    /// tally is of no use any more.
    pub fn insert_all<'a>(
        &mut self,
        state: &ReadState,
        writer: &mut MemWriter,
        mut versions: impl Iterator<Item = (Keyspace, &'a [u8], NewVersion<'a>)> + Clone,
        now: impl Fn() -> Now,
    ) -> bool {
        let mut is_known = true;
        loop {
            let mut hashes = [0; TOGETHER];
            let mut count = 0;
            for (hash, (keyspace, key, _)) in hashes.iter_mut().zip(versions.clone()) {
                *hash = writer.prefetch_slot(keyspace, key);
                count += 1;
            }
            if count > 1 {
                hashes[..count].iter().for_each(|hash| writer.prefetch_node(*hash));
            }
            // The hashes come first: a version that was taken for none would be lost.
            for (hash, (keyspace, key, version)) in hashes[..count].iter().zip(versions.by_ref()) {
                if is_known && usize::from(keyspace.0) < self.spaces.len() {
                    match state.peek(keyspace, key, *hash) {
                        Some(before) => self.note(keyspace, before, &version, &now),
                        None => is_known = false,
                    }
                }
                writer.insert_hashed(*hash, keyspace, key, &version);
            }
            if count < TOGETHER {
                return is_known;
            }
        }
    }

    /// The keys that were there when the tally began were counted by another one. Says whether they are of this one.
    pub fn complete(&mut self, mut before: Tally) -> bool {
        if self.is_whole || before.since != self.since {
            return false;
        }
        while self.grain_log2 < before.grain_log2 {
            self.coarsen();
        }
        while before.grain_log2 < self.grain_log2 {
            before.coarsen();
        }
        for (space, before) in self.spaces.iter_mut().zip(before.spaces) {
            space.lasting += before.lasting;
            before.piles.into_iter().for_each(|(at, pile)| space.add(at, pile));
        }
        self.is_whole = true;
        true
    }

    /// Forget what has expired. False: the clock was set back, and nobody knows any more which keys count.
    pub fn advance(&mut self, now: &Now) -> bool {
        if now.set_backs != self.horizon.set_backs {
            return false;
        }
        let upto = (now.unix_ms + 1) >> self.grain_log2;
        let reached = (upto << self.grain_log2).saturating_sub(1);
        if reached > self.horizon.unix_ms {
            self.horizon.unix_ms = reached;
            for space in &mut self.spaces {
                let left = space.piles.split_off(&upto);
                for gone in std::mem::replace(&mut space.piles, left).into_values() {
                    space.expiring.add(gone.negative());
                    self.expired = self.expired.saturating_add_signed(gone.keys);
                }
            }
        }
        true
    }

    /// The keys of a keyspace, if they are known.
    pub fn count(&self, keyspace: Keyspace, now: &Now) -> Option<KeyCount> {
        let is_known = self.is_whole && now.set_backs == self.horizon.set_backs;
        let space = self.spaces.get(usize::from(keyspace.0)).filter(|_| is_known)?;
        let mut expiring = space.expiring;
        // What has expired since the tally last advanced.
        let gone = space.piles.range(..(now.unix_ms + 1) >> self.grain_log2);
        gone.for_each(|(_, pile)| expiring.add(pile.negative()));
        let unsigned = |number: i64| u64::try_from(number).unwrap_or(0);
        let ttl_ms = expiring.sum_ms - i128::from(now.unix_ms) * i128::from(expiring.keys);
        Some(KeyCount {
            keys: unsigned(space.lasting + expiring.keys),
            expiring: unsigned(expiring.keys),
            ttl_ms: u64::try_from(ttl_ms).unwrap_or(0),
        })
    }

    /// How many keys it has seen expire since the last call.
    pub fn take_expired(&mut self) -> u64 {
        std::mem::take(&mut self.expired)
    }

    pub fn keyspaces(&self) -> u16 {
        self.spaces.len() as u16
    }
}

impl std::ops::AddAssign for KeyCount {
    fn add_assign(&mut self, other: KeyCount) {
        self.keys += other.keys;
        self.expiring += other.expiring;
        self.ttl_ms = self.ttl_ms.saturating_add(other.ttl_ms);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use corering_base::ids::Kind;
    use proptest::prelude::*;

    use super::*;
    use crate::Order;
    use crate::table_set::TableSet;

    const SPACES: u16 = 2;

    /// What is written: a key, its keyspace (one of which is not counted), and its expiry; zero is never, none a delete.
    type Write = (u8, u16, Option<u64>);

    /// The keys that have not expired by `now_ms`, and those of them that will.
    fn counted(model: &BTreeMap<(u16, u8), u64>, keyspace: u16, now_ms: u64) -> (u64, u64, u64) {
        let live = model.iter().filter(|((own, _), expiry)| *own == keyspace && (**expiry == 0 || **expiry > now_ms));
        let expiring: Vec<u64> = live.clone().map(|(_, expiry)| *expiry).filter(|expiry| *expiry > 0).collect();
        (live.count() as u64, expiring.len() as u64, expiring.iter().map(|expiry| expiry - now_ms).sum())
    }

    proptest! {
        /// Few keys, so that a batch writes some of them twice; half of the memory is sealed on the way, and the keys from before are counted late.
        #[test]
        fn it_says_what_a_look_at_all_keys_would(
            batches in prop::collection::vec(
                prop::collection::vec((0_u8..12, 0..=SPACES, prop::option::of(0_u64..7)), 1..20),
                2..12,
            ),
            begins in 0_usize..4,
            is_coarse: bool,
        ) {
            // Expiries so far apart that there are more piles than one may have, or so close that there are not.
            let scale = if is_coarse { 37 } else { 1 };
            let mut writer = MemWriter::new(Order::Deferred, 7);
            let mut state = ReadState {
                active: Arc::clone(writer.table()),
                sealed: Vec::new(),
                tables: Arc::new(TableSet::default()),
            };
            let mut model = BTreeMap::new();
            let mut tally = None;
            let mut before = None;
            let half = batches.len() / 2;
            for (at, batch) in batches.iter().enumerate() {
                let ts = CommitTs(1 + at as u64);
                if at == half {
                    let next = writer.next(Order::Deferred);
                    state.sealed.insert(0, std::mem::replace(&mut writer, next).seal());
                    state.active = Arc::clone(writer.table());
                }
                if at == begins.min(batches.len() - 1) {
                    let mut found = Tally::new(SPACES, Now::default(), ts);
                    model.iter().for_each(|((keyspace, _), expiry)| found.add(Keyspace(*keyspace), Expiry(*expiry)));
                    (tally, before) = (Some(Tally::new(SPACES, Now::default(), ts)), Some(found));
                }
                let op = |(_, _, expiry): &Write| match expiry {
                    Some(expiry) => Op::Put { kind: Kind::BYTES, expiry: Expiry(expiry * scale), value: b"" },
                    None => Op::Delete,
                };
                let versions = batch.iter().map(|write| {
                    (Keyspace(write.1), std::slice::from_ref(&write.0), NewVersion { ts, op: op(write) })
                });
                match &mut tally {
                    Some(tally) => prop_assert!(tally.insert_all(&state, &mut writer, versions, Now::default)),
                    None => crate::insert_all(&mut writer, versions),
                }
                for (key, keyspace, expiry) in batch {
                    match expiry {
                        Some(expiry) => model.insert((*keyspace, *key), expiry * scale),
                        None => model.remove(&(*keyspace, *key)),
                    };
                }
            }
            let mut tally = tally.expect("it began");
            prop_assert_eq!(tally.count(Keyspace(0), &Now::default()), None);
            prop_assert!(tally.complete(before.clone().expect("counted")));
            prop_assert!(!tally.complete(before.expect("counted")), "once is enough");
            let grain = 1 << tally.grain_log2;
            for now_ms in (0..6 * scale).filter(|ms| (ms + 1).is_multiple_of(grain)) {
                let now = Now::at_ms(now_ms);
                prop_assert!(now_ms % 2 == 0 || tally.advance(&now));
                for keyspace in 0..SPACES {
                    let KeyCount { keys, expiring, ttl_ms } = tally.count(Keyspace(keyspace), &now).expect("it is whole");
                    prop_assert_eq!((keys, expiring, ttl_ms), counted(&model, keyspace, now_ms));
                }
            }
            prop_assert_eq!(tally.count(Keyspace(SPACES), &Now::default()), None);
        }
    }
}
