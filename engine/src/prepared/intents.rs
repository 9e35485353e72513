//! The intents of an engine: an index of its prepared records, which all shards share.
//!
//! Guards: an intent stands from the moment that its record is applied. It holds against a reader
//! until that reader sees the resolve (law 25). A reader must therefore take the set *before* its
//! watermark. Without intents, a check costs one branch.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use arc_swap::ArcSwapOption;
use corering_base::error::Result;
use corering_base::ids::{CommitTs, Expiry, Keyspace};
use corering_format::block::Op;
use corering_format::edits::EDITS;
use corering_format::ephemeral::EPHEMERALS;
use corering_format::page::PAGES;
use corering_format::range_tombstone::{RANGE_TOMBSTONES, RangeTombstone};
use corering_format::record::OpRef;
use corering_runtime::Clock;
use parking_lot::Mutex;

use super::record::{KeyExpiry, Record};
use super::{INTENT_CONFLICT, PreparedInfo};
use crate::ScanRange;
use crate::receipts::RECEIPTS;

/// The intents of one prepared transaction.
struct Holder {
    info: PreparedInfo,
    /// The commit that resolved it, or zero.
    resolved_at: AtomicU64,
    /// The resolve is visible on all shards.
    is_retired: AtomicBool,
    locks: Vec<Vec<u8>>,
    /// Sorted. Each intent holds against writers, and against readers from its expiry on.
    keys: Vec<KeyExpiry>,
    ranges: Vec<(RangeTombstone, Expiry)>,
}

/// The expiry of an intent to write.
const ALWAYS: Expiry = Expiry(1);

/// Who meets an intent.
#[derive(Clone, Copy)]
enum Access<'a> {
    Read(&'a dyn Clock),
    Write,
}

impl Access<'_> {
    fn conflicts_with(self, expiry: Expiry) -> bool {
        match self {
            Access::Read(clock) => expiry == ALWAYS || !expiry.is_never() && expiry.is_past(clock.wall_ms()),
            Access::Write => true,
        }
    }
}

impl Holder {
    fn new(record: Record<'_>) -> Holder {
        let Record { info, locks, reads: mut keys, read_ranges, ranges_expire, deleted_ranges, writes, .. } = record;
        // The intent on a key covers what belongs to it.
        let written = writes.iter().filter(|op| !matches!(op.keyspace, PAGES | EDITS | EPHEMERALS | RECEIPTS));
        keys.extend(written.map(|op| KeyExpiry { keyspace: op.keyspace, key: op.key.to_vec(), expiry: ALWAYS }));
        keys.sort_unstable_by(|a, b| (a.keyspace, &a.key).cmp(&(b.keyspace, &b.key)));
        let read_ranges = read_ranges.into_iter().map(|range| (range, ranges_expire));
        let ranges = read_ranges.chain(deleted_ranges.into_iter().map(|range| (range, ALWAYS))).collect();
        Holder { info, resolved_at: AtomicU64::new(0), is_retired: AtomicBool::new(false), locks, keys, ranges }
    }

    fn stands_at(&self, at: CommitTs) -> bool {
        !(1..=at.0).contains(&self.resolved_at.load(SeqCst))
    }

    fn keys_from(&self, keyspace: Keyspace, key: &[u8]) -> impl Iterator<Item = &KeyExpiry> + use<'_> {
        self.keys[self.keys.partition_point(|held| (held.keyspace, &held.key[..]) < (keyspace, key))..].iter()
    }

    fn holds_key(&self, keyspace: Keyspace, key: &[u8], access: Access<'_>) -> bool {
        let mut same = self.keys_from(keyspace, key).take_while(|held| held.keyspace == keyspace && held.key == key);
        same.any(|held| access.conflicts_with(held.expiry))
            || self.ranges.iter().any(|(range, expiry)| range.covers(keyspace, key) && access.conflicts_with(*expiry))
    }

    /// Returns a key of `range` that is held.
    fn held_in<'a>(&'a self, range: &'a RangeTombstone, access: Access<'_>) -> Option<&'a [u8]> {
        let keys = self.keys_from(range.keyspace, &range.lower).take_while(|it| range.covers(it.keyspace, &it.key));
        let overlaps = self.ranges.iter().filter_map(|(held, expiry)| {
            let first = (&held.lower).max(&range.lower);
            (held.covers(range.keyspace, first) && range.covers(range.keyspace, first)).then_some((first, *expiry))
        });
        let mut all = keys.map(|held| (&held.key, held.expiry)).chain(overlaps);
        all.find(|(_, expiry)| access.conflicts_with(*expiry)).map(|(key, _)| &key[..])
    }
}

