//! Dispatches a call in a cluster with several groups.
//!
//! Guards: this engine runs only what concerns its own slots (law 18). A call outside a transaction
//! waits for the intents of commits over groups, and the calls of one key or lock keep their order.

use std::collections::BTreeSet;
use std::time::Duration;

use super::session::{Encoded, Session, encoded};
use crate::engine::slots::slot_of;
use crate::engine::wire::Wire;
use crate::engine::{Guard, Keyspace, ScanRange, SessionKey, TransactionOptions, WriteOptions};
use crate::groups::{Group, Query, Retries, Span, Step};
use crate::op::Op;
use crate::protocol::{Effect, FOREVER, Header, KeyspaceOp, LockOp, Request, SessionOp, Source, Write, decode_writes};
use crate::routing::slot_of_range;
use crate::status::corering_status::*;
use crate::{Error, Result};

const DELAY_POLL: Duration = Duration::from_millis(1);

impl Session {
    /// `None` stands for all slots.
    fn owns(&self, slot: Option<u16>) -> bool {
        self.slots.get().zip(slot).is_some_and(|(slots, slot)| slots.contains(slot))
    }

    pub(super) fn owns_key(&self, key: &[u8]) -> bool {
        self.owns(Some(slot_of(key)))
    }

    fn owns_range(&self, range: &ScanRange) -> bool {
        self.owns(slot_of_range(range))
    }

    pub async fn execute_in_group(&self, header: Header, bytes: &[u8]) -> Encoded {
        let decode = || Request::from_wire(bytes).ok_or_else(Error::malformed);
        let request = decode()?;
        if request.slot().is_some_and(|slot| !self.owns(Some(slot))) {
            return Err(Error::malformed());
        }
        let Some(group) = &self.group else {
            if matches!(&request, Request::MultiGet { keys, .. } if !keys.iter().all(|key| self.owns_key(key))) {
                return Err(Error::disconnected("a follower cannot read the keys of several groups"));
            }
            self.admit(&request)?;
            return self.execute_here(header, request).await;
        };
        if matches!(request, Request::Sync) {
            self.await_writes_before(header.id).await;
        }
        let is_commit = matches!(request, Request::Batch { .. } | Request::Tx { .. } | Request::Service { .. })
            && request.effect() != Effect::Read
            && (header.wait_ms == 0 || !matches!(request, Request::Service { .. }));
        self.committing.borrow_mut().extend(is_commit.then_some(header.id));
        let result = self.execute_as_leader(group, header, request, decode).await;
        self.committing.borrow_mut().remove(&header.id);
        result
    }

    async fn await_writes_before(&self, id: u64) {
        while self.committing.borrow().range(..id).next().is_some()
            || self.delayed.borrow().iter().any(|(_, earlier)| *earlier < id)
        {
            self.executor.sleep(DELAY_POLL).await;
        }
    }

