//! Reading a stream through a consumer group. A delivered entry stays in the pending entries list
//! (PEL) until it is acknowledged.

use std::sync::Arc;

use corering_engine::{Collection, Direction, Edit, Error, Keyspace, Tree, Tx};
use corering_exec::asker::Asker;
use corering_exec::cell::{Answer, Cell};
use corering_exec::errors::{CommandError, Outcome};
use corering_exec::found::{Found, STREAM};
use corering_exec::wait::{Consumer, Of};
use corering_exec::work::{Wanted, Work};
use corering_resp::{Form, KeptRequest, Reply, Request};

use super::counts::{Counts, Progress};
use super::groups::{
    NEW_CONSUMER, Open, PENDING, all_open, each_open, open, progress, record_attempt, remove_open, set_progress,
};
use super::id::StreamId;
use super::streams::{ENTRIES, FACTS, ReadOptions, reply_entry, reply_id_and_fields, reply_streams, row};
use super::{delivery_order, nack, references};
use crate::args::integer;
use crate::blocking;
use crate::spec::{Access, Categories, Command, Flags, Handler, Keys};

const FAST: Flags = Flags::WRITE.or(Flags::FAST);
const CHANGE: &[Keys] = &[Keys::one(1, Access::RW.or(Access::UPDATE))];
const TAKE: &[Keys] = &[Keys::one(1, Access::RW.or(Access::DELETE))];
const GET: &[Keys] = &[Keys::one(1, Access::RO.or(Access::ACCESS))];
const ANY: &[&str] = &["nondeterministic_output"];
const PER_NAME: &str = "O(M log(N)) where M is the number of IDs given and N is the number of pending entries";

pub const COMMANDS: &[Command] = &[
    row("xreadgroup", -7, "5.0.0", Flags::WRITE.or(Flags::BLOCKING).or(Flags::MOVABLEKEYS), Handler::Keys(xreadgroup))
        .keys(&[Keys::behind("STREAMS", 4, Access::RO.or(Access::ACCESS))])
        .categories(Categories::STREAM.or(Categories::BLOCKING))
        .usage("GROUP <group> <consumer> [COUNT <count>] [BLOCK <milliseconds>] [CLAIM <min-idle-ms>] [NOACK] STREAMS <key> [<key> ...] <id> [<id> ...]")
        .complexity("O(M log(N)) where M is the number of entries returned and N is the length of the stream")
        .summary("Delivers new entries to a consumer of a group, or redelivers its pending entries. Can block for new entries."),
    row("xack", -4, "5.0.0", FAST, Handler::Short(xack))
        .keys(CHANGE)
        .complexity(PER_NAME)
        .summary("Acknowledges entries and returns how many of them were pending."),
    row("xackdel", -6, "8.2.0", FAST, Handler::Keys(references::xackdel))
        .keys(&[Keys::one(1, Access::RW.or(Access::UPDATE).or(Access::DELETE))])
        .usage("<key> <group> [KEEPREF | DELREF | ACKED] IDS <numids> <id> [<id> ...]")
        .complexity("O(M G log(N)) where M is the number of IDs, G is the number of groups and N is the length of the stream")
        .summary("Acknowledges pending entries and deletes them as XDELEX does."),
    row("xnack", -7, "8.8.0", FAST, Handler::Keys(nack::xnack))
        .keys(CHANGE)
        .usage("<key> <group> SILENT | FAIL | FATAL IDS <numids> <id> [<id> ...] [RETRYCOUNT <count>] [FORCE]")
        .complexity(PER_NAME)
        .summary("Releases pending entries from their consumers, so that others can claim them immediately."),
    row("xpending", -3, "5.0.0", Flags::READONLY, Handler::Keys(xpending))
        .keys(GET)
        .tips(ANY)
        .usage("<key> <group> [[IDLE <ms>] <start> <end> <count> [<consumer>]]")
        .complexity(PENDING)
        .summary("Summarizes or lists the pending entries of a consumer group."),
    row("xclaim", -6, "5.0.0", FAST, Handler::Keys(xclaim))
        .keys(CHANGE)
        .tips(ANY)
        .usage("<key> <group> <consumer> <min-idle-ms> <id> [<id> ...] [IDLE <ms>] [TIME <unix-ms>] [RETRYCOUNT <count>] [FORCE] [JUSTID] [LASTID <id>]")
        .complexity(PER_NAME)
        .summary("Transfers pending entries to another consumer."),
    row("xautoclaim", -6, "6.2.0", FAST, Handler::Keys(xautoclaim))
        .keys(TAKE)
        .tips(ANY)
        .usage("<key> <group> <consumer> <min-idle-ms> <start> [COUNT <count>] [JUSTID]")
        .complexity("O(1) per call, O(N) for a full iteration")
        .summary("Scans the pending entries list with a cursor and transfers entries with a minimum idle time to a consumer."),
];

