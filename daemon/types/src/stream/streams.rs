//! Commands on streams: entries ordered by ID, each with field-value pairs, that many clients can
//! read.
//!
//! A stream is two trees. The first holds the entries; the second holds the metadata, including the
//! consumer groups (`layout.rs`).

use std::sync::{Arc, OnceLock};

use corering_engine::{Collection, Direction, Edit, Error, Keyspace, Tree, Tx};
use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_exec::entry_range::{EntryRange, FindRangeFn, ReplyShape};
use corering_exec::errors::CommandError;
use corering_exec::key_view::{KeyView, STREAM};
use corering_exec::reply_limits::ReplyLimits;
use corering_exec::wait::ReadyKey;
use corering_exec::work::{Work, WorkResult};
use corering_resp::{OwnedRequest, Reply, ReplyFormat, Request};

use super::id::{NewId, StreamId};
use super::layout::STATE;
use super::trim::AddTrimOptions;
use super::{idempotency, identity, references};
use crate::args::integer;
use crate::blocking;
use crate::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};

const READ: Flags = Flags::READONLY;
const WRITE: Flags = Flags::WRITE;
const WRITE_DENYOOM: Flags = WRITE.or(Flags::DENYOOM);

pub const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Stream, since, handler).flags(flags).categories(Categories::STREAM)
}

const GET: &[KeySpec] = &[KeySpec::one(1, Access::RO.or(Access::ACCESS))];
const INSPECT: &[KeySpec] = &[KeySpec::one(1, Access::RO)];
const PUT: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::UPDATE))];
const REMOVE: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::DELETE))];
const NONDETERMINISTIC: &[&str] = &["nondeterministic_output"];
const RANGE: &str = "O(log(N)+M) where N is the length of the stream and M is the number of entries returned";

