//! The master names that Sentinel clients have asked this node for. A client such as Jedis learns
//! of a failover only if it is announced under its name.

use std::collections::{BTreeSet, VecDeque};

use parking_lot::Mutex;

/// Beyond this many, the name that was asked for longest ago is forgotten.
const NAMES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 256;

#[derive(Default)]
pub struct MasterNames(Mutex<VecDeque<String>>);

impl MasterNames {
    pub fn record(&self, name: &[u8]) {
        // Spaces separate the fields of `+switch-master`, so such a name could forge an address.
        let is_word = |name: &&str| (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_whitespace);
        let Some(name) = str::from_utf8(name).ok().filter(is_word) else { return };
        let mut names = self.0.lock();
        names.retain(|other| other != name);
        names.push_front(name.to_owned());
        names.truncate(NAMES_MAX);
    }

    /// The names under which a failover is announced.
    pub fn with_configured(&self, configured: &[String]) -> BTreeSet<String> {
        self.0.lock().iter().chain(configured).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_names_are_announced_once_unless_they_could_forge_an_address() {
        let names = MasterNames::default();
        ["other", "mymaster", "other", "mymaster h 1 h 2", ""].iter().for_each(|name| names.record(name.as_bytes()));
        assert_eq!(Vec::from_iter(names.with_configured(&["mymaster".into()])), ["mymaster", "other"]);
        (1..NAMES_MAX).for_each(|number| names.record(number.to_string().as_bytes()));
        let kept = names.with_configured(&[]);
        assert!(kept.len() == NAMES_MAX && kept.contains("other") && !kept.contains("mymaster"));
    }
}
