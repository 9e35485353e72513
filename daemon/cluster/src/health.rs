//! Health checks between all pairs of nodes. They need no leader.
//!
//! A check exchanges greetings (`peers.rs`), the list of removals, the addresses of the other nodes
//! and a leader's members. It notifies a node of its removal, and it finds out why a node is unreachable.

use std::collections::BTreeSet;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use corering_engine::raft::{FeatureLevel, LogIndex, Member, RaftGroup as _, ReplicaId};
use corering_engine::runtime::net::connect;
use corering_engine::runtime::peers::NodeId;
use corering_groups::GroupId;
use serde_json::{Value, json};

use super::access::Protection;
use super::catalog::relay;
use super::groups::commands::publish_drains;
use super::groups::{takeover, unlisted};
use super::listener::{NOT_A_MEMBER, set_timeouts};
use super::node::Node;
use super::node_info::NodeInfo;
use super::peers::{CONNECT_TIMEOUT, PeerState};
use super::protocol::{self, Refusal, is_unknown_request};
use super::removals::{Removals, has_valid_proof};
use super::status::Cluster as _;
use super::tls::Fingerprint;
use super::{distance, drain, duplicates, members};

/// The leader's commit index, and each member's replica id, node, vote and place among the other nodes.
type ListedMembers = (u64, Vec<(u64, u16, bool, Option<usize>)>);

/// The largest jumbo frames in common use. Loopback has larger packets, and drops none.
const PACKET_BYTES_MAX: u32 = 9216;

/// A node that can connect sends several checks in this time.
const CHECK_OVERDUE: Duration = Duration::from_secs(3);

/// A failing or hanging disk counts as faulty after two seconds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// What a check says about the node's disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DiskReport {
    /// The result of its periodic probes.
    Latest,
    /// The result of a new probe.
    Probed,
}

/// Pads a message to a whole packet, so that a check fails on a path that drops those.
pub(super) fn fill_packet(mut message: Value, socket: &TcpStream) -> Value {
    let packet = socket2::SockRef::from(socket).tcp_mss().ok().filter(|bytes| *bytes <= PACKET_BYTES_MAX).unwrap_or(0);
    message["padding"] = " ".repeat((packet as usize).saturating_sub(message.to_string().len())).into();
    message
}

fn health_message(node: &Node, to: &Fingerprint) -> Value {
    // After a check, neither end starts a demotion that relies on a drained node. `drain` depends on that.
    publish_drains(node);
    let mut message = node.peers.greeting(to);
    message["want"] = "health".into();
    node.peers.takeovers.add_to(&mut message);
    message["started"] = node.peers.started_s.into();
    message["removals"] = node.peers.removals().to_json();
    let others = node.peers.others();
    message["others"] = others.iter().map(|(_, info)| info.to_json()).collect();
    message["refuses_writes"] = node.peers.access.service().is_some_and(|service| service.refuses_writes()).into();
    message["replicas"] = node.peers.access.configured.settings.replicas.into();
    message["failover"] = (node.failover.as_millis() as u64).into();
    message["has_save_to"] = node.peers.access.configured.settings.save_to.is_some().into();
    message["cannot_flush"] = node.groups.cannot_flush().into();
    message["busy_script"] = has_busy_script(node).into();
    message["makes_backups"] = node.makes_backups().into();
    message["unreachable"] =
        nodes_where(node, |peer| peer.unreachable.is_some()).iter().map(|number| number.0).collect();
    message["slow_peers"] = distance::slow_peers(node).iter().map(|number| number.0).collect();
    // Before the damage, which an open may find meanwhile.
    message["opening"] = node.groups.is_opening().into();
    message["damaged_root"] = node.root.monitor.is_damaged().into();
    message["damaged_groups"] = node.groups.damaged_groups().iter().map(|group| group.0).collect();
    message["lagging"] = node.groups.lagging_voters().iter().map(|number| number.0).collect();
    message["full"] = node.groups.is_full().into();
    message["shutting_down"] = node.is_shutting_down.load(Ordering::Relaxed).into();
    message["refuses_for"] = node.groups.refuses_writes_for().map(|full| full.0).into();
    message["certificate_expired"] = node.peers.access.get().has_expired_certificate().into();
    message["disk_fault"] = node.groups.disk_fault().into();
    if node.groups.is_grown() {
        message["recovery_conflict"] = node.peers.takeovers.describe_conflict(node).into();
        message["node"] = node.groups.own_node().map(|own| own.0).into();
        message["rights"] = json!(relay::known_versions(node));
    }
    let status = node.root_group.status();
    if status.leader == Some(status.id) {
        // A message has no room to describe each node twice, so a member names its place in `others`.
        let describe = |member: &Member| {
            let place = others.iter().position(|(number, _)| *number == Some(member.node));
            (place.is_some() || member.id == status.id).then_some((member.id.0, member.node.0, member.is_voter, place))
        };
        let listed: ListedMembers = (status.commit_index.0, status.members.iter().filter_map(describe).collect());
        message["members"] = json!(listed);
        message["writes_stopped"] = node.report().are_writes_stopped.into();
        message["applying_log"] = node.root.monitor.keeps_clients_waiting(&status).into();
    }
    message
}

