//! The cluster port listener: Raft frames from members, join requests and operator commands.
//!
//! Guards: unauthenticated peers get only a few seconds and threads (`handshakes.rs`). They are
//! refused unless they present an invitation or the shared secret.

use std::io;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use corering_engine::Client;
use corering_engine::raft::protocol::UPGRADE_IN_PROGRESS;
use corering_engine::raft::{FeatureLevel, RaftGroup as _};
use corering_engine::runtime::net::{allow_stalls, tune};
use corering_exec::exit;
use corering_exec::exit::Failure;
use serde_json::{Value, json};

use super::access::Protection;
use super::handshakes::Handshakes;
use super::identity::hex;
use super::node::Node;
use super::node_info::NodeInfo;
use super::tls::{Fingerprint, IncomingStream, TlsDecryptor};
use super::transfer::SnapshotTransfer;
use super::{chaos, duplicates, health, members, operator, protocol, shared_secret, shutdown};
use crate::status::Cluster as _;

/// Socket timeout while the peer is not authenticated.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// A node that receives a snapshot may stall on its disk, but not indefinitely: the leader pins
/// tables for it.
const STALL_MAX: Duration = Duration::from_secs(3600);
pub(super) const NOT_A_MEMBER: &str = "this node is not a member of the cluster";

/// Runs an administrative command that a follower forwards for a client, and returns the reply.
pub type AdminHandler = fn(&Node, &Value) -> Value;

/// Sets the read and write timeouts.
pub fn set_timeouts(stream: &TcpStream, timeout: Option<Duration>) -> io::Result<()> {
    stream.set_read_timeout(timeout)?;
    stream.set_write_timeout(timeout)
}

/// Accepts connections on background threads until the process exits.
pub fn start(listeners: Vec<TcpListener>, node: &Arc<Node>, admin: AdminHandler) -> Result<(), Failure> {
    let handshakes = Arc::<Handshakes>::default();
    for listener in listeners {
        let (node, handshakes) = (Arc::clone(node), Arc::clone(&handshakes));
        let accept = move || {
            for stream in listener.incoming() {
                let Ok(stream) = stream else {
                    // For example, the process is out of file descriptors.
                    thread::sleep(Duration::from_millis(100));
                    continue;
                };
                spawn_handler(stream, &node, &handshakes, admin);
            }
        };
        let started = thread::Builder::new().name("corering-door".to_owned()).spawn(accept);
        started.map_err(|error| {
            Failure::new(exit::UNSUPPORTED, format!("cannot start the cluster port thread: {error}"))
        })?;
    }
    Ok(())
}

fn spawn_handler(stream: TcpStream, node: &Arc<Node>, handshakes: &Arc<Handshakes>, admin: AdminHandler) {
    let Ok(id) = handshakes.register(&stream) else { return };
    let (node, thread_handshakes) = (Arc::clone(node), Arc::clone(handshakes));
    let handler = move || {
        let peer = stream.peer_addr().map_or_else(|_| String::new(), |peer| peer.to_string());
        let received = read_request(stream, &node);
        thread_handshakes.unregister(id);
        let result = received.and_then(|(stream, key, request)| handle_request(stream, &key, &request, &node, admin));
        if let Err(error) = result {
            tracing::debug!(client.address = %peer, "cluster port connection closed: {error}");
        }
    };
    if thread::Builder::new().name("corering-from".to_owned()).spawn(handler).is_err() {
        handshakes.unregister(id);
    }
}

fn read_request(stream: TcpStream, node: &Node) -> io::Result<(IncomingStream, Fingerprint, Value)> {
    tune(&stream)?;
    set_timeouts(&stream, Some(HANDSHAKE_TIMEOUT))?;
    let (mut stream, key) = node.peers.tls.accept(stream)?;
    let request = protocol::read_message(&mut stream)?;
    Ok((stream, key, request))
}

