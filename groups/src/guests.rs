//! Lock sessions over groups. A session lives in the root group, which alone times it. A data group
//! stores it as a *guest* before its first lock or ephemeral key there.
//!
//! Guards: a guest ends only after its session's end is committed. It never comes back, because one
//! task asks the root group and acts on each answer before it asks again (law 22).

use std::time::Duration;

use corering_engine::event::Event;
use corering_engine::pending::{Completer, pending};
use corering_engine::runtime::Executor;
use corering_engine::{Client, Pending, SessionId, SessionInfo, SessionKey};
use parking_lot::Mutex;

use crate::calls::CallResult;
use crate::canary::{Canary, planted};
use crate::deadlocks::{DeadlockCall, WaitReports};
use crate::frames::Call;
use crate::tasks::timeout;
use crate::{GroupId, Groups, Leader};

/// The root group is asked less often by this much for each guest, which bounds its work.
const PAUSE_PER_GUEST: Duration = Duration::from_micros(50);
/// Guests are added and ended in batches that fit into a shard's inbox.
const BATCH_LEN: usize = 64;

type Request = (SessionKey, Completer<CallResult<()>>);
/// Each wanted session if it is live, and the guests that have ended.
type Answer = (Vec<Option<SessionInfo>>, Vec<SessionId>);

pub(crate) struct GuestRequests {
    /// Each client has at most one here. `None` once the leader has stopped.
    waiting: Mutex<Option<Vec<Request>>>,
    /// Guests to ask about before the next regular check.
    ending: Mutex<Vec<SessionId>>,
    /// The root group may have called these live, and they are not stored yet.
    admitting: Mutex<Vec<SessionId>>,
    arrived: Event,
    pub waits: Mutex<WaitReports>,
}

impl Default for GuestRequests {
    fn default() -> GuestRequests {
        let (ending, admitting, arrived, waits) = Default::default();
        GuestRequests { waiting: Mutex::new(Some(Vec::new())), ending, admitting, arrived, waits }
    }
}

impl GuestRequests {
    pub fn close(&self) {
        self.waiting.lock().take();
    }
}

impl Leader {
    /// Makes a session usable in this group, if it is live. Otherwise its use fails as on one server.
    pub async fn admit_session(&self, key: SessionKey) -> CallResult<()> {
        if self.group.is_root() || self.client.session(key.id).is_some() {
            return Ok(());
        }
        let (completer, admitted) = pending(None);
        self.guests.waiting.lock().as_mut().ok_or(crate::CallError::Unavailable)?.push((key, completer));
        self.guests.arrived.set();
        admitted.await?
    }

    /// Whether a session that has ended in the root group may still hold something here.
    pub fn has_guest(&self, id: SessionId) -> bool {
        self.guests.admitting.lock().contains(&id) || self.client.knows_session(id)
    }

    /// Asks the root group now whether a session has ended, if it is a guest here.
    pub fn check_guest(&self, id: SessionId) {
        if !self.group.is_root() && self.client.session(id).is_some() {
            self.guests.ending.lock().push(id);
            self.guests.arrived.set();
        }
    }
}

/// Answers [`Call::Sessions`] at the root group's leader.
pub(crate) async fn look_up(client: &Client, wanted: &[SessionKey], guests: &[SessionId]) -> CallResult<Answer> {
    client.let_in().await?;
    let live =
        wanted.iter().map(|key| client.session(key.id).filter(|_| client.check_session_key(*key).is_ok())).collect();
    let mut ended = Vec::new();
    for id in guests {
        if client.session(*id).is_none() && !client.is_session_stored(*id)? {
            ended.push(*id);
        }
    }
    if !ended.is_empty() {
        // Below `sync`, an end is visible before it is committed.
        client.sync().await?;
    }
    Ok((live, ended))
}

impl Groups {
    pub(crate) async fn keep_guests<T>(&self, leader: &Leader, executor: &dyn Executor) -> T {
        let (mut check_ns, mut had_waits) = (0_u64, false);
        while !leader.group.is_root() {
            let pause = Duration::from_nanos(check_ns.saturating_sub(self.now_ns()));
            timeout(executor, pause, leader.guests.arrived.wait()).await;
            let requests = leader.guests.waiting.lock().as_mut().map(std::mem::take).unwrap_or_default();
            let (wanted, waiters): (Vec<_>, Vec<_>) = requests.into_iter().unzip();
            let mut guests = std::mem::take(&mut *leader.guests.ending.lock());
            if self.now_ns() >= check_ns {
                guests = leader.client.sessions().iter().map(|session| session.id).collect();
                let pause = if guests.is_empty() {
                    self.until_tick()
                } else {
                    self.tick() + PAUSE_PER_GUEST * guests.len() as u32
                };
                check_ns = self.now_ns() + pause.as_nanos() as u64;
                let waiting = leader.client.waiting_sessions(&guests);
                if std::mem::replace(&mut had_waits, !waiting.is_empty()) || had_waits {
                    let report = Call::Deadlock(DeadlockCall::Report { group: leader.group, waiting });
                    // The next check repeats it.
                    timeout(executor, self.tick(), self.call::<()>(executor, GroupId::ROOT, report)).await;
                }
            }
            if !wanted.is_empty() || !guests.is_empty() {
                leader.guests.admitting.lock().extend(wanted.iter().map(|key| key.id));
                let result = self.update_guests(&leader.client, wanted, guests, executor).await;
                leader.guests.admitting.lock().clear();
                waiters.into_iter().for_each(|waiter| waiter.complete(Ok(result.clone())));
            }
        }
        std::future::pending().await
    }

    async fn update_guests(
        &self,
        client: &Client,
        mut wanted: Vec<SessionKey>,
        guests: Vec<SessionId>,
        executor: &dyn Executor,
    ) -> CallResult<()> {
        wanted.sort_by_key(|key| (key.id, key.secret));
        wanted.dedup();
        let call = Call::Sessions { wanted: wanted.clone(), guests: guests.clone() };
        let (live, ended): Answer = match self.call_with_retry(executor, GroupId::ROOT, call).await {
            Err(_) if planted(Canary::EndGuestsOnSilence) => (Vec::new(), guests),
            answer => answer?,
        };
        let live = Vec::from_iter(wanted.into_iter().zip(live).filter_map(|(key, info)| Some((key, info?))));
        for batch in live.chunks(BATCH_LEN) {
            Pending::all(batch.iter().map(|(key, info)| client.add_guest_session(*key, info.clone())).collect())
                .await?;
        }
        for batch in ended.chunks(BATCH_LEN) {
            // The engine retries an end that fails.
            let _ = Pending::all(batch.iter().map(|id| client.kill_session(*id)).collect()).await;
        }
        Ok(())
    }
}
