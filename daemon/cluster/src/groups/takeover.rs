//! Keeps the replicas that continue from `corering cluster alone --group` from overwriting a group that works.
//!
//! Guards: a node names such replicas before it sends any Raft frame, and in each health check, which
//! spreads users and removals. A peer that knows a leader from before their jump in terms refuses both.
//! If such a group still has only one voter, the node stops. Of two nodes that were made the only voter
//! of one group, the one that has started later stops. Both sides keep their data.
//! Does not: protect a group that has no leader when the two meet.

use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use corering_engine::Error;
use corering_engine::raft::store::RaftStore;
use corering_engine::raft::{Member, RaftGroup as _, ReplicaId, Term};
use corering_engine::replication::{TERM_GAP, is_half_done};
use corering_engine::runtime::Host;
use corering_groups::GroupId;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::recovery::stored_replicas;
use super::survey::stored_members;
use crate::control::{ControlEvent, ControlSender};
use crate::node::Node;
use crate::node_dir::NodeDir;

const HAS_LEADER: &str = "has not lost its quorum";
/// So that they fit into a message. One objection is enough.
const NAMED_MAX: usize = 64;

/// A group's number, its term, the nodes of its voters, and whether this replica is the only one.
type Takeover = (u16, u64, Vec<u16>, bool);

fn takeover(group: GroupId, term: Term, own: ReplicaId, members: &[Member]) -> Option<Takeover> {
    let voters = members.iter().filter(|member| member.is_voter);
    let is_sole_voter = voters.clone().map(|member| member.id).eq([own]);
    (term.0 >= TERM_GAP).then(|| (group.0, term.0, voters.map(|member| member.node.0).collect(), is_sole_voter))
}

/// This node's replicas whose terms have jumped.
pub(crate) struct Takeovers {
    /// Also for the replicas that are not open yet, or that have closed and may have left frames to send.
    latest: Mutex<Vec<Takeover>>,
    pub node: OnceLock<Weak<Node>>,
    control: ControlSender,
    started_at: Instant,
}

impl Takeovers {
    /// A replica that cannot be read is left out: it does not vote.
    pub fn read(dir: &NodeDir, control: ControlSender) -> Takeovers {
        let read = |(group, host): (GroupId, Arc<dyn Host>)| {
            if is_half_done(&*host, &host.fs().root()).unwrap_or(false) {
                tracing::error!(
                    "`corering cluster alone` was interrupted for group {group}, whose Raft log may now seem damaged: stop this \
                     node, and repeat the command"
                );
            }
            let record = RaftStore::peek_record(&host.fs()).ok()?;
            takeover(group, record.hard_state.term, record.id, &stored_members(&*host).ok()?)
        };
        let root = dir.host().ok().map(|host| (GroupId::ROOT, host));
        let at_start = stored_replicas(dir).unwrap_or_default().into_iter().chain(root).filter_map(read);
        Takeovers { latest: Mutex::new(at_start.collect()), node: OnceLock::new(), control, started_at: Instant::now() }
    }

    fn current(&self) -> Vec<Takeover> {
        let node = self.node.get().and_then(Weak::upgrade);
        let mut all = self.latest.lock();
        if let Some(node) = &node {
            let open = node.groups.replicas();
            all.retain(|(group, ..)| {
                open.iter().all(|replica| replica.group.0 != *group) && node.groups.keeps_replica(GroupId(*group))
            });
            all.extend(open.iter().filter_map(|replica| {
                let status = replica.raft.status();
                takeover(replica.group, status.term, status.id, &status.members)
            }));
        }
        all.sort_by_key(|(group, _, voters, _)| (*group != GroupId::ROOT.0, voters.len()));
        all.iter().take(NAMED_MAX).cloned().collect()
    }

    pub fn add_to(&self, message: &mut Value) {
        message["takeovers"] = json!(self.current());
        message["running_ms"] = self.running_ms().into();
    }

