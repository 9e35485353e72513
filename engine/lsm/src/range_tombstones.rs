//! The index of a shard's range tombstones: for each key, the commits that deleted it.
//!
//! Overlapping tombstones are split into fragments that do not overlap. The index is immutable. An
//! insert copies only the chunks that it changes, so readers need no lock.
//!
//! Guards: for every reader that can still exist, [`RangeTombstones::deleted_at`] returns the newest
//! tombstone over the key that the reader sees.

use std::collections::BTreeMap;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace};
use corering_format::block::Op;
use corering_format::range_tombstone::{RANGE_TOMBSTONES, RangeTombstone};

use super::Lookup;
use super::fence::fence;
use super::gap::Gap;
use super::merge::Direction;
use super::range::Range;
use super::source::Source;

/// Fragments per chunk.
const CHUNK_LEN: usize = if cfg!(test) { 3 } else { 64 };

/// The keys from its start to the start of the next fragment.
#[derive(Clone, Debug)]
pub struct Fragment {
    pub(super) fence: u128,
    pub(super) keyspace: Keyspace,
    pub(super) key: Arc<[u8]>,
    /// The newest tombstone over these keys, or zero.
    newest: CommitTs,
    /// Older tombstones that some reader still needs, newest first.
    older: Option<Arc<[CommitTs]>>,
}

impl Fragment {
    fn new(keyspace: Keyspace, key: &[u8]) -> Fragment {
        Fragment { fence: fence(keyspace, key, 0), keyspace, key: key.into(), newest: CommitTs::ZERO, older: None }
    }

    /// The fragments that start at the tombstone's start and at its end.
    fn at_bounds(tombstone: &RangeTombstone) -> [Fragment; 2] {
        let end = match &tombstone.upper {
            Some(upper) => Fragment::new(tombstone.keyspace, upper),
            None => Fragment::new(Keyspace(tombstone.keyspace.0 + 1), &[]),
        };
        [Fragment::new(tombstone.keyspace, &tombstone.lower), end]
    }

    fn start(&self) -> (u128, &[u8]) {
        (self.fence, &self.key)
    }

    /// Whether the key with this fence is at or after the fragment's start.
    #[inline]
    pub(super) fn starts_by(&self, (fence, key): (u128, &[u8])) -> bool {
        self.fence < fence || (self.fence == fence && *self.key <= *key)
    }

    fn commits(&self) -> impl Iterator<Item = CommitTs> {
        let older = self.older.iter().flat_map(|older| older.iter().copied());
        std::iter::once(self.newest).chain(older).filter(|commit| *commit > CommitTs::ZERO)
    }

    /// The newest tombstone that a reader at `at` sees, or zero.
    #[inline]
    fn deleted_at(&self, at: CommitTs) -> CommitTs {
        if self.newest <= at { self.newest } else { self.commits().find(|commit| *commit <= at).unwrap_or_default() }
    }

    /// The same keys with these tombstones, newest first.
    fn with_commits(&self, mut commits: impl Iterator<Item = CommitTs>) -> Fragment {
        let newest = commits.next().unwrap_or_default();
        let older: Vec<CommitTs> = commits.collect();
        Fragment { newest, older: (!older.is_empty()).then(|| older.into()), ..self.clone() }
    }
}

#[derive(Clone, Debug)]
struct Chunk {
    /// A copy of the first fragment's fence, so that most searches do not follow the pointer.
    fence: u128,
    fragments: Arc<[Fragment]>,
}

/// Merges neighbours with the same tombstones, and splits the rest into chunks of similar length.
fn into_chunks(mut fragments: Vec<Fragment>) -> Vec<Chunk> {
    fragments.dedup_by(|next, previous| next.commits().eq(previous.commits()));
    let len = fragments.len().div_ceil(fragments.len().div_ceil(CHUNK_LEN).max(1)).max(1);
    fragments.chunks(len).map(|part| Chunk { fence: part[0].fence, fragments: part.into() }).collect()
}

/// The readers that an insert must keep serving.
#[derive(Clone, Copy)]
pub struct Readers<'a> {
    /// Live snapshots, ascending.
    pub snapshots: &'a [CommitTs],
    /// Other readers are at this commit or later.
    pub visible: CommitTs,
}

impl Readers<'_> {
    /// Whether a reader may be at or after `from` and before `to`.
    fn any_between(&self, from: CommitTs, to: CommitTs) -> bool {
        let first = self.snapshots.get(self.snapshots.partition_point(|at| *at < from));
        self.visible < to || first.is_some_and(|at| *at < to)
    }
}

