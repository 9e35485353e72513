//! Commands, scripts and transactions on keys of several groups (docs/internals/groups.md).
//!
//! Guards: the receipt is in the commit of the decision (law 14). An attempt that fails before that
//! commit has had no effect, and runs again.
//! Leaves to `corering_groups`: the protocol. To the caller: permissions, which participants trust.

pub mod blocking;
pub mod interactive;
pub mod library;
pub mod participant;
mod parts;
pub mod receivers;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use corering_engine::Error;
use corering_engine::slots::SlotRange;
use corering_exec::attempt::{AttemptResult, ScriptAttempt};
use corering_exec::cell::Response;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::exec_batch::ExecResult;
use corering_exec::receipts::ReceiptOrder;
use corering_exec::watched::WatchedKey;
use corering_groups::{CallError, GroupId, SlotMap, Transaction};
use corering_resp::Request;

use self::participant::{Message, PartOptions};
use super::admin::pauses::wait_until_unpaused;
use super::admit::{Origin, admit, may_forward};
use super::reach::{CROSS_SLOT, Reach};
use super::script_scheduler::ScriptScheduler;
use super::services::is_barrier;
use super::spec::Flags;
use super::table::{self, CommandEntry};
use super::{permissions, run};
use crate::connection::Session;
use crate::connection::forwarding::execution::STALL_MIN;

/// After this many conflicts, an attempt first reserves its groups.
const CONFLICTS_MAX: u32 = 3;

const CONFLICT: CommandError = CommandError::fixed("TRYAGAIN the keys are held or keep changing; nothing was written");
const UNAVAILABLE: CommandError = CommandError::fixed("CLUSTERDOWN a group has no leader; nothing was written");

fn command_error(error: CallError) -> CommandError {
    match error {
        CallError::Conflict => CONFLICT,
        CallError::Unavailable => UNAVAILABLE,
        CallError::Failed(text) if text.starts_with(char::is_uppercase) => CommandError::text(text),
        CallError::Failed(text) => CommandError::from_group("ERR", &text),
    }
}

fn reply(session: &mut Session, response: Response) -> CommandResult {
    match response {
        Response::Failed(error) => Err(error),
        response => response.write(&mut session.reply()),
    }
}

/// How long a request is repeated because of conflicts and missing leaders.
pub fn wait_ms_max(session: &Session) -> u64 {
    (3 * session.settings().failover.as_millis() as u64).max(5000)
}

fn is_conflict(error: &CommandError) -> bool {
    *error == CONFLICT || error.cause().is_some_and(Error::is_lost_race)
}

/// One attempt's part in the groups other than the coordinator's.
pub struct Spanning {
    txn: Transaction,
    own: SlotRange,
    map: Arc<SlotMap>,
    writes: bool,
    /// See [`ScriptAttempt::issued_ms`].
    issued_ms: u64,
    pub options: PartOptions,
    /// The time spent on calls to other groups.
    pub waited: Duration,
}

impl Spanning {
    fn new(session: &Session) -> Result<Spanning, CommandError> {
        let (cluster, own) = session.cluster().zip(session.client().slots()).ok_or(UNAVAILABLE)?;
        let groups = Arc::clone(cluster.groups());
        let leader = session.shared().group.clone().or_else(|| groups.root_leader()).ok_or(Error::Closed)?;
        let map = Arc::clone(&groups.slot_map());
        let writer = session
            .caching()
            .filter(|it| it.tracker.mode.no_loop)
            .map(|_| session.info().id.wrapping_sub(session.id_offset()));
        Ok(Spanning {
            txn: Transaction::new(groups, leader, Rc::clone(&session.thread().executor)),
            own,
            map,
            writes: false,
            issued_ms: session.wall_ms(),
            options: PartOptions { writer, ..PartOptions::default() },
            waited: Duration::ZERO,
        })
    }

    /// Must see each command of the attempt. Returns whether it must go to [`Spanning::run`].
    pub fn takes(&mut self, entry: &CommandEntry, request: Request<'_>) -> bool {
        self.writes |= entry.command.flags.has(Flags::WRITE);
        !Reach::of(entry, request).fits(self.own)
    }

