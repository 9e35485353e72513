//! The command executor: runs one client's key commands and queues their replies in command order.
//!
//! Guards: a read sees the same client's earlier writes on that shard, even unacknowledged ones,
//! because it is queued behind them. Other clients see a client's writes in command order, across
//! all shards, and at `sync` no crash keeps a later write without an earlier one
//! (docs/internals/commits.md).
//! Does not: wait. Work that must yield is returned to the connection's task, which continues it.

use std::rc::Rc;
use std::sync::Arc;

use corering_engine::{ColdRange, Durability, Error, Expiry, Guard, Keys, OnMiss, Pending, ShardId, Tx};
use corering_resp::{Reply, Request};

use super::batch_ops::BatchOp;
use super::batcher::{BYTES_MAX, Batcher, BatchingPolicy, Pairs, Placement, batchable_bytes};
use super::cell::Response;
use super::cold_pages::cold_pages;
use super::context::CommandContext;
use super::errors::{CommandError, CommandResult};
use super::events::Event;
use super::key_view::{HASH, KeyView};
use super::long_reads::{can_stream, exceeds_receipt};
use super::operation::{Notification, Operation};
use super::output::{OutputQueue, PendingReply, UNKNOWN_BYTES};
use super::scan::KeyVisitor;
use super::service_call::CallKind;
use super::work::{CollectionUpdate, RangeRead, ReadFn, Work, WorkKind, build_op, pairs};

/// Bytes charged for a collection update, on top of the request's size. This limits a batch to
/// about 300 updates, so that it does not hold its shard for long.
const COLLECTION_BYTES: usize = 160;
/// Bytes charged for the reply of a receive or claim. A pipeline has up to 64 of them in flight.
const FETCH_BYTES: usize = UNKNOWN_BYTES / 4;
/// Number of keys to read between yields.
pub const READS_PER_YIELD: usize = 128;
/// Bytes of large values that are loaded before an operation on several keys.
const PROBED_BYTES_MAX: usize = 4 << 20;
/// Number of collection entries to reply between yields.
pub const ENTRIES_PER_YIELD: u64 = 512;
/// Bytes of a long reply that are written between yields.
pub const CHUNK_BYTES: usize = 1 << 20;

pub struct CommandExecutor {
    pub ctx: CommandContext,
    pub output: OutputQueue,
    pub batcher: Rc<Batcher>,
    /// The client wants no reply to the current command.
    pub muted: bool,
    /// Scratch buffer for muted replies.
    pub discarded: Vec<u8>,
    /// While set, replies go here instead of to the client.
    captured: Option<Vec<u8>>,
    /// The current request follows others in a pipeline.
    pub pipelined: bool,
    pub batching: BatchingPolicy,
    /// See [`Progress::Cold`].
    pub cold: Vec<ColdRange>,
    /// A command that may fill one key from others, such as RENAME, may be in flight.
    may_be_copying: bool,
}

/// How far the executor got with a command's work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    /// The work is done, or its reply is queued.
    Finished,
    /// The work must yield. The connection's task continues it.
    Unfinished,
    /// Nothing was done. The work is run again once the executor's `cold` ranges are in memory.
    Cold,
}

/// How an operation is submitted and batched.
#[derive(Clone, Copy, Default)]
struct SubmitOptions {
    /// The request's size in bytes, if it is batched.
    batch_bytes: Option<usize>,
    shares_key: bool,
    is_read_only: bool,
    may_unblock: bool,
}

/// Whether the work would take a shortcut that cannot write a receipt.
fn would_skip_receipt(work: &Work<'_>, batch_bytes: Option<usize>) -> bool {
    match work.kind {
        WorkKind::Put(..) => batch_bytes.is_none(),
        WorkKind::Delete => true,
        _ => work.is_read_only() && !work.keys.all().is_empty(),
    }
}

