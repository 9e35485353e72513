//! Commands on sorted sets: members ordered by score.
//!
//! A sorted set is two trees. The first maps each member to its score. The second orders the
//! members by score, and by their bytes if scores are equal.

use std::cmp::Ordering;

use corering_engine::{Collection, Edit, Error, Tree};
use corering_exec::asker::Asker;
use corering_exec::cell::{Answer, Cell};
use corering_exec::errors::{CommandError, Outcome};
use corering_exec::found::SORTED_SET;
use corering_exec::work::{Wanted, Work};
use corering_resp::{Form, KeptRequest, Reply, Request, double_text, parse_float};

use super::{sorted_pops as pops, sorted_ranges as ranges};
use crate::collection;
use crate::spec::{Access, Categories, Command, Flags, Group, Handler, Keys};

const READ: Flags = Flags::READONLY;
const READ_FAST: Flags = READ.or(Flags::FAST);
const WRITE: Flags = Flags::WRITE;
const WRITE_MORE: Flags = WRITE.or(Flags::DENYOOM);

pub const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, Group::SortedSet, since, handler).flags(flags).categories(Categories::SORTED_SET)
}

const fn blocking_row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    row(name, arity, since, flags.or(Flags::BLOCKING), handler)
        .categories(Categories::SORTED_SET.or(Categories::BLOCKING))
}

const GET: &[Keys] = &[Keys::one(1, Access::RO.or(Access::ACCESS))];
const LOOK: &[Keys] = &[Keys::one(1, Access::RO)];
const PUT: &[Keys] = &[Keys::one(1, Access::RW.or(Access::UPDATE))];
const CHANGE: &[Keys] = &[Keys::one(1, Access::RW.or(Access::ACCESS).or(Access::UPDATE))];
const REMOVE: &[Keys] = &[Keys::one(1, Access::RW.or(Access::DELETE))];
const TAKE: Access = Access::RW.or(Access::ACCESS).or(Access::DELETE);
const TAKE_ANY: &[Keys] = &[Keys { last: -2, ..Keys::all(1, TAKE) }];

const ONE: &str = "O(log(N)) where N is the number of members";
const PER_MEMBER: &str = "O(N log(M)) where N is the number of members given and M is the size of the sorted set";
const RANGE: &str = "O(log(N)+M) where N is the size of the sorted set and M is the number of members returned";
const REMOVED: &str = "O(log(N)+M log(N)) where N is the size of the sorted set and M is the number of members removed";
const RANGE_USAGE: &str = "<key> <min> <max> [WITHSCORES] [LIMIT <offset> <count>]";
const ANY: &[&str] = &["nondeterministic_output"];

