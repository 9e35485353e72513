//! Broken links between running nodes, and the leadership transfers that avoid them.
//!
//! Guards: each leader decides for itself, because the balancer's orders may not reach it. It makes
//! way only for a node with fewer broken links, so the transfers come to an end.

use std::collections::{BTreeMap, BTreeSet};

use corering_engine::raft::{Member, RaftGroup as _, ReplicaId};
use corering_engine::runtime::peers::NodeId;

use crate::canary::{Canary, planted};
use crate::{GroupId, Groups};

/// In failover timeouts: nodes notice a death or a return at different times, which is no broken link.
const BROKEN_AFTER: u64 = 4;
/// In failover timeouts: the pause between two transfers of a group. A node with a slow disk hands it back.
const TRANSFER_PAUSE: u64 = 20;

pub(crate) type Link = (NodeId, NodeId);

#[derive(Default)]
pub(crate) struct Links {
    /// Since when the first node has not heard the second, although some node does.
    unheard_since_ns: BTreeMap<Link, u64>,
    /// When this node last gave up a leadership because of them.
    transferred_ns: BTreeMap<GroupId, u64>,
}

/// The number of nodes whose clients `node` could not serve. A link to itself stands for all.
fn count_cut_off(broken: &[Link], node: NodeId) -> usize {
    let far_ends = broken.iter().filter_map(|&(one, other)| match node {
        _ if node == one => Some(other),
        _ => (node == other).then_some(one),
    });
    if broken.contains(&(node, node)) { usize::MAX } else { BTreeSet::from_iter(far_ends).len() }
}

impl Groups {
    /// The pairs of running nodes of which the first does not hear the second, as far as this node knows.
    pub fn broken_links(&self) -> Vec<Link> {
        let is_lasting = |since_ns: u64| self.now_ns() >= since_ns + BROKEN_AFTER * self.failover_ns();
        let links = self.links.lock();
        links.unheard_since_ns.iter().filter(|(_, since_ns)| is_lasting(**since_ns)).map(|(link, _)| *link).collect()
    }

    pub(crate) fn note_unheard_nodes(&self) {
        let unheard = Vec::from_iter(self.view.lock().unheard_links());
        let since_ns = &mut self.links.lock().unheard_since_ns;
        let since = |link: Link| (link, since_ns.get(&link).copied().unwrap_or(self.now_ns()));
        *since_ns = unheard.into_iter().map(since).collect();
    }

    /// At a group's leader: the voter to which it must now hand over, because that has fewer broken links.
    pub(crate) fn successor_at_broken_link(
        &self,
        group: GroupId,
        is_caught_up: impl Fn(&Member) -> bool,
    ) -> Option<ReplicaId> {
        let broken = self.broken_links();
        let own = count_cut_off(&broken, self.own_node()?);
        let is_recent = |at_ns: &u64| self.now_ns() < at_ns + TRANSFER_PAUSE * self.failover_ns();
        if own == 0 || self.links.lock().transferred_ns.get(&group).is_some_and(is_recent) {
            return None;
        }
        let (replica, view, nodes) = (self.replica(group)?, self.view(), self.root.raft.status().members);
        let status = replica.raft.status();
        let unready = replica.unready(&status);
        let may_lead = |member: &&Member| {
            member.is_voter
                && is_caught_up(member)
                && self.is_reporting(&view, member.node)
                && unready.iter().all(|(id, _)| *id != member.id)
                && nodes.iter().any(|it| it.node == member.node && self.env.may_hold_data(it))
        };
        let led = |node| view.groups.values().filter(|group| group.leader == Some(node)).count();
        let ranked =
            status.members.iter().filter(may_lead).map(|it| (count_cut_off(&broken, it.node), led(it.node), it.id));
        let (.., successor) =
            ranked.min().filter(|(cut_off, ..)| *cut_off < own && !planted(Canary::LeadAtBrokenLink))?;
        self.links.lock().transferred_ns.insert(group, self.now_ns());
        tracing::warn!("transferring the leadership of group {group}, because a link of this node is broken");
        Some(successor)
    }
}
