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
use corering_format::packed::{Opened, Unpacked};
use corering_format::table_index::BlockPlace;

use super::file::{Passer, Table, prefetch_entries, prefetch_front};
use super::gap::Gap;
use super::merge::Direction;
use super::place::{Kept, Place};
use super::table_set::Run;

/// The size of the first decode batch, small for short scans. It doubles with each batch.
const DECODED_FIRST: usize = 4;
const DECODED_MAX: usize = 32;
/// Readahead starts only after this many sequential blocks, when the scan is likely to continue.
const WALKED: usize = 16;
/// Cache lines prefetched for an entry while its counterpart in the previous block is decoded: a
/// short key and the start of its value.
const PREFETCHED_LINES: usize = 2;

/// A block of one of the run's tables, with frame and checksum verified.
#[derive(Clone)]
struct InBlock {
    table: usize,
    block: usize,
    at: BlockPlace,
    offsets: Kept<Offset>,
    bytes: Kept,
    /// Keeps the bytes alive if the table does not.
    own: Option<Unpacked>,
}

impl InBlock {
    fn entries(&self) -> Entries<'_> {
        Entries { offsets: self.offsets.get(), bytes: self.bytes.get() }
    }

    fn count(&self) -> usize {
        self.offsets.get().len()
    }

    /// Returns `None` for a corrupt entry or past the end.
    #[inline(always)]
    fn entry(&self, entry: usize) -> Option<Place> {
        let found = self.entries().get(entry)?;
        // SAFETY: as for the block's bytes (see `load_block`).
        Some(unsafe { Place::new(&found) })
    }
}

/// A cursor over one sorted run.
pub struct RunCursor {
    run: Run,
    /// Consecutive entries of one block. Empty if the cursor is unpositioned.
    decoded: Vec<Place>,
    /// The index of the current entry in `decoded`.
    at: usize,
    /// The block of the decoded entries, and the index of the first one in it.
    block: Option<InBlock>,
    first: usize,
    /// The size of the next decode batch.
    ask: usize,
    /// Blocks traversed since the last seek.
    walked: usize,
    /// The table and block of the next seek's key, if known.
    expected: Option<(usize, usize)>,
    /// Damaged blocks are skipped instead of reported as errors.
    passes: bool,
    /// The key ranges skipped so far.
    gaps: Vec<Gap>,
    passer: Passer,
}

impl RunCursor {
    /// Creates an unpositioned cursor.
    pub fn new(run: Run, passer: Passer) -> RunCursor {
        let (decoded, gaps) = (Vec::new(), Vec::new());
        RunCursor {
            run,
            decoded,
            at: 0,
            block: None,
            first: 0,
            ask: DECODED_FIRST,
            walked: 0,
            expected: None,
            passes: false,
            gaps,
            passer,
        }
    }

    /// Skips damaged blocks from now on. The caller must check the [gaps](RunCursor::gaps) after
    /// each move.
    pub fn pass_damage(&mut self) {
        self.passes = true;
    }

    /// The key ranges of the damaged blocks encountered so far.
    #[inline]
    pub fn gaps(&self) -> &[Gap] {
        &self.gaps
    }

