//! Work: a command's description of what it will do with which keys, built before anything runs.
//!
//! Guards: a command is written once, however it is run: directly, batched with others of a
//! pipeline, behind a GUARD, in an EXEC or in a script. The caller knows its keys in advance.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::RangeBounds;

use corering_engine::services::Call;
use corering_engine::{BATCH_BYTES_MAX, Error, Expiry, Guard, Keyspace, Prefetcher, Scratch, Tx, ValueRef};
use corering_resp::{OwnedRequest, Reply, Request};

use super::blocked_clients::BlockedClients;
use super::cell::{KeyCell, Response};
use super::context::CommandContext;
use super::entry_range::{FindRangeFn, ReplyShape};
use super::errors::{CommandError, CommandResult};
use super::events::Event;
use super::flush;
use super::key_view::{CollectionType, KeyView};
use super::operation::{Notification, OpOutput, Operation};
use super::scan::{KeyScan, KeyVisitor, scan_op, visitor_op};
use super::service_call::{CallKind, ServiceCall};
use super::wait::BlockingPop;

/// The return type of a key command's handler.
pub type WorkResult<'a> = Result<Work<'a>, CommandError>;

/// Writes the reply, given a key's value.
pub type ReadFn = fn(Option<ValueRef<'_>>, &mut Reply<'_>) -> CommandResult;
/// Writes the reply, given a key and its collection.
pub type InspectFn = Box<dyn FnMut(&KeyView<'_>, &mut Reply<'_>) -> CommandResult + Send>;
/// Like [`InspectFn`], with the request's arguments.
pub type InspectWithArgsFn = fn(&KeyView<'_>, Request<'_>, &mut Reply<'_>) -> CommandResult;
/// Modifies a key.
pub type UpdateFn = Box<dyn FnMut(&mut KeyCell<'_, '_>) -> Result<Response, CommandError> + Send>;
/// Like [`UpdateFn`], with the request's arguments.
pub type UpdateWithArgsFn = fn(&mut KeyCell<'_, '_>, Request<'_>) -> Result<Response, CommandError>;
/// Announces the entries that several requests of one command are about to change.
pub type PrefetchFn = fn(&mut Prefetcher<'_>, &[Request<'_>]);

/// How a request modifies the collection that its first argument names.
#[derive(Clone, Copy)]
pub struct CollectionUpdate {
    pub run: UpdateWithArgsFn,
    pub prefetch: Option<PrefetchFn>,
}

/// The keys that a command names.
#[derive(Clone)]
pub enum WorkKeys<'a> {
    One(&'a [u8]),
    Several(Vec<&'a [u8]>),
    /// Every second argument.
    Pairs(Request<'a>),
    /// All keys of one database, or of all databases.
    All,
    /// No key: the response is already known.
    None,
}

impl<'a> WorkKeys<'a> {
    pub fn all(&self) -> Cow<'_, [&'a [u8]]> {
        match self {
            WorkKeys::One(key) => Cow::Borrowed(std::slice::from_ref(key)),
            WorkKeys::Several(keys) => Cow::Borrowed(keys),
            WorkKeys::Pairs(request) => Cow::Owned(pairs(*request).map(|(key, _)| key).collect()),
            WorkKeys::All | WorkKeys::None => Cow::Borrowed(&[]),
        }
    }

    /// The key, if the command names exactly one.
    pub fn only(&self) -> Option<&'a [u8]> {
        match self {
            WorkKeys::One(key) => Some(key),
            WorkKeys::Several(keys) if keys.len() == 1 => keys.first().copied(),
            _ => None,
        }
    }

    /// The command's first key. Empty if it has none.
    pub fn first(&self) -> &'a [u8] {
        match self {
            WorkKeys::One(key) => key,
            WorkKeys::Several(keys) => keys.first().copied().unwrap_or_default(),
            WorkKeys::Pairs(request) => request.arg(1),
            WorkKeys::All | WorkKeys::None => &[],
        }
    }
}

/// A range of collection entries to reply with, and the reply's shape.
#[derive(Clone, Copy)]
pub struct RangeRead {
    pub value_type: CollectionType,
    pub find: FindRangeFn,
    pub shape: ReplyShape,
    /// The range is already known to be too large to reply without yielding.
    pub is_large: bool,
}

