//! Checks that the input of a bulk load is sorted as declared.

use std::collections::BTreeMap;

use corering_base::ids::Keyspace;

/// The last key of each keyspace.
#[derive(Default)]
pub(super) struct OrderCheck(BTreeMap<Keyspace, Vec<u8>>);

impl OrderCheck {
    /// Records the next key. Returns how it violates the order, if it does.
    pub fn violation(&mut self, keyspace: Keyspace, key: &[u8]) -> Option<&'static str> {
        let Some(last) = self.0.get_mut(&keyspace) else {
            self.0.insert(keyspace, key.to_vec());
            return None;
        };
        if key <= &last[..] {
            return Some(if key == &last[..] { "repeats" } else { "sorts before" });
        }
        key.clone_into(last);
        None
    }
}
