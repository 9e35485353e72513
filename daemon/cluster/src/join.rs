//! Cluster bootstrap and joining: a directory becomes the first node of a new cluster, or receives
//! a snapshot from the leader of an existing one.
//!
//! Crash leaves: a standalone database; or a directory that knows its cluster and requests a
//! snapshot at the next start; or a complete node.

use std::io;
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use corering_engine::layout::{
    KEYRING_FILE, LOCK_FILE, MEMBER_FILE, NODE_FILE, RESTORING_FILE, SUPERBLOCK_FILE, UNFINISHED_NODE_FILE,
};
use corering_engine::raft::{Algorithm, Bootstrap, FeatureLevel, LogId, Member, ReplicaId};
use corering_engine::replication::{has_replica, make_standalone, receive_snapshot};
use corering_engine::runtime::host::Machine;
use corering_engine::runtime::net::{allow_stalls, connect};
use corering_engine::runtime::peers::NodeId;
use corering_engine::runtime::{Executor, Host, LocalFuture};
use corering_engine::{Error, Options};
use corering_exec::exit;
use corering_exec::exit::Failure;
use corering_groups::{GroupId, install_staged};
use serde_json::{Value, json};

use super::access::Protection;
use super::chunks::FramedChunks;
use super::directory_lock::DirectoryLock;
use super::groups::kept_entries::KeptEntries;
use super::groups::recovery::{host_at, stored_replicas};
use super::groups::share::{self, Share};
use super::identity::{NodeIdentity, Secret, random_bytes, unhex};
use super::invitation::{Invitation, invite, is_address, ticket};
use super::listener::set_timeouts;
use super::node::Node;
use super::node_dir::NodeDir;
use super::node_info::{NodeInfo, VERSION, format_address};
use super::peers::CONNECT_TIMEOUT;
use super::protocol;
use super::removals::Removals;
use super::shared_secret::SharedSecret;
use super::tls::{NodeTls, OutgoingStream};
use super::transfer::SnapshotTransfer;

/// How long a node tries to join. The inviting node may be starting, or the cluster may have no
/// leader.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
const SOCKET_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub const REMOVED: &str = "this node was removed from its cluster. To add it again, start it with an empty directory \
    and a new invitation (`corering cluster invite`). To serve its old data separately, run `corering cluster alone`, \
    unless the cluster has several groups";

pub const LOST_IDENTITY: &str = "this cluster node has lost its file `node` or `member`. Remove it from the cluster, \
    and join again with an empty directory. If it has the last copy of the data, run `corering salvage`";

/// The addresses and role that this node advertises to the others.
#[derive(Clone, Debug)]
pub struct AdvertisedAddresses {
    /// `None` if the settings name no host. The local address of a connection to another node is
    /// used then.
    pub host: Option<String>,
    pub port: u16,
    pub cluster_port: u16,
    pub slot_port: Option<u16>,
    pub is_reader: bool,
}

impl AdvertisedAddresses {
    fn host(&self) -> Result<&str, Failure> {
        let missing = "other nodes need this node's address: run `corering cluster start --host ADDRESS` with an \
            address of this machine that they can reach, or set `announce`";
        self.host.as_deref().ok_or_else(|| Failure::usage(missing))
    }

    pub(super) fn node_info(&self, host: &str, tls: &NodeTls) -> NodeInfo {
        NodeInfo {
            client_address: format_address(host, self.port),
            cluster_address: format_address(host, self.cluster_port),
            slot_port: self.slot_port,
            key: tls.fingerprint,
            is_drained: false,
            drained_run: None,
            is_reader: self.is_reader,
            version: VERSION.to_owned(),
        }
    }
}

/// Whether the directory belongs to a cluster node, even if its replica is incomplete.
pub fn is_node(dir: &NodeDir) -> Result<bool, Failure> {
    Ok(dir.join(MEMBER_FILE).exists()
        || dir.join(NODE_FILE).exists() && !NodeIdentity::load_or_create(dir)?.peers.is_empty())
}

