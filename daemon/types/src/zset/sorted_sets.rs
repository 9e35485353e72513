//! Commands on sorted sets: members ordered by score.
//!
//! A sorted set is two trees. The first maps each member to its score. The second orders the
//! members by score, and by their bytes if scores are equal.

use std::cmp::Ordering;

use corering_engine::{Collection, Edit, Error, Prefetcher, Scratch, Tree};
use corering_exec::batch_ops::PREFETCHED_MAX;
use corering_exec::cell::{KeyCell, Response};
use corering_exec::context::CommandContext;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::key_view::SORTED_SET;
use corering_exec::work::{CollectionUpdate, Work, WorkResult};
use corering_resp::{OwnedRequest, Protocol, Reply, ReplyFormat, Request, double_text, parse_float};

use super::{sorted_pops as pops, sorted_ranges as ranges};
use crate::collection;
use crate::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};

const READ: Flags = Flags::READONLY;
const READ_FAST: Flags = READ.or(Flags::FAST);
const WRITE: Flags = Flags::WRITE;
const WRITE_DENYOOM: Flags = WRITE.or(Flags::DENYOOM);

pub const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::SortedSet, since, handler).flags(flags).categories(Categories::SORTED_SET)
}

const fn blocking_row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    row(name, arity, since, flags.or(Flags::BLOCKING), handler)
        .categories(Categories::SORTED_SET.or(Categories::BLOCKING))
}

const GET: &[KeySpec] = &[KeySpec::one(1, Access::RO.or(Access::ACCESS))];
const INSPECT: &[KeySpec] = &[KeySpec::one(1, Access::RO)];
const PUT: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::UPDATE))];
const MODIFY: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::ACCESS).or(Access::UPDATE))];
const REMOVE: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::DELETE))];
const POP: Access = Access::RW.or(Access::ACCESS).or(Access::DELETE);
const POP_ANY: &[KeySpec] = &[KeySpec { last: -2, ..KeySpec::all(1, POP) }];

const LOGARITHMIC: &str = "O(log(N)) where N is the number of members";
const PER_MEMBER: &str = "O(N log(M)) where N is the number of members given and M is the size of the sorted set";
const RANGE: &str = "O(log(N)+M) where N is the size of the sorted set and M is the number of members returned";
const REMOVED: &str = "O(log(N)+M log(N)) where N is the size of the sorted set and M is the number of members removed";
const RANGE_USAGE: &str = "<key> <min> <max> [WITHSCORES] [LIMIT <offset> <count>]";
const NONDETERMINISTIC: &[&str] = &["nondeterministic_output"];