/// The transactions that were prepared at one moment; see [`Client::intents`](crate::Client::intents).
/// Each stops blocking when its resolve is visible.
#[derive(Clone, Default)]
pub struct IntentSet(Option<Arc<Vec<Arc<Holder>>>>);

impl IntentSet {
    pub(crate) const NONE: &'static IntentSet = &IntentSet(None);

    #[inline(always)]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    fn holders(&self) -> impl Iterator<Item = &Arc<Holder>> {
        self.0.iter().flat_map(|holders| holders.iter())
    }

    fn standing_at(&self, at: CommitTs) -> impl Iterator<Item = &Arc<Holder>> {
        self.holders().filter(move |holder| holder.stands_at(at))
    }

    fn unretired(&self) -> impl Iterator<Item = &Arc<Holder>> {
        self.holders().filter(|holder| !holder.is_retired.load(SeqCst))
    }

    /// Lists the unresolved transactions, including those whose prepare is not durable yet.
    pub fn list(&self) -> impl Iterator<Item = &PreparedInfo> {
        self.standing_at(CommitTs::MAX).map(|holder| &holder.info)
    }

    /// Lists the transactions whose resolve is not visible yet.
    pub fn blocking(&self) -> impl Iterator<Item = &PreparedInfo> {
        self.unretired().map(|holder| &holder.info)
    }

    /// Returns whether a read of the key would fail.
    pub fn blocks_read(&self, keyspace: Keyspace, key: &[u8], clock: &dyn Clock) -> bool {
        self.unretired().any(|holder| holder.holds_key(keyspace, key, Access::Read(clock)))
    }

    /// Returns whether a write of the key would fail.
    pub fn blocks_write(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        self.unretired().any(|holder| holder.holds_key(keyspace, key, Access::Write))
    }

    /// Returns whether a scan of the range would fail.
    pub fn blocks_scan(&self, range: &ScanRange, clock: &dyn Clock) -> bool {
        self.blocks_range(range, Access::Read(clock))
    }

    /// Returns whether a write of some key of the range would fail.
    pub fn blocks_writes_in(&self, range: &ScanRange) -> bool {
        self.blocks_range(range, Access::Write)
    }

    fn blocks_range(&self, range: &ScanRange, access: Access<'_>) -> bool {
        range.bounds().is_some_and(|range| self.unretired().any(|holder| holder.held_in(&range, access).is_some()))
    }

    /// The single keys that cannot be written.
    pub(crate) fn held_keys(&self) -> impl Iterator<Item = (Keyspace, &[u8])> {
        self.unretired().flat_map(|holder| &holder.keys).map(|held| (held.keyspace, &held.key[..]))
    }

    /// The ranges that cannot be written.
    pub(crate) fn held_ranges(&self) -> impl Iterator<Item = &RangeTombstone> {
        self.unretired().flat_map(|holder| &holder.ranges).map(|(range, _)| range)
    }

    pub(crate) fn without(&self, name: &[u8]) -> IntentSet {
        IntentSet(Some(Arc::new(self.holders().filter(|holder| holder.info.name != name).cloned().collect())))
    }

    /// Whether the key is held against a reader who sees the commits up to `at`.
    #[cold]
    pub(crate) fn holds_read(&self, keyspace: Keyspace, key: &[u8], at: CommitTs, clock: &dyn Clock) -> bool {
        self.standing_at(at).any(|holder| holder.holds_key(keyspace, key, Access::Read(clock)))
    }

    /// Whether the key is held against a writer who has locked its shard.
    #[cold]
    pub(crate) fn holds_write(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        self.standing_at(CommitTs::MAX).any(|holder| holder.holds_key(keyspace, key, Access::Write))
    }

    pub(crate) fn held_against_scan(&self, range: &RangeTombstone, at: CommitTs, clock: &dyn Clock) -> Option<Vec<u8>> {
        self.standing_at(at).find_map(|holder| holder.held_in(range, Access::Read(clock))).map(<[u8]>::to_vec)
    }

    pub(crate) fn held_against_delete(&self, range: &RangeTombstone) -> Option<Vec<u8>> {
        self.standing_at(CommitTs::MAX).find_map(|holder| holder.held_in(range, Access::Write)).map(<[u8]>::to_vec)
    }

    #[cold]
    pub(crate) fn holds_lock(&self, name: &[u8]) -> bool {
        self.standing_at(CommitTs::MAX).any(|holder| holder.locks.iter().any(|lock| lock == name))
    }
}

