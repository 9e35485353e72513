//! The output queue: one connection's replies, in request order.
//!
//! Guards: a reply that waits for its write to become durable delays all later replies, but not
//! their execution. Pipelined writes are submitted together and share a group commit.

use std::collections::VecDeque;

use corering_engine::{CommitTs, Error, Pending, ShardId};
use corering_resp::{Form, Reply};

use super::cell::Answer;
use super::errors::CommandError;
use super::shard_set::ShardSet;
use super::together::{Before, Joined};

/// Above this, replies are sent before more requests are run.
pub const FULL_BYTES: usize = 256 << 10;
/// Maximum number of pending replies. At the limit they are awaited before more requests run.
const WAITING_MAX: usize = 1024;
/// Maximum bytes of values in flight to shards.
const SUBMITTED_BYTES_MAX: usize = 4 << 20;
/// Size charged for a read that is queued behind writes, whose real size is not known yet.
pub const UNKNOWN_BYTES: usize = 256 << 10;
/// Maximum buffer capacity that an idle connection keeps.
const IDLE_CAPACITY_MAX: usize = 16 << 10;

/// An in-flight write, whose result determines the reply.
pub enum Waiting {
    /// `OK`.
    Stored(Pending<CommitTs>),
    /// 1 if the key existed.
    Deleted(Pending<bool>),
    Answer(Pending<Answer>),
    /// Part of a batch.
    Joined(Joined),
}

impl Waiting {
    /// Whether the write has already completed and is visible to all clients.
    #[inline(always)]
    fn is_done(&self) -> bool {
        match self {
            Waiting::Stored(pending) => pending.is_ready(),
            Waiting::Deleted(pending) => pending.is_ready(),
            Waiting::Answer(pending) => pending.is_ready(),
            Waiting::Joined(_) => false,
        }
    }

    fn has_place(&self) -> bool {
        match self {
            Waiting::Stored(pending) => pending.has_place(),
            Waiting::Deleted(pending) => pending.has_place(),
            Waiting::Answer(pending) => pending.has_place(),
            // Later commands check all batches for this; see `Batcher::could_be_overtaken`.
            Waiting::Joined(_) => true,
        }
    }

    async fn answer(self) -> Result<Answer, Error> {
        match self {
            Waiting::Stored(pending) => pending.await.map(|_| Answer::Ok),
            Waiting::Deleted(pending) => pending.await.map(|existed| Answer::Integer(i64::from(existed))),
            Waiting::Answer(pending) => pending.await,
            Waiting::Joined(joined) => joined.answer().await,
        }
    }
}

struct Entry {
    waiting: Waiting,
    form: Form,
    /// The client wants no reply.
    muted: bool,
    /// Bytes of `staged` that precede this reply.
    staged: usize,
    command: u32,
}

pub struct Output {
    /// Replies that are ready to send.
    ready: Vec<u8>,
    /// Replies queued behind the first pending one.
    staged: Vec<u8>,
    /// Bytes of `staged` that were already moved to `ready`.
    moved: usize,
    waiting: VecDeque<Entry>,
    /// Shards with an in-flight write of this connection, which other clients may not see yet.
    shards: ShardSet,
    submitted_bytes: usize,
    /// A reply has been pending since the queue was last settled.
    has_waited: bool,
    /// Some pending replies belong to batches.
    joined: bool,
    /// Some unbatched commands did not complete immediately.
    apart: bool,
    /// A pending operation could be overtaken, so nothing more is submitted until it completes.
    comes_again: bool,
    /// The current command's index in the command table.
    pub command: u32,
}

/// A command that failed after it had been counted.
pub struct Failed {
    pub error: CommandError,
    pub command: u32,
}

impl Output {
    pub fn new(shard_count: u16) -> Output {
        Output {
            ready: Vec::new(),
            staged: Vec::new(),
            moved: 0,
            waiting: VecDeque::new(),
            shards: ShardSet::with_room_for(shard_count),
            apart: false,
            submitted_bytes: 0,
            has_waited: false,
            joined: false,
            comes_again: false,
            command: u32::MAX,
        }
    }

    /// The buffer for the next reply.
    pub fn buffer(&mut self) -> &mut Vec<u8> {
        if self.waiting.is_empty() { &mut self.ready } else { &mut self.staged }
    }

    #[inline(always)]
    pub fn push(
        &mut self,
        shards: impl Iterator<Item = ShardId>,
        waiting: Waiting,
        muted: bool,
        form: Form,
        bytes: usize,
    ) {
        if !waiting.is_done() {
            shards.for_each(|shard| self.shards.insert(shard));
            let joined = matches!(waiting, Waiting::Joined(_));
            self.joined |= joined;
            self.apart |= !joined;
        }
        self.comes_again |= !waiting.has_place();
        self.has_waited = true;
        self.submitted_bytes += bytes;
        self.waiting.push_back(Entry { waiting, form, muted, staged: self.staged.len(), command: self.command });
    }

