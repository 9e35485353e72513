//! Raft (Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm", 2014) as a
//! deterministic state machine.
//!
//! Guards: the same calls produce the same state and the same messages. There is no I/O, clock or
//! random source. The caller passes the time, in nanoseconds of a clock that also runs during
//! system suspend, and an initial random seed.
//! Crash leaves: the [`WriteRequest`]s that were written. [`Raft::new`] continues from them.
//!
//! Extensions to the paper:
//!
//! - PreVote (Ongaro's thesis, 9.6).
//! - Leader leases, backed by a no-vote period after each contact with a leader (`election.rs`).
//! - Joint consensus that the leader leaves automatically.
//! - Asynchronous log writes: new entries are accepted while a write is in flight.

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

/// Raft's timeouts, in nanoseconds. All derive from the failover time, within which a dead leader
/// is replaced.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Times {
    /// The interval between the leader's heartbeats.
    pub beat: u64,
    /// No other replica can become leader for this long after a heartbeat that a quorum
    /// acknowledged was sent.
    pub lease: u64,
    /// Also the no-vote period: a replica grants no vote for this long after contact with a leader,
    /// and after startup. A leader steps down after this long without a quorum (CheckQuorum).
    pub silence: u64,
    /// The election timeout is chosen at random between `election_min` and this.
    pub patience_max: u64,
    /// Unacknowledged entries are sent again after this time.
    pub resend: u64,
}

impl Times {
    /// The timeouts for a failover within about `failover`.
    pub fn of_failover(failover: std::time::Duration) -> Times {
        let whole = u64::try_from(failover.as_nanos()).unwrap_or(u64::MAX).clamp(70 * MS, 3_600_000 * MS);
        Times { beat: whole / 14, lease: whole * 5 / 14, silence: whole / 2, patience_max: whole, resend: whole / 7 }
    }

    /// These timeouts, shortened as needed for a follower that reports this no-vote period.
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

/// The current term and vote. They must be durable before a vote is sent.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Ballot {
    pub term: Term,
    pub vote: Option<CopyId>,
}

