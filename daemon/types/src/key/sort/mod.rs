//! SORT and SORT_RO: sort a list, set or sorted set, optionally with weights and values from other
//! keys.
//!
//! Guards: the key and all keys that its patterns name are read, and the result is stored, in one
//! atomic operation.

mod order;

use std::ops::Range;

use corering_acl as acl;
use corering_acl::Need;
use corering_engine::{Direction, Keyspace, Tx};
use corering_exec::asker::Asker;
use corering_exec::cell::{Answer, Cell};
use corering_exec::errors::CommandError;
use corering_exec::found::{Found, HASH, LIST, SET, SORTED_SET};
use corering_exec::steps::{Told, whole};
use corering_exec::work::{Wanted, Work};
use corering_resp::{KeptRequest, Reply, Request, parse_bound};

use self::order::{Pattern, Weighed, Weight, limited, sort as in_order};
use crate::args::integer;
use crate::spec::{Access, Categories, Command, Flags, Group, Handler, Keys};
use crate::zset::sorted_sets;
use crate::zset::sorted_sets::IN_ORDER;

const fn row(name: &'static str, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, -2, Group::Generic, since, handler)
        .flags(flags.or(Flags::MOVABLEKEYS))
        .categories(Categories::SET.or(Categories::SORTED_SET).or(Categories::LIST).or(Categories::DANGEROUS))
        .complexity("O(N+M log(M)) where N is the number of elements and M is the number returned")
        .extra_keys(pattern_keys)
}

/// A pattern of BY or GET may name any key.
fn pattern_keys(request: Request<'_>) -> Vec<acl::Wanted<'_>> {
    if !Options::parse(request, true).is_ok_and(|options| options.looks_elsewhere()) {
        return Vec::new();
    }
    let place = (2..request.len()).find(|at| request.arg(*at).contains(&b'*'));
    vec![acl::Wanted::prefix(place.unwrap_or(0), b"", Need::READ)]
}

const GET: Access = Access::RO.or(Access::ACCESS);
const NAMED: Keys = Keys::unknown(GET).noted(
    "For the optional BY/GET keyword. It is marked 'unknown' because the key names derive from the content of the key we sort",
);
const STORED: Keys = Keys { unknown: true, ..Keys::one_behind("STORE", 2, Access::OW.or(Access::UPDATE)) }
    .noted(
        "For the optional STORE keyword. It is marked 'unknown' because the keyword can appear anywhere in the argument array",
    )
    .found_by(|request| Options::parse(request, true).ok()?.store);

pub const COMMANDS: &[Command] = &[
    row("sort", "1.0.0", Flags::WRITE.or(Flags::DENYOOM), Handler::Keys(sort))
        .keys(&[Keys::one(1, GET), NAMED, STORED])
        .usage("<key> [BY <pattern>] [LIMIT <offset> <count>] [GET <pattern> [GET <pattern> ...]] [ASC | DESC] [ALPHA] [STORE <destination>]")
        .summary("Sorts the elements of a list, set or sorted set, and returns or stores them."),
    row("sort_ro", "7.0.0", Flags::READONLY, Handler::Keys(sort_ro))
        .keys(&[Keys::one(1, GET), NAMED])
        .usage("<key> [BY <pattern>] [LIMIT <offset> <count>] [GET <pattern> [GET <pattern> ...]] [ASC | DESC] [ALPHA]")
        .summary("Sorts the elements of a list, set or sorted set, and returns them."),
];

#[derive(Clone, Debug)]
struct Options {
    descending: bool,
    alpha: bool,
    limit: (i64, i64),
    by: Option<Pattern>,
    get: Vec<Pattern>,
    /// Position of the STORE destination among the arguments.
    store: Option<usize>,
}

impl Options {
    fn parse(request: Request<'_>, may_store: bool) -> Result<Options, CommandError> {
        let mut options =
            Options { descending: false, alpha: false, limit: (0, -1), by: None, get: Vec::new(), store: None };
        let mut at = 2;
        while at < request.len() {
            let more = request.len() - at - 1;
            match request.arg(at).to_ascii_lowercase().as_slice() {
                b"asc" => options.descending = false,
                b"desc" => options.descending = true,
                b"alpha" => options.alpha = true,
                b"limit" if more > 1 => {
                    options.limit = (integer(request.arg(at + 1))?, integer(request.arg(at + 2))?);
                    at += 2;
                }
                b"store" if may_store && more > 0 => {
                    options.store = Some(at + 1);
                    at += 1;
                }
                b"by" if more > 0 => {
                    // `#` names no key either, so `BY #` disables sorting.
                    let by = Pattern::parse(request.arg(at + 1));
                    options.by = Some(if by == Pattern::Element { Pattern::Nothing } else { by });
                    at += 1;
                }
                b"get" if more > 0 => {
                    options.get.push(Pattern::parse(request.arg(at + 1)));
                    at += 1;
                }
                _ => return Err(CommandError::SYNTAX),
            }
            at += 1;
        }
        Ok(options)
    }

    /// Returns whether the command reads keys that the request does not name.
    fn looks_elsewhere(&self) -> bool {
        self.by.iter().chain(&self.get).any(|pattern| matches!(pattern, Pattern::Key { .. }))
    }

    /// Returns the values to reply with or store. `lookup` resolves patterns.
    fn run(&self, found: &Found<'_>, look: &Look<'_>) -> Result<Vec<Option<Vec<u8>>>, CommandError> {
        let elements = self.elements(found, look)?;
        if self.get.is_empty() {
            return Ok(elements.into_iter().map(Some).collect());
        }
        let mut all = Vec::with_capacity(elements.len() * self.get.len());
        for element in &elements {
            for pattern in &self.get {
                all.push(look(pattern, element)?);
            }
        }
        Ok(all)
    }

    fn elements(&self, found: &Found<'_>, look: &Look<'_>) -> Result<Vec<Vec<u8>>, CommandError> {
        let of = match found.collection_type() {
            None if found.value.is_none() => return Ok(Vec::new()),
            Some(of) if [LIST, SET, SORTED_SET].contains(&of) => of,
            _ => return Err(CommandError::WRONG_TYPE),
        };
        let sorts = self.by != Some(Pattern::Nothing);
        let mut elements = Vec::new();
        let mut places = 0..0;
        found.with(of, |collection| {
            let tree = collection.tree(if of == SORTED_SET { IN_ORDER } else { 0 })?;
            places = limited(self.limit.0, self.limit.1, tree.len() as usize);
            let (range, direction) = if sorts {
                (0..tree.len(), Direction::Forward)
            } else {
                // Keep the stored order, and read only the requested elements.
                let Range { start, end } = places.start as u64..places.end as u64;
                if self.descending {
                    (tree.len() - end..tree.len() - start, Direction::Reverse)
                } else {
                    (start..end, Direction::Forward)
                }
            };
            Ok(tree.walk(range, direction, |key, value| {
                elements.push(match of {
                    LIST => value.to_vec(),
                    SORTED_SET => sorted_sets::in_order(key).1.to_vec(),
                    _ => key.to_vec(),
                });
                true
            })?)
        })?;
        if !sorts {
            return Ok(elements);
        }
        let weighed = elements.into_iter().map(|element| Ok(Weighed { weight: self.weigh(&element, look)?, element }));
        Ok(in_order(weighed.collect::<Result<_, CommandError>>()?, self.descending, places))
    }

    fn weigh(&self, element: &[u8], look: &Look<'_>) -> Result<Weight, CommandError> {
        let named = self.by.as_ref().map(|by| look(by, element)).transpose()?;
        if self.alpha {
            return Ok(named.map_or(Weight::Own, Weight::Text));
        }
        // A missing key counts as 0.
        let number = match &named {
            Some(None) => Some(0.0),
            Some(Some(text)) => parse_bound(text),
            None => parse_bound(element),
        };
        number.map(Weight::Number).ok_or(CommandError::fixed("ERR One or more scores can't be converted into double"))
    }
}

/// Resolves a pattern for an element. Returns `None` if the target does not exist.
type Look<'a> = dyn Fn(&Pattern, &[u8]) -> Result<Option<Vec<u8>>, CommandError> + 'a;

/// The lookup to use when no pattern names another key.
fn here(pattern: &Pattern, element: &[u8]) -> Result<Option<Vec<u8>>, CommandError> {
    Ok((*pattern == Pattern::Element).then(|| element.to_vec()))
}

fn elsewhere(
    tx: &Tx<'_>,
    keyspace: Keyspace,
    pattern: &Pattern,
    element: &[u8],
) -> Result<Option<Vec<u8>>, CommandError> {
    let Pattern::Key { before, after, field } = pattern else { return here(pattern, element) };
    let key = [before, element, after].concat();
    let found = Found::of(tx, keyspace, &key)?;
    match field {
        Some(_) if found.is_another(HASH) => Ok(None),
        Some(field) => found.with_fields([&field[..]], |hash| Ok(hash.tree(0)?.get(field)?.map(<[u8]>::to_vec))),
        None if found.collection_type().is_some() => Ok(None),
        None => found.with_whole(|value| value.map(|value| value.bytes.to_vec())),
    }
}

fn sort<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    run(asker, request, Options::parse(request, true)?)
}

