//! Raft (Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm", 2014) as a state machine.
//!
//! Guards: the same calls give the same state and the same messages. No I/O, no clock, no chance: the time is passed in, as nanoseconds of a
//! clock that also runs while the machine sleeps, and chance is a number given at the start.
//! Crash leaves: what [`Work`] was written; [`Raft::new`] goes on from there.
//! Beyond the paper: a canvass before an election (its author's thesis, 9.6), leases by clocks, silence after a leader was heard (`vote.rs`),
//! joint changes of members that end by themselves, a write that is under way while the next entries come.

mod config;
mod follow;
mod lead;
mod lease;
mod log;
mod message;
mod send;
#[cfg(test)]
mod timing;
mod vote;
#[cfg(test)]
mod walk;

use std::collections::BTreeSet;

pub use config::Config;
pub use lead::Lead;
pub use log::{Entry, Log, Payload};
pub use message::Message;

use corering_base::canary::{Canary, planted};

use super::{CopyId, Index, Place, Term};

const MS: u64 = 1_000_000;

/// How long things take, in nanoseconds. All follow from one number, the time after which a dead leader is replaced.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Times {
    /// The leader asks this often who follows.
    pub beat: u64,
    /// For so long after a question that a majority answered no other copy can lead.
    pub lease: u64,
    /// For so long after it heard a leader, and after its start, a copy votes for nobody. Also the longest that a leader leads without a majority.
    pub silence: u64,
    /// A copy that heard no leader for a time between `silence` and this stands for election.
    pub patience_max: u64,
    /// Entries that were not acknowledged are sent again after this.
    pub resend: u64,
}

impl Times {
    /// All times for a fail-over within about `failover`.
    pub fn of_failover(failover: std::time::Duration) -> Times {
        let whole = u64::try_from(failover.as_nanos()).unwrap_or(u64::MAX).clamp(70 * MS, 3_600_000 * MS);
        Times { beat: whole / 14, lease: whole * 5 / 14, silence: whole / 2, patience_max: whole, resend: whole / 7 }
    }

    /// These times, shortened to what is right for a follower that reports this silence.
    fn for_follower(self, silence: u64) -> Times {
        let of_ns = |failover| Times::of_failover(std::time::Duration::from_nanos(failover));
        let theirs = match silence {
            // Release 2d3b80d reports none. Safety assumes the shortest timeout, liveness the default.
            0 => Times { lease: of_ns(0).lease, ..of_ns(700 * MS) },
            _ => of_ns(silence.saturating_mul(2)),
        };
        let lease = if planted(Canary::LeaseByOwnTimeout) { self.lease } else { self.lease.min(theirs.lease) };
        Times { beat: self.beat.min(theirs.beat), lease, ..self }
    }
}

/// What is durable before a vote leaves.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Ballot {
    pub term: Term,
    pub vote: Option<CopyId>,
}

/// What a copy begins with: what its disk holds.
pub struct Start {
    pub id: CopyId,
    pub ballot: Ballot,
    /// The members, and the index of the entry that made them so. Later ones are in the log.
    pub config: (Index, Config),
    pub log: Log,
    /// Entries up to here are agreed, as far as the disk tells.
    pub agreed: Index,
    pub times: Times,
    /// Any number, another one for each copy.
    pub chance: u64,
    /// So much is kept for copies that are behind.
    pub kept_weight: u64,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Role {
    Follower {
        leader: Option<CopyId>,
    },
    /// Asks who would vote for it in the next term.
    Canvasser {
        with: BTreeSet<CopyId>,
        /// The votes of its candidacy in the current term, if that timed out. A late vote may still win it.
        votes: Option<BTreeSet<CopyId>>,
    },
    Candidate {
        with: BTreeSet<CopyId>,
    },
    Leader(Lead),
}

/// A write that is under way.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Writing {
    ballot: Ballot,
    /// The log is as it was given to the write up to here.
    through: Index,
    /// To be sent afterwards.
    then: Vec<(CopyId, Message)>,
}

