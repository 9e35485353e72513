//! Node metadata in the member list: addresses, key fingerprint, voting eligibility and program
//! version.

use corering_engine::raft::Member;
use serde_json::{Value, json};

use super::identity::{hex, unhex};
use super::secure::Fingerprint;

/// The version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct About {
    /// Host and port for clients.
    pub clients: String,
    /// Host and port for other nodes.
    pub nodes: String,
    pub key: Fingerprint,
    /// The node is about to be stopped (`drain.rs`).
    pub is_drained: bool,
    /// The node has `role = reader`: it is a learner that is never promoted.
    pub is_reader: bool,
    /// The program version that the node reported at its last start.
    pub version: String,
}

impl About {
    pub fn to_json(&self) -> Value {
        let About { clients, nodes, key, is_drained, is_reader, version } = self;
        json!({
            "clients": clients, "nodes": nodes, "key": hex(key), "is_drained": is_drained, "is_reader": is_reader, "version": version,
        })
    }

    pub fn from_json(value: &Value) -> Option<About> {
        let text = |name: &str| value.get(name)?.as_str().map(str::to_owned);
        let key = unhex(&text("key")?)?.try_into().ok()?;
        let (is_drained, is_reader) = (value["is_drained"] == true, value["is_reader"] == true);
        let version = text("version").unwrap_or_default();
        Some(About { clients: text("clients")?, nodes: text("nodes")?, key, is_drained, is_reader, version })
    }

    pub fn of(member: &Member) -> Option<About> {
        About::from_json(&serde_json::from_slice(&member.about).ok()?)
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        self.to_json().to_string().into_bytes()
    }
}

pub fn is_drained(member: &Member) -> bool {
    About::of(member).is_some_and(|about| about.is_drained)
}

pub fn may_vote(member: &Member) -> bool {
    About::of(member).is_none_or(|about| !about.is_reader)
}

/// Formats `host:port`, with brackets around an IPv6 host.
pub fn address(host: &str, port: u16) -> String {
    if host.contains(':') && !host.starts_with('[') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_said_of_a_node_is_read_back() {
        let about = About {
            clients: address("10.0.0.1", 6380),
            nodes: address("::1", 16380),
            key: [7; 32],
            is_drained: true,
            is_reader: true,
            version: VERSION.to_owned(),
        };
        assert_eq!(about.nodes, "[::1]:16380");
        assert_eq!(About::from_json(&about.to_json()), Some(about));
        assert_eq!(About::from_json(&json!({ "clients": "a:1", "nodes": "a:2", "key": "07" })), None);
    }
}
