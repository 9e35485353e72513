//! Raft membership (the configuration) and its quorums, including joint consensus.

use crate::{CopyId, Member, Members};

/// The members of a group. During a change of voters it also has the previous members (joint
/// consensus), and every decision needs a quorum of both.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Config {
    pub members: Members,
    /// The members before the change of voters that is in progress.
    pub before: Option<Members>,
}

fn voters(members: &[Member]) -> impl Iterator<Item = CopyId> + '_ {
    members.iter().filter(|member| member.votes).map(|member| member.id)
}

impl Config {
    pub fn of(members: Members) -> Config {
        Config { members, before: None }
    }

    fn members_before(&self) -> &[Member] {
        self.before.as_deref().unwrap_or_default()
    }

    pub fn votes(&self, id: CopyId) -> bool {
        voters(&self.members).chain(voters(self.members_before())).any(|voter| voter == id)
    }

    /// All members to which entries are replicated.
    pub fn all(&self) -> impl Iterator<Item = &Member> {
        let gone = self.members_before().iter().filter(|member| self.members.iter().all(|other| other.id != member.id));
        self.members.iter().chain(gone)
    }

    pub fn member(&self, id: CopyId) -> Option<&Member> {
        self.all().find(|member| member.id == id)
    }

    /// Whether this replica is the only voter.
    pub fn is_alone(&self, id: CopyId) -> bool {
        self.votes(id) && voters(&self.members).chain(voters(self.members_before())).all(|voter| voter == id)
    }

    /// The configuration that changes to these members. It is joint unless the voters stay the
    /// same.
    pub fn changed_to(&self, members: Members) -> Config {
        let same = voters(&members).eq(voters(&self.members));
        Config { members, before: (!same).then(|| self.members.clone()) }
    }

    /// The largest value that a quorum has reached.
    pub fn reached(&self, of: impl Fn(CopyId) -> u64) -> u64 {
        let now = majority(voters(&self.members).map(&of).collect());
        match &self.before {
            Some(before) => now.min(majority(voters(before).map(&of).collect())),
            None => now,
        }
    }

    pub fn is_majority(&self, of: impl Fn(CopyId) -> bool) -> bool {
        self.reached(|id| u64::from(of(id))) == 1
    }
}

fn majority(mut reached: Vec<u64>) -> u64 {
    reached.sort_unstable_by(|a, b| b.cmp(a));
    // An empty set of voters has no quorum.
    reached.get(reached.len() / 2).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use corering_runtime::peers::NodeId;

    use super::*;

    fn config(voters: &[u64], before: Option<&[u64]>) -> Config {
        let member = |id: &u64| Member { id: CopyId(*id), node: NodeId(0), votes: true, about: [].into() };
        let of = |ids: &[u64]| ids.iter().map(member).collect();
        Config { members: of(voters), before: before.map(of) }
    }

    #[test]
    fn a_majority_is_more_than_half_of_now_and_of_before() {
        let reached = |config: Config| config.reached(|id| id.0);
        assert_eq!(reached(config(&[1], None)), 1);
        assert_eq!(reached(config(&[1, 2], None)), 1);
        assert_eq!(reached(config(&[1, 2, 3], None)), 2);
        assert_eq!(reached(config(&[1, 2, 3, 4], None)), 2);
        assert_eq!(reached(config(&[7, 8, 9], Some(&[1, 2, 9]))), 2);
        assert_eq!(reached(config(&[], None)), 0);
        assert!(!config(&[1, 2, 3], Some(&[1])).is_majority(|id| id.0 > 1));
    }
}
