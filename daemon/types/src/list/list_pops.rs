//! Commands that pop or move list elements, including the blocking variants.

use std::sync::Arc;

use corering_engine::{Keyspace, Tx};
use corering_exec::asker::Asker;
use corering_exec::cell::{Answer, Cell};
use corering_exec::errors::CommandError;
use corering_exec::found::{Found, LIST, Type};
use corering_exec::steps::{Done, Told, whole};
use corering_exec::wait::{Of, Wait, popped};
use corering_exec::work::{Wanted, Work};
use corering_resp::{Reply, Request};

use super::lists::{End, NEAR_AN_END, row};
use crate::spec::{Access, Categories, Command, Flags, Handler, Keys};
use crate::{blocking, collection};

const WRITE: Flags = Flags::WRITE;
const WRITE_MORE: Flags = WRITE.or(Flags::DENYOOM);
const TAKE: Access = Access::RW.or(Access::ACCESS).or(Access::DELETE);
const MOVE: &[Keys] = &[Keys::one(1, TAKE), Keys::one(2, Access::RW.or(Access::INSERT))];
const TAKE_ANY: &[Keys] = &[Keys { last: -2, ..Keys::all(1, TAKE) }];

const fn blocking_row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    row(name, arity, since, flags.or(Flags::BLOCKING), handler).categories(Categories::LIST.or(Categories::BLOCKING))
}

pub const COMMANDS: &[Command] = &[
    row("lpop", -2, "1.0.0", WRITE.or(Flags::FAST), Handler::Short(lpop))
        .keys(&[Keys::one(1, TAKE)])
        .complexity(NEAR_AN_END)
        .summary("Pops one or more elements from the head of a list."),
    row("rpop", -2, "1.0.0", WRITE.or(Flags::FAST), Handler::Short(rpop))
        .keys(&[Keys::one(1, TAKE)])
        .complexity(NEAR_AN_END)
        .summary("Pops one or more elements from the tail of a list."),
    row("lmove", 5, "6.2.0", WRITE_MORE, Handler::Keys(lmove))
        .keys(MOVE)
        .complexity(NEAR_AN_END)
        .summary("Moves an element from either end of one list to either end of another."),
    row("rpoplpush", 3, "1.2.0", WRITE_MORE, Handler::Keys(rpoplpush))
        .keys(MOVE)
        .complexity(NEAR_AN_END)
        .summary("Moves the tail element of one list to the head of another."),
    row("lmpop", -4, "7.0.0", WRITE.or(Flags::MOVABLEKEYS), Handler::Keys(blocking::take_many::<End>))
        .keys(&[Keys::counted(1, TAKE)])
        .usage("<numkeys> <key> [<key> ...] LEFT | RIGHT [COUNT <count>]")
        .complexity("O(N+M) where N is the number of keys and M is the number of elements returned")
        .summary("Pops elements from the first non-empty list."),
    blocking_row("blpop", -3, "2.0.0", WRITE, Handler::Keys(blpop))
        .keys(TAKE_ANY)
        .complexity("O(N) where N is the number of keys")
        .summary("Pops the head of the first non-empty list; blocks if all are empty.")
        .differs("A timeout that is too large is reported as out of range; Redis reports it as negative."),
    blocking_row("brpop", -3, "2.0.0", WRITE, Handler::Keys(brpop))
        .keys(TAKE_ANY)
        .complexity("O(N) where N is the number of keys")
        .summary("Pops the tail of the first non-empty list; blocks if all are empty."),
    blocking_row("blmove", 6, "6.2.0", WRITE_MORE, Handler::Keys(blmove))
        .keys(MOVE)
        .complexity(NEAR_AN_END)
        .summary("Like LMOVE, but blocks while the source is empty."),
    blocking_row("brpoplpush", 4, "2.2.0", WRITE_MORE, Handler::Keys(brpoplpush))
        .keys(MOVE)
        .complexity(NEAR_AN_END)
        .summary("Like RPOPLPUSH, but blocks while the source is empty."),
    blocking_row("blmpop", -5, "7.0.0", WRITE.or(Flags::MOVABLEKEYS), Handler::Keys(blocking::take_many_later::<End>))
        .keys(&[Keys::counted(2, TAKE)])
        .usage("<timeout> <numkeys> <key> [<key> ...] LEFT | RIGHT [COUNT <count>]")
        .complexity("O(N+M) where N is the number of keys and M is the number of elements returned")
        .summary("Like LMPOP, but blocks while all lists are empty."),
];

/// Pops up to `count` elements.
fn take(cell: &mut Cell<'_, '_>, end: End, count: u64) -> Result<Vec<Vec<u8>>, CommandError> {
    cell.edit(LIST, end.popped(), |list| {
        let mut taken = Vec::new();
        while (taken.len() as u64) < count
            && let Some(element) = end.pop(list)?
        {
            taken.push(element);
        }
        Ok(taken)
    })
}

fn pop<'a>(asker: &Asker, request: Request<'a>, end: End) -> Wanted<'a> {
    let count = match request.len() {
        2 => None,
        3 => Some(collection::positive(request.arg(2))?),
        _ => return Err(CommandError::arity(end.popped())),
    };
    let form = asker.form();
    Work::update_collection(request.arg(1), move |cell| {
        let is_absent = cell.get()?.is_none();
        let taken = take(cell, end, count.unwrap_or(1))?;
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, form);
        match count {
            None => return Ok(taken.into_iter().next().map_or(Answer::Null, Answer::Bulk)),
            Some(_) if is_absent => reply.null_array(),
            Some(_) => reply_all(&taken, &mut reply),
        }
        Ok(Answer::Raw(bytes))
    })
}