fn xreadgroup<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let options = ReadOptions::parse(request, true)?;
    let (group, consumer) = options.group.ok_or(CommandError::fixed("ERR Missing GROUP option for XREADGROUP"))?;
    let mut wanted = Vec::with_capacity(options.keys.len());
    for (key, id) in options.keys.iter().zip(&options.ids) {
        // `None` requests undelivered entries. An invalid ID is reported only when its stream is
        // checked.
        let behind = match *id {
            b">" => Ok(None),
            [sign @ (b'$' | b'+')] => Err(CommandError::text(format!(
                "ERR The {0} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a proper ID, or use the > ID to get new messages. The {0} ID would just return an empty result set.",
                char::from(*sign)
            ))),
            id => StreamId::parse(id, 0).map(Some),
        };
        wanted.push((key.to_vec(), behind));
    }
    let (keyspace, form, hub) = (asker.keyspace(), asker.form(), Arc::clone(asker.hub()));
    let given = Given {
        group: group.to_vec(),
        consumer: consumer.to_vec(),
        count: options.count,
        no_ack: options.no_ack,
        claim_ms: options.claim_ms,
        form,
    };
    let read = move |tx: &mut Tx<'_>, of: Of<'_>| {
        let wanted = wanted.iter().filter(|(key, _)| of.is_none_or(|of| of == key));
        for (key, behind) in wanted.clone() {
            given.check(tx, keyspace, key)?;
            behind.clone()?;
        }
        let (mut streams, mut told) = (Vec::new(), Vec::new());
        for (key, behind) in wanted {
            let mut cell = Cell::new(tx, keyspace, key, hub.tells());
            let entries = match behind.clone()? {
                None => given.new_entries(&mut cell, of.is_some())?,
                Some(behind) => Some(given.own_entries(&mut cell, behind)?),
            };
            streams.extend(entries.map(|entries| (key.clone(), entries)));
            told.extend(cell.into_told());
        }
        Ok(((!streams.is_empty()).then(|| reply_streams(&streams, form)), told))
    };
    let consumer = Consumer { group: group.into(), claim_ms: options.claim_ms, claimable_ms };
    blocking::read(asker, options.keys, Some(consumer), options.block_ms, read)
}

/// The consumer and the options of one XREADGROUP call.
#[derive(Clone)]
struct Given {
    group: Vec<u8>,
    consumer: Vec<u8>,
    count: u64,
    no_ack: bool,
    claim_ms: Option<u64>,
    form: Form,
}

impl Given {
    fn check(&self, tx: &Tx<'_>, keyspace: Keyspace, key: &[u8]) -> Outcome {
        let last =
            Found::of(tx, keyspace, key)?.with(STREAM, |stream| Ok(progress(&stream.tree(FACTS)?, &self.group)?))?;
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
        last.map(drop).ok_or_else(missing)
    }

