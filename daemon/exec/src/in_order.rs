//! Events of keys, in the order of the changes they tell of.
//!
//! Guards: an event is told once its change is durable and all events of earlier changes were told. Changes are answered by whoever has time,
//! and so in another order now and then.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::hub::Hub;
use super::steps::Told;

#[derive(Default)]
pub struct InOrder {
    /// Places given so far.
    given: AtomicU64,
    /// What is ready behind something that is not.
    ready: Mutex<Ready>,
}

#[derive(Default)]
struct Ready {
    /// The place whose turn it is.
    next: u64,
    told: BTreeMap<u64, Vec<Told>>,
}

/// One change's place among all. Dropped, it has nothing to tell.
pub struct Place {
    hub: Arc<Hub>,
    number: u64,
    told: Vec<Told>,
}

impl Hub {
    /// To be taken in the step that makes the change, which has its shards for itself.
    pub fn place(self: &Arc<Hub>) -> Place {
        let number = self.in_order.given.fetch_add(1, Ordering::Relaxed);
        Place { hub: Arc::clone(self), number, told: Vec::new() }
    }
}

impl Place {
    /// The change is durable.
    pub fn tell(mut self, told: Vec<Told>) {
        self.told = told;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut ready = self.hub.in_order.ready.lock();
        ready.told.insert(self.number, std::mem::take(&mut self.told));
        // Told here, so that nobody comes before it.
        while let Some(told) = {
            let next = ready.next;
            ready.told.remove(&next)
        } {
            ready.next += 1;
            told.iter().for_each(|told| told.tell(&self.hub));
        }
    }
}