pub const COMMANDS: &[Command] = &[
    row("zadd", -4, "1.2.0", WRITE_MORE.or(Flags::FAST), Handler::Short(zadd))
        .keys(PUT)
        .usage("<key> [NX | XX] [GT | LT] [CH] [INCR] <score> <member> [<score> <member> ...]")
        .complexity(PER_MEMBER)
        .summary("Adds members or updates their scores."),
    row("zincrby", 4, "1.2.0", WRITE_MORE.or(Flags::FAST), Handler::Short(zincrby))
        .keys(CHANGE)
        .complexity(ONE)
        .summary("Adds to a member's score. A new member starts at 0."),
    row("zrem", -3, "1.2.0", WRITE.or(Flags::FAST), Handler::Short(zrem))
        .keys(REMOVE)
        .complexity(PER_MEMBER)
        .summary("Removes members. A sorted set that becomes empty is deleted."),
    row("zcard", 2, "1.2.0", READ_FAST, Handler::Short(zcard)).keys(LOOK).summary("Returns the number of members."),
    row("zscore", 3, "1.2.0", READ_FAST, Handler::Short(zscore))
        .keys(GET)
        .complexity(ONE)
        .summary("Returns the score of a member."),
    row("zmscore", -3, "6.2.0", READ_FAST, Handler::Short(zmscore))
        .keys(GET)
        .complexity(PER_MEMBER)
        .summary("Returns the scores of members."),
    row("zrank", -3, "2.0.0", READ_FAST, Handler::Short(zrank))
        .keys(GET)
        .complexity(ONE)
        .summary("Returns a member's rank, counted from the lowest score."),
    row("zrevrank", -3, "2.0.0", READ_FAST, Handler::Short(zrevrank))
        .keys(GET)
        .complexity(ONE)
        .summary("Returns a member's rank, counted from the highest score."),
    row("zcount", 4, "2.0.0", READ_FAST, Handler::Keys(ranges::zcount))
        .keys(GET)
        .complexity(ONE)
        .summary("Counts the members in a score range."),
    row("zlexcount", 4, "2.8.9", READ_FAST, Handler::Keys(ranges::zlexcount))
        .keys(GET)
        .complexity(ONE)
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
    row("zrangestore", -5, "6.2.0", WRITE_MORE, Handler::Keys(ranges::zrangestore))
        .keys(&[Keys::one(1, Access::OW.or(Access::UPDATE)), Keys::one(2, Access::RO.or(Access::ACCESS))])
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
    row("zpopmin", -2, "5.0.0", WRITE.or(Flags::FAST), Handler::Short(pops::zpopmin))
        .keys(&[Keys::one(1, TAKE)])
        .usage("<key> [<count>]")
        .complexity(REMOVED)
        .summary("Pops the members with the lowest scores."),
    row("zpopmax", -2, "5.0.0", WRITE.or(Flags::FAST), Handler::Short(pops::zpopmax))
        .keys(&[Keys::one(1, TAKE)])
        .usage("<key> [<count>]")
        .complexity(REMOVED)
        .summary("Pops the members with the highest scores."),
    row("zmpop", -4, "7.0.0", WRITE.or(Flags::MOVABLEKEYS), Handler::Keys(pops::zmpop))
        .keys(&[Keys::counted(1, TAKE)])
        .usage("<numkeys> <key> [<key> ...] MIN | MAX [COUNT <count>]")
        .complexity(
            "O(N+M log(L)) where N is the number of keys, M is the number of members returned and L is the size of the sorted set",
        )
        .summary("Pops members from the first non-empty sorted set."),
    blocking_row("bzpopmin", -3, "5.0.0", WRITE.or(Flags::FAST), Handler::Keys(pops::bzpopmin))
        .keys(TAKE_ANY)
        .complexity(ONE)
        .summary("Pops the lowest-scored member of the first non-empty sorted set; blocks if all are empty."),
    blocking_row("bzpopmax", -3, "5.0.0", WRITE.or(Flags::FAST), Handler::Keys(pops::bzpopmax))
        .keys(TAKE_ANY)
        .complexity(ONE)
        .summary("Pops the highest-scored member of the first non-empty sorted set; blocks if all are empty."),
    blocking_row("bzmpop", -5, "7.0.0", WRITE.or(Flags::MOVABLEKEYS), Handler::Keys(pops::bzmpop))
        .keys(&[Keys::counted(2, TAKE)])
        .usage("<timeout> <numkeys> <key> [<key> ...] MIN | MAX [COUNT <count>]")
        .complexity("Same as ZMPOP")
        .summary("Like ZMPOP, but blocks while all sorted sets are empty."),
    row("zrandmember", -2, "6.2.0", READ, Handler::Keys(zrandmember))
        .keys(GET)
        .tips(ANY)
        .usage("<key> [<count> [WITHSCORES]]")
        .complexity("O(N log(M)) where N is the number of members returned and M is the size of the sorted set")
        .summary("Returns randomly chosen members."),
    row("zscan", -3, "2.8.0", READ, Handler::Keys(zscan))
        .keys(GET)
        .tips(ANY)
        .complexity("O(1) per call, O(N) for a full iteration")
        .summary("Iterates over members and their scores with a cursor."),
];

pub const SCORES: usize = 0;
pub const IN_ORDER: usize = 1;
const SCORE_LEN: usize = 8;

/// Maps a score to an integer that sorts in the same order.
pub fn rank_of_score(score: f64) -> u64 {
    // Normalize -0 to +0.
    let bits = (score + 0.0).to_bits();
    if bits >> 63 == 1 { !bits } else { bits | 1 << 63 }
}

