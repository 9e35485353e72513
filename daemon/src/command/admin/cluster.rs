//! The CLUSTER subcommands that administer a cluster and list its nodes.

use std::fmt::Write as _;
use std::sync::Arc;

use corering_cluster::groups::status::GroupReport;
use corering_cluster::status::{Cluster, ClusterReport, NodeRole};
use corering_engine::raft::Algorithm;
use corering_engine::runtime::LocalFuture;
use corering_engine::slots::{SLOTS, SlotRange};
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::{Reply, Request};

use super::slot_map::{Primary, primaries};
use crate::connection::session::Session;

pub(super) fn cluster(session: &Session) -> Result<&Arc<dyn Cluster>, CommandError> {
    session.cluster().ok_or(CommandError::fixed("ERR This instance has cluster support disabled"))
}

fn command_error(reason: String) -> CommandError {
    CommandError::text(format!("ERR {reason}"))
}

/// Parses the arguments of `CLUSTER START`.
pub fn parse_start(request: Request<'_>) -> Result<Algorithm, CommandError> {
    match [2, 3, 4].map(|at| request.get(at)) {
        [None, ..] => Ok(Algorithm::default()),
        [Some(option), Some(name), None] if option.eq_ignore_ascii_case(b"consensus") => {
            Algorithm::from_name(&String::from_utf8_lossy(name))
                .ok_or(CommandError::fixed("ERR CONSENSUS must be raft or paxos"))
        }
        _ => Err(CommandError::fixed("ERR syntax error")),
    }
}

pub fn start<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        if session.cluster().is_some() {
            return Err(CommandError::fixed("ERR this server is already a cluster node"));
        }
        let algorithm = parse_start(request)?;
        let invitation = session.create_cluster(algorithm).await;
        session.reply().bulk(invitation.map_err(command_error)?.as_bytes());
        Ok(())
    })
}

pub fn invite(session: &mut Session, _: Request<'_>) -> CommandResult {
    let text = cluster(session)?.invite();
    session.reply().bulk(text.as_bytes());
    Ok(())
}

/// Runs an operation that needs a quorum, off the shard's thread.
async fn run_with_quorum(
    session: &mut Session,
    node: &[u8],
    operation: fn(&dyn Cluster, &str) -> Result<(), String>,
) -> CommandResult {
    let (cluster, node) = (Arc::clone(cluster(session)?), String::from_utf8_lossy(node).into_owned());
    session.off_core(move || operation(&*cluster, &node)).await.map_err(command_error)?;
    session.reply().ok();
    Ok(())
}

pub fn lead<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(run_with_quorum(session, request.arg(2), |cluster, node| cluster.transfer_leadership(node)))
}

pub fn remove<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(run_with_quorum(session, request.arg(2), |cluster, node| cluster.remove(node)))
}

pub fn status(session: &mut Session, _: Request<'_>) -> CommandResult {
    let report = cluster(session)?.report();
    write_status(&mut session.reply(), &report);
    Ok(())
}

/// Writes the reply to `CLUSTER STATUS`. RESP2 clients read it by position, so new fields go at the
/// end.
pub fn write_status(reply: &mut Reply<'_>, report: &ClusterReport) {
    let ClusterReport { own_id, nodes, advice, transfers, unreachable, unready, warnings, .. } = report;
    let integer = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    reply.map(8 + usize::from(!report.groups.is_empty()) + usize::from(report.are_writes_stopped));
    reply.bulk(b"nodes");
    reply.array(nodes.len());
    for node in nodes {
        reply.map(5);
        reply.bulk(b"node");
        reply.integer(node.number.into());
        reply.bulk(b"address");
        reply.bulk(node.address.as_bytes());
        reply.bulk(b"version");
        reply.bulk(node.version.as_bytes());
        reply.bulk(b"does");
        reply.bulk(node.role.as_str().as_bytes());
        reply.bulk(b"behind");
        match node.lag_entries {
            Some(entries) => reply.integer(integer(entries)),
            None => reply.null(),
        }
    }
    reply.bulk(b"advice");
    reply.bulk(advice.as_bytes());
    reply.bulk(b"answered_by");
    match nodes.iter().find(|node| node.id == *own_id) {
        Some(own) => reply.integer(own.number.into()),
        None => reply.null(),
    }
    for (name, numbers) in [("unreachable", unreachable), ("unready", unready)] {
        reply.bulk(name.as_bytes());
        reply.array(numbers.len());
        numbers.iter().for_each(|number| reply.integer((*number).into()));
    }
    reply.bulk(b"warnings");
    reply.array(warnings.len());
    warnings.iter().for_each(|warning| reply.bulk(warning.as_bytes()));
    reply.bulk(b"transfers");
    reply.array(transfers.len());
    for transfer in transfers {
        reply.map(4);
        reply.bulk(b"node");
        reply.integer(transfer.number.into());
        reply.bulk(b"address");
        reply.bulk(transfer.address.as_bytes());
        reply.bulk(b"bytes_done");
        reply.integer(integer(transfer.bytes_done));
        reply.bulk(b"bytes_total");
        reply.integer(integer(transfer.bytes_total));
    }
    reply.bulk(b"consensus");
    reply.bulk(report.algorithm.name().as_bytes());
    if !report.groups.is_empty() {
        reply.bulk(b"groups");
        reply.array(report.groups.len());
        report.groups.iter().for_each(|group| write_group(reply, group));
    }
    if report.are_writes_stopped {
        reply.bulk(b"writes_stopped");
        reply.integer(1);
    }
}

