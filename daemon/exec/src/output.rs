//! The output queue: one connection's replies, in request order.
//!
//! Guards: a reply that waits for its write to become durable delays all later replies, but not
//! their execution. Pipelined writes are submitted together and share a group commit.

use std::collections::VecDeque;

use corering_engine::{CommitTs, Error, Pending, ShardId};
use corering_resp::{Reply, ReplyFormat};

use super::batcher::{BatchTicket, Predecessors};
use super::cell::Response;
use super::errors::CommandError;
use super::shard_set::ShardSet;

/// Above this, replies are sent before more requests are run.
pub const FULL_BYTES: usize = 256 << 10;
/// Maximum number of pending replies. At the limit they are awaited before more requests run.
const PENDING_MAX: usize = 1024;
/// Maximum bytes of values in flight to shards.
const SUBMITTED_BYTES_MAX: usize = 4 << 20;
/// Size charged for a read that is queued behind writes, whose real size is not known yet.
pub const UNKNOWN_BYTES: usize = 256 << 10;
/// Maximum buffer capacity that an idle connection keeps.
const IDLE_CAPACITY_MAX: usize = 16 << 10;

/// An in-flight write, whose result determines the reply.
pub enum PendingReply {
    /// `OK`.
    Stored(Pending<CommitTs>),
    /// 1 if the key existed.
    Deleted(Pending<bool>),
    Response(Pending<Response>),
    /// Part of a batch.
    Batched(BatchTicket),
}

impl PendingReply {
    /// Whether the write has already completed and is visible to all clients.
    #[inline(always)]
    fn is_done(&self) -> bool {
        match self {
            PendingReply::Stored(pending) => pending.is_ready(),
            PendingReply::Deleted(pending) => pending.is_ready(),
            PendingReply::Response(pending) => pending.is_ready(),
            PendingReply::Batched(_) => false,
        }
    }

    fn is_ordered(&self) -> bool {
        match self {
            PendingReply::Stored(pending) => pending.has_place(),
            PendingReply::Deleted(pending) => pending.has_place(),
            PendingReply::Response(pending) => pending.has_place(),
            // Later commands check all batches for this; see `Batcher::could_be_overtaken`.
            PendingReply::Batched(_) => true,
        }
    }

    async fn response(self) -> Result<Response, Error> {
        match self {
            PendingReply::Stored(pending) => pending.await.map(|_| Response::Ok),
            PendingReply::Deleted(pending) => pending.await.map(|existed| Response::Integer(i64::from(existed))),
            PendingReply::Response(pending) => pending.await,
            PendingReply::Batched(ticket) => ticket.response().await,
        }
    }
}

struct Entry {
    waiting: PendingReply,
    form: ReplyFormat,
    /// The client wants no reply.
    muted: bool,
    /// Bytes of `staged` that precede this reply.
    staged: usize,
    command: u32,
}

pub struct OutputQueue {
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
    has_batched: bool,
    /// Some unbatched commands did not complete immediately.
    has_unbatched: bool,
    /// A pending operation could be overtaken, so nothing more is submitted until it completes.
    can_be_overtaken: bool,
    /// The current command's index in the command table.
    pub command: u32,
}

/// A command that failed after it had been counted.
pub struct FailedCommand {
    pub error: CommandError,
    pub command: u32,
}

