//! RANDOMKEY.
//!
//! Guards: keys come about as often as each other, however they are spread over the order of keys.
//! The engine draws one ([`Known::Some`]). Where few keys are left among many that were deleted, or
//! in a transaction, a walk over all keys notes landmarks: keys with about as many others between each two. A key is
//! then chosen between two landmarks, all of which are as likely. They are noted anew now and then;
//! in between, what was added and deleted makes some stretches longer than others.

use std::sync::Arc;

use corering_engine::{Keyspace, ScanRange, ValueRef};
use corering_exec::asker::Asker;
use corering_exec::cell::Answer;
use corering_exec::hub::Hub;
use corering_exec::landmarks::Landmarks;
use corering_exec::walk::{Known, Walk};
use corering_exec::work::{Wanted, Work};
use corering_resp::Request;

/// They are good for so many times as long as it took to note them, so that this costs a hundredth
/// of a processor at most.
const REST: u64 = 100;
/// Stretches that are looked at: deletes may have left some empty.
const TRIES: usize = 16;

/// One of those that come by, each with the same chance.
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

/// What a look is for.
enum Look {
    /// One of the keys between two landmarks.
    Stretch(Arc<Landmarks>, usize),
    /// One of all keys, and landmarks for the next time.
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
    /// Look at all keys.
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
            // One that has grown much longer is not walked to its end.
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
            // Most of what was there is gone.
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
