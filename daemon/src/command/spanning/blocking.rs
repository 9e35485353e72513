//! Commands that block on keys of several groups. The coordinator keeps a long poll at each group,
//! and runs the command again when one reports a change.
//!
//! Guards: no wake-up is lost. A poll names versions from before the last attempt, and one atomic
//! operation compares them and joins the key's wait queue. An attempt that finds nothing leaves no
//! receipt.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use corering_engine::event::Event;
use corering_engine::runtime::{Executor, LocalFuture};
use corering_engine::{Expiry, Keys, Keyspace, Tx};
use corering_exec::attempt::{AttemptResult, ScriptAttempt};
use corering_exec::blocked_clients::{BlockRequest, WaitGuard, WaitOutcome, Waiter};
use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::exec_batch::ExecResult;
use corering_exec::key_view::{CollectionType, STREAM};
use corering_exec::wait::{Consumer, WaitDeadline};
use corering_exec::work::{Work, WorkKind};
use corering_groups::{CallError, CallResult, Groups, KeyWaits};
use corering_resp::{OwnedRequest, Request};
use futures_lite::future::{self, or};
use parking_lot::Mutex;

use super::participant::Commands;
use super::parts::is_null;
use super::{CONFLICT, UNAVAILABLE, commit, reply};
use crate::command::script_scheduler::ScriptScheduler;
use crate::command::table;
use crate::connection::Session;
use crate::connection::forwarding::batch::Requests;
use crate::connection::forwarding::wire::{Wire, wire_struct};

/// The pause after a poll has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// What a command blocks on.
pub(super) struct Wait {
    value_type: CollectionType,
    consumer: Option<Consumer>,
    until: WaitDeadline,
    /// The version of each key, or zero while it has no value of the type.
    seen: BTreeMap<Vec<u8>, u64>,
}

#[derive(Default)]
struct Poll {
    client: u64,
    keyspace: Keyspace,
    command: Requests,
    keys: Vec<Vec<u8>>,
    seen: Vec<u64>,
}

wire_struct!(Poll { client, keyspace, command, keys, seen });

impl Wait {
    pub fn of(work: Work<'_>) -> Option<Wait> {
        let WorkKind::Block(pop) = work.kind else { return None };
        let seen = work.keys.all().iter().rev().skip(pop.extra_key_count).map(|key| (key.to_vec(), 0)).collect();
        Some(Wait { value_type: pop.value_type, consumer: pop.consumer, until: pop.until, seen })
            .filter(|wait| wait.until != WaitDeadline::Now)
    }

    /// Polls all groups until one answers. Returns whether another attempt may find something.
    async fn poll(&mut self, groups: &Groups, executor: &dyn Executor, new_poll: impl Fn() -> Poll) -> Option<bool> {
        let mut polls = BTreeMap::new();
        for (key, version) in &self.seen {
            let poll = polls.entry(groups.slot_map().group_of(key)?).or_insert_with(&new_poll);
            poll.keys.push(key.clone());
            poll.seen.push(*version);
        }
        let mut first: LocalFuture<'_, _> = Box::pin(future::pending());
        for (group, poll) in polls {
            first =
                Box::pin(or(first, async move { (groups.await_keys(executor, group, poll.to_bytes()).await, poll) }));
        }
        let (answer, poll) = first.await;
        let versions = <Vec<u64> as Wire>::take(&mut &answer.ok()?[..])?;
        // Time alone lets a consumer claim entries.
        let is_news = versions != poll.seen || self.consumer.is_some();
        // A pop has found nothing only if its keys did not exist.
        if self.value_type == STREAM {
            self.seen.extend(poll.keys.into_iter().zip(versions));
        }
        Some(is_news)
    }
}

