//! Runs a batch at the leader, for a client of this node or of another.
//!
//! Guards: a command that an earlier attempt has applied is answered from its receipt, before any
//! check of permissions (law 16). Every other command is admitted by this node's users (law 28).

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use corering_acl::KeyTarget;
use corering_engine::receipts::{Outcome, RequestId, StoredResult};
use corering_engine::{Expiry, Keys, ShardId, TOGETHER};
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::receipts::{ReceiptOrder, storable};
use corering_exec::work::WorkKind;
use corering_groups::{Claim, Leader};
use corering_resp::Request;
use corering_types::stream::streams::pin_last_ids;

use crate::command::lock::{guard, locks};
use crate::command::permissions::required_keys;
use crate::command::reach::{Reach, lock_sessions};
use crate::command::route::{Route, writes_in_steps};
use crate::command::script;
use crate::command::spanning;
use crate::command::table::{self, CommandEntry, LastCommand};
use crate::command::tx::{multi, watches};
use crate::connection::forwarding::batch::Batch;
use crate::connection::forwarding::execution::{Attempt, STALL_MIN};
use crate::connection::{ReplyMode, Session};
use crate::server::connection::{REQUESTS_PER_YIELD, run_deferred, run_inline};

const EXPIRED: CommandError =
    CommandError::fixed("UNKNOWN the command may or may not have been executed: its receipt has expired");
const OVERTAKEN: CommandError = CommandError::fixed(
    "TRYAGAIN the command failed without effect, in a failover or because a transaction held its key",
);
const INTERRUPTED: &[u8] =
    b"-UNKNOWN a failover interrupted the command: it may have been executed in whole or in part\r\n";

/// Runs the unanswered commands of a batch. Returns `None` if this node turned out not to be the
/// leader before any of them started.
pub async fn execute(session: &mut Session, batch: &Batch) -> Option<Attempt> {
    if let Some(leader) = &session.shared().group {
        leader.admit(&*session.thread().executor).await.ok()?;
        leader.count_commands(batch.len().into());
    } else if !session.client().lets_in() {
        session.client().let_in().await.ok()?;
    }
    wait_for_subscribers(session, batch).await;
    let thread = Rc::clone(session.thread());
    let running = thread.shared.count_running(thread.shard);
    session.begin_attempt();
    let may_repeat = batch.waited_ms < spanning::wait_ms_max(session);
    let attempt = &mut session.attempt;
    (attempt.position, attempt.delivered, attempt.waited_ms) = (batch.answered, batch.answered, batch.waited_ms);
    (attempt.is_alone, attempt.is_retry, attempt.since_ms) = (batch.is_alone, batch.is_retry, batch.since_ms);
    attempt.may_have_lost_writes = batch.may_have_lost_writes;
    attempt.met_intent.set((thread.shared.group.is_some() && may_repeat).then_some(false));
    attempt.skips_messages = batch.may_have_published && !batch.is_alone;
    let reply_mode = session.swap_reply_mode(if batch.is_muted { ReplyMode::Off } else { ReplyMode::On });
    if batch.is_alone
        && let Some(request) = batch.commands.iter().find(|request| request.arg(0).eq_ignore_ascii_case(b"xread"))
        && let Some(pinned) = pin_last_ids(session.ctx(), request)
    {
        session.attempt.effects.continuation.insert(Box::default()).push(pinned.request());
    }
    if batch.is_internal {
        session.executor.capture();
    }
    let mut claim = None;
    run_commands(session, batch, &mut claim).await;
    session.executor.ctx.receipt = None;
    session.settle().await;
    drop(claim);
    if batch.is_internal && session.attempt.position == batch.answered {
        session.executor.take_captured();
    }
    session.swap_reply_mode(reply_mode);
    session.take_queue();
    drop(running);
    if session.tracks() && !session.attempt.is_lost() {
        session.drain_mailbox();
    }
    if session.remote.is_some() {
        session.deliver().await;
    } else if !session.attempt.is_lost() {
        session.attempt.delivered = session.attempt.position;
    }
    Some(session.end_attempt())
}

/// A new leader publishes nothing until the other nodes have restored their subscriptions.
async fn wait_for_subscribers(session: &Session, batch: &Batch) {
    let publishes = |entry: &CommandEntry| entry.route == Route::Publish || script::runs_script(entry);
    while session.shared().awaits_subscribers.load(Ordering::Acquire)
        && (session.ctx().notifies() || batch.all_requests().filter_map(table::find_for_request).any(publishes))
    {
        session.sleep(Duration::from_millis(2)).await;
    }
}