pub const COMMANDS: &[Command] = &[
    row("xadd", -5, "5.0.0", WRITE_DENYOOM.or(Flags::FAST), Handler::Batchable(xadd))
        .keys(&[KeySpec::one(1, Access::RW.or(Access::UPDATE))
            .noted("UPDATE instead of INSERT because of the optional trimming feature")])
        .tips(NONDETERMINISTIC)
        .usage("<key> [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [IDMPAUTO <producer> | IDMP <producer> <message>] [MAXLEN | MINID [= | ~] <threshold> [LIMIT <count>]] * | <id> <field> <value> [<field> <value> ...]")
        .complexity("O(log(N)) where N is the number of entries")
        .summary("Adds an entry to a stream and returns its ID.")
        .differs("`DUMP` and `MIGRATE` do not transfer the deduplication state of `IDMP`."),
    row("xlen", 2, "5.0.0", READ.or(Flags::FAST), Handler::Batchable(xlen))
        .keys(INSPECT)
        .summary("Returns the number of entries."),
    row("xrange", -4, "5.0.0", READ, Handler::Keys(xrange))
        .keys(GET)
        .usage("<key> <start> <end> [COUNT <count>]")
        .complexity(RANGE)
        .summary("Returns the entries in an ID range."),
    row("xrevrange", -4, "5.0.0", READ, Handler::Keys(xrevrange))
        .keys(GET)
        .usage("<key> <end> <start> [COUNT <count>]")
        .complexity(RANGE)
        .summary("Returns the entries in an ID range, newest first."),
    row("xdel", -3, "5.0.0", WRITE.or(Flags::FAST), Handler::Batchable(xdel))
        .keys(REMOVE)
        .complexity("O(M log(N)) where M is the number of IDs given and N is the length of the stream")
        .summary("Deletes entries by ID."),
    row("xdelex", -5, "8.2.0", WRITE.or(Flags::FAST), Handler::Keys(references::xdelex))
        .keys(REMOVE)
        .usage("<key> [KEEPREF | DELREF | ACKED] IDS <numids> <id> [<id> ...]")
        .complexity("O(M G log(N)) where M is the number of IDs, G is the number of groups and N is the length of the stream")
        .summary("Deletes entries by ID. DELREF also removes their references in consumer groups; ACKED deletes only entries that all groups have acknowledged."),
    row("xcfgset", -2, "8.6.0", WRITE.or(Flags::FAST), Handler::Keys(idempotency::xcfgset))
        .keys(PUT)
        .usage("<key> [IDMP-DURATION <seconds>] [IDMP-MAXSIZE <count>]")
        .summary("Sets for how long, and for how many messages of each producer, XADD detects duplicates.")
        .differs("Both default to 100; there are no server settings for the defaults."),
    row("xtrim", -4, "5.0.0", WRITE, Handler::Keys(xtrim))
        .keys(REMOVE)
        .tips(NONDETERMINISTIC)
        .usage("<key> MAXLEN | MINID [= | ~] <threshold> [LIMIT <count>] [KEEPREF | DELREF | ACKED]")
        .differs("With `DELREF` or `ACKED`, `LIMIT` counts single entries, not whole nodes.")
        .complexity("O(N) where N is the number of entries removed")
        .summary("Removes the oldest entries, down to a maximum length or a minimum ID."),
    row("xsetid", -3, "5.0.0", WRITE_DENYOOM.or(Flags::FAST), Handler::Keys(xsetid))
        .keys(PUT)
        .usage("<key> <last-id> [ENTRIESADDED <count>] [MAXDELETEDID <id>]")
        .summary("Sets a stream's last ID, which the IDs of new entries must exceed."),
    row("xread", -4, "5.0.0", READ.or(Flags::BLOCKING).or(Flags::MOVABLEKEYS), Handler::Keys(xread))
        .keys(&[KeySpec::first_half_after("STREAMS", 1, Access::RO.or(Access::ACCESS))])
        .categories(Categories::STREAM.or(Categories::BLOCKING))
        .usage("[COUNT <count>] [BLOCK <milliseconds>] STREAMS <key> [<key> ...] <id> [<id> ...]")
        .complexity(RANGE)
        .summary("Returns the entries after a given ID from each of several streams. Can block for new entries."),
];

pub const ENTRIES: usize = 0;
/// The tree that holds the stream's metadata and consumer groups.
pub const METADATA: usize = 1;

/// The IDs and the counter that a stream keeps even after its entries are removed.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct StreamState {
    /// The highest ID assigned.
    pub last_id: StreamId,
    /// The highest ID deleted.
    pub max_deleted_id: StreamId,
    pub entries_added: u64,
}

impl StreamState {
    pub fn load(metadata: &Tree<'_>) -> Result<StreamState, Error> {
        let Some(bytes) = metadata.get(STATE)? else { return Ok(StreamState::default()) };
        let (last, rest) = bytes.split_at(StreamId::LEN.min(bytes.len()));
        let (deleted, added) = rest.split_at(StreamId::LEN.min(rest.len()));
        Ok(StreamState {
            last_id: StreamId::from_bytes(last),
            max_deleted_id: StreamId::from_bytes(deleted),
            entries_added: added.try_into().map_or(0, u64::from_le_bytes),
        })
    }

    pub fn save(self, stream: &mut Edit<'_>) -> Result<(), Error> {
        let bytes =
            [&self.last_id.to_bytes()[..], &self.max_deleted_id.to_bytes(), &self.entries_added.to_le_bytes()].concat();
        stream.put(METADATA, STATE, &bytes).map(drop)
    }
}

/// Encodes an entry's fields and values, each prefixed with its length.
pub fn encode_fields<'a>(fields: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    for field in fields {
        out.extend_from_slice(&(field.len() as u32).to_le_bytes());
        out.extend_from_slice(field);
    }
    out
}

