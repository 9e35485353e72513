//! Keeps the replicas that continue from `corering cluster alone --group` from overwriting a group that works.
//!
//! Guards: a node names such replicas before it sends any Raft frame, and in each health check, which
//! spreads users and removals. A peer puts both off while it has newer entries than a recovery has kept,
//! and otherwise does as `leader_history.rs` decides. If a refused group still has only one voter, the
//! node stops. Of two nodes that were made the only voter of one group, the one that had older entries stops, or
//! else the one that has started later. The followers of one put off the other. Both sides keep their data.
//! Does not: compare logs after a recovery by an older release, which records no kept entry.

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use corering_engine::Error;
use corering_engine::raft::store::RaftStore;
use corering_engine::raft::{LogId, LogIndex, RaftGroup as _, Term};
use corering_engine::replication::{is_half_done, last_entry};
use corering_engine::runtime::Host;
use corering_engine::runtime::peers::NodeId;
use corering_engine::slots::SlotRange;
use corering_groups::{GroupId, recoveries};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};

use super::disputes::Disputes;
use super::kept_entries::KeptEntries;
use super::leader_history::{LeaderHistory, Lineage, Verdict};
use super::recovery::stored_replicas;
use super::refusals::advise_on_refusal;
use super::survey::{advise_on_missed_split, stored_members};
use crate::control::{ControlEvent, ControlSender};
use crate::identity::NodeIdentity;
use crate::node::Node;
use crate::node_dir::NodeDir;
use crate::node_info::NodeInfo;
use crate::peers::PeerDirectory;
use crate::protocol::Refusal;
use crate::tls::Fingerprint;

const HAS_LEADER: &str = "has not lost its quorum";
const LACKS_SPLIT: &str = "has missed the split of group ";
const WORKING_TOO: &str = "(these groups work too: ";
/// So that they fit into a message. One objection is enough.
const NAMED_MAX: usize = 64;
/// How long a group without a leader holds off a recovered replica: a restart and an election.
const PATIENCE_MIN: Duration = Duration::from_secs(5);
const PATIENCE_FAILOVERS: u32 = 4;
/// Of two nodes that start within this time, the one with the lower number counts as first.
const START_TOLERANCE_MS: u64 = 500;

pub(super) const KEPT_ENTRIES_MAX: usize = 4 * NAMED_MAX;

/// The fields of a [`Lineage`].
type Named = (u16, u64, Vec<u16>, bool);
/// Changes with the log of an open replica.
type LogState = Option<(Term, LogIndex)>;

/// This node's replicas whose terms have jumped, and its verdicts on those of others.
pub(crate) struct Takeovers {
    history: Mutex<LeaderHistory>,
    /// By peer, group and recoveries. Only the first counts, so that the peer's restart changes no verdict.
    meetings: Mutex<HashMap<(Fingerprint, u16, u64), Instant>>,
    kept_entries: Mutex<KeptEntries>,
    /// The last entry in the files of each group, as of that state.
    last_entries: Mutex<HashMap<u16, (LogState, LogId)>>,
    disputes: Mutex<Disputes>,
    pub node: OnceLock<Weak<Node>>,
    dir: NodeDir,
    pub(super) control: ControlSender,
    started_at: Instant,
}

impl Takeovers {
    /// A replica that cannot be read is left out: it does not vote.
    pub fn read(dir: &NodeDir, identity: &NodeIdentity, failover: Duration, control: ControlSender) -> Takeovers {
        let read = |(group, host): (GroupId, Arc<dyn Host>)| {
            if is_half_done(&*host, &host.fs().root()).unwrap_or(false) {
                tracing::error!(
                    "`corering cluster alone` was interrupted for group {group}, whose Raft log may now seem damaged: stop this \
                     node, and repeat the command"
                );
            }
            let record = RaftStore::peek_record(&host.fs()).ok()?;
            Some(Lineage::new(group.0, record.hard_state.term, record.id, &stored_members(&*host).ok()?))
        };
        let started_at = Instant::now();
        let stored = stored_hosts(dir).into_iter().filter_map(read);
        let patience = PATIENCE_MIN.max(PATIENCE_FAILOVERS * failover);
        let (history, mut kept_entries) =
            (LeaderHistory::new(stored, patience, started_at), identity.kept_entries.clone());
        // The operator may have deleted a recovered replica.
        kept_entries.retain_before(|group| history.recoveries(group).unwrap_or(0));
        Takeovers {
            history: Mutex::new(history),
            meetings: Mutex::default(),
            kept_entries: Mutex::new(kept_entries),
            last_entries: Mutex::default(),
            disputes: Mutex::default(),
            node: OnceLock::new(),
            dir: dir.clone(),
            control,
            started_at,
        }
    }

