//! The node's identity, stored in the file `node` of its directory: its private key and the cluster
//! secret.
//!
//! Guards: only the owner can read the file, and it is replaced atomically. A node's key never
//! changes.

use std::io;
use std::sync::Arc;

use aws_lc_rs::rand::{self, SystemRandom};
use aws_lc_rs::signature::Ed25519KeyPair;
use corering_engine::layout::NODE_FILE;
use corering_exec::exit;
use corering_exec::exit::Failure;
use corering_groups::GroupId;
use serde_json::{Value, json};

use super::catalog::Snapshot;
use super::directory_lock::{DirectoryLock, create_node_file};
use super::groups::kept_entries::KeptEntries;
use super::groups::refusals::Refusals;
use super::groups::roster::Roster;
use super::groups::share::Share;
use super::node_dir::NodeDir;
use super::node_info::NodeInfo;
use super::removals::Removals;
use super::tls::NodeTls;

pub type Secret = [u8; 32];

#[derive(Clone, PartialEq, Eq)]
pub struct NodeIdentity {
    /// The private key, as PKCS #8.
    pub key: Vec<u8>,
    /// Shared by all nodes of the cluster. It signs invitations until the first removal.
    pub secret: Secret,
    /// Nodes from which this one can request a snapshot. Empty until the node is admitted.
    pub peers: Vec<NodeInfo>,
    /// The local replica is unusable and must be rebuilt.
    pub needs_rebuild: bool,
    /// That is because of `corering cluster discard`.
    pub(crate) is_root_discarded: bool,
    pub removals: Removals,
    /// This node was notified of its removal from the cluster.
    pub is_removed: bool,
    /// The cluster's users and settings, as this node last knew them.
    pub catalog: Arc<Snapshot>,
    /// The groups that were restored here, until the node first runs.
    pub(crate) share: Option<Share>,
    /// Only the first node of a restored cluster has one.
    pub(crate) roster: Option<Roster>,
    /// For the groups of this node that were recovered, here or elsewhere.
    pub(crate) kept_entries: KeptEntries,
    pub(crate) refusals: Refusals,
}

pub fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])).collect()
}

pub fn unhex(text: &str) -> Option<Vec<u8>> {
    let digit = |digit: &u8| char::from(*digit).to_digit(16);
    let pairs = text.as_bytes().chunks(2);
    pairs.map(|pair| if let [a, b] = pair { Some((digit(a)? << 4 | digit(b)?) as u8) } else { None }).collect()
}

pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    rand::fill(&mut bytes).expect("the kernel's random source cannot fail after boot");
    bytes
}

/// Generates a private key, as PKCS #8.
pub fn new_key() -> io::Result<Vec<u8>> {
    let key = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new());
    key.map(|key| key.as_ref().to_vec()).map_err(|_| io::Error::other("cannot generate a node key"))
}