    /// The table and block numbers of the adjacent block.
    fn beside(&self, (number, block): (usize, usize), moving: Direction) -> Option<(usize, usize)> {
        let tables = self.run.tables();
        match moving {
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
    fn lose_older(&mut self) {
        let (Some(place), Some(block)) = (self.place(), &self.block) else { return };
        let gap = Gap::of_older(&self.run.tables()[block.table], (place.keyspace, place.key().to_vec()));
        if !self.gaps.contains(&gap) {
            self.gaps.push(gap);
        }
    }

    /// Handles a failure to load block `at`. If damage is skipped, returns the next readable entry
    /// in this direction.
    #[cold]
    fn pass(
        &mut self,
        mut error: Error,
        at: Option<(usize, usize)>,
        moving: Direction,
    ) -> Result<Option<(InBlock, usize)>> {
        let Some(mut at) = at.filter(|_| self.passes) else { return Err(error) };
        loop {
            let Error::Corrupt { .. } = error else { return Err(error) };
            let gap = Gap::of_block(&self.run.tables()[at.0], at.1)?;
            self.gaps.extend(gap.filter(|gap| !self.gaps.contains(gap)));
            let Some(next) = self.beside(at, moving) else { return Ok(None) };
            at = next;
            match self.end_of_block(at.0, &self.run.tables()[at.0], at.1, moving) {
                Err(another) => error = another,
                found => return found,
            }
        }
    }

    #[inline]
    pub fn place(&self) -> Option<&Place> {
        self.decoded.get(self.at)
    }

    /// The current block, if its bytes are freed when the cursor leaves it.
    #[inline]
    pub fn own_block(&self) -> Option<&Unpacked> {
        self.block.as_ref()?.own.as_ref()
    }

    fn enter(&self, number: usize, table: &Table, block: usize) -> Result<InBlock> {
        if let Some(here) = self.block.as_ref().filter(|here| (here.table, here.block) == (number, block)) {
            return Ok(here.clone());
        }
        let at = table.place(block)?;
        let opened = table.block_in_passing(at, block, self.passer)?;
        let entries = opened.block().entries();
        if entries.offsets.is_empty() {
            return Err(table.damaged(at.at, entries.broken(0)));
        }
        // SAFETY: the bytes are never moved or written. Mapped and cached bytes live as long as the
        // table, which the cursor keeps through its run. `owned` keeps all others, and positions in
        // them are cleared before the block is dropped.
        let (offsets, bytes) = unsafe { (Kept::new(entries.offsets), Kept::new(entries.bytes)) };
        let own = if let Opened::Own(own) = opened { Some(own) } else { None };
        table.prefetch_block(block + 1);
        Ok(InBlock { table: number, block, at, offsets, bytes, own })
    }

    #[cold]
    fn broken(&self, block: &InBlock, entry: usize) -> Error {
        let table = &self.run.tables()[block.table];
        let rot = table.block_anew(block.at, block.block).err();
        rot.unwrap_or_else(|| table.damaged(block.at.at, block.entries().broken(entry)))
    }

    /// The first entry of table `number` in this direction; `None` if there is no such table.
    fn end_of_table(&self, number: usize, moving: Direction) -> Result<Option<(InBlock, usize)>> {
        let Some(table) = self.run.tables().get(number) else { return Ok(None) };
        match moving {
            Direction::Forward => self.end_of_block(number, table, 0, moving),
            Direction::Reverse => self.end_of_block(number, table, table.block_count() - 1, moving),
        }
    }

    /// The first entry of a block in this direction.
    fn end_of_block(
        &self,
        number: usize,
        table: &Table,
        block: usize,
        moving: Direction,
    ) -> Result<Option<(InBlock, usize)>> {
        if self.walked >= WALKED {
            table.fetch_ahead(block, moving);
        }
        let block = self.enter(number, table, block)?;
        let entry = match moving {
            Direction::Forward => 0,
            Direction::Reverse => block.count() - 1,
        };
        Ok(Some((block, entry)))
    }

    /// The entry after the decoded batch in this direction; `None` at the end of the run.
    fn neighbour(&self, moving: Direction) -> Result<Option<(InBlock, usize)>> {
        let Some(block) = &self.block else { return Ok(None) };
        let (number, tables) = (block.table, self.run.tables());
        match moving {
            Direction::Forward => {
                let behind = self.first + self.decoded.len();
                if behind < block.count() {
                    return Ok(Some((block.clone(), behind)));
                }
                match tables.get(number) {
                    Some(table) if block.block + 1 < table.block_count() => {
                        self.end_of_block(number, table, block.block + 1, moving)
                    }
                    _ => self.end_of_table(number + 1, moving),
                }
            }
            Direction::Reverse => match (self.first.checked_sub(1), block.block.checked_sub(1), tables.get(number)) {
                (Some(before), ..) => Ok(Some((block.clone(), before))),
                (None, Some(before), Some(table)) => self.end_of_block(number, table, before, moving),
                _ => number.checked_sub(1).map_or(Ok(None), |number| self.end_of_table(number, moving)),
            },
        }
    }

    /// Moves to the given entry and decodes a batch from it in this direction. `None` leaves the
    /// cursor unpositioned.
    fn go_to(&mut self, found: Option<(InBlock, usize)>, moving: Direction) -> Result<()> {
        self.decoded.clear();
        self.at = 0;
        let before = self.block.take();
        let Some((block, entry)) = found else { return Ok(()) };
        self.walked += usize::from(before.is_some_and(|before| before.at != block.at));
        let (start, end) = match moving {
            Direction::Forward => (entry, block.count().min(entry + self.ask)),
            Direction::Reverse => ((entry + 1).saturating_sub(self.ask), entry + 1),
        };
        // Short scans never reach the next block. If that block resembles this one, each entry has
        // a counterpart one block length ahead.
        let goes_on = self.ask > DECODED_FIRST;
        let to_its_like =
            if goes_on { self.run.tables()[block.table].distance(block.block, block.at, moving) } else { 0 };
        self.ask = DECODED_MAX.min(2 * self.ask);
        self.decoded.reserve(end - start);
        self.decoded.extend((start..end).map_while(|entry| {
            let found = block.entry(entry)?;
            let like = found.key().as_ptr().wrapping_add(to_its_like);
            prefetch_lines(like, PREFETCHED_LINES);
            Some(found)
        }));
        if self.decoded.len() <= entry - start {
            let broken = start + self.decoded.len();
            self.decoded.clear();
            return Err(self.broken(&block, broken));
        }
        (self.at, self.first, self.block) = (entry - start, start, Some(block));
        Ok(())
    }

    /// The index of the next entry in this direction, if it is already decoded.
    fn next_decoded(&self, moving: Direction) -> Option<usize> {
        let next = match moving {
            Direction::Forward => self.at + 1,
            Direction::Reverse => self.at.checked_sub(1)?,
        };
        (next < self.decoded.len()).then_some(next)
    }

    /// Moves to the next version in this direction, or past the end. Unless `leave_key` is set, it
    /// moves only within the current key. Returns whether the next version has the same key.
    fn step(&mut self, moving: Direction, leave: bool) -> Result<bool> {
        let Some(from) = self.place() else { return Ok(false) };
        if let Some(next) = self.next_decoded(moving) {
            let is_same = self.decoded[next].is_same_key(from);
            if is_same || leave {
                self.at = next;
            }
            return Ok(is_same);
        }
        let found = match self.neighbour(moving) {
            Ok(found) => found,
            Err(error) => {
                let next = self.block.as_ref().and_then(|from| self.beside((from.table, from.block), moving));
                let found = self.pass(error, next, moving)?;
                // All versions of a key are in one table.
                if !leave && next.map(|(table, _)| table) == self.block.as_ref().map(|from| from.table) {
                    self.lose_older();
                }
                found
            }
        };
        let is_same = match (&found, self.place()) {
            (Some((block, entry)), Some(from)) => {
                block.entry(*entry).ok_or_else(|| self.broken(block, *entry))?.is_same_key(from)
            }
            _ => false,
        };
        if is_same || leave {
            self.go_to(found, moving)?;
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
    pub fn expect(&mut self, keyspace: Keyspace, key: &[u8]) {
        // The seek reports any error.
        self.expected = self.block_for(keyspace, key).ok().flatten();
    }

    /// The second stage: prefetches the block's header, or starts reading the block from disk.
    pub fn expect_front(&self) {
        if let Some((number, block)) = self.expected {
            self.run.tables()[number].expect_block(block).inspect(|front| prefetch_front(front));
        }
    }

    /// The third stage: prefetches the block's entries.
    pub fn expect_entries(&self) {
        if let Some((number, block)) = self.expected {
            self.run.tables()[number].prefetch_entries(block);
        }
    }

    fn find(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<Option<(InBlock, usize)>> {
        let found = match self.expected.take() {
            None => self.block_for(keyspace, key)?,
            expected => expected,
        };
        let Some(at) = found else { return Ok(None) };
        self.find_in(at, keyspace, key).or_else(|error| self.pass(error, found, Direction::Forward))
    }

    fn find_in(
        &self,
        (number, block): (usize, usize),
        keyspace: Keyspace,
        key: &[u8],
    ) -> Result<Option<(InBlock, usize)>> {
        let table = &self.run.tables()[number];
        let block = self.enter(number, table, block)?;
        let entries = block.entries();
        prefetch_entries(entries);
        let entry = entries.lower_bound(keyspace, key, CommitTs::MAX).map_err(|e| table.damaged(block.at.at, e))?;
        if entry == block.count() {
            // According to the index, the block's last version is at or after the target.
            let what = format!("block {} ends before the last version that the index lists for it", block.block);
            return Err(Error::corrupt(table.path(), block.at.at, what));
        }
        Ok(Some((block, entry)))
    }

    /// Seeks to the newest version of the first key at or after `key`.
    pub fn seek(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        (self.ask, self.walked) = (DECODED_FIRST, 0);
        let found = self.find(keyspace, key)?;
        self.go_to(found, Direction::Forward)
    }

    /// Seeks to the newest version of the last key before `key`.
    pub fn seek_before(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        (self.ask, self.walked) = (DECODED_FIRST, 0);
        match self.find(keyspace, key)? {
            Some(behind) => {
                self.go_to(Some(behind), Direction::Reverse)?;
                self.step(Direction::Reverse, true)?;
            }
            None => {
                let Some(last) = self.run.tables().len().checked_sub(1) else {
                    return self.go_to(None, Direction::Reverse);
                };
                let found = self.end_of_table(last, Direction::Reverse).or_else(|error| {
                    let block = self.run.tables()[last].block_count() - 1;
                    self.pass(error, Some((last, block)), Direction::Reverse)
                })?;
                self.go_to(found, Direction::Reverse)?;
            }
        }
        self.move_to_newest()
    }

    /// Moves from a key's oldest version to its newest.
    fn move_to_newest(&mut self) -> Result<()> {
        while self.step(Direction::Reverse, false)? {}
        Ok(())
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
    pub fn next_plain(&mut self, end: u128) -> Option<u128> {
        let [from, to] = self.decoded.get(self.at..self.at + 2)? else { return None };
        let fence = to.fence;
        if fence == from.fence || fence >= end {
            return None;
        }
        self.at += 1;
        Some(fence)
    }

    /// Moves to the newest version of the previous key.
    pub fn prev_key(&mut self) -> Result<()> {
        while self.step(Direction::Reverse, true)? {}
        self.move_to_newest()
    }

    /// Moves to the next older version of the same key. Returns false without moving if there is
    /// none.
    pub fn older(&mut self) -> Result<bool> {
        self.step(Direction::Forward, false)
    }
}
