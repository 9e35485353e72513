//! The catalog's records of the nodes' configurations, and their encoding as entries.

use std::collections::{BTreeMap, BTreeSet};

use corering_engine::wire::Wire as _;

use super::Members;
use super::derived::{join, split};
use crate::catalog::snapshot::{Bytes, Edits, Entries, Snapshot, diff, set};

/// Followed by the node's number in two bytes, and the key of a user or a setting.
const CONFIGURED: &[u8] = b"catalog/configured/";
/// Likewise. The value is a [`PendingEdit`].
const EDITED: &[u8] = b"catalog/edited/";
/// Likewise, without a value, for [`State::applied`].
const APPLIED: &[u8] = b"catalog/applied/";
/// In place of a node's number, for [`State::common`].
const ALL_NODES: u16 = u16::MAX;

/// A node has restarted with another value for a user or a setting, which not all nodes have yet.
#[derive(Clone)]
pub struct PendingEdit {
    /// In its configuration, before the edit.
    pub former: Option<Bytes>,
    /// The cluster's value at the restart. It reveals the commands of older releases, which cancel no edit.
    pub replaces: Option<Bytes>,
}

/// All entries are [`split`].
#[derive(Clone)]
pub struct State {
    /// The users and settings in effect.
    pub current: Entries,
    /// The last values that all nodes had in common, or that `ACL LOAD` has read.
    pub common: Entries,
    pub records: BTreeMap<u16, Entries>,
    pub pending: BTreeMap<(u16, Bytes), PendingEdit>,
    /// The lines of ACL files that have taken effect, but are not common. A copy of one is no edit.
    pub applied: BTreeSet<(u16, Bytes)>,
}

pub fn has_records(snapshot: &Snapshot) -> bool {
    snapshot.with_prefix(CONFIGURED).next().is_some()
}

pub fn has_pending_edits(snapshot: &Snapshot) -> bool {
    snapshot.with_prefix(EDITED).next().is_some()
}

impl State {
    /// Returns the edits of the catalog that store `change`.
    pub fn edit(snapshot: &Snapshot, change: impl FnOnce(&mut State)) -> Edits {
        let mut state = State::decode(snapshot);
        let before = state.clone().encode();
        change(&mut state);
        diff(&before, &state.encode())
    }

    /// Adds to `edits` a `change` of the state that they lead to.
    pub fn amend(snapshot: &Snapshot, edits: &mut Edits, change: impl FnOnce(&mut State)) {
        let mut next = snapshot.clone();
        next.apply(edits.clone());
        edits.extend(State::edit(&next, change));
    }

    /// Whether another member's ACL file has this value, and it has taken effect.
    pub fn is_copy(&self, members: &Members, name: &Bytes, value: Option<&Bytes>) -> bool {
        let mut sources = members.others.iter().filter(|node| self.applied.contains(&(**node, name.clone())));
        value.is_some() && sources.any(|node| self.records.get(node).is_some_and(|record| record.get(name) == value))
    }

    /// Records a value of a node's ACL file that has taken effect.
    pub fn record_applied(&mut self, node: u16, name: Bytes, value: Option<Bytes>) {
        set(self.records.entry(node).or_default(), name.clone(), value);
        self.pending.remove(&(node, name.clone()));
        self.applied.insert((node, name));
    }

    fn decode(snapshot: &Snapshot) -> State {
        let by_node = |prefix| {
            snapshot.with_prefix(prefix).filter_map(|(key, value)| {
                let (node, name) = key.split_first_chunk()?;
                Some((u16::from_be_bytes(*node), Bytes::from(name), value))
            })
        };
        let mut records = BTreeMap::<u16, Entries>::new();
        for (node, name, value) in by_node(CONFIGURED) {
            records.entry(node).or_default().insert(name, value.clone());
        }
        let pending = by_node(EDITED).filter_map(|(node, name, value)| {
            let (former, replaces) = <(Option<&[u8]>, Option<&[u8]>)>::from_wire(value)?;
            Some(((node, name), PendingEdit { former: former.map(Bytes::from), replaces: replaces.map(Bytes::from) }))
        });
        State {
            current: split(snapshot.rights_only().entries),
            common: split(records.remove(&ALL_NODES).unwrap_or_default()),
            records: records.into_iter().map(|(node, record)| (node, split(record))).collect(),
            pending: pending.collect(),
            applied: by_node(APPLIED).map(|(node, name, _)| (node, name)).collect(),
        }
    }

    fn encode(self) -> Entries {
        let key = |prefix, node: u16, name: Bytes| Bytes::from([prefix, &node.to_be_bytes()[..], &name].concat());
        let mut entries = join(self.current);
        for (node, record) in self.records.into_iter().chain([(ALL_NODES, self.common)]) {
            entries.extend(join(record).into_iter().map(|(name, value)| (key(CONFIGURED, node, name), value)));
        }
        for ((node, name), PendingEdit { former, replaces }) in self.pending {
            entries.insert(key(EDITED, node, name), (former.as_deref(), replaces.as_deref()).to_wire().into());
        }
        entries.extend(self.applied.into_iter().map(|(node, name)| (key(APPLIED, node, name), Bytes::default())));
        entries
    }
}
