//! A merging iterator over all shards, in key order, at one snapshot.
//!
//! Guards: every key that has a value at the snapshot, in the shard that owns it, is returned
//! exactly once. Tombstones and expired values are skipped. A scan fails where it would pass keys that
//! were lost with a damaged block, unless it was told to skip them.

mod disk_reads;

use std::ops::{Bound, Deref};
use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace, Kind};
use corering_base::now::Now;
use corering_base::value::ValueRef;
use corering_format::compressed::DecompressedBlock;

use super::deleted_ranges::DeletedRangeIndex;
use super::merge::{Direction, MergePicker, Positioned};
use super::position::Position;
use super::range::Range;
use super::range_tombstones::RangeTombstones;
use super::read_state::ReadState;
use super::scan_values::ScanValues;
use super::scan_window::ScanWindow;
use super::source::{Cursor, trusted_cursor_count};

/// Returns whether a shard owns a key.
pub type OwnershipFilter<'a> = Arc<dyn Fn(&[u8]) -> bool + Send + Sync + 'a>;

/// One shard's share of a scan. `owns` is for a shard that may still hold keys which have moved
/// away.
pub struct ScanPart<'a, S> {
    pub state: S,
    /// The snapshot. It is an earlier one for a shard that has stopped.
    pub at: CommitTs,
    pub owns: Option<OwnershipFilter<'a>>,
}

/// A cursor over one memtable or sorted run of a shard.
struct ShardCursor<'a> {
    cursor: Cursor,
    /// The index of its `ScanPart`.
    part: usize,
    at: CommitTs,
    /// Range tombstones delete the versions before this commit, in the scan's current window.
    deleted_below: CommitTs,
    /// An upper bound on the versions up to `at` in its source.
    newest: CommitTs,
    owns: Option<OwnershipFilter<'a>>,
    /// Decompressed blocks that returned rows still borrow from.
    pinned: Vec<DecompressedBlock>,
}

impl AsRef<Cursor> for ShardCursor<'_> {
    fn as_ref(&self) -> &Cursor {
        &self.cursor
    }
}

impl AsMut<Cursor> for ShardCursor<'_> {
    fn as_mut(&mut self) -> &mut Cursor {
        &mut self.cursor
    }
}

impl Positioned for ShardCursor<'_> {
    #[inline]
    fn position(&self) -> Option<&Position> {
        self.cursor.position()
    }
}

impl ShardCursor<'_> {
    /// Whether the shard owns the key at this position.
    #[inline]
    fn owns(&self, position: &Position) -> bool {
        self.owns.as_ref().is_none_or(|owns| owns(position.key()))
    }
}

/// The result of resolving a key with several versions.
enum Resolution {
    /// This cursor has the visible version.
    Found(usize),
    Deleted,
    RangeDeleted,
    /// The key has expired, belongs to another shard, or was written after the snapshot.
    Invisible,
}

/// A scan over all shards. It is `Send` and owns its sources.
pub struct MergedScan<'a> {
    range: Range,
    /// The cursors of all shards, newest source first within each shard.
    cursors: Vec<ShardCursor<'a>>,
    picker: MergePicker,
    /// Every key whose direction-mapped fence is below this is before the end of the range.
    end_fence: u128,
    /// The same for the end of the range or of the window, whichever comes first.
    fast_fence: u128,
    /// `None` if there are no range tombstones.
    window: Option<Box<ScanWindow>>,
    now: Now,
    /// Parts with an earlier time than `now`.
    delays: Vec<(usize, u64)>,
    /// A cursor has met a damaged block.
    has_gaps: bool,
    skips_gaps: bool,
    /// With gaps: where the keys begin that the scan has not passed yet.
    ahead: Bound<Vec<u8>>,
    /// Known ranges without live values.
    deleted_ranges: Option<Arc<dyn DeletedRangeIndex>>,
    /// A row was unread since the last seek. While no cursor is selected, it is the first in the
    /// merge.
    has_unread: bool,
    values: ScanValues,
}

