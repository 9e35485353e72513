//! Commands of Redis that are about several servers: what one server can answer, and for the rest why not, and what to use.

use corering_exec::errors::{CommandError, Outcome};
use corering_resp::Request;

use super::cluster;
use crate::command::spec::{Categories, Command, Flags, Group, Handler};
use crate::connection::session::Session;

const STALE: Flags = Flags::STALE;
const ADMIN_STALE: Flags = Flags::ADMIN.or(Flags::STALE);
const NODE: Flags = ADMIN_STALE.or(Flags::NO_ASYNC_LOADING);
const RESET: Flags = ADMIN_STALE.or(Flags::NOSCRIPT);
/// Orders to the cluster.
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

/// By this answer clients tell a single server from one of a cluster.
const fn off(name: &'static str, arity: i32, since: &'static str, flags: Flags) -> Command {
    of_server(name, arity, since, flags, Handler::Now(no_cluster))
}

const VARIES: &[&str] = &["nondeterministic_output"];
const NO_REPLICATION: &str = "This server takes no part in the replication of Redis.";

pub const COMMANDS: &[Command] = &[
    of_server("replicaof", 3, "5.0.0", REPLICATION.or(Flags::STALE), Handler::Now(replicaof))
        .usage("<host> <port> | NO ONE")
        .differs(NO_REPLICATION)
        .summary("Confirms `NO ONE`; there is no replication to begin."),
    of_server("slaveof", 3, "1.0.0", REPLICATION.or(Flags::STALE), Handler::Now(replicaof))
        .usage("<host> <port> | NO ONE")
        .differs(NO_REPLICATION)
        .summary("Confirms `NO ONE`; there is no replication to begin."),
    of_server("failover", -1, "6.2.0", Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::STALE), Handler::Now(failover))
        .usage("[TO <host> <port> [FORCE]] [ABORT] [TIMEOUT <milliseconds>]")
        .differs(NO_REPLICATION)
        .summary("Refused: there are no replicas."),
    of_server("sync", 1, "1.0.0", REPLICATION.or(Flags::NO_MULTI), Handler::Now(no_replicas))
        .differs(NO_REPLICATION)
        .summary("Refused: a redis-server cannot be a replica of this one."),
    of_server("psync", -3, "2.8.0", REPLICATION.or(Flags::NO_MULTI), Handler::Now(no_replicas))
        .usage("<replicationid> <offset>")
        .differs(NO_REPLICATION)
        .summary("Refused: a redis-server cannot be a replica of this one."),
    of_server("replconf", -1, "3.0.0", RESET.or(Flags::LOADING).or(Flags::ALLOW_BUSY), Handler::Now(no_replicas))
        .differs(NO_REPLICATION)
        .summary("Refused: a redis-server cannot be a replica of this one."),
    of_connection("asking", Flags::NONE).summary("Refused, for there is no cluster."),
    of_connection("readonly", Flags::LOADING.or(Flags::STALE)).summary("Refused, for there is no cluster."),
    of_connection("readwrite", Flags::LOADING.or(Flags::STALE)).summary("Refused, for there is no cluster."),
    of_server("cluster", -2, "3.0.0", Flags::NONE, Handler::Container)
        .complexity("Depends on subcommand.")
        .differs("There is no cluster of Redis's kind, so most are refused as by a redis-server without `cluster-enabled`. For ours see [cluster](cluster.md).")
        .summary("Commands about a cluster.")
        .subcommands(CLUSTER),
];

