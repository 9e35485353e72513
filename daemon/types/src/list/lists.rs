//! Commands on lists: pushing at either end, and access by index or value.

use corering_engine::{Direction, Edit, Error, Tree};
use corering_exec::asker::Asker;
use corering_exec::cell::Answer;
use corering_exec::errors::CommandError;
use corering_exec::found::LIST;
use corering_exec::stretch::{Find, Shape, Stretch};
use corering_exec::work::{Wanted, Work};
use corering_resp::Request;

use crate::args::integer;
use crate::collection::places;
use crate::spec::{Access, Categories, Command, Flags, Group, Handler, Keys};

const READ: Flags = Flags::READONLY;
const WRITE: Flags = Flags::WRITE;
const WRITE_MORE: Flags = WRITE.or(Flags::DENYOOM);

pub const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, Group::List, since, handler).flags(flags).categories(Categories::LIST)
}

const GET: &[Keys] = &[Keys::one(1, Access::RO.or(Access::ACCESS))];
const LOOK: &[Keys] = &[Keys::one(1, Access::RO)];
const ADD: &[Keys] = &[Keys::one(1, Access::RW.or(Access::INSERT))];
const PUT: &[Keys] = &[Keys::one(1, Access::RW.or(Access::UPDATE))];
const REMOVE: &[Keys] = &[Keys::one(1, Access::RW.or(Access::DELETE))];
pub const NEAR_AN_END: &str = "O(log(N)) where N is the number of elements";
const ALL: &str = "O(N) where N is the number of elements";

pub const COMMANDS: &[Command] = &[
    row("lpush", -3, "1.0.0", WRITE_MORE.or(Flags::FAST), Handler::Short(lpush))
        .keys(ADD)
        .complexity(NEAR_AN_END)
        .summary("Pushes elements onto the head of a list, one at a time."),
    row("rpush", -3, "1.0.0", WRITE_MORE.or(Flags::FAST), Handler::Short(rpush))
        .keys(ADD)
        .complexity(NEAR_AN_END)
        .summary("Pushes elements onto the tail of a list."),
    row("lpushx", -3, "2.2.0", WRITE_MORE.or(Flags::FAST), Handler::Short(lpushx))
        .keys(ADD)
        .complexity(NEAR_AN_END)
        .summary("Pushes elements onto the head of a list, only if the list exists."),
    row("rpushx", -3, "2.2.0", WRITE_MORE.or(Flags::FAST), Handler::Short(rpushx))
        .keys(ADD)
        .complexity(NEAR_AN_END)
        .summary("Pushes elements onto the tail of a list, only if the list exists."),
    row("llen", 2, "1.0.0", READ.or(Flags::FAST), Handler::Short(llen))
        .keys(LOOK)
        .summary("Returns the number of elements."),
    row("lrange", 4, "1.0.0", READ, Handler::Keys(lrange))
        .keys(GET)
        .complexity("O(log(N)+M) where N is the length of the list and M is the number of elements returned")
        .summary("Returns the elements in an index range."),
    row("lindex", 3, "1.0.0", READ, Handler::Short(lindex))
        .keys(GET)
        .complexity(NEAR_AN_END)
        .summary("Returns the element at an index."),
    row("lset", 4, "1.0.0", WRITE_MORE, Handler::Short(lset))
        .keys(PUT)
        .complexity(NEAR_AN_END)
        .summary("Replaces the element at an index."),
    row("linsert", 5, "2.2.0", WRITE_MORE, Handler::Keys(linsert))
        .keys(ADD)
        .complexity(ALL)
        .summary("Inserts an element before or after a pivot element."),
    row("lrem", 4, "1.0.0", WRITE, Handler::Keys(lrem))
        .keys(REMOVE)
        .complexity(ALL)
        .summary("Removes elements that equal the given value."),
    row("ltrim", 4, "1.0.0", WRITE, Handler::Keys(ltrim))
        .keys(REMOVE)
        .complexity("O(log(N)+M) where N is the length of the list and M is the number of elements removed")
        .summary("Removes all elements outside an index range."),
    row("lpos", -3, "6.0.6", READ, Handler::Keys(lpos))
        .keys(GET)
        .usage("<key> <element> [RANK <rank>] [COUNT <count>] [MAXLEN <len>]")
        .complexity(ALL)
        .summary("Returns the indexes at which an element occurs."),
];

