//! With several groups, a node can lead one without reaching the root group's leader. So nodes pass the
//! catalog on to each other, and their health checks spread who has which rights.
//!
//! Guards: a change succeeds only once the leader and a quorum of every group have saved it. A new
//! leader asks a quorum before it serves.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use corering_engine::raft::RaftGroup as _;
use corering_engine::runtime::Executor;
use corering_engine::runtime::peers::NodeId;
use corering_exec::errors::CommandError;
use corering_groups::Leader;
use serde_json::Value;

use super::proposer::LEADER_TIMEOUT;
use super::versions::{are_comparable, is_later};
use super::{POLL_INTERVAL, RETRY_INTERVAL, Snapshot, follower};
use crate::health;
use crate::node::Node;
use crate::node_info::NodeInfo;
use crate::peers::PeerState;
use crate::protocol::read_long_message;
use crate::tls::Fingerprint;

/// The leader's own update usually arrives within this time, and disconnects nobody.
const COPY_AFTER: Duration = POLL_INTERVAL.saturating_mul(2);

/// After this, a leader hands over if it knows of newer rights. Otherwise it serves: no node may be able to open connections.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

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

/// Takes the [`known_versions`] of the node with the key `from`.
pub fn record_versions(node: &Node, from: &Fingerprint, versions: &Value) {
    let own = node.catalog.version();
    for (number, info) in node.peers.others() {
        if let Some(version) = number.and_then(|number| versions[number.0.to_string()].as_u64()) {
            node.peers.update_peer(&info.key, |peer| {
                if are_comparable(version, peer.rights_version) {
                    peer.rights_version = peer.rights_version.max(version);
                } else if info.key == *from || are_comparable(version, own) {
                    peer.rights_version = version;
                }
            });
        }
    }
}

/// Copies the catalog of a node that has newer rights. Fails if they come from a later recovery, which only the
/// root group's leader may pass on.
pub fn catch_up(node: &Node, other: &NodeInfo) -> io::Result<()> {
    let (version, own) = (node.peers.peer(&other.key).rights_version, node.catalog.version());
    if !are_comparable(version, own) {
        return if is_later(version, own) { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) };
    }
    if node.catalog.await_version(version, COPY_AFTER).version < version {
        let _copying = node.catalog.copying.try_lock().ok_or(io::ErrorKind::WouldBlock)?;
        let (mut stream, common) = follower::connect(node, other.clone(), "copy", &node.catalog.current())?;
        let copy = Snapshot::from_json(&read_long_message(&mut stream)?, &common);
        node.catalog.install_copy(Arc::new(copy.ok_or(io::ErrorKind::InvalidData)?));
    }
    Ok(())
}

/// Waits until the new leader of a data group has the rights of a quorum of its voters.
pub async fn catch_up_with_quorum(node: &Arc<Node>, leader: &Leader, executor: &dyn Executor) {
    let Some(replica) = node.groups.data_replica(leader.group) else { return };
    let members = replica.raft.status().members;
    let voters = Vec::from_iter(members.iter().filter(|member| member.is_voter).map(|member| Some(member.node)));
    let (confirmed, mut deadline) = (Arc::new(AtomicUsize::new(1)), Instant::now() + QUORUM_TIMEOUT);
    for (_, other) in node.peers.others().into_iter().filter(|(number, _)| voters.contains(number)) {
        let (node, confirmed) = (Arc::clone(node), Arc::downgrade(&confirmed));
        let ask = move || {
            while confirmed.strong_count() > 0 {
                if health::exchange(&node, &other, health::DiskReport::Latest)
                    .and_then(|()| catch_up(&node, &other))
                    .is_ok()
                {
                    confirmed.upgrade().inspect(|count| _ = count.fetch_add(1, Ordering::SeqCst));
                    return;
                }
                std::thread::sleep(5 * RETRY_INTERVAL);
            }
        };
        if let Err(error) = std::thread::Builder::new().name("corering-check".to_owned()).spawn(ask) {
            tracing::warn!(%error, "cannot start a health check thread");
        }
    }
    while 2 * confirmed.load(Ordering::SeqCst) <= voters.len() {
        let status = replica.raft.status();
        if status.term != leader.term || status.leader != Some(status.id) {
            return;
        }
        if Instant::now() >= deadline {
            let (group, own) = (leader.group, node.catalog.version());
            let newer = health::nodes_where(node, |peer| is_later(peer.rights_version, own));
            if !newer.iter().any(|number| voters.contains(&Some(*number))) {
                return tracing::warn!("group {group} may run by outdated users: its new leader cannot ask a quorum");
            }
            tracing::warn!("not serving group {group}: this node lacks the latest users, and cannot copy them in time");
            // If no voter can take over, this is tried again.
            let _ = replica.raft.transfer_leadership(leader.term, None);
            deadline += QUORUM_TIMEOUT;
        }
        executor.sleep(Duration::from_millis(1)).await;
    }
}

/// Waits until every group runs by this node's rights, or by later ones.
pub fn await_groups(node: &Node) -> Result<(), CommandError> {
    let version = node.catalog.current().rights_version;
    let deadline = Instant::now() + LEADER_TIMEOUT.max(3 * node.failover);
    // An older release confirms nothing, and must not fail every change during an upgrade.
    let lacks_it = |known: u64| known < version || !are_comparable(known, version);
    let is_behind = |peer: &PeerState| lacks_it(peer.rights_version) && !peer.omits_links;
    let unasked = health::nodes_where(node, |peer| is_behind(&peer) && peer.unreachable.is_none());
    health::check_nodes(node, |number| number.is_some_and(|number| unasked.contains(&number)));
    loop {
        let (view, mut behind) = (node.groups.view(), health::nodes_where(node, |peer| is_behind(&peer)));
        behind.extend(node.catalog.own_number().filter(|_| lacks_it(own_version(node))).map(NodeId));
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
