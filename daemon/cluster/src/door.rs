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
use corering_engine::raft::Group as _;
use corering_engine::runtime::net::{allow_stalls, tune};
use corering_exec::exit;
use corering_exec::exit::Failure;
use serde_json::{Value, json};

use super::about::About;
use super::access::Protection;
use super::handshakes::Handshakes;
use super::identity::hex;
use super::node::Node;
use super::secure::{Fingerprint, Incoming, Opener};
use super::transfer::Transfer;
use super::{chaos, health, members, orders, shared_secret, shutdown, words};
use crate::status::Cluster as _;

/// Socket timeout while the peer is not authenticated.
const PATIENCE: Duration = Duration::from_secs(2);
/// A node that receives a snapshot may stall on its disk, but not indefinitely: the leader pins
/// tables for it.
const STALL_MAX: Duration = Duration::from_secs(3600);
pub(super) const NO_MEMBER: &str = "this node is not a member of the cluster";

/// Runs an administrative command that a follower forwards for a client, and returns the reply.
pub type Admin = fn(&Node, &Value) -> Value;

/// Sets the read and write timeouts.
pub fn set_patience(stream: &TcpStream, patience: Option<Duration>) -> io::Result<()> {
    stream.set_read_timeout(patience)?;
    stream.set_write_timeout(patience)
}

/// Accepts connections on background threads until the process exits.
pub fn open(listeners: Vec<TcpListener>, node: &Arc<Node>, admin: Admin) -> Result<(), Failure> {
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
                greet(stream, &node, &handshakes, admin);
            }
        };
        let started = thread::Builder::new().name("corering-door".to_owned()).spawn(accept);
        started.map_err(|error| Failure::new(exit::UNSUPPORTED, format!("cannot start the cluster port thread: {error}")))?;
    }
    Ok(())
}

fn greet(stream: TcpStream, node: &Arc<Node>, handshakes: &Arc<Handshakes>, admin: Admin) {
    let Ok(id) = handshakes.begin(&stream) else { return };
    let (node, of_thread) = (Arc::clone(node), Arc::clone(handshakes));
    let answer = move || {
        let peer = stream.peer_addr().map_or_else(|_| String::new(), |peer| peer.to_string());
        let heard = hear(stream, &node);
        of_thread.end(id);
        let answered = heard.and_then(|(stream, key, wish)| answer(stream, &key, &wish, &node, admin));
        if let Err(error) = answered {
            tracing::debug!(client.address = %peer, "cluster port connection closed: {error}");
        }
    };
    if thread::Builder::new().name("corering-from".to_owned()).spawn(answer).is_err() {
        handshakes.end(id);
    }
}

fn hear(stream: TcpStream, node: &Node) -> io::Result<(Incoming, Fingerprint, Value)> {
    tune(&stream)?;
    set_patience(&stream, Some(PATIENCE))?;
    let (mut stream, key) = node.book.secure.accept(stream)?;
    let wish = words::hear(&mut stream)?;
    Ok((stream, key, wish))
}

