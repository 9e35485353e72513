//! Commands on sets: unique members under one key.

use std::collections::BTreeSet;

use corering_engine::{Direction, Keyspace, Tx};
use corering_exec::asker::Asker;
use corering_exec::cell::{Answer, Cell};
use corering_exec::errors::CommandError;
use corering_exec::found::{Found, SET};
use corering_exec::steps::whole;
use corering_exec::stretch::{Find, Shape, Stretch};
use corering_exec::work::{Wanted, Work};
use corering_resp::{Reply, Request};

use crate::args::{counted_keys, limit};
use crate::collection;
use crate::spec::{Access, Categories, Command, Flags, Group, Handler, Keys};

const READ: Flags = Flags::READONLY;
const READ_FAST: Flags = READ.or(Flags::FAST);
const WRITE: Flags = Flags::WRITE;
const WRITE_MORE: Flags = WRITE.or(Flags::DENYOOM);

const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, Group::Set, since, handler).flags(flags).categories(Categories::SET)
}

const GET: &[Keys] = &[Keys::one(1, Access::RO.or(Access::ACCESS))];
const GET_ALL: &[Keys] = &[Keys::all(1, Access::RO.or(Access::ACCESS))];
const LOOK: &[Keys] = &[Keys::one(1, Access::RO)];
const ADD: &[Keys] = &[Keys::one(1, Access::RW.or(Access::INSERT))];
const REMOVE: &[Keys] = &[Keys::one(1, Access::RW.or(Access::DELETE))];
const TAKE: &[Keys] = &[Keys::one(1, Access::RW.or(Access::ACCESS).or(Access::DELETE))];
const SOURCES: Keys = Keys { first: 2, ..Keys::all(1, Access::RO.or(Access::ACCESS)) };
const STORE: &[Keys] = &[Keys::one(1, Access::OW.or(Access::UPDATE)), SOURCES];

const ONE: &str = "O(log(N)) where N is the number of members";
const PER_MEMBER: &str = "O(N log(M)) where N is the number of members given and M is the size of the set";
const ALL: &str = "O(N) where N is the total size of all sets";
const ANY_ORDER: &[&str] = &["nondeterministic_output_order"];
const ANY: &[&str] = &["nondeterministic_output"];

