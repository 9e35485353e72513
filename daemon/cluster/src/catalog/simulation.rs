//! A seeded simulation of the catalog's rules, with real snapshots, users and logins.
//!
//! Consensus is a list of committed versions. Messages are lost, duplicated and reordered, nodes
//! restart and copy from each other, and the leader changes at any moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corering_acl::{Accounts, Login, LoginRefresh, Users};
use corering_exec::config::Settings;

use super::canary::{Canary, PLANTED};
use super::records::{Arrival, Update, to_entries, user_edits};
use super::snapshot::{Decision, Proposal, Snapshot, diff};

const NODES: usize = 3;
const SEEDS: u64 = 60;
const STEPS: u64 = 600;
const NAMES: [&[u8]; 2] = [b"ann", b"bob"];

#[derive(Clone)]
enum Message {
    Update { to: usize, snapshot: Snapshot },
    Copy { to: usize, snapshot: Snapshot },
    Proposal(Proposal),
    Request { version: u64, user: Vec<u8>, is_stale_login: bool },
}

struct SimNode {
    snapshot: Snapshot,
    accounts: Accounts,
    /// Each login, and whether the revocation of its password had been acknowledged before it.
    logins: Vec<(Login, bool)>,
    proposal: Option<Proposal>,
}

fn default_users() -> Users {
    Users::new(Arc::new(corering_acl::Catalog::new(Vec::new(), Vec::new())))
}

impl SimNode {
    fn start(saved: &Snapshot) -> SimNode {
        let accounts = Accounts::new(default_users());
        let mut node = SimNode { snapshot: Snapshot::default(), accounts, logins: Vec::new(), proposal: None };
        node.install(&saved.rights_only(), Arrival::Late);
        node
    }

    fn install(&mut self, snapshot: &Snapshot, arrival: Arrival) {
        if snapshot.supersedes(&self.snapshot) {
            let update = Update { snapshot, edits: diff(&self.snapshot.entries, &snapshot.entries), arrival };
            let Ok(()) = self.accounts.change(|users| {
                update.apply_to_users(users, &Settings::default());
                Ok::<(), !>(())
            });
            self.logins.retain_mut(|(login, _)| login.refresh(&self.accounts) != LoginRefresh::Deleted);
            self.snapshot = snapshot.clone();
        }
    }
}

struct World {
    random: fastrand::Rng,
    nodes: [SimNode; NODES],
    leader: usize,
    committed: Snapshot,
    acknowledged: u64,
    network: Vec<Message>,
    /// The users that the author of each proposal intended, by its id.
    intended: BTreeMap<u64, Users>,
    /// The intended users of each committed version. The checks use these.
    history: BTreeMap<u64, Users>,
    applied: BTreeSet<u64>,
    served: u64,
}

type Verdict = Result<(), &'static str>;

fn ensure(holds: bool, violation: &'static str) -> Verdict {
    holds.then_some(()).ok_or(violation)
}

impl World {
    fn step(&mut self, step: u64) -> Verdict {
        let (at, name) = (self.random.usize(..NODES), NAMES[self.random.usize(..NAMES.len())]);
        match self.random.u32(..100) {
            0 if at != self.leader => self.nodes[at] = SimNode::start(&self.nodes[at].snapshot),
            0..3 => {
                self.leader = at;
                self.nodes[at].install(&self.committed, Arrival::Late);
            }
            3..13 => self.propose(at, name, step),
            13..19 => self.network.push(Message::Update { to: at, snapshot: self.committed.clone() }),
            19..21 => {
                let snapshot = self.nodes[self.random.usize(..NODES)].snapshot.clone();
                self.network.push(Message::Copy { to: at, snapshot });
            }
            21..31 => self.log_in(at, name),
            31..45 => {
                let node = &self.nodes[at];
                if let Some((login, is_stale)) =
                    self.random.choice(&node.logins).filter(|(login, _)| login.may_do_all())
                {
                    let (version, user) = (node.snapshot.version, login.user().name().to_vec());
                    self.network.push(Message::Request { version, user, is_stale_login: *is_stale });
                }
            }
            _ if self.network.is_empty() => {}
            45..48 => drop(self.network.pop()),
            fate => {
                let index = self.random.usize(..self.network.len());
                let message = if fate < 70 { self.network[index].clone() } else { self.network.swap_remove(index) };
                return self.deliver(message);
            }
        }
        Ok(())
    }

    /// Sends the node's proposal again, or a new one. A new password is the proposal's id.
    fn propose(&mut self, at: usize, name: &[u8], id: u64) {
        let node = &mut self.nodes[at];
        let proposal = node.proposal.get_or_insert_with(|| {
            let before = node.accounts.users();
            let mut after = Users::clone(&before);
            match self.random.u32(..4) {
                0 => drop(after.delete(name)),
                1 => after.set(name, &["-@all"]).unwrap(),
                _ => after.set(name, &["reset", "on", "~*", "&*", "+@all", &format!(">{id}")]).unwrap(),
            }
            let edits = user_edits(&before, &after);
            self.intended.insert(id, after);
            Proposal { node: at as u16, id, base: node.snapshot.version, edits }
        });
        self.network.push(Message::Proposal(proposal.clone()));
    }