/// The head or the tail of a list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    Left,
    Right,
}

impl End {
    pub fn parse(word: &[u8]) -> Result<End, CommandError> {
        match word.to_ascii_lowercase().as_slice() {
            b"left" => Ok(End::Left),
            b"right" => Ok(End::Right),
            _ => Err(CommandError::SYNTAX),
        }
    }

    pub fn popped(self) -> &'static str {
        if self == End::Left { "lpop" } else { "rpop" }
    }

    pub fn pushed(self) -> &'static str {
        if self == End::Left { "lpush" } else { "rpush" }
    }

    pub fn push(self, list: &mut Edit<'_>, element: &[u8]) -> Result<(), Error> {
        let place = if self == End::Left { 0 } else { list.tree(0).len() };
        list.insert_at(0, place, element)
    }

    pub fn pop(self, list: &mut Edit<'_>) -> Result<Option<Vec<u8>>, Error> {
        match (self, list.tree(0).len()) {
            (_, 0) => Ok(None),
            (End::Left, _) => list.remove_at(0, 0),
            (End::Right, len) => list.remove_at(0, len - 1),
        }
    }
}

/// Pushes the arguments that follow the key, and wakes blocked clients.
fn push<'a>(_: &Asker, request: Request<'a>, end: End, only_if_present: bool) -> Wanted<'a> {
    Work::add_elements(request, move |cell, request| {
        if only_if_present && cell.get()?.is_none() {
            return Ok(Answer::Integer(0));
        }
        cell.edit(LIST, end.pushed(), |list| {
            request.skip(2).iter().try_for_each(|element| end.push(list, element))?;
            Ok(Answer::Integer(list.tree(0).len() as i64))
        })
    })
}

fn lpush<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    push(asker, request, End::Left, false)
}

fn rpush<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    push(asker, request, End::Right, false)
}

fn lpushx<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    push(asker, request, End::Left, true)
}

fn rpushx<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    push(asker, request, End::Right, true)
}

fn llen<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look_for(request, |found, _, reply| {
        found.with(LIST, |list| {
            reply.integer(list.tree(0)?.len() as i64);
            Ok(())
        })
    })
}

fn lrange<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    integer(request.arg(2))?;
    integer(request.arg(3))?;
    let find: Find = |list, request| {
        let (start, end) = (integer(request.arg(2))?, integer(request.arg(3))?);
        Ok(Stretch::forward(0, places(start, end, list.tree(0)?.len())))
    };
    Work::stretch(request, LIST, find, Shape::VALUES)
}

/// Resolves an index, which counts from the end if negative. Returns `None` if it is out of range.
fn place(at: i64, len: u64) -> Option<u64> {
    let at = if at < 0 { at.checked_add(i64::try_from(len).ok()?)? } else { at };
    u64::try_from(at).ok().filter(|at| *at < len)
}

fn lindex<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look_for(request, |found, request, reply| {
        found.with(LIST, |list| {
            let list = list.tree(0)?;
            // As in Redis, the index is validated only if the list exists.
            let at = if list.is_empty() { None } else { place(integer(request.arg(2))?, list.len()) };
            match at.map(|at| list.at(at)).transpose()?.flatten() {
                Some((_, element)) => reply.bulk(element),
                None => reply.null(),
            }
            Ok(())
        })
    })
}

fn lset<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::change(request, |cell, request| {
        if cell.get()?.is_none() {
            return Err(CommandError::NO_SUCH_KEY);
        }
        cell.edit(LIST, "lset", |list| {
            let at = place(integer(request.arg(2))?, list.tree(0).len());
            let at = at.ok_or(CommandError::fixed("ERR index out of range"))?;
            list.replace_at(0, at, request.arg(3))?;
            Ok(Answer::Ok)
        })
    })
}

/// Calls `f` with the index of each match, until it returns false. Examines at most `max_len`
/// elements from one end.
fn find_all(
    list: &Tree<'_>,
    element: &[u8],
    direction: Direction,
    looked_at: u64,
    mut f: impl FnMut(u64) -> bool,
) -> Result<(), Error> {
    let len = list.len();
    let mut seen = 0;
    let range = match direction {
        Direction::Forward => 0..len.min(looked_at),
        Direction::Reverse => len.saturating_sub(looked_at)..len,
    };
    list.walk(range, direction, |_, other| {
        seen += 1;
        let at = if direction == Direction::Forward { seen - 1 } else { len - seen };
        other != element || f(at)
    })
}