    /// Delivers pending entries that are due to be claimed, and then new ones. `None` if there are neither.
    fn new_entries(&self, cell: &mut Cell<'_, '_>, is_waiting: bool) -> Result<Option<Vec<u8>>, CommandError> {
        let now_ms = cell.now_ms();
        let mut entries = Vec::new();
        let ((claimed, new), _) = cell.edit_quietly(STREAM, |stream| {
            let mut reply = Reply::new(&mut entries, self.form);
            let claimed = self.claim_idle(stream, now_ms, &mut reply)?;
            Ok((claimed, self.deliver_new(stream, self.count - claimed, now_ms, &mut reply)?))
        })?;
        if claimed + new > 0 || !is_waiting {
            record(cell, &self.group, &self.consumer, claimed > 0 || new > 0 && !self.no_ack)?;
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
        let Some(latest_ms) = self.claim_ms.and_then(|idle_ms| now_ms.checked_sub(idle_ms)) else { return Ok(0) };
        let idle = delivery_order::oldest(stream, &self.group, latest_ms.max(Open::RELEASED_END - 1), self.count)?;
        for before in &idle {
            let id = before.id.to_bytes();
            let fields = stream.tree(ENTRIES).get(&id)?.unwrap_or_default();
            self.reply_delivery(reply, &id, fields, now_ms.saturating_sub(before.delivered_ms()), before.count);
            let after =
                Open { since_ms: now_ms, count: before.count_after(1), consumer: self.consumer.clone(), ..*before };
            after.save(stream, &self.group)?;
        }
        Ok(idle.len() as u64)
    }

    /// Delivers up to `count` entries that are new to the group, and returns their number.
    fn deliver_new(&self, stream: &mut Edit<'_>, count: u64, now_ms: u64, reply: &mut Reply<'_>) -> Result<u64, Error> {
        let (entries, facts) = (stream.tree(ENTRIES), stream.tree(FACTS));
        let group = progress(&facts, &self.group)?.unwrap_or_default();
        let Some(from) = group.last.after() else { return Ok(0) };
        let (start, mut ids) = (entries.rank(&from.to_bytes())?.0, Vec::new());
        entries.walk(start..start.saturating_add(count), Direction::Forward, |id, fields| {
            self.reply_delivery(reply, id, fields, 0, 0);
            ids.push(StreamId::from_bytes(id));
            true
        })?;
        if ids.is_empty() {
            return Ok(0);
        }
        let counts = Counts::of(&entries, &facts)?;
        let group = ids.iter().fold(counts.settle(&entries, group)?, |group, id| counts.advance(group, *id));
        set_progress(stream, &self.group, group)?;
        for id in ids.iter().filter(|_| !self.no_ack) {
            Open { id: *id, since_ms: now_ms, count: 1, consumer: self.consumer.clone() }.save(stream, &self.group)?;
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
    fn own_entries(&self, cell: &mut Cell<'_, '_>, behind: StreamId) -> Result<Vec<u8>, CommandError> {
        let now_ms = cell.now_ms();
        let mut own = Vec::new();
        cell.found()?.with(STREAM, |stream| {
            let Some(from) = behind.after() else { return Ok(()) };
            Ok(each_open(&stream.tree(FACTS)?, &self.group, from, |open| {
                if open.belongs_to(&self.consumer) {
                    own.push(open);
                }
                (own.len() as u64) < self.count
            })?)
        })?;
        record(cell, &self.group, &self.consumer, false)?;
        cell.edit_quietly(STREAM, |stream| {
            for open in &own {
                if stream.tree(ENTRIES).get(&open.id.to_bytes())?.is_some() {
                    let again = Open { since_ms: now_ms, count: open.count_after(1), ..open.clone() };
                    again.save(stream, &self.group)?;
                }
            }
            Ok(())
        })?;
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, self.form);
        reply.array(own.len());
        cell.found()?.with(STREAM, |stream| {
            own.iter().try_for_each(|open| reply_open(&stream.tree(ENTRIES)?, open.id, &mut reply))
        })?;
        Ok(bytes)
    }
}

fn reply_open(entries: &Tree<'_>, id: StreamId, reply: &mut Reply<'_>) -> Outcome {
    match entries.get(&id.to_bytes())? {
        Some(value) => reply_entry(reply, &id.to_bytes(), value),
        None => {
            reply.array(2);
            reply.bulk(id.to_string().as_bytes());
            reply.null_array();
        }
    }
    Ok(())
}

/// Records a consumer's attempt to read or claim, and publishes the event if that creates the consumer.
fn record(cell: &mut Cell<'_, '_>, group: &[u8], consumer: &[u8], has_received: bool) -> Outcome {
    let now_ms = cell.now_ms();
    let (is_new, _) =
        cell.edit_quietly(STREAM, |stream| Ok(record_attempt(stream, group, consumer, now_ms, has_received)?))?;
    if is_new {
        cell.tell_of(STREAM, NEW_CONSUMER);
    }
    Ok(())
}

/// Returns the time at which a blocked consumer can claim the group's oldest pending entry.
fn claimable_ms(stream: &Found<'_>, consumer: &Consumer) -> Option<u64> {
    let idle_ms = consumer.claim_ms?;
    let oldest_ms = stream.with(STREAM, |stream| {
        Ok(delivery_order::oldest_ms(&stream.tree(ENTRIES)?, &stream.tree(FACTS)?, &consumer.group)?)
    });
    // If the stream is unreadable, the consumer's read has already failed.
    oldest_ms.ok()??.checked_add(idle_ms)
}

fn xack<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::change(request, |cell, request| {
        let has_group = |stream: &Collection<'_>| Ok(progress(&stream.tree(FACTS)?, request.arg(2))?.is_some());
        if !cell.found()?.with(STREAM, has_group)? {
            return Ok(Answer::Integer(0));
        }
        let (done, _) = cell.edit_quietly(STREAM, |stream| {
            let mut done = 0;
            for id in StreamId::parse_all(request.skip(3).iter())? {
                done += i64::from(remove_open(stream, request.arg(2), id)?);
            }
            Ok(done)
        })?;
        Ok(Answer::Integer(done))
    })
}

/// The filter of the extended form of XPENDING.
#[derive(Clone)]
struct OneByOne {
    idle_ms: u64,
    from: StreamId,
    to: StreamId,
    count: u64,
    consumer: Option<Vec<u8>>,
}

impl OneByOne {
    fn parse(mut words: Request<'_>) -> Result<Option<OneByOne>, CommandError> {
        if words.is_empty() {
            return Ok(None);
        }
        // Extra arguments are ignored, as in Redis.
        if !(3..=6).contains(&words.len()) {
            return Err(CommandError::SYNTAX);
        }
        let mut idle_ms = 0;
        if words.arg(0).eq_ignore_ascii_case(b"idle") {
            idle_ms = integer(words.arg(1))?.max(0) as u64;
            words = words.skip(2);
            if words.len() < 3 {
                return Err(CommandError::SYNTAX);
            }
        }
        let count = integer(words.arg(2))?.max(0) as u64;
        let (from, to) = (StreamId::parse_end(words.arg(0), false)?, StreamId::parse_end(words.arg(1), true)?);
        Ok(Some(OneByOne { idle_ms, from, to, count, consumer: words.get(3).map(<[u8]>::to_vec) }))
    }
}

fn xpending<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (range, now_ms) = (OneByOne::parse(request.skip(3))?, asker.wall_ms());
    let (key, group) = (request.arg(1).to_vec(), request.arg(2).to_vec());
    Work::look(request.arg(1), move |found, reply| {
        found.with(STREAM, |stream| {
            let facts = stream.tree(FACTS)?;
            if progress(&facts, &group)?.is_none() {
                let text = [b"NOGROUP No such key '", &key[..], b"' or consumer group '", &group, b"'"];
                return Err(CommandError::bytes(text.concat()));
            }
            match &range {
                None => summary(&all_open(&facts, &group)?, reply),
                Some(range) => {
                    let mut open = Vec::new();
                    each_open(&facts, &group, range.from, |one| {
                        if one.id > range.to || open.len() as u64 >= range.count {
                            return false;
                        }
                        let is_own = range.consumer.as_ref().is_none_or(|consumer| one.belongs_to(consumer));
                        if is_own && one.is_idle_for(range.idle_ms, now_ms) {
                            open.push(one);
                        }
                        true
                    })?;
                    reply.array(open.len());
                    for open in open {
                        reply.array(4);
                        reply.bulk(open.id.to_string().as_bytes());
                        reply.bulk(&open.consumer);
                        reply.integer(if open.is_released() {
                            -1
                        } else {
                            now_ms.saturating_sub(open.since_ms) as i64
                        });
                        reply.integer(open.count as i64);
                    }
                }
            }
            Ok(())
        })
    })
}

