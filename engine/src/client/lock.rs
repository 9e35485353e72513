//! The client API for sessions and locks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::ids::{Expiry, FencingToken, Kind, SessionId, ShardId};
use corering_base::options::Durability;
use corering_base::pending::{Completer, Helper, Pending, pending};
use corering_format::hold::{SESSIONS, StoredSession, lock_ring_token, session_key};
use corering_txn::lock::deadlock::{BlockedWait, ShardWait};
use corering_txn::lock::inspect::{LockInfo, Page};
use corering_txn::lock::sessions::{LockLost, SessionInfo};
use corering_txn::lock::table::LockSpec;
use corering_txn::lock::{AskId, Grant, Mode, SessionKey, check_lease, check_mode, check_name, max_hold_ms};

use super::write::submit;
use super::{Client, WriteOptions};
use crate::receipts::RequestId;
use crate::shard::{FastPath, LockRequest, NameFilter, Released, Request, ShardCore, ShardHandle, Wait};

/// Maximum number of holders, and of waiters, that [`Client::lock_info`] reports.
const LISTED_MAX: usize = 1000;
/// Maximum number of expired sessions that are ended in one batch.
const SESSION_END_BATCH_MAX: usize = 256;
/// Maximum length of a label in bytes. Labels are meant for people.
const LABEL_MAX: usize = 256;

/// The parameters of a new session.
#[derive(Clone, Debug)]
pub struct NewSession {
    /// The session ends if it is not kept alive for this long.
    pub ttl: Duration,
    /// A description of at most 256 bytes, shown in lock and session listings.
    pub label: Vec<u8>,
}

/// The parameters of a lock request.
#[derive(Clone, Copy, Debug)]
pub struct Acquire {
    /// The session that will hold the lock.
    pub session: SessionKey,
    /// The lock mode.
    pub mode: Mode,
    /// Whether and how long to wait if the lock is not available.
    pub wait: Wait,
    /// The duration of the lease. With `None` the lock is held as long as the session lives.
    pub lease: Option<Duration>,
    /// With `None` the grant is durable before it is acknowledged, whatever the engine's level.
    ///
    /// At a weaker level, a machine crash may lose the grant. After reopening, the engine then
    /// grants no lock until the lost lease would have expired.
    pub durability: Option<Durability>,
}

/// Identifies a session's hold on a lock, to release, renew or downgrade it.
#[derive(Clone, Copy, Debug)]
pub struct LockHandle<'a> {
    /// The lock's name.
    pub name: &'a [u8],
    /// The session that holds the lock.
    pub session: SessionKey,
    /// The fencing token of the hold. `None` selects whichever hold the session has on this lock.
    pub token: Option<FencingToken>,
}

/// The position of a lock listing; see [`Client::locks`]. It can be passed around as a number, and
/// zero is the start.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LockCursor(pub u64);

impl LockCursor {
    fn new(shard: usize, position: u32) -> LockCursor {
        LockCursor((shard as u64) << 32 | u64::from(position))
    }

    fn shard(self) -> usize {
        (self.0 >> 32) as usize
    }

    fn position(self) -> u32 {
        self.0 as u32
    }
}

/// Selects the locks of a listing, and limits its size.
#[derive(Clone)]
pub struct LockFilter {
    /// Selects locks by name. It is called on shard threads and must be quick.
    pub matches: NameFilter,
    /// Maximum number of locks in one page.
    pub at_most: usize,
    /// Maximum number of holders, and of waiters, reported for each lock.
    pub shown_max: usize,
}

impl Client {
    // -- sessions

    /// Creates a session. The result is ready once the session is durable, whatever the engine's
    /// level. The session and its locks survive a restart.
    ///
    /// Fails with [`Error::InvalidArgument`] if the TTL or the label is out of range, or the
    /// database is read-only.
    pub fn create_session(&self, new: NewSession) -> Pending<SessionKey> {
        let (key, ttl_ms) = match self.new_session_key(&new) {
            Ok(drawn) => drawn,
            Err(error) => return Pending::ready(Err(error)),
        };
        let stored = StoredSession { secret: key.secret, ttl_ms, label: new.label.clone() }.encode();
        let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
        let written = self.put(SESSIONS, &session_key(key.id), &stored, options);
        let (client, label) = (self.clone(), new.label);
        written.then(move |_| {
            client.shared.sessions.add(key, ttl_ms, label, client.now_ms());
            Ok(key)
        })
    }