/// After this many consecutive tombstones, the scan looks for a known deleted range.
const TOMBSTONES_TO_SKIP: u32 = if cfg!(test) { 1 } else { 4 };
/// After this many, it records a deleted range for later scans.
const TOMBSTONES_TO_RECORD: u32 = if cfg!(test) { 3 } else { 32 };
/// The threshold is lower right after a deleted range, because every scan that skips the range
/// reaches these tombstones.
const TOMBSTONES_TO_EXTEND: u32 = if cfg!(test) { 2 } else { 12 };

/// After this many keys under one range tombstone, seeking past the rest is cheaper than stepping.
const RANGE_DELETED_TO_SKIP: u32 = if cfg!(test) { 2 } else { 16 };

/// A key of this many 0xff bytes sorts after nearly every key.
const LAST_LEN: usize = 64;

/// A streak of consecutive tombstones.
#[derive(Default)]
struct TombstoneStreak {
    keys: u32,
    /// The key of tombstone number [`TOMBSTONES_TO_SKIP`]. New deleted ranges start here, so that
    /// they absorb the ranges that the scan skipped.
    from: Option<(Keyspace, Vec<u8>)>,
    /// The deleted ranges being recorded, as part index and range ID.
    started: Vec<(usize, u64)>,
}

impl<'a> MergedScan<'a> {
    /// A scan of a single `ReadState` that includes expired values, and skips lost keys.
    pub fn single(state: &ReadState, range: Range, at: CommitTs) -> Result<MergedScan<'a>> {
        let mut scan = MergedScan::new(vec![ScanPart { state, at, owns: None }], range, Now::default())?;
        scan.set_skips_gaps(true);
        Ok(scan)
    }

    /// The cursors keep their sources alive, and the parts are dropped.
    pub fn new<S: Deref<Target = ReadState>>(
        parts: Vec<ScanPart<'a, S>>,
        range: Range,
        now: Now,
    ) -> Result<MergedScan<'a>> {
        let mut cursors = Vec::with_capacity(parts.iter().map(|part| part.state.cursor_count_max()).sum());
        let mut window =
            parts.iter().any(|part| !part.state.range_tombstones.is_empty()).then(Box::<ScanWindow>::default);
        let mut values = ScanValues::default();
        for (part, ScanPart { state, at, owns }) in parts.into_iter().enumerate() {
            values.add_part(part, state.tables.values());
            window.iter_mut().for_each(|window| window.push(&state.range_tombstones, at));
            state.for_each_cursor(at, |mut cursor| {
                cursor.skip_damaged_blocks();
                let newest = if window.is_some() { cursor.max_ts().min(at) } else { at };
                cursors.push(ShardCursor {
                    cursor,
                    part,
                    at,
                    deleted_below: CommitTs::ZERO,
                    newest,
                    owns: owns.clone(),
                    pinned: Vec::new(),
                });
            })?;
        }
        range.seek_all_to_start(&mut cursors)?;
        let picker = MergePicker::new(range.direction, &cursors);
        let end_fence = range.direction.rising(range.end_fence());
        let has_gaps = cursors.iter().any(|source| !source.cursor.gaps().is_empty());
        let fast_fence = if window.is_some() { 0 } else { end_fence };
        Ok(MergedScan {
            range,
            cursors,
            picker,
            end_fence,
            fast_fence,
            window,
            now,
            delays: Vec::new(),
            has_gaps,
            skips_gaps: false,
            ahead: Bound::Unbounded,
            deleted_ranges: None,
            has_unread: false,
            values,
        })
    }

    /// Whether to skip the keys of damaged blocks that have no newer version, instead of failing.
    #[inline]
    pub fn set_skips_gaps(&mut self, skips: bool) {
        self.skips_gaps = skips;
    }

    /// Evaluates the expiries of one part at an earlier time.
    pub fn delay_expiry(&mut self, part: usize, unix_ms: u64) {
        self.delays.push((part, unix_ms));
    }

    #[inline]
    fn has_value(&self, source: &ShardCursor<'_>, position: &Position) -> bool {
        let has_value_at =
            |&(part, unix_ms): &(usize, u64)| part == source.part && position.has_value(&Now { unix_ms, ..self.now });
        position.has_value(&self.now) || self.delays.iter().any(has_value_at)
    }

    /// Makes the scan skip known deleted ranges while it moves forward.
    #[inline]
    pub fn set_deleted_ranges(&mut self, deleted_ranges: Arc<dyn DeletedRangeIndex>) {
        self.deleted_ranges = Some(deleted_ranges);
    }

    /// Like [`MergedScan::set_deleted_ranges`], but it copies the whole scan.
    #[must_use]
    pub fn with_deleted_ranges(mut self, deleted_ranges: Arc<dyn DeletedRangeIndex>) -> MergedScan<'a> {
        self.set_deleted_ranges(deleted_ranges);
        self
    }

    #[inline]
    pub fn direction(&self) -> Direction {
        self.range.direction
    }

    /// Continues at the first key from `from` in `direction`, within the range. The sources and
    /// their cursors are reused, and pinned rows stay valid.
    pub fn restart(&mut self, direction: Direction, from: Bound<&[u8]>) -> Result<()> {
        self.finish_in(direction);
        self.values.on_seek();
        self.range.seek_all(self.range.clamp(direction, from), &mut self.cursors)?;
        self.picker.restart(direction, &self.cursors);
        self.has_gaps = self.cursors.iter().any(|source| !source.cursor.gaps().is_empty());
        self.ahead = if self.has_gaps { from.map(<[u8]>::to_vec) } else { Bound::Unbounded };
        Ok(())
    }

    /// Puts the scan at the end of the range in `direction`.
    fn finish_in(&mut self, direction: Direction) {
        self.range.direction = direction;
        self.end_fence = direction.rising(self.range.end_fence());
        self.has_unread = false;
        self.picker.finish();
        self.reset_window();
    }

    /// Hides all keys of the ranges that the scan's transaction has deleted. A restart must follow.
    pub fn hide(&mut self, ranges: RangeTombstones) {
        self.window.get_or_insert_default().set_own(ranges);
        // Other scans must not learn that these keys are deleted.
        self.deleted_ranges = None;
    }

    fn reset_window(&mut self) {
        self.window.iter_mut().for_each(|window| window.reset());
        self.fast_fence = if self.window.is_some() { 0 } else { self.end_fence };
    }

    /// Moves the window to the selected key, if that has left it.
    #[inline(never)]
    fn follow_window(&mut self) {
        let direction = self.range.direction;
        let position = self.picker.front().and_then(|front| self.cursors[front].position());
        let (Some(window), Some(position)) = (&mut self.window, position) else { return };
        if !window.contains(position, direction) {
            window.enter(position, direction);
            self.cursors.iter_mut().for_each(|source| source.deleted_below = window.deleted_below(source.part));
            self.fast_fence = self.end_fence.min(window.end_fence(direction));
        }
    }

    /// Counts a key under a range tombstone. After a few, the sources that have only deleted
    /// versions jump to the end of the window.
    #[cold]
    fn count_range_deleted(&mut self, deleted: &mut TombstoneStreak) -> Result<()> {
        let direction = self.range.direction;
        let Some(window) = &mut self.window else { return Ok(()) };
        window.deleted_keys = window.deleted_keys.saturating_add(1);
        let Some((keyspace, key)) = window.edge().filter(|_| window.deleted_keys == RANGE_DELETED_TO_SKIP) else {
            return self.count_tombstone(deleted);
        };
        for source in self.cursors.iter_mut().filter(|source| source.newest < source.deleted_below) {
            if source.position().is_some_and(|position| window.contains(position, direction)) {
                match direction {
                    Direction::Forward => source.cursor.seek(keyspace, key)?,
                    Direction::Reverse => source.cursor.seek_before(keyspace, key)?,
                }
                self.has_gaps |= !source.cursor.gaps().is_empty();
            }
        }
        // This selects the current key again if another source has it. It is still deleted.
        self.picker.restart(direction, &self.cursors);
        Ok(())
    }

    /// Continues in the opposite direction: with an unread row, or else beside the last row
    /// returned. An exhausted scan continues at that end of the range. A scan that has not been
    /// read since it started becomes exhausted.
    pub fn turn(&mut self) -> Result<()> {
        let direction = self.range.direction.opposite();
        let Some(front) = self.picker.front().and_then(|front| self.cursors[front].position()) else {
            return self.restart(direction, Bound::Unbounded);
        };
        let key = front.key().to_vec();
        if self.picker.tied().len() > 0 {
            self.restart(direction, Bound::Excluded(&key))
        } else if self.has_unread {
            self.restart(direction, Bound::Included(&key))?;
            // Select the row again, so that a second turn finds it.
            self.advance()?;
            self.unread();
            Ok(())
        } else {
            self.finish_in(direction);
            self.has_gaps = false;
            Ok(())
        }
    }

    /// Makes the scan return its last row again.
    pub fn unread(&mut self) {
        self.has_unread |= self.picker.tied().len() > 0;
        self.picker.choose_again();
    }

    /// Counts a tombstone.
    #[inline]
    fn count_tombstone(&mut self, deleted: &mut TombstoneStreak) -> Result<()> {
        deleted.keys += 1;
        if deleted.keys == TOMBSTONES_TO_SKIP || deleted.keys == TOMBSTONES_TO_RECORD {
            self.skip_or_record_range(deleted)
        } else {
            Ok(())
        }
    }

    #[cold]
    fn skip_or_record_range(&mut self, deleted: &mut TombstoneStreak) -> Result<()> {
        let can_skip = !self.has_gaps && self.range.direction == Direction::Forward;
        let Some(deleted_ranges) = self.deleted_ranges.clone().filter(|_| can_skip) else { return Ok(()) };
        if deleted.keys == TOMBSTONES_TO_SKIP {
            deleted.from = self.current_key();
        }
        if deleted_ranges.has_ranges() && self.skip_deleted_ranges(&*deleted_ranges)? {
            deleted.keys = TOMBSTONES_TO_RECORD - TOMBSTONES_TO_EXTEND;
        } else if deleted.keys == TOMBSTONES_TO_RECORD && deleted.started.is_empty() {
            self.start_deleted_ranges(&*deleted_ranges, deleted)?;
        }
        Ok(())
    }

    /// Seeks each part to the end of its deleted range at the current key. Returns false if no part
    /// has one.
    fn skip_deleted_ranges(&mut self, deleted_ranges: &dyn DeletedRangeIndex) -> Result<bool> {
        let Some((keyspace, key)) = self.current_key() else { return Ok(false) };
        let mut ends: Vec<(usize, Option<Vec<u8>>)> = Vec::new();
        for ShardCursor { part, at, .. } in &self.cursors {
            if ends.last().is_none_or(|(known, _)| known != part) {
                ends.push((*part, deleted_ranges.range_end(*part, *at, keyspace, &key)));
            }
        }
        if ends.iter().all(|(_, end)| end.is_none()) {
            return Ok(false);
        }
        self.seek_all(keyspace, |part| {
            let end = ends.iter().find(|(known, _)| *known == part).and_then(|(_, end)| end.as_deref());
            end.unwrap_or(&key)
        })?;
        Ok(true)
    }

    /// Makes the writers track puts among the deleted keys, then rescans those keys: they may have
    /// changed before tracking started.
    fn start_deleted_ranges(
        &mut self,
        deleted_ranges: &dyn DeletedRangeIndex,
        deleted: &mut TombstoneStreak,
    ) -> Result<()> {
        let Some((keyspace, key)) = deleted.from.take() else { return Ok(()) };
        let mut parts: Vec<(usize, CommitTs)> = self.cursors.iter().map(|source| (source.part, source.at)).collect();
        parts.dedup();
        let begin = |(part, at)| Some((part, deleted_ranges.start_range(part, at, keyspace, &key)?));
        deleted.started = parts.into_iter().filter_map(begin).collect();
        if deleted.started.is_empty() {
            return Ok(());
        }
        deleted.keys = TOMBSTONES_TO_SKIP - 1;
        self.seek_all(keyspace, |_| &key)
    }

    /// The selected key.
    fn current_key(&self) -> Option<(Keyspace, Vec<u8>)> {
        let position = self.cursors[self.picker.tied().next()?].position()?;
        Some((position.keyspace, position.key().to_vec()))
    }

    fn seek_all<'k>(&mut self, keyspace: Keyspace, to: impl Fn(usize) -> &'k [u8]) -> Result<()> {
        for source in &mut self.cursors {
            source.cursor.seek(keyspace, to(source.part))?;
            self.has_gaps |= !source.cursor.gaps().is_empty();
        }
        self.picker.restart(self.range.direction, &self.cursors);
        self.reset_window();
        Ok(())
    }

    /// Ends the streak of tombstones at the selected key, or at the end of the keyspace.
    #[cold]
    fn finish_deleted_ranges(&mut self, deleted: &mut TombstoneStreak) {
        let started = std::mem::take(&mut deleted.started);
        let Some(deleted_ranges) = self.deleted_ranges.as_ref().filter(|_| !self.has_gaps) else { return };
        let last = || vec![0xff; LAST_LEN];
        let end = self
            .current_key()
            .filter(|(keyspace, _)| *keyspace == self.range.keyspace)
            .map_or_else(last, |(_, key)| key);
        started.into_iter().for_each(|(part, range_id)| deleted_ranges.finish_range(part, range_id, &end));
    }

    /// Whether the cursor's version must be ignored, because a newer source of its shard has lost
    /// its versions of the key.
    #[cold]
    fn is_lost(&self, i: usize) -> bool {
        let Some(position) = self.cursors[i].position() else { return false };
        let part = self.cursors[i].part;
        let first = self.cursors.partition_point(|source| source.part < part);
        let end = self.cursors.partition_point(|source| source.part <= part);
        trusted_cursor_count(&self.cursors[first..end], position.keyspace, position.key())
            .is_some_and(|trusted| i >= first + trusted)
    }

    /// Fails if keys may be lost before the one that the cursor `found` is at, or before the end of the
    /// range.
    #[cold]
    fn refuse_gaps_before(&mut self, found: Option<usize>) -> Result<()> {
        let (range, direction) = (&self.range, self.range.direction);
        let next = found.and_then(|found| self.cursors[found].position()).map(Position::key);
        let start = range.clamp(direction, self.ahead.as_ref().map(Vec::as_slice));
        let end = next.map_or(range.start(direction.opposite()), Bound::Excluded);
        let (lower, upper) = if direction == Direction::Forward { (start, end) } else { (end, start) };
        let passed = Range { lower: lower.map(<[u8]>::to_vec), upper: upper.map(<[u8]>::to_vec), ..*range };
        for ShardCursor { cursor, part, .. } in &self.cursors {
            for gap in cursor.gaps().iter().filter(|gap| gap.has_newest) {
                let is_deleted = |lost| self.window.as_ref().is_some_and(|it| it.deletes(*part, lost, gap.newest));
                if gap.within(&passed).as_ref().is_some_and(|lost| !is_deleted(lost)) {
                    return Err(gap.error());
                }
            }
        }
        if let Some(next) = next {
            self.ahead = Bound::Excluded(next.to_vec());
        }
        Ok(())
    }

    /// Fails if the current key's version at the snapshot was in a damaged block.
    #[cold]
    fn refuse_lost_version(&self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        let mut gaps = self.cursors.iter().flat_map(|source| source.cursor.gaps());
        gaps.find(|gap| !gap.has_newest && gap.covers(keyspace, key)).map_or(Ok(()), |gap| Err(gap.error()))
    }

    /// Returns the next key and value, or `None` at the end. After an error the scan must be restarted.
    #[allow(clippy::should_implement_trait)] // the item borrows from the scan
    #[inline(always)]
    pub fn next(&mut self) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        self.next_expecting(Direction::Forward)
    }

    /// Same as [`MergedScan::next`], with the fast path for `direction` inlined. That is a constant,
    /// and affects only speed.
    #[inline(always)]
    pub fn next_expecting(&mut self, direction: Direction) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        // The paths join on the position, which the fast path has at hand. After a join on the
        // cursor's index it would be looked up again.
        let position = match self.advance_fast(direction) {
            Some(next) if !self.is_at_reference(next) => self.cursors[next].position(),
            next => self.advance_to_position(next)?,
        };
        Ok(position.map(Position::row))
    }

    /// `next` is the cursor that the fast path has advanced, if it has.
    #[inline(never)]
    fn advance_to_position(&mut self, next: Option<usize>) -> Result<Option<&Position>> {
        let Some(next) = next.map_or_else(|| self.advance(), |next| Ok(Some(next)))? else { return Ok(None) };
        if self.is_at_reference(next) {
            self.values.release();
            return self.position_with_value(next);
        }
        Ok(self.cursors[next].position())
    }

    /// Same as [`MergedScan::next`], but returns the reference in place of a large value.
    #[inline]
    pub fn next_stored(&mut self) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        let next = match self.advance_fast(Direction::Forward) {
            None => self.advance()?,
            next => next,
        };
        Ok(next.and_then(|next| self.cursors[next].position()).map(Position::row))
    }

    /// Same as [`MergedScan::next`], but the bytes stay valid until [`MergedScan::release`].
    #[inline(always)]
    pub fn next_pinned(&mut self) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        let Some(next) = self.advance_pinned()? else { return Ok(None) };
        let position = match self.is_at_reference(next) {
            true => self.position_with_value(next)?,
            false => self.cursors[next].position(),
        };
        Ok(position.map(Position::row))
    }

    /// Combines [`MergedScan::next_stored`] and [`MergedScan::next_pinned`].
    pub fn next_stored_pinned(&mut self) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        Ok(self.advance_pinned()?.and_then(|next| self.cursors[next].position()).map(Position::row))
    }

    #[inline(always)]
    fn advance_pinned(&mut self) -> Result<Option<usize>> {
        let next = match self.advance_fast(Direction::Forward) {
            None => self.advance()?,
            next => next,
        };
        if let Some(source) = next.and_then(|next| self.cursors.get_mut(next))
            && let Cursor::Run(run) = &source.cursor
            && let Some(block) = run.owned_block()
            && source.pinned.last().is_none_or(|last| !std::ptr::eq(last.bytes(), block.bytes()))
        {
            source.pinned.push(block.clone());
        }
        Ok(next)
    }

    #[inline(always)]
    fn is_at_reference(&self, cursor: usize) -> bool {
        self.cursors[cursor].position().is_some_and(|position| position.kind == Kind::REFERENCE)
    }

    /// The row of a cursor that is at a reference. If lost keys are skipped, the next readable row.
    #[cold]
    #[inline(never)]
    fn position_with_value(&mut self, mut cursor: usize) -> Result<Option<&Position>> {
        let is_lost = |source: &ShardCursor<'_>, values: &ScanValues| {
            source.position().is_some_and(|stored| values.is_lost(source.part, stored))
        };
        while self.skips_gaps && is_lost(&self.cursors[cursor], &self.values) {
            let Some(next) = self.advance_pinned()? else { return Ok(None) };
            cursor = next;
        }
        self.read_values_ahead(cursor);
        let source = &self.cursors[cursor];
        source.position().map(|stored| self.values.resolve(source.part, stored)).transpose()
    }

    /// Unpins the blocks of all rows returned so far.
    pub fn release(&mut self) {
        self.cursors.iter_mut().for_each(|source| source.pinned.clear());
        self.values.release();
    }

    /// The fast path of [`MergedScan::advance`], for most rows of a scan in `direction`, which is a
    /// constant: already decoded, and with a unique fence. On `None`, `advance` continues from here.
    #[inline(always)]
    fn advance_fast(&mut self, direction: Direction) -> Option<usize> {
        if self.range.direction != direction || self.has_gaps {
            return None;
        }
        let one = self.picker.single()?;
        let fence = match &mut self.cursors[one].cursor {
            Cursor::Run(run) => match direction {
                Direction::Forward => run.next_fast(self.fast_fence)?,
                Direction::Reverse => run.prev_fast(self.fast_fence)?,
            },
            Cursor::Mem(memtable) => {
                match direction {
                    Direction::Forward => memtable.next_key(),
                    Direction::Reverse => memtable.prev_key(),
                }
                let fence = memtable.position().map(|position| direction.rising(position.fence));
                let Some(fence) = fence.filter(|fence| *fence < self.fast_fence) else {
                    self.picker.reinsert_selected(&self.cursors);
                    return None;
                };
                fence
            }
        };
        let next = self.picker.choose_single(fence, &self.cursors)?;
        let source = &self.cursors[next];
        let position = source.position()?;
        // An ownership filter is rare, and a call here would force the caller to reload the position.
        if (source.deleted_below..=source.at).contains(&position.ts)
            && position.has_value(&self.now)
            && source.owns.is_none()
        {
            return Some(next);
        }
        self.picker.choose_again();
        None
    }

    /// Moves to the next visible key, and returns the cursor with its version. Not inlined, so that
    /// the forward fast path fits into the caller's loop.
    #[inline(never)]
    fn advance(&mut self) -> Result<Option<usize>> {
        if let Some(next) = self.advance_fast(Direction::Reverse) {
            return Ok(Some(next));
        }
        let mut deleted = TombstoneStreak::default();
        let found = self.advance_past_tombstones(&mut deleted)?;
        if !deleted.started.is_empty() {
            self.finish_deleted_ranges(&mut deleted);
        }
        if found.is_none() {
            self.picker.finish();
        }
        if self.has_gaps && !self.skips_gaps {
            self.refuse_gaps_before(found)?;
        }
        Ok(found)
    }

    #[inline]
    fn advance_past_tombstones(&mut self, deleted: &mut TombstoneStreak) -> Result<Option<usize>> {
        loop {
            match self.picker.single() {
                Some(one) => {
                    self.cursors[one].cursor.step(self.range.direction)?;
                    self.has_gaps |= !self.cursors[one].cursor.gaps().is_empty();
                }
                None => {
                    for i in self.picker.tied() {
                        self.cursors[i].cursor.step(self.range.direction)?;
                        self.has_gaps |= !self.cursors[i].cursor.gaps().is_empty();
                    }
                }
            }
            let Some(position) = self.picker.choose(&self.cursors) else { return Ok(None) };
            if self.range.direction.rising(position.fence) >= self.end_fence
                && !self.range.is_before_end(position.keyspace, position.key())
            {
                return Ok(None);
            }
            if self.window.is_some() {
                self.follow_window();
            }
            if let Some(one) = self.picker.single()
                && let source = &self.cursors[one]
                && let Some(position) = source.position().filter(|position| position.ts <= source.at)
            {
                if position.ts < source.deleted_below {
                    self.count_range_deleted(deleted)?;
                    continue;
                }
                if self.has_value(source, position) && source.owns(position) && !(self.has_gaps && self.is_lost(one)) {
                    return Ok(Some(one));
                }
                if position.deleted {
                    self.count_tombstone(deleted)?;
                    continue;
                }
            } else {
                // If not, a later snapshot sees another version.
                let is_latest = self.picker.tied().all(|i| {
                    let source = &self.cursors[i];
                    source.position().is_none_or(|position| position.ts <= source.at)
                });
                match self.resolve_versions()? {
                    Resolution::Found(found) => return Ok(Some(found)),
                    Resolution::Deleted if is_latest => {
                        self.count_tombstone(deleted)?;
                        continue;
                    }
                    Resolution::RangeDeleted if is_latest => {
                        self.count_range_deleted(deleted)?;
                        continue;
                    }
                    Resolution::Deleted | Resolution::RangeDeleted | Resolution::Invisible => {}
                }
            }
            deleted.keys = 0;
            if !deleted.started.is_empty() {
                self.finish_deleted_ranges(deleted);
            }
        }
    }

    /// Finds the cursor with the visible version of the current key, if the key has a value at the
    /// snapshot. While a key moves between shards, both may have it.
    fn resolve_versions(&mut self) -> Result<Resolution> {
        let mut newest: Option<(CommitTs, bool, usize)> = None;
        for i in self.picker.tied() {
            let source = &mut self.cursors[i];
            source.cursor.seek_version(source.at)?;
            self.has_gaps |= !source.cursor.gaps().is_empty();
            if self.has_gaps && self.is_lost(i) {
                continue;
            }
            let source = &self.cursors[i];
            let Some(position) = source.position().filter(|position| position.ts <= source.at && source.owns(position))
            else {
                continue;
            };
            if newest.is_none_or(|(known, ..)| known < position.ts) {
                newest = Some((position.ts, self.has_value(source, position), i));
            }
        }
        if self.has_gaps
            && !self.skips_gaps
            && newest.is_none()
            && let Some((keyspace, key)) = self.current_key()
        {
            self.refuse_lost_version(keyspace, &key)?;
        }
        Ok(match newest {
            Some((version, _, i)) if version < self.cursors[i].deleted_below => Resolution::RangeDeleted,
            Some((_, true, i)) => Resolution::Found(i),
            Some((_, false, i)) if self.cursors[i].position().is_some_and(|position| position.deleted) => {
                Resolution::Deleted
            }
            Some(_) | None => Resolution::Invisible,
        })
    }
}
