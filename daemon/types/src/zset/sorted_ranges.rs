//! Range commands on sorted sets: by rank, by score, or in lexicographic order.

use std::ops::Range;

use corering_engine::{BATCH_BYTES_MAX, Collection, Direction, Error, Keyspace, Tree, Tx, VALUE_LEN_MAX};
use corering_exec::cell::{KeyCell, Response};
use corering_exec::context::CommandContext;
use corering_exec::entry_range::{EntryRange, ReplyShape};
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::key_view::{KeyView, SORTED_SET};
use corering_exec::operation::{Notification, lift_engine_error};
use corering_exec::work::{Work, WorkResult};
use corering_resp::{OwnedRequest, Reply, Request, parse_bound};

use super::sorted_sets::{
    BY_SCORE, ScoredMembers, decode_order_key, encode_order_key, fill, remove, score_to_sort_key,
};
use crate::args::integer;
use crate::collection::index_range;

/// The kind of a range's bounds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RangeBy {
    Rank,
    Score,
    Lex,
}

/// Parses a score bound. Returns the score and whether it is inclusive; a leading `(` makes it
/// exclusive.
fn parse_score_bound(text: &[u8]) -> Result<(f64, bool), CommandError> {
    let not_a_float = CommandError::fixed("ERR min or max is not a float");
    match text {
        [b'(', score @ ..] => Ok((parse_bound(score).ok_or(not_a_float)?, false)),
        score => Ok((parse_bound(score).ok_or(not_a_float)?, true)),
    }
}

/// Returns the rank at which a lower or upper score bound falls.
fn score_bound_rank(zset: &Tree<'_>, (score, included): (f64, bool), upper: bool) -> Result<u64, Error> {
    let sort_key = score_to_sort_key(score) + u64::from(included == upper);
    Ok(zset.rank(&sort_key.to_be_bytes())?.0)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LexBound<'a> {
    First,
    Last,
    At(&'a [u8], bool),
}

fn parse_lex_bound(text: &[u8]) -> Result<LexBound<'_>, CommandError> {
    match text {
        b"-" => Ok(LexBound::First),
        b"+" => Ok(LexBound::Last),
        [b'[', name @ ..] => Ok(LexBound::At(name, true)),
        [b'(', name @ ..] => Ok(LexBound::At(name, false)),
        _ => Err(CommandError::fixed("ERR min or max not valid string range item")),
    }
}

impl LexBound<'_> {
    /// Returns whether `name` sorts before this bound, taken as a lower or an upper bound.
    fn comes_after(self, name: &[u8], upper: bool) -> bool {
        match self {
            LexBound::First => false,
            LexBound::Last => true,
            LexBound::At(end, included) => name < end || name == end && included == upper,
        }
    }
}

/// Up to this size, a lexicographic range over differing scores is searched linearly, as Redis
/// searches its listpack.
const LINEAR_SEARCH_MAX: u64 = 128;

/// Returns the ranks of a lexicographic range. Redis leaves the result unspecified unless the
/// members ascend in score order, as they do when all scores are equal.
fn lex_range_ranks(zset: &Tree<'_>, min: LexBound<'_>, max: LexBound<'_>, reverse: bool) -> Result<Range<u64>, Error> {
    let len = zset.len();
    let at = |rank| zset.at(rank).map(|entry| decode_order_key(entry.map_or(&[], |(key, _)| key)));
    let ((first_score, first), (last_score, last)) = (at(0)?, at(len.saturating_sub(1))?);
    if min.comes_after(last, false) || !max.comes_after(first, true) {
        return Ok(0..0);
    }
    if first_score != last_score && len <= LINEAR_SEARCH_MAX {
        // Members are skipped until one is past the near end, and then taken until one is past the
        // far end.
        let (direction, mut skipped, mut taken) = (if reverse { Direction::Reverse } else { Direction::Forward }, 0, 0);
        zset.walk(0..len, direction, |key, _| {
            let name = decode_order_key(key).1;
            let (is_below, is_above) = (min.comes_after(name, false), !max.comes_after(name, true));
            let (is_early, is_late) = if reverse { (is_above, is_below) } else { (is_below, is_above) };
            if taken == 0 && is_early {
                skipped += 1;
                return true;
            }
            taken += u64::from(!is_late);
            !is_late
        })?;
        return Ok(if reverse { len - skipped - taken..len - skipped } else { skipped..skipped + taken });
    }
    let before = |bound: LexBound<'_>, upper: bool| match bound {
        LexBound::At(name, included) if first_score == last_score => {
            let (before, exists) = zset.rank(&encode_order_key(first_score, name))?;
            Ok(before + u64::from(exists && included == upper))
        }
        LexBound::At(..) => {
            let (mut low, mut high) = (0, len);
            while low < high {
                let middle = low.midpoint(high);
                if bound.comes_after(at(middle)?.1, upper) { low = middle + 1 } else { high = middle }
            }
            Ok(low)
        }
        LexBound::First => Ok::<u64, Error>(0),
        LexBound::Last => Ok(len),
    };
    Ok(before(min, false)?..before(max, true)?)
}

