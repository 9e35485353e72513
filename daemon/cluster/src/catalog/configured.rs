//! How edits of the nodes' configuration files reach the catalog.
//!
//! The catalog records the users and cluster settings with which each node last started. An edit
//! takes effect when the last member restarts with it.
//!
//! Guards: a restart without an edit changes nothing, and neither does one misconfigured node.
//! An edit removes no password or setting that a command has set.

use super::snapshot::{Bytes, Edits, Entries, Snapshot, USER, diff, key};

/// Followed by the node's number in two bytes, and the key of a user or a setting.
const CONFIGURED: &[u8] = b"catalog/configured/";
/// In place of a node's number: the last value that all nodes had in common.
const ALL_NODES: u16 = u16::MAX;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    Start,
    /// `ACL SAVE` or `ACL LOAD` has made the file equal to the catalog.
    AclFile,
}

fn prefix(node: u16) -> Vec<u8> {
    [CONFIGURED, &node.to_be_bytes()].concat()
}

fn recorded(snapshot: &Snapshot, node: u16) -> Entries {
    snapshot.with_prefix(&prefix(node)).map(|(key, value)| (key.into(), value.clone())).collect()
}

pub fn has_records(snapshot: &Snapshot) -> bool {
    snapshot.with_prefix(CONFIGURED).next().is_some()
}

fn record(snapshot: &Snapshot, node: u16, configured: &Entries) -> Edits {
    let edited = diff(&recorded(snapshot, node), configured);
    edited.into_iter().map(|(name, value)| (key(&prefix(node), &name), value)).collect()
}

/// Records the configuration of the node that creates the catalog.
pub fn initial(node: u16, configured: &Entries) -> Edits {
    [node, ALL_NODES].into_iter().flat_map(|node| record(&Snapshot::default(), node, configured)).collect()
}

/// Records a node's configuration. At a start, also applies each edit that all `others` have too.
pub fn merge(snapshot: &Snapshot, node: u16, others: &[u16], configured: &Entries, cause: Cause) -> Edits {
    let (mut edits, before) = (record(snapshot, node, configured), recorded(snapshot, node));
    let others: Vec<Entries> = others.iter().map(|other| recorded(snapshot, *other)).collect();
    // A record has at least the user `default`, so an empty one is missing.
    if others.iter().any(Entries::is_empty) {
        return edits;
    }
    for (name, value) in diff(&recorded(snapshot, ALL_NODES), configured) {
        if others.iter().all(|other| other.get(&name) == value.as_ref()) {
            edits.insert(key(&prefix(ALL_NODES), &name), value.clone());
            let current = snapshot.entries.get(&name);
            let is_cleanup = current != before.get(&name) && is_removal(&name, current, value.as_ref());
            if cause == Cause::Start && !before.is_empty() && before.get(&name) != value.as_ref() && !is_cleanup {
                edits.insert(name, value);
            }
        }
    }
    edits
}

/// Whether a change resets a setting, or leaves a user without a password.
fn is_removal(name: &[u8], from: Option<&Bytes>, to: Option<&Bytes>) -> bool {
    let is_open = |rules: &Bytes| rules.split(|byte| *byte == b' ').any(|rule| rule == b"nopass");
    if name.starts_with(USER) { to.is_some_and(is_open) && !from.is_none_or(is_open) } else { to.is_none() }
}

/// Names the users and settings of `configured` that the cluster overrides.
pub fn overridden(snapshot: &Snapshot, configured: &Entries) -> Vec<String> {
    let differing = configured.iter().filter(|(key, value)| snapshot.entries.get(*key) != Some(value));
    differing.map(|(key, _)| key.escape_ascii().to_string().replacen("catalog/", "", 1).replacen('/', " ", 1)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts one of three nodes with these one-letter users. Returns the cluster's users.
    fn start(snapshot: &mut Snapshot, node: u16, users: &str) -> String {
        let configured = users.bytes().map(|name| (key(USER, &[name]), [].into())).collect();
        snapshot.apply(merge(snapshot, node, &[(node + 1) % 3, (node + 2) % 3], &configured, Cause::Start));
        snapshot.with_prefix(USER).map(|(name, _)| char::from(name[0])).collect()
    }

    #[test]
    fn an_edit_applies_once_when_the_last_node_has_it() {
        let snapshot = &mut Snapshot::default();
        snapshot.entries.insert(key(USER, b"a"), [].into());
        assert_eq!([0, 1, 2].map(|node| start(snapshot, node, "ab")), ["a"; 3], "a first start is no edit");
        assert_eq!([0, 1, 2].map(|node| start(snapshot, node, "bc")), ["a", "a", "c"]);
        snapshot.entries.remove(&key(USER, b"c"));
        assert_eq!([0, 1, 2].map(|node| start(snapshot, node, "bc")), [""; 3]);
        assert_eq!(["b", "bc"].map(|users| start(snapshot, 0, users)), [""; 2], "one node undid its mistake");
    }
}