pub const COMMANDS: &[Command] = &[
    row("zadd", -4, "1.2.0", WRITE_DENYOOM.or(Flags::FAST), Handler::Batchable(zadd))
        .keys(PUT)
        .usage("<key> [NX | XX] [GT | LT] [CH] [INCR] <score> <member> [<score> <member> ...]")
        .complexity(PER_MEMBER)
        .summary("Adds members or updates their scores."),
    row("zincrby", 4, "1.2.0", WRITE_DENYOOM.or(Flags::FAST), Handler::Batchable(zincrby))
        .keys(MODIFY)
        .complexity(LOGARITHMIC)
        .summary("Adds to a member's score. A new member starts at 0."),
    row("zrem", -3, "1.2.0", WRITE.or(Flags::FAST), Handler::Batchable(zrem))
        .keys(REMOVE)
        .complexity(PER_MEMBER)
        .summary("Removes members. A sorted set that becomes empty is deleted."),
    row("zcard", 2, "1.2.0", READ_FAST, Handler::Batchable(zcard)).keys(INSPECT).summary("Returns the number of members."),
    row("zscore", 3, "1.2.0", READ_FAST, Handler::Batchable(zscore))
        .keys(GET)
        .complexity(LOGARITHMIC)
        .summary("Returns the score of a member."),
    row("zmscore", -3, "6.2.0", READ_FAST, Handler::Batchable(zmscore))
        .keys(GET)
        .complexity(PER_MEMBER)
        .summary("Returns the scores of members."),
    row("zrank", -3, "2.0.0", READ_FAST, Handler::Batchable(zrank))
        .keys(GET)
        .complexity(LOGARITHMIC)
        .summary("Returns a member's rank, counted from the lowest score."),
    row("zrevrank", -3, "2.0.0", READ_FAST, Handler::Batchable(zrevrank))
        .keys(GET)
        .complexity(LOGARITHMIC)
        .summary("Returns a member's rank, counted from the highest score."),
    row("zcount", 4, "2.0.0", READ_FAST, Handler::Keys(ranges::zcount))
        .keys(GET)
        .complexity(LOGARITHMIC)
        .summary("Counts the members in a score range."),
    row("zlexcount", 4, "2.8.9", READ_FAST, Handler::Keys(ranges::zlexcount))
        .keys(GET)
        .complexity(LOGARITHMIC)
        .summary("Counts the members in a lexicographic range. All scores should be equal."),
    row("zrange", -4, "1.2.0", READ, Handler::Keys(ranges::zrange))
        .keys(GET)
        .usage("<key> <start> <stop> [BYSCORE | BYLEX] [REV] [LIMIT <offset> <count>] [WITHSCORES]")
        .complexity(RANGE)
        .summary("Returns the members in a rank, score or lexicographic range."),
    row("zrevrange", -4, "1.2.0", READ, Handler::Keys(ranges::zrevrange))
        .keys(GET)
        .usage("<key> <start> <stop> [WITHSCORES]")
        .complexity(RANGE)
        .summary("Returns the members in a rank range, counted from the highest score."),
    row("zrangebyscore", -4, "1.0.5", READ, Handler::Keys(ranges::zrangebyscore))
        .keys(GET)
        .usage(RANGE_USAGE)
        .complexity(RANGE)
        .summary("Returns the members in a score range."),
    row("zrevrangebyscore", -4, "2.2.0", READ, Handler::Keys(ranges::zrevrangebyscore))
        .keys(GET)
        .usage("<key> <max> <min> [WITHSCORES] [LIMIT <offset> <count>]")
        .complexity(RANGE)
        .summary("Returns the members in a score range, highest first."),
    row("zrangebylex", -4, "2.8.9", READ, Handler::Keys(ranges::zrangebylex))
        .keys(GET)
        .usage("<key> <min> <max> [LIMIT <offset> <count>]")
        .complexity(RANGE)
        .summary("Returns the members in a lexicographic range. All scores should be equal."),
    row("zrevrangebylex", -4, "2.8.9", READ, Handler::Keys(ranges::zrevrangebylex))
        .keys(GET)
        .usage("<key> <max> <min> [LIMIT <offset> <count>]")
        .complexity(RANGE)
        .summary("Returns the members in a lexicographic range, last first. All scores should be equal."),
    row("zrangestore", -5, "6.2.0", WRITE_DENYOOM, Handler::Keys(ranges::zrangestore))
        .keys(&[KeySpec::one(1, Access::OW.or(Access::UPDATE)), KeySpec::one(2, Access::RO.or(Access::ACCESS))])
        .usage("<destination> <source> <min> <max> [BYSCORE | BYLEX] [REV] [LIMIT <offset> <count>]")
        .complexity(RANGE)
        .summary("Stores the result of ZRANGE in a key."),
    row("zremrangebyrank", 4, "2.0.0", WRITE, Handler::Keys(ranges::zremrangebyrank))
        .keys(REMOVE)
        .complexity(REMOVED)
        .summary("Removes the members in a rank range."),
    row("zremrangebyscore", 4, "1.2.0", WRITE, Handler::Keys(ranges::zremrangebyscore))
        .keys(REMOVE)
        .complexity(REMOVED)
        .summary("Removes the members in a score range."),
    row("zremrangebylex", 4, "2.8.9", WRITE, Handler::Keys(ranges::zremrangebylex))
        .keys(REMOVE)
        .complexity(REMOVED)
        .summary("Removes the members in a lexicographic range. All scores should be equal."),
    row("zpopmin", -2, "5.0.0", WRITE.or(Flags::FAST), Handler::Batchable(pops::zpopmin))
        .keys(&[KeySpec::one(1, POP)])
        .usage("<key> [<count>]")
        .complexity(REMOVED)
        .summary("Pops the members with the lowest scores."),
    row("zpopmax", -2, "5.0.0", WRITE.or(Flags::FAST), Handler::Batchable(pops::zpopmax))
        .keys(&[KeySpec::one(1, POP)])
        .usage("<key> [<count>]")
        .complexity(REMOVED)
        .summary("Pops the members with the highest scores."),
    row("zmpop", -4, "7.0.0", WRITE.or(Flags::MOVABLEKEYS), Handler::Keys(pops::zmpop))
        .keys(&[KeySpec::counted(1, POP)])
        .usage("<numkeys> <key> [<key> ...] MIN | MAX [COUNT <count>]")
        .complexity(
            "O(N+M log(L)) where N is the number of keys, M is the number of members returned and L is the size of the sorted set",
        )
        .summary("Pops members from the first non-empty sorted set."),
    blocking_row("bzpopmin", -3, "5.0.0", WRITE.or(Flags::FAST), Handler::Keys(pops::bzpopmin))
        .keys(POP_ANY)
        .complexity(LOGARITHMIC)
        .summary("Pops the lowest-scored member of the first non-empty sorted set; blocks if all are empty."),
    blocking_row("bzpopmax", -3, "5.0.0", WRITE.or(Flags::FAST), Handler::Keys(pops::bzpopmax))
        .keys(POP_ANY)
        .complexity(LOGARITHMIC)
        .summary("Pops the highest-scored member of the first non-empty sorted set; blocks if all are empty."),
    blocking_row("bzmpop", -5, "7.0.0", WRITE.or(Flags::MOVABLEKEYS), Handler::Keys(pops::bzmpop))
        .keys(&[KeySpec::counted(2, POP)])
        .usage("<timeout> <numkeys> <key> [<key> ...] MIN | MAX [COUNT <count>]")
        .complexity("Same as ZMPOP")
        .summary("Like ZMPOP, but blocks while all sorted sets are empty."),
    row("zrandmember", -2, "6.2.0", READ, Handler::Keys(zrandmember))
        .keys(GET)
        .tips(NONDETERMINISTIC)
        .usage("<key> [<count> [WITHSCORES]]")
        .complexity("O(N log(M)) where N is the number of members returned and M is the size of the sorted set")
        .summary("Returns randomly chosen members."),
    row("zscan", -3, "2.8.0", READ, Handler::Keys(zscan))
        .keys(GET)
        .tips(NONDETERMINISTIC)
        .complexity("O(1) per call, O(N) for a full iteration")
        .summary("Iterates over members and their scores with a cursor."),
];

