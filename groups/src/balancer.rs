//! The balancer, which the root group's leader runs: it turns the placement's steps into orders.
//!
//! Guards: one split at a time, one order for a group, and one snapshot to and from each node.
//! Crash leaves: nothing. The next leader plans anew, and a group drops a learner that no order wants.

use std::collections::BTreeMap;

use corering_engine::raft::RaftGroup as _;
use corering_engine::runtime::peers::NodeId;
use corering_engine::slots::{SLOTS, SlotRange};

use crate::load::LoadMeter;
use crate::placement::{Group, Layout, Move, Node, NodeState, groups_wanted};
use crate::report::{Order, Policy};
use crate::{GroupId, GroupView, Groups, View};

/// No group splits while one of its nodes has this many replicas.
const REPLICAS_PER_NODE_MAX: usize = 32;
const PLAN_LEN_MAX: usize = 64;
/// Added to each slot's bytes, so that memtables do not matter: 1 GiB for the whole cluster.
const SLOT_BYTES_MIN: f64 = 65_536.0;
/// In failover timeouts: how long a split or a leadership transfer is tried, and the pause before
/// the same transfer is ordered again. A leader with a slow disk hands its leadership back.
const ORDER_TIMEOUT: u64 = 20;
/// In failover timeouts: that pause if the leader is leaving, because an operator is waiting.
const LEAVING_PAUSE: u64 = 2;
/// In failover timeouts: the period over which the load is measured.
const LOAD_PERIOD: u64 = 30;

#[derive(Default)]
pub(crate) struct Balancer {
    /// The orders in force, and recent leadership transfers, with the times at which they were issued.
    orders: Vec<(Order, u64)>,
    recent: Vec<(Order, u64)>,
    /// The splits that an operator has asked for.
    requested: Vec<SlotRange>,
    /// When a member of the root group last reported with a working disk, or else was first seen.
    worked_at_ns: BTreeMap<NodeId, u64>,
    load: LoadMeter,
}

impl Balancer {
    pub fn orders(&self) -> Vec<Order> {
        self.orders.iter().map(|(order, _)| *order).collect()
    }

    /// Forgets all but when the nodes last worked, by which any group's leader finds a surplus voter dead.
    pub fn resign(&mut self) {
        *self = Balancer { worked_at_ns: std::mem::take(&mut self.worked_at_ns), ..Balancer::default() };
    }

    #[cfg(test)]
    pub fn insist_on(&mut self, order: Order, now_ns: u64) {
        self.orders = vec![(order, now_ns)];
    }
}

/// A group's slots, scaled by its bytes per slot relative to the cluster's. That ratio is rounded to
/// a power of two, so that compactions do not make replicas move back and forth.
fn weight(group: &GroupView, cluster_bytes: u64) -> u64 {
    let density = |bytes: u64, slots: u16| bytes as f64 / f64::from(slots) + SLOT_BYTES_MIN;
    let ratio = density(group.table_bytes, group.slots.len()) / density(cluster_bytes, SLOTS);
    (f64::from(group.slots.len()) * ratio.log2().round().exp2()).ceil() as u64
}

impl Groups {
    pub(crate) fn own_policy(&self) -> Policy {
        let crate::Config { replicas, groups_per_node, rebuild_after, .. } = self.config;
        Policy { replicas, groups_per_node, rebuild_after }
    }

    /// Where the nodes' settings differ, the value that moves the least data counts, whichever node leads.
    pub fn policy(&self, view: &View) -> Policy {
        view.nodes.values().map(|(report, _)| report.policy).fold(self.own_policy(), |all, one| Policy {
            replicas: all.replicas.min(one.replicas),
            groups_per_node: all.groups_per_node.min(one.groups_per_node),
            rebuild_after: all.rebuild_after.max(one.rebuild_after),
        })
    }

    /// Divides the free space among this node's replicas. Returns what they have not reserved.
    pub(crate) fn share_disk(&self) -> u64 {
        let replicas = self.data_replicas();
        replicas.iter().for_each(|replica| replica.monitor.share_disk(replicas.len()));
        self.root.monitor.spare_bytes(&self.config.raft, replicas.len())
    }