/// What a command does. Kept small, because it is passed around for every command.
pub enum WorkKind<'a> {
    Respond(Response),
    Read(ReadFn),
    Inspect(InspectFn),
    InspectWithArgs(Request<'a>, InspectWithArgsFn),
    /// Replies with a range of collection entries, of any size.
    Range(Request<'a>, Box<RangeRead>),
    /// Sets a string unconditionally.
    Put(&'a [u8], Expiry),
    /// Sets several strings. The arguments are alternating keys and values.
    PutAll(Request<'a>),
    Delete,
    Update(UpdateFn),
    UpdateWithArgs(Request<'a>, UpdateWithArgsFn),
    /// Like `UpdateWithArgs`, for a command that can prefetch.
    UpdateEntries(Request<'a>, &'static CollectionUpdate),
    /// An operation over all named keys, and the approximate number of bytes that it carries.
    Atomic(Operation, usize),
    /// An operation that uses keys which the command does not name. Memtables are kept in key order
    /// for it, so it may scan.
    OverAllKeys(Operation),
    /// Visits the named keys in order, in one snapshot.
    Visit(Box<dyn KeyVisitor>),
    /// Scans all keys, or some of them.
    Scan(Box<dyn KeyScan>),
    /// Pops something, and blocks if nothing is available.
    Block(Box<BlockingPop>),
    /// A call of a queue, a saga or a refill lease.
    Call(Box<ServiceCall>),
    /// Deletes all keys of one database, or of all.
    Flush(Option<Keyspace>),
    /// Lock guards for the other commands of an EXEC. Does nothing on its own.
    Guards,
}

/// A command's keys and what it will do with them.
pub struct Work<'a> {
    pub keys: WorkKeys<'a>,
    pub kind: WorkKind<'a>,
    /// The work modifies a collection. Several such commands on the same key may share a batch.
    pub shares_key: bool,
    /// The work may add elements that a blocked client waits for.
    pub may_unblock: bool,
    /// The work takes effect only while these locks are held.
    pub guards: Vec<Guard>,
}

impl<'a> Work<'a> {
    fn new(keys: WorkKeys<'a>, kind: WorkKind<'a>) -> Work<'a> {
        Work { keys, kind, shares_key: false, may_unblock: false, guards: Vec::new() }
    }

    /// Replies without accessing any key.
    pub fn respond(response: Response) -> WorkResult<'a> {
        Ok(Work::new(WorkKeys::None, WorkKind::Respond(response)))
    }

    /// Lets `f` write the reply from a key's value.
    pub fn read(key: &'a [u8], f: ReadFn) -> WorkResult<'a> {
        Ok(Work::new(WorkKeys::One(key), WorkKind::Read(f)))
    }

    /// Lets `f` write the reply from a key and its collection.
    pub fn inspect(
        key: &'a [u8],
        f: impl FnMut(&KeyView<'_>, &mut Reply<'_>) -> CommandResult + Send + 'static,
    ) -> WorkResult<'a> {
        Ok(Work::new(WorkKeys::One(key), WorkKind::Inspect(Box::new(f))))
    }

    /// Like [`Work::inspect`], with the request's arguments. The first argument is the key.
    pub fn inspect_with_args(request: Request<'a>, f: InspectWithArgsFn) -> WorkResult<'a> {
        Ok(Work::new(WorkKeys::One(request.arg(1)), WorkKind::InspectWithArgs(request, f)))
    }

    /// Replies with a range of collection entries.
    pub fn range(
        request: Request<'a>,
        value_type: CollectionType,
        find: FindRangeFn,
        shape: ReplyShape,
    ) -> WorkResult<'a> {
        Ok(Work::new(
            WorkKeys::One(request.arg(1)),
            WorkKind::Range(request, Box::new(RangeRead { value_type, find, shape, is_large: false })),
        ))
    }

    /// Sets a string unconditionally.
    pub fn put(key: &'a [u8], value: &'a [u8], expiry: Expiry) -> WorkResult<'a> {
        Ok(Work::new(WorkKeys::One(key), WorkKind::Put(value, expiry)))
    }

    pub fn put_all(request: Request<'a>) -> WorkResult<'a> {
        Ok(Work::new(WorkKeys::Pairs(request), WorkKind::PutAll(request)))
    }

    /// Deletes a key and replies whether it existed.
    pub fn delete(key: &'a [u8]) -> WorkResult<'a> {
        Ok(Work::new(WorkKeys::One(key), WorkKind::Delete))
    }

    /// Modifies a key.
    pub fn update(
        key: &'a [u8],
        f: impl FnMut(&mut KeyCell<'_, '_>) -> Result<Response, CommandError> + Send + 'static,
    ) -> WorkResult<'a> {
        Ok(Work::new(WorkKeys::One(key), WorkKind::Update(Box::new(f))))
    }

    /// Modifies a key whose value the client asks for. That counts as a hit or a miss.
    pub fn read_and_update(
        ctx: &CommandContext,
        key: &'a [u8],
        mut f: impl FnMut(&mut KeyCell<'_, '_>) -> Result<Response, CommandError> + Send + 'static,
    ) -> WorkResult<'a> {
        let lookups = std::sync::Arc::clone(&ctx.lookups);
        Work::update(key, move |cell| {
            lookups.count_in_operation(cell.exists()?);
            f(cell)
        })
    }

    /// Modifies a key's collection.
    pub fn update_collection(
        key: &'a [u8],
        f: impl FnMut(&mut KeyCell<'_, '_>) -> Result<Response, CommandError> + Send + 'static,
    ) -> WorkResult<'a> {
        Ok(Work { shares_key: true, ..Work::update(key, f)? })
    }

    /// Modifies a key's collection, with the request's arguments. The first argument is the key.
    pub fn update_with_args(request: Request<'a>, f: UpdateWithArgsFn) -> WorkResult<'a> {
        Ok(Work { shares_key: true, ..Work::new(WorkKeys::One(request.arg(1)), WorkKind::UpdateWithArgs(request, f)) })
    }

    /// Like [`Work::update_with_args`], for a command that can prefetch.
    #[inline]
    pub fn update_entries(request: Request<'a>, update: &'static CollectionUpdate) -> WorkResult<'a> {
        let kind = WorkKind::UpdateEntries(request, update);
        Ok(Work { shares_key: true, ..Work::new(WorkKeys::One(request.arg(1)), kind) })
    }

    /// Marks work that may add elements for blocked clients.
    #[must_use]
    pub fn unblocking(self) -> Work<'a> {
        Work { may_unblock: true, ..self }
    }

    /// Like [`Work::update_with_args`], for a command that may add elements for blocked clients.
    pub fn add_elements(
        request: Request<'a>,
        mut f: impl FnMut(&mut KeyCell<'_, '_>, Request<'_>) -> Result<Response, CommandError> + Send + 'static,
    ) -> WorkResult<'a> {
        let kept = OwnedRequest::new(request);
        Ok(Work { may_unblock: true, ..Work::update_collection(request.arg(1), move |cell| f(cell, kept.request()))? })
    }

    /// Runs an atomic operation over several keys. It carries about `bytes`.
    pub fn atomic(
        keys: Vec<&'a [u8]>,
        bytes: usize,
        f: impl FnMut(&mut Tx<'_>) -> Result<OpOutput, Error> + Send + 'static,
    ) -> WorkResult<'a> {
        Ok(Work::new(WorkKeys::Several(keys), WorkKind::Atomic(Box::new(f), bytes)))
    }

    /// Like [`Work::atomic`], for an operation that may add elements for blocked clients.
    pub fn atomic_unblocking(
        keys: Vec<&'a [u8]>,
        f: impl FnMut(&mut Tx<'_>) -> Result<OpOutput, Error> + Send + 'static,
    ) -> WorkResult<'a> {
        Ok(Work { may_unblock: true, ..Work::atomic(keys, 0, f)? })
    }

    /// Computes a result atomically from the keys at the positions `sources`, which count as hits or
    /// misses. Any other key is a destination, for which blocked clients may wait.
    pub fn from_sources(
        ctx: &CommandContext,
        keys: Vec<&'a [u8]>,
        sources: impl RangeBounds<usize>,
        mut f: impl FnMut(&mut Tx<'_>) -> Result<OpOutput, Error> + Send + 'static,
    ) -> WorkResult<'a> {
        let sources = Vec::from_iter((0..keys.len()).filter(|at| sources.contains(at)).map(|at| keys[at].to_vec()));
        let (keyspace, lookups) = (ctx.keyspace(), std::sync::Arc::clone(&ctx.lookups));
        let may_unblock = sources.len() < keys.len();
        let op = move |tx: &mut Tx<'_>| {
            let found = sources.iter().map(|key| tx.has(keyspace, key)).collect::<Result<Vec<_>, _>>()?;
            f(tx).inspect(|_| found.into_iter().for_each(|found| lookups.count_in_operation(found)))
        };
        Ok(Work { may_unblock, ..Work::atomic(keys, 0, op)? })
    }

    /// Like [`Work::atomic_unblocking`], for an operation that uses keys which the command does not
    /// name.
    pub fn over_all_keys(f: impl FnMut(&mut Tx<'_>) -> Result<OpOutput, Error> + Send + 'static) -> WorkResult<'a> {
        Ok(Work { may_unblock: true, ..Work::new(WorkKeys::All, WorkKind::OverAllKeys(Box::new(f))) })
    }

    pub fn visit(keys: Vec<&'a [u8]>, visit: impl KeyVisitor + 'static) -> WorkResult<'a> {
        Ok(Work::new(WorkKeys::Several(keys), WorkKind::Visit(Box::new(visit))))
    }

    pub fn scan(scan: impl KeyScan + 'static) -> WorkResult<'a> {
        Ok(Work::new(WorkKeys::All, WorkKind::Scan(Box::new(scan))))
    }

    pub fn wait(keys: Vec<&'a [u8]>, wait: BlockingPop) -> WorkResult<'a> {
        Ok(Work { may_unblock: true, ..Work::new(WorkKeys::Several(keys), WorkKind::Block(Box::new(wait))) })
    }

    pub fn call(name: &'a [u8], call: Call<OpOutput>, kind: CallKind) -> WorkResult<'a> {
        let kind = WorkKind::Call(Box::new(ServiceCall { call, kind }));
        Ok(Work { shares_key: true, ..Work::new(WorkKeys::One(name), kind) })
    }

    /// Whether the work may wait for other clients.
    pub fn may_block(&self) -> bool {
        match &self.kind {
            WorkKind::Call(service) => matches!(service.kind, CallKind::Wait(..)),
            kind => matches!(kind, WorkKind::Block(_)),
        }
    }

    pub fn flush(keyspace: Option<Keyspace>) -> WorkResult<'a> {
        Ok(Work::new(WorkKeys::All, WorkKind::Flush(keyspace)))
    }

    /// Makes the other commands of an EXEC conditional on locks.
    pub fn guards(guards: Vec<Guard>) -> WorkResult<'a> {
        Ok(Work { guards, ..Work::new(WorkKeys::None, WorkKind::Guards) })
    }

    /// Whether the work is read-only, so that its order relative to writes on other shards does not
    /// matter.
    pub fn is_read_only(&self) -> bool {
        matches!(
            self.kind,
            WorkKind::Respond(_)
                | WorkKind::Read(_)
                | WorkKind::Inspect(_)
                | WorkKind::InspectWithArgs(..)
                | WorkKind::Range(..)
                | WorkKind::Visit(_)
                | WorkKind::Scan(_)
                | WorkKind::Guards
        )
    }

    /// Whether the work owns no memory, which is the usual case. This check costs a fraction of a
    /// drop.
    #[inline(always)]
    pub fn only_borrows(&self) -> bool {
        matches!(self.kind, WorkKind::Read(_) | WorkKind::Put(..) | WorkKind::PutAll(_) | WorkKind::Guards)
            && !matches!(self.keys, WorkKeys::Several(_))
            && self.guards.capacity() == 0
    }

    /// Converts the work into an owned operation, which can run later or with others.
    pub fn prepare(self, ctx: &CommandContext) -> PreparedCommand {
        let keys: Vec<Vec<u8>> = self.keys.all().iter().map(|key| key.to_vec()).collect();
        let all_keys = matches!(self.keys, WorkKeys::All);
        let Work { kind, may_unblock, guards, .. } = self;
        let keyspace = if let WorkKind::Call(service) = &kind { service.call.key().0 } else { ctx.keyspace() };
        let (op, response) = match kind {
            WorkKind::Respond(response) => (None, response),
            WorkKind::Guards => (None, Response::Ok),
            kind => (Some(build_op(kind, &keys, may_unblock, ctx)), Response::Null),
        };
        PreparedCommand { keyspace, destination: None, keys, all_keys, guards, op, response }
    }
}