/// The range of members that a command selects.
#[derive(Clone, Copy)]
struct RangeSpec<'a> {
    by: RangeBy,
    reverse: bool,
    /// The bounds, in argument order.
    bounds: [&'a [u8]; 2],
    /// LIMIT offset and count. A negative count means all.
    limit: Option<(i64, i64)>,
}

impl<'a> RangeSpec<'a> {
    fn new(by: RangeBy, min: &'a [u8], max: &'a [u8]) -> RangeSpec<'a> {
        RangeSpec { by, reverse: false, bounds: [min, max], limit: None }
    }

    /// Validates the syntax of the bounds.
    fn check(&self) -> CommandResult {
        for end in self.bounds {
            match self.by {
                RangeBy::Rank => drop(integer(end)?),
                RangeBy::Score => drop(parse_score_bound(end)?),
                RangeBy::Lex => drop(parse_lex_bound(end)?),
            }
        }
        Ok(())
    }

    fn find(&self, zset: &Collection<'_>) -> Result<EntryRange, CommandError> {
        let [mut min, mut max] = self.bounds;
        if self.reverse && self.by != RangeBy::Rank {
            (min, max) = (max, min);
        }
        let entries = zset.tree(BY_SCORE)?;
        let len = entries.len();
        let range = match self.by {
            RangeBy::Rank => {
                let ranks = index_range(integer(min)?, integer(max)?, len);
                if self.reverse && !ranks.is_empty() { len - ranks.end..len - ranks.start } else { ranks }
            }
            RangeBy::Score => {
                score_bound_rank(&entries, parse_score_bound(min)?, false)?
                    ..score_bound_rank(&entries, parse_score_bound(max)?, true)?
            }
            RangeBy::Lex => lex_range_ranks(&entries, parse_lex_bound(min)?, parse_lex_bound(max)?, self.reverse)?,
        };
        let direction = if self.reverse { Direction::Reverse } else { Direction::Forward };
        Ok(EntryRange { tree: BY_SCORE, ranks: self.apply_limit(range), direction })
    }

    fn apply_limit(&self, Range { start, end }: Range<u64>) -> Range<u64> {
        let end = end.max(start);
        let Some((offset, count)) = self.limit else { return start..end };
        let Ok(offset) = u64::try_from(offset) else { return start..start };
        let (offset, count) = (offset.min(end - start), u64::try_from(count).unwrap_or(u64::MAX));
        let taken = count.min(end - start - offset);
        if self.reverse { end - offset - taken..end - offset } else { start + offset..start + offset + taken }
    }
}

/// The options that the name of a range command implies.
#[derive(Clone, Copy)]
struct ImpliedOptions {
    by: Option<RangeBy>,
    reverse: Option<bool>,
    /// WITHSCORES is allowed.
    replies: bool,
}