/// See the module documentation. Cheap to clone.
#[derive(Clone, Default, Debug)]
pub struct RangeTombstones {
    /// The newest tombstone, or zero. No version from this commit on is deleted.
    newest: CommitTs,
    chunks: Arc<[Chunk]>,
}

impl RangeTombstones {
    /// Builds the index for readers at the given snapshots, ascending, and at the latest commit.
    pub fn build(tombstones: &[(CommitTs, RangeTombstone)], snapshots: &[CommitTs]) -> RangeTombstones {
        let mut edges: Vec<(Fragment, CommitTs, i32)> = Vec::with_capacity(2 * tombstones.len());
        for (commit, tombstone) in tombstones {
            let [start, end] = Fragment::at_bounds(tombstone);
            edges.extend([(start, *commit, 1), (end, *commit, -1)]);
        }
        edges.sort_unstable_by(|one, other| one.0.start().cmp(&other.0.start()));
        let mut open: BTreeMap<CommitTs, i32> = BTreeMap::new();
        let mut fragments = Vec::new();
        for same_key in edges.chunk_by(|one, other| one.0.start() == other.0.start()) {
            for (_, commit, change) in same_key {
                *open.entry(*commit).or_default() += change;
                if open[commit] == 0 {
                    open.remove(commit);
                }
            }
            let newest_by = |at: &CommitTs| open.range(..=at).next_back().map(|(commit, _)| *commit);
            let older = |commit: &CommitTs| newest_by(snapshots[..snapshots.partition_point(|at| at < commit)].last()?);
            fragments.push(same_key[0].0.with_commits(std::iter::successors(newest_by(&CommitTs::MAX), older)));
        }
        RangeTombstones::from_fragments(fragments)
    }

    fn from_fragments(fragments: Vec<Fragment>) -> RangeTombstones {
        match fragments.iter().map(|fragment| fragment.newest).max().filter(|newest| *newest > CommitTs::ZERO) {
            Some(newest) => RangeTombstones { newest, chunks: into_chunks(fragments).into() },
            None => RangeTombstones::default(),
        }
    }

    /// Adds a tombstone that is at least as new as all others.
    #[must_use]
    pub fn with(&self, tombstone: &RangeTombstone, commit: CommitTs, readers: Readers<'_>) -> RangeTombstones {
        let bounds = Fragment::at_bounds(tombstone);
        // Include the chunk before the start, so that equal neighbours are merged.
        let first =
            self.chunks.partition_point(|chunk| chunk.fragments[0].start() < bounds[0].start()).saturating_sub(1);
        let end = self.chunks.partition_point(|chunk| chunk.fragments[0].starts_by(bounds[1].start()));
        let mut fragments: Vec<Fragment> =
            self.chunks[first..end].iter().flat_map(|chunk| chunk.fragments.iter().cloned()).collect();
        let [from, to] = bounds.map(|bound| {
            fragments.binary_search_by(|fragment| fragment.start().cmp(&bound.start())).unwrap_or_else(|at| {
                let split = bound.with_commits(fragments[..at].last().into_iter().flat_map(Fragment::commits));
                fragments.insert(at, split);
                at
            })
        });
        for fragment in &mut fragments[from..to] {
            let mut newer = commit;
            let needed = fragment.commits().filter(|older| {
                let newer = std::mem::replace(&mut newer, *older);
                *older < newer && readers.any_between(*older, newer)
            });
            *fragment = fragment.with_commits(std::iter::once(commit).chain(needed));
        }
        let chunks = [&self.chunks[..first], &into_chunks(fragments), &self.chunks[end..]].concat();
        RangeTombstones { newest: commit, chunks: chunks.into() }
    }

    /// Removes the tombstones up to `commit`, after a compaction has removed what they deleted.
    #[must_use]
    pub fn without_up_to(&self, commit: CommitTs) -> RangeTombstones {
        let newer = |fragment: &Fragment| fragment.with_commits(fragment.commits().filter(|other| *other > commit));
        RangeTombstones::from_fragments(self.fragments().map(newer).collect())
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.newest == CommitTs::ZERO
    }

    /// The number of fragments that have no tombstone after `commit`.
    pub fn count_up_to(&self, commit: CommitTs) -> usize {
        self.fragments().filter(|fragment| fragment.newest > CommitTs::ZERO && fragment.newest <= commit).count()
    }

    fn fragments(&self) -> impl Iterator<Item = &Fragment> {
        self.chunks.iter().flat_map(|chunk| chunk.fragments.iter())
    }

