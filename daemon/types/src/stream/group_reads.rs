//! Reading a stream through a consumer group. A delivered entry stays in the pending entries list
//! (PEL) until it is acknowledged.

use std::ops::Range;
use std::sync::Arc;

use corering_engine::{Collection, Direction, Edit, Error, Scratch, Tree, Tx};
use corering_exec::cell::{KeyCell, Response};
use corering_exec::context::CommandContext;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::key_view::{KeyView, STREAM};
use corering_exec::reply_limits::ReplyBudget;
use corering_exec::wait::{Consumer, ReadyKey};
use corering_exec::work::{Work, WorkResult};
use corering_resp::{OwnedRequest, Reply, ReplyFormat, Request};

use super::counts::{EntryCounts, GroupProgress};
use super::groups::{
    NEW_CONSUMER, PER_PENDING, PendingEntry, all_pending, for_each_pending, get_pending, progress, record_attempt,
    remove_pending, set_progress,
};
use super::id::StreamId;
use super::streams::{ENTRIES, METADATA, ReadOptions, reply_entry, reply_id_and_fields, reply_streams, row};
use super::{delivery_order, nack, references};
use crate::args::integer;
use crate::blocking;
use crate::spec::{Access, Categories, Command, Flags, Handler, KeySpec};

const FAST: Flags = Flags::WRITE.or(Flags::FAST);
const MODIFY: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::UPDATE))];
const REMOVE: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::DELETE))];
const GET: &[KeySpec] = &[KeySpec::one(1, Access::RO.or(Access::ACCESS))];
const NONDETERMINISTIC: &[&str] = &["nondeterministic_output"];
const PER_ID: &str = "O(M log(N)) where M is the number of IDs given and N is the number of pending entries";

pub const COMMANDS: &[Command] = &[
    row("xreadgroup", -7, "5.0.0", Flags::WRITE.or(Flags::BLOCKING).or(Flags::MOVABLEKEYS), Handler::Keys(xreadgroup))
        .keys(&[KeySpec::first_half_after("STREAMS", 4, Access::RO.or(Access::ACCESS))])
        .categories(Categories::STREAM.or(Categories::BLOCKING))
        .usage("GROUP <group> <consumer> [COUNT <count>] [BLOCK <milliseconds>] [CLAIM <min-idle-ms>] [NOACK] STREAMS <key> [<key> ...] <id> [<id> ...]")
        .complexity("O(M log(N)) where M is the number of entries returned and N is the length of the stream")
        .summary("Delivers new entries to a consumer of a group, or redelivers its pending entries. Can block for new entries."),
    row("xack", -4, "5.0.0", FAST, Handler::Batchable(xack))
        .keys(MODIFY)
        .complexity(PER_ID)
        .summary("Acknowledges entries and returns how many of them were pending."),
    row("xackdel", -6, "8.2.0", FAST, Handler::Keys(references::xackdel))
        .keys(&[KeySpec::one(1, Access::RW.or(Access::UPDATE).or(Access::DELETE))])
        .usage("<key> <group> [KEEPREF | DELREF | ACKED] IDS <numids> <id> [<id> ...]")
        .complexity("O(M G log(N)) where M is the number of IDs, G is the number of groups and N is the length of the stream")
        .summary("Acknowledges pending entries and deletes them as XDELEX does."),
    row("xnack", -7, "8.8.0", FAST, Handler::Keys(nack::xnack))
        .keys(MODIFY)
        .usage("<key> <group> SILENT | FAIL | FATAL IDS <numids> <id> [<id> ...] [RETRYCOUNT <count>] [FORCE]")
        .complexity(PER_ID)
        .summary("Releases pending entries from their consumers, so that others can claim them immediately."),
    row("xpending", -3, "5.0.0", Flags::READONLY, Handler::Keys(xpending))
        .keys(GET)
        .tips(NONDETERMINISTIC)
        .usage("<key> <group> [[IDLE <ms>] <start> <end> <count> [<consumer>]]")
        .complexity(PER_PENDING)
        .summary("Summarizes or lists the pending entries of a consumer group."),
    row("xclaim", -6, "5.0.0", FAST, Handler::Keys(xclaim))
        .keys(MODIFY)
        .tips(NONDETERMINISTIC)
        .usage("<key> <group> <consumer> <min-idle-ms> <id> [<id> ...] [IDLE <ms>] [TIME <unix-ms>] [RETRYCOUNT <count>] [FORCE] [JUSTID] [LASTID <id>]")
        .complexity(PER_ID)
        .summary("Transfers pending entries to another consumer."),
    row("xautoclaim", -6, "6.2.0", FAST, Handler::Keys(xautoclaim))
        .keys(REMOVE)
        .tips(NONDETERMINISTIC)
        .usage("<key> <group> <consumer> <min-idle-ms> <start> [COUNT <count>] [JUSTID]")
        .complexity("O(1) per call, O(N) for a full iteration")
        .summary("Scans the pending entries list with a cursor and transfers entries with a minimum idle time to a consumer."),
];

