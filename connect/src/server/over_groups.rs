//! A connection's transactions, snapshots and cursors in a cluster with several groups. Each is a
//! [`Span`]; that of a snapshot is read-only.
//!
//! Guards: a transaction ends in all groups at its timeout, and cannot commit once its outcome was reported.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use super::open_transactions::Registration;
use super::session::{Encoded, Session, encoded};
use crate::engine::pending::pending;
use crate::engine::services::barrier::Verdict;
use crate::engine::{Pending, TransactionOptions};
use crate::groups::{Group, MergedCursor, Span, is_unavailable};
use crate::protocol::{CursorOptions, Header, Request, Source, TxOp};
use crate::status::corering_status::*;
use crate::{Error, Result};

struct OpenSpan {
    /// `None` during a call.
    span: Cell<Option<Box<Span>>>,
    /// Resolves when the latest call has finished.
    last_call: Cell<Option<Pending<()>>>,
    is_snapshot: bool,
    /// Until a transaction has ended.
    registration: RefCell<Option<Registration>>,
    /// Why it has ended, if no call has reported that to the program.
    unreported: Cell<Option<Error>>,
}

impl OpenSpan {
    /// A snapshot has no registration.
    fn new(span: Span, registration: Option<Registration>) -> OpenSpan {
        OpenSpan {
            span: Cell::new(Some(Box::new(span))),
            last_call: Cell::default(),
            is_snapshot: registration.is_none(),
            registration: registration.into(),
            unreported: Cell::default(),
        }
    }

    fn put_back(&self, mut span: Box<Span>) {
        self.registration.borrow_mut().take_if(|_| !span.own_part().is_open());
        self.span.set(Some(span));
    }

    async fn finish(&self, span: &mut Span, name: Option<&[u8]>, header: Header) -> Encoded {
        self.registration
            .borrow()
            .iter()
            .try_for_each(Registration::start_commit)
            .map_err(|error| span.abort(error))?;
        encoded(span.finish(name, Some(header.receipt())).await?)
    }

    /// Runs calls one at a time, in order. Must not be cancelled.
    async fn with<T>(&self, call: impl AsyncFnOnce(&mut Span) -> Result<T>) -> Result<T> {
        let (completer, finished) = pending(None);
        if let Some(previous) = self.last_call.replace(Some(finished)) {
            previous.await?;
        }
        let mut span = self.span.take().expect("the previous call has put it back");
        let result = call(&mut span).await.map_err(|error| match error.status {
            CORERING_ERROR_CONFLICT | CORERING_ERROR_TRANSACTION_ENDED
                if self.is_snapshot && !span.own_part().is_open() =>
            {
                Error::disconnected("the snapshot or iterator ended with the leader of a group; begin a new one")
            }
            CORERING_ERROR_TRANSACTION_ENDED => self.unreported.take().unwrap_or(error),
            _ if !self.is_snapshot && is_unavailable(&error) => Error { status: CORERING_ERROR_CONFLICT, ..error },
            _ => error,
        });
        self.put_back(span);
        completer.complete(Ok(()));
        result
    }
}

struct SpanCursor {
    span: Rc<OpenSpan>,
    cursor: RefCell<MergedCursor>,
}

impl Session {
    fn open_transaction(&self, object: u64) -> Result<Rc<OpenSpan>> {
        self.object(object).map_err(|_| super::transactions::lost())
    }

    /// Ends the idle transactions that cannot commit any more. An engine takes their key locks away only
    /// for a waiter, and a commit over groups does not wait.
    pub fn expire_spans(&self) {
        for open in self.objects_of_type::<OpenSpan>().iter().filter(|open| open.registration.borrow().is_some()) {
            if let Some(mut span) = open.span.take() {
                open.unreported.set(span.check_open().err());
                open.put_back(span);
            }
        }
    }

    /// Rolls back a transaction whose cursors are still open.
    pub async fn free_span(&self, object: u64) {
        if let Some(open) = self.open_transaction(object).ok().filter(|open| !open.is_snapshot) {
            // It may have ended already.
            let _ = open.with(async |span| span.rollback()).await;
        }
    }

    pub async fn snapshot_of_all(&self, group: &Group, header: Header) -> Encoded {
        let mut span = self.own_span(group, true)?;
        let versions = span.pin_all(true).await?;
        self.insert(header.id, OpenSpan::new(span, None))?;
        encoded(versions)
    }

    pub async fn cursor_over_all(&self, group: &Group, header: Header, options: CursorOptions) -> Encoded {
        let mut span = self.own_span(group, true)?;
        span.pin_all(false).await?;
        self.add_cursor(header, Rc::new(OpenSpan::new(span, None)), options)
    }

    fn add_cursor(&self, header: Header, span: Rc<OpenSpan>, options: CursorOptions) -> Encoded {
        encoded(self.insert(header.id, SpanCursor { span, cursor: MergedCursor::new(options).into() }).map(drop)?)
    }

