//! Commands on lists: pushing at either end, and access by index or value.

use corering_engine::{Direction, Edit, Error, Scratch, Tree};
use corering_exec::cell::{KeyCell, Response};
use corering_exec::context::CommandContext;
use corering_exec::entry_range::{EntryRange, FindRangeFn, ReplyShape};
use corering_exec::errors::CommandError;
use corering_exec::key_view::LIST;
use corering_exec::work::{Work, WorkResult};
use corering_resp::Request;

use crate::args::integer;
use crate::collection::index_range;
use crate::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};

const READ: Flags = Flags::READONLY;
const WRITE: Flags = Flags::WRITE;
const WRITE_DENYOOM: Flags = WRITE.or(Flags::DENYOOM);

pub const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::List, since, handler).flags(flags).categories(Categories::LIST)
}

const GET: &[KeySpec] = &[KeySpec::one(1, Access::RO.or(Access::ACCESS))];
const INSPECT: &[KeySpec] = &[KeySpec::one(1, Access::RO)];
const ADD: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::INSERT))];
const PUT: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::UPDATE))];
const REMOVE: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::DELETE))];
pub const LOGARITHMIC: &str = "O(log(N)) where N is the number of elements";
const LINEAR: &str = "O(N) where N is the number of elements";

pub const COMMANDS: &[Command] = &[
    row("lpush", -3, "1.0.0", WRITE_DENYOOM.or(Flags::FAST), Handler::Batchable(lpush))
        .keys(ADD)
        .complexity(LOGARITHMIC)
        .summary("Pushes elements onto the head of a list, one at a time."),
    row("rpush", -3, "1.0.0", WRITE_DENYOOM.or(Flags::FAST), Handler::Batchable(rpush))
        .keys(ADD)
        .complexity(LOGARITHMIC)
        .summary("Pushes elements onto the tail of a list."),
    row("lpushx", -3, "2.2.0", WRITE_DENYOOM.or(Flags::FAST), Handler::Batchable(lpushx))
        .keys(ADD)
        .complexity(LOGARITHMIC)
        .summary("Pushes elements onto the head of a list, only if the list exists."),
    row("rpushx", -3, "2.2.0", WRITE_DENYOOM.or(Flags::FAST), Handler::Batchable(rpushx))
        .keys(ADD)
        .complexity(LOGARITHMIC)
        .summary("Pushes elements onto the tail of a list, only if the list exists."),
    row("llen", 2, "1.0.0", READ.or(Flags::FAST), Handler::Batchable(llen))
        .keys(INSPECT)
        .summary("Returns the number of elements."),
    row("lrange", 4, "1.0.0", READ, Handler::Keys(lrange))
        .keys(GET)
        .complexity("O(log(N)+M) where N is the length of the list and M is the number of elements returned")
        .summary("Returns the elements in an index range."),
    row("lindex", 3, "1.0.0", READ, Handler::Batchable(lindex))
        .keys(GET)
        .complexity(LOGARITHMIC)
        .summary("Returns the element at an index."),
    row("lset", 4, "1.0.0", WRITE_DENYOOM, Handler::Batchable(lset))
        .keys(PUT)
        .complexity(LOGARITHMIC)
        .summary("Replaces the element at an index."),
    row("linsert", 5, "2.2.0", WRITE_DENYOOM, Handler::Keys(linsert))
        .keys(ADD)
        .complexity(LINEAR)
        .summary("Inserts an element before or after a pivot element."),
    row("lrem", 4, "1.0.0", WRITE, Handler::Keys(lrem))
        .keys(REMOVE)
        .complexity(LINEAR)
        .summary("Removes elements that equal the given value."),
    row("ltrim", 4, "1.0.0", WRITE, Handler::Keys(ltrim))
        .keys(REMOVE)
        .complexity("O(log(N)+M) where N is the length of the list and M is the number of elements removed")
        .summary("Removes all elements outside an index range."),
    row("lpos", -3, "6.0.6", READ, Handler::Keys(lpos))
        .keys(GET)
        .usage("<key> <element> [RANK <rank>] [COUNT <count>] [MAXLEN <len>]")
        .complexity(LINEAR)
        .summary("Returns the indexes at which an element occurs."),
];

/// The head or the tail of a list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ListEnd {
    Left,
    Right,
}

impl ListEnd {
    pub fn parse(arg: &[u8]) -> Result<ListEnd, CommandError> {
        match arg.to_ascii_lowercase().as_slice() {
            b"left" => Ok(ListEnd::Left),
            b"right" => Ok(ListEnd::Right),
            _ => Err(CommandError::SYNTAX),
        }
    }

