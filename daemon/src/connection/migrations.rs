//! The keys that MIGRATE is moving.
//!
//! Guards: only one MIGRATE at a time moves a key. A second one would mistake the first one's
//! deletion for a client's, and delete the only remaining copy at the target.

use std::collections::HashSet;
use std::sync::Arc;

use corering_engine::Keyspace;
use parking_lot::Mutex;

type Key = (Keyspace, Vec<u8>);

#[derive(Default)]
pub struct Migrations(Arc<Mutex<HashSet<Key>>>);

/// Releases its keys when it is dropped.
pub struct Reservation {
    all: Arc<Mutex<HashSet<Key>>>,
    keys: Vec<Key>,
}

impl Migrations {
    /// Reserves all of the keys, or none if one of them is reserved already.
    pub fn reserve(&self, keyspace: Keyspace, keys: &[Vec<u8>]) -> Option<Reservation> {
        let keys: Vec<Key> = keys.iter().map(|key| (keyspace, key.clone())).collect();
        let mut all = self.0.lock();
        if keys.iter().any(|key| all.contains(key)) {
            return None;
        }
        all.extend(keys.iter().cloned());
        Some(Reservation { all: Arc::clone(&self.0), keys })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut all = self.all.lock();
        for key in &self.keys {
            all.remove(key);
        }
    }
}