/// What is to be written next, all of it durable before [`Raft::written`] is called.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Work {
    /// First this, if it changed.
    pub ballot: Option<Ballot>,
    /// Then these, of which the first comes behind `before`; whatever the log has there is replaced.
    pub before: Place,
    pub entries: Vec<Entry>,
    pub agreed: Index,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Raft {
    id: CopyId,
    times: Times,
    /// The disk is too slow to lead with.
    is_slow: bool,
    ballot: Ballot,
    role: Role,
    log: Log,
    agreed: Index,
    /// The log is durable here up to this index.
    durable: Index,
    /// Entries up to here were given to a write. What is cut is taken back.
    given: Index,
    ballot_given: Ballot,
    writing: Option<Writing>,
    /// Some copy may lack what comes behind this: who leads next sends it.
    needed: Index,
    /// Entries behind this one can be read from files, though memory has let them go.
    filed: Index,
    /// Copies that lack such entries, with the last one that each has.
    reads: Vec<(CopyId, Index)>,
    /// Members since the oldest that may come into force again, by the index of their entry.
    configs: Vec<(Index, Config)>,
    /// No vote, and no candidacy, before this time.
    silent_until: u64,
    /// When this replica cast a vote that is not durable yet.
    voted_at: Option<u64>,
    /// Added to the election timeout, so that an election outlasts the writes of its votes.
    vote_grace: u64,
    /// How long it has waited for a leader, in steps that no sleep makes longer, and how long it will.
    waited: u64,
    patience: u64,
    ticked_at: u64,
    chance: u64,
    kept_weight: u64,
    sends: Vec<(CopyId, Message)>,
    /// To be sent when all that is to be written now is durable.
    after: Vec<(CopyId, Message)>,
    /// The leader has let go what comes next here, or does not send it again.
    is_left_behind: bool,
    /// See [`Raft::quarantine`].
    is_quarantined: bool,
    broken: Option<&'static str>,
}

impl Raft {
    pub fn new(start: Start, now: u64) -> Raft {
        let Start { id, mut ballot, config, log, agreed, times, chance, kept_weight } = start;
        // What is in the log was taken from a leader of that term.
        if log.last().term > ballot.term {
            ballot = Ballot { term: log.last().term, vote: None };
        }
        let mut configs = vec![config];
        let first = log.before().index.next();
        for index in (first.max(configs[0].0.next()).0..=log.last_index().0).map(Index) {
            if let Some(Entry { payload: Payload::Members(config), .. }) = log.entry(index) {
                configs.push((index, config.clone()));
            }
        }
        let is_alone = configs.last().is_some_and(|(_, config)| config.is_alone(id));
        let last = log.last_index();
        let mut raft = Raft {
            id,
            times,
            is_slow: false,
            ballot,
            role: Role::Follower { leader: None },
            agreed: agreed.clamp(log.before().index, last),
            durable: last,
            given: last,
            ballot_given: ballot,
            log,
            writing: None,
            needed: Index::ZERO,
            filed: Index(u64::MAX),
            reads: Vec::new(),
            configs,
            silent_until: now,
            voted_at: None,
            vote_grace: 0,
            waited: 0,
            patience: 0,
            ticked_at: now,
            chance,
            kept_weight,
            sends: Vec::new(),
            after: Vec::new(),
            is_left_behind: false,
            is_quarantined: false,
            broken: None,
        };
        raft.keep_silence(now, times.silence);
        raft.lose_patience_anew();
        if is_alone {
            raft.patience = 0;
        }
        raft
    }

    /// After a start, grant no vote for this long: the lease of a leader that this replica followed may still run.
    pub fn keep_silence(&mut self, now: u64, silence: u64) {
        if !self.config().is_alone(self.id) && !planted(Canary::VoteAtOnce) {
            self.silent_until = self.silent_until.max(now.saturating_add(silence));
        }
    }

    /// This replica may lack entries or votes that it acknowledged. From now on it sends nothing, and it is
    /// [left behind](Raft::is_left_behind) once it hears a leader that can send it a snapshot.
    pub fn quarantine(&mut self) {
        self.is_quarantined = true;
    }

