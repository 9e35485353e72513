//! The index from keys to watches: a hash table for exact keys, and one for each prefix length in
//! use.

use std::collections::{BTreeMap, HashMap};

use corering_base::ids::Keyspace;

use super::WatchKeys;

type WatchIds = Vec<u64>;

#[derive(Default)]
struct KeyspaceWatches {
    exact: HashMap<Box<[u8]>, WatchIds>,
    prefixes: BTreeMap<usize, HashMap<Box<[u8]>, WatchIds>>,
}

#[derive(Default)]
pub struct WatchIndex {
    keyspaces: BTreeMap<Keyspace, KeyspaceWatches>,
}

impl WatchIndex {
    pub fn add(&mut self, keyspace: Keyspace, keys: &WatchKeys, id: u64) {
        let watches = self.keyspaces.entry(keyspace).or_default();
        let ids = match keys {
            WatchKeys::One(key) => watches.exact.entry(key.as_slice().into()).or_default(),
            WatchKeys::Prefix(prefix) => {
                watches.prefixes.entry(prefix.len()).or_default().entry(prefix.as_slice().into()).or_default()
            }
        };
        ids.push(id);
    }

    pub fn remove(&mut self, keyspace: Keyspace, keys: &WatchKeys, id: u64) {
        let Some(watches) = self.keyspaces.get_mut(&keyspace) else { return };
        match keys {
            WatchKeys::One(key) => remove_id(&mut watches.exact, key, id),
            WatchKeys::Prefix(prefix) => {
                if let Some(same_length) = watches.prefixes.get_mut(&prefix.len()) {
                    remove_id(same_length, prefix, id);
                    if same_length.is_empty() {
                        watches.prefixes.remove(&prefix.len());
                    }
                }
            }
        }
        if watches.exact.is_empty() && watches.prefixes.is_empty() {
            self.keyspaces.remove(&keyspace);
        }
    }

    /// Calls the closure with the ID of every watch that matches this key.
    pub fn visit(&self, keyspace: Keyspace, key: &[u8], mut visit: impl FnMut(u64)) {
        let Some(watches) = self.keyspaces.get(&keyspace) else { return };
        watches.exact.get(key).into_iter().flatten().for_each(|id| visit(*id));
        for (len, prefixes) in watches.prefixes.range(..=key.len()) {
            prefixes.get(&key[..*len]).into_iter().flatten().for_each(|id| visit(*id));
        }
    }
}

fn remove_id(ids: &mut HashMap<Box<[u8]>, WatchIds>, key: &[u8], id: u64) {
    if let Some(of_key) = ids.get_mut(key) {
        of_key.retain(|other| *other != id);
        if of_key.is_empty() {
            ids.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_matching_watch_is_found_once_until_it_is_removed() {
        let watches: [(u16, WatchKeys); 7] = [
            (0, WatchKeys::One(b"ab".to_vec())),
            (0, WatchKeys::One(b"".to_vec())),
            (0, WatchKeys::Prefix(b"".to_vec())),
            (0, WatchKeys::Prefix(b"a".to_vec())),
            (0, WatchKeys::Prefix(b"ab".to_vec())),
            (0, WatchKeys::Prefix(b"ab".to_vec())),
            (1, WatchKeys::Prefix(b"".to_vec())),
        ];
        let mut index = WatchIndex::default();
        let found = |index: &WatchIndex, keyspace: u16, key: &[u8]| {
            let mut ids = Vec::new();
            index.visit(Keyspace(keyspace), key, |id| ids.push(id));
            ids.sort_unstable();
            ids
        };
        for (id, (keyspace, keys)) in watches.iter().enumerate() {
            index.add(Keyspace(*keyspace), keys, id as u64);
        }
        assert_eq!(found(&index, 0, b"ab"), [0, 2, 3, 4, 5]);
        assert_eq!(found(&index, 0, b""), [1, 2]);
        assert_eq!(found(&index, 0, b"abc"), [2, 3, 4, 5]);
        assert_eq!(found(&index, 1, b"x"), [6]);
        for (id, (keyspace, keys)) in watches.iter().enumerate() {
            index.remove(Keyspace(*keyspace), keys, id as u64);
            assert!(!found(&index, *keyspace, b"ab").contains(&(id as u64)));
        }
        assert!(index.keyspaces.is_empty());
    }
}
