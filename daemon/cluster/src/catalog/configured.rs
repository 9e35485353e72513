//! How edits of the nodes' configuration files reach the catalog.
//!
//! The catalog records the users and cluster settings with which each node last started. An edit
//! takes effect once all members have it (docs/internals/catalog.md#edited-configurations).
//!
//! Guards: a restart without an edit changes nothing, and neither does one misconfigured node.
//! An edit removes no password or setting that a command has set.

use corering_engine::wire::Wire as _;

use super::snapshot::{Bytes, Edits, Entries, Snapshot, USER, diff, key};

/// Followed by the node's number in two bytes, and the key of a user or a setting.
const CONFIGURED: &[u8] = b"catalog/configured/";
/// Likewise. The value is a [`PendingEdit`].
const EDITED: &[u8] = b"catalog/edited/";
/// In place of a node's number: the last value that all nodes had in common.
const ALL_NODES: u16 = u16::MAX;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    Start,
    /// `ACL SAVE` or `ACL LOAD` has made the file equal to the catalog.
    AclFile,
}

/// A node has restarted with another value for a user or a setting, which not all nodes have yet.
struct PendingEdit {
    /// In its configuration, before the edit.
    former: Option<Bytes>,
    /// The cluster's value at the restart. It reveals the commands of older releases, which cancel no edit.
    replaces: Option<Bytes>,
}

impl PendingEdit {
    fn key(node: u16, name: &[u8]) -> Bytes {
        [EDITED, &node.to_be_bytes(), name].concat().into()
    }

    fn find(snapshot: &Snapshot, node: u16, name: &[u8]) -> Option<PendingEdit> {
        let stored = snapshot.entries.get(&PendingEdit::key(node, name))?;
        let (former, replaces) = <(Option<&[u8]>, Option<&[u8]>)>::from_wire(stored)?;
        Some(PendingEdit { former: former.map(Bytes::from), replaces: replaces.map(Bytes::from) })
    }