pub const SCORES: usize = 0;
pub const BY_SCORE: usize = 1;
const SCORE_LEN: usize = 8;

/// Maps a score to an integer that sorts in the same order.
pub fn score_to_sort_key(score: f64) -> u64 {
    // Normalize -0 to +0.
    let bits = (score + 0.0).to_bits();
    if bits >> 63 == 1 { !bits } else { bits | 1 << 63 }
}

fn sort_key_to_score(sort_key: u64) -> f64 {
    f64::from_bits(if sort_key >> 63 == 1 { sort_key & !(1 << 63) } else { !sort_key })
}

pub(super) fn encode_order_key(score: f64, member: &[u8]) -> Vec<u8> {
    [&score_to_sort_key(score).to_be_bytes()[..], member].concat()
}

/// Decodes a key of the second tree into its score and member.
pub fn decode_order_key(key: &[u8]) -> (f64, &[u8]) {
    let (sort_key, member) = key.split_first_chunk::<SCORE_LEN>().unwrap_or((&[0; SCORE_LEN], &[]));
    (sort_key_to_score(u64::from_be_bytes(*sort_key)), member)
}

pub fn decode_score(score: &[u8]) -> f64 {
    score.try_into().map_or(0.0, f64::from_le_bytes)
}

pub fn get_score(zset: &Tree<'_>, member: &[u8]) -> Result<Option<f64>, Error> {
    Ok(zset.get_in(member, &Scratch::default())?.map(decode_score))
}

/// Fills an empty sorted set with distinct members. Each tree receives them in its own order, so
/// that pages fill sequentially.
pub fn fill(zset: &mut Edit<'_>, members: &ScoredMembers) -> Result<(), Error> {
    let mut all: Vec<&(Vec<u8>, f64)> = members.iter().collect();
    all.sort_unstable_by_key(|(member, _)| member);
    // Normalize -0 to +0 in the score that clients read, too.
    all.iter().try_for_each(|(member, score)| zset.put(SCORES, member, &(score + 0.0).to_le_bytes()).map(drop))?;
    all = members.iter().collect();
    all.sort_unstable_by(|a, b| cmp_by_score(a, b));
    all.iter().try_for_each(|(member, score)| zset.put(BY_SCORE, &encode_order_key(*score, member), &[]).map(drop))
}

