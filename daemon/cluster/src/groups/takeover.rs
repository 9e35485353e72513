//! Keeps the replicas that continue from `corering cluster alone --group` from overwriting a group that works.
//!
//! Guards: a node names such replicas before it sends any Raft frame, and in each health check, which
//! spreads users and removals. A peer refuses both, or puts them off, as `leader_history.rs` decides.
//! If a refused group still has only one voter, the node stops. Of two nodes that were made the only voter
//! of one group, the one that has started later stops. Both sides keep their data.
//! Does not: protect a group whose nodes were stopped before the recovery, and start one by one.

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use corering_engine::Error;
use corering_engine::raft::store::RaftStore;
use corering_engine::raft::{CLOCK_SKEW_MS_MAX, RaftGroup as _};
use corering_engine::replication::{is_half_done, last_entry};
use corering_engine::runtime::Host;
use corering_groups::GroupId;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};

use super::leader_history::{LeaderHistory, Lineage, Meeting, Verdict};
use super::recovery::stored_replicas;
use super::survey::stored_members;
use crate::control::{ControlEvent, ControlSender};
use crate::identity::NodeIdentity;
use crate::invitation::now_ms;
use crate::node::Node;
use crate::node_dir::NodeDir;
use crate::protocol::Refusal;
use crate::tls::Fingerprint;

const HAS_LEADER: &str = "has not lost its quorum";
/// So that they fit into a message. One objection is enough.
const NAMED_MAX: usize = 64;
/// How long a group without a leader holds off a recovered replica: a restart and an election.
const PATIENCE_MIN: Duration = Duration::from_secs(5);
const PATIENCE_FAILOVERS: u32 = 4;

/// The fields of a [`Lineage`], and for how many milliseconds the sender has known it.
type Named = (u16, u64, Vec<u16>, bool, u64);

/// This node's replicas whose terms have jumped, and its verdicts on those of others.
pub(crate) struct Takeovers {
    history: Mutex<LeaderHistory>,
    /// By peer, group and recoveries. Only the first counts, so that the peer's restart changes no verdict.
    meetings: Mutex<HashMap<(Fingerprint, u16, u64), Meeting>>,
    pub node: OnceLock<Weak<Node>>,
    dir: NodeDir,
    control: ControlSender,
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
        let mut history = LeaderHistory::new(stored, patience, started_at);
        for &(group, recoveries, unix_ms) in &identity.recovered {
            let at = started_at.checked_sub(Duration::from_millis(now_ms().saturating_sub(unix_ms)));
            history.note_recovery(group, recoveries, at.unwrap_or(started_at));
        }
        let (history, dir) = (Mutex::new(history), dir.clone());
        Takeovers { history, meetings: Mutex::default(), node: OnceLock::new(), dir, control, started_at }
    }

    /// Must be called regularly.
    pub fn tick(&self) {
        drop(self.observe(Instant::now()));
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

    fn current(&self) -> Vec<(Lineage, Instant)> {
        let mut all = Vec::from_iter(self.observe(Instant::now()).recovered().map(|(it, at)| (it.clone(), at)));
        all.sort_by_key(|(lineage, _)| (lineage.group != GroupId::ROOT.0, lineage.voters.len()));
        all.truncate(NAMED_MAX);
        all
    }

    pub fn add_to(&self, message: &mut Value) {
        let name = |(it, at): (Lineage, Instant)| -> Named {
            (it.group, it.recoveries, it.voters, it.is_sole_voter, at.elapsed().as_millis() as u64)
        };
        message["recovered"] = json!(Vec::from_iter(self.current().into_iter().map(name)));
        message["running_ms"] = self.running_ms().into();
    }

    fn running_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }

    /// Objects to replicas that were recovered more often than this node's groups.
    fn objection_to_later(&self, key: &Fingerprint, theirs: &[(Lineage, Duration)]) -> Option<Refusal> {
        let id_of = |lineage: &Lineage| (*key, lineage.group, lineage.recoveries);
        let is_new = |lineage: &Lineage| {
            let is_behind = self.history.lock().is_behind(lineage);
            is_behind && !self.meetings.lock().contains_key(&id_of(lineage))
        };
        // The logs are read without a lock.
        let stored = LazyCell::new(|| stored_hosts(&self.dir));
        let written = theirs.iter().filter(|(lineage, age)| {
            is_new(lineage) && stored.get(&GroupId(lineage.group)).is_some_and(|host| has_write_within(&**host, *age))
        });
        let later_writes = Vec::from_iter(written.map(|(lineage, _)| id_of(lineage)));
        let now = Instant::now();
        let history = self.observe(now);
        let (mut meetings, mut working, mut waiting) = (self.meetings.lock(), Vec::new(), None);
        for (lineage, age) in theirs.iter().filter(|(lineage, _)| history.is_behind(lineage)) {
            let (group, id) = (GroupId(lineage.group), id_of(lineage));
            let meet = || Meeting { at: now, age: *age, has_later_write: later_writes.contains(&id) };
            match history.judge(lineage, *meetings.entry(id).or_insert_with(meet), now) {
                Verdict::Follow => {}
                Verdict::Wait => {
                    waiting.get_or_insert_with(|| {
                        format!("group {group} has {:?} to elect a leader first", history.patience)
                    });
                }
                Verdict::Hold => {
                    waiting = Some(format!(
                        "group {group} has had a leader since the recovery, and may still work. If its quorum is lost \
                         for certain, stop the recovered node, and repeat `corering cluster alone`"
                    ));
                }
                Verdict::Refuse(leader) => working.push((group, leader)),
            }
        }
        let Some(((group, leader), others)) = working.split_first() else { return waiting.map(Refusal::Wait) };
        let mut objection = format!("group {group} {HAS_LEADER}: node {leader} has led it since the recovery");
        if !others.is_empty() {
            let others = Vec::from_iter(others.iter().map(|(group, _)| group.to_string()));
            objection += &format!(" (these groups work too: {})", others.join(", "));
        }
        Some(Refusal::Refused(objection))
    }

    /// Objects if both nodes are the only voter of a group, by recoveries of which neither knew the other.
    fn objection_to_twin(&self, theirs: &[(Lineage, Duration)], their_running_ms: u64) -> Option<Refusal> {
        let is_twin = |own: &Lineage| own.is_sole_voter && theirs.iter().any(|(theirs, _)| theirs.is_twin_of(own));
        let (own, _) = self.current().into_iter().find(|(own, _)| is_twin(own))?;
        let verdict = if their_running_ms < self.running_ms() { HAS_LEADER } else { "was recovered twice" };
        let (group, voter) = (GroupId(own.group), own.voters[0]);
        Some(Refusal::Refused(format!("group {group} {verdict}: node {voter} is its only voter too")))
    }

    /// Stops this node if the error is a peer's [`objection`] to a group with one voter. With more,
    /// both sides have a quorum, and only the operator can choose.
    pub fn stop_at(&self, error: &io::Error) {
        let is_refused = |(own, _): &(Lineage, Instant)| {
            own.voters.len() == 1
                && error.to_string().starts_with(&format!("group {} {HAS_LEADER}", GroupId(own.group)))
        };
        let recovered = if error.kind() == io::ErrorKind::PermissionDenied { self.current() } else { return };
        let Some(group) = recovered.iter().find(|it| is_refused(it)).map(|(own, _)| GroupId(own.group)) else { return };
        // This node may have the last replica of other groups.
        let remedy = if group.is_root() {
            "Unless a data group has lost its quorum, start this node with an empty directory and `--join`".to_owned()
        } else {
            format!(
                "Delete this node's replica of each group that works (here {}), and start it again",
                group.dir().display()
            )
        };
        self.control.send(ControlEvent::NodeFailed(Error::invalid(format!(
            "{error}, so this node must not overwrite it after `corering cluster alone`. {remedy}. To overwrite the \
             others' replicas instead, stop their nodes, repeat the command, start this node, and then start each of them \
             once the one before it is in sync"
        ))));
    }
}

