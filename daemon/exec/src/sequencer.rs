//! Orders keyspace notifications like the changes that they report.
//!
//! Guards: an event is published once its change is durable and the events of all earlier changes
//! are published. Changes complete on whichever thread is free, so they sometimes complete out of
//! order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::operation::Notification;
use super::services::KeyspaceServices;

#[derive(Default)]
pub struct NotificationSequencer {
    /// Number of slots issued so far.
    issued: AtomicU64,
    /// Notifications that are ready but wait for an earlier slot.
    ready: Mutex<ReorderBuffer>,
}

#[derive(Default)]
struct ReorderBuffer {
    /// The next slot to publish.
    next: u64,
    notifications: BTreeMap<u64, Vec<Notification>>,
}

/// One change's position in the notification order. Dropping it unpublished releases the position
/// without any event.
pub struct SequenceSlot {
    services: Arc<KeyspaceServices>,
    number: u64,
    notifications: Vec<Notification>,
}

impl KeyspaceServices {
    /// Reserves the next slot. Call it inside the operation that makes the change, while that holds
    /// its shards.
    pub fn reserve_slot(self: &Arc<KeyspaceServices>) -> SequenceSlot {
        let number = self.sequencer.issued.fetch_add(1, Ordering::Relaxed);
        SequenceSlot { services: Arc::clone(self), number, notifications: Vec::new() }
    }
}

impl SequenceSlot {
    /// Publishes the notifications in order. The change must be durable.
    pub fn publish(mut self, notifications: Vec<Notification>) {
        self.notifications = notifications;
    }
}

impl Drop for SequenceSlot {
    fn drop(&mut self) {
        let mut ready = self.services.sequencer.ready.lock();
        ready.notifications.insert(self.number, std::mem::take(&mut self.notifications));
        // Publish under the lock, so that no later change overtakes this one.
        while let Some(notifications) = {
            let next = ready.next;
            ready.notifications.remove(&next)
        } {
            ready.next += 1;
            notifications.iter().for_each(|notification| notification.publish(&self.services));
        }
    }
}
