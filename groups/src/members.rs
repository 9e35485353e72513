//! The next step of a data group's leader towards its order. No I/O.
//!
//! Guards: a voter is only ever replaced, by a replica that has caught up, and only if a quorum of
//! the new voters has too.
//! Leaves to the engine: promoting learners while voters are missing, and replacing rebuilt replicas.

use corering_engine::raft::{Member, Members, RaftStatus, ReplicaId};

use crate::placement::Move;
use crate::report::Order;

#[derive(PartialEq, Eq, Debug)]
pub enum Step {
    Change(Members),
    Transfer(ReplicaId),
}

pub fn next_step(status: &RaftStatus, order: Order, is_caught_up: impl Fn(&Member) -> bool) -> Option<Step> {
    let mut ready = status.members.iter().filter(|member| member.id != status.id && is_caught_up(member));
    match order {
        Order::Split(_) | Order::Move(Move { from: None, .. }) => None,
        Order::Lead { to, .. } => ready.find(|it| it.node == to && it.is_voter).map(|it| Step::Transfer(it.id)),
        Order::Move(Move { from: Some(from), to, .. }) => {
            let has_voter = |node| status.members.iter().any(|member| member.node == node && member.is_voter);
            let new = ready.clone().find(|member| member.node == to && !has_voter(to))?;
            let leads = status.members.iter().any(|member| member.node == from && member.id == status.id);
            // The removal of the leader would cost an election timeout.
            if let Some(successor) = ready.find(|member| member.is_voter && leads) {
                return Some(Step::Transfer(successor.id));
            }
            let mut next: Members = status.members.iter().filter(|member| member.node != from).cloned().collect();
            next.iter_mut().for_each(|member| member.is_voter |= member.id == new.id && has_voter(from));
            let voters = || next.iter().filter(|member| member.is_voter);
            let has_quorum = 2 * voters().filter(|voter| is_caught_up(voter)).count() > voters().count();
            (has_quorum && next != status.members).then_some(Step::Change(next))
        }
    }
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
