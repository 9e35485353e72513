//! Runs an operation of a message queue, saga or cache: blocking, in a transaction, in a batch or
//! through a completion queue.
//!
//! Guards: no field of an operation is silently ignored. A parser takes the fields that it uses out
//! of its copy of the operation, and whatever is left is refused.

use std::mem::take;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::batch::{Batch, corering_batch, lock};
use crate::db::{Db, corering_db};
use crate::engine::services::{Call, Cancel, Poll, Waiting};
use crate::engine::{Client, Durability, Error, Pending};
use crate::failure::Failure;
use crate::object::using;
use crate::op::{Outcome, corering_bytes, corering_op_kind};
use crate::queue::{Queue, corering_queue};
use crate::raw::{Caller, Growing};
use crate::reply::{Reply, corering_reply};
use crate::span;
use crate::status::corering_status::{self, *};
use crate::transaction::{Txn, corering_tx};

type Start<T> = Box<dyn FnOnce(&Client) -> T>;

/// A checked operation that has not started.
pub(crate) enum Request {
    /// Only these can be part of a commit.
    Write(Call<Reply>, Option<Durability>),
    /// Ends without the help of another client.
    Direct(Start<Pending<Reply>>),
    /// May wait for another client, and can be cancelled.
    Wait(Start<(Pending<Reply>, Cancel)>),
}

impl Request {
    pub(crate) fn query(call: Call<Reply>) -> Request {
        Request::Direct(Box::new(|client| client.call(call)))
    }

    pub(crate) fn in_place(run: impl FnOnce(&Client) -> Result<Reply, Error> + 'static) -> Request {
        Request::Direct(Box::new(|client| Pending::ready(run(client))))
    }

    pub(crate) fn direct<T: Send + 'static>(
        start: impl FnOnce(&Client) -> Pending<T> + 'static,
        to_reply: fn(T) -> Reply,
    ) -> Request {
        Request::Direct(Box::new(move |client| start(client).then(move |found| Ok(to_reply(found)))))
    }

    pub(crate) fn wait<T: Send + 'static>(
        start: impl FnOnce(&Client) -> Waiting<T> + 'static,
        to_reply: fn(T) -> Reply,
    ) -> Request {
        Request::Wait(Box::new(move |client| {
            let (pending, cancel) = start(client).into_parts();
            (pending.then(move |found| Ok(to_reply(found))), cancel)
        }))
    }

    pub(crate) fn poll(poll: Poll<Reply>, timeout: Duration, level: Option<Durability>) -> Request {
        if timeout.is_zero() {
            return Request::Direct(Box::new(move |client| client.call_at(poll.once(), level)));
        }
        Request::Wait(Box::new(move |client| client.poll_at(poll, timeout, level).into_parts()))
    }

    fn start(self, client: &Client) -> Pending<Reply> {
        match self {
            Request::Write(call, level) => client.call_at(call, level),
            Request::Direct(start) => start(client),
            Request::Wait(start) => start(client).0,
        }
    }

    fn deferred(self) -> Result<Call<Reply>, Failure> {
        match self {
            Request::Write(call, None) => Ok(call),
            Request::Write(..) => Err(Failure::argument("set the durability on the transaction or the batch's commit")),
            Request::Direct(_) | Request::Wait(_) => {
                Err(Failure::argument("this kind of operation cannot be part of a transaction or batch"))
            }
        }
    }
}

/// The C form of one service's operations.
pub(crate) trait Operation: Growing + Default {
    /// Builds the request, and zeroes the fields that it uses.
    fn take_request(&mut self, c: &Caller, db: &Db) -> Result<Request, Failure>;
    /// Refuses the fields that are still set.
    fn check_unused(&self) -> Result<(), Failure>;
}

pub(crate) fn check_unset<T: Default + PartialEq>(name: &str, field: &T) -> Result<(), Failure> {
    if *field == T::default() {
        return Ok(());
    }
    Err(Failure::argument(format!("{name} is set, but this kind of operation does not use it")))
}