    /// The nodes, and the groups that have a leader.
    pub fn layout(&self, view: &View) -> Layout {
        let policy = self.policy(view);
        let (members, now_ns) = (self.root.raft.status().members, self.now_ns());
        // Their learners cannot vote again, so other nodes must replace them.
        let mut full = self.full_nodes(view);
        full.retain(|node| {
            let mut members = view.groups.values().map(|group| &group.members);
            members.any(|it| it.voters.len() < policy.replicas && it.learners.contains(node))
        });
        let faulty = self.nodes_with_faulty_disks();
        let distant = self.distant_nodes();
        let worked_at_ns = &mut self.balancer.lock().worked_at_ns;
        let nodes = members.iter().map(|member| {
            let (at_ns, report) = (worked_at_ns.entry(member.node).or_insert(now_ns), view.nodes.get(&member.node));
            let is_faulty = faulty.contains(&member.node);
            *at_ns = report.filter(|_| !is_faulty).map_or(0, |(_, at_ns)| *at_ns).max(*at_ns);
            let silent_ns = now_ns.saturating_sub(*at_ns);
            let state = match self.is_reporting(view, member.node) && !is_faulty {
                _ if !self.env.may_hold_data(member) => NodeState::Leaving,
                true if distant.contains(&member.node) => NodeState::Silent,
                true => NodeState::Active,
                false if u128::from(silent_ns) > policy.rebuild_after.as_nanos() => NodeState::Leaving,
                false => NodeState::Silent,
            };
            let (zone, spare_bytes) = report.map(|(it, _)| (it.zone.clone(), it.spare_bytes)).unwrap_or_default();
            // Each half of a split has yet to write its own tables.
            let halves = report.iter().flat_map(|(it, _)| &it.replicas).filter(|replica| !replica.is_pure);
            let spare_bytes = spare_bytes.saturating_sub(halves.map(|replica| replica.table_bytes / 2).sum());
            (member.node, Node { zone, state, spare_bytes: if full.contains(&member.node) { 0 } else { spare_bytes } })
        });
        let cluster_bytes = view.groups.values().map(|group| group.table_bytes).sum();
        let groups = view.groups.iter().filter_map(|(id, group)| {
            let mut replicas = group.members.voters.clone();
            let may_vote = |node: &&NodeId| !group.members.voters.contains(node) && !full.contains(node);
            let learners = group.members.learners.iter().filter(may_vote);
            replicas.extend(learners.take(policy.replicas.saturating_sub(replicas.len())));
            // Its log, and the reserve for that.
            let bytes = group.table_bytes + 8 * self.config.raft.segment_bytes;
            Some((*id, Group { weight: weight(group, cluster_bytes), bytes, replicas, leader: group.leader? }))
        });
        Layout { nodes: nodes.collect(), groups: groups.collect(), replicas_per_group: policy.replicas }
    }

    /// At the root group's leader: has a group halved as soon as it is ready for that.
    pub fn request_split(&self, slots: SlotRange) -> Result<(), String> {
        if !has_room(&self.view(), slots) {
            return Err(format!(
                "a group needs two slots to split, and nodes with fewer than {REPLICAS_PER_NODE_MAX} replicas"
            ));
        }
        if let Some(node) = too_full_to_split(&self.layout(&self.view()), slots)
            .filter(|_| !self.orders().contains(&Order::Split(slots)))
        {
            self.balancer.lock().requested.retain(|other| *other != slots);
            return Err(format!("node {node} has too little free space for a second copy of the group"));
        }
        let (view, mut balancer) = (self.view(), self.balancer.lock());
        let requested = &mut balancer.requested;
        if let Some(reason) = view.split_refusal(slots) {
            requested.retain(|other| *other != slots);
            return Err(reason.to_owned());
        }
        requested.extend((!requested.contains(&slots)).then_some(slots));
        Ok(())
    }

    /// The next steps, after the orders in force. Repairs come first, then splits, moves and leaders.
    pub fn plan(&self, view: &View, in_force: &[Order]) -> Vec<Order> {
        self.plan_for(view, self.layout(view), in_force)
    }

