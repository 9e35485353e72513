//! Runs an operation of a message queue, saga or cache: blocking, in a transaction, in a batch or
//! through a completion queue.
//!
//! Guards: no field of an operation is silently ignored. A parser takes the fields that it uses out
//! of its copy of the operation, and whatever is left is refused.

use std::mem::take;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use corering_connect::Write;
use corering_connect::service::{CacheOp, ServiceOp};

use crate::backend::Backend::{Local, Remote};
use crate::backend::Started;
use crate::batch::{Batch, corering_batch, lock};
use crate::db::{Db, corering_db};
use crate::engine::Durability;
use crate::failure::Failure;
use crate::fork::writing;
use crate::object::using;
use crate::op::{Outcome, corering_bytes, corering_op_kind};
use crate::queue::{Queue, corering_queue};
use crate::raw::{Caller, Growing};
use crate::reply::{self, Reply, corering_reply};
use crate::span;
use crate::status::corering_status::{self, *};
use crate::transaction::{Txn, corering_tx};

/// A parsed operation.
pub(crate) struct Request<'c> {
    pub op: ServiceOp<'c>,
    pub wait: Duration,
    pub level: Option<Durability>,
}

impl<'c> Request<'c> {
    pub(crate) fn start(self, db: &Db) -> Result<Started<Reply>, Failure> {
        let Request { op, wait, level } = self;
        Ok(match db.client() {
            Local(client) => Local(op.prepare()?.start(client, wait, level).0),
            Remote(remote) => Remote(remote.service(op, wait, level)),
        })
    }

    fn deferred(self) -> Result<ServiceOp<'c>, Failure> {
        match self.level {
            None => Ok(self.op),
            Some(_) => Err(Failure::argument("set the durability on the transaction or the batch's commit")),
        }
    }
}

/// The C form of one service's operations.
pub(crate) trait Operation: Growing + Default {
    /// Builds the request, and zeroes the fields that it uses.
    fn take_request<'c>(&mut self, c: &'c Caller, db: &Db) -> Result<Request<'c>, Failure>;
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

fn parse<'c>(c: &'c Caller, op: *const impl Operation, db: &Db) -> Result<Request<'c>, Failure> {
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
    let db = writing(db)?;
    let pending = parse(c, op, &db)?.start(&db)?;
    drop(db);
    let found = pending.wait()?;
    let status = reply::status(&found);
    if !reply.is_null() {
        out.set(reply::publish(found)?);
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
    let op = parse(c, op, &txn.db)?.deferred()?;
    index.set(match txn.lock()? {
        Local(mut tx) => tx.call(op.deferred()?)?,
        Remote(tx) => tx.write(Write::Service { op })?,
    });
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
    let op = parse(c, op, &batch.db)?.deferred()?;
    index.set(batch.call(op)?);
    Ok(CORERING_OK)
}

pub(crate) fn submit(
    c: &Caller,
    queue: *mut corering_queue,
    op: *const impl Operation,
    user_data: u64,
) -> Result<corering_status, Failure> {
    let queue = using::<Queue, _>(queue)?;
    let request = parse(c, op, queue.db())?;
    if let Remote(_) = queue.db().backend {
        // An invalid operation fails here, not in its completion.
        request.op.clone().prepare()?;
    }
    if !request.wait.is_zero() || matches!(request.op, ServiceOp::Cache { op: CacheOp::Lookup { .. }, .. }) {
        return queue.submit_poll(user_data, request).map(|()| CORERING_OK);
    }
    let Request { op, wait, level } = request;
    let (kind, outcome) = (corering_op_kind::CORERING_OP_SERVICE as u32, |reply| Outcome::Reply(Box::new(reply)));
    match queue.db().client() {
        Local(client) => {
            let prepared = op.prepare()?;
            queue.submit(user_data, kind, outcome, |_| prepared.start(client, wait, level).0)?;
        }
        Remote(remote) => queue.submit(user_data, kind, outcome, |_| remote.service(op, wait, level))?,
    }
    Ok(CORERING_OK)
}
