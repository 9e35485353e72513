//! The thread that takes this node's changes to the leader, one at a time, through failovers.
//!
//! Guards: `CLUSTERDOWN` is returned only for a change that cannot have been applied.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use corering_exec::errors::CommandError;
use futures_channel::oneshot;
use serde_json::{Value, json};

use super::snapshot::{Edits, Proposal};
use super::{INSTALL_TIMEOUT, RETRY_INTERVAL, configured, follower, leader, restrictions};
use crate::identity::random_bytes;
use crate::node::Node;
use crate::protocol::{read_message, write_message};

/// How long a change waits for a leader.
pub const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// How soon the leader applies an edit that a removed node had held up.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(1);
const NOT_APPLIED: CommandError =
    CommandError::fixed("CLUSTERDOWN the cluster has no leader that accepts the change; nothing was changed");
pub const UNKNOWN_OUTCOME: CommandError =
    CommandError::fixed("ERR the leader was lost; the outcome of the change is unknown");

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Applied,
    /// Another change came first, and this node has it now. The command must be admitted again.
    Outdated,
}

/// The result of one attempt. A number is the leader's version.
pub(super) enum Answer {
    Applied(u64),
    Outdated(u64),
    /// The error reply for the client.
    Failed(String),
    NotLeader,
    Unknown,
}

impl Answer {
    pub fn to_json(&self) -> Value {
        match self {
            Answer::Applied(version) => json!(["applied", version]),
            Answer::Outdated(version) => json!(["outdated", version]),
            Answer::Failed(error) => json!(["failed", error]),
            Answer::NotLeader => json!(["not_leader"]),
            Answer::Unknown => json!(["unknown"]),
        }
    }

    fn from_json(value: &Value) -> Option<Answer> {
        Some(match value[0].as_str()? {
            "applied" => Answer::Applied(value[1].as_u64()?),
            "outdated" => Answer::Outdated(value[1].as_u64()?),
            "failed" => Answer::Failed(value[1].as_str()?.to_owned()),
            "not_leader" => Answer::NotLeader,
            _ => Answer::Unknown,
        })
    }
}

pub(super) struct Job {
    base: u64,
    edits: Edits,
    submitted_at: Instant,
    is_given_up: Box<dyn Fn() -> bool + Send>,
    reply: oneshot::Sender<Result<Outcome, CommandError>>,
}

pub(super) async fn submit(
    jobs: &mpsc::Sender<Job>,
    base: u64,
    edits: Edits,
    is_given_up: Box<dyn Fn() -> bool + Send>,
) -> Result<Outcome, CommandError> {
    let (reply, receiver) = oneshot::channel();
    jobs.send(Job { base, edits, submitted_at: Instant::now(), is_given_up, reply }).map_err(|_| NOT_APPLIED)?;
    receiver.await.unwrap_or(Err(UNKNOWN_OUTCOME))
}

pub(super) fn run(node: &Node, jobs: &mpsc::Receiver<Job>) {
    let (mut reported_at, mut last_success) = (None, Instant::now());
    loop {
        if reported_at.is_some() {
            apply_agreed_edits(node);
            lift_abandoned_restrictions(node);
        }
        let job = jobs.recv_timeout(if reported_at.is_some() { MEMBERS_INTERVAL } else { 5 * RETRY_INTERVAL });
        if let Ok(Job { base, edits, submitted_at, is_given_up, reply }) = job {
            // Time in the queue counts only while the cluster makes no progress.
            let deadline = submitted_at.max(last_success) + LEADER_TIMEOUT;
            // A command follows the restart, so its edits must be computed from that record.
            let result = reported_at.map_or_else(|| report_configuration(node, deadline), Ok).and_then(|at| {
                reported_at = Some(at);
                if submitted_at < at {
                    Ok(Outcome::Outdated)
                } else {
                    propose(node, base, edits, deadline, &is_given_up)
                }
            });
            if result.is_ok() {
                last_success = Instant::now();
            }
            // The client may have disconnected.
            let _ = reply.send(result);
        } else if reported_at.is_none() {
            reported_at = report_configuration(node, Instant::now() + LEADER_TIMEOUT).ok();
        }
    }
}