fn score_of_rank(rank: u64) -> f64 {
    f64::from_bits(if rank >> 63 == 1 { rank & !(1 << 63) } else { !rank })
}

pub(super) fn place_of(score: f64, member: &[u8]) -> Vec<u8> {
    [&rank_of_score(score).to_be_bytes()[..], member].concat()
}

/// Decodes a key of the second tree into its score and member.
pub fn in_order(key: &[u8]) -> (f64, &[u8]) {
    let (rank, member) = key.split_first_chunk::<SCORE_LEN>().unwrap_or((&[0; SCORE_LEN], &[]));
    (score_of_rank(u64::from_be_bytes(*rank)), member)
}

pub fn decode(score: &[u8]) -> f64 {
    score.try_into().map_or(0.0, f64::from_le_bytes)
}

pub fn score(sorted: &Tree<'_>, member: &[u8]) -> Result<Option<f64>, Error> {
    Ok(sorted.get(member)?.map(decode))
}

/// Fills an empty sorted set with distinct members. Each tree receives them in its own order, so
/// that pages fill sequentially.
pub fn fill(sorted: &mut Edit<'_>, members: &Scored) -> Result<(), Error> {
    let mut all: Vec<&(Vec<u8>, f64)> = members.iter().collect();
    all.sort_unstable_by_key(|(member, _)| member);
    // Normalize -0 to +0 in the score that clients read, too.
    all.iter().try_for_each(|(member, score)| sorted.put(SCORES, member, &(score + 0.0).to_le_bytes()).map(drop))?;
    all = members.iter().collect();
    all.sort_unstable_by(|a, b| in_their_order(a, b));
    all.iter().try_for_each(|(member, score)| sorted.put(IN_ORDER, &place_of(*score, member), &[]).map(drop))
}

/// Sets a member's score, or adds the member, if `predicate` accepts its current score. Returns
/// that score and the predicate's result.
fn set_score_if(
    sorted: &mut Edit<'_>,
    member: &[u8],
    score: f64,
    wants: impl Fn(Option<f64>) -> bool,
) -> Result<(Option<f64>, bool), Error> {
    // Normalize -0 to +0 in the score that clients read, too.
    let score = score + 0.0;
    let (mut before, mut is_wanted) = (None, false);
    sorted.put_if(SCORES, member, &score.to_le_bytes(), |there| {
        before = there.map(decode);
        is_wanted = wants(before);
        is_wanted && before != Some(score)
    })?;
    if is_wanted && before != Some(score) {
        if let Some(before) = before {
            sorted.remove(IN_ORDER, &place_of(before, member))?;
        }
        sorted.put(IN_ORDER, &place_of(score, member), &[])?;
    }
    Ok((before, is_wanted))
}

pub fn remove(sorted: &mut Edit<'_>, member: &[u8]) -> Result<bool, Error> {
    let Some(before) = sorted.remove(SCORES, member)? else { return Ok(false) };
    sorted.remove(IN_ORDER, &place_of(decode(&before), member))?;
    Ok(true)
}

/// Members with their scores.
pub type Scored = Vec<(Vec<u8>, f64)>;

// -- ZADD

#[derive(Clone, Copy, Default)]
struct AddOptions {
    only_new: bool,
    only_present: bool,
    greater: bool,
    less: bool,
    count_changed: bool,
    add: bool,
}