    pub fn pop_event(self) -> &'static str {
        if self == ListEnd::Left { "lpop" } else { "rpop" }
    }

    pub fn push_event(self) -> &'static str {
        if self == ListEnd::Left { "lpush" } else { "rpush" }
    }

    pub fn push(self, list: &mut Edit<'_>, element: &[u8]) -> Result<(), Error> {
        let index = if self == ListEnd::Left { 0 } else { list.tree(0).len() };
        list.insert_at(0, index, element)
    }

    pub fn pop(self, list: &mut Edit<'_>) -> Result<Option<Vec<u8>>, Error> {
        match (self, list.tree(0).len()) {
            (_, 0) => Ok(None),
            (ListEnd::Left, _) => list.remove_at(0, 0),
            (ListEnd::Right, len) => list.remove_at(0, len - 1),
        }
    }
}

/// Pushes the arguments that follow the key.
fn push(cell: &mut KeyCell<'_, '_>, request: Request<'_>, end: ListEnd) -> Result<Response, CommandError> {
    cell.edit(LIST, end.push_event(), |list| {
        request.skip(2).iter().try_for_each(|element| end.push(list, element))?;
        Ok(Response::Integer(list.tree(0).len() as i64))
    })
}

fn push_if_present(cell: &mut KeyCell<'_, '_>, request: Request<'_>, end: ListEnd) -> Result<Response, CommandError> {
    if cell.get()?.is_some() { push(cell, request, end) } else { Ok(Response::Integer(0)) }
}

fn lpush<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::update_with_args(request, |cell, request| push(cell, request, ListEnd::Left)).map(Work::unblocking)
}

fn rpush<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::update_with_args(request, |cell, request| push(cell, request, ListEnd::Right)).map(Work::unblocking)
}

fn lpushx<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::update_with_args(request, |cell, request| push_if_present(cell, request, ListEnd::Left)).map(Work::unblocking)
}

fn rpushx<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::update_with_args(request, |cell, request| push_if_present(cell, request, ListEnd::Right))
        .map(Work::unblocking)
}

fn llen<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect_with_args(request, |found, _, reply| {
        found.with_collection(LIST, |list| {
            reply.integer(list.tree(0)?.len() as i64);
            Ok(())
        })
    })
}

fn lrange<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    integer(request.arg(2))?;
    integer(request.arg(3))?;
    let find: FindRangeFn = |list, request| {
        let (start, end) = (integer(request.arg(2))?, integer(request.arg(3))?);
        Ok(EntryRange::forward(0, index_range(start, end, list.tree(0)?.len())))
    };
    Work::range(request, LIST, find, ReplyShape::VALUES)
}

/// Resolves an index, which counts from the end if negative. Returns `None` if it is out of range.
fn resolve_index(at: i64, len: u64) -> Option<u64> {
    let at = if at < 0 { at.checked_add(i64::try_from(len).ok()?)? } else { at };
    u64::try_from(at).ok().filter(|at| *at < len)
}

fn lindex<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect_with_args(request, |found, request, reply| {
        found.with_collection(LIST, |list| {
            let list = list.tree(0)?;
            // As in Redis, the index is validated only if the list exists.
            let at = if list.is_empty() { None } else { resolve_index(integer(request.arg(2))?, list.len()) };
            let scratch = Scratch::default();
            match at.map(|at| list.at_in(at, &scratch)).transpose()?.flatten() {
                Some((_, element)) => reply.bulk(element),
                None => reply.null(),
            }
            Ok(())
        })
    })
}

fn lset<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::update_with_args(request, |cell, request| {
        if cell.get()?.is_none() {
            return Err(CommandError::NO_SUCH_KEY);
        }
        cell.edit(LIST, "lset", |list| {
            let at = resolve_index(integer(request.arg(2))?, list.tree(0).len());
            let at = at.ok_or(CommandError::fixed("ERR index out of range"))?;
            list.replace_at(0, at, request.arg(3))?;
            Ok(Response::Ok)
        })
    })
}

/// Calls `f` with the index of each match, until it returns false. Examines at most `max_len`
/// elements from one end.
fn for_each_match(
    list: &Tree<'_>,
    element: &[u8],
    direction: Direction,
    max_len: u64,
    mut f: impl FnMut(u64) -> bool,
) -> Result<(), Error> {
    let len = list.len();
    let mut seen = 0;
    let range = match direction {
        Direction::Forward => 0..len.min(max_len),
        Direction::Reverse => len.saturating_sub(max_len)..len,
    };
    list.walk(range, direction, |_, other| {
        seen += 1;
        let at = if direction == Direction::Forward { seen - 1 } else { len - seen };
        other != element || f(at)
    })
}