    /// The chunk of a key, and the number of its fragments that start at or before the key.
    #[inline]
    fn find(&self, keyspace: Keyspace, key: &[u8]) -> (usize, usize) {
        let target = (fence(keyspace, key, 0), key);
        let starts_by =
            |chunk: &Chunk| chunk.fence < target.0 || (chunk.fence == target.0 && chunk.fragments[0].starts_by(target));
        match self.chunks.partition_point(starts_by).checked_sub(1) {
            Some(chunk) => (chunk, self.chunks[chunk].fragments.partition_point(|other| other.starts_by(target))),
            None => (0, 0),
        }
    }

    /// The fragment of a key, and the one after it.
    pub(super) fn around(&self, keyspace: Keyspace, key: &[u8]) -> [Option<&Fragment>; 2] {
        let (chunk, count) = self.find(keyspace, key);
        let Some(Chunk { fragments, .. }) = self.chunks.get(chunk) else { return [None, None] };
        let next = fragments.get(count).or_else(|| self.chunks.get(chunk + 1)?.fragments.first());
        [fragments[..count].last(), next]
    }

    /// The newest tombstone over the key that a reader at `at` sees, or zero. Versions before it are
    /// deleted.
    pub fn deleted_at(&self, keyspace: Keyspace, key: &[u8], at: CommitTs) -> CommitTs {
        self.around(keyspace, key)[0].map_or(CommitTs::ZERO, |fragment| fragment.deleted_at(at))
    }

    /// [`RangeTombstones::deleted_at`], and the fragment at whose start that may change for a scan
    /// in this direction.
    pub(super) fn span(
        &self,
        (keyspace, key): (Keyspace, &[u8]),
        at: CommitTs,
        direction: Direction,
    ) -> (CommitTs, Option<&Fragment>) {
        let [own, next] = self.around(keyspace, key);
        let deleted_at = own.map_or(CommitTs::ZERO, |fragment| fragment.deleted_at(at));
        (deleted_at, if direction == Direction::Forward { next } else { own })
    }

    /// Whether a reader at `at` sees tombstones later than `newest` over all of `range`.
    pub(super) fn deletes(&self, range: &RangeTombstone, newest: CommitTs, at: CommitTs) -> bool {
        let mut key = &range.lower[..];
        loop {
            let (deleted_at, next) = self.span((range.keyspace, key), at, Direction::Forward);
            match next.filter(|next| deleted_at > newest && range.covers(next.keyspace, &next.key)) {
                Some(next) => key = &next.key,
                None => return deleted_at > newest,
            }
        }
    }

    /// Applies the tombstones to the result of a lookup at `at`.
    #[inline(always)]
    pub fn apply<'a>(&self, keyspace: Keyspace, key: &[u8], at: CommitTs, found: Lookup<'a>) -> Lookup<'a> {
        match found {
            Lookup::Found(value) if value.version < self.newest => {
                let version = self.deleted_at(keyspace, key, at);
                if value.version < version { Lookup::Deleted { version } } else { found }
            }
            _ => found,
        }
    }

    /// Whether a reader at `at` sees all versions up to `newest` deleted, for every key from `first`
    /// to `last` inclusive.
    pub(super) fn deletes_all(&self, [first, last]: [(Keyspace, &[u8]); 2], newest: CommitTs, at: CommitTs) -> bool {
        let mut from = first;
        loop {
            let (deleted_at, next) = self.span(from, at, Direction::Forward);
            match next.map(|next| (next.keyspace, &*next.key)) {
                _ if deleted_at <= newest => return false,
                Some(next) if next <= last => from = next,
                _ => return true,
            }
        }
    }

    /// Whether a tombstone after `since` overlaps the range.
    pub fn overlaps_after(&self, range: &Range, since: CommitTs) -> bool {
        let range = RangeTombstone::new(range.keyspace, range.lower.as_ref(), range.upper.as_ref());
        let Some(range) = range.filter(|_| self.newest > since) else { return false };
        let (chunk, count) = self.find(range.keyspace, &range.lower);
        let from_start = self.chunks[chunk..].iter().flat_map(|chunk| chunk.fragments.iter());
        let starts_before_end = |fragment: &&Fragment| match &range.upper {
            Some(upper) => (fragment.keyspace, &*fragment.key) < (range.keyspace, upper),
            None => fragment.keyspace <= range.keyspace,
        };
        from_start.skip(count.saturating_sub(1)).take_while(starts_before_end).any(|fragment| fragment.newest > since)
    }
}

/// The range tombstones of some memtables and sorted runs.
#[derive(Default)]
pub struct StoredTombstones {
    pub tombstones: Vec<(CommitTs, RangeTombstone)>,
    /// Some were in a damaged block.
    pub is_incomplete: bool,
}

