//! Commands that pop or move list elements, including the blocking variants.

use std::sync::Arc;

use corering_engine::{Keyspace, Tx};
use corering_exec::cell::{KeyCell, Response};
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::key_view::{CollectionType, KeyView, LIST};
use corering_exec::operation::{Notification, OpOutput, lift_engine_error};
use corering_exec::reply_limits::ReplyLimits;
use corering_exec::wait::{BlockingPop, ReadyKey, pop_result};
use corering_exec::work::{Work, WorkResult};
use corering_resp::{Reply, Request};

use super::lists::{LOGARITHMIC, ListEnd, row};
use crate::spec::{Access, Categories, Command, Flags, Handler, KeySpec};
use crate::{blocking, collection};

const WRITE: Flags = Flags::WRITE;
const WRITE_DENYOOM: Flags = WRITE.or(Flags::DENYOOM);
const POP: Access = Access::RW.or(Access::ACCESS).or(Access::DELETE);
const MOVE: &[KeySpec] = &[KeySpec::one(1, POP), KeySpec::one(2, Access::RW.or(Access::INSERT))];
const POP_ANY: &[KeySpec] = &[KeySpec { last: -2, ..KeySpec::all(1, POP) }];

const fn blocking_row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    row(name, arity, since, flags.or(Flags::BLOCKING), handler).categories(Categories::LIST.or(Categories::BLOCKING))
}

pub const COMMANDS: &[Command] = &[
    row("lpop", -2, "1.0.0", WRITE.or(Flags::FAST), Handler::Batchable(lpop))
        .keys(&[KeySpec::one(1, POP)])
        .complexity(LOGARITHMIC)
        .summary("Pops one or more elements from the head of a list."),
    row("rpop", -2, "1.0.0", WRITE.or(Flags::FAST), Handler::Batchable(rpop))
        .keys(&[KeySpec::one(1, POP)])
        .complexity(LOGARITHMIC)
        .summary("Pops one or more elements from the tail of a list."),
    row("lmove", 5, "6.2.0", WRITE_DENYOOM, Handler::Keys(lmove))
        .keys(MOVE)
        .complexity(LOGARITHMIC)
        .summary("Moves an element from either end of one list to either end of another."),
    row("rpoplpush", 3, "1.2.0", WRITE_DENYOOM, Handler::Keys(rpoplpush))
        .keys(MOVE)
        .complexity(LOGARITHMIC)
        .summary("Moves the tail element of one list to the head of another."),
    row("lmpop", -4, "7.0.0", WRITE.or(Flags::MOVABLEKEYS), Handler::Keys(blocking::multi_pop::<ListEnd>))
        .keys(&[KeySpec::counted(1, POP)])
        .usage("<numkeys> <key> [<key> ...] LEFT | RIGHT [COUNT <count>]")
        .complexity("O(N+M) where N is the number of keys and M is the number of elements returned")
        .summary("Pops elements from the first non-empty list."),
    blocking_row("blpop", -3, "2.0.0", WRITE, Handler::Keys(blpop))
        .keys(POP_ANY)
        .complexity("O(N) where N is the number of keys")
        .summary("Pops the head of the first non-empty list; blocks if all are empty.")
        .differs("A timeout that is too large is reported as out of range; Redis reports it as negative."),
    blocking_row("brpop", -3, "2.0.0", WRITE, Handler::Keys(brpop))
        .keys(POP_ANY)
        .complexity("O(N) where N is the number of keys")
        .summary("Pops the tail of the first non-empty list; blocks if all are empty."),
    blocking_row("blmove", 6, "6.2.0", WRITE_DENYOOM, Handler::Keys(blmove))
        .keys(MOVE)
        .complexity(LOGARITHMIC)
        .summary("Like LMOVE, but blocks while the source is empty."),
    blocking_row("brpoplpush", 4, "2.2.0", WRITE_DENYOOM, Handler::Keys(brpoplpush))
        .keys(MOVE)
        .complexity(LOGARITHMIC)
        .summary("Like RPOPLPUSH, but blocks while the source is empty."),
    blocking_row(
        "blmpop",
        -5,
        "7.0.0",
        WRITE.or(Flags::MOVABLEKEYS),
        Handler::Keys(blocking::blocking_multi_pop::<ListEnd>),
    )
    .keys(&[KeySpec::counted(2, POP)])
    .usage("<timeout> <numkeys> <key> [<key> ...] LEFT | RIGHT [COUNT <count>]")
    .complexity("O(N+M) where N is the number of keys and M is the number of elements returned")
    .summary("Like LMPOP, but blocks while all lists are empty."),
];