pub fn decode_fields(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> + Clone {
    std::iter::from_fn(move || {
        let (len, rest) = bytes.split_first_chunk()?;
        let (field, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        bytes = rest;
        Some(field)
    })
}

pub fn reply_entry(reply: &mut Reply<'_>, id: &[u8], value: &[u8]) {
    reply.array(2);
    reply_id_and_fields(reply, id, value);
}

pub fn reply_id_and_fields(reply: &mut Reply<'_>, id: &[u8], value: &[u8]) {
    reply.bulk(StreamId::from_bytes(id).to_string().as_bytes());
    let fields = decode_fields(value);
    reply.array(fields.clone().count());
    fields.for_each(|field| reply.bulk(field));
}

/// Returns the ranks of the entries in an inclusive ID range.
pub fn id_range_ranks(entries: &Tree<'_>, from: StreamId, to: StreamId) -> Result<std::ops::Range<u64>, Error> {
    let start = entries.rank(&from.to_bytes())?.0;
    let (before, exists) = entries.rank(&to.to_bytes())?;
    Ok(start..(before + u64::from(exists)).max(start))
}

// -- Adding and removing

/// Returns the ID for a new entry, given the ID that the client requested.
fn new_id(requested: NewId, last: StreamId, now_ms: u64) -> Result<StreamId, CommandError> {
    if last == StreamId::MAX {
        return Err(CommandError::fixed("ERR The stream has exhausted the last possible ID, unable to add more items"));
    }
    let id = match requested {
        NewId::Auto if now_ms > last.ms => Some(StreamId { ms: now_ms, seq: 0 }),
        NewId::Auto => last.successor(),
        NewId::AutoSeq(ms) if ms == last.ms => last.seq.checked_add(1).map(|number| StreamId { ms, seq: number }),
        NewId::AutoSeq(ms) => Some(StreamId { ms, seq: 0 }),
        NewId::Explicit(id) => Some(id),
    };
    id.filter(|id| *id > last)
        .ok_or(CommandError::fixed("ERR The ID specified in XADD is equal or smaller than the target stream top item"))
}

fn xadd<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let AddTrimOptions { trim, no_mkstream: only_present, message, id } =
        AddTrimOptions::parse(request, true, ctx.settings())?;
    let fields = |at: usize| request.len() - at - 1;
    let Some((requested, at)) = id.filter(|(_, at)| fields(*at) > 0 && fields(*at).is_multiple_of(2)) else {
        return Err(CommandError::arity("xadd"));
    };
    if requested == NewId::Explicit(StreamId::MIN) {
        return Err(CommandError::fixed("ERR The ID specified in XADD must be greater than 0-0"));
    }
    Work::add_elements(request, move |cell, request| {
        if only_present && cell.get()?.is_none() {
            return Ok(Response::Null);
        }
        let now_ms = cell.now_ms();
        if let Some(message) = message
            && let (Some(id), _) =
                cell.edit_without_event(STREAM, |stream| Ok(message.find_duplicate(stream, now_ms)?))?
        {
            return Ok(Response::Bulk(id.to_string().into_bytes()));
        }
        // One edit, so that a failed trim adds nothing.
        let (id, trimmed) = cell.edit(STREAM, "xadd", |stream| {
            let state = StreamState::load(&stream.tree(METADATA))?;
            let id = new_id(requested, state.last_id, now_ms)?;
            stream.put(ENTRIES, &id.to_bytes(), &encode_fields(request.skip(at + 1).iter()))?;
            StreamState { last_id: id, entries_added: state.entries_added + 1, ..state }.save(stream)?;
            if state.entries_added == 0 {
                identity::ensure(stream)?;
            }
            if let Some(message) = message {
                message.remember(stream, id, now_ms)?;
            }
            Ok((id, trim.map_or(Ok(0), |trim| trim.remove(stream))?))
        })?;
        if trimmed > 0 {
            cell.notify_collection(STREAM, "xtrim");
        }
        Ok(Response::Bulk(id.to_string().into_bytes()))
    })
}

fn xtrim<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let trim = AddTrimOptions::parse(request, false, ctx.settings())?.trim;
    Work::update_collection(request.arg(1), move |cell| {
        let (Some(trim), true) = (trim, cell.get()?.is_some()) else { return Ok(Response::Integer(0)) };
        trim.run(cell).map(Response::Integer)
    })
}