fn write_group(reply: &mut Reply<'_>, GroupReport { slots, leader, voters, table_bytes, state }: &GroupReport) {
    reply.map(6);
    reply.bulk(b"group");
    reply.integer(slots.start().into());
    reply.bulk(b"slots");
    reply.bulk(slots.to_string().as_bytes());
    reply.bulk(b"leader");
    match leader {
        Some(node) => reply.integer(node.0.into()),
        None => reply.null(),
    }
    reply.bulk(b"voters");
    reply.array(voters.len());
    voters.iter().for_each(|node| reply.integer(node.0.into()));
    reply.bulk(b"table_bytes");
    reply.integer(table_bytes.cast_signed());
    reply.bulk(b"state");
    reply.bulk(state.as_bytes());
}

pub fn info(session: &mut Session, _: Request<'_>) -> CommandResult {
    let report = cluster(session)?.report();
    let size = primaries(&**cluster(session)?, &report).map_or(1, |all| all.len());
    let failed =
        report.groups.iter().filter(|it| it.leader.is_none()).fold(0, |sum, it| SLOTS.min(sum + it.slots.len()));
    let ok = SLOTS - failed;
    let text = format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{ok}\r\ncluster_slots_pfail:0\r\n\
         cluster_slots_fail:{failed}\r\ncluster_known_nodes:{}\r\ncluster_size:{size}\r\ncluster_current_epoch:{term}\r\n\
         cluster_my_epoch:{term}\r\n",
        report.nodes.len(),
        state = if report.leader().is_some() && report.totals.leaderless == 0 { "ok" } else { "fail" },
        term = report.term,
    );
    session.reply().verbatim("txt", text.as_bytes());
    Ok(())
}

pub fn my_id(session: &mut Session, _: Request<'_>) -> CommandResult {
    let id = cluster(session)?.report().own_id;
    session.reply().bulk(id.as_bytes());
    Ok(())
}

pub fn nodes(session: &mut Session, _: Request<'_>) -> CommandResult {
    let report = cluster(session)?.report();
    let text = format_nodes(&report, primaries(&**cluster(session)?, &report));
    session.reply().verbatim("txt", text.as_bytes());
    Ok(())
}

pub fn replicas(session: &mut Session, request: Request<'_>) -> CommandResult {
    let report = cluster(session)?.report();
    let text = format_nodes(&report, primaries(&**cluster(session)?, &report));
    let with_id_at =
        |at| text.lines().filter(move |line| line.split(' ').nth(at).map(str::as_bytes) == Some(request.arg(2)));
    match with_id_at(0).next() {
        None => return Err(CommandError::bytes([b"ERR Unknown node ", request.arg(2)].concat())),
        Some(line) if line.split(' ').nth(2).is_some_and(|flags| flags.contains("slave")) => {
            return Err(CommandError::fixed("ERR The specified node is not a master"));
        }
        Some(_) => {}
    }
    let mut reply = session.reply();
    reply.array(with_id_at(3).count());
    with_id_at(3).for_each(|line| reply.bulk(line.as_bytes()));
    Ok(())
}

/// Formats one line per node, as in Redis's `nodes.conf`.
fn format_nodes(report: &ClusterReport, primaries: Option<Vec<Primary>>) -> String {
    let (leader, primaries) = (report.leader().map_or("-", |node| &node.id), primaries.unwrap_or_default());
    let mut text = String::new();
    for node in &report.nodes {
        let cluster_port = node.cluster_address.rsplit_once(':').map_or("0", |(_, port)| port);
        let own = if node.id == report.own_id { "myself," } else { "" };
        let listed = primaries
            .iter()
            .find_map(|of| Some((of, of.replicas.iter().chain([&of.node]).find(|it| it.id == node.id)?)));
        let (node, role, of, slots): (_, _, &str, &[SlotRange]) = match listed {
            Some((of, node)) if of.node.id == node.id => (node, "master", "-", &of.slots),
            Some((of, node)) => (node, "slave", &of.node.id, &[]),
            None if node.role == NodeRole::Leader => (node, "master", "-", &[SlotRange::ALL]),
            None => (node, "slave", leader, &[]),
        };
        let slots = String::from_iter(slots.iter().map(|slots| format!(" {slots}")));
        let (id, address, term) = (&node.id, &node.address, report.term);
        let (failed, link) = if report.is_up(node) { ("", "connected") } else { (",fail", "disconnected") };
        let _ = writeln!(text, "{id} {address}@{cluster_port} {own}{role}{failed} {of} 0 0 {term} {link}{slots}");
    }
    text
}

#[cfg(test)]
mod tests {
    use corering_cluster::status::NodeReport;

    use super::*;

    #[test]
    fn nodes_are_listed_in_the_redis_format() {
        let node = |id: &str, does| NodeReport {
            id: id.to_owned(),
            number: 0,
            address: format!("10.0.0.{id}:6380"),
            cluster_address: format!("10.0.0.{id}:16380"),
            version: String::new(),
            role: does,
            lag_entries: Some(0),
        };
        let nodes = vec![node("1", NodeRole::Leader), node("2", NodeRole::Voter)];
        let report = ClusterReport { own_id: "1".to_owned(), term: 3, nodes, ..ClusterReport::default() };
        assert_eq!(
            format_nodes(&report, None),
            "1 10.0.0.1:6380@16380 myself,master - 0 0 3 connected 0-16383\n\
             2 10.0.0.2:6380@16380 slave 1 0 0 3 connected\n"
        );
    }
}
