//! What commands do to keys, as programs: one runs alone, or with others of an EXEC in one step.
//!
//! Guards: a command's program is written once, whichever way it runs; its events are told after the commit.

use std::sync::Arc;

use corering_engine::{Error, Expiry, Keyspace, Tx};

use super::cell::Answer;
use super::errors::CommandError;
use super::events::{Event as KeyEvent, KeyEvents};
use super::hub::{Audience, Hub};
use super::in_order::Place;
use super::poppers::Handover;

/// What is told of a step that was done, to those who listen.
#[derive(Debug)]
pub enum Told {
    Changed(Keyspace, Box<[u8]>, KeyEvents),
    Renamed {
        keyspace: Keyspace,
        from: Box<[u8]>,
        to: Box<[u8]>,
        expiry: Expiry,
    },
    /// All keys of a database are gone, or of all.
    Flushed(Option<Keyspace>),
    /// There may be elements for somebody who waits for one: of several keys, the one that is named first is served first.
    Grown(Keyspace, Box<[u8]>),
    /// Somebody who waited has got something in this step.
    Served(Handover),
    /// A message of a script.
    Published {
        to: Audience,
        channel: Box<[u8]>,
        message: Box<[u8]>,
    },
}

impl Told {
    /// One event that takes a key's expiry away.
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

    /// What has to be told though nobody listens.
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

/// What a step leaves to tell, once it is durable.
#[must_use = "those who were served in the step wait for it"]
pub struct News {
    told: Vec<Told>,
    /// Where somebody listens to what happens to keys.
    place: Option<Place>,
}

impl News {
    /// What was done before the step.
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
    /// At the end of a step: serve those who wait for what it has written since `seen`. `told` is what there is to tell of the step itself.
    pub fn serve(self: &Arc<Hub>, tx: &mut Tx<'_>, seen: &mut Vec<usize>, mut told: Vec<Told>, tells: bool) -> News {
        self.see_field_times(tx, &told);
        let more = self.poppers.serve(tx, seen, &told);
        told.extend(more);
        News { told, place: tells.then(|| self.place()) }
    }

    /// As [`Shared::serve`], after the next program of the same step.
    pub fn serve_next(self: &Arc<Hub>, tx: &mut Tx<'_>, seen: &mut Vec<usize>, told: Vec<Told>, news: &mut News) {
        self.see_field_times(tx, &told);
        let more = self.poppers.serve(tx, seen, &told);
        news.told.extend(told.into_iter().chain(more));
    }
}

pub type Done = (Answer, Vec<Told>);
pub type Step = Box<dyn FnMut(&mut Tx<'_>) -> Result<Done, Error> + Send>;

/// An error of the engine, not of a command, undoes all of them; but for values that are too large for it, which are the command's fault.
pub fn undoes(answer: &Answer) -> Option<Error> {
    let Answer::Failed(error) = answer else { return None };
    let ours = |cause: &&Error| !matches!(cause, Error::KeyTooLarge { .. } | Error::ValueTooLarge { .. });
    error.cause().filter(ours).cloned()
}

/// An error of the engine undoes the step; any other was found before anything was changed.
pub fn whole(done: Result<Done, CommandError>) -> Result<Done, Error> {
    done.or_else(|error| match error.cause() {
        Some(cause) => Err(cause.clone()),
        None => Ok((Answer::Failed(error), Vec::new())),
    })
}