    /// Saves the round trips of an EXEC's first commands, as long as each certainly runs, and in one group.
    pub async fn run_ahead<'a>(
        &mut self,
        session: &Session,
        queued: impl Iterator<Item = (&'static CommandEntry, Request<'a>)>,
    ) -> CommandResult {
        let certain = queued.take_while(|(entry, request)| {
            entry.command.handler.key_handler().is_some()
                && !is_barrier(entry, *request)
                && may_forward(session, entry, *request).is_ok()
        });
        let placed = certain.map_while(|(entry, request)| {
            let Reach::Keys(span) = Reach::of(entry, request) else { return None };
            Some((self.slots_of(span.first).ok().filter(|slots| span.is_within(*slots))?, request))
        });
        let remote = Vec::from_iter(placed.filter(|(slots, _)| *slots != self.own));
        let messages = remote.into_iter().map(|(slots, it)| {
            (GroupId::of(slots), Message::command(session.ctx(), &self.options, self.issued_ms, it))
        });
        let started = Instant::now();
        let result = self.txn.run_ahead(messages).await;
        self.waited += started.elapsed();
        result.map_err(command_error)
    }

    /// Adds the keys of WATCH to the attempt. Returns false if one has changed.
    async fn watch(
        &mut self,
        session: &Session,
        attempt: &mut ScriptAttempt,
        watched: &[WatchedKey],
    ) -> Result<bool, CommandError> {
        let mut shares = BTreeMap::<GroupId, Vec<WatchedKey>>::new();
        for key in watched.iter().cloned() {
            if session.client().owns(key.key()) {
                session.ctx().add_watched(attempt, key);
            } else {
                shares.entry(self.map.group_of(key.key()).ok_or(UNAVAILABLE)?).or_default().push(key);
            }
        }
        let replies =
            self.send(shares.into_iter().map(|(group, keys)| (group, Message::watch(keys))).collect()).await?;
        Ok(replies.iter().all(|reply| reply == &[1]) && session.ctx().validate_attempt(attempt).await?)
    }

    async fn commit(
        mut self,
        session: &Session,
        scheduler: &mut ScriptScheduler,
        mut attempt: ScriptAttempt,
        receipt: impl FnOnce(ReceiptOrder) -> Vec<u8>,
    ) -> CommandResult {
        let started = Instant::now();
        if !self.writes {
            self.txn.validate().await.map_err(command_error)?;
        } else if let Some(decision) = self.txn.prepare().await.map_err(command_error)? {
            session.ctx().add_decision(&mut attempt, &decision.key.clone(), Box::new(move |tx| decision.write(tx)));
        }
        // The groups may have taken long to answer.
        let is_given_up = session.is_abandoned() && self.waited + started.elapsed() > STALL_MIN;
        if is_given_up || permissions::have_changed(session) || scheduler.note_pause(session, self.writes) {
            return Err(CONFLICT);
        }
        session.ctx().commit_script(attempt, receipt).await?.then(|| self.txn.committed()).ok_or(CONFLICT)
    }

    /// An error may stem from reads of different moments. It stands only if they all still hold.
    async fn confirm(&self, session: &Session, attempt: &ScriptAttempt, error: CommandError) -> CommandError {
        let may_stem_from_data =
            attempt.is_all_or_nothing || self.txn.groups().next().is_some() || error.cause().is_some();
        if is_conflict(&error) || error == UNAVAILABLE || !may_stem_from_data {
            return error;
        }
        match (self.txn.validate().await, session.ctx().validate_attempt(attempt).await) {
            (Ok(()), Ok(true)) => error,
            (_, Err(failure)) => failure.into(),
            (Err(_), _) | (_, Ok(false)) => CONFLICT,
        }
    }
}