impl StoredTombstones {
    /// Reads the tombstones. The memtables must be sealed or ordered.
    pub fn read(sources: &[Source]) -> Result<StoredTombstones> {
        let mut stored = StoredTombstones::default();
        for source in sources {
            let mut cursor = source.cursor()?;
            cursor.skip_damaged_blocks();
            cursor.seek(RANGE_TOMBSTONES, &[])?;
            while let Some(entry) = cursor.entry().filter(|entry| entry.keyspace == RANGE_TOMBSTONES) {
                if let Op::Put { value, .. } = entry.op {
                    let invalid = |_| Error::invalid(format!("the range tombstone of commit {} is invalid", entry.ts));
                    stored.tombstones.push((entry.ts, RangeTombstone::decode(value).map_err(invalid)?));
                }
                cursor.next_key()?;
            }
            stored.is_incomplete |= cursor.gaps().iter().any(Gap::has_range_tombstones);
        }
        Ok(stored)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Bound;

    use proptest::prelude::*;

    use super::*;

    /// Keys share a prefix that is longer than a fence, or they do not.
    fn key(number: u8) -> Vec<u8> {
        if number < 8 { vec![number] } else { [&[9; 20][..], &[number]].concat() }
    }

    fn tombstone((keyspace, lower, len): (u16, u8, u8)) -> RangeTombstone {
        RangeTombstone { keyspace: Keyspace(keyspace), lower: key(lower), upper: (len > 0).then(|| key(lower + len)) }
    }

    proptest! {
        #[test]
        fn the_index_agrees_with_a_list(
            ranges in prop::collection::vec((0u16..2, 0u8..16, 0u8..6), 0..24),
            snapshots in prop::collection::btree_set(0u64..12, 0..3),
            lag in 0u64..3,
            dropped in 0u64..12,
            (lower, len, since) in (0u8..16, 0u8..6, 0u64..12),
        ) {
            // Two tombstones share each commit.
            let list: Vec<_> = (2..).zip(ranges).map(|(nth, range)| (CommitTs(nth / 2), tombstone(range))).collect();
            let snapshots: Vec<CommitTs> = snapshots.into_iter().map(CommitTs).collect();
            let (mut inserted, mut visible) = (RangeTombstones::default(), CommitTs::ZERO);
            for (commit, tombstone) in &list {
                visible = CommitTs(commit.0.saturating_sub(lag));
                inserted = inserted.with(tombstone, *commit, Readers { snapshots: &snapshots, visible });
            }
            let built = RangeTombstones::build(&list, &snapshots);
            let pruned = built.without_up_to(CommitTs(dropped));
            for (keyspace, key) in (0..3).flat_map(|keyspace| (0..24).map(move |n| (Keyspace(keyspace), key(n)))) {
                let expected = |at: CommitTs| {
                    let covering = list.iter().filter(|(commit, range)| *commit <= at && range.covers(keyspace, &key));
                    covering.map(|(commit, _)| *commit).max().unwrap_or_default()
                };
                for at in snapshots.iter().copied().chain([CommitTs::MAX]) {
                    prop_assert_eq!(inserted.deleted_at(keyspace, &key, at), expected(at));
                    prop_assert_eq!(built.deleted_at(keyspace, &key, at), expected(at));
                    let remaining = Some(expected(at)).filter(|commit| commit.0 > dropped).unwrap_or_default();
                    prop_assert_eq!(pruned.deleted_at(keyspace, &key, at), remaining);
                }
                for at in (visible.0..14).map(CommitTs) {
                    prop_assert_eq!(inserted.deleted_at(keyspace, &key, at), expected(at));
                }
            }
            let read = tombstone((1, lower, len));
            let overlaps = |other: &RangeTombstone| other.covers(Keyspace(1), &read.lower) || read.covers(other.keyspace, &other.lower);
            let expected = list.iter().any(|(commit, other)| commit.0 > since && overlaps(other));
            let upper = read.upper.clone().map_or(Bound::Unbounded, Bound::Excluded);
            let range = Range { lower: Bound::Included(read.lower.clone()), upper, ..Range::all(Keyspace(1), Direction::Forward) };
            prop_assert_eq!(inserted.overlaps_after(&range, CommitTs(since)), expected);
        }
    }

    /// As when a log is truncated again and again.
    #[test]
    fn growing_ranges_do_not_grow_the_index() {
        let mut index = RangeTombstones::default();
        for nth in 1..1000_u64 {
            let tombstone =
                RangeTombstone { keyspace: Keyspace(0), lower: Vec::new(), upper: Some(nth.to_be_bytes().to_vec()) };
            index = index.with(&tombstone, CommitTs(nth), Readers { snapshots: &[], visible: CommitTs(nth - 1) });
            assert!(index.fragments().map(|fragment| 1 + fragment.commits().count()).sum::<usize>() <= 8);
        }
    }
}