    pub fn kept_entries(&self) -> KeptEntries {
        self.kept_entries.lock().clone()
    }

    /// For a joining node.
    pub fn kept_entries_of_root(&self) -> KeptEntries {
        let mut kept = self.kept_entries();
        kept.retain_before(|group| if group == GroupId::ROOT.0 { u64::MAX } else { 0 });
        kept
    }

    /// Must be called regularly.
    pub fn tick(&self) {
        let history = self.observe(Instant::now());
        self.disputes.lock().expire(&history);
    }

    /// Returns the history, brought up to `now`.
    fn observe(&self, now: Instant) -> MutexGuard<'_, LeaderHistory> {
        let node = self.node.get().and_then(Weak::upgrade);
        let mut history = self.history.lock();
        history.note_time(now);
        let Some(groups) = node.as_ref().map(|node| &node.groups) else { return history };
        history.retain_replicas(|group| group == GroupId::ROOT.0 || groups.keeps_replica(GroupId(group)));
        for replica in groups.replicas() {
            let (group, status) = (replica.group.0, replica.raft.status());
            history.note_open(Lineage::new(group, status.term, status.id, &status.members), now);
            if let Some(leader) = crate::members::leader(&status) {
                history.note_leader(group, status.term, leader.node.0, now);
            }
        }
        for (group, term, leader, age) in groups.reported_leaders() {
            now.checked_sub(age).into_iter().for_each(|at| history.note_leader(group.0, term, leader.0, at));
        }
        history
    }

    fn current(&self) -> Vec<Lineage> {
        let mut all = Vec::from_iter(self.observe(Instant::now()).recovered().cloned());
        all.sort_by_key(|lineage| (lineage.group != GroupId::ROOT.0, lineage.voters.len()));
        all.truncate(NAMED_MAX);
        all
    }

    pub fn add_to(&self, message: &mut Value) {
        let (current, mut kept) = (self.current(), self.kept_entries());
        kept.retain_before(|group| current.iter().find(|it| it.group == group).map_or(0, |it| it.recoveries));
        if let Some(node) = self.node.get().and_then(Weak::upgrade) {
            let is_alone = |slots: &SlotRange| current.iter().any(|it| it.group == slots.start() && it.is_sole_voter);
            let alone = node.groups.kept_slots().into_iter().filter(is_alone);
            message["recovered_slots"] = json!(Vec::from_iter(alone.map(|slots| (slots.start(), slots.end()))));
        }
        let name = |it: Lineage| -> Named { (it.group, it.recoveries, it.voters, it.is_sole_voter) };
        message["recovered"] = json!(Vec::from_iter(current.into_iter().map(name)));
        message["kept_entries"] = kept.to_json(KEPT_ENTRIES_MAX);
        message["running_ms"] = self.running_ms().into();
    }

    fn running_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }

    /// Objects to replicas that were recovered more often than this node's groups.
    fn objection_to_later(&self, key: &Fingerprint, theirs: &[Lineage]) -> Option<Refusal> {
        let now = Instant::now();
        let history = self.observe(now);
        let (mut meetings, mut working, mut waiting) = (self.meetings.lock(), Vec::new(), None);
        for lineage in theirs.iter().filter(|lineage| history.is_behind(lineage)) {
            let (group, id) = (GroupId(lineage.group), (*key, lineage.group, lineage.recoveries));
            match history.judge(lineage, *meetings.entry(id).or_insert(now), now) {
                Verdict::Follow => {}
                Verdict::Wait => {
                    waiting.get_or_insert_with(|| {
                        format!("group {group} has {:?} to elect a leader first", history.patience)
                    });
                }
                Verdict::Refuse(leader) => working.push((group, leader)),
            }
        }
        let Some(((group, leader), others)) = working.split_first() else { return waiting.map(Refusal::Wait) };
        let objection = format!("group {group} {HAS_LEADER}: node {leader} has led it since the recovery");
        // A sole voter stops instead.
        if theirs.iter().any(|it| it.voters.len() > 1 && working.iter().any(|(group, _)| group.0 == it.group)) {
            self.disputes.lock().note_objection(working.iter().map(|(group, _)| *group), &objection, now);
        }
        Some(refusal(objection, others.iter().map(|(group, _)| *group)))
    }

    /// Objects if a recovery has left out entries that this node has. The log decides, because a frame of
    /// any node can make a replica's term jump.
    fn objection_to_outdated(&self, node: &Node, theirs: &[Lineage], kept: &KeptEntries) -> Option<Refusal> {
        let (open, stored) = (node.groups.replicas(), LazyCell::new(|| stored_hosts(&self.dir)));
        let last_of = |lineage: &Lineage| {
            self.history.lock().recoveries(lineage.group)?;
            let status = open.iter().find(|it| it.group.0 == lineage.group).map(|it| it.raft.status());
            let state = status.map(|status| (status.term, status.durable_index));
            let known = self.last_entries.lock().get(&lineage.group).copied();
            let is_current =
                |(at, last): &(LogState, LogId)| *at == state || recoveries(last.term) >= lineage.recoveries;
            known.filter(is_current).map(|(_, last)| last).or_else(|| {
                let last = last_entry(&stored.get(&GroupId(lineage.group))?.fs()).ok()??.log_id;
                self.last_entries.lock().insert(lineage.group, (state, last));
                Some(last)
            })
        };
        let is_newer = |it: &&Lineage| last_of(it).is_some_and(|last| kept.protects(it.group, it.recoveries, last));
        let newer = Vec::from_iter(theirs.iter().filter(is_newer).map(|it| GroupId(it.group)));
        if newer.is_empty() {
            return None;
        }
        newer.into_iter().for_each(|group| self.disputes.lock().note_newer(group, Instant::now()));
        self.describe_newer_entries(node).map(Refusal::Wait)
    }

    /// Why this node puts off a running node until the operator chooses between them, or why its own recovery waits.
    pub fn describe_conflict(&self, node: &Node) -> Option<String> {
        let objection = self.disputes.lock().first_objection();
        objection
            .or_else(|| self.describe_newer_entries(node))
            .or_else(|| super::unlisted::describe_objection(node))
            .or_else(|| node.groups.describe_pending_recoveries())
            .or_else(|| node.groups.describe_missing_recoveries())
    }

    pub(super) fn has_sole_voter(&self) -> bool {
        self.current().iter().any(|own| own.is_sole_voter)
    }

    pub(super) fn note_unlisted(&self, node: NodeId, info: NodeInfo) {
        self.disputes.lock().note_unlisted(node, info, Instant::now());
    }

    pub(super) fn unlisted_nodes(&self) -> Vec<(NodeId, NodeInfo)> {
        self.disputes.lock().unlisted_nodes()
    }

    /// See [`corering_groups::Environment::is_disputed`].
    pub fn is_disputed(&self, group: GroupId) -> bool {
        self.disputes.lock().contains(group)
    }

    /// Names the groups in which this node has newer entries than any recovered node that is running.
    fn describe_newer_entries(&self, node: &Node) -> Option<String> {
        let own = own_name(node);
        let groups = Vec::from_iter(self.disputes.lock().newer_groups().take(KEPT_ENTRIES_MAX));
        let names = Vec::from_iter(groups.iter().map(GroupId::to_string)).join(",");
        (!names.is_empty()).then(|| {
            format!(
                "{own} has newer entries than the recovered replica, in the groups {names}. To keep them, follow \
                 \"Keeping newer entries\" in docs/groups-operations.md. To lose them, stop {own}, and run \
                 `corering cluster discard` for those groups there, with `--discard-newer`"
            )
        })
    }

    /// Objects if both nodes are the only voter of a group, by recoveries of which neither knew the other.
    fn objection_to_twin(&self, theirs: &[Lineage], kept: &KeptEntries, their_running_ms: u64) -> Option<Refusal> {
        let is_twin = |own: &Lineage| own.is_sole_voter && theirs.iter().any(|theirs| theirs.is_twin_of(own));
        let (twins, own_kept) = (Vec::from_iter(self.current().into_iter().filter(is_twin)), self.kept_entries());
        let is_newer = |own: &Lineage| kept.protects_kept(own.group, own.recoveries, &own_kept);
        let is_outdated = |own: &Lineage| own_kept.protects_kept(own.group, own.recoveries, kept);
        // Each side's time is out of date at the other, so both would seem first if they start together.
        let is_first = |own: &Lineage| {
            let is_lower = theirs.iter().any(|theirs| theirs.is_twin_of(own) && own.voters < theirs.voters);
            match is_lower {
                true => their_running_ms < self.running_ms() + START_TOLERANCE_MS,
                false => their_running_ms.saturating_add(START_TOLERANCE_MS) < self.running_ms(),
            }
        };
        let mut staying = twins.iter().filter(|own| is_newer(own) || is_first(own) && !is_outdated(own));
        let (own, verdict) = match staying.next() {
            Some(own) => (own, HAS_LEADER),
            None => (twins.first()?, "was recovered twice"),
        };
        let (group, voter) = (GroupId(own.group), own.voters[0]);
        let newer = if is_newer(own) { ", and had newer entries" } else { "" };
        let objection = format!("group {group} {verdict}: node {voter} is its only voter too{newer}");
        Some(refusal(objection, staying.map(|it| GroupId(it.group))))
    }

    /// Objects if the two nodes follow different recoveries of a group. Their terms may be equal.
    fn objection_to_other_origin(&self, theirs: &[Lineage], kept: &KeptEntries) -> Option<Refusal> {
        let (own_kept, history) = (self.kept_entries(), self.history.lock());
        let differing = theirs.iter().filter_map(|&Lineage { group, recoveries, .. }| {
            let (own, other) = (own_kept.origin(group, recoveries)?, kept.origin(group, recoveries)?);
            (own != other && history.recoveries(group) == Some(recoveries)).then_some((GroupId(group), own, other))
        });
        let differing = Vec::from_iter(differing);
        let &(group, (own, _), (other, _)) = differing.first()?;
        let groups = Vec::from_iter(differing.iter().map(|(group, ..)| group.to_string())).join(",");
        let recovery = history.recoveries(group.0)?;
        let newer = [(own, &own_kept, kept), (other, kept, &own_kept)]
            .into_iter()
            .find(|(_, this, that)| that.protects_kept(group.0, recovery, this))
            .map_or_else(String::new, |(node, ..)| format!(", and node {node} had newer entries"));
        let place = match own == other {
            true => format!("twice on node {own}, from copies of its directory"),
            false => format!("on both node {own} and node {other}{newer}"),
        };
        let objection = format!(
            "group {group} was recovered {place}. Stop the nodes that follow the recovery that \
             you give up, and run `corering cluster discard DIR --group {groups}` on each"
        );
        self.disputes.lock().note_objection(differing.iter().map(|(group, ..)| *group), &objection, Instant::now());
        Some(Refusal::Wait(objection))
    }

    /// Stops this node if the error is a peer's [`objection`] to a group with one voter. With more, the recovery is final.
    pub fn stop_at(&self, peers: &PeerDirectory, error: &io::Error) {
        let recovered = if error.kind() == io::ErrorKind::PermissionDenied { self.current() } else { return };
        let text = error.to_string();
        let refused_as = |verdict: &str| {
            let mut alone = recovered.iter().filter(|own| own.voters.len() == 1).map(|own| GroupId(own.group));
            alone.find(|group| text.starts_with(&format!("group {group} {verdict}")))
        };
        let (groups, advice) = if let Some(group) = refused_as(LACKS_SPLIT) {
            (group.to_string(), format!(". {}", advise_on_missed_split(group)))
        } else if let Some(group) = refused_as(HAS_LEADER) {
            let others = text.split_once(WORKING_TOO).map(|(_, list)| format!(",{}", list.trim_end_matches(')')));
            let groups = format!("{group}{}", others.unwrap_or_default());
            let advice = advise_on_refusal(&self.dir, &groups);
            (groups, format!(", so this node must not overwrite it after `corering cluster alone`. {advice}"))
        } else {
            return;
        };
        let alone = recovered.iter().filter(|own| own.is_sole_voter).map(|own| GroupId(own.group));
        let refused = alone.filter(|group| groups.split(',').any(|name| name == group.to_string()));
        // The others forget their refusal when they restart.
        let saved = peers.update_identity(|identity| {
            let mut kept = self.kept_entries.lock();
            kept.end_discarding(|_| true);
            identity.kept_entries = kept.clone();
            identity.refusals.add(refused, &text);
        });
        if let Err(failure) = saved {
            tracing::warn!("cannot record that the recovery was refused: {failure}");
        }
        self.control.send(ControlEvent::NodeFailed(Error::invalid(format!("{error}{advice}"))));
    }
}

