//! The primaries and their slots, as Redis Cluster clients see them (docs/cluster-clients.md).
//!
//! Guards: the map names several primaries only with their slot ports, where each counts and scans
//! only what it leads. Otherwise the root group's leader stands for all slots.

use std::collections::BTreeMap;

use corering_cluster::node_info::{NodeInfo, format_address};
use corering_cluster::status::{Cluster, ClusterReport, NodeReport};
use corering_engine::replication::ReadLevel;
use corering_engine::slots::SlotRange;
use corering_exec::errors::CommandError;
use corering_groups::GroupId;

use crate::connection::Session;
use crate::connection::registry::ClientFlags;

/// A node that leads groups. Clients know one role for a node, so its replicas lead none.
pub struct Primary {
    pub node: NodeReport,
    pub slots: Vec<SlotRange>,
    pub replicas: Vec<NodeReport>,
}

/// Each node's host and slot port, if all have one.
fn slot_addresses(cluster: &dyn Cluster) -> Option<BTreeMap<u16, (String, u16)>> {
    let address = |info: NodeInfo| {
        Some((info.client_address.rsplit_once(':')?.0.trim_matches(['[', ']']).to_owned(), info.slot_port?))
    };
    let members = cluster.groups().members();
    members.iter().map(|it| Some((it.node.0, address(NodeInfo::from_member(it)?)?))).collect()
}

/// The leaders of the data groups, or `None` if clients must not be sent to them.
pub fn primaries(cluster: &dyn Cluster, report: &ClusterReport) -> Option<Vec<Primary>> {
    let (map, view) = (cluster.groups().slot_map(), cluster.groups().view());
    let addresses = slot_addresses(cluster).filter(|_| !map.ranges().is_empty())?;
    let mut all = Vec::new();
    for node in &report.nodes {
        let (host, port) = addresses.get(&node.number)?;
        let node = NodeReport { address: format_address(host, *port), ..node.clone() };
        all.push(Primary { node, slots: Vec::new(), replicas: Vec::new() });
    }
    // Clients need all slots covered. This node holds the requests for a group without a known leader.
    let own = all.iter().position(|it| it.node.id == report.own_id)?;
    let mut bounds = vec![0];
    bounds.extend(map.ranges().iter().flat_map(|slots| [slots.start(), slots.end()]).chain([SlotRange::ALL.end()]));
    bounds.dedup();
    for &[start, end] in bounds.array_windows() {
        let leader = view.groups.get(&GroupId(start)).and_then(|group| group.leader);
        let leads =
            |it: &Primary| leader.is_some_and(|node| node.0 == it.node.number && !report.unreachable.contains(&node.0));
        let at = all.iter().position(leads).unwrap_or(own);
        all[at].slots.extend(SlotRange::new(start, end));
    }
    for Primary { node, .. } in Vec::from_iter(all.extract_if(.., |it| it.slots.is_empty())) {
        let stores = |slots: &&SlotRange| {
            view.groups
                .get(&GroupId::of(**slots))
                .is_some_and(|it| it.members.voters.iter().any(|it| it.0 == node.number))
        };
        all.iter_mut().max_by_key(|primary| primary.slots.iter().filter(stores).count())?.replicas.push(node);
    }
    Some(all)
}

/// The MOVED error for a command at the slot port, if another node leads its group.
pub fn redirection(session: &Session, slots: SlotRange, slot: u16, may_write: bool) -> Option<CommandError> {
    let wants_leader =
        session.info().has(ClientFlags::SLOT_PORT) && (may_write || session.read_level == ReadLevel::Strong);
    let (cluster, group) = (session.cluster().filter(|_| wants_leader)?, GroupId::of(slots));
    let groups = Some(cluster.groups()).filter(|groups| groups.local_leader(group).is_none())?;
    let (leader, _) = groups.leader_of(group).filter(|(leader, _)| Some(*leader) != groups.own_node())?;
    let (host, port) = slot_addresses(&**cluster)?.remove(&leader.0)?;
    (!cluster.report().unreachable.contains(&leader.0))
        .then(|| CommandError::text(format!("MOVED {slot} {host}:{port}")))
}