pub const COMMANDS: &[Command] = &[
    row("sadd", -3, "1.0.0", WRITE_MORE.or(Flags::FAST), Handler::Short(sadd))
        .keys(ADD)
        .complexity(PER_MEMBER)
        .summary("Adds members to a set."),
    row("srem", -3, "1.0.0", WRITE.or(Flags::FAST), Handler::Short(srem))
        .keys(REMOVE)
        .complexity(PER_MEMBER)
        .summary("Removes members. A set that becomes empty is deleted."),
    row("sismember", 3, "1.0.0", READ_FAST, Handler::Short(sismember))
        .keys(LOOK)
        .complexity(ONE)
        .summary("Tests whether a value is a member of a set."),
    row("smismember", -3, "6.2.0", READ_FAST, Handler::Short(smismember))
        .keys(GET)
        .complexity(PER_MEMBER)
        .summary("Tests several values for membership in a set."),
    row("scard", 2, "1.0.0", READ_FAST, Handler::Short(scard))
        .keys(LOOK)
        .summary("Returns the number of members."),
    row("smembers", 2, "1.0.0", READ, Handler::Keys(smembers))
        .keys(GET)
        .tips(ANY_ORDER)
        .complexity("O(N) where N is the number of members")
        .summary("Returns all members.")
        .differs("Members are returned in byte order; Redis guarantees no order."),
    row("spop", -2, "1.0.0", WRITE.or(Flags::FAST), Handler::Keys(spop))
        .keys(TAKE)
        .tips(ANY)
        .usage("<key> [<count>]")
        .complexity("O(N log(M)) where N is the number of members popped and M is the size of the set")
        .summary("Pops randomly chosen members."),
    row("srandmember", -2, "1.0.0", READ, Handler::Keys(srandmember))
        .keys(GET)
        .tips(ANY)
        .usage("<key> [<count>]")
        .complexity("O(N log(M)) where N is the number of members returned and M is the size of the set")
        .summary("Returns randomly chosen members."),
    row("smove", 4, "1.0.0", WRITE.or(Flags::FAST), Handler::Keys(smove))
        .keys(&[
            Keys::one(1, Access::RW.or(Access::ACCESS).or(Access::DELETE)),
            Keys::one(2, Access::RW.or(Access::INSERT)),
        ])
        .complexity(ONE)
        .summary("Removes a member from one set and adds it to another."),
    row("sinter", -2, "1.0.0", READ, Handler::Keys(sinter))
        .keys(GET_ALL)
        .tips(ANY_ORDER)
        .complexity("O(N M log(L)) where N is the size of the smallest set, M is the number of sets and L is the size of the largest")
        .summary("Returns the intersection of the given sets."),
    row("sunion", -2, "1.0.0", READ, Handler::Keys(sunion))
        .keys(GET_ALL)
        .tips(ANY_ORDER)
        .complexity(ALL)
        .summary("Returns the union of the given sets."),
    row("sdiff", -2, "1.0.0", READ, Handler::Keys(sdiff))
        .keys(GET_ALL)
        .tips(ANY_ORDER)
        .complexity(ALL)
        .summary("Returns the members of the first set that are in none of the others."),
    row("sintercard", -3, "7.0.0", READ.or(Flags::MOVABLEKEYS), Handler::Keys(sintercard))
        .keys(&[Keys::counted(1, Access::RO.or(Access::ACCESS))])
        .usage("<numkeys> <key> [<key> ...] [LIMIT <limit>]")
        .complexity("Same as SINTER")
        .summary("Returns the size of the intersection of the given sets."),
    row("sinterstore", -3, "1.0.0", WRITE_MORE, Handler::Keys(sinterstore))
        .keys(STORE)
        .complexity("Same as SINTER")
        .summary("Stores the result of SINTER in a key."),
    row("sunionstore", -3, "1.0.0", WRITE_MORE, Handler::Keys(sunionstore))
        .keys(STORE)
        .complexity(ALL)
        .summary("Stores the result of SUNION in a key."),
    row("sdiffstore", -3, "1.0.0", WRITE_MORE, Handler::Keys(sdiffstore))
        .keys(STORE)
        .complexity(ALL)
        .summary("Stores the result of SDIFF in a key."),
    row("sscan", -3, "2.8.0", READ, Handler::Keys(sscan))
        .keys(GET)
        .tips(ANY)
        .complexity("O(1) per call, O(N) for a full iteration")
        .summary("Iterates over the members with a cursor."),
];

fn sadd<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::change(request, |cell, request| {
        cell.edit(SET, "sadd", |set| {
            let mut new = 0;
            for member in request.skip(2).iter() {
                set.put_if(0, member, &[], |there| {
                    new += i64::from(there.is_none());
                    there.is_none()
                })?;
            }
            Ok(Answer::Integer(new))
        })
    })
}

fn srem<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::change(request, |cell, request| {
        cell.edit(SET, "srem", |set| {
            let mut gone = 0;
            for member in request.skip(2).iter() {
                gone += i64::from(set.remove(0, member)?.is_some());
            }
            Ok(Answer::Integer(gone))
        })
    })
}

fn sismember<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look_for(request, |found, request, reply| {
        found.with(SET, |set| {
            reply.integer(i64::from(set.tree(0)?.get(request.arg(2))?.is_some()));
            Ok(())
        })
    })
}

fn smismember<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look_for(request, |found, request, reply| {
        found.with(SET, |set| {
            let (set, members) = (set.tree(0)?, request.skip(2));
            reply.array(members.len());
            for member in members.iter() {
                reply.integer(i64::from(set.get(member)?.is_some()));
            }
            Ok(())
        })
    })
}

fn scard<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look_for(request, |found, _, reply| {
        found.with(SET, |set| {
            reply.integer(set.tree(0)?.len() as i64);
            Ok(())
        })
    })
}

fn smembers<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    let all: Find = |set, _| Ok(Stretch::forward(0, 0..set.tree(0)?.len()));
    Work::stretch(request, SET, all, Shape::MEMBERS)
}