/// A node that stores no entries must still find the leaders that have joined meanwhile.
fn record_members(node: &Node, from: &Fingerprint, message: &Value) {
    let Ok((commit_index, members)) = serde_json::from_value::<ListedMembers>(message["members"].clone()) else {
        return;
    };
    let members = members.into_iter().filter_map(|(id, node, is_voter, place)| {
        let info = NodeInfo::from_json(place.map_or(&message["about"], |place| &message["others"][place]))?;
        Some(Member { id: ReplicaId(id), node: NodeId(node), is_voter, metadata: info.to_bytes().into() })
    });
    let members = Vec::from_iter(members);
    duplicates::rebuild_if_replaced(node, from, LogIndex(commit_index), &members);
    node.root_group.note_members(LogIndex(commit_index), members);
}

pub(super) fn nodes_where(node: &Node, holds: impl Fn(PeerState) -> bool) -> Vec<NodeId> {
    let others = node.peers.others().into_iter();
    others.filter(|(_, info)| holds(node.peers.peer(&info.key))).filter_map(|(number, _)| number).collect()
}

/// This node may be among them.
pub(super) fn nodes_shutting_down(node: &Node) -> Vec<NodeId> {
    running_nodes(node, node.is_shutting_down.load(Ordering::Relaxed), |peer| peer.is_shutting_down)
}

/// The replicas of data groups that have a damaged table.
pub(super) fn damaged_replicas(node: &Node) -> Vec<(NodeId, GroupId)> {
    let of_peer = |(number, info): (_, NodeInfo)| (number, node.peers.peer(&info.key).damaged_groups);
    let own = (node.groups.own_node(), node.groups.damaged_groups());
    let all = node.peers.others().into_iter().map(of_peer).chain([own]);
    all.flat_map(|(number, groups)| groups.into_iter().filter_map(move |group| Some((number?, group)))).collect()
}

/// The nodes whose voters are still applying their logs, as the groups' leaders report.
pub(super) fn lagging_voters(node: &Node) -> BTreeSet<NodeId> {
    let peers = node.peers.others().into_iter().map(|(_, info)| node.peers.peer(&info.key));
    let reported = peers.filter(|peer| peer.unreachable.is_none()).flat_map(|peer| peer.lagging_voters);
    reported.chain(node.groups.lagging_voters()).collect()
}

/// Passes the results of the checks in both directions to the link table.
pub(super) fn publish_results(node: &Node) {
    // Release 0.1.0 knows only Raft's frames.
    if node.root_group.feature_level() > FeatureLevel::RELEASE_0_1 {
        let missed_by = node.peers.others().into_iter().filter_map(|(number, info)| {
            let peer = node.peers.peer(&info.key);
            let is_silent = peer.unreachable.is_some() && peer.checked_at.is_none_or(|at| at.elapsed() > CHECK_OVERDUE);
            number.filter(|_| is_silent || peer.misses_this_node)
        });
        let unreached = nodes_where(node, |peer| !peer.was_checked || peer.unreachable.is_some());
        node.groups.note_health_checks(unreached, missed_by.collect());
    }
}