/// A command prepared to run as part of a larger atomic operation.
pub struct PreparedCommand {
    /// The keyspace of `keys`.
    pub keyspace: Keyspace,
    /// Another keyspace in which it uses its last key.
    pub destination: Option<Keyspace>,
    pub keys: Vec<Vec<u8>>,
    /// The command reads keys that it does not name.
    pub all_keys: bool,
    pub guards: Vec<Guard>,
    pub op: Option<Operation>,
    /// The response if there is no operation.
    pub response: Response,
}

impl PreparedCommand {
    /// A command whose response is already known.
    pub fn with_response(response: Response) -> PreparedCommand {
        PreparedCommand {
            keyspace: Keyspace::DEFAULT,
            destination: None,
            keys: Vec::new(),
            all_keys: false,
            guards: Vec::new(),
            op: None,
            response,
        }
    }
}

fn inspect_op(
    key: Vec<u8>,
    ctx: &CommandContext,
    mut f: impl FnMut(&KeyView<'_>, &mut Reply<'_>) -> CommandResult + Send + 'static,
) -> Operation {
    let (keyspace, form, limits) = (ctx.keyspace(), ctx.form(), ctx.reply_limits());
    let lookups = std::sync::Arc::clone(&ctx.lookups);
    Box::new(move |tx| {
        let scratch = Scratch::default();
        let found = KeyView::new_in(tx, keyspace, &key, &scratch)?;
        lookups.count_in_operation(found.value.is_some());
        Ok((limits.respond(form, |reply| f(&found, reply)), Vec::new()))
    })
}

