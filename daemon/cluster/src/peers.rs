//! The peer directory: the addresses of the other nodes, which of them may send Raft messages, and
//! what they last reported.
//!
//! The member list alone is not enough, because it changes only through a leader. A node that
//! missed a change must accept a leader that it does not know, and nodes that moved must find each
//! other to elect one. So every connection starts with a greeting: the caller's address, its
//! protection, and proofs of membership (`removals.rs`). Nodes of older releases send no greeting
//! and ignore ours.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use corering_engine::raft::{Member, RaftGroup as _, RaftNode as GroupNode, Term};
use corering_engine::runtime::links::{Dial, OutboundStream};
use corering_engine::runtime::net::connect;
use corering_engine::runtime::peers::NodeId;
use corering_exec::exit::Failure;
use corering_groups::GroupId;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::access::{LiveAccess, Protection};
use super::directory_lock::DirectoryLock;
use super::groups::roster::Roster;
use super::groups::takeover::Takeovers;
use super::identity::{NodeIdentity, Secret, random_bytes};
use super::listener::set_timeouts;
use super::node_info::NodeInfo;
use super::protocol;
use super::removals::{Removals, has_valid_proof};
use super::resolver::Resolver;
use super::tls::{Fingerprint, NodeTls, OutgoingStream};

const DIAL_TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// Timeout for each step of opening any other connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the reply to a request, which may wait for a membership change.
const REPLY_TIMEOUT: Duration = Duration::from_secs(25);
/// How long [`PeerDirectory::learn`] waits for the disk. The leader waits four times as long for a follower.
const SAVE_WAIT: Duration = Duration::from_millis(500);
const UNSAVED: &str =
    "cannot save the cluster's users and removed nodes; after a restart this node begins with older ones";

/// What this node knows about a peer besides its entry in the member list.
#[derive(Clone, Default)]
pub struct PeerState {
    /// The peer's own description, and its address in the member list at that time. A later entry
    /// in the list wins.
    reported: Option<(NodeInfo, Option<String>)>,
    /// An address at which a third node has seen the peer.
    pub address_hint: Option<String>,
    /// The peer runs a release without greetings and health checks.
    pub is_legacy: bool,
    pub protection: Option<Protection>,
    /// For a legacy node: the term in which its client port showed `protection`.
    pub probed_term: Option<Term>,
    /// Since when its users, passwords or TLS settings have differed from this node's.
    pub other_users_since: Option<std::time::Instant>,
    /// One of the [TLS settings](super::access::Access::tls_settings) that differ.
    pub other_tls_setting: Option<&'static str>,
    pub refuses_writes: bool,
    /// As its status says, if it leads the root group.
    pub are_writes_stopped: bool,
    /// It has won the root group's election, and keeps clients waiting meanwhile.
    pub is_applying_log: bool,
    pub makes_backups: bool,
    /// Its settings. Older releases report none.
    pub replicas: Option<u64>,
    pub failover_ms: Option<u64>,
    pub has_save_to: Option<bool>,
    pub cannot_flush: bool,
    pub has_busy_script: bool,
    /// It runs a release that does not report which nodes it reaches.
    pub omits_links: bool,
    /// The cause, if its disk is faulty.
    pub disk_fault: Option<String>,
    /// The node whose full disk makes one of the peer's data groups refuse writes.
    pub refuses_writes_for: Option<u64>,
    /// Why it does not accept a recovered node, which may be a third one, or why its own recovery waits.
    pub(crate) recovery_conflict: Option<String>,
    pub damaged_groups: Vec<GroupId>,
    /// The nodes that are still applying the logs of groups that the peer leads.
    pub lagging_voters: Vec<NodeId>,
    /// Identifies the peer's process. Older releases report none.
    pub run: Option<u64>,
    /// The process that was last found to be the only one with its key.
    pub(crate) accepted_run: Option<u64>,
    /// The last process with its key that was put off, and since when.
    pub(crate) waiting_run: Option<(u64, std::time::Instant)>,
    /// Since when it has led with another replica in the place of this node's.
    pub(crate) lists_copy_since: Option<std::time::Instant>,
    /// It stores entries, but does not know yet whether its tables are intact.
    pub(crate) is_opening: bool,
    pub(crate) has_damaged_root: bool,
    /// One of its replicas lacks the space to vote.
    pub(crate) is_full: bool,
    pub(crate) is_shutting_down: bool,
    /// Why the last health check failed.
    pub unreachable: Option<String>,
    /// How many of this node's latest checks of it were slow to connect.
    pub(crate) slow_checks: u32,
    /// The nodes to which it keeps connecting slowly.
    pub(crate) slow_peers: Vec<NodeId>,
    /// One of this process's health checks of it has ended.
    pub(crate) was_checked: bool,
    /// Of its catalog, by its own account or another node's. Known only with several groups.
    pub(crate) rights_version: u64,
    pub(crate) has_expired_certificate: bool,
    /// Its health checks of this node fail.
    pub(crate) misses_this_node: bool,
    /// When its last health check, or its reply to one, arrived.
    pub(crate) checked_at: Option<std::time::Instant>,
}