fn xreadgroup<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let options = ReadOptions::parse(request, true)?;
    let (group, consumer) = options.group.ok_or(CommandError::fixed("ERR Missing GROUP option for XREADGROUP"))?;
    let mut targets = Vec::with_capacity(options.keys.len());
    for (key, id) in options.keys.iter().zip(&options.ids) {
        // `None` requests undelivered entries. An invalid ID is reported only when its stream is
        // checked.
        let after_id = match *id {
            b">" => Ok(None),
            [sign @ (b'$' | b'+')] => Err(CommandError::text(format!(
                "ERR The {0} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a proper ID, or use the > ID to get new messages. The {0} ID would just return an empty result set.",
                char::from(*sign)
            ))),
            id => StreamId::parse(id, 0).map(Some),
        };
        targets.push((key.to_vec(), after_id));
    }
    let (keyspace, form, services) = (ctx.keyspace(), ctx.form(), Arc::clone(ctx.services()));
    let reader = GroupReader {
        group: group.to_vec(),
        consumer: consumer.to_vec(),
        count: options.count,
        no_ack: options.no_ack,
        claim_ms: options.claim_ms,
        form,
    };
    let limits = ctx.reply_limits();
    let read = move |tx: &mut Tx<'_>, ready_key: ReadyKey<'_>| {
        let targets = targets.iter().filter(|(key, _)| ready_key.is_none_or(|ready_key| ready_key == key));
        // A stream's changes cannot be undone when a later one fails.
        let mut budget = limits.budget();
        for (key, after_id) in targets.clone() {
            reader.check(&KeyView::new(tx, keyspace, key)?, key, after_id, &mut budget)?;
        }
        let (mut streams, mut notifications) = (Vec::new(), Vec::new());
        for (key, after_id) in targets {
            let mut cell = KeyCell::new(tx, keyspace, key, services.notifies());
            let entries = match after_id.clone()? {
                None => reader.new_entries(&mut cell, ready_key.is_some())?,
                Some(after_id) => Some(reader.redeliver_pending(&mut cell, after_id)?),
            };
            streams.extend(entries.map(|entries| (key.clone(), entries)));
            notifications.extend(cell.into_notification());
        }
        Ok(((!streams.is_empty()).then(|| reply_streams(&streams, form)), notifications))
    };
    let consumer = Consumer { group: group.into(), claim_ms: options.claim_ms, claimable_ms };
    blocking::blocking_read(ctx, options.keys, Some(consumer), options.block_ms, read)
}

/// The consumer and the options of one XREADGROUP call.
#[derive(Clone)]
struct GroupReader {
    group: Vec<u8>,
    consumer: Vec<u8>,
    count: u64,
    no_ack: bool,
    claim_ms: Option<u64>,
    form: ReplyFormat,
}

