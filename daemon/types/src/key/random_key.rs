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
use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_exec::landmarks::Landmarks;
use corering_exec::scan::{KeyQuery, KeyScan};
use corering_exec::services::KeyspaceServices;
use corering_exec::work::{Work, WorkResult};
use corering_resp::Request;

/// Landmarks stay valid for this multiple of the time it took to build them, so rebuilding uses at
/// most 1% of a CPU.
const VALIDITY_FACTOR: u64 = 100;
/// Maximum number of ranges to try, because deletes may have emptied some.
const RANGE_TRIES_MAX: usize = 16;

/// Reservoir sampling of one key: every key seen is equally likely.
#[derive(Default)]
struct Reservoir {
    chosen: Option<Vec<u8>>,
    seen: u64,
}

impl Reservoir {
    fn offer(&mut self, key: &[u8], random: impl FnOnce(u64) -> u64) {
        self.seen += 1;
        if random(self.seen) == 0 {
            self.chosen = Some(key.to_vec());
        }
    }
}

/// The purpose of the current scan.
enum ScanMode {
    /// Pick a key between two landmarks.
    Range(Arc<Landmarks>, usize),
    /// Pick one of all keys, and record landmarks for later calls.
    Full(Landmarks, usize),
}

struct RandomKeyScan {
    services: Arc<KeyspaceServices>,
    keyspace: Keyspace,
    reservoir: Reservoir,
    mode: ScanMode,
    started_ms: u64,
}

impl RandomKeyScan {
    /// Starts a scan of all keys.
    fn start_full_scan(&mut self) -> ScanRange {
        self.started_ms = self.services.monotonic_ms();
        self.mode = ScanMode::Full(Landmarks::default(), 0);
        ScanRange::all(self.keyspace)
    }

    fn random_range(&self, landmarks: &Landmarks) -> ScanRange {
        landmarks.range(self.keyspace, fastrand::usize(..landmarks.keys.len().max(1)))
    }
}

impl KeyScan for RandomKeyScan {
    fn begin(&mut self) -> ScanRange {
        self.reservoir = Reservoir::default();
        let cached = self.services.landmarks.get(self.keyspace);
        let Some(landmarks) = cached.filter(|landmarks| self.services.monotonic_ms() < landmarks.until_ms) else {
            return self.start_full_scan();
        };
        let range = self.random_range(&landmarks);
        self.mode = ScanMode::Range(landmarks, 1);
        range
    }

    fn visit(&mut self, key: &[u8], _: ValueRef<'_>) -> bool {
        self.reservoir.offer(key, |seen| fastrand::u64(..seen));
        match &mut self.mode {
            // Stop early in a range that has grown much larger.
            ScanMode::Range(landmarks, _) => self.reservoir.seen < 4 * landmarks.spacing as u64,
            ScanMode::Full(landmarks, at) => {
                landmarks.observe(*at, key);
                *at += 1;
                true
            }
        }
    }

    fn next(&mut self) -> Option<ScanRange> {
        if self.reservoir.chosen.is_some() {
            return None;
        }
        match &mut self.mode {
            ScanMode::Range(landmarks, tries) if *tries < RANGE_TRIES_MAX => {
                *tries += 1;
                let landmarks = Arc::clone(landmarks);
                Some(self.random_range(&landmarks))
            }
            // Most keys have been deleted since the landmarks were built.
            ScanMode::Range(..) => Some(self.start_full_scan()),
            ScanMode::Full(..) => None,
        }
    }

    fn shortcut(&self) -> Option<KeyQuery> {
        Some(KeyQuery::RandomKey(self.keyspace))
    }

    fn response(&mut self) -> Response {
        if let ScanMode::Full(landmarks, _) = &mut self.mode {
            let now_ms = self.services.monotonic_ms();
            let mut landmarks = std::mem::take(landmarks);
            landmarks.until_ms = now_ms + VALIDITY_FACTOR * (now_ms - self.started_ms);
            self.services.landmarks.set(self.keyspace, landmarks);
        }
        self.reservoir.chosen.take().map_or(Response::Null, Response::Bulk)
    }
}

pub fn randomkey<'a>(ctx: &CommandContext, _: Request<'a>) -> WorkResult<'a> {
    Work::scan(RandomKeyScan {
        services: Arc::clone(ctx.services()),
        keyspace: ctx.keyspace(),
        reservoir: Reservoir::default(),
        mode: ScanMode::Full(Landmarks::default(), 0),
        started_ms: 0,
    })
}
