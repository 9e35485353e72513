//! Cluster bootstrap and joining: a directory becomes the first node of a new cluster, or receives
//! a snapshot from the leader of an existing one.
//!
//! Crash leaves: a standalone database; or a directory that knows its cluster and requests a
//! snapshot at the next start; or a complete node.

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use corering_engine::layout::{
    LOCK_FILE, MEMBER_FILE, NODE_FILE, RESTORING_FILE, SUPERBLOCK_FILE, UNFINISHED_NODE_FILE,
};
use corering_engine::raft::{CopyId, Founding, Group as _, Member, Place};
use corering_engine::replication::{alone, has_copy, receive_snapshot};
use corering_engine::runtime::host::Machine;
use corering_engine::runtime::net::{allow_stalls, connect};
use corering_engine::runtime::peers::NodeId;
use corering_engine::runtime::{Executor, Host, LocalFuture};
use corering_engine::{Error, Options};
use corering_exec::exit;
use corering_exec::exit::Failure;
use serde_json::{Value, json};

use super::about::{About, VERSION, address};
use super::access::Protection;
use super::book::CONNECT_TIMEOUT;
use super::chunks::Over;
use super::door::set_patience;
use super::identity::{Identity, Secret, random, unhex};
use super::invitation::{Invitation, invite, is_address, ticket};
use super::node::{Node, lock};
use super::removals::Removals;
use super::secure::{Outgoing, Secure};
use super::shared_secret::SharedSecret;
use super::transfer::Transfer;
use super::{members, words};

/// How long a node tries to join. The inviting node may be starting, or the cluster may have no
/// leader.
const TRIES: Duration = Duration::from_secs(20);
const PATIENCE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(200);

pub const REMOVED: &str = "this node was removed from its cluster. To add it again, start it with an empty directory \
    and a new invitation (`corering cluster invite`). To serve its old data separately, run `corering cluster alone`";

/// The addresses and role that this node advertises to the others.
#[derive(Clone, Debug)]
pub struct Addresses {
    /// `None` if the settings name no host. The local address of a connection to another node is
    /// used then.
    pub host: Option<String>,
    pub port: u16,
    pub cluster_port: u16,
    pub is_reader: bool,
}

impl Addresses {
    fn host(&self) -> Result<&str, Failure> {
        let missing = "other nodes need this node's address: run `corering cluster start --host ADDRESS` with an \
            address of this machine that they can reach, or set `announce`";
        self.host.as_deref().ok_or_else(|| Failure::usage(missing))
    }

    fn about(&self, host: &str, secure: &Secure) -> About {
        About {
            clients: address(host, self.port),
            nodes: address(host, self.cluster_port),
            key: secure.fingerprint,
            is_drained: false,
            is_reader: self.is_reader,
            version: VERSION.to_owned(),
        }
    }
}

/// Whether the directory belongs to a cluster node, even if its replica is incomplete.
pub fn is_node(dir: &Path) -> Result<bool, Failure> {
    Ok(dir.join(MEMBER_FILE).exists() || dir.join(NODE_FILE).exists() && !Identity::of(dir)?.peers.is_empty())
}

/// Rejects a directory that must not be started as a node. Does not modify it.
pub fn check_directory(dir: &Path) -> Result<(), Failure> {
    if is_node(dir)? {
        return if Identity::of(dir)?.is_removed { Err(Failure::usage(REMOVED)) } else { Ok(()) };
    }
    if dir.join(SUPERBLOCK_FILE).exists() {
        return Err(Failure::usage(format!(
            "{} holds a standalone database, for example after `corering cluster alone`. To serve it, remove the setting \
             `join`. To join a cluster, give this node another, empty directory; this one may be the last copy of the data",
            dir.display()
        )));
    }
    Ok(())
}

/// Whether the directory has no usable replica and needs a snapshot from another node.
pub fn must_join(dir: &Path) -> Result<bool, Failure> {
    if !dir.join(NODE_FILE).exists() {
        return Ok(true);
    }
    let host: Arc<dyn Host> = Arc::new(Machine::new(dir, false)?);
    Ok(Identity::of(dir)?.is_left_behind || !has_copy(&host)?)
}

/// Derives the cluster id, which is the same on all nodes.
fn cluster_id(secret: &Secret) -> u64 {
    let id = digest(&SHA256, &[b"cluster".as_slice(), secret].concat());
    id.as_ref().first_chunk().map_or(1, |bytes| u64::from_le_bytes(*bytes))
}