/// Parses two bounds and the options that follow. Returns the range and whether WITHSCORES was
/// given.
fn parse_range(args: Request<'_>, implied: ImpliedOptions) -> Result<(RangeSpec<'_>, bool), CommandError> {
    // An option that the command name or an earlier option has set must not be given again.
    let (mut by, mut reverse, mut with_scores, mut limit) = (implied.by, implied.reverse, false, None);
    let mut options = args.skip(2).iter();
    while let Some(arg) = options.next() {
        match arg.to_ascii_lowercase().as_slice() {
            b"withscores" if implied.replies => with_scores = true,
            b"limit" => {
                let [Some(offset), Some(count)] = [options.next(), options.next()] else {
                    return Err(CommandError::SYNTAX);
                };
                limit = Some((integer(offset)?, integer(count)?));
            }
            b"rev" if reverse.is_none() => reverse = Some(true),
            b"byscore" if by.is_none() => by = Some(RangeBy::Score),
            b"bylex" if by.is_none() => by = Some(RangeBy::Lex),
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let by = by.unwrap_or(RangeBy::Rank);
    if by == RangeBy::Rank && limit.is_some_and(|(_, count)| count != -1) {
        return Err(CommandError::fixed(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
        ));
    }
    if by == RangeBy::Lex && with_scores {
        return Err(CommandError::fixed("ERR syntax error, WITHSCORES not supported in combination with BYLEX"));
    }
    let limit = limit.filter(|_| by != RangeBy::Rank);
    let range_spec = RangeSpec { by, reverse: reverse.unwrap_or(false), bounds: [args.arg(0), args.arg(1)], limit };
    range_spec.check()?;
    Ok((range_spec, with_scores))
}

const MEMBERS: ReplyShape =
    ReplyShape { header: |reply, len| reply.array(len), entry: |reply, key, _| reply.bulk(decode_order_key(key).1) };

/// Each member with its score.
const WITH_SCORES: ReplyShape = ReplyShape {
    header: |reply, len| reply.array(if !reply.form().is_resp3() { 2 * len } else { len }),
    entry: |reply, key, _| {
        let (score, member) = decode_order_key(key);
        reply_scored(member, score, reply);
    },
};

/// Writes a member and its score: two elements in RESP2, one pair in RESP3.
fn reply_scored(member: &[u8], score: f64, reply: &mut Reply<'_>) {
    if reply.form().is_resp3() {
        reply.array(2);
    }
    reply.bulk(member);
    reply.double(score);
}

/// Writes members and scores as a flat sequence, in both RESP versions.
pub fn reply_flat(members: &ScoredMembers, reply: &mut Reply<'_>) {
    for (member, score) in members {
        reply.bulk(member);
        reply.double(*score);
    }
}

pub fn reply_all_scored(members: &ScoredMembers, with_scores: bool, reply: &mut Reply<'_>) {
    if !with_scores {
        reply.array(members.len());
        return members.iter().for_each(|(member, _)| reply.bulk(member));
    }
    (WITH_SCORES.header)(reply, members.len());
    members.iter().for_each(|(member, score)| reply_scored(member, *score, reply));
}

macro_rules! range_commands {
    ($($name:ident: $by:expr, $reverse:expr;)*) => {
        $(pub fn $name<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
            const IMPLIED: ImpliedOptions = ImpliedOptions { by: $by, reverse: $reverse, replies: true };
            let (_, with_scores) = parse_range(request.skip(2), IMPLIED)?;
            let shape = if with_scores { WITH_SCORES } else { MEMBERS };
            Work::range(request, SORTED_SET, |sorted, request| parse_range(request.skip(2), IMPLIED)?.0.find(sorted), shape)
        })*
    };
}

range_commands! {
    zrange: None, None;
    zrevrange: Some(RangeBy::Rank), Some(true);
    zrangebyscore: Some(RangeBy::Score), Some(false);
    zrevrangebyscore: Some(RangeBy::Score), Some(true);
    zrangebylex: Some(RangeBy::Lex), Some(false);
    zrevrangebylex: Some(RangeBy::Lex), Some(true);
}

fn count<'a>(_: &CommandContext, request: Request<'a>, by: RangeBy) -> WorkResult<'a> {
    RangeSpec::new(by, request.arg(2), request.arg(3)).check()?;
    let find = |found: &KeyView<'_>, by, request: Request<'_>, reply: &mut Reply<'_>| {
        found.with_collection(SORTED_SET, |zset| {
            reply.integer(RangeSpec::new(by, request.arg(2), request.arg(3)).find(zset)?.len() as i64);
            Ok(())
        })
    };
    let owned_request = OwnedRequest::new(request);
    Work::inspect(request.arg(1), move |found, reply| find(found, by, owned_request.request(), reply))
}

pub fn zcount<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    count(ctx, request, RangeBy::Score)
}

pub fn zlexcount<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    count(ctx, request, RangeBy::Lex)
}