/// Rejects a directory that must not be started as a node. Does not modify it.
pub fn check_directory(dir: &NodeDir) -> Result<(), Failure> {
    if is_node(dir)? {
        return if NodeIdentity::load_or_create(dir)?.is_removed { Err(Failure::usage(REMOVED)) } else { Ok(()) };
    }
    if dir.join(SUPERBLOCK_FILE).exists() && Share::read(dir)?.is_none() {
        return Err(Failure::usage(format!(
            "{} holds a standalone database, for example after `corering cluster alone`. To serve it, remove the setting \
             `join`. To join a cluster, give this node another, empty directory; this one may be the last copy of the data",
            dir.display()
        )));
    }
    Ok(())
}

/// Whether the directory has no usable replica and needs a snapshot from another node.
pub fn must_join(dir: &NodeDir) -> Result<bool, Failure> {
    if !dir.join(NODE_FILE).exists() {
        return Ok(true);
    }
    let host = dir.host()?;
    Ok(NodeIdentity::load_or_create(dir)?.needs_rebuild || !has_replica(&host)?)
}

/// Derives the cluster id, which is the same on all nodes.
pub(crate) fn cluster_id(secret: &Secret) -> u64 {
    let id = digest(&SHA256, &[b"cluster".as_slice(), secret].concat());
    id.as_ref().first_chunk().map_or(1, |bytes| u64::from_le_bytes(*bytes))
}

pub(crate) fn new_replica_id() -> ReplicaId {
    ReplicaId(u64::from_le_bytes(random_bytes()).max(1))
}

/// The invitation for the cluster that this directory is about to bootstrap.
pub fn first_invitation(dir: &NodeDir, addresses: &AdvertisedAddresses) -> Result<String, Failure> {
    let identity = NodeIdentity::load_or_create(dir)?;
    let info = addresses.node_info(addresses.host()?, &identity.tls()?);
    Ok(invite(&info.cluster_address, &info.key, &identity.secret))
}

/// Makes the closed database in `dir` the first replica of a new cluster.
pub fn bootstrap_cluster(dir: &NodeDir, addresses: &AdvertisedAddresses, algorithm: Algorithm) -> Result<(), Failure> {
    let identity = NodeIdentity::load_or_create(dir)?;
    let info = addresses.node_info(addresses.host()?, &identity.tls()?);
    let id = new_replica_id();
    let member = Member { id, node: NodeId(0), is_voter: true, metadata: info.to_bytes().into() };
    share::bootstrap(dir, &identity, member.node, algorithm)?;
    let bootstrap =
        Bootstrap { cluster: cluster_id(&identity.secret), id, members: vec![member], last_included: LogId::default() };
    Ok(bootstrap.create_with(&dir.host()?.fs(), algorithm)?)
}

fn check_empty(dir: &Path) -> Result<(), Failure> {
    const ALLOWED_FILES: [&str; 5] = [KEYRING_FILE, LOCK_FILE, NODE_FILE, UNFINISHED_NODE_FILE, RESTORING_FILE];
    let failed = |error| Failure::new(exit::DISK, format!("{}: {error}", dir.display()));
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        if !name
            .to_str()
            .is_some_and(|name| ALLOWED_FILES.contains(&name) || corering_engine::layout::is_file_system_name(name))
        {
            let (dir, name) = (dir.display(), name.display());
            return Err(Failure::usage(format!("{dir} contains {name}: a joining node needs an empty directory")));
        }
    }
    Ok(())
}

/// Marks the directory as receiving a snapshot. The engine does that itself in an empty directory,
/// but this one contains the node's key.
fn mark_restoring(dir: &Path) -> Result<(), Error> {
    let path = dir.join(RESTORING_FILE);
    let is_new = !dir.join(SUPERBLOCK_FILE).exists();
    if is_new && let Err(error) = std::fs::File::create(&path) {
        return Err(Error::io("create", path, error));
    }
    Ok(())
}

/// A node from which this one can request a snapshot.
struct JoinTarget {
    address: String,
    /// A prefix of its fingerprint.
    key: Vec<u8>,
    ticket: String,
}