impl GroupReader {
    /// Fails if the group or the ID is invalid, or if the entries to deliver exceed the budget.
    fn check(
        &self,
        found: &KeyView<'_>,
        key: &[u8],
        after_id: &Result<Option<StreamId>, CommandError>,
        budget: &mut ReplyBudget,
    ) -> CommandResult {
        let missing = || {
            let text = [
                b"NOGROUP No such key '",
                key,
                b"' or consumer group '",
                &self.group,
                b"' in XREADGROUP with GROUP option",
            ];
            CommandError::bytes(text.concat())
        };
        found.with_collection(STREAM, |stream| {
            let metadata = stream.tree(METADATA)?;
            let group = progress(&metadata, &self.group)?.ok_or_else(missing)?;
            let (entries, after_id) = (stream.tree(ENTRIES)?, after_id.clone()?);
            let pending = match after_id {
                Some(after_id) => self.own_pending(&metadata, after_id)?,
                None if self.claim_ms.is_some() => self.idle_pending(&mut Edit::of(stream), found.now_ms())?,
                None => Vec::new(),
            };
            for PendingEntry { id, .. } in &pending {
                budget.spend(entries.get_in(&id.to_bytes(), &Scratch::default())?.map_or(0, <[u8]>::len))?;
            }
            let mut spent = Ok(());
            if after_id.is_none() {
                let ranks = new_ranks(&entries, &group, self.count - pending.len() as u64)?;
                entries.walk(ranks, Direction::Forward, |_, fields| {
                    spent = budget.spend(fields.len());
                    spent.is_ok()
                })?;
            }
            spent
        })
    }

    /// The pending entries that are due to be claimed.
    fn idle_pending(&self, stream: &mut Edit<'_>, now_ms: u64) -> Result<Vec<PendingEntry>, Error> {
        let Some(latest_ms) = self.claim_ms.and_then(|idle_ms| now_ms.checked_sub(idle_ms)) else {
            return Ok(Vec::new());
        };
        delivery_order::oldest(stream, &self.group, latest_ms.max(PendingEntry::RELEASED_END - 1), self.count)
    }

    /// The consumer's pending entries after an ID.
    fn own_pending(&self, metadata: &Tree<'_>, after_id: StreamId) -> Result<Vec<PendingEntry>, Error> {
        let mut own_pending = Vec::new();
        let Some(from) = after_id.successor() else { return Ok(own_pending) };
        for_each_pending(metadata, &self.group, from, |pending| {
            if pending.belongs_to(&self.consumer) {
                own_pending.push(pending);
            }
            (own_pending.len() as u64) < self.count
        })?;
        Ok(own_pending)
    }

    /// Delivers pending entries that are due to be claimed, and then new ones. `None` if there are
    /// neither.
    fn new_entries(&self, cell: &mut KeyCell<'_, '_>, is_blocked: bool) -> Result<Option<Vec<u8>>, CommandError> {
        let now_ms = cell.now_ms();
        let mut entries = Vec::new();
        let ((claimed, new), _) = cell.edit_without_event(STREAM, |stream| {
            let mut reply = Reply::new(&mut entries, self.form);
            let claimed = self.claim_idle(stream, now_ms, &mut reply)?;
            Ok((claimed, self.deliver_new(stream, self.count - claimed, now_ms, &mut reply)?))
        })?;
        if claimed + new > 0 || !is_blocked {
            record_consumer_attempt(cell, &self.group, &self.consumer, claimed > 0 || new > 0 && !self.no_ack)?;
        }
        Ok((claimed + new > 0).then(|| {
            let mut bytes = Vec::new();
            Reply::new(&mut bytes, self.form).array((claimed + new) as usize);
            bytes.append(&mut entries);
            bytes
        }))
    }