fn sort_ro<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    run(asker, request, Options::parse(request, false)?)
}

fn reply(elements: &[Option<Vec<u8>>], reply: &mut Reply<'_>) {
    reply.array(elements.len());
    elements.iter().for_each(|element| match element {
        Some(element) => reply.bulk(element),
        None => reply.null(),
    });
}

fn run<'a>(asker: &Asker, request: Request<'a>, options: Options) -> Wanted<'a> {
    let looks_elsewhere = options.looks_elsewhere();
    if !looks_elsewhere && options.store.is_none() {
        return Work::look(request.arg(1), move |found, out| {
            reply(&options.run(found, &here)?, out);
            Ok(())
        });
    }
    let (keyspace, tells, protocol) = (asker.keyspace(), asker.tells(), asker.form());
    let (kept, max) = (KeptRequest::new(request), asker.reply_bytes_max());
    let keys: Vec<&[u8]> = [1].into_iter().chain(options.store).map(|at| request.arg(at)).collect();
    let program = move |tx: &mut Tx<'_>| {
        let request = kept.request();
        let mut sort = || {
            let found = Found::of(tx, keyspace, request.arg(1))?;
            let sorted = options.run(&found, &|pattern, element| elsewhere(tx, keyspace, pattern, element))?;
            let Some(into) = options.store.map(|at| request.arg(at)) else {
                let mut bytes = Vec::new();
                reply(&sorted, &mut Reply::new(&mut bytes, protocol));
                return Ok((Answer::reply(bytes, max), Vec::new()));
            };
            let mut cell = Cell::new(tx, keyspace, into, tells);
            cell.replace(LIST, "sortstore", |list| {
                sorted.iter().enumerate().try_for_each(|(place, element)| {
                    list.insert_at(0, place as u64, element.as_deref().unwrap_or_default())
                })
            })?;
            let told = cell.into_told().into_iter().chain([Told::grown(keyspace, into)]);
            Ok((Answer::Integer(sorted.len() as i64), told.collect()))
        };
        whole(sort())
    };
    if looks_elsewhere { Work::over_all(program) } else { Work::step_adding(keys, program) }
}
