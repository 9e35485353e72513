//! A cursor over a sorted run of SSTables.
//!
//! Guards: a cursor owns its tables, so it is `Send` and can outlive the call that created it. It
//! keeps its current block alive. An entry is decoded, and all its lengths are checked, before the
//! cursor moves to it. Entries are decoded in batches, so that cache misses overlap.

#![allow(unsafe_code)]

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::prefetch::prefetch_lines;
use corering_format::block::{Entries, Offset};
use corering_format::compressed::{DecompressedBlock, VerifiedBlock};
use corering_format::table_index::BlockHandle;

use super::block_reads::{prefetch_block_header, prefetch_entries};
use super::file::{ReadPurpose, Table};
use super::gap::Gap;
use super::merge::Direction;
use super::position::{Position, RawSlice};
use super::range_tombstones::RangeTombstones;
use super::table_set::Run;

/// The size of the first decode batch, small for short scans. It doubles with each batch.
const DECODED_FIRST: usize = 4;
const DECODED_MAX: usize = 32;
/// Readahead starts only after this many sequential blocks, when the scan is likely to continue.
const READAHEAD_AFTER_BLOCKS: usize = 16;
/// Cache lines prefetched for an entry while its counterpart in the previous block is decoded: a
/// short key and the start of its value.
const PREFETCHED_LINES: usize = 2;

/// A block of one of the run's tables, with frame and checksum verified.
#[derive(Clone)]
struct CursorBlock {
    table: usize,
    block: usize,
    handle: BlockHandle,
    offsets: RawSlice<Offset>,
    bytes: RawSlice,
    /// Keeps the bytes alive if the table does not.
    owned: Option<DecompressedBlock>,
}

impl CursorBlock {
    fn entries(&self) -> Entries<'_> {
        Entries { offsets: self.offsets.get(), bytes: self.bytes.get() }
    }

    fn count(&self) -> usize {
        self.offsets.get().len()
    }

    /// Returns `None` for a corrupt entry or past the end.
    #[inline(always)]
    fn entry(&self, entry: usize) -> Option<Position> {
        let found = self.entries().get(entry)?;
        // SAFETY: as for the block's bytes (see `load_block`).
        Some(unsafe { Position::new(&found) })
    }
}

/// A cursor over one sorted run.
pub struct RunCursor {
    run: Run,
    /// Consecutive entries of one block. Empty if the cursor is unpositioned.
    decoded: Vec<Position>,
    /// The index of the current entry in `decoded`.
    at: usize,
    /// The block of the decoded entries, and the index of the first one in it.
    block: Option<CursorBlock>,
    first: usize,
    /// The first decoded entry is known to be the newest version of its key.
    is_first_newest: bool,
    /// The size of the next decode batch.
    batch_len: usize,
    /// Blocks traversed since the last seek.
    blocks_read: usize,
    /// The direction of the last decode batch.
    direction: Direction,
    /// The table and block of the next seek's key, if known.
    seek_hint: Option<(usize, usize)>,
    /// Damaged blocks are skipped instead of reported as errors.
    skips_damage: bool,
    /// See [`RunCursor::skip_unreadable_if_deleted`].
    deleted: Option<Box<(RangeTombstones, CommitTs)>>,
    /// The key ranges skipped so far.
    gaps: Vec<Gap>,
    purpose: ReadPurpose,
}

impl RunCursor {
    /// Creates an unpositioned cursor.
    pub fn new(run: Run, purpose: ReadPurpose) -> RunCursor {
        let (decoded, gaps) = (Vec::new(), Vec::new());
        RunCursor {
            run,
            decoded,
            at: 0,
            block: None,
            first: 0,
            is_first_newest: false,
            batch_len: DECODED_FIRST,
            blocks_read: 0,
            direction: Direction::Forward,
            seek_hint: None,
            skips_damage: false,
            deleted: None,
            gaps,
            purpose,
        }
    }

    /// Skips damaged blocks from now on. The caller must check the [gaps](RunCursor::gaps) after
    /// each move.
    pub fn skip_damaged_blocks(&mut self) {
        self.skips_damage = true;
    }

    /// While damaged blocks are skipped, also skips one that the disk cannot read, if `tombstones` delete all
    /// of it for the oldest reader. Other keys must not be lost, because a later read may succeed.
    pub(super) fn skip_unreadable_if_deleted(&mut self, tombstones: &RangeTombstones, oldest_reader: CommitTs) {
        self.deleted = Some(Box::new((tombstones.clone(), oldest_reader)));
    }

    /// The key ranges of the damaged blocks encountered so far.
    #[inline]
    pub fn gaps(&self) -> &[Gap] {
        &self.gaps
    }