/// Implements [`Operation::check_unused`]. It does not compile if a field is left out.
macro_rules! check_unused {
    ($($field:ident),*) => {
        fn check_unused(&self) -> Result<(), Failure> {
            let Self { struct_size: _, kind: _, $($field),* } = self;
            $($crate::service::check_unset(stringify!($field), $field)?;)*
            Ok(())
        }
    };
}
pub(crate) use check_unused;

/// Converts a number to one of the listed variants of a C enum.
macro_rules! variant {
    ($what:literal, $number:expr, [$($variant:ident),* $(,)?]) => {
        match $number {
            $(number if number == $variant as u32 => Ok($variant),)*
            number => Err(Failure::argument(format!("{number} is not a valid {}", $what))),
        }
    };
}
pub(crate) use variant;

impl corering_bytes {
    pub(crate) fn take<'c>(&mut self, c: &'c Caller, what: &'static str) -> Result<&'c [u8], Failure> {
        let corering_bytes { data, len } = take(self);
        if len > crate::engine::VALUE_LEN_MAX { c.value(data, len) } else { c.bytes(what, data, len) }
    }

    /// Null means none.
    pub(crate) fn take_optional<'c>(&mut self, c: &'c Caller, what: &'static str) -> Result<Option<&'c [u8]>, Failure> {
        (*self != corering_bytes::default()).then(|| self.take(c, what)).transpose()
    }
}

/// Zero means none.
pub(crate) fn take_time(what: &'static str, ms: &mut u64) -> Result<Option<Duration>, Failure> {
    Ok(Some(Duration::from_millis(span::checked(what, take(ms))?)).filter(|time| !time.is_zero()))
}

pub(crate) fn take_wait(wait_ms: &mut u64) -> Result<Duration, Failure> {
    Ok(span::timeout(take(wait_ms))?.unwrap_or(Duration::MAX))
}

pub(crate) fn read<O: Operation>(c: &Caller, op: *const O) -> Result<O, Failure> {
    if op.is_null() { Err(Failure::argument("op is null")) } else { c.options(op, O::default()) }
}

fn parse(c: &Caller, op: *const impl Operation, db: &Db) -> Result<Request, Failure> {
    db.check_open()?;
    let mut op = read(c, op)?;
    let request = op.take_request(c, db)?;
    op.check_unused().map(|()| request)
}

pub(crate) fn call(
    c: &Caller,
    db: *mut corering_db,
    op: *const impl Operation,
    reply: *mut corering_reply,
) -> Result<corering_status, Failure> {
    let out = c.out(reply);
    let db = using::<Arc<Db>, _>(db)?;
    let pending = parse(c, op, &db)?.start(&db.client);
    drop(db);
    let found = pending.wait()?;
    let status = found.status();
    if !reply.is_null() {
        out.set(found.publish()?);
    }
    Ok(status)
}

pub(crate) fn add_to_tx(
    c: &Caller,
    tx: *mut corering_tx,
    op: *const impl Operation,
    index: *mut usize,
) -> Result<corering_status, Failure> {
    let index = c.out(index);
    let txn = using::<Arc<Txn>, _>(tx)?;
    let call = parse(c, op, &txn.db)?.deferred()?;
    index.set(txn.lock()?.call(call)?);
    Ok(CORERING_OK)
}

pub(crate) fn add_to_batch(
    c: &Caller,
    batch: *mut corering_batch,
    op: *const impl Operation,
    index: *mut usize,
) -> Result<corering_status, Failure> {
    let index = c.out(index);
    let batch = using::<Mutex<Batch>, _>(batch)?;
    let mut batch = lock(&batch)?;
    let call = parse(c, op, &batch.db)?.deferred()?;
    index.set(batch.call(call)?);
    Ok(CORERING_OK)
}

pub(crate) fn submit(
    c: &Caller,
    queue: *mut corering_queue,
    op: *const impl Operation,
    user_data: u64,
) -> Result<corering_status, Failure> {
    let queue = using::<Queue, _>(queue)?;
    match parse(c, op, queue.db())? {
        Request::Wait(start) => queue.submit_poll(user_data, start)?,
        request => {
            let kind = corering_op_kind::CORERING_OP_SERVICE as u32;
            queue.submit(user_data, kind, |reply| Outcome::Reply(Box::new(reply)), |db| request.start(&db.client))?;
        }
    }
    Ok(CORERING_OK)
}
