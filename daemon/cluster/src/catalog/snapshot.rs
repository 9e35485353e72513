//! One version of the catalog, and the rules by which the next one is made. No I/O.
//!
//! Guards: a proposal that was made under older rights is rejected, and none is applied twice.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use serde_json::{Value, json};

use super::canary::{Canary, planted};
use crate::identity::{hex, unhex};

/// Followed by a name. The value is the user's line of an ACL file.
pub const USER: &[u8] = b"catalog/user/";
/// Followed by a node's number and an id. The value is the pending rules of users, as lines of an ACL file.
pub const RESTRICTION: &[u8] = b"catalog/restriction/";
/// Followed by a name. A setting without an entry has its default value.
pub const SETTING: &[u8] = b"catalog/setting/";
/// Followed by the SHA-1 of the source, which is the value.
pub const SCRIPT: &[u8] = b"catalog/script/";
/// Writing this key deletes all scripts. The value is the version that did so.
pub const SCRIPT_FLUSH: &[u8] = b"catalog/script-flush";
/// The value is the id of the database on which the cluster was started. Every replica has an id of its own.
pub const FIRST_DATABASE: &[u8] = b"catalog/first-database";
/// Followed by a name. A standalone server stores its function libraries under the same keys.
pub const LIBRARY: &[u8] = b"library/";
/// The limit of a server's script cache.
const SCRIPT_BYTES_MAX: usize = 64 << 20;

pub type Bytes = Arc<[u8]>;
pub type Entries = BTreeMap<Bytes, Bytes>;
/// New values by key. `None` deletes the entry.
pub type Edits = BTreeMap<Bytes, Option<Bytes>>;

pub fn key(prefix: &[u8], name: &[u8]) -> Bytes {
    [prefix, name].concat().into()
}

/// Applies one edit, and returns the former value.
pub(super) fn set(entries: &mut Entries, key: Bytes, value: Option<Bytes>) -> Option<Bytes> {
    match value {
        Some(value) => entries.insert(key, value),
        None => entries.remove(&key),
    }
}

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Snapshot {
    /// Rises by one with each change. 0: the cluster has no catalog yet.
    pub version: u64,
    /// The last version that did more than add a script.
    pub rights_version: u64,
    pub entries: Entries,
}

/// A node's request for a change. A node has one proposal in flight at a time.
#[derive(Clone, Debug)]
pub(super) struct Proposal {
    pub node: u16,
    /// Random, and the same in each retry.
    pub id: u64,
    /// The version by which the command was admitted and the edits were computed.
    pub base: u64,
    pub edits: Edits,
}

pub(super) enum Decision {
    Commit(Snapshot),
    /// The proposal was applied before, or changes nothing.
    Unchanged,
    Outdated,
    ScriptCacheFull,
}

impl Snapshot {
    /// The entries with this prefix, by the rest of their keys.
    pub fn with_prefix<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = (&'a [u8], &'a Bytes)> {
        let from = self.entries.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        from.map_while(move |(key, value)| Some((key.strip_prefix(prefix)?, value)))
    }

    /// `None` in a catalog that an earlier release has created.
    pub fn first_database(&self) -> Option<u64> {
        self.entries.get(FIRST_DATABASE)?.first_chunk().copied().map(u64::from_le_bytes)
    }

    /// Whether a request that a node admitted at `version` was checked against these rights.
    pub(super) fn admits(&self, version: u64) -> bool {
        version >= self.rights_version || planted(Canary::IgnoreVersion)
    }

    /// Whether a node may replace `current` with this snapshot. A deposed leader sends old ones. An
    /// equal version completes a [saved](Snapshot::rights_only) one.
    pub(super) fn supersedes(&self, current: &Snapshot) -> bool {
        if self.version == current.version {
            return self.version > 0 && (!self.is_partial() || planted(Canary::InstallPartialCopy));
        }
        self.version > current.version || planted(Canary::InstallOlderVersion)
    }

    /// Whether it has [only the rights](Snapshot::rights_only), so that its scripts and functions are unknown.
    pub(super) fn is_partial(&self) -> bool {
        self.version > 0 && !super::configured::has_records(self)
    }

    pub(super) fn decide(&self, proposal: &Proposal) -> Decision {
        let receipt = key(b"catalog/receipt/", &proposal.node.to_be_bytes());
        let id = Bytes::from(proposal.id.to_le_bytes());
        if self.entries.get(&receipt) == Some(&id) && !planted(Canary::IgnoreReceipt) {
            return Decision::Unchanged;
        }
        if proposal.base < self.rights_version && !planted(Canary::IgnoreProposalBase) {
            return Decision::Outdated;
        }
        if proposal.edits.iter().all(|(key, value)| self.entries.get(key) == value.as_ref()) {
            return Decision::Unchanged;
        }
        let mut next = Snapshot { version: self.version + 1, ..self.clone() };
        next.apply(proposal.edits.clone());
        if proposal.edits.contains_key(SCRIPT_FLUSH) {
            next.entries.retain(|key, _| !key.starts_with(SCRIPT));
            next.entries.insert(SCRIPT_FLUSH.into(), next.version.to_le_bytes().into());
        }
        if !only_adds_scripts(&proposal.edits) {
            next.rights_version = next.version;
            next.entries.insert(receipt, id);
        } else if next.with_prefix(SCRIPT).map(|(_, source)| source.len()).sum::<usize>() > SCRIPT_BYTES_MAX {
            return Decision::ScriptCacheFull;
        }
        Decision::Commit(next)
    }

