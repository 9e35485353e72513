//! Recognises a watch's event when it is read from the log again.
//!
//! Its version does not suffice: a database and a copy that was made while it was open both continue
//! after the same reservation.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use crate::engine::{Change, CommitTs, Kind, WatchEvent, What};

const HASHED_BYTES_MAX: usize = 4096;

#[derive(Clone, Copy)]
pub struct EventMark {
    pub at: CommitTs,
    /// A hash of its first change.
    change: Option<u64>,
}

fn hash(Change { key, what, .. }: &Change) -> u64 {
    let value = match what {
        What::Put { value, kind: Kind::BYTES, .. } => Some((value.len(), &value[..value.len().min(HASHED_BYTES_MAX)])),
        What::Put { .. } | What::Deleted => None,
    };
    BuildHasherDefault::<DefaultHasher>::new().hash_one((key, value))
}

impl EventMark {
    pub fn of(event: &WatchEvent) -> EventMark {
        EventMark { at: event.at, change: event.changes.first().map(|change| hash(change)) }
    }

    pub fn matches(self, event: &WatchEvent) -> bool {
        self.at == event.at && self.change.is_none_or(|own| event.changes.iter().any(|change| hash(change) == own))
    }
}
