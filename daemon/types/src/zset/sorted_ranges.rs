//! Range commands on sorted sets: by rank, by score, or in lexicographic order.

use std::ops::Range;

use corering_engine::{Collection, Direction, Error, Keyspace, Tree, Tx};
use corering_exec::asker::Asker;
use corering_exec::cell::{Answer, Cell};
use corering_exec::errors::{CommandError, Outcome};
use corering_exec::found::{Found, SORTED_SET};
use corering_exec::steps::{Told, whole};
use corering_exec::stretch::{Shape, Stretch};
use corering_exec::work::{Wanted, Work};
use corering_resp::{KeptRequest, Reply, Request, parse_bound};

use super::sorted_sets::{IN_ORDER, Scored, fill, in_order, place_of, rank_of_score, remove};
use crate::args::integer;
use crate::collection::places;

/// The kind of a range's bounds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum By {
    Place,
    Score,
    Name,
}

/// Parses a score bound. Returns the score and whether it is inclusive; a leading `(` makes it
/// exclusive.
fn score_bound(text: &[u8]) -> Result<(f64, bool), CommandError> {
    let not_a_float = CommandError::fixed("ERR min or max is not a float");
    match text {
        [b'(', score @ ..] => Ok((parse_bound(score).ok_or(not_a_float)?, false)),
        score => Ok((parse_bound(score).ok_or(not_a_float)?, true)),
    }
}

/// Returns the rank at which a lower or upper score bound falls.
fn before_score(sorted: &Tree<'_>, (score, included): (f64, bool), upper: bool) -> Result<u64, Error> {
    let rank = rank_of_score(score) + u64::from(included == upper);
    Ok(sorted.rank(&rank.to_be_bytes())?.0)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum NameBound<'a> {
    First,
    Last,
    At(&'a [u8], bool),
}

fn name_bound(text: &[u8]) -> Result<NameBound<'_>, CommandError> {
    match text {
        b"-" => Ok(NameBound::First),
        b"+" => Ok(NameBound::Last),
        [b'[', name @ ..] => Ok(NameBound::At(name, true)),
        [b'(', name @ ..] => Ok(NameBound::At(name, false)),
        _ => Err(CommandError::fixed("ERR min or max not valid string range item")),
    }
}

impl NameBound<'_> {
    /// Returns whether `name` sorts before this bound, taken as a lower or an upper bound.
    fn comes_after(self, name: &[u8], upper: bool) -> bool {
        match self {
            NameBound::First => false,
            NameBound::Last => true,
            NameBound::At(end, included) => name < end || name == end && included == upper,
        }
    }
}

/// Up to this size, a lexicographic range over differing scores is searched linearly, as Redis
/// searches its listpack.
const LINEAR_SEARCH_MAX: u64 = 128;