    pub(super) fn apply(&mut self, edits: Edits) {
        for (key, value) in edits {
            set(&mut self.entries, key, value);
        }
    }

    /// The part that a node needs to check its clients before it has found a leader.
    pub(super) fn rights_only(&self) -> Snapshot {
        let mut entries = self.entries.clone();
        entries.retain(|key, _| [USER, RESTRICTION, SETTING, FIRST_DATABASE].iter().any(|kept| key.starts_with(kept)));
        Snapshot { entries, ..*self }
    }

    /// Encodes this snapshot for a receiver that has `known`.
    pub(crate) fn to_json(&self, known: &Snapshot) -> Value {
        let edits = edits_to_json(&diff(&known.entries, &self.entries));
        json!({ "version": self.version, "rights_version": self.rights_version, "edits": edits })
    }

    pub(crate) fn from_json(value: &Value, known: &Snapshot) -> Option<Snapshot> {
        let (version, rights_version) = (value["version"].as_u64()?, value["rights_version"].as_u64()?);
        let mut snapshot = Snapshot { version, rights_version, entries: known.entries.clone() };
        snapshot.apply(edits_from_json(&value["edits"])?);
        Some(snapshot)
    }
}

/// Such a change is idempotent and invalidates no other request: a node that lacks a script says so.
pub fn only_adds_scripts(edits: &Edits) -> bool {
    !edits.is_empty() && edits.keys().all(|key| key.starts_with(SCRIPT))
}

/// The edits that turn `before` into `after`.
pub(super) fn diff(before: &Entries, after: &Entries) -> Edits {
    let deleted = before.keys().filter(|key| !after.contains_key(*key)).map(|key| (Arc::clone(key), None));
    let is_kept = |key, value| before.get::<Bytes>(key).is_some_and(|old| Arc::ptr_eq(old, value) || old == value);
    let written = after.iter().filter(|(key, value)| !is_kept(key, value));
    written.map(|(key, value)| (Arc::clone(key), Some(Arc::clone(value)))).chain(deleted).collect()
}

fn edits_to_json(edits: &Edits) -> Value {
    edits.iter().map(|(key, value)| (hex(key), value.as_deref().map(hex))).collect()
}

fn edits_from_json(edits: &Value) -> Option<Edits> {
    let parse = |(key, value): (&String, &Value)| {
        let value = if value.is_null() { None } else { Some(unhex(value.as_str()?)?.into()) };
        Some((unhex(key)?.into(), value))
    };
    edits.as_object()?.iter().map(parse).collect()
}

impl Proposal {
    pub fn to_json(&self) -> Value {
        json!({ "id": self.id, "base": self.base, "edits": edits_to_json(&self.edits) })
    }

    pub fn from_json(node: u16, value: &Value) -> Option<Proposal> {
        let edits = edits_from_json(&value["edits"])?;
        Some(Proposal { node, id: value["id"].as_u64()?, base: value["base"].as_u64()?, edits })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(snapshot: &Snapshot, base: u64, key: Bytes, len: usize) -> Decision {
        let edits = [(key, Some(vec![0; len].into()))].into();
        snapshot.decide(&Proposal { node: 0, id: snapshot.version, base, edits })
    }

    #[test]
    fn scripts_are_bounded_and_a_flush_deletes_those_that_its_node_had_not_seen() {
        let Decision::Commit(full) = put(&Snapshot::default(), 0, key(SCRIPT, b"a"), SCRIPT_BYTES_MAX) else {
            panic!()
        };
        assert!(matches!(put(&full, 0, key(SCRIPT, b"b"), 1), Decision::ScriptCacheFull));
        let Decision::Commit(flushed) = put(&full, 0, SCRIPT_FLUSH.into(), 0) else { panic!() };
        assert_eq!(flushed.with_prefix(SCRIPT).count(), 0);
        assert!(matches!(put(&flushed, 0, key(SCRIPT, b"a"), 1), Decision::Outdated));
    }

    #[test]
    fn the_encoding_is_stable() {
        let only =
            |name: &[u8]| Snapshot { version: 3, rights_version: 2, entries: [(name.into(), [255].into())].into() };
        let encoded = json!({ "version": 3, "rights_version": 2, "edits": { "61": null, "62": "ff" } });
        assert_eq!(only(b"b").to_json(&only(b"a")), encoded);
        assert_eq!(Snapshot::from_json(&encoded, &only(b"a")), Some(only(b"b")));
    }
}