/// Sets a member's score, or adds the member, if `predicate` accepts its current score. Returns
/// that score and the predicate's result.
fn set_score_if(
    zset: &mut Edit<'_>,
    member: &[u8],
    score: f64,
    predicate: impl Fn(Option<f64>) -> bool,
) -> Result<(Option<f64>, bool), Error> {
    // Normalize -0 to +0 in the score that clients read, too.
    let score = score + 0.0;
    let (mut before, mut is_accepted) = (None, false);
    zset.put_if(SCORES, member, &score.to_le_bytes(), |existing| {
        before = existing.map(decode_score);
        is_accepted = predicate(before);
        is_accepted && before != Some(score)
    })?;
    if is_accepted && before != Some(score) {
        let mut key = encode_order_key(before.unwrap_or(score), member);
        if before.is_some() {
            zset.remove(BY_SCORE, &key)?;
            key[..SCORE_LEN].copy_from_slice(&score_to_sort_key(score).to_be_bytes());
        }
        zset.put(BY_SCORE, &key, &[])?;
    }
    Ok((before, is_accepted))
}

pub fn remove(zset: &mut Edit<'_>, member: &[u8]) -> Result<bool, Error> {
    let Some(before) = zset.remove(SCORES, member)? else { return Ok(false) };
    zset.remove(BY_SCORE, &encode_order_key(decode_score(&before), member))?;
    Ok(true)
}

/// Members with their scores.
pub type ScoredMembers = Vec<(Vec<u8>, f64)>;

// -- ZADD

#[derive(Clone, Copy, Default)]
struct AddOptions {
    only_new: bool,
    only_present: bool,
    greater: bool,
    less: bool,
    count_changed: bool,
    incr: bool,
}

impl AddOptions {
    /// Returns the options and the number of arguments that they occupy.
    fn parse(args: Request<'_>) -> Result<(AddOptions, usize), CommandError> {
        let (mut options, mut count) = (AddOptions::default(), 0);
        for arg in args.iter().take_while(|arg| arg.first().is_some_and(u8::is_ascii_alphabetic)) {
            match arg.to_ascii_lowercase().as_slice() {
                b"nx" => options.only_new = true,
                b"xx" => options.only_present = true,
                b"gt" => options.greater = true,
                b"lt" => options.less = true,
                b"ch" => options.count_changed = true,
                b"incr" => options.incr = true,
                _ => break,
            }
            count += 1;
        }
        let AddOptions { only_new, only_present, greater, less, incr, .. } = options;
        let pairs = args.len() - count;
        if pairs == 0 || pairs % 2 == 1 {
            return Err(CommandError::SYNTAX);
        }
        if only_new && only_present {
            return Err(CommandError::fixed("ERR XX and NX options at the same time are not compatible"));
        }
        if (greater || less) && only_new || greater && less {
            return Err(CommandError::fixed("ERR GT, LT, and/or NX options at the same time are not compatible"));
        }
        if incr && pairs > 2 {
            return Err(CommandError::fixed("ERR INCR option supports a single increment-element pair"));
        }
        Ok((options, count))
    }

    fn allows(self, before: Option<f64>, score: f64) -> bool {
        match before {
            None => !self.only_present,
            Some(before) => !(self.only_new || self.greater && score <= before || self.less && score >= before),
        }
    }
}

fn parse_score(text: &[u8]) -> Result<f64, CommandError> {
    parse_float(text).ok_or(CommandError::NOT_A_FLOAT)
}

/// ZADD without options. Its reply is an integer in every protocol.
const PLAIN_ZADD: CollectionUpdate = CollectionUpdate {
    run: |cell, request| add_to(cell, request.skip(2), AddOptions::default(), Protocol::Resp2.into()),
    prefetch: Some(prefetch_members),
};

