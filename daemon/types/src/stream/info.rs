//! XINFO: introspection of a stream, its consumer groups and their consumers.

use corering_engine::{Direction, Tree};
use corering_exec::context::CommandContext;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::key_view::STREAM;
use corering_exec::work::{Work, WorkResult};
use corering_resp::{Reply, Request};

use super::counts::{EntryCounts, GroupProgress};
use super::groups::{PER_PENDING, PendingEntry, active_ms, all_pending, consumers, groups, no_group_error, progress};
use super::id::StreamId;
use super::idempotency;
use super::streams::{ENTRIES, METADATA, StreamState, reply_entry, row};
use crate::args::integer;
use crate::spec::{Access, Command, CommandGroup, Flags, Handler, KeySpec};

const INSPECT: &[KeySpec] = &[KeySpec::one(2, Access::RO.or(Access::ACCESS))];
const NONDETERMINISTIC: &[&str] = &["nondeterministic_output"];

pub const COMMANDS: &[Command] = &[Command::new("xinfo", -2, CommandGroup::Stream, "5.0.0", Handler::Container)
    .complexity("Depends on subcommand.")
    .summary("Commands that inspect streams.")
    .subcommands(XINFO)];

const XINFO: &[Command] = &[
    row("consumers", 4, "5.0.0", Flags::READONLY, Handler::Keys(info_consumers))
        .keys(INSPECT)
        .tips(NONDETERMINISTIC)
        .usage("<key> <group>")
        .complexity(PER_PENDING)
        .summary("Describe each consumer in a group."),
    row("groups", 3, "5.0.0", Flags::READONLY, Handler::Keys(info_groups))
        .keys(INSPECT)
        .usage("<key>")
        .complexity(PER_PENDING)
        .summary("Describe each consumer group of a stream."),
    row("help", 2, "5.0.0", Flags::LOADING.or(Flags::STALE), Handler::Help).summary("Print this help."),
    row("stream", -3, "5.0.0", Flags::READONLY, Handler::Keys(info_stream))
        .keys(INSPECT)
        .usage("<key> [FULL [COUNT <count>]]")
        .summary("Describe a stream. FULL adds its first entries and the pending entries of its groups.")
        .differs("There are no radix trees, so their counts are 0. The fields about idempotent producers appear once the stream has used \
            `IDMP` or `XCFGSET`. `nacked-count` appears only while it is not 0."),
];

/// Default COUNT of the FULL form. It limits the entries, and the pending entries of each group and
/// consumer.
const DEFAULT_FULL_COUNT: u64 = 10;

fn info_stream<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (args, now_ms) = (request.skip(3), ctx.wall_ms());
    let is_full = args.arg(0).eq_ignore_ascii_case(b"full");
    let max_count = match args.len() {
        0 => None,
        1 if is_full => Some(DEFAULT_FULL_COUNT),
        3 if is_full && args.arg(1).eq_ignore_ascii_case(b"count") => match integer(args.arg(2))? {
            0 => Some(u64::MAX),
            count => Some(u64::try_from(count).unwrap_or(DEFAULT_FULL_COUNT)),
        },
        _ => return Err(CommandError::subcommand(request)),
    };
    Work::inspect(request.arg(2), move |found, reply| {
        if found.value.is_none() {
            return Err(CommandError::NO_SUCH_KEY);
        }
        found.with_collection(STREAM, |stream| {
            let (entries, metadata) = (stream.tree(ENTRIES)?, stream.tree(METADATA)?);
            let producers = idempotency::info(&metadata, now_ms)?;
            reply.map(producers.len() + if max_count.is_some() { 9 } else { 10 });
            reply_stream_header(&entries, &StreamState::load(&metadata)?, reply)?;
            producers.into_iter().for_each(|(name, number)| reply_number(name, number, reply));
            if let Some(max_count) = max_count {
                reply.bulk(b"entries");
                reply.array(entries.len().min(max_count) as usize);
                entries.walk(0..entries.len().min(max_count), Direction::Forward, |id, value| {
                    reply_entry(reply, id, value);
                    true
                })?;
                reply.bulk(b"groups");
                return reply_groups_in_full(&entries, &metadata, max_count, reply);
            }
            reply.bulk(b"groups");
            reply.integer(groups(&metadata)?.len() as i64);
            for (name, at) in [("first-entry", 0), ("last-entry", entries.len().wrapping_sub(1))] {
                reply.bulk(name.as_bytes());
                match entries.at(at)? {
                    Some((id, value)) => reply_entry(reply, id, value),
                    None => reply.null(),
                }
            }
            Ok(())
        })
    })
}

/// Writes seven name-value pairs. Clients require the radix tree fields, although there are no
/// radix trees here.
fn reply_stream_header(entries: &Tree<'_>, state: &StreamState, reply: &mut Reply<'_>) -> CommandResult {
    let first = entries.at(0)?.map_or(StreamId::MIN, |(id, _)| StreamId::from_bytes(id));
    for (name, number) in [("length", entries.len()), ("radix-tree-keys", 0), ("radix-tree-nodes", 0)] {
        reply_number(name, number, reply);
    }
    for (name, id) in [("last-generated-id", state.last_id), ("max-deleted-entry-id", state.max_deleted_id)] {
        reply_id(name, id, reply);
    }
    reply_number("entries-added", state.entries_added, reply);
    reply_id("recorded-first-entry-id", first, reply);
    Ok(())
}

fn reply_number(name: &str, number: u64, reply: &mut Reply<'_>) {
    reply.bulk(name.as_bytes());
    reply.integer(number as i64);
}