fn update_op(
    key: Vec<u8>,
    may_unblock: bool,
    ctx: &CommandContext,
    mut f: impl FnMut(&mut KeyCell<'_, '_>) -> Result<Response, CommandError> + Send + 'static,
) -> Operation {
    let (keyspace, notifies) = (ctx.keyspace(), ctx.notifies());
    let blocked_clients = may_unblock.then(|| std::sync::Arc::clone(&ctx.services.blocked_clients));
    Box::new(move |tx| Ok(run_update(tx, (keyspace, &key), notifies, blocked_clients.as_deref(), &mut f)))
}

/// Modifies a key. `blocked_clients` is given if that may add elements for them.
#[inline]
pub(crate) fn run_update(
    tx: &mut Tx<'_>,
    (keyspace, key): (Keyspace, &[u8]),
    notifies: bool,
    blocked_clients: Option<&BlockedClients>,
    f: impl FnOnce(&mut KeyCell<'_, '_>) -> Result<Response, CommandError>,
) -> OpOutput {
    let mut cell = KeyCell::new(tx, keyspace, key, notifies);
    let response = f(&mut cell).unwrap_or_else(Response::Failed);
    let is_awaited = cell.is_changed() && blocked_clients.is_some_and(BlockedClients::has_waiters);
    let mut notifications = cell.into_notification().map_or_else(Vec::new, |notifications| vec![notifications]);
    if is_awaited {
        notifications.push(Notification::key_ready(keyspace, key));
    }
    (response, notifications)
}