fn summary(open: &[Open], reply: &mut Reply<'_>) {
    reply.array(4);
    reply.integer(open.len() as i64);
    let (Some(first), Some(last)) = (open.first(), open.last()) else {
        reply.null();
        reply.null();
        return reply.null_array();
    };
    reply.bulk(first.id.to_string().as_bytes());
    reply.bulk(last.id.to_string().as_bytes());
    let mut counts = std::collections::BTreeMap::<&[u8], u64>::new();
    open.iter().filter(|open| !open.is_released()).for_each(|open| *counts.entry(&open.consumer).or_default() += 1);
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
struct Claim {
    /// Number of IDs before the options.
    ids: usize,
    since_ms: Option<u64>,
    count: Option<u64>,
    force: bool,
    just_id: bool,
    /// LASTID: the group's last delivered ID is raised to at least this.
    last: StreamId,
}

fn unrecognized(option: &[u8]) -> CommandError {
    CommandError::bytes([b"ERR Unrecognized XCLAIM option '", option, b"'"].concat())
}

impl Claim {
    fn parse(words: Request<'_>, now_ms: u64) -> Result<Claim, CommandError> {
        let ids = words.iter().take_while(|word| StreamId::parse(word, 0).is_ok()).count();
        let mut claim = Claim { ids, ..Claim::default() };
        let mut options = words.skip(ids).iter();
        while let Some(word) = options.next() {
            let option = word.to_ascii_lowercase();
            match option.as_slice() {
                b"force" => claim.force = true,
                b"justid" => claim.just_id = true,
                b"idle" | b"time" | b"retrycount" | b"lastid" => {
                    let Some(value) = options.next() else { return Err(unrecognized(word)) };
                    let number = || {
                        let name = String::from_utf8_lossy(&option).to_ascii_uppercase();
                        let text = format!("ERR Invalid {name} option argument for XCLAIM");
                        integer(value).map_err(|_| CommandError::text(text))
                    };
                    // Clients use their own clocks, so a negative or future time is treated as now.
                    let past =
                        |at_ms: i64| u64::try_from(at_ms).ok().filter(|at_ms| *at_ms <= now_ms).unwrap_or(now_ms);
                    match option.as_slice() {
                        b"idle" => claim.since_ms = Some(past((now_ms as i64).saturating_sub(number()?))),
                        b"time" => claim.since_ms = Some(past(number()?)),
                        b"retrycount" => claim.count = u64::try_from(number()?).ok(),
                        _ => claim.last = StreamId::parse(value, 0)?,
                    }
                }
                _ => return Err(unrecognized(word)),
            }
        }
        Ok(claim)
    }
}

fn xclaim<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (kept, form) = (KeptRequest::new(request), asker.form());
    Work::update_collection(request.arg(1), move |cell| {
        let request = kept.request();
        let (key, group, consumer) = (request.arg(1), request.arg(2), request.arg(3));
        let (now_ms, own) = (cell.now_ms(), check_group(cell, key, group)?);
        let min_idle = min_idle(request, "XCLAIM")?;
        let claim = Claim::parse(request.skip(5), now_ms)?;
        let ids = StreamId::parse_all(request.skip(5).iter().take(claim.ids))?;
        let (claimed, _) = cell.edit_quietly(STREAM, |stream| {
            if own.last < claim.last {
                set_progress(stream, group, Progress { last: claim.last, ..own })?;
            }
            let mut claimed = Vec::new();
            for id in ids {
                let before = open(&stream.tree(FACTS), group, id)?;
                if stream.tree(ENTRIES).get(&id.to_bytes())?.is_none() {
                    // The entry was deleted, so no consumer can process it.
                    remove_open(stream, group, id)?;
                    continue;
                }
                let count = match before {
                    Some(before) if !before.is_idle_for(min_idle, now_ms) => continue,
                    Some(before) => before.count_after(u64::from(!claim.just_id)),
                    // For an entry that was not pending, Redis counts this as the second delivery.
                    None if claim.force => 1 + u64::from(!claim.just_id),
                    None => continue,
                };
                let count = claim.count.unwrap_or(count);
                let since_ms = claim.since_ms.unwrap_or(now_ms);
                Open { id, since_ms, count, consumer: consumer.to_vec() }.save(stream, group)?;
                claimed.push(id);
            }
            Ok(claimed)
        })?;
        record(cell, group, consumer, !claimed.is_empty())?;
        let mut bytes = Vec::new();
        reply_claimed(cell, &claimed, claim.just_id, &mut Reply::new(&mut bytes, form))?;
        Ok(Answer::Raw(bytes))
    })
}