/// Warnings for the status. With several groups, the nodes' reports have their `replicas`.
pub(super) fn unequal_peer_settings(node: &Node) -> impl Iterator<Item = String> {
    node.peers.others().into_iter().flat_map(move |(number, info)| {
        let (peer, replicas) = (node.peers.peer(&info.key), node.peers.access.configured.settings.replicas);
        let settings = [
            ("replicas", replicas.into(), peer.replicas.filter(|_| !node.groups.is_grown())),
            ("failover", node.failover.as_millis() as u64, peer.failover_ms),
        ];
        settings.into_iter().filter_map(move |(name, own, other)| {
            let (number, own_number, other) = (number?, node.groups.own_node()?, other.filter(|other| *other != own)?);
            Some(format!(
                "the setting {name} differs between nodes: node {number} has {other}, and node {own_number} has {own}"
            ))
        })
    })
}

/// The reachable peers for which `of_peer` holds, and this node if `of_own` does.
fn running_nodes(node: &Node, of_own: bool, of_peer: fn(PeerState) -> bool) -> Vec<NodeId> {
    let mut nodes = nodes_where(node, |peer| peer.unreachable.is_none() && of_peer(peer));
    nodes.extend(node.groups.own_node().filter(|_| of_own));
    nodes
}

fn has_busy_script(node: &Node) -> bool {
    node.peers.access.service().is_some_and(|service| service.has_busy_script())
}

/// The nodes whose clients get `BUSY`.
pub(super) fn nodes_with_busy_scripts(node: &Node) -> Vec<NodeId> {
    running_nodes(node, has_busy_script(node), |peer| peer.has_busy_script)
}

/// Warnings for the status about nodes at which, while they lead, `SAVE` makes no backup or writes will stop.
pub(super) fn unfit_leaders(node: &Node) -> Vec<String> {
    let failing = running_nodes(node, node.groups.cannot_flush(), |peer| peer.cannot_flush).into_iter();
    let mut warnings = Vec::from_iter(
        failing.map(|it| format!("node {it} cannot write its tables, so writes will stop while it leads: see its log")),
    );
    let has_save_to = node.peers.access.configured.settings.save_to.is_some();
    if let Some(with) = running_nodes(node, has_save_to, |peer| peer.has_save_to == Some(true)).first() {
        warnings.extend(running_nodes(node, !has_save_to, |peer| peer.has_save_to == Some(false)).iter().map(
            |without| {
                format!("node {without} has no `save-to`, unlike node {with}: `SAVE` makes no backup while it leads")
            },
        ));
    }
    warnings
}

/// Warnings for the status about the nodes, including this one, that put off a recovery, or whose own waits.
pub(super) fn recovery_conflicts(node: &Node) -> impl Iterator<Item = String> {
    let peers = node.peers.others().into_iter().map(|(_, info)| node.peers.peer(&info.key));
    let reported = peers.filter(|peer| peer.unreachable.is_none()).filter_map(|peer| peer.recovery_conflict);
    let mut all = Vec::from_iter(reported.chain(node.peers.takeovers.describe_conflict(node)));
    all.sort();
    all.dedup();
    all.into_iter()
}

/// A condition for the status, if some voters cannot report their faults.
pub(super) fn unreported_faults(node: &Node, members: &[Member]) -> Option<String> {
    let is_older = |info: NodeInfo| {
        let peer = node.peers.peer(&info.key);
        peer.is_legacy || peer.omits_links
    };
    let older = members.iter().filter(|member| member.is_voter && NodeInfo::from_member(member).is_some_and(is_older));
    let older = Vec::from_iter(older.map(|member| format!("node {}", member.node)));
    let cause = "they report neither broken links nor hanging disks";
    (!older.is_empty()).then(|| format!("if the voters of an older release ({}) work: {cause}", older.join(", ")))
}

