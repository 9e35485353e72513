//! `WAIT`, `WAITAOF`, `ROLE` and `INFO replication`: the cluster in the terms of Redis replication.
//! The leader is the master, and an offset is an index of the Raft log.
//!
//! Guards: a replica counts for a write only once it has that write on disk.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use corering_cluster::status::{ClusterReport, NodeReport, NodeRole};
use corering_engine::Error;
use corering_engine::raft::{LogIndex, RaftStatus};
use corering_engine::runtime::LocalFuture;
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::Request;
use corering_types::args::integer;
use futures_lite::future;

use crate::command::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::connection::replica::{LinkState, LinkStatus};
use crate::connection::session::Session;

/// The interval at which a wait checks the replicas doubles from the first to the second.
const POLL_MIN: Duration = Duration::from_micros(100);
const POLL_MAX: Duration = Duration::from_millis(20);

pub const COMMANDS: &[Command] = &[
    Command::new("wait", 3, CommandGroup::Generic, "3.0.0", Handler::Async(wait))
        .flags(Flags::BLOCKING)
        .categories(Categories::CONNECTION.or(Categories::BLOCKING))
        .tips(&["request_policy:all_shards", "response_policy:agg_min"])
        .differs("It does not wait for more replicas than the cluster has.")
        .summary("Waits until this many followers have all earlier writes on disk. Returns how many have them."),
    Command::new("waitaof", 4, CommandGroup::Generic, "7.2.0", Handler::Async(wait_aof))
        .flags(Flags::BLOCKING)
        .categories(Categories::CONNECTION.or(Categories::BLOCKING))
        .usage("<numlocal> <numreplicas> <timeout>")
        .tips(&["request_policy:all_shards", "response_policy:agg_min"])
        .differs("It does not wait for more replicas than the cluster has. In a cluster, local means the leader.")
        .summary("Waits until all earlier writes are on disk locally and at this many followers. Returns both counts."),
    Command::new("role", 1, CommandGroup::Server, "2.8.12", Handler::Immediate(role))
        .flags(Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE).or(Flags::FAST))
        .categories(Categories::ADMIN.or(Categories::DANGEROUS))
        .differs("Offsets count log entries. A follower also accepts writes.")
        .summary("Returns `master` and the followers at a leader or standalone server, and `slave` and the leader at a follower."),
];

/// The number of disks that have a write.
#[derive(Clone, Copy, Default)]
struct DurableAt {
    local: i64,
    followers: i64,
}

impl DurableAt {
    fn of(status: &RaftStatus, entry: LogIndex) -> DurableAt {
        let followers = status.match_indexes.iter().filter(|(_, matched)| *matched >= entry).count();
        DurableAt { local: (status.durable_index >= entry).into(), followers: followers as i64 }
    }
}

fn parse_timeout(arg: &[u8]) -> Result<Option<Duration>, CommandError> {
    match corering_resp::parse_i64(arg) {
        None => Err(CommandError::fixed("ERR timeout is not an integer or out of range")),
        Some(..0) => Err(CommandError::fixed("ERR timeout is negative")),
        Some(0) => Ok(None),
        Some(ms) => Ok(Some(Duration::from_millis(ms as u64))),
    }
}

fn wait<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let wanted = DurableAt { local: 0, followers: integer(request.arg(1))? };
        let timeout = parse_timeout(request.arg(2))?;
        if session.cluster().is_none() {
            session.reply().integer(0);
        } else if let Some(durable) = wait_until_durable(session, wanted, timeout).await? {
            session.reply().integer(durable.followers);
        }
        Ok(())
    })
}

fn wait_aof<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let local @ 0..=1 = integer(request.arg(1))? else {
            return Err(CommandError::fixed("ERR value is out of range, value must between 0 and 1"));
        };
        let followers @ 0.. = integer(request.arg(2))? else {
            return Err(CommandError::fixed("ERR value is out of range, must be positive"));
        };
        let timeout = parse_timeout(request.arg(3))?;
        if let Some(durable) = wait_until_durable(session, DurableAt { local, followers }, timeout).await? {
            let mut reply = session.reply();
            reply.array(2);
            reply.integer(durable.local);
            reply.integer(durable.followers);
        }
        Ok(())
    })
}

/// Returns `None` if the client is gone.
async fn wait_until_durable(
    session: &mut Session,
    wanted: DurableAt,
    timeout: Option<Duration>,
) -> Result<Option<DurableAt>, CommandError> {
    // A script does not wait, and its own writes are not durable until it finishes.
    // Nor can this leader vouch for writes that an earlier one may have lost.
    if session.ctx().is_script || session.attempt.may_have_lost_writes {
        return Ok(Some(DurableAt::default()));
    }
    let (synced, mut timer) =
        (session.client().sync(), session.timer(timeout.map(|timeout| session.time_left(timeout))));
    let timed_out = async {
        (&mut timer).await;
        Ok(false)
    };
    if !future::or(async { synced.await.map(|()| true) }, timed_out).await? {
        return Ok(Some(DurableAt::default()));
    }
    session.attempt.effects.has_synced = true;
    let Some(cluster) = session.cluster().map(Arc::clone) else {
        return Ok(Some(DurableAt { local: 1, followers: 0 }));
    };
    let is_in_exec = session.info().is_running("exec");
    let client = session.client().clone();
    let status_as_leader = || cluster.groups().log_of(&client).ok_or(Error::Closed);
    let (entry, mut interval) = (status_as_leader()?.commit_index, POLL_MIN);
    loop {
        let status = status_as_leader()?;
        let durable = DurableAt::of(&status, entry);
        if is_in_exec && cluster.groups().is_grown() {
            // The client's node has asked for what the data groups have (`limit_waits`).
            let followers = durable.followers.min(wanted.followers.max(0));
            return Ok(Some(DurableAt { local: durable.local.min(wanted.local), followers }));
        }
        let followers = wanted.followers.min(status.match_indexes.len() as i64);
        let is_enough = durable.local >= wanted.local && durable.followers >= followers;
        if is_enough || is_in_exec || future::poll_once(&mut timer).await.is_some() {
            return Ok(Some(durable));
        }
        if session.wait_blocked(&mut session.timer(Some(interval))).await.is_none() {
            return Ok(None);
        }
        interval = POLL_MAX.min(2 * interval);
    }
}

