//! Keys ordered by deadline, in bounded memory.
//!
//! Guards: a key has at most one entry. When the table is full, the entries with the latest times
//! are dropped, and the earliest dropped time is kept, so that the owner can find those keys again
//! by a scan.

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use corering_engine::Keyspace;

/// Memory of an entry, excluding its key: a slot in the map and one in the tree, both partly
/// filled, and the key's allocation overhead.
const ENTRY_BYTES: usize = 192;

pub type Key = (Keyspace, Arc<[u8]>);

#[derive(Clone, Copy)]
struct Entry {
    due_ms: u64,
    /// See [`Deadlines::updates`].
    update: u64,
}

pub struct Deadlines {
    entries: HashMap<Key, Entry>,
    order: BTreeSet<(u64, Key)>,
    bytes: usize,
    bytes_max: usize,
    len_max: usize,
    updates: u64,
    /// The earliest time of the entries that were dropped.
    pub dropped_from_ms: Option<u64>,
}

impl Deadlines {
    pub fn new(len_max: usize, bytes_max: usize) -> Deadlines {
        let (entries, order) = Default::default();
        Deadlines { entries, order, bytes: 0, bytes_max, len_max, updates: 0, dropped_from_ms: None }
    }

    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The memory of one key's entry.
    pub fn bytes_of((_, key): &Key) -> usize {
        ENTRY_BYTES + key.len()
    }

    pub fn is_half_full(&self) -> bool {
        self.order.len() >= self.len_max / 2 || self.bytes >= self.bytes_max / 2
    }

    /// Number of updates so far. Each entry keeps the number of its last update.
    pub fn updates(&self) -> u64 {
        self.updates
    }

    pub fn set(&mut self, key: Key, due_ms: u64) {
        self.remove(&key);
        self.updates += 1;
        self.bytes += Deadlines::bytes_of(&key);
        self.order.insert((due_ms, key.clone()));
        self.entries.insert(key, Entry { due_ms, update: self.updates });
        while (self.order.len() > self.len_max || self.bytes > self.bytes_max)
            && let Some((due_ms, latest)) = self.order.last().cloned()
        {
            self.remove(&latest);
            self.dropped_from_ms = Some(self.dropped_from_ms.map_or(due_ms, |from_ms| from_ms.min(due_ms)));
        }
    }

    /// Like [`Deadlines::set`], but keeps an earlier deadline.
    pub fn set_at_most(&mut self, key: Key, due_ms: u64) {
        match self.entries.get_mut(&key) {
            Some(entry) if entry.due_ms <= due_ms => {
                self.updates += 1;
                entry.update = self.updates;
            }
            _ => self.set(key, due_ms),
        }
    }

    pub fn remove(&mut self, key: &Key) {
        let Some((key, entry)) = self.entries.remove_entry(key) else { return };
        self.bytes -= Deadlines::bytes_of(&key);
        self.order.remove(&(entry.due_ms, key));
        if self.entries.capacity() > 1024 && self.entries.len() < self.entries.capacity() / 8 {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }

    /// Removes an entry unless it was set after [`Deadlines::updates`] returned `updates`.
    pub fn remove_unless_updated(&mut self, key: &Key, updates: u64) {
        if self.entries.get(key).is_some_and(|entry| entry.update <= updates) {
            self.remove(key);
        }
    }

    /// Removes and returns the earliest entry if it is due.
    pub fn take_due(&mut self, now_ms: u64) -> Option<Key> {
        let key = self.is_due(now_ms).then(|| self.order.first())??.1.clone();
        self.remove(&key);
        Some(key)
    }

    pub fn is_due(&self, now_ms: u64) -> bool {
        self.order.first().is_some_and(|(due_ms, _)| *due_ms <= now_ms)
    }

    /// Up to `count` entries in order, starting after `after` or at the first.
    pub fn page(&self, after: Option<&(u64, Key)>, count: usize) -> Vec<(u64, Key)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.order.range((from, Bound::Unbounded)).take(count).cloned().collect()
    }

    /// Removes the entries of one keyspace, or everything.
    pub fn clear(&mut self, keyspace: Option<Keyspace>) {
        let Some(keyspace) = keyspace else { return *self = Deadlines::new(self.len_max, self.bytes_max) };
        for (key, _) in self.entries.extract_if(|(entry_keyspace, _), _| *entry_keyspace == keyspace) {
            self.bytes -= Deadlines::bytes_of(&key);
        }
        self.order.retain(|(_, (entry_keyspace, _))| *entry_keyspace != keyspace);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: u8) -> Key {
        (Keyspace(0), [name].into())
    }

    #[test]
    fn a_key_has_one_entry_and_the_latest_entries_are_dropped() {
        let mut table = Deadlines::new(usize::MAX, 3 * (ENTRY_BYTES + 1));
        (10..100).for_each(|due_ms| table.set_at_most(key(0), due_ms));
        assert_eq!((table.page(None, 9), table.dropped_from_ms), (vec![(10, key(0))], None));
        [50, 20, 40, 30].into_iter().for_each(|due_ms| table.set(key(due_ms), due_ms.into()));
        assert_eq!(table.dropped_from_ms, Some(40));
        let due: Vec<Key> = std::iter::from_fn(|| table.take_due(u64::MAX)).collect();
        assert_eq!((due, table.bytes()), (vec![key(0), key(20), key(30)], 0));
    }

    #[test]
    fn an_entry_that_was_updated_meanwhile_stays() {
        let mut table = Deadlines::new(9, usize::MAX);
        table.set(key(1), 5);
        table.set(key(2), 5);
        let updates = table.updates();
        table.set_at_most(key(2), 6);
        [1, 2].into_iter().for_each(|name| table.remove_unless_updated(&key(name), updates));
        assert_eq!(table.page(None, 9), [(5, key(2))]);
    }
}