    /// Creates a session that does not survive a restart, unless [`Client::persist_session`] is
    /// called. It is not stored, so recovery finds its locks and ephemeral keys without a session
    /// and removes them before serving.
    ///
    /// Fails with [`Error::InvalidArgument`] on a cluster node.
    pub fn create_transient_session(&self, new: NewSession) -> Result<SessionKey> {
        if self.shared.proposer.is_some() {
            // After a failover its locks would be free while the old leader's process still relies
            // on them.
            return Err(Error::invalid("transient sessions are not supported in a cluster"));
        }
        let (key, ttl_ms) = self.new_session_key(&new)?;
        self.shared.sessions.add(key, ttl_ms, new.label, self.now_ms());
        Ok(key)
    }

    /// Stores a transient session, so that it and all that it holds survive a restart. The result
    /// is ready once that is durable. A session that is already stored is unchanged.
    pub fn persist_session(&self, session: SessionKey) -> Pending<()> {
        let (key, client) = (session_key(session.id), self.clone());
        let options = WriteOptions { durability: Some(Durability::Sync), session: Some(session), ..Default::default() };
        self.run(&key, options, move |tx| {
            // Check on the record's shard: if the session ends, that is either seen here or deletes
            // the record afterwards.
            let no_session = Error::Lock(corering_txn::lock::LockError::NoSession { id: session.id });
            let SessionInfo { ttl_ms, label, .. } = client.session(session.id).ok_or(no_session)?;
            if tx.stored(SESSIONS, &key)?.is_some() {
                return Ok(());
            }
            let stored = StoredSession { secret: session.secret, ttl_ms, label }.encode();
            tx.put(SESSIONS, &key, &stored, Kind::BYTES, Expiry::NEVER)
        })
    }

    /// Checks the options of a new session. Returns its key and its time to live in milliseconds.
    fn new_session_key(&self, new: &NewSession) -> Result<(SessionKey, u64)> {
        self.check_open()?;
        self.shared.check_writable()?;
        let ttl_ms = check_lease("a session's time to live", new.ttl)?;
        if new.label.len() > LABEL_MAX {
            return Err(Error::invalid(format!("a session's label must have at most {LABEL_MAX} bytes")));
        }
        let random = &self.shared.random;
        let secret = u128::from(random()) << 64 | u128::from(random());
        let mut id = SessionId(random());
        while self.shared.sessions.contains(id) {
            id = SessionId(random());
        }
        Ok((SessionKey { id, secret }, ttl_ms))
    }

    /// Restarts the session's TTL. Fails with [`Error::Lock`] if the session has ended.
    pub fn keep_alive(&self, session: SessionKey) -> Result<()> {
        self.check_open()?;
        self.shared.sessions.keep_alive(session, self.now_ms()).map_err(Error::Lock)
    }

    /// Ends the session, with all its holds and waits. The result is ready once that is durable.
    pub fn end_session(&self, session: SessionKey) -> Pending<()> {
        match self.check_open().and_then(|()| self.shared.sessions.check_secret(session).map_err(Error::Lock)) {
            Ok(()) => self.kill_session(session.id),
            Err(error) => Pending::ready(Err(error)),
        }
    }

    /// Like [`Client::end_session`], but without the session's secret. The caller is responsible
    /// for authorization.
    pub fn kill_session(&self, id: SessionId) -> Pending<()> {
        if let Err(error) = self.check_open().and(self.shared.check_writable()) {
            return Pending::ready(Err(error));
        }
        if !self.shared.sessions.mark_ended(id) {
            return Pending::ready(Err(Error::Lock(corering_txn::lock::LockError::NoSession { id })));
        }
        self.finish_session(id)
    }