fn record_message(node: &Node, from: &Fingerprint, message: &Value) {
    let peers = &node.peers;
    let (before, run) = (peers.peer(from), message["run"].as_u64());
    if (before.unreachable.is_some() || before.run.is_some_and(|before| Some(before) != run))
        && let Some(number) = peers.node_id_by_key(from)
    {
        node.groups.note_restart(number);
    }
    peers.update_peer(from, |peer| (peer.run, peer.accepted_run) = (run, run));
    drain::end_if_restarted(node, from, run);
    record_members(node, from, message);
    relay::record_versions(node, from, &message["rights"]);
    peers.record_greeting(from, message);
    let numbers = |name: &str| serde_json::from_value::<Vec<u16>>(message[name].clone()).unwrap_or_default();
    peers.update_peer(from, |peer| {
        peer.damaged_groups = numbers("damaged_groups").into_iter().map(GroupId).collect();
        peer.lagging_voters = numbers("lagging").into_iter().map(NodeId).collect();
        peer.slow_peers = numbers("slow_peers").into_iter().map(NodeId).collect();
        (peer.is_opening, peer.has_damaged_root) = (message["opening"] == true, message["damaged_root"] == true);
        (peer.is_full, peer.is_shutting_down) = (message["full"] == true, message["shutting_down"] == true);
    });
    peers.update_peer(from, |peer| peer.refuses_writes = message["refuses_writes"] == true);
    peers.update_peer(from, |peer| peer.refuses_writes_for = message["refuses_for"].as_u64());
    peers.update_peer(from, |peer| peer.are_writes_stopped = message["writes_stopped"] == true);
    peers.update_peer(from, |peer| peer.is_applying_log = message["applying_log"] == true);
    peers.update_peer(from, |peer| peer.makes_backups = message["makes_backups"] == true);
    peers.update_peer(from, |peer| peer.disk_fault = message["disk_fault"].as_str().map(str::to_owned));
    peers.update_peer(from, |peer| peer.recovery_conflict = message["recovery_conflict"].as_str().map(str::to_owned));
    peers.update_peer(from, |peer| peer.has_expired_certificate = message["certificate_expired"] == true);
    peers.update_peer(from, |peer| peer.replicas = message["replicas"].as_u64());
    peers.update_peer(from, |peer| peer.failover_ms = message["failover"].as_u64());
    peers.update_peer(from, |peer| peer.has_save_to = message["has_save_to"].as_bool());
    peers.update_peer(from, |peer| peer.cannot_flush = message["cannot_flush"] == true);
    peers.update_peer(from, |peer| peer.has_busy_script = message["busy_script"] == true);
    peers.update_peer(from, |peer| peer.omits_links = message["unreachable"].is_null());
    let missed = serde_json::from_value::<Vec<u16>>(message["unreachable"].clone()).unwrap_or_default();
    let is_missed = node.groups.own_node().is_some_and(|own| missed.contains(&own.0));
    peers.update_peer(from, |peer| (peer.misses_this_node, peer.checked_at) = (is_missed, Some(Instant::now())));
    let seen = message["others"].as_array().into_iter().flatten().filter_map(NodeInfo::from_json);
    let known = peers.others();
    for seen in seen.filter(|seen| {
        known.iter().any(|(_, listed)| listed.key == seen.key && listed.cluster_address != seen.cluster_address)
    }) {
        peers.update_peer(&seen.key, |peer| peer.address_hint = Some(seen.cluster_address.clone()));
    }
    peers.learn(|identity| {
        identity.removals.merge(Removals::from_json(&message["removals"]));
        identity.kept_entries = peers.takeovers.kept_entries();
    });
}

/// Returns the reply to a health check from the node with this key.
pub(super) fn handle_check(node: &Node, key: &Fingerprint, request: &Value) -> Value {
    unlisted::note_sender(node, key, request);
    if was_removed(node, key, request) {
        return removal_notice(node, key, request);
    }
    if !node.peers.trusts(key, request) {
        return Refusal::Wait(NOT_A_MEMBER.to_owned()).to_json();
    }
    if let Some(objection) =
        duplicates::objection(&node.peers, key, request).or_else(|| takeover::objection(node, key, request))
    {
        return objection.to_json();
    }
    record_message(node, key, request);
    if request["probe_disk"] == true && !await_probe(node.groups.probe_disk()) {
        return Refusal::Wait("its disk probe does not run".to_owned()).to_json();
    }
    // The request itself may have reported the removal.
    if node.peers.removals().contains(key) { removal_notice(node, key, request) } else { health_message(node, key) }
}

