//! Keeps the replicas that continue from `corering cluster alone --group` from overwriting a group that works.
//!
//! Guards: a node names such replicas before it sends any Raft frame, and in each health check, which
//! spreads users and removals. A peer that knows a leader from before their jump in terms refuses both.
//! If such a group still has only one voter, the node stops. Both sides keep their data.
//! Does not: protect a group that has no leader when the two meet.

use std::io;
use std::sync::{Arc, OnceLock, Weak};

use corering_engine::Error;
use corering_engine::raft::store::RaftStore;
use corering_engine::raft::{Member, RaftGroup as _, Term};
use corering_engine::replication::{TERM_GAP, is_half_done};
use corering_engine::runtime::Host;
use corering_groups::GroupId;
use serde_json::{Value, json};

use super::recovery::stored_replicas;
use super::survey::stored_members;
use crate::control::{ControlEvent, ControlSender};
use crate::node::Node;
use crate::node_dir::NodeDir;

const HAS_LEADER: &str = "has not lost its quorum";
/// So that they fit into a message. One objection is enough.
const NAMED_MAX: usize = 64;

/// A group's number, its term, and the nodes of its voters.
type Takeover = (u16, u64, Vec<u16>);

fn takeover(group: GroupId, term: Term, members: &[Member]) -> Option<Takeover> {
    let voters = members.iter().filter(|member| member.is_voter).map(|member| member.node.0);
    (term.0 >= TERM_GAP).then(|| (group.0, term.0, voters.collect()))
}

/// This node's replicas whose terms have jumped.
pub(crate) struct Takeovers {
    /// For the replicas that are not open yet.
    at_start: Vec<Takeover>,
    pub node: OnceLock<Weak<Node>>,
    control: ControlSender,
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
            takeover(group, RaftStore::peek_record(&host.fs()).ok()?.hard_state.term, &stored_members(&*host).ok()?)
        };
        let root = dir.host().ok().map(|host| (GroupId::ROOT, host));
        let at_start = stored_replicas(dir).unwrap_or_default().into_iter().chain(root).filter_map(read).collect();
        Takeovers { at_start, node: OnceLock::new(), control }
    }

    fn current(&self) -> Vec<Takeover> {
        let mut all = self.at_start.clone();
        for replica in self.node.get().and_then(Weak::upgrade).iter().flat_map(|node| node.groups.replicas()) {
            let status = replica.raft.status();
            all.retain(|(group, ..)| *group != replica.group.0);
            all.extend(takeover(replica.group, status.term, &status.members));
        }
        all.sort_by_key(|(group, _, voters)| (*group != GroupId::ROOT.0, voters.len()));
        all.truncate(NAMED_MAX);
        all
    }

    pub fn add_to(&self, message: &mut Value) {
        message["takeovers"] = json!(self.current());
    }

    /// Stops this node if the error is a peer's [`objection`] to a group with one voter. With more,
    /// both sides have a quorum, and only the operator can choose.
    pub fn stop_at(&self, error: &io::Error) {
        let is_refused = |(group, _, voters): &Takeover| {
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

/// Why this node does not accept the sender of this message.
pub(crate) fn objection(node: &Node, message: &Value) -> Option<String> {
    let takeovers: Vec<Takeover> = serde_json::from_value(message["takeovers"].clone()).ok()?;
    node.groups.replicas().into_iter().find_map(|replica| {
        let (_, term, voters) = takeovers.iter().find(|(group, ..)| *group == replica.group.0)?;
        let status = replica.raft.status();
        let leader = crate::members::leader(&status)?.node;
        let is_rival = status.term.0 + TERM_GAP / 2 < *term && voters[..] != [leader.0];
        is_rival.then(|| format!("group {} {HAS_LEADER}: node {leader} leads it", replica.group))
    })
}