/// Parses the min-idle-time argument.
fn min_idle(request: Request<'_>, name: &str) -> Result<u64, CommandError> {
    let invalid = |_| CommandError::text(format!("ERR Invalid min-idle-time argument for {name}"));
    integer(request.arg(4)).map_err(invalid).map(|ms| ms.max(0) as u64)
}

pub fn check_group(cell: &Cell<'_, '_>, key: &[u8], group: &[u8]) -> Result<Progress, CommandError> {
    let found = cell.found()?.with(STREAM, |stream| Ok(progress(&stream.tree(FACTS)?, group)?))?;
    let text = [b"NOGROUP No such key '", key, b"' or consumer group '", group, b"'"];
    found.ok_or_else(|| CommandError::bytes(text.concat()))
}

fn reply_claimed(cell: &Cell<'_, '_>, claimed: &[StreamId], just_id: bool, reply: &mut Reply<'_>) -> Outcome {
    reply.array(claimed.len());
    if just_id {
        claimed.iter().for_each(|id| reply.bulk(id.to_string().as_bytes()));
        return Ok(());
    }
    cell.found()?.with(STREAM, |stream| {
        let entries = stream.tree(ENTRIES)?;
        claimed.iter().try_for_each(|id| reply_open(&entries, *id, reply))
    })
}

