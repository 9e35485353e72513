//! Union, intersection and difference of sorted sets. A plain set is accepted as input, with a
//! score of 1 for each member.

use corering_engine::{Keyspace, Tx};
use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::key_view::KeyView;
use corering_exec::operation::lift_engine_error;
use corering_exec::work::{Work, WorkResult};
use corering_resp::{OwnedRequest, Request, parse_float};

use super::operand::Operand;
use super::sorted_ranges::{reply_all_scored, store};
use super::sorted_sets::{ScoredMembers, cmp_by_score, row};
use crate::args::{integer, parse_limit};
use crate::spec::{Access, Command, Flags, Handler, KeySpec};

const READ: Flags = Flags::READONLY.or(Flags::MOVABLEKEYS);
const WRITE: Flags = Flags::WRITE.or(Flags::DENYOOM).or(Flags::MOVABLEKEYS);
const GET: &[KeySpec] = &[KeySpec::counted(1, Access::RO.or(Access::ACCESS))];
const STORE: &[KeySpec] =
    &[KeySpec::one(1, Access::OW.or(Access::UPDATE)), KeySpec::counted(2, Access::RO.or(Access::ACCESS))];
const N_LOG_N: &str = "O(N log(N)) where N is the total size of all inputs";
const USAGE: &str =
    "<numkeys> <key> [<key> ...] [WEIGHTS <weight> ...] [AGGREGATE SUM | MIN | MAX | COUNT] [WITHSCORES]";
const STORE_USAGE: &str =
    "<destination> <numkeys> <key> [<key> ...] [WEIGHTS <weight> ...] [AGGREGATE SUM | MIN | MAX | COUNT]";

