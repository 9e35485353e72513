//! Union, intersection and difference of sorted sets. A plain set is accepted as input, with a
//! score of 1 for each member.

use corering_engine::{Keyspace, Tx};
use corering_exec::asker::Asker;
use corering_exec::cell::Answer;
use corering_exec::errors::CommandError;
use corering_exec::found::Found;
use corering_exec::steps::whole;
use corering_exec::work::{Wanted, Work};
use corering_resp::{KeptRequest, Reply, Request, parse_float};

use super::operand::Operand;
use super::sorted_ranges::{reply_all_scored, store};
use super::sorted_sets::{Scored, in_their_order, row};
use crate::args::{integer, limit};
use crate::spec::{Access, Command, Flags, Handler, Keys};

const READ: Flags = Flags::READONLY.or(Flags::MOVABLEKEYS);
const WRITE: Flags = Flags::WRITE.or(Flags::DENYOOM).or(Flags::MOVABLEKEYS);
const GET: &[Keys] = &[Keys::counted(1, Access::RO.or(Access::ACCESS))];
const STORE: &[Keys] = &[Keys::one(1, Access::OW.or(Access::UPDATE)), Keys::counted(2, Access::RO.or(Access::ACCESS))];
const ALL: &str = "O(N log(N)) where N is the total size of all inputs";
const USAGE: &str =
    "<numkeys> <key> [<key> ...] [WEIGHTS <weight> ...] [AGGREGATE SUM | MIN | MAX | COUNT] [WITHSCORES]";
const STORE_USAGE: &str =
    "<destination> <numkeys> <key> [<key> ...] [WEIGHTS <weight> ...] [AGGREGATE SUM | MIN | MAX | COUNT]";