/// The state with which a replica starts, as read from its disk.
pub struct Start {
    pub id: CopyId,
    pub ballot: Ballot,
    /// The membership, and the index of its entry. Later memberships are in the log.
    pub config: (Index, Config),
    pub log: Log,
    /// The commit index recorded on disk.
    pub agreed: Index,
    pub times: Times,
    /// Seeds the election timeouts. It must differ between replicas.
    pub chance: u64,
    /// How many bytes of entries are retained in memory for lagging replicas.
    pub kept_weight: u64,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Role {
    Follower {
        leader: Option<CopyId>,
    },
    /// Collects pre-votes for the next term.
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

/// A write in flight.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Writing {
    ballot: Ballot,
    /// Up to this index, the log still equals what the write contains.
    through: Index,
    /// Messages to send once the write is durable.
    then: Vec<(CopyId, Message)>,
}

/// The next state to persist. All of it must be durable before [`Raft::on_write_durable`] is
/// called.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Work {
    /// Written first, if it changed.
    pub ballot: Option<Ballot>,
    /// The entries follow `prev`, and replace everything that the log has after it.
    pub before: Place,
    pub entries: Vec<Entry>,
    pub agreed: Index,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Raft {
    id: CopyId,
    times: Times,
    /// The disk is too slow for a leader.
    is_slow: bool,
    ballot: Ballot,
    role: Role,
    log: Log,
    agreed: Index,
    /// The local log is durable up to this index.
    durable: Index,
    /// Entries up to this index were submitted for writing. Truncation lowers it.
    given: Index,
    ballot_given: Ballot,
    writing: Option<Writing>,
    /// As reported by the leader: some replica may lack the entries after this index. They are
    /// retained in case this replica becomes leader.
    needed: Index,
    /// Entries after this index can be read from disk, even if they are no longer in memory.
    filed: Index,
    /// Replicas that need such entries, each with the last index that it has.
    reads: Vec<(CopyId, Index)>,
    /// Memberships by the index of their entry, from the oldest that a truncation could restore.
    configs: Vec<(Index, Config)>,
    /// This replica neither votes nor campaigns before this time.
    silent_until: u64,
    /// When this replica cast a vote that is not durable yet.
    voted_at: Option<u64>,
    /// Added to the election timeout, so that an election outlasts the writes of its votes.
    vote_grace: u64,
    /// The time spent waiting for a leader. A process pause adds only a bounded step.
    waited: u64,
    patience: u64,
    ticked_at: u64,
    chance: u64,
    kept_weight: u64,
    sends: Vec<(CopyId, Message)>,
    /// Messages to send once all state that is pending now is durable.
    after: Vec<(CopyId, Message)>,
    /// The leader has compacted the next entries that this replica needs, or will not send them
    /// again.
    is_left_behind: bool,
    /// See [`Raft::quarantine`].
    is_quarantined: bool,
    broken: Option<&'static str>,
}

impl Raft {
    pub fn new(start: Start, now: u64) -> Raft {
        let Start { id, mut ballot, config, log, agreed, times, chance, kept_weight } = start;
        // Entries in the log came from a leader of their term, so the term is at least that.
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

    /// After startup, withholds votes for this long: the lease of a leader that this replica
    /// followed may still be valid.
    pub fn keep_silence(&mut self, now: u64, silence: u64) {
        if !self.config().is_alone(self.id) && !planted(Canary::VoteAtOnce) {
            self.silent_until = self.silent_until.max(now.saturating_add(silence));
        }
    }

    /// Marks a replica that may have lost acknowledged entries or votes. From now on it sends
    /// nothing, and it [needs a snapshot](Raft::needs_snapshot) once it hears from a leader.
    pub fn quarantine(&mut self) {
        self.is_quarantined = true;
    }

    /// Advances the timers. Call it at the time that [`Raft::next_tick_at`] returns.
    pub fn tick(&mut self, now: u64) {
        // A suspended or paused replica received nothing, but the leader may still have been
        // sending.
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

    /// When [`Raft::tick`] must be called next.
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

    /// Whether [`Raft::take_write`] would return a request.
    pub fn has_work(&self) -> bool {
        let is_new = self.ballot != self.ballot_given || self.given < self.log.last_index() || !self.after.is_empty();
        is_new && self.writing.is_none()
    }

    /// Returns the next state to persist, unless a write is in flight or nothing is pending.
    pub fn take_work(&mut self) -> Option<Work> {
        if !self.has_work() {
            return None;
        }
        let ballot = (self.ballot != self.ballot_given).then_some(self.ballot);
        let entries = self.log.behind_index(self.given, WRITE_WEIGHT_MAX);
        let before = Place { term: self.log.term_at(self.given).unwrap_or_default(), index: self.given };
        self.given = Index(self.given.0 + entries.len() as u64);
        self.ballot_given = self.ballot;
        // Acknowledgements of later entries wait for the write of those entries.
        let after = std::mem::take(&mut self.after);
        let (then, after) = after.into_iter().partition(|(_, message)| self.is_true_of(message));
        self.after = after;
        self.writing = Some(Writing { ballot: self.ballot, through: self.given, then });
        Some(Work { ballot, before, entries, agreed: self.agreed })
    }

    /// Whether a message acknowledges only entries that were submitted for writing.
    fn is_true_of(&self, message: &Message) -> bool {
        !matches!(message, Message::Have { through, .. } if *through > self.given)
    }

    /// Reports that the request from [`Raft::take_write`] is durable.
    pub fn written(&mut self, now: u64) {
        let Some(writing) = self.writing.take() else { return };
        self.durable = self.durable.max(writing.through);
        self.sends.extend(writing.then);
        if writing.ballot == self.ballot {
            self.on_ballot_durable(now);
        }
        self.agree(now);
    }

    /// Takes the messages to send now, in order.
    pub fn take_sends(&mut self) -> Vec<(CopyId, Message)> {
        std::mem::take(&mut self.sends)
    }

    /// Compacts the in-memory log up to `through`, limited to committed and durable entries.
    /// Entries that a lagging replica needs are retained unless they are too large. So are entries
    /// after `pinned_after`, for a snapshot transfer.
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

    /// Some replica may lack the entries after this index.
    pub fn needed(&self) -> Index {
        self.lead().map_or(self.needed, Lead::needed_from)
    }

    /// Sets the index after which entries can be read from disk. `None`: none can.
    pub fn set_filed(&mut self, filed: Option<Index>) {
        self.filed = filed.unwrap_or(Index(u64::MAX));
    }

    /// Entries after this index can be sent, from memory or from disk.
    pub fn oldest(&self) -> Index {
        self.filed.min(self.log.before().index)
    }

    /// Sets whether this replica's disk is too slow for a leader. If so, it campaigns later than
    /// the others.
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

    /// The latest membership in the log, committed or not.
    pub fn config(&self) -> &Config {
        &self.configs.last().expect("there is always a membership").1
    }

    /// The membership as of this index, and the index of its entry.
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

    /// The term in which this replica is leader, even if it may not serve yet.
    pub fn leads(&self) -> Option<Term> {
        matches!(self.role, Role::Leader(_)).then_some(self.ballot.term)
    }

    pub fn lead(&self) -> Option<&Lead> {
        if let Role::Leader(lead) = &self.role { Some(lead) } else { None }
    }

    /// Whether this replica lacks entries that its leader has compacted, or has lost entries that
    /// it once had.
    pub fn is_left_behind(&self) -> bool {
        self.is_left_behind
    }

    /// The Raft invariant that was violated, if any, as by messages of another group. The replica
    /// must then stop.
    pub fn broken(&self) -> Option<&'static str> {
        self.broken
    }

    fn lose_patience_anew(&mut self) {
        // SplitMix64.
        self.chance = self.chance.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut drawn = (self.chance ^ (self.chance >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        drawn = (drawn ^ (drawn >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        self.patience = self.times.silence + (drawn ^ (drawn >> 31)) % (self.times.patience_max - self.times.silence);
        if self.is_slow {
            self.patience += self.times.patience_max;
        }
        (self.waited, self.vote_grace) = (0, 0);
    }

    /// Becomes a follower if `term` is newer. The leader of that term will announce itself.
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

/// The maximum size of the entries in one write.
const WRITE_WEIGHT_MAX: u64 = 16 << 20;
