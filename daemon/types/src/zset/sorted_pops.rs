//! Commands that pop members from sorted sets, including the blocking variants.

use corering_exec::cell::{KeyCell, Response};
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::key_view::{CollectionType, SORTED_SET};
use corering_exec::work::{Work, WorkResult};
use corering_resp::{Reply, Request};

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

    fn pop_entries(self, cell: &mut KeyCell<'_, '_>, count: u64) -> Result<ScoredMembers, CommandError> {
        let event = if self == ScoreEnd::Min { "zpopmin" } else { "zpopmax" };
        cell.edit(SORTED_SET, event, |zset| {
            let mut popped = ScoredMembers::new();
            while (popped.len() as u64) < count {
                let members = zset.tree(BY_SCORE);
                let rank = if self == ScoreEnd::Min { 0 } else { members.len().saturating_sub(1) };
                let Some((score, member)) = members.at(rank)?.map(|(key, _)| decode_order_key(key)) else { break };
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
    Work::update_collection(request.arg(1), move |cell| {
        let popped = end.pop_entries(cell, count.unwrap_or(1))?;
        let mut bytes = Vec::with_capacity(REPLY_BYTES);
        let mut reply = Reply::new(&mut bytes, form);
        if count.is_some() {
            reply_all_scored(&popped, true, &mut reply);
        } else {
            reply.array(2 * popped.len());
            reply_flat(&popped, &mut reply);
        }
        Ok(Response::Raw(bytes))
    })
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
