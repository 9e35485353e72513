//! The cluster monitor: runs the health checks, acts on them, and logs each problem when it starts and
//! when it ends.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use corering_engine::raft::{RaftGroup as _, RaftStatus, Term};
use corering_engine::runtime::peers::NodeId;
use corering_exec::exit;
use corering_exec::exit::Failure;
use corering_groups::GroupId;

use super::access::Protection;
use super::announcer::Announcer;
use super::node::Node;
use super::node_info::NodeInfo;
use super::tls::Fingerprint;
use super::{drain, groups, health, leadership_transfer, members};

const TICK: Duration = Duration::from_millis(100);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A node that has just started, or a change that is on its way, shows other users for a shorter time.
const USERS_LAG: Duration = Duration::from_millis(1500);
/// How many different causes are logged while one node stays unreachable.
const CAUSES_MAX: usize = 8;
const SLOW_VOTERS: &str = "all nodes respond, so elections may be timing out: look for overloaded machines or slow disks, or raise the setting failover";

pub type TickHandler = Box<dyn Fn(&Node) + Send + Sync>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ProblemKind {
    Unreachable,
    Unresponsive,
    FaultyDisk,
    /// The node requires less of clients than this node, or more.
    Protection,
    OtherUsers,
    ExpiredCertificate,
}

/// The problems of the nodes, as this one sees them.
pub fn problems(node: &Node, status: &RaftStatus) -> BTreeMap<(NodeId, ProblemKind), String> {
    let (mut problems, own_protection) = (BTreeMap::new(), node.peers.access.get().protection());
    let own_name =
        members::own_member(status).map_or_else(|| "this node".to_owned(), |own| format!("node {}", own.node));
    // Only a leader learns of them from heartbeats, which do not carry the cause.
    let mut faulty = BTreeMap::from_iter(node.groups.nodes_with_faulty_disks().into_iter().map(|it| (it, None)));
    faulty.extend(node.groups.own_node().zip(node.groups.disk_fault().map(Some)));
    let mut expired =
        Vec::from_iter(node.groups.own_node().filter(|_| node.peers.access.get().has_expired_certificate()));
    for (number, info) in node.peers.others() {
        let Some(number) = number else { continue };
        let (peer, name) = (node.peers.peer(&info.key), format!("node {number} at {}", info.cluster_address));
        let mut replicas = status.members.iter().filter(|member| member.node == number);
        if let Some(cause) = &peer.unreachable {
            problems.insert((number, ProblemKind::Unreachable), format!("{name} is unreachable: {cause}"));
        } else if replicas.all(|member| members::is_unresponsive(status, member)) {
            problems.insert((number, ProblemKind::Unresponsive), format!("{name} does not acknowledge heartbeats"));
        }
        let is_current = peer.unreachable.is_none() && status.leader != Some(status.id);
        if peer.disk_fault.is_some() && (is_current || faulty.contains_key(&number)) {
            faulty.insert(number, peer.disk_fault.clone());
        }
        expired.extend(peer.has_expired_certificate.then_some(number));
        // Reports about users lag behind the catalog, which makes them equal.
        let has_catalog = node.catalog.version() > 0;
        let shortfall = if has_catalog { Protection::transport_shortfall } else { Protection::shortfall };
        let weaker = peer.protection.and_then(|theirs| shortfall(theirs, own_protection));
        let stronger = peer.protection.filter(|_| !peer.is_legacy).and_then(|theirs| shortfall(own_protection, theirs));
        let other_name = format!("node {number}");
        let unequal = weaker.map(|what| (&other_name, what, &own_name));
        if let Some((weak, what, strong)) = unequal.or(stronger.map(|what| (&own_name, what, &other_name))) {
            let text =
                format!("{weak} {what}, unlike {strong}: clients of {strong} may fail while {weak} is the leader");
            problems.insert((number, ProblemKind::Protection), text);
        } else if peer.other_users_since.zip(peer.checked_at).is_some_and(|(since, at)| at > since + USERS_LAG) {
            let which = peer.other_tls_setting.map(|name| format!(": compare their `{name}`")).unwrap_or_default();
            let text = format!("{other_name} and {own_name} have different users, passwords or TLS settings{which}");
            problems.insert((number, ProblemKind::OtherUsers), text);
        }
    }
    for number in expired {
        let text = format!(
            "the TLS certificate of node {number} has expired or is not valid yet: library clients fail while it leads"
        );
        problems.insert((number, ProblemKind::ExpiredCertificate), text);
    }
    for (number, cause) in faulty {
        let cause = cause.as_deref().unwrap_or("see its log");
        problems.insert((number, ProblemKind::FaultyDisk), format!("the disk of node {number} is faulty: {cause}"));
    }
    problems
}

