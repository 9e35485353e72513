//! The restrictions of users that transactions hold (docs/internals/catalog.md).
//!
//! Guards: a restriction ends with its transaction, or with the node that runs it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use corering_engine::raft::RaftGroup as _;
use parking_lot::Mutex;

use super::Catalog;
use super::snapshot::{Bytes, Edits, RESTRICTION, Snapshot, key};
use crate::identity::random_bytes;
use crate::members::since_last_contact;
use crate::node::Node;

/// A silent node may still finish its transaction. Meanwhile, a user whose password it changes cannot log in.
const SILENT_FAILOVERS_MAX: u32 = 40;

/// The keys of the restrictions that this process has handed out.
#[derive(Default)]
pub(super) struct HeldRestrictions(Mutex<BTreeMap<Bytes, Weak<()>>>);

/// The key of a restriction. Its entry is deleted soon after this is dropped.
pub struct RestrictionKey {
    pub key: Bytes,
    _held: Arc<()>,
}

impl Catalog {
    /// `None` until this node finds itself in the member list.
    pub fn new_restriction_key(&self) -> Option<RestrictionKey> {
        let id = [&self.own_number()?.to_be_bytes()[..], &random_bytes::<8>()].concat();
        let (key, held) = (key(RESTRICTION, &id), Arc::default());
        let mut all = self.restrictions.0.lock();
        all.retain(|_, held| held.strong_count() > 0);
        all.insert(Arc::clone(&key), Arc::downgrade(&held));
        Some(RestrictionKey { key, _held: held })
    }
}

/// Deletes this node's restrictions that nothing holds. The leader also deletes those of lost nodes.
pub(super) fn lift_abandoned(node: &Node, current: &Snapshot) -> Edits {
    let is_abandoned = |id: &[u8]| {
        let owner = id.first_chunk().copied().map(u16::from_be_bytes);
        if owner == node.catalog.own_number() {
            let held = node.catalog.restrictions.0.lock();
            return held.get(&key(RESTRICTION, id)).is_none_or(|held| held.strong_count() == 0);
        }
        let status = node.root_group.status();
        let member = status.members.iter().find(|member| Some(member.node.0) == owner);
        let is_lost = |silence| silence > SILENT_FAILOVERS_MAX * node.failover;
        node.client().is_some() && member.is_none_or(|it| since_last_contact(&status, it.id).is_some_and(is_lost))
    };
    let abandoned = current.with_prefix(RESTRICTION).filter(|(id, _)| is_abandoned(id));
    abandoned.map(|(id, _)| (key(RESTRICTION, id), None)).collect()
}
