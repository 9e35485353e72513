//! Snapshots of all shards, and range scans in key order.

use std::ops::Bound;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, Kind, ShardId};
use corering_base::now::Now;
use corering_base::pending::{Helper, Pending, pending};
use corering_base::value::{Entry, Value, ValueRef};
use corering_format::placement::is_in_group;
use corering_format::range_tombstone::RangeTombstone;
use corering_lsm::deleted_ranges::DeletedRangeIndex;
use corering_lsm::merge::Direction;
use corering_lsm::merged_scan::{MergedScan, OwnershipFilter, ScanPart};
use corering_lsm::range::Range;
use corering_lsm::read_state::ReadState;
use corering_lsm::value_tables::{is_reference, value_len};
use corering_runtime::{Clock, ColdRange, LocalFuture};
use corering_txn::TxError;
use corering_txn::expiry_delay::ExpiryDelay;
use corering_txn::snapshots::RegisteredSnapshot;

use super::Client;
use crate::prepared::IntentSet;
use crate::shard::{Request, ShardHandle};

/// Attempts to read the watermarks of all shards consistently, before falling back to locking the
/// shards.
const COLLECTS_MAX: usize = 64;
/// For read-triggered compaction, a seek counts as this many rows of each shard.
const ROWS_PER_SEEK: u64 = 64;

/// A consistent view of all shards, with every commit up to its version and none after it.
///
/// Expiries are evaluated at the time of its creation. While it lives, old versions are retained,
/// and so are values that expire meanwhile.
pub struct Snapshot {
    registered: RegisteredSnapshot,
    /// The intents that stood when it was taken. It cannot tell whether their writes precede it.
    pub(super) intents: IntentSet,
}

impl Snapshot {
    pub(super) fn read_ts(&self, shard: ShardId) -> CommitTs {
        self.registered.at(shard)
    }

    pub(super) fn now(&self, shard: ShardId) -> Now {
        self.registered.now_in(shard)
    }

    #[inline(always)]
    pub(super) fn check_intents(&self, keyspace: Keyspace, key: &[u8], at: CommitTs, clock: &dyn Clock) -> Result<()> {
        if !self.intents.is_empty() && self.intents.holds_read(keyspace, key, at, clock) {
            return Err(Error::Tx(TxError::Kept { key: key.into() }));
        }
        Ok(())
    }

    #[inline(always)]
    fn check_scan_intents(&self, range: &ScanRange, clock: &dyn Clock) -> Result<()> {
        if self.intents.is_empty() { Ok(()) } else { self.refuse_held_range(range, clock) }
    }

    #[cold]
    fn refuse_held_range(&self, range: &ScanRange, clock: &dyn Clock) -> Result<()> {
        // A resolve holds all shards, so none shows a later commit before it.
        let held = range.bounds().and_then(|range| self.intents.held_against_scan(&range, self.version(), clock));
        held.map_or(Ok(()), |key| Err(Error::Tx(TxError::Kept { key: key.into() })))
    }

    /// Returns the newest commit number in the snapshot.
    pub fn version(&self) -> CommitTs {
        self.registered.newest()
    }
}

/// The key range and direction of a scan. Keys are ordered bytewise.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScanRange {
    /// The keyspace to scan.
    pub keyspace: Keyspace,
    /// The lower bound, in either direction.
    pub lower: Bound<Vec<u8>>,
    /// The upper bound, in either direction.
    pub upper: Bound<Vec<u8>>,
    /// Scan in descending key order.
    pub reverse: bool,
}

impl ScanRange {
    /// Returns the range of all keys in a keyspace, ascending.
    pub fn all(keyspace: Keyspace) -> ScanRange {
        ScanRange { keyspace, lower: Bound::Unbounded, upper: Bound::Unbounded, reverse: false }
    }

    /// `None` if the range holds no key.
    pub(crate) fn bounds(&self) -> Option<RangeTombstone> {
        RangeTombstone::new(self.keyspace, self.lower.as_ref(), self.upper.as_ref())
    }

    /// Returns the direction in which the range is scanned.
    pub fn direction(&self) -> Direction {
        if self.reverse { Direction::Reverse } else { Direction::Forward }
    }

    /// Returns the range of the keys that start with `prefix`, ascending.
    pub fn prefix(keyspace: Keyspace, prefix: &[u8]) -> ScanRange {
        let upper = match prefix.iter().rposition(|b| *b != 0xff) {
            Some(last) => {
                let mut end = prefix[..=last].to_vec();
                end[last] += 1;
                Bound::Excluded(end)
            }
            None => Bound::Unbounded,
        };
        ScanRange { keyspace, lower: Bound::Included(prefix.to_vec()), upper, reverse: false }
    }
}