pub const COMMANDS: &[Command] = &[
    row("zunion", -3, "6.2.0", READ, Handler::Keys(zunion))
        .keys(GET)
        .usage(USAGE)
        .complexity(N_LOG_N)
        .summary("Returns the union of the given sorted sets."),
    row("zinter", -3, "6.2.0", READ, Handler::Keys(zinter))
        .keys(GET)
        .usage(USAGE)
        .complexity(N_LOG_N)
        .summary("Returns the intersection of the given sorted sets."),
    row("zdiff", -3, "6.2.0", READ, Handler::Keys(zdiff))
        .keys(GET)
        .usage("<numkeys> <key> [<key> ...] [WITHSCORES]")
        .complexity(N_LOG_N)
        .summary("Returns the members of the first sorted set that are in none of the others."),
    row("zintercard", -3, "7.0.0", READ, Handler::Keys(zintercard))
        .keys(GET)
        .usage("<numkeys> <key> [<key> ...] [LIMIT <limit>]")
        .complexity(N_LOG_N)
        .summary("Returns the size of the intersection of the given sorted sets."),
    row("zunionstore", -4, "2.0.0", WRITE, Handler::Keys(zunionstore))
        .keys(STORE)
        .usage(STORE_USAGE)
        .complexity(N_LOG_N)
        .summary("Stores the result of ZUNION in a key."),
    row("zinterstore", -4, "2.0.0", WRITE, Handler::Keys(zinterstore))
        .keys(STORE)
        .usage(STORE_USAGE)
        .complexity(N_LOG_N)
        .summary("Stores the result of ZINTER in a key."),
    row("zdiffstore", -4, "6.2.0", WRITE, Handler::Keys(zdiffstore))
        .keys(STORE)
        .usage("<destination> <numkeys> <key> [<key> ...]")
        .complexity(N_LOG_N)
        .summary("Stores the result of ZDIFF in a key."),
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SetOp {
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

    fn combine(self, a: f64, b: f64) -> f64 {
        match self {
            // The sum of opposite infinities counts as 0.
            Aggregate::Sum | Aggregate::Count => nan_to_zero(a + b),
            Aggregate::Min => a.min(b),
            Aggregate::Max => a.max(b),
        }
    }
}

fn nan_to_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// A set operation with its inputs and options.
#[derive(Clone, Debug)]
struct Combination {
    op: SetOp,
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
    fn parse(op: SetOp, name: &str, args: Request<'_>, stores: bool) -> Result<Combination, CommandError> {
        let count = integer(args.arg(0))?;
        let Some(count) = usize::try_from(count).ok().filter(|count| *count > 0) else {
            return Err(no_input_key(name));
        };
        if count >= args.len() {
            return Err(CommandError::SYNTAX);
        }
        let keys = args.iter().skip(1).take(count).map(<[u8]>::to_vec).collect();
        let mut combination =
            Combination { op, keys, weights: vec![1.0; count], aggregate: Aggregate::Sum, with_scores: false };
        let mut options = args.skip(1 + count).iter();
        while let Some(arg) = options.next() {
            match arg.to_ascii_lowercase().as_slice() {
                b"weights" if op != SetOp::Diff && options.len() >= count => {
                    for weight in &mut combination.weights {
                        let given = options.next().and_then(parse_float);
                        *weight = given.ok_or(CommandError::fixed("ERR weight value is not a float"))?;
                    }
                }
                b"aggregate" if op != SetOp::Diff => {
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
    fn members(&self, tx: &Tx<'_>, keyspace: Keyspace) -> Result<ScoredMembers, CommandError> {
        let (operands, mut all) = (self.operands(tx, keyspace)?, ScoredMembers::new());
        let keep = |chunk| {
            all.extend::<ScoredMembers>(chunk);
            true
        };
        match self.op {
            SetOp::Union => return self.union(&operands),
            SetOp::Inter => self.intersection(&operands, keep)?,
            SetOp::Diff => difference(&operands, keep)?,
        }
        Ok(all)
    }

    fn operands<'a>(&'a self, tx: &'a Tx<'_>, keyspace: Keyspace) -> Result<Vec<Operand<'a>>, CommandError> {
        self.keys.iter().map(|key| Operand::new(KeyView::new(tx, keyspace, key)?)).collect()
    }

    /// Returns the sets with their weights, smallest first. This is Redis's order; rounding and
    /// sums of infinities depend on it.
    fn by_size<'o, 'a>(&self, operands: &'o [Operand<'a>]) -> Vec<(&'o Operand<'a>, f64)> {
        let mut all: Vec<_> = operands.iter().zip(self.weights.iter().copied()).collect();
        all.sort_by_key(|(operand, _)| operand.len);
        all
    }

    fn union(&self, operands: &[Operand<'_>]) -> Result<ScoredMembers, CommandError> {
        let (mut all, mut merged) = (ScoredMembers::new(), 0);
        for (nth, (operand, weight)) in self.by_size(operands).into_iter().enumerate() {
            let weighted = |(member, score)| (member, nan_to_zero(self.aggregate.weighted(score, weight)));
            all.extend(operand.members()?.into_iter().map(weighted));
            // Do not merge after every set: there may be thousands. The stable sort keeps a
            // member's scores in set order.
            if all.len() > 2 * merged || nth + 1 == operands.len() {
                all.sort_by(|a, b| a.0.cmp(&b.0));
                all.dedup_by(|(later, score), (member, sum)| {
                    let is_same = later == member;
                    if is_same {
                        *sum = self.aggregate.combine(*sum, *score);
                    }
                    is_same
                });
                merged = all.len();
            }
        }
        Ok(all)
    }

    /// Passes the result to `take` in chunks, until that returns false.
    fn intersection(&self, operands: &[Operand<'_>], mut take: impl FnMut(ScoredMembers) -> bool) -> CommandResult {
        let by_size = self.by_size(operands);
        let Some((smallest, _)) = by_size.first() else { return Ok(()) };
        smallest.for_each_chunk(|mut chunk| {
            for (nth, (operand, weight)) in by_size.iter().enumerate() {
                operand.retain(&mut chunk, |sum, score| {
                    let Some(score) = score.map(|score| self.aggregate.weighted(score, *weight)) else { return false };
                    *sum = if nth == 0 { nan_to_zero(score) } else { self.aggregate.combine(*sum, score) };
                    true
                })?;
            }
            Ok(take(chunk))
        })
    }

    /// Returns the key arguments that follow `numkeys`.
    fn key_args<'a>(&self, args: Request<'a>) -> Vec<&'a [u8]> {
        args.iter().skip(1).take(self.keys.len()).collect()
    }

    fn reply<'a>(self, ctx: &CommandContext, args: Request<'a>) -> WorkResult<'a> {
        let (keyspace, form, keys) = (ctx.keyspace(), ctx.form(), self.key_args(args));
        let limits = ctx.reply_limits();
        Work::from_sources(ctx, keys, .., move |tx| {
            lift_engine_error(self.members(tx, keyspace).map(|mut members| {
                members.sort_unstable_by(cmp_by_score);
                let response = limits.respond(form, |reply| {
                    reply_all_scored(&members, self.with_scores, reply);
                    Ok(())
                });
                (response, Vec::new())
            }))
        })
    }

    /// Stores the result. The request's first argument is the destination.
    fn store<'a>(self, ctx: &CommandContext, request: Request<'a>, event: &'static str) -> WorkResult<'a> {
        let (keyspace, notifies, destination) = (ctx.keyspace(), ctx.notifies(), request.arg(1).to_vec());
        let mut keys = self.key_args(request.skip(2));
        keys.push(request.arg(1));
        Work::from_sources(ctx, keys, ..self.keys.len(), move |tx| {
            let members = self.members(tx, keyspace);
            lift_engine_error(members.and_then(|members| store(tx, keyspace, &destination, event, &members, notifies)))
        })
    }
}