struct ClusterMonitor {
    node: Arc<Node>,
    /// The address in the setting `join`.
    seed: Option<String>,
    /// The latest check of each node. The key `None` is for the seeds.
    checks: HashMap<Option<Fingerprint>, (Instant, JoinHandle<()>)>,
    /// When each has started, and the texts that were logged.
    problems: BTreeMap<(NodeId, ProblemKind), (Instant, Vec<String>)>,
    leader: Option<(NodeId, Term)>,
    /// When the leader was lost, and whether that was logged.
    leaderless: Option<(Instant, bool)>,
    members: BTreeMap<NodeId, String>,
    /// The same as `leaderless`, for each data group.
    leaderless_groups: BTreeMap<GroupId, (Instant, bool)>,
}

/// Monitors the cluster until the process exits.
pub fn start(node: &Arc<Node>, seed: Option<String>) -> Result<(), Failure> {
    if node.root_group.quarantine_cause().is_some() {
        // The leader must stop counting this voter before the node reports that it is ready.
        health::check_all(node);
    }
    let mut monitor = ClusterMonitor {
        node: Arc::clone(node),
        seed,
        checks: HashMap::new(),
        problems: BTreeMap::new(),
        leader: None,
        leaderless: None,
        leaderless_groups: BTreeMap::new(),
        members: roles(&node.root_group.status()),
    };
    let run = move || {
        let mut announcer = Announcer::default();
        loop {
            let status = monitor.node.root_group.status();
            // This notes where the log ends, by which a later report judges the replicas.
            monitor.node.root.unready(&status);
            monitor.node.on_monitor_tick.get().inspect(|handle| handle(&monitor.node));
            monitor.node.peers.takeovers.tick();
            announcer.tick(&monitor.node, &status);
            monitor.start_checks(&status);
            monitor.log_members(&status);
            monitor.log_problems(&status);
            monitor.log_leader(&status);
            monitor.log_groups();
            health::publish_results(&monitor.node);
            leadership_transfer::leave_broken_link(&monitor.node, &status);
            drain::step_down_if_drained(&monitor.node);
            groups::commands::publish_drains(&monitor.node);
            groups::root_voters::improve(&monitor.node);
            thread::sleep(TICK);
        }
    };
    let started = thread::Builder::new().name("corering-watch".to_owned()).spawn(run);
    started
        .map(drop)
        .map_err(|error| Failure::new(exit::UNSUPPORTED, format!("cannot start the cluster monitor thread: {error}")))
}

fn roles(status: &RaftStatus) -> BTreeMap<NodeId, String> {
    let mut members: Vec<_> = status.members.iter().collect();
    // A node that is being rebuilt is briefly listed twice. Its voter entry wins.
    members.sort_by_key(|member| member.is_voter);
    let role = |votes| if votes { "a voter" } else { "a learner" };
    let described = members
        .into_iter()
        .filter_map(|member| Some((member.node, NodeInfo::from_member(member)?.client_address, role(member.is_voter))));
    described.map(|(node, address, role)| (node, format!("{role} at {address}"))).collect()
}

impl ClusterMonitor {
    fn start_checks(&mut self, status: &RaftStatus) {
        let mut others = self.node.peers.others();
        others.extend(groups::unlisted::nodes(&self.node).into_iter().map(|(_, info)| (None, info)));
        self.checks.retain(|key, _| key.is_none_or(|key| others.iter().any(|(_, other)| other.key == key)));
        let misses_any = others.iter().any(|(_, other)| self.node.peers.peer(&other.key).unreachable.is_some());
        for (_, other) in others {
            // A node that has returned counts only once it is reached.
            let peer = self.node.peers.peer(&other.key);
            let has_returned = peer.unreachable.is_some() && peer.checked_at.is_some_and(|at| at.elapsed() < 2 * TICK);
            // The others must stop counting on this node.
            let has_news = self.node.is_shutting_down.load(Ordering::Relaxed);
            let is_urgent = has_returned || has_news || health::needs_probe(&self.node, &other.key);
            let interval = if is_urgent { TICK } else { CHECK_INTERVAL };
            self.start_check(Some(other.key), interval, move |node| {
                _ = health::check(node, &other, health::DiskReport::Latest)
            });
        }
        // A missing node may have taken this one's former address.
        let former = self.node.peers.former_address().filter(|_| misses_any);
        let seeds = Vec::from_iter(former.into_iter().chain(self.seed.clone().filter(|_| status.leader.is_none())));
        if !seeds.is_empty() {
            self.start_check(None, CHECK_INTERVAL, move |node| {
                seeds.iter().for_each(|it| health::check_seed(node, it))
            });
        }
    }

    /// Runs each check on its own thread, so that an unresponsive node delays no other check.
    fn start_check(
        &mut self,
        peer_key: Option<Fingerprint>,
        interval: Duration,
        check: impl FnOnce(&Node) + Send + 'static,
    ) {
        if self
            .checks
            .get(&peer_key)
            .is_some_and(|(started_at, thread)| started_at.elapsed() < interval || !thread.is_finished())
        {
            return;
        }
        let node = Arc::clone(&self.node);
        match thread::Builder::new().name("corering-check".to_owned()).spawn(move || check(&node)) {
            Ok(thread) => drop(self.checks.insert(peer_key, (Instant::now(), thread))),
            Err(error) => tracing::warn!(%error, "cannot start a health check thread"),
        }
    }

