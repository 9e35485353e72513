//! What `WAIT` must know about a connection's writes: which groups have them, and whether a failover
//! may have lost some that were acknowledged below `sync`.

use std::collections::BTreeSet;

use corering_engine::raft::Term;
use corering_groups::GroupId;

/// The data groups that may have writes of a connection.
#[derive(Clone, Default, Debug)]
pub struct UsedGroups {
    pub known: BTreeSet<GroupId>,
    /// A coordinator may have passed writes on to any other group.
    pub may_be_any: bool,
}

#[derive(Clone, Copy, Default, Debug)]
pub struct UnsyncedWrites {
    /// The term whose leader has acknowledged the last of them.
    term: Option<Term>,
    /// An earlier leader has acknowledged some, and no WAIT has reported that yet.
    has_earlier: bool,
}

impl UnsyncedWrites {
    pub fn record(&mut self, term: Term) {
        *self = UnsyncedWrites { term: Some(term), has_earlier: self.may_be_lost(term) };
    }

    pub fn is_empty(self) -> bool {
        self.term.is_none() && !self.has_earlier
    }

    pub fn on_synced(&mut self) {
        self.term = None;
    }

    pub fn on_leader_lost(&mut self) {
        self.has_earlier |= self.term.take().is_some();
    }

    /// Whether the leader of `term` may lack some.
    pub fn may_be_lost(self, term: Term) -> bool {
        self.has_earlier || self.term.is_some_and(|own| own != term)
    }

    /// The leader of `term` has told the client so.
    pub fn on_reported(&mut self, term: Term) {
        *self = UnsyncedWrites { term: self.term.filter(|own| *own == term), has_earlier: false };
    }
}