    /// Whether this connection has an unacknowledged write on `shard`.
    pub fn waits_on(&self, shard: impl FnOnce() -> ShardId) -> bool {
        !self.waiting.is_empty() && self.shards.contains(shard())
    }

    /// The shards with in-flight writes of this connection. Its writes to other shards must be
    /// ordered behind these too.
    pub fn under_way(&self) -> Option<&ShardSet> {
        (!self.waiting.is_empty()).then_some(&self.shards)
    }

    /// The in-flight work that the next command must be ordered behind.
    pub fn before(&self) -> Before<'_> {
        let joined = match self.waiting.back() {
            Some(Entry { waiting: Waiting::Joined(joined), .. }) => Some(joined),
            _ => None,
        };
        Before { shards: self.under_way(), joined }
    }

    /// Whether an unbatched command may still be pending.
    pub fn has_apart(&self) -> bool {
        self.apart
    }

    /// Whether a batched command may still be pending.
    pub fn has_joined(&self) -> bool {
        self.joined
    }

    /// Number of pending replies.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub fn is_settled(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Whether no reply is pending and the state of earlier pending replies has been reset.
    pub fn is_at_rest(&self) -> bool {
        !self.has_waited
    }

    /// Whether the pending replies must be awaited before more commands are submitted.
    pub fn must_settle(&self) -> bool {
        self.comes_again
            || self.waiting.len() >= WAITING_MAX
            || self.submitted_bytes >= SUBMITTED_BYTES_MAX
            || self.staged.len() >= FULL_BYTES
    }

    pub fn is_full(&self) -> bool {
        self.ready.len() >= FULL_BYTES
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Bytes of replies held.
    pub fn len(&self) -> usize {
        self.ready.len() + self.staged.len() - self.moved
    }

    pub fn capacity(&self) -> usize {
        self.ready.capacity() + self.staged.capacity() + self.waiting.capacity() * size_of::<Entry>()
    }

    /// Awaits the first pending reply and writes it. Returns `None` if no reply is pending.
    pub async fn settle_one(&mut self) -> Option<Result<(), Failed>> {
        let Some(entry) = self.waiting.pop_front() else {
            self.settled();
            return None;
        };
        let Entry { waiting, form, muted, staged, command } = entry;
        self.move_staged(staged);
        let answer = waiting.answer().await.unwrap_or_else(|error| Answer::Failed(error.into()));
        // An error is written here, and returned so that it is counted.
        Some(self.write(answer, form, muted).map_err(|error| Failed { error, command }))
    }

    /// Writes the leading batched replies that have completed without error, until the buffer is
    /// full. Returns their number.
    pub fn settle_ready(&mut self) -> usize {
        let mut count = 0;
        while !self.is_full()
            && let Some(Entry { waiting: Waiting::Joined(joined), form, muted, staged, .. }) = self.waiting.front()
        {
            let (form, muted, staged) = (*form, *muted, *staged);
            if joined.is_stored() && !muted && staged == self.moved {
                Reply::new(&mut self.ready, form).ok();
            } else {
                let Some(answer) = joined.is_stored().then_some(Answer::Ok).or_else(|| joined.now()) else { break };
                self.move_staged(staged);
                let written = self.write(answer, form, muted);
                debug_assert!(written.is_ok(), "errors are left to settle_one");
            }
            self.waiting.pop_front();
            count += 1;
        }
        count
    }

    fn write(&mut self, answer: Answer, form: Form, muted: bool) -> Result<(), CommandError> {
        let mut void = Vec::new();
        answer.write(&mut Reply::new(if muted { &mut void } else { &mut self.ready }, form))
    }

    fn move_staged(&mut self, until: usize) {
        let part = self.staged.get(self.moved..until).unwrap_or_default();
        self.ready.extend_from_slice(part);
        self.moved = until;
    }

    fn settled(&mut self) {
        self.move_staged(self.staged.len());
        self.staged.clear();
        self.moved = 0;
        self.shards.clear();
        self.submitted_bytes = 0;
        self.has_waited = false;
        self.joined = false;
        self.apart = false;
        self.comes_again = false;
    }

    /// Takes the bytes to send. Return the buffer with [`OutputQueue::restore`].
    pub fn take_ready(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.ready)
    }

    pub fn restore(&mut self, mut buffer: Vec<u8>) {
        if self.ready.is_empty() && buffer.capacity() <= IDLE_CAPACITY_MAX {
            buffer.clear();
            self.ready = buffer;
        }
    }

    /// Frees memory that an idle connection does not need.
    pub fn rest(&mut self) {
        if self.staged.capacity() > IDLE_CAPACITY_MAX {
            self.staged = Vec::new();
        }
        if self.waiting.capacity() > 64 {
            self.waiting = VecDeque::new();
        }
    }
}