/// Writes -1 for `None` (never).
fn reply_time(name: &str, ms: Option<u64>, reply: &mut Reply<'_>) {
    reply.bulk(name.as_bytes());
    reply.integer(ms.map_or(-1, |ms| ms as i64));
}

fn reply_id(name: &str, id: StreamId, reply: &mut Reply<'_>) {
    reply.bulk(name.as_bytes());
    reply.bulk(id.to_string().as_bytes());
}

/// Writes a group's last delivered ID, entries read and lag. Unknown values are null.
fn reply_progress(group: GroupProgress, counts: &EntryCounts, reply: &mut Reply<'_>) {
    reply_id("last-delivered-id", group.last_delivered, reply);
    for (name, number) in [("entries-read", group.entries_read.map(|read| read as i64)), ("lag", counts.lag(group))] {
        reply.bulk(name.as_bytes());
        match number {
            Some(number) => reply.integer(number),
            None => reply.null(),
        }
    }
}

fn reply_groups_in_full(
    entries: &Tree<'_>,
    metadata: &Tree<'_>,
    max_count: u64,
    reply: &mut Reply<'_>,
) -> CommandResult {
    let (groups, counts) = (groups(metadata)?, EntryCounts::load(entries, metadata)?);
    reply.array(groups.len());
    for (group, progress) in groups {
        let pending = all_pending(metadata, &group)?;
        let released = pending.iter().filter(|pending| pending.is_released()).count();
        reply.map(7 + usize::from(released > 0));
        reply.bulk(b"name");
        reply.bulk(&group);
        reply_progress(counts.ensure_counted(entries, progress)?, &counts, reply);
        reply_number("pel-count", pending.len() as u64, reply);
        if released > 0 {
            reply_number("nacked-count", released as u64, reply);
        }
        reply.bulk(b"pending");
        let listed = &pending[..pending.len().min(max_count.try_into().unwrap_or(usize::MAX))];
        reply.array(listed.len());
        listed.iter().for_each(|entry| reply_pending_entry(entry, true, reply));
        let consumers = consumers(metadata, &group)?;
        reply.bulk(b"consumers");
        reply.array(consumers.len());
        for (consumer, seen_ms) in consumers {
            let own_pending: Vec<&PendingEntry> =
                pending.iter().filter(|pending| pending.belongs_to(&consumer)).collect();
            reply.map(5);
            reply.bulk(b"name");
            reply.bulk(&consumer);
            reply_number("seen-time", seen_ms, reply);
            reply_time("active-time", active_ms(metadata, &group, &consumer, seen_ms)?, reply);
            reply_number("pel-count", own_pending.len() as u64, reply);
            reply.bulk(b"pending");
            let listed = &own_pending[..own_pending.len().min(max_count.try_into().unwrap_or(usize::MAX))];
            reply.array(listed.len());
            listed.iter().for_each(|entry| reply_pending_entry(entry, false, reply));
        }
    }
    Ok(())
}

fn reply_pending_entry(pending: &PendingEntry, with_consumer: bool, reply: &mut Reply<'_>) {
    reply.array(3 + usize::from(with_consumer));
    reply.bulk(pending.id.to_string().as_bytes());
    if with_consumer {
        reply.bulk(&pending.consumer);
    }
    reply.integer(pending.delivered_ms() as i64);
    reply.integer(pending.delivery_count as i64);
}

fn info_groups<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect(request.arg(2), move |found, reply| {
        if found.value.is_none() {
            return Err(CommandError::NO_SUCH_KEY);
        }
        found.with_collection(STREAM, |stream| {
            let (entries, metadata) = (stream.tree(ENTRIES)?, stream.tree(METADATA)?);
            let (groups, counts) = (groups(&metadata)?, EntryCounts::load(&entries, &metadata)?);
            reply.array(groups.len());
            for (group, progress) in groups {
                reply.map(6);
                reply.bulk(b"name");
                reply.bulk(&group);
                reply_number("consumers", consumers(&metadata, &group)?.len() as u64, reply);
                reply_number("pending", all_pending(&metadata, &group)?.len() as u64, reply);
                reply_progress(counts.ensure_counted(&entries, progress)?, &counts, reply);
            }
            Ok(())
        })
    })
}

fn info_consumers<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (key, group, now_ms) = (request.arg(2).to_vec(), request.arg(3).to_vec(), ctx.wall_ms());
    Work::inspect(request.arg(2), move |found, reply| {
        if found.value.is_none() {
            return Err(CommandError::NO_SUCH_KEY);
        }
        found.with_collection(STREAM, |stream| {
            let metadata = stream.tree(METADATA)?;
            progress(&metadata, &group)?.ok_or_else(|| no_group_error(&group, &key))?;
            let (consumers, pending) = (consumers(&metadata, &group)?, all_pending(&metadata, &group)?);
            reply.array(consumers.len());
            for (consumer, seen_ms) in consumers {
                reply.map(4);
                reply.bulk(b"name");
                reply.bulk(&consumer);
                let own_pending = pending.iter().filter(|pending| pending.belongs_to(&consumer));
                reply_number("pending", own_pending.count() as u64, reply);
                reply_number("idle", now_ms.saturating_sub(seen_ms), reply);
                let active_ms = active_ms(&metadata, &group, &consumer, seen_ms)?;
                reply_time("inactive", active_ms.map(|active_ms| now_ms.saturating_sub(active_ms)), reply);
            }
            Ok(())
        })
    })
}
