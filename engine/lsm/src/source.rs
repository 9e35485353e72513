//! A source of versions (memtable or sorted run), and a cursor over either kind.

use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_format::block::EntryRef;

use super::file::ReadPurpose;
use super::gap::Gap;
use super::mem_cursor::MemCursor;
use super::memtable::Memtable;
use super::merge::{Direction, Positioned};
use super::position::Position;
use super::table_cursor::RunCursor;
use super::table_set::Run;

/// A memtable or a sorted run.
#[derive(Clone)]
pub enum Source {
    Memtable(Arc<Memtable>),
    Run(Run),
}

impl Source {
    /// An upper bound on the source's versions.
    pub fn max_ts(&self) -> CommitTs {
        match self {
            Source::Memtable(table) => table.max_ts(),
            Source::Run(run) => run.max_ts(),
        }
    }

    pub fn cursor(&self) -> Result<Cursor> {
        Ok(match self {
            Source::Memtable(table) => Cursor::Mem(MemCursor::new(Arc::clone(table))?),
            Source::Run(run) => Cursor::Run(RunCursor::new(run.clone(), ReadPurpose::Background)),
        })
    }
}

/// A cursor over a source, at one version of one key or unpositioned. Moving to a key stops at its
/// newest version.
pub enum Cursor {
    Mem(MemCursor),
    Run(RunCursor),
}

impl AsMut<Cursor> for Cursor {
    fn as_mut(&mut self) -> &mut Cursor {
        self
    }
}

impl Positioned for Cursor {
    #[inline]
    fn position(&self) -> Option<&Position> {
        match self {
            Cursor::Mem(cursor) => cursor.position(),
            Cursor::Run(cursor) => cursor.position(),
        }
    }
}

/// The prefetch stages before a seek. Each depends on the data of the previous one, so a seek with
/// several cursors runs each stage for all of them to overlap their misses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PrefetchStage {
    First,
    Second,
    Third,
}

impl Cursor {
    pub fn entry(&self) -> Option<EntryRef<'_>> {
        self.position().map(Position::entry)
    }

    pub fn key(&self) -> Option<(Keyspace, &[u8])> {
        self.position().map(|position| (position.keyspace, position.key()))
    }

    /// See `RunCursor::skip_damaged_blocks`.
    pub fn skip_damaged_blocks(&mut self) {
        if let Cursor::Run(cursor) = self {
            cursor.skip_damaged_blocks();
        }
    }

    /// See `RunCursor::gaps`.
    #[inline]
    pub fn gaps(&self) -> &[Gap] {
        match self {
            Cursor::Mem(_) => &[],
            Cursor::Run(cursor) => cursor.gaps(),
        }
    }

    /// An upper bound on the versions that the source has now.
    pub fn max_ts(&self) -> CommitTs {
        match self {
            Cursor::Mem(cursor) => cursor.max_ts(),
            Cursor::Run(cursor) => cursor.max_ts(),
        }
    }

    pub fn is_in_memory(&self) -> bool {
        matches!(self, Cursor::Mem(_))
    }

    /// Runs one prefetch stage for a seek to this key.
    #[inline]
    pub fn prepare_seek(&mut self, keyspace: Keyspace, key: &[u8], stage: PrefetchStage) {
        match (self, stage) {
            (Cursor::Mem(cursor), PrefetchStage::First) => cursor.prepare_seek(keyspace, key),
            (Cursor::Mem(cursor), PrefetchStage::Second) => cursor.prefetch_successors(),
            (Cursor::Mem(_), PrefetchStage::Third) => {}
            (Cursor::Run(cursor), PrefetchStage::First) => cursor.prepare_seek(keyspace, key),
            (Cursor::Run(cursor), PrefetchStage::Second) => cursor.prefetch_header(),
            (Cursor::Run(cursor), PrefetchStage::Third) => cursor.prefetch_block_entries(),
        }
    }

    /// Seeks to the first key at or after `key`.
    #[inline]
    pub fn seek(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        match self {
            Cursor::Mem(cursor) => {
                cursor.seek(keyspace, key);
                Ok(())
            }
            Cursor::Run(cursor) => cursor.seek(keyspace, key),
        }
    }

    /// Seeks to the last key before `key`.
    pub fn seek_before(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        match self {
            Cursor::Mem(cursor) => {
                cursor.seek_before(keyspace, key);
                Ok(())
            }
            Cursor::Run(cursor) => cursor.seek_before(keyspace, key),
        }
    }

    #[inline]
    pub fn next_key(&mut self) -> Result<()> {
        match self {
            Cursor::Mem(cursor) => {
                cursor.next_key();
                Ok(())
            }
            Cursor::Run(cursor) => cursor.next_key(),
        }
    }

    #[inline(never)]
    pub fn prev_key(&mut self) -> Result<()> {
        match self {
            Cursor::Mem(cursor) => {
                cursor.prev_key();
                Ok(())
            }
            Cursor::Run(cursor) => cursor.prev_key(),
        }
    }

    /// Moves to the newest version of the next key in this direction.
    #[inline(always)]
    pub fn step(&mut self, direction: Direction) -> Result<()> {
        match direction {
            Direction::Forward => self.next_key(),
            Direction::Reverse => self.prev_key(),
        }
    }

    /// Moves to the next older version of the same key. Returns false without moving if there is
    /// none.
    pub fn next_version(&mut self) -> Result<bool> {
        match self {
            Cursor::Mem(cursor) => Ok(cursor.next_version()),
            Cursor::Run(cursor) => cursor.next_version(),
        }
    }

    /// Moves from a key's newest version to the newest at or before `at`, or to the oldest if all
    /// are later.
    pub fn seek_version(&mut self, at: CommitTs) -> Result<()> {
        while self.position().is_some_and(|position| position.ts > at) && self.next_version()? {}
        Ok(())
    }
}

/// If the key is in a gap of one of the cursors (newest first), returns how many of them can be
/// trusted for it. Cursors older than the gap cannot, nor can the gap's own cursor if the key's
/// newest versions were lost.
#[cold]
pub fn trusted_cursor_count<C: AsRef<Cursor>>(cursors: &[C], keyspace: Keyspace, key: &[u8]) -> Option<usize> {
    cursors.iter().enumerate().find_map(|(at, cursor)| {
        let covers: Vec<&Gap> = cursor.as_ref().gaps().iter().filter(|gap| gap.covers(keyspace, key)).collect();
        let lost_newest = covers.iter().any(|gap| gap.lost_newest_of(keyspace, key));
        (!covers.is_empty()).then_some(if lost_newest { at } else { at + 1 })
    })
}

impl AsRef<Cursor> for Cursor {
    fn as_ref(&self) -> &Cursor {
        self
    }
}
