//! With several groups, a node can lead one without reaching the root group's leader. So nodes pass the
//! catalog on to each other, and their health checks spread who has which rights.
//!
//! Guards: a change succeeds only once the leader and a quorum of every group have saved it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use corering_engine::runtime::peers::NodeId;
use corering_exec::errors::CommandError;
use serde_json::Value;

use super::proposer::LEADER_TIMEOUT;
use super::{Arrival, POLL_INTERVAL, RETRY_INTERVAL, Snapshot, follower};
use crate::health;
use crate::node::Node;
use crate::node_info::NodeInfo;
use crate::peers::PeerState;
use crate::protocol::read_long_message;

/// The leader's own update usually arrives within this time, and disconnects nobody.
const COPY_AFTER: Duration = POLL_INTERVAL.saturating_mul(2);

/// What this node both runs by and would restart with.
fn own_version(node: &Node) -> u64 {
    node.catalog.current().rights_version.min(node.peers.saved_rights_version.load(Ordering::SeqCst))
}

/// The `rights_version` that each member is known to have reached.
pub fn known_versions(node: &Node) -> BTreeMap<u16, u64> {
    let of_peer =
        |(number, info): (Option<NodeId>, NodeInfo)| Some((number?.0, node.peers.peer(&info.key).rights_version));
    let own = node.catalog.own_number().map(|own| (own, own_version(node)));
    node.peers.others().into_iter().filter_map(of_peer).chain(own).collect()
}

pub fn record_versions(node: &Node, versions: &Value) {
    for (number, info) in node.peers.others() {
        if let Some(version) = number.and_then(|number| versions[number.0.to_string()].as_u64()) {
            node.peers.update_peer(&info.key, |peer| peer.rights_version = peer.rights_version.max(version));
        }
    }
}

/// Copies the catalog of a node that has newer rights.
pub fn catch_up(node: &Node, other: &NodeInfo) -> io::Result<()> {
    let version = node.peers.peer(&other.key).rights_version;
    if node.catalog.await_version(version, COPY_AFTER).version < version {
        let mut stream = follower::connect_to(node, other.clone(), "copy")?;
        let copy = Snapshot::from_json(&read_long_message(&mut stream)?, &Snapshot::default());
        node.catalog.install(Arc::new(copy.ok_or(io::ErrorKind::InvalidData)?), Arrival::Late);
    }
    Ok(())
}

/// Waits until every group runs by this node's rights, or by later ones.
pub fn await_groups(node: &Node) -> Result<(), CommandError> {
    let version = node.catalog.current().rights_version;
    let deadline = Instant::now() + LEADER_TIMEOUT.max(3 * node.failover);
    // An older release confirms nothing, and must not fail every change during an upgrade.
    let is_behind = |peer: &PeerState| peer.rights_version < version && !peer.omits_links;
    let unasked = health::nodes_where(node, |peer| is_behind(&peer) && peer.unreachable.is_none());
    health::check_nodes(node, |number| number.is_some_and(|number| unasked.contains(&number)));
    loop {
        let (view, mut behind) = (node.groups.view(), health::nodes_where(node, |peer| is_behind(&peer)));
        behind.extend(node.catalog.own_number().filter(|_| own_version(node) < version).map(NodeId));
        let is_enforced = view.slot_map().gaps().next().is_none()
            && view.groups.values().all(|group| {
                let voters = &group.members.voters;
                group.leader.is_some_and(|leader| !behind.contains(&leader))
                    && 2 * voters.iter().filter(|voter| behind.contains(voter)).count() < voters.len()
            });
        if behind.is_empty() || is_enforced {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let nodes = Vec::from_iter(behind.iter().map(|number| format!("node {number}"))).join(", ");
            return Err(CommandError::text(format!(
                "UNKNOWN the change is stored, but is not confirmed by {nodes}; some groups may run without it \
                 until those are reached or stopped"
            )));
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}