impl JoinTarget {
    fn connect(&self, tls: &NodeTls) -> io::Result<OutgoingStream> {
        // A node that is joining too has bound its port, but does not answer.
        let stream = connect(&self.address, CONNECT_TIMEOUT)?;
        set_timeouts(&stream, Some(CONNECT_TIMEOUT))?;
        let stream = tls.connect(stream, &self.key)?;
        set_timeouts(stream.get_ref(), Some(SOCKET_TIMEOUT))?;
        Ok(stream)
    }
}

fn parse_invitation(join: &str) -> Result<Invitation, Failure> {
    let wrong =
        "join: invalid invitation: `corering cluster invite` prints one; an address alone needs cluster-secret-file";
    Invitation::parse(join).ok_or_else(|| Failure::usage(wrong))
}

/// The address in the setting `join`.
pub fn seed_address(join: &str) -> Option<&str> {
    join.trim().split('/').next().filter(|address| !address.is_empty())
}

/// A directory that knows its cluster takes only an address from `join`, so another cluster's invitation has no effect.
pub fn warn_of_foreign_invitation(node: &Node, join: &str) {
    let Some(Invitation { address, key, .. }) = Invitation::parse(join) else { return };
    let mut known = Vec::from_iter(node.peers.others().into_iter().map(|(_, info)| info.key));
    known.extend(node.peers.removals().keys().chain([node.peers.tls.fingerprint]));
    if !known.iter().any(|known| known.starts_with(&key)) {
        tracing::warn!(
            "join: ignoring the invitation: this directory belongs to a cluster that does not know the node at {address}. \
             To join that node's cluster, start with an empty directory"
        );
    }
}

/// Checks the syntax of the setting `join`, without network access.
pub fn check_setting(join: &str, shared_secret: Option<&SharedSecret>) -> Result<(), Failure> {
    if shared_secret.is_some() && is_address(join) { Ok(()) } else { parse_invitation(join).map(drop) }
}

/// Parses the setting `join` as an invitation, or requests one with the shared secret from the node
/// that it names. Returns `None` if the process must stop.
fn resolve_invitation(
    join: &str,
    shared_secret: Option<&SharedSecret>,
    tls: &NodeTls,
    should_stop: impl Fn() -> bool,
) -> Result<Option<Invitation>, Failure> {
    let Some(shared_secret) = shared_secret.filter(|_| is_address(join)) else {
        return parse_invitation(join).map(Some);
    };
    let deadline = Instant::now() + JOIN_TIMEOUT;
    while !should_stop() {
        match shared_secret.request_invitation(join, tls) {
            Ok(invitation) => return Ok(Some(invitation)),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                return Err(Failure::usage(format!("join: {join}: {error}")));
            }
            Err(error) if Instant::now() > deadline => {
                return Err(Failure::new(exit::DISK, format!("cannot join the cluster: {join}: {error}")));
            }
            Err(_) => std::thread::sleep(RETRY_INTERVAL),
        }
    }
    Ok(None)
}

