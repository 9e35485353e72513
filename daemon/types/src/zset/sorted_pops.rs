//! Commands that pop members from sorted sets, including the blocking variants.

use corering_exec::asker::Asker;
use corering_exec::cell::{Answer, Cell};
use corering_exec::errors::CommandError;
use corering_exec::found::{SORTED_SET, Type};
use corering_exec::work::{Wanted, Work};
use corering_resp::{Reply, Request};

use super::sorted_ranges::{reply_all_scored, reply_flat};
use super::sorted_sets::{IN_ORDER, Scored, in_order, remove};
use crate::blocking::End as _;
use crate::{blocking, collection};

/// The lowest-scored or highest-scored end of a sorted set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum End {
    Min,
    Max,
}

impl blocking::End for End {
    const OF: Type = SORTED_SET;
    type Taken = Scored;

    fn parse(word: &[u8]) -> Result<End, CommandError> {
        match word.to_ascii_lowercase().as_slice() {
            b"min" => Ok(End::Min),
            b"max" => Ok(End::Max),
            _ => Err(CommandError::SYNTAX),
        }
    }

    fn take(self, cell: &mut Cell<'_, '_>, count: u64) -> Result<Scored, CommandError> {
        let event = if self == End::Min { "zpopmin" } else { "zpopmax" };
        cell.edit(SORTED_SET, event, |sorted| {
            let mut taken = Scored::new();
            while (taken.len() as u64) < count {
                let members = sorted.tree(IN_ORDER);
                let place = if self == End::Min { 0 } else { members.len().saturating_sub(1) };
                let Some((score, member)) = members.at(place)?.map(|(key, _)| in_order(key)) else { break };
                let member = member.to_vec();
                remove(sorted, &member)?;
                taken.push((member, score));
            }
            Ok(taken)
        })
    }

    fn reply_one(reply: &mut Reply<'_>, key: &[u8], taken: &Scored) {
        reply.array(1 + 2 * taken.len());
        reply.bulk(key);
        reply_flat(taken, reply);
    }

    fn reply_many(reply: &mut Reply<'_>, key: &[u8], taken: &Scored) {
        reply.array(2);
        reply.bulk(key);
        reply.array(taken.len());
        for (member, score) in taken {
            reply.array(2);
            reply.bulk(member);
            reply.double(*score);
        }
    }
}

fn pop<'a>(asker: &Asker, request: Request<'a>, end: End) -> Wanted<'a> {
    let count = match request.len() {
        2 => None,
        3 => Some(collection::positive(request.arg(2))?),
        _ => return Err(CommandError::SYNTAX),
    };
    let form = asker.form();
    Work::update_collection(request.arg(1), move |cell| {
        let taken = end.take(cell, count.unwrap_or(1))?;
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, form);
        if count.is_some() {
            reply_all_scored(&taken, true, &mut reply);
        } else {
            reply.array(2 * taken.len());
            reply_flat(&taken, &mut reply);
        }
        Ok(Answer::Raw(bytes))
    })
}

pub fn zpopmin<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    pop(asker, request, End::Min)
}

pub fn zpopmax<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    pop(asker, request, End::Max)
}

pub fn bzpopmin<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    blocking::take_one(asker, request, End::Min)
}

pub fn bzpopmax<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    blocking::take_one(asker, request, End::Max)
}

pub fn zmpop<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    blocking::take_many::<End>(asker, request)
}

pub fn bzmpop<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    blocking::take_many_later::<End>(asker, request)
}
