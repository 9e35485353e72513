//! Consumer groups and XGROUP. A group receives each entry of a stream once, and distributes the
//! entries among its consumers.
//!
//! Groups are stored in the stream's metadata tree (`layout.rs`).

use corering_engine::{Direction, Edit, Error, Scratch, Tree};
use corering_exec::cell::{KeyCell, Response};
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::key_view::STREAM;
use corering_exec::work::{Work, WorkResult};
use corering_resp::{OwnedRequest, Request};

use super::counts::GroupProgress;
use super::id::StreamId;
use super::layout::{
    ACTIVE_TIMES, CONSUMERS, DELIVERY_ORDER, GROUPS, PENDING_ENTRIES, decode_numbers, prefix, prefix_ranks,
    put_numbers, remove_prefix,
};
use super::streams::{METADATA, StreamState, row};
use super::{delivery_order, identity};
use crate::args::integer;
use crate::spec::{Access, Command, CommandGroup, Flags, Handler, KeySpec};

const WRITE: Flags = Flags::WRITE;
const GROUP: &[KeySpec] = &[KeySpec::one(2, Access::RW.or(Access::UPDATE))];
const ADD: &[KeySpec] = &[KeySpec::one(2, Access::RW.or(Access::INSERT))];
const REMOVE: &[KeySpec] = &[KeySpec::one(2, Access::RW.or(Access::DELETE))];
pub const PER_PENDING: &str = "O(N) where N is the number of pending entries in the group";

pub const COMMANDS: &[Command] = &[Command::new("xgroup", -2, CommandGroup::Stream, "5.0.0", Handler::Container)
    .complexity("Depends on subcommand.")
    .summary("Commands that manage consumer groups.")
    .subcommands(XGROUP)];

const XGROUP: &[Command] = &[
    row("create", -5, "5.0.0", WRITE.or(Flags::DENYOOM), Handler::Keys(create))
        .keys(ADD)
        .usage("<key> <group> <id | $> [MKSTREAM] [ENTRIESREAD <count>]")
        .summary("Create a consumer group that reads the entries after an ID."),
    row("createconsumer", 5, "6.2.0", WRITE.or(Flags::DENYOOM), Handler::Keys(create_consumer))
        .keys(ADD)
        .usage("<key> <group> <consumer>")
        .summary("Add a consumer to a group."),
    row("delconsumer", 5, "5.0.0", WRITE, Handler::Keys(delete_consumer))
        .keys(REMOVE)
        .usage("<key> <group> <consumer>")
        .complexity(PER_PENDING)
        .summary("Remove a consumer and its pending entries, and return the number of those entries."),
    row("destroy", 4, "5.0.0", WRITE, Handler::Keys(destroy))
        .keys(REMOVE)
        .usage("<key> <group>")
        .complexity(PER_PENDING)
        .summary("Delete a consumer group."),
    row("help", 2, "5.0.0", Flags::LOADING.or(Flags::STALE), Handler::Help).summary("Print this help."),
    row("setid", -5, "5.0.0", WRITE, Handler::Keys(set_id))
        .keys(GROUP)
        .usage("<key> <group> <id | $> [ENTRIESREAD <count>]")
        .summary("Set the ID after which a consumer group continues reading."),
];

// -- Storage

fn group_key(group: &[u8]) -> Vec<u8> {
    [&[GROUPS][..], group].concat()
}

/// An entry in a group's pending entries list: delivered, but not yet acknowledged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingEntry {
    pub id: StreamId,
    /// The time of the last delivery. For a released entry, its rank among the released entries.
    pub since_ms: u64,
    /// Number of times the entry was delivered.
    pub delivery_count: u64,
    pub consumer: Vec<u8>,
}

impl PendingEntry {
    /// Ranks of released entries are below this value. As a time, it is in February 1970.
    pub const RELEASED_END: u64 = 1 << 32;
    pub const COUNT_MAX: u64 = i64::MAX as u64;

    /// Returns whether `XNACK` has released the entry from its consumer.
    pub fn is_released(&self) -> bool {
        self.consumer.is_empty() && self.since_ms < PendingEntry::RELEASED_END
    }

    pub fn belongs_to(&self, consumer: &[u8]) -> bool {
        self.consumer == consumer && !self.is_released()
    }

    /// The time of its last delivery; 0 if it is released.
    pub fn delivered_ms(&self) -> u64 {
        if self.is_released() { 0 } else { self.since_ms }
    }