/// Returns whether the stream had the entry.
pub fn delete_entry(stream: &mut Edit<'_>, id: StreamId) -> Result<bool, Error> {
    if stream.remove(ENTRIES, &id.to_bytes())?.is_none() {
        return Ok(false);
    }
    let state = StreamState::load(&stream.tree(METADATA))?;
    if id > state.max_deleted_id {
        StreamState { max_deleted_id: id, ..state }.save(stream)?;
    }
    Ok(true)
}

fn xdel<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::update_with_args(request, |cell, request| {
        if cell.get()?.is_none() {
            return Ok(Response::Integer(0));
        }
        cell.edit(STREAM, "xdel", |stream| {
            let mut removed = 0;
            for id in StreamId::parse_all(request.skip(2).iter())? {
                removed += i64::from(delete_entry(stream, id)?);
            }
            Ok(Response::Integer(removed))
        })
    })
}

fn xsetid<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let last = StreamId::parse(request.arg(2), 0)?;
    let (mut added, mut deleted) = (None, StreamId::MIN);
    let mut args = request.skip(3).iter();
    while let Some(arg) = args.next() {
        let value = args.next().ok_or(CommandError::SYNTAX)?;
        match arg.to_ascii_lowercase().as_slice() {
            b"entriesadded" => {
                let negative = CommandError::fixed("ERR entries_added must be positive");
                added = Some(u64::try_from(integer(value)?).map_err(|_| negative)?);
            }
            b"maxdeletedid" => {
                deleted = StreamId::parse(value, 0)?;
                if last < deleted {
                    return Err(id_too_small_error("the provided max_deleted_entry_id"));
                }
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    Work::update_collection(request.arg(1), move |cell| {
        if cell.get()?.is_none() {
            return Err(CommandError::NO_SUCH_KEY);
        }
        cell.edit_without_event(STREAM, |stream| {
            let (entries, state) = (stream.tree(ENTRIES), StreamState::load(&stream.tree(METADATA))?);
            if last < state.max_deleted_id {
                return Err(id_too_small_error("current max_deleted_entry_id"));
            }
            let top = entries.len().checked_sub(1).map(|last| entries.at(last)).transpose()?.flatten();
            if top.is_some_and(|(id, _)| StreamId::from_bytes(id) > last) {
                return Err(id_too_small_error("the target stream top item"));
            }
            if added.is_some_and(|added| added < entries.len()) {
                return Err(CommandError::fixed(
                    "ERR The entries_added specified in XSETID is smaller than the target stream length",
                ));
            }
            let deleted = if deleted == StreamId::MIN { state.max_deleted_id } else { deleted };
            StreamState { last_id: last, entries_added: added.unwrap_or(state.entries_added), max_deleted_id: deleted }
                .save(stream)?;
            Ok(())
        })?;
        cell.notify_collection(STREAM, "xsetid");
        Ok(Response::Ok)
    })
}

fn id_too_small_error(than: &str) -> CommandError {
    CommandError::text(format!("ERR The ID specified in XSETID is smaller than {than}"))
}

// -- Reading

fn xlen<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect_with_args(request, |found, _, reply| {
        found.with_collection(STREAM, |stream| {
            reply.integer(stream.tree(ENTRIES)?.len() as i64);
            Ok(())
        })
    })
}

const ENTRY: ReplyShape = ReplyShape { header: |reply, len| reply.array(len), entry: reply_entry };

/// Parses the bounds and the COUNT of XRANGE, or of XREVRANGE, whose bounds are swapped.
fn parse_range(request: Request<'_>, reverse: bool) -> Result<(StreamId, StreamId, u64), CommandError> {
    let (start, end) = if reverse { (3, 2) } else { (2, 3) };
    let from = StreamId::parse_bound(request.arg(start), false)?;
    let to = StreamId::parse_bound(request.arg(end), true)?;
    let (mut count, mut args) = (u64::MAX, request.skip(4).iter());
    while let Some(arg) = args.next() {
        let value = args.next().filter(|_| arg.eq_ignore_ascii_case(b"count")).ok_or(CommandError::SYNTAX)?;
        count = integer(value)?.max(0) as u64;
    }
    Ok((from, to, count))
}

fn find_range(stream: &Collection<'_>, request: Request<'_>, reverse: bool) -> Result<EntryRange, CommandError> {
    let (from, to, count) = parse_range(request, reverse)?;
    let ranks = id_range_ranks(&stream.tree(ENTRIES)?, from, to)?;
    Ok(if reverse {
        let start = ranks.start.max(ranks.end.saturating_sub(count));
        EntryRange { tree: ENTRIES, ranks: start..ranks.end, direction: Direction::Reverse }
    } else {
        EntryRange::forward(ENTRIES, ranks.start..ranks.end.min(ranks.start.saturating_add(count)))
    })
}

fn reply_range<'a>(request: Request<'a>, reverse: bool, find: FindRangeFn) -> WorkResult<'a> {
    if parse_range(request, reverse)?.2 > 0 {
        return Work::range(request, STREAM, find, ENTRY);
    }
    Work::inspect(request.arg(1), |found, reply| {
        let exists = found.value.is_some();
        found.with_collection(STREAM, |_| {
            if exists {
                reply.null_array()
            } else {
                reply.array(0)
            }
            Ok(())
        })
    })
}