impl OutputQueue {
    pub fn new(shard_count: u16) -> OutputQueue {
        OutputQueue {
            ready: Vec::new(),
            staged: Vec::new(),
            moved: 0,
            waiting: VecDeque::new(),
            shards: ShardSet::with_capacity(shard_count),
            has_unbatched: false,
            submitted_bytes: 0,
            has_waited: false,
            has_batched: false,
            can_be_overtaken: false,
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
        waiting: PendingReply,
        muted: bool,
        form: ReplyFormat,
        bytes: usize,
    ) {
        if !waiting.is_done() {
            shards.for_each(|shard| self.shards.insert(shard));
            let is_batched = matches!(waiting, PendingReply::Batched(_));
            self.has_batched |= is_batched;
            self.has_unbatched |= !is_batched;
        }
        self.can_be_overtaken |= !waiting.is_ordered();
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
    pub fn in_flight_shards(&self) -> Option<&ShardSet> {
        (!self.waiting.is_empty()).then_some(&self.shards)
    }

    /// The in-flight work that the next command must be ordered behind.
    pub fn predecessors(&self) -> Predecessors<'_> {
        let ticket = match self.waiting.back() {
            Some(Entry { waiting: PendingReply::Batched(ticket), .. }) => Some(ticket),
            _ => None,
        };
        Predecessors { shards: self.in_flight_shards(), ticket }
    }

    /// Whether an unbatched command may still be pending.
    pub fn has_unbatched(&self) -> bool {
        self.has_unbatched
    }

    /// Whether a batched command may still be pending.
    pub fn has_batched(&self) -> bool {
        self.has_batched
    }

    /// Number of pending replies.
    pub fn pending_count(&self) -> usize {
        self.waiting.len()
    }

    pub fn is_settled(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Whether no reply is pending and the state of earlier pending replies has been reset.
    pub fn is_idle(&self) -> bool {
        !self.has_waited
    }

    /// Whether the pending replies must be awaited before more commands are submitted.
    pub fn must_settle(&self) -> bool {
        self.can_be_overtaken
            || self.waiting.len() >= PENDING_MAX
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
    pub async fn settle_one(&mut self) -> Option<Result<(), FailedCommand>> {
        let Some(entry) = self.waiting.pop_front() else {
            self.reset_pending();
            return None;
        };
        let Entry { waiting, form, muted, staged, command } = entry;
        self.move_staged(staged);
        let response = waiting.response().await.unwrap_or_else(|error| Response::Failed(error.into()));
        // An error is written here, and returned so that it is counted.
        Some(self.write(response, form, muted).map_err(|error| FailedCommand { error, command }))
    }

    /// Writes the leading batched replies that have completed without error, until the buffer is
    /// full. Returns their number.
    #[inline]
    pub fn settle_ready(&mut self) -> usize {
        let mut count = 0;
        while !self.is_full()
            && let Some(Entry { waiting: PendingReply::Batched(ticket), form, muted, staged, .. }) =
                self.waiting.front()
        {
            let (form, muted, staged) = (*form, *muted, *staged);
            if ticket.is_stored() && !muted && staged == self.moved {
                Reply::new(&mut self.ready, form).ok();
            } else {
                let Some(response) = ticket.is_stored().then_some(Response::Ok).or_else(|| ticket.try_take_response())
                else {
                    break;
                };
                self.move_staged(staged);
                let written = self.write(response, form, muted);
                debug_assert!(written.is_ok(), "errors are left to settle_one");
            }
            self.waiting.pop_front();
            count += 1;
        }
        count
    }

    fn write(&mut self, response: Response, form: ReplyFormat, muted: bool) -> Result<(), CommandError> {
        let mut discarded = Vec::new();
        response.write(&mut Reply::new(if muted { &mut discarded } else { &mut self.ready }, form))
    }

    #[inline(always)]
    fn move_staged(&mut self, until: usize) {
        let part = self.staged.get(self.moved..until).unwrap_or_default();
        self.ready.extend_from_slice(part);
        self.moved = until;
    }

    fn reset_pending(&mut self) {
        self.move_staged(self.staged.len());
        self.staged.clear();
        self.moved = 0;
        self.shards.clear();
        self.submitted_bytes = 0;
        self.has_waited = false;
        self.has_batched = false;
        self.has_unbatched = false;
        self.can_be_overtaken = false;
    }

    /// Takes the bytes to send. Return the buffer with [`OutputQueue::restore`].
    pub fn take_ready(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.ready)
    }

    /// Discards the bytes to send after the first `len`.
    pub fn truncate_ready(&mut self, len: usize) {
        self.ready.truncate(len);
    }

    #[inline]
    pub fn restore(&mut self, mut buffer: Vec<u8>) {
        if self.ready.is_empty() && buffer.capacity() <= IDLE_CAPACITY_MAX {
            buffer.clear();
            self.ready = buffer;
        }
    }

    /// Frees memory that an idle connection does not need.
    #[inline]
    pub fn shrink(&mut self) {
        if self.staged.capacity() > IDLE_CAPACITY_MAX {
            self.staged = Vec::new();
        }
        if self.waiting.capacity() > 64 {
            self.waiting = VecDeque::new();
        }
    }
}
