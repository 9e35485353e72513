//! Ranges of collection entries, and the shape of their replies.

use std::ops::Range;

use corering_engine::{Collection, Direction};
use corering_resp::{Reply, Request};

use super::errors::{CommandError, CommandResult};

/// A range of consecutive entries of a collection, by rank.
#[derive(Clone, Debug)]
pub struct EntryRange {
    pub tree: usize,
    pub ranks: Range<u64>,
    pub direction: Direction,
}

impl EntryRange {
    pub fn forward(tree: usize, ranks: Range<u64>) -> EntryRange {
        EntryRange { tree, ranks, direction: Direction::Forward }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn len(&self) -> usize {
        usize::try_from(self.ranks.end.saturating_sub(self.ranks.start)).unwrap_or(usize::MAX)
    }

    /// Splits the range into its first `at` entries, in iteration order, and the rest.
    pub fn split(&self, at: u64) -> (EntryRange, EntryRange) {
        let Range { start, end } = self.ranks;
        let (first, rest) = match self.direction {
            Direction::Forward => {
                let middle = end.min(start.saturating_add(at));
                (start..middle, middle..end)
            }
            Direction::Reverse => {
                let middle = start.max(end.saturating_sub(at));
                (middle..end, start..middle)
            }
        };
        (EntryRange { ranks: first, ..*self }, EntryRange { ranks: rest, ..*self })
    }
}

/// How a range of entries is written as a reply.
#[derive(Clone, Copy)]
pub struct ReplyShape {
    pub header: fn(&mut Reply<'_>, usize),
    pub entry: fn(&mut Reply<'_>, &[u8], &[u8]),
}

impl ReplyShape {
    pub const KEYS: ReplyShape =
        ReplyShape { header: |reply, len| reply.array(len), entry: |reply, key, _| reply.bulk(key) };
    pub const VALUES: ReplyShape =
        ReplyShape { header: |reply, len| reply.array(len), entry: |reply, _, value| reply.bulk(value) };
    pub const MEMBERS: ReplyShape =
        ReplyShape { header: |reply, len| reply.set(len), entry: |reply, key, _| reply.bulk(key) };
    pub const PAIRS: ReplyShape = ReplyShape {
        header: |reply, len| reply.map(len),
        entry: |reply, key, value| {
            reply.bulk(key);
            reply.bulk(value);
        },
    };

    /// Writes the entries. It stops early only if the reply is truncated.
    pub fn write(self, collection: &Collection<'_>, range: &EntryRange, reply: &mut Reply<'_>) -> CommandResult {
        let tree = collection.tree(range.tree)?;
        tree.walk(range.ranks.clone(), range.direction, |key, value| {
            (self.entry)(reply, key, value);
            !reply.is_truncated()
        })?;
        Ok(())
    }

    /// Writes the first entries, until they have `bytes`. Returns their number, which is at least one
    /// unless the range is empty.
    pub fn write_first(
        self,
        collection: &Collection<'_>,
        range: &EntryRange,
        bytes: usize,
        reply: &mut Reply<'_>,
    ) -> Result<u64, CommandError> {
        let (mut count, mut written) = (0, 0);
        collection.tree(range.tree)?.walk(range.ranks.clone(), range.direction, |key, value| {
            (self.entry)(reply, key, value);
            (count, written) = (count + 1, written + key.len() + value.len());
            written < bytes
        })?;
        Ok(count)
    }
}

/// Finds the range of entries that a request selects.
pub type FindRangeFn = fn(&Collection<'_>, Request<'_>) -> Result<EntryRange, CommandError>;
