//! How many entries a stream has had up to one of them, and how many a group has not had yet, as far as that can be known.
//!
//! A stream counts its entries as they come. Those that `XDEL` removed in between are not counted again, so that behind the last of them the
//! numbers hold, and before it only where a group has counted for itself.

use std::cmp::Ordering;

use corering_engine::{Error, Tree};

use super::id::StreamId;
use super::streams::{State, places};

/// How far a group has come.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Progress {
    /// The last name that was given to it.
    pub last: StreamId,
    /// So many entries were there up to that one; `None`: nobody knows.
    pub read: Option<u64>,
    /// The group is as the first release wrote it, which counted when it was asked: [`Counts::settle`] does so.
    pub is_uncounted: bool,
}

/// Stands for a count that nobody knows.
const UNKNOWN: u64 = u64::MAX;

impl Progress {
    /// The name, and the count. Groups of the first release have only the name.
    pub fn to_bytes(self) -> Vec<u8> {
        let read = (!self.is_uncounted).then(|| self.read.unwrap_or(UNKNOWN).to_le_bytes());
        self.last.to_bytes().into_iter().chain(read.into_iter().flatten()).collect()
    }

    pub fn from_bytes(bytes: &[u8]) -> Progress {
        let read = bytes.get(StreamId::LEN..).and_then(|read| read.try_into().ok()).map(u64::from_le_bytes);
        Progress {
            last: StreamId::from_bytes(bytes),
            read: read.filter(|read| *read != UNKNOWN),
            is_uncounted: read.is_none(),
        }
    }
}

pub struct Counts {
    len: u64,
    first: StreamId,
    state: State,
}

impl Counts {
    pub fn of(entries: &Tree<'_>, facts: &Tree<'_>) -> Result<Counts, Error> {
        let first = entries.at(0)?.map_or(StreamId::MIN, |(id, _)| StreamId::from_bytes(id));
        Ok(Counts { len: entries.len(), first, state: State::of(facts)? })
    }

    /// A group as it is, with its entries counted if they have not been.
    pub fn settle(&self, entries: &Tree<'_>, group: Progress) -> Result<Progress, Error> {
        if !group.is_uncounted {
            return Ok(group);
        }
        let left = match group.last.after() {
            Some(from) => places(entries, from, StreamId::MAX)?,
            None => 0..0,
        };
        let read = self.state.added.saturating_sub(left.end - left.start);
        Ok(Progress { read: Some(read), is_uncounted: false, ..group })
    }

    /// Entries that there were up to this name.
    fn up_to(&self, id: StreamId) -> Option<u64> {
        let State { last, added, .. } = self.state;
        if added == 0 || self.len == 0 && id <= last {
            return Some(added);
        }
        match id.cmp(&self.first) {
            _ if id > last || id != StreamId::MIN && id < self.state.deleted => None,
            _ if id == last => Some(added),
            _ if self.has_gap() => None,
            Ordering::Less => added.checked_sub(self.len),
            Ordering::Equal => (added + 1).checked_sub(self.len),
            Ordering::Greater => None,
        }
    }

    /// Whether entries behind the first one were removed.
    fn has_gap(&self) -> bool {
        self.len > 0 && self.state.deleted != StreamId::MIN && self.first <= self.state.deleted
    }

    /// Whether some were from this name on.
    fn has_gap_from(&self, id: StreamId) -> bool {
        self.len > 0 && self.state.deleted != StreamId::MIN && id <= self.state.deleted
    }

    /// A group that is given its next entry.
    pub fn advance(&self, group: Progress, id: StreamId) -> Progress {
        let read = match group.read {
            // A trim may have removed entries that the group has not counted.
            Some(read) if group.last >= self.first && !self.has_gap_from(group.last) => Some(read + 1),
            _ if self.state.added > 0 => self.up_to(id),
            read => read,
        };
        Progress { last: id, read, is_uncounted: false }
    }

    /// So many entries a group has not had yet.
    pub fn lag(&self, group: Progress) -> Option<i64> {
        let added = self.state.added;
        let read = match group.read {
            _ if added == 0 || self.len == 0 => return Some(0),
            _ if group.last < self.first && self.state.deleted < self.first => return Some(self.len as i64),
            Some(read) if !self.has_gap_from(group.last) => read,
            _ => self.up_to(group.last)?,
        };
        // A client may have said that it had read more than there was.
        Some((added as i64).wrapping_sub(read as i64))
    }
}
