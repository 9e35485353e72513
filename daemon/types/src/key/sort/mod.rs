//! SORT and SORT_RO: sort a list, set or sorted set, optionally with weights and values from other
//! keys.
//!
//! Guards: the key and all keys that its patterns name are read, and the result is stored, in one
//! atomic operation.

mod order;

use std::ops::Range;

use corering_acl as acl;
use corering_acl::KeyPermission;
use corering_engine::{Direction, KEY_LEN_MAX, Keyspace, Scratch, Tx};
use corering_exec::cell::{KeyCell, Response};
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::key_view::{HASH, KeyView, LIST, SET, SORTED_SET};
use corering_exec::operation::{Notification, lift_engine_error};
use corering_exec::reply_limits::{ReplyBudget, ReplyLimits};
use corering_exec::work::{Work, WorkResult};
use corering_resp::{OwnedRequest, Reply, Request, parse_bound};

use self::order::{Pattern, Weight, WeightedElement, limit_range, sort as in_order};
use crate::args::integer;
use crate::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};
use crate::zset::sorted_sets;
use crate::zset::sorted_sets::BY_SCORE;

const fn row(name: &'static str, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, -2, CommandGroup::Generic, since, handler)
        .flags(flags.or(Flags::MOVABLEKEYS))
        .categories(Categories::SET.or(Categories::SORTED_SET).or(Categories::LIST).or(Categories::DANGEROUS))
        .complexity("O(N+M log(M)) where N is the number of elements and M is the number returned")
        .extra_keys(pattern_keys)
}