fn linsert<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let offset = match request.arg(2).to_ascii_lowercase().as_slice() {
        b"before" => 0,
        b"after" => 1,
        _ => return Err(CommandError::SYNTAX),
    };
    Work::add_elements(request, move |cell, request| {
        if cell.get()?.is_none() {
            return Ok(Response::Integer(0));
        }
        cell.edit(LIST, "linsert", |list| {
            let mut pivot = None;
            for_each_match(&list.tree(0), request.arg(3), Direction::Forward, u64::MAX, |at| {
                pivot = Some(at);
                false
            })?;
            let Some(pivot) = pivot else { return Ok(Response::Integer(-1)) };
            list.insert_at(0, pivot + offset, request.arg(4))?;
            Ok(Response::Integer(list.tree(0).len() as i64))
        })
    })
}

/// Parses an integer whose sign is a direction. Its negation must also fit an `i64`.
fn parse_signed_count(text: &[u8]) -> Result<i64, CommandError> {
    const OUT_OF_RANGE: &str =
        "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807";
    Some(integer(text)?).filter(|number| *number != i64::MIN).ok_or(CommandError::fixed(OUT_OF_RANGE))
}

fn lrem<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    parse_signed_count(request.arg(2))?;
    Work::update_with_args(request, |cell, request| {
        cell.edit(LIST, "lrem", |list| {
            let count = integer(request.arg(2))?;
            let direction = if count < 0 { Direction::Reverse } else { Direction::Forward };
            let max_count = if count == 0 { u64::MAX } else { count.unsigned_abs() };
            let mut found = Vec::new();
            for_each_match(&list.tree(0), request.arg(3), direction, u64::MAX, |at| {
                found.push(at);
                (found.len() as u64) < max_count
            })?;
            // Remove from the back, so that the remaining indexes stay valid.
            found.sort_unstable();
            for at in found.iter().rev() {
                list.remove_at(0, *at)?;
            }
            Ok(Response::Integer(found.len() as i64))
        })
    })
}

fn ltrim<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    integer(request.arg(2))?;
    integer(request.arg(3))?;
    Work::update_with_args(request, |cell, request| {
        cell.edit(LIST, "ltrim", |list| {
            let len = list.tree(0).len();
            let retained = index_range(integer(request.arg(2))?, integer(request.arg(3))?, len);
            list.remove_range(0, retained.end..len)?;
            list.remove_range(0, 0..retained.start)?;
            // Redis counts this as a change, for WATCH and for events, even if nothing is removed.
            if len > 0 && !list.is_changed() {
                list.insert_at(0, len, &[])?;
                list.remove_at(0, len)?;
            }
            Ok(Response::Ok)
        })
    })
}

fn lpos<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (mut rank, mut count, mut max_len) = (1, None, 0);
    let mut args = request.skip(3).iter();
    while let Some(arg) = args.next() {
        let text = args.next().ok_or(CommandError::SYNTAX)?;
        let number = integer(text);
        match arg.to_ascii_lowercase().as_slice() {
            b"rank" => {
                rank = parse_signed_count(text)?;
                if rank == 0 {
                    return Err(CommandError::fixed(
                        "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from the end of the list",
                    ));
                }
            }
            b"count" => {
                let negative = CommandError::fixed("ERR COUNT can't be negative");
                count = Some(number.ok().and_then(|count| u64::try_from(count).ok()).ok_or(negative)?);
            }
            b"maxlen" => {
                let negative = CommandError::fixed("ERR MAXLEN can't be negative");
                max_len = number.ok().and_then(|len| u64::try_from(len).ok()).ok_or(negative)?;
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let element = request.arg(2).to_vec();
    let direction = if rank < 0 { Direction::Reverse } else { Direction::Forward };
    let (skipped, max_len) = (rank.unsigned_abs() - 1, if max_len == 0 { u64::MAX } else { max_len });
    Work::inspect(request.arg(1), move |found, reply| {
        found.with_collection(LIST, |list| {
            let (mut match_count, mut indexes) = (0, Vec::new());
            let max_count = count.map_or(1, |count| if count == 0 { u64::MAX } else { count });
            for_each_match(&list.tree(0)?, &element, direction, max_len, |index| {
                match_count += 1;
                if match_count > skipped {
                    indexes.push(index);
                }
                (indexes.len() as u64) < max_count
            })?;
            match (count, indexes.first()) {
                (None, Some(first)) => reply.integer(*first as i64),
                (None, None) => reply.null(),
                (Some(_), _) => {
                    reply.array(indexes.len());
                    indexes.iter().for_each(|index| reply.integer(*index as i64));
                }
            }
            Ok(())
        })
    })
}