    fn running_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }

    /// Objects if both nodes are the only voter of a group, by recoveries of which neither knew the other.
    fn objection_to_twin(&self, theirs: &[Takeover], their_running_ms: u64) -> Option<String> {
        let (group, _, voters, _) = self.current().into_iter().find(|(group, term, voters, is_sole_voter)| {
            // A node connects to itself while its root replica is listed twice.
            let is_twin =
                |it: &Takeover| it.3 && it.0 == *group && it.1 / TERM_GAP == term / TERM_GAP && it.2 != *voters;
            *is_sole_voter && theirs.iter().any(is_twin)
        })?;
        let verdict = if their_running_ms < self.running_ms() { HAS_LEADER } else { "was recovered twice" };
        Some(format!("group {} {verdict}: node {} is its only voter too", GroupId(group), voters[0]))
    }

    /// Stops this node if the error is a peer's [`objection`] to a group with one voter. With more,
    /// both sides have a quorum, and only the operator can choose.
    pub fn stop_at(&self, error: &io::Error) {
        let is_refused = |(group, _, voters, _): &Takeover| {
            voters.len() == 1 && error.to_string().starts_with(&format!("group {} {HAS_LEADER}", GroupId(*group)))
        };
        if error.kind() == io::ErrorKind::PermissionDenied && self.current().iter().any(is_refused) {
            self.control.send(ControlEvent::NodeFailed(Error::invalid(format!(
                "{error}, so this node must not overwrite it after `corering cluster alone`. Start this node with an empty \
                 directory and `--join`. To keep its data instead, stop the other nodes, and start them one by one after it"
            ))));
        }
    }
}

/// Whether a peer's replica threatens a group that has this term, leader and voters here.
fn is_rival((_, their_term, their_voters, is_sole_voter): &Takeover, term: Term, leader: u16, voters: &[u16]) -> bool {
    // The group was recovered on another node as well, and has gained voters there.
    let is_late_twin = *is_sole_voter
        && term.0 / TERM_GAP == their_term / TERM_GAP
        && voters.len() > 1
        && !voters.iter().any(|voter| their_voters.contains(voter));
    // A follower of that peer still has the earlier voters, until it is rebuilt.
    their_voters[..] != [leader] && (term.0 + TERM_GAP / 2 < *their_term || is_late_twin)
}

/// Why this node does not accept the sender of this message.
pub(crate) fn objection(node: &Node, message: &Value) -> Option<String> {
    let takeovers: Vec<Takeover> = serde_json::from_value(message["takeovers"].clone()).ok()?;
    if takeovers.is_empty() {
        return None;
    }
    let of_leader = node.groups.replicas().into_iter().find_map(|replica| {
        let theirs = takeovers.iter().find(|(group, ..)| *group == replica.group.0)?;
        let status = replica.raft.status();
        let leader = crate::members::leader(&status)?.node;
        let voters = Vec::from_iter(status.members.iter().filter(|it| it.is_voter).map(|it| it.node.0));
        is_rival(theirs, status.term, leader.0, &voters)
            .then(|| format!("group {} {HAS_LEADER}: node {leader} leads it", replica.group))
    });
    of_leader.or_else(|| node.peers.takeovers.objection_to_twin(&takeovers, message["running_ms"].as_u64()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovered_node_is_a_rival_only_of_a_group_that_works_without_it() {
        let recovered = (0, TERM_GAP + 2, vec![4], true);
        for (term, leader, voters, expected) in [
            (2, 0, &[0, 1, 2][..], true),
            (TERM_GAP + 2, 4, &[0, 1, 2], false),
            (TERM_GAP + 2, 4, &[4], false),
            (TERM_GAP + 3, 0, &[0, 1, 4], false),
            (TERM_GAP + 2, 0, &[0, 1, 2], true),
            (2 * TERM_GAP, 0, &[0, 1, 2], false),
        ] {
            assert_eq!(is_rival(&recovered, Term(term), leader, voters), expected, "{term}, {leader}, {voters:?}");
        }
    }
}
