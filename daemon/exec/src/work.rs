//! Work: a command's description of what it will do with which keys, built before anything runs.
//!
//! Guards: a command is written once, however it is run: directly, batched with others of a
//! pipeline, behind a GUARD, in an EXEC or in a script. The caller knows its keys in advance.

use std::borrow::Cow;
use std::collections::HashMap;

use corering_engine::{BATCH_BYTES_MAX, Error, Expiry, Guard, Keyspace, Tx, ValueRef};
use corering_resp::{KeptRequest, Reply, Request};

use super::asker::Asker;
use super::cell::{Answer, Cell};
use super::errors::{CommandError, Outcome};
use super::events::Event;
use super::flush;
use super::found::{Found, Type};
use super::steps::{Done, Step, Told};
use super::stretch::{Find, Shape};
use super::wait::Wait;
use super::walk::{Visit, Walk, visit_in_step, walk_in_step};

/// The return type of a key command's handler.
pub type Wanted<'a> = Result<Work<'a>, CommandError>;

/// Writes the reply, given a key's value.
pub type Read = fn(Option<ValueRef<'_>>, &mut Reply<'_>) -> Outcome;
/// Writes the reply, given a key and its collection.
pub type Look = Box<dyn FnMut(&Found<'_>, &mut Reply<'_>) -> Outcome + Send>;
/// Like [`InspectFn`], with the request's arguments.
pub type LookBy = fn(&Found<'_>, Request<'_>, &mut Reply<'_>) -> Outcome;
/// Modifies a key.
pub type Change = Box<dyn FnMut(&mut Cell<'_, '_>) -> Result<Answer, CommandError> + Send>;
/// Like [`UpdateFn`], with the request's arguments.
pub type ChangeBy = fn(&mut Cell<'_, '_>, Request<'_>) -> Result<Answer, CommandError>;

/// The keys that a command names.
#[derive(Clone)]
pub enum Named<'a> {
    One(&'a [u8]),
    Several(Vec<&'a [u8]>),
    /// Every second argument.
    Pairs(Request<'a>),
    /// All keys of one database, or of all databases.
    All,
    /// No key: the response is already known.
    None,
}

impl<'a> Named<'a> {
    pub fn all(&self) -> Cow<'_, [&'a [u8]]> {
        match self {
            Named::One(key) => Cow::Borrowed(std::slice::from_ref(key)),
            Named::Several(keys) => Cow::Borrowed(keys),
            Named::Pairs(request) => Cow::Owned(pairs(*request).map(|(key, _)| key).collect()),
            Named::All | Named::None => Cow::Borrowed(&[]),
        }
    }

    /// The key, if the command names exactly one.
    pub fn only(&self) -> Option<&'a [u8]> {
        match self {
            Named::One(key) => Some(key),
            Named::Several(keys) if keys.len() == 1 => keys.first().copied(),
            _ => None,
        }
    }

    /// The command's first key. Empty if it has none.
    pub fn first(&self) -> &'a [u8] {
        match self {
            Named::One(key) => key,
            Named::Several(keys) => keys.first().copied().unwrap_or_default(),
            Named::Pairs(request) => request.arg(1),
            Named::All | Named::None => &[],
        }
    }
}

/// A range of collection entries to reply with, and the reply's shape.
#[derive(Clone, Copy)]
pub struct Entries {
    pub of: Type,
    pub find: Find,
    pub shape: Shape,
    /// The range is already known to be too large to reply without yielding.
    pub are_many: bool,
}

/// What a command does. Kept small, because it is passed around for every command.
pub enum Kind<'a> {
    Said(Answer),
    Read(Read),
    Look(Look),
    LookBy(Request<'a>, LookBy),
    /// Replies with a range of collection entries, of any size.
    Stretch(Request<'a>, Box<Entries>),
    /// Sets a string unconditionally.
    Put(&'a [u8], Expiry),
    /// Sets several strings. The arguments are alternating keys and values.
    PutAll(Request<'a>),
    Delete,
    Change(Change),
    ChangeBy(Request<'a>, ChangeBy),
    /// An operation over all named keys, and the approximate number of bytes that it carries.
    Step(Step, usize),
    /// An operation that uses keys which the command does not name. Memtables are kept in key order
    /// for it, so it may scan.
    Over(Step),
    /// Visits the named keys in order, in one snapshot.
    Visit(Box<dyn Visit>),
    /// Scans all keys, or some of them.
    Walk(Box<dyn Walk>),
    /// Pops something, and blocks if nothing is available.
    Wait(Box<Wait>),
    /// Deletes all keys of one database, or of all.
    Flush(Option<Keyspace>),
    /// Lock guards for the other commands of an EXEC. Does nothing on its own.
    Guards,
}

/// A command's keys and what it will do with them.
pub struct Work<'a> {
    pub keys: Named<'a>,
    pub kind: Kind<'a>,
    /// The work modifies a collection. Several such commands on the same key may share a batch.
    pub repeats: bool,
    /// The work may add elements that a blocked client waits for.
    pub adds: bool,
    /// The work takes effect only while these locks are held.
    pub guards: Vec<Guard>,
}

impl<'a> Work<'a> {
    fn new(keys: Named<'a>, kind: Kind<'a>) -> Work<'a> {
        Work { keys, kind, repeats: false, adds: false, guards: Vec::new() }
    }

    /// Replies without accessing any key.
    pub fn said(answer: Answer) -> Wanted<'a> {
        Ok(Work::new(Named::None, Kind::Said(answer)))
    }

    /// Lets `f` write the reply from a key's value.
    pub fn read(key: &'a [u8], f: Read) -> Wanted<'a> {
        Ok(Work::new(Named::One(key), Kind::Read(f)))
    }

    /// Lets `f` write the reply from a key and its collection.
    pub fn look(key: &'a [u8], f: impl FnMut(&Found<'_>, &mut Reply<'_>) -> Outcome + Send + 'static) -> Wanted<'a> {
        Ok(Work::new(Named::One(key), Kind::Look(Box::new(f))))
    }

    /// Like [`Work::inspect`], with the request's arguments. The first argument is the key.
    pub fn look_for(request: Request<'a>, f: LookBy) -> Wanted<'a> {
        Ok(Work::new(Named::One(request.arg(1)), Kind::LookBy(request, f)))
    }

    /// Replies with a range of collection entries.
    pub fn stretch(request: Request<'a>, of: Type, find: Find, shape: Shape) -> Wanted<'a> {
        Ok(Work::new(
            Named::One(request.arg(1)),
            Kind::Stretch(request, Box::new(Entries { of, find, shape, are_many: false })),
        ))
    }

    /// Sets a string unconditionally.
    pub fn put(key: &'a [u8], value: &'a [u8], expiry: Expiry) -> Wanted<'a> {
        Ok(Work::new(Named::One(key), Kind::Put(value, expiry)))
    }

    pub fn put_all(request: Request<'a>) -> Wanted<'a> {
        Ok(Work::new(Named::Pairs(request), Kind::PutAll(request)))
    }

    /// Deletes a key and replies whether it existed.
    pub fn delete(key: &'a [u8]) -> Wanted<'a> {
        Ok(Work::new(Named::One(key), Kind::Delete))
    }

    /// Modifies a key.
    pub fn update(
        key: &'a [u8],
        f: impl FnMut(&mut Cell<'_, '_>) -> Result<Answer, CommandError> + Send + 'static,
    ) -> Wanted<'a> {
        Ok(Work::new(Named::One(key), Kind::Change(Box::new(f))))
    }

    /// Modifies a key's collection.
    pub fn update_collection(
        key: &'a [u8],
        f: impl FnMut(&mut Cell<'_, '_>) -> Result<Answer, CommandError> + Send + 'static,
    ) -> Wanted<'a> {
        Ok(Work { repeats: true, ..Work::update(key, f)? })
    }

    /// Modifies a key's collection, with the request's arguments. The first argument is the key.
    pub fn change(request: Request<'a>, f: ChangeBy) -> Wanted<'a> {
        Ok(Work { repeats: true, ..Work::new(Named::One(request.arg(1)), Kind::ChangeBy(request, f)) })
    }

    /// Like [`Work::update_with_args`], for a command that may add elements for blocked clients.
    pub fn add_elements(
        request: Request<'a>,
        mut f: impl FnMut(&mut Cell<'_, '_>, Request<'_>) -> Result<Answer, CommandError> + Send + 'static,
    ) -> Wanted<'a> {
        let kept = KeptRequest::new(request);
        Ok(Work { adds: true, ..Work::update_collection(request.arg(1), move |cell| f(cell, kept.request()))? })
    }

    /// Runs an atomic operation over several keys. It carries about `bytes`.
    pub fn step(
        keys: Vec<&'a [u8]>,
        bytes: usize,
        f: impl FnMut(&mut Tx<'_>) -> Result<Done, Error> + Send + 'static,
    ) -> Wanted<'a> {
        Ok(Work::new(Named::Several(keys), Kind::Step(Box::new(f), bytes)))
    }

    /// Like [`Work::atomic`], for an operation that may add elements for blocked clients.
    pub fn step_adding(
        keys: Vec<&'a [u8]>,
        f: impl FnMut(&mut Tx<'_>) -> Result<Done, Error> + Send + 'static,
    ) -> Wanted<'a> {
        Ok(Work { adds: true, ..Work::step(keys, 0, f)? })
    }

    /// Like [`Work::atomic_unblocking`], for an operation that uses keys which the command does not
    /// name.
    pub fn over_all(f: impl FnMut(&mut Tx<'_>) -> Result<Done, Error> + Send + 'static) -> Wanted<'a> {
        Ok(Work { adds: true, ..Work::new(Named::All, Kind::Over(Box::new(f))) })
    }

    pub fn visit(keys: Vec<&'a [u8]>, visit: impl Visit + 'static) -> Wanted<'a> {
        Ok(Work::new(Named::Several(keys), Kind::Visit(Box::new(visit))))
    }

    pub fn walk(walk: impl Walk + 'static) -> Wanted<'a> {
        Ok(Work::new(Named::All, Kind::Walk(Box::new(walk))))
    }

    pub fn wait(keys: Vec<&'a [u8]>, wait: Wait) -> Wanted<'a> {
        Ok(Work { adds: true, ..Work::new(Named::Several(keys), Kind::Wait(Box::new(wait))) })
    }

    pub fn flush(keyspace: Option<Keyspace>) -> Wanted<'a> {
        Ok(Work::new(Named::All, Kind::Flush(keyspace)))
    }

    /// Makes the other commands of an EXEC conditional on locks.
    pub fn guards(guards: Vec<Guard>) -> Wanted<'a> {
        Ok(Work { guards, ..Work::new(Named::None, Kind::Guards) })
    }

    /// Whether the work is read-only, so that its order relative to writes on other shards does not
    /// matter.
    pub fn only_reads(&self) -> bool {
        matches!(
            self.kind,
            Kind::Said(_)
                | Kind::Read(_)
                | Kind::Look(_)
                | Kind::LookBy(..)
                | Kind::Stretch(..)
                | Kind::Visit(_)
                | Kind::Walk(_)
                | Kind::Guards
        )
    }

    /// Whether the work owns no memory, which is the usual case. This check costs a fraction of a
    /// drop.
    #[inline(always)]
    pub fn only_borrows(&self) -> bool {
        matches!(self.kind, Kind::Read(_) | Kind::Put(..) | Kind::PutAll(_) | Kind::Guards)
            && !matches!(self.keys, Named::Several(_))
            && self.guards.capacity() == 0
    }

    /// Converts the work into an owned operation, which can run later or with others.
    pub fn into_program(self, asker: &Asker) -> Program {
        let keys: Vec<Vec<u8>> = self.keys.all().iter().map(|key| key.to_vec()).collect();
        let all_keys = matches!(self.keys, Named::All);
        let Work { kind, adds, guards, .. } = self;
        let (step, said) = match kind {
            Kind::Said(answer) => (None, answer),
            Kind::Guards => (None, Answer::Ok),
            kind => (Some(step_of(kind, &keys, adds, asker)), Answer::Null),
        };
        Program { keys, all_keys, guards, step, said }
    }
}

/// A command prepared to run as part of a larger atomic operation.
pub struct Program {
    pub keys: Vec<Vec<u8>>,
    /// The command reads keys that it does not name.
    pub all_keys: bool,
    pub guards: Vec<Guard>,
    pub step: Option<Step>,
    /// The response if there is no operation.
    pub said: Answer,
}

impl Program {
    /// A command whose response is already known.
    pub fn said(answer: Answer) -> Program {
        Program { keys: Vec::new(), all_keys: false, guards: Vec::new(), step: None, said: answer }
    }
}

fn look_in_step(
    key: Vec<u8>,
    asker: &Asker,
    mut f: impl FnMut(&Found<'_>, &mut Reply<'_>) -> Outcome + Send + 'static,
) -> Step {
    let (keyspace, form, max) = (asker.keyspace(), asker.form(), asker.reply_bytes_max());
    Box::new(move |tx| {
        let mut bytes = Vec::new();
        let outcome = f(&Found::of(tx, keyspace, &key)?, &mut Reply::new(&mut bytes, form));
        Ok((outcome.map_or_else(Answer::Failed, |()| Answer::reply(bytes, max)), Vec::new()))
    })
}

fn change_in_step(
    key: Vec<u8>,
    adds: bool,
    asker: &Asker,
    mut f: impl FnMut(&mut Cell<'_, '_>) -> Result<Answer, CommandError> + Send + 'static,
) -> Step {
    let (keyspace, tells) = (asker.keyspace(), asker.tells());
    let poppers = adds.then(|| std::sync::Arc::clone(&asker.hub.poppers));
    Box::new(move |tx| {
        let mut cell = Cell::new(tx, keyspace, &key, tells);
        let answer = f(&mut cell).unwrap_or_else(Answer::Failed);
        let is_awaited = cell.is_changed() && poppers.as_ref().is_some_and(|poppers| poppers.are_waiting());
        let mut told = cell.into_told().map_or_else(Vec::new, |told| vec![told]);
        if is_awaited {
            told.push(Told::grown(keyspace, &key));
        }
        Ok((answer, told))
    })
}

/// Keys and values of an MSET.
pub fn pairs(request: Request<'_>) -> impl Iterator<Item = (&[u8], &[u8])> + Clone {
    request.skip(1).pairs()
}

/// The bytes that an MSET writes, if they exceed the limit of one operation.
#[cold]
fn excessive_bytes(request: Request<'_>) -> Option<u64> {
    let last_values: HashMap<&[u8], &[u8]> = pairs(request).collect();
    let bytes: usize = last_values.iter().map(|(key, value)| key.len() + value.len()).sum();
    (bytes > BATCH_BYTES_MAX && last_values.len() > 1).then_some(bytes as u64)
}

fn put_all(request: Request<'_>, asker: &Asker) -> Step {
    // Refuse it before the request is copied here, and copied again by the operation.
    if request.extent() > BATCH_BYTES_MAX
        && let Some(bytes) = excessive_bytes(request)
    {
        return Box::new(move |_| Err(Error::BatchTooLarge { bytes, max: BATCH_BYTES_MAX as u64 }));
    }
    let (kept, keyspace, tells) = (KeptRequest::new(request), asker.keyspace(), asker.tells());
    Box::new(move |tx| Ok((Answer::Ok, set_all(tx, keyspace, pairs(kept.request()), tells)?)))
}

/// Sets strings unconditionally. Returns the notifications, if they are enabled.
pub fn set_all<'p>(
    tx: &mut Tx<'_>,
    keyspace: Keyspace,
    pairs: impl IntoIterator<Item = (&'p [u8], &'p [u8])>,
    tells: bool,
) -> Result<Vec<Told>, Error> {
    let mut told = Vec::new();
    for (key, value) in pairs {
        if tells {
            told.extend((!tx.has(keyspace, key)?).then(|| Told::one(keyspace, key, Event::New)));
            told.push(Told::one(keyspace, key, Event::Set));
        }
        tx.put(keyspace, key, value, corering_engine::Kind::BYTES, Expiry::NEVER)?;
    }
    Ok(told)
}

/// Builds the operation for one kind of work on `keys`.
pub fn step_of<K: AsRef<[u8]>>(kind: Kind<'_>, keys: &[K], adds: bool, asker: &Asker) -> Step {
    let key = || keys.first().map(|key| key.as_ref().to_vec()).unwrap_or_default();
    match kind {
        Kind::Read(f) => look_in_step(key(), asker, move |found, reply| found.with_whole(|value| f(value, reply))?),
        Kind::Look(f) => look_in_step(key(), asker, f),
        Kind::LookBy(request, f) => {
            let kept = KeptRequest::new(request);
            look_in_step(key(), asker, move |found, reply| f(found, kept.request(), reply))
        }
        Kind::Stretch(request, entries) => {
            let Entries { of, find, shape, .. } = *entries;
            let kept = KeptRequest::new(request);
            look_in_step(key(), asker, move |found, reply| {
                found.with(of, |collection| {
                    let stretch = find(collection, kept.request())?;
                    (shape.head)(reply, stretch.len());
                    shape.write(collection, &stretch, reply)
                })
            })
        }
        Kind::Put(value, expiry) => {
            let value = value.to_vec();
            change_in_step(key(), adds, asker, move |cell| {
                cell.put(&value, expiry)?;
                cell.tell_expire(expiry);
                Ok(Answer::Ok)
            })
        }
        Kind::PutAll(request) => put_all(request, asker),
        Kind::Delete => change_in_step(key(), adds, asker, |cell| {
            let existed = cell.exists()?;
            if existed {
                cell.delete()?;
            }
            Ok(Answer::Integer(i64::from(existed)))
        }),
        Kind::Change(f) => change_in_step(key(), adds, asker, f),
        // The kept request includes the key, so that needs no separate copy.
        Kind::ChangeBy(request, f) => {
            let (kept, keyspace, tells) = (KeptRequest::new(request), asker.keyspace(), asker.tells());
            Box::new(move |tx| {
                let request = kept.request();
                let mut cell = Cell::new(tx, keyspace, request.arg(1), tells);
                let answer = f(&mut cell, request).unwrap_or_else(Answer::Failed);
                Ok((answer, cell.into_told().into_iter().collect()))
            })
        }
        Kind::Step(step, _) | Kind::Over(step) => step,
        Kind::Visit(visit) => visit_in_step(visit, keys, asker),
        Kind::Walk(walk) => walk_in_step(walk),
        Kind::Wait(wait) => wait.into_step(),
        Kind::Flush(keyspace) => flush::in_step(keyspace),
        // These need no operation.
        Kind::Said(_) | Kind::Guards => Box::new(|_| Ok((Answer::Null, Vec::new()))),
    }
}