fn linsert<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    let behind = match request.arg(2).to_ascii_lowercase().as_slice() {
        b"before" => 0,
        b"after" => 1,
        _ => return Err(CommandError::SYNTAX),
    };
    Work::add_elements(request, move |cell, request| {
        if cell.get()?.is_none() {
            return Ok(Answer::Integer(0));
        }
        cell.edit(LIST, "linsert", |list| {
            let mut pivot = None;
            find_all(&list.tree(0), request.arg(3), Direction::Forward, u64::MAX, |at| {
                pivot = Some(at);
                false
            })?;
            let Some(pivot) = pivot else { return Ok(Answer::Integer(-1)) };
            list.insert_at(0, pivot + behind, request.arg(4))?;
            Ok(Answer::Integer(list.tree(0).len() as i64))
        })
    })
}

/// Parses an integer whose sign is a direction. Its negation must also fit an `i64`.
fn directed(text: &[u8]) -> Result<i64, CommandError> {
    const OUT_OF_RANGE: &str =
        "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807";
    Some(integer(text)?).filter(|number| *number != i64::MIN).ok_or(CommandError::fixed(OUT_OF_RANGE))
}

fn lrem<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    directed(request.arg(2))?;
    Work::change(request, |cell, request| {
        cell.edit(LIST, "lrem", |list| {
            let count = integer(request.arg(2))?;
            let direction = if count < 0 { Direction::Reverse } else { Direction::Forward };
            let most = if count == 0 { u64::MAX } else { count.unsigned_abs() };
            let mut found = Vec::new();
            find_all(&list.tree(0), request.arg(3), direction, u64::MAX, |at| {
                found.push(at);
                (found.len() as u64) < most
            })?;
            // Remove from the back, so that the remaining indexes stay valid.
            found.sort_unstable();
            for at in found.iter().rev() {
                list.remove_at(0, *at)?;
            }
            Ok(Answer::Integer(found.len() as i64))
        })
    })
}

fn ltrim<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    integer(request.arg(2))?;
    integer(request.arg(3))?;
    Work::change(request, |cell, request| {
        cell.edit(LIST, "ltrim", |list| {
            let len = list.tree(0).len();
            let kept = places(integer(request.arg(2))?, integer(request.arg(3))?, len);
            list.remove_range(0, kept.end..len)?;
            list.remove_range(0, 0..kept.start)?;
            // Redis counts this as a change, for WATCH and for events, even if nothing is removed.
            if len > 0 && !list.is_changed() {
                list.insert_at(0, len, &[])?;
                list.remove_at(0, len)?;
            }
            Ok(Answer::Ok)
        })
    })
}

fn lpos<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (mut rank, mut count, mut looked_at) = (1, None, 0);
    let mut words = request.skip(3).iter();
    while let Some(word) = words.next() {
        let text = words.next().ok_or(CommandError::SYNTAX)?;
        let number = integer(text);
        match word.to_ascii_lowercase().as_slice() {
            b"rank" => {
                rank = directed(text)?;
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
                looked_at = number.ok().and_then(|len| u64::try_from(len).ok()).ok_or(negative)?;
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let element = request.arg(2).to_vec();
    let direction = if rank < 0 { Direction::Reverse } else { Direction::Forward };
    let (skipped, looked_at) = (rank.unsigned_abs() - 1, if looked_at == 0 { u64::MAX } else { looked_at });
    Work::look(request.arg(1), move |found, reply| {
        found.with(LIST, |list| {
            let (mut passed, mut at) = (0, Vec::new());
            let most = count.map_or(1, |count| if count == 0 { u64::MAX } else { count });
            find_all(&list.tree(0)?, &element, direction, looked_at, |place| {
                passed += 1;
                if passed > skipped {
                    at.push(place);
                }
                (at.len() as u64) < most
            })?;
            match (count, at.first()) {
                (None, Some(first)) => reply.integer(*first as i64),
                (None, None) => reply.null(),
                (Some(_), _) => {
                    reply.array(at.len());
                    at.iter().for_each(|place| reply.integer(*place as i64));
                }
            }
            Ok(())
        })
    })
}
