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
    pub spacing: usize,
    /// The landmarks are valid until this time.
    pub until_ms: u64,
}

impl Default for Landmarks {
    fn default() -> Landmarks {
        Landmarks { keys: Vec::new(), spacing: 1, until_ms: 0 }
    }
}

impl Landmarks {
    /// Takes the key at position `at` of a scan, and keeps it if it is a landmark.
    pub fn observe(&mut self, at: usize, key: &[u8]) {
        if !at.is_multiple_of(self.spacing) {
            return;
        }
        if self.keys.len() == LANDMARKS_MAX {
            let mut position = 0;
            self.keys.retain(|_| {
                position += 1;
                position % 2 == 1
            });
            self.spacing *= 2;
        }
        if at.is_multiple_of(self.spacing) {
            self.keys.push(key.get(..LANDMARK_LEN_MAX).unwrap_or(key).to_vec());
        }
    }

    /// The key range from landmark `at` to the next.
    pub fn range(&self, keyspace: Keyspace, at: usize) -> ScanRange {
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
    pub fn get(&self, keyspace: Keyspace) -> Option<Arc<Landmarks>> {
        self.0.get(usize::from(keyspace.0))?.lock().clone()
    }

    pub fn set(&self, keyspace: Keyspace, landmarks: Landmarks) {
        if let Some(slot) = self.0.get(usize::from(keyspace.0)) {
            *slot.lock() = Some(Arc::new(landmarks));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn landmarks_are_evenly_spaced_and_bounded() {
        let mut landmarks = Landmarks::default();
        for at in 0..100_000_usize {
            landmarks.observe(at, &(at as u32).to_be_bytes());
        }
        assert!((LANDMARKS_MAX / 2..=LANDMARKS_MAX).contains(&landmarks.keys.len()), "{}", landmarks.keys.len());
        let positions = landmarks.keys.iter().map(|key| u32::from_be_bytes(key[..].try_into().unwrap()) as usize);
        assert!(positions.enumerate().all(|(i, position)| position == i * landmarks.spacing));
    }

    #[test]
    fn ranges_cover_all_keys() {
        let mut landmarks = Landmarks::default();
        [b"b", b"d"].iter().enumerate().for_each(|(at, key)| landmarks.observe(at, *key));
        let range = |at| landmarks.range(Keyspace(0), at);
        assert_eq!((range(0).lower, range(0).upper), (Bound::Unbounded, Bound::Excluded(b"d".to_vec())));
        assert_eq!((range(1).lower, range(1).upper), (Bound::Included(b"d".to_vec()), Bound::Unbounded));
    }
}
