//! The leader role: appends entries, advances the commit index and changes the membership.
//!
//! Guards: an entry is committed when it is durable on a quorum. The leader counts itself only once
//! its own write has returned.

use std::collections::BTreeMap;
use std::time::Duration;

use corering_base::canary::{Canary, planted};

use super::send::Progress;
use super::{Config, Entry, Payload, Raft, Role};
use crate::{CopyId, Index, Members, Place, Refused, Term};

/// The maximum size of the uncommitted entries.
const UNDECIDED_WEIGHT_MAX: u64 = 64 << 20;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Lead {
    /// The index of this term's first entry, the no-op. Once it is committed, so are all earlier
    /// entries.
    pub(super) begun: Index,
    pub(super) copies: BTreeMap<CopyId, Progress>,
    pub(super) since: u64,
    /// The latest heartbeat round: its send time, adjusted to be strictly increasing.
    pub(super) asked: u64,
    /// The latest heartbeat round that a quorum acknowledged.
    pub(super) followed: u64,
    /// The replies of a quorum support a lease until this time.
    pub(super) lease_until: u64,
    pub(super) beat_at: u64,
    /// The target and the start time of the leadership transfer in progress.
    pub(super) handing: Option<(CopyId, u64)>,
    /// `TimeoutNow` may have been sent in this term.
    pub(super) has_handed: bool,
}

impl Lead {
    pub fn begun(&self) -> Index {
        self.begun
    }

    /// When this replica became leader.
    pub fn since(&self) -> u64 {
        self.since
    }

    pub(super) fn due(&self) -> u64 {
        self.beat_at
    }

    pub fn is_handing_over(&self) -> bool {
        self.handing.is_some()
    }

    pub fn followed(&self) -> u64 {
        self.followed
    }

    /// Each replica's match index, up to which its log durably matches the leader's.
    pub fn matched(&self) -> impl Iterator<Item = (CopyId, Index)> + '_ {
        self.copies.iter().map(|(id, copy)| (*id, copy.matched))
    }

    /// The time since each replica last responded.
    pub fn silent(&self, now: u64) -> impl Iterator<Item = (CopyId, Duration)> + '_ {
        let heard_at = |copy: &Progress| copy.heard_at.max(self.since);
        self.copies.iter().map(move |(id, copy)| (*id, Duration::from_nanos(now.saturating_sub(heard_at(copy)))))
    }

    /// The replicas that need entries which were compacted.
    pub fn to_fill(&self) -> impl Iterator<Item = CopyId> + '_ {
        self.copies.iter().filter(|(_, copy)| copy.needs_filling).map(|(id, _)| *id)
    }

    pub(super) fn needed_from(&self) -> Index {
        let near = self.copies.values().filter(|copy| !copy.needs_filling);
        near.map(|copy| copy.matched).min().unwrap_or(Index(u64::MAX))
    }
}

impl Raft {
    pub(super) fn begin_lead(&mut self, now: u64) {
        let begun = self.log.last_index().next();
        self.role = Role::Leader(Lead {
            begun,
            copies: BTreeMap::new(),
            since: now,
            asked: now,
            followed: 0,
            lease_until: 0,
            beat_at: now,
            handing: None,
            has_handed: false,
        });
        self.append(now, Payload::Begin);
        self.question(now);
    }

    fn append(&mut self, now: u64, payload: Payload) -> Place {
        let place = self.push(Entry { term: self.ballot.term, payload });
        self.know_copies(now);
        self.send_all(now);
        self.agree(now);
        place
    }

