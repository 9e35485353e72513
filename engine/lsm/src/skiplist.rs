//! Keeps a memtable's nodes in key order as they are inserted: a skip list (Pugh, 1990) in the arena.
//!
//! Guards: readers on any thread see a list in order at every moment; a node is linked from the lowest level up, each
//! time by one release store, after all of its own links are set. One writer; nothing is ever removed.

use corering_base::ids::Keyspace;
use corering_base::prefetch::prefetch;

use super::arena::{Arena, Bump};
use super::node::Node;

/// One node in four rises a level, so that twelve levels serve sixteen million.
const HEIGHT_MAX: usize = 12;

/// The height of a node with this hash.
pub fn height_of(hash: u64) -> usize {
    // Bits that neither choose the slot of a small table nor make the tag.
    let bits = (hash >> 24) as u32;
    (bits.trailing_ones() as usize / 2 + 1).min(HEIGHT_MAX)
}

/// The writer's part: the last insertion's neighbours, so that keys in rising order need no search.
pub struct Finger<'a> {
    before: [Node<'a>; HEIGHT_MAX],
    last: Option<Node<'a>>,
}

/// An ordered list that begins at `head`.
#[derive(Clone, Copy)]
pub struct Skiplist<'a> {
    head: Node<'a>,
}

/// The last node before a key, and the first not before it.
pub type Sides<'a> = (Option<Node<'a>>, Option<Node<'a>>);

impl<'a> Skiplist<'a> {
    pub fn create_head(bump: &mut Bump, arena: &'a Arena) -> Node<'a> {
        Node::create(bump, arena, Keyspace(0), &[], HEIGHT_MAX, None)
    }

    pub fn new(head: Node<'a>) -> Skiplist<'a> {
        Skiplist { head }
    }

    pub fn finger(self) -> Finger<'a> {
        Finger { before: [self.head; HEIGHT_MAX], last: None }
    }

    /// Links a node whose key is not in the list.
    pub fn insert(self, finger: &mut Finger<'a>, node: Node<'a>) {
        let key = node.full_key();
        let is_before = |next: Option<Node<'a>>| next.is_some_and(|next| next.full_key() < key);
        let levels = if finger.last.is_some_and(|last| last.full_key() < key) {
            // The neighbours of the last insertion lie before this key too. From the lowest level on which this key
            // comes right behind such a neighbour, the levels above need no search.
            (0..HEIGHT_MAX).find(|level| !is_before(finger.before[*level].next(*level))).unwrap_or(HEIGHT_MAX)
        } else {
            finger.before[HEIGHT_MAX - 1] = self.head;
            HEIGHT_MAX
        };
        if levels > 0 {
            let mut at = finger.before[levels - 1];
            let mut behind = None;
            for level in (0..levels).rev() {
                at = last_on_level(at, level, &mut behind, |next| next.full_key() < key);
                finger.before[level] = at;
            }
        }
        for level in 0..node.height() {
            node.set_next(level, finger.before[level].next(level));
        }
        for level in 0..node.height() {
            finger.before[level].set_next(level, Some(node));
            finger.before[level] = node;
        }
        finger.last = Some(node);
    }

    /// The nodes that reach up to a level, in order.
    pub fn on_level(self, level: usize) -> impl Iterator<Item = Node<'a>> {
        std::iter::successors(self.head.next(level), move |node| node.next(level))
    }

    /// The nodes on both sides of the key's place: the last before it, and the first not before it, which were
    /// neighbours at one moment. The second is not read again from the first: meanwhile others may lie between them.
    /// The search begins at `from`, a node before the key, if one is known.
    pub fn around(self, from: Option<Node<'a>>, keyspace: Keyspace, key: &[u8]) -> Sides<'a> {
        let is_before = |node: Node<'a>| node.full_key() < (keyspace, key);
        let mut at = from.unwrap_or(self.head);
        let mut behind = None;
        // On the highest level of each, to nodes that are as high or higher, and then down.
        while let Some(next) = next_before(at, at.height() - 1, &mut behind, is_before) {
            at = next;
        }
        for level in (0..at.height() - 1).rev() {
            at = last_on_level(at, level, &mut behind, is_before);
        }
        ((at != self.head).then_some(at), behind)
    }
}

/// Asks memory for what a search that begins at this node comes to first.
pub fn prefetch_next(node: Node<'_>) {
    [0, node.height() - 1]
        .into_iter()
        .filter_map(|level| node.next(level))
        .for_each(|next| prefetch(next.as_ptr().as_ptr()));
}

/// From `at`, the last node on a level for which `is_before` holds.
fn last_on_level<'a>(
    mut at: Node<'a>,
    level: usize,
    behind: &mut Option<Node<'a>>,
    is_before: impl Fn(Node<'a>) -> bool,
) -> Node<'a> {
    while let Some(next) = next_before(at, level, behind, &is_before) {
        at = next;
    }
    at
}

/// The next node on a level, if `is_before` holds for it. `behind` is the last one, if any, for which it did not; found again on the next
/// level, it need not be compared again.
#[inline]
fn next_before<'a>(
    at: Node<'a>,
    level: usize,
    behind: &mut Option<Node<'a>>,
    is_before: impl Fn(Node<'a>) -> bool,
) -> Option<Node<'a>> {
    // Needed if the search goes down from here, and fetched beside the one that is compared first.
    if let Some(below) = level.checked_sub(1).and_then(|below| at.next(below)) {
        prefetch(below.as_ptr().as_ptr());
    }
    match at.next(level) {
        Some(next) if Some(next) != *behind && is_before(next) => Some(next),
        next => {
            *behind = next;
            None
        }
    }
}
