//! The state that both algorithms keep: the log, the hard state, and the writes and messages that
//! are pending.
//!
//! Guards: a message that promises something leaves only after the write that makes it true.

use corering_base::canary::{Canary, planted};

use super::{Entry, InitialState, Membership, Message, Payload, RaftLog, Timeouts};
use crate::{LogId, LogIndex, ReplicaId, Term};

/// The maximum size of the entries in one write.
const WRITE_BYTES_MAX: u64 = 16 << 20;
/// The maximum size of the entries in one message, unless a single entry is larger.
pub(super) const MESSAGE_BYTES_MAX: u64 = 1 << 20;
/// Flow control: limits on the unacknowledged entries in flight to one follower.
pub(super) const IN_FLIGHT_BYTES_MAX: u64 = 4 << 20;
pub(super) const IN_FLIGHT_ENTRIES_MAX: u64 = 256;

/// The current term and vote. They must be durable before a vote is sent.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct HardState {
    pub term: Term,
    pub vote: Option<ReplicaId>,
}

/// A write in flight.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct InFlightWrite {
    hard_state: HardState,
    /// Up to this index, the log still equals what the write contains.
    through: LogIndex,
    /// Messages to send once the write is durable.
    on_durable: Vec<(ReplicaId, Message)>,
}

/// The next state to persist. All of it must be durable before it is reported as written.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct WriteRequest {
    /// Written first, if it changed.
    pub hard_state: Option<HardState>,
    /// The entries follow `prev`, and replace everything that the log has after it.
    pub prev: LogId,
    pub entries: Vec<Entry>,
    pub commit_index: LogIndex,
}

pub(super) struct ReplicaState {
    pub id: ReplicaId,
    pub timeouts: Timeouts,
    pub hard_state: HardState,
    pub log: RaftLog,
    pub commit_index: LogIndex,
    /// The local log is durable up to this index.
    pub durable_index: LogIndex,
    durable_hard_state: HardState,
    /// Entries up to this index were submitted for writing. Truncation lowers it.
    submitted_index: LogIndex,
    submitted_hard_state: HardState,
    in_flight: Option<InFlightWrite>,
    /// Entries after this index can be read from disk, even if they are no longer in memory.
    pub on_disk_after: LogIndex,
    /// Replicas that need such entries, each with the last index that it has.
    pub disk_reads: Vec<(ReplicaId, LogIndex)>,
    /// Memberships by the index of their entry, from the oldest that a truncation could restore.
    pub configs: Vec<(LogIndex, Membership)>,
    pub outbox: Vec<(ReplicaId, Message)>,
    /// Messages to send once all state that is pending now is durable.
    after_write: Vec<(ReplicaId, Message)>,
    pub violation: Option<&'static str>,
}

impl ReplicaState {
    pub fn new(initial: InitialState) -> ReplicaState {
        let InitialState { id, mut hard_state, config, log, commit_index, timeouts, .. } = initial;
        // Entries in the log came from a leader of their term, so the term is at least that.
        if log.last().term > hard_state.term {
            hard_state = HardState { term: log.last().term, vote: None };
        }
        let mut configs = vec![config];
        let first = log.compacted().index.next();
        for index in (first.max(configs[0].0.next()).0..=log.last_index().0).map(LogIndex) {
            if let Some(Entry { payload: Payload::Membership(config), .. }) = log.entry(index) {
                configs.push((index, config.clone()));
            }
        }
        let last = log.last_index();
        ReplicaState {
            id,
            timeouts,
            hard_state,
            // The first membership was saved by a compaction, so it is committed.
            commit_index: commit_index.max(configs[0].0).clamp(log.compacted().index, last),
            log,
            durable_index: last,
            durable_hard_state: hard_state,
            submitted_index: last,
            submitted_hard_state: hard_state,
            in_flight: None,
            on_disk_after: LogIndex(u64::MAX),
            disk_reads: Vec::new(),
            configs,
            outbox: Vec::new(),
            after_write: Vec::new(),
            violation: None,
        }
    }

    /// Queues a message, behind the pending writes if it depends on them.
    pub fn send(&mut self, to: ReplicaId, message: Message) {
        let waits = match message {
            Message::RequestVote { .. }
            | Message::VoteGranted { .. }
            | Message::Prepare { .. }
            | Message::Promise { .. } => !planted(Canary::VoteBeforeDisk),
            Message::AppendAccepted { .. } => !planted(Canary::AcceptAppendBeforeDisk),
            // raft-rs elects a sole voter at once. After a crash it would use the same term again.
            Message::AppendEntries { .. } => !self.is_vote_durable(),
            Message::PreVote { .. }
            | Message::PreVoteGranted { .. }
            | Message::VoteRejected { .. }
            | Message::StaleTerm { .. }
            | Message::Heartbeat { .. }
            | Message::HeartbeatReply { .. }
            | Message::AppendRejected { .. }
            | Message::LogCompacted { .. }
            | Message::TimeoutNow { .. }
            | Message::Fetch { .. }
            | Message::Suffix { .. } => false,
        };
        if waits { &mut self.after_write } else { &mut self.outbox }.push((to, message));
    }

    /// Sends `PreVote` to the other voters of the membership as of `index`.
    pub fn send_pre_votes(&mut self, index: LogIndex) {
        let committed =
            LogId { term: self.log.term_at(self.commit_index).unwrap_or_default(), index: self.commit_index };
        let message = Message::PreVote { term: self.next_term(), last: self.log.last(), committed };
        self.other_voters(index).into_iter().for_each(|id| self.send(id, message.clone()));
    }