impl NodeIdentity {
    /// Loads the directory's identity. Creates and saves one if there is none.
    pub fn load_or_create(dir: &NodeDir) -> Result<NodeIdentity, Failure> {
        let path = dir.join(NODE_FILE);
        let failed = |error: io::Error| Failure::new(exit::DISK, format!("{}: {error}", path.display()));
        match std::fs::read(&path) {
            Ok(bytes) => NodeIdentity::parse(&dir.decode_node_file(bytes)?).ok_or_else(|| {
                Failure::new(exit::DAMAGED, format!("{} does not contain a valid node key", path.display()))
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let key = new_key().map_err(failed)?;
                let identity = NodeIdentity {
                    key,
                    secret: random_bytes(),
                    peers: Vec::new(),
                    needs_rebuild: false,
                    is_root_discarded: false,
                    removals: Removals::default(),
                    is_removed: false,
                    catalog: Arc::default(),
                    share: None,
                    roster: None,
                    kept_entries: KeptEntries::default(),
                    refusals: Refusals::default(),
                };
                create_node_file(dir, identity.encode().as_bytes())?;
                Ok(identity)
            }
            Err(error) => Err(failed(error)),
        }
    }

    /// Like [`NodeIdentity::load_or_create`], for the one process that may change the directory.
    pub(super) fn lock_and_load(dir: &NodeDir) -> Result<(DirectoryLock, NodeIdentity), Failure> {
        NodeIdentity::load_or_create(dir)?;
        let dir = &dir.with_local_key()?;
        Ok((DirectoryLock::acquire(dir)?, NodeIdentity::load_or_create(dir)?))
    }

    /// Puts these nodes before the other known ones, and replaces their addresses.
    pub(super) fn add_peers(&mut self, nodes: Vec<NodeInfo>) {
        self.peers.retain(|known| nodes.iter().all(|node| node.key != known.key));
        self.peers.splice(..0, nodes);
    }

    /// For a root replica that comes from a leader with these kept entries. The removals of a discarded replica
    /// would otherwise spread to the other nodes.
    pub(super) fn replace_root(&mut self, kept: KeptEntries) {
        if std::mem::take(&mut self.is_root_discarded) {
            self.removals = Removals::default();
        }
        self.refusals.forget(GroupId::ROOT);
        let is_root = |group| group == GroupId::ROOT.0;
        self.kept_entries.retain_before(|group| if is_root(group) { 0 } else { u64::MAX });
        self.kept_entries.adopt_origins(&kept, is_root);
        self.kept_entries.merge(kept);
    }

    /// The TLS configuration for connections between nodes.
    pub fn tls(&self) -> Result<NodeTls, Failure> {
        NodeTls::new(&self.key).map_err(|error| Failure::new(exit::DAMAGED, format!("invalid node key: {error}")))
    }

    fn parse(bytes: &[u8]) -> Option<NodeIdentity> {
        let value: Value = serde_json::from_slice(bytes).ok()?;
        let field = |name: &str| unhex(value.get(name)?.as_str()?);
        let peers = value.get("peers")?.as_array()?.iter().map(NodeInfo::from_json).collect::<Option<_>>()?;
        let needs_rebuild = value.get("is_left_behind")?.as_bool()?;
        let (removals, is_removed) = (Removals::from_json(&value["removals"]), value["is_removed"] == true);
        Some(NodeIdentity {
            key: field("key")?,
            secret: field("secret")?.try_into().ok()?,
            peers,
            needs_rebuild,
            is_root_discarded: value["is_root_discarded"] == true,
            removals,
            is_removed,
            share: if value["share"].is_null() { None } else { Some(Share::from_json(&value["share"])?) },
            roster: if value["roster"].is_null() { None } else { Some(Roster::from_json(&value["roster"])?) },
            kept_entries: KeptEntries::from_json(&value["kept_entries"]),
            refusals: Refusals::from_json(&value["refusals"]),
            catalog: match value.get("catalog") {
                Some(saved) => Arc::new(Snapshot::from_json(saved, &Snapshot::default())?),
                None => Arc::default(),
            },
        })
    }

    pub(super) fn save(&self, lock: &mut DirectoryLock) -> Result<(), Failure> {
        lock.replace_node_file(self.encode().as_bytes())
    }

    fn encode(&self) -> String {
        let peers: Vec<Value> = self.peers.iter().map(NodeInfo::to_json).collect();
        json!({
            "key": hex(&self.key),
            "secret": hex(&self.secret),
            "peers": peers,
            "is_left_behind": self.needs_rebuild,
            "is_root_discarded": self.is_root_discarded,
            "removals": self.removals.to_json(),
            "is_removed": self.is_removed,
            "share": self.share.as_ref().map(Share::to_json),
            "roster": self.roster.as_ref().map(Roster::to_json),
            "kept_entries": self.kept_entries.to_json(usize::MAX),
            "refusals": self.refusals.to_json(),
            "catalog": self.catalog.to_json(&Snapshot::default()),
        })
        .to_string()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn the_node_key_is_persistent_and_private() {
        let dir = tempfile::tempdir().unwrap();
        let created = NodeIdentity::load_or_create(&NodeDir::new(dir.path(), None)).unwrap();
        let loaded = NodeIdentity::load_or_create(&NodeDir::new(dir.path(), None)).unwrap();
        assert_eq!((created.key, created.secret), (loaded.key, loaded.secret));
        let path = dir.path().join(NODE_FILE);
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::write(&path, "{}").unwrap();
        assert_eq!(
            NodeIdentity::load_or_create(&NodeDir::new(dir.path(), None)).err().map(|failure| failure.status),
            Some(exit::DAMAGED)
        );
    }

    #[test]
    fn hex_encodes_and_decodes() {
        assert_eq!(hex(&[0, 0xa7, 255]), "00a7ff");
        assert_eq!(unhex("00a7FF"), Some(vec![0, 0xa7, 255]));
        assert_eq!([unhex("0"), unhex("0g"), unhex("é")], [None, None, None]);
    }
}
