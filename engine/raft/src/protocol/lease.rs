//! Heartbeats, the leader lease, read index checks and leadership transfer.
//!
//! Guards: a lease counts from the send time of a heartbeat that a quorum acknowledged. It ends
//! before a leadership transfer and is not renewed in that term, because `TimeoutNow` may arrive
//! late. Each reply extends the lease by less than the no-vote period that its sender reports.

use corering_base::canary::{Canary, planted};

use super::send::Progress;
use super::{Message, Raft, Role};
use crate::{CopyId, Refused, Term};

impl Raft {
    /// Sends a heartbeat to all replicas. Returns its round.
    pub(super) fn question(&mut self, now: u64) -> u64 {
        let (term, agreed, beat) = (self.ballot.term, self.agreed, self.times.beat);
        // Entries can be committed without the leader's own disk, so it may lack them after a
        // crash.
        let durable = self.durable;
        let Role::Leader(lead) = &mut self.role else { return 0 };
        lead.asked = now.max(lead.asked + 1);
        lead.beat_at = now + lead.copies.values().map(|copy| copy.beat).fold(beat, u64::min);
        let (asked, needed) = (lead.asked, lead.needed_from().min(durable));
        let beats = lead
            .copies
            .iter()
            .map(|(id, copy)| (*id, Message::Beat { term, asked, agreed: agreed.min(copy.matched), needed }));
        self.sends.extend(beats);
        asked
    }

    pub(super) fn count_followers(&mut self) {
        let Role::Leader(lead) = &self.role else { return };
        // The leader always acknowledges itself.
        let reached = |of: fn(&Progress) -> u64| {
            self.config().reached(|id| if id == self.id { u64::MAX } else { lead.copies.get(&id).map_or(0, of) })
        };
        let reached = (reached(|copy| copy.answered), reached(|copy| copy.lease_until));
        if let Role::Leader(lead) = &mut self.role {
            (lead.followed, lead.lease_until) = reached;
        }
    }

    pub(super) fn on_follow(&mut self, now: u64, from: CopyId, term: Term, asked: u64, silence: u64) {
        let times = self.times.for_follower(silence);
        if let Some(copy) = self.copy_in(from, term) {
            let since = if planted(Canary::LeaseFromAnswer) { now } else { asked.min(now) };
            (copy.lease_until, copy.beat) = (copy.lease_until.max(since + times.lease), times.beat);
            copy.answered = copy.answered.max(asked);
            let unheard = now.saturating_sub(std::mem::replace(&mut copy.heard_at, now));
            self.count_followers();
            if let Role::Leader(lead) = &mut self.role {
                lead.beat_at = lead.beat_at.min(lead.asked + times.beat);
            }
            if unheard > self.times.resend {
                self.welcome_back(now, from);
            }
        }
    }

    /// The time until which no other replica can become leader. Zero: no lease.
    pub fn lease_until(&self, _now: u64) -> u64 {
        let Role::Leader(lead) = &self.role else { return 0 };
        let is_given_up = lead.has_handed && !planted(Canary::LeaseWhileHandingOver);
        if lead.begun > self.agreed || is_given_up { 0 } else { lead.lease_until }
    }

    /// Starts a read index check with a heartbeat round. [`Raft::is_read_index_confirmed`] reports
    /// the result.
    pub fn ask(&mut self, now: u64, term: Term) -> Result<u64, Refused> {
        self.leads_in(term)?;
        Ok(self.question(now))
    }

    /// Whether a quorum has acknowledged that heartbeat round.
    pub fn is_answered(&self, term: Term, asked: u64) -> Result<bool, Refused> {
        let lead = self.leads_in(term)?;
        Ok(lead.begun <= self.agreed && lead.followed >= asked)
    }

    pub fn hand_over(&mut self, now: u64, term: Term, to: Option<CopyId>) -> Result<(), Refused> {
        let (config, id) = (self.config(), self.id);
        let lead = self.leads_in(term)?;
        let can = |(other, copy): &(&CopyId, &Progress)| {
            to.is_none_or(|to| to == **other) && config.votes(**other) && copy.heard_at + self.times.silence > now
        };
        let heir = lead.copies.iter().filter(can).max_by_key(|(_, copy)| copy.matched).map(|(heir, _)| *heir);
        let Some(heir) = heir.filter(|heir| *heir != id) else {
            return Err(Refused::Members { why: "no reachable voter can take over leadership" });
        };
        let Role::Leader(lead) = &mut self.role else { return Ok(()) };
        lead.handing = Some((heir, now));
        lead.has_handed = true;
        self.order_to_stand();
        Ok(())
    }

    /// Sends `TimeoutNow` to the transfer target once its log is up to date.
    pub(super) fn order_to_stand(&mut self) {
        let Role::Leader(lead) = &self.role else { return };
        if let Some((heir, _)) = lead.handing
            && lead.copies.get(&heir).is_some_and(|copy| copy.matched == self.log.last_index())
        {
            self.sends.push((heir, Message::TakeOver { term: self.ballot.term }));
        }
    }
}