    fn log_members(&mut self, status: &RaftStatus) {
        let current = roles(status);
        for (node, role) in current.iter().filter(|(node, role)| self.members.get(node) != Some(role)) {
            tracing::info!("node {node} is now {role}");
        }
        for node in self.members.keys().filter(|node| !current.contains_key(node)) {
            tracing::info!("node {node} was removed from the cluster");
        }
        self.members = current;
    }

    fn log_problems(&mut self, status: &RaftStatus) {
        let current = problems(&self.node, status);
        self.problems.retain(|problem @ (node, kind), (started_at, _)| {
            let (is_resolved, seconds) = (!current.contains_key(problem), started_at.elapsed().as_secs());
            let is_superseded = match kind {
                ProblemKind::Unreachable | ProblemKind::ExpiredCertificate => false,
                ProblemKind::Unresponsive => {
                    current.contains_key(&(*node, ProblemKind::Unreachable)) || status.leader != Some(status.id)
                }
                ProblemKind::FaultyDisk => [ProblemKind::Unreachable, ProblemKind::Unresponsive]
                    .iter()
                    .any(|it| current.contains_key(&(*node, *it))),
                ProblemKind::Protection => current.contains_key(&(*node, ProblemKind::OtherUsers)),
                ProblemKind::OtherUsers => current.contains_key(&(*node, ProblemKind::Protection)),
            };
            if is_resolved && !is_superseded && self.members.contains_key(node) {
                let resolution = match kind {
                    ProblemKind::Unreachable => "is reachable again",
                    ProblemKind::Unresponsive => "acknowledges heartbeats again",
                    ProblemKind::FaultyDisk => "has a working disk again",
                    ProblemKind::ExpiredCertificate => "has a current TLS certificate again",
                    ProblemKind::Protection | ProblemKind::OtherUsers => {
                        "has the same users and TLS settings as this node again"
                    }
                };
                tracing::info!("node {node} {resolution}, after {seconds} s");
            }
            !is_resolved
        });
        for (problem, text) in current {
            let (_, logged) = self.problems.entry(problem).or_insert_with(|| (Instant::now(), Vec::new()));
            // A node that was down may return and refuse this one.
            let count_max = if problem.1 == ProblemKind::Unreachable { CAUSES_MAX } else { 1 };
            if logged.len() < count_max && !logged.contains(&text) {
                tracing::warn!(name: "fault starts", "{text}");
                logged.push(text);
            }
        }
    }

    fn log_groups(&mut self) {
        let health = self.node.groups.health(&self.node.groups.view(), &[]);
        let mut before = std::mem::take(&mut self.leaderless_groups);
        for group in health.iter().filter(|group| group.leader.is_none()) {
            let id = GroupId::of(group.slots);
            let (since, was_logged) = before.remove(&id).unwrap_or((Instant::now(), false));
            let is_due = since.elapsed() > 5 * self.node.failover;
            if is_due && !was_logged {
                let causes = if group.problems.is_empty() { SLOW_VOTERS.to_owned() } else { group.problems.join("; ") };
                tracing::warn!(name: "fault starts", %causes, "group {id} has no leader");
            }
            self.leaderless_groups.insert(id, (since, is_due));
        }
        for (id, (since, _)) in before.into_iter().filter(|(_, (_, was_logged))| *was_logged) {
            tracing::info!("group {id} has a leader again, after {} s", since.elapsed().as_secs());
        }
    }

    fn log_leader(&mut self, status: &RaftStatus) {
        if status.leader.is_none() {
            let (since, is_logged) = self.leaderless.get_or_insert((Instant::now(), false));
            // A normal election finishes within this time.
            if since.elapsed() > (2 * self.node.failover).max(2 * CHECK_INTERVAL) && !std::mem::replace(is_logged, true)
            {
                let causes: String = problems(&self.node, status).values().map(|text| format!("; {text}")).collect();
                let causes = if causes.is_empty() { format!("; {SLOW_VOTERS}") } else { causes };
                tracing::warn!(name: "fault starts", "the cluster has no leader: {}{causes}", members::describe_quorum(status));
            }
            return;
        }
        if let Some((since, true)) = self.leaderless.take() {
            tracing::info!("the cluster has a leader again, after {} s", since.elapsed().as_secs());
        }
        if let Some(leader) = members::leader(status).map(|leader| (leader.node, status.term))
            && self.leader.replace(leader) != Some(leader)
        {
            tracing::info!("node {} is the leader in term {}", leader.0, leader.1);
        }
    }
}
