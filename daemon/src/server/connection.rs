//! The request loop of one connection: receive, execute the complete requests, reply.
//!
//! Guards: requests run in arrival order and replies are sent in that order. While replies wait for
//! the disk, only a bounded amount of input is read, which applies backpressure to a client that
//! sends faster than it is served. On a cluster node, a request runs only once the node is known to
//! have been the leader after the request arrived.

use std::io::ErrorKind;
use std::pin::pin;
use std::rc::Rc;

use corering_engine::{ShardId, TOGETHER};
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::{Decoded, Decoder, Oversized, Request};
use futures_lite::future;

use super::shard::ShardServer;
use crate::command::admin::{monitor, pauses};
use crate::command::admit::{Origin, admit};
use crate::command::dispatch::{Resolved, resolve};
use crate::command::intents;
use crate::command::permissions;
use crate::command::run::{self, Remaining, Started};
use crate::command::script_scheduler::wait_for_scripts;
use crate::command::spec::Flags;
use crate::command::table::{CommandEntry, LastCommand};
use crate::command::tx::multi;
use crate::connection::handle::{Connection, Phase};
use crate::connection::session::{MigratedSession, Session};

/// The number of requests to run before yielding to other connections.
pub const REQUESTS_PER_YIELD: usize = 128;

/// Serves a connection until it closes, or returns it for migration to another thread. `state` is
/// set if it migrated here.
pub async fn serve(
    server: Rc<ShardServer>,
    connection: Rc<Connection>,
    state: Option<MigratedSession>,
) -> Option<(ShardId, MigratedSession)> {
    let mut session = Session::new(Rc::clone(&server.thread), Rc::clone(&connection));
    if let Some(state) = state {
        session.resume(state);
    }
    let mut decoder = Decoder::new();
    let last = LastCommand::default();
    loop {
        if server.should_migrate()
            && let Some(to) = prepare_migration(&server, &mut session, &decoder).await
        {
            return Some((to, session.detach()));
        }
        if !session.has_read_ahead()
            && !receive(&server, &connection, &mut session, &mut decoder, Session::send_messages).await
        {
            break;
        }
        session.refresh_settings();
        session.authenticate_by_certificate();
        run_requests(&connection, &mut session, &last, &mut decoder).await;
        if !session.output().is_idle() {
            session.settle().await;
        }
        session.interrupt_timing();
        if session.tracks() {
            // What it has just changed itself must not be read from its cache.
            session.drain_mailbox();
        }
        session.send().await;
        if session.is_closing() || connection.info.is_killed() || server.thread.shared.services.is_stopping() {
            break;
        }
        session.shrink_buffers();
    }
    session.flush().await;
    connection.stream.send_close_notify().await;
    connection.stream.shutdown();
    None
}

/// Returns the thread to which the connection must move now, if any.
pub async fn prepare_migration(server: &ShardServer, session: &mut Session, decoder: &Decoder) -> Option<ShardId> {
    if decoder.has_partial_request() || !session.can_migrate() {
        return None;
    }
    session.flush().await;
    session.connection().stream.pause().await;
    session.connection().stream.is_idle().then(|| server.take_migration_target())?
}

/// Waits for more input, and calls `on_wake` whenever the mailbox is notified. Returns false at the
/// end of the stream.
pub async fn receive(
    server: &ShardServer,
    connection: &Connection,
    session: &mut Session,
    decoder: &mut Decoder,
    mut on_wake: impl AsyncFnMut(&mut Session),
) -> bool {
    let buffer = decoder.take_buffer();
    let buffered = buffer.len();
    let free = buffer.capacity() - buffered;
    connection.info.set_buffers(buffered, free, 0, buffer.capacity() + session.output().capacity());
    connection.set_phase(Phase::Receiving, server.thread.now_ms());
    if server.thread.shared.services.is_stopping() || connection.info.is_killed() {
        return false;
    }
    let mut receiving = pin!(connection.stream.recv(buffer));
    let (received, buffer) = loop {
        let received = async { Some(receiving.as_mut().await) };
        let notified = async {
            connection.info.mailbox.notified().await;
            None
        };
        if let Some(received) = future::or(received, notified).await {
            break received;
        }
        // Keep receiving: a client that writes a lot before it reads takes its messages only after
        // that input is consumed.
        let mut delivering = Box::pin(on_wake(session));
        let delivered = async {
            delivering.as_mut().await;
            None
        };
        if let Some(received) = future::or(delivered, async { Some(receiving.as_mut().await) }).await {
            delivering.await;
            break received;
        }
        drop(delivering);
        if session.is_closing() || server.thread.shared.services.is_stopping() || connection.info.is_killed() {
            return false;
        }
        connection.set_phase(Phase::Receiving, server.thread.now_ms());
    };
    connection.set_phase(Phase::Working, 0);
    match received {
        Ok(0) => false,
        Err(error) => {
            // Network errors are not logged, because they only mean that the client is gone.
            if error.kind() == ErrorKind::InvalidData {
                server.thread.shared.stats.count_disconnect("tls");
                tracing::warn!(client.address = %connection.info.addr, "closed a client connection after a TLS error: {error}");
            }
            false
        }
        Ok(bytes) => {
            decoder.return_buffer(buffer, bytes);
            if connection.info.mailbox.is_notified() {
                // Messages that were queued before the requests arrived are delivered before their
                // replies.
                session.drain_mailbox();
            }
            connection.info.set_active(server.thread.now_ms());
            server.count_active(connection);
            if let Some(stats) = session.shard_stats() {
                stats.receives.add(1);
                stats.input_bytes.add(bytes as u64);
            }
            true
        }
    }
}

