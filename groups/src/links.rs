//! Exchanges the nodes' link states, and moves leaders away from broken links.
//!
//! Guards: each leader decides for itself, because the balancer's orders may not reach it. The states
//! use Raft's connections, so a leader has those of all voters to which it could hand over.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use corering_engine::raft::{Member, RaftGroup as _, ReplicaId};
use corering_engine::runtime::peers::NodeId;

use crate::canary::{Canary, planted};
use crate::frames::Message;
use crate::link_table::{Link, LinkState, LinkTable};
use crate::placement::Move;
use crate::report::Order;
use crate::{GroupId, Groups};

/// In failover timeouts: by how much nodes may differ in noticing that reports end or resume.
const REPORTS_AGREE: u64 = 4;
/// In failover timeouts: the pause between two transfers of a group to the same node, which doubles each time.
/// A transfer can time out under load, but a node with a slow disk hands the group back every time.
const TRANSFER_PAUSE_MIN: u64 = 2;
const TRANSFER_PAUSE_MAX: u64 = 20;
/// A stopped node's state must expire before failing health checks count as a broken link.
const INTERVAL_MAX: Duration = Duration::from_millis(400);
/// In intervals.
const EXPIRES_AFTER: u64 = 8;

#[derive(Default)]
pub(crate) struct Links {
    table: LinkTable,
    /// What the health checks have found.
    checked: LinkState,
    sent: LinkState,
    due_ns: u64,
    /// For each leadership that this node recently gave to another because of a broken link.
    pauses: BTreeMap<(GroupId, NodeId), TransferPause>,
}

#[derive(Default)]
struct TransferPause {
    failovers: u64,
    ends_ns: u64,
}

impl Groups {
    /// The pairs of running nodes of which the first misses the second, as far as this node knows.
    /// A node that accepts no connections is paired with itself.
    pub fn broken_links(&self) -> Vec<Link> {
        self.links.lock().table.broken(self.now_ns())
    }

    /// The ends of the broken links. A leader there would soon hand over to a better connected node.
    pub fn nodes_to_avoid(&self) -> BTreeSet<NodeId> {
        self.broken_links().into_iter().flat_map(<[NodeId; 2]>::from).collect()
    }

    /// The links that have just failed, or whose node has just returned. No promise may rely on them.
    pub fn unconfirmed_links(&self) -> Vec<Link> {
        self.links.lock().table.unconfirmed(self.now_ns())
    }

    /// Names the nodes to which this one cannot connect, and those that cannot connect to it.
    pub fn note_health_checks(&self, unreachable: Vec<NodeId>, missed_by: Vec<NodeId>) {
        let checked = LinkState { unheard: Vec::new(), unreachable, missed_by };
        if std::mem::replace(&mut self.links.lock().checked, checked.clone()) != checked {
            self.changed.set();
        }
    }

    pub(crate) fn link_state_interval(&self) -> Duration {
        INTERVAL_MAX.min(self.config.raft.failover / 2)
    }

    pub(crate) fn on_link_state(&self, from: NodeId, state: LinkState) {
        let expires_ns = self.now_ns() + EXPIRES_AFTER * self.link_state_interval().as_nanos() as u64;
        self.links.lock().table.record(from, state, expires_ns);
        if !self.is_grown() {
            self.changed.set();
        }
    }

    /// Sends this node's state if it has changed, and regularly while any node has trouble. Returns whether one has.
    pub(crate) fn exchange_link_states(&self, members: &[Member]) -> bool {
        let Some(own) = self.own_node() else { return false };
        let (mut nodes, now_ns) = (Vec::from_iter(members.iter().map(|member| member.node)), self.now_ns());
        // A node that is being rebuilt is listed twice.
        nodes.sort_unstable();
        nodes.dedup();
        let peers = nodes.iter().copied().filter(|node| *node != own);
        let is_unheard = |node: &NodeId| self.is_grown() && !self.is_reporting(&self.view.lock(), *node);
        let unheard = peers.clone().filter(is_unheard).collect();

        let mut links = self.links.lock();
        links.table.retain(&nodes, now_ns);
        let misses_own = |node: &NodeId| links.checked.missed_by.contains(node) || links.table.misses((*node, own));
        let missed_by = peers.clone().filter(misses_own).collect();
        let state = LinkState { unheard, unreachable: links.checked.unreachable.clone(), missed_by };
        links.table.record(own, state.clone(), u64::MAX);
        links.table.update_timers(now_ns, REPORTS_AGREE * self.failover_ns());
        let has_trouble = links.table.has_trouble();
        if state != links.sent || has_trouble && now_ns >= links.due_ns {
            (links.sent, links.due_ns) = (state.clone(), now_ns + self.link_state_interval().as_nanos() as u64);
            drop(links);
            peers.for_each(|node| self.send(node, Message::LinkState(state.clone())));
        }
        has_trouble
    }

    /// At a group's leader: the better connected voter to which it must now hand over. A drained node is
    /// the last resort, unless its replica is being replaced.
    pub fn successor_at_broken_link(&self, group: GroupId, can_lead: impl Fn(&Member) -> bool) -> Option<ReplicaId> {
        let (own, now_ns) = (self.own_node()?, self.now_ns());
        if !self.links.lock().table.is_at_broken_link(own, now_ns) {
            return None;
        }
        self.links.lock().pauses.retain(|_, pause| now_ns < pause.ends_ns + TRANSFER_PAUSE_MAX * self.failover_ns());
        let (replica, view, nodes) = (self.replica(group)?, self.view(), self.root.raft.status().members);
        let status = replica.raft.status();
        let unready = replica.unready(&status);
        let replaced = self.order_for(group).and_then(|order| match order {
            Order::Move(Move { from, .. }) => from,
            Order::Split(_) | Order::Lead { .. } => None,
        });
        let stays = |node| nodes.iter().any(|it| it.node == node && self.env.may_hold_data(it));
        let may_lead = |member: &&Member| {
            can_lead(member)
                && self.links.lock().pauses.get(&(group, member.node)).is_none_or(|pause| pause.ends_ns <= now_ns)
                && unready.iter().all(|(id, _)| *id != member.id)
                && (stays(member.node) || replaced != Some(member.node))
        };
        let voters = status.members.iter().filter(|member| member.is_voter);
        let voting_nodes = Vec::from_iter(voters.clone().map(|member| member.node));
        let rank = |node| self.links.lock().table.rank(node, &voting_nodes);
        let led = |node| view.groups.values().filter(|group| group.leader == Some(node)).count();
        let merit = |it: &&Member| (rank(it.node), stays(it.node), Reverse((led(it.node), it.id)));
        let best = voters.filter(may_lead).max_by_key(merit)?;
        if rank(best.node) <= rank(own) || planted(Canary::LeadAtBrokenLink) {
            return None;
        }
        self.pause_transfers(group, best.node);
        let of_group = if self.is_grown() { format!(" of group {group}") } else { String::new() };
        tracing::warn!("transferring the leadership{of_group}, because a link of this node is broken");
        Some(best.id)
    }

    fn pause_transfers(&self, group: GroupId, to: NodeId) {
        let mut links = self.links.lock();
        let pause = links.pauses.entry((group, to)).or_default();
        pause.failovers = (2 * pause.failovers).clamp(TRANSFER_PAUSE_MIN, TRANSFER_PAUSE_MAX);
        pause.ends_ns = self.now_ns() + pause.failovers * self.failover_ns();
    }
}