    pub fn max_ts(&self) -> corering_base::ids::CommitTs {
        self.run.max_ts()
    }

    pub fn run(&self) -> &Run {
        &self.run
    }

    /// Fails with a miss if the cursor is at the edge of its block, and the next one is not in memory.
    pub fn check_step_resident(&self, direction: Direction) -> Result<()> {
        let Some(block) = &self.block else { return Ok(()) };
        let is_at_edge = match direction {
            Direction::Forward => self.first + self.at + 1 >= block.count(),
            Direction::Reverse => self.first + self.at == 0,
        };
        let next = is_at_edge.then(|| self.adjacent_block((block.table, block.block), direction)).flatten();
        next.map_or(Ok(()), |(table, number)| self.run.tables()[table].check_resident(number))
    }

    /// The decoded entries from the current one on, in this direction.
    pub fn decoded_ahead(&self, direction: Direction) -> &[Position] {
        match direction {
            Direction::Forward => self.decoded.get(self.at..),
            Direction::Reverse => self.decoded.get(..=self.at),
        }
        .unwrap_or_default()
    }

    /// The table and block numbers of the adjacent block.
    fn adjacent_block(&self, (number, block): (usize, usize), direction: Direction) -> Option<(usize, usize)> {
        let tables = self.run.tables();
        match direction {
            Direction::Forward if block + 1 < tables[number].block_count() => Some((number, block + 1)),
            Direction::Forward => (number + 1 < tables.len()).then_some((number + 1, 0)),
            Direction::Reverse if block > 0 => Some((number, block - 1)),
            Direction::Reverse => {
                let before = number.checked_sub(1)?;
                Some((before, tables[before].block_count() - 1))
            }
        }
    }

    /// Records that older versions of the current key are in a skipped block.
    #[cold]
    fn record_lost_versions(&mut self) {
        let (Some(position), Some(block)) = (self.position(), &self.block) else { return };
        let gap =
            Gap::from_older_versions(&self.run.tables()[block.table], (position.keyspace, position.key().to_vec()));
        if !self.gaps.contains(&gap) {
            self.gaps.push(gap);
        }
    }

    /// Handles a failure to load block `at`. If damage is skipped, returns the next readable entry
    /// in this direction.
    #[cold]
    fn skip_damage(
        &mut self,
        mut error: Error,
        at: Option<(usize, usize)>,
        direction: Direction,
    ) -> Result<Option<(CursorBlock, usize)>> {
        let Some(mut at) = at.filter(|_| self.skips_damage) else { return Err(error) };
        loop {
            if !(matches!(error, Error::Corrupt { .. }) || error.is_failed_read() && self.is_deleted(at)) {
                return Err(error);
            }
            let gap = Gap::from_block(&self.run.tables()[at.0], at.1)?;
            self.gaps.extend(gap.filter(|gap| !self.gaps.contains(gap)));
            let Some(next) = self.adjacent_block(at, direction) else { return Ok(None) };
            at = next;
            match self.enter_block(at.0, &self.run.tables()[at.0], at.1, direction) {
                Err(another) => error = another,
                found => return found,
            }
        }
    }

    fn is_deleted(&self, (table, block): (usize, usize)) -> bool {
        let Some((tombstones, oldest_reader)) = self.deleted.as_deref() else { return false };
        Gap::of_all_versions(&self.run.tables()[table], block)
            .is_ok_and(|gap| gap.is_deleted(tombstones, *oldest_reader))
    }

    #[inline]
    pub fn position(&self) -> Option<&Position> {
        self.decoded.get(self.at)
    }

    /// The current block, if its bytes are freed when the cursor leaves it.
    #[inline]
    pub fn owned_block(&self) -> Option<&DecompressedBlock> {
        self.block.as_ref()?.owned.as_ref()
    }

    fn load_block(&self, number: usize, table: &Table, block: usize) -> Result<CursorBlock> {
        if let Some(current) = self.block.as_ref().filter(|current| (current.table, current.block) == (number, block)) {
            return Ok(current.clone());
        }
        let at = table.block_handle(block)?;
        if self.purpose == ReadPurpose::Background {
            // A compaction would give bytes that have changed since their first use a new checksum.
            table.recheck(at, block)?;
        }
        let opened = table.block_for_iteration(at, block, self.purpose)?;
        let entries = opened.block().entries();
        if entries.offsets.is_empty() {
            return Err(table.damaged(at.at, entries.entry_damage(0)));
        }
        // SAFETY: the bytes are never moved or written. Mapped and cached bytes live as long as the
        // table, which the cursor keeps through its run. `owned` keeps all others, and positions in
        // them are cleared before the block is dropped.
        let (offsets, bytes) = unsafe { (RawSlice::new(entries.offsets), RawSlice::new(entries.bytes)) };
        let owned = if let VerifiedBlock::Owned(owned) = opened { Some(owned) } else { None };
        table.prefetch_block(block + 1);
        Ok(CursorBlock { table: number, block, handle: at, offsets, bytes, owned })
    }