    /// A released entry satisfies any minimum idle time.
    pub fn is_idle_for(&self, min_ms: u64, now_ms: u64) -> bool {
        self.is_released() || now_ms.saturating_sub(self.since_ms) >= min_ms
    }

    /// Returns the delivery count after `deliveries` further deliveries.
    pub fn count_after(&self, deliveries: u64) -> u64 {
        self.delivery_count.saturating_add(deliveries).min(PendingEntry::COUNT_MAX)
    }

    fn decode(id: StreamId, value: &[u8]) -> PendingEntry {
        let (numbers, consumer) = value.split_at(16.min(value.len()));
        let (since, count) = numbers.split_at(8.min(numbers.len()));
        let number = |bytes: &[u8]| bytes.try_into().map_or(0, u64::from_le_bytes);
        PendingEntry { id, since_ms: number(since), delivery_count: number(count), consumer: consumer.to_vec() }
    }

    pub fn save(&self, stream: &mut Edit<'_>, group: &[u8]) -> Result<(), Error> {
        let value = [&self.since_ms.to_le_bytes()[..], &self.delivery_count.to_le_bytes(), &self.consumer].concat();
        let before_ms =
            stream.put(METADATA, &pending_key(group, self.id), &value)?.map(|before| decode_numbers::<1>(&before)[0]);
        delivery_order::update(stream, group, self.id, before_ms, Some(self.since_ms))
    }
}

/// Returns whether the entry was pending.
pub fn remove_pending(stream: &mut Edit<'_>, group: &[u8], id: StreamId) -> Result<bool, Error> {
    let before_ms = stream.remove(METADATA, &pending_key(group, id))?.map(|before| decode_numbers::<1>(&before)[0]);
    delivery_order::update(stream, group, id, before_ms, None)?;
    Ok(before_ms.is_some())
}

fn pending_key(group: &[u8], id: StreamId) -> Vec<u8> {
    [&prefix(PENDING_ENTRIES, group)[..], &id.to_bytes()].concat()
}

pub fn get_pending(metadata: &Tree<'_>, group: &[u8], id: StreamId) -> Result<Option<PendingEntry>, Error> {
    Ok(metadata.get_in(&pending_key(group, id), &Scratch::default())?.map(|value| PendingEntry::decode(id, value)))
}

/// Calls `f` for a group's pending entries, starting at ID `from`, until it returns false.
pub fn for_each_pending(
    metadata: &Tree<'_>,
    group: &[u8],
    from: StreamId,
    mut f: impl FnMut(PendingEntry) -> bool,
) -> Result<(), Error> {
    let prefix = prefix(PENDING_ENTRIES, group);
    let all = prefix_ranks(metadata, &prefix)?;
    let start = metadata.rank(&pending_key(group, from))?.0;
    metadata.walk(start..all.end, Direction::Forward, |key, value| {
        f(PendingEntry::decode(StreamId::from_bytes(&key[prefix.len()..]), value))
    })
}

pub fn all_pending(metadata: &Tree<'_>, group: &[u8]) -> Result<Vec<PendingEntry>, Error> {
    let mut all = Vec::new();
    for_each_pending(metadata, group, StreamId::MIN, |pending| {
        all.push(pending);
        true
    })?;
    Ok(all)
}

/// Returns the names of a group's consumers, each with its last seen time.
pub fn consumers(metadata: &Tree<'_>, group: &[u8]) -> Result<Vec<(Vec<u8>, u64)>, Error> {
    let prefix = prefix(CONSUMERS, group);
    let mut all = Vec::new();
    metadata.walk(prefix_ranks(metadata, &prefix)?, Direction::Forward, |key, seen| {
        all.push((key[prefix.len()..].to_vec(), seen.try_into().map_or(0, u64::from_le_bytes)));
        true
    })?;
    Ok(all)
}

fn consumer_key(group: &[u8], consumer: &[u8]) -> Vec<u8> {
    [&prefix(CONSUMERS, group)[..], consumer].concat()
}

/// Sets a consumer's last seen time. Returns whether the consumer is new.
pub fn mark_seen(stream: &mut Edit<'_>, group: &[u8], consumer: &[u8], now_ms: u64) -> Result<bool, Error> {
    Ok(stream.put(METADATA, &consumer_key(group, consumer), &now_ms.to_le_bytes())?.is_none())
}