/// Returns the ranks of a lexicographic range. Redis leaves the result unspecified unless the
/// members ascend in score order, as they do when all scores are equal.
fn between_names(
    sorted: &Tree<'_>,
    min: NameBound<'_>,
    max: NameBound<'_>,
    reverse: bool,
) -> Result<Range<u64>, Error> {
    let len = sorted.len();
    let at = |place| sorted.at(place).map(|entry| in_order(entry.map_or(&[], |(key, _)| key)));
    let ((first_score, first), (last_score, last)) = (at(0)?, at(len.saturating_sub(1))?);
    if min.comes_after(last, false) || !max.comes_after(first, true) {
        return Ok(0..0);
    }
    if first_score != last_score && len <= LINEAR_SEARCH_MAX {
        // Members are skipped until one is past the near end, and then taken until one is past the far end.
        let (direction, mut skipped, mut taken) = (if reverse { Direction::Reverse } else { Direction::Forward }, 0, 0);
        sorted.walk(0..len, direction, |key, _| {
            let name = in_order(key).1;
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
    let before = |bound: NameBound<'_>, upper: bool| match bound {
        NameBound::At(name, included) if first_score == last_score => {
            let (before, is_there) = sorted.rank(&place_of(first_score, name))?;
            Ok(before + u64::from(is_there && included == upper))
        }
        NameBound::At(..) => {
            let (mut low, mut high) = (0, len);
            while low < high {
                let middle = low.midpoint(high);
                if bound.comes_after(at(middle)?.1, upper) { low = middle + 1 } else { high = middle }
            }
            Ok(low)
        }
        NameBound::First => Ok::<u64, Error>(0),
        NameBound::Last => Ok(len),
    };
    Ok(before(min, false)?..before(max, true)?)
}

/// The range of members that a command selects.
#[derive(Clone, Copy)]
struct Span<'a> {
    by: By,
    reverse: bool,
    /// The bounds, in argument order.
    ends: [&'a [u8]; 2],
    /// LIMIT offset and count. A negative count means all.
    limit: Option<(i64, i64)>,
}

impl<'a> Span<'a> {
    fn new(by: By, min: &'a [u8], max: &'a [u8]) -> Span<'a> {
        Span { by, reverse: false, ends: [min, max], limit: None }
    }

    /// Validates the syntax of the bounds.
    fn check(&self) -> Outcome {
        for end in self.ends {
            match self.by {
                By::Place => drop(integer(end)?),
                By::Score => drop(score_bound(end)?),
                By::Name => drop(name_bound(end)?),
            }
        }
        Ok(())
    }

    fn find(&self, sorted: &Collection<'_>) -> Result<Stretch, CommandError> {
        let [mut min, mut max] = self.ends;
        if self.reverse && self.by != By::Place {
            (min, max) = (max, min);
        }
        let entries = sorted.tree(IN_ORDER)?;
        let len = entries.len();
        let range = match self.by {
            By::Place => {
                let places = places(integer(min)?, integer(max)?, len);
                if self.reverse && !places.is_empty() { len - places.end..len - places.start } else { places }
            }
            By::Score => {
                before_score(&entries, score_bound(min)?, false)?..before_score(&entries, score_bound(max)?, true)?
            }
            By::Name => between_names(&entries, name_bound(min)?, name_bound(max)?, self.reverse)?,
        };
        let direction = if self.reverse { Direction::Reverse } else { Direction::Forward };
        Ok(Stretch { tree: IN_ORDER, places: self.limited(range), direction })
    }

    fn limited(&self, Range { start, end }: Range<u64>) -> Range<u64> {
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
struct Fixed {
    by: Option<By>,
    reverse: Option<bool>,
    /// WITHSCORES is allowed.
    replies: bool,
}

/// Parses two bounds and the options that follow. Returns the range and whether WITHSCORES was
/// given.
fn parse_range(words: Request<'_>, fixed: Fixed) -> Result<(Span<'_>, bool), CommandError> {
    // An option that the command name or an earlier option has set must not be given again.
    let (mut by, mut reverse, mut with_scores, mut limit) = (fixed.by, fixed.reverse, false, None);
    let mut options = words.skip(2).iter();
    while let Some(word) = options.next() {
        match word.to_ascii_lowercase().as_slice() {
            b"withscores" if fixed.replies => with_scores = true,
            b"limit" => {
                let [Some(offset), Some(count)] = [options.next(), options.next()] else {
                    return Err(CommandError::SYNTAX);
                };
                limit = Some((integer(offset)?, integer(count)?));
            }
            b"rev" if reverse.is_none() => reverse = Some(true),
            b"byscore" if by.is_none() => by = Some(By::Score),
            b"bylex" if by.is_none() => by = Some(By::Name),
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let by = by.unwrap_or(By::Place);
    if by == By::Place && limit.is_some_and(|(_, count)| count != -1) {
        return Err(CommandError::fixed(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
        ));
    }
    if by == By::Name && with_scores {
        return Err(CommandError::fixed("ERR syntax error, WITHSCORES not supported in combination with BYLEX"));
    }
    let limit = limit.filter(|_| by != By::Place);
    let span = Span { by, reverse: reverse.unwrap_or(false), ends: [words.arg(0), words.arg(1)], limit };
    span.check()?;
    Ok((span, with_scores))
}

const MEMBERS: Shape =
    Shape { head: |reply, len| reply.array(len), entry: |reply, key, _| reply.bulk(in_order(key).1) };

/// Each member with its score.
const WITH_SCORES: Shape = Shape {
    head: |reply, len| reply.array(if !reply.form().is_resp3() { 2 * len } else { len }),
    entry: |reply, key, _| {
        let (score, member) = in_order(key);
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
pub fn reply_flat(members: &Scored, reply: &mut Reply<'_>) {
    for (member, score) in members {
        reply.bulk(member);
        reply.double(*score);
    }
}

pub fn reply_all_scored(members: &Scored, with_scores: bool, reply: &mut Reply<'_>) {
    if !with_scores {
        reply.array(members.len());
        return members.iter().for_each(|(member, _)| reply.bulk(member));
    }
    (WITH_SCORES.head)(reply, members.len());
    members.iter().for_each(|(member, score)| reply_scored(member, *score, reply));
}

macro_rules! range_commands {
    ($($name:ident: $by:expr, $reverse:expr;)*) => {
        $(pub fn $name<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
            const FIXED: Fixed = Fixed { by: $by, reverse: $reverse, replies: true };
            let (_, with_scores) = parse_range(request.skip(2), FIXED)?;
            let shape = if with_scores { WITH_SCORES } else { MEMBERS };
            Work::stretch(request, SORTED_SET, |sorted, request| parse_range(request.skip(2), FIXED)?.0.find(sorted), shape)
        })*
    };
}

range_commands! {
    zrange: None, None;
    zrevrange: Some(By::Place), Some(true);
    zrangebyscore: Some(By::Score), Some(false);
    zrevrangebyscore: Some(By::Score), Some(true);
    zrangebylex: Some(By::Name), Some(false);
    zrevrangebylex: Some(By::Name), Some(true);
}

fn count<'a>(_: &Asker, request: Request<'a>, by: By) -> Wanted<'a> {
    Span::new(by, request.arg(2), request.arg(3)).check()?;
    let find = |found: &Found<'_>, by, request: Request<'_>, reply: &mut Reply<'_>| {
        found.with(SORTED_SET, |sorted| {
            reply.integer(Span::new(by, request.arg(2), request.arg(3)).find(sorted)?.len() as i64);
            Ok(())
        })
    };
    let kept = KeptRequest::new(request);
    Work::look(request.arg(1), move |found, reply| find(found, by, kept.request(), reply))
}

pub fn zcount<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    count(asker, request, By::Score)
}

pub fn zlexcount<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    count(asker, request, By::Name)
}

/// Returns the members in a range, with their scores.
fn members_of(sorted: &Collection<'_>, stretch: &Stretch) -> Result<Scored, Error> {
    let mut members = Scored::new();
    sorted.tree(stretch.tree)?.walk(stretch.places.clone(), stretch.direction, |key, _| {
        let (score, member) = in_order(key);
        members.push((member.to_vec(), score));
        true
    })?;
    Ok(members)
}

pub fn zrangestore<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    const FIXED: Fixed = Fixed { by: None, reverse: None, replies: false };
    parse_range(request.skip(3), FIXED)?;
    let (keyspace, tells, kept) = (asker.keyspace(), asker.tells(), KeptRequest::new(request));
    Work::step_adding(vec![request.arg(1), request.arg(2)], move |tx| {
        let request = kept.request();
        let members = Found::of(tx, keyspace, request.arg(2))?.with(SORTED_SET, |sorted| {
            let stretch = parse_range(request.skip(3), FIXED)?.0.find(sorted)?;
            Ok(members_of(sorted, &stretch)?)
        });
        whole(members.and_then(|members| store(tx, keyspace, request.arg(1), "zrangestore", &members, tells)))
    })
}