    /// As often as [`Raft::due`] says.
    pub fn tick(&mut self, now: u64) {
        // A copy that slept or stood still has heard nobody, which does not mean that nobody spoke.
        self.waited += now.saturating_sub(self.ticked_at).min(2 * self.times.beat);
        self.ticked_at = now;
        match &self.role {
            Role::Leader(_) => self.tick_leader(now),
            Role::Follower { .. } | Role::Canvasser { .. } | Role::Candidate { .. } => {
                let is_due = self.waited >= self.patience + self.vote_grace && now >= self.silent_until;
                if is_due && self.voted_at.is_none() && !self.is_quarantined {
                    self.canvass(now);
                }
            }
        }
    }

    /// When [`Raft::tick`] is to be called next.
    pub fn due(&self) -> u64 {
        let usual = self.ticked_at + self.times.beat;
        match &self.role {
            Role::Leader(lead) => lead.due().min(usual),
            _ if self.is_quarantined => usual,
            _ => (self.ticked_at + (self.patience + self.vote_grace).saturating_sub(self.waited).max(MS)).min(usual),
        }
    }

    pub fn step(&mut self, now: u64, from: CopyId, message: Message) {
        if self.is_quarantined {
            self.is_left_behind |= matches!(message, Message::Beat { term, .. } if term >= self.ballot.term);
            return;
        }
        match message {
            Message::Canvass { term, last } => self.on_canvass(now, from, term, last),
            Message::Stand { term, last, ordered } => self.on_stand(now, from, term, last, ordered),
            Message::Would { term } => self.on_would(now, from, term),
            Message::Vote { term } => self.on_vote(now, from, term),
            Message::Behind { term } => self.learn_term(term),
            Message::TakeOver { term } => self.on_take_over(now, from, term),
            Message::Beat { term, asked, agreed, needed } => {
                if self.heed_leader(now, from, term) {
                    self.on_beat(from, asked, agreed, needed);
                }
            }
            Message::Append { term, before, agreed, entries } => {
                if self.heed_leader(now, from, term) {
                    self.on_append(from, before, agreed, entries);
                }
            }
            Message::Gone { term, before } => {
                if self.heed_leader(now, from, term) {
                    self.is_left_behind = before.index > self.agreed && !self.log.has(before);
                }
            }
            Message::Follow { term, asked, silence } => self.on_follow(now, from, term, asked, silence),
            Message::Have { term, through } => self.on_have(now, from, term, through),
            Message::Lack { term, refused, hint } => self.on_lack(now, from, term, refused, hint),
        }
    }

    /// Whether [`Raft::take_work`] gives something.
    pub fn has_work(&self) -> bool {
        let is_new = self.ballot != self.ballot_given || self.given < self.log.last_index() || !self.after.is_empty();
        is_new && self.writing.is_none()
    }

    /// What is to be written next, unless a write is under way or there is nothing.
    pub fn take_work(&mut self) -> Option<Work> {
        if !self.has_work() {
            return None;
        }
        let ballot = (self.ballot != self.ballot_given).then_some(self.ballot);
        let entries = self.log.behind_index(self.given, WRITE_WEIGHT_MAX);
        let before = Place { term: self.log.term_at(self.given).unwrap_or_default(), index: self.given };
        self.given = Index(self.given.0 + entries.len() as u64);
        self.ballot_given = self.ballot;
        // What is said of later entries waits for their write.
        let after = std::mem::take(&mut self.after);
        let (then, after) = after.into_iter().partition(|(_, message)| self.is_true_of(message));
        self.after = after;
        self.writing = Some(Writing { ballot: self.ballot, through: self.given, then });
        Some(Work { ballot, before, entries, agreed: self.agreed })
    }

    /// Whether a message says nothing of entries that were not given to a write yet.
    fn is_true_of(&self, message: &Message) -> bool {
        !matches!(message, Message::Have { through, .. } if *through > self.given)
    }

    /// The work that was taken is durable.
    pub fn written(&mut self, now: u64) {
        let Some(writing) = self.writing.take() else { return };
        self.durable = self.durable.max(writing.through);
        self.sends.extend(writing.then);
        if writing.ballot == self.ballot {
            self.on_ballot_durable(now);
        }
        self.agree(now);
    }