/// Runs the command once. `pinned` is `None` before the first attempt, and then has the command to repeat.
async fn try_once(
    session: &mut Session,
    request: Request<'_>,
    wait: &Wait,
    pinned: &mut Option<OwnedRequest>,
) -> Result<Response, CommandError> {
    let (receipt, repeated) = (session.ctx().receipt, RefCell::new(None));
    let body = async |session: &mut Session, attempt: &mut ScriptAttempt, scheduler: &mut ScriptScheduler| {
        if let Err(error) = scheduler.admit_again(session, request) {
            return AttemptResult::Failed(error);
        }
        let spanning = scheduler.spanning.as_mut().expect("`commit` has set it");
        let run = async {
            let response =
                spanning.run(session.ctx(), attempt, pinned.as_ref().map_or(request, OwnedRequest::request)).await?;
            session.executor.ctx.receipt = receipt.filter(|_| !is_null(&response));
            if is_null(&response) && pinned.is_some() {
                (spanning.writes, *attempt) = (false, ScriptAttempt::default());
            } else if is_null(&response) {
                // The first attempt creates the consumer.
                spanning.writes = wait.consumer.is_some();
                repeated.replace(Some(spanning.pin_last_ids(session.ctx(), attempt, request).await?));
            }
            Ok(ExecResult::Replied(response))
        };
        run.await.map_or_else(AttemptResult::Failed, AttemptResult::Done)
    };
    let mut scheduler = ScriptScheduler::start(session);
    let result = commit(session, &mut scheduler, &[], body, |result, order| order.encode_exec_result(result)).await;
    session.executor.ctx.receipt = receipt;
    if let Some(repeated) = repeated.take() {
        session.attempt.effects.continuation.insert(Box::default()).push(pinned.insert(repeated).request());
    }
    if let Some(ExecResult::Replied(response)) = result? { Ok(response) } else { Err(CONFLICT) }
}

/// A waiter that is served without taking anything.
fn passive(value_type: CollectionType, keyspace: Keyspace) -> BlockRequest {
    let take = Box::new(|_: &mut Tx<'_>, _: &[u8]| Ok((Some(Response::Null), Vec::new())));
    BlockRequest { value_type, keyspace, keys: Vec::new(), extra_keys: Vec::new(), consumer: None, take }
}

/// Makes the client known to CLIENT UNBLOCK, and to a change of its permissions.
async fn register(session: &Session, wait: &Wait) -> Result<WaitGuard, CommandError> {
    let (ctx, client) = (session.ctx(), Arc::clone(&session.connection().info));
    let guard = ctx.services.blocked_clients.new_wait(client, passive(wait.value_type, ctx.keyspace));
    let waiter = guard.handle.clone();
    let enqueue = move |tx: &mut Tx<'_>| {
        waiter.enqueue(tx);
        Ok(())
    };
    ctx.client.run(b"", ctx.write_options(Expiry::NEVER), enqueue).await?;
    Ok(guard)
}

pub(super) async fn run(session: &mut Session, request: Request<'_>, mut wait: Wait) -> CommandResult {
    let outcome = wait_until_served(session, request, &mut wait).await;
    if wait.value_type == STREAM && session.attempt.has_blocked {
        session.invalidate_again(&Vec::from_iter(wait.seen.keys().map(Vec::as_slice)));
    }
    match outcome? {
        Some(WaitOutcome::Response(response)) => return reply(session, response),
        Some(WaitOutcome::TimedOut) => session.reply().null_array(),
        None => {}
    }
    Ok(())
}

/// Returns `None` if the client or this leader is gone.
async fn wait_until_served(
    session: &mut Session,
    request: Request<'_>,
    wait: &mut Wait,
) -> Result<Option<WaitOutcome>, CommandError> {
    let (thread, groups) = (Rc::clone(session.thread()), Arc::clone(session.cluster().ok_or(UNAVAILABLE)?.groups()));
    let (client, keyspace, mut pinned, mut position) = (session.info().id, session.keyspace(), None, None);
    let deadline_ms = match wait.until {
        WaitDeadline::At(ms) => Some(ms.saturating_sub(session.attempt.waited_ms)),
        WaitDeadline::Now | WaitDeadline::Forever => None,
    };
    let new_poll = || {
        let mut poll = Poll { client, keyspace, ..Poll::default() };
        poll.command.push(request);
        poll
    };
    loop {
        let response = try_once(session, request, wait, &mut pinned).await?;
        if !is_null(&response) {
            return Ok(Some(WaitOutcome::Response(response)));
        }
        session.attempt.since_ms = session.wall_ms();
        let guard = register(session, wait).await?;
        let changed = async {
            if position.is_none() && wait.value_type != STREAM {
                let line = (keyspace, wait.value_type.name, wait.seen.keys().cloned().collect());
                position = Some(thread.shared.wait_lines.join(line).await);
            }
            loop {
                match wait.poll(&groups, &*thread.executor, new_poll).await {
                    Some(true) => return true,
                    Some(false) => {}
                    None => thread.executor.sleep(RETRY_PAUSE).await,
                }
            }
        };
        let timer =
            session.timer(deadline_ms.map(|ms| Duration::from_millis(ms.saturating_sub(session.monotonic_ms()))));
        let ended = async {
            or(timer, async { drop(guard.sleep().0.await) }).await;
            false
        };
        let Some(has_changed) = session.wait_blocked(&mut Box::pin(or(ended, changed))).await else { return Ok(None) };
        if !guard.cancel() || !has_changed {
            return Ok(guard.take_outcome().or(Some(WaitOutcome::TimedOut)));
        }
    }
}