/// Returns the members in a range, with their scores.
/// Fails as soon as they have more than `bytes_max`, which no write could hold.
fn members_of(zset: &Collection<'_>, entry_range: &EntryRange, bytes_max: usize) -> Result<ScoredMembers, Error> {
    let (mut members, mut bytes) = (ScoredMembers::new(), 0);
    zset.tree(entry_range.tree)?.walk(entry_range.ranks.clone(), entry_range.direction, |key, _| {
        let (score, member) = decode_order_key(key);
        members.push((member.to_vec(), score));
        bytes += member.len();
        bytes <= bytes_max
    })?;
    if bytes > bytes_max {
        return Err(Error::BatchTooLarge { bytes: bytes as u64, max: bytes_max as u64 });
    }
    Ok(members)
}

pub fn zrangestore<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    const IMPLIED: ImpliedOptions = ImpliedOptions { by: None, reverse: None, replies: false };
    parse_range(request.skip(3), IMPLIED)?;
    let (keyspace, notifies, owned_request) = (ctx.keyspace(), ctx.notifies(), OwnedRequest::new(request));
    Work::from_sources(ctx, vec![request.arg(1), request.arg(2)], 1.., move |tx| {
        let request = owned_request.request();
        let members = KeyView::new(tx, keyspace, request.arg(2))?.with_collection(SORTED_SET, |zset| {
            let entry_range = parse_range(request.skip(3), IMPLIED)?.0.find(zset)?;
            Ok(members_of(zset, &entry_range, VALUE_LEN_MAX)?)
        });
        lift_engine_error(
            members.and_then(|members| store(tx, keyspace, request.arg(1), "zrangestore", &members, notifies)),
        )
    })
}

/// Replaces a key's value with these members. Replies with their number.
pub fn store(
    tx: &mut Tx<'_>,
    keyspace: Keyspace,
    key: &[u8],
    event: &'static str,
    members: &ScoredMembers,
    notifies: bool,
) -> Result<(Response, Vec<Notification>), CommandError> {
    let mut cell = KeyCell::new(tx, keyspace, key, notifies);
    cell.replace(SORTED_SET, event, |zset| fill(zset, members))?;
    let notifications = cell.into_notification().into_iter().chain([Notification::key_ready(keyspace, key)]);
    Ok((Response::Integer(members.len() as i64), notifications.collect()))
}

fn remove_range<'a>(_: &CommandContext, request: Request<'a>, by: RangeBy, event: &'static str) -> WorkResult<'a> {
    RangeSpec::new(by, request.arg(2), request.arg(3)).check()?;
    let owned_request = OwnedRequest::new(request);
    Work::update_collection(request.arg(1), move |cell| {
        let request = owned_request.request();
        let members = cell.found()?.with_collection(SORTED_SET, |zset| {
            let entry_range = RangeSpec::new(by, request.arg(2), request.arg(3)).find(zset)?;
            let is_all = entry_range.len() as u64 == zset.tree(BY_SCORE)?.len();
            Ok((!is_all).then(|| members_of(zset, &entry_range, BATCH_BYTES_MAX)).transpose()?)
        })?;
        cell.edit(SORTED_SET, event, |zset| {
            let Some(members) = members else {
                let len = zset.tree(BY_SCORE).len();
                (0..zset.trees()).try_for_each(|tree| zset.remove_range(tree, 0..len))?;
                return Ok(Response::Integer(len as i64));
            };
            members.iter().try_for_each(|(member, _)| remove(zset, member).map(drop))?;
            Ok(Response::Integer(members.len() as i64))
        })
    })
}

pub fn zremrangebyrank<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    remove_range(ctx, request, RangeBy::Rank, "zremrangebyrank")
}

pub fn zremrangebyscore<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    remove_range(ctx, request, RangeBy::Score, "zremrangebyscore")
}

pub fn zremrangebylex<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    remove_range(ctx, request, RangeBy::Lex, "zremrangebylex")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_applies_in_iteration_order() {
        let apply_limit = |reverse, limit, range| {
            RangeSpec { limit, reverse, ..RangeSpec::new(RangeBy::Score, b"", b"") }.apply_limit(range)
        };
        assert_eq!(apply_limit(false, None, 3..9), 3..9);
        assert_eq!(apply_limit(false, Some((1, 2)), 3..9), 4..6);
        assert_eq!(apply_limit(true, Some((1, 2)), 3..9), 6..8);
        assert_eq!(apply_limit(false, Some((2, -1)), 3..9), 5..9);
        assert_eq!(apply_limit(true, Some((50, 2)), 3..9).count(), 0);
        assert_eq!(apply_limit(false, Some((-1, 2)), 3..9).count(), 0);
    }
}