fn xrange<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    reply_range(request, false, |stream, request| find_range(stream, request, false))
}

fn xrevrange<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    reply_range(request, true, |stream, request| find_range(stream, request, true))
}

/// The options shared by XREAD and XREADGROUP.
pub struct ReadOptions<'a> {
    pub count: u64,
    /// Milliseconds to block; 0 means forever.
    pub block_ms: Option<u64>,
    pub no_ack: bool,
    /// Pending entries that have been idle for at least this long are claimed first.
    pub claim_ms: Option<u64>,
    /// A group and its consumer.
    pub group: Option<(&'a [u8], &'a [u8])>,
    pub keys: Vec<&'a [u8]>,
    /// One for each key.
    pub ids: Vec<&'a [u8]>,
}

impl<'a> ReadOptions<'a> {
    pub fn parse(request: Request<'a>, is_group: bool) -> Result<ReadOptions<'a>, CommandError> {
        let require_group = |option: &str| {
            let text = format!("ERR The {option} option is only supported by XREADGROUP. You called XREAD instead.");
            if is_group { Ok(()) } else { Err(CommandError::text(text)) }
        };
        let (count, keys, ids) = (u64::MAX, Vec::new(), Vec::new());
        let mut options = ReadOptions { count, block_ms: None, no_ack: false, claim_ms: None, group: None, keys, ids };
        let mut at = 1;
        while at < request.len() {
            let remaining = request.len() - at - 1;
            match request.arg(at).to_ascii_lowercase().as_slice() {
                b"streams" if remaining > 0 => {
                    let rest: Vec<&[u8]> = request.skip(at + 1).iter().collect();
                    if !rest.len().is_multiple_of(2) {
                        let (name, sign) = if is_group { ("xreadgroup", '>') } else { ("xread", '$') };
                        return Err(CommandError::text(format!(
                            "ERR Unbalanced '{name}' list of streams: for each stream key an ID or '{sign}' must be specified."
                        )));
                    }
                    options.keys = rest[..rest.len() / 2].to_vec();
                    options.ids = rest[rest.len() / 2..].to_vec();
                    break;
                }
                b"count" if remaining > 0 => {
                    let count = integer(request.arg(at + 1))?;
                    options.count = if count > 0 { count as u64 } else { u64::MAX };
                    at += 1;
                }
                b"block" if remaining > 0 => {
                    let not_an_integer = CommandError::fixed("ERR timeout is not an integer or out of range");
                    let ms = integer(request.arg(at + 1)).map_err(|_| not_an_integer)?;
                    let ms = u64::try_from(ms).map_err(|_| CommandError::fixed("ERR timeout is negative"))?;
                    options.block_ms = Some(ms);
                    at += 1;
                }
                b"claim" if remaining > 0 => {
                    require_group("CLAIM")?;
                    let not_an_integer = CommandError::fixed("ERR min-idle-time is not an integer or out of range");
                    let ms = u64::try_from(integer(request.arg(at + 1)).map_err(|_| not_an_integer)?);
                    let negative = CommandError::fixed("ERR min-idle-time must be a positive integer");
                    options.claim_ms = Some(ms.map_err(|_| negative)?);
                    at += 1;
                }
                b"group" if remaining > 1 => {
                    require_group("GROUP")?;
                    options.group = Some((request.arg(at + 1), request.arg(at + 2)));
                    at += 2;
                }
                b"noack" => {
                    require_group("NOACK")?;
                    options.no_ack = true;
                }
                _ => return Err(CommandError::SYNTAX),
            }
            at += 1;
        }
        if options.keys.is_empty() {
            return Err(CommandError::SYNTAX);
        }
        Ok(options)
    }
}

/// Builds the reply from the streams that have results, each with its encoded entries.
pub fn reply_streams(streams: &[(Vec<u8>, Vec<u8>)], form: ReplyFormat) -> Response {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, form);
    if form.is_resp3() {
        reply.map(streams.len())
    } else {
        reply.array(streams.len())
    }
    for (key, entries) in streams {
        if !form.is_resp3() {
            reply.array(2);
        }
        reply.bulk(key);
        reply.raw(entries);
    }
    Response::Raw(bytes)
}