/// A pattern of BY or GET may name any key.
fn pattern_keys(request: Request<'_>) -> Vec<acl::KeyRequirement<'_>> {
    if !SortOptions::parse(request, true).is_ok_and(|options| options.reads_other_keys()) {
        return Vec::new();
    }
    let index = (2..request.len()).find(|at| request.arg(*at).contains(&b'*'));
    vec![acl::KeyRequirement::prefix(index.unwrap_or(0), b"", KeyPermission::READ)]
}

/// The keys, each with its hash field if it has one, that BY and GET name for these elements.
pub fn referenced_keys(request: Request<'_>, elements: &[&[u8]]) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
    let (Ok(options), mut keys) = (SortOptions::parse(request, true), Vec::new()) else { return Vec::new() };
    for pattern in options.by.iter().chain(&options.get) {
        if let Pattern::Key { before, after, field } = pattern {
            keys.extend(elements.iter().map(|element| ([&before[..], element, after].concat(), field.clone())));
        }
    }
    keys.retain(|(key, _)| key.len() <= KEY_LEN_MAX);
    keys.sort_unstable();
    keys.dedup();
    keys
}

const GET: Access = Access::RO.or(Access::ACCESS);
const PATTERN_KEYS: KeySpec = KeySpec::unknown(GET).noted(
    "For the optional BY/GET keyword. It is marked 'unknown' because the key names derive from the content of the key we sort",
);
const STORE_KEY: KeySpec = KeySpec { unknown: true, ..KeySpec::one_after("STORE", 2, Access::OW.or(Access::UPDATE)) }
    .noted(
        "For the optional STORE keyword. It is marked 'unknown' because the keyword can appear anywhere in the argument array",
    )
    .found_by(|request| SortOptions::parse(request, true).ok()?.store);

pub const COMMANDS: &[Command] = &[
    row("sort", "1.0.0", Flags::WRITE.or(Flags::DENYOOM), Handler::Keys(sort))
        .keys(&[KeySpec::one(1, GET), PATTERN_KEYS, STORE_KEY])
        .usage("<key> [BY <pattern>] [LIMIT <offset> <count>] [GET <pattern> [GET <pattern> ...]] [ASC | DESC] [ALPHA] [STORE <destination>]")
        .summary("Sorts the elements of a list, set or sorted set, and returns or stores them."),
    row("sort_ro", "7.0.0", Flags::READONLY, Handler::Keys(sort_ro))
        .keys(&[KeySpec::one(1, GET), PATTERN_KEYS])
        .usage("<key> [BY <pattern>] [LIMIT <offset> <count>] [GET <pattern> [GET <pattern> ...]] [ASC | DESC] [ALPHA]")
        .summary("Sorts the elements of a list, set or sorted set, and returns them."),
];

#[derive(Clone, Debug)]
struct SortOptions {
    descending: bool,
    alpha: bool,
    limit: (i64, i64),
    by: Option<Pattern>,
    get: Vec<Pattern>,
    /// Position of the STORE destination among the arguments.
    store: Option<usize>,
}

impl SortOptions {
    fn parse(request: Request<'_>, may_store: bool) -> Result<SortOptions, CommandError> {
        let mut options =
            SortOptions { descending: false, alpha: false, limit: (0, -1), by: None, get: Vec::new(), store: None };
        let mut at = 2;
        while at < request.len() {
            let remaining = request.len() - at - 1;
            match request.arg(at).to_ascii_lowercase().as_slice() {
                b"asc" => options.descending = false,
                b"desc" => options.descending = true,
                b"alpha" => options.alpha = true,
                b"limit" if remaining > 1 => {
                    options.limit = (integer(request.arg(at + 1))?, integer(request.arg(at + 2))?);
                    at += 2;
                }
                b"store" if may_store && remaining > 0 => {
                    options.store = Some(at + 1);
                    at += 1;
                }
                b"by" if remaining > 0 => {
                    // `#` names no key either, so `BY #` disables sorting.
                    let by = Pattern::parse(request.arg(at + 1));
                    options.by = Some(if by == Pattern::Element { Pattern::Nothing } else { by });
                    at += 1;
                }
                b"get" if remaining > 0 => {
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
    fn reads_other_keys(&self) -> bool {
        self.by.iter().chain(&self.get).any(|pattern| matches!(pattern, Pattern::Key { .. }))
    }

    /// Returns the values to reply with or store. `lookup` resolves patterns.
    fn run(
        &self,
        found: &KeyView<'_>,
        lookup: &Lookup<'_>,
        mut budget: ReplyBudget,
    ) -> Result<Vec<Option<Vec<u8>>>, CommandError> {
        let elements = self.elements(found, lookup)?;
        if self.get.is_empty() {
            return Ok(elements.into_iter().map(Some).collect());
        }
        let mut values = Vec::with_capacity(elements.len() * self.get.len());
        for element in &elements {
            for pattern in &self.get {
                let value = lookup(pattern, element)?;
                budget.spend(value.as_ref().map_or(0, Vec::len))?;
                values.push(value);
            }
        }
        Ok(values)
    }

    fn elements(&self, found: &KeyView<'_>, lookup: &Lookup<'_>) -> Result<Vec<Vec<u8>>, CommandError> {
        let value_type = match found.collection_type() {
            None if found.value.is_none() => return Ok(Vec::new()),
            Some(value_type) if [LIST, SET, SORTED_SET].contains(&value_type) => value_type,
            _ => return Err(CommandError::WRONG_TYPE),
        };
        let sorts = self.by != Some(Pattern::Nothing);
        let mut elements = Vec::new();
        let mut window = 0..0;
        found.with_collection(value_type, |collection| {
            let tree = collection.tree(if value_type == SORTED_SET { BY_SCORE } else { 0 })?;
            window = limit_range(self.limit.0, self.limit.1, tree.len() as usize);
            let (range, direction) = if sorts {
                (0..tree.len(), Direction::Forward)
            } else {
                // Keep the stored order, and read only the requested elements.
                let Range { start, end } = window.start as u64..window.end as u64;
                if self.descending {
                    (tree.len() - end..tree.len() - start, Direction::Reverse)
                } else {
                    (start..end, Direction::Forward)
                }
            };
            Ok(tree.walk(range, direction, |key, value| {
                elements.push(match value_type {
                    LIST => value.to_vec(),
                    SORTED_SET => sorted_sets::decode_order_key(key).1.to_vec(),
                    _ => key.to_vec(),
                });
                true
            })?)
        })?;
        if !sorts {
            return Ok(elements);
        }
        let weighted = elements
            .into_iter()
            .map(|element| Ok(WeightedElement { weight: self.weight_of(&element, lookup)?, element }));
        Ok(in_order(weighted.collect::<Result<_, CommandError>>()?, self.descending, window))
    }

    fn weight_of(&self, element: &[u8], lookup: &Lookup<'_>) -> Result<Weight, CommandError> {
        let by_value = self.by.as_ref().map(|by| lookup(by, element)).transpose()?;
        if self.alpha {
            return Ok(by_value.map_or(Weight::Element, Weight::Text));
        }
        // A missing key counts as 0.
        let number = match &by_value {
            Some(None) => Some(0.0),
            Some(Some(text)) => parse_bound(text),
            None => parse_bound(element),
        };
        number.map(Weight::Number).ok_or(CommandError::fixed("ERR One or more scores can't be converted into double"))
    }
}

/// Resolves a pattern for an element. Returns `None` if the target does not exist.
type Lookup<'a> = dyn Fn(&Pattern, &[u8]) -> Result<Option<Vec<u8>>, CommandError> + 'a;

/// The lookup to use when no pattern names another key.
fn lookup_element(pattern: &Pattern, element: &[u8]) -> Result<Option<Vec<u8>>, CommandError> {
    Ok((*pattern == Pattern::Element).then(|| element.to_vec()))
}

fn lookup_key(
    tx: &Tx<'_>,
    keyspace: Keyspace,
    pattern: &Pattern,
    element: &[u8],
) -> Result<Option<Vec<u8>>, CommandError> {
    let Pattern::Key { before, after, field } = pattern else { return lookup_element(pattern, element) };
    let key = [before, element, after].concat();
    let found = KeyView::new(tx, keyspace, &key)?;
    match field {
        Some(_) if found.has_other_type(HASH) => Ok(None),
        Some(field) => found.with_fields([&field[..]], |hash| {
            Ok(hash.tree(0)?.get_in(field, &Scratch::default())?.map(<[u8]>::to_vec))
        }),
        None if found.collection_type().is_some() => Ok(None),
        None => found.with_full_value(|value| value.map(|value| value.bytes.to_vec())),
    }
}

fn sort<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    run(ctx, request, SortOptions::parse(request, true)?)
}

fn sort_ro<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    run(ctx, request, SortOptions::parse(request, false)?)
}

fn reply(elements: &[Option<Vec<u8>>], reply: &mut Reply<'_>) {
    reply.array(elements.len());
    elements.iter().for_each(|element| match element {
        Some(element) => reply.bulk(element),
        None => reply.null(),
    });
}

fn run<'a>(ctx: &CommandContext, request: Request<'a>, options: SortOptions) -> WorkResult<'a> {
    let reads_other_keys = options.reads_other_keys();
    if !reads_other_keys && options.store.is_none() {
        let budget = ctx.reply_limits().budget();
        return Work::inspect(request.arg(1), move |found, out| {
            reply(&options.run(found, &lookup_element, budget)?, out);
            Ok(())
        });
    }
    let (keyspace, notifies, protocol) = (ctx.keyspace(), ctx.notifies(), ctx.form());
    let (owned_request, limits) = (OwnedRequest::new(request), ctx.reply_limits());
    let keys: Vec<&[u8]> = [1].into_iter().chain(options.store).map(|at| request.arg(at)).collect();
    let op = move |tx: &mut Tx<'_>| {
        let request = owned_request.request();
        let mut sort = || {
            let found = KeyView::new(tx, keyspace, request.arg(1))?;
            let budget = if options.store.is_some() { ReplyLimits::NONE } else { limits }.budget();
            let sorted = options.run(&found, &|pattern, element| lookup_key(tx, keyspace, pattern, element), budget)?;
            let Some(destination) = options.store.map(|at| request.arg(at)) else {
                let response = limits.respond(protocol, |out| {
                    reply(&sorted, out);
                    Ok(())
                });
                return Ok((response, Vec::new()));
            };
            let mut cell = KeyCell::new(tx, keyspace, destination, notifies);
            cell.replace(LIST, "sortstore", |list| {
                sorted.iter().enumerate().try_for_each(|(index, element)| {
                    list.insert_at(0, index as u64, element.as_deref().unwrap_or_default())
                })
            })?;
            let notifications =
                cell.into_notification().into_iter().chain([Notification::key_ready(keyspace, destination)]);
            Ok((Response::Integer(sorted.len() as i64), notifications.collect()))
        };
        lift_engine_error(sort())
    };
    if reads_other_keys { Work::over_all_keys(op) } else { Work::from_sources(ctx, keys, ..1, op) }
}