impl AddOptions {
    /// Returns the options and the number of arguments that they occupy.
    fn parse(words: Request<'_>) -> Result<(AddOptions, usize), CommandError> {
        let (mut options, mut count) = (AddOptions::default(), 0);
        for word in words.iter() {
            match word.to_ascii_lowercase().as_slice() {
                b"nx" => options.only_new = true,
                b"xx" => options.only_present = true,
                b"gt" => options.greater = true,
                b"lt" => options.less = true,
                b"ch" => options.count_changed = true,
                b"incr" => options.add = true,
                _ => break,
            }
            count += 1;
        }
        let AddOptions { only_new, only_present, greater, less, add, .. } = options;
        let pairs = words.len() - count;
        if pairs == 0 || pairs % 2 == 1 {
            return Err(CommandError::SYNTAX);
        }
        if only_new && only_present {
            return Err(CommandError::fixed("ERR XX and NX options at the same time are not compatible"));
        }
        if (greater || less) && only_new || greater && less {
            return Err(CommandError::fixed("ERR GT, LT, and/or NX options at the same time are not compatible"));
        }
        if add && pairs > 2 {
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

/// Parses score-member pairs.
fn scored(words: Request<'_>) -> Result<Vec<(f64, &[u8])>, CommandError> {
    let pairs = (0..words.len()).step_by(2).map(|at| (words.arg(at), words.arg(at + 1)));
    pairs.map(|(score, member)| Ok((parse_float(score).ok_or(CommandError::NOT_A_FLOAT)?, member))).collect()
}

fn zadd<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (options, count) = AddOptions::parse(request.skip(2))?;
    scored(request.skip(2 + count))?;
    add(asker, request, options, 2 + count)
}

fn zincrby<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    parse_float(request.arg(2)).ok_or(CommandError::NOT_A_FLOAT)?;
    add(asker, request, AddOptions { add: true, ..AddOptions::default() }, 2)
}

/// Adds the score-member pairs that start at argument `from`.
fn add<'a>(asker: &Asker, request: Request<'a>, options: AddOptions, from: usize) -> Wanted<'a> {
    let form = asker.form();
    Work::add_elements(request, move |cell, request| add_to(cell, request.skip(from), options, form))
}

/// Runs ZADD on the key of `original`, with the arguments of a rewritten request.
pub(super) fn add_by<'a>(asker: &Asker, given: Request<'a>, words: &[Vec<u8>]) -> Wanted<'a> {
    let (kept, form) = (KeptRequest::of(words), asker.form());
    let (options, count) = AddOptions::parse(kept.request().skip(2))?;
    Work::add_elements(given, move |cell, _| add_to(cell, kept.request().skip(2 + count), options, form))
}

/// Adds the score-member pairs in `args`.
fn add_to(
    cell: &mut Cell<'_, '_>,
    words: Request<'_>,
    options: AddOptions,
    form: Form,
) -> Result<Answer, CommandError> {
    let event = if options.add { "zincr" } else { "zadd" };
    cell.edit(SORTED_SET, event, |sorted| {
        let (mut added, mut changed, mut last) = (0, 0, None);
        for (given, member) in scored(words)? {
            let old = if options.add { score(&sorted.tree(SCORES), member)? } else { None };
            let new = old.unwrap_or(0.0) + given;
            if new.is_nan() {
                return Err(CommandError::fixed("ERR resulting score is not a number (NaN)"));
            }
            let (before, is_set) = set_score_if(sorted, member, new, |before| options.allows(before, new))?;
            if is_set {
                last = Some(new);
                added += i64::from(before.is_none());
                changed += i64::from(before != Some(new));
            }
        }
        Ok(match (options.add, last) {
            (true, Some(score)) => score_answer(score, form),
            (true, None) => Answer::Null,
            (false, _) => Answer::Integer(if options.count_changed { changed } else { added }),
        })
    })
}

fn score_answer(score: f64, form: Form) -> Answer {
    let mut bytes = Vec::new();
    Reply::new(&mut bytes, form).double(score);
    Answer::Raw(bytes)
}

fn zrem<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::change(request, |cell, request| {
        cell.edit(SORTED_SET, "zrem", |sorted| {
            let mut gone = 0;
            for member in request.skip(2).iter() {
                gone += i64::from(remove(sorted, member)?);
            }
            Ok(Answer::Integer(gone))
        })
    })
}

// -- Member queries

