//! Keeps a replica that `corering cluster alone --group` has made the only voter from overwriting a group that works.
//!
//! Guards: its node names such replicas before it sends any Raft frame. A peer that knows a leader of an
//! earlier term refuses the connection, and the node stops. Both keep their data.
//! Does not: protect a group that has no leader when the two meet.

use std::io;

use corering_engine::Error;
use corering_engine::raft::RaftGroup as _;
use corering_engine::raft::store::RaftStore;
use corering_engine::replication::TERM_GAP;
use corering_engine::runtime::Host;
use corering_engine::runtime::peers::NodeId;
use corering_groups::GroupId;
use serde_json::{Value, json};

use super::recovery::stored_replicas;
use super::survey::stored_members;
use crate::control::{ControlEvent, ControlSender};
use crate::node::Node;
use crate::node_dir::NodeDir;

const HAS_LEADER: &str = "has not lost its quorum";

/// The groups that this node had taken over when it started, each with its term.
pub(crate) struct Takeovers {
    terms: Vec<(u16, u64)>,
    control: ControlSender,
}

impl Takeovers {
    /// A replica that cannot be read is left out: it does not vote.
    pub fn read(dir: &NodeDir, control: ControlSender) -> Takeovers {
        let term_of = |host: &dyn Host| {
            let record = RaftStore::peek_record(&host.fs()).ok().filter(|it| it.hard_state.term.0 >= TERM_GAP)?;
            let is_only_voter = stored_members(host).ok()?.iter().all(|it| it.is_voter == (it.id == record.id));
            is_only_voter.then_some(record.hard_state.term.0)
        };
        let root = dir.host().ok().map(|host| (GroupId::ROOT, host));
        let replicas = stored_replicas(dir).unwrap_or_default().into_iter().chain(root);
        Takeovers { terms: replicas.filter_map(|(group, host)| Some((group.0, term_of(&*host)?))).collect(), control }
    }

    pub fn add_to(&self, request: &mut Value) {
        request["takeovers"] = json!(self.terms);
    }

    /// Stops this node if the error is a peer's [`objection`].
    pub fn stop_at(&self, error: &io::Error) {
        if error.kind() == io::ErrorKind::PermissionDenied && error.to_string().contains(HAS_LEADER) {
            self.control.send(ControlEvent::NodeFailed(Error::invalid(format!(
                "{error}, so this node must not overwrite it after `corering cluster alone`. Start this node with an empty \
                 directory and `--join`. To keep its data instead, stop the other nodes, and start them one by one after it"
            ))));
        }
    }
}

/// Why this node does not accept the frames of the node `from`.
pub(crate) fn objection(node: &Node, from: NodeId, request: &Value) -> Option<String> {
    let terms: Vec<(u16, u64)> = serde_json::from_value(request["takeovers"].clone()).ok()?;
    node.groups.data_replicas().iter().chain([&node.root]).find_map(|replica| {
        let (_, term) = terms.iter().find(|(group, _)| *group == replica.group.0)?;
        let status = replica.raft.status();
        let leader = crate::members::leader(&status).filter(|leader| leader.node != from)?;
        let is_older = status.term.0 + TERM_GAP / 2 < *term;
        is_older.then(|| format!("group {} {HAS_LEADER}: node {} leads it", replica.group, leader.node))
    })
}