/// The ID after which XREAD reads.
#[derive(Clone)]
enum ReadStart {
    Id(Result<StreamId, CommandError>),
    /// `$`: the last ID at the first attempt. Retries reuse it.
    Last(Arc<OnceLock<StreamId>>),
    /// `+`: like `Last`, but just before the last entry that the stream still has, so that this
    /// entry is read.
    BeforeLast(Arc<OnceLock<StreamId>>),
}

impl ReadStart {
    fn resolve(&self, stream: &Collection<'_>) -> Result<StreamId, CommandError> {
        match self {
            ReadStart::Id(id) => id.clone(),
            ReadStart::Last(resolved) | ReadStart::BeforeLast(resolved) => {
                if let Some(id) = resolved.get() {
                    return Ok(*id);
                }
                let entries = stream.tree(ENTRIES)?;
                let id = match (self, entries.len().checked_sub(1)) {
                    (ReadStart::BeforeLast(_), Some(last)) => {
                        entries.at(last)?.and_then(|(id, _)| StreamId::from_bytes(id).predecessor()).unwrap_or_default()
                    }
                    _ => StreamState::load(&stream.tree(METADATA)?)?.last_id,
                };
                Ok(*resolved.get_or_init(|| id))
            }
        }
    }
}

/// Returns an XREAD with the current last IDs in place of `$` and `+`, if it has any. Another server
/// can continue the blocked command with it.
pub fn pin_last_ids(ctx: &CommandContext, request: Request<'_>) -> Option<OwnedRequest> {
    let is_last = |id: &[u8]| matches!(id, b"$" | b"+");
    let options = ReadOptions::parse(request, false).ok().filter(|it| it.ids.iter().any(|id| is_last(id)))?;
    let mut args: Vec<Vec<u8>> = request.iter().map(<[u8]>::to_vec).collect();
    for (key, id) in options.keys.iter().rev().zip(args.iter_mut().rev()).filter(|(_, id)| is_last(id)) {
        let last = ctx.client.look(key, |view| {
            KeyView::new(view, ctx.keyspace(), key)?
                .with_collection(STREAM, |stream| ReadStart::Last(Arc::default()).resolve(stream))
        });
        *id = last.ok()?.ok()?.to_string().into_bytes();
    }
    Some(OwnedRequest::from_args(&args))
}

