//! The pages of a collection: ordered entries in a B+-tree of small values
//! (docs/internals/collections.md).
//!
//! ```text
//!  collection value:        0         1       2           10                 22
//!                           | version | trees | next page | generation: 8, 4 | for each tree: length (4), its root page |
//!  or its stub:             | 2       | 0     | edits     | generation: 8, 4 |
//!  page 0, with a stub:     | edits applied to the pages: 8 | the value as it would be without a stub |
//!  page key (0xff03):       | the collection's key ... | keyspace: 2 | generation: 8, 4 | number: 8 |, big-endian
//!  page:                    0       1         3
//!                           | level | entries | entry ...
//!  entry:                   | key length, value length (varints) | key | value |
//!  value of an inner entry: | child page number: 8 | leaf entries in its subtree: 8 |
//! ```
//!
//! Guards: a page is stored on the same shard as its collection's key
//! ([`routing_key`](super::placement::routing_key)).

use std::cmp::Ordering;
use std::ops::Range;

use corering_base::ids::{CommitTs, Keyspace};

use super::damage::Damage;
use super::le::{fixed_u16, fixed_u32, fixed_u64, put_varint, split_varint, u32_at, varint_len};

pub const PAGES: Keyspace = Keyspace(0xff03);

const VERSION_ROOT: u8 = 1;
const VERSION_STUB: u8 = 2;
/// The number of the page that holds the root pages of a collection with a stub.
pub const TOP: u64 = 0;
pub const TREES_MAX: usize = 2;
const TREES: usize = 1;
const NEXT: Range<usize> = 2..10;
const AFTER: Range<usize> = NEXT.end..NEXT.end + 8;
const NTH: Range<usize> = AFTER.end..AFTER.end + 4;
const ROOTS_AT: usize = 22;
const _: () = assert!(NTH.end == ROOTS_AT);

const COUNT: Range<usize> = 1..3;
pub const PAGE_HEAD: usize = 3;
const CHILD_LEN: usize = 16;

/// The bytes that a page key appends to its collection's key.
pub const PAGE_KEY_TAIL: usize = 22;

/// Distinguishes a collection's pages from those of an earlier collection under the same key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Generation {
    /// The last commit before the operation that created the generation.
    pub after: CommitTs,
    /// Its sequence number within that operation.
    pub nth: u32,
}

/// The value of a collection's key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Root<P> {
    pub generation: Generation,
    /// The page number allocator; zero while there are only root pages.
    pub next: u64,
    pub trees: Vec<P>,
}

/// The generation in a collection's value or stub.
#[inline]
pub fn generation_of(value: &[u8]) -> Option<Generation> {
    (value.len() >= ROOTS_AT && matches!(value[0], VERSION_ROOT | VERSION_STUB))
        .then(|| Generation { after: CommitTs(fixed_u64(value, AFTER)), nth: fixed_u32(value, NTH) })
}

/// The value of a collection whose changes are logged as edits (`edits.rs`). It is short, since
/// each edit writes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stub {
    pub generation: Generation,
    /// The number of its last edit.
    pub edits: u64,
}

impl Stub {
    #[inline]
    pub fn encode(self) -> [u8; ROOTS_AT] {
        encode_head([VERSION_STUB, 0], self.edits, self.generation)
    }

    /// Returns `None` if the value is not a stub.
    #[inline]
    pub fn decode(value: &[u8]) -> Option<Stub> {
        let generation = generation_of(value).filter(|_| value.len() == ROOTS_AT && value[..2] == [VERSION_STUB, 0])?;
        Some(Stub { generation, edits: fixed_u64(value, NEXT) })
    }
}

#[inline]
fn encode_head(front: [u8; 2], number: u64, generation: Generation) -> [u8; ROOTS_AT] {
    let mut out = [0; ROOTS_AT];
    out[..NEXT.start].copy_from_slice(&front);
    out[NEXT].copy_from_slice(&number.to_le_bytes());
    out[AFTER].copy_from_slice(&generation.after.0.to_le_bytes());
    out[NTH].copy_from_slice(&generation.nth.to_le_bytes());
    out
}

/// Page [`TOP`] of a collection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Top<'a> {
    /// The number of the last edit applied to the pages.
    pub edits: u64,
    pub root: Root<PageRef<'a>>,
}

