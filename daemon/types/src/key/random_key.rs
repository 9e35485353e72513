//! RANDOMKEY.
//!
//! Guards: all keys are about equally likely, regardless of their distribution in key order.
//!
//! Normally the engine samples a key ([`KeyQuery::RandomKey`]). If few keys remain among many
//! deleted ones, or in a transaction, a full scan records landmarks: keys that divide the keyspace
//! into ranges of about equal size. A range is then picked uniformly, and a key from within it.
//! Landmarks are rebuilt periodically. In between, inserts and deletes make the ranges uneven.

use std::sync::Arc;

use corering_engine::{Keyspace, ScanRange, ValueRef};
use corering_exec::asker::Asker;
use corering_exec::cell::Answer;
use corering_exec::hub::Hub;
use corering_exec::landmarks::Landmarks;
use corering_exec::walk::{Known, Walk};
use corering_exec::work::{Wanted, Work};
use corering_resp::Request;

/// Landmarks stay valid for this multiple of the time it took to build them, so rebuilding uses at
/// most 1% of a CPU.
const REST: u64 = 100;
/// Maximum number of ranges to try, because deletes may have emptied some.
const TRIES: usize = 16;

/// Reservoir sampling of one key: every key seen is equally likely.
#[derive(Default)]
struct Choice {
    chosen: Option<Vec<u8>>,
    seen: u64,
}

impl Choice {
    fn pass(&mut self, key: &[u8], random: impl FnOnce(u64) -> u64) {
        self.seen += 1;
        if random(self.seen) == 0 {
            self.chosen = Some(key.to_vec());
        }
    }
}

/// The purpose of the current scan.
enum Look {
    /// Pick a key between two landmarks.
    Stretch(Arc<Landmarks>, usize),
    /// Pick one of all keys, and record landmarks for later calls.
    All(Landmarks, usize),
}

struct Random {
    hub: Arc<Hub>,
    keyspace: Keyspace,
    choice: Choice,
    look: Look,
    began_ms: u64,
}

impl Random {
    /// Starts a scan of all keys.
    fn note(&mut self) -> ScanRange {
        self.began_ms = self.hub.monotonic_ms();
        self.look = Look::All(Landmarks::default(), 0);
        ScanRange::all(self.keyspace)
    }

    fn stretch(&self, landmarks: &Landmarks) -> ScanRange {
        landmarks.stretch(self.keyspace, fastrand::usize(..landmarks.keys.len().max(1)))
    }
}

impl Walk for Random {
    fn begin(&mut self) -> ScanRange {
        self.choice = Choice::default();
        let known = self.hub.landmarks.of(self.keyspace);
        let Some(landmarks) = known.filter(|landmarks| self.hub.monotonic_ms() < landmarks.until_ms) else {
            return self.note();
        };
        let stretch = self.stretch(&landmarks);
        self.look = Look::Stretch(landmarks, 1);
        stretch
    }

    fn pass(&mut self, key: &[u8], _: ValueRef<'_>) -> bool {
        self.choice.pass(key, |seen| fastrand::u64(..seen));
        match &mut self.look {
            // Stop early in a range that has grown much larger.
            Look::Stretch(landmarks, _) => self.choice.seen < 4 * landmarks.apart as u64,
            Look::All(landmarks, at) => {
                landmarks.pass(*at, key);
                *at += 1;
                true
            }
        }
    }

    fn next(&mut self) -> Option<ScanRange> {
        if self.choice.chosen.is_some() {
            return None;
        }
        match &mut self.look {
            Look::Stretch(landmarks, tries) if *tries < TRIES => {
                *tries += 1;
                let landmarks = Arc::clone(landmarks);
                Some(self.stretch(&landmarks))
            }
            // Most keys have been deleted since the landmarks were built.
            Look::Stretch(..) => Some(self.note()),
            Look::All(..) => None,
        }
    }

    fn asks(&self) -> Option<Known> {
        Some(Known::Some(self.keyspace))
    }

    fn answer(&mut self) -> Answer {
        if let Look::All(landmarks, _) = &mut self.look {
            let now_ms = self.hub.monotonic_ms();
            let mut landmarks = std::mem::take(landmarks);
            landmarks.until_ms = now_ms + REST * (now_ms - self.began_ms);
            self.hub.landmarks.keep(self.keyspace, landmarks);
        }
        self.choice.chosen.take().map_or(Answer::Null, Answer::Bulk)
    }
}

pub fn randomkey<'a>(asker: &Asker, _: Request<'a>) -> Wanted<'a> {
    Work::walk(Random {
        hub: Arc::clone(asker.hub()),
        keyspace: asker.keyspace(),
        choice: Choice::default(),
        look: Look::All(Landmarks::default(), 0),
        began_ms: 0,
    })
}