fn active_key(group: &[u8], consumer: &[u8]) -> Vec<u8> {
    [&prefix(ACTIVE_TIMES, group)[..], consumer].concat()
}

/// Stored as the active time of a consumer that was never delivered an entry.
const NEVER: u64 = u64::MAX;
/// Empty polls by a consumer are recorded at most this often, because each costs a commit.
const SEEN_RESOLUTION_MS: u64 = 25;

/// Returns when a consumer was last delivered a pending entry. `seen_ms` is its last seen time.
pub fn active_ms(metadata: &Tree<'_>, group: &[u8], consumer: &[u8], seen_ms: u64) -> Result<Option<u64>, Error> {
    let [active_ms] = metadata.get(&active_key(group, consumer))?.map_or([seen_ms], decode_numbers);
    Ok(Some(active_ms).filter(|active_ms| *active_ms != NEVER))
}

/// Records a consumer's attempt to read or claim, and creates the consumer if needed. Returns
/// whether it is new.
pub fn record_attempt(
    stream: &mut Edit<'_>,
    group: &[u8],
    consumer: &[u8],
    now_ms: u64,
    has_received: bool,
) -> Result<bool, Error> {
    let active_key = active_key(group, consumer);
    if has_received {
        stream.remove(METADATA, &active_key)?;
        return mark_seen(stream, group, consumer, now_ms);
    }
    match stream.tree(METADATA).get(&consumer_key(group, consumer))?.map(decode_numbers) {
        Some([seen_ms]) if seen_ms.abs_diff(now_ms) < SEEN_RESOLUTION_MS => return Ok(false),
        Some(seen_ms) if stream.tree(METADATA).get(&active_key)?.is_none() => {
            put_numbers(stream, &active_key, seen_ms)?
        }
        Some(_) => {}
        None => put_numbers(stream, &active_key, [NEVER])?,
    }
    mark_seen(stream, group, consumer, now_ms)
}

/// The keyspace event for a new consumer, regardless of the command that created it.
pub const NEW_CONSUMER: &str = "xgroup-createconsumer";

/// Returns a stream's groups, each with its progress.
pub fn groups(metadata: &Tree<'_>) -> Result<Vec<(Vec<u8>, GroupProgress)>, Error> {
    let mut all = Vec::new();
    metadata.walk(prefix_ranks(metadata, &[GROUPS])?, Direction::Forward, |key, last| {
        all.push((key[1..].to_vec(), GroupProgress::from_bytes(last)));
        true
    })?;
    Ok(all)
}

/// Returns a group's progress, or `None` if the group does not exist.
pub fn progress(metadata: &Tree<'_>, group: &[u8]) -> Result<Option<GroupProgress>, Error> {
    Ok(metadata.get(&group_key(group))?.map(GroupProgress::from_bytes))
}

pub fn set_progress(stream: &mut Edit<'_>, group: &[u8], progress: GroupProgress) -> Result<(), Error> {
    identity::ensure(stream)?;
    stream.put(METADATA, &group_key(group), &progress.to_bytes()).map(drop)
}

pub fn no_group_error(group: &[u8], key: &[u8]) -> CommandError {
    CommandError::bytes([b"NOGROUP No such consumer group '", group, b"' for key name '", key, b"'"].concat())
}

// -- XGROUP

/// The options that follow the ID in XGROUP CREATE and SETID.
#[derive(Clone, Copy, Default)]
struct GroupOptions {
    mkstream: bool,
    entries_read: Option<u64>,
}

impl GroupOptions {
    fn parse(request: Request<'_>, is_create: bool) -> Result<GroupOptions, CommandError> {
        let (mut options, mut args) = (GroupOptions::default(), request.skip(5).iter());
        while let Some(arg) = args.next() {
            match arg.to_ascii_lowercase().as_slice() {
                b"mkstream" if is_create => options.mkstream = true,
                b"entriesread" => {
                    let read = integer(args.next().ok_or_else(|| CommandError::subcommand(request))?)?;
                    if read < -1 {
                        return Err(CommandError::fixed("ERR value for ENTRIESREAD must be positive or -1"));
                    }
                    options.entries_read = u64::try_from(read).ok();
                }
                _ => return Err(CommandError::subcommand(request)),
            }
        }
        Ok(options)
    }
}

const NO_STREAM: CommandError = CommandError::fixed(
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically.",
);