    /// Cleans up a session that is marked as ended. The session reaper retries whatever fails now.
    pub(crate) fn finish_session(&self, id: SessionId) -> Pending<()> {
        let client = self.clone();
        // Otherwise a crash could bring the session back after another shard has passed on its lock.
        let synced = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
        let deleted = self.delete(SESSIONS, &session_key(id), synced);
        let (completer, result) = pending(None);
        let finish = move |client: &Client, ended: Result<()>| {
            match &ended {
                Ok(()) => client.shared.sessions.remove(id),
                Err(_) => client.shared.sessions.retry_end(id),
            }
            completer.complete(ended);
        };
        deleted.on_ready(move |deleted| {
            if let Err(error) = deleted {
                // A restart would bring the session back with its holds, but its waits are
                // cancelled now.
                client.submit_to_every_shard(|reply| {
                    Request::Lock(LockRequest::CancelSessionWaits { session: id, reply })
                });
                return finish(&client, Err(error));
            }
            let on_all_shards =
                client.on_every_shard(|reply| Request::Lock(LockRequest::EndSession { session: id, reply }));
            on_all_shards.on_ready(move |ended| finish(&client, ended));
        });
        result
    }

    /// Returns how many sessions to end in one batch. A batch shares its flushes, and must leave
    /// inbox capacity for other requests.
    pub(crate) fn session_end_batch_len(&self) -> usize {
        let inbox = self.shared.shards.first().map_or(0, |shard| shard.inbox_capacity());
        usize::try_from(inbox / 4).unwrap_or(SESSION_END_BATCH_MAX).clamp(1, SESSION_END_BATCH_MAX)
    }

    /// Returns the sessions that have expired or whose cleanup is incomplete. They are no longer
    /// live.
    pub(crate) fn sessions_to_end(&self) -> Vec<SessionId> {
        self.shared.sessions.take_due(self.now_ms())
    }

    pub(crate) fn next_session_due_ms(&self) -> Option<u64> {
        self.shared.sessions.next_due_ms()
    }

    /// Waits until a session is created or a lock wait begins.
    pub(crate) async fn wait_for_lock_activity(&self) {
        self.shared.sessions.wake.wait().await;
    }

    /// See [`corering_txn::lock::sessions::Sessions::watch_waits`].
    pub(crate) fn watch_waits(&self, on: bool) -> bool {
        self.shared.sessions.watch_waits(on)
    }

    /// Returns the sessions that may be deadlocked: they hold a lock that others wait for, and are
    /// waiting themselves. A shard that cannot reply now is skipped.
    pub(crate) async fn deadlock_candidates(&self) -> Result<BTreeSet<SessionId>> {
        let mut found = BTreeSet::new();
        for handle in &self.shared.shards {
            let mut from = Some(0);
            while let Some(position) = from {
                let request =
                    submit_lock_request(handle, |reply| LockRequest::DeadlockCandidates { from: position, reply });
                let Some(page) = unless_closed(request.await)? else { break };
                found.extend(page.found);
                from = page.next;
            }
        }
        Ok(found)
    }

    /// Returns what the candidates wait for, per shard. A shard that cannot reply now is skipped,
    /// so its waits count toward no cycle.
    #[doc(hidden)]
    pub async fn blocked_waits(&self, candidates: BTreeSet<SessionId>) -> Result<Vec<(ShardId, BlockedWait)>> {
        let candidates = Arc::new(candidates);
        let mut all = Vec::new();
        for handle in &self.shared.shards {
            let candidates = Arc::clone(&candidates);
            let request = submit_lock_request(handle, |reply| LockRequest::Blocked { candidates, reply });
            let blocked = unless_closed(request.await)?.unwrap_or_default();
            all.extend(blocked.into_iter().map(|blocked| (handle.view.id, blocked)));
        }
        Ok(all)
    }

    /// Aborts a wait that is part of a deadlock. Returns the lock's name if the wait still existed
    /// and was aborted.
    #[doc(hidden)]
    pub async fn abort_victim(&self, wait: ShardWait, cycle: Vec<SessionId>) -> Result<Option<Vec<u8>>> {
        let handle = &self.shared.shards[wait.shard.index()];
        let request =
            submit_lock_request(handle, |reply| LockRequest::AbortVictim { wait_id: wait.wait_id, cycle, reply });
        Ok(unless_closed(request.await)?.flatten())
    }

