//! SENTINEL: each cluster node answers as a Redis Sentinel that monitors the leader.

use std::sync::Arc;

use corering_cluster::status::{NodeReport, NodeRole};
use corering_engine::runtime::LocalFuture;
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::{Reply, Request};

use super::cluster::{cluster, my_id};
use super::topology::Topology;
use crate::command::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::command::table::CommandEntry;
use crate::connection::session::Session;

/// Discovery is not `ADMIN`, because applications need it.
const BASE: Flags = Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE);

const fn row(name: &'static str, arity: i32, since: &'static str, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Server, since, handler).flags(BASE).categories(Categories::NONE)
}

const fn by_name(name: &'static str, since: &'static str, handler: Handler) -> Command {
    row(name, 3, since, handler).usage("<master-name>")
}

pub const COMMANDS: &[Command] = &[Command::new("sentinel", -2, CommandGroup::Server, "2.8.4", Handler::Container)
    .complexity("Depends on subcommand.")
    .differs("Every cluster node answers, for any master name. See [Cluster and Sentinel clients](cluster-clients.md).")
    .summary("Groups the subcommands for Sentinel clients.")
    .subcommands(SUBCOMMANDS)];

const SUBCOMMANDS: &[Command] = &[
    by_name("ckquorum", "2.8.4", Handler::Immediate(check_quorum))
        .summary("Checks that a quorum of the voters is reachable, and that every group has a leader."),
    by_name("failover", "2.8.4", Handler::Async(failover))
        .flags(BASE.or(Flags::ADMIN).or(Flags::NO_MULTI))
        .summary("Transfers leadership to another voter."),
    by_name("get-master-addr-by-name", "2.8.4", Handler::Async(address)).summary("Returns the leader's host and port."),
    row("help", 2, "6.2.0", Handler::Help).summary("Prints this help."),
    by_name("master", "2.8.4", Handler::Async(master)).summary("Describes the leader."),
    row("masters", 2, "2.8.4", Handler::Async(masters))
        .summary("Describes the leader under each name in `sentinel-master-names`."),
    row("myid", 2, "6.2.0", Handler::Immediate(my_id)).summary("Returns the ID of the node that replies."),
    by_name("replicas", "5.0.0", Handler::Async(replicas)).summary("Describes the followers."),
    by_name("sentinels", "2.8.4", Handler::Async(sentinels)).summary("Describes the other nodes."),
    by_name("slaves", "2.8.0", Handler::Async(replicas)).summary("Describes the followers."),
];

/// Sentinel clients connect to whatever address is published on `+switch-master`, so only the nodes
/// may publish there.
pub fn refuse_event(session: &Session, entry: &CommandEntry, request: Request<'_>) -> CommandResult {
    if entry.command.name == "publish" && is_own_event(request) && session.cluster().is_some() {
        return Err(CommandError::fixed("ERR only the cluster publishes on +switch-master"));
    }
    Ok(())
}

/// Whether a pub/sub command names the channel of failovers first.
#[inline(never)]
pub fn is_own_event(request: Request<'_>) -> bool {
    request.get(1) == Some(b"+switch-master")
}

fn reply_with<'a>(
    session: &'a mut Session,
    write: impl FnOnce(&mut Reply<'_>, &Topology) + 'a,
) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let topology = Topology::current(session).await?;
        write(&mut session.reply(), &topology);
        Ok(())
    })
}

/// Writes the fields that all roles have, and then `more`. Sentinel sends numbers as strings.
fn write_instance(
    reply: &mut Reply<'_>,
    topology: &Topology,
    node: &NodeReport,
    name: &[u8],
    role: &str,
    more: &[(&str, String)],
) {
    let (host, port) = node.host_and_port();
    let flags = if topology.report.is_up(node) { role.to_owned() } else { format!("s_down,{role},disconnected") };
    let common = [("ip", host.to_owned()), ("port", port.to_string()), ("runid", node.id.clone()), ("flags", flags)];
    reply.map(1 + common.len() + more.len());
    reply.bulk(b"name");
    reply.bulk(name);
    for (field, value) in common.iter().chain(more) {
        reply.bulk(field.as_bytes());
        reply.bulk(value.as_bytes());
    }
}

