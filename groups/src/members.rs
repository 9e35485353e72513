//! The next step of a data group's leader towards its order. No I/O.
//!
//! Guards: a voter leaves only if a replica that has caught up replaces it, or if the group has more
//! voters than `replicas`. In both cases a quorum of the new voters has caught up.
//! Leaves to the engine: promoting learners while voters are missing, and replacing rebuilt replicas.

use corering_engine::raft::{Member, Members, RaftStatus, ReplicaId};
use corering_engine::runtime::peers::NodeId;

use crate::placement::Move;
use crate::report::Order;

#[derive(PartialEq, Eq, Debug)]
pub enum Step {
    Change(Members),
    Transfer(ReplicaId),
}

/// A transfer waits while its target is `lagging`. A leader on a `leaving` node takes any other target.
pub fn next_step(
    status: &RaftStatus,
    order: Order,
    lagging: &[ReplicaId],
    leaving: &[NodeId],
    is_caught_up: impl Fn(&Member) -> bool,
) -> Option<Step> {
    let mut ready = status.members.iter().filter(|member| member.id != status.id && is_caught_up(member));
    let mut successors = ready.clone().filter(|member| member.is_voter && !lagging.contains(&member.id));
    match order {
        Order::Split(_) | Order::Move(Move { from: None, .. }) => None,
        Order::Lead { to, .. } => {
            let is_leaving = status.members.iter().any(|it| it.id == status.id && leaving.contains(&it.node));
            let may_substitute =
                is_leaving && status.members.iter().any(|it| it.node == to && lagging.contains(&it.id));
            successors
                .find(|it| it.node == to || may_substitute && !leaving.contains(&it.node))
                .map(|it| Step::Transfer(it.id))
        }
        Order::Move(Move { from: Some(from), to, .. }) => {
            let has_voter = |node| status.members.iter().any(|member| member.node == node && member.is_voter);
            let new = ready.clone().find(|member| member.node == to && !has_voter(to))?;
            let leads = status.members.iter().any(|member| member.node == from && member.id == status.id);
            // The removal of the leader would cost an election timeout.
            if leads && ready.any(|member| member.is_voter) {
                return successors.next().map(|successor| Step::Transfer(successor.id));
            }
            let mut next: Members = status.members.iter().filter(|member| member.node != from).cloned().collect();
            next.iter_mut().for_each(|member| member.is_voter |= member.id == new.id && has_voter(from));
            (has_quorum(&next, &is_caught_up) && next != status.members).then_some(Step::Change(next))
        }
    }
}

fn has_quorum(members: &Members, is_caught_up: impl Fn(&Member) -> bool) -> bool {
    let voters = || members.iter().filter(|member| member.is_voter);
    2 * voters().filter(|voter| is_caught_up(voter)).count() > voters().count()
}

/// The members without one follower, if a voter is on a leaving node and there are more than `replicas`.
pub fn without_surplus(
    status: &RaftStatus,
    replicas: usize,
    is_leaving: impl Fn(NodeId) -> bool,
    is_caught_up: impl Fn(&Member) -> bool,
) -> Option<Members> {
    let voters = status.members.iter().filter(|member| member.is_voter);
    if voters.clone().count() <= replicas || !voters.clone().any(|voter| is_leaving(voter.node)) {
        return None;
    }
    // A silent voter goes before one that works, which can still be replaced.
    let candidates = voters.filter(|it| it.id != status.id && (is_leaving(it.node) || !is_caught_up(it)));
    let surplus = candidates.min_by_key(|it| (is_caught_up(it), !is_leaving(it.node)))?;
    let next: Members = status.members.iter().filter(|member| member.node != surplus.node).cloned().collect();
    has_quorum(&next, is_caught_up).then_some(next)
}

/// The members without the learners that an abandoned move has left, if there are any.
pub fn without_strays(members: &Members, order: Option<Order>, replicas: usize) -> Option<Members> {
    let voters = || members.iter().filter(|member| member.is_voter);
    let is_wanted = |member: &&Member| {
        voters().any(|voter| voter.node == member.node) || order.and_then(Order::receiver) == Some(member.node)
    };
    let next: Members = members.iter().filter(is_wanted).cloned().collect();
    (voters().count() >= replicas && next.len() < members.len()).then_some(next)
}

#[cfg(test)]
mod tests {
    use corering_engine::raft::{LogIndex, Term};

    use super::*;
    use crate::GroupId;

    /// Node 0 leads, and the last node is a learner.
    fn status(voters: u16) -> RaftStatus {
        let member =
            |n: u16| Member { id: ReplicaId(n.into()), node: NodeId(n), is_voter: n < voters, metadata: [].into() };
        RaftStatus {
            id: ReplicaId(0),
            term: Term(1),
            leader: Some(ReplicaId(0)),
            members: (0..=voters).map(member).collect(),
            log_range: (LogIndex::ZERO, LogIndex::ZERO),
            durable_index: LogIndex::ZERO,
            commit_index: LogIndex::ZERO,
            match_indexes: Vec::new(),
            since_last_contact: Vec::new(),
        }
    }

    #[test]
    fn a_surplus_voter_is_dropped_only_if_one_leaves_and_a_quorum_stays() {
        for (voters, leaving, behind, dropped) in [
            (5, &[][..], &[4][..], None),
            (5, &[0, 5], &[], None),
            (5, &[3], &[], Some(3)),
            (5, &[3], &[4], Some(4)),
            (5, &[4], &[2, 4], Some(4)),
            (5, &[3], &[1, 2, 4], None),
            (5, &[2, 3, 4], &[3, 4], Some(3)),
            (4, &[3], &[], Some(3)),
            (3, &[2], &[], None),
        ] {
            let (is_leaving, is_caught_up) =
                (|node: NodeId| leaving.contains(&node.0), |member: &Member| !behind.contains(&member.node.0));
            let next = without_surplus(&status(voters), 3, is_leaving, is_caught_up);
            let next = next.map(|members| Vec::from_iter(members.iter().map(|member| member.node.0)));
            let expected = dropped.map(|dropped| Vec::from_iter((0..=voters).filter(|node| *node != dropped)));
            assert_eq!(next, expected, "{voters} voters, leaving {leaving:?}, behind {behind:?}");
        }
    }

    #[test]
    fn no_order_transfers_the_leadership_to_a_lagging_replica() {
        let status = status(3);
        let lead = Order::Lead { group: GroupId(0), to: NodeId(1) };
        let leave = Order::Move(Move { group: GroupId(0), from: Some(NodeId(0)), to: NodeId(3) });
        for (order, lagging, leaving, target) in [
            (lead, &[2][..], &[][..], Some(1)),
            (lead, &[1], &[], None),
            (lead, &[1], &[NodeId(0)], Some(2)),
            (lead, &[1], &[NodeId(0), NodeId(2)], None),
            (leave, &[], &[], Some(1)),
            (leave, &[1], &[], Some(2)),
            (leave, &[1, 2], &[], None),
        ] {
            let ids = Vec::from_iter(lagging.iter().copied().map(ReplicaId));
            let expected = target.map(|id| Step::Transfer(ReplicaId(id)));
            assert_eq!(next_step(&status, order, &ids, leaving, |_| true), expected, "{order:?} beside {lagging:?}");
        }
    }
}