/// Reports the configuration with which this process started. Returns the time at which that was done.
fn report_configuration(node: &Node, deadline: Instant) -> Result<Instant, CommandError> {
    let catalog = &node.catalog;
    while Instant::now() < deadline {
        let base = catalog.current();
        // The copy that the node saved has no records to compare with.
        if let Some(members) = catalog.members().filter(|_| configured::has_records(&base)) {
            let edits = configured::record_start(&base, &members, &catalog.configured_entries());
            if edits.is_empty() || propose(node, base.version, edits, deadline, &|| false)? == Outcome::Applied {
                log_differences(node);
                return Ok(Instant::now());
            }
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
    Err(NOT_APPLIED)
}

fn log_differences(node: &Node) {
    let (current, entries) = (node.catalog.current(), node.catalog.configured_entries());
    let unlisted = configured::unlisted_users(&current, &entries);
    if !unlisted.is_empty() {
        tracing::info!("the cluster has users that this node's configuration lacks: {}", unlisted.join(", "));
    }
    let overridden = configured::overridden(&current, &entries);
    if overridden.is_empty() {
        tracing::info!("using the cluster's users and settings");
    } else {
        tracing::warn!(
            "using the cluster's users and settings, which differ from this node's configuration in: {}. An edited \
             configuration applies once all nodes have restarted with it; CONFIG SET and ACL apply at once",
            overridden.join(", ")
        );
    }
}

/// The last node without an edit may be removed instead of restarted.
fn apply_agreed_edits(node: &Node) {
    let (catalog, base) = (&node.catalog, node.catalog.current());
    if configured::has_pending_edits(&base)
        && let Some(members) = node.client().and(catalog.members())
    {
        propose_in_background(node, base.version, configured::after_removals(&base, &members));
    }
}

fn lift_abandoned_restrictions(node: &Node) {
    let base = node.catalog.current();
    propose_in_background(node, base.version, restrictions::lift_abandoned(node, &base));
}

/// The next round repeats a proposal that fails.
fn propose_in_background(node: &Node, base: u64, edits: Edits) {
    if !edits.is_empty() {
        let _ = propose(node, base, edits, Instant::now() + MEMBERS_INTERVAL, &|| false);
    }
}

fn propose(
    node: &Node,
    base: u64,
    edits: Edits,
    deadline: Instant,
    is_given_up: &dyn Fn() -> bool,
) -> Result<Outcome, CommandError> {
    let catalog = &node.catalog;
    if !catalog.admits(base) {
        return Ok(Outcome::Outdated);
    }
    let mut proposal = Proposal { node: 0, id: u64::from_le_bytes(random_bytes()), base, edits };
    let mut may_be_applied = false;
    while Instant::now() < deadline && !is_given_up() {
        match attempt(node, &mut proposal, deadline, is_given_up) {
            Answer::Applied(version) => {
                catalog.await_version(version, INSTALL_TIMEOUT);
                return Ok(Outcome::Applied);
            }
            Answer::Outdated(version) if catalog.await_version(version, INSTALL_TIMEOUT).version >= version => {
                return Ok(Outcome::Outdated);
            }
            Answer::Failed(error) if !may_be_applied => return Err(CommandError::text(error)),
            Answer::Unknown => may_be_applied = true,
            Answer::Outdated(_) | Answer::Failed(_) | Answer::NotLeader => {}
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
    Err(if may_be_applied { UNKNOWN_OUTCOME } else { NOT_APPLIED })
}

fn attempt(node: &Node, proposal: &mut Proposal, deadline: Instant, is_given_up: &dyn Fn() -> bool) -> Answer {
    if let Some(number) = node.client().and(node.catalog.own_number()) {
        proposal.node = number;
        return leader::handle_proposal(node, proposal);
    }
    // Connecting may take as long as the leader is out of reach.
    let Some(mut stream) = follower::connect_to_propose(node).ok().filter(|_| !is_given_up()) else {
        return Answer::NotLeader;
    };
    let reply = write_message(&mut stream, &proposal.to_json())
        .and_then(|()| follower::await_reply(node, &stream, deadline + INSTALL_TIMEOUT))
        .and_then(|()| read_message(&mut stream));
    reply.ok().and_then(|reply| Answer::from_json(&reply)).unwrap_or(Answer::Unknown)
}
