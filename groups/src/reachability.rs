//! Tells which end of a link is at fault if it opens no new connections, while older ones still work.
//!
//! Guards: if all nodes are equally affected, none is better connected. A leadership transfer would then
//! only end the connections that are left.

use std::collections::BTreeMap;
use std::time::Duration;

use corering_engine::runtime::peers::NodeId;

use crate::Groups;
use crate::frames::Message;

const VALID_FOR: Duration = Duration::from_secs(3);

/// For each node that cannot connect to this one: its rank, and when it said so.
pub(crate) type Reachability = BTreeMap<NodeId, (u16, u64)>;

impl Groups {
    /// Tells `node` that this one cannot connect to it. A better connected node has a higher `rank`. Call it every second.
    pub fn send_cannot_connect(&self, node: NodeId, rank: u16) {
        self.send(node, Message::CannotConnect { rank });
    }

    /// The nodes that cannot connect to this one, and have a higher `rank`.
    pub fn better_connected(&self, rank: u16) -> Vec<NodeId> {
        let is_valid = |at_ns: u64| self.now_ns() < at_ns + VALID_FOR.as_nanos() as u64;
        let all = self.reachability.lock();
        all.iter().filter(|(_, (other, at_ns))| *other > rank && is_valid(*at_ns)).map(|(node, _)| *node).collect()
    }
}