    /// Calls `listener` for each hold that is lost because its lease or its session has ended. The
    /// listener runs on shard threads and must be quick.
    pub fn on_lock_lost(&self, listener: impl Fn(&LockLost) + Send + Sync + 'static) {
        self.shared.sessions.listen(Box::new(listener));
    }

    /// Returns the next hold that the session lost because its lease expired or the session ended.
    /// Losses are recorded from the first call of this method or of [`Client::on_loss_ready`].
    ///
    /// Blocks for up to `at_most`, and returns `None` on timeout. Must not be called on a shard
    /// thread. Once the session has ended, all its holds are lost, and the call fails with
    /// [`crate::lock::LockError::NoSession`].
    pub fn take_loss(&self, session: SessionKey, at_most: Option<Duration>) -> Result<Option<LockLost>> {
        self.check_open()?;
        self.shared.sessions.with_losses(session, |losses| losses.take(at_most)).map_err(Error::Lock)?
    }

    /// Calls `notify` once, as soon as [`Client::take_loss`] has a result, which may be
    /// immediately. It replaces the session's previous callback.
    ///
    /// The callback may run on a shard thread. It must be quick and must not call the engine.
    pub fn on_loss_ready(&self, session: SessionKey, notify: impl FnOnce() + Send + 'static) -> Result<()> {
        self.check_open()?;
        self.shared.sessions.with_losses(session, |losses| losses.on_ready(Box::new(notify))).map_err(Error::Lock)
    }

    /// Async version of [`Client::on_loss_ready`].
    pub fn loss_ready(&self, session: SessionKey) -> Pending<()> {
        let (completer, result) = pending(None);
        match self.on_loss_ready(session, move || completer.complete(Ok(()))) {
            Ok(()) => result,
            Err(error) => Pending::ready(Err(error)),
        }
    }

    /// Whether the session is live, or its end is not committed yet. Until then it can survive a failover.
    pub fn has_session(&self, id: SessionId) -> bool {
        self.shared.sessions.contains(id)
    }

    /// Returns the number of sessions.
    pub fn session_count(&self) -> usize {
        self.shared.sessions.count()
    }

    /// Lists all live sessions.
    pub fn sessions(&self) -> Vec<SessionInfo> {
        self.shared.sessions.list(self.now_ms())
    }

    /// Describes a session, or returns `None` if it is unknown.
    pub fn session(&self, id: SessionId) -> Option<SessionInfo> {
        self.shared.sessions.info(id, self.now_ms())
    }

    // -- locks

    /// Acquires a lock. The result is ready once the lock is granted at the requested durability
    /// level, or the request has failed.
    ///
    /// Fails with [`Error::Lock`] if the lock is not granted or the session has ended, and with
    /// [`Error::InvalidArgument`] if the name, mode or lease is invalid.
    pub fn acquire(&self, name: &[u8], acquire: Acquire) -> Pending<Grant> {
        self.request_lock(name, acquire, None, None)
    }

    /// Like [`Client::acquire`], with an id by which [`Client::cancel`] can cancel the wait.
    pub fn acquire_as(&self, id: AskId, name: &[u8], acquire: Acquire) -> Pending<Grant> {
        self.request_lock(name, acquire, Some(id), None)
    }

    /// Like [`Client::acquire_as`]. The grant's commit has a [receipt](crate::receipts) for the
    /// request, if one is given.
    pub fn acquire_for(&self, request: Option<RequestId>, id: AskId, name: &[u8], acquire: Acquire) -> Pending<Grant> {
        self.request_lock(name, acquire, Some(id), request.map(Box::new))
    }

    /// Cancels a wait, which then fails with `TimedOut`.
    ///
    /// Returns false if the request was not waiting, because it has completed or is about to. In
    /// that case, check its result and release the lock if it was granted.
    pub fn cancel(&self, id: AskId, name: &[u8], session: SessionId) -> Pending<bool> {
        match self.check_open().and_then(|()| check_name(name)) {
            Ok(()) => self.submit_for_lock(name, |name, reply| LockRequest::Cancel { name, session, id, reply }),
            Err(error) => Pending::ready(Err(error)),
        }
    }