fn spop<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let count = match request.len() {
        2 => None,
        3 => Some(collection::positive(request.arg(2))?),
        _ => return Err(CommandError::SYNTAX),
    };
    let form = asker.form();
    Work::update_collection(request.arg(1), move |cell| {
        let taken = cell.edit(SET, "spop", |set| {
            let count = i64::try_from(count.unwrap_or(1)).unwrap_or(i64::MAX);
            let mut places = collection::choose(set.tree(0).len(), count);
            // Remove from the back, so that the remaining indexes stay valid.
            places.sort_unstable_by_key(|place| std::cmp::Reverse(*place));
            let mut taken = Vec::with_capacity(places.len());
            for place in places {
                taken.extend(set.tree(0).at(place)?.map(|(member, _)| member.to_vec()));
                set.remove_at(0, place)?;
            }
            Ok(taken)
        })?;
        if count.is_none() {
            return Ok(taken.into_iter().next().map_or(Answer::Null, Answer::Bulk));
        }
        let mut bytes = Vec::new();
        reply_members(taken.iter(), &mut Reply::new(&mut bytes, form));
        Ok(Answer::Raw(bytes))
    })
}

fn reply_members<'a>(members: impl ExactSizeIterator<Item = &'a Vec<u8>>, reply: &mut Reply<'_>) {
    reply.set(members.len());
    members.for_each(|member| reply.bulk(member));
}

fn srandmember<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    let count = match request.len() {
        2 => None,
        3 => Some(collection::random_count(request.arg(2))?),
        _ => return Err(CommandError::SYNTAX),
    };
    Work::look(request.arg(1), move |found, reply| {
        found.with(SET, |set| collection::reply_random(&set.tree(0)?, count, false, reply, |_, _| ()))
    })
}

fn sscan<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    collection::scan(asker, request, SET, collection::name_only)
}

fn smove<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (keyspace, tells) = (asker.keyspace(), asker.tells());
    let [source, target, member] = [1, 2, 3].map(|at| request.arg(at).to_vec());
    Work::step(vec![request.arg(1), request.arg(2)], request.arg(3).len(), move |tx| {
        let mut run = || {
            let from = Found::of(tx, keyspace, &source)?;
            if from.value.is_none() {
                return Ok((Answer::Integer(0), Vec::new()));
            }
            if from.is_another(SET) || Found::of(tx, keyspace, &target)?.is_another(SET) {
                return Err(CommandError::WRONG_TYPE);
            }
            let is_there = from.with(SET, |set| Ok(set.tree(0)?.get(&member)?.is_some()))?;
            if !is_there || source == target {
                return Ok((Answer::Integer(i64::from(is_there)), Vec::new()));
            }
            let mut cell = Cell::new(tx, keyspace, &source, tells);
            cell.edit(SET, "srem", |set| Ok(set.remove(0, &member)?))?;
            let taken = cell.into_told();
            let mut cell = Cell::new(tx, keyspace, &target, tells);
            cell.edit(SET, "sadd", |set| {
                if set.tree(0).get(&member)?.is_none() {
                    set.put(0, &member, &[])?;
                }
                Ok(())
            })?;
            Ok((Answer::Integer(1), taken.into_iter().chain(cell.into_told()).collect()))
        };
        whole(run())
    })
}

/// An operation that combines several sets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Of {
    Inter,
    Union,
    Diff,
}

