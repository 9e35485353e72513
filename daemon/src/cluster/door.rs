//! The port at which other nodes are answered: frames from members, nodes that join, and operators' orders.
//!
//! Guards: strangers get two seconds, a few threads and no answer but to an invitation or the shared secret.

use std::io;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use corering_engine::Client;
use corering_engine::consensus::Group as _;
use corering_engine::runtime::net::tune;
use serde_json::{Value, json};

use super::about::About;
use super::identity::hex;
use super::node::Node;
use super::secure::{Fingerprint, Incoming, Opener};
use super::{chaos, invitation, members, orders, shared_secret, words};
use crate::client::nodes::Cluster as _;
use crate::exit::{self, Failure};

/// For whoever is not known yet.
const PATIENCE: Duration = Duration::from_secs(2);
const STRANGERS_MAX: usize = 64;
const NO_MEMBER: &str = "this node is no member of the cluster";

/// How long reads and writes may wait.
pub fn set_patience(stream: &TcpStream, patience: Option<Duration>) -> io::Result<()> {
    stream.set_read_timeout(patience)?;
    stream.set_write_timeout(patience)
}

/// Answer from now on, as long as the process lives.
pub fn open(listeners: Vec<TcpListener>, node: &Arc<Node>) -> Result<(), Failure> {
    let strangers = Arc::new(AtomicUsize::new(0));
    for listener in listeners {
        let (node, strangers) = (Arc::clone(node), Arc::clone(&strangers));
        let accept = move || {
            for stream in listener.incoming() {
                let Ok(stream) = stream else {
                    // Out of descriptors, for one.
                    thread::sleep(Duration::from_millis(100));
                    continue;
                };
                if strangers.load(Ordering::Relaxed) < STRANGERS_MAX {
                    greet(stream, &node, &strangers);
                }
            }
        };
        let started = thread::Builder::new().name("corering-door".to_owned()).spawn(accept);
        started.map_err(|error| Failure::new(exit::UNSUPPORTED, format!("no thread for other nodes: {error}")))?;
    }
    Ok(())
}

fn greet(stream: TcpStream, node: &Arc<Node>, strangers: &Arc<AtomicUsize>) {
    strangers.fetch_add(1, Ordering::Relaxed);
    let (node, of_thread) = (Arc::clone(node), Arc::clone(strangers));
    let answer = move || {
        let peer = stream.peer_addr().map_or_else(|_| String::new(), |peer| peer.to_string());
        let heard = hear(stream, &node);
        of_thread.fetch_sub(1, Ordering::Relaxed);
        let answered = heard.and_then(|(stream, key, wish)| answer(stream, &key, &wish, &node));
        if let Err(error) = answered {
            tracing::debug!(client.address = %peer, "a connection of another node ended: {error}");
        }
    };
    if thread::Builder::new().name("corering-from".to_owned()).spawn(answer).is_err() {
        strangers.fetch_sub(1, Ordering::Relaxed);
    }
}

fn hear(stream: TcpStream, node: &Node) -> io::Result<(Incoming, Fingerprint, Value)> {
    tune(&stream)?;
    set_patience(&stream, Some(PATIENCE))?;
    let (mut stream, key) = node.book.secure.accept(stream)?;
    let wish = words::hear(&mut stream)?;
    Ok((stream, key, wish))
}

fn answer(mut stream: Incoming, key: &Fingerprint, wish: &Value, node: &Arc<Node>) -> io::Result<()> {
    let refuse = |stream: &mut Incoming, why: &str| words::say(stream, &json!({ "refused": why }));
    match wish.get("want").and_then(Value::as_str) {
        Some("frames") => {
            let Some(from) = node.book.with_key(key) else {
                return refuse(&mut stream, NO_MEMBER);
            };
            words::say(&mut stream, &json!({}))?;
            set_patience(stream.get_ref(), None)?;
            node.links.take_from(from, stream.sock, Box::new(Opener(stream.conn)));
            Ok(())
        }
        Some("move") => {
            let about = wish.get("about").and_then(About::from_json).filter(|about| about.key == *key);
            let status = node.group.status();
            let moved = match about {
                Some(about) if status.leader == Some(status.id) => members::move_to(&*node.group, &about),
                _ => Err("this node does not lead".to_owned()),
            };
            words::say(&mut stream, &moved.map_or_else(|why| json!({ "wait": why }), |()| json!({})))
        }
        Some("join") => match judge(key, wish, node) {
            Ok((client, answer)) => {
                words::say(&mut stream, &answer)?;
                let Some(client) = client else { return Ok(()) };
                set_patience(stream.get_ref(), None)?;
                node.give(client, stream).map_err(io::Error::other)
            }
            Err(answer) => words::say(&mut stream, &answer),
        },
        Some("invitation") => {
            let ends = [key, &node.book.secure.fingerprint];
            words::say(&mut stream, &shared_secret::answer(node.shared_secret.as_ref(), wish, ends, || node.invite()))
        }
        Some("order") => orders::obey(node, wish, &mut stream),
        Some("fault") if node.book.with_key(key).is_none() => refuse(&mut stream, NO_MEMBER),
        Some("fault") => match chaos::hear(node, wish) {
            Ok(fault) => {
                let answered = words::say(&mut stream, &json!({}));
                fault.iter().for_each(|fault| chaos::suffer(node, fault));
                answered
            }
            Err(refusal) => words::say(&mut stream, &refusal.to_json()),
        },
        _ => refuse(&mut stream, "this node does not know such a wish"),
    }
}

/// What a node hears that wants to join, and by whom its copy is filled; if by none, the answer names the node to ask.
fn judge(key: &Fingerprint, wish: &Value, node: &Node) -> Result<(Option<Client>, Value), Value> {
    const OLD: &str =
        "the invitation is of another cluster, or older than an hour: `corering cluster invite` prints another";
    let ticket = wish.get("ticket").and_then(Value::as_str).unwrap_or_default();
    if !invitation::is_good(ticket, &node.secret) {
        return Err(json!({ "refused": OLD }));
    }
    let about = wish.get("about").and_then(About::from_json).filter(|about| about.key == *key);
    let about = about.ok_or_else(|| json!({ "refused": "a node says who it is when it joins" }))?;
    let (status, wait) = (node.group.status(), || json!({ "wait": "no node leads now" }));
    let leader = members::leader(&status).ok_or_else(wait)?;
    if leader.id != status.id {
        let leader = About::of(leader).ok_or_else(wait)?;
        return Ok((None, json!({ "ask": leader.to_json() })));
    }
    let client = node.client().ok_or_else(wait)?;
    let number = node.book.with_key(key).unwrap_or_else(|| node.next_number());
    let peers: Vec<Value> = status.members.iter().filter_map(About::of).map(|about| about.to_json()).collect();
    tracing::info!("the node at {} joins: it is filled", about.clients);
    Ok((Some(client), json!({ "secret": hex(&node.secret), "node": number.0, "peers": peers })))
}