/// Joins the cluster and receives a snapshot from the leader. A directory that knows its cluster takes
/// only an address from `join`. Returns false if `should_stop` interrupted it.
pub fn join(
    dir: &NodeDir,
    addresses: &AdvertisedAddresses,
    join: &str,
    shared_secret: Option<&SharedSecret>,
    protection: Protection,
    transfer: &Arc<SnapshotTransfer>,
    should_stop: impl Fn() -> bool,
) -> Result<bool, Failure> {
    let (mut lock, mut identity) = NodeIdentity::lock_and_load(dir)?;
    let tls = identity.tls()?;
    let mut targets: Vec<JoinTarget> = Vec::new();
    // The members may have moved. Their keys keep an outdated `join` from leading into another cluster.
    let seed = seed_address(join);
    for NodeInfo { cluster_address, key, .. } in &identity.peers {
        for address in [cluster_address.as_str()].into_iter().chain(seed.filter(|seed| seed != cluster_address)) {
            targets.push(JoinTarget {
                address: address.to_owned(),
                key: key.to_vec(),
                ticket: ticket(&identity.secret),
            });
        }
    }
    if targets.is_empty() && join.is_empty() {
        return Err(Failure::new(exit::DAMAGED, format!("{}: {LOST_IDENTITY}", dir.display())));
    }
    if targets.is_empty() {
        let Some(invitation) = resolve_invitation(join, shared_secret, &tls, &should_stop)? else { return Ok(false) };
        let target =
            JoinTarget { address: invitation.address, key: invitation.key.to_vec(), ticket: invitation.ticket };
        match &identity.share {
            None => check_empty(dir)?,
            Some(share) if offer_share(share, &target, addresses, &tls, &should_stop)? => {}
            Some(_) => return Ok(false),
        }
        targets.push(target);
    }
    let (mut deadline, mut attempt, mut last_logged) = (Instant::now() + JOIN_TIMEOUT, 0, String::new());
    // Decided once, because later attempts continue in the same directory.
    let mut keeps_old = None;
    loop {
        let target = &targets[attempt % targets.len()];
        let failure = match request_join(dir, target, addresses, &tls, &identity, protection) {
            Ok((stream, reply)) => match reply.get("ask").and_then(NodeInfo::from_json) {
                Some(leader) => {
                    let ticket = target.ticket.clone();
                    // Redirects to nodes that are gone may accumulate.
                    targets.truncate(10);
                    targets.insert(0, JoinTarget { address: leader.cluster_address, key: leader.key.to_vec(), ticket });
                    attempt = 0;
                    if Instant::now() < deadline { continue } else { "its nodes disagree about the leader".to_owned() }
                }
                None => {
                    let algorithm = algorithm_of(&reply)?;
                    dir.adopt_data_key(&reply).inspect_err(|_| forget_attempt(dir, &identity))?;
                    let member =
                        apply_join_reply(&mut identity, &reply, addresses, &tls, &stream).ok_or_else(|| {
                            Failure::new(exit::DISK, "cannot parse the leader's reply to the join request")
                        })?;
                    identity.save(&mut lock)?;
                    share::bootstrap(dir, &identity, member.node, algorithm)?;
                    let started_at = Instant::now();
                    let socket = stream.get_ref().try_clone().ok();
                    let cluster = cluster_id(&identity.secret);
                    let is_recovered = KeptEntries::from_json(&reply["kept_entries"]) != KeptEntries::default();
                    let is_staged =
                        *keeps_old.get_or_insert(is_recovered && has_replica(&dir.host()?).unwrap_or(false));
                    let install = || {
                        mark_restoring(dir)?;
                        fetch_replica(dir, is_staged, member, stream, cluster, algorithm, Arc::clone(transfer))
                    };
                    let Some(received) = unless_stopped(install, socket, &should_stop) else { return Ok(false) };
                    if started_at.elapsed() > JOIN_TIMEOUT {
                        // The transfer made progress, so it is worth another attempt.
                        deadline = Instant::now() + JOIN_TIMEOUT;
                    }
                    match received {
                        Ok(()) => {
                            if is_staged {
                                install_staged(&*dir.host()?.fs(), GroupId::ROOT)?;
                            }
                            tracing::info!("joined the cluster of the node at {}", target.address);
                            identity.needs_rebuild = false;
                            return identity.save(&mut lock).map(|()| true);
                        }
                        Err(error) => error.to_string(),
                    }
                }
            },
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                forget_attempt(dir, &identity);
                return Err(Failure::usage(format!("join: {error}")));
            }
            Err(error) => {
                // A member waits for as long as the others answer: they may just lack a leader.
                if identity.needs_rebuild && error.kind() == io::ErrorKind::WouldBlock {
                    deadline = Instant::now() + JOIN_TIMEOUT;
                }
                format!("{}: {error}", target.address)
            }
        };
        if Instant::now() > deadline {
            return Err(Failure::new(exit::DISK, format!("cannot join the cluster: {failure}")));
        }
        if failure != last_logged {
            tracing::info!("cannot join the cluster yet: {failure}");
            last_logged = failure;
        }
        attempt += 1;
        std::thread::sleep(RETRY_INTERVAL);
        if should_stop() {
            return Ok(false);
        }
    }
}