fn new_id() -> CopyId {
    CopyId(u64::from_le_bytes(random()).max(1))
}

/// The invitation for the cluster that this directory is about to bootstrap.
pub fn first_invitation(dir: &Path, addresses: &Addresses) -> Result<String, Failure> {
    let identity = Identity::of(dir)?;
    let about = addresses.about(addresses.host()?, &identity.secure()?);
    Ok(invite(&about.nodes, &about.key, &identity.secret))
}

/// Makes the closed database in `dir` the first replica of a new cluster.
pub fn found(dir: &Path, addresses: &Addresses) -> Result<(), Failure> {
    let identity = Identity::of(dir)?;
    let about = addresses.about(addresses.host()?, &identity.secure()?);
    let id = new_id();
    let member = Member { id, node: NodeId(0), votes: true, about: about.to_bytes().into() };
    let founding =
        Founding { cluster: cluster_id(&identity.secret), id, members: vec![member], filled: Place::default() };
    Ok(founding.create(&Machine::new(dir, false)?.fs())?)
}

fn check_empty(dir: &Path) -> Result<(), Failure> {
    const MAY_BE_THERE: [&str; 4] = [LOCK_FILE, NODE_FILE, UNFINISHED_NODE_FILE, RESTORING_FILE];
    let failed = |error| Failure::new(exit::DISK, format!("{}: {error}", dir.display()));
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        if !name
            .to_str()
            .is_some_and(|name| MAY_BE_THERE.contains(&name) || corering_engine::layout::is_file_system_name(name))
        {
            let (dir, name) = (dir.display(), name.display());
            return Err(Failure::usage(format!("{dir} contains {name}: a joining node needs an empty directory")));
        }
    }
    Ok(())
}

/// Marks the directory as receiving a snapshot. The engine does that itself in an empty directory,
/// but this one contains the node's key.
fn mark(dir: &Path) -> Result<(), Error> {
    let path = dir.join(RESTORING_FILE);
    let is_new = !dir.join(SUPERBLOCK_FILE).exists();
    if is_new && let Err(error) = std::fs::File::create(&path) {
        return Err(Error::io("create", path, error));
    }
    Ok(())
}

/// A node from which this one can request a snapshot.
struct Way {
    address: String,
    /// A prefix of its fingerprint.
    key: Vec<u8>,
    ticket: String,
}

fn parse_invitation(join: &str) -> Result<Invitation, Failure> {
    let wrong =
        "join: invalid invitation: `corering cluster invite` prints one; an address alone needs cluster-secret-file";
    Invitation::parse(join).ok_or_else(|| Failure::usage(wrong))
}

/// Checks the syntax of the setting `join`, without network access.
pub fn check_setting(join: &str, shared: Option<&SharedSecret>) -> Result<(), Failure> {
    if shared.is_some() && is_address(join) { Ok(()) } else { parse_invitation(join).map(drop) }
}

/// Parses the setting `join` as an invitation, or requests one with the shared secret from the node
/// that it names. Returns `None` if the process must stop.
fn invitation_by(
    join: &str,
    shared: Option<&SharedSecret>,
    secure: &Secure,
    stops: impl Fn() -> bool,
) -> Result<Option<Invitation>, Failure> {
    let Some(shared) = shared.filter(|_| is_address(join)) else {
        return parse_invitation(join).map(Some);
    };
    let until = Instant::now() + TRIES;
    while !stops() {
        match shared.ask(join, secure) {
            Ok(invitation) => return Ok(Some(invitation)),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                return Err(Failure::usage(format!("join: {join}: {error}")));
            }
            Err(error) if Instant::now() > until => {
                return Err(Failure::new(exit::DISK, format!("cannot join the cluster: {join}: {error}")));
            }
            Err(_) => std::thread::sleep(PAUSE),
        }
    }
    Ok(None)
}