/// Adds the further groups that work.
fn refusal(objection: String, others: impl Iterator<Item = GroupId>) -> Refusal {
    let others = Vec::from_iter(others.map(|group| group.to_string())).join(",");
    Refusal::Refused(if others.is_empty() { objection } else { format!("{objection} {WORKING_TOO}{others})") })
}

/// The replicas in the directory, including the root group's.
fn stored_hosts(dir: &NodeDir) -> BTreeMap<GroupId, Arc<dyn Host>> {
    let root = dir.host().ok().map(|host| (GroupId::ROOT, host));
    stored_replicas(dir).unwrap_or_default().into_iter().chain(root).collect()
}

/// Objects if the group was recovered on another node as well, and has gained voters there.
fn objection_to_late_twin(node: &Node, theirs: &[Lineage]) -> Option<Refusal> {
    node.groups.replicas().into_iter().find_map(|replica| {
        let status = replica.raft.status();
        let leader = crate::members::leader(&status)?.node;
        let own = Lineage::new(replica.group.0, status.term, status.id, &status.members);
        // A follower of that peer still has the earlier voters, until it is rebuilt.
        let is_twin = |theirs: &Lineage| theirs.is_twin_of(&own) && theirs.voters != [leader.0];
        (own.voters.len() > 1 && theirs.iter().any(is_twin))
            .then(|| Refusal::Refused(format!("group {} {HAS_LEADER}: node {leader} leads it", replica.group)))
    })
}

