//! Keeps this node's entry in the member list equal to its address, role and version.
//!
//! Guards: the entry is compared at each of its changes, because the log may yet bring one that an earlier
//! process has announced. A restart ends a drain.

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;

use corering_engine::raft::{FeatureLevel, RaftGroup as _, RaftStatus};
use serde_json::json;

use super::join::{AdvertisedAddresses, RETRY_INTERVAL};
use super::members;
use super::node::Node;
use super::node_info::NodeInfo;

/// At startup, works out this node's description. Its greetings then show the others where it is, also if it
/// has joined under a wrong address, and so cannot get its entry through the log.
pub fn describe_node(node: &Arc<Node>, addresses: &AdvertisedAddresses) {
    // Without a host in the settings, the node keeps its address as long as the machine has it.
    let host = addresses.host.clone().or_else(|| local_host(&listed_info(&node.root_group.status())?));
    let (node, addresses) = (Arc::clone(node), addresses.clone());
    let describe = move |node: &Node, host: &str| node.peers.set_own_info(addresses.node_info(host, &node.peers.tls));
    match host {
        Some(host) => describe(&node, &host),
        None => spawn(move || describe(&node, &await_own_host(&node))),
    }
}

/// The host in this entry, unless it is an address that the machine lacks.
fn local_host(listed: &NodeInfo) -> Option<String> {
    let host = listed.cluster_address.rsplit_once(':').map_or("", |(host, _)| host).trim_matches(['[', ']']);
    let is_gone = |ip| UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable);
    (!host.parse::<IpAddr>().is_ok_and(is_gone)).then(|| host.to_owned())
}

#[derive(Default)]
pub(super) struct Announcer {
    /// The entry that was last compared.
    compared: Option<NodeInfo>,
}

impl Announcer {
    /// Starts to correct the entry, on a thread that retries until the leader has applied the update.
    pub fn tick(&mut self, node: &Arc<Node>, status: &RaftStatus) {
        let Some((own, listed)) = node.peers.own_info().zip(listed_info(status)) else { return };
        if self.is_outdated(listed, &own) {
            let node = Arc::clone(node);
            spawn(move || announce(&node, &own));
        }
    }

    /// Says so once for each entry, because a leader of an older release cannot store all fields.
    fn is_outdated(&mut self, listed: NodeInfo, own: &NodeInfo) -> bool {
        let undrained = |info: NodeInfo| NodeInfo { is_drained: false, drained_run: None, ..info };
        match self.compared.replace(listed.clone()).map(undrained) {
            None => listed != *own,
            Some(before) => ![&before, own].contains(&&undrained(listed)),
        }
    }
}

fn listed_info(status: &RaftStatus) -> Option<NodeInfo> {
    members::own_member(status).and_then(NodeInfo::from_member)
}

fn spawn(work: impl FnOnce() + Send + 'static) {
    if let Err(error) = std::thread::Builder::new().name("corering-moved".to_owned()).spawn(work) {
        tracing::warn!(%error, "cannot announce this node's address; the other nodes may not find it");
    }
}

fn announce(node: &Node, info: &NodeInfo) {
    let may_be_dropped = || info.slot_port.is_some() && node.root_group.feature_level() < FeatureLevel::GROUPS;
    let must_repeat = may_be_dropped();
    while !try_update_info(node, info) {
        std::thread::sleep(RETRY_INTERVAL);
    }
    // A leader of an older release drops the slot port.
    while must_repeat && (may_be_dropped() || !try_update_info(node, info)) {
        std::thread::sleep(RETRY_INTERVAL);
    }
    tracing::info!("the cluster has updated this node's entry; its address is {}", info.client_address);
}

/// Waits until another node is reachable and returns the local address of that connection.
fn await_own_host(node: &Node) -> String {
    loop {
        let local = |(_, other): &(_, NodeInfo)| node.peers.reach(other).ok()?.get_ref().local_addr().ok();
        if let Some(address) = node.peers.others().iter().find_map(local) {
            return address.ip().to_canonical().to_string();
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

fn try_update_info(node: &Node, info: &NodeInfo) -> bool {
    let status = node.root_group.status();
    if status.leader == Some(status.id) {
        return members::update_node_info(&*node.root_group, info, Some(node.peers.run)).is_ok();
    }
    let request = json!({ "want": "move", "about": info.to_json(), "run": node.peers.run });
    node.peers.others().iter().any(|(_, other)| node.peers.call(other, &request).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_corrected_whenever_it_becomes_outdated() {
        let entry = |(address, is_drained): (&str, bool)| NodeInfo {
            cluster_address: address.to_owned(),
            is_drained,
            ..NodeInfo::default()
        };
        for (entries, expected) in [
            ([("own", false), ("other", false), ("own", false)], [false, true, false]),
            ([("other", false), ("other", false), ("other", true)], [true, false, false]),
            ([("own", true), ("own", false), ("own", true)], [true, false, false]),
        ] {
            let mut announcer = Announcer::default();
            assert_eq!(
                entries.map(|it| announcer.is_outdated(entry(it), &entry(("own", false)))),
                expected,
                "{entries:?}"
            );
        }
    }
}
