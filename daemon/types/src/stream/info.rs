//! XINFO: introspection of a stream, its consumer groups and their consumers.

use corering_engine::{Direction, Tree};
use corering_exec::asker::Asker;
use corering_exec::errors::{CommandError, Outcome};
use corering_exec::found::STREAM;
use corering_exec::work::{Wanted, Work};
use corering_resp::{Reply, Request};

use super::counts::{Counts, Progress};
use super::groups::{Open, PENDING, active_ms, all_open, consumers, groups, no_group, progress};
use super::id::StreamId;
use super::idempotency;
use super::streams::{ENTRIES, FACTS, State, reply_entry, row};
use crate::args::integer;
use crate::spec::{Access, Command, Flags, Group, Handler, Keys};

const LOOK: &[Keys] = &[Keys::one(2, Access::RO.or(Access::ACCESS))];
const ANY: &[&str] = &["nondeterministic_output"];

pub const COMMANDS: &[Command] = &[Command::new("xinfo", -2, Group::Stream, "5.0.0", Handler::Container)
    .complexity("Depends on subcommand.")
    .summary("Commands that inspect streams.")
    .subcommands(XINFO)];

const XINFO: &[Command] = &[
    row("consumers", 4, "5.0.0", Flags::READONLY, Handler::Keys(info_consumers))
        .keys(LOOK)
        .tips(ANY)
        .usage("<key> <group>")
        .complexity(PENDING)
        .summary("Describe each consumer in a group."),
    row("groups", 3, "5.0.0", Flags::READONLY, Handler::Keys(info_groups))
        .keys(LOOK)
        .usage("<key>")
        .complexity(PENDING)
        .summary("Describe each consumer group of a stream."),
    row("help", 2, "5.0.0", Flags::LOADING.or(Flags::STALE), Handler::Help).summary("Print this help."),
    row("stream", -3, "5.0.0", Flags::READONLY, Handler::Keys(stream))
        .keys(LOOK)
        .usage("<key> [FULL [COUNT <count>]]")
        .summary("Describe a stream. FULL adds its first entries and the pending entries of its groups.")
        .differs("There are no radix trees, so their counts are 0. The fields about idempotent producers appear once the stream has used \
            `IDMP` or `XCFGSET`. `nacked-count` appears only while it is not 0."),
];

/// Default COUNT of the FULL form. It limits the entries, and the pending entries of each group and
/// consumer.
const TOLD_AT_MOST: u64 = 10;