    /// Returns the number of entries claimed.
    fn claim_idle(&self, stream: &mut Edit<'_>, now_ms: u64, reply: &mut Reply<'_>) -> Result<u64, Error> {
        let idle = self.idle_pending(stream, now_ms)?;
        for before in &idle {
            let id = before.id.to_bytes();
            let scratch = Scratch::default();
            let fields = stream.tree(ENTRIES).get_in(&id, &scratch)?.unwrap_or_default();
            self.reply_delivery(
                reply,
                &id,
                fields,
                now_ms.saturating_sub(before.delivered_ms()),
                before.delivery_count,
            );
            let after = PendingEntry {
                since_ms: now_ms,
                delivery_count: before.count_after(1),
                consumer: self.consumer.clone(),
                ..*before
            };
            after.save(stream, &self.group)?;
        }
        Ok(idle.len() as u64)
    }

    /// Delivers up to `count` entries that are new to the group, and returns their number.
    fn deliver_new(&self, stream: &mut Edit<'_>, count: u64, now_ms: u64, reply: &mut Reply<'_>) -> Result<u64, Error> {
        let (entries, metadata) = (stream.tree(ENTRIES), stream.tree(METADATA));
        let (group, mut ids) = (progress(&metadata, &self.group)?.unwrap_or_default(), Vec::new());
        entries.walk(new_ranks(&entries, &group, count)?, Direction::Forward, |id, fields| {
            self.reply_delivery(reply, id, fields, 0, 0);
            ids.push(StreamId::from_bytes(id));
            true
        })?;
        if ids.is_empty() {
            return Ok(0);
        }
        let counts = EntryCounts::load(&entries, &metadata)?;
        let group = ids.iter().fold(counts.ensure_counted(&entries, group)?, |group, id| counts.advance(group, *id));
        set_progress(stream, &self.group, group)?;
        for id in ids.iter().filter(|_| !self.no_ack) {
            PendingEntry { id: *id, since_ms: now_ms, delivery_count: 1, consumer: self.consumer.clone() }
                .save(stream, &self.group)?;
        }
        Ok(ids.len() as u64)
    }

    /// With CLAIM, an entry also has its idle time and the number of its earlier deliveries.
    fn reply_delivery(&self, reply: &mut Reply<'_>, id: &[u8], fields: &[u8], idle_ms: u64, deliveries: u64) {
        if self.claim_ms.is_none() {
            return reply_entry(reply, id, fields);
        }
        reply.array(4);
        reply_id_and_fields(reply, id, fields);
        reply.integer(idle_ms as i64);
        reply.integer(deliveries as i64);
    }

    /// Redelivers the consumer's pending entries. For a deleted entry, only the ID is returned.
    fn redeliver_pending(&self, cell: &mut KeyCell<'_, '_>, after_id: StreamId) -> Result<Vec<u8>, CommandError> {
        let now_ms = cell.now_ms();
        let own_pending =
            cell.found()?.with_collection(STREAM, |stream| Ok(self.own_pending(&stream.tree(METADATA)?, after_id)?))?;
        record_consumer_attempt(cell, &self.group, &self.consumer, false)?;
        cell.edit_without_event(STREAM, |stream| {
            for pending in &own_pending {
                if stream.tree(ENTRIES).get_in(&pending.id.to_bytes(), &Scratch::default())?.is_some() {
                    let redelivered =
                        PendingEntry { since_ms: now_ms, delivery_count: pending.count_after(1), ..pending.clone() };
                    redelivered.save(stream, &self.group)?;
                }
            }
            Ok(())
        })?;
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, self.form);
        reply.array(own_pending.len());
        cell.found()?.with_collection(STREAM, |stream| {
            own_pending
                .iter()
                .try_for_each(|pending| reply_pending_entry(&stream.tree(ENTRIES)?, pending.id, &mut reply))
        })?;
        Ok(bytes)
    }
}

