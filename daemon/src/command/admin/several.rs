//! Redis replication and Redis Cluster commands. A few are supported. The rest return an error that
//! gives the reason or an alternative.

use corering_exec::errors::{CommandError, Outcome};
use corering_resp::Request;

use super::cluster;
use crate::command::spec::{Categories, Command, Flags, Group, Handler};
use crate::connection::session::Session;

const STALE: Flags = Flags::STALE;
const ADMIN_STALE: Flags = Flags::ADMIN.or(Flags::STALE);
const NODE: Flags = ADMIN_STALE.or(Flags::NO_ASYNC_LOADING);
const RESET: Flags = ADMIN_STALE.or(Flags::NOSCRIPT);
/// Flags of the commands that administer the cluster.
const ORDER: Flags = NODE.or(Flags::NOSCRIPT).or(Flags::NO_MULTI);
const REPLICATION: Flags = Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::NO_ASYNC_LOADING);

const fn of_server(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, Group::Server, since, handler).flags(flags).categories(Categories::NONE)
}

const fn of_connection(name: &'static str, flags: Flags) -> Command {
    Command::new(name, 1, Group::Connection, "3.0.0", Handler::Now(no_cluster))
        .flags(flags.or(Flags::FAST))
        .categories(Categories::CONNECTION)
}

/// A disabled Redis Cluster subcommand. Clients use its error to distinguish a standalone server
/// from a cluster node.
const fn off(name: &'static str, arity: i32, since: &'static str, flags: Flags) -> Command {
    of_server(name, arity, since, flags, Handler::Now(no_cluster))
}

const VARIES: &[&str] = &["nondeterministic_output"];
const NO_REPLICATION: &str = "This server does not support Redis replication.";

pub const COMMANDS: &[Command] = &[
    of_server("replicaof", 3, "5.0.0", REPLICATION.or(Flags::STALE), Handler::Now(replicaof))
        .usage("<host> <port> | NO ONE")
        .differs(NO_REPLICATION)
        .summary("Accepts `NO ONE`, and returns an error for any other target."),
    of_server("slaveof", 3, "1.0.0", REPLICATION.or(Flags::STALE), Handler::Now(replicaof))
        .usage("<host> <port> | NO ONE")
        .differs(NO_REPLICATION)
        .summary("Accepts `NO ONE`, and returns an error for any other target."),
    of_server("failover", -1, "6.2.0", Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::STALE), Handler::Now(failover))
        .usage("[TO <host> <port> [FORCE]] [ABORT] [TIMEOUT <milliseconds>]")
        .differs(NO_REPLICATION)
        .summary("Returns an error: there are no Redis replicas."),
    of_server("sync", 1, "1.0.0", REPLICATION.or(Flags::NO_MULTI), Handler::Now(no_replicas))
        .differs(NO_REPLICATION)
        .summary("Returns an error: a redis-server cannot be a replica of this server."),
    of_server("psync", -3, "2.8.0", REPLICATION.or(Flags::NO_MULTI), Handler::Now(no_replicas))
        .usage("<replicationid> <offset>")
        .differs(NO_REPLICATION)
        .summary("Returns an error: a redis-server cannot be a replica of this server."),
    of_server("replconf", -1, "3.0.0", RESET.or(Flags::LOADING).or(Flags::ALLOW_BUSY), Handler::Now(no_replicas))
        .differs(NO_REPLICATION)
        .summary("Returns an error: a redis-server cannot be a replica of this server."),
    of_connection("asking", Flags::NONE).summary("Returns an error: Redis Cluster is not supported."),
    of_connection("readonly", Flags::LOADING.or(Flags::STALE)).summary("Returns an error: Redis Cluster is not supported."),
    of_connection("readwrite", Flags::LOADING.or(Flags::STALE)).summary("Returns an error: Redis Cluster is not supported."),
    of_server("cluster", -2, "3.0.0", Flags::NONE, Handler::Container)
        .complexity("Depends on subcommand.")
        .differs("Redis Cluster is not supported, so most subcommands fail as on a redis-server without `cluster-enabled`. For Corering's Raft cluster, see [cluster](cluster.md).")
        .summary("Groups the subcommands for clusters.")
        .subcommands(CLUSTER),
];