/// Runs every complete request.
pub async fn run_requests(connection: &Connection, session: &mut Session, last: &LastCommand, decoder: &mut Decoder) {
    let mut executed = 0;
    if !confirm_leadership(session).await {
        return;
    }
    while !session.is_closing() && !connection.info.is_killed() {
        // Prefetch only after the first request, so that a single request is not parsed twice. Keys
        // that are only written are looked up later, with their write batch.
        if executed % TOGETHER == 1 && decoder.has_partial_request() && !last.is_set_or_mset() {
            prefetch_keys(session, decoder);
        }
        session.executor.pipelined = executed > 0;
        match decoder.next(session.limits()) {
            Ok(Decoded::Incomplete) => {
                let early = session.take_read_ahead();
                if early.is_empty() || !confirm_leadership(session).await {
                    return;
                }
                decoder.feed(&early);
                continue;
            }
            Ok(Decoded::Request(request)) => {
                if let Some((entry, remaining)) = run_inline(session, last, request) {
                    // Boxed, so that the future of an idle connection stays small.
                    Box::pin(run_deferred(session, entry, request, remaining)).await;
                }
            }
            Ok(Decoded::Rejected(refusal)) => {
                session.begin_command();
                multi::mark_failed(session);
                session.fail(&limit_error(refusal));
            }
            Err(error) => {
                session.settle().await;
                session.fail(&CommandError::bytes(error.message()));
                session.close_after_reply();
                return;
            }
        }
        if session.output().must_settle() || session.output().is_full() {
            decoder.free_large_request();
            session.settle().await;
            session.send().await;
        }
        executed += 1;
        if executed % REQUESTS_PER_YIELD == 0 {
            session.yield_now().await;
        }
    }
}

/// Whether the requests received so far may run. If not, another node is the leader, which the
/// client finds by reconnecting.
#[inline]
async fn confirm_leadership(session: &mut Session) -> bool {
    if session.client().lets_in() || session.client().let_in().await.is_ok() {
        return true;
    }
    session.close_after_reply();
    false
}

/// Prefetches the keys of the next requests.
#[inline(never)]
pub fn prefetch_keys(session: &Session, decoder: &Decoder) {
    let mut keys = [&[][..]; TOGETHER];
    let count = decoder.peek_keys(&mut keys);
    if count > 1 {
        session.client().expect(session.keyspace(), &keys[..count]);
    }
}

pub fn limit_error(refusal: Oversized) -> CommandError {
    CommandError::text(match refusal {
        Oversized::Bulk { len, max } if max < corering_engine::VALUE_LEN_MAX as u64 => {
            format!("ERR the value has {len} bytes; at most {max} are allowed (client-query-buffer-limit)")
        }
        Oversized::Bulk { len, max } => format!("ERR the value has {len} bytes; at most {max} are allowed"),
        Oversized::Request { max } => {
            format!("ERR the request has more than {max} bytes (client-query-buffer-limit); split it")
        }
    })
}