fn removal_notice(node: &Node, key: &Fingerprint, request: &Value) -> Value {
    let mut notice = json!({ "removed": true, "is_final": unlisted::is_removal_final(node, key, request) });
    node.peers.takeovers.add_to(&mut notice);
    notice
}

/// Returns `false` after a timeout.
fn await_probe(has_result: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + PROBE_TIMEOUT;
    while !has_result() && Instant::now() < deadline {
        std::thread::sleep(PROBE_POLL_INTERVAL);
    }
    has_result()
}

/// A leader of an older release records no removals. So a confirmed leader also checks its member
/// list, unless the node may have joined another recovery of the root group.
fn was_removed(node: &Node, key: &Fingerprint, request: &Value) -> bool {
    let peers = &node.peers;
    peers.removals().contains(key)
        || peers.node_id_by_key(key).is_none()
            && !takeover::follows_other_root(node, request)
            && has_valid_proof(&request["proofs"], &peers.first_secret, [key, &peers.tls.fingerprint])
            && members::await_committed(&node.root_group).is_ok_and(|status| !members::has_key(&status, key))
}

/// Checks one node and records the result. Returns whether it has passed.
pub(super) fn check(node: &Node, other: &NodeInfo, disk: DiskReport) -> bool {
    let result = exchange(node, other, disk);
    let has_passed = result.is_ok();
    if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::InvalidData) {
        // The nodes may have swapped their addresses.
        check_seed(node, &other.cluster_address);
    }
    node.peers.update_peer(&other.key, |peer| peer.unreachable = result.err().map(|error| describe_failure(&error)));
    node.peers.update_peer(&other.key, |peer| peer.was_checked = true);
    if has_passed {
        // The next check tries again.
        let _ = relay::catch_up(node, other);
    }
    if needs_probe(node, &other.key) {
        let term = node.root_group.status().term;
        if let Some(protection) = probe_client_port(&other.client_address) {
            node.peers
                .update_peer(&other.key, |peer| (peer.protection, peer.probed_term) = (Some(protection), Some(term)));
        }
    }
    has_passed
}

/// Checks all other nodes in parallel and waits for the results.
pub(super) fn check_all(node: &Node) {
    check_nodes(node, |_| true);
}

/// The same for some of them. Returns those that have failed.
pub(super) fn check_nodes(node: &Node, is_chosen: impl Fn(Option<NodeId>) -> bool) -> Vec<NodeId> {
    check_in_parallel(node, is_chosen, DiskReport::Latest)
}

/// The same, after each chosen node has probed its disk. This node may be among them.
pub(super) fn check_with_disks(node: &Node, is_chosen: impl Fn(Option<NodeId>) -> bool) -> Vec<NodeId> {
    let own = node.groups.own_node().filter(|own| is_chosen(Some(*own))).map(|own| (own, node.groups.probe_disk()));
    let mut failed = check_in_parallel(node, is_chosen, DiskReport::Probed);
    failed.extend(own.and_then(|(own, has_result)| (!await_probe(has_result)).then_some(own)));
    failed
}

fn check_in_parallel(node: &Node, is_chosen: impl Fn(Option<NodeId>) -> bool, disk: DiskReport) -> Vec<NodeId> {
    std::thread::scope(|scope| {
        let start = |(number, other): (Option<NodeId>, NodeInfo)| {
            (number, std::thread::Builder::new().spawn_scoped(scope, move || check(node, &other, disk)))
        };
        let checks =
            Vec::from_iter(node.peers.others().into_iter().filter(|(number, _)| is_chosen(*number)).map(start));
        let failed = checks
            .into_iter()
            .filter_map(|(number, check)| number.filter(|_| !check.is_ok_and(|check| check.join().unwrap_or(false))));
        failed.collect()
    })
}

