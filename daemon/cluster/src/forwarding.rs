//! Opens the connections over which a node forwards its clients' commands to the leader.
//!
//! Guards: both ends are members of the cluster, authenticated by their keys.
//! Leaves to the daemon: everything that is sent after the greeting.

use std::io;
use std::net::TcpStream;
use std::time::Duration;

use corering_engine::raft::{FeatureLevel, LogIndex, RaftGroup as _, Term};
use corering_engine::runtime::net::allow_stalls;
use corering_groups::GroupId;
use serde_json::{Value, json};

use super::listener::set_timeouts;
use super::node::Node;
use super::node_info::NodeInfo;
pub use super::tls::Fingerprint;
use super::tls::IncomingStream;
use super::{members, protocol};

const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection between two nodes, after the greeting.
pub struct LinkSocket {
    pub socket: TcpStream,
    pub tls: rustls::Connection,
}

/// The thread of another node that has opened a link.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct LinkOrigin {
    pub key: Fingerprint,
    pub group: GroupId,
    pub thread: u16,
    /// The number of threads that serve clients at that node.
    pub threads: u16,
}

/// Takes over an incoming link.
pub type LinkHandler = Box<dyn Fn(LinkOrigin, LinkSocket) + Send + Sync>;

impl Node {
    /// `None` until this node finds itself in the member list.
    pub fn number(&self) -> Option<u16> {
        members::own_member(&self.root_group.status()).map(|own| own.node.0)
    }

    /// Whether every member can run forwarded commands, and this node knows the cluster's users.
    pub fn may_forward(&self) -> bool {
        self.root_group.feature_level() >= FeatureLevel::EVERY_NODE_SERVES && self.catalog.version() > 0
    }

    /// Whether a leader is known, and some member may run a release that cannot forward commands.
    pub fn is_upgrading(&self) -> bool {
        self.followed_term().is_some() && self.root_group.feature_level() < FeatureLevel::EVERY_NODE_SERVES
    }

    /// The current term, if another node is known to lead in it.
    pub fn followed_term(&self) -> Option<Term> {
        let status = self.root_group.status();
        status.leader.filter(|leader| *leader != status.id).map(|_| status.term)
    }

    /// At the leader: the keys of the other nodes that have acknowledged entries in this term.
    pub fn responsive_followers(&self) -> Vec<Fingerprint> {
        let status = self.root_group.status();
        let has_responded = |id| id != status.id && members::match_index(&status, id) > Some(LogIndex::ZERO);
        let responsive = status.members.iter().filter(|member| has_responded(member.id));
        responsive.filter_map(NodeInfo::from_member).map(|info| info.key).collect()
    }

    pub fn has_removed(&self, key: &Fingerprint) -> bool {
        self.peers.removals().contains(key)
    }

    /// The term of the leader to which this node needs a link. That of a data group may be this node.
    pub fn linked_term(&self, group: GroupId) -> Option<Term> {
        if group.is_root() { self.followed_term() } else { self.groups.leader_of(group).map(|(_, term)| term) }
    }

    /// The origin of a link to a group that this node leads itself. `None` if it does not.
    pub fn local_origin(&self, group: GroupId, thread: u16, threads: u16) -> Option<LinkOrigin> {
        let (leader, _) = self.groups.leader_of(group).filter(|(leader, _)| self.groups.own_node() == Some(*leader))?;
        Some(LinkOrigin { key: self.peers.find(leader)?.key, group, thread, threads })
    }

    /// Connects one of this node's `threads` to a group's leader. Blocks.
    pub fn dial_leader(&self, group: GroupId, thread: u16, threads: u16) -> io::Result<LinkSocket> {
        let leader = self.groups.leader_of(group).and_then(|(node, _)| self.peers.find(node));
        let leader = leader.ok_or_else(|| io::Error::other("its address is unknown"))?;
        let mut request = self.peers.greeting(&leader.key);
        (request["want"], request["thread"], request["threads"]) = ("forward".into(), thread.into(), threads.into());
        request["group"] = group.0.into();
        let dial = || {
            let mut stream = self.peers.connect(&leader.cluster_address, &leader.key, DIAL_TIMEOUT)?;
            protocol::call(&mut stream, &request)?;
            set_timeouts(&stream.sock, None)?;
            Ok(LinkSocket { socket: stream.sock, tls: stream.conn.into() })
        };
        dial().map_err(|error: io::Error| io::Error::other(format!("{}: {error}", leader.cluster_address)))
    }
}

/// Accepts the link of a trusted node.
pub(super) fn accept(node: &Node, key: Fingerprint, request: &Value, mut stream: IncomingStream) -> io::Result<()> {
    let number = |name: &str| request[name].as_u64().and_then(|number| u16::try_from(number).ok());
    let (Some(handler), Some(thread), Some(threads)) = (node.link_handler.get(), number("thread"), number("threads"))
    else {
        return protocol::write_message(&mut stream, &json!({ "wait": "this node is starting" }));
    };
    protocol::write_message(&mut stream, &json!({}))?;
    set_timeouts(&stream.sock, None)?;
    allow_stalls(&stream.sock)?;
    let group = number("group").map_or(GroupId::ROOT, GroupId);
    handler(LinkOrigin { key, group, thread, threads }, LinkSocket { socket: stream.sock, tls: stream.conn.into() });
    Ok(())
}