/// A member's metadata, and its parsed form.
type Description = (Arc<[u8]>, NodeInfo);

pub struct PeerDirectory {
    pub tls: NodeTls,
    pub access: Arc<LiveAccess>,
    pub(super) group: OnceLock<Arc<GroupNode>>,
    /// The secret with which the cluster was created.
    pub first_secret: Secret,
    /// A random number that tells this process from others with its key.
    pub(super) run: u64,
    /// When this process started, in seconds since 1970.
    pub(super) started_s: u64,
    identity: Mutex<NodeIdentity>,
    directory: Mutex<DirectoryLock>,
    /// A thread waits for `directory`, to save `identity`.
    is_save_queued: AtomicBool,
    has_failed_save: AtomicBool,
    /// The `rights_version` with which this node would restart.
    pub(crate) saved_rights_version: AtomicU64,
    resolver: Resolver,
    /// This node's description. Until it is known, the member list's applies.
    own_info: Mutex<Option<NodeInfo>>,
    peers: Mutex<HashMap<Fingerprint, PeerState>>,
    /// A health check needs them dozens of times.
    descriptions: Mutex<BTreeMap<NodeId, Description>>,
    /// Frame senders that the member list lacked. They get node ids from `u16::MAX` downward.
    aliases: Mutex<Vec<Fingerprint>>,
    pub(super) takeovers: Takeovers,
    /// For each step of opening a Raft frame stream. It exceeds any round trip that suits `failover`.
    pub(super) dial_timeout: Duration,
}

impl PeerDirectory {
    pub(super) fn new(
        directory: DirectoryLock,
        identity: NodeIdentity,
        access: Arc<LiveAccess>,
        takeovers: Takeovers,
        failover: Duration,
    ) -> Result<PeerDirectory, Failure> {
        Ok(PeerDirectory {
            tls: identity.tls()?,
            access,
            group: OnceLock::new(),
            first_secret: identity.secret,
            run: u64::from_le_bytes(random_bytes()),
            started_s: super::invitation::now_s(),
            saved_rights_version: AtomicU64::new(identity.catalog.rights_version),
            identity: Mutex::new(identity),
            directory: Mutex::new(directory),
            is_save_queued: AtomicBool::new(false),
            has_failed_save: AtomicBool::new(false),
            resolver: Resolver::default(),
            own_info: Mutex::default(),
            peers: Mutex::default(),
            descriptions: Mutex::default(),
            aliases: Mutex::default(),
            takeovers,
            dial_timeout: DIAL_TIMEOUT_MIN.max(failover / 2),
        })
    }

    pub(super) fn members(&self) -> Vec<Member> {
        self.group.get().map(|group| group.status().members).unwrap_or_default()
    }

    /// Whether this process's replica of the root group waits to be rebuilt.
    pub(super) fn is_quarantined(&self) -> bool {
        self.group.get().is_some_and(|group| group.quarantine_cause().is_some())
    }

    /// The id of this process's replica of the root group.
    pub(super) fn root_replica(&self) -> Option<u64> {
        self.group.get().map(|group| group.status().id.0)
    }

