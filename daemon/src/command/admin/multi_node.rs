//! Redis replication and Redis Cluster commands. A few are supported. The rest return an error that
//! gives the reason or an alternative.

use corering_acl::{KeyPermission, KeyRequirement};
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::Request;

use super::{cluster, slots};
use crate::command::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::command::transfer::commands::{psync, replconf, replicaof, sync};
use crate::connection::session::Session;

const STALE: Flags = Flags::STALE;
const ADMIN_STALE: Flags = Flags::ADMIN.or(Flags::STALE);
const NODE: Flags = ADMIN_STALE.or(Flags::NO_ASYNC_LOADING);
const RESET: Flags = ADMIN_STALE.or(Flags::NOSCRIPT);
/// Flags of the commands that administer the cluster.
const CLUSTER_ADMIN: Flags = NODE.or(Flags::NOSCRIPT).or(Flags::NO_MULTI);
const REPLICATION: Flags = Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::NO_ASYNC_LOADING);

const fn server_row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Server, since, handler).flags(flags).categories(Categories::NONE)
}

const fn connection_row(name: &'static str, flags: Flags) -> Command {
    Command::new(name, 1, CommandGroup::Connection, "3.0.0", Handler::Immediate(accept_on_node))
        .flags(flags.or(Flags::FAST))
        .categories(Categories::CONNECTION)
}

/// A subcommand for the administration of a Redis Cluster.
const fn disabled_row(name: &'static str, arity: i32, since: &'static str, flags: Flags) -> Command {
    server_row(name, arity, since, flags, Handler::Immediate(unsupported))
}

const NONDETERMINISTIC: &[&str] = &["nondeterministic_output"];
const SLOT_SCAN: &str = "O(N) where N is the number of keys in the slot's group";
const NO_REPLICATION: &str = "This server does not support Redis replication to other servers.";

pub const COMMANDS: &[Command] = &[
    server_row("replicaof", 3, "5.0.0", REPLICATION.or(Flags::STALE), Handler::Async(replicaof))
        .usage("<host> <port> | NO ONE")
        .differs("It is meant for [moving in](migration.md), and lasts across restarts. A cluster node refuses it.")
        .summary("Replaces all keys with those of a Redis or Valkey server and follows its writes, until `NO ONE`."),
    server_row("slaveof", 3, "1.0.0", REPLICATION.or(Flags::STALE), Handler::Async(replicaof))
        .usage("<host> <port> | NO ONE")
        .summary("Same as REPLICAOF."),
    server_row("failover", -1, "6.2.0", Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::STALE), Handler::Immediate(failover))
        .usage("[TO <host> <port> [FORCE]] [ABORT] [TIMEOUT <milliseconds>]")
        .differs(NO_REPLICATION)
        .summary("Returns an error: there are no Redis replicas."),
    server_row("sync", 1, "1.0.0", REPLICATION.or(Flags::NO_MULTI), Handler::Async(sync))
        .extra_keys(|_| vec![KeyRequirement::prefix(0, b"", KeyPermission::READ)])
        .differs("It needs `REPLCONF rdb-only 1`, and permission to read all keys. No writes follow the file.")
        .summary("Sends all keys and functions as an RDB file, for `redis-cli --rdb`."),
    server_row("psync", -3, "2.8.0", REPLICATION.or(Flags::NO_MULTI), Handler::Immediate(psync))
        .usage("<replicationid> <offset>")
        .differs(NO_REPLICATION)
        .summary("Returns an error: a redis-server cannot be a replica of this server."),
    server_row("replconf", -1, "3.0.0", RESET.or(Flags::LOADING).or(Flags::ALLOW_BUSY), Handler::Immediate(replconf))
        .differs(NO_REPLICATION)
        .summary("Accepts the options that `redis-cli --rdb` sends."),
    connection_row("asking", Flags::NONE).summary("Has no effect on a cluster node, which accepts all keys."),
    server_row("cluster", -2, "3.0.0", Flags::NONE, Handler::Container)
        .complexity("Depends on subcommand.")
        .differs("A node of a [cluster](cluster.md) supports [Redis Cluster clients](cluster-clients.md). A standalone server replies as a redis-server without `cluster-enabled`.")
        .summary("Groups the subcommands for clusters.")
        .subcommands(CLUSTER),
];