/// Runs a request as far as it can without waiting. If it must wait, returns its command, and the
/// remaining work if it has started.
#[inline(always)]
pub fn run_inline<'a>(
    session: &mut Session,
    last: &LastCommand,
    request: Request<'a>,
) -> Option<(&'static CommandEntry, Option<Remaining<'a>>)> {
    let entry = admit_request(session, last, request)?;
    if !session.scripts().busy.is_unblocked() || session.shared().pauses.is_active() {
        return Some((entry, None));
    }
    if queue_for_exec(session, entry, request) {
        return None;
    }
    if session.executor.batcher.write_budget.is_full() || intents::must_wait(session, entry, request) {
        return Some((entry, None));
    }
    match run::start(session, entry, request) {
        Started::Finished(outcome) => {
            finish_command(session, entry, request, outcome);
            None
        }
        Started::Pending(remaining) => Some((entry, Some(remaining))),
    }
}

/// Returns the command of a request that may run. Otherwise replies with the error.
#[inline(always)]
fn admit_request(session: &mut Session, last: &LastCommand, request: Request<'_>) -> Option<&'static CommandEntry> {
    if !session.refresh_user() {
        return None;
    }
    session.begin_command();
    if let Some(stats) = session.shard_stats() {
        stats.commands.add(1);
    }
    let error = match resolve(last, request) {
        Ok(Resolved::Run(entry)) => {
            // Set before the permission check, because the ACL log reports it.
            session.info().set_command(entry.index);
            session.executor.output.command = entry.index;
            let Err(error) = admit(session, entry, request, Origin::Request) else { return Some(entry) };
            error
        }
        Ok(Resolved::CloseConnection) => {
            tracing::warn!(client.address = %session.info().addr, "closed a connection that sent HTTP, possibly a cross-protocol attack through a browser");
            session.abandon();
            return None;
        }
        Err(error) => error,
    };
    multi::reject(session, request, error);
    None
}

#[inline(always)]
fn queue_for_exec(session: &mut Session, entry: &'static CommandEntry, request: Request<'_>) -> bool {
    let waits = multi::should_queue(session, entry);
    if waits && let Err(error) = multi::enqueue(session, entry, request) {
        multi::reject(session, request, error);
    }
    waits
}

/// Runs a request that must wait for a script, a client pause, an intent or write budget, or
/// finishes its `remaining` work.
pub async fn run_deferred(
    session: &mut Session,
    entry: &'static CommandEntry,
    request: Request<'_>,
    remaining: Option<Remaining<'_>>,
) {
    let batcher = Rc::clone(&session.executor.batcher);
    let (budget, mut waited) = (&batcher.write_budget, false);
    let started = if let Some(remaining) = remaining {
        Started::Pending(remaining)
    } else {
        if let Err(error) = wait_for_scripts(session, entry).await {
            return multi::reject(session, request, error);
        }
        loop {
            if session.shared().pauses.is_active() && !pauses::wait_until_unpaused(session, entry, request).await {
                return;
            }
            if queue_for_exec(session, entry, request) {
                return;
            }
            if !intents::must_wait(session, entry, request) {
                break;
            }
            match Box::pin(intents::wait(session, entry, request)).await {
                // A pause may have begun meanwhile.
                Ok(true) if pauses::delays(session, entry, request) => {}
                Ok(true) => break,
                Ok(false) => return,
                Err(error) => return multi::reject(session, request, error),
            }
        }
        waited = budget.is_full() && entry.command.flags.has(Flags::WRITE);
        if waited {
            // Holding budget while waiting for more could deadlock.
            session.settle().await;
            budget.available().await;
        }
        if !is_still_admitted(session, entry, request) {
            if waited {
                budget.wake_waiters();
            }
            return;
        }
        if session.tracks() {
            // An invalidation during the wait has ended the tracking of its key.
            crate::command::admin::tracking::track_reads(session, entry, request, Origin::Queued);
        }
        run::start(session, entry, request)
    };
    let outcome = match started {
        Started::Finished(outcome) => outcome,
        Started::Pending(remaining) => run::finish(session, entry, request, remaining).await,
    };
    finish_command(session, entry, request, outcome);
    if waited {
        budget.wake_waiters();
    }
}

/// Whether a delayed request may still run, since its user may have changed. Otherwise replies with
/// the error.
fn is_still_admitted(session: &mut Session, entry: &CommandEntry, request: Request<'_>) -> bool {
    session.refresh_user()
        && !session.is_closing()
        && permissions::admit_again(session, entry, request)
            .map_err(|error| multi::reject(session, request, error))
            .is_ok()
}

#[inline(always)]
fn finish_command(session: &mut Session, entry: &CommandEntry, request: Request<'_>, outcome: CommandResult) {
    if let Err(error) = outcome {
        session.fail(&error);
    }
    monitor::after_command(session, entry, request);
}
