//! A copy that leads: it gives entries their places and counts who has them.
//!
//! Guards: an entry is agreed when a majority has it durably, this copy only once its own write returned.

use std::collections::BTreeMap;
use std::time::Duration;

use corering_base::canary::{Canary, planted};

use super::send::Progress;
use super::{Config, Entry, Payload, Raft, Role};
use crate::{CopyId, Index, Members, Place, Refused, Term};

/// So much may wait to be agreed on.
const UNDECIDED_WEIGHT_MAX: u64 = 64 << 20;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Lead {
    /// The first entry of this lead. Once it is agreed, all before it is.
    pub(super) begun: Index,
    pub(super) copies: BTreeMap<CopyId, Progress>,
    pub(super) since: u64,
    /// The latest question: a time, but no number twice.
    pub(super) asked: u64,
    /// The latest question that a majority answered.
    pub(super) followed: u64,
    /// The replies of a quorum support a lease until this time.
    pub(super) lease_until: u64,
    pub(super) beat_at: u64,
    /// To whom the lead is being given, and since when.
    pub(super) handing: Option<(CopyId, u64)>,
    /// A copy may have been told to stand in this term.
    pub(super) has_handed: bool,
}

impl Lead {
    pub fn begun(&self) -> Index {
        self.begun
    }

    /// When it began.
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

    /// Up to here each copy's log agrees with this one, durably.
    pub fn matched(&self) -> impl Iterator<Item = (CopyId, Index)> + '_ {
        self.copies.iter().map(|(id, copy)| (*id, copy.matched))
    }

    /// For how long nothing was heard of each copy.
    pub fn silent(&self, now: u64) -> impl Iterator<Item = (CopyId, Duration)> + '_ {
        let heard_at = |copy: &Progress| copy.heard_at.max(self.since);
        self.copies.iter().map(move |(id, copy)| (*id, Duration::from_nanos(now.saturating_sub(heard_at(copy)))))
    }

    /// Copies that need entries which are not there any more.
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
        // A new leader has had no time to ask.
        if lead.followed.min(now).max(lead.since) + silence < now {
            self.follow(None);
            return;
        }
        if lead.handing.is_some_and(|(_, since)| now - since.min(now) > silence) {
            // It has no lease any more, and could answer no reads. Who leads next has one.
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

    /// Find out what is agreed now. The others hear it with the next entry or beat.
    pub(super) fn agree(&mut self, now: u64) {
        let Role::Leader(lead) = &self.role else { return };
        // Others may have it before this copy does.
        let own = if planted(Canary::CountSelfEarly) { self.log.last_index() } else { self.durable };
        let has = |id: CopyId| {
            if id == self.id { own } else { lead.copies.get(&id).map_or(Index::ZERO, |copy| copy.matched) }
        };
        let reached = Index(self.config().reached(|id| has(id).0));
        // An entry of an earlier term may be on a majority and fall all the same (Raft, 5.4.2).
        if reached <= self.agreed || self.log.term_at(reached) != Some(self.ballot.term) {
            return;
        }
        self.agreed = reached;
        self.go_on_with_members(now);
    }

    /// The second half of a change of members, once the first is agreed.
    fn go_on_with_members(&mut self, now: u64) {
        let (at, config) = self.configs.last().expect("there are always members").clone();
        if at > self.agreed {
            return;
        }
        if config.before.is_some() {
            self.append(now, Payload::Members(Config::of(config.members)));
        } else if !config.votes(self.id) {
            let term = self.ballot.term;
            // Without an heir the others elect one after the silence.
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

    /// Whether the next entry is best made now: the disk is free, and not too much is undecided.
    pub fn has_room(&self) -> bool {
        let undecided = self.log.weight_between(self.agreed, self.log.last_index());
        let is_free = self.writing.is_none() && !self.has_work();
        is_free && undecided <= UNDECIDED_WEIGHT_MAX / 2 && self.lead().is_some_and(|lead| lead.handing.is_none())
    }

    /// Begin a change of members.
    pub fn change(&mut self, now: u64, term: Term, mut members: Members) -> Result<Place, Refused> {
        let begun = self.leads_in(term)?.begun;
        members.sort_by_key(|member| member.id);
        let (at, config) = self.configs.last().expect("there are always members");
        let refused = |why| Err(Refused::Members { why });
        if *at > self.agreed || config.before.is_some() || begun > self.agreed {
            return refused("another change of members is under way");
        }
        if members.windows(2).any(|pair| pair[0].id == pair[1].id) || !members.iter().any(|member| member.votes) {
            return refused("members have an id of their own each, and one at least votes");
        }
        if members.iter().any(|member| member.votes && config.member(member.id).is_none()) {
            return refused("a copy follows before it votes");
        }
        let config = config.changed_to(members);
        self.propose(now, term, Payload::Members(config))
    }
}