/// Keys and values of an MSET.
#[inline]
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

fn put_all_op(request: Request<'_>, ctx: &CommandContext) -> Operation {
    // Refuse it before the request is copied here, and copied again by the operation.
    if request.extent() > BATCH_BYTES_MAX
        && let Some(bytes) = excessive_bytes(request)
    {
        return Box::new(move |_| Err(Error::BatchTooLarge { bytes, max: BATCH_BYTES_MAX as u64 }));
    }
    let (kept, keyspace, notifies) = (OwnedRequest::new(request), ctx.keyspace(), ctx.notifies());
    Box::new(move |tx| Ok((Response::Ok, set_all(tx, keyspace, pairs(kept.request()), notifies)?)))
}

/// Sets strings unconditionally. Returns the notifications, if they are enabled.
pub fn set_all<'p>(
    tx: &mut Tx<'_>,
    keyspace: Keyspace,
    pairs: impl IntoIterator<Item = (&'p [u8], &'p [u8])>,
    notifies: bool,
) -> Result<Vec<Notification>, Error> {
    let mut notifications = Vec::new();
    for (key, value) in pairs {
        if notifies {
            notifications
                .extend((!tx.has(keyspace, key)?).then(|| Notification::single_event(keyspace, key, Event::New)));
            notifications.push(Notification::single_event(keyspace, key, Event::Set));
        }
        tx.put(keyspace, key, value, corering_engine::Kind::BYTES, Expiry::NEVER)?;
    }
    Ok(notifications)
}

