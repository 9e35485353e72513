//! Commands on sets: unique members under one key.

use std::collections::BTreeSet;

use corering_engine::{Direction, Keyspace, Scratch, Tx};
use corering_exec::cell::{KeyCell, Response};
use corering_exec::context::CommandContext;
use corering_exec::entry_range::{EntryRange, FindRangeFn, ReplyShape};
use corering_exec::errors::CommandError;
use corering_exec::key_view::{KeyView, SET};
use corering_exec::operation::lift_engine_error;
use corering_exec::work::{CollectionUpdate, Work, WorkResult};
use corering_resp::{Reply, Request};

use crate::args::{parse_counted_keys, parse_limit};
use crate::collection;
use crate::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};

const READ: Flags = Flags::READONLY;
const READ_FAST: Flags = READ.or(Flags::FAST);
const WRITE: Flags = Flags::WRITE;
const WRITE_DENYOOM: Flags = WRITE.or(Flags::DENYOOM);

const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Set, since, handler).flags(flags).categories(Categories::SET)
}

const GET: &[KeySpec] = &[KeySpec::one(1, Access::RO.or(Access::ACCESS))];
const GET_ALL: &[KeySpec] = &[KeySpec::all(1, Access::RO.or(Access::ACCESS))];
const INSPECT: &[KeySpec] = &[KeySpec::one(1, Access::RO)];
const ADD: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::INSERT))];
const REMOVE: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::DELETE))];
const POP: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::ACCESS).or(Access::DELETE))];
const SOURCES: KeySpec = KeySpec { first: 2, ..KeySpec::all(1, Access::RO.or(Access::ACCESS)) };
const STORE: &[KeySpec] = &[KeySpec::one(1, Access::OW.or(Access::UPDATE)), SOURCES];

const LOGARITHMIC: &str = "O(log(N)) where N is the number of members";
const PER_MEMBER: &str = "O(N log(M)) where N is the number of members given and M is the size of the set";
const LINEAR: &str = "O(N) where N is the total size of all sets";
const UNORDERED: &[&str] = &["nondeterministic_output_order"];
const NONDETERMINISTIC: &[&str] = &["nondeterministic_output"];