    /// If only a lack of free space has stopped the balancer: says which step it cannot take.
    pub fn space_shortage(&self, view: &View) -> Option<String> {
        // Disks are fuller for a while after a split.
        let is_compacting = |group: &GroupView| {
            !is_ready(view, Order::Split(group.slots))
                && group.members.voters.iter().all(|node| self.is_reporting(view, *node))
        };
        if !self.orders().is_empty() || view.groups.values().any(is_compacting) || !self.plan(view, &[]).is_empty() {
            return None;
        }
        let layout = self.layout(view);
        let order = *self.plan_without_space_limits(view).first()?;
        let node = if let Order::Split(slots) = order { too_full_to_split(&layout, slots) } else { order.receiver() }?;
        Some(format!("cannot {order}: node {node} has too little free space"))
    }

    pub fn plan_without_space_limits(&self, view: &View) -> Vec<Order> {
        let mut layout = self.layout(view);
        layout.nodes.values_mut().for_each(|node| node.spare_bytes = u64::MAX);
        self.plan_for(view, layout, &[])
    }

    fn plan_for(&self, view: &View, mut layout: Layout, in_force: &[Order]) -> Vec<Order> {
        let is_whole = layout.groups.len() == view.groups.len() && view.slot_map().is_complete();
        let is_healthy = is_whole && layout.nodes.values().all(|node| node.state != NodeState::Silent);
        let leader = self.next_leader(&layout).filter(|(group, to)| view.groups[group].members.voters.contains(to));
        let is_urgent = leader.is_some_and(|(group, _)| layout.has_leaving_leader(group));
        // Every node must reach every leader, which matters more than their even distribution.
        let leader = leader.filter(|_| is_urgent || self.broken_links().is_empty());
        let leader = leader.map(|(group, to)| Order::Lead { group, to });
        for order in in_force {
            if let Order::Move(step) = order {
                layout.apply(*step);
            }
        }
        let mut plan = Vec::from_iter(leader.filter(|_| is_urgent));
        plan.extend(moves(&mut layout, Layout::next_repair));
        if plan.is_empty() && is_healthy {
            plan.extend(self.due_splits(view, &layout).into_iter().map(Order::Split));
        }
        if plan.is_empty() && is_healthy {
            plan.extend(moves(&mut layout, Layout::next_balancing_move));
        }
        if plan.is_empty() && is_whole && in_force.is_empty() {
            plan.extend(leader.filter(|order| !matches!(order, Order::Lead { to, .. } if view.has_unready_voter(*to))));
        }
        plan.retain(|order| !in_force.contains(order) && !self.awaits_recovery(view, *order));
        plan
    }

    /// The next leadership transfer, to a node that would not hand the group back because of a broken link.
    fn next_leader(&self, layout: &Layout) -> Option<(GroupId, NodeId)> {
        let (mut connected, avoided) = (layout.clone(), self.nodes_to_avoid());
        for (_, node) in connected.nodes.iter_mut().filter(|(id, _)| avoided.contains(id)) {
            if node.state == NodeState::Active {
                node.state = NodeState::Silent;
            }
        }
        connected.next_leader()
    }

    /// The groups that are too large for this many nodes, or that an operator wants halved.
    fn wanted_splits(&self, view: &View, layout: &Layout) -> Vec<SlotRange> {
        let wanted = groups_wanted(layout.active().count(), self.policy(view).groups_per_node);
        let requested = self.balancer.lock().requested.clone();
        let is_wanted =
            |slots: &SlotRange| usize::from(slots.len()) > usize::from(SLOTS) / wanted || requested.contains(slots);
        view.groups.values().map(|group| group.slots).filter(is_wanted).collect()
    }

    fn due_splits(&self, view: &View, layout: &Layout) -> Vec<SlotRange> {
        let is_possible = |slots: &SlotRange| {
            has_room(view, *slots)
                && too_full_to_split(layout, *slots).is_none()
                && view.split_refusal(*slots).is_none()
        };
        self.wanted_splits(view, layout).into_iter().filter(is_possible).collect()
    }

