//! Atomic operations on keys, and the notifications that they produce. An operation runs alone, or
//! with the others of an EXEC.
//!
//! Guards: a command's operation is written once, however it is run. Its events are published after
//! the commit.

use std::sync::Arc;

use corering_engine::{Error, Expiry, Keyspace, Tx};

use super::cell::Answer;
use super::errors::CommandError;
use super::events::{Event as KeyEvent, KeyEvents};
use super::hub::{Audience, Hub};
use super::in_order::Place;
use super::poppers::Handover;

/// An effect of an operation that is published after its commit.
#[derive(Debug)]
pub enum Told {
    Changed(Keyspace, Box<[u8]>, KeyEvents),
    Renamed {
        keyspace: Keyspace,
        from: Box<[u8]>,
        to: Box<[u8]>,
        expiry: Expiry,
    },
    /// All keys of one database, or of all, were deleted.
    Flushed(Option<Keyspace>),
    /// The key may have elements for a blocked client. Ready keys are served in the order of their
    /// notifications.
    Grown(Keyspace, Box<[u8]>),
    /// The operation served a blocked client.
    Served(Handover),
    /// A message that a script published.
    Published {
        to: Audience,
        channel: Box<[u8]>,
        message: Box<[u8]>,
    },
}

impl Told {
    /// A single event after which the key has no expiry.
    pub fn one(keyspace: Keyspace, key: &[u8], event: KeyEvent) -> Told {
        Told::Changed(keyspace, key.into(), KeyEvents { events: vec![event], expiry: Expiry::NEVER })
    }

    pub fn grown(keyspace: Keyspace, key: &[u8]) -> Told {
        Told::Grown(keyspace, key.into())
    }

    pub fn as_grown(&self) -> Option<(Keyspace, &[u8])> {
        match self {
            Told::Grown(keyspace, key) => Some((*keyspace, key)),
            _ => None,
        }
    }

    /// A string was set, with this expiry.
    pub fn set(keyspace: Keyspace, key: &[u8], expiry: Expiry) -> Told {
        let mut events = vec![KeyEvent::Set];
        events.extend((!expiry.is_never()).then_some(KeyEvent::Expire));
        Told::Changed(keyspace, key.into(), KeyEvents { events, expiry })
    }

    /// Delivers a blocked client's reply. This is needed even when keyspace notifications are off.
    fn give(&self) {
        if let Told::Served(handover) = self {
            handover.give();
        }
    }

    pub fn tell(&self, hub: &Hub) {
        match self {
            Told::Changed(keyspace, key, events) => hub.tell_events(*keyspace, key, events),
            Told::Renamed { keyspace, from, to, expiry } => hub.tell_renamed(*keyspace, from, to, *expiry),
            Told::Flushed(keyspace) => hub.expiries.clear(*keyspace),
            Told::Grown(..) => {}
            Told::Served(handover) => handover.give(),
            Told::Published { to, channel, message } => {
                hub.publish(*to, channel, message);
            }
        }
    }
}

/// The notifications of an operation, held until it is durable.
#[must_use = "clients that the operation served are waiting for their replies"]
pub struct News {
    told: Vec<Told>,
    /// The position in the notification order, if keyspace notifications are on.
    place: Option<Place>,
}

impl News {
    /// Inserts earlier notifications before those of the operation.
    pub fn begin_with(&mut self, told: &mut Vec<Told>) {
        told.append(&mut self.told);
        std::mem::swap(told, &mut self.told);
    }

    pub fn tell(self) {
        match self.place {
            Some(place) => place.tell(self.told),
            None => self.told.iter().for_each(Told::give),
        }
    }
}

impl Hub {
    /// Ends an operation: serves the clients blocked on the keys written since `seen`.
    /// `notifications` are the operation's own.
    pub fn serve(self: &Arc<Hub>, tx: &mut Tx<'_>, seen: &mut Vec<usize>, mut told: Vec<Told>, tells: bool) -> News {
        self.see_field_times(tx, &told);
        let more = self.poppers.serve(tx, seen, &told);
        told.extend(more);
        News { told, place: tells.then(|| self.place()) }
    }

    /// Like [`KeyspaceServices::serve`], after the next operation of the same batch.
    pub fn serve_next(self: &Arc<Hub>, tx: &mut Tx<'_>, seen: &mut Vec<usize>, told: Vec<Told>, news: &mut News) {
        self.see_field_times(tx, &told);
        let more = self.poppers.serve(tx, seen, &told);
        news.told.extend(told.into_iter().chain(more));
    }
}

/// An operation's response and notifications.
pub type Done = (Answer, Vec<Told>);
/// An atomic operation on keys. It runs while their shards are held.
pub type Step = Box<dyn FnMut(&mut Tx<'_>) -> Result<Done, Error> + Send>;

/// The engine error in `response`, if it must roll back the whole transaction. A command error does
/// not, nor does an oversized key or value, which is the command's fault.
pub fn undoes(answer: &Answer) -> Option<Error> {
    let Answer::Failed(error) = answer else { return None };
    let ours = |cause: &&Error| !matches!(cause, Error::KeyTooLarge { .. } | Error::ValueTooLarge { .. });
    error.cause().filter(ours).cloned()
}

/// Propagates an engine error, which rolls back the operation. Any other error was detected before
/// a change and becomes the response.
pub fn whole(done: Result<Done, CommandError>) -> Result<Done, Error> {
    done.or_else(|error| match error.cause() {
        Some(cause) => Err(cause.clone()),
        None => Ok((Answer::Failed(error), Vec::new())),
    })
}