/// The ranks of up to `count` entries that are new to the group.
fn new_ranks(entries: &Tree<'_>, group: &GroupProgress, count: u64) -> Result<Range<u64>, Error> {
    let Some(from) = group.last_delivered.successor() else { return Ok(0..0) };
    let start = entries.rank(&from.to_bytes())?.0;
    Ok(start..start.saturating_add(count))
}

fn reply_pending_entry(entries: &Tree<'_>, id: StreamId, reply: &mut Reply<'_>) -> CommandResult {
    match entries.get_in(&id.to_bytes(), &Scratch::default())? {
        Some(value) => reply_entry(reply, &id.to_bytes(), value),
        None => {
            reply.array(2);
            reply.bulk(id.to_string().as_bytes());
            reply.null_array();
        }
    }
    Ok(())
}

/// Records a consumer's attempt to read or claim, and publishes the event if that creates the
/// consumer.
fn record_consumer_attempt(
    cell: &mut KeyCell<'_, '_>,
    group: &[u8],
    consumer: &[u8],
    has_received: bool,
) -> CommandResult {
    let now_ms = cell.now_ms();
    let (is_new, _) =
        cell.edit_without_event(STREAM, |stream| Ok(record_attempt(stream, group, consumer, now_ms, has_received)?))?;
    if is_new {
        cell.notify_collection(STREAM, NEW_CONSUMER);
    }
    Ok(())
}

/// Returns the time at which a blocked consumer can claim the group's oldest pending entry.
fn claimable_ms(stream: &KeyView<'_>, consumer: &Consumer) -> Option<u64> {
    let idle_ms = consumer.claim_ms?;
    let oldest_ms = stream.with_collection(STREAM, |stream| {
        Ok(delivery_order::oldest_ms(&stream.tree(ENTRIES)?, &stream.tree(METADATA)?, &consumer.group)?)
    });
    // If the stream is unreadable, the consumer's read has already failed.
    oldest_ms.ok()??.checked_add(idle_ms)
}

fn xack<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::update_with_args(request, |cell, request| {
        let has_group = |stream: &Collection<'_>| Ok(progress(&stream.tree(METADATA)?, request.arg(2))?.is_some());
        if !cell.found()?.with_collection(STREAM, has_group)? {
            return Ok(Response::Integer(0));
        }
        let (acked, _) = cell.edit_without_event(STREAM, |stream| {
            let mut acked = 0;
            for id in StreamId::parse_all(request.skip(3).iter())? {
                acked += i64::from(remove_pending(stream, request.arg(2), id)?);
            }
            Ok(acked)
        })?;
        Ok(Response::Integer(acked))
    })
}

/// The filter of the extended form of XPENDING.
#[derive(Clone)]
struct PendingFilter {
    idle_ms: u64,
    from: StreamId,
    to: StreamId,
    count: u64,
    consumer: Option<Vec<u8>>,
}

impl PendingFilter {
    fn parse(mut args: Request<'_>) -> Result<Option<PendingFilter>, CommandError> {
        if args.is_empty() {
            return Ok(None);
        }
        // Extra arguments are ignored, as in Redis.
        if !(3..=6).contains(&args.len()) {
            return Err(CommandError::SYNTAX);
        }
        let mut idle_ms = 0;
        if args.arg(0).eq_ignore_ascii_case(b"idle") {
            idle_ms = integer(args.arg(1))?.max(0) as u64;
            args = args.skip(2);
            if args.len() < 3 {
                return Err(CommandError::SYNTAX);
            }
        }
        let count = integer(args.arg(2))?.max(0) as u64;
        let (from, to) = (StreamId::parse_bound(args.arg(0), false)?, StreamId::parse_bound(args.arg(1), true)?);
        Ok(Some(PendingFilter { idle_ms, from, to, count, consumer: args.get(3).map(<[u8]>::to_vec) }))
    }
}