impl<'a> Top<'a> {
    pub fn encode(&self) -> Vec<u8> {
        let Root { generation, next, trees } = &self.root;
        encode_root_after(&self.edits.to_le_bytes(), *generation, *next, trees.iter().map(PageRef::as_ref))
    }

    pub fn decode(page: &'a [u8]) -> Result<Top<'a>, Damage> {
        let (edits, root) = page.split_first_chunk().ok_or_else(|| Damage::new(0, "its top page is too short"))?;
        Ok(Top { edits: u64::from_le_bytes(*edits), root: Root::decode(root)? })
    }
}

#[inline]
pub fn page_key(keyspace: Keyspace, key: &[u8], generation: Generation, number: u64) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + PAGE_KEY_TAIL);
    out.extend_from_slice(key);
    out.extend_from_slice(&keyspace.0.to_be_bytes());
    out.extend_from_slice(&generation.after.0.to_be_bytes());
    out.extend_from_slice(&generation.nth.to_be_bytes());
    out.extend_from_slice(&number.to_be_bytes());
    out
}

/// Changes a page key to that of another page of the same collection.
#[inline]
pub fn set_number(page_key: &mut [u8], number: u64) {
    if let Some(suffix) = page_key.last_chunk_mut::<8>() {
        *suffix = number.to_be_bytes();
    }
}

/// Extracts the collection's keyspace, key and generation from a page key.
#[inline]
pub fn parse_page_key(key: &[u8]) -> Option<(Keyspace, &[u8], Generation)> {
    let (key, [k0, k1, tail @ ..]) = key.split_last_chunk::<PAGE_KEY_TAIL>()?;
    let (after, rest) = tail.split_first_chunk()?;
    let (nth, _) = rest.split_first_chunk()?;
    let generation = Generation { after: CommitTs(u64::from_be_bytes(*after)), nth: u32::from_be_bytes(*nth) };
    Some((Keyspace(u16::from_be_bytes([*k0, *k1])), key, generation))
}

impl<P: AsRef<[u8]>> Root<P> {
    pub fn encode(&self) -> Vec<u8> {
        encode_root(self.generation, self.next, self.trees.iter().map(P::as_ref))
    }
}

/// Encodes the value of a collection with these root pages; see [`Root`].
pub fn encode_root<'p>(
    generation: Generation,
    next: u64,
    trees: impl ExactSizeIterator<Item = &'p [u8]> + Clone,
) -> Vec<u8> {
    encode_root_after(&[], generation, next, trees)
}

#[inline]
fn encode_root_after<'p>(
    prefix: &[u8],
    generation: Generation,
    next: u64,
    trees: impl ExactSizeIterator<Item = &'p [u8]> + Clone,
) -> Vec<u8> {
    let mut out = Vec::with_capacity(prefix.len() + ROOTS_AT + trees.clone().map(|page| 4 + page.len()).sum::<usize>());
    out.extend_from_slice(prefix);
    out.extend_from_slice(&encode_head([VERSION_ROOT, trees.len() as u8], next, generation));
    for page in trees {
        out.extend_from_slice(&(page.len() as u32).to_le_bytes());
        out.extend_from_slice(page);
    }
    out
}

impl<'a> Root<PageRef<'a>> {
    pub fn decode(value: &'a [u8]) -> Result<Root<PageRef<'a>>, Damage> {
        let bad = |at| Damage::new(at, format!("{} bytes are not a valid collection", value.len()));
        let generation = generation_of(value).filter(|_| value[0] == VERSION_ROOT).ok_or_else(|| bad(0))?;
        let count = usize::from(value[TREES]);
        if !(1..=TREES_MAX).contains(&count) {
            return Err(bad(TREES));
        }
        let (mut trees, mut at) = (Vec::with_capacity(count), ROOTS_AT);
        for _ in 0..count {
            let len = u32_at(value, at..at + 4).ok_or_else(|| bad(at))? as usize;
            let page = value.get(at + 4..).and_then(|rest| rest.get(..len)).ok_or_else(|| bad(at))?;
            trees.push(PageRef::open(page).ok_or_else(|| bad(at))?);
            at += 4 + len;
        }
        if at != value.len() {
            return Err(bad(at));
        }
        Ok(Root { generation, next: fixed_u64(value, NEXT), trees })
    }
}

/// A borrowed page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PageRef<'a>(&'a [u8]);

/// A mutable page. The default has no bytes and is a placeholder for a page that was taken out.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page(Vec<u8>);

impl AsRef<[u8]> for PageRef<'_> {
    fn as_ref(&self) -> &[u8] {
        self.0
    }
}

