//! The peer directory: the addresses of the other nodes, which of them may send Raft messages, and
//! what they last reported.
//!
//! The member list alone is not enough, because it changes only through a leader. A node that
//! missed a change must accept a leader that it does not know, and nodes that moved must find each
//! other to elect one. So every connection starts with a greeting: the caller's address, its
//! protection, and proofs of membership (`removals.rs`). Nodes of older releases send no greeting
//! and ignore ours.

use std::collections::HashMap;
use std::io::{self, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use corering_engine::raft::{Group as _, Member, Node as GroupNode, Term};
use corering_engine::runtime::links::{Dial, Outlet};
use corering_engine::runtime::net::connect;
use corering_engine::runtime::peers::NodeId;
use corering_exec::exit::Failure;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::about::About;
use super::access::{LiveAccess, Protection};
use super::door::set_patience;
use super::identity::{Identity, Secret};
use super::removals::{Removals, is_proved};
use super::secure::{Fingerprint, Outgoing, Secure};
use super::words;

/// Timeout for each step of opening a Raft frame stream.
const DIAL_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for each step of opening any other connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the reply to a request, which may wait for a membership change.
const REPLY_TIMEOUT: Duration = Duration::from_secs(25);

/// What this node knows about a peer besides its entry in the member list.
#[derive(Clone, Default)]
pub struct Peer {
    /// The peer's own description, and its address in the member list at that time. A later entry
    /// in the list wins.
    reported: Option<(About, Option<String>)>,
    /// An address at which a third node has seen the peer.
    pub hint: Option<String>,
    /// The peer runs a release without greetings and health checks.
    pub is_legacy: bool,
    pub protection: Option<Protection>,
    /// For a legacy node: the term in which its client port showed `protection`.
    pub probed_in: Option<Term>,
    /// Its users, passwords or TLS mode differ from this node's.
    pub has_other_users: bool,
    pub refuses_writes: bool,
    /// Why the last health check failed.
    pub unreachable: Option<String>,
}

pub struct Book {
    pub secure: Secure,
    pub access: Arc<LiveAccess>,
    pub(super) group: OnceLock<Arc<GroupNode>>,
    /// The secret with which the cluster was created.
    pub first_secret: Secret,
    dir: PathBuf,
    identity: Mutex<Identity>,
    saving: Mutex<()>,
    /// This node's description, if it differs from the member list's.
    own: Mutex<Option<About>>,
    peers: Mutex<HashMap<Fingerprint, Peer>>,
    /// Frame senders that the member list lacked. They get node ids from `u16::MAX` downward.
    aliases: Mutex<Vec<Fingerprint>>,
}

impl Book {
    pub fn new(dir: &Path, identity: Identity, access: Arc<LiveAccess>) -> Result<Book, Failure> {
        Ok(Book {
            secure: identity.secure()?,
            access,
            group: OnceLock::new(),
            first_secret: identity.secret,
            dir: dir.to_owned(),
            identity: Mutex::new(identity),
            saving: Mutex::default(),
            own: Mutex::default(),
            peers: Mutex::default(),
            aliases: Mutex::default(),
        })
    }

    fn members(&self) -> Vec<Member> {
        self.group.get().map(|group| group.status().members).unwrap_or_default()
    }

    fn listed(&self, key: &Fingerprint) -> Option<(NodeId, About)> {
        let described = |member: &Member| Some((member.node, About::of(member)?));
        self.members().iter().filter_map(described).find(|(_, about)| about.key == *key)
    }

    /// The id of the member with this key.
    pub fn with_key(&self, key: &Fingerprint) -> Option<NodeId> {
        self.listed(key).map(|(node, _)| node)
    }

    /// The other nodes, each once, with their current addresses. Until a new node finds itself in
    /// the member list, they include the members at the time of its join, without a node id.
    pub fn others(&self) -> Vec<(Option<NodeId>, About)> {
        let own = self.secure.fingerprint;
        let mut all: Vec<_> = self.members().iter().filter_map(|it| Some((Some(it.node), About::of(it)?))).collect();
        let identity = self.identity.lock().clone();
        if all.iter().all(|(_, about)| about.key != own) {
            all.extend(identity.peers.into_iter().map(|about| (None, about)));
        }
        let mut others: Vec<(Option<NodeId>, About)> = Vec::new();
        for (node, about) in all {
            let is_new = others.iter().all(|(_, other)| other.key != about.key);
            if is_new && about.key != own && !identity.removals.contains(&about.key) {
                others.push((node, self.locate(about)));
            }
        }
        others
    }

    /// Updates a listed node with the addresses that it has reported since.
    pub fn locate(&self, listed: About) -> About {
        match self.peer(&listed.key).reported {
            Some((About { clients, nodes, .. }, then)) if then.as_ref().is_none_or(|then| *then == listed.nodes) => {
                About { clients, nodes, ..listed }
            }
            _ => listed,
        }
    }

    pub fn peer(&self, key: &Fingerprint) -> Peer {
        self.peers.lock().get(key).cloned().unwrap_or_default()
    }

    pub fn update_peer(&self, key: &Fingerprint, update: impl FnOnce(&mut Peer)) {
        update(self.peers.lock().entry(*key).or_default());
    }

    pub fn set_own(&self, about: About) {
        *self.own.lock() = Some(about);
    }

    /// Records the addresses that a node reported for itself.
    pub fn note_address(&self, about: About) {
        let (key, listed) = (about.key, self.listed(&about.key).map(|(_, listed)| listed.nodes));
        self.update_peer(&key, |peer| peer.reported = Some((about, listed)));
    }

    /// This node's greeting for the node with this key, for a request or a reply.
    pub fn greeting(&self, to: &Fingerprint) -> Value {
        let (access, key) = (self.access.get(), &self.secure.fingerprint);
        let own = self.own.lock().clone();
        json!({
            "about": own.or_else(|| Some(self.listed(key)?.1)).map(|about| about.to_json()),
            "protection": access.protection().to_json(),
            "users": access.digest(&self.first_secret),
            "proofs": self.removals().proofs(&self.first_secret, [key, to]),
        })
    }

    /// Records the [greeting](PeerDirectory::greeting) of a [trusted](PeerDirectory::trusts) node.
    pub fn note_greeting(&self, key: &Fingerprint, greeting: &Value) {
        if let Some(about) = About::from_json(&greeting["about"]).filter(|about| about.key == *key) {
            self.note_address(about);
        }
        let protection = Protection::from_json(&greeting["protection"]);
        let digest = self.access.get().digest(&self.first_secret);
        self.update_peer(key, |peer| {
            (peer.is_legacy, peer.protection, peer.probed_in) = (protection.is_none(), protection, None);
            peer.has_other_users = greeting["users"].as_str().is_some_and(|users| users != digest);
        });
    }

    /// Whether a caller belongs to the cluster, as far as this node knows.
    pub fn trusts(&self, key: &Fingerprint, greeting: &Value) -> bool {
        let (removals, ends) = (self.removals(), [key, &self.secure.fingerprint]);
        !removals.contains(key)
            && (self.others().iter().any(|(_, about)| about.key == *key)
                || is_proved(&greeting["proofs"], removals.latest_secret(&self.first_secret), ends))
    }

    /// Returns a node id under which replies reach a trusted node that the member list lacks.
    pub fn alias(&self, key: &Fingerprint) -> NodeId {
        let mut aliases = self.aliases.lock();
        let place = aliases.iter().position(|known| known == key).unwrap_or_else(|| {
            aliases.push(*key);
            aliases.len() - 1
        });
        NodeId(u16::MAX - place as u16)
    }

    fn find(&self, node: NodeId) -> Option<About> {
        if let Some(listed) = self.members().iter().find(|member| member.node == node).and_then(About::of) {
            return Some(self.locate(listed));
        }
        let key = *self.aliases.lock().get(usize::from(u16::MAX - node.0))?;
        let known = self.others().into_iter().map(|(_, about)| about).find(|about| about.key == key);
        known.or_else(|| Some(self.peer(&key).reported?.0))
    }

    pub fn removals(&self) -> Removals {
        self.identity.lock().removals.clone()
    }

    /// Updates the identity, and rewrites the file `node` if it changed.
    pub fn update_identity(&self, update: impl FnOnce(&mut Identity)) -> Result<(), Failure> {
        // Dialling reads the identity, and must not wait for the disk.
        let _one_writer = self.saving.lock();
        let mut next = self.identity.lock().clone();
        update(&mut next);
        if next != *self.identity.lock() {
            next.save(&self.dir)?;
            *self.identity.lock() = next;
        }
        Ok(())
    }

    /// Connects to the cluster port of the node with this key.
    pub(super) fn open(&self, address: &str, key: &Fingerprint, timeout: Duration) -> io::Result<Outgoing> {
        let stream = connect(address, timeout)?;
        set_patience(&stream, Some(timeout))?;
        self.secure.connect(stream, key)
    }

    /// Sends a request to another node on a new connection and returns the reply.
    pub fn ask(&self, other: &About, wish: &Value) -> io::Result<Value> {
        let mut stream = self.open(&other.nodes, &other.key, CONNECT_TIMEOUT)?;
        set_patience(stream.get_ref(), Some(REPLY_TIMEOUT))?;
        words::ask(&mut stream, wish)
    }
}

impl Dial for Book {
    fn dial(&self, to: NodeId) -> io::Result<Box<dyn Outlet>> {
        let about =
            self.find(to).ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "no member has this node id"))?;
        let mut stream = self.open(&about.nodes, &about.key, DIAL_TIMEOUT)?;
        let mut request = self.greeting(&about.key);
        request["want"] = "frames".into();
        words::ask(&mut stream, &request)?;
        set_patience(stream.get_ref(), None)?;
        Ok(Box::new(Frames(stream)))
    }
}

/// The Raft frame stream to one node.
struct Frames(Outgoing);

impl Write for Frames {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl Outlet for Frames {
    fn socket(&self) -> &TcpStream {
        self.0.get_ref()
    }
}