impl From<ScanRange> for Range {
    fn from(range: ScanRange) -> Range {
        Range { direction: range.direction(), keyspace: range.keyspace, lower: range.lower, upper: range.upper }
    }
}

/// An iterator over a key range. It holds its own snapshot, so it may outlive the one it was
/// created from.
pub struct Scan {
    pub(super) merged: MergedScan<'static>,
    /// Retains the versions that the scan may still reach, unless its transaction does.
    _view: Option<RegisteredSnapshot>,
    rows: u64,
    assembler: ValueAssembler,
}

/// Assembles the values of a scan that are stored in pieces.
struct ValueAssembler {
    client: Client,
    keyspace: Keyspace,
    /// The assembled values that the caller may still reference.
    values: Vec<Value>,
}

impl ValueAssembler {
    /// Assembles a row and frees the earlier ones, which are no longer referenced.
    #[cold]
    #[inline(never)]
    fn assemble_replacing<'a>(
        &'a mut self,
        key: &'a [u8],
        stored: ValueRef<'_>,
    ) -> Result<Option<(&'a [u8], ValueRef<'a>)>> {
        self.values.clear();
        Ok(Some((key, self.assemble(key, stored)?)))
    }

    #[cold]
    #[inline(never)]
    fn assemble(&mut self, key: &[u8], stored: ValueRef<'_>) -> Result<ValueRef<'_>> {
        // The scan's snapshot retains the versions of the pieces, whichever tables hold them.
        let (state, _) = self.client.handle_of(key).view.at(stored.version);
        self.values.push(self.client.assemble_value(&state, self.keyspace, key, stored)?);
        Ok(self.values[self.values.len() - 1].lend())
    }
}

impl Scan {
    /// Returns the next entry by reference, or `None` at the end of the range.
    #[inline(always)] // as a call with this large result, a row costs a sixth more
    pub fn next_ref(&mut self) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        self.next_expecting(Direction::Forward)
    }

    /// See [`MergedScan::next_expecting`].
    #[inline(always)]
    pub(super) fn next_expecting(&mut self, direction: Direction) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        self.rows += 1;
        match self.merged.next_expecting(direction)? {
            Some((key, stored)) if stored.kind == Kind::PIECES => self.assembler.assemble_replacing(key, stored),
            row => Ok(row),
        }
    }

    /// Like [`Scan::next_ref`], but returns the value in its stored form; see [`Kind::PIECES`].
    pub fn next_stored(&mut self) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        self.rows += 1;
        self.merged.next()
    }

    /// Like [`Scan::next_ref`], for callers that hand out pointers. The returned bytes stay valid
    /// and unchanged until a different method is called, such as [`Scan::release`].
    #[inline(always)]
    pub fn next_kept(&mut self) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        self.rows += 1;
        match self.merged.next_pinned()? {
            Some((key, stored)) if stored.kind == Kind::PIECES => {
                Ok(Some((key, self.assembler.assemble(key, stored)?)))
            }
            row => Ok(row),
        }
    }

    /// Like [`Scan::next_kept`], but returns the value in its stored form; see [`Kind::PIECES`].
    pub fn next_stored_kept(&mut self) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        self.rows += 1;
        self.merged.next_pinned()
    }

    /// Continues at the first key from `from` in `direction`, within the scan's range.
    ///
    /// This, [`Scan::turn`] and [`Scan::unread`] are the parts of a [`Cursor`](super::Cursor), for
    /// callers that hand out pointers. [`Direction::Forward`] is ascending for every range.
    pub fn restart(&mut self, direction: Direction, from: Bound<&[u8]>) -> Result<()> {
        self.record_seek()?;
        self.merged.restart(direction, from)
    }

    /// Continues in `direction` from the entry returned last, or from the end of the range that the
    /// scan is at. A change of direction costs a seek.
    #[inline]
    pub fn turn(&mut self, direction: Direction) -> Result<()> {
        if self.merged.direction() == direction {
            return Ok(());
        }
        self.record_seek()?;
        self.merged.turn()
    }

    /// Makes the scan return its last entry again, in either direction.
    pub fn unread(&mut self) {
        self.merged.unread();
    }

    fn record_seek(&mut self) -> Result<()> {
        let client = &self.assembler.client;
        self.rows += ROWS_PER_SEEK * client.shared.shards.len() as u64;
        client.check_open()
    }

    /// Like [`Scan::next_ref`], but the value's bytes are empty. Its kind, expiry and version are
    /// set, and a value that is stored in pieces is not assembled.
    #[inline]
    pub fn next_key(&mut self) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        self.rows += 1;
        Ok(self.merged.next_stored()?.map(without_bytes))
    }

    /// Like [`Scan::next_stored_kept`], but a large value is not read: its bytes are empty.
    #[doc(hidden)]
    pub fn next_unread_kept(&mut self) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        self.rows += 1;
        Ok(self.merged.next_stored_pinned()?.map(|row| if is_reference(&row.1) { without_bytes(row) } else { row }))
    }

    /// Like [`Scan::next_stored`], but a large value is not read: its bytes are empty. Also returns
    /// the length that they would have.
    #[doc(hidden)]
    pub fn next_measured(&mut self) -> Result<Option<(&[u8], ValueRef<'_>, usize)>> {
        self.rows += 1;
        Ok(self.merged.next_stored()?.map(|row @ (key, stored)| {
            (key, if is_reference(&stored) { without_bytes(row).1 } else { stored }, value_len(&stored))
        }))
    }

    /// The ranges of files for which [`Scan::next_key`] would wait first.
    #[doc(hidden)]
    #[inline]
    pub fn cold_ranges_of_key(&self) -> Vec<ColdRange> {
        self.merged.cold_ranges_of_step()
    }

    /// Hides the ranges that the scan's transaction has deleted. A restart must follow.
    pub(super) fn hide(&mut self, ranges: corering_lsm::range_tombstones::RangeTombstones) {
        self.merged.hide(ranges);
    }

    /// Releases all entries returned so far. Pointers to them become invalid.
    pub fn release(&mut self) {
        self.merged.release();
        self.assembler.values.clear();
    }
}