/// Runs `f` to modify a group, which must exist. The arguments start with the subcommand.
fn change_group<'a>(
    _: &CommandContext,
    request: Request<'a>,
    f: impl Fn(&mut KeyCell<'_, '_>, Request<'_>, GroupProgress) -> Result<Response, CommandError> + Send + 'static,
) -> WorkResult<'a> {
    let owned_request = OwnedRequest::new(request);
    Work::update_collection(request.arg(2), move |cell| {
        let request = owned_request.request();
        if cell.get()?.is_none() {
            return Err(NO_STREAM);
        }
        let group =
            cell.found()?.with_collection(STREAM, |stream| Ok(progress(&stream.tree(METADATA)?, request.arg(3))?))?;
        f(cell, request, group.ok_or_else(|| no_group_error(request.arg(3), request.arg(2)))?)
    })
}

fn create<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let options = GroupOptions::parse(request, true)?;
    let owned_request = OwnedRequest::new(request);
    Work::update_collection(request.arg(2), move |cell| {
        let (request, group) = (owned_request.request(), owned_request.request().arg(3));
        if cell.get()?.is_none() && !options.mkstream {
            return Err(NO_STREAM);
        }
        cell.edit(STREAM, "xgroup-create", |stream| {
            let last = match request.arg(4) {
                b"$" => StreamState::load(&stream.tree(METADATA))?.last_id,
                id => StreamId::parse(id, 0)?,
            };
            if u16::try_from(group.len()).is_err() {
                return Err(CommandError::fixed("ERR consumer group name is longer than 65535 bytes"));
            }
            if progress(&stream.tree(METADATA), group)?.is_some() {
                return Err(CommandError::fixed("BUSYGROUP Consumer Group name already exists"));
            }
            StreamState::load(&stream.tree(METADATA))?.save(stream)?;
            set_progress(
                stream,
                group,
                GroupProgress { last_delivered: last, entries_read: options.entries_read, is_uncounted: false },
            )?;
            Ok(Response::Ok)
        })
    })
}

fn set_id<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let options = GroupOptions::parse(request, false)?;
    change_group(ctx, request, move |cell, request, _| {
        cell.edit_without_event(STREAM, |stream| {
            let last = match request.arg(4) {
                b"$" => StreamState::load(&stream.tree(METADATA))?.last_id,
                id => StreamId::parse_any(id, 0)?,
            };
            Ok(set_progress(
                stream,
                request.arg(3),
                GroupProgress { last_delivered: last, entries_read: options.entries_read, is_uncounted: false },
            )?)
        })?;
        cell.notify_collection(STREAM, "xgroup-setid");
        Ok(Response::Ok)
    })
}

fn destroy<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let owned_request = OwnedRequest::new(request);
    Work::update_collection(request.arg(2), move |cell| {
        if cell.get()?.is_none() {
            return Err(NO_STREAM);
        }
        cell.edit(STREAM, "xgroup-destroy", |stream| {
            let group = owned_request.request().arg(3);
            if stream.remove(METADATA, &group_key(group))?.is_none() {
                return Ok(Response::Integer(0));
            }
            for kind in [PENDING_ENTRIES, CONSUMERS, ACTIVE_TIMES, DELIVERY_ORDER] {
                remove_prefix(stream, &prefix(kind, group))?;
            }
            Ok(Response::Integer(1))
        })
    })
}

fn create_consumer<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    change_group(ctx, request, |cell, request, _| {
        let now_ms = cell.now_ms();
        cell.edit(STREAM, NEW_CONSUMER, |stream| {
            let key = consumer_key(request.arg(3), request.arg(4));
            let is_new = stream.tree(METADATA).get(&key)?.is_none();
            if is_new {
                record_attempt(stream, request.arg(3), request.arg(4), now_ms, false)?;
            }
            Ok(Response::Integer(i64::from(is_new)))
        })
    })
}

fn delete_consumer<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    change_group(ctx, request, |cell, request, _| {
        cell.edit(STREAM, "xgroup-delconsumer", |stream| {
            let (group, consumer) = (request.arg(3), request.arg(4));
            let pending = all_pending(&stream.tree(METADATA), group)?;
            let own_pending: Vec<_> = pending.into_iter().filter(|pending| pending.belongs_to(consumer)).collect();
            for pending in &own_pending {
                remove_pending(stream, group, pending.id)?;
            }
            stream.remove(METADATA, &consumer_key(group, consumer))?;
            stream.remove(METADATA, &active_key(group, consumer))?;
            Ok(Response::Integer(own_pending.len() as i64))
        })
    })
}