    #[cold]
    fn corrupt_entry_error(&self, block: &CursorBlock, entry: usize) -> Error {
        let table = &self.run.tables()[block.table];
        let rot = table.reread_block(block.handle, block.block).err();
        rot.unwrap_or_else(|| table.damaged(block.handle.at, block.entries().entry_damage(entry)))
    }

    /// The first entry of table `number` in this direction; `None` if there is no such table.
    fn enter_table(&self, number: usize, direction: Direction) -> Result<Option<(CursorBlock, usize)>> {
        let Some(table) = self.run.tables().get(number) else { return Ok(None) };
        match direction {
            Direction::Forward => self.enter_block(number, table, 0, direction),
            Direction::Reverse => self.enter_block(number, table, table.block_count() - 1, direction),
        }
    }

    /// The first entry of a block in this direction.
    fn enter_block(
        &self,
        number: usize,
        table: &Table,
        block: usize,
        direction: Direction,
    ) -> Result<Option<(CursorBlock, usize)>> {
        if self.blocks_read >= READAHEAD_AFTER_BLOCKS {
            table.read_ahead(block, direction);
        }
        let block = self.load_block(number, table, block)?;
        let entry = match direction {
            Direction::Forward => 0,
            Direction::Reverse => {
                table.prefetch_block(block.block.saturating_sub(1));
                block.count() - 1
            }
        };
        Ok(Some((block, entry)))
    }

    /// The entry after the decoded batch in this direction; `None` at the end of the run.
    fn entry_after_batch(&self, direction: Direction) -> Result<Option<(CursorBlock, usize)>> {
        let Some(block) = &self.block else { return Ok(None) };
        let (number, tables) = (block.table, self.run.tables());
        match direction {
            Direction::Forward => {
                let next = self.first + self.decoded.len();
                if next < block.count() {
                    return Ok(Some((block.clone(), next)));
                }
                match tables.get(number) {
                    Some(table) if block.block + 1 < table.block_count() => {
                        self.enter_block(number, table, block.block + 1, direction)
                    }
                    _ => self.enter_table(number + 1, direction),
                }
            }
            Direction::Reverse => match (self.first.checked_sub(1), block.block.checked_sub(1), tables.get(number)) {
                (Some(before), ..) => Ok(Some((block.clone(), before))),
                (None, Some(before), Some(table)) => self.enter_block(number, table, before, direction),
                _ => number.checked_sub(1).map_or(Ok(None), |number| self.enter_table(number, direction)),
            },
        }
    }

    /// Moves to the given entry and decodes a batch from it in this direction. `None` leaves the
    /// cursor unpositioned.
    fn move_to(&mut self, found: Option<(CursorBlock, usize)>, direction: Direction) -> Result<()> {
        self.decoded.clear();
        self.at = 0;
        let before = self.block.take();
        let Some((block, entry)) = found else { return Ok(()) };
        self.blocks_read += usize::from(before.is_some_and(|before| before.handle != block.handle));
        let (start, end) = match direction {
            Direction::Forward => (entry, block.count().min(entry + self.batch_len)),
            Direction::Reverse => ((entry + 1).saturating_sub(self.batch_len), entry + 1),
        };
        // Short scans never reach the next block. If that block resembles this one, each entry has
        // a counterpart one block length ahead.
        let is_long_scan = self.batch_len > DECODED_FIRST;
        let counterpart_offset = if is_long_scan {
            self.run.tables()[block.table].offset_to_next_block(block.block, block.handle, direction)
        } else {
            0
        };
        self.batch_len = DECODED_MAX.min(2 * self.batch_len);
        self.decoded.reserve(end - start);
        self.decoded.extend((start..end).map_while(|entry| {
            let found = block.entry(entry)?;
            let counterpart = found.key().as_ptr().wrapping_add(counterpart_offset);
            prefetch_lines(counterpart, PREFETCHED_LINES);
            Some(found)
        }));
        if self.decoded.len() <= entry - start {
            let broken = start + self.decoded.len();
            self.decoded.clear();
            return Err(self.corrupt_entry_error(&block, broken));
        }
        (self.at, self.first, self.block) = (entry - start, start, Some(block));
        self.direction = direction;
        self.is_first_newest = direction == Direction::Reverse && self.batch_starts_key();
        Ok(())
    }

