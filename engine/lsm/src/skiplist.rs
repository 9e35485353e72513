//! The skip list (Pugh, 1990) that keeps a memtable's nodes in key order as they are inserted.
//!
//! Guards: readers on any thread always see a sorted list. After all of a node's own links are set,
//! it is linked from the lowest level up, with one release store per level. There is one writer,
//! and nothing is removed.

use corering_base::ids::Keyspace;
use corering_base::prefetch::prefetch;

use super::arena::{Arena, Bump};
use super::node::Node;

/// One node in four rises a level, so twelve levels serve sixteen million nodes.
const HEIGHT_MAX: usize = 12;

/// The height of a node with this hash.
pub fn height_of(hash: u64) -> usize {
    // Use bits that select neither the slot in a small hash table nor the tag.
    let bits = (hash >> 24) as u32;
    (bits.trailing_ones() as usize / 2 + 1).min(HEIGHT_MAX)
}

/// The writer's search finger: the predecessors of the last insert, so that ascending keys need no
/// search.
pub struct Finger<'a> {
    before: [Node<'a>; HEIGHT_MAX],
    last: Option<Node<'a>>,
}

/// A skip list that starts at `head`.
#[derive(Clone, Copy)]
pub struct Skiplist<'a> {
    head: Node<'a>,
}

/// The last node before a key, and the first node at or after it.
pub type Neighbours<'a> = (Option<Node<'a>>, Option<Node<'a>>);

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
            // The predecessors of the last insert are also before this key. From the lowest level
            // on which this key directly follows such a predecessor, no search is needed.
            (0..HEIGHT_MAX).find(|level| !is_before(finger.before[*level].next(*level))).unwrap_or(HEIGHT_MAX)
        } else {
            finger.before[HEIGHT_MAX - 1] = self.head;
            HEIGHT_MAX
        };
        if levels > 0 {
            let mut at = finger.before[levels - 1];
            let mut successor = None;
            for level in (0..levels).rev() {
                at = last_on_level(at, level, &mut successor, |next| next.full_key() < key);
                finger.before[level] = at;
            }
        }
        let predecessors = &mut finger.before[..node.height()];
        for (level, before) in predecessors.iter().enumerate() {
            node.set_next(level, before.next(level));
        }
        for (level, before) in predecessors.iter_mut().enumerate() {
            before.set_next(level, Some(node));
            *before = node;
        }
        finger.last = Some(node);
    }

    /// Iterates in order over the nodes that reach a level.
    pub fn on_level(self, level: usize) -> impl Iterator<Item = Node<'a>> {
        std::iter::successors(self.head.next(level), move |node| node.next(level))
    }

    /// The last node before the key that reaches a level, or the head. Its successors on that and
    /// all lower levels include every node from the key onwards.
    pub fn last_before(self, level: usize, key: (Keyspace, &[u8])) -> Node<'a> {
        let mut successor = None;
        let descend = |at, level| last_on_level(at, level, &mut successor, |next| next.full_key() < key);
        (level..HEIGHT_MAX).rev().fold(self.head, descend)
    }

    pub fn is_head(self, node: Node<'a>) -> bool {
        node == self.head
    }

    /// Returns the last node before the key and the first node at or after it, which were adjacent
    /// at some instant. The second is not reloaded from the first, because nodes may have been
    /// inserted between them. The search starts at `from`, a node before the key, if given.
    pub fn neighbours(self, from: Option<Node<'a>>, keyspace: Keyspace, key: &[u8]) -> Neighbours<'a> {
        let is_before = |node: Node<'a>| node.full_key() < (keyspace, key);
        let mut at = from.unwrap_or(self.head);
        let mut successor = None;
        // Follow each node's top level to nodes of equal or greater height, then descend.
        while let Some(next) = next_before(at, at.height() - 1, &mut successor, is_before) {
            at = next;
        }
        for level in (0..at.height() - 1).rev() {
            at = last_on_level(at, level, &mut successor, is_before);
        }
        ((at != self.head).then_some(at), successor)
    }
}

/// Prefetches the first nodes that a search from this node visits.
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
    successor: &mut Option<Node<'a>>,
    is_before: impl Fn(Node<'a>) -> bool,
) -> Node<'a> {
    while let Some(next) = next_before(at, level, successor, &is_before) {
        at = next;
    }
    at
}

/// The next node on a level, if `is_before` holds for it. `successor` is the last node that failed
/// the test, so it need not be compared again on a lower level.
#[inline]
fn next_before<'a>(
    at: Node<'a>,
    level: usize,
    successor: &mut Option<Node<'a>>,
    is_before: impl Fn(Node<'a>) -> bool,
) -> Option<Node<'a>> {
    // Needed if the search descends here, so load it in parallel with the node compared first.
    if let Some(below) = level.checked_sub(1).and_then(|below| at.next(below)) {
        prefetch(below.as_ptr().as_ptr());
    }
    match at.next(level) {
        Some(next) if Some(next) != *successor && is_before(next) => Some(next),
        next => {
            *successor = next;
            None
        }
    }
}