/// Objects if the sender's recovered replica has the slots of a group on this node. Both would serve them.
fn objection_to_missed_split(node: &Node, message: &Value) -> Option<Refusal> {
    let theirs: Vec<(u16, u16)> = serde_json::from_value(message["recovered_slots"].clone()).ok()?;
    node.groups.kept_slots().into_iter().map(GroupId::of).find_map(|child| {
        let (parent, _) = theirs.iter().find(|(start, end)| *start < child.0 && child.0 < *end)?;
        Some(Refusal::Refused(format!(
            "group {parent} {LACKS_SPLIT}{child}, of which {} has a replica",
            own_name(node)
        )))
    })
}

fn own_name(node: &Node) -> String {
    node.groups.own_node().map_or_else(|| "this node".to_owned(), |own| format!("node {own}"))
}

/// Whether the sender of this message follows a recovery of the root group that this node does not.
pub(crate) fn follows_other_root(node: &Node, message: &Value) -> bool {
    let named: Vec<Named> = serde_json::from_value(message["recovered"].clone()).unwrap_or_default();
    let Some(&(root, theirs, ..)) = named.iter().find(|it| it.0 == GroupId::ROOT.0) else { return false };
    let origin = |kept: KeptEntries| kept.origin(root, theirs);
    let own = recoveries(node.term());
    theirs > own
        || theirs == own
            && origin(KeptEntries::from_json(&message["kept_entries"])) != origin(node.peers.takeovers.kept_entries())
}

