//! The thread that keeps this node's catalog current, by long polls at the leader.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use corering_engine::raft::RaftGroup as _;
use serde_json::json;

use super::{Arrival, INSTALL_TIMEOUT, POLL_INTERVAL, RETRY_INTERVAL, Snapshot, leader, script_digests};
use crate::listener::set_timeouts;
use crate::members;
use crate::node::Node;
use crate::node_info::NodeInfo;
use crate::protocol::{self, is_unknown_request, read_long_message, write_message};
use crate::tls::OutgoingStream;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

pub fn run(node: &Node) {
    loop {
        let pause = match node.client() {
            Some(_) if node.catalog.version() > 0 => POLL_INTERVAL,
            Some(client) => match leader::create_if_ready(node, &client) {
                Ok(()) => RETRY_INTERVAL,
                Err(error) => {
                    tracing::warn!(%error, "cannot store the cluster's users and settings yet");
                    INSTALL_TIMEOUT
                }
            },
            None if follow(node).is_err_and(|error| is_unknown_request(&error)) => POLL_INTERVAL,
            None => RETRY_INTERVAL,
        };
        node.catalog.is_following.store(false, Ordering::Relaxed);
        std::thread::sleep(pause);
    }
}

/// The leader, if that is another node.
fn other_leader(node: &Node) -> io::Result<NodeInfo> {
    let status = node.root_group.status();
    let leader = members::leader(&status).filter(|leader| leader.id != status.id).and_then(NodeInfo::from_member);
    Ok(leader.ok_or(io::ErrorKind::NotConnected)?)
}

pub fn connect_to_propose(node: &Node) -> io::Result<OutgoingStream> {
    Ok(connect(node, other_leader(node)?, "propose", &Snapshot::default())?.0)
}

/// Also returns the part of `own` that the other node will not send.
pub fn connect(node: &Node, other: NodeInfo, purpose: &str, own: &Snapshot) -> io::Result<(OutgoingStream, Snapshot)> {
    let other = node.peers.with_current_address(other);
    let mut stream = node.peers.connect(&other.cluster_address, &other.key, CONNECT_TIMEOUT)?;
    let request = json!({ "want": "catalog", "purpose": purpose, "scripts": script_digests::digests(own) });
    let reply = protocol::call(&mut stream, &request)?;
    set_timeouts(stream.get_ref(), Some(INSTALL_TIMEOUT + CONNECT_TIMEOUT))?;
    Ok((stream, script_digests::common(own, &reply["scripts"])))
}

/// Waits for the start of a reply. Gives up as soon as the term changes, because a leader whose
/// machine has stopped does not close its connections.
pub fn await_reply(node: &Node, stream: &OutgoingStream, deadline: Instant) -> io::Result<()> {
    let (socket, term) = (stream.get_ref(), node.root_group.status().term);
    let timeout = socket.read_timeout()?;
    socket.set_read_timeout(Some(POLL_INTERVAL))?;
    while let Err(error) = socket.peek(&mut [0]) {
        let is_silent = matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted);
        if !is_silent || node.root_group.status().term != term || Instant::now() > deadline {
            return Err(error);
        }
    }
    socket.set_read_timeout(timeout)
}

fn follow(node: &Node) -> io::Result<()> {
    let term = node.root_group.status().term;
    let (mut stream, common) = connect(node, other_leader(node)?, "follow", &node.catalog.current())?;
    // `known` was the leader's latest version at some moment after `known_at`.
    let (mut known, mut known_at) = (Arc::new(common), Instant::now());
    while node.root_group.status().term == term {
        let polled_at = Instant::now();
        write_message(&mut stream, &json!({}))?;
        await_reply(node, &stream, polled_at + 5 * INSTALL_TIMEOUT)?;
        let reply = read_long_message(&mut stream)?;
        if !reply.is_null() {
            let next = Arc::new(Snapshot::from_json(&reply, &known).ok_or(io::ErrorKind::InvalidData)?);
            let is_next = known.version > 0 && next.version == known.version + 1;
            let is_awaited = is_next && known_at.elapsed() < INSTALL_TIMEOUT - POLL_INTERVAL;
            node.catalog.install(Arc::clone(&next), if is_awaited { Arrival::InTime } else { Arrival::Late });
            known = next;
        }
        known_at = polled_at;
        node.catalog.is_following.store(true, Ordering::Relaxed);
    }
    Ok(())
}