pub const COMMANDS: &[Command] = &[
    row("sadd", -3, "1.0.0", WRITE_DENYOOM.or(Flags::FAST), Handler::Batchable(sadd))
        .keys(ADD)
        .complexity(PER_MEMBER)
        .summary("Adds members to a set."),
    row("srem", -3, "1.0.0", WRITE.or(Flags::FAST), Handler::Batchable(srem))
        .keys(REMOVE)
        .complexity(PER_MEMBER)
        .summary("Removes members. A set that becomes empty is deleted."),
    row("sismember", 3, "1.0.0", READ_FAST, Handler::Batchable(sismember))
        .keys(INSPECT)
        .complexity(LOGARITHMIC)
        .summary("Tests whether a value is a member of a set."),
    row("smismember", -3, "6.2.0", READ_FAST, Handler::Batchable(smismember))
        .keys(GET)
        .complexity(PER_MEMBER)
        .summary("Tests several values for membership in a set."),
    row("scard", 2, "1.0.0", READ_FAST, Handler::Batchable(scard))
        .keys(INSPECT)
        .summary("Returns the number of members."),
    row("smembers", 2, "1.0.0", READ, Handler::Keys(smembers))
        .keys(GET)
        .tips(UNORDERED)
        .complexity("O(N) where N is the number of members")
        .summary("Returns all members.")
        .differs("Members are returned in byte order; Redis guarantees no order."),
    row("spop", -2, "1.0.0", WRITE.or(Flags::FAST), Handler::Keys(spop))
        .keys(POP)
        .tips(NONDETERMINISTIC)
        .usage("<key> [<count>]")
        .complexity("O(N log(M)) where N is the number of members popped and M is the size of the set")
        .summary("Pops randomly chosen members."),
    row("srandmember", -2, "1.0.0", READ, Handler::Keys(srandmember))
        .keys(GET)
        .tips(NONDETERMINISTIC)
        .usage("<key> [<count>]")
        .complexity("O(N log(M)) where N is the number of members returned and M is the size of the set")
        .summary("Returns randomly chosen members."),
    row("smove", 4, "1.0.0", WRITE.or(Flags::FAST), Handler::Keys(smove))
        .keys(&[
            KeySpec::one(1, Access::RW.or(Access::ACCESS).or(Access::DELETE)),
            KeySpec::one(2, Access::RW.or(Access::INSERT)),
        ])
        .complexity(LOGARITHMIC)
        .summary("Removes a member from one set and adds it to another."),
    row("sinter", -2, "1.0.0", READ, Handler::Keys(sinter))
        .keys(GET_ALL)
        .tips(UNORDERED)
        .complexity("O(N M log(L)) where N is the size of the smallest set, M is the number of sets and L is the size of the largest")
        .summary("Returns the intersection of the given sets."),
    row("sunion", -2, "1.0.0", READ, Handler::Keys(sunion))
        .keys(GET_ALL)
        .tips(UNORDERED)
        .complexity(LINEAR)
        .summary("Returns the union of the given sets."),
    row("sdiff", -2, "1.0.0", READ, Handler::Keys(sdiff))
        .keys(GET_ALL)
        .tips(UNORDERED)
        .complexity(LINEAR)
        .summary("Returns the members of the first set that are in none of the others."),
    row("sintercard", -3, "7.0.0", READ.or(Flags::MOVABLEKEYS), Handler::Keys(sintercard))
        .keys(&[KeySpec::counted(1, Access::RO.or(Access::ACCESS))])
        .usage("<numkeys> <key> [<key> ...] [LIMIT <limit>]")
        .complexity("Same as SINTER")
        .summary("Returns the size of the intersection of the given sets."),
    row("sinterstore", -3, "1.0.0", WRITE_DENYOOM, Handler::Keys(sinterstore))
        .keys(STORE)
        .complexity("Same as SINTER")
        .summary("Stores the result of SINTER in a key."),
    row("sunionstore", -3, "1.0.0", WRITE_DENYOOM, Handler::Keys(sunionstore))
        .keys(STORE)
        .complexity(LINEAR)
        .summary("Stores the result of SUNION in a key."),
    row("sdiffstore", -3, "1.0.0", WRITE_DENYOOM, Handler::Keys(sdiffstore))
        .keys(STORE)
        .complexity(LINEAR)
        .summary("Stores the result of SDIFF in a key."),
    row("sscan", -3, "2.8.0", READ, Handler::Keys(sscan))
        .keys(GET)
        .tips(NONDETERMINISTIC)
        .complexity("O(1) per call, O(N) for a full iteration")
        .summary("Iterates over the members with a cursor."),
];

const SADD: CollectionUpdate = CollectionUpdate {
    prefetch: Some(|set, requests| {
        set.keys(0, requests.iter().flat_map(|it| (2..it.len()).map(|at| [it.arg(at), &[]])))
    }),
    run: |cell, request| {
        cell.edit(SET, "sadd", |set| {
            let mut added = 0;
            for member in request.skip(2).iter() {
                set.put_if(0, member, &[], |existing| {
                    added += i64::from(existing.is_none());
                    existing.is_none()
                })?;
            }
            Ok(Response::Integer(added))
        })
    },
};

fn sadd<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::update_entries(request, &SADD)
}

fn srem<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::update_with_args(request, |cell, request| {
        cell.edit(SET, "srem", |set| {
            let mut removed = 0;
            for member in request.skip(2).iter() {
                removed += i64::from(set.remove(0, member)?.is_some());
            }
            Ok(Response::Integer(removed))
        })
    })
}

fn sismember<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect_with_args(request, |found, request, reply| {
        found.with_collection(SET, |set| {
            reply.integer(i64::from(set.tree(0)?.contains(request.arg(2))?));
            Ok(())
        })
    })
}

fn smismember<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect_with_args(request, |found, request, reply| {
        found.with_collection(SET, |set| {
            let (set, members) = (set.tree(0)?, request.skip(2));
            reply.array(members.len());
            for member in members.iter() {
                reply.integer(i64::from(set.contains(member)?));
            }
            Ok(())
        })
    })
}

fn scard<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect_with_args(request, |found, _, reply| {
        found.with_collection(SET, |set| {
            reply.integer(set.tree(0)?.len() as i64);
            Ok(())
        })
    })
}

fn smembers<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let all: FindRangeFn = |set, _| Ok(EntryRange::forward(0, 0..set.tree(0)?.len()));
    Work::range(request, SET, all, ReplyShape::MEMBERS)
}