/// Claims the keys of the commands from `first` on, up to one that needs another group.
async fn claim_keys(session: &Session, leader: &Leader, batch: &Batch, first: u16) -> Claim {
    let mut keys = Vec::new();
    for request in (first..batch.writes_end).map(|at| batch.commands.get(at.into())) {
        let (before, Some(entry)) = (keys.len(), table::find_for_request(request)) else { continue };
        let (entry, request) = guard::inner_command(entry, request).unwrap_or((entry, request));
        keys.extend(required_keys(entry, request).map(|required| match required.target {
            KeyTarget::Key(name) | KeyTarget::Prefix(name) => name.to_vec(),
        }));
        if keys.len() > before + 1 && !keys[before..].iter().all(|key| session.client().owns(key)) {
            keys.truncate(before);
            break;
        }
    }
    leader.claim_for_pipeline(session.keyspace(), keys, &*session.thread().executor).await
}

async fn run_commands(session: &mut Session, batch: &Batch, claim: &mut Option<Claim>) {
    let mut outcomes = Vec::new();
    if batch.is_retry && batch.answered < batch.writes_end {
        match Box::pin(session.client().outcomes(batch.id, batch.writes_end, batch.since_ms)).await {
            Ok(found) => outcomes = found,
            Err(_) => return session.attempt.mark_lost(),
        }
    }
    if let Some(queued) = &batch.queued {
        multi::restore_queue(session, queued.iter());
    }
    let last = LastCommand::default();
    session.executor.pipelined = batch.len() > 1;
    for position in batch.answered..batch.len() {
        if session.is_attempt_over() || session.is_closing() || session.info().is_killed() {
            return;
        }
        if position >= batch.writes_end && usize::from(position - batch.writes_end) % TOGETHER == 0 {
            prefetch_reads(session, batch, position);
        }
        let request = batch.commands.get(position.into());
        session.executor.ctx.receipt = (position < batch.writes_end).then(|| ReceiptOrder {
            request: RequestId { batch: batch.id, position },
            is_required: position + 1 < batch.writes_end,
            protocol: session.protocol(),
        });
        let (earlier, mut admitted, mut is_spanning) = (outcomes.get(usize::from(position)), Ok(()), false);
        if let Some(slots) = session.client().slots()
            && matches!(earlier, None | Some(Outcome::NotApplied))
        {
            let reach = full_reach(session, batch, position);
            is_spanning = (slots.is_empty() || !reach.fits(slots)) && spanning::runs(reach, request);
            if !reach.of_coordinator(request).fits(slots) {
                session.attempt.is_misrouted = true;
                return;
            }
            admitted = admit_lock_sessions(session, batch, request).await;
            if is_spanning && claim.is_some() {
                session.settle().await;
                *claim = None;
            } else if !is_spanning
                && claim.is_none()
                && position + 1 < batch.writes_end
                && let Some(leader) = session.shared().group.as_ref().filter(|leader| leader.needs_claims())
            {
                let started = Instant::now();
                *claim = Some(Box::pin(claim_keys(session, leader, batch, position)).await);
                if session.is_abandoned() && started.elapsed() > STALL_MIN {
                    return session.close_after_reply();
                }
            }
        }
        let outcome = match earlier {
            _ if admitted.is_err() => admitted,
            _ if is_spanning => Box::pin(spanning::run_request(session, request)).await,
            Some(Outcome::Applied(stored)) => Box::pin(replay(session, batch, request, stored)).await,
            Some(Outcome::Unknown) => Err(EXPIRED),
            Some(Outcome::Overtaken) if uses_data(session, request) => Err(OVERTAKEN),
            _ if batch.is_alone && table::find_for_request(request).is_some_and(writes_in_steps) => {
                Box::pin(run_at_most_once(session, request)).await
            }
            None | Some(Outcome::NotApplied | Outcome::Overtaken) => {
                if let Some((entry, remaining)) = run_inline(session, &last, request) {
                    Box::pin(run_deferred(session, entry, request, remaining)).await;
                }
                Ok(())
            }
        };
        if let Err(error) = outcome {
            if batch.queued.is_some() {
                session.unwatch();
            }
            session.fail(&error);
        }
        session.attempt.position = position + 1;
        if session.output().must_settle() || session.output().is_full() {
            session.settle().await;
            Box::pin(session.deliver()).await;
        }
        if session.attempt.is_lost() {
            return;
        }
        if usize::from(position + 1) % REQUESTS_PER_YIELD == 0 {
            session.yield_now().await;
        }
    }
}