/// Prefetches the members' scores, and then their old and new places in the order.
fn prefetch_members(zset: &mut Prefetcher<'_>, requests: &[Request<'_>]) {
    let pairs = || requests.iter().flat_map(|request| request.skip(2).pairs()).take(PREFETCHED_MAX);
    zset.keys(SCORES, pairs().map(|(_, member)| [member, &[]]));
    let mut places = Vec::with_capacity(2 * PREFETCHED_MAX);
    for (nth, (score, member)) in pairs().enumerate() {
        let (old, new) = (zset.value(SCORES, nth).map(decode_score), parse_float(score));
        if old != new {
            places.extend(old.into_iter().chain(new).map(|score| (score_to_sort_key(score).to_be_bytes(), member)));
        }
    }
    zset.keys(BY_SCORE, places.iter().map(|(score, member)| [&score[..], member]));
}

fn zadd<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (options, count) = AddOptions::parse(request.skip(2))?;
    request.skip(2 + count).pairs().try_for_each(|(score, _)| parse_score(score).map(drop))?;
    match count {
        0 => Work::update_entries(request, &PLAIN_ZADD).map(Work::unblocking),
        _ => add(ctx, request, options, 2 + count),
    }
}

fn zincrby<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    parse_float(request.arg(2)).ok_or(CommandError::NOT_A_FLOAT)?;
    add(ctx, request, AddOptions { incr: true, ..AddOptions::default() }, 2)
}

/// Adds the score-member pairs that start at argument `from`.
fn add<'a>(ctx: &CommandContext, request: Request<'a>, options: AddOptions, from: usize) -> WorkResult<'a> {
    let form = ctx.form();
    Work::add_elements(request, move |cell, request| add_to(cell, request.skip(from), options, form))
}

/// Runs ZADD on the key of `original`, with the arguments of a rewritten request.
pub(super) fn add_rewritten<'a>(ctx: &CommandContext, original: Request<'a>, args: &[Vec<u8>]) -> WorkResult<'a> {
    let (owned_request, form) = (OwnedRequest::from_args(args), ctx.form());
    let (options, count) = AddOptions::parse(owned_request.request().skip(2))?;
    Work::add_elements(original, move |cell, _| add_to(cell, owned_request.request().skip(2 + count), options, form))
}

/// Adds the score-member pairs in `args`.
fn add_to(
    cell: &mut KeyCell<'_, '_>,
    args: Request<'_>,
    options: AddOptions,
    form: ReplyFormat,
) -> Result<Response, CommandError> {
    let event = if options.incr { "zincr" } else { "zadd" };
    cell.edit(SORTED_SET, event, |zset| {
        let (mut added, mut changed, mut last) = (0, 0, None);
        for (given, member) in args.pairs() {
            let old = if options.incr { get_score(&zset.tree(SCORES), member)? } else { None };
            let new = old.unwrap_or(0.0) + parse_score(given)?;
            if new.is_nan() {
                return Err(CommandError::fixed("ERR resulting score is not a number (NaN)"));
            }
            let (before, is_set) = set_score_if(zset, member, new, |before| options.allows(before, new))?;
            if is_set {
                last = Some(new);
                added += i64::from(before.is_none());
                changed += i64::from(before != Some(new));
            }
        }
        Ok(match (options.incr, last) {
            (true, Some(score)) => score_response(score, form),
            (true, None) => Response::Null,
            (false, _) => Response::Integer(if options.count_changed { changed } else { added }),
        })
    })
}

fn score_response(score: f64, form: ReplyFormat) -> Response {
    let mut bytes = Vec::new();
    Reply::new(&mut bytes, form).double(score);
    Response::Raw(bytes)
}

fn zrem<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::update_with_args(request, |cell, request| {
        cell.edit(SORTED_SET, "zrem", |zset| {
            let mut removed = 0;
            for member in request.skip(2).iter() {
                removed += i64::from(remove(zset, member)?);
            }
            Ok(Response::Integer(removed))
        })
    })
}

// -- Member queries

fn zcard<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect_with_args(request, |found, _, reply| {
        found.with_collection(SORTED_SET, |zset| {
            reply.integer(zset.tree(SCORES)?.len() as i64);
            Ok(())
        })
    })
}

fn reply_score(score: Option<f64>, reply: &mut Reply<'_>) {
    match score {
        Some(score) => reply.double(score),
        None => reply.null(),
    }
}

fn zscore<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect_with_args(request, |found, request, reply| {
        found.with_collection(SORTED_SET, |zset| {
            reply_score(get_score(&zset.tree(SCORES)?, request.arg(2))?, reply);
            Ok(())
        })
    })
}