#[rustfmt::skip]
const CLUSTER: &[Command] = &[
    of_server("help", 2, "5.0.0", Flags::LOADING.or(Flags::STALE), Handler::Help).summary("Print this help.").differs("It answers without a cluster, too: it tells how to start one."),
    off("addslots", -3, "3.0.0", NODE).summary("Assign new hash slots to receiving node: refused, for there is no cluster."),
    off("addslotsrange", -4, "7.0.0", NODE).summary("Assign new hash slots to receiving node: refused, for there is no cluster."),
    off("bumpepoch", 2, "3.0.0", NODE).tips(VARIES).summary("Advance the cluster config epoch: refused, for there is no cluster."),
    off("count-failure-reports", 3, "3.0.0", ADMIN_STALE).tips(VARIES).summary("Return the number of failure reports active for a given node: refused, for there is no cluster."),
    off("countkeysinslot", 3, "3.0.0", STALE).summary("Return the number of local keys in the specified hash slot: refused, for there is no cluster."),
    off("delslots", -3, "3.0.0", NODE).summary("Set hash slots as unbound in receiving node: refused, for there is no cluster."),
    off("delslotsrange", -4, "7.0.0", NODE).summary("Set hash slots as unbound in receiving node: refused, for there is no cluster."),
    off("failover", -2, "3.0.0", NODE).summary("Forces a replica to perform a manual failover of its master: refused, for there is no cluster."),
    off("flushslots", 2, "3.0.0", NODE).summary("Delete a node's own slots information: refused, for there is no cluster."),
    off("forget", 3, "3.0.0", NODE).summary("Remove a node from the nodes table: refused, for there is no cluster."),
    off("getkeysinslot", 4, "3.0.0", STALE).tips(VARIES).summary("Return local key names in the specified hash slot: refused, for there is no cluster."),
    of_server("info", 2, "3.0.0", STALE, Handler::Now(cluster::info)).tips(VARIES).summary("The state of the cluster, if this server is a node of one."),
    off("keyslot", 3, "3.0.0", STALE).summary("Returns the hash slot of the specified key: refused, for there is no cluster."),
    off("links", 2, "7.0.0", STALE).tips(VARIES).summary("Returns a list of all TCP links to and from peer nodes in cluster: refused, for there is no cluster."),
    off("meet", -4, "3.0.0", NODE).summary("Force a node cluster to handshake with another node: refused, for there is no cluster."),
    of_server("myid", 2, "3.0.0", STALE, Handler::Now(cluster::my_id)).summary("The id of the node that leads the cluster, if this server is a node of one."),
    off("myshardid", 2, "7.2.0", STALE).tips(VARIES).summary("Return the node's shard id: refused, for there is no cluster."),
    of_server("nodes", 2, "3.0.0", STALE, Handler::Now(cluster::nodes)).tips(VARIES).summary("The nodes of the cluster, if this server is one of them."),
    off("replicas", 3, "5.0.0", ADMIN_STALE).tips(VARIES).summary("List replica nodes of the specified master node: refused, for there is no cluster."),
    off("replicate", 3, "3.0.0", NODE).summary("Reconfigure a node as a replica of the specified master node: refused, for there is no cluster."),
    off("reset", -2, "3.0.0", RESET).summary("Reset a Redis Cluster node: refused, for there is no cluster."),
    off("saveconfig", 2, "3.0.0", NODE).summary("Forces the node to save cluster state on disk: refused, for there is no cluster."),
    off("set-config-epoch", 3, "3.0.0", NODE).summary("Set the configuration epoch in a new node: refused, for there is no cluster."),
    off("setslot", -4, "3.0.0", NODE).summary("Bind a hash slot to a specific node: refused, for there is no cluster."),
    off("shards", 2, "7.0.0", STALE.or(Flags::LOADING)).tips(VARIES).summary("Get array of cluster slots to node mappings: refused, for there is no cluster."),
    off("slaves", 3, "3.0.0", ADMIN_STALE).tips(VARIES).summary("List replica nodes of the specified master node: refused, for there is no cluster."),
    off("slots", 2, "3.0.0", STALE.or(Flags::LOADING)).tips(VARIES).summary("Get array of Cluster slot to node mappings: refused, for there is no cluster."),
    of_server("start", 2, "0.1.0", ORDER, Handler::Later(cluster::start)).summary("Make this database the first copy of a cluster. Gives an invitation for other nodes."),
    of_server("invite", 2, "0.1.0", ORDER, Handler::Now(cluster::invite)).summary("An invitation for another node, good for an hour."),
    of_server("status", 2, "0.1.0", STALE, Handler::Now(cluster::status)).tips(VARIES).summary("The nodes, what each does and how many entries of the log it lacks."),
    of_server("lead", 3, "0.1.0", ORDER, Handler::Later(cluster::lead)).usage("<node>").summary("Give the lead to a node, by its number or address."),
    of_server("remove", 3, "0.1.0", ORDER, Handler::Later(cluster::remove)).usage("<node>").summary("Forget a node."),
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
        "ERR this server takes no part in the replication of Redis; have the other server send its keys by MIGRATE, or read them by DUMP \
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
        "ERR this server takes no part in the replication of Redis; copy its keys by MIGRATE or DUMP, and follow changes by KEY.WATCH",
    ))
}