pub fn full_reach(session: &Session, batch: &Batch, position: u16) -> Reach {
    match &batch.queued {
        Some(queued) => Reach::of_exec(queued.iter(), &session.watched),
        None => Reach::of_request(batch.commands.get(position.into())),
    }
}

async fn admit_lock_sessions(session: &Session, batch: &Batch, request: Request<'_>) -> CommandResult {
    let requests = batch.queued.iter().flat_map(|queued| queued.iter()).chain([request]);
    let keys = requests
        .filter_map(|request| Some(lock_sessions(table::find_for_request(request)?, request, session.lock_session())));
    session.admit_lock_sessions(keys.flatten().collect()).await
}

fn prefetch_reads(session: &Session, batch: &Batch, from: u16) {
    let (mut keys, mut count) = ([&[][..]; TOGETHER], 0);
    for position in (from..batch.len()).take(TOGETHER) {
        keys[count] = batch.commands.get(position.into()).get(1).unwrap_or_default();
        count += 1;
    }
    if count > 1 {
        session.client().expect(session.keyspace(), &keys[..count]);
    }
}

/// Whether the reply depends on more than the request, as that to a syntax error does not.
fn uses_data(session: &Session, request: Request<'_>) -> bool {
    let handler = table::find_for_request(request).and_then(|entry| entry.command.handler.key_handler());
    handler.is_none_or(|handler| {
        handler(session.ctx(), request).is_ok_and(|work| !matches!(work.kind, WorkKind::Respond(_)))
    })
}

async fn replay(session: &mut Session, batch: &Batch, request: Request<'_>, stored: &StoredResult) -> CommandResult {
    let entry = table::find_for_request(request).ok_or(EXPIRED)?;
    session.info().set_command(entry.index);
    match entry.full_name.as_str() {
        "lock.acquire" | "lock.downgrade" => locks::reply_grant(session, stored.to_grant().ok_or(EXPIRED)?),
        "lock.release" => locks::reply_released(session, stored.to_released().ok_or(EXPIRED)?),
        "key.seq" => watches::reply_created(session, &stored.bytes, stored.version),
        "exec" => {
            session.attempt.skips_messages = batch.may_have_published;
            multi::replay(session, &stored.bytes).await?;
        }
        _ => session.reply().raw(&stored.bytes),
    }
    // This leader does not know which keys the command has read.
    if let Some(caching) = session.caching() {
        session.shared().tracking.invalidate(&caching.tracker, None, &[]);
    }
    Ok(())
}

/// Repeats a command while a transaction holds its keys, and returns its reply. A new attempt at the batch
/// could not do that: it would find the first receipt.
async fn run_past_intents(session: &mut Session, request: Request<'_>) -> Vec<u8> {
    let deadline_ms = session.monotonic_ms() + spanning::wait_ms_max(session);
    // `MIGRATE` has copied its keys by the time it meets an intent.
    let may_repeat = session.attempt.met_intent.get().is_some() && !request.arg(0).eq_ignore_ascii_case(b"migrate");
    loop {
        let may_wait = session.monotonic_ms() < deadline_ms && !session.is_abandoned();
        session.attempt.met_intent.set((may_repeat && may_wait).then_some(false));
        session.executor.capture();
        if let Some((entry, remaining)) = run_inline(session, &LastCommand::default(), request) {
            run_deferred(session, entry, request, remaining).await;
        }
        let reply = session.executor.take_captured();
        if !session.attempt.resume_after_intent() {
            return reply;
        }
        session.sleep(Duration::from_millis(2)).await;
    }
}

/// Runs a command between two receipts: an error for the case that it is interrupted, and its reply.
async fn run_at_most_once(session: &mut Session, request: Request<'_>) -> CommandResult {
    let order = session.executor.ctx.receipt.take().map(|order| ReceiptOrder { is_required: true, ..order });
    let store = |session: &Session, reply: &[u8]| {
        let (reply, options) = (storable(reply).to_vec(), session.ctx().write_options(Expiry::NEVER));
        session.client().run_over(Keys::On(&[ShardId(0)]), Vec::new(), options, move |tx| {
            order.iter().for_each(|order| order.store(tx, || reply.clone()));
            Ok(())
        })
    };
    store(session, INTERRUPTED).await?;
    let reply = run_past_intents(session, request).await;
    if !session.attempt.is_lost() && !reply.is_empty() {
        // The reply is true even if it cannot be stored.
        let _ = store(session, &reply).await;
    }
    session.reply().raw(&reply);
    Ok(())
}