/// Pops up to `count` elements.
fn pop_elements(
    cell: &mut KeyCell<'_, '_>,
    end: ListEnd,
    count: u64,
    limits: ReplyLimits,
) -> Result<Vec<Vec<u8>>, CommandError> {
    cell.edit(LIST, end.pop_event(), |list| {
        let (mut elements, mut budget) = (Vec::new(), limits.budget());
        while (elements.len() as u64) < count
            && let Some(element) = end.pop(list)?
        {
            budget.spend(element.len())?;
            elements.push(element);
        }
        Ok(elements)
    })
}

fn pop<'a>(ctx: &CommandContext, request: Request<'a>, end: ListEnd) -> WorkResult<'a> {
    let count = match request.len() {
        2 => None,
        3 => Some(collection::parse_pop_count(request.arg(2))?),
        _ => return Err(CommandError::arity(end.pop_event())),
    };
    let (form, limits) = (ctx.form(), ctx.reply_limits());
    Work::update_collection(request.arg(1), move |cell| {
        let is_absent = cell.get()?.is_none();
        let elements = pop_elements(cell, end, count.unwrap_or(1), limits)?;
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, form);
        match count {
            None => return Ok(elements.into_iter().next().map_or(Response::Null, Response::Bulk)),
            Some(_) if is_absent => reply.null_array(),
            Some(_) => reply_all(&elements, &mut reply),
        }
        Ok(Response::Raw(bytes))
    })
}

fn reply_all(elements: &[Vec<u8>], reply: &mut Reply<'_>) {
    reply.array(elements.len());
    elements.iter().for_each(|element| reply.bulk(element));
}

fn lpop<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    pop(ctx, request, ListEnd::Left)
}

fn rpop<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    pop(ctx, request, ListEnd::Right)
}

/// Moves an element from one end of a list to an end of another list, or of the same one.
#[derive(Clone, Copy)]
struct ListMove {
    from: ListEnd,
    to: ListEnd,
}

impl ListMove {
    fn run(
        self,
        tx: &mut Tx<'_>,
        keyspace: Keyspace,
        [source, target]: [&[u8]; 2],
        notifies: bool,
    ) -> Result<Option<OpOutput>, CommandError> {
        let from = KeyView::new(tx, keyspace, source)?;
        // If the source is missing, the type of the target is not checked.
        if from.value.is_none() {
            return Ok(None);
        }
        if from.has_other_type(LIST) || KeyView::new(tx, keyspace, target)?.has_other_type(LIST) {
            return Err(CommandError::WRONG_TYPE);
        }
        if source == target {
            return self.rotate(tx, keyspace, source, notifies);
        }
        let mut cell = KeyCell::new(tx, keyspace, source, notifies);
        let Some(element) = pop_elements(&mut cell, self.from, 1, ReplyLimits::NONE)?.pop() else { return Ok(None) };
        let pop_notification = cell.into_notification();
        let mut cell = KeyCell::new(tx, keyspace, target, notifies);
        cell.edit(LIST, self.to.push_event(), |list| Ok(self.to.push(list, &element)?))?;
        // Same event order as in Redis: the push first, then the pop.
        let notifications = cell
            .into_notification()
            .into_iter()
            .chain(pop_notification)
            .chain([Notification::key_ready(keyspace, target)]);
        Ok(Some((Response::Bulk(element), notifications.collect())))
    }