fn handle_request(
    mut stream: IncomingStream,
    key: &Fingerprint,
    request: &Value,
    node: &Arc<Node>,
    admin: AdminHandler,
) -> io::Result<()> {
    let refuse =
        |stream: &mut IncomingStream, reason: &str| protocol::write_message(stream, &json!({ "refused": reason }));
    match request.get("want").and_then(Value::as_str) {
        Some("frames") => {
            // A follower may have missed the change that added the sender. A leader has the latest
            // member list.
            let status = node.root_group.status();
            let is_unlisted_member = || status.leader != Some(status.id) && node.peers.trusts(key, request);
            let from = node.peers.node_id_by_key(key).or_else(|| is_unlisted_member().then(|| node.peers.alias(key)));
            let Some(from) = from else { return refuse(&mut stream, NOT_A_MEMBER) };
            if let Some(objection) = duplicates::objection(&node.peers, key, request) {
                return protocol::write_message(&mut stream, &objection.to_json());
            }
            if let Some(objection) = crate::groups::takeover::objection(node, key, request) {
                if let protocol::Refusal::Refused(cause) = &objection {
                    tracing::warn!("refusing node {from}, whose replica comes from `corering cluster alone`: {cause}");
                }
                return protocol::write_message(&mut stream, &objection.to_json());
            }
            node.peers.record_greeting(key, request);
            protocol::write_message(&mut stream, &json!({}))?;
            set_timeouts(stream.get_ref(), None)?;
            node.links.accept(from, stream.sock, Box::new(TlsDecryptor(stream.conn)));
            Ok(())
        }
        Some("health") => {
            let reply = health::fill_packet(health::handle_check(node, key, request), stream.get_ref());
            protocol::write_message(&mut stream, &reply)
        }
        Some("forward" | "move" | "fault" | "admin" | "shutdown" | "replicas" | "run")
            if !node.peers.trusts(key, request) =>
        {
            refuse(&mut stream, NOT_A_MEMBER)
        }
        Some("forward") => super::forwarding::accept(node, *key, request, stream),
        Some("admin") => protocol::write_message(&mut stream, &admin(node, request)),
        Some("replicas") => protocol::write_message(&mut stream, &crate::groups::survey::answer(node)),
        Some("shutdown") => {
            shutdown::handle_request(node, request, |reply| protocol::write_message(&mut stream, reply))
        }
        Some("run") => protocol::write_message(&mut stream, &duplicates::answer(&node.peers)),
        Some("move") => {
            if let Some(objection) = duplicates::objection(&node.peers, key, request) {
                return protocol::write_message(&mut stream, &objection.to_json());
            }
            let info = request.get("about").and_then(NodeInfo::from_json).filter(|info| info.key == *key);
            info.iter().for_each(|info| node.peers.record_address(info.clone()));
            let status = node.root_group.status();
            let moved = match info {
                Some(info) if status.leader == Some(status.id) => {
                    members::update_node_info(&*node.root_group, &info, request["run"].as_u64())
                }
                _ => Err("this node is not the leader".to_owned()),
            };
            protocol::write_message(&mut stream, &moved.map_or_else(|reason| json!({ "wait": reason }), |()| json!({})))
        }
        Some("join") => match admit_join(key, request, node) {
            Ok((client, reply)) => {
                protocol::write_message(&mut stream, &reply)?;
                let Some((client, transfer)) = client else { return Ok(()) };
                set_timeouts(stream.get_ref(), Some(STALL_MAX))?;
                allow_stalls(stream.get_ref())?;
                node.transfer_snapshot(client, stream, transfer).map_err(io::Error::other)
            }
            Err(reply) => protocol::write_message(&mut stream, &reply),
        },
        Some("share") => {
            let admit = |info| node.admit_share(&request["share"], &info).map_err(|refusal| refusal.to_json());
            let refusal = check_invited(key, request, node).and_then(admit).err();
            protocol::write_message(&mut stream, &refusal.unwrap_or_else(|| json!({})))
        }
        Some("invitation") => {
            let ends = [key, &node.peers.tls.fingerprint];
            protocol::write_message(
                &mut stream,
                &shared_secret::handle_request(node.shared_secret.as_ref(), request, ends, || node.invite()),
            )
        }
        Some("catalog") => crate::catalog::leader::serve(node, key, request, &mut stream),
        Some("order") => operator::handle_command(node, request, &mut stream),
        Some("fault") => match chaos::handle_notification(node, request) {
            Ok(fault) => {
                let sent = protocol::write_message(&mut stream, &json!({}));
                fault.iter().for_each(|fault| chaos::inject(node, fault));
                sent
            }
            Err(refusal) => protocol::write_message(&mut stream, &refusal.to_json()),
        },
        _ => refuse(&mut stream, protocol::UNKNOWN_REQUEST),
    }
}

