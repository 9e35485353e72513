//! Raft membership (the configuration) and its quorums, including joint consensus.

use crate::{Member, Members, ReplicaId};

/// The members of a group. During a change of voters it also has the previous members (joint
/// consensus), and every decision needs a quorum of both.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Membership {
    pub members: Members,
    /// The members before the change of voters that is in progress.
    pub outgoing: Option<Members>,
}

fn voters(members: &[Member]) -> impl Iterator<Item = ReplicaId> + '_ {
    members.iter().filter(|member| member.is_voter).map(|member| member.id)
}

impl Membership {
    pub fn new(members: Members) -> Membership {
        Membership { members, outgoing: None }
    }

    fn outgoing_members(&self) -> &[Member] {
        self.outgoing.as_deref().unwrap_or_default()
    }

    pub fn is_voter(&self, id: ReplicaId) -> bool {
        voters(&self.members).chain(voters(self.outgoing_members())).any(|voter| voter == id)
    }

    /// All members to which entries are replicated.
    pub fn all_members(&self) -> impl Iterator<Item = &Member> {
        let removed =
            self.outgoing_members().iter().filter(|member| self.members.iter().all(|other| other.id != member.id));
        self.members.iter().chain(removed)
    }

    pub fn member(&self, id: ReplicaId) -> Option<&Member> {
        self.all_members().find(|member| member.id == id)
    }

    /// Whether this replica is the only voter.
    pub fn is_sole_voter(&self, id: ReplicaId) -> bool {
        self.is_voter(id) && voters(&self.members).chain(voters(self.outgoing_members())).all(|voter| voter == id)
    }

    /// The configuration that changes to these members. It is joint unless the voters stay the
    /// same.
    pub fn transition_to(&self, members: Members) -> Membership {
        let same_voters = voters(&members).eq(voters(&self.members));
        Membership { members, outgoing: (!same_voters).then(|| self.members.clone()) }
    }

    /// The largest value that a quorum has reached.
    pub fn quorum_value(&self, value_of: impl Fn(ReplicaId) -> u64) -> u64 {
        let incoming = majority_value(voters(&self.members).map(&value_of).collect());
        match &self.outgoing {
            Some(outgoing) => incoming.min(majority_value(voters(outgoing).map(&value_of).collect())),
            None => incoming,
        }
    }

    pub fn is_quorum(&self, predicate: impl Fn(ReplicaId) -> bool) -> bool {
        self.quorum_value(|id| u64::from(predicate(id))) == 1
    }
}

fn majority_value(mut values: Vec<u64>) -> u64 {
    values.sort_unstable_by(|a, b| b.cmp(a));
    // An empty set of voters has no quorum.
    values.get(values.len() / 2).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use corering_runtime::peers::NodeId;

    use super::*;

    fn config(voters: &[u64], outgoing: Option<&[u64]>) -> Membership {
        let member = |id: &u64| Member { id: ReplicaId(*id), node: NodeId(0), is_voter: true, metadata: [].into() };
        let members_of = |ids: &[u64]| ids.iter().map(member).collect();
        Membership { members: members_of(voters), outgoing: outgoing.map(members_of) }
    }

    #[test]
    fn a_joint_quorum_needs_a_majority_of_both_memberships() {
        let reached = |config: Membership| config.quorum_value(|id| id.0);
        assert_eq!(reached(config(&[1], None)), 1);
        assert_eq!(reached(config(&[1, 2], None)), 1);
        assert_eq!(reached(config(&[1, 2, 3], None)), 2);
        assert_eq!(reached(config(&[1, 2, 3, 4], None)), 2);
        assert_eq!(reached(config(&[7, 8, 9], Some(&[1, 2, 9]))), 2);
        assert_eq!(reached(config(&[], None)), 0);
        assert!(!config(&[1, 2, 3], Some(&[1])).is_quorum(|id| id.0 > 1));
    }
}