    /// The reasons for which groups that should split do not.
    pub fn refused_splits<'a>(&self, view: &'a View) -> Vec<&'a str> {
        self.wanted_splits(view, &self.layout(view)).into_iter().filter_map(|slots| view.split_refusal(slots)).collect()
    }

    /// Drops the orders that are done or hopeless, and issues those that can start.
    pub(crate) fn balance(&self) {
        let (view, now_ns) = (self.view(), self.now_ns());
        let layout = self.layout(&view);
        let is_recent = |at_ns: u64| now_ns - at_ns < ORDER_TIMEOUT * self.failover_ns();
        let unfit = [self.nodes_with_faulty_disks(), self.distant_nodes()].concat();
        let held = Vec::from_iter(self.orders().into_iter().filter(|order| self.awaits_recovery(&view, *order)));
        let in_force = {
            let mut balancer = self.balancer.lock();
            balancer.requested.retain(|slots| view.groups.values().any(|group| group.slots == *slots));
            let pause =
                |order: &Order| if layout.has_leaving_leader(order.group()) { LEAVING_PAUSE } else { ORDER_TIMEOUT };
            balancer.recent.retain(|(order, at_ns)| now_ns - at_ns < pause(order) * self.failover_ns());
            let is_up = |node: &NodeId| self.is_reporting(&view, *node) && !unfit.contains(node);
            balancer.orders.retain(|(order, at_ns)| stays_in_force(&view, &layout, *order, is_recent(*at_ns), is_up));
            balancer.orders.retain(|(order, _)| !held.contains(order));
            balancer.orders()
        };
        let (plan, are_links_whole) = (self.plan(&view, &in_force), self.broken_links().is_empty());
        let Balancer { orders, recent, load, .. } = &mut *self.balancer.lock();
        let transfers = load.sample(&view, &layout, now_ns, LOAD_PERIOD * self.failover_ns());
        let may_lead = |(group, to): &(GroupId, NodeId)| {
            view.groups[group].members.voters.contains(to) && !view.has_unready_voter(*to)
        };
        let is_due = are_links_whole && plan.is_empty() && in_force.is_empty() && transfers.iter().all(may_lead);
        for (group, to) in transfers.into_iter().filter(|_| is_due) {
            tracing::info!("balancing the load: {}", Order::Lead { group, to });
            orders.push((Order::Lead { group, to }, now_ns));
        }
        for (at, order) in plan.iter().copied().enumerate() {
            // A later step of a group presumes the earlier ones.
            let is_first = plan[..at].iter().all(|earlier| earlier.group() != order.group());
            let is_free = orders.iter().all(|(other, _)| !conflicts(&view, order, *other));
            if is_first && is_free && is_ready(&view, order) && recent.iter().all(|(other, _)| *other != order) {
                tracing::info!("balancing: {order}");
                orders.push((order, now_ns));
                if let Order::Lead { group, .. } = order {
                    // The present leader has not handed the group back, so it may get it again.
                    let kept = view.groups[&group].leader.map(|to| Order::Lead { group, to });
                    recent.retain(|(other, _)| Some(*other) != kept);
                    recent.push((order, now_ns));
                }
            }
        }
    }
}

/// A group has one order at a time, so one that waits for a lost node would delay its repair.
fn stays_in_force(
    view: &View,
    layout: &Layout,
    order: Order,
    is_recent: bool,
    is_up: impl Fn(&NodeId) -> bool,
) -> bool {
    let Some(GroupView { slots, leader, members, .. }) = view.groups.get(&order.group()) else { return false };
    match order {
        Order::Split(ordered) => {
            *slots == ordered
                && is_recent
                && view.split_refusal(ordered).is_none()
                && (members.voters.iter().all(is_up) || layout.next_repair().is_none())
        }
        Order::Lead { group, to } => {
            // Only one is in force at a time, and its target may take long to apply its log.
            let delays_drain = !layout.has_leaving_leader(group)
                && layout.next_leader().is_some_and(|(next, _)| layout.has_leaving_leader(next));
            *leader != Some(to) && is_recent && is_up(&to) && members.voters.contains(&to) && !delays_drain
        }
        Order::Move(Move { from, to, .. }) => {
            let is_open =
                from.map_or(!members.contains(to), |from| members.contains(from) && !members.voters.contains(&to));
            is_open && layout.state(to) == NodeState::Active && layout.has_space(to, 1)
        }
    }
}