/// Returns the description of a node that may ask to join, or the refusal.
fn check_invited(key: &Fingerprint, request: &Value, node: &Node) -> Result<NodeInfo, Value> {
    const INVALID_INVITATION: &str =
        "the invitation is for another cluster or is older than one hour: run `corering cluster invite` for a new one";
    if node.peers.removals().contains(key) {
        return Err(json!({ "refused": super::join::REMOVED }));
    }
    if !node.accepts_ticket(request) && !node.peers.trusts(key, request) {
        return Err(json!({ "refused": INVALID_INVITATION }));
    }
    let info = request.get("about").and_then(NodeInfo::from_json).filter(|info| info.key == *key);
    info.ok_or_else(|| json!({ "refused": "the join request has no valid node description" }))
}

/// The engine that sends a snapshot, and the transfer's progress.
type SnapshotSender = (Client, Arc<SnapshotTransfer>);

/// Validates a join request. Returns the snapshot's sender and the reply. A follower returns no
/// sender, and its reply redirects to the leader.
fn admit_join(key: &Fingerprint, request: &Value, node: &Node) -> Result<(Option<SnapshotSender>, Value), Value> {
    let info = check_invited(key, request, node)?;
    if let Some(missing) = node.missing_shares() {
        return Err(json!({ "wait": missing }));
    }
    let (status, wait) = (node.root_group.status(), || json!({ "wait": "the cluster has no leader" }));
    let leader = members::leader(&status).ok_or_else(wait)?;
    if leader.id != status.id {
        let leader = NodeInfo::from_member(leader).ok_or_else(wait)?;
        return Ok((None, json!({ "ask": leader.to_json() })));
    }
    let client = node.client().ok_or_else(wait)?;
    if let Some(error) = client.table_damage() {
        return Err(json!({ "wait": format!("the leader cannot send a snapshot: on node {}, {error}", leader.node) }));
    }
    let (algorithm, level) = (node.root_group.algorithm(), node.root_group.feature_level());
    if request["feature_level"].as_u64().unwrap_or(0) < level.0.into() {
        let cause = format!("this node's release is too old for the cluster, which uses {algorithm}: upgrade the node");
        return Err(json!({ "refused": cause }));
    }
    if level < FeatureLevel::RAFT_RS {
        return Err(json!({ "wait": UPGRADE_IN_PROGRESS }));
    }
    // A node with data has no use for the split in its root replica, and its groups may need it for a quorum.
    if request["has_data_replica"] != true && !node.groups.may_change_members(client.slots()) {
        return Err(json!({ "wait": "the first data group has not reported yet" }));
    }
    if let Some(objection) = duplicates::objection_to_join(&node.peers, &info) {
        return Err(objection.to_json());
    }
    let keyring = super::node_dir::keyring_for_join(node.keyring.as_ref(), request)?;
    let number = node.peers.node_id_by_key(key);
    let required = node.peers.access.get().protection();
    let shortfall = Protection::from_json(&request["protection"]).and_then(|offered| offered.shortfall(required));
    if let Some(what) = shortfall.filter(|_| number.is_none()) {
        tracing::warn!("rejected the join request of the node at {}: it {what}", info.client_address);
        let advice = "start it with the same `requirepass`, users and TLS settings as the other nodes";
        return Err(json!({ "refused": format!("this node {what}, unlike the cluster: {advice}") }));
    }
    let number = number.unwrap_or_else(|| node.next_node_id());
    let peers: Vec<Value> =
        status.members.iter().filter_map(NodeInfo::from_member).map(|info| info.to_json()).collect();
    tracing::info!("the node at {} is joining: starting the snapshot transfer", info.client_address);
    let transfer = node.register_transfer(number, info.client_address);
    let reply = json!({
        "secret": hex(&node.peers.first_secret),
        "removals": node.peers.removals().to_json(),
        "kept_entries": node.peers.takeovers.kept_entries_of_root().to_json(usize::MAX),
        "consensus": algorithm.name(),
        "keyring": keyring,
        "node": number.0,
        "peers": peers,
    });
    Ok((Some((client, transfer)), reply))
}