/// Replaces a key's value with these members. Replies with their number.
pub fn store(
    tx: &mut Tx<'_>,
    keyspace: Keyspace,
    key: &[u8],
    event: &'static str,
    members: &Scored,
    tells: bool,
) -> Result<(Answer, Vec<Told>), CommandError> {
    let mut cell = Cell::new(tx, keyspace, key, tells);
    cell.replace(SORTED_SET, event, |sorted| fill(sorted, members))?;
    let told = cell.into_told().into_iter().chain([Told::grown(keyspace, key)]);
    Ok((Answer::Integer(members.len() as i64), told.collect()))
}

fn remove_range<'a>(_: &Asker, request: Request<'a>, by: By, event: &'static str) -> Wanted<'a> {
    Span::new(by, request.arg(2), request.arg(3)).check()?;
    let kept = KeptRequest::new(request);
    Work::update_collection(request.arg(1), move |cell| {
        let request = kept.request();
        let members = cell.found()?.with(SORTED_SET, |sorted| {
            let stretch = Span::new(by, request.arg(2), request.arg(3)).find(sorted)?;
            Ok(members_of(sorted, &stretch)?)
        })?;
        cell.edit(SORTED_SET, event, |sorted| {
            members.iter().try_for_each(|(member, _)| remove(sorted, member).map(drop))?;
            Ok(Answer::Integer(members.len() as i64))
        })
    })
}

pub fn zremrangebyrank<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    remove_range(asker, request, By::Place, "zremrangebyrank")
}

pub fn zremrangebyscore<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    remove_range(asker, request, By::Score, "zremrangebyscore")
}

pub fn zremrangebylex<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    remove_range(asker, request, By::Name, "zremrangebylex")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_count_on_the_way() {
        let limited = |reverse, limit, range| Span { limit, reverse, ..Span::new(By::Score, b"", b"") }.limited(range);
        assert_eq!(limited(false, None, 3..9), 3..9);
        assert_eq!(limited(false, Some((1, 2)), 3..9), 4..6);
        assert_eq!(limited(true, Some((1, 2)), 3..9), 6..8);
        assert_eq!(limited(false, Some((2, -1)), 3..9), 5..9);
        assert_eq!(limited(true, Some((50, 2)), 3..9).count(), 0);
        assert_eq!(limited(false, Some((-1, 2)), 3..9).count(), 0);
    }
}
