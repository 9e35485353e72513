//! A merging iterator over all shards, in key order, at one snapshot.
//!
//! Guards: every key that has a value at the snapshot, in the shard that owns it, is returned
//! exactly once. Tombstones and expired values are skipped.

use std::ops::Deref;
use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::now::Now;
use corering_base::value::ValueRef;
use corering_format::packed::Unpacked;

use super::merge::{Direction, Picker, Placed};
use super::place::Place;
use super::range::Range;
use super::read_state::ReadState;
use super::source::{Cursor, heard};
use super::voids::Barren;

/// Returns whether a shard owns a key.
pub type Owns<'a> = Arc<dyn Fn(&[u8]) -> bool + Send + Sync + 'a>;

/// One shard's share of a scan. `owns` is for a shard that may still hold keys which have moved away.
pub struct ScanPart<'a, S> {
    pub state: S,
    /// The snapshot. It is an earlier one for a shard that has stopped.
    pub at: CommitTs,
    pub owns: Option<Owns<'a>>,
}

/// A cursor over one memtable or sorted run of a shard.
struct ShardCursor<'a> {
    cursor: Cursor,
    /// The index of its `ScanPart`.
    part: usize,
    at: CommitTs,
    owns: Option<Owns<'a>>,
    /// Decompressed blocks that returned rows still borrow from.
    kept: Vec<Unpacked>,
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

impl Placed for ShardCursor<'_> {
    #[inline]
    fn place(&self) -> Option<&Place> {
        self.cursor.place()
    }
}

impl ShardCursor<'_> {
    /// Whether the shard owns the key at this position.
    #[inline]
    fn owns(&self, place: &Place) -> bool {
        self.owns.as_ref().is_none_or(|owns| owns(place.key()))
    }
}

/// The result of resolving a key with several versions.
enum Settled {
    /// This cursor has the visible version.
    Found(usize),
    Deleted,
    /// The key has expired, belongs to another shard, or was written after the snapshot.
    Nothing,
}

/// A scan over all shards. It is `Send` and owns its sources.
pub struct MergedScan<'a> {
    range: Range,
    /// The cursors of all shards, newest source first within each shard.
    cursors: Vec<ShardCursor<'a>>,
    picker: Picker,
    /// Every key whose direction-mapped fence is below this is before the end of the range.
    sure: u128,
    now: Now,
    /// Some keys are lost to damage and are skipped.
    has_gaps: bool,
    /// Known ranges without live values.
    barren: Option<Arc<dyn Barren>>,
}

/// After this many consecutive tombstones, the scan looks for a known deleted range.
const FEW: u32 = if cfg!(test) { 1 } else { 4 };
/// After this many, it records a deleted range for later scans.
const MANY: u32 = if cfg!(test) { 3 } else { 32 };
/// The threshold is lower right after a deleted range, because every scan that skips the range
/// reaches these tombstones.
const BEHIND_VOID: u32 = if cfg!(test) { 2 } else { 12 };

/// A key of this many 0xff bytes sorts after nearly every key.
const LAST_LEN: usize = 64;

/// A streak of consecutive tombstones.
#[derive(Default)]
struct Deleted {
    keys: u32,
    /// The key of tombstone number [`TOMBSTONES_TO_SKIP`]. New deleted ranges start here, so that
    /// they absorb the ranges that the scan skipped.
    from: Option<(Keyspace, Vec<u8>)>,
    /// The deleted ranges being recorded, as part index and range ID.
    begun: Vec<(usize, u64)>,
}