fn xpending<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (range, now_ms) = (PendingFilter::parse(request.skip(3))?, ctx.wall_ms());
    let (key, group) = (request.arg(1).to_vec(), request.arg(2).to_vec());
    Work::inspect(request.arg(1), move |found, reply| {
        found.with_collection(STREAM, |stream| {
            let metadata = stream.tree(METADATA)?;
            if progress(&metadata, &group)?.is_none() {
                let text = [b"NOGROUP No such key '", &key[..], b"' or consumer group '", &group, b"'"];
                return Err(CommandError::bytes(text.concat()));
            }
            match &range {
                None => reply_summary(&all_pending(&metadata, &group)?, reply),
                Some(range) => {
                    let mut pending = Vec::new();
                    for_each_pending(&metadata, &group, range.from, |entry| {
                        if entry.id > range.to || pending.len() as u64 >= range.count {
                            return false;
                        }
                        let is_own = range.consumer.as_ref().is_none_or(|consumer| entry.belongs_to(consumer));
                        if is_own && entry.is_idle_for(range.idle_ms, now_ms) {
                            pending.push(entry);
                        }
                        true
                    })?;
                    reply.array(pending.len());
                    for pending in pending {
                        reply.array(4);
                        reply.bulk(pending.id.to_string().as_bytes());
                        reply.bulk(&pending.consumer);
                        reply.integer(if pending.is_released() {
                            -1
                        } else {
                            now_ms.saturating_sub(pending.since_ms) as i64
                        });
                        reply.integer(pending.delivery_count as i64);
                    }
                }
            }
            Ok(())
        })
    })
}

fn reply_summary(pending: &[PendingEntry], reply: &mut Reply<'_>) {
    reply.array(4);
    reply.integer(pending.len() as i64);
    let (Some(first), Some(last)) = (pending.first(), pending.last()) else {
        reply.null();
        reply.null();
        return reply.null_array();
    };
    reply.bulk(first.id.to_string().as_bytes());
    reply.bulk(last.id.to_string().as_bytes());
    let mut counts = std::collections::BTreeMap::<&[u8], u64>::new();
    pending
        .iter()
        .filter(|pending| !pending.is_released())
        .for_each(|pending| *counts.entry(&pending.consumer).or_default() += 1);
    reply.array(counts.len());
    for (consumer, count) in counts {
        reply.array(2);
        reply.bulk(consumer);
        reply.bulk(count.to_string().as_bytes());
    }
}

// -- Claiming

/// The options of XCLAIM.
#[derive(Clone, Copy, Default)]
struct ClaimOptions {
    /// Number of IDs before the options.
    id_count: usize,
    since_ms: Option<u64>,
    count: Option<u64>,
    force: bool,
    just_id: bool,
    /// LASTID: the group's last delivered ID is raised to at least this.
    last_id: StreamId,
}

fn unrecognized(option: &[u8]) -> CommandError {
    CommandError::bytes([b"ERR Unrecognized XCLAIM option '", option, b"'"].concat())
}

impl ClaimOptions {
    fn parse(args: Request<'_>, now_ms: u64) -> Result<ClaimOptions, CommandError> {
        let id_count = args.iter().take_while(|arg| StreamId::parse(arg, 0).is_ok()).count();
        let mut claim = ClaimOptions { id_count, ..ClaimOptions::default() };
        let mut options = args.skip(id_count).iter();
        while let Some(arg) = options.next() {
            let option = arg.to_ascii_lowercase();
            match option.as_slice() {
                b"force" => claim.force = true,
                b"justid" => claim.just_id = true,
                b"idle" | b"time" | b"retrycount" | b"lastid" => {
                    let Some(value) = options.next() else { return Err(unrecognized(arg)) };
                    let number = || {
                        let name = String::from_utf8_lossy(&option).to_ascii_uppercase();
                        let text = format!("ERR Invalid {name} option argument for XCLAIM");
                        integer(value).map_err(|_| CommandError::text(text))
                    };
                    // Clients use their own clocks, so a negative or future time is treated as now.
                    let clamp_to_past =
                        |at_ms: i64| u64::try_from(at_ms).ok().filter(|at_ms| *at_ms <= now_ms).unwrap_or(now_ms);
                    match option.as_slice() {
                        b"idle" => claim.since_ms = Some(clamp_to_past((now_ms as i64).saturating_sub(number()?))),
                        b"time" => claim.since_ms = Some(clamp_to_past(number()?)),
                        b"retrycount" => claim.count = u64::try_from(number()?).ok(),
                        _ => claim.last_id = StreamId::parse(value, 0)?,
                    }
                }
                _ => return Err(unrecognized(arg)),
            }
        }
        Ok(claim)
    }
}