/// Joins the cluster and receives a snapshot from the leader. `join` and `shared_secret` are for a
/// directory that does not know its cluster yet. Returns false if `should_stop` interrupted it.
pub fn join(
    dir: &Path,
    addresses: &Addresses,
    join: &str,
    shared: Option<&SharedSecret>,
    protection: Protection,
    transfer: &Arc<Transfer>,
    stops: impl Fn() -> bool,
) -> Result<bool, Failure> {
    let mut identity = Identity::of(dir)?;
    let secure = identity.secure()?;
    let mut ways: Vec<Way> = Vec::new();
    for About { nodes, key, .. } in &identity.peers {
        ways.push(Way { address: nodes.clone(), key: key.to_vec(), ticket: ticket(&identity.secret) });
    }
    if ways.is_empty() {
        let Some(invitation) = invitation_by(join, shared, &secure, &stops)? else { return Ok(false) };
        check_empty(dir)?;
        ways.push(Way { address: invitation.address, key: invitation.key.to_vec(), ticket: invitation.ticket });
    }
    let (mut until, mut at, mut told) = (Instant::now() + TRIES, 0, String::new());
    loop {
        let way = &ways[at % ways.len()];
        let failed = match ask(way, addresses, &secure, &identity, protection) {
            Ok((stream, answer)) => match answer.get("ask").and_then(About::from_json) {
                Some(leader) => {
                    let ticket = way.ticket.clone();
                    // Redirects to nodes that are gone may accumulate.
                    ways.truncate(10);
                    ways.insert(0, Way { address: leader.nodes, key: leader.key.to_vec(), ticket });
                    at = 0;
                    if Instant::now() < until { continue } else { "its nodes disagree about the leader".to_owned() }
                }
                None => {
                    let member = learn(&mut identity, &answer, addresses, &secure, &stream).ok_or_else(|| {
                        Failure::new(exit::DISK, "cannot parse the leader's reply to the join request")
                    })?;
                    identity.save(dir)?;
                    let began = Instant::now();
                    let filled = mark(dir).and_then(|()| {
                        be_filled(dir, member, stream, cluster_id(&identity.secret), Arc::clone(transfer))
                    });
                    if began.elapsed() > TRIES {
                        // The transfer made progress, so it is worth another attempt.
                        until = Instant::now() + TRIES;
                    }
                    match filled {
                        Ok(()) => {
                            tracing::info!("joined the cluster of the node at {}", way.address);
                            identity.is_left_behind = false;
                            return identity.save(dir).map(|()| true);
                        }
                        Err(error) => error.to_string(),
                    }
                }
            },
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                return Err(Failure::usage(format!("join: {error}")));
            }
            Err(error) => format!("{}: {error}", way.address),
        };
        if Instant::now() > until {
            return Err(Failure::new(exit::DISK, format!("cannot join the cluster: {failed}")));
        }
        if failed != told {
            tracing::info!("cannot join the cluster yet: {failed}");
            told = failed;
        }
        at += 1;
        std::thread::sleep(PAUSE);
        if stops() {
            return Ok(false);
        }
    }
}

fn ask(
    way: &Way,
    addresses: &Addresses,
    secure: &Secure,
    identity: &Identity,
    protection: Protection,
) -> io::Result<(Outgoing, Value)> {
    let stream = connect(&way.address, Duration::from_secs(2))?;
    set_patience(&stream, Some(PATIENCE))?;
    let mut stream = secure.connect(stream, &way.key)?;
    let about = own(addresses, secure, &stream)?;
    // A node that was admitted before has complete fingerprints, and proves that it has the
    // cluster's secrets.
    let key = way.key.as_slice().try_into().ok();
    let proofs = key.map(|key| identity.removals.proofs(&identity.secret, [&secure.fingerprint, key]));
    let wish = json!({
        "want": "join", "ticket": way.ticket, "proofs": proofs, "about": about.to_json(), "protection": protection.to_json(),
    });
    let answer = words::ask(&mut stream, &wish)?;
    set_patience(stream.get_ref(), None)?;
    allow_stalls(stream.get_ref())?;
    Ok((stream, answer))
}

/// The description of this node that is sent to the others.
fn own(addresses: &Addresses, secure: &Secure, stream: &Outgoing) -> io::Result<About> {
    let host = match &addresses.host {
        Some(host) => host.clone(),
        None => stream.get_ref().local_addr()?.ip().to_canonical().to_string(),
    };
    Ok(addresses.about(&host, secure))
}

/// Stores the leader's reply in `identity` and returns the new member.
fn learn(
    identity: &mut Identity,
    answer: &Value,
    addresses: &Addresses,
    secure: &Secure,
    stream: &Outgoing,
) -> Option<Member> {
    let node = NodeId(answer.get("node")?.as_u64()?.try_into().ok()?);
    identity.secret = unhex(answer.get("secret")?.as_str()?)?.try_into().ok()?;
    identity.peers = answer.get("peers")?.as_array()?.iter().map(About::from_json).collect::<Option<_>>()?;
    identity.removals.merge(Removals::from_json(&answer["removals"]));
    identity.peers.retain(|peer| peer.key != secure.fingerprint);
    let id = new_id();
    Some(Member { id, node, votes: false, about: own(addresses, secure, stream).ok()?.to_bytes().into() })
}