/// A node as Redis replication describes it.
#[derive(Default)]
struct Peer {
    host: String,
    port: u16,
    offset: u64,
}

enum Role {
    Master {
        offset: u64,
        replicas: Vec<Peer>,
    },
    Replica {
        offset: u64,
        master: Option<Peer>,
    },
    /// The server follows Redis or Valkey.
    MovingIn(LinkStatus),
}

impl Role {
    fn of(session: &Session) -> Role {
        let Some(ClusterReport { own_id, last_index: offset, nodes, .. }) = session.cluster().map(|it| it.report())
        else {
            let link = session.shared().replica.status.lock().clone();
            return link.map_or(Role::Master { offset: 0, replicas: Vec::new() }, Role::MovingIn);
        };
        let peer = |node: &NodeReport| {
            let (host, port) = node.address.rsplit_once(':').unwrap_or_default();
            let offset = offset.saturating_sub(node.lag_entries.unwrap_or(0));
            Peer { host: host.trim_matches(['[', ']']).to_owned(), port: port.parse().unwrap_or(0), offset }
        };
        match nodes.iter().find(|node| node.role == NodeRole::Leader) {
            Some(leader) if leader.id == own_id => {
                let responsive = nodes.iter().filter(|node| node.id != own_id && node.lag_entries.is_some());
                Role::Master { offset, replicas: responsive.map(peer).collect() }
            }
            leader => Role::Replica { offset, master: leader.map(peer) },
        }
    }
}

fn role(session: &mut Session, _: Request<'_>) -> CommandResult {
    let role = Role::of(session);
    let mut reply = session.reply();
    let (Peer { host, port, offset }, state) = match role {
        Role::Master { offset, replicas } => {
            reply.array(3);
            reply.bulk(b"master");
            reply.integer(offset as i64);
            reply.array(replicas.len());
            for Peer { host, port, offset } in replicas {
                reply.array(3);
                [host, port.to_string(), offset.to_string()].iter().for_each(|field| reply.bulk(field.as_bytes()));
            }
            return Ok(());
        }
        Role::Replica { offset, master } => {
            let state = if master.is_some() { "connected" } else { "connect" };
            (Peer { offset, ..master.unwrap_or_default() }, state)
        }
        Role::MovingIn(LinkStatus { host, port, offset, state, .. }) => {
            (Peer { host, port, offset }, state_name(state))
        }
    };
    reply.array(5);
    reply.bulk(b"slave");
    reply.bulk(host.as_bytes());
    reply.integer(port.into());
    reply.bulk(state.as_bytes());
    reply.integer(offset as i64);
    Ok(())
}

fn state_name(state: LinkState) -> &'static str {
    match state {
        LinkState::Connecting => "connect",
        LinkState::Loading => "sync",
        LinkState::Connected => "connected",
        LinkState::Failed => "none",
    }
}

/// The section `replication` of `INFO`.
pub fn info_section(session: &Session) -> String {
    let mut text = String::new();
    let mut field = |name: &str, value: &dyn std::fmt::Display| {
        let _ = write!(text, "{name}:{value}\r\n");
    };
    let (offset, replicas) = match Role::of(session) {
        Role::Master { offset, replicas } => {
            field("role", &"master");
            (offset, replicas)
        }
        Role::Replica { offset, master } => {
            let link = if master.is_some() { "up" } else { "down" };
            let Peer { host, port, .. } = master.unwrap_or_default();
            field("role", &"slave");
            field("master_host", &host);
            field("master_port", &port);
            field("master_link_status", &link);
            field("master_sync_in_progress", &0);
            field("slave_repl_offset", &offset);
            field("slave_read_only", &0);
            (offset, Vec::new())
        }
        Role::MovingIn(link) => {
            field("role", &"slave");
            field("master_host", &link.host);
            field("master_port", &link.port);
            field("master_link_status", &if link.state == LinkState::Connected { "up" } else { "down" });
            field("master_link_stopped", &u8::from(link.state == LinkState::Failed));
            field("master_link_error", &link.last_error.replace(char::is_control, " "));
            field("master_sync_in_progress", &u8::from(link.state == LinkState::Loading));
            field("master_sync_read_bytes", &link.snapshot_bytes);
            field("slave_repl_offset", &link.offset);
            field("slave_priority", &0);
            field("slave_read_only", &1);
            field("replica_announced", &0);
            field("slave_skipped", &link.skipped);
            (link.offset, Vec::new())
        }
    };
    field("connected_slaves", &replicas.len());
    for (nth, Peer { host, port, offset }) in replicas.iter().enumerate() {
        field(&format!("slave{nth}"), &format_args!("ip={host},port={port},state=online,offset={offset},lag=0"));
    }
    field("master_failover_state", &"no-failover");
    field("master_replid", &session.identity().run_id);
    field("master_replid2", &"0".repeat(40));
    field("master_repl_offset", &offset);
    field("second_repl_offset", &-1);
    for name in ["active", "size", "first_byte_offset", "histlen"] {
        field(&format!("repl_backlog_{name}"), &0);
    }
    text
}