fn xclaim<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (owned_request, form, limits) = (OwnedRequest::new(request), ctx.form(), ctx.reply_limits());
    Work::update_collection(request.arg(1), move |cell| {
        let request = owned_request.request();
        let (key, group, consumer) = (request.arg(1), request.arg(2), request.arg(3));
        let (now_ms, group_progress) = (cell.now_ms(), check_group(cell, key, group)?);
        let min_idle = parse_min_idle(request, "XCLAIM")?;
        let claim = ClaimOptions::parse(request.skip(5), now_ms)?;
        let ids = StreamId::parse_all(request.skip(5).iter().take(claim.id_count))?;
        let (claimed, _) = cell.edit_without_event(STREAM, |stream| {
            if group_progress.last_delivered < claim.last_id {
                set_progress(stream, group, GroupProgress { last_delivered: claim.last_id, ..group_progress })?;
            }
            let (mut claimed, mut budget) = (Vec::new(), limits.budget());
            for id in ids {
                let before = get_pending(&stream.tree(METADATA), group, id)?;
                let Some(len) = stream.tree(ENTRIES).get_in(&id.to_bytes(), &Scratch::default())?.map(<[u8]>::len)
                else {
                    // The entry was deleted, so no consumer can process it.
                    remove_pending(stream, group, id)?;
                    continue;
                };
                let count = match before {
                    Some(before) if !before.is_idle_for(min_idle, now_ms) => continue,
                    Some(before) => before.count_after(u64::from(!claim.just_id)),
                    // For an entry that was not pending, Redis counts this as the second delivery.
                    None if claim.force => 1 + u64::from(!claim.just_id),
                    None => continue,
                };
                budget.spend(if claim.just_id { 0 } else { len })?;
                let count = claim.count.unwrap_or(count);
                let since_ms = claim.since_ms.unwrap_or(now_ms);
                PendingEntry { id, since_ms, delivery_count: count, consumer: consumer.to_vec() }
                    .save(stream, group)?;
                claimed.push(id);
            }
            Ok(claimed)
        })?;
        record_consumer_attempt(cell, group, consumer, !claimed.is_empty())?;
        let mut bytes = Vec::new();
        reply_claimed(cell, &claimed, claim.just_id, &mut Reply::new(&mut bytes, form))?;
        Ok(Response::Raw(bytes))
    })
}

/// Parses the min-idle-time argument.
fn parse_min_idle(request: Request<'_>, name: &str) -> Result<u64, CommandError> {
    let invalid = |_| CommandError::text(format!("ERR Invalid min-idle-time argument for {name}"));
    integer(request.arg(4)).map_err(invalid).map(|ms| ms.max(0) as u64)
}

pub fn check_group(cell: &KeyCell<'_, '_>, key: &[u8], group: &[u8]) -> Result<GroupProgress, CommandError> {
    let found = cell.found()?.with_collection(STREAM, |stream| Ok(progress(&stream.tree(METADATA)?, group)?))?;
    let text = [b"NOGROUP No such key '", key, b"' or consumer group '", group, b"'"];
    found.ok_or_else(|| CommandError::bytes(text.concat()))
}

