//! What a watch selects: a key, a prefix or a key range, with or without previous values.

use corering_base::error::{Error, Result};

use super::WatchKeys;

/// The keys of a watch, for [`Client::watch_selection`](crate::Client::watch_selection). Make one
/// from [`WatchKeys`] or with [`WatchSelection::range`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchSelection {
    /// For a range: the common prefix of its bounds, by which the hub indexes it.
    pub(crate) keys: WatchKeys,
    pub(crate) lower: Vec<u8>,
    pub(crate) upper: Option<Vec<u8>>,
    pub(crate) wants_previous: bool,
}

impl From<WatchKeys> for WatchSelection {
    fn from(keys: WatchKeys) -> WatchSelection {
        WatchSelection { lower: keys.bytes().to_vec(), keys, upper: None, wants_previous: false }
    }
}

impl WatchSelection {
    /// Returns a key or prefix that covers all selected keys.
    pub fn keys(&self) -> &WatchKeys {
        &self.keys
    }

    /// Selects the keys from `lower` (inclusive) to `upper` (exclusive), or to the end of the
    /// keyspace. Fails if the range is empty.
    pub fn range(lower: &[u8], upper: Option<&[u8]>) -> Result<WatchSelection> {
        if upper.is_some_and(|upper| upper <= lower) {
            return Err(Error::invalid("the range to watch is empty: its upper bound must be above its lower bound"));
        }
        let common = lower.iter().zip(upper.unwrap_or_default()).take_while(|(a, b)| a == b).count();
        // All keys from `a:` to `a;` start with `a:`.
        let next = lower.get(common).and_then(|byte| byte.checked_add(1));
        let shares_next = next.is_some_and(|next| upper.is_some_and(|upper| upper[common..] == [next]));
        let keys = WatchKeys::Prefix(lower[..common + usize::from(shares_next)].to_vec());
        Ok(WatchSelection { keys, lower: lower.to_vec(), upper: upper.map(<[u8]>::to_vec), wants_previous: false })
    }

    /// Also requests the value before each change; see [`Previous`](super::Previous). While the
    /// watch exists, each write to a selected key first reads that key, from disk if necessary.
    #[must_use]
    pub fn with_previous(self) -> WatchSelection {
        WatchSelection { wants_previous: true, ..self }
    }

    pub(crate) fn matches(&self, key: &[u8]) -> bool {
        self.keys.matches(key) && *self.lower <= *key && self.upper.as_ref().is_none_or(|upper| *key < **upper)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_has_the_longest_prefix_of_its_keys() {
        for (lower, upper, prefix) in [
            ("a:", Some("a;"), "a:"),
            ("a:5", Some("a;"), "a:"),
            ("a:", Some("a;0"), "a"),
            ("a:", Some("a<"), "a"),
            ("a", Some("a:"), "a"),
            ("a:", None, ""),
        ] {
            let selection = WatchSelection::range(lower.as_bytes(), upper.map(str::as_bytes)).unwrap();
            assert_eq!(selection.keys().bytes(), prefix.as_bytes(), "{lower} {upper:?}");
        }
    }
}