impl AsRef<[u8]> for Page {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// An entry and its byte range in the page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PageEntry<'a> {
    pub start: usize,
    pub end: usize,
    pub key: &'a [u8],
    pub value: &'a [u8],
}

/// The child pointer in an entry of an inner page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Child {
    pub number: u64,
    pub entries: u64,
}

impl PageEntry<'_> {
    #[inline]
    pub fn child(&self) -> Option<Child> {
        let [number, entries] = self.value.as_chunks::<8>().0 else { return None };
        (self.value.len() == CHILD_LEN)
            .then(|| Child { number: u64::from_le_bytes(*number), entries: u64::from_le_bytes(*entries) })
    }
}

impl Child {
    pub fn encode(self) -> [u8; CHILD_LEN] {
        let mut out = [0; CHILD_LEN];
        out[..8].copy_from_slice(&self.number.to_le_bytes());
        out[8..].copy_from_slice(&self.entries.to_le_bytes());
        out
    }
}

impl<'a> PageRef<'a> {
    pub const EMPTY: PageRef<'static> = PageRef(&[0; PAGE_HEAD]);

    pub fn open(bytes: &'a [u8]) -> Option<PageRef<'a>> {
        (bytes.len() >= PAGE_HEAD).then_some(PageRef(bytes))
    }

    pub fn level(self) -> u8 {
        self.0[0]
    }

    /// Whether this is a valid child of a page at `parent_level`. This check makes every descent
    /// terminate, even through corrupt pages.
    pub fn is_child_of(self, parent_level: u8) -> bool {
        self.0.len() >= PAGE_HEAD && u16::from(self.level()) + 1 == parent_level.into()
    }

    /// The number of entries in this page.
    #[inline]
    pub fn count(self) -> usize {
        usize::from(fixed_u16(self.0, COUNT))
    }

    pub fn byte_len(self) -> usize {
        self.0.len()
    }

    /// Iterates over the entries, and stops early at corrupt bytes.
    pub fn entries(self) -> PageEntries<'a> {
        PageEntries { bytes: self.0, at: PAGE_HEAD }
    }

    pub fn bytes(self) -> &'a [u8] {
        self.0
    }

    /// The number of keys before `key`, and the entry that follows them.
    pub fn seek(self, key: &[u8]) -> (usize, Option<PageEntry<'a>>) {
        let mut entries = self.entries();
        (entries.skip_before(key, Ordering::is_lt).0, entries.next())
    }

    /// Whether `key` belongs into the subtree of the inner entry that starts at this offset.
    #[inline]
    pub fn covers(self, start: usize, key: &[u8]) -> bool {
        let mut entries = PageEntries { bytes: self.0, at: start };
        entries.next().is_some_and(|entry| start == PAGE_HEAD || compare(entry.key, key).is_le())
            && entries.next().is_none_or(|next| compare(next.key, key).is_gt())
    }

    /// The offset of entry `index`, or the end of the page.
    pub fn start_of(self, index: usize) -> usize {
        self.entries().nth(index).map_or(self.0.len(), |entry| entry.start)
    }

    /// Copies the page, with spare capacity for another entry of typical size.
    pub fn to_page(self) -> Page {
        let mut bytes = Vec::with_capacity(self.0.len() + self.0.len() / 2);
        bytes.extend_from_slice(self.0);
        Page(bytes)
    }
}

#[derive(Clone)]
pub struct PageEntries<'a> {
    bytes: &'a [u8],
    at: usize,
}

/// A search compares one key in this many, and then those in between. Skipping an entry is cheaper
/// than comparing it.
const STRIDE: usize = 3;

impl<'a> PageEntries<'a> {
    /// Skips entries while `is_before` accepts their order relative to `key`. Returns their number
    /// and the last one.
    #[inline(always)]
    pub fn skip_before(&mut self, key: &[u8], is_before: fn(Ordering) -> bool) -> (usize, Option<PageEntry<'a>>) {
        let (mut skipped, mut last) = (0, None);
        for (stride, times) in [(STRIDE, usize::MAX), (1, STRIDE - 1)] {
            for _ in 0..times {
                let mut ahead = self.clone();
                let Some(entry) = ahead.nth(stride - 1).filter(|entry| is_before(compare(entry.key, key))) else {
                    break;
                };
                (skipped, last, self.at) = (skipped + stride, Some(entry.start), entry.end);
            }
        }
        (skipped, last.and_then(|at| PageEntries { at, ..*self }.next()))
    }
}

