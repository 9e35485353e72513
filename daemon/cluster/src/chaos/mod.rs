//! Fault injection (chaos testing) in a running cluster. docs/chaos.md has the table of states.
//!
//! Guards: a fault starts only if every node allows it, is caught up and knows of no other active
//! fault. Every fault ends by itself.
//! Leaves to the command line: scheduling the next fault.

mod effects;
mod fault;
pub mod process;

use std::sync::Arc;

use corering_engine::raft::{Group as _, Member, Status};
use serde_json::{Value, json};

pub use self::effects::{Cuttable, Slowable};
pub use self::fault::{Chaos, Fault, Kind, TIME_MAX};
use super::about::{About, is_drained};
use super::node::Node;
use super::words::Refusal;
use super::{hand_over, members};

/// At the leader: picks one of the faults in an operator command and notifies every node. The
/// caller must [`inject`] it on this node after it has replied to the operator.
pub(super) fn order(node: &Node, order: &Value) -> Result<Fault, Refusal> {
    let (status, whole) = members::whole(node)?;
    let answering = || status.members.iter().filter(|member| whole.contains(&member.id));
    if status.members.iter().filter(|member| member.votes).count() < 3 {
        return Err(Refusal::Refused("the cluster has fewer than three voters: a fault would stop writes".to_owned()));
    }
    let fault = draw(&status, order).map_err(Refusal::Refused)?;
    answering().try_for_each(|member| tell(node, member, None))?;
    if let Some(member) = status.members.iter().find(|member| !whole.contains(&member.id) || is_drained(member)) {
        return Err(Refusal::Wait(format!("node {} is unresponsive, lagging or drained", member.node)));
    }
    let mut in_turn: Vec<&Member> = answering().collect();
    in_turn.sort_by_key(|member| member.node == fault.node);
    in_turn.into_iter().try_for_each(|member| tell(node, member, Some(&fault)))?;
    Ok(fault)
}

fn draw(status: &Status, order: &Value) -> Result<Fault, String> {
    let named = order["node"].as_str().map(|name| members::find(status, name)).transpose()?;
    let names = order["faults"].as_array().map_or(&[][..], Vec::as_slice);
    let kind = fastrand::choice(names).and_then(|name| Kind::named(name.as_str()?));
    let kind = kind.ok_or("this node does not support that fault")?;
    let member = match kind {
        Kind::Lead => members::leader(status),
        Kind::Stop | Kind::Kill | Kind::Cut | Kind::SlowDisk => named.or_else(|| fastrand::choice(&status.members)),
    };
    let fault = member.and_then(|member| Fault::new(kind, member.node, order["for_ms"].as_u64()?));
    fault.ok_or_else(|| format!("a fault can last at most {TIME_MAX:?}"))
}

/// Asks a node to record a fault. With `None`, only checks whether it would.
fn tell(node: &Node, member: &Member, fault: Option<&Fault>) -> Result<(), Refusal> {
    let told = match About::of(member) {
        _ if member.id == node.group.status().id => node.chaos.note(fault),
        Some(about) => {
            let wish = json!({ "want": "fault", "fault": fault.copied().map(Fault::to_json) });
            node.book.ask(&about, &wish).map(drop).map_err(Refusal::from)
        }
        None => Err(Refusal::Refused("its address is unknown".to_owned())),
    };
    told.map_err(|refusal| match refusal {
        Refusal::Refused(why) => Refusal::Refused(format!("node {}: {why}", member.node)),
        Refusal::Wait(why) => Refusal::Wait(format!("node {}: {why}", member.node)),
    })
}

/// Handles the request of [`notify_member`].
pub(super) fn hear(node: &Node, wish: &Value) -> Result<Option<Fault>, Refusal> {
    let unknown = || Refusal::Refused("it does not support that fault".to_owned());
    let fault = match &wish["fault"] {
        Value::Null => None,
        fault => Some(Fault::from_json(fault).ok_or_else(unknown)?),
    };
    node.chaos.note(fault.as_ref()).map(|()| fault)
}

/// Injects a recorded fault if it targets this node.
pub(super) fn suffer(node: &Arc<Node>, fault: &Fault) {
    let status = node.group.status();
    if !status.members.iter().any(|member| member.id == status.id && member.node == fault.node) {
        return;
    }
    let suffered = match fault.kind {
        Kind::Stop => process::stand_still(fault.time).map_err(|error| error.to_string()),
        Kind::Kill => Err(process::crash(fault.time).to_string()),
        Kind::Cut | Kind::SlowDisk => {
            node.chaos.suffer();
            Ok(())
        }
        Kind::Lead => hand_over::best_heir(&status, node.failover)
            .ok_or_else(|| "no other node can take over leadership".to_owned())
            .and_then(|heir| hand_over::begin(node, heir.id)),
    };
    if let Err(why) = suffered {
        tracing::error!("chaos: cannot inject {fault}: {why}");
    }
}