fn moves(layout: &mut Layout, next: fn(&Layout) -> Option<Move>) -> impl Iterator<Item = Order> {
    std::iter::from_fn(move || next(layout).inspect(|step| layout.apply(*step))).map(Order::Move).take(PLAN_LEN_MAX)
}

fn has_room(view: &View, slots: SlotRange) -> bool {
    let mut voters = view.groups.get(&GroupId::of(slots)).into_iter().flat_map(|group| &group.members.voters);
    slots.len() > 1 && voters.all(|node| view.replica_count(*node) < REPLICAS_PER_NODE_MAX)
}

fn too_full_to_split(layout: &Layout, slots: SlotRange) -> Option<NodeId> {
    let group = layout.groups.get(&GroupId::of(slots))?;
    group
        .replicas
        .iter()
        .copied()
        .find(|node| layout.state(*node) == NodeState::Active && !layout.has_space(*node, group.bytes))
}

fn conflicts(view: &View, order: Order, other: Order) -> bool {
    let sender = |step: Move| view.groups[&step.group].leader;
    order.group() == other.group()
        || match (order, other) {
            (Order::Move(one), Order::Move(other)) => one.to == other.to || sender(one) == sender(other),
            (one, other) => std::mem::discriminant(&one) == std::mem::discriminant(&other),
        }
}

/// The compactions after a split must be done: the next split would pause for them, and a move would
/// send foreign keys.
fn is_ready(view: &View, order: Order) -> bool {
    let GroupView { slots, leader, members, .. } = &view.groups[&order.group()];
    match order {
        Order::Split(_) => members.voters.iter().all(|node| view.is_pure(*node, *slots)),
        Order::Move(_) => leader.is_some_and(|leader| view.is_pure(leader, *slots)),
        Order::Lead { .. } => true,
    }
}

#[cfg(test)]
mod tests {
    use corering_engine::raft::Term;

    use super::*;
    use crate::placement::tests::three_nodes;
    use crate::report::Membership;

    #[test]
    fn an_order_that_waits_for_a_lost_node_gives_way_to_the_repair() {
        let (group, slots, lost, mut layout) = (GroupId(0), SlotRange::ALL, NodeId(2), three_nodes(0));
        layout.nodes.insert(NodeId(3), layout.nodes[&lost].clone());
        let members = Membership { voters: layout.groups[&group].replicas.clone(), ..Membership::default() };
        let mut view = View::default();
        view.groups.insert(
            group,
            GroupView { slots, term: Term(1), is_established: true, leader: Some(NodeId(0)), members, table_bytes: 0 },
        );
        let orders = [Order::Split(slots), Order::Lead { group, to: lost }, Order::Lead { group, to: NodeId(1) }];
        for (state, stay) in [
            (NodeState::Active, [true, true, true]),
            (NodeState::Silent, [true, false, true]),
            (NodeState::Leaving, [false, false, true]),
        ] {
            layout.nodes.get_mut(&lost).unwrap().state = state;
            let is_up = |node: &NodeId| layout.state(*node) == NodeState::Active;
            assert_eq!(orders.map(|order| stays_in_force(&view, &layout, order, true, is_up)), stay, "{state:?}");
        }
        let mut draining = layout.clone();
        draining.groups.insert(GroupId(1), Group { leader: lost, ..layout.groups[&group].clone() });
        assert!(!stays_in_force(&view, &draining, orders[2], true, |_| true), "a leaving node leads another group");
        view.groups.get_mut(&group).unwrap().members.voters.retain(|voter| *voter != NodeId(1));
        assert!(!stays_in_force(&view, &layout, orders[2], true, |_| true), "its target has lost its vote");
    }
}
