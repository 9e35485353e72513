//! The channels to the groups that have taken over some of a channel's slots. They form a tree, at
//! whose root every call starts.
//!
//! Guards: a call moves only once its own group has reported the split. No attempt can run there any
//! more, and the child has the receipts of all that did (law 16). The open calls move together with
//! their slots, so a later call overtakes none of them (law 17).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::Thread;

use super::{Channel, State, lock};
use crate::engine::wire::Wire;
use crate::protocol::{Effect, Request, Welcome};
use crate::{Error, Result};

pub(super) struct Children {
    /// The slots that the channel still serves itself.
    own: Range<u16>,
    by_first_slot: BTreeMap<u16, Arc<Channel>>,
    /// The calls that have moved before anyone claimed their result.
    pub moved: BTreeMap<u64, Arc<Channel>>,
}

impl Children {
    pub fn new(own: Range<u16>) -> Children {
        Children { own, by_first_slot: BTreeMap::new(), moved: BTreeMap::new() }
    }

    pub fn serving(&self, slot: impl FnOnce() -> Option<u16>) -> Option<Arc<Channel>> {
        self.by_first_slot.first_key_value()?;
        self.by_first_slot.range(..=slot()?).next_back().map(|(_, child)| Arc::clone(child))
    }
}

impl Channel {
    pub fn children(&self) -> Vec<Arc<Channel>> {
        if !self.common.has_groups() {
            return Vec::new();
        }
        lock(&self.state).children.by_first_slot.values().cloned().collect()
    }

    /// Visits this channel and all below it.
    pub fn each(self: &Arc<Self>, visit: &mut dyn FnMut(&Arc<Channel>)) {
        visit(self);
        self.children().iter().for_each(|child| child.each(visit));
    }

    /// Whether any write is in flight, or acknowledged and not known to be durable.
    pub fn has_writes(&self) -> bool {
        let calls = &lock(&self.state).calls;
        calls.unsynced.needs_sync() || calls.open.values().any(|entry| entry.effect != Effect::Read)
    }

    /// Gives the slots that a new connection does not serve, and their calls, to new children.
    pub(super) fn hand_over(&self, State { calls, children, .. }: &mut State, welcome: &Welcome) -> Result<()> {
        let Some(slots) = welcome.slots.filter(|slots| slots.end() < children.own.end) else { return Ok(()) };
        if slots.start() != children.own.start || slots.is_empty() && self.common.has_groups() {
            return Err(Error::malformed());
        }
        let given = slots.end()..children.own.end;
        let known = welcome.groups.iter().copied().filter(|start| given.contains(start));
        let bounds = Vec::from_iter(BTreeSet::from_iter(known.chain([given.start, given.end])));
        let mut new = BTreeMap::new();
        for &[start, end] in bounds.array_windows() {
            new.insert(start, Channel::with(self.dialer.for_group(start), Arc::clone(&self.common), start..end)?);
        }
        children.own.end = given.start;
        children.by_first_slot.extend(new.clone());
        self.common.has_groups.store(true, Relaxed);
        for (id, entry) in std::mem::take(&mut calls.open) {
            let Some(child) = children.serving(|| Request::from_wire(&entry.request)?.slot()) else {
                calls.open.insert(id, entry);
                continue;
            };
            let target = &mut lock(&child.state).calls;
            target.open.insert(id, entry);
            match calls.callbacks.remove(&id) {
                Some(callback) => _ = target.callbacks.insert(id, callback),
                None => _ = children.moved.insert(id, Arc::clone(&child)),
            }
            calls.sleepers.remove(&id).inspect(Thread::unpark);
        }
        for child in new.values() {
            let mut state = lock(&child.state);
            if state.needs_worker() {
                child.wake_worker(&mut state);
            }
            // Without a thread its calls have failed, and their callbacks must not run under this lock.
            calls.ready.append(&mut state.calls.ready);
        }
        Ok(())
    }
}
