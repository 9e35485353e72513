//! Membership changes in raft-rs. The log holds complete memberships, and raft-rs takes differences.
//!
//! A change of voters has three entries, each proposed once the one before is applied: the joint
//! membership, the final one, and a no-op. The commit index is saved only with entries. Without the
//! no-op, replicas that restart would return to the joint membership, and need voters that are gone.

use raft::StateRole;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState};

use super::RaftRs;
use crate::protocol::algorithm::Core;
use crate::protocol::{Membership, Payload};
use crate::{LogIndex, Member, ReplicaId};

pub(super) fn conf_state(config: &Membership) -> ConfState {
    let voters =
        |members: &[Member]| members.iter().filter(|member| member.is_voter).map(|member| member.id.0).collect();
    let learners = config.members.iter().filter(|member| !member.is_voter).map(|member| member.id.0);
    let (learners_next, learners) = learners.partition(|id| config.is_voter(ReplicaId(*id)));
    ConfState {
        voters: voters(&config.members),
        voters_outgoing: voters(config.outgoing.as_deref().unwrap_or_default()),
        learners,
        learners_next,
        ..ConfState::default()
    }
}

/// The change from one membership to the next. An empty change leaves joint consensus.
pub(super) fn conf_change(from: &Membership, to: &Membership) -> ConfChangeV2 {
    if from.outgoing.is_some() {
        return ConfChangeV2::default();
    }
    let single = |member: &Member, change_type| ConfChangeSingle {
        node_id: member.id.0,
        change_type,
        ..ConfChangeSingle::default()
    };
    let kept = to.members.iter().map(|member| {
        single(member, if member.is_voter { ConfChangeType::AddNode } else { ConfChangeType::AddLearnerNode })
    });
    let removed = from.members.iter().filter(|old| to.members.iter().all(|new| new.id != old.id));
    let changes = kept.chain(removed.map(|member| single(member, ConfChangeType::RemoveNode))).collect();
    ConfChangeV2 { transition: ConfChangeTransition::Explicit, changes, ..ConfChangeV2::default() }
}

impl RaftRs {
    /// Applies the committed membership at this index.
    pub(super) fn apply_membership(&mut self, index: LogIndex) {
        let [from, to] = [LogIndex(index.0 - 1), index].map(|index| &self.state().config_at(index).1);
        let (change, leaves_joint) = (conf_change(from, to), from.outgoing.is_some());
        let applied = if leaves_joint || to.outgoing.is_some() {
            self.node.apply_conf_change(&change).map(drop)
        } else {
            // The voters stay the same. raft-rs would make a change of several learners joint.
            change.changes.into_iter().try_for_each(|single| {
                self.node
                    .apply_conf_change(&ConfChangeV2 { changes: vec![single].into(), ..ConfChangeV2::default() })
                    .map(drop)
            })
        };
        if applied.is_err() {
            self.state_mut().violation = Some("a committed membership does not follow from the one before it");
        }
        let raft = &self.node.raft;
        self.resends.retain(|id, _| raft.prs().get(id.0).is_some());
        if raft.state != StateRole::Leader {
            return;
        }
        if !raft.promotable() {
            // raft-rs leaves this to its caller, and panics if a removed leader commits.
            let match_indexes: Vec<_> =
                raft.prs().iter().map(|(id, peer)| (ReplicaId(*id), LogIndex(peer.matched))).collect();
            self.state_mut().name_successor(&match_indexes);
            self.node.raft.become_follower(self.state().hard_state.term.0, raft::INVALID_ID);
        } else if leaves_joint {
            self.change_ends_at = self.state().log.last_index().next();
        }
    }

    /// The entry with which the leader continues a change of voters, if one is due.
    pub(super) fn next_entry_of_change(&self) -> Option<Payload> {
        let (raft, state) = (&self.node.raft, self.state());
        if raft.state != StateRole::Leader || raft.has_pending_conf() {
            None
        } else if state.config().outgoing.is_some() && raft.commit_to_current_term() {
            Some(Payload::Membership(Membership::new(state.config().members.clone())))
        } else {
            (self.change_ends_at > state.log.last_index()).then_some(Payload::Noop)
        }
    }
}