    fn request_lock(
        &self,
        name: &[u8],
        acquire: Acquire,
        id: Option<AskId>,
        receipt: Option<Box<RequestId>>,
    ) -> Pending<Grant> {
        let lease = acquire.lease.map(|lease| check_lease("a lease", lease)).transpose();
        let checked = self.check_lock(name, acquire.session);
        let checked = checked.and_then(|ttl_ms| check_mode(acquire.mode).and(lease).map(|lease_ms| (ttl_ms, lease_ms)));
        let (ttl_ms, lease_ms) = match checked {
            Ok(checked) => checked,
            Err(error) => return Pending::ready(Err(error)),
        };
        let spec = LockSpec { session: acquire.session.id, mode: acquire.mode, lease_ms };
        let (wait, level) =
            (acquire.wait, acquire.durability.filter(|_| receipt.is_none()).unwrap_or(Durability::Sync));
        let handle = self.handle_of_lock(name);
        if level != Durability::Sync {
            if let Err(error) = self.shared.root.record_unsynced_lease(max_hold_ms(ttl_ms, lease_ms)) {
                return Pending::ready(Err(error));
            }
            let fast_path = self.try_fast_path(handle, |core, make_completer| {
                core.try_acquire_fast(name, &spec, level, make_completer)
            });
            if let Some(result) = fast_path {
                return result;
            }
        }
        self.submit_for_lock(name, |name, reply| LockRequest::Acquire { name, spec, wait, level, id, receipt, reply })
    }

    /// Releases a lock. With a `durability` of `None` the engine's level applies.
    pub fn release(&self, lock: LockHandle<'_>, durability: Option<Durability>) -> Pending<Released> {
        self.release_for(None, lock, durability)
    }

    /// Like [`Client::release`], with a receipt as in [`Client::acquire_for`].
    #[inline]
    pub fn release_for(
        &self,
        request: Option<RequestId>,
        lock: LockHandle<'_>,
        durability: Option<Durability>,
    ) -> Pending<Released> {
        let (session, token, level) = (lock.session.id, lock.token, self.level_of(durability));
        if let Err(error) = self.check_lock(lock.name, lock.session) {
            return Pending::ready(Err(error));
        }
        if level != Durability::Sync && request.is_none() {
            let handle = self.handle_of_lock(lock.name);
            let name = lock.name;
            let fast_path = self.try_fast_path(handle, |core, make_completer| {
                core.try_release_fast(name, session, token, level, make_completer)
            });
            if let Some(result) = fast_path {
                return result;
            }
        }
        self.submit_for_lock(lock.name, |name, reply| LockRequest::Release {
            name,
            session,
            token,
            level,
            receipt: request.map(Box::new),
            reply,
        })
    }

    /// Converts an exclusive hold to a shared one without releasing the lock.
    pub fn downgrade(&self, lock: LockHandle<'_>, durability: Option<Durability>) -> Pending<Grant> {
        self.downgrade_for(None, lock, durability)
    }

    /// Like [`Client::downgrade`], with a receipt as in [`Client::acquire_for`].
    pub fn downgrade_for(
        &self,
        request: Option<RequestId>,
        lock: LockHandle<'_>,
        durability: Option<Durability>,
    ) -> Pending<Grant> {
        let (session, token, level) = (lock.session.id, lock.token, self.level_of(durability));
        match self.check_lock(lock.name, lock.session) {
            Ok(_) => self.submit_for_lock(lock.name, |name, reply| LockRequest::Downgrade {
                name,
                session,
                token,
                level,
                receipt: request.map(Box::new),
                reply,
            }),
            Err(error) => Pending::ready(Err(error)),
        }
    }

    /// Restarts the lease of a hold, and returns its fencing token.
    pub fn renew(&self, lock: LockHandle<'_>) -> Pending<FencingToken> {
        let (session, token) = (lock.session.id, lock.token);
        match self.check_lock(lock.name, lock.session) {
            Ok(_) => self.submit_for_lock(lock.name, |name, reply| LockRequest::Renew { name, session, token, reply }),
            Err(error) => Pending::ready(Err(error)),
        }
    }

    /// Returns up to 1000 holders and 1000 waiters of a lock, or `None` if it has neither.
    pub fn lock_info(&self, name: &[u8]) -> Pending<Option<LockInfo>> {
        self.lock_info_of(name, LISTED_MAX)
    }