    /// Also has the members that are being removed, because a quorum may still need them.
    fn connected_members(&self) -> Vec<Member> {
        self.group.get().map(|group| group.connected_members()).unwrap_or_default()
    }

    fn describe(&self, member: &Member) -> Option<NodeInfo> {
        let mut descriptions = self.descriptions.lock();
        if let Some((metadata, info)) = descriptions.get(&member.node)
            && *metadata == member.metadata
        {
            return Some(info.clone());
        }
        let info = NodeInfo::from_member(member)?;
        descriptions.insert(member.node, (Arc::clone(&member.metadata), info.clone()));
        Some(info)
    }

    fn find_listed(&self, key: &Fingerprint) -> Option<(NodeId, NodeInfo)> {
        let described = |member: &Member| Some((member.node, self.describe(member)?));
        self.connected_members().iter().filter_map(described).find(|(_, info)| info.key == *key)
    }

    /// The id of the member with this key.
    pub fn node_id_by_key(&self, key: &Fingerprint) -> Option<NodeId> {
        self.find_listed(key).map(|(node, _)| node)
    }

    /// The other nodes, each once, with their current addresses. Until a new node finds itself in
    /// the member list, they include the members at the time of its join, without a node id.
    pub fn others(&self) -> Vec<(Option<NodeId>, NodeInfo)> {
        let own_key = self.tls.fingerprint;
        let mut all: Vec<_> =
            self.members().iter().filter_map(|member| Some((Some(member.node), self.describe(member)?))).collect();
        let identity = self.identity.lock().clone();
        if all.iter().all(|(_, info)| info.key != own_key) {
            all.extend(identity.peers.into_iter().map(|info| (None, info)));
        }
        let mut others: Vec<(Option<NodeId>, NodeInfo)> = Vec::new();
        for (node, info) in all {
            let is_new = others.iter().all(|(_, other)| other.key != info.key);
            if is_new && info.key != own_key && !identity.removals.contains(&info.key) {
                others.push((node, self.with_current_address(info)));
            }
        }
        others
    }

    /// Updates a listed node with the addresses that it has reported since.
    pub fn with_current_address(&self, listed: NodeInfo) -> NodeInfo {
        match self.peer(&listed.key).reported {
            Some((NodeInfo { client_address, cluster_address, .. }, listed_address))
                if listed_address.as_ref().is_none_or(|listed_address| *listed_address == listed.cluster_address) =>
            {
                NodeInfo { client_address, cluster_address, ..listed }
            }
            _ => listed,
        }
    }

    pub fn peer(&self, key: &Fingerprint) -> PeerState {
        self.peers.lock().get(key).cloned().unwrap_or_default()
    }

    pub fn update_peer(&self, key: &Fingerprint, update: impl FnOnce(&mut PeerState)) {
        update(self.peers.lock().entry(*key).or_default());
    }

    pub(super) fn own_info(&self) -> Option<NodeInfo> {
        self.own_info.lock().clone()
    }

    pub fn set_own_info(&self, info: NodeInfo) {
        *self.own_info.lock() = Some(info);
    }

    /// The cluster address that the member list has for this node, if it has moved since.
    pub(super) fn former_address(&self) -> Option<String> {
        let listed = self.find_listed(&self.tls.fingerprint)?.1.cluster_address;
        (self.own_info.lock().as_ref()?.cluster_address != listed).then_some(listed)
    }

    /// Records the addresses that a node reported for itself.
    pub fn record_address(&self, info: NodeInfo) {
        let (key, listed) = (info.key, self.find_listed(&info.key).map(|(_, listed)| listed.cluster_address));
        self.update_peer(&key, |peer| peer.reported = Some((info, listed)));
    }

    /// This node's greeting for the node with this key, for a request or a reply.
    pub fn greeting(&self, to: &Fingerprint) -> Value {
        let (access, key) = (self.access.get(), &self.tls.fingerprint);
        json!({
            "about": self.own_info().or_else(|| Some(self.find_listed(key)?.1)).map(|info| info.to_json()),
            "run": self.run,
            "is_quarantined": self.is_quarantined(),
            "replica": self.root_replica(),
            "protection": access.protection().to_json(),
            "users": access.digest(&self.first_secret),
            "tls_settings": Value::from_iter(access.tls_settings()),
            "proofs": self.removals().proofs(&self.first_secret, [key, to]),
        })
    }