/// Number of pending entries that XAUTOCLAIM examines for each entry it may claim.
const LOOKED_AT: u64 = 10;
/// Redis rejects a larger COUNT, because it preallocates that many IDs.
const CLAIMED_MAX: u64 = i64::MAX as u64 / 16;

fn xautoclaim<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (min_idle, from) = (min_idle(request, "XAUTOCLAIM")?, StreamId::parse_end(request.arg(5), false)?);
    let (mut count, mut just_id) = (100, false);
    let mut words = request.skip(6).iter();
    while let Some(word) = words.next() {
        match word.to_ascii_lowercase().as_slice() {
            b"count" => {
                let wanted = words.next().ok_or(CommandError::SYNTAX)?;
                let wanted = integer(wanted).ok().and_then(|count| u64::try_from(count).ok());
                count = wanted
                    .filter(|count| (1..=CLAIMED_MAX).contains(count))
                    .ok_or(CommandError::fixed("ERR COUNT must be > 0"))?;
            }
            b"justid" => just_id = true,
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let (kept, form) = (KeptRequest::new(request), asker.form());
    Work::update_collection(request.arg(1), move |cell| {
        let request = kept.request();
        let (key, group, consumer) = (request.arg(1), request.arg(2), request.arg(3));
        let now_ms = cell.now_ms();
        check_group(cell, key, group)?;
        let ((claimed, gone, next), _) = cell.edit_quietly(STREAM, |stream| {
            let (mut looked, mut chosen, mut next) = (0, Vec::new(), StreamId::MIN);
            let entries = stream.tree(ENTRIES);
            let mut failed = None;
            each_open(&stream.tree(FACTS), group, from, |open| {
                if looked >= count.saturating_mul(LOOKED_AT) || chosen.len() as u64 >= count {
                    next = open.id;
                    return false;
                }
                looked += 1;
                match entries.get(&open.id.to_bytes()) {
                    Ok(entry) if entry.is_none() || open.is_idle_for(min_idle, now_ms) => {
                        chosen.push((open, entry.is_some()));
                    }
                    Ok(_) => {}
                    Err(error) => failed = Some(error),
                }
                failed.is_none()
            })?;
            if let Some(error) = failed {
                return Err(error.into());
            }
            let (mut claimed, mut gone) = (Vec::new(), Vec::new());
            for (before, is_there) in chosen {
                let id = before.id;
                if is_there {
                    let count = before.count_after(u64::from(!just_id));
                    Open { id, since_ms: now_ms, count, consumer: consumer.to_vec() }.save(stream, group)?;
                    claimed.push(id);
                } else {
                    remove_open(stream, group, id)?;
                    gone.push(id);
                }
            }
            Ok((claimed, gone, next))
        })?;
        record(cell, group, consumer, !claimed.is_empty())?;
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, form);
        reply.array(3);
        reply.bulk(next.to_string().as_bytes());
        reply_claimed(cell, &claimed, just_id, &mut reply)?;
        reply.array(gone.len());
        gone.iter().for_each(|id| reply.bulk(id.to_string().as_bytes()));
        Ok(Answer::Raw(bytes))
    })
}