#[inline]
fn without_bytes<'a>((key, stored): (&'a [u8], ValueRef<'a>)) -> (&'a [u8], ValueRef<'a>) {
    let kind = if stored.kind == Kind::PIECES || is_reference(&stored) { Kind::BYTES } else { stored.kind };
    (key, ValueRef { bytes: &[], kind, ..stored })
}

impl Drop for Scan {
    fn drop(&mut self) {
        let shards = &self.assembler.client.shared.shards;
        let rows = self.rows / shards.len() as u64;
        shards.iter().for_each(|handle| handle.record_scan(rows));
    }
}

impl Iterator for Scan {
    type Item = Result<Entry>;

    fn next(&mut self) -> Option<Result<Entry>> {
        match self.next_ref() {
            Ok(None) => None,
            Ok(Some((key, value))) => {
                let value: Value = value.to_value();
                Some(Ok(Entry { key: key.to_vec(), value }))
            }
            Err(error) => Some(Err(error)),
        }
    }
}

impl Client {
    /// Takes a snapshot of exactly the commits up to its version, which include all acknowledged
    /// writes.
    ///
    /// Blocks until older commits in flight are visible, for at most one log flush of each shard.
    /// On a shard thread, use [`Client::snapshot_async`].
    pub fn snapshot(&self) -> Result<Snapshot> {
        let (snapshot, mut waits) = self.begin_snapshot()?;
        while let Some(wait) = waits.pop() {
            wait.wait()?;
        }
        Ok(snapshot)
    }