/// Answers the polls at one leader.
pub struct Polls {
    ctx: CommandContext,
    last_waiter: AtomicU64,
    /// Ends a client's poll when its next one arrives.
    replaced: Mutex<HashMap<u64, Arc<Event>>>,
}

struct PollWaiter(u64);

impl Waiter for PollWaiter {
    fn id(&self) -> u64 {
        self.0
    }

    fn is_killed(&self) -> bool {
        false
    }
}

impl Polls {
    pub fn new(commands: &Commands) -> Polls {
        // The ids fall from the highest, so no client has one of them.
        Polls { ctx: commands.ctx.clone(), last_waiter: AtomicU64::new(u64::MAX), replaced: Mutex::default() }
    }

    /// Returns the versions of the keys when one has changed, or after `ended`.
    async fn answer(
        &self,
        poll: Arc<Poll>,
        ended: impl Future<Output = ()>,
        executor: &dyn Executor,
    ) -> Option<Vec<u64>> {
        let (ctx, request) = (&self.ctx, poll.command.iter().next()?);
        let handler = table::find_for_request(request)?.command.handler.key_handler()?;
        let Wait { value_type, consumer, .. } = Wait::of(handler(ctx, request).ok()?)?;
        let shards = poll.keys.iter().map(|key| ctx.client.owns(key).then(|| ctx.client.shard_of(key)));
        let shards = Vec::from_iter(shards.collect::<Option<BTreeSet<_>>>()?);
        let read = |guard: Option<&WaitGuard>| {
            let (poll, waiter) = (Arc::clone(&poll), guard.map(|guard| guard.handle.clone()));
            ctx.client.run_over(Keys::On(&shards), Vec::new(), ctx.write_options(Expiry::NEVER), move |tx| {
                let mut versions = Vec::new();
                for key in &poll.keys {
                    let value = tx.stored(poll.keyspace, key)?.filter(|value| value.kind == value_type.kind);
                    versions.push(value.map_or(0, |value| value.version.0));
                }
                waiter.iter().filter(|_| versions == poll.seen).for_each(|waiter| waiter.enqueue(tx));
                Ok(versions)
            })
        };
        let keys = poll.keys.iter().map(|key| key[..].into()).collect();
        let waiter = Arc::new(PollWaiter(self.last_waiter.fetch_sub(1, Ordering::Relaxed)));
        let guard = ctx
            .services
            .blocked_clients
            .new_wait(waiter, BlockRequest { keys, consumer, ..passive(value_type, poll.keyspace) });
        let versions = read(Some(&guard)).await.ok()?;
        if versions != poll.seen {
            return Some(versions);
        }
        let (woken, retry_ms) = guard.sleep();
        let due = async {
            let Some(at_ms) = retry_ms else { return future::pending().await };
            executor.sleep(Duration::from_millis(at_ms.saturating_sub(ctx.wall_ms()) + 1)).await;
        };
        or(or(ended, due), async { drop(woken.await) }).await;
        read(None).await.ok()
    }
}

impl KeyWaits for Polls {
    fn wait<'a>(
        &'a self,
        mut poll: &'a [u8],
        time: Duration,
        executor: &'a dyn Executor,
    ) -> LocalFuture<'a, CallResult> {
        Box::pin(async move {
            let (poll, replaced) = (Poll::take(&mut poll).ok_or(CallError::Unavailable)?, Arc::<Event>::default());
            let client = poll.client;
            self.replaced.lock().insert(client, Arc::clone(&replaced)).inspect(|earlier| earlier.set());
            let versions = self.answer(Arc::new(poll), or(replaced.wait(), executor.sleep(time)), executor).await;
            let mut all = self.replaced.lock();
            if all.get(&client).is_some_and(|last| Arc::ptr_eq(last, &replaced)) {
                all.remove(&client);
            }
            Ok(versions.ok_or(CallError::Unavailable)?.to_bytes())
        })
    }
}