    /// Records the [greeting](PeerDirectory::greeting) of a [trusted](PeerDirectory::trusts) node.
    pub fn record_greeting(&self, key: &Fingerprint, greeting: &Value) {
        if let Some(info) = NodeInfo::from_json(&greeting["about"]).filter(|info| info.key == *key) {
            self.record_address(info);
        }
        let protection = Protection::from_json(&greeting["protection"]);
        let access = self.access.get();
        let digest = access.digest(&self.first_secret);
        // Not in the digest, which must equal that of older releases.
        let by_certificate = protection.and_then(|theirs| theirs.users_by_certificate);
        let differs = |(name, own): &(&str, Value)| greeting["tls_settings"].get(name).is_some_and(|it| it != own);
        let other_tls_setting = access.tls_settings().into_iter().find(differs).map(|(name, _)| name);
        self.update_peer(key, |peer| {
            peer.other_tls_setting = other_tls_setting;
            (peer.is_legacy, peer.protection, peer.probed_term) = (protection.is_none(), protection, None);
            let has_other_users = greeting["users"].as_str().is_some_and(|users| users != digest)
                || other_tls_setting.is_some()
                || by_certificate.is_some_and(|theirs| theirs != access.settings.users_by_certificate);
            peer.other_users_since =
                has_other_users.then(|| peer.other_users_since.unwrap_or_else(std::time::Instant::now));
        });
    }

    /// Whether a caller belongs to the cluster, as far as this node knows.
    pub fn trusts(&self, key: &Fingerprint, greeting: &Value) -> bool {
        let (removals, endpoints) = (self.removals(), [key, &self.tls.fingerprint]);
        !removals.contains(key)
            && (self.others().iter().any(|(_, info)| info.key == *key)
                || has_valid_proof(&greeting["proofs"], removals.latest_secret(&self.first_secret), endpoints))
    }

    /// Returns a node id under which replies reach a trusted node that the member list lacks.
    pub fn alias(&self, key: &Fingerprint) -> NodeId {
        let mut aliases = self.aliases.lock();
        let index = aliases.iter().position(|known| known == key).unwrap_or_else(|| {
            aliases.push(*key);
            aliases.len() - 1
        });
        NodeId(u16::MAX - index as u16)
    }

    /// Returns the number of the member behind an alias, and any other id as it is.
    pub fn resolve_alias(&self, node: NodeId) -> Option<NodeId> {
        let key = self.aliases.lock().get(usize::from(u16::MAX - node.0)).copied();
        key.map_or(Some(node), |key| self.node_id_by_key(&key))
    }

    pub(super) fn find(&self, node: NodeId) -> Option<NodeInfo> {
        if let Some(listed) =
            self.connected_members().iter().find(|member| member.node == node).and_then(|member| self.describe(member))
        {
            return Some(self.with_current_address(listed));
        }
        let key = *self.aliases.lock().get(usize::from(u16::MAX - node.0))?;
        let known = self.others().into_iter().map(|(_, info)| info).find(|info| info.key == key);
        known.or_else(|| Some(self.peer(&key).reported?.0))
    }

    pub fn removals(&self) -> Removals {
        self.identity.lock().removals.clone()
    }

    pub(crate) fn roster(&self) -> Option<Roster> {
        self.identity.lock().roster.clone()
    }

    /// Updates the identity, and rewrites the file `node` if it changed.
    pub fn update_identity(&self, update: impl FnOnce(&mut NodeIdentity)) -> Result<(), Failure> {
        // Dialling reads the identity, and must not wait for the disk.
        let mut directory = self.directory.lock();
        let mut next = self.identity.lock().clone();
        update(&mut next);
        if next != *self.identity.lock() {
            next.save(&mut directory)?;
            // It may have learned these meanwhile.
            let mut identity = self.identity.lock();
            next.removals.merge(identity.removals.clone());
            next.catalog = Arc::clone(&identity.catalog);
            *identity = next;
        }
        Ok(())
    }