    fn encode(&self) -> Bytes {
        (self.former.as_deref(), self.replaces.as_deref()).to_wire().into()
    }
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

/// Records a node's configuration, and applies each edit that all `others` have too.
pub fn merge(snapshot: &Snapshot, node: u16, others: &[u16], configured: &Entries, cause: Cause) -> Edits {
    let (before, common, mut next) = (recorded(snapshot, node), recorded(snapshot, ALL_NODES), snapshot.clone());
    next.apply(record(snapshot, node, configured));
    for (name, value) in diff(&before, configured) {
        let former = PendingEdit::find(snapshot, node, &name).map_or(before.get(&name).cloned(), |edit| edit.former);
        let is_edit =
            cause == Cause::Start && !before.is_empty() && value != former && value.as_ref() != common.get(&name);
        let edit = is_edit.then(|| PendingEdit { former, replaces: snapshot.entries.get(&name).cloned() }.encode());
        next.apply([(PendingEdit::key(node, &name), edit)].into());
    }
    next.apply(agreed_edits(&next, node, others));
    diff(&snapshot.entries, &next.entries)
}

/// Adds to a command's edits the cancellation of the pending edits that it overtakes, except deletions of users.
pub fn cancel_overtaken(snapshot: &Snapshot, edits: &mut Edits) {
    for (node_and_name, _) in snapshot.with_prefix(EDITED) {
        let name = node_and_name.get(size_of::<u16>()..).unwrap_or_default();
        let deletes_user = name.starts_with(USER) && !snapshot.entries.contains_key(&key(CONFIGURED, node_and_name));
        if !deletes_user && edits.get(name).is_some_and(|value| value.as_ref() != snapshot.entries.get(name)) {
            edits.insert(key(EDITED, node_and_name), None);
        }
    }
}

pub fn has_pending_edits(snapshot: &Snapshot) -> bool {
    snapshot.with_prefix(EDITED).next().is_some()
}

/// Applies each pending edit that a node and all `others` have.
pub fn agreed_edits(snapshot: &Snapshot, node: u16, others: &[u16]) -> Edits {
    let (members, mut edits) = ([&[node], others].concat(), Edits::new());
    let records = Vec::from_iter(members.iter().map(|member| recorded(snapshot, *member)));
    // A record has at least the user `default`, so an empty one is missing.
    if records.iter().any(Entries::is_empty) {
        return edits;
    }
    let common = recorded(snapshot, ALL_NODES);
    // A node of an older release applies an edit without deleting its records.
    for (member, record) in members.iter().zip(&records) {
        let prefix = PendingEdit::key(*member, b"");
        let applied = snapshot.with_prefix(&prefix).filter(|(name, _)| record.get(*name) == common.get(*name));
        edits.extend(applied.map(|(name, _)| (key(&prefix, name), None)));
    }
    for (name, value) in diff(&common, &records[0]) {
        if records.iter().any(|record| record.get(&name) != value.as_ref()) {
            continue;
        }
        let pending = Vec::from_iter(members.iter().filter_map(|member| PendingEdit::find(snapshot, *member, &name)));
        edits.extend(members.iter().map(|member| (PendingEdit::key(*member, &name), None)));
        edits.insert(key(&prefix(ALL_NODES), &name), value.clone());
        let (current, deletes_user) = (snapshot.entries.get(&name), name.starts_with(USER) && value.is_none());
        let is_cleanup =
            is_removal(&name, current, value.as_ref()) && pending.iter().any(|edit| edit.former.as_ref() != current);
        if !is_cleanup && pending.iter().any(|edit| deletes_user || edit.replaces.as_ref() == current) {
            edits.insert(name, value);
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

    /// Runs steps on three nodes that all began with the user `u` as `a`, and returns the cluster's `u`.
    /// `1b` starts node 1 with `u` as `b`, and `1-` without it. `1!` removes the node. `=b` is a command.
    fn user_after(steps: &str) -> char {
        let (name, mut members, mut snapshot) = (key(USER, b"u"), vec![0, 1, 2], Snapshot::default());
        for step in ["=a", "0a", "1a", "2a"].into_iter().chain(steps.split(' ')) {
            let [who, what] = *step.as_bytes() else { panic!("{step}") };
            let (node, value) = (u16::from(who - b'0'), (what != b'-').then(|| Bytes::from([what])));
            members.retain(|member| *member != node);
            if who == b'=' {
                let mut edits = [(name.clone(), value)].into();
                cancel_overtaken(&snapshot, &mut edits);
                snapshot.apply(edits);
            } else if what != b'!' {
                let mut configured = Entries::from([(key(USER, b"default"), [].into())]);
                configured.extend(value.map(|value| (name.clone(), value)));
                snapshot.apply(merge(&snapshot, node, &members, &configured, Cause::Start));
                members.push(node);
            }
            snapshot.apply(agreed_edits(&snapshot, members[0], &members[1..]));
            assert_eq!(agreed_edits(&snapshot, members[0], &members[1..]), Edits::new());
        }
        snapshot.entries.get(&name).map_or('-', |value| value[0].into())
    }

    #[test]
    fn an_edit_applies_through_changes_of_members() {
        for (steps, user) in [
            ("0- 1- 2!", '-'),
            ("0b 1b 3b", 'a'),
            ("0b 1b 3b 2!", 'b'),
            ("0b 1b 3a 2b", 'a'),
            ("0b 1b 3a 2b 3b", 'b'),
            ("0b 2!", 'a'),
            ("0b 0c 1c 2!", 'c'),
            ("0b 1b 2! 0a 1a", 'a'),
            // A later command stands, unless the edit deletes the user or a restart repeats it.
            ("0b 1b =- 2! 0b 1b", '-'),
            ("0b 1b =c =a 2!", 'a'),
            ("0b 1b =a 2!", 'b'),
            ("0b =c 1b 2!", 'b'),
            ("0- 1- =c 2!", '-'),
            ("0b 1b =c 2b", 'b'),
            // Neither a join nor an undone mistake is an edit.
            ("3- 4- 0! 1! 2! 3- 4-", 'a'),
            ("3- 3b 3- 0! 1! 2!", 'a'),
            ("=- 0b 0a 1! 2!", '-'),
        ] {
            assert_eq!(user_after(steps), user, "{steps}");
        }
    }
}
