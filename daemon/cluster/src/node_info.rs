//! Node metadata in the member list: addresses, key fingerprint, voting eligibility and program
//! version.

use corering_engine::raft::Member;
use serde_json::{Value, json};

use super::identity::{hex, unhex};
use super::tls::Fingerprint;

/// The version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NodeInfo {
    /// Host and port for clients.
    pub client_address: String,
    /// Host and port for other nodes.
    pub cluster_address: String,
    /// The port for Redis Cluster clients.
    pub slot_port: Option<u16>,
    pub key: Fingerprint,
    /// The node is about to be stopped (`drain.rs`).
    pub is_drained: bool,
    /// The process that was drained (`PeerDirectory::run`). Older releases neither report nor keep it.
    pub drained_run: Option<u64>,
    /// The node has `role = learner`, so it is never promoted.
    pub is_reader: bool,
    /// The program version that the node reported at its last start.
    pub version: String,
}

impl NodeInfo {
    pub fn to_json(&self) -> Value {
        let NodeInfo { client_address, cluster_address, slot_port, key, is_drained, drained_run, is_reader, version } =
            self;
        let mut value = json!({
            "clients": client_address, "nodes": cluster_address, "key": hex(key), "is_drained": is_drained, "is_reader": is_reader, "version": version,
        });
        slot_port.iter().for_each(|port| value["slot_port"] = (*port).into());
        drained_run.iter().for_each(|run| value["drained_run"] = (*run).into());
        value
    }

    pub fn from_json(value: &Value) -> Option<NodeInfo> {
        let text = |name: &str| value.get(name)?.as_str().map(str::to_owned);
        let key = unhex(&text("key")?)?.try_into().ok()?;
        let (is_drained, is_reader) = (value["is_drained"] == true, value["is_reader"] == true);
        let version = text("version").unwrap_or_default();
        Some(NodeInfo {
            client_address: text("clients")?,
            cluster_address: text("nodes")?,
            slot_port: value["slot_port"].as_u64().and_then(|port| port.try_into().ok()),
            key,
            is_drained,
            drained_run: value["drained_run"].as_u64(),
            is_reader,
            version,
        })
    }

    pub fn from_member(member: &Member) -> Option<NodeInfo> {
        NodeInfo::from_json(&serde_json::from_slice(&member.metadata).ok()?)
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        self.to_json().to_string().into_bytes()
    }
}

pub fn is_drained(member: &Member) -> bool {
    NodeInfo::from_member(member).is_some_and(|info| info.is_drained)
}

pub fn may_vote(member: &Member) -> bool {
    NodeInfo::from_member(member).is_none_or(|info| !info.is_reader)
}

pub(crate) fn with_info(member: &Member, change: impl FnOnce(NodeInfo) -> NodeInfo) -> Member {
    let metadata = NodeInfo::from_member(member).map(|info| change(info).to_bytes().into());
    Member { metadata: metadata.unwrap_or_else(|| member.metadata.clone()), ..member.clone() }
}

/// Formats `host:port`, with brackets around an IPv6 host.
pub fn format_address(host: &str, port: u16) -> String {
    if host.contains(':') && !host.starts_with('[') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_info_round_trips_through_json() {
        let info = NodeInfo {
            client_address: format_address("10.0.0.1", 6380),
            cluster_address: format_address("::1", 16380),
            slot_port: Some(7380),
            key: [7; 32],
            is_drained: true,
            drained_run: Some(u64::MAX),
            is_reader: true,
            version: VERSION.to_owned(),
        };
        assert_eq!(info.cluster_address, "[::1]:16380");
        assert_eq!(NodeInfo::from_json(&info.to_json()), Some(info));
        assert_eq!(NodeInfo::from_json(&json!({ "clients": "a:1", "nodes": "a:2", "key": "07" })), None);
    }
}