fn spop<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let count = match request.len() {
        2 => None,
        3 => Some(collection::parse_pop_count(request.arg(2))?),
        _ => return Err(CommandError::SYNTAX),
    };
    let (form, limits) = (ctx.form(), ctx.reply_limits());
    Work::update_collection(request.arg(1), move |cell| {
        let popped = cell.edit(SET, "spop", |set| {
            let count = i64::try_from(count.unwrap_or(1)).unwrap_or(i64::MAX);
            let mut indexes = collection::random_indexes(set.tree(0).len(), count);
            // Remove from the back, so that the remaining indexes stay valid.
            indexes.sort_unstable_by_key(|index| std::cmp::Reverse(*index));
            let (mut popped, mut budget) = (Vec::with_capacity(indexes.len()), limits.budget());
            for index in indexes {
                popped.extend(set.tree(0).at_in(index, &Scratch::default())?.map(|(member, _)| member.to_vec()));
                budget.spend(popped.last().map_or(0, Vec::len))?;
                set.remove_at(0, index)?;
            }
            Ok(popped)
        })?;
        if count.is_none() {
            return Ok(popped.into_iter().next().map_or(Response::Null, Response::Bulk));
        }
        let mut bytes = Vec::new();
        reply_members(popped.iter(), &mut Reply::new(&mut bytes, form));
        Ok(Response::Raw(bytes))
    })
}

fn reply_members<'a>(members: impl ExactSizeIterator<Item = &'a Vec<u8>>, reply: &mut Reply<'_>) {
    reply.set(members.len());
    members.for_each(|member| reply.bulk(member));
}

fn srandmember<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let count = match request.len() {
        2 => None,
        3 => Some(collection::parse_random_count(request.arg(2))?),
        _ => return Err(CommandError::SYNTAX),
    };
    Work::inspect(request.arg(1), move |found, reply| {
        found.with_collection(SET, |set| collection::reply_random(&set.tree(0)?, count, false, reply, |_, _| ()))
    })
}

fn sscan<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    collection::scan(ctx, request, SET, collection::reply_name_only)
}

fn smove<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (keyspace, notifies) = (ctx.keyspace(), ctx.notifies());
    let [source, target, member] = [1, 2, 3].map(|at| request.arg(at).to_vec());
    Work::atomic(vec![request.arg(1), request.arg(2)], request.arg(3).len(), move |tx| {
        let mut run = || {
            let from = KeyView::new(tx, keyspace, &source)?;
            if from.value.is_none() {
                return Ok((Response::Integer(0), Vec::new()));
            }
            if from.has_other_type(SET) || KeyView::new(tx, keyspace, &target)?.has_other_type(SET) {
                return Err(CommandError::WRONG_TYPE);
            }
            let exists = from.with_collection(SET, |set| Ok(set.tree(0)?.contains(&member)?))?;
            if !exists || source == target {
                return Ok((Response::Integer(i64::from(exists)), Vec::new()));
            }
            let mut cell = KeyCell::new(tx, keyspace, &source, notifies);
            cell.edit(SET, "srem", |set| Ok(set.remove(0, &member)?))?;
            let source_notification = cell.into_notification();
            let mut cell = KeyCell::new(tx, keyspace, &target, notifies);
            cell.edit(SET, "sadd", |set| {
                if !set.tree(0).contains(&member)? {
                    set.put(0, &member, &[])?;
                }
                Ok(())
            })?;
            Ok((Response::Integer(1), source_notification.into_iter().chain(cell.into_notification()).collect()))
        };
        lift_engine_error(run())
    })
}

/// An operation that combines several sets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SetOp {
    Inter,
    Union,
    Diff,
}