/// Runs `body` until it commits. Returns `None` if a watched key has changed.
pub async fn commit<T>(
    session: &mut Session,
    scheduler: &mut ScriptScheduler,
    watched: &[WatchedKey],
    body: impl AsyncFn(&mut Session, &mut ScriptAttempt, &mut ScriptScheduler) -> AttemptResult<T>,
    receipt: impl Fn(&T, ReceiptOrder) -> Vec<u8>,
) -> Result<Option<T>, CommandError> {
    let (mut deadline_ms, mut conflicts, mut used) = (None, 0, BTreeSet::<GroupId>::new());
    let mut has_waited = !watched.is_empty();
    loop {
        let attempted = async {
            let (mut spanning, mut attempt) = (Spanning::new(session)?, ScriptAttempt::default());
            if conflicts >= CONFLICTS_MAX && !used.is_empty() {
                spanning.txn.reserve(used.clone()).await.map_err(command_error)?;
                spanning.issued_ms = session.wall_ms();
            }
            attempt.issued_ms = Some(spanning.issued_ms);
            if !spanning.watch(session, &mut attempt, watched).await? {
                return Ok(None);
            }
            if std::mem::take(&mut has_waited) {
                (scheduler.running_since_ms, spanning.waited) = (session.monotonic_ms(), Duration::ZERO);
            }
            scheduler.spanning = Some(spanning);
            let result = body(session, &mut attempt, scheduler).await;
            let spanning = scheduler.spanning.take().expect("the body leaves it in place");
            used.extend(spanning.txn.groups());
            if !scheduler.may_finish(session, spanning.writes || attempt.publishes)? {
                return Err(CONFLICT);
            }
            match result {
                AttemptResult::Done(value) => {
                    spanning.commit(session, scheduler, attempt, |order| receipt(&value, order)).await?;
                    Ok(Some(value))
                }
                AttemptResult::Retry(capacity) => Err(capacity.await.map_or_else(CommandError::from, |()| CONFLICT)),
                AttemptResult::Failed(error) => Err(spanning.confirm(session, &attempt, error).await),
            }
        };
        let (error, met_intent) = match attempted.await {
            Err(error) if is_conflict(&error) => (CONFLICT, error.cause().is_some()),
            Err(error) if error == UNAVAILABLE => (error, false),
            result => return result,
        };
        if scheduler.wait_out_pause(session).await? {
            deadline_ms = None;
        }
        let now_ms = session.monotonic_ms();
        let is_late = now_ms > *deadline_ms.get_or_insert(now_ms + wait_ms_max(session));
        if is_late || session.is_attempt_over() || session.is_abandoned() {
            let groups = session.cluster().map(|cluster| cluster.groups()).filter(|_| error == UNAVAILABLE);
            let down = groups.and_then(|groups| used.iter().find(|group| groups.leader_of(**group).is_none()));
            return Err(down.map_or(error, |group| {
                CommandError::text(format!("CLUSTERDOWN group {group} has no leader; nothing was written"))
            }));
        }
        conflicts = if error == CONFLICT { conflicts + 1 } else { 0 };
        if error == CONFLICT && used.is_empty() && !met_intent {
            scheduler.record_conflict(session).await;
        } else {
            (scheduler.wrote, has_waited) = (false, true);
            let bound_us = if error == CONFLICT { 1000 << conflicts.min(5) } else { 40_000 };
            session.sleep(Duration::from_micros(fastrand::u64(..bound_us))).await;
        }
        if let Some(leader) = &session.shared().group {
            leader.admit(&*session.thread().executor).await?;
        }
    }
}

/// Whether [`run_request`] must run a request whose keys are not all in this group. EXEC and scripts
/// get here from their own handlers.
pub fn runs(reach: Reach, request: Request<'_>) -> bool {
    table::find_for_request(request).is_some_and(|entry| match reach {
        Reach::Keys(_) => entry.command.handler.key_handler().is_some(),
        _ => entry.full_name.starts_with("tx."),
    })
}

pub async fn run_request(session: &mut Session, request: Request<'_>) -> CommandResult {
    let entry = table::find_for_request(request).ok_or(CROSS_SLOT)?;
    session.order_after_batches(None).await;
    session.settle().await;
    if !session.refresh_user() || session.attempt.is_lost() {
        return Ok(());
    }
    // It was made without the streams of other groups.
    session.attempt.effects.continuation = None;
    session.info().set_command(entry.index);
    session.shard_stats().inspect(|stats| stats.commands.add(1));
    if session.shared().pauses.is_active()
        && !(wait_until_unpaused(session, entry, request).await && session.refresh_user())
    {
        return Ok(());
    }
    admit(session, entry, request, Origin::Request).inspect_err(|_| run::count_rejected(session, request))?;
    let may_block = permissions::begin_wait(session, entry, request);
    let outcome = match entry.command.handler.key_handler() {
        Some(_) => {
            run::record(session, entry, request, async |session| run_on_keys(session, entry, request).await).await
        }
        None => {
            let decides = matches!(entry.command.name, "tx.commit" | "tx.prepare" | "tx.commitprepared");
            session.info().is_committing.store(decides, Ordering::SeqCst);
            let outcome = interactive::run(session, entry, request).await;
            session.info().is_committing.store(false, Ordering::SeqCst);
            outcome
        }
    };
    if may_block {
        permissions::end_wait(session, entry, request)?;
    }
    outcome
}

async fn run_on_keys(session: &mut Session, entry: &CommandEntry, request: Request<'_>) -> CommandResult {
    let handler = entry.command.handler.key_handler().ok_or(CROSS_SLOT)?;
    // Checks the arguments.
    if let Some(wait) = blocking::Wait::of(handler(session.ctx(), request)?) {
        return Box::pin(blocking::run(session, request, wait)).await;
    }
    let body = async |session: &mut Session, attempt: &mut ScriptAttempt, scheduler: &mut ScriptScheduler| {
        if let Err(error) = scheduler.admit_again(session, request) {
            return AttemptResult::Failed(error);
        }
        let spanning = scheduler.spanning.as_mut().expect("`commit` has set it");
        let response = spanning.run(session.ctx(), attempt, request).await;
        response.map(ExecResult::Replied).map_or_else(AttemptResult::Failed, AttemptResult::Done)
    };
    let mut scheduler = ScriptScheduler::start(session);
    let result = commit(session, &mut scheduler, &[], body, |result, order| order.encode_exec_result(result)).await?;
    let Some(ExecResult::Replied(response)) = result else { return Err(CONFLICT) };
    reply(session, response)
}