fn reply_all(elements: &[Vec<u8>], reply: &mut Reply<'_>) {
    reply.array(elements.len());
    elements.iter().for_each(|element| reply.bulk(element));
}

fn lpop<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    pop(asker, request, End::Left)
}

fn rpop<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    pop(asker, request, End::Right)
}

/// Moves an element from one end of a list to an end of another list, or of the same one.
#[derive(Clone, Copy)]
struct Move {
    from: End,
    to: End,
}

impl Move {
    fn run(
        self,
        tx: &mut Tx<'_>,
        keyspace: Keyspace,
        [source, target]: [&[u8]; 2],
        tells: bool,
    ) -> Result<Option<Done>, CommandError> {
        let from = Found::of(tx, keyspace, source)?;
        // If the source is missing, the type of the target is not checked.
        if from.value.is_none() {
            return Ok(None);
        }
        if from.is_another(LIST) || Found::of(tx, keyspace, target)?.is_another(LIST) {
            return Err(CommandError::WRONG_TYPE);
        }
        if source == target {
            return self.turn(tx, keyspace, source, tells);
        }
        let mut cell = Cell::new(tx, keyspace, source, tells);
        let Some(element) = take(&mut cell, self.from, 1)?.pop() else { return Ok(None) };
        let taken = cell.into_told();
        let mut cell = Cell::new(tx, keyspace, target, tells);
        cell.edit(LIST, self.to.pushed(), |list| Ok(self.to.push(list, &element)?))?;
        // Same event order as in Redis: the push first, then the pop.
        let told = cell.into_told().into_iter().chain(taken).chain([Told::grown(keyspace, target)]);
        Ok(Some((Answer::Bulk(element), told.collect())))
    }

    /// Moves an element within one list. The key and its TTL are preserved, even if the list has
    /// only that element.
    fn turn(self, tx: &mut Tx<'_>, keyspace: Keyspace, key: &[u8], tells: bool) -> Result<Option<Done>, CommandError> {
        let mut cell = Cell::new(tx, keyspace, key, tells);
        let element = cell.edit(LIST, self.to.pushed(), |list| {
            let element = self.from.pop(list)?.unwrap_or_default();
            self.to.push(list, &element)?;
            Ok(element)
        })?;
        cell.tell_of(LIST, self.from.popped());
        let told = cell.into_told().into_iter().chain([Told::grown(keyspace, key)]);
        Ok(Some((Answer::Bulk(element), told.collect())))
    }
}

fn move_now<'a>(asker: &Asker, request: Request<'a>, ends: Move) -> Wanted<'a> {
    let (keyspace, tells) = (asker.keyspace(), asker.tells());
    let own = [request.arg(1).to_vec(), request.arg(2).to_vec()];
    Work::step_adding(vec![request.arg(1), request.arg(2)], move |tx| {
        let done = ends.run(tx, keyspace, [&own[0], &own[1]], tells);
        whole(done.map(|done| done.unwrap_or((Answer::Null, Vec::new()))))
    })
}

fn lmove<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let ends = Move { from: End::parse(request.arg(3))?, to: End::parse(request.arg(4))? };
    move_now(asker, request, ends)
}

fn rpoplpush<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    move_now(asker, request, Move { from: End::Right, to: End::Left })
}

fn move_later<'a>(asker: &Asker, request: Request<'a>, ends: Move, timeout: &[u8]) -> Wanted<'a> {
    let until = blocking::deadline(asker, timeout)?;
    let (keyspace, hub) = (asker.keyspace(), Arc::clone(asker.hub()));
    let own = [request.arg(1).to_vec(), request.arg(2).to_vec()];
    let pop = move |tx: &mut Tx<'_>, _: Of<'_>| ends.run(tx, keyspace, [&own[0], &own[1]], hub.tells()).map(popped);
    let mut nothing = Vec::new();
    Reply::new(&mut nothing, asker.form()).null();
    let wait = Wait { of: LIST, others: 1, consumer: None, until, nothing, pop: Box::new(pop) };
    Work::wait(vec![request.arg(1), request.arg(2)], wait)
}

fn blmove<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let ends = Move { from: End::parse(request.arg(3))?, to: End::parse(request.arg(4))? };
    move_later(asker, request, ends, request.arg(5))
}

fn brpoplpush<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    move_later(asker, request, Move { from: End::Right, to: End::Left }, request.arg(3))
}

impl blocking::End for End {
    const OF: Type = LIST;
    type Taken = Vec<Vec<u8>>;

    fn parse(word: &[u8]) -> Result<End, CommandError> {
        End::parse(word)
    }

    fn take(self, cell: &mut Cell<'_, '_>, count: u64) -> Result<Vec<Vec<u8>>, CommandError> {
        take(cell, self, count)
    }

    fn reply_one(reply: &mut Reply<'_>, key: &[u8], taken: &Vec<Vec<u8>>) {
        reply.array(1 + taken.len());
        reply.bulk(key);
        taken.iter().for_each(|element| reply.bulk(element));
    }

    fn reply_many(reply: &mut Reply<'_>, key: &[u8], taken: &Vec<Vec<u8>>) {
        reply.array(2);
        reply.bulk(key);
        reply_all(taken, reply);
    }
}

fn blpop<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    blocking::take_one(asker, request, End::Left)
}

fn brpop<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    blocking::take_one(asker, request, End::Right)
}