impl SetOp {
    fn store_event(self) -> &'static str {
        match self {
            SetOp::Inter => "sinterstore",
            SetOp::Union => "sunionstore",
            SetOp::Diff => "sdiffstore",
        }
    }

    fn members(self, tx: &Tx<'_>, keyspace: Keyspace, keys: &[Vec<u8>]) -> Result<BTreeSet<Vec<u8>>, CommandError> {
        let mut members = BTreeSet::new();
        self.for_each_member(tx, keyspace, keys, |member| {
            members.insert(member.to_vec());
            true
        })?;
        Ok(members)
    }

    /// Passes the members of the result to `f` until it returns false. A union repeats members, and goes on
    /// with its next set.
    fn for_each_member(
        self,
        tx: &Tx<'_>,
        keyspace: Keyspace,
        keys: &[Vec<u8>],
        mut f: impl FnMut(&[u8]) -> bool,
    ) -> Result<(), CommandError> {
        let mut sets = keys.iter().map(|key| KeyView::new(tx, keyspace, key)).collect::<Result<Vec<_>, _>>()?;
        if sets.iter().any(|set| set.has_other_type(SET)) {
            return Err(CommandError::WRONG_TYPE);
        }
        if self == SetOp::Union {
            for set in sets {
                set.with_collection(SET, |set| {
                    let set = set.tree(0)?;
                    Ok(set.walk(0..set.len(), Direction::Forward, |member, _| f(member))?)
                })?;
            }
            return Ok(());
        }
        if self == SetOp::Inter {
            // Iterate over the smallest set, to minimize lookups in the others.
            let mut lens = Vec::with_capacity(sets.len());
            for set in &sets {
                lens.push(set.with_collection(SET, |set| Ok(set.tree(0)?.len()))?);
            }
            let smallest = (0..lens.len()).min_by_key(|at| lens[*at]).unwrap_or(0);
            sets.swap(0, smallest);
        }
        let Some((first, others)) = sets.split_first() else { return Ok(()) };
        let must_contain = self == SetOp::Inter;
        let mut failed = None;
        first.with_collection(SET, |set| {
            let set = set.tree(0)?;
            set.walk(0..set.len(), Direction::Forward, |member, _| {
                let is_in =
                    |other: &KeyView<'_>| other.with_collection(SET, |set| Ok(set.tree(0)?.contains(member)?));
                for other in others {
                    match is_in(other) {
                        Ok(is_in) if is_in == must_contain => {}
                        Ok(_) => return true,
                        Err(error) => {
                            failed = Some(error);
                            return false;
                        }
                    }
                }
                f(member)
            })?;
            Ok(())
        })?;
        failed.map_or(Ok(()), Err)
    }

    fn reply<'a>(self, ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
        let keys: Vec<&[u8]> = request.iter().skip(1).collect();
        let owned_keys: Vec<Vec<u8>> = keys.iter().map(|key| key.to_vec()).collect();
        let (keyspace, form, limits) = (ctx.keyspace(), ctx.form(), ctx.reply_limits());
        Work::from_sources(ctx, keys, .., move |tx| {
            lift_engine_error(self.members(tx, keyspace, &owned_keys).map(|members| {
                let response = limits.respond(form, |reply| {
                    reply_members(members.iter(), reply);
                    Ok(())
                });
                (response, Vec::new())
            }))
        })
    }

    fn store<'a>(self, ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
        let keys: Vec<&[u8]> = request.iter().skip(1).collect();
        let owned_keys: Vec<Vec<u8>> = keys.iter().map(|key| key.to_vec()).collect();
        let (keyspace, notifies) = (ctx.keyspace(), ctx.notifies());
        Work::from_sources(ctx, keys, 1.., move |tx| {
            let mut run = || {
                let members = self.members(tx, keyspace, &owned_keys[1..])?;
                let mut cell = KeyCell::new(tx, keyspace, &owned_keys[0], notifies);
                cell.replace(SET, self.store_event(), |set| {
                    members.iter().try_for_each(|member| set.put(0, member, &[]).map(drop))
                })?;
                Ok((Response::Integer(members.len() as i64), cell.into_notification().into_iter().collect()))
            };
            lift_engine_error(run())
        })
    }
}

fn sinter<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    SetOp::Inter.reply(ctx, request)
}

fn sunion<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    SetOp::Union.reply(ctx, request)
}

fn sdiff<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    SetOp::Diff.reply(ctx, request)
}

fn sinterstore<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    SetOp::Inter.store(ctx, request)
}

fn sunionstore<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    SetOp::Union.store(ctx, request)
}

fn sdiffstore<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    SetOp::Diff.store(ctx, request)
}

fn sintercard<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (keys, rest) = parse_counted_keys(request.skip(1)).map_err(|error| {
        let too_many = CommandError::fixed("ERR Number of keys can't be greater than number of args");
        if error == CommandError::SYNTAX { too_many } else { error }
    })?;
    let max_count = parse_limit(rest)?;
    let owned_keys: Vec<Vec<u8>> = keys.iter().map(|key| key.to_vec()).collect();
    let keyspace = ctx.keyspace();
    Work::from_sources(ctx, keys, .., move |tx| {
        let mut count = 0;
        let counted = SetOp::Inter.for_each_member(tx, keyspace, &owned_keys, |_| {
            count += 1;
            count < max_count
        });
        lift_engine_error(counted.map(|()| (Response::Integer(count as i64), Vec::new())))
    })
}