/// At startup, notifies the other nodes if this one has a new address, role or version, or is no
/// longer drained. Retries on a background thread until the leader has applied the update.
pub fn tell_place(node: &Arc<Node>, addresses: &Addresses) {
    let status = node.group.status();
    let Some(known) = members::own(&status).and_then(About::of) else { return };
    let old_host = known.nodes.rsplit_once(':').map_or("", |(host, _)| host).trim_matches(['[', ']']);
    let is_lost = old_host
        .parse::<IpAddr>()
        .is_ok_and(|ip| UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable));
    // Without a host in the settings, the node keeps its address as long as the machine has it.
    let host = addresses.host.clone().or_else(|| (!is_lost).then(|| old_host.to_owned()));
    if host.as_ref().is_some_and(|host| addresses.about(host, &node.book.secure) == known) {
        return;
    }
    let (node, addresses) = (Arc::clone(node), addresses.clone());
    let tell = move || {
        let about = addresses.about(&host.unwrap_or_else(|| await_own_host(&node)), &node.book.secure);
        node.book.set_own(about.clone());
        while !has_heard(&node, &about) {
            std::thread::sleep(PAUSE);
        }
        tracing::info!("the cluster has updated this node's entry; its address is {}", about.clients);
    };
    if let Err(error) = std::thread::Builder::new().name("corering-moved".to_owned()).spawn(tell) {
        tracing::warn!(%error, "cannot announce this node's address; the other nodes may not find it");
    }
}

/// Waits until another node is reachable and returns the local address of that connection.
fn await_own_host(node: &Node) -> String {
    loop {
        let local = |(_, other): &(_, About)| {
            node.book.open(&other.nodes, &other.key, CONNECT_TIMEOUT).ok()?.get_ref().local_addr().ok()
        };
        if let Some(address) = node.book.others().iter().find_map(local) {
            return address.ip().to_canonical().to_string();
        }
        std::thread::sleep(PAUSE);
    }
}

fn has_heard(node: &Node, about: &About) -> bool {
    let status = node.group.status();
    if status.leader == Some(status.id) {
        return members::move_to(&*node.group, about).is_ok();
    }
    let request = json!({ "want": "move", "about": about.to_json() });
    node.book.others().iter().any(|(_, other)| node.book.ask(other, &request).is_ok())
}

/// Converts the directory of a stopped node into a standalone database. The node never rejoins.
pub fn leave(dir: &Path) -> Result<(), Failure> {
    if !dir.join(NODE_FILE).exists() {
        return Err(Failure::usage(format!("{} is not the directory of a cluster node", dir.display())));
    }
    let _lock = lock(dir)?;
    let options = Options { create_if_missing: false, ..Options::default() };
    on_thread(dir, "corering-alone", move |host, executor| {
        Box::pin(async move { alone(&host, options, executor).await })
    })?;
    let node = dir.join(NODE_FILE);
    std::fs::remove_file(&node).map_err(|error| Failure::new(exit::DISK, format!("{}: {error}", node.display())))
}

/// Runs `work` for the directory on a new thread that belongs to no shard.
fn on_thread(
    dir: &Path,
    name: &str,
    work: impl FnOnce(Arc<dyn Host>, Rc<dyn Executor>) -> LocalFuture<'static, Result<(), Error>> + Send + 'static,
) -> Result<(), Error> {
    let machine = Machine::new(dir, false)?;
    let host: Arc<dyn Host> = Arc::new(Machine::new(dir, false)?);
    let (tell, told) = mpsc::sync_channel(1);
    let thread = machine.start_thread(name, move |executor| {
        Box::pin(async move {
            let _ = tell.send(work(host, executor).await);
        })
    })?;
    thread.started()?;
    let done = told.recv().unwrap_or(Err(Error::Closed));
    thread.join();
    done
}

fn be_filled(dir: &Path, member: Member, stream: Outgoing, cluster: u64, transfer: Arc<Transfer>) -> Result<(), Error> {
    on_thread(dir, "corering-fill", move |host, executor| {
        Box::pin(async move {
            receive_snapshot(&host, &executor, member, &mut Over(stream), &transfer).await?.join(cluster)
        })
    })
}