/// Compares two keys word by word. Most keys are short, so a `memcmp` call would cost more.
#[inline(always)]
fn compare(one: &[u8], other: &[u8]) -> Ordering {
    let len = one.len().min(other.len());
    let (a, b) = (&one[..len], &other[..len]);
    let (Some(last_a), Some(last_b)) = (a.last_chunk(), b.last_chunk()) else {
        return a.iter().zip(b).find(|(a, b)| a != b).map_or(one.len().cmp(&other.len()), |(a, b)| a.cmp(b));
    };
    let mut words = a.as_chunks().0.iter().zip(b.as_chunks().0);
    let (a, b) = words.find(|(a, b)| a != b).unwrap_or((last_a, last_b));
    u64::from_be_bytes(*a).cmp(&u64::from_be_bytes(*b)).then(one.len().cmp(&other.len()))
}

impl<'a> Iterator for PageEntries<'a> {
    type Item = PageEntry<'a>;

    #[inline(always)]
    fn nth(&mut self, before: usize) -> Option<PageEntry<'a>> {
        for _ in 0..before {
            match self.bytes.get(self.at..)? {
                [key_len, value_len, ..] if (key_len | value_len) < 1 << 7 => {
                    self.at += 2 + usize::from(*key_len) + usize::from(*value_len);
                }
                _ => self.at = self.next()?.end,
            }
        }
        self.next()
    }

    #[inline(always)]
    fn next(&mut self) -> Option<PageEntry<'a>> {
        let rest = self.bytes.get(self.at..)?;
        let (key_len, value_len, rest) = match rest {
            // Nearly all entries are short, so test both lengths at once.
            [key_len, value_len, rest @ ..] if (key_len | value_len) < 1 << 7 => {
                (u32::from(*key_len), u32::from(*value_len), rest)
            }
            _ => long_lens(rest)?,
        };
        let (key, rest) = rest.split_at_checked(key_len as usize)?;
        let (value, rest) = rest.split_at_checked(value_len as usize)?;
        let start = std::mem::replace(&mut self.at, self.bytes.len() - rest.len());
        Some(PageEntry { start, end: self.at, key, value })
    }
}

#[inline(never)]
fn long_lens(bytes: &[u8]) -> Option<(u32, u32, &[u8])> {
    let (key_len, rest) = split_varint(bytes)?;
    let (value_len, rest) = split_varint(rest)?;
    Some((key_len, value_len, rest))
}

impl Page {
    pub fn new(level: u8) -> Page {
        Page(vec![level, 0, 0])
    }

    pub fn view(&self) -> PageRef<'_> {
        PageRef(&self.0)
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    fn set_count(&mut self, count: usize) {
        self.0[COUNT].copy_from_slice(&(count as u16).to_le_bytes());
    }

    /// Removes the entries in this byte range.
    pub fn remove(&mut self, bytes: Range<usize>, entries: usize) {
        self.set_count(self.view().count() - entries);
        self.0.drain(bytes);
    }

