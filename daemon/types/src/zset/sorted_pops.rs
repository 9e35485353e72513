//! Commands that pop members from sorted sets, including the blocking variants.

use corering_engine::{Direction, Scratch};
use corering_exec::cell::{KeyCell, Response};
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::key_view::{CollectionType, SORTED_SET};
use corering_exec::reply_limits::ReplyLimits;
use corering_exec::work::{CollectionUpdate, Work, WorkResult};
use corering_resp::{OwnedRequest, Protocol, Reply, ReplyFormat, Request};

use super::sorted_ranges::{reply_all_scored, reply_flat};
use super::sorted_sets::{BY_SCORE, SCORES, ScoredMembers, decode_order_key};
use crate::blocking::PopEnd as _;
use crate::{blocking, collection};

/// Enough for the reply with one typical member.
const REPLY_BYTES: usize = 64;

/// The lowest-scored or highest-scored end of a sorted set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ScoreEnd {
    Min,
    Max,
}

impl blocking::PopEnd for ScoreEnd {
    const TYPE: CollectionType = SORTED_SET;
    type Popped = ScoredMembers;

    fn parse(arg: &[u8]) -> Result<ScoreEnd, CommandError> {
        match arg.to_ascii_lowercase().as_slice() {
            b"min" => Ok(ScoreEnd::Min),
            b"max" => Ok(ScoreEnd::Max),
            _ => Err(CommandError::SYNTAX),
        }
    }

    fn pop_entries(
        self,
        cell: &mut KeyCell<'_, '_>,
        count: u64,
        limits: ReplyLimits,
    ) -> Result<ScoredMembers, CommandError> {
        let event = if self == ScoreEnd::Min { "zpopmin" } else { "zpopmax" };
        cell.edit(SORTED_SET, event, |zset| {
            let (mut popped, mut budget) = (ScoredMembers::new(), limits.budget());
            while (popped.len() as u64) < count {
                let members = zset.tree(BY_SCORE);
                let rank = if self == ScoreEnd::Min { 0 } else { members.len().saturating_sub(1) };
                let scratch = Scratch::default();
                let Some((score, member)) = members.at_in(rank, &scratch)?.map(|(key, _)| decode_order_key(key)) else {
                    break;
                };
                budget.spend(member.len())?;
                let member = member.to_vec();
                zset.remove_at(BY_SCORE, rank)?;
                zset.remove(SCORES, &member)?;
                popped.push((member, score));
            }
            Ok(popped)
        })
    }

    fn reply_one(reply: &mut Reply<'_>, key: &[u8], popped: &ScoredMembers) {
        reply.array(1 + 2 * popped.len());
        reply.bulk(key);
        reply_flat(popped, reply);
    }

    fn reply_many(reply: &mut Reply<'_>, key: &[u8], popped: &ScoredMembers) {
        reply.array(2);
        reply.bulk(key);
        reply.array(popped.len());
        for (member, score) in popped {
            reply.array(2);
            reply.bulk(member);
            reply.double(*score);
        }
    }
}

fn pop<'a>(ctx: &CommandContext, request: Request<'a>, end: ScoreEnd) -> WorkResult<'a> {
    let count = match request.len() {
        2 => None,
        3 => Some(collection::parse_pop_count(request.arg(2))?),
        _ => return Err(CommandError::SYNTAX),
    };
    let form = ctx.form();
    if count.is_some() || form.is_direct {
        let limits = ctx.reply_limits();
        return Work::update_collection(request.arg(1), move |cell| pop_from(cell, end, count, form, limits));
    }
    let update = match (end, form.is_resp3()) {
        (ScoreEnd::Min, false) => &const { single_pop::<true, false>() },
        (ScoreEnd::Min, true) => &const { single_pop::<true, true>() },
        (ScoreEnd::Max, false) => &const { single_pop::<false, false>() },
        (ScoreEnd::Max, true) => &const { single_pop::<false, true>() },
    };
    Work::update_entries(request, update)
}

fn pop_from(
    cell: &mut KeyCell<'_, '_>,
    end: ScoreEnd,
    count: Option<u64>,
    form: ReplyFormat,
    limits: ReplyLimits,
) -> Result<Response, CommandError> {
    let popped = end.pop_entries(cell, count.unwrap_or(1), limits)?;
    let mut bytes = Vec::with_capacity(REPLY_BYTES);
    let mut reply = Reply::new(&mut bytes, form);
    if count.is_some() {
        reply_all_scored(&popped, true, &mut reply);
    } else {
        reply.array(2 * popped.len());
        reply_flat(&popped, &mut reply);
    }
    Ok(Response::Raw(bytes))
}

/// A pop without a count. A batch of them prefetches the next members' entries in the tree of scores.
const fn single_pop<const MIN: bool, const RESP3: bool>() -> CollectionUpdate {
    CollectionUpdate {
        run: |cell, _| {
            let protocol = if RESP3 { Protocol::Resp3 } else { Protocol::Resp2 };
            pop_from(cell, if MIN { ScoreEnd::Min } else { ScoreEnd::Max }, None, protocol.into(), ReplyLimits::NONE)
        },
        prefetch: Some(|zset, requests| {
            let direction = if MIN { Direction::Forward } else { Direction::Reverse };
            let mut members = OwnedRequest::with_capacity(requests.len(), requests.len() * REPLY_BYTES);
            zset.peek_keys(BY_SCORE, direction, requests.len(), |key| members.push(decode_order_key(key).1));
            zset.keys(SCORES, members.request().iter().map(|member| [member, &[]]));
        }),
    }
}

pub fn zpopmin<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    pop(ctx, request, ScoreEnd::Min)
}

pub fn zpopmax<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    pop(ctx, request, ScoreEnd::Max)
}

pub fn bzpopmin<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    blocking::blocking_pop(ctx, request, ScoreEnd::Min)
}

pub fn bzpopmax<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    blocking::blocking_pop(ctx, request, ScoreEnd::Max)
}

pub fn zmpop<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    blocking::multi_pop::<ScoreEnd>(ctx, request)
}

pub fn bzmpop<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    blocking::blocking_multi_pop::<ScoreEnd>(ctx, request)
}