/// The replicas in the directory, including the root group's.
fn stored_hosts(dir: &NodeDir) -> BTreeMap<GroupId, Arc<dyn Host>> {
    let root = dir.host().ok().map(|host| (GroupId::ROOT, host));
    stored_replicas(dir).unwrap_or_default().into_iter().chain(root).collect()
}

/// Whether the replica has a write that is younger than `age`, by more than clocks may differ.
fn has_write_within(replica: &dyn Host, age: Duration) -> bool {
    let since_ms = now_ms().saturating_sub(age.as_millis() as u64).saturating_add_signed(CLOCK_SKEW_MS_MAX);
    last_entry(&replica.fs()).ok().flatten().is_some_and(|last| last.unix_ms > since_ms)
}

/// Objects if the group was recovered on another node as well, and has gained voters there.
fn objection_to_late_twin(node: &Node, theirs: &[(Lineage, Duration)]) -> Option<Refusal> {
    node.groups.replicas().into_iter().find_map(|replica| {
        let status = replica.raft.status();
        let leader = crate::members::leader(&status)?.node;
        let own = Lineage::new(replica.group.0, status.term, status.id, &status.members);
        // A follower of that peer still has the earlier voters, until it is rebuilt.
        let is_twin = |theirs: &Lineage| theirs.is_twin_of(&own) && theirs.voters != [leader.0];
        (own.voters.len() > 1 && theirs.iter().any(|(theirs, _)| is_twin(theirs)))
            .then(|| Refusal::Refused(format!("group {} {HAS_LEADER}: node {leader} leads it", replica.group)))
    })
}

/// Why this node does not accept the sender of this message, which has this key.
pub(crate) fn objection(node: &Node, key: &Fingerprint, message: &Value) -> Option<Refusal> {
    let named: Vec<Named> = serde_json::from_value(message["recovered"].clone()).ok()?;
    let theirs = Vec::from_iter(named.into_iter().map(|(group, recoveries, voters, is_sole_voter, age_ms)| {
        (Lineage { group, recoveries, voters, is_sole_voter }, Duration::from_millis(age_ms))
    }));
    if theirs.is_empty() {
        return None;
    }
    let takeovers = &node.peers.takeovers;
    objection_to_late_twin(node, &theirs)
        .or_else(|| takeovers.objection_to_twin(&theirs, message["running_ms"].as_u64()?))
        .or_else(|| takeovers.objection_to_later(key, &theirs))
}