pub const COMMANDS: &[Command] = &[
    row("zunion", -3, "6.2.0", READ, Handler::Keys(zunion))
        .keys(GET)
        .usage(USAGE)
        .complexity(ALL)
        .summary("Returns the union of the given sorted sets."),
    row("zinter", -3, "6.2.0", READ, Handler::Keys(zinter))
        .keys(GET)
        .usage(USAGE)
        .complexity(ALL)
        .summary("Returns the intersection of the given sorted sets."),
    row("zdiff", -3, "6.2.0", READ, Handler::Keys(zdiff))
        .keys(GET)
        .usage("<numkeys> <key> [<key> ...] [WITHSCORES]")
        .complexity(ALL)
        .summary("Returns the members of the first sorted set that are in none of the others."),
    row("zintercard", -3, "7.0.0", READ, Handler::Keys(zintercard))
        .keys(GET)
        .usage("<numkeys> <key> [<key> ...] [LIMIT <limit>]")
        .complexity(ALL)
        .summary("Returns the size of the intersection of the given sorted sets."),
    row("zunionstore", -4, "2.0.0", WRITE, Handler::Keys(zunionstore))
        .keys(STORE)
        .usage(STORE_USAGE)
        .complexity(ALL)
        .summary("Stores the result of ZUNION in a key."),
    row("zinterstore", -4, "2.0.0", WRITE, Handler::Keys(zinterstore))
        .keys(STORE)
        .usage(STORE_USAGE)
        .complexity(ALL)
        .summary("Stores the result of ZINTER in a key."),
    row("zdiffstore", -4, "6.2.0", WRITE, Handler::Keys(zdiffstore))
        .keys(STORE)
        .usage("<destination> <numkeys> <key> [<key> ...]")
        .complexity(ALL)
        .summary("Stores the result of ZDIFF in a key."),
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Of {
    Union,
    Inter,
    Diff,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Aggregate {
    Sum,
    Min,
    Max,
    /// The sum of the weights of the sets that have the member.
    Count,
}

impl Aggregate {
    /// Returns one set's contribution to a member's score. Infinity times zero is NaN.
    fn weighted(self, score: f64, weight: f64) -> f64 {
        if self == Aggregate::Count { weight } else { score * weight }
    }

    fn of(self, a: f64, b: f64) -> f64 {
        match self {
            // The sum of opposite infinities counts as 0.
            Aggregate::Sum | Aggregate::Count => number(a + b),
            Aggregate::Min => a.min(b),
            Aggregate::Max => a.max(b),
        }
    }
}

fn number(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// A set operation with its inputs and options.
#[derive(Clone, Debug)]
struct Combination {
    of: Of,
    keys: Vec<Vec<u8>>,
    weights: Vec<f64>,
    aggregate: Aggregate,
    with_scores: bool,
}

fn no_input_key(name: &str) -> CommandError {
    CommandError::text(format!("ERR at least 1 input key is needed for '{name}' command"))
}

impl Combination {
    /// `args` start at `numkeys`.
    fn parse(of: Of, name: &str, words: Request<'_>, stores: bool) -> Result<Combination, CommandError> {
        let count = integer(words.arg(0))?;
        let Some(count) = usize::try_from(count).ok().filter(|count| *count > 0) else {
            return Err(no_input_key(name));
        };
        if count >= words.len() {
            return Err(CommandError::SYNTAX);
        }
        let keys = words.iter().skip(1).take(count).map(<[u8]>::to_vec).collect();
        let mut combination =
            Combination { of, keys, weights: vec![1.0; count], aggregate: Aggregate::Sum, with_scores: false };
        let mut options = words.skip(1 + count).iter();
        while let Some(word) = options.next() {
            match word.to_ascii_lowercase().as_slice() {
                b"weights" if of != Of::Diff && options.len() >= count => {
                    for weight in &mut combination.weights {
                        let given = options.next().and_then(parse_float);
                        *weight = given.ok_or(CommandError::fixed("ERR weight value is not a float"))?;
                    }
                }
                b"aggregate" if of != Of::Diff => {
                    let aggregate = options.next().ok_or(CommandError::SYNTAX)?.to_ascii_lowercase();
                    combination.aggregate = match aggregate.as_slice() {
                        b"sum" => Aggregate::Sum,
                        b"min" => Aggregate::Min,
                        b"max" => Aggregate::Max,
                        b"count" => Aggregate::Count,
                        _ => return Err(CommandError::SYNTAX),
                    };
                }
                b"withscores" if !stores => combination.with_scores = true,
                _ => return Err(CommandError::SYNTAX),
            }
        }
        Ok(combination)
    }

    /// Computes the result, ordered by member.
    fn members(&self, tx: &Tx<'_>, keyspace: Keyspace) -> Result<Scored, CommandError> {
        let operands = self.keys.iter().map(|key| Operand::of(Found::of(tx, keyspace, key)?));
        let operands = operands.collect::<Result<Vec<_>, _>>()?;
        match self.of {
            Of::Union => self.union(&operands),
            Of::Inter => self.intersection(&operands),
            Of::Diff => difference(&operands),
        }
    }

    /// Returns the sets with their weights, smallest first. This is Redis's order; rounding and
    /// sums of infinities depend on it.
    fn by_size<'o, 'a>(&self, operands: &'o [Operand<'a>]) -> Vec<(&'o Operand<'a>, f64)> {
        let mut all: Vec<_> = operands.iter().zip(self.weights.iter().copied()).collect();
        all.sort_by_key(|(operand, _)| operand.len);
        all
    }

    fn union(&self, operands: &[Operand<'_>]) -> Result<Scored, CommandError> {
        let (mut all, mut merged) = (Scored::new(), 0);
        for (nth, (operand, weight)) in self.by_size(operands).into_iter().enumerate() {
            let weighted = |(member, score)| (member, number(self.aggregate.weighted(score, weight)));
            all.extend(operand.members()?.into_iter().map(weighted));
            // Do not merge after every set: there may be thousands. The stable sort keeps a
            // member's scores in set order.
            if all.len() > 2 * merged || nth + 1 == operands.len() {
                all.sort_by(|a, b| a.0.cmp(&b.0));
                all.dedup_by(|(later, score), (member, sum)| {
                    let is_same = later == member;
                    if is_same {
                        *sum = self.aggregate.of(*sum, *score);
                    }
                    is_same
                });
                merged = all.len();
            }
        }
        Ok(all)
    }

    fn intersection(&self, operands: &[Operand<'_>]) -> Result<Scored, CommandError> {
        let Some(smallest) = operands.iter().min_by_key(|operand| operand.len) else { return Ok(Scored::new()) };
        let mut all = smallest.members()?;
        for (nth, (operand, weight)) in self.by_size(operands).into_iter().enumerate() {
            operand.retain(&mut all, |sum, score| {
                let Some(score) = score.map(|score| self.aggregate.weighted(score, weight)) else { return false };
                *sum = if nth == 0 { number(score) } else { self.aggregate.of(*sum, score) };
                true
            })?;
        }
        Ok(all)
    }

    /// Returns the key arguments that follow `numkeys`.
    fn named<'a>(&self, words: Request<'a>) -> Vec<&'a [u8]> {
        words.iter().skip(1).take(self.keys.len()).collect()
    }

    fn reply<'a>(self, asker: &Asker, words: Request<'a>) -> Wanted<'a> {
        let (keyspace, form, keys) = (asker.keyspace(), asker.form(), self.named(words));
        let max = asker.reply_bytes_max();
        Work::step(keys, 0, move |tx| {
            whole(self.members(tx, keyspace).map(|mut members| {
                members.sort_unstable_by(in_their_order);
                let mut bytes = Vec::new();
                reply_all_scored(&members, self.with_scores, &mut Reply::new(&mut bytes, form));
                (Answer::reply(bytes, max), Vec::new())
            }))
        })
    }

    /// Stores the result. The request's first argument is the destination.
    fn store<'a>(self, asker: &Asker, request: Request<'a>, event: &'static str) -> Wanted<'a> {
        let (keyspace, tells, own) = (asker.keyspace(), asker.tells(), request.arg(1).to_vec());
        let mut keys = self.named(request.skip(2));
        keys.push(request.arg(1));
        Work::step_adding(keys, move |tx| {
            let members = self.members(tx, keyspace);
            whole(members.and_then(|members| store(tx, keyspace, &own, event, &members, tells)))
        })
    }
}