    pub async fn execute_on_object(&self, group: &Group, header: Header, request: Request<'_>) -> Encoded {
        match (request.source(), request) {
            (_, Request::Begin { options, late }) => {
                let options = TransactionOptions { durability: self.level(options.durability), ..options };
                let age = late.as_ref().filter(|_| !options.read_only).map(|late| late.age.as_millis() as u64);
                let age = age.map(|age| age.saturating_add(header.repeat_age_ms.unwrap_or(0)));
                let mut span = Span::begin(group, &self.executor, options)?;
                late.inspect(|late| span.own_part().adopt(late.id, late.age));
                let identity = (span.own_part().id(), span.own_part().number());
                let registration = Registration::new(&group.transactions, identity.0);
                let now_ms = self.client.clock().monotonic_ms();
                if age.is_some_and(|age| !group.transactions.knows_reports_since(now_ms.saturating_sub(age))) {
                    let message = "the transaction began before a failover or split of its group; run it again";
                    return Err(Error::new(CORERING_ERROR_CONFLICT, message));
                }
                self.insert(header.id, OpenSpan::new(span, Some(registration)))?;
                encoded(identity)
            }
            (_, Request::Page { object, page }) => {
                let Ok(open) = self.object::<SpanCursor>(object) else { return self.page(object, page).await };
                let mut cursor = open.cursor.borrow().clone();
                let mut page = open.span.with(async |span| cursor.page(span, page).await).await?;
                open.cursor.replace(cursor);
                self.redact_entries(&mut page.0);
                encoded(page)
            }
            (_, Request::Tx { object, op }) => match self.open_transaction(object) {
                Err(_) if matches!(op, TxOp::Rollback) => encoded(()),
                open => self.run_in_span(header, &*open?, op).await,
            },
            (Some(Source::Snapshot { object }), read) => self.read_span(header, self.object(object)?, read).await,
            (Some(Source::Transaction { object }), read) => {
                self.read_span(header, self.open_transaction(object)?, read).await
            }
            _ => Err(Error::malformed()),
        }
    }

    async fn read_span(&self, header: Header, open: Rc<OpenSpan>, request: Request<'_>) -> Encoded {
        let read = async |span: &mut Span| match request {
            Request::Get { keyspace, key, .. } => encoded(self.admit_value(key, span.get(keyspace, key).await?)?),
            Request::KindOf { keyspace, key, .. } => encoded(span.get(keyspace, key).await?.map(|value| value.kind)),
            Request::MultiGet { keyspace, keys, .. } => {
                encoded(self.admit_values(&keys, span.multi_get(keyspace, &keys, self.host.reply_bytes_max()).await?)?)
            }
            Request::Count { options, limit, .. } => encoded(span.count(options, limit).await?),
            Request::Estimate { range, .. } if open.is_snapshot => encoded(span.estimate(range).await?),
            Request::Cursor { options, .. } => self.add_cursor(header, Rc::clone(&open), options),
            _ => Err(Error::malformed()),
        };
        open.with(read).await
    }

    /// Repeats a short wait for key locks. A rollback gets its turn in between.
    async fn await_locks<T>(
        &self,
        header: Header,
        open: &OpenSpan,
        try_lock: impl AsyncFn(&mut Span) -> Result<Option<T>>,
    ) -> Result<T> {
        loop {
            if let Some(found) = open.with(async |span| try_lock(span).await).await? {
                return Ok(found);
            }
            self.cancellable(header, self.executor.sleep(Duration::from_micros(100))).await?;
        }
    }

    async fn run_in_span(&self, header: Header, open: &OpenSpan, op: TxOp<'_>) -> Encoded {
        if let TxOp::GetForUpdate { keyspace, key } = op {
            let found = self.await_locks(header, open, async |span| span.try_lock(keyspace, key).await).await?;
            return encoded(self.admit_value(key, found)?);
        } else if let TxOp::WaitTurn = op {
            return encoded(
                self.await_locks(header, open, async |span| Ok(span.try_turn().await?.then_some(()))).await?,
            );
        }
        // A program calls these while it handles another error, and may drop theirs.
        let undoes = matches!(op, TxOp::RollbackTo { .. } | TxOp::Release { .. });
        let run = async |span: &mut Span| match op {
            TxOp::GetForUpdate { .. } | TxOp::WaitTurn => unreachable!("these have returned"),
            TxOp::Write { write } => encoded(span.write(vec![write]).await?),
            TxOp::MayPut { .. } => encoded(span.check::<bool>(op).await?),
            TxOp::Barrier { .. } => encoded(span.check::<Verdict>(op).await?),
            TxOp::Guard { guard } => encoded(span.guard(guard).await?),
            TxOp::Savepoint => encoded(span.savepoint()?),
            TxOp::RollbackTo { savepoint } => encoded(span.rollback_to(savepoint).await?),
            TxOp::Release { savepoint } => encoded(span.release(savepoint).await?),
            TxOp::Usage => encoded(span.usage().await?),
            TxOp::Rollback if open.unreported.take().is_some() => encoded(()),
            TxOp::Rollback => encoded(span.rollback()?),
            TxOp::Commit => open.finish(span, None, header).await,
            TxOp::Prepare { name } => open.finish(span, Some(name), header).await,
        };
        let result = open.with(run).await;
        if undoes && open.registration.borrow().is_none() {
            open.unreported.set(result.as_ref().err().cloned());
        }
        result
    }
}