fn zcard<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look_for(request, |found, _, reply| {
        found.with(SORTED_SET, |sorted| {
            reply.integer(sorted.tree(SCORES)?.len() as i64);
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

fn zscore<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look_for(request, |found, request, reply| {
        found.with(SORTED_SET, |sorted| {
            reply_score(score(&sorted.tree(SCORES)?, request.arg(2))?, reply);
            Ok(())
        })
    })
}

fn zmscore<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look_for(request, |found, request, reply| {
        found.with(SORTED_SET, |sorted| {
            let (sorted, members) = (sorted.tree(SCORES)?, request.skip(2));
            reply.array(members.len());
            for member in members.iter() {
                reply_score(score(&sorted, member)?, reply);
            }
            Ok(())
        })
    })
}

/// Returns a member's rank: the number of members before it.
fn rank(sorted: &Collection<'_>, member: &[u8]) -> Result<Option<u64>, CommandError> {
    let Some(score) = score(&sorted.tree(SCORES)?, member)? else { return Ok(None) };
    Ok(Some(sorted.tree(IN_ORDER)?.rank(&place_of(score, member))?.0))
}

/// Parses the optional WITHSCORE argument.
fn with_score(request: Request<'_>, name: &str) -> Result<bool, CommandError> {
    match request.get(3) {
        None => Ok(false),
        Some(word) if request.len() == 4 && word.eq_ignore_ascii_case(b"withscore") => Ok(true),
        Some(_) if request.len() == 4 => Err(CommandError::SYNTAX),
        Some(_) => Err(CommandError::arity(name)),
    }
}

fn reply_rank(
    sorted: &Collection<'_>,
    member: &[u8],
    rank: Option<u64>,
    with_score: bool,
    reply: &mut Reply<'_>,
) -> Outcome {
    match rank {
        Some(rank) if with_score => {
            reply.array(2);
            reply.integer(rank as i64);
            reply_score(score(&sorted.tree(SCORES)?, member)?, reply);
        }
        Some(rank) => reply.integer(rank as i64),
        None if with_score => reply.null_array(),
        None => reply.null(),
    }
    Ok(())
}

fn zrank<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    with_score(request, "zrank")?;
    Work::look_for(request, |found, request, reply| {
        let with_score = request.len() == 4;
        found.with(SORTED_SET, |sorted| {
            reply_rank(sorted, request.arg(2), rank(sorted, request.arg(2))?, with_score, reply)
        })
    })
}

fn zrevrank<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    with_score(request, "zrevrank")?;
    Work::look_for(request, |found, request, reply| {
        let with_score = request.len() == 4;
        found.with(SORTED_SET, |sorted| {
            let len = sorted.tree(SCORES)?.len();
            let rank = rank(sorted, request.arg(2))?.map(|rank| len - 1 - rank);
            reply_rank(sorted, request.arg(2), rank, with_score, reply)
        })
    })
}

fn zrandmember<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    let count = match request.len() {
        2 => None,
        3 | 4 => Some(collection::random_count(request.arg(2))?),
        _ => return Err(CommandError::SYNTAX),
    };
    let with_scores = request.len() == 4;
    if with_scores && !request.arg(3).eq_ignore_ascii_case(b"withscores") {
        return Err(CommandError::SYNTAX);
    }
    Work::look(request.arg(1), move |found, reply| {
        found.with(SORTED_SET, |sorted| {
            let members = sorted.tree(SCORES)?;
            collection::reply_random(&members, count, with_scores, reply, |reply, score| reply.double(decode(score)))
        })
    })
}

fn zscan<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    collection::scan(asker, request, SORTED_SET, |reply, member, score| {
        reply.bulk(member);
        reply.bulk(double_text(decode(score)).as_bytes());
        2
    })
}

/// Compares by score, then by member.
pub fn in_their_order(a: &(Vec<u8>, f64), b: &(Vec<u8>, f64)) -> Ordering {
    rank_of_score(a.1).cmp(&rank_of_score(b.1)).then_with(|| a.0.cmp(&b.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_are_ordered_by_their_bytes_and_read_back() {
        let scores = [f64::NEG_INFINITY, -1e300, -2.0, -1.5, -1e-300, 0.0, 1e-300, 1.5, 2.0, 1e300, f64::INFINITY];
        assert!(scores.windows(2).all(|pair| place_of(pair[0], b"z") < place_of(pair[1], b"a")));
        for score in scores {
            assert_eq!(in_order(&place_of(score, b"m")), (score, &b"m"[..]));
        }
        assert_eq!(place_of(-0.0, b""), place_of(0.0, b""));
    }
}