fn answer(mut stream: Incoming, key: &Fingerprint, wish: &Value, node: &Arc<Node>, admin: Admin) -> io::Result<()> {
    let refuse = |stream: &mut Incoming, why: &str| words::say(stream, &json!({ "refused": why }));
    match wish.get("want").and_then(Value::as_str) {
        Some("frames") => {
            // A follower may have missed the change that added the sender. A leader has the latest member list.
            let status = node.group.status();
            let is_unlisted_member = || status.leader != Some(status.id) && node.book.trusts(key, wish);
            let from = node.book.with_key(key).or_else(|| is_unlisted_member().then(|| node.book.alias(key)));
            let Some(from) = from else { return refuse(&mut stream, NO_MEMBER) };
            node.book.note_greeting(key, wish);
            words::say(&mut stream, &json!({}))?;
            set_patience(stream.get_ref(), None)?;
            node.links.take_from(from, stream.sock, Box::new(Opener(stream.conn)));
            Ok(())
        }
        Some("health") => words::say(&mut stream, &health::answer(node, key, wish)),
        Some("move" | "fault" | "admin" | "shutdown") if !node.book.trusts(key, wish) => refuse(&mut stream, NO_MEMBER),
        Some("admin") => words::say(&mut stream, &admin(node, wish)),
        Some("shutdown") => shutdown::answer(node, wish, |reply| words::say(&mut stream, reply)),
        Some("move") => {
            let about = wish.get("about").and_then(About::from_json).filter(|about| about.key == *key);
            about.iter().for_each(|about| node.book.note_address(about.clone()));
            let status = node.group.status();
            let moved = match about {
                Some(about) if status.leader == Some(status.id) => members::move_to(&*node.group, &about),
                _ => Err("this node is not the leader".to_owned()),
            };
            words::say(&mut stream, &moved.map_or_else(|why| json!({ "wait": why }), |()| json!({})))
        }
        Some("join") => match judge(key, wish, node) {
            Ok((client, answer)) => {
                words::say(&mut stream, &answer)?;
                let Some((client, transfer)) = client else { return Ok(()) };
                set_patience(stream.get_ref(), Some(STALL_MAX))?;
                allow_stalls(stream.get_ref())?;
                node.give(client, stream, transfer).map_err(io::Error::other)
            }
            Err(answer) => words::say(&mut stream, &answer),
        },
        Some("invitation") => {
            let ends = [key, &node.book.secure.fingerprint];
            words::say(&mut stream, &shared_secret::answer(node.shared_secret.as_ref(), wish, ends, || node.invite()))
        }
        Some("order") => orders::obey(node, wish, &mut stream),
        Some("fault") => match chaos::hear(node, wish) {
            Ok(fault) => {
                let answered = words::say(&mut stream, &json!({}));
                fault.iter().for_each(|fault| chaos::suffer(node, fault));
                answered
            }
            Err(refusal) => words::say(&mut stream, &refusal.to_json()),
        },
        _ => refuse(&mut stream, words::UNKNOWN_REQUEST),
    }
}

/// The engine that sends a snapshot, and the transfer's progress.
type Sender = (Client, Arc<Transfer>);

/// Validates a join request. Returns the snapshot's sender and the reply. A follower returns no
/// sender, and its reply redirects to the leader.
fn judge(key: &Fingerprint, wish: &Value, node: &Node) -> Result<(Option<Sender>, Value), Value> {
    const OLD: &str =
        "the invitation is for another cluster or is older than one hour: run `corering cluster invite` for a new one";
    if node.book.removals().contains(key) {
        return Err(json!({ "refused": super::join::REMOVED }));
    }
    if !node.accepts_ticket(wish) && !node.book.trusts(key, wish) {
        return Err(json!({ "refused": OLD }));
    }
    let about = wish.get("about").and_then(About::from_json).filter(|about| about.key == *key);
    let about = about.ok_or_else(|| json!({ "refused": "the join request has no valid node description" }))?;
    let (status, wait) = (node.group.status(), || json!({ "wait": "the cluster has no leader" }));
    let leader = members::leader(&status).ok_or_else(wait)?;
    if leader.id != status.id {
        let leader = About::of(leader).ok_or_else(wait)?;
        return Ok((None, json!({ "ask": leader.to_json() })));
    }
    let client = node.client().ok_or_else(wait)?;
    let number = node.book.with_key(key);
    let required = node.book.access.get().protection();
    let shortfall = Protection::from_json(&wish["protection"]).and_then(|offered| offered.shortfall(required));
    if let Some(what) = shortfall.filter(|_| number.is_none()) {
        tracing::warn!("rejected the join request of the node at {}: it {what}", about.clients);
        let advice = "start it with the same `requirepass`, users and TLS settings as the other nodes";
        return Err(json!({ "refused": format!("this node {what}, unlike the cluster: {advice}") }));
    }
    let number = number.unwrap_or_else(|| node.next_number());
    let peers: Vec<Value> = status.members.iter().filter_map(About::of).map(|about| about.to_json()).collect();
    tracing::info!("the node at {} is joining: starting the snapshot transfer", about.clients);
    let transfer = node.begin_transfer(number, about.clients);
    let answer = json!({
        "secret": hex(&node.book.first_secret),
        "removals": node.book.removals().to_json(),
        "node": number.0,
        "peers": peers,
    });
    Ok((Some((client, transfer)), answer))
}
