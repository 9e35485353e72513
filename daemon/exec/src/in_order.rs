//! Orders keyspace notifications like the changes that they report.
//!
//! Guards: an event is published once its change is durable and the events of all earlier changes
//! are published. Changes complete on whichever thread is free, so they sometimes complete out of
//! order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::hub::Hub;
use super::steps::Told;

#[derive(Default)]
pub struct InOrder {
    /// Number of slots issued so far.
    given: AtomicU64,
    /// Notifications that are ready but wait for an earlier slot.
    ready: Mutex<Ready>,
}

#[derive(Default)]
struct Ready {
    /// The next slot to publish.
    next: u64,
    told: BTreeMap<u64, Vec<Told>>,
}

/// One change's position in the notification order. Dropping it unpublished releases the position
/// without any event.
pub struct Place {
    hub: Arc<Hub>,
    number: u64,
    told: Vec<Told>,
}

impl Hub {
    /// Reserves the next slot. Call it inside the operation that makes the change, while that holds
    /// its shards.
    pub fn place(self: &Arc<Hub>) -> Place {
        let number = self.in_order.given.fetch_add(1, Ordering::Relaxed);
        Place { hub: Arc::clone(self), number, told: Vec::new() }
    }
}

impl Place {
    /// Publishes the notifications in order. The change must be durable.
    pub fn tell(mut self, told: Vec<Told>) {
        self.told = told;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut ready = self.hub.in_order.ready.lock();
        ready.told.insert(self.number, std::mem::take(&mut self.told));
        // Publish under the lock, so that no later change overtakes this one.
        while let Some(told) = {
            let next = ready.next;
            ready.told.remove(&next)
        } {
            ready.next += 1;
            told.iter().for_each(|told| told.tell(&self.hub));
        }
    }
}