/// Builds the operation for one kind of work on `keys`.
pub fn build_op<K: AsRef<[u8]>>(kind: WorkKind<'_>, keys: &[K], may_unblock: bool, ctx: &CommandContext) -> Operation {
    let key = || keys.first().map(|key| key.as_ref().to_vec()).unwrap_or_default();
    match kind {
        WorkKind::Read(f) => {
            inspect_op(key(), ctx, move |found, reply| found.with_full_value(|value| f(value, reply))?)
        }
        WorkKind::Inspect(f) => inspect_op(key(), ctx, f),
        WorkKind::InspectWithArgs(request, f) => {
            let kept = OwnedRequest::new(request);
            inspect_op(key(), ctx, move |found, reply| f(found, kept.request(), reply))
        }
        WorkKind::Range(request, entries) => {
            let RangeRead { value_type, find, shape, .. } = *entries;
            let kept = OwnedRequest::new(request);
            inspect_op(key(), ctx, move |found, reply| {
                found.with_collection(value_type, |collection| {
                    let range = find(collection, kept.request())?;
                    (shape.header)(reply, range.len());
                    shape.write(collection, &range, reply)
                })
            })
        }
        WorkKind::Put(value, expiry) => {
            let value = value.to_vec();
            update_op(key(), may_unblock, ctx, move |cell| {
                cell.put(&value, expiry)?;
                cell.notify_expire(expiry);
                Ok(Response::Ok)
            })
        }
        WorkKind::PutAll(request) => put_all_op(request, ctx),
        WorkKind::Delete => update_op(key(), may_unblock, ctx, |cell| {
            let existed = cell.exists()?;
            if existed {
                cell.delete()?;
            } else {
                cell.revoke_refill();
            }
            Ok(Response::Integer(i64::from(existed)))
        }),
        WorkKind::Update(f) => update_op(key(), may_unblock, ctx, f),
        // The kept request includes the key, so that needs no separate copy.
        WorkKind::UpdateWithArgs(request, run) | WorkKind::UpdateEntries(request, &CollectionUpdate { run, .. }) => {
            let (kept, keyspace, notifies) = (OwnedRequest::new(request), ctx.keyspace(), ctx.notifies());
            let blocked = may_unblock.then(|| std::sync::Arc::clone(&ctx.services.blocked_clients));
            Box::new(move |tx| {
                let request = kept.request();
                Ok(run_update(tx, (keyspace, request.arg(1)), notifies, blocked.as_deref(), |cell| run(cell, request)))
            })
        }
        WorkKind::Atomic(op, _) | WorkKind::OverAllKeys(op) => op,
        WorkKind::Visit(visit) => visitor_op(visit, keys, ctx),
        WorkKind::Scan(scan) => scan_op(scan),
        WorkKind::Block(wait) => wait.into_op(),
        WorkKind::Call(service) => Box::new(move |tx| service.call.run(tx)),
        WorkKind::Flush(keyspace) => flush::flush_op(keyspace),
        // These need no operation.
        WorkKind::Respond(_) | WorkKind::Guards => Box::new(|_| Ok((Response::Null, Vec::new()))),
    }
}
