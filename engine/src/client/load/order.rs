//! Checks that the input of a bulk load is sorted as declared.

use std::collections::BTreeMap;

use corering_base::ids::Keyspace;

/// The last key of each keyspace.
#[derive(Default)]
pub(super) struct OrderCheck {
    /// The previous entry, whose keyspace the next one usually has.
    previous: Option<(Keyspace, Vec<u8>)>,
    others: BTreeMap<Keyspace, Vec<u8>>,
}

impl OrderCheck {
    /// Records the next key. Returns how it violates the order, if it does.
    #[inline]
    pub fn violation(&mut self, keyspace: Keyspace, key: &[u8]) -> Option<&'static str> {
        if self.previous.as_ref().is_some_and(|(previous, _)| *previous != keyspace) {
            self.others.extend(self.previous.take());
            self.previous = self.others.remove_entry(&keyspace);
        }
        let Some((_, last)) = &mut self.previous else {
            self.previous = Some((keyspace, key.to_vec()));
            return None;
        };
        if key <= &last[..] {
            return Some(if key == &last[..] { "repeats" } else { "sorts before" });
        }
        last.clear();
        last.extend_from_slice(key);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interleaved_keyspaces_keep_their_own_order() {
        let mut order = OrderCheck::default();
        let entries = [(1, "b"), (2, ""), (1, "c"), (2, ""), (1, "b")];
        let found = entries.map(|(keyspace, key)| order.violation(Keyspace(keyspace), key.as_bytes()));
        assert_eq!(found, [None, None, None, Some("repeats"), Some("sorts before")]);
    }
}