    pub(super) fn tick_leader(&mut self, now: u64) {
        let silence = self.times.silence;
        let Role::Leader(lead) = &mut self.role else { return };
        // CheckQuorum. A new leader has had no time to collect replies, so count from its election.
        if lead.followed.min(now).max(lead.since) + silence < now {
            self.follow(None);
            return;
        }
        if lead.handing.is_some_and(|(_, since)| now - since.min(now) > silence) {
            // The transfer timed out. This leader has given up its lease for the term, and the next
            // leader will have one.
            self.follow(None);
            return;
        }
        let beat_is_due = now >= lead.beat_at;
        let late: Vec<CopyId> = lead.copies.iter().filter(|(_, copy)| copy.is_late(now)).map(|(id, _)| *id).collect();
        for id in late {
            self.resend(now, id);
        }
        if beat_is_due {
            self.question(now);
        }
    }

    /// Advances the commit index. Followers learn it from the next AppendEntries or heartbeat.
    pub(super) fn agree(&mut self, now: u64) {
        let Role::Leader(lead) = &self.role else { return };
        // Followers may have an entry durably before the leader does.
        let own = if planted(Canary::CountSelfEarly) { self.log.last_index() } else { self.durable };
        let has = |id: CopyId| {
            if id == self.id { own } else { lead.copies.get(&id).map_or(Index::ZERO, |copy| copy.matched) }
        };
        let reached = Index(self.config().reached(|id| has(id).0));
        // An entry of an earlier term can be on a quorum and still be overwritten (Raft paper,
        // 5.4.2).
        if reached <= self.agreed || self.log.term_at(reached) != Some(self.ballot.term) {
            return;
        }
        self.agreed = reached;
        self.go_on_with_members(now);
    }

    /// Continues a membership change once its entry is committed: leaves joint consensus, or steps
    /// down if this replica is no longer a voter.
    fn go_on_with_members(&mut self, now: u64) {
        let (at, config) = self.configs.last().expect("there is always a membership").clone();
        if at > self.agreed {
            return;
        }
        if config.before.is_some() {
            self.append(now, Payload::Members(Config::of(config.members)));
        } else if !config.votes(self.id) {
            let term = self.ballot.term;
            // Without a transfer target, the others elect a leader after the election timeout.
            let _ = self.hand_over(now, term, None);
            self.follow(None);
        }
    }

    pub(super) fn leads_in(&self, term: Term) -> Result<&Lead, Refused> {
        match &self.role {
            Role::Leader(lead) if term == self.ballot.term => Ok(lead),
            _ => Err(Refused::NotLeading { leader: self.leader() }),
        }
    }

    pub fn propose(&mut self, now: u64, term: Term, payload: Payload) -> Result<Place, Refused> {
        if self.leads_in(term)?.handing.is_some() {
            return Err(Refused::HandingOver);
        }
        if self.log.weight_between(self.agreed, self.log.last_index()) > UNDECIDED_WEIGHT_MAX {
            return Err(Refused::Full);
        }
        Ok(self.append(now, payload))
    }

    /// Whether it is a good time to propose: the disk is idle, and not too much is uncommitted.
    pub fn has_room(&self) -> bool {
        let undecided = self.log.weight_between(self.agreed, self.log.last_index());
        let is_free = self.writing.is_none() && !self.has_work();
        is_free && undecided <= UNDECIDED_WEIGHT_MAX / 2 && self.lead().is_some_and(|lead| lead.handing.is_none())
    }

    /// Starts a membership change.
    pub fn change(&mut self, now: u64, term: Term, mut members: Members) -> Result<Place, Refused> {
        let begun = self.leads_in(term)?.begun;
        members.sort_by_key(|member| member.id);
        let (at, config) = self.configs.last().expect("there is always a membership");
        let refused = |why| Err(Refused::Members { why });
        if *at > self.agreed || config.before.is_some() || begun > self.agreed {
            return refused("another membership change is in progress");
        }
        if members.windows(2).any(|pair| pair[0].id == pair[1].id) || !members.iter().any(|member| member.votes) {
            return refused("members must have distinct ids, and at least one must be a voter");
        }
        if members.iter().any(|member| member.votes && config.member(member.id).is_none()) {
            return refused("a replica must join as a learner before it becomes a voter");
        }
        let config = config.changed_to(members);
        self.propose(now, term, Payload::Members(config))
    }
}