#[rustfmt::skip]
const CLUSTER: &[Command] = &[
    server_row("help", 2, "5.0.0", Flags::LOADING.or(Flags::STALE), Handler::Help).summary("Prints this help.").differs("It also works without a cluster, and shows how to create one."),
    disabled_row("addslots", -3, "3.0.0", NODE).summary("Returns an error: Redis Cluster administration is not supported."),
    disabled_row("addslotsrange", -4, "7.0.0", NODE).summary("Returns an error: Redis Cluster administration is not supported."),
    disabled_row("bumpepoch", 2, "3.0.0", NODE).tips(NONDETERMINISTIC).summary("Returns an error: Redis Cluster administration is not supported."),
    disabled_row("count-failure-reports", 3, "3.0.0", ADMIN_STALE).tips(NONDETERMINISTIC).summary("Returns an error: Redis Cluster administration is not supported."),
    server_row("countkeysinslot", 3, "3.0.0", STALE, Handler::Async(slots::keys_in_slot)).usage("<slot>").complexity(SLOT_SCAN).summary("Returns the number of keys in a hash slot, on a cluster node."),
    disabled_row("delslots", -3, "3.0.0", NODE).summary("Returns an error: Redis Cluster administration is not supported."),
    disabled_row("delslotsrange", -4, "7.0.0", NODE).summary("Returns an error: Redis Cluster administration is not supported."),
    disabled_row("failover", -2, "3.0.0", NODE).summary("Returns an error: Redis Cluster administration is not supported. See CLUSTER LEAD."),
    disabled_row("flushslots", 2, "3.0.0", NODE).summary("Returns an error: Redis Cluster administration is not supported."),
    disabled_row("forget", 3, "3.0.0", NODE).summary("Returns an error: Redis Cluster administration is not supported. See CLUSTER REMOVE."),
    server_row("getkeysinslot", 4, "3.0.0", STALE, Handler::Async(slots::keys_in_slot)).tips(NONDETERMINISTIC).usage("<slot> <count>").complexity(SLOT_SCAN).summary("Returns keys of a hash slot, on a cluster node."),
    server_row("info", 2, "3.0.0", STALE, Handler::Immediate(cluster::info)).tips(NONDETERMINISTIC).summary("Returns the state of the cluster, if this server is a cluster node."),
    server_row("keyslot", 3, "3.0.0", STALE, Handler::Immediate(slots::keyslot)).usage("<key>").summary("Returns the hash slot of a key, on a cluster node."),
    disabled_row("links", 2, "7.0.0", STALE).tips(NONDETERMINISTIC).summary("Returns an error: Redis Cluster administration is not supported."),
    disabled_row("meet", -4, "3.0.0", NODE).summary("Returns an error: Redis Cluster administration is not supported. See CLUSTER INVITE."),
    server_row("myid", 2, "3.0.0", STALE, Handler::Immediate(cluster::my_id)).summary("Returns the ID of the cluster's leader, if this server is a cluster node."),
    server_row("myshardid", 2, "7.2.0", STALE, Handler::Immediate(slots::my_shard_id)).tips(NONDETERMINISTIC).summary("Returns the ID of this node's Redis Cluster shard."),
    server_row("nodes", 2, "3.0.0", STALE, Handler::Immediate(cluster::nodes)).tips(NONDETERMINISTIC).summary("Returns the nodes of the cluster, if this server is one of them."),
    server_row("replicas", 3, "5.0.0", ADMIN_STALE, Handler::Immediate(cluster::replicas)).tips(NONDETERMINISTIC).usage("<node-id>").summary("Returns the replicas of a primary, on a cluster node."),
    disabled_row("replicate", 3, "3.0.0", NODE).summary("Returns an error: Redis Cluster administration is not supported."),
    disabled_row("reset", -2, "3.0.0", RESET).summary("Returns an error: Redis Cluster administration is not supported."),
    disabled_row("saveconfig", 2, "3.0.0", NODE).summary("Returns an error: Redis Cluster administration is not supported."),
    disabled_row("set-config-epoch", 3, "3.0.0", NODE).summary("Returns an error: Redis Cluster administration is not supported."),
    disabled_row("setslot", -4, "3.0.0", NODE).summary("Returns an error: Redis Cluster administration is not supported."),
    server_row("shards", 2, "7.0.0", STALE.or(Flags::LOADING), Handler::Async(slots::shards)).tips(NONDETERMINISTIC).summary("Returns each primary with its slots and replicas, on a cluster node."),
    server_row("slaves", 3, "3.0.0", ADMIN_STALE, Handler::Immediate(cluster::replicas)).tips(NONDETERMINISTIC).usage("<node-id>").summary("Returns the replicas of a primary, on a cluster node."),
    server_row("slots", 2, "3.0.0", STALE.or(Flags::LOADING), Handler::Async(slots::slots)).tips(NONDETERMINISTIC).summary("Returns each slot range with its primary and live replicas, on a cluster node."),
    server_row("start", -2, "0.1.0", CLUSTER_ADMIN, Handler::Async(cluster::start)).equivalents(&["sync"]).usage("[CONSENSUS RAFT|PAXOS]").summary("Creates a cluster with this database as its first replica. Returns an invitation for other nodes."),
    server_row("invite", 2, "0.1.0", CLUSTER_ADMIN, Handler::Immediate(cluster::invite)).equivalents(&["sync"]).summary("Returns an invitation for another node to join, valid for one hour."),
    server_row("status", 2, "0.1.0", STALE.or(Flags::ALLOW_BUSY), Handler::Immediate(cluster::status)).tips(NONDETERMINISTIC).summary("Returns the nodes, with the role of each and its replication lag in log entries."),
    server_row("lead", 3, "0.1.0", CLUSTER_ADMIN, Handler::Async(cluster::lead)).usage("<node>").summary("Transfers leadership to a node, given by its number or address."),
    server_row("remove", 3, "0.1.0", CLUSTER_ADMIN, Handler::Async(cluster::remove)).usage("<node>").summary("Removes a node from the cluster."),
];

fn accept_on_node(session: &mut Session, _: Request<'_>) -> CommandResult {
    cluster::cluster(session)?;
    session.reply().ok();
    Ok(())
}

fn unsupported(session: &mut Session, _: Request<'_>) -> CommandResult {
    cluster::cluster(session)?;
    Err(CommandError::fixed("ERR Redis Cluster administration is not supported; use `corering cluster`"))
}

pub const USE_CLUSTER_LEAD: CommandError =
    CommandError::fixed("ERR a cluster elects its leader; move it with `corering cluster lead`");

fn failover(session: &mut Session, request: Request<'_>) -> CommandResult {
    if request.get(1).is_some_and(|word| word.eq_ignore_ascii_case(b"abort")) {
        return Err(CommandError::fixed("ERR No failover in progress."));
    }
    if session.cluster().is_some() {
        return Err(USE_CLUSTER_LEAD);
    }
    Err(CommandError::fixed("ERR FAILOVER requires connected replicas."))
}