    /// Like [`Client::lock_info`], with at most `shown_max` holders and `shown_max` waiters.
    pub fn lock_info_of(&self, name: &[u8], shown_max: usize) -> Pending<Option<LockInfo>> {
        match self.check_open().and_then(|()| check_name(name)) {
            Ok(()) => self.submit_for_lock(name, |name, reply| LockRequest::Info { name, shown_max, reply }),
            Err(error) => Pending::ready(Err(error)),
        }
    }

    /// Returns one page of the locks that are held or waited for, in no particular order, and the
    /// cursor of the next page. The cursor is `None` after the last page.
    ///
    /// A lock that exists during the whole listing appears exactly once. A page may be empty
    /// without being the last.
    pub fn locks(&self, from: LockCursor, filter: LockFilter) -> Pending<(Vec<LockInfo>, Option<LockCursor>)> {
        let (shard, position) = (from.shard(), from.position());
        let handle = match (self.check_open(), self.shared.shards.get(shard)) {
            (Err(error), _) => return Pending::ready(Err(error)),
            (Ok(()), None) => return Pending::ready(Ok((Vec::new(), None))),
            (Ok(()), Some(handle)) => handle,
        };
        let LockFilter { matches, at_most, shown_max } = filter;
        let list = |reply| LockRequest::List { from: position, at_most, shown_max, matches, reply };
        let after = (shard + 1 < self.shared.shards.len()).then(|| LockCursor::new(shard + 1, 0));
        submit_lock_request(handle, list).then(move |Page { found, next }| {
            Ok((found, next.map(|position| LockCursor::new(shard, position)).or(after)))
        })
    }

    /// Returns the shard that manages a lock. It is the shard of the key with the same name, except
    /// for names with stray braces.
    pub fn shard_of_lock(&self, name: &[u8]) -> ShardId {
        self.shared.ring.owner(lock_ring_token(name))
    }

    // -- internals

    /// Validates a lock name and a session. Returns the session's TTL in milliseconds.
    #[inline(always)]
    fn check_lock(&self, name: &[u8], session: SessionKey) -> Result<u64> {
        self.check_open()?;
        check_name(name)?;
        self.shared.sessions.check(session, self.now_ms()).map_err(Error::Lock)
    }

    fn handle_of_lock(&self, name: &[u8]) -> &Arc<ShardHandle> {
        &self.shared.shards[self.shard_of_lock(name).index()]
    }

    /// Tries a lock operation on the calling thread. Returns `None` if nothing was done.
    fn try_fast_path<T>(
        &self,
        handle: &Arc<ShardHandle>,
        op: impl FnOnce(&mut ShardCore, &mut dyn FnMut() -> Completer<T>) -> FastPath<T>,
    ) -> Option<Pending<T>> {
        let mut result = None;
        let mut make_completer = || {
            let (completer, pending) = pending(Some(Arc::clone(handle) as Arc<dyn Helper>));
            result = Some(pending);
            completer
        };
        match handle.in_place(|core| op(core, &mut make_completer))? {
            FastPath::Done(done) => Some(Pending::ready(Ok(done))),
            FastPath::Pending => result,
            FastPath::Unavailable => None,
        }
    }

    pub(super) fn level_of(&self, durability: Option<Durability>) -> Durability {
        durability.unwrap_or(self.shared.durability)
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.shared.clock.monotonic_ms()
    }

    fn submit_for_lock<T>(&self, name: &[u8], make: impl FnOnce(Box<[u8]>, Completer<T>) -> LockRequest) -> Pending<T> {
        submit_lock_request(self.handle_of_lock(name), |reply| make(name.into(), reply))
    }
}

/// Maps the error of a busy or stopped shard to `None`. Fails only if the engine is closing.
fn unless_closed<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(Error::Closed) => Err(Error::Closed),
        Err(_) => Ok(None),
    }
}

fn submit_lock_request<T>(handle: &Arc<ShardHandle>, make: impl FnOnce(Completer<T>) -> LockRequest) -> Pending<T> {
    let (completer, result) = pending(Some(Arc::clone(handle) as Arc<dyn Helper>));
    submit(handle, Request::Lock(make(completer)));
    result
}