    /// Async version of [`Client::snapshot`].
    pub fn snapshot_async(&self) -> LocalFuture<'static, Result<Snapshot>> {
        let started = self.begin_snapshot();
        Box::pin(async move {
            let (snapshot, waits) = started?;
            for wait in waits {
                wait.await?;
            }
            Ok(snapshot)
        })
    }

    /// Takes a snapshot of what is visible now, as transactions do. It includes all acknowledged
    /// writes and everything that point reads have seen. It never waits.
    ///
    /// Prefer it when mixing snapshots with point reads. [`Client::snapshot`] follows commit
    /// numbers instead: it may include a commit that a read did not see yet, and omit a higher one
    /// that was acknowledged before that read.
    pub fn view(&self) -> Result<Snapshot> {
        let view = self.visible_view();
        self.check_open().map(|()| view)
    }

    /// Takes a snapshot of what is visible on all shards at one moment, including all acknowledged
    /// writes. It never waits.
    pub(super) fn visible_view(&self) -> Snapshot {
        self.with_intents(|intents| Snapshot { registered: self.register_visible(), intents })
    }

    /// Fences the shards on which a commit delays expiry at `now`.
    pub(crate) fn fence_expiry_delays(&self, now: Now) -> Vec<Pending<()>> {
        self.shared.shards.iter().filter(|it| it.view.time_at(it.view.visible(), now) != now).map(fence).collect()
    }

    fn expiry_delays(&self) -> impl Iterator<Item = &ExpiryDelay> {
        self.shared.shards.iter().map(|handle| &handle.view.expiry_delay)
    }

    fn register_visible(&self) -> RegisteredSnapshot {
        let shards = &self.shared.shards;
        let read = || -> Vec<CommitTs> { shards.iter().map(|handle| handle.view.visible()).collect() };
        // Watermarks only increase, so values that are read twice also held between the two reads.
        let double_collect = || {
            let mut first = read();
            for _ in 0..COLLECTS_MAX {
                let second = read();
                if first == second {
                    return Some(first.into());
                }
                first = second;
            }
            None
        };
        let (snapshots, clock) = (&self.shared.snapshots, &*self.shared.clock);
        snapshots.register_visible(clock, self.expiry_delays(), double_collect).unwrap_or_else(|| {
            // The shards are too busy for that. No watermark moves while all shards are held.
            let all: Vec<&Arc<ShardHandle>> = shards.iter().collect();
            let held = ShardHandle::with_cores(&all, |_| {
                snapshots.register_visible(clock, self.expiry_delays(), || Some(read().into()))
            });
            held.expect("the watermarks were supplied")
        })
    }

    /// Registers a snapshot, and fences each shard that has older commits in flight.
    #[inline(always)]
    fn begin_snapshot(&self) -> Result<(Snapshot, Vec<Pending<()>>)> {
        if self.shared.follower.is_some() {
            // All shards have the same watermark.
            return Ok((self.view()?, Vec::new()));
        }
        let snapshot = self.with_intents(|intents| Snapshot {
            registered: self.shared.snapshots.register(&*self.shared.clock, self.expiry_delays()),
            intents,
        });
        self.check_open()?;
        let at = snapshot.version();
        let mut waits = Vec::new();
        for handle in self.shared.shards.iter().filter(|handle| !handle.view.is_settled(at)) {
            waits.push(fence(handle));
        }
        Ok((snapshot, waits))
    }

    /// Scans `range` in a snapshot, in key order across all shards.
    ///
    /// The first scan blocks until the memtables are sorted. They are kept sorted from then on,
    /// which makes puts of new keys more expensive.
    ///
    /// The scan fails with [`Error::Corrupt`] at the keys of a damaged block; see
    /// [`Client::skipping_damaged_blocks`].
    pub fn scan(&self, snapshot: &Snapshot, range: ScanRange) -> Result<Scan> {
        self.check_open()?;
        self.ensure_sorted()?;
        self.scan_sorted(snapshot, range)
    }

    /// Like [`Client::scan`], when the memtables are known to be sorted.
    #[inline(always)]
    pub(super) fn scan_sorted(&self, snapshot: &Snapshot, range: ScanRange) -> Result<Scan> {
        snapshot.check_scan_intents(&range, &*self.shared.clock)?;
        // Register separately, so that the snapshot can be dropped before the scan.
        let view = self.shared.snapshots.register_at(&snapshot.registered);
        self.begin_scan(range, view)
    }

    /// Async version of [`Client::scan`], for tasks on a shard thread.
    pub fn scan_async(&self, snapshot: &Snapshot, range: ScanRange) -> LocalFuture<'static, Result<Scan>> {
        let client = self.clone();
        let view = self.shared.snapshots.register_at(&snapshot.registered);
        let unheld = snapshot.check_scan_intents(&range, &*self.shared.clock);
        Box::pin(async move {
            client.check_open().and(unheld)?;
            for wait in client.request_sorting() {
                wait.await?;
            }
            client.begin_scan(range, view)
        })
    }

    /// Like [`Client::scan_async`], for a program that scans only once, such as at startup. Later
    /// puts do not become more expensive. Instead, each call has the memtables sorted and flushed.
    pub async fn scan_once(&self, snapshot: &Snapshot, range: ScanRange) -> Result<Scan> {
        self.check_open()?;
        for handle in &self.shared.shards {
            if !handle.view.is_ordered_up_to(snapshot.registered.at(handle.view.id)) {
                submit_request(handle, |reply| Request::Order { is_permanent: false, reply }).await?;
            }
        }
        self.scan_sorted(snapshot, range)
    }

    #[inline(always)]
    fn begin_scan(&self, range: ScanRange, view: RegisteredSnapshot) -> Result<Scan> {
        self.check_open()?;
        let assembler = self.assembler(range.keyspace);
        Ok(Scan { merged: self.merged_scan(range, &view)?, _view: Some(view), rows: 0, assembler })
    }

    /// Like [`Client::scan_sorted`], for a scan that is read only while `snapshot` lives.
    pub(super) fn scan_within(&self, snapshot: &Snapshot, range: ScanRange) -> Result<Scan> {
        self.check_open()?;
        snapshot.check_scan_intents(&range, &*self.shared.clock)?;
        let assembler = self.assembler(range.keyspace);
        Ok(Scan { merged: self.merged_scan(range, &snapshot.registered)?, _view: None, rows: 0, assembler })
    }

    fn assembler(&self, keyspace: Keyspace) -> ValueAssembler {
        ValueAssembler { client: self.clone(), keyspace, values: Vec::new() }
    }

    #[inline(always)]
    fn merged_scan(&self, range: ScanRange, view: &RegisteredSnapshot) -> Result<MergedScan<'static>> {
        let parts = self.shared.shards.iter().map(|handle| {
            let (state, at) = handle.view.at(view.at(handle.view.id));
            let owns = self.owner_filter(&state, handle.view.id, range.keyspace);
            ScanPart { state, at, owns }
        });
        let mut scan = MergedScan::new(parts.collect(), range.into(), view.now())?;
        scan.set_skips_gaps(self.skips_damage);
        view.delays().iter().for_each(|(shard, unix_ms)| scan.delay_expiry(shard.index(), *unix_ms));
        scan.set_deleted_ranges(Arc::clone(&self.shared) as Arc<dyn DeletedRangeIndex>);
        Ok(scan)
    }

    /// Returns a filter for the keys that `shard` owns, if it needs one. Tables written before the
    /// last resharding or split may hold keys that have moved away.
    pub(super) fn owner_filter(
        &self,
        state: &ReadState,
        shard: ShardId,
        keyspace: Keyspace,
    ) -> Option<OwnershipFilter<'static>> {
        let version = self.shared.ring_version;
        let is_current =
            state.tables.runs().iter().flat_map(|run| run.tables()).all(|t| t.meta().ring_version == version);
        (!is_current).then(|| -> OwnershipFilter<'static> {
            let ring = Arc::clone(&self.shared.ring);
            Arc::new(move |key: &[u8]| ring.owner_of_key(key) == shard && is_in_group(&ring, keyspace, key))
        })
    }

    pub(super) fn ensure_sorted(&self) -> Result<()> {
        if self.shared.shards.iter().all(|handle| handle.view.is_ordered()) {
            return Ok(());
        }
        for wait in self.request_sorting() {
            wait.wait()?;
        }
        Ok(())
    }

    /// Keeps the memtables sorted from now on, as atomic operations that scan require
    /// ([`Tx::scan`](crate::Tx::scan)).
    pub fn in_order(&self) -> LocalFuture<'static, Result<()>> {
        let waits = self.request_sorting();
        Box::pin(async move {
            for wait in waits {
                wait.await?;
            }
            Ok(())
        })
    }

    /// Asks each shard whose memtable is not kept sorted yet to start doing so.
    pub(super) fn request_sorting(&self) -> Vec<Pending<()>> {
        let unordered = self.shared.shards.iter().filter(|handle| !handle.view.is_ordered());
        unordered.map(|handle| submit_request(handle, |reply| Request::Order { is_permanent: true, reply })).collect()
    }
}

fn fence(handle: &Arc<ShardHandle>) -> Pending<()> {
    submit_request(handle, |reply| Request::Fence { reply })
}

fn submit_request(
    handle: &Arc<ShardHandle>,
    make: impl FnOnce(corering_base::pending::Completer<()>) -> Request,
) -> Pending<()> {
    let (completer, result) = pending(Some(Arc::clone(handle) as Arc<dyn Helper>));
    if let Err(request) = handle.submit(make(completer)) {
        request.refuse(Error::Busy { queue: "inbox of the shard", limit: handle.inbox_capacity() });
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_before_the_next_one() {
        let upper = |prefix: &[u8]| ScanRange::prefix(Keyspace(0), prefix).upper;
        assert_eq!(upper(b"ab"), Bound::Excluded(b"ac".to_vec()));
        assert_eq!(upper(b"a\xff"), Bound::Excluded(b"b".to_vec()));
        assert_eq!(upper(b"\xff\xff"), Bound::Unbounded);
        assert_eq!(upper(b""), Bound::Unbounded);
    }
}