fn difference(operands: &[Operand<'_>]) -> Result<Scored, CommandError> {
    let Some((first, others)) = operands.split_first() else { return Ok(Scored::new()) };
    let mut all = first.members()?;
    // Removing the members of many small sets in one batch is cheaper than one set at a time.
    let mut gone = Scored::new();
    for other in others {
        if other.len < all.len() as u64 {
            gone.extend(other.members()?);
        } else {
            other.retain(&mut all, |_, score| score.is_none())?;
        }
        if gone.len() > all.len() {
            remove_all(&mut all, &mut gone);
        }
    }
    remove_all(&mut all, &mut gone);
    Ok(all)
}

/// Removes the members of `excluded` from `all`, and clears `excluded`.
fn remove_all(all: &mut Scored, gone: &mut Scored) {
    gone.sort_by(|a, b| a.0.cmp(&b.0));
    all.retain(|(member, _)| gone.binary_search_by(|(other, _)| other.cmp(member)).is_err());
    gone.clear();
}

fn zunion<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    Combination::parse(Of::Union, "zunion", request.skip(1), false)?.reply(asker, request.skip(1))
}

fn zinter<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    Combination::parse(Of::Inter, "zinter", request.skip(1), false)?.reply(asker, request.skip(1))
}

fn zdiff<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    Combination::parse(Of::Diff, "zdiff", request.skip(1), false)?.reply(asker, request.skip(1))
}

fn zunionstore<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let combination = Combination::parse(Of::Union, "zunionstore", request.skip(2), true)?;
    combination.store(asker, request, "zunionstore")
}

fn zinterstore<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let combination = Combination::parse(Of::Inter, "zinterstore", request.skip(2), true)?;
    combination.store(asker, request, "zinterstore")
}

fn zdiffstore<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let combination = Combination::parse(Of::Diff, "zdiffstore", request.skip(2), true)?;
    combination.store(asker, request, "zdiffstore")
}

fn zintercard<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let words = request.skip(1);
    let count = integer(words.arg(0))?;
    if count <= 0 {
        return Err(no_input_key("zintercard"));
    }
    let keys = usize::try_from(count).ok().filter(|count| *count < words.len()).ok_or(CommandError::SYNTAX)?;
    let most = limit(words.skip(1 + keys))?;
    // Apart from LIMIT, the arguments are those of ZINTER.
    let kept = KeptRequest::of(&words.iter().take(1 + keys).map(<[u8]>::to_vec).collect::<Vec<_>>());
    let combination = Combination::parse(Of::Inter, "zintercard", kept.request(), true)?;
    let (keyspace, keys) = (asker.keyspace(), combination.named(words));
    Work::step(keys, 0, move |tx| {
        let members = combination.members(tx, keyspace);
        whole(members.map(|members| (Answer::Integer((members.len() as u64).min(most) as i64), Vec::new())))
    })
}
