//! Fault injection (chaos testing) in a running cluster. docs/chaos.md has the table of states.
//!
//! Guards: a fault starts only if every node allows it, is caught up, reaches the others and knows of no other active
//! fault, and if the status has a spare voter. Every fault ends by itself.
//! Leaves to the command line: scheduling the next fault.

mod effects;
mod fault;
pub mod process;

use std::sync::Arc;

use corering_engine::raft::{Member, RaftGroup as _, RaftStatus, ReplicaId};
use serde_json::{Value, json};

pub use self::effects::{ChaosExecutor, ChaosTransport};
pub use self::fault::{Chaos, DURATION_MAX, Fault, FaultKind};
use super::node::Node;
use super::node_info::{NodeInfo, is_drained};
use super::protocol::Refusal;
use super::status::Cluster as _;
use super::{health, leadership_transfer, members};

/// At the leader: picks one of the faults in an operator command and notifies every node. The
/// caller must [`inject`] it on this node after it has replied to the operator.
pub(super) fn start_fault(node: &Node, command: &Value, is_awaited: impl Fn() -> bool) -> Result<Fault, Refusal> {
    let (status, caught_up) = members::await_caught_up(node)?;
    let responsive = || status.members.iter().filter(|member| caught_up.contains(&member.id));
    if status.members.iter().filter(|member| member.is_voter).count() < 3 {
        return Err(Refusal::Refused("the cluster has fewer than three voters: a fault would stop writes".to_owned()));
    }
    let fault = pick_fault(&status, command).map_err(Refusal::Refused)?;
    responsive().try_for_each(|member| notify_member(node, member, None, false))?;
    let require_all =
        |ready: &[ReplicaId]| match status.members.iter().find(|it| !ready.contains(&it.id) || is_drained(it)) {
            Some(member) => Err(Refusal::Wait(format!("node {} is unresponsive, lagging or drained", member.node))),
            None => Ok(()),
        };
    require_all(&caught_up)?;
    let report = node.report();
    // Older nodes do not test their links.
    let is_untested =
        node.groups.own_node() == Some(fault.node) && health::unreported_faults(node, &status.members).is_some();
    if report.spare_voters == 0 || report.are_writes_stopped || is_untested {
        return Err(Refusal::Wait(report.advice));
    }
    // Last, because it writes an entry, and a command may wait for hours.
    require_all(&members::await_working(node, None)?.1)?;
    responsive().try_for_each(|member| notify_member(node, member, None, true))?;
    if !is_awaited() {
        return Err(Refusal::Refused("the command has ended".to_owned()));
    }
    let mut target_last: Vec<&Member> = responsive().collect();
    target_last.sort_by_key(|member| member.node == fault.node);
    target_last.into_iter().try_for_each(|member| notify_member(node, member, Some(&fault), false))?;
    Ok(fault)
}

fn pick_fault(status: &RaftStatus, command: &Value) -> Result<Fault, String> {
    let named = command["node"].as_str().map(|name| members::find(status, name)).transpose()?;
    let names = command["faults"].as_array().map_or(&[][..], Vec::as_slice);
    let kind = fastrand::choice(names).and_then(|name| FaultKind::from_name(name.as_str()?));
    let kind = kind.ok_or("this node does not support that fault")?;
    let member = match kind {
        FaultKind::TransferLeadership => members::leader(status),
        FaultKind::Stop | FaultKind::Kill | FaultKind::Partition | FaultKind::SlowDisk => {
            named.or_else(|| fastrand::choice(&status.members))
        }
    };
    let fault = member.and_then(|member| Fault::new(kind, member.node, command["for_ms"].as_u64()?));
    fault.ok_or_else(|| format!("a fault can last at most {DURATION_MAX:?}"))
}

/// Asks a node to record a fault. With `None`, only checks whether it would.
fn notify_member(node: &Node, member: &Member, fault: Option<&Fault>, checks_links: bool) -> Result<(), Refusal> {
    let result = match NodeInfo::from_member(member) {
        _ if member.id == node.root_group.status().id => node.chaos.record(fault),
        Some(info) => {
            let request =
                json!({ "want": "fault", "fault": fault.copied().map(Fault::to_json), "check_links": checks_links });
            node.peers.call(&info, &request).map(drop).map_err(Refusal::from)
        }
        None => Err(Refusal::Refused("its address is unknown".to_owned())),
    };
    result.map_err(|refusal| match refusal {
        Refusal::Refused(reason) => Refusal::Refused(format!("node {}: {reason}", member.node)),
        Refusal::Wait(reason) => Refusal::Wait(format!("node {}: {reason}", member.node)),
    })
}

/// Handles the request of [`notify_member`].
pub(super) fn handle_notification(node: &Node, request: &Value) -> Result<Option<Fault>, Refusal> {
    let unknown = || Refusal::Refused("it does not support that fault".to_owned());
    let fault = match &request["fault"] {
        Value::Null => None,
        fault => Some(Fault::from_json(fault).ok_or_else(unknown)?),
    };
    if let Some(other) = health::check_nodes(node, |_| request["check_links"] == true).first() {
        return Err(Refusal::Wait(format!("it does not reach node {other}")));
    }
    node.chaos.record(fault.as_ref()).map(|()| fault)
}

/// Injects a recorded fault if it targets this node.
pub(super) fn inject(node: &Arc<Node>, fault: &Fault) {
    let status = node.root_group.status();
    if !status.members.iter().any(|member| member.id == status.id && member.node == fault.node) {
        return;
    }
    let result = match fault.kind {
        FaultKind::Stop => process::suspend(fault.duration).map_err(|error| error.to_string()),
        FaultKind::Kill => Err(process::crash(fault.duration, node.key.as_ref()).to_string()),
        FaultKind::Partition | FaultKind::SlowDisk => {
            node.chaos.mark_local();
            Ok(())
        }
        FaultKind::TransferLeadership => {
            node.groups.resign_all();
            leadership_transfer::best_successor(node, &status)
                .ok_or_else(|| "no other node can take over leadership".to_owned())
                .and_then(|successor| leadership_transfer::start(node, successor.id))
        }
    };
    if let Err(reason) = result {
        tracing::error!("chaos: cannot inject {fault}: {reason}");
    }
}