/// Passes the result to `take` in chunks, until that returns false.
fn difference(operands: &[Operand<'_>], mut take: impl FnMut(ScoredMembers) -> bool) -> CommandResult {
    let Some((first, others)) = operands.split_first() else { return Ok(()) };
    first.for_each_chunk(|mut chunk| {
        // Removing the members of many small sets in one batch is cheaper than one set at a time.
        let mut excluded = ScoredMembers::new();
        for other in others {
            if other.len < chunk.len() as u64 {
                excluded.extend(other.members()?);
            } else {
                other.retain(&mut chunk, |_, score| score.is_none())?;
            }
            if excluded.len() > chunk.len() {
                remove_all(&mut chunk, &mut excluded);
            }
        }
        remove_all(&mut chunk, &mut excluded);
        Ok(take(chunk))
    })
}

/// Removes the members of `excluded` from `all`, and clears `excluded`.
fn remove_all(all: &mut ScoredMembers, excluded: &mut ScoredMembers) {
    excluded.sort_by(|a, b| a.0.cmp(&b.0));
    all.retain(|(member, _)| excluded.binary_search_by(|(other, _)| other.cmp(member)).is_err());
    excluded.clear();
}

fn zunion<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Combination::parse(SetOp::Union, "zunion", request.skip(1), false)?.reply(ctx, request.skip(1))
}

fn zinter<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Combination::parse(SetOp::Inter, "zinter", request.skip(1), false)?.reply(ctx, request.skip(1))
}

fn zdiff<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Combination::parse(SetOp::Diff, "zdiff", request.skip(1), false)?.reply(ctx, request.skip(1))
}

fn zunionstore<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let combination = Combination::parse(SetOp::Union, "zunionstore", request.skip(2), true)?;
    combination.store(ctx, request, "zunionstore")
}

fn zinterstore<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let combination = Combination::parse(SetOp::Inter, "zinterstore", request.skip(2), true)?;
    combination.store(ctx, request, "zinterstore")
}

fn zdiffstore<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let combination = Combination::parse(SetOp::Diff, "zdiffstore", request.skip(2), true)?;
    combination.store(ctx, request, "zdiffstore")
}

fn zintercard<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let args = request.skip(1);
    let count = integer(args.arg(0))?;
    if count <= 0 {
        return Err(no_input_key("zintercard"));
    }
    let keys = usize::try_from(count).ok().filter(|count| *count < args.len()).ok_or(CommandError::SYNTAX)?;
    let max_count = parse_limit(args.skip(1 + keys))?;
    // Apart from LIMIT, the arguments are those of ZINTER.
    let owned_request = OwnedRequest::from_args(&args.iter().take(1 + keys).map(<[u8]>::to_vec).collect::<Vec<_>>());
    let combination = Combination::parse(SetOp::Inter, "zintercard", owned_request.request(), true)?;
    let (keyspace, keys) = (ctx.keyspace(), combination.key_args(args));
    Work::from_sources(ctx, keys, .., move |tx| {
        let mut count = 0;
        let counted = combination.operands(tx, keyspace).and_then(|operands| {
            combination.intersection(&operands, |chunk| {
                count += chunk.len() as u64;
                count < max_count
            })
        });
        lift_engine_error(counted.map(|()| (Response::Integer(count.min(max_count) as i64), Vec::new())))
    })
}