fn write_master(reply: &mut Reply<'_>, topology: &Topology, name: &[u8]) {
    let others = topology.replicas().count();
    let more = [
        ("role-reported", "master".to_owned()),
        ("config-epoch", topology.report.term.to_string()),
        ("num-slaves", others.to_string()),
        ("num-other-sentinels", others.to_string()),
        ("quorum", topology.report.quorum().to_string()),
    ];
    write_instance(reply, topology, &topology.leader, name, "master", &more);
}

fn address<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    session.shared().master_names.record(request.arg(2));
    reply_with(session, |reply, topology| {
        let (host, port) = topology.leader.host_and_port();
        reply.array(2);
        reply.bulk(host.as_bytes());
        reply.bulk(port.to_string().as_bytes());
    })
}

fn master<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    session.shared().master_names.record(request.arg(2));
    reply_with(session, move |reply, topology| write_master(reply, topology, request.arg(2)))
}

fn masters<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, CommandResult> {
    let names = session.settings().sentinel_master_names.clone();
    reply_with(session, move |reply, topology| {
        reply.array(names.len());
        names.iter().for_each(|name| write_master(reply, topology, name.as_bytes()));
    })
}

fn replicas<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, CommandResult> {
    reply_with(session, |reply, topology| {
        let (host, port) = topology.leader.host_and_port();
        reply.array(topology.replicas().count());
        for node in topology.replicas() {
            let more = [
                ("role-reported", "slave".to_owned()),
                ("master-link-status", if topology.report.is_up(node) { "ok" } else { "err" }.to_owned()),
                ("master-host", host.to_owned()),
                ("master-port", port.to_string()),
                ("slave-priority", if node.role == NodeRole::Voter { "100" } else { "0" }.to_owned()),
                ("slave-repl-offset", topology.offset(node).to_string()),
            ];
            write_instance(reply, topology, node, node.address.as_bytes(), "slave", &more);
        }
    })
}

fn sentinels<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, CommandResult> {
    reply_with(session, |reply, topology| {
        let others = topology.report.nodes.iter().filter(|node| node.id != topology.report.own_id);
        reply.array(others.clone().count());
        others.for_each(|node| write_instance(reply, topology, node, node.id.as_bytes(), "sentinel", &[]));
    })
}

fn check_quorum(session: &mut Session, _: Request<'_>) -> CommandResult {
    let report = cluster(session)?.report();
    let (usable, quorum) = (report.voters().filter(|node| report.is_up(node)).count(), report.quorum());
    let counts = format!("{usable} usable Sentinels. The quorum is {quorum}");
    if usable < quorum {
        return Err(CommandError::text(format!("NOQUORUM {counts}")));
    }
    if let Some(down) = report.groups.iter().find(|group| group.leader.is_none()) {
        return Err(CommandError::text(format!("NOQUORUM the group of the slots {} has no leader", down.slots)));
    }
    session.reply().simple(&format!("OK {counts}"));
    Ok(())
}

fn failover<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let (topology, cluster) = (Topology::current(session).await?, Arc::clone(cluster(session)?));
        let transfer = move || {
            let mut successors: Vec<_> = topology.replicas().filter(|node| topology.report.is_up(node)).collect();
            successors.sort_by_key(|node| node.lag_entries);
            // Each node that is still applying its log would be waited for, so only one is tried, and last.
            let lagging = cluster.lagging_nodes();
            let (late, ready): (Vec<_>, Vec<_>) =
                successors.into_iter().partition(|node| lagging.contains(&node.number));
            let late = late.into_iter().find(|node| node.role == NodeRole::Voter);
            ready.into_iter().chain(late).any(|node| cluster.transfer_leadership(&node.number.to_string()).is_ok())
        };
        if !session.off_core(transfer).await {
            return Err(CommandError::fixed("NOGOODSLAVE no other voter can become the leader"));
        }
        session.reply().ok();
        Ok(())
    })
}
