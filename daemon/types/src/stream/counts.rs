//! The `entries-read` counter and the lag of a consumer group, where they can be determined.
//!
//! A stream counts entries as they are added, and does not recount after `XDEL`. The counts are
//! therefore exact after the highest deleted ID. Before it, they are known only if the group has
//! its own counter.

use std::cmp::Ordering;

use corering_engine::{Error, Tree};

use super::id::StreamId;
use super::streams::{StreamState, id_range_ranks};

/// A consumer group's position in the stream.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct GroupProgress {
    /// The ID of the last entry delivered to the group.
    pub last_delivered: StreamId,
    /// Number of entries added up to that ID; `None` if unknown.
    pub entries_read: Option<u64>,
    /// The group was written by the first release, which computed the counter on demand.
    /// [`EntryCounts::ensure_counted`] does the same.
    pub is_uncounted: bool,
}

/// The stored value of an unknown counter.
const UNKNOWN: u64 = u64::MAX;

impl GroupProgress {
    /// Encodes the ID and the counter. Groups of the first release have only the ID.
    pub fn to_bytes(self) -> Vec<u8> {
        let read = (!self.is_uncounted).then(|| self.entries_read.unwrap_or(UNKNOWN).to_le_bytes());
        self.last_delivered.to_bytes().into_iter().chain(read.into_iter().flatten()).collect()
    }

    pub fn from_bytes(bytes: &[u8]) -> GroupProgress {
        let read = bytes.get(StreamId::LEN..).and_then(|read| read.try_into().ok()).map(u64::from_le_bytes);
        GroupProgress {
            last_delivered: StreamId::from_bytes(bytes),
            entries_read: read.filter(|read| *read != UNKNOWN),
            is_uncounted: read.is_none(),
        }
    }
}

pub struct EntryCounts {
    len: u64,
    first: StreamId,
    state: StreamState,
}

impl EntryCounts {
    pub fn load(entries: &Tree<'_>, metadata: &Tree<'_>) -> Result<EntryCounts, Error> {
        let first = entries.at(0)?.map_or(StreamId::MIN, |(id, _)| StreamId::from_bytes(id));
        Ok(EntryCounts { len: entries.len(), first, state: StreamState::load(metadata)? })
    }

    /// Returns the group's progress, computing its counter if it has none.
    pub fn ensure_counted(&self, entries: &Tree<'_>, group: GroupProgress) -> Result<GroupProgress, Error> {
        if !group.is_uncounted {
            return Ok(group);
        }
        let undelivered = match group.last_delivered.successor() {
            Some(from) => id_range_ranks(entries, from, StreamId::MAX)?,
            None => 0..0,
        };
        let read = self.state.entries_added.saturating_sub(undelivered.end - undelivered.start);
        Ok(GroupProgress { entries_read: Some(read), is_uncounted: false, ..group })
    }

    /// Returns the number of entries added up to this ID, if known.
    fn added_up_to(&self, id: StreamId) -> Option<u64> {
        let StreamState { last_id: last, entries_added: added, .. } = self.state;
        if added == 0 || self.len == 0 && id <= last {
            return Some(added);
        }
        match id.cmp(&self.first) {
            _ if id > last || id != StreamId::MIN && id < self.state.max_deleted_id => None,
            _ if id == last => Some(added),
            _ if self.has_gap() => None,
            Ordering::Less => added.checked_sub(self.len),
            Ordering::Equal => (added + 1).checked_sub(self.len),
            Ordering::Greater => None,
        }
    }

    /// Returns whether any entry after the first one was deleted.
    fn has_gap(&self) -> bool {
        self.len > 0 && self.state.max_deleted_id != StreamId::MIN && self.first <= self.state.max_deleted_id
    }

    /// Returns whether any entry at or after this ID was deleted.
    fn has_gap_from(&self, id: StreamId) -> bool {
        self.len > 0 && self.state.max_deleted_id != StreamId::MIN && id <= self.state.max_deleted_id
    }

    /// Returns the group's progress after the delivery of its next entry.
    pub fn advance(&self, group: GroupProgress, id: StreamId) -> GroupProgress {
        let read = match group.entries_read {
            // A trim may have removed entries that the group has not counted.
            Some(read) if group.last_delivered >= self.first && !self.has_gap_from(group.last_delivered) => {
                Some(read + 1)
            }
            _ if self.state.entries_added > 0 => self.added_up_to(id),
            read => read,
        };
        GroupProgress { last_delivered: id, entries_read: read, is_uncounted: false }
    }

    /// Returns the number of entries not yet delivered to the group, if known.
    pub fn lag(&self, group: GroupProgress) -> Option<i64> {
        let added = self.state.entries_added;
        let read = match group.entries_read {
            _ if added == 0 || self.len == 0 => return Some(0),
            _ if group.last_delivered < self.first && self.state.max_deleted_id < self.first => {
                return Some(self.len as i64);
            }
            Some(read) if !self.has_gap_from(group.last_delivered) => read,
            _ => self.added_up_to(group.last_delivered)?,
        };
        // A client may have set ENTRIESREAD above the number of entries added.
        Some((added as i64).wrapping_sub(read as i64))
    }
}