impl CommandExecutor {
    pub fn new(ctx: CommandContext, batcher: Rc<Batcher>) -> CommandExecutor {
        CommandExecutor {
            output: OutputQueue::new(ctx.client.shard_count()),
            ctx,
            batcher,
            muted: false,
            discarded: Vec::new(),
            captured: None,
            pipelined: false,
            batching: BatchingPolicy::default(),
            cold: Vec::new(),
            may_be_copying: false,
        }
    }

    /// Starts capturing replies instead of sending them.
    pub fn capture(&mut self) {
        self.captured = Some(Vec::new());
    }

    /// Stops capturing and returns the captured replies.
    pub fn take_captured(&mut self) -> Vec<u8> {
        self.captured.take().unwrap_or_default()
    }

    /// The writer for the next reply.
    pub fn reply(&mut self) -> Reply<'_> {
        let form = self.ctx.form();
        Reply::new(self.context_and_buffer().1, form)
    }

    /// The command context, and the buffer for the next reply.
    fn context_and_buffer(&mut self) -> (&CommandContext, &mut Vec<u8>) {
        let buffer = if let Some(captured) = &mut self.captured {
            captured
        } else if self.muted {
            self.discarded.clear();
            &mut self.discarded
        } else {
            self.output.buffer()
        };
        (&self.ctx, buffer)
    }

    /// The request's size in bytes, if its work should be batched with others of its pipeline or
    /// thread.
    #[inline(always)]
    pub fn batch_bytes(&self, work: &Work<'_>, request: Request<'_>, is_short: bool) -> Option<usize> {
        // With nothing in flight, a read is answered at once. Marked writes must stay
        // distinguishable from other clients' writes.
        let runs_alone = self.output.is_settled() && work.is_read_only() || self.ctx.client.is_marked();
        if !work.guards.is_empty() || runs_alone {
            return None;
        }
        match &work.kind {
            WorkKind::PutAll(request) => self.put_batch_bytes(pairs(*request)),
            WorkKind::Respond(_) | WorkKind::Guards => None,
            // Only an unbatched put detects whether its key is new.
            WorkKind::Put(..) if self.ctx.settings.notify_keyspace_events.notifies_new() => None,
            WorkKind::Call(service) if is_short && !work.may_block() => {
                self.pipeline_batch_bytes(work.keys.first(), true, request).map(|len| len.max(service.call.bytes()))
            }
            WorkKind::Call(_) => None,
            _ if is_short => self.pipeline_batch_bytes(work.keys.only()?, work.shares_key, request),
            _ => None,
        }
    }

    /// The size in bytes of a single-key command, if it should be batched with others of its
    /// pipeline. The command writes at most that many bytes plus a number. Collection updates are
    /// also batched across connections, because one operation writes each page only once.
    #[inline(always)]
    fn pipeline_batch_bytes(&self, key: &[u8], shares_key: bool, request: Request<'_>) -> Option<usize> {
        let expects_more = self.pipelined || shares_key && self.batcher.has_several_connections();
        if !expects_more || !self.batching.should_batch() {
            return None;
        }
        // A client blocked on the key may need another shard in the same operation.
        if self.is_awaited(key) && !self.ctx.services.blocked_clients.extra_keys(self.ctx.keyspace, &[key]).is_empty() {
            return None;
        }
        let bytes = request.extent();
        (bytes <= BYTES_MAX / 2).then_some(bytes)
    }

    /// The size in bytes of these pairs, if they can be batched and more writes are likely to
    /// follow.
    fn put_batch_bytes<'a>(&self, pairs: impl Pairs<'a>) -> Option<usize> {
        // Only an unbatched put detects whether its key is new.
        let expects_more = (self.pipelined || self.batcher.has_several_connections())
            && !self.ctx.settings.notify_keyspace_events.notifies_new();
        expects_more.then(|| batchable_bytes(pairs)).flatten()
    }

    /// Runs or starts a command's work. The work is passed by reference, to avoid a move for each
    /// command.
    #[inline(always)]
    pub fn run(
        &mut self,
        work: &mut Work<'_>,
        batch_bytes: Option<usize>,
        on_miss: OnMiss,
    ) -> Result<Progress, CommandError> {
        self.try_run(work, batch_bytes, on_miss).or_else(|error| self.suspend_if_cold(error))
    }

    #[cold]
    fn suspend_if_cold(&mut self, error: CommandError) -> Result<Progress, CommandError> {
        let Some(cold) = error.cause().and_then(ColdRange::of) else { return Err(error) };
        self.cold.push(cold.clone());
        self.batcher.probing.record(true);
        Ok(Progress::Cold)
    }

    /// Whether an operation on these keys would wait for the disk while it holds their shards.
    #[inline(always)]
    fn is_cold(&mut self, work: &Work<'_>, on_miss: OnMiss) -> bool {
        self.batcher.probing.is_due() && on_miss == OnMiss::Fail && self.probe(work)
    }

    #[inline(never)]
    fn probe(&mut self, work: &Work<'_>) -> bool {
        let keys = work.keys.all();
        // Of the commands on several keys, the most common are deletes.
        let value_len_max = match work.kind {
            WorkKind::Delete => 0,
            _ if keys.len() > 1 => PROBED_BYTES_MAX / keys.len(),
            _ => usize::MAX,
        };
        self.cold =
            self.ctx.client.cold_ranges(self.ctx.keyspace, &keys[..keys.len().min(READS_PER_YIELD)], value_len_max);
        if self.cold.is_empty() && work.shares_key {
            self.cold = cold_pages(&self.ctx, work);
        }
        self.batcher.probing.record(!self.cold.is_empty());
        !self.cold.is_empty()
    }

    fn try_run(
        &mut self,
        work: &mut Work<'_>,
        batch_bytes: Option<usize>,
        on_miss: OnMiss,
    ) -> Result<Progress, CommandError> {
        if self.ctx.receipt.is_some() && would_skip_receipt(work, batch_bytes) {
            return Ok(self.run_with_receipt(work, batch_bytes, on_miss));
        }
        let key = work.keys.first();
        match &mut work.kind {
            WorkKind::Put(value, expiry) => {
                if batch_bytes.is_some() {
                    self.batch_puts(std::iter::once((key, *value)), *expiry);
                    return Ok(Progress::Finished);
                }
                if work.guards.is_empty()
                    && let Some(shard) = self.direct_write_shard(key)
                {
                    self.put_direct(shard, key, value, *expiry);
                    return Ok(Progress::Finished);
                }
            }
            WorkKind::PutAll(request) if batch_bytes.is_some() => {
                self.batch_puts(pairs(*request), Expiry::NEVER);
                return Ok(Progress::Finished);
            }
            WorkKind::Delete if batch_bytes.is_none() && work.guards.is_empty() => {
                if let Some(shard) = self.direct_write_shard(key) {
                    if self.is_cold(work, on_miss) {
                        return Ok(Progress::Cold);
                    }
                    self.delete_direct(shard, key);
                    return Ok(Progress::Finished);
                }
            }
            WorkKind::Read(f) if self.can_read_in_place(&work.guards, key) => {
                return self.read_in_place(key, *f, on_miss).map(|()| Progress::Finished);
            }
            WorkKind::Inspect(f) if self.can_read_in_place(&work.guards, key) => {
                return self.inspect_in_place(key, on_miss, f).map(|()| Progress::Finished);
            }
            WorkKind::InspectWithArgs(request, f) if self.can_read_in_place(&work.guards, key) => {
                return self
                    .inspect_in_place(key, on_miss, |found, reply| f(found, *request, reply))
                    .map(|()| Progress::Finished);
            }
            WorkKind::Range(request, entries) => {
                if !self.can_read_in_place(&work.guards, key) {
                    return Ok(Progress::Unfinished);
                }
                entries.is_large = !self.reply_small_range(key, *request, entries, on_miss)?;
                return Ok(if entries.is_large { Progress::Unfinished } else { Progress::Finished });
            }
            WorkKind::Visit(visit) if work.keys.only().is_some() && self.can_read_in_place(&work.guards, key) => {
                return self.visit_one(key, &mut **visit, on_miss).map(|()| Progress::Finished);
            }
            WorkKind::Call(service) if matches!(service.kind, CallKind::Wait(..)) => return Ok(Progress::Unfinished),
            WorkKind::OverAllKeys(_)
            | WorkKind::Visit(_)
            | WorkKind::Scan(_)
            | WorkKind::Block(_)
            | WorkKind::Flush(_) => return Ok(Progress::Unfinished),
            WorkKind::Respond(response) => {
                return match std::mem::replace(response, Response::Null) {
                    Response::Failed(error) => Err(error),
                    response => response.write(&mut self.reply()).map(|()| Progress::Finished),
                };
            }
            WorkKind::Guards if !work.guards.is_empty() => {
                return Err(CommandError::fixed(
                    "ERR GUARD must precede a non-blocking command that writes keys, or be used between MULTI and EXEC",
                ));
            }
            _ => {}
        }
        Ok(self.run_unless_cold(work, batch_bytes, on_miss))
    }

    /// Leaves a read unfinished if its reply may be too long for a receipt.
    #[inline(never)]
    fn run_with_receipt(&mut self, work: &mut Work<'_>, batch_bytes: Option<usize>, on_miss: OnMiss) -> Progress {
        if !can_stream(work) {
            return self.run_unless_cold(work, batch_bytes, on_miss);
        }
        if self.is_cold(work, on_miss) {
            return Progress::Cold;
        }
        self.may_be_copying &= !self.output.is_settled();
        if !self.may_be_copying && self.try_read_with_receipt(work, batch_bytes) {
            Progress::Finished
        } else {
            Progress::Unfinished
        }
    }

    /// Runs a read that could be streamed, if it needs a receipt and its reply fits into one.
    pub fn try_read_with_receipt(&mut self, work: &mut Work<'_>, batch_bytes: Option<usize>) -> bool {
        let fits = self.ctx.receipt.is_some() && can_stream(work) && !exceeds_receipt(&self.ctx, work);
        if fits {
            self.may_be_copying = false;
            self.run_as_op(work, batch_bytes);
        }
        fits
    }

    #[inline(always)]
    fn run_unless_cold(&mut self, work: &mut Work<'_>, batch_bytes: Option<usize>, on_miss: OnMiss) -> Progress {
        let reads_keys = !matches!(work.kind, WorkKind::Put(..) | WorkKind::PutAll(_) | WorkKind::Call(_));
        if reads_keys && self.is_cold(work, on_miss) {
            return Progress::Cold;
        }
        self.run_as_op(work, batch_bytes);
        Progress::Finished
    }

    /// Runs the work as an atomic operation over its keys.
    fn run_as_op(&mut self, work: &mut Work<'_>, batch_bytes: Option<usize>) {
        let is_read_only = work.is_read_only();
        let submit_options = SubmitOptions {
            batch_bytes,
            shares_key: work.shares_key || is_read_only,
            is_read_only: is_read_only && self.ctx.receipt.is_none(),
            may_unblock: work.may_unblock,
        };
        let update = match work.kind {
            WorkKind::UpdateWithArgs(request, run) => Some((request, CollectionUpdate { run, prefetch: None })),
            WorkKind::UpdateEntries(request, update) => Some((request, *update)),
            _ => None,
        };
        if let (Some(len), Some((request, update))) = (batch_bytes, update) {
            let (key, keyspace, notifies) = (request.arg(1), self.ctx.keyspace, self.ctx.notifies());
            let op = BatchOp::Update { request, update, keyspace, notifies, may_unblock: work.may_unblock };
            return self.batch_op(key, len, key.len(), submit_options, op);
        }
        let keys = &*work.keys.all();
        let bytes = match &work.kind {
            WorkKind::Atomic(_, bytes) => *bytes,
            WorkKind::Call(service) if matches!(service.kind, CallKind::Fetch) => FETCH_BYTES,
            WorkKind::Call(service) => service.call.bytes(),
            WorkKind::PutAll(request) => pairs(*request).map(|(_, value)| value.len()).sum(),
            _ if is_read_only => UNKNOWN_BYTES,
            _ => work.keys.first().len(),
        };
        self.may_be_copying |= keys.len() > 1 && matches!(work.kind, WorkKind::Atomic(..));
        let kind = std::mem::replace(&mut work.kind, WorkKind::Guards);
        let op = build_op(kind, keys, work.may_unblock, &self.ctx);
        self.submit(keys, bytes, submit_options, std::mem::take(&mut work.guards), op);
    }

    /// Replies with a range of a collection if it is small, or could shrink during the reply.
    /// Otherwise writes nothing and returns false.
    pub fn reply_small_range(
        &mut self,
        key: &[u8],
        request: Request<'_>,
        entries: &RangeRead,
        on_miss: OnMiss,
    ) -> Result<bool, CommandError> {
        let RangeRead { value_type, find, shape, .. } = *entries;
        let before = self.context_and_buffer().1.len();
        let is_complete = self.inspect_in_place(key, on_miss, |found, reply| {
            found.with_collection(value_type, |collection| {
                let range = find(collection, request)?;
                // Fields that expire during the reply would be missing after its header has
                // announced their number.
                let may_shrink = value_type == HASH && collection.trees() > value_type.trees;
                if range.len() as u64 > ENTRIES_PER_YIELD && !may_shrink {
                    return Ok(false);
                }
                (shape.header)(reply, range.len());
                if may_shrink {
                    return shape.write(collection, &range, reply).map(|()| true);
                }
                // Half of the smallest `reply-memory-max`, which must not apply to a reply that can be streamed.
                Ok(shape.write_first(collection, &range, CHUNK_BYTES / 2, reply)? == range.len() as u64)
            })
        })?;
        if !is_complete {
            self.context_and_buffer().1.truncate(before);
        }
        Ok(is_complete)
    }

    /// Reads a key's value on the calling thread and lets `f` write the reply.
    fn read_in_place(&mut self, key: &[u8], f: ReadFn, on_miss: OnMiss) -> CommandResult {
        let (ctx, buffer) = self.context_and_buffer();
        let mut reply = Reply::new(buffer, ctx.form());
        let (found, outcome) =
            ctx.client.reads(on_miss).get_with(ctx.keyspace, key, |found| (found.is_some(), f(found, &mut reply)))?;
        self.count_lookup(key, found);
        outcome
    }

    /// Reads a key and its collection on the calling thread and lets `f` write the reply.
    pub fn inspect_in_place<T>(
        &mut self,
        key: &[u8],
        on_miss: OnMiss,
        mut f: impl FnMut(&KeyView<'_>, &mut Reply<'_>) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let (ctx, buffer) = self.context_and_buffer();
        let (CommandContext { client, keyspace, .. }, form) = (ctx, ctx.form());
        let (before, limits) = (buffer.len(), ctx.reply_limits().memory_only());
        let looked = client.reads(on_miss).look(key, |view| {
            let found = KeyView::new(view, *keyspace, key)?;
            Ok::<_, CommandError>((found.value.is_some(), limits.write(buffer, form, |reply| f(&found, reply))))
        });
        if !matches!(looked, Ok(Ok((_, Ok(_))))) {
            buffer.truncate(before);
        }
        let (found, outcome) = looked??;
        self.count_lookup(key, found);
        outcome
    }

    fn visit_one(&mut self, key: &[u8], visit: &mut dyn KeyVisitor, on_miss: OnMiss) -> CommandResult {
        self.inspect_in_place(key, on_miss, |found, reply| {
            visit.begin(1, reply);
            visit.visit(found, reply)?;
            visit.end(reply);
            Ok(())
        })
    }

    /// Whether a read needs no lock guards and no ordering behind this client's writes.
    #[inline(always)]
    fn can_read_in_place(&self, guards: &[Guard], key: &[u8]) -> bool {
        guards.is_empty() && !self.output.waits_on(|| self.ctx.client.shard_of(key))
    }

    #[inline]
    fn is_awaited(&self, key: &[u8]) -> bool {
        self.ctx.services.blocked_clients.is_awaited(self.ctx.keyspace, key)
    }

    /// The key's shard, if a write to the key needs no notification, unblocks no client and needs
    /// no other shard.
    fn direct_write_shard(&self, key: &[u8]) -> Option<ShardId> {
        let shard = self.ctx.client.shard_of(key);
        let runs_alone =
            !self.ctx.notifies() && !self.is_awaited(key) && self.ordering_shards(&[shard], false).is_none();
        runs_alone.then_some(shard)
    }

    /// The shards that a write on `key_shards` must span, so that no client sees it before this
    /// client's in-flight writes on other shards. `None` if the write is already ordered behind
    /// them.
    #[inline]
    fn ordering_shards(&self, key_shards: &[ShardId], is_read_only: bool) -> Option<Vec<ShardId>> {
        let in_flight = self.output.in_flight_shards().filter(|_| !is_read_only)?;
        let has_other_shards = match key_shards {
            [shard] => in_flight.has_others(*shard),
            _ => !in_flight.to_vec().iter().all(|shard| key_shards.contains(shard)),
        };
        has_other_shards.then(|| in_flight.to_vec().into_iter().chain(key_shards.iter().copied()).collect())
    }

    fn put_direct(&mut self, shard: ShardId, key: &[u8], value: &[u8], expiry: Expiry) {
        let CommandContext { client, keyspace, .. } = &self.ctx;
        let pending = client.put(*keyspace, key, value, self.ctx.write_options(expiry));
        // A client may have blocked on the key since the check.
        self.ctx.services.blocked_clients.wake_consumers(*keyspace, key);
        match pending.now() {
            Ok(Ok(_)) => self.reply().ok(),
            Ok(failed) => self.queue_reply(shard, PendingReply::Stored(Pending::ready(failed)), 0),
            Err(pending) => self.queue_reply(shard, PendingReply::Stored(pending), value.len()),
        }
    }

    fn delete_direct(&mut self, shard: ShardId, key: &[u8]) {
        let CommandContext { client, keyspace, .. } = &self.ctx;
        let pending = client.delete(*keyspace, key, self.ctx.write_options(Expiry::NEVER));
        self.ctx.services.blocked_clients.wake_consumers(*keyspace, key);
        self.queue_reply(shard, PendingReply::Deleted(pending), 0);
    }

    /// Runs an atomic operation over `keys` and replies with its response once it is durable.
    #[inline]
    fn submit(
        &mut self,
        keys: &[&[u8]],
        bytes: usize,
        submit_options: SubmitOptions,
        guards: Vec<Guard>,
        mut op: Operation,
    ) {
        if let (Some(len), [key]) = (submit_options.batch_bytes, keys) {
            return self.batch_op(key, len, bytes, submit_options, BatchOp::Closure(op));
        }
        if let Some(order) = self.ctx.receipt {
            op = order.wrap(op);
        }
        let (keyspace, blocked_clients) = (self.ctx.keyspace, &self.ctx.services.blocked_clients);
        if submit_options.may_unblock
            || self.ctx.notifies()
            || keys.iter().any(|key| blocked_clients.is_awaited(keyspace, key))
        {
            let (response, shards) = self.run_and_serve(keys, submit_options.is_read_only, guards, op);
            return self.queue_multi_shard_reply(shards.into_iter(), PendingReply::Response(response), bytes);
        }
        let shards = self.ctx.shards_of(keys);
        let mut response = self.dispatch(keys, &shards, submit_options.is_read_only, guards, move |tx| {
            op(tx).map(|(response, _)| response)
        });
        if response.has_place() {
            // A client may have blocked on a key since the check.
            keys.iter().for_each(|key| blocked_clients.wake_consumers(keyspace, key));
        } else {
            let blocked_clients = Arc::clone(blocked_clients);
            response = response.then(move |response| {
                blocked_clients.wake_all_consumers();
                Ok(response)
            });
        }
        self.queue_multi_shard_reply(shards.into_iter(), PendingReply::Response(response), bytes);
    }

    /// Runs an operation that may add elements for blocked clients. The caller awaits the result.
    pub fn run_unblocking<T: Send + 'static>(
        &self,
        keys: &[&[u8]],
        f: impl FnMut(&mut Tx<'_>) -> Result<(T, Vec<Notification>), Error> + Send + 'static,
    ) -> Pending<T> {
        self.run_and_serve(keys, false, Vec::new(), f).0
    }

    /// Runs an operation over all keys. It may add elements for blocked clients.
    pub fn run_over_all_keys(&self, guards: Vec<Guard>, mut op: Operation) -> Pending<Response> {
        if let Some(order) = self.ctx.receipt {
            op = order.wrap(op);
        }
        let (services, notifies, options) =
            (Arc::clone(&self.ctx.services), self.ctx.notifies(), self.ctx.write_options(Expiry::NEVER));
        let op = move |tx: &mut Tx<'_>| {
            let (response, notifications) = op(tx)?;
            Ok((response, services.serve(tx, &mut Vec::new(), notifications, notifies)))
        };
        self.ctx.client.run_over(Keys::All, guards, options, op).then(|(response, outbox)| {
            outbox.publish();
            Ok(response)
        })
    }

    /// Runs an operation that also serves the clients blocked on the keys it writes, then publishes
    /// the notifications of both. Also returns the shards that it holds.
    fn run_and_serve<T: Send + 'static>(
        &self,
        keys: &[&[u8]],
        is_read_only: bool,
        guards: Vec<Guard>,
        mut f: impl FnMut(&mut Tx<'_>) -> Result<(T, Vec<Notification>), Error> + Send + 'static,
    ) -> (Pending<T>, Vec<ShardId>) {
        let (services, notifies) = (Arc::clone(&self.ctx.services), self.ctx.notifies());
        let extra_keys = services.blocked_clients.extra_keys(self.ctx.keyspace, keys);
        let keys: Vec<&[u8]> = keys.iter().copied().chain(extra_keys.iter().map(|key| &**key)).collect();
        let shards = self.ctx.shards_of(&keys);
        let op = move |tx: &mut Tx<'_>| {
            let (response, notifications) = f(tx)?;
            Ok((response, services.serve(tx, &mut Vec::new(), notifications, notifies)))
        };
        let response = self.dispatch(&keys, &shards, is_read_only, guards, op).then(|(response, outbox)| {
            outbox.publish();
            Ok(response)
        });
        (response, shards)
    }

    fn dispatch<T: Send + 'static>(
        &self,
        keys: &[&[u8]],
        shards: &[ShardId],
        is_read_only: bool,
        guards: Vec<Guard>,
        f: impl FnMut(&mut Tx<'_>) -> Result<T, Error> + Send + 'static,
    ) -> Pending<T> {
        let (client, options) = (&self.ctx.client, self.ctx.write_options(Expiry::NEVER));
        if let Some(shards) = self.ordering_shards(shards, is_read_only) {
            return client.run_over(Keys::On(&shards), guards, options, f);
        }
        match keys.first() {
            Some(key) if shards.len() == 1 && guards.is_empty() => client.run(key, options, f),
            Some(key) if shards.len() == 1 => client.run_guarded(key, guards, options, f),
            _ => client.run_over(Keys::Of(keys), guards, options, f),
        }
    }

    /// Adds a single-key operation to a batch. The request has `len` bytes. `bytes` count as in
    /// flight until the reply.
    fn batch_op(
        &mut self,
        key: &[u8],
        len: usize,
        bytes: usize,
        submit_options: SubmitOptions,
        op: BatchOp<Request<'_>>,
    ) {
        let options = self.ctx.write_options(Expiry::NEVER);
        let written = if submit_options.shares_key { len + COLLECTION_BYTES } else { len };
        let mut predecessors = self.output.predecessors();
        if submit_options.is_read_only {
            predecessors.shards = None;
        }
        let ticket = self.batcher.add_op(
            (self.ctx.keyspace, key),
            written,
            submit_options.shares_key,
            predecessors,
            options,
            op,
        );
        self.batching.record_batched(ticket.splits_batch);
        if let Some(order) = self.ctx.receipt {
            self.batcher.order_receipt(&ticket, order);
        }
        let shard = ticket.placement.shard_of(key, &self.ctx.client);
        self.queue_reply(shard, PendingReply::Batched(ticket), bytes);
    }

    /// Adds unconditional string writes to a batch.
    fn batch_puts<'a>(&mut self, pairs: impl Pairs<'a>, expiry: Expiry) {
        let (notifies, keyspace) = (self.ctx.notifies(), self.ctx.keyspace);
        let notifications = pairs.clone().filter(|_| notifies).map(|(key, _)| Notification::set(keyspace, key, expiry));
        let options = self.ctx.write_options(Expiry::NEVER);
        let (ticket, bytes) =
            self.batcher.add_puts(keyspace, pairs.clone(), self.output.predecessors(), expiry, options, notifications);
        self.batching.record_batched(ticket.splits_batch);
        if let Some(order) = self.ctx.receipt {
            self.batcher.order_receipt(&ticket, order);
        }
        match ticket.placement {
            Placement::One(shard) => self.queue_reply(shard, PendingReply::Batched(ticket), bytes),
            Placement::Several => {
                let batcher = Rc::clone(&self.batcher);
                self.queue_multi_shard_reply(
                    pairs.map(|(key, _)| batcher.client().shard_of(key)),
                    PendingReply::Batched(ticket),
                    bytes,
                );
            }
        }
    }

    /// Queues the reply to a write on `shard` that carries about `bytes`.
    #[inline(always)]
    fn queue_reply(&mut self, shard: ShardId, reply: PendingReply, bytes: usize) {
        self.queue_multi_shard_reply(std::iter::once(shard), reply, bytes);
    }

    /// Like [`CommandExecutor::queue_reply`], for several shards.
    #[inline(always)]
    fn queue_multi_shard_reply(&mut self, shards: impl Iterator<Item = ShardId>, reply: PendingReply, bytes: usize) {
        self.batcher.write_budget.acquire();
        self.output.push(shards, reply, self.muted, self.ctx.form(), bytes);
    }

    /// Whether unbatched commands must complete before this batched one.
    pub fn must_settle_unbatched(&self, batch_bytes: Option<usize>) -> bool {
        // A sequence of batches is not ordered behind unbatched commands.
        batch_bytes.is_some() && self.output.has_unbatched() && self.ctx.settings.durability != Durability::Sync
    }

    pub fn count_lookup(&self, key: &[u8], found: bool) {
        if !found && self.ctx.settings.notify_keyspace_events.notifies_missed() {
            self.ctx.services.publish_event(self.ctx.keyspace, key, Event::Missed);
        }
        self.ctx.lookups.count(found);
    }

    /// Whether to yield after reading this number of keys.
    pub fn should_yield(keys_read: usize) -> bool {
        keys_read.is_multiple_of(READS_PER_YIELD)
    }
}