    /// Messages to be sent at once, in this order.
    pub fn take_sends(&mut self) -> Vec<(CopyId, Message)> {
        std::mem::take(&mut self.sends)
    }

    /// Forget entries up to here, which are agreed and durable. Those that a copy near needs stay, unless they weigh too much.
    /// So do those behind `held`, for a copy that is being filled.
    pub fn let_go(&mut self, through: Index, held: Index) {
        let through = through.min(self.agreed).min(self.durable);
        let kept = |from: Index| {
            let is_kept = self.log.weight_between(from, through) <= self.kept_weight;
            if is_kept { through.min(from) } else { through }
        };
        let through = kept(self.needed()).min(kept(held));
        self.log.let_go(through);
        let before = self.log.before().index;
        let in_force = self.configs.partition_point(|(index, _)| *index <= before);
        self.configs.drain(..in_force.saturating_sub(1));
    }

    /// Some copy may lack what comes behind this.
    pub fn needed(&self) -> Index {
        self.lead().map_or(self.needed, Lead::needed_from)
    }

    /// Entries behind this one can be read from files; `None`: none can.
    pub fn set_filed(&mut self, filed: Option<Index>) {
        self.filed = filed.unwrap_or(Index(u64::MAX));
    }

    /// Entries behind this one can be sent, from memory or from files.
    pub fn oldest(&self) -> Index {
        self.filed.min(self.log.before().index)
    }

    /// Whether this copy's disk is too slow to lead with. It then stands later than others.
    pub fn set_slow(&mut self, _now: u64, is_slow: bool) {
        self.is_slow = is_slow;
    }

    pub fn id(&self) -> CopyId {
        self.id
    }

    pub fn term(&self) -> Term {
        self.ballot.term
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    pub fn agreed(&self) -> Index {
        self.agreed
    }

    pub fn durable(&self) -> Index {
        self.durable
    }

    /// The members of now, agreed or not.
    pub fn config(&self) -> &Config {
        &self.configs.last().expect("there are always members").1
    }

    /// The members as of this index, and the index of the entry that made them so.
    pub fn config_at(&self, index: Index) -> &(Index, Config) {
        let later = self.configs.partition_point(|(at, _)| *at <= index);
        &self.configs[later.saturating_sub(1)]
    }

    pub fn leader(&self) -> Option<CopyId> {
        match &self.role {
            Role::Follower { leader } => *leader,
            Role::Leader(_) => Some(self.id),
            Role::Canvasser { .. } | Role::Candidate { .. } => None,
        }
    }

    /// The term in which this copy leads, whether it may serve yet or not.
    pub fn leads(&self) -> Option<Term> {
        matches!(self.role, Role::Leader(_)).then_some(self.ballot.term)
    }

    pub fn lead(&self) -> Option<&Lead> {
        if let Role::Leader(lead) = &self.role { Some(lead) } else { None }
    }

    /// This copy lacks entries that its leader does not have any more, or that it once had itself.
    pub fn is_left_behind(&self) -> bool {
        self.is_left_behind
    }

    /// Something that cannot be was seen, as another group's messages. This copy has to end.
    pub fn broken(&self) -> Option<&'static str> {
        self.broken
    }

    fn lose_patience_anew(&mut self) {
        // Splitmix: another number each time.
        self.chance = self.chance.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut drawn = (self.chance ^ (self.chance >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        drawn = (drawn ^ (drawn >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        self.patience = self.times.silence + (drawn ^ (drawn >> 31)) % (self.times.patience_max - self.times.silence);
        if self.is_slow {
            self.patience += self.times.patience_max;
        }
        (self.waited, self.vote_grace) = (0, 0);
    }

    /// There is a later term. Whoever leads it will say so.
    fn learn_term(&mut self, term: Term) {
        if term > self.ballot.term {
            self.ballot = Ballot { term, vote: None };
            self.follow(None);
        }
    }

    fn follow(&mut self, leader: Option<CopyId>) {
        if matches!(self.role, Role::Leader(_)) {
            self.lose_patience_anew();
        }
        self.role = Role::Follower { leader };
    }
}

/// As much is written at a time.
const WRITE_WEIGHT_MAX: u64 = 16 << 20;