fn reply_claimed(cell: &KeyCell<'_, '_>, claimed: &[StreamId], just_id: bool, reply: &mut Reply<'_>) -> CommandResult {
    reply.array(claimed.len());
    if just_id {
        claimed.iter().for_each(|id| reply.bulk(id.to_string().as_bytes()));
        return Ok(());
    }
    cell.found()?.with_collection(STREAM, |stream| {
        let entries = stream.tree(ENTRIES)?;
        claimed.iter().try_for_each(|id| reply_pending_entry(&entries, *id, reply))
    })
}

/// Number of pending entries that XAUTOCLAIM examines for each entry it may claim.
const SCAN_FACTOR: u64 = 10;
/// Redis rejects a larger COUNT, because it preallocates that many IDs.
const CLAIMED_MAX: u64 = i64::MAX as u64 / 16;

fn xautoclaim<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (min_idle, from) = (parse_min_idle(request, "XAUTOCLAIM")?, StreamId::parse_bound(request.arg(5), false)?);
    let (mut count, mut just_id) = (100, false);
    let mut args = request.skip(6).iter();
    while let Some(arg) = args.next() {
        match arg.to_ascii_lowercase().as_slice() {
            b"count" => {
                let requested = args.next().ok_or(CommandError::SYNTAX)?;
                let requested = integer(requested).ok().and_then(|count| u64::try_from(count).ok());
                count = requested
                    .filter(|count| (1..=CLAIMED_MAX).contains(count))
                    .ok_or(CommandError::fixed("ERR COUNT must be > 0"))?;
            }
            b"justid" => just_id = true,
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let (owned_request, form, limits) = (OwnedRequest::new(request), ctx.form(), ctx.reply_limits());
    Work::update_collection(request.arg(1), move |cell| {
        let request = owned_request.request();
        let (key, group, consumer) = (request.arg(1), request.arg(2), request.arg(3));
        let now_ms = cell.now_ms();
        check_group(cell, key, group)?;
        let ((claimed, deleted, next), _) = cell.edit_without_event(STREAM, |stream| {
            let (mut examined, mut chosen, mut next) = (0, Vec::new(), StreamId::MIN);
            let entries = stream.tree(ENTRIES);
            let (mut failed, mut budget) = (None, limits.budget());
            for_each_pending(&stream.tree(METADATA), group, from, |pending| {
                if examined >= count.saturating_mul(SCAN_FACTOR) || chosen.len() as u64 >= count {
                    next = pending.id;
                    return false;
                }
                examined += 1;
                match entries.get_in(&pending.id.to_bytes(), &Scratch::default()) {
                    Ok(entry) if entry.is_none() || pending.is_idle_for(min_idle, now_ms) => {
                        if !budget.admits(entry.filter(|_| !just_id).map_or(0, <[u8]>::len)) {
                            next = pending.id;
                            return false;
                        }
                        chosen.push((pending, entry.is_some()));
                    }
                    Ok(_) => {}
                    Err(error) => failed = Some(error),
                }
                failed.is_none()
            })?;
            if let Some(error) = failed {
                return Err(error.into());
            }
            let (mut claimed, mut deleted) = (Vec::new(), Vec::new());
            for (before, exists) in chosen {
                let id = before.id;
                if exists {
                    let count = before.count_after(u64::from(!just_id));
                    PendingEntry { id, since_ms: now_ms, delivery_count: count, consumer: consumer.to_vec() }
                        .save(stream, group)?;
                    claimed.push(id);
                } else {
                    remove_pending(stream, group, id)?;
                    deleted.push(id);
                }
            }
            Ok((claimed, deleted, next))
        })?;
        record_consumer_attempt(cell, group, consumer, !claimed.is_empty())?;
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, form);
        reply.array(3);
        reply.bulk(next.to_string().as_bytes());
        reply_claimed(cell, &claimed, just_id, &mut reply)?;
        reply.array(deleted.len());
        deleted.iter().for_each(|id| reply.bulk(id.to_string().as_bytes()));
        Ok(Response::Raw(bytes))
    })
}
