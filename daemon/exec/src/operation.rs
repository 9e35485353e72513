//! Atomic operations on keys, and the notifications that they produce. An operation runs alone, or
//! with the others of an EXEC.
//!
//! Guards: a command's operation is written once, however it is run. Its events are published after
//! the commit.

use std::sync::Arc;

use corering_engine::{Error, Expiry, Keyspace, Tx};

use super::blocked_clients::ServedReply;
use super::cell::Response;
use super::errors::CommandError;
use super::events::{Event as KeyEvent, KeyEvents, RelayedEvent};
use super::sequencer::SequenceSlot;
use super::services::{Audience, KeyspaceServices};

/// An effect of an operation that is published after its commit.
#[derive(Debug)]
pub enum Notification {
    Changed(Keyspace, Box<[u8]>, KeyEvents),
    Renamed {
        keyspace: Keyspace,
        from: Box<[u8]>,
        to: Box<[u8]>,
        expiry: Expiry,
    },
    Relayed {
        keyspace: Keyspace,
        key: Box<[u8]>,
        events: Box<[RelayedEvent]>,
        expiry: Expiry,
    },
    /// All keys of one database, or of all, were deleted.
    Flushed(Option<Keyspace>),
    /// The key may have elements for a blocked client. Ready keys are served in the order of their
    /// notifications.
    KeyReady(Keyspace, Box<[u8]>),
    /// The operation served a blocked client.
    Served(ServedReply),
    /// A message that a script published.
    Published {
        audience: Audience,
        channel: Box<[u8]>,
        message: Box<[u8]>,
    },
}

impl Notification {
    /// A single event after which the key has no expiry.
    pub fn single_event(keyspace: Keyspace, key: &[u8], event: KeyEvent) -> Notification {
        Notification::Changed(keyspace, key.into(), KeyEvents { events: vec![event], expiry: Expiry::NEVER })
    }

    pub fn key_ready(keyspace: Keyspace, key: &[u8]) -> Notification {
        Notification::KeyReady(keyspace, key.into())
    }

    pub fn as_ready_key(&self) -> Option<(Keyspace, &[u8])> {
        match self {
            Notification::KeyReady(keyspace, key) => Some((*keyspace, key)),
            _ => None,
        }
    }

    /// A string was set, with this expiry.
    pub fn set(keyspace: Keyspace, key: &[u8], expiry: Expiry) -> Notification {
        let mut events = vec![KeyEvent::Set];
        events.extend((!expiry.is_never()).then_some(KeyEvent::Expire));
        Notification::Changed(keyspace, key.into(), KeyEvents { events, expiry })
    }

    /// Delivers a blocked client's reply. This is needed even when keyspace notifications are off.
    fn deliver_reply(&self) {
        if let Notification::Served(reply) = self {
            reply.deliver();
        }
    }

    pub fn publish(&self, services: &KeyspaceServices) {
        match self {
            Notification::Changed(keyspace, key, events) => services.publish_events(*keyspace, key, events),
            Notification::Renamed { keyspace, from, to, expiry } => {
                services.publish_renamed(*keyspace, from, to, *expiry)
            }
            Notification::Relayed { keyspace, key, events, expiry } => {
                services.publish_relayed(*keyspace, key, events, *expiry)
            }
            Notification::Flushed(keyspace) => services.expiries.clear(*keyspace),
            Notification::KeyReady(..) => {}
            Notification::Served(reply) => reply.deliver(),
            Notification::Published { audience, channel, message } => {
                services.publish(*audience, channel, message);
            }
        }
    }
}

/// The notifications of an operation, held until it is durable.
#[must_use = "clients that the operation served are waiting for their replies"]
pub struct Outbox {
    notifications: Vec<Notification>,
    /// The position in the notification order, if keyspace notifications are on.
    slot: Option<SequenceSlot>,
}

impl Outbox {
    /// Inserts earlier notifications before those of the operation.
    pub fn prepend(&mut self, notifications: &mut Vec<Notification>) {
        notifications.append(&mut self.notifications);
        std::mem::swap(notifications, &mut self.notifications);
    }

    pub fn publish(self) {
        match self.slot {
            Some(slot) => slot.publish(self.notifications),
            None => self.notifications.iter().for_each(Notification::deliver_reply),
        }
    }
}

impl KeyspaceServices {
    /// Ends an operation: serves the clients blocked on the keys written since `seen`.
    /// `notifications` are the operation's own.
    pub fn serve(
        self: &Arc<KeyspaceServices>,
        tx: &mut Tx<'_>,
        seen: &mut Vec<usize>,
        mut notifications: Vec<Notification>,
        notifies: bool,
    ) -> Outbox {
        self.track_field_expiry(tx, &notifications);
        let more = self.blocked_clients.serve(tx, seen, &notifications);
        notifications.extend(more);
        Outbox { notifications, slot: notifies.then(|| self.reserve_slot()) }
    }

    /// Like [`KeyspaceServices::serve`], after the next operation of the same batch.
    pub fn serve_next(
        self: &Arc<KeyspaceServices>,
        tx: &mut Tx<'_>,
        seen: &mut Vec<usize>,
        notifications: Vec<Notification>,
        outbox: &mut Outbox,
    ) {
        if notifications.is_empty() && !self.blocked_clients.has_waiters() {
            return;
        }
        self.track_field_expiry(tx, &notifications);
        let more = self.blocked_clients.serve(tx, seen, &notifications);
        outbox.notifications.extend(notifications.into_iter().chain(more));
    }
}

/// An operation's response and notifications.
pub type OpOutput = (Response, Vec<Notification>);
/// An atomic operation on keys. It runs while their shards are held.
pub type Operation = Box<dyn FnMut(&mut Tx<'_>) -> Result<OpOutput, Error> + Send>;

/// The engine error in `response`, if it must roll back the whole transaction. A command error does
/// not, nor does an oversized key or value, which is the command's fault.
pub fn rollback_error(response: &Response) -> Option<Error> {
    let Response::Failed(error) = response else { return None };
    let is_engine_fault = |cause: &&Error| !matches!(cause, Error::KeyTooLarge { .. } | Error::ValueTooLarge { .. });
    error.cause().filter(is_engine_fault).cloned()
}

/// Propagates an engine error, which rolls back the operation. Any other error was detected before
/// a change and becomes the response.
pub fn lift_engine_error(result: Result<OpOutput, CommandError>) -> Result<OpOutput, Error> {
    result.or_else(|error| match error.cause() {
        Some(cause) => Err(cause.clone()),
        None => Ok((Response::Failed(error), Vec::new())),
    })
}