    /// The index of the next entry in this direction, if it is already decoded.
    fn next_decoded(&self, direction: Direction) -> Option<usize> {
        let next = match direction {
            Direction::Forward => self.at + 1,
            Direction::Reverse => self.at.checked_sub(1)?,
        };
        (next < self.decoded.len()).then_some(next)
    }

    /// Moves to the next version in this direction, or past the end. Unless `leave_key` is set, it
    /// moves only within the current key. Returns whether the next version has the same key.
    fn step(&mut self, direction: Direction, leave_key: bool) -> Result<bool> {
        let Some(from) = self.position() else { return Ok(false) };
        if let Some(next) = self.next_decoded(direction) {
            let is_same = self.decoded[next].is_same_key(from);
            if is_same || leave_key {
                self.at = next;
            }
            return Ok(is_same);
        }
        let found = match self.entry_after_batch(direction) {
            Ok(found) => found,
            Err(error) => {
                let next =
                    self.block.as_ref().and_then(|from| self.adjacent_block((from.table, from.block), direction));
                let found = self.skip_damage(error, next, direction)?;
                // All versions of a key are in one table.
                if !leave_key && next.map(|(table, _)| table) == self.block.as_ref().map(|from| from.table) {
                    self.record_lost_versions();
                }
                found
            }
        };
        let is_same = match (&found, self.position()) {
            (Some((block, entry)), Some(from)) => {
                block.entry(*entry).ok_or_else(|| self.corrupt_entry_error(block, *entry))?.is_same_key(from)
            }
            _ => false,
        };
        if is_same || leave_key {
            self.move_to(found, direction)?;
        }
        Ok(is_same)
    }