#[rustfmt::skip]
const CLUSTER: &[Command] = &[
    of_server("help", 2, "5.0.0", Flags::LOADING.or(Flags::STALE), Handler::Help).summary("Prints this help.").differs("It also works without a cluster, and shows how to create one."),
    off("addslots", -3, "3.0.0", NODE).summary("Returns an error: Redis Cluster is not supported."),
    off("addslotsrange", -4, "7.0.0", NODE).summary("Returns an error: Redis Cluster is not supported."),
    off("bumpepoch", 2, "3.0.0", NODE).tips(VARIES).summary("Returns an error: Redis Cluster is not supported."),
    off("count-failure-reports", 3, "3.0.0", ADMIN_STALE).tips(VARIES).summary("Returns an error: Redis Cluster is not supported."),
    off("countkeysinslot", 3, "3.0.0", STALE).summary("Returns an error: Redis Cluster is not supported."),
    off("delslots", -3, "3.0.0", NODE).summary("Returns an error: Redis Cluster is not supported."),
    off("delslotsrange", -4, "7.0.0", NODE).summary("Returns an error: Redis Cluster is not supported."),
    off("failover", -2, "3.0.0", NODE).summary("Returns an error: Redis Cluster is not supported. See CLUSTER LEAD."),
    off("flushslots", 2, "3.0.0", NODE).summary("Returns an error: Redis Cluster is not supported."),
    off("forget", 3, "3.0.0", NODE).summary("Returns an error: Redis Cluster is not supported. See CLUSTER REMOVE."),
    off("getkeysinslot", 4, "3.0.0", STALE).tips(VARIES).summary("Returns an error: Redis Cluster is not supported."),
    of_server("info", 2, "3.0.0", STALE, Handler::Now(cluster::info)).tips(VARIES).summary("Returns the state of the cluster, if this server is a cluster node."),
    off("keyslot", 3, "3.0.0", STALE).summary("Returns an error: Redis Cluster is not supported."),
    off("links", 2, "7.0.0", STALE).tips(VARIES).summary("Returns an error: Redis Cluster is not supported."),
    off("meet", -4, "3.0.0", NODE).summary("Returns an error: Redis Cluster is not supported. See CLUSTER INVITE."),
    of_server("myid", 2, "3.0.0", STALE, Handler::Now(cluster::my_id)).summary("Returns the ID of the cluster's leader, if this server is a cluster node."),
    off("myshardid", 2, "7.2.0", STALE).tips(VARIES).summary("Returns an error: Redis Cluster is not supported."),
    of_server("nodes", 2, "3.0.0", STALE, Handler::Now(cluster::nodes)).tips(VARIES).summary("Returns the nodes of the cluster, if this server is one of them."),
    off("replicas", 3, "5.0.0", ADMIN_STALE).tips(VARIES).summary("Returns an error: Redis Cluster is not supported."),
    off("replicate", 3, "3.0.0", NODE).summary("Returns an error: Redis Cluster is not supported."),
    off("reset", -2, "3.0.0", RESET).summary("Returns an error: Redis Cluster is not supported."),
    off("saveconfig", 2, "3.0.0", NODE).summary("Returns an error: Redis Cluster is not supported."),
    off("set-config-epoch", 3, "3.0.0", NODE).summary("Returns an error: Redis Cluster is not supported."),
    off("setslot", -4, "3.0.0", NODE).summary("Returns an error: Redis Cluster is not supported."),
    off("shards", 2, "7.0.0", STALE.or(Flags::LOADING)).tips(VARIES).summary("Returns an error: Redis Cluster is not supported."),
    off("slaves", 3, "3.0.0", ADMIN_STALE).tips(VARIES).summary("Returns an error: Redis Cluster is not supported."),
    off("slots", 2, "3.0.0", STALE.or(Flags::LOADING)).tips(VARIES).summary("Returns an error: Redis Cluster is not supported."),
    of_server("start", 2, "0.1.0", ORDER, Handler::Later(cluster::start)).summary("Creates a cluster with this database as its first replica. Returns an invitation for other nodes."),
    of_server("invite", 2, "0.1.0", ORDER, Handler::Now(cluster::invite)).summary("Returns an invitation for another node to join, valid for one hour."),
    of_server("status", 2, "0.1.0", STALE, Handler::Now(cluster::status)).tips(VARIES).summary("Returns the nodes, with the role of each and its replication lag in log entries."),
    of_server("lead", 3, "0.1.0", ORDER, Handler::Later(cluster::lead)).usage("<node>").summary("Transfers leadership to a node, given by its number or address."),
    of_server("remove", 3, "0.1.0", ORDER, Handler::Later(cluster::remove)).usage("<node>").summary("Removes a node from the cluster."),
];

fn no_cluster(_: &mut Session, _: Request<'_>) -> Outcome {
    Err(CommandError::fixed("ERR This instance has cluster support disabled"))
}

fn replicaof(session: &mut Session, request: Request<'_>) -> Outcome {
    if request.arg(1).eq_ignore_ascii_case(b"no") && request.arg(2).eq_ignore_ascii_case(b"one") {
        session.reply().ok();
        return Ok(());
    }
    Err(CommandError::fixed(
        "ERR this server does not support Redis replication; run MIGRATE on the other server, or copy its keys with DUMP \
         and RESTORE",
    ))
}

fn failover(_: &mut Session, request: Request<'_>) -> Outcome {
    if request.get(1).is_some_and(|word| word.eq_ignore_ascii_case(b"abort")) {
        return Err(CommandError::fixed("ERR No failover in progress."));
    }
    Err(CommandError::fixed("ERR FAILOVER requires connected replicas."))
}

fn no_replicas(_: &mut Session, _: Request<'_>) -> Outcome {
    Err(CommandError::fixed(
        "ERR this server does not support Redis replication; copy its keys with MIGRATE or DUMP, and follow changes with KEY.WATCH",
    ))
}