fn xread<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let options = ReadOptions::parse(request, false)?;
    let mut targets = Vec::with_capacity(options.keys.len());
    for (key, id) in options.keys.iter().zip(&options.ids) {
        // An invalid ID is reported only when its stream is checked.
        let start = match *id {
            b">" => ReadStart::Id(Err(CommandError::fixed(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
            ))),
            b"$" => ReadStart::Last(Arc::default()),
            b"+" => ReadStart::BeforeLast(Arc::default()),
            id => ReadStart::Id(StreamId::parse(id, 0)),
        };
        targets.push((key.to_vec(), start));
    }
    let (keyspace, form, count, limits) = (ctx.keyspace(), ctx.form(), options.count, ctx.reply_limits());
    let lookups = Arc::clone(&ctx.lookups);
    let read = move |tx: &mut Tx<'_>, ready_key: ReadyKey<'_>| {
        if ready_key.is_none() {
            for (key, start) in &targets {
                let found = KeyView::new(tx, keyspace, key)?;
                lookups.count_in_operation(found.value.is_some());
                found.with_collection(STREAM, |stream| start.resolve(stream))?;
            }
        }
        let (mut streams, mut budget) = (Vec::new(), limits.budget());
        for (key, start) in targets.iter().filter(|(key, _)| ready_key.is_none_or(|ready_key| ready_key == key)) {
            let entries = read_after(tx, keyspace, key, start, count, form, limits)?;
            entries.iter().try_for_each(|entries| budget.spend(entries.len()))?;
            streams.extend(entries.map(|entries| (key.clone(), entries)));
        }
        Ok(((!streams.is_empty()).then(|| reply_streams(&streams, form)), Vec::new()))
    };
    blocking::blocking_read(ctx, options.keys, None, options.block_ms, read)
}

/// Returns the encoded entries after an ID, or `None` if there are none.
fn read_after(
    tx: &Tx<'_>,
    keyspace: Keyspace,
    key: &[u8],
    start: &ReadStart,
    count: u64,
    form: ReplyFormat,
    limits: ReplyLimits,
) -> Result<Option<Vec<u8>>, CommandError> {
    KeyView::new(tx, keyspace, key)?.with_collection(STREAM, |stream| {
        let Some(from) = start.resolve(stream)?.successor() else { return Ok(None) };
        let ranks = id_range_ranks(&stream.tree(ENTRIES)?, from, StreamId::MAX)?;
        let entry_range = EntryRange::forward(ENTRIES, ranks.start..ranks.end.min(ranks.start.saturating_add(count)));
        if entry_range.is_empty() {
            return Ok(None);
        }
        let mut bytes = Vec::new();
        limits.memory_only().write(&mut bytes, form, |reply| {
            reply.array(entry_range.len());
            ENTRY.write(stream, &entry_range, reply)
        })?;
        Ok(Some(bytes))
    })
}

/// Returns the positions of the stream keys of XREAD and XREADGROUP. A group or a consumer may be
/// named `STREAMS`.
pub(crate) fn stream_keys(request: Request<'_>) -> Option<std::ops::Range<usize>> {
    let is_group = request.arg(0).eq_ignore_ascii_case(b"xreadgroup");
    let count = ReadOptions::parse(request, is_group).ok()?.keys.len();
    Some(request.len() - 2 * count..request.len() - count)
}
