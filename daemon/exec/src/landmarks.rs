//! Landmarks: evenly spaced sample keys, with which RANDOMKEY picks a key without a full scan.

use std::ops::Bound;
use std::sync::Arc;

use corering_engine::{Keyspace, ScanRange};
use parking_lot::Mutex;

use crate::config::DATABASES;

/// Maximum number of landmarks per database.
const LANDMARKS_MAX: usize = 2048;

/// Maximum length of the key prefix that a landmark keeps.
const LANDMARK_LEN_MAX: usize = 256;

/// The landmarks of one database.
pub struct Landmarks {
    /// In ascending order. The first range has no lower bound, and the last has no upper bound.
    pub keys: Vec<Vec<u8>>,
    /// Number of keys from one landmark to the next.
    pub apart: usize,
    /// The landmarks are valid until this time.
    pub until_ms: u64,
}

impl Default for Landmarks {
    fn default() -> Landmarks {
        Landmarks { keys: Vec::new(), apart: 1, until_ms: 0 }
    }
}

impl Landmarks {
    /// Takes the key at position `at` of a scan, and keeps it if it is a landmark.
    pub fn pass(&mut self, at: usize, key: &[u8]) {
        if !at.is_multiple_of(self.apart) {
            return;
        }
        if self.keys.len() == LANDMARKS_MAX {
            let mut place = 0;
            self.keys.retain(|_| {
                place += 1;
                place % 2 == 1
            });
            self.apart *= 2;
        }
        if at.is_multiple_of(self.apart) {
            self.keys.push(key.get(..LANDMARK_LEN_MAX).unwrap_or(key).to_vec());
        }
    }

    /// The key range from landmark `at` to the next.
    pub fn stretch(&self, keyspace: Keyspace, at: usize) -> ScanRange {
        let bound = |at: usize| self.keys.get(at).cloned();
        let lower = if at == 0 { None } else { bound(at) };
        ScanRange {
            lower: lower.map_or(Bound::Unbounded, Bound::Included),
            upper: bound(at + 1).map_or(Bound::Unbounded, Bound::Excluded),
            ..ScanRange::all(keyspace)
        }
    }
}

/// The landmarks of each database.
#[derive(Default)]
pub struct AllLandmarks([Mutex<Option<Arc<Landmarks>>>; DATABASES as usize]);

impl AllLandmarks {
    pub fn of(&self, keyspace: Keyspace) -> Option<Arc<Landmarks>> {
        self.0.get(usize::from(keyspace.0))?.lock().clone()
    }

    pub fn keep(&self, keyspace: Keyspace, landmarks: Landmarks) {
        if let Some(place) = self.0.get(usize::from(keyspace.0)) {
            *place.lock() = Some(Arc::new(landmarks));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn landmarks_are_evenly_apart_and_bounded() {
        let mut landmarks = Landmarks::default();
        for at in 0..100_000_usize {
            landmarks.pass(at, &(at as u32).to_be_bytes());
        }
        assert!((LANDMARKS_MAX / 2..=LANDMARKS_MAX).contains(&landmarks.keys.len()), "{}", landmarks.keys.len());
        let places = landmarks.keys.iter().map(|key| u32::from_be_bytes(key[..].try_into().unwrap()) as usize);
        assert!(places.enumerate().all(|(i, place)| place == i * landmarks.apart));
    }

    #[test]
    fn stretches_leave_out_no_key() {
        let mut landmarks = Landmarks::default();
        [b"b", b"d"].iter().enumerate().for_each(|(at, key)| landmarks.pass(at, *key));
        let stretch = |at| landmarks.stretch(Keyspace(0), at);
        assert_eq!((stretch(0).lower, stretch(0).upper), (Bound::Unbounded, Bound::Excluded(b"d".to_vec())));
        assert_eq!((stretch(1).lower, stretch(1).upper), (Bound::Included(b"d".to_vec()), Bound::Unbounded));
    }
}