fn zmscore<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect_with_args(request, |found, request, reply| {
        found.with_collection(SORTED_SET, |zset| {
            let (zset, members) = (zset.tree(SCORES)?, request.skip(2));
            reply.array(members.len());
            for member in members.iter() {
                reply_score(get_score(&zset, member)?, reply);
            }
            Ok(())
        })
    })
}

/// Returns a member's rank: the number of members before it.
fn rank(zset: &Collection<'_>, member: &[u8]) -> Result<Option<u64>, CommandError> {
    let Some(score) = get_score(&zset.tree(SCORES)?, member)? else { return Ok(None) };
    Ok(Some(zset.tree(BY_SCORE)?.rank(&encode_order_key(score, member))?.0))
}

/// Parses the optional WITHSCORE argument.
fn parse_with_score(request: Request<'_>, name: &str) -> Result<bool, CommandError> {
    match request.get(3) {
        None => Ok(false),
        Some(arg) if request.len() == 4 && arg.eq_ignore_ascii_case(b"withscore") => Ok(true),
        Some(_) if request.len() == 4 => Err(CommandError::SYNTAX),
        Some(_) => Err(CommandError::arity(name)),
    }
}

fn reply_rank(
    zset: &Collection<'_>,
    member: &[u8],
    rank: Option<u64>,
    with_score: bool,
    reply: &mut Reply<'_>,
) -> CommandResult {
    match rank {
        Some(rank) if with_score => {
            reply.array(2);
            reply.integer(rank as i64);
            reply_score(get_score(&zset.tree(SCORES)?, member)?, reply);
        }
        Some(rank) => reply.integer(rank as i64),
        None if with_score => reply.null_array(),
        None => reply.null(),
    }
    Ok(())
}

fn zrank<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    parse_with_score(request, "zrank")?;
    Work::inspect_with_args(request, |found, request, reply| {
        let with_score = request.len() == 4;
        found.with_collection(SORTED_SET, |zset| {
            reply_rank(zset, request.arg(2), rank(zset, request.arg(2))?, with_score, reply)
        })
    })
}

fn zrevrank<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    parse_with_score(request, "zrevrank")?;
    Work::inspect_with_args(request, |found, request, reply| {
        let with_score = request.len() == 4;
        found.with_collection(SORTED_SET, |zset| {
            let len = zset.tree(SCORES)?.len();
            let rank = rank(zset, request.arg(2))?.map(|rank| len - 1 - rank);
            reply_rank(zset, request.arg(2), rank, with_score, reply)
        })
    })
}

fn zrandmember<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let count = match request.len() {
        2 => None,
        3 | 4 => Some(collection::parse_random_count(request.arg(2))?),
        _ => return Err(CommandError::SYNTAX),
    };
    let with_scores = request.len() == 4;
    if with_scores && !request.arg(3).eq_ignore_ascii_case(b"withscores") {
        return Err(CommandError::SYNTAX);
    }
    Work::inspect(request.arg(1), move |found, reply| {
        found.with_collection(SORTED_SET, |zset| {
            let members = zset.tree(SCORES)?;
            collection::reply_random(&members, count, with_scores, reply, |reply, score| {
                reply.double(decode_score(score))
            })
        })
    })
}

fn zscan<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    collection::scan(ctx, request, SORTED_SET, |reply, member, score| {
        reply.bulk(member);
        reply.bulk(double_text(decode_score(score)).as_bytes());
        2
    })
}

/// Compares by score, then by member.
pub fn cmp_by_score(a: &(Vec<u8>, f64), b: &(Vec<u8>, f64)) -> Ordering {
    score_to_sort_key(a.1).cmp(&score_to_sort_key(b.1)).then_with(|| a.0.cmp(&b.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_are_ordered_by_their_bytes_and_read_back() {
        let scores = [f64::NEG_INFINITY, -1e300, -2.0, -1.5, -1e-300, 0.0, 1e-300, 1.5, 2.0, 1e300, f64::INFINITY];
        assert!(scores.windows(2).all(|pair| encode_order_key(pair[0], b"z") < encode_order_key(pair[1], b"a")));
        for score in scores {
            assert_eq!(decode_order_key(&encode_order_key(score, b"m")), (score, &b"m"[..]));
        }
        assert_eq!(encode_order_key(-0.0, b""), encode_order_key(0.0, b""));
    }
}