impl<'a> MergedScan<'a> {
    /// A scan of a single `ReadState` that includes expired values.
    pub fn of(state: &ReadState, range: Range, at: CommitTs) -> Result<MergedScan<'a>> {
        MergedScan::new(vec![ScanPart { state, at, owns: None }], range, Now::default())
    }

    /// The cursors keep their sources alive, and the parts are dropped. Keys in damaged blocks are
    /// skipped, unless a newer version exists elsewhere.
    pub fn new<S: Deref<Target = ReadState>>(
        parts: Vec<ScanPart<'a, S>>,
        range: Range,
        now: Now,
    ) -> Result<MergedScan<'a>> {
        let mut cursors = Vec::new();
        for (part, ScanPart { state, at, owns }) in parts.into_iter().enumerate() {
            for mut cursor in state.cursors(at)? {
                cursor.pass_damage();
                cursors.push(ShardCursor { cursor, part, at, owns: owns.clone(), kept: Vec::new() });
            }
        }
        range.start_all(&mut cursors)?;
        let picker = Picker::new(range.direction, &cursors);
        let sure = range.direction.rising(range.end_fence());
        let has_gaps = cursors.iter().any(|source| !source.cursor.gaps().is_empty());
        Ok(MergedScan { range, cursors, picker, sure, now, has_gaps, barren: None })
    }

    /// Makes a forward scan skip known deleted ranges.
    #[must_use]
    pub fn leaping(mut self, barren: Arc<dyn Barren>) -> MergedScan<'a> {
        self.barren = Some(barren).filter(|_| self.range.direction == Direction::Forward);
        self
    }

    /// Counts a tombstone.
    #[inline]
    fn pass_deleted(&mut self, deleted: &mut Deleted) -> Result<()> {
        deleted.keys += 1;
        if deleted.keys == FEW || deleted.keys == MANY { self.look_further(deleted) } else { Ok(()) }
    }

    #[cold]
    fn look_further(&mut self, deleted: &mut Deleted) -> Result<()> {
        let Some(barren) = self.barren.clone().filter(|_| !self.has_gaps) else { return Ok(()) };
        if deleted.keys == FEW {
            deleted.from = self.here();
        }
        if barren.has_voids() && self.leap(&*barren)? {
            deleted.keys = MANY - BEHIND_VOID;
        } else if deleted.keys == MANY && deleted.begun.is_empty() {
            self.begin_voids(&*barren, deleted)?;
        }
        Ok(())
    }

    /// Seeks each part to the end of its deleted range at the current key. Returns false if no part
    /// has one.
    fn leap(&mut self, barren: &dyn Barren) -> Result<bool> {
        let Some((keyspace, key)) = self.here() else { return Ok(false) };
        let mut ends: Vec<(usize, Option<Vec<u8>>)> = Vec::new();
        for ShardCursor { part, at, .. } in &self.cursors {
            if ends.last().is_none_or(|(known, _)| known != part) {
                ends.push((*part, barren.end_of_void(*part, *at, keyspace, &key)));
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
    fn begin_voids(&mut self, barren: &dyn Barren, deleted: &mut Deleted) -> Result<()> {
        let Some((keyspace, key)) = deleted.from.take() else { return Ok(()) };
        let mut parts: Vec<(usize, CommitTs)> = self.cursors.iter().map(|source| (source.part, source.at)).collect();
        parts.dedup();
        let begin = |(part, at)| Some((part, barren.begin_void(part, at, keyspace, &key)?));
        deleted.begun = parts.into_iter().filter_map(begin).collect();
        if deleted.begun.is_empty() {
            return Ok(());
        }
        deleted.keys = FEW - 1;
        self.seek_all(keyspace, |_| &key)
    }

    /// The selected key.
    fn here(&self) -> Option<(Keyspace, Vec<u8>)> {
        let place = self.cursors[self.picker.tied().next()?].place()?;
        Some((place.keyspace, place.key().to_vec()))
    }

    fn seek_all<'k>(&mut self, keyspace: Keyspace, to: impl Fn(usize) -> &'k [u8]) -> Result<()> {
        for source in &mut self.cursors {
            source.cursor.seek(keyspace, to(source.part))?;
            self.has_gaps |= !source.cursor.gaps().is_empty();
        }
        self.picker = Picker::new(self.range.direction, &self.cursors);
        Ok(())
    }

    /// Ends the streak of tombstones at the selected key, or at the end of the keyspace.
    #[cold]
    fn end_voids(&mut self, deleted: &mut Deleted) {
        let begun = std::mem::take(&mut deleted.begun);
        let Some(barren) = self.barren.as_ref().filter(|_| !self.has_gaps) else { return };
        let last = || vec![0xff; LAST_LEN];
        let end =
            self.here().filter(|(keyspace, _)| *keyspace == self.range.keyspace).map_or_else(last, |(_, key)| key);
        begun.into_iter().for_each(|(part, void)| barren.end_void(part, void, &end));
    }

    /// Whether the cursor's version must be ignored, because a newer source of its shard has lost
    /// its versions of the key.
    #[cold]
    fn is_lost(&self, i: usize) -> bool {
        let Some(place) = self.cursors[i].place() else { return false };
        let part = self.cursors[i].part;
        let first = self.cursors.partition_point(|source| source.part < part);
        let end = self.cursors.partition_point(|source| source.part <= part);
        heard(&self.cursors[first..end], place.keyspace, place.key()).is_some_and(|heard| i >= first + heard)
    }

    /// Returns the next key and value, or `None` at the end. After an error the scan is unusable.
    #[allow(clippy::should_implement_trait)] // the item borrows from the scan
    #[inline(always)]
    pub fn next(&mut self) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        // Each path returns separately: the fast path has the position at hand and would have to
        // reload it after a join.
        if let Some(next) = self.advance_plainly() {
            return Ok(self.row_of(next));
        }
        Ok(self.advance()?.and_then(|next| self.row_of(next)))
    }

    #[inline(always)]
    fn row_of(&self, cursor: usize) -> Option<(&[u8], ValueRef<'_>)> {
        self.cursors.get(cursor)?.place().map(Place::row)
    }

    /// Same as [`MergedScan::next`], but the bytes stay valid until [`MergedScan::release`].
    #[inline(always)]
    pub fn next_kept(&mut self) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        let next = match self.advance_plainly() {
            None => self.advance()?,
            next => next,
        };
        let Some(source) = next.and_then(|next| self.cursors.get_mut(next)) else { return Ok(None) };
        if let Cursor::Run(run) = &source.cursor
            && let Some(block) = run.own_block()
            && source.kept.last().is_none_or(|last| !std::ptr::eq(last.bytes(), block.bytes()))
        {
            source.kept.push(block.clone());
        }
        Ok(source.cursor.place().map(Place::row))
    }

    /// Unpins the blocks of all rows returned so far.
    pub fn release(&mut self) {
        self.cursors.iter_mut().for_each(|source| source.kept.clear());
    }

    /// The fast path of [`MergedScan::advance`], for most rows of a forward scan: already decoded,
    /// and with a unique fence. On `None`, `advance` continues from here.
    #[inline(always)]
    fn advance_plainly(&mut self) -> Option<usize> {
        if self.range.direction == Direction::Reverse || self.has_gaps {
            return None;
        }
        let one = self.picker.alone()?;
        let fence = match &mut self.cursors[one].cursor {
            Cursor::Run(run) => run.next_plain(self.sure)?,
            Cursor::Mem(memtable) => {
                memtable.next_key();
                let Some(place) = memtable.place().filter(|place| place.fence < self.sure) else {
                    self.picker.put_back(&self.cursors);
                    return None;
                };
                place.fence
            }
        };
        let next = self.picker.choose_alone(fence, &self.cursors)?;
        let source = &self.cursors[next];
        let place = source.place()?;
        if place.ts <= source.at && place.has_value(&self.now) && source.owns(place) {
            return Some(next);
        }
        self.picker.choose_again();
        None
    }

    /// Moves to the next visible key, and returns the cursor with its version. Not inlined, so that
    /// the fast path fits into the caller's loop.
    #[inline(never)]
    fn advance(&mut self) -> Result<Option<usize>> {
        let mut deleted = Deleted::default();
        let found = self.advance_over(&mut deleted)?;
        if !deleted.begun.is_empty() {
            self.end_voids(&mut deleted);
        }
        if found.is_none() {
            self.picker.end();
        }
        Ok(found)
    }

    #[inline]
    fn advance_over(&mut self, deleted: &mut Deleted) -> Result<Option<usize>> {
        loop {
            match self.picker.alone() {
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
            let Some(place) = self.picker.choose(&self.cursors) else { return Ok(None) };
            if self.range.direction.rising(place.fence) >= self.sure
                && !self.range.is_before_end(place.keyspace, place.key())
            {
                return Ok(None);
            }
            if let Some(one) = self.picker.alone()
                && let source = &self.cursors[one]
                && place.ts <= source.at
            {
                if place.has_value(&self.now) && source.owns(place) && !(self.has_gaps && self.is_lost(one)) {
                    return Ok(Some(one));
                }
                if place.deleted {
                    self.pass_deleted(deleted)?;
                    continue;
                }
            } else {
                // If not, a later snapshot sees another version.
                let is_latest = self.picker.tied().all(|i| {
                    let source = &self.cursors[i];
                    source.place().is_none_or(|place| place.ts <= source.at)
                });
                match self.settle()? {
                    Settled::Found(found) => return Ok(Some(found)),
                    Settled::Deleted if is_latest => {
                        self.pass_deleted(deleted)?;
                        continue;
                    }
                    Settled::Deleted | Settled::Nothing => {}
                }
            }
            deleted.keys = 0;
            if !deleted.begun.is_empty() {
                self.end_voids(deleted);
            }
        }
    }

    /// Finds the cursor with the visible version of the current key, if the key has a value at the
    /// snapshot. While a key moves between shards, both may have it.
    fn settle(&mut self) -> Result<Settled> {
        let mut newest: Option<(CommitTs, bool, usize)> = None;
        for i in self.picker.tied() {
            let source = &mut self.cursors[i];
            source.cursor.settle(source.at)?;
            self.has_gaps |= !source.cursor.gaps().is_empty();
            if self.has_gaps && self.is_lost(i) {
                continue;
            }
            let source = &self.cursors[i];
            let Some(place) = source.place().filter(|place| place.ts <= source.at && source.owns(place)) else {
                continue;
            };
            if newest.is_none_or(|(known, ..)| known < place.ts) {
                newest = Some((place.ts, place.has_value(&self.now), i));
            }
        }
        Ok(match newest {
            Some((_, true, i)) => Settled::Found(i),
            Some((_, false, i)) if self.cursors[i].place().is_some_and(|place| place.deleted) => Settled::Deleted,
            Some(_) | None => Settled::Nothing,
        })
    }
}