pub(super) fn exchange(node: &Node, other: &NodeInfo, disk: DiskReport) -> io::Result<()> {
    let started = Instant::now();
    let (mut stream, key) = (node.peers.reach(other)?, &other.key);
    distance::record_connect_time(node, key, started.elapsed());
    let mut request = health_message(node, key);
    if disk == DiskReport::Probed {
        request["probe_disk"] = true.into();
        set_timeouts(stream.get_ref(), Some(CONNECT_TIMEOUT + PROBE_TIMEOUT))?;
    }
    let request = fill_packet(request, stream.get_ref());
    // The node may have been removed during the handshake, and must not get the new secret.
    if node.peers.removals().contains(key) {
        return Ok(());
    }
    let reply = protocol::call(&mut stream, &request).inspect_err(|error| {
        node.peers.takeovers.stop_at(&node.peers, error);
        duplicates::stop_at(node, error);
    });
    let objection = reply.as_ref().ok().and_then(|reply| takeover::objection(node, key, reply));
    if let Some(Refusal::Refused(objection) | Refusal::Wait(objection)) = objection {
        if reply.is_ok_and(|reply| reply["is_final"] == true) {
            unlisted::stop(node, &objection);
        }
        return Err(io::Error::other(format!("its replica comes from `corering cluster alone`, but {objection}")));
    }
    match reply {
        Ok(reply) if reply["removed"] == true => node.stop_as_removed(),
        Ok(reply) => record_message(node, key, &reply),
        Err(error) if is_unknown_request(&error) => {
            node.peers.update_peer(key, |peer| peer.is_legacy = true);
            if node.root_group.feature_level() > FeatureLevel::RELEASE_0_1 {
                return Err(io::Error::other("it runs release 0.1.0, which the cluster no longer accepts; upgrade it"));
            }
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

fn describe_failure(error: &io::Error) -> String {
    match error.kind() {
        // A socket timeout, as opposed to a `wait` reply from the peer.
        ErrorKind::WouldBlock if error.raw_os_error().is_some() => {
            format!("it accepts connections, but does not reply within {CONNECT_TIMEOUT:?}")
        }
        ErrorKind::WouldBlock => format!("it replied: {error}"),
        ErrorKind::InvalidData => format!("another program or node is at its address ({error})"),
        _ => error.to_string(),
    }
}

/// Finds out which member is at `address`. This lets nodes find each other after all of them have
/// moved.
pub(super) fn check_seed(node: &Node, address: &str) {
    let handshake = || {
        let stream = connect(address, CONNECT_TIMEOUT)?;
        set_timeouts(&stream, Some(CONNECT_TIMEOUT))?;
        node.peers.tls.connect_any(stream)
    };
    if let Ok((_, key)) = handshake()
        && node.peers.node_id_by_key(&key).is_some()
    {
        node.peers.update_peer(&key, |peer| peer.address_hint = Some(address.to_owned()));
    }
}

/// Whether this key belongs to a legacy leader whose protection matters here and is unknown for
/// this term.
pub(super) fn needs_probe(node: &Node, key: &Fingerprint) -> bool {
    let (peer, status) = (node.peers.peer(key), node.root_group.status());
    peer.is_legacy
        && peer.probed_term != Some(status.term)
        && members::leader(&status).and_then(NodeInfo::from_member).is_some_and(|leader| leader.key == *key)
        && Protection::default().shortfall(node.peers.access.get().protection()).is_some()
}

/// Infers a legacy leader's protection from its reply to a plain `PING`. Protection that the reply
/// cannot show is assumed to be present.
fn probe_client_port(address: &str) -> Option<Protection> {
    let mut stream = connect(address, CONNECT_TIMEOUT).ok()?;
    set_timeouts(&stream, Some(CONNECT_TIMEOUT)).ok()?;
    stream.write_all(b"*1\r\n$4\r\nPING\r\n").ok()?;
    let mut reply = String::new();
    BufReader::new(stream.take(1024)).read_line(&mut reply).ok()?;
    let requires_tls = reply.starts_with("-ERR this server wants TLS");
    let requires_password = requires_tls || reply.starts_with("-NOAUTH");
    let is_open = ["+PONG", "-NOPERM", "-DENIED"].iter().any(|start| reply.starts_with(start));
    (requires_password || is_open).then_some(Protection {
        requires_password,
        limits_anonymous: true,
        requires_tls,
        requires_certificate: requires_tls,
        users_by_certificate: None,
        protected_mode: true,
    })
}
