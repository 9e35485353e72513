//! One of the places that versions come from, and a cursor over either kind.

use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_format::block::EntryRef;

use super::file::Passer;
use super::gap::Gap;
use super::mem_cursor::MemCursor;
use super::memtable::Memtable;
use super::merge::{Direction, Placed};
use super::place::Place;
use super::table_cursor::RunCursor;
use super::table_set::Run;

/// Where versions come from.
#[derive(Clone)]
pub enum Source {
    Memtable(Arc<Memtable>),
    Run(Run),
}

impl Source {
    /// No version in it is later.
    pub fn max_ts(&self) -> CommitTs {
        match self {
            Source::Memtable(table) => table.max_ts(),
            Source::Run(run) => run.max_ts(),
        }
    }

    pub fn cursor(&self) -> Result<Cursor> {
        Ok(match self {
            Source::Memtable(table) => Cursor::Mem(MemCursor::new(Arc::clone(table))?),
            Source::Run(run) => Cursor::Run(RunCursor::new(run.clone(), Passer::Background)),
        })
    }
}

/// A place in a source: at one version of one key, or at none. Moves from key to key arrive at the newest version.
pub enum Cursor {
    Mem(MemCursor),
    Run(RunCursor),
}

impl AsMut<Cursor> for Cursor {
    fn as_mut(&mut self) -> &mut Cursor {
        self
    }
}

impl Placed for Cursor {
    #[inline]
    fn place(&self) -> Option<&Place> {
        match self {
            Cursor::Mem(cursor) => cursor.place(),
            Cursor::Run(cursor) => cursor.place(),
        }
    }
}

/// What memory is asked for before a search, step by step: each is of use once the one before it has come. So who searches by several cursors does
/// each step for all of them, and their misses overlap.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expect {
    Begin,
    Next,
    Last,
}

impl Cursor {
    pub fn entry(&self) -> Option<EntryRef<'_>> {
        self.place().map(Place::entry)
    }

    pub fn key(&self) -> Option<(Keyspace, &[u8])> {
        self.place().map(|place| (place.keyspace, place.key()))
    }

    /// See `RunCursor::pass_damage`.
    pub fn pass_damage(&mut self) {
        if let Cursor::Run(cursor) = self {
            cursor.pass_damage();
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

    pub fn is_in_memory(&self) -> bool {
        matches!(self, Cursor::Mem(_))
    }

    /// The next search will be for this key.
    pub fn expect(&mut self, keyspace: Keyspace, key: &[u8], step: Expect) {
        match (self, step) {
            (Cursor::Mem(cursor), Expect::Begin) => cursor.expect(keyspace, key),
            (Cursor::Mem(cursor), Expect::Next) => cursor.expect_next(),
            (Cursor::Mem(_), Expect::Last) => {}
            (Cursor::Run(cursor), Expect::Begin) => cursor.expect(keyspace, key),
            (Cursor::Run(cursor), Expect::Next) => cursor.expect_front(),
            (Cursor::Run(cursor), Expect::Last) => cursor.expect_entries(),
        }
    }

    /// To the first key not before this one.
    pub fn seek(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        match self {
            Cursor::Mem(cursor) => {
                cursor.seek(keyspace, key);
                Ok(())
            }
            Cursor::Run(cursor) => cursor.seek(keyspace, key),
        }
    }

    /// To the last key before this one.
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

    /// To the newest version of the next key that way.
    #[inline(always)]
    pub fn step(&mut self, direction: Direction) -> Result<()> {
        match direction {
            Direction::Forward => self.next_key(),
            Direction::Reverse => self.prev_key(),
        }
    }

    /// To the next older version of the same key; false, and nowhere else, if there is none.
    pub fn older(&mut self) -> Result<bool> {
        match self {
            Cursor::Mem(cursor) => Ok(cursor.older()),
            Cursor::Run(cursor) => cursor.older(),
        }
    }

    /// From the newest version of a key to the newest not after `at`; to its oldest if all are later.
    pub fn settle(&mut self, at: CommitTs) -> Result<()> {
        while self.place().is_some_and(|place| place.ts > at) && self.older()? {}
        Ok(())
    }
}

/// For a key that is in gaps of some of the cursors, which come as their sources do, newest first: how many of them may speak of it. Those behind
/// the gap may not, nor may the cursor with the gap if the key's newest versions were in there.
#[cold]
pub fn heard<C: AsRef<Cursor>>(cursors: &[C], keyspace: Keyspace, key: &[u8]) -> Option<usize> {
    cursors.iter().enumerate().find_map(|(at, cursor)| {
        let covers: Vec<&Gap> = cursor.as_ref().gaps().iter().filter(|gap| gap.covers(keyspace, key)).collect();
        let begins = covers.iter().any(|gap| gap.begins(keyspace, key));
        (!covers.is_empty()).then_some(if begins { at } else { at + 1 })
    })
}

impl AsRef<Cursor> for Cursor {
    fn as_ref(&self) -> &Cursor {
        self
    }
}