    /// Records the catalog or removals, which other nodes report. They apply at once, and are saved on another
    /// thread, so that a node with a hung disk stays up to date. The next call repeats a failed save.
    pub(crate) fn learn(self: &Arc<Self>, update: impl FnOnce(&mut NodeIdentity)) {
        let mut identity = self.identity.lock();
        let before = identity.clone();
        update(&mut identity);
        let is_saved = *identity == before && !self.has_failed_save.load(Ordering::SeqCst);
        if is_saved || self.is_save_queued.swap(true, Ordering::SeqCst) {
            return;
        }
        drop(identity);
        let (peers, (done, saved)) = (Arc::clone(self), mpsc::channel());
        let save = move || {
            let mut directory = peers.directory.lock();
            peers.is_save_queued.store(false, Ordering::SeqCst);
            let identity = peers.identity.lock().clone();
            let result = identity.save(&mut directory);
            if result.is_ok() {
                peers.saved_rights_version.store(identity.catalog.rights_version, Ordering::SeqCst);
            }
            if let (false, Err(failure)) = (peers.has_failed_save.swap(result.is_err(), Ordering::SeqCst), result) {
                tracing::warn!("{UNSAVED}: {failure}");
            }
            let _ = done.send(());
        };
        if let Err(error) = std::thread::Builder::new().name("corering-save".to_owned()).spawn(save) {
            self.is_save_queued.store(false, Ordering::SeqCst);
            self.has_failed_save.store(true, Ordering::SeqCst);
            tracing::warn!("{UNSAVED}: {error}");
        }
        let _ = saved.recv_timeout(SAVE_WAIT);
    }

    /// Connects to the cluster port of the node with this key.
    pub(super) fn connect(&self, address: &str, key: &Fingerprint, timeout: Duration) -> io::Result<OutgoingStream> {
        let connect_to = |resolved: SocketAddr| {
            let stream = connect(&resolved.to_string(), timeout)?;
            set_timeouts(&stream, Some(timeout))?;
            self.tls.connect(stream, key)
        };
        self.resolver.connect(address, || address.to_socket_addrs(), connect_to)
    }

    /// Connects to a node at its address, or else where it was last seen.
    pub(super) fn reach(&self, other: &NodeInfo) -> io::Result<OutgoingStream> {
        self.connect(&other.cluster_address, &other.key, CONNECT_TIMEOUT).or_else(|error| {
            let hint = self.peer(&other.key).address_hint.filter(|hint| *hint != other.cluster_address);
            hint.and_then(|hint| self.connect(&hint, &other.key, CONNECT_TIMEOUT).ok()).ok_or(error)
        })
    }

    /// Sends a request to another node on a new connection and returns the reply.
    pub fn call(&self, other: &NodeInfo, request: &Value) -> io::Result<Value> {
        let mut stream = self.connect(&other.cluster_address, &other.key, CONNECT_TIMEOUT)?;
        set_timeouts(stream.get_ref(), Some(REPLY_TIMEOUT))?;
        protocol::call(&mut stream, request)
    }
}

impl Dial for PeerDirectory {
    fn dial(&self, to: NodeId) -> io::Result<Box<dyn OutboundStream>> {
        let info =
            self.find(to).ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "no member has this node id"))?;
        let mut stream = self.connect(&info.cluster_address, &info.key, self.dial_timeout)?;
        let mut request = self.greeting(&info.key);
        request["want"] = "frames".into();
        self.takeovers.add_to(&mut request);
        protocol::call(&mut stream, &request).inspect_err(|error| self.takeovers.stop_at(self, error))?;
        set_timeouts(stream.get_ref(), None)?;
        Ok(Box::new(FrameStream(stream)))
    }
}

/// The Raft frame stream to one node.
struct FrameStream(OutgoingStream);

impl Write for FrameStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl OutboundStream for FrameStream {
    fn socket(&self) -> &TcpStream {
        self.0.get_ref()
    }
}