impl Of {
    fn stored(self) -> &'static str {
        match self {
            Of::Inter => "sinterstore",
            Of::Union => "sunionstore",
            Of::Diff => "sdiffstore",
        }
    }

    /// Computes the result. An intersection or difference stops after `max_count` members.
    fn members(
        self,
        tx: &Tx<'_>,
        keyspace: Keyspace,
        keys: &[Vec<u8>],
        most: u64,
    ) -> Result<BTreeSet<Vec<u8>>, CommandError> {
        let mut sets = keys.iter().map(|key| Found::of(tx, keyspace, key)).collect::<Result<Vec<_>, _>>()?;
        if sets.iter().any(|set| set.is_another(SET)) {
            return Err(CommandError::WRONG_TYPE);
        }
        let mut members = BTreeSet::new();
        if self == Of::Union {
            for set in sets {
                set.with(SET, |set| {
                    let set = set.tree(0)?;
                    Ok(set.walk(0..set.len(), Direction::Forward, |member, _| {
                        members.insert(member.to_vec());
                        true
                    })?)
                })?;
            }
            return Ok(members);
        }
        if self == Of::Inter {
            // Iterate over the smallest set, to minimize lookups in the others.
            let mut lens = Vec::with_capacity(sets.len());
            for set in &sets {
                lens.push(set.with(SET, |set| Ok(set.tree(0)?.len()))?);
            }
            let smallest = (0..lens.len()).min_by_key(|at| lens[*at]).unwrap_or(0);
            sets.swap(0, smallest);
        }
        let Some((first, others)) = sets.split_first() else { return Ok(members) };
        let wanted = self == Of::Inter;
        let mut failed = None;
        first.with(SET, |set| {
            let set = set.tree(0)?;
            set.walk(0..set.len(), Direction::Forward, |member, _| {
                let is_in = |other: &Found<'_>| other.with(SET, |set| Ok(set.tree(0)?.get(member)?.is_some()));
                for other in others {
                    match is_in(other) {
                        Ok(is_in) if is_in == wanted => {}
                        Ok(_) => return true,
                        Err(error) => {
                            failed = Some(error);
                            return false;
                        }
                    }
                }
                members.insert(member.to_vec());
                (members.len() as u64) < most
            })?;
            Ok(())
        })?;
        failed.map_or(Ok(members), Err)
    }

    fn reply<'a>(self, asker: &Asker, request: Request<'a>) -> Wanted<'a> {
        let keys: Vec<&[u8]> = request.iter().skip(1).collect();
        let own: Vec<Vec<u8>> = keys.iter().map(|key| key.to_vec()).collect();
        let (keyspace, form, max) = (asker.keyspace(), asker.form(), asker.reply_bytes_max());
        Work::step(keys, 0, move |tx| {
            whole(self.members(tx, keyspace, &own, u64::MAX).map(|members| {
                let mut bytes = Vec::new();
                reply_members(members.iter(), &mut Reply::new(&mut bytes, form));
                (Answer::reply(bytes, max), Vec::new())
            }))
        })
    }

    fn store<'a>(self, asker: &Asker, request: Request<'a>) -> Wanted<'a> {
        let keys: Vec<&[u8]> = request.iter().skip(1).collect();
        let own: Vec<Vec<u8>> = keys.iter().map(|key| key.to_vec()).collect();
        let (keyspace, tells) = (asker.keyspace(), asker.tells());
        Work::step(keys, 0, move |tx| {
            let mut run = || {
                let members = self.members(tx, keyspace, &own[1..], u64::MAX)?;
                let mut cell = Cell::new(tx, keyspace, &own[0], tells);
                cell.replace(SET, self.stored(), |set| {
                    members.iter().try_for_each(|member| set.put(0, member, &[]).map(drop))
                })?;
                Ok((Answer::Integer(members.len() as i64), cell.into_told().into_iter().collect()))
            };
            whole(run())
        })
    }
}

fn sinter<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    Of::Inter.reply(asker, request)
}

fn sunion<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    Of::Union.reply(asker, request)
}

fn sdiff<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    Of::Diff.reply(asker, request)
}

fn sinterstore<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    Of::Inter.store(asker, request)
}

fn sunionstore<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    Of::Union.store(asker, request)
}

fn sdiffstore<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    Of::Diff.store(asker, request)
}

fn sintercard<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (keys, rest) = counted_keys(request.skip(1)).map_err(|error| {
        let too_many = CommandError::fixed("ERR Number of keys can't be greater than number of args");
        if error == CommandError::SYNTAX { too_many } else { error }
    })?;
    let most = limit(rest)?;
    let own: Vec<Vec<u8>> = keys.iter().map(|key| key.to_vec()).collect();
    let keyspace = asker.keyspace();
    Work::step(keys, 0, move |tx| {
        let members = Of::Inter.members(tx, keyspace, &own, most);
        whole(members.map(|members| (Answer::Integer(members.len() as i64), Vec::new())))
    })
}