    /// For a leader that has lost its vote: asks a voter with a complete log to take over. Without
    /// one, the others elect a leader after the election timeout.
    pub fn name_successor(&mut self, match_indexes: &[(ReplicaId, LogIndex)]) {
        let is_ready =
            |(id, index): &&(ReplicaId, LogIndex)| *index == self.log.last_index() && self.config().is_voter(*id);
        if let Some((id, _)) = match_indexes.iter().find(is_ready) {
            self.send(*id, Message::TimeoutNow { term: self.hard_state.term });
        }
    }

    /// Asks for the entries after `after` to be read from disk and sent to a follower.
    pub fn request_disk_read(&mut self, id: ReplicaId, after: LogIndex) {
        self.disk_reads.retain(|(other, _)| *other != id);
        self.disk_reads.push((id, after));
    }

    pub fn next_term(&self) -> Term {
        Term(self.hard_state.term.0 + 1)
    }

    pub fn durable_term(&self) -> Term {
        self.durable_hard_state.term
    }

    pub fn is_vote_durable(&self) -> bool {
        self.durable_hard_state == self.hard_state || planted(Canary::VoteBeforeDisk)
    }

    pub fn is_disk_idle(&self) -> bool {
        self.in_flight.is_none() && !self.has_pending_write()
    }

    pub fn has_pending_write(&self) -> bool {
        let is_new = self.hard_state != self.submitted_hard_state
            || self.submitted_index < self.log.last_index()
            || !self.after_write.is_empty();
        is_new && self.in_flight.is_none()
    }

    /// Returns the next state to persist, unless a write is in flight or nothing is pending.
    pub fn take_write(&mut self) -> Option<WriteRequest> {
        if !self.has_pending_write() {
            return None;
        }
        let hard_state = (self.hard_state != self.submitted_hard_state).then_some(self.hard_state);
        let entries = self.log.entries_after(self.submitted_index, WRITE_BYTES_MAX);
        let prev =
            LogId { term: self.log.term_at(self.submitted_index).unwrap_or_default(), index: self.submitted_index };
        self.submitted_index = LogIndex(self.submitted_index.0 + entries.len() as u64);
        self.submitted_hard_state = self.hard_state;
        // Acknowledgements of later entries wait for the write of those entries.
        let after_write = std::mem::take(&mut self.after_write);
        let (on_durable, after_write) =
            after_write.into_iter().partition(|(_, message)| self.is_covered_by_write(message));
        self.after_write = after_write;
        self.in_flight = Some(InFlightWrite { hard_state: self.hard_state, through: self.submitted_index, on_durable });
        Some(WriteRequest { hard_state, prev, entries, commit_index: self.commit_index })
    }

    /// Whether a message acknowledges only entries that were submitted for writing.
    fn is_covered_by_write(&self, message: &Message) -> bool {
        !matches!(message, Message::AppendAccepted { through, .. } if *through > self.submitted_index)
    }

    /// Records that the write in flight is durable. Returns false if there was none.
    pub fn finish_write(&mut self) -> bool {
        let Some(in_flight) = self.in_flight.take() else { return false };
        self.durable_index = self.durable_index.max(in_flight.through);
        self.durable_hard_state = in_flight.hard_state;
        self.outbox.extend(in_flight.on_durable);
        true
    }

    pub fn compact(&mut self, through: LogIndex) {
        self.log.compact(through);
        let compacted = self.log.compacted().index;
        let effective = self.configs.partition_point(|(index, _)| *index <= compacted);
        self.configs.drain(..effective.saturating_sub(1));
    }

    /// Entries after this index can be sent, from memory or from disk.
    pub fn retained_after(&self) -> LogIndex {
        self.on_disk_after.min(self.log.compacted().index)
    }

    /// The latest membership in the log, committed or not.
    pub fn config(&self) -> &Membership {
        &self.configs.last().expect("there is always a membership").1
    }

    /// The membership as of this index, and the index of its entry.
    pub fn config_at(&self, index: LogIndex) -> &(LogIndex, Membership) {
        let later = self.configs.partition_point(|(at, _)| *at <= index);
        &self.configs[later.saturating_sub(1)]
    }

    /// The voters as of this index, without this replica.
    pub fn other_voters(&self, index: LogIndex) -> Vec<ReplicaId> {
        let (_, config) = self.config_at(index);
        config.all_members().map(|member| member.id).filter(|id| *id != self.id && config.is_voter(*id)).collect()
    }

    /// Whether a log that has `prev` matches this one up to there. All logs agree on committed
    /// entries.
    pub fn matches(&self, prev: LogId) -> bool {
        prev.index <= self.commit_index || self.log.contains(prev)
    }

    /// Stores an entry at `index`, in place of all entries from there on.
    pub fn put_entry(&mut self, index: LogIndex, entry: Entry) {
        if index <= self.log.last_index() {
            if planted(Canary::KeepConflict) {
                return;
            }
            self.truncate_from(index);
        }
        if let Payload::Membership(config) = &entry.payload {
            self.configs.push((index, config.clone()));
        }
        self.log.push(entry);
    }

    fn truncate_from(&mut self, index: LogIndex) {
        self.log.truncate_from(index);
        let last = self.log.last_index();
        self.durable_index = self.durable_index.min(last);
        self.submitted_index = self.submitted_index.min(last);
        if let Some(in_flight) = &mut self.in_flight {
            in_flight.through = in_flight.through.min(last);
        }
        self.after_write
            .retain(|(_, message)| !matches!(message, Message::AppendAccepted { through, .. } if *through > last));
        let kept = self.configs.partition_point(|(at, _)| *at <= last);
        self.configs.truncate(kept.max(1));
    }
}