    fn log_in(&mut self, at: usize, name: &[u8]) {
        let node = &mut self.nodes[at];
        for password in self.applied.iter().map(|id| id.to_string().into_bytes()) {
            if let Some(user) = node.accounts.authenticate(name, &password) {
                let mut since_acknowledged =
                    self.history.range(self.acknowledged..).filter_map(|(_, users)| users.get(name));
                let mut login = Login::new(&node.accounts);
                login.switch_user(user);
                node.logins.push((login, !since_acknowledged.any(|user| user.accepts_password(&password))));
            }
        }
    }

    fn deliver(&mut self, message: Message) -> Verdict {
        match message {
            Message::Update { to, snapshot } if self.nodes[to].snapshot.version >= self.acknowledged => {
                self.install(to, &snapshot, Arrival::InTime)
            }
            Message::Update { to, snapshot } | Message::Copy { to, snapshot } => {
                self.install(to, &snapshot, Arrival::Late)
            }
            Message::Proposal(proposal) => self.decide(&proposal),
            Message::Request { version, .. } if !self.nodes[self.leader].snapshot.admits(version) => Ok(()),
            Message::Request { user, is_stale_login, .. } => {
                self.served += 1;
                let user = self.history[&self.committed.version].get(&user);
                ensure(user.is_some_and(|user| user.is_unrestricted()), "a request ran by revoked rights")?;
                ensure(!is_stale_login, "a request ran after a login by a revoked password")
            }
        }
    }

    fn install(&mut self, at: usize, snapshot: &Snapshot, arrival: Arrival) -> Verdict {
        let node = &mut self.nodes[at];
        let before = node.snapshot.clone();
        node.install(snapshot, arrival);
        let after = &node.snapshot;
        ensure(after.version >= before.version.max(snapshot.version), "a node returned to older users")?;
        ensure(after.version > before.version || after.entries.len() >= before.entries.len(), "a node lost entries")?;
        let intended = self.history[&after.version].to_text();
        ensure(node.accounts.users().to_text() == intended, "a change was computed from outdated users")
    }

    fn decide(&mut self, proposal: &Proposal) -> Verdict {
        let decision = self.nodes[self.leader].snapshot.decide(proposal);
        if let Decision::Commit(next) = &decision {
            ensure(self.applied.insert(proposal.id), "a change was applied twice")?;
            self.history.insert(next.version, self.intended[&proposal.id].clone());
            self.committed = next.clone();
            self.nodes[self.leader].install(next, Arrival::InTime);
        }
        // Half of the answers are lost.
        let pending = &mut self.nodes[usize::from(proposal.node)].proposal;
        if pending.take_if(|pending| pending.id == proposal.id && self.random.bool()).is_some() {
            if matches!(decision, Decision::Outdated) {
                return ensure(!self.applied.contains(&proposal.id), "a command would run again after it was applied");
            }
            self.acknowledged = self.committed.version;
        }
        Ok(())
    }
}

/// Returns the number of requests that ran.
fn run(seed: u64) -> Result<u64, &'static str> {
    let mut first =
        Snapshot { version: 1, rights_version: 1, entries: to_entries(&default_users(), &Settings::default()) };
    first.apply(super::configured::initial(0, &first.entries));
    let mut world = World {
        random: fastrand::Rng::with_seed(seed),
        nodes: std::array::from_fn(|_| SimNode::start(&first)),
        leader: 0,
        committed: first,
        acknowledged: 1,
        network: Vec::new(),
        intended: BTreeMap::new(),
        history: [(1, default_users())].into(),
        applied: BTreeSet::new(),
        served: 0,
    };
    world.nodes[0].install(&world.committed, Arrival::Late);
    (0..STEPS).try_for_each(|step| world.step(step)).map(|()| world.served)
}

#[test]
fn no_leader_runs_a_request_by_rights_older_than_it_knows() {
    let served: u64 =
        (0..SEEDS).map(|seed| run(seed).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"))).sum();
    assert!(served > 5 * SEEDS, "only {served} requests ran");
}

#[test]
fn each_planted_bug_is_found() {
    for (canary, violation) in [
        (Canary::IgnoreVersion, "a request ran by revoked rights"),
        (Canary::IgnoreProposalBase, "a change was computed from outdated users"),
        (Canary::IgnoreReceipt, "a command would run again after it was applied"),
        (Canary::InstallOlderVersion, "a node returned to older users"),
        (Canary::InstallPartialCopy, "a node lost entries"),
        (Canary::KeepStaleLogins, "a request ran after a login by a revoked password"),
    ] {
        PLANTED.set(Some(canary));
        assert!((0..SEEDS).any(|seed| run(seed) == Err(violation)), "{canary:?} was not found");
    }
    PLANTED.set(None);
}