    /// Inserts an entry before the one that starts at `at`.
    pub fn insert(&mut self, at: usize, key: &[u8], value: &[u8]) {
        self.set_count(self.view().count() + 1);
        let lens = [key.len() as u32, value.len() as u32];
        let len = lens.iter().map(|len| varint_len(*len)).sum::<usize>() + key.len() + value.len();
        let (old_len, new_len) = (self.0.len(), self.0.len() + len);
        self.0.resize(new_len, 0);
        self.0.copy_within(at..old_len, at + len);
        let rest = put_varint(put_varint(&mut self.0[at..at + len], lens[0]), lens[1]);
        let (to_key, to_value) = rest.split_at_mut(key.len());
        to_key.copy_from_slice(key);
        to_value.copy_from_slice(value);
    }

    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        self.insert(self.0.len(), key, value);
    }

    /// Overwrites the value of the entry that ends at `end` with one of the same length.
    #[inline]
    pub fn overwrite(&mut self, end: usize, value: &[u8]) {
        self.0[end - value.len()..end].copy_from_slice(value);
    }

    /// Moves the entries from number `index`, which starts at `at`, into a new page.
    pub fn split_off(&mut self, at: usize, index: usize) -> Page {
        let count = self.view().count();
        let mut other = Page::new(self.view().level());
        other.0.extend_from_slice(&self.0[at..]);
        other.set_count(count - index);
        self.0.truncate(at);
        self.set_count(index);
        other
    }

    /// Appends the entries of the right sibling.
    pub fn append(&mut self, other: PageRef<'_>) {
        self.set_count(self.view().count() + other.count());
        self.0.extend_from_slice(&other.0[PAGE_HEAD..]);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn golden_bytes() {
        let mut page = Page::new(0);
        page.push(b"b", b"22");
        page.insert(PAGE_HEAD, b"a", b"");
        assert_eq!(page.0, [0, 2, 0, 1, 0, b'a', 1, 2, b'b', b'2', b'2']);
        let root =
            Root { generation: Generation { after: CommitTs(0x0102), nth: 3 }, next: 4, trees: vec![page.clone()] };
        let mut bytes = vec![1, 1, 4, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 11, 0, 0, 0];
        bytes.extend_from_slice(&page.0);
        assert_eq!(root.encode(), bytes);
        let top = [&[9, 1, 0, 0, 0, 0, 0, 0][..], &bytes].concat();
        let decoded = Top::decode(&top).unwrap();
        assert_eq!((decoded.edits, decoded.root.encode(), decoded.encode()), (265, bytes.clone(), top.clone()));
        let stub = Stub { generation: root.generation, edits: 265 };
        assert_eq!(stub.encode(), [2, 0, 9, 1, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0]);
        assert_eq!((Stub::decode(&stub.encode()), Stub::decode(&bytes)), (Some(stub), None));
        assert!(generation_of(&stub.encode()) == Some(root.generation) && Root::decode(&stub.encode()).is_err());
        let key = page_key(Keyspace(0x0506), b"k", root.generation, 7);
        assert_eq!(key, [b'k', 5, 6, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 7]);
        assert_eq!(parse_page_key(&key), Some((Keyspace(0x0506), &b"k"[..], root.generation)));
        let mut other = key;
        set_number(&mut other, 1 << 56);
        assert_eq!(other, page_key(Keyspace(0x0506), b"k", root.generation, 1 << 56));
        assert_eq!(Child { number: 1, entries: 258 }.encode(), [1, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn a_page_is_split_and_merged() {
        let mut page = Page::new(3);
        for n in 0..5u8 {
            page.push(&[n], &Child { number: n.into(), entries: 1 }.encode());
        }
        let whole = page.clone();
        let third = page.view().entries().nth(2).unwrap();
        assert_eq!(third.child(), Some(Child { number: 2, entries: 1 }));
        let (start, end) = (third.start, third.end);
        let rest = page.split_off(start, 2);
        assert_eq!((page.view().count(), rest.view().count(), rest.view().level()), (2, 3, 3));
        page.append(rest.view());
        assert_eq!(page, whole);
        page.overwrite(end, &Child { number: 9, entries: 8 }.encode());
        page.remove(PAGE_HEAD..start, 2);
        assert_eq!(page.view().entries().next().unwrap().child(), Some(Child { number: 9, entries: 8 }));
    }

    proptest! {
        #[test]
        fn seek_matches_a_linear_search(
            keys in prop::collection::btree_set(prop::collection::vec(prop_oneof![9 => Just(1u8), 1 => 0u8..3], 0..20), 0..14),
            key in prop::collection::vec(prop_oneof![9 => Just(1u8), 1 => 0u8..3], 0..20),
        ) {
            let mut page = Page::new(0);
            keys.iter().for_each(|key| page.push(key, &vec![7; 15 * key.len()]));
            for key in keys.iter().chain([&key]) {
                let (before, next) = page.view().seek(key);
                prop_assert_eq!(before, keys.range(..key.clone()).count());
                prop_assert_eq!(next.map(|entry| entry.key), keys.iter().nth(before).map(Vec::as_slice));
            }
        }

        #[test]
        fn random_bytes_are_rejected_or_end_early(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            if let Ok(root) = Root::decode(&bytes) {
                for page in root.trees {
                    prop_assert!(page.entries().all(|entry| entry.end <= page.byte_len()));
                }
            }
            prop_assert_eq!(parse_page_key(&bytes).is_some(), bytes.len() >= PAGE_KEY_TAIL);
        }
    }
}