/// The groups in which this node's replica follows the node with this key.
fn groups_led_by(node: &Node, key: &Fingerprint) -> Vec<u16> {
    let Some(number) = node.peers.node_id_by_key(key) else { return Vec::new() };
    let is_led = |status| crate::members::leader(&status).is_some_and(|leader| leader.node == number);
    node.groups.replicas().iter().filter(|it| is_led(it.raft.status())).map(|it| it.group.0).collect()
}

/// Why this node does not accept the sender of this message, which has this key.
pub(crate) fn objection(node: &Node, key: &Fingerprint, message: &Value) -> Option<Refusal> {
    let named: Vec<Named> = serde_json::from_value(message["recovered"].clone()).ok()?;
    let to_lineage = |(group, recoveries, voters, is_sole_voter)| Lineage { group, recoveries, voters, is_sole_voter };
    let theirs = Vec::from_iter(named.into_iter().map(to_lineage));
    if theirs.is_empty() {
        return None;
    }
    let (takeovers, mut kept) = (&node.peers.takeovers, KeptEntries::from_json(&message["kept_entries"]));
    // This node may have met the follower of another recovery before it got its replica.
    let led = groups_led_by(node, key);
    takeovers.kept_entries.lock().adopt_origins(&kept, |group| led.contains(&group));
    let objection = objection_to_late_twin(node, &theirs)
        .or_else(|| takeovers.objection_to_twin(&theirs, &kept, message["running_ms"].as_u64()?))
        .or_else(|| takeovers.objection_to_later(key, &theirs));
    if matches!(objection, Some(Refusal::Refused(_))) {
        return objection;
    }
    let objection = objection_to_missed_split(node, message)
        .or_else(|| takeovers.objection_to_other_origin(&theirs, &kept))
        .or_else(|| takeovers.objection_to_outdated(node, &theirs, &kept))
        .or(objection);
    if objection.is_none() {
        // Also without a replica, because a later one comes from the recovery that this node accepts now.
        takeovers.kept_entries.lock().adopt_origins(&kept, |_| true);
        // This node may come to lead those groups.
        kept.retain_before(|group| takeovers.history.lock().recoveries(group).map_or(0, |_| u64::MAX));
        // The recovered node alone knows whether its permission still holds.
        let own = takeovers.current();
        kept.end_discarding(|group| own.iter().any(|it| it.group == group && it.is_sole_voter));
        takeovers.kept_entries.lock().merge(kept);
    }
    objection
}
