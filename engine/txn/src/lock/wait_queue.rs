//! Lock wait queues: one slab of all waiters of a shard, linked into a list for each lock and a
//! list for each session.
//!
//! Guards: enqueuing, serving and removing any waiter take constant time.

use std::collections::HashMap;

use corering_base::ids::SessionId;
use slab::Slab;

use super::AskId;
use super::names::LockId;
use super::table::LockSpec;

/// Capacity that is retained when there are no waiters.
const RETAINED_CAPACITY: usize = 1024;

/// A waiter's sequence number, in arrival order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ticket(pub u64);

/// A waiter's slot, valid until it is removed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct WaiterId(u32);

impl WaiterId {
    fn at(self) -> usize {
        self.0 as usize
    }
}

pub struct Waiter<R> {
    pub spec: LockSpec,
    pub since_ms: u64,
    /// The deadline. `u64::MAX` waits as long as the session lives.
    pub until_ms: u64,
    /// The ID by which the request can be cancelled.
    pub id: Option<AskId>,
    pub reply: R,
}

/// The head and tail of a linked list.
#[derive(Clone, Copy, Default)]
pub struct ListEnds {
    pub first: Option<WaiterId>,
    pub last: Option<WaiterId>,
}

#[derive(Clone, Copy, Default)]
struct Links {
    prev: Option<WaiterId>,
    next: Option<WaiterId>,
}

struct Node<R> {
    waiter: Waiter<R>,
    ticket: Ticket,
    lock: LockId,
    queue_links: Links,
    session_links: Links,
}

pub struct Waiters<R> {
    nodes: Slab<Node<R>>,
    by_request_id: HashMap<(SessionId, AskId), WaiterId>,
    next_ticket: u64,
}

impl<R> Default for Waiters<R> {
    fn default() -> Waiters<R> {
        Waiters { nodes: Slab::new(), by_request_id: HashMap::new(), next_ticket: 0 }
    }
}

/// Appends `id` to the list whose links `links` selects.
fn push<R>(nodes: &mut Slab<Node<R>>, ends: &mut ListEnds, id: WaiterId, links: fn(&mut Node<R>) -> &mut Links) {
    *links(&mut nodes[id.at()]) = Links { prev: ends.last, next: None };
    match ends.last {
        Some(last) => links(&mut nodes[last.at()]).next = Some(id),
        None => ends.first = Some(id),
    }
    ends.last = Some(id);
}

fn unlink<R>(nodes: &mut Slab<Node<R>>, ends: &mut ListEnds, id: WaiterId, links: fn(&mut Node<R>) -> &mut Links) {
    let Links { prev, next } = *links(&mut nodes[id.at()]);
    match prev {
        Some(prev) => links(&mut nodes[prev.at()]).next = next,
        None => ends.first = next,
    }
    match next {
        Some(next) => links(&mut nodes[next.at()]).prev = prev,
        None => ends.last = prev,
    }
}

impl<R> Waiters<R> {
    pub fn count(&self) -> usize {
        self.nodes.len()
    }

    /// Appends a waiter to its session's list, and to the wait queue if one is given.
    pub fn add(
        &mut self,
        lock: LockId,
        waiter: Waiter<R>,
        queue: Option<&mut ListEnds>,
        session: &mut ListEnds,
    ) -> (WaiterId, Ticket) {
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        let request_key = waiter.id.map(|id| (waiter.spec.session, id));
        let (queue_links, session_links) = (Links::default(), Links::default());
        let at = self.nodes.insert(Node { waiter, ticket, lock, queue_links, session_links });
        let id = WaiterId(u32::try_from(at).expect("the number of waiters is limited"));
        if let Some(queue) = queue {
            push(&mut self.nodes, queue, id, |node| &mut node.queue_links);
        }
        push(&mut self.nodes, session, id, |node| &mut node.session_links);
        if let Some(request_key) = request_key {
            self.by_request_id.insert(request_key, id);
        }
        (id, ticket)
    }

    /// Removes a waiter from all lists. `queue` must be what was passed to `add`.
    pub fn remove(&mut self, id: WaiterId, queue: Option<&mut ListEnds>, session: &mut ListEnds) -> Waiter<R> {
        if let Some(queue) = queue {
            unlink(&mut self.nodes, queue, id, |node| &mut node.queue_links);
        }
        unlink(&mut self.nodes, session, id, |node| &mut node.session_links);
        let waiter = self.nodes.remove(id.at()).waiter;
        if let Some(request_id) = waiter.id {
            let key = (waiter.spec.session, request_id);
            if self.by_request_id.get(&key) == Some(&id) {
                self.by_request_id.remove(&key);
            }
        }
        if self.nodes.is_empty() && self.nodes.capacity() > RETAINED_CAPACITY {
            self.nodes.shrink_to_fit();
            self.by_request_id.shrink_to_fit();
        }
        waiter
    }

    pub fn get(&self, id: WaiterId) -> &Waiter<R> {
        &self.nodes[id.at()].waiter
    }

    pub fn lock_of(&self, id: WaiterId) -> LockId {
        self.nodes[id.at()].lock
    }

    pub fn ticket_of(&self, id: WaiterId) -> Ticket {
        self.nodes[id.at()].ticket
    }

    /// Whether this waiter is still waiting.
    pub fn is_waiting(&self, id: WaiterId, ticket: Ticket) -> bool {
        self.nodes.get(id.at()).is_some_and(|node| node.ticket == ticket)
    }

    /// Finds a waiter by its request ID.
    pub fn find_request(&self, session: SessionId, request_id: AskId) -> Option<WaiterId> {
        self.by_request_id.get(&(session, request_id)).copied()
    }

    pub fn last_of(&self, ends: &ListEnds) -> Option<&Waiter<R>> {
        ends.last.map(|id| self.get(id))
    }

    pub fn queue(&self, ends: &ListEnds) -> impl Iterator<Item = &Waiter<R>> {
        std::iter::successors(ends.first, |id| self.nodes[id.at()].queue_links.next).map(|id| self.get(id))
    }

    pub fn next_of_session(&self, id: WaiterId) -> Option<WaiterId> {
        self.nodes[id.at()].session_links.next
    }
}