    /// The table and block in which a seek to the key ends; `None` if all keys are before it.
    fn block_for(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<(usize, usize)>> {
        for (number, table) in self.run.tables().iter().enumerate().skip(self.run.table_for(keyspace, key)) {
            if let Some(block) = table.block_for(keyspace, key, CommitTs::MAX)? {
                return Ok(Some((number, block)));
            }
        }
        Ok(None)
    }

    /// Prepares a seek to this key by finding its block.
    pub fn prepare_seek(&mut self, keyspace: Keyspace, key: &[u8]) {
        // The seek reports any error.
        self.seek_hint = self.block_for(keyspace, key).ok().flatten();
    }

    /// Whether the scan since the last seek was long. The next one is then expected to be similar.
    #[inline]
    fn was_long_scan(&self) -> bool {
        self.blocks_read > 0 && self.batch_len == DECODED_MAX
    }

    fn reset_batches(&mut self) {
        self.batch_len = if self.was_long_scan() { DECODED_MAX } else { DECODED_FIRST };
        self.blocks_read = 0;
    }

    /// The block that a scan from the next seek is expected to read after the seek's own.
    #[inline]
    fn expected_block(&self) -> Option<(usize, usize)> {
        self.adjacent_block(self.seek_hint.filter(|_| self.was_long_scan())?, self.direction)
    }

    /// The second stage: prefetches the block's header, or starts reading the block from disk.
    pub fn prefetch_header(&self) {
        if let Some((number, block)) = self.seek_hint {
            self.run.tables()[number].prepare_block(block).inspect(|front| prefetch_block_header(front));
        }
        if let Some((number, block)) = self.expected_block() {
            self.run.tables()[number].prefetch_block(block);
        }
    }

    /// The third stage: prefetches the block's entries.
    pub fn prefetch_block_entries(&self) {
        if let Some((number, block)) = self.seek_hint {
            self.run.tables()[number].prefetch_entries(block);
        }
        if let Some((number, block)) = self.expected_block() {
            self.run.tables()[number].prefetch_entries(block);
        }
    }

    fn find(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<Option<(CursorBlock, usize)>> {
        let found = match self.seek_hint.take() {
            None => self.block_for(keyspace, key)?,
            seek_hint => seek_hint,
        };
        let Some(at) = found else { return Ok(None) };
        self.find_in(at, keyspace, key).or_else(|error| self.skip_damage(error, found, Direction::Forward))
    }

    fn find_in(
        &self,
        (number, block): (usize, usize),
        keyspace: Keyspace,
        key: &[u8],
    ) -> Result<Option<(CursorBlock, usize)>> {
        let table = &self.run.tables()[number];
        let block = self.load_block(number, table, block)?;
        let entries = block.entries();
        prefetch_entries(entries);
        let entry = entries.lower_bound(keyspace, key, CommitTs::MAX).map_err(|e| table.damaged(block.handle.at, e))?;
        if entry == block.count() {
            // According to the index, the block's last version is at or after the target.
            let what = format!("block {} ends before the last version that the index lists for it", block.block);
            return Err(Error::corrupt(table.path(), block.handle.at, what));
        }
        Ok(Some((block, entry)))
    }

    /// Seeks to the newest version of the first key at or after `key`.
    pub fn seek(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        self.reset_batches();
        let found = self.find(keyspace, key)?;
        self.move_to(found, Direction::Forward)
    }

    /// Seeks to the newest version of the last key before `key`.
    pub fn seek_before(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        self.reset_batches();
        match self.find(keyspace, key)? {
            Some((block, successor @ 1..)) => {
                self.run.tables()[block.table].prefetch_block(block.block.saturating_sub(1));
                self.move_to(Some((block, successor - 1)), Direction::Reverse)?;
            }
            Some(successor) => {
                self.move_to(Some(successor), Direction::Reverse)?;
                self.step(Direction::Reverse, true)?;
            }
            None => {
                let Some(last) = self.run.tables().len().checked_sub(1) else {
                    return self.move_to(None, Direction::Reverse);
                };
                let found = self.enter_table(last, Direction::Reverse).or_else(|error| {
                    let block = self.run.tables()[last].block_count() - 1;
                    self.skip_damage(error, Some((last, block)), Direction::Reverse)
                })?;
                self.move_to(found, Direction::Reverse)?;
            }
        }
        self.move_to_newest()
    }

    /// Moves from a key's oldest version to its newest.
    fn move_to_newest(&mut self) -> Result<()> {
        while !self.is_known_newest() && self.step(Direction::Reverse, false)? {}
        Ok(())
    }

    /// Whether the previous entry is known to have another key.
    fn is_known_newest(&self) -> bool {
        let Some(position) = self.position() else { return true };
        match self.next_decoded(Direction::Reverse) {
            Some(before) => !self.decoded[before].is_same_key(position),
            None => self.is_first_newest || self.batch_starts_key(),
        }
    }

    /// Whether the entry before the decoded batch is known to have another key. At the start of a
    /// block the index tells, so that the previous block is not loaded twice.
    #[inline(never)]
    fn batch_starts_key(&self) -> bool {
        let (Some(position), Some(block)) = (self.decoded.first(), &self.block) else { return true };
        let key = (position.keyspace, position.key());
        if let Some(before) = self.first.checked_sub(1) {
            return block.entries().get(before).is_some_and(|entry| (entry.keyspace, entry.key) != key);
        }
        // All versions of a key are in one table.
        let Some(before) = block.block.checked_sub(1) else { return true };
        !self.run.tables()[block.table].may_end_with(before, key.0, key.1)
    }

    /// Moves to the newest version of the next key.
    #[inline]
    pub fn next_key(&mut self) -> Result<()> {
        // Usually the next entry is already decoded and has a different fence.
        if let Some([from, to]) = self.decoded.get(self.at..self.at + 2)
            && from.fence != to.fence
        {
            self.at += 1;
            return Ok(());
        }
        while self.step(Direction::Forward, true)? {}
        Ok(())
    }

    /// Moves to the next version if it is already decoded and has a different fence below `end`.
    /// Returns that fence.
    #[inline(always)]
    pub fn next_fast(&mut self, end: u128) -> Option<u128> {
        let [from, to] = self.decoded.get(self.at..self.at + 2)? else { return None };
        let fence = to.fence;
        if fence == from.fence || fence >= end {
            return None;
        }
        self.at += 1;
        Some(fence)
    }

    /// The reverse of [`RunCursor::next_fast`]: moves to the previous entry if its fence shows that
    /// it is the only version of its key. `end` and the result are mapped by [`Direction::rising`].
    #[inline(always)]
    pub fn prev_fast(&mut self, end: u128) -> Option<u128> {
        let [earlier @ .., to, from] = self.decoded.get(..=self.at)? else { return None };
        let is_newest = earlier.last().map_or(self.is_first_newest, |before| before.fence != to.fence);
        let fence = Direction::Reverse.rising(to.fence);
        if to.fence == from.fence || !is_newest || fence >= end {
            return None;
        }
        self.at -= 1;
        Some(fence)
    }

    /// Moves to the newest version of the previous key.
    pub fn prev_key(&mut self) -> Result<()> {
        while self.step(Direction::Reverse, true)? {}
        self.move_to_newest()
    }

    /// Moves to the next older version of the same key. Returns false without moving if there is
    /// none.
    pub fn next_version(&mut self) -> Result<bool> {
        self.step(Direction::Forward, false)
    }
}