/// After a refused first join: removes what would tie the directory to this attempt's encryption key.
fn forget_attempt(dir: &NodeDir, identity: &NodeIdentity) {
    if identity.peers.is_empty() && identity.share.is_none() {
        // If this fails, the next start names the key that does not fit.
        let _ = [NODE_FILE, KEYRING_FILE].map(|name| std::fs::remove_file(dir.join(name)));
    }
}

/// Runs a transfer over `socket`, and closes that if the process must stop. Returns `None` then.
fn unless_stopped<T: Send>(
    transfer: impl FnOnce() -> T + Send,
    socket: Option<TcpStream>,
    should_stop: impl Fn() -> bool,
) -> Option<T> {
    std::thread::scope(|scope| {
        let (sender, receiver) = mpsc::channel();
        scope.spawn(move || sender.send(transfer()).is_ok());
        while !should_stop() {
            match receiver.recv_timeout(RETRY_INTERVAL) {
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                result => return result.ok(),
            }
        }
        socket.inspect(|socket| drop(socket.shutdown(Shutdown::Both)));
        None
    })
}

/// Offers a restored share to the first node, until that has all shares. Returns false if
/// `should_stop` interrupted it.
fn offer_share(
    share: &Share,
    first: &JoinTarget,
    addresses: &AdvertisedAddresses,
    tls: &NodeTls,
    should_stop: impl Fn() -> bool,
) -> Result<bool, Failure> {
    let offer = || {
        let mut stream = first.connect(tls)?;
        let about = own_info(addresses, tls, &stream)?.to_json();
        let request = json!({ "want": "share", "ticket": first.ticket, "about": about, "share": share.to_json() });
        protocol::call(&mut stream, &request)
    };
    let (mut answered_at, mut last_logged) = (Instant::now(), String::new());
    while !should_stop() {
        let Err(error) = offer() else { return Ok(true) };
        let failure = format!("{}: {error}", first.address);
        match error.kind() {
            io::ErrorKind::PermissionDenied => return Err(Failure::usage(format!("join: {error}"))),
            io::ErrorKind::WouldBlock => answered_at = Instant::now(),
            _ if answered_at.elapsed() > JOIN_TIMEOUT => {
                return Err(Failure::new(exit::DISK, format!("cannot join the cluster: {failure}")));
            }
            _ => {}
        }
        if failure != last_logged {
            tracing::info!("cannot join the cluster yet: {failure}");
            last_logged = failure;
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
    Ok(false)
}

fn request_join(
    dir: &NodeDir,
    target: &JoinTarget,
    addresses: &AdvertisedAddresses,
    tls: &NodeTls,
    identity: &NodeIdentity,
    protection: Protection,
) -> io::Result<(OutgoingStream, Value)> {
    let mut stream = target.connect(tls)?;
    let info = own_info(addresses, tls, &stream)?;
    // A node that was admitted before has complete fingerprints, and proves that it has the
    // cluster's secrets.
    let key = target.key.as_slice().try_into().ok();
    let proofs = key.map(|key| identity.removals.proofs(&identity.secret, [&tls.fingerprint, key]));
    let request = json!({
        "want": "join", "ticket": target.ticket, "proofs": proofs, "about": info.to_json(), "protection": protection.to_json(),
        "feature_level": FeatureLevel::CURRENT.0,
        "encrypted": dir.is_encrypted(),
        "has_data_replica": stored_replicas(dir).is_ok_and(|replicas| !replicas.is_empty()),
    });
    let reply = protocol::call(&mut stream, &request)?;
    set_timeouts(stream.get_ref(), None)?;
    allow_stalls(stream.get_ref())?;
    Ok((stream, reply))
}

/// The description of this node that is sent to the others.
fn own_info(addresses: &AdvertisedAddresses, tls: &NodeTls, stream: &OutgoingStream) -> io::Result<NodeInfo> {
    let host = match &addresses.host {
        Some(host) => host.clone(),
        None => stream.get_ref().local_addr()?.ip().to_canonical().to_string(),
    };
    Ok(addresses.node_info(&host, tls))
}

/// The cluster's algorithm, from the reply to a join request. Release 0.1.0 names none.
fn algorithm_of(reply: &Value) -> Result<Algorithm, Failure> {
    let Some(name) = reply["consensus"].as_str() else { return Ok(Algorithm::Raft) };
    Algorithm::from_name(name)
        .ok_or_else(|| Failure::usage(format!("join: this release lacks the cluster's consensus algorithm, {name}")))
}

/// Stores the leader's reply in `identity` and returns the new member.
fn apply_join_reply(
    identity: &mut NodeIdentity,
    reply: &Value,
    addresses: &AdvertisedAddresses,
    tls: &NodeTls,
    stream: &OutgoingStream,
) -> Option<Member> {
    let node = NodeId(reply.get("node")?.as_u64()?.try_into().ok()?);
    identity.secret = unhex(reply.get("secret")?.as_str()?)?.try_into().ok()?;
    identity.peers = reply.get("peers")?.as_array()?.iter().map(NodeInfo::from_json).collect::<Option<_>>()?;
    identity.replace_root(KeptEntries::from_json(&reply["kept_entries"]));
    identity.removals.merge(Removals::from_json(&reply["removals"]));
    identity.peers.retain(|peer| peer.key != tls.fingerprint);
    let id = new_replica_id();
    Some(Member { id, node, is_voter: false, metadata: own_info(addresses, tls, stream).ok()?.to_bytes().into() })
}

/// Converts the directory of a stopped node into a standalone database. The node never rejoins.
pub fn convert_to_standalone(dir: &NodeDir, options: Options) -> Result<(), Failure> {
    if !dir.join(NODE_FILE).exists() {
        return Err(Failure::usage(format!("{} is not the directory of a cluster node", dir.display())));
    }
    let _lock = DirectoryLock::acquire(dir)?;
    let options = Options { create_if_missing: false, ..options };
    run_on_thread(dir, "corering-alone", move |host, executor| {
        Box::pin(async move { make_standalone(&host, options, executor).await })
    })?;
    let node = dir.join(NODE_FILE);
    std::fs::remove_file(&node).map_err(|error| Failure::new(exit::DISK, format!("{}: {error}", node.display())))
}

/// Runs `work` for the directory on a new thread that belongs to no shard.
pub(crate) fn run_on_thread(
    dir: &NodeDir,
    name: &str,
    work: impl FnOnce(Arc<dyn Host>, Rc<dyn Executor>) -> LocalFuture<'static, Result<(), Error>> + Send + 'static,
) -> Result<(), Error> {
    let machine = Machine::new(dir, false)?;
    let host = dir.host()?;
    let (sender, receiver) = mpsc::sync_channel(1);
    let thread = machine.start_thread(name, move |executor| {
        Box::pin(async move {
            let _ = sender.send(work(host, executor).await);
        })
    })?;
    thread.started()?;
    let result = receiver.recv().unwrap_or(Err(Error::Closed));
    thread.join();
    result
}

/// With `is_staged`, the old replica stays: after a recovery, `corering cluster alone` may need it for the data groups.
fn fetch_replica(
    dir: &NodeDir,
    is_staged: bool,
    member: Member,
    stream: OutgoingStream,
    cluster: u64,
    algorithm: Algorithm,
    transfer: Arc<SnapshotTransfer>,
) -> Result<(), Error> {
    run_on_thread(dir, "corering-fill", move |host, executor| {
        Box::pin(async move {
            let host = if is_staged { host_at(&host, &GroupId::ROOT.staging_dir())? } else { host };
            receive_snapshot(&host, &executor, member, &mut FramedChunks(stream), &transfer)
                .await?
                .join_with(cluster, algorithm)
        })
    })
}
