//! The leader's side: it creates the catalog, commits proposals, and feeds the followers.
//!
//! Guards: only committed versions are installed or sent. A change is acknowledged when every
//! responsive follower has installed it, or after [`INSTALL_TIMEOUT`].

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Instant;

use corering_engine::raft::{FeatureLevel, RaftGroup as _};
use corering_engine::runtime::peers::NodeId;
use corering_engine::{Client, Error};
use corering_exec::errors::CommandError;
use futures_lite::future::block_on;
use parking_lot::{Condvar, Mutex};
use serde_json::{Value, json};

use super::proposer::Answer;
use super::snapshot::{Decision, FIRST_DATABASE, LIBRARY, Proposal, Snapshot};
use super::{
    Arrival, Catalog, INSTALL_TIMEOUT, LocalChange, POLL_INTERVAL, RETRY_INTERVAL, configured, records, script_digests,
    store,
};
use crate::listener::{NOT_A_MEMBER, set_timeouts};
use crate::members;
use crate::node::Node;
use crate::protocol::{Refusal, read_long_message, read_message, write_message};
use crate::tls::{Fingerprint, IncomingStream};

#[derive(Default)]
pub(super) struct LeaderState {
    /// Held from the decision on a change until its acknowledgement.
    writer: Mutex<()>,
    /// The version that each follower has installed, and the time of its last poll.
    installed: Mutex<HashMap<NodeId, (u64, Instant)>>,
    polled: Condvar,
    /// `None` once the catalog is being created.
    local_changes: Mutex<Option<LocalChange>>,
}

impl Catalog {
    /// Returns `Some` at the leader of a cluster that has no catalog yet.
    pub fn local_change(&self) -> Option<LocalChange> {
        let status = self.peers.group.get().filter(|_| self.version() == 0)?.status();
        self.leader.local_changes.lock().clone().filter(|_| status.leader == Some(status.id))
    }

    pub(super) fn allow_local_changes(&self) {
        self.leader.local_changes.lock().get_or_insert_default();
    }
}

/// Creates the catalog from this leader's state, once all nodes can follow it.
pub(super) fn create_if_ready(node: &Node, client: &Client) -> Result<(), Error> {
    let catalog = &node.catalog;
    let _writer = catalog.leader.writer.lock();
    if catalog.version() > 0
        || node.root_group.feature_level() < FeatureLevel::EVERY_NODE_SERVES
        || may_weaken_another_node(node)
        || catalog.leader.local_changes.lock().take_if(|permit| Arc::strong_count(&permit.0) == 1).is_none()
    {
        return Ok(());
    }
    create(catalog, client).inspect_err(|_| catalog.allow_local_changes())
}

/// A leader that was started without the password must not take it from the others.
fn may_weaken_another_node(node: &Node) -> bool {
    let own = node.peers.access.get().protection();
    let mut others = node.peers.others().into_iter().map(|(_, other)| node.peers.peer(&other.key));
    others.any(|peer| match peer.protection {
        Some(theirs) => own.user_shortfall(theirs).is_some(),
        None => !own.requires_password,
    })
}

fn create(catalog: &Catalog, client: &Client) -> Result<(), Error> {
    let (stored, access) = (store::load(client, catalog.cluster_id())?, catalog.peers.access.get());
    let mut first = Snapshot { version: 1, rights_version: 1, entries: stored.entries.clone() };
    first.entries.retain(|key, _| key.starts_with(LIBRARY));
    first.entries.insert(FIRST_DATABASE.into(), client.database_id().to_le_bytes().into());
    first.entries.extend(records::to_entries(&access.users, &access.settings));
    for listener in catalog.listeners.lock().iter().filter_map(Weak::upgrade) {
        first.entries.extend(listener.loaded_scripts());
    }
    first.apply(configured::initial(catalog.own_number().ok_or(Error::Closed)?, &catalog.configured_entries()));
    store::commit(client, catalog.cluster_id(), &stored, &first)?;
    catalog.install(Arc::new(first), Arrival::InTime);
    tracing::info!("this node's users, scripts and cluster settings now apply to all nodes");
    Ok(())
}