fn stream<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (words, now_ms) = (request.skip(3), asker.wall_ms());
    let is_full = words.arg(0).eq_ignore_ascii_case(b"full");
    let most = match words.len() {
        0 => None,
        1 if is_full => Some(TOLD_AT_MOST),
        3 if is_full && words.arg(1).eq_ignore_ascii_case(b"count") => match integer(words.arg(2))? {
            0 => Some(u64::MAX),
            count => Some(u64::try_from(count).unwrap_or(TOLD_AT_MOST)),
        },
        _ => return Err(CommandError::subcommand(request)),
    };
    Work::look(request.arg(2), move |found, reply| {
        if found.value.is_none() {
            return Err(CommandError::NO_SUCH_KEY);
        }
        found.with(STREAM, |stream| {
            let (entries, facts) = (stream.tree(ENTRIES)?, stream.tree(FACTS)?);
            let producers = idempotency::info(&facts, now_ms)?;
            reply.map(producers.len() + if most.is_some() { 9 } else { 10 });
            reply_facts(&entries, &State::of(&facts)?, reply)?;
            producers.into_iter().for_each(|(name, number)| reply_number(name, number, reply));
            if let Some(most) = most {
                reply.bulk(b"entries");
                reply.array(entries.len().min(most) as usize);
                entries.walk(0..entries.len().min(most), Direction::Forward, |id, value| {
                    reply_entry(reply, id, value);
                    true
                })?;
                reply.bulk(b"groups");
                return reply_groups_in_full(&entries, &facts, most, reply);
            }
            reply.bulk(b"groups");
            reply.integer(groups(&facts)?.len() as i64);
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
fn reply_facts(entries: &Tree<'_>, state: &State, reply: &mut Reply<'_>) -> Outcome {
    let first = entries.at(0)?.map_or(StreamId::MIN, |(id, _)| StreamId::from_bytes(id));
    for (name, number) in [("length", entries.len()), ("radix-tree-keys", 0), ("radix-tree-nodes", 0)] {
        reply_number(name, number, reply);
    }
    for (name, id) in [("last-generated-id", state.last), ("max-deleted-entry-id", state.deleted)] {
        reply_id(name, id, reply);
    }
    reply_number("entries-added", state.added, reply);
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
fn reply_progress(group: Progress, counts: &Counts, reply: &mut Reply<'_>) {
    reply_id("last-delivered-id", group.last, reply);
    for (name, number) in [("entries-read", group.read.map(|read| read as i64)), ("lag", counts.lag(group))] {
        reply.bulk(name.as_bytes());
        match number {
            Some(number) => reply.integer(number),
            None => reply.null(),
        }
    }
}

fn reply_groups_in_full(entries: &Tree<'_>, facts: &Tree<'_>, most: u64, reply: &mut Reply<'_>) -> Outcome {
    let (groups, counts) = (groups(facts)?, Counts::of(entries, facts)?);
    reply.array(groups.len());
    for (group, progress) in groups {
        let open = all_open(facts, &group)?;
        let released = open.iter().filter(|open| open.is_released()).count();
        reply.map(7 + usize::from(released > 0));
        reply.bulk(b"name");
        reply.bulk(&group);
        reply_progress(counts.settle(entries, progress)?, &counts, reply);
        reply_number("pel-count", open.len() as u64, reply);
        if released > 0 {
            reply_number("nacked-count", released as u64, reply);
        }
        reply.bulk(b"pending");
        let told = &open[..open.len().min(most.try_into().unwrap_or(usize::MAX))];
        reply.array(told.len());
        told.iter().for_each(|one| reply_open(one, true, reply));
        let consumers = consumers(facts, &group)?;
        reply.bulk(b"consumers");
        reply.array(consumers.len());
        for (consumer, seen_ms) in consumers {
            let own: Vec<&Open> = open.iter().filter(|open| open.belongs_to(&consumer)).collect();
            reply.map(5);
            reply.bulk(b"name");
            reply.bulk(&consumer);
            reply_number("seen-time", seen_ms, reply);
            reply_time("active-time", active_ms(facts, &group, &consumer, seen_ms)?, reply);
            reply_number("pel-count", own.len() as u64, reply);
            reply.bulk(b"pending");
            let told = &own[..own.len().min(most.try_into().unwrap_or(usize::MAX))];
            reply.array(told.len());
            told.iter().for_each(|one| reply_open(one, false, reply));
        }
    }
    Ok(())
}

fn reply_open(open: &Open, with_consumer: bool, reply: &mut Reply<'_>) {
    reply.array(3 + usize::from(with_consumer));
    reply.bulk(open.id.to_string().as_bytes());
    if with_consumer {
        reply.bulk(&open.consumer);
    }
    reply.integer(open.delivered_ms() as i64);
    reply.integer(open.count as i64);
}

fn info_groups<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look(request.arg(2), move |found, reply| {
        if found.value.is_none() {
            return Err(CommandError::NO_SUCH_KEY);
        }
        found.with(STREAM, |stream| {
            let (entries, facts) = (stream.tree(ENTRIES)?, stream.tree(FACTS)?);
            let (groups, counts) = (groups(&facts)?, Counts::of(&entries, &facts)?);
            reply.array(groups.len());
            for (group, progress) in groups {
                reply.map(6);
                reply.bulk(b"name");
                reply.bulk(&group);
                reply_number("consumers", consumers(&facts, &group)?.len() as u64, reply);
                reply_number("pending", all_open(&facts, &group)?.len() as u64, reply);
                reply_progress(counts.settle(&entries, progress)?, &counts, reply);
            }
            Ok(())
        })
    })
}

fn info_consumers<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (key, group, now_ms) = (request.arg(2).to_vec(), request.arg(3).to_vec(), asker.wall_ms());
    Work::look(request.arg(2), move |found, reply| {
        if found.value.is_none() {
            return Err(CommandError::NO_SUCH_KEY);
        }
        found.with(STREAM, |stream| {
            let facts = stream.tree(FACTS)?;
            progress(&facts, &group)?.ok_or_else(|| no_group(&group, &key))?;
            let (consumers, open) = (consumers(&facts, &group)?, all_open(&facts, &group)?);
            reply.array(consumers.len());
            for (consumer, seen_ms) in consumers {
                reply.map(4);
                reply.bulk(b"name");
                reply.bulk(&consumer);
                let own = open.iter().filter(|open| open.belongs_to(&consumer));
                reply_number("pending", own.count() as u64, reply);
                reply_number("idle", now_ms.saturating_sub(seen_ms), reply);
                let active_ms = active_ms(&facts, &group, &consumer, seen_ms)?;
                reply_time("inactive", active_ms.map(|active_ms| now_ms.saturating_sub(active_ms)), reply);
            }
            Ok(())
        })
    })
}
