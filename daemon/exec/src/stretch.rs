//! Ranges of collection entries, and the shape of their replies.

use std::ops::Range;

use corering_engine::{Collection, Direction};
use corering_resp::{Reply, Request};

use super::errors::{CommandError, Outcome};

/// A range of consecutive entries of a collection, by rank.
#[derive(Clone, Debug)]
pub struct Stretch {
    pub tree: usize,
    pub places: Range<u64>,
    pub direction: Direction,
}

impl Stretch {
    pub fn forward(tree: usize, places: Range<u64>) -> Stretch {
        Stretch { tree, places, direction: Direction::Forward }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn len(&self) -> usize {
        usize::try_from(self.places.end.saturating_sub(self.places.start)).unwrap_or(usize::MAX)
    }

    /// Splits the range into its first `at` entries, in iteration order, and the rest.
    pub fn split(&self, at: u64) -> (Stretch, Stretch) {
        let Range { start, end } = self.places;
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
        (Stretch { places: first, ..*self }, Stretch { places: rest, ..*self })
    }
}

/// How a range of entries is written as a reply.
#[derive(Clone, Copy)]
pub struct Shape {
    pub head: fn(&mut Reply<'_>, usize),
    pub entry: fn(&mut Reply<'_>, &[u8], &[u8]),
}

impl Shape {
    pub const KEYS: Shape = Shape { head: |reply, len| reply.array(len), entry: |reply, key, _| reply.bulk(key) };
    pub const VALUES: Shape = Shape { head: |reply, len| reply.array(len), entry: |reply, _, value| reply.bulk(value) };
    pub const MEMBERS: Shape = Shape { head: |reply, len| reply.set(len), entry: |reply, key, _| reply.bulk(key) };
    pub const PAIRS: Shape = Shape {
        head: |reply, len| reply.map(len),
        entry: |reply, key, value| {
            reply.bulk(key);
            reply.bulk(value);
        },
    };

    pub fn write(self, collection: &Collection<'_>, stretch: &Stretch, reply: &mut Reply<'_>) -> Outcome {
        let tree = collection.tree(stretch.tree)?;
        tree.walk(stretch.places.clone(), stretch.direction, |key, value| {
            (self.entry)(reply, key, value);
            true
        })?;
        Ok(())
    }
}

/// Finds the range of entries that a request selects.
pub type Find = fn(&Collection<'_>, Request<'_>) -> Result<Stretch, CommandError>;