pub(super) fn handle_proposal(node: &Node, proposal: &Proposal) -> Answer {
    let catalog = &node.catalog;
    let _writer = catalog.leader.writer.lock();
    // In this order: an engine serves only after its catalog was loaded.
    let (term, client, current) = (node.root_group.status().term, node.client(), catalog.current());
    let Some(client) = client.filter(|_| current.version > 0) else { return Answer::NotLeader };
    match current.decide(proposal) {
        Decision::Outdated => return Answer::Outdated(current.version),
        Decision::ScriptCacheFull => {
            return Answer::Failed("ERR the script cache is full; free it with SCRIPT FLUSH".to_owned());
        }
        // A deposed leader cannot know that there is nothing to change.
        Decision::Unchanged if block_on(node.root_group.read_index(term)).is_err() => return Answer::NotLeader,
        Decision::Unchanged => {}
        Decision::Commit(next) => match store::commit(&client, catalog.cluster_id(), &current, &next) {
            Ok(()) => catalog.install(Arc::new(next), Arrival::InTime),
            Err(Error::Closed | Error::Poisoned(_)) => return Answer::Unknown,
            Err(error) => return Answer::Failed(String::from_utf8_lossy(CommandError::from(error).as_bytes()).into()),
        },
    }
    let version = catalog.version();
    await_followers(node, version);
    Answer::Applied(version)
}

fn await_followers(node: &Node, version: u64) {
    let (state, deadline) = (&node.catalog.leader, Instant::now() + INSTALL_TIMEOUT);
    while Instant::now() < deadline {
        let status = node.root_group.status();
        let own = members::own_member(&status).map(|own| own.node);
        let mut installed = state.installed.lock();
        let is_settled = status.members.iter().all(|member| match installed.get(&member.node) {
            _ if Some(member.node) == own => true,
            Some((installed, _)) if *installed >= version => true,
            // Until then, the follower takes an update to be in time.
            Some((_, polled_at)) if polled_at.elapsed() < INSTALL_TIMEOUT => false,
            _ => members::is_unresponsive(&status, member),
        });
        if is_settled {
            return;
        }
        state.polled.wait_for(&mut installed, RETRY_INTERVAL);
    }
}

/// Serves a member's connection: one proposal or copy, or polls until this node stops leading.
pub fn serve(node: &Node, key: &Fingerprint, request: &Value, stream: &mut IncomingStream) -> io::Result<()> {
    let member = || node.peers.node_id_by_key(key).filter(|_| !node.peers.removals().contains(key));
    let Some(from) = member() else { return write_message(stream, &Refusal::Wait(NOT_A_MEMBER.to_owned()).to_json()) };
    let common = script_digests::common(&node.catalog.current(), &request["scripts"]);
    write_message(stream, &json!({ "scripts": script_digests::digests(&common) }))?;
    set_timeouts(stream.get_ref(), Some(5 * INSTALL_TIMEOUT))?;
    if request["purpose"] == "copy" {
        return write_message(stream, &node.catalog.current().to_json(&common));
    }
    if request["purpose"] == "propose" {
        let proposal = Proposal::from_json(from.0, &read_long_message(stream)?).ok_or(io::ErrorKind::InvalidData)?;
        return write_message(stream, &handle_proposal(node, &proposal).to_json());
    }
    let (catalog, term, mut sent) = (&node.catalog, node.root_group.status().term, Arc::new(common));
    loop {
        // A poll acknowledges the previous reply.
        read_message(stream)?;
        catalog.leader.installed.lock().insert(from, (sent.version, Instant::now()));
        catalog.leader.polled.notify_all();
        if node.client().is_none() {
            return Ok(());
        }
        let next = catalog.await_version(sent.version + 1, POLL_INTERVAL);
        if member().is_none() || node.root_group.status().term != term {
            return Ok(());
        }
        write_message(stream, &if next.version == sent.version { Value::Null } else { next.to_json(&sent) })?;
        sent = next;
    }
}