    /// `decode` returns the request again, for a retry.
    async fn execute_as_leader<'a>(
        &self,
        group: &Group,
        header: Header,
        request: Request<'a>,
        decode: impl Fn() -> Result<Request<'a>>,
    ) -> Encoded {
        match (request.source(), &request) {
            (Some(Source::Snapshot { .. } | Source::Transaction { .. }), _)
            | (_, Request::Begin { .. } | Request::Tx { .. } | Request::Page { .. }) => {
                self.admit(&request)?;
                return Box::pin(self.execute_on_object(group, header, request)).await;
            }
            (
                _,
                Request::LoadPut { .. }
                | Request::LoadPrepare { .. }
                | Request::LoadCommit { .. }
                | Request::Watch { .. },
            ) => {
                if !matches!(request, Request::Watch { .. }) || header.wait_ms == 0 {
                    group.await_resolves(&*self.executor).await;
                }
                self.admit(&request)?;
                return self.execute_here(header, request).await;
            }
            _ => {}
        }
        let place = match &request {
            Request::Op { op, .. } => Some((op.key.clone(), header.id)),
            Request::Lock { name, .. } => Some((name.to_vec(), header.id)),
            _ => None,
        };
        let run = async {
            let (mut header, mut request, mut retries) = (header, request, Retries::default());
            loop {
                let error = match self.attempt(group, header, request, &retries).await {
                    Ok(reply) => return Ok(reply),
                    Err(error) => error,
                };
                self.delayed.borrow_mut().extend(place.clone());
                header = self.before_wait(header, retries.after(error, group, &*self.executor)).await?;
                self.check_serving()?;
                request = decode()?;
            }
        };
        let result: Encoded = run.await;
        place.inspect(|place| _ = self.delayed.borrow_mut().remove(place));
        // The program has no transaction to run again.
        result.map_err(
            |error| if error.status.is_lost_race() { Error { status: CORERING_ERROR_BUSY, ..error } } else { error },
        )
    }

    /// Runs `delay` to its end. Its time, and a cancellation meanwhile, count against the call's own wait.
    async fn before_wait(&self, header: Header, delay: impl Future<Output = Result<()>>) -> Result<Header> {
        let (started_ms, mut delay) = (self.client.clock().monotonic_ms(), std::pin::pin!(delay));
        let wait_ms = match self.cancellable(header, &mut delay).await {
            Err(_) => delay.await.map(|()| 0),
            Ok(done) if header.wait_ms == FOREVER => done.map(|()| FOREVER),
            Ok(done) => done.map(|()| header.wait_ms.saturating_sub(self.client.clock().monotonic_ms() - started_ms)),
        }?;
        Ok(Header { wait_ms, ..header })
    }

    /// Waits behind the delayed calls of a key or lock, and delays later ones until `place` is removed.
    async fn await_turn(&self, place: &(Vec<u8>, u64)) {
        self.delayed.borrow_mut().insert(place.clone());
        while self.delayed.borrow().range((place.0.clone(), 0)..place.clone()).next().is_some() {
            self.executor.sleep(DELAY_POLL).await;
        }
    }

    /// A call that has waited must not start on a connection that is ending.
    fn check_serving(&self) -> Result<()> {
        if self.has_ended.get() || self.host.is_stopping() { Err(Error::closed()) } else { Ok(()) }
    }

    /// A transaction for one call.
    pub(super) fn own_span(&self, group: &Group, read_only: bool) -> Result<Span> {
        let (timeout, remember) = (Duration::from_secs(1 << 32), Duration::ZERO);
        Span::begin(group, &self.executor, TransactionOptions { read_only, timeout, remember, ..Default::default() })
    }

    async fn attempt(&self, group: &Group, header: Header, request: Request<'_>, retries: &Retries) -> Encoded {
        self.admit(&request)?;
        match request {
            Request::Op { op, guards, options } => self.attempt_op(group, header, op, guards, options).await,
            Request::Get { .. } => self.execute_here(header, request).await,
            // Boxed, so that the future of a get or put stays small.
            other => Box::pin(self.attempt_other(group, header, other, retries)).await,
        }
    }

    async fn attempt_op(
        &self,
        group: &Group,
        header: Header,
        op: Op,
        guards: Vec<Guard>,
        options: WriteOptions,
    ) -> Encoded {
        let (own, foreign): (Vec<_>, Vec<_>) = guards.into_iter().partition(|guard| self.owns_key(&guard.name));
        let is_guest = options.session.is_none_or(|session| self.client.session(session.id).is_some());
        let is_held = !op.is_read() && self.client.intents().blocks_write(op.keyspace, &op.key);
        if foreign.is_empty() && is_guest && !is_held && self.delayed.borrow().is_empty() {
            return self.apply_op(header, op, own, options).await;
        }
        let place = (op.key.clone(), header.id);
        self.await_turn(&place).await;
        group.admit_sessions(options.session).await?;
        let _guarded = Box::pin(self.hold_guards(group, foreign)).await?;
        self.check_serving()?;
        if !op.is_read() && self.client.intents().blocks_write(op.keyspace, &op.key) {
            return Err(crate::engine::prepared::INTENT_CONFLICT.into());
        }
        self.delayed.borrow_mut().remove(&place);
        self.apply_op(header, op, own, options).await
    }

    /// Checks guards in other groups. Their locks are not granted anew until the result is dropped.
    async fn hold_guards(&self, group: &Group, guards: Vec<Guard>) -> Result<Option<Box<Span>>> {
        if guards.is_empty() {
            return Ok(None);
        }
        let mut span = Box::new(self.own_span(group, false)?);
        for guard in guards {
            span.guard(guard).await?;
        }
        span.prepare_others().await.map(|_| Some(span))
    }

    async fn attempt_other(&self, group: &Group, header: Header, request: Request<'_>, retries: &Retries) -> Encoded {
        match request {
            Request::MultiGet { keyspace, keys, .. } if !keys.iter().all(|key| self.owns_key(key)) => {
                let mut span = self.own_span(group, retries.is_starving())?;
                let found = span.multi_get(keyspace, &keys, self.host.reply_bytes_max()).await?;
                encoded(self.admit_values(&keys, found)?)
            }
            Request::Snapshot { .. } => self.snapshot_of_all(group, header).await,
            Request::Cursor { options, .. } if !self.owns_range(&options.range) => {
                self.cursor_over_all(group, header, options).await
            }
            Request::Count { options, limit, .. } if !self.owns_range(&options.range) => {
                let mut span = self.own_span(group, true)?;
                span.pin_all(false).await?;
                encoded(self.cancellable(header, span.count(options, limit)).await??)
            }
            Request::Estimate { range, .. } => encoded(self.own_span(group, true)?.estimate(range).await?),
            Request::Batch { writes: bytes, guards, options } => {
                let mut writes = decode_writes(bytes).collect::<Result<Vec<_>>>()?;
                let of_guards = guards.iter().map(|guard| Some(slot_of(&guard.name)));
                let slots = BTreeSet::from_iter(writes.iter().map(Write::slot).chain(of_guards));
                if writes.is_empty() || slots.iter().all(|slot| self.owns(*slot)) {
                    group.admit_sessions(writes.iter().filter_map(Write::session).chain(options.session)).await?;
                    return encoded(self.in_order(self.write_batch(header, bytes, guards, options)?).await?);
                }
                for write in &mut writes {
                    self.admit_write(write)?;
                    if let Write::Put { session, .. } | Write::Update { session, .. } = write {
                        *session = session.or(options.session);
                    }
                }
                let mut span = self.own_span(group, false)?;
                if retries.is_starving() {
                    span.reserve(slots).await?;
                }
                span.write(writes).await?;
                for guard in guards {
                    span.guard(guard).await?;
                }
                encoded(span.finish(None, Some(header.receipt())).await?)
            }
            Request::Lock { name, ref op } => {
                let session = match op {
                    LockOp::Acquire { acquire } => Some(acquire.session),
                    LockOp::Release { session, .. }
                    | LockOp::Downgrade { session, .. }
                    | LockOp::Renew { session, .. } => Some(*session),
                    LockOp::Info { .. } => None,
                };
                let place = (name.to_vec(), header.id);
                let admit = async {
                    self.await_turn(&place).await;
                    if matches!(op, LockOp::Acquire { .. }) {
                        // A prepared guard keeps its lock from being granted.
                        group.await_resolves(&*self.executor).await;
                    }
                    group.admit_sessions(session).await
                };
                let may_wait = header.wait_ms > 0;
                let header = self.before_wait(header, admit).await?;
                self.delayed.borrow_mut().remove(&place);
                // Passes on a cancellation that came before the wait.
                let cancel = async {
                    if may_wait && header.wait_ms == 0 {
                        self.cancel(header.id);
                    }
                    std::future::pending().await
                };
                futures_lite::future::or(self.execute_here(header, request), cancel).await
            }
            _ if group.leader.group.is_root() => self.attempt_at_root(group, header, request).await,
            Request::Session { .. }
            | Request::Keyspace { .. }
            | Request::CommitPrepared { .. }
            | Request::RollbackPrepared { .. } => Err(Error::malformed()),
            // These read indexes in memory, which know nothing of intents.
            Request::Service { .. } | Request::OwnerOf { .. }
                if request.effect() == Effect::Read && header.wait_ms == 0 =>
            {
                group.await_resolves(&*self.executor).await;
                self.execute_here(header, request).await
            }
            _ => self.execute_here(header, request).await,
        }
    }

    async fn attempt_at_root(&self, group: &Group, header: Header, request: Request<'_>) -> Encoded {
        let (client, executor) = (&self.client, &self.executor);
        match request {
            Request::Sync => encoded(group.ask_all::<()>(Query::Sync, executor).await.map(drop)?),
            Request::Stats { shard } => encoded(group.stats(shard, executor).await?),
            Request::Service { op, .. } => encoded(group.service(op, executor).await?),
            Request::Fate { id } => encoded(group.fate(id, executor).await?),
            Request::Prepared => encoded(group.prepared(executor).await?),
            Request::CommitPrepared { name } => encoded(group.commit_prepared(name, false, executor).await?),
            Request::RollbackPrepared { name } => encoded(group.rollback_prepared(name, executor).await?),
            Request::Session { op: SessionOp::Kill { id } } => {
                let killed = self.execute_here(header, request).await;
                if killed.as_ref().err().is_none_or(|error| error.status == CORERING_ERROR_NO_SESSION) {
                    group.confirm_session_end(id, executor).await?;
                }
                killed
            }
            Request::Session { op: SessionOp::End { session: SessionKey { id, .. } } } => {
                let ended = self.execute_here(header, request).await?;
                group.await_session_end(id, executor).await;
                Ok(ended)
            }
            Request::Keyspaces => {
                group.require_equal_catalogs()?;
                self.execute_here(header, request).await
            }
            Request::Keyspace { name, op: KeyspaceOp::Find } if client.find_keyspace(name)?.is_none() => {
                group.require_equal_catalogs()?;
                self.execute_here(header, request).await
            }
            Request::Keyspace { name, op: KeyspaceOp::Drop } => {
                encoded(self.own_span(group, false)?.change_catalog(Step::DropKeyspace { name }).await? == 1)
            }
            Request::Keyspace { name, op: op @ (KeyspaceOp::Open | KeyspaceOp::Create) } => {
                let must_be_new = matches!(op, KeyspaceOp::Create);
                if let Some(found) = client.find_keyspace(name)?.filter(|_| !must_be_new) {
                    return encoded(self.confirm_keyspace(client, found)?);
                }
                let occupied = group.ask_all::<Vec<Keyspace>>(Query::OccupiedKeyspaces, executor).await?.concat();
                let number = self
                    .own_span(group, false)?
                    .change_catalog(Step::OpenKeyspace { name, must_be_new, occupied })
                    .await?;
                encoded(self.confirm_keyspace(client, Keyspace(number as u16))?)
            }
            _ => self.execute_here(header, request).await,
        }
    }
}