#[derive(Default)]
pub(crate) struct Intents {
    any: AtomicBool,
    holders: ArcSwapOption<Vec<Arc<Holder>>>,
    prepares: AtomicU64,
    update: Mutex<()>,
}

impl Intents {
    #[inline(always)]
    pub fn any(&self) -> bool {
        self.any.load(SeqCst)
    }

    #[inline(always)]
    pub fn current(&self) -> IntentSet {
        if self.any() { self.load() } else { IntentSet(None) }
    }

    #[cold]
    #[inline(never)]
    fn load(&self) -> IntentSet {
        IntentSet(self.holders.load_full())
    }

    /// Changes with each prepare.
    #[inline(always)]
    pub fn prepares(&self) -> u64 {
        self.prepares.load(SeqCst)
    }

    fn update(&self, change: impl FnOnce(&mut Vec<Arc<Holder>>)) {
        let _only_writer = self.update.lock();
        let mut holders = self.load().holders().cloned().collect();
        change(&mut holders);
        let any = !holders.is_empty();
        self.holders.store(any.then(|| Arc::new(holders)));
        self.any.store(any, SeqCst);
    }

    pub fn add(&self, record: Record<'_>) {
        let holder = Arc::new(Holder::new(record));
        self.update(|holders| holders.push(holder));
        self.prepares.fetch_add(1, SeqCst);
    }

    /// Follows a write of a prepared record.
    pub fn apply(&self, name: &[u8], change: Op<'_>, commit: CommitTs) -> Result<()> {
        match change {
            Op::Put { value, .. } => self.add(Record::parse(value)?),
            Op::Delete => {
                for holder in self.load().standing_at(CommitTs::MAX).filter(|holder| holder.info.name == name) {
                    holder.resolved_at.store(commit.0, SeqCst);
                }
            }
        }
        Ok(())
    }

    /// Drops the intents that were resolved up to `visible`. All shards must show those resolves.
    pub fn retire(&self, visible: CommitTs) {
        if self.current().holders().any(|holder| !holder.stands_at(visible)) {
            let mut retired = Vec::new();
            self.update(|holders| retired.extend(holders.extract_if(.., |holder| !holder.stands_at(visible))));
            retired.iter().for_each(|holder| holder.is_retired.store(true, SeqCst));
        }
    }

    /// Refuses a log record that writes a held key.
    #[cold]
    #[inline(never)]
    pub fn check_writes<'a>(&self, mut ops: impl Iterator<Item = OpRef<'a>>) -> Result<()> {
        let intents = self.load();
        let is_held = |op: OpRef<'_>| match op.keyspace {
            RANGE_TOMBSTONES => {
                RangeTombstone::decode(op.change.value()).is_ok_and(|it| intents.held_against_delete(&it).is_some())
            }
            keyspace => intents.holds_write(keyspace, op.key),
        };
        if ops.any(is_held) { Err(INTENT_CONFLICT) } else { Ok(()) }
    }
}