    /// Moves an element within one list. The key and its TTL are preserved, even if the list has
    /// only that element.
    fn rotate(
        self,
        tx: &mut Tx<'_>,
        keyspace: Keyspace,
        key: &[u8],
        notifies: bool,
    ) -> Result<Option<OpOutput>, CommandError> {
        let mut cell = KeyCell::new(tx, keyspace, key, notifies);
        let element = cell.edit(LIST, self.to.push_event(), |list| {
            let element = self.from.pop(list)?.unwrap_or_default();
            self.to.push(list, &element)?;
            Ok(element)
        })?;
        cell.notify_collection(LIST, self.from.pop_event());
        let notifications = cell.into_notification().into_iter().chain([Notification::key_ready(keyspace, key)]);
        Ok(Some((Response::Bulk(element), notifications.collect())))
    }
}

fn move_element<'a>(ctx: &CommandContext, request: Request<'a>, ends: ListMove) -> WorkResult<'a> {
    let (keyspace, notifies) = (ctx.keyspace(), ctx.notifies());
    let owned_keys = [request.arg(1).to_vec(), request.arg(2).to_vec()];
    Work::atomic_unblocking(vec![request.arg(1), request.arg(2)], move |tx| {
        let output = ends.run(tx, keyspace, [&owned_keys[0], &owned_keys[1]], notifies);
        lift_engine_error(output.map(|output| output.unwrap_or((Response::Null, Vec::new()))))
    })
}

fn lmove<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let ends = ListMove { from: ListEnd::parse(request.arg(3))?, to: ListEnd::parse(request.arg(4))? };
    move_element(ctx, request, ends)
}

fn rpoplpush<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    move_element(ctx, request, ListMove { from: ListEnd::Right, to: ListEnd::Left })
}

fn blocking_move<'a>(ctx: &CommandContext, request: Request<'a>, ends: ListMove, timeout: &[u8]) -> WorkResult<'a> {
    let until = blocking::parse_timeout(ctx, timeout)?;
    let (keyspace, services) = (ctx.keyspace(), Arc::clone(ctx.services()));
    let owned_keys = [request.arg(1).to_vec(), request.arg(2).to_vec()];
    let pop = move |tx: &mut Tx<'_>, _: ReadyKey<'_>| {
        ends.run(tx, keyspace, [&owned_keys[0], &owned_keys[1]], services.notifies()).map(pop_result)
    };
    let mut empty_reply = Vec::new();
    Reply::new(&mut empty_reply, ctx.form()).null();
    let wait =
        BlockingPop { value_type: LIST, extra_key_count: 1, consumer: None, until, empty_reply, pop: Box::new(pop) };
    Work::wait(vec![request.arg(1), request.arg(2)], wait)
}

fn blmove<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let ends = ListMove { from: ListEnd::parse(request.arg(3))?, to: ListEnd::parse(request.arg(4))? };
    blocking_move(ctx, request, ends, request.arg(5))
}

fn brpoplpush<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    blocking_move(ctx, request, ListMove { from: ListEnd::Right, to: ListEnd::Left }, request.arg(3))
}

impl blocking::PopEnd for ListEnd {
    const TYPE: CollectionType = LIST;
    type Popped = Vec<Vec<u8>>;

    fn parse(arg: &[u8]) -> Result<ListEnd, CommandError> {
        ListEnd::parse(arg)
    }

    fn pop_entries(
        self,
        cell: &mut KeyCell<'_, '_>,
        count: u64,
        limits: ReplyLimits,
    ) -> Result<Vec<Vec<u8>>, CommandError> {
        pop_elements(cell, self, count, limits)
    }

    fn reply_one(reply: &mut Reply<'_>, key: &[u8], elements: &Vec<Vec<u8>>) {
        reply.array(1 + elements.len());
        reply.bulk(key);
        elements.iter().for_each(|element| reply.bulk(element));
    }

    fn reply_many(reply: &mut Reply<'_>, key: &[u8], elements: &Vec<Vec<u8>>) {
        reply.array(2);
        reply.bulk(key);
        reply_all(elements, reply);
    }
}

fn blpop<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    blocking::blocking_pop(ctx, request, ListEnd::Left)
}

fn brpop<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    blocking::blocking_pop(ctx, request, ListEnd::Right)
}
