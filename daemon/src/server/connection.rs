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
use corering_exec::errors::{CommandError, Outcome};
use corering_resp::{Decoder, Next, Refusal, Request};
use futures_lite::future;

use super::shard::ShardServer;
use crate::command::admin::{monitor, pauses};
use crate::command::admit::{Way, admit};
use crate::command::dispatch::{Resolved, resolve};
use crate::command::rights;
use crate::command::run::{self, Left, Started};
use crate::command::spec::Flags;
use crate::command::table::{Entry, LastCommand};
use crate::command::turns::wait_for_scripts;
use crate::command::tx::multi;
use crate::connection::handle::{Connection, Phase};
use crate::connection::session::{Carried, Session};

/// The number of requests to run before yielding to other connections.
const REQUESTS_PER_TURN: usize = 128;

/// Serves a connection until it closes, or returns it for migration to another thread. `state` is
/// set if it migrated here.
pub async fn serve(
    server: Rc<ShardServer>,
    connection: Rc<Connection>,
    state: Option<Carried>,
) -> Option<(ShardId, Carried)> {
    let mut session = Session::new(Rc::clone(&server.thread), Rc::clone(&connection));
    if let Some(state) = state {
        session.carry_on(state);
    }
    let mut decoder = Decoder::new();
    let last = LastCommand::default();
    loop {
        if server.gives() && !decoder.is_midway() && session.can_leave() {
            session.flush().await;
            connection.stream.pause().await;
            if connection.stream.is_at_rest()
                && let Some(to) = server.leave()
            {
                return Some((to, session.leave()));
            }
        }
        if !session.has_early() && !receive(&server, &connection, &mut session, &mut decoder).await {
            break;
        }
        session.refresh();
        session.be_certified();
        run_all(&server, &connection, &mut session, &last, &mut decoder).await;
        if !session.output().is_at_rest() {
            session.settle().await;
        }
        session.interrupt_timing();
        if session.tracks() {
            // What it has just changed itself must not be read from its cache.
            session.hear();
        }
        session.send().await;
        if session.is_closing() || connection.info.is_killed() || server.thread.shared.hub.is_stopping() {
            break;
        }
        session.rest();
    }
    session.flush().await;
    connection.stream.say_goodbye().await;
    connection.stream.shutdown();
    None
}

/// Waits for more input. Returns false at the end of the stream.
async fn receive(server: &ShardServer, connection: &Connection, session: &mut Session, decoder: &mut Decoder) -> bool {
    let buffer = decoder.lend();
    let held = buffer.len();
    let free = buffer.capacity() - held;
    connection.info.set_buffers(held, free, 0, buffer.capacity() + session.output().capacity());
    connection.enter(Phase::Receiving, server.thread.now_ms());
    if server.thread.shared.hub.is_stopping() || connection.info.is_killed() {
        return false;
    }
    let mut receiving = pin!(connection.stream.recv(buffer));
    let (received, buffer) = loop {
        let received = async { Some(receiving.as_mut().await) };
        let told = async {
            connection.info.mailbox.heard().await;
            None
        };
        if let Some(received) = future::or(received, told).await {
            break received;
        }
        // Keep receiving: a client that writes a lot before it reads takes its messages only after
        // that input is consumed.
        let mut delivering = Box::pin(session.deliver());
        let delivered = async {
            delivering.as_mut().await;
            None
        };
        if let Some(received) = future::or(delivered, async { Some(receiving.as_mut().await) }).await {
            delivering.await;
            break received;
        }
        drop(delivering);
        if session.is_closing() || server.thread.shared.hub.is_stopping() || connection.info.is_killed() {
            return false;
        }
        connection.enter(Phase::Receiving, server.thread.now_ms());
    };
    connection.enter(Phase::Working, 0);
    match received {
        Ok(0) => false,
        Err(error) => {
            // Network errors are not logged, because they only mean that the client is gone.
            if error.kind() == ErrorKind::InvalidData {
                server.thread.shared.stats.count_ended("tls");
                tracing::warn!(client.address = %connection.info.addr, "closed a client connection after a TLS error: {error}");
            }
            false
        }
        Ok(bytes) => {
            decoder.restore(buffer, bytes);
            if connection.info.mailbox.is_rung() {
                // Messages that were queued before the requests arrived are delivered before their
                // replies.
                session.hear();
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
async fn run_all(
    server: &ShardServer,
    connection: &Connection,
    session: &mut Session,
    last: &LastCommand,
    decoder: &mut Decoder,
) {
    let mut run = 0;
    if !is_let_in(session).await {
        return;
    }
    while !session.is_closing() && !connection.info.is_killed() {
        // Prefetch only after the first request, so that a single request is not parsed twice. Keys
        // that are only written are looked up later, with their write batch.
        if run % TOGETHER == 1 && decoder.is_midway() && !last.sets() {
            expect(session, decoder);
        }
        session.desk.pipelined = run > 0;
        match decoder.next(session.limits()) {
            Ok(Next::Incomplete) => {
                let early = session.take_early();
                if early.is_empty() || !is_let_in(session).await {
                    return;
                }
                decoder.feed(&early);
                continue;
            }
            Ok(Next::Request(request)) => {
                if let Some((entry, left)) = run_at_once(server, session, last, request) {
                    // Boxed, so that the future of an idle connection stays small.
                    Box::pin(run_later(server, session, entry, request, left)).await;
                }
            }
            Ok(Next::Refused(refusal)) => {
                session.begin_command();
                multi::spoil(session);
                session.fail(&refused(refusal));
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
        run += 1;
        if run % REQUESTS_PER_TURN == 0 {
            server.thread.executor.yield_now().await;
        }
    }
}

/// Whether the requests received so far may run. If not, another node is the leader, which the
/// client finds by reconnecting.
#[inline]
async fn is_let_in(session: &mut Session) -> bool {
    if session.client().lets_in() || session.client().let_in().await.is_ok() {
        return true;
    }
    session.close_after_reply();
    false
}

/// Prefetches the keys of the next requests.
#[inline(never)]
fn expect(session: &Session, decoder: &Decoder) {
    let mut found = [&[][..]; TOGETHER];
    let count = decoder.ahead(&mut found);
    if count > 1 {
        session.client().expect(session.keyspace(), &found[..count]);
    }
}

fn refused(refusal: Refusal) -> CommandError {
    CommandError::text(match refusal {
        Refusal::Bulk { len, max } if max < corering_engine::VALUE_LEN_MAX as u64 => {
            format!("ERR the value has {len} bytes; at most {max} are allowed (client-query-buffer-limit)")
        }
        Refusal::Bulk { len, max } => format!("ERR the value has {len} bytes; at most {max} are allowed"),
        Refusal::Request { max } => {
            format!("ERR the request has more than {max} bytes (client-query-buffer-limit); split it")
        }
    })
}

/// Runs a request as far as it can without waiting. If it must wait, returns its command, and the
/// remaining work if it has started.
#[inline(always)]
fn run_at_once<'a>(
    server: &ShardServer,
    session: &mut Session,
    last: &LastCommand,
    request: Request<'a>,
) -> Option<(&'static Entry, Option<Left<'a>>)> {
    let entry = let_in(session, last, request)?;
    if !session.scripts().busy.is_open() || session.shared().pauses.is_on() {
        return Some((entry, None));
    }
    if is_kept_for_exec(session, entry, request) {
        return None;
    }
    if server.thread.together.room.is_full() {
        return Some((entry, None));
    }
    match run::start(session, entry, request) {
        Started::Ended(outcome) => {
            end(session, entry, request, outcome);
            None
        }
        Started::Waits(left) => Some((entry, Some(left))),
    }
}

/// Returns the command of a request that may run. Otherwise replies with the error.
#[inline(always)]
fn let_in(session: &mut Session, last: &LastCommand, request: Request<'_>) -> Option<&'static Entry> {
    if !session.follow_users() {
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
            session.desk.output.command = entry.index;
            let Err(error) = admit(session, entry, request, Way::Request) else { return Some(entry) };
            error
        }
        Ok(Resolved::CloseAtOnce) => {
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
fn is_kept_for_exec(session: &mut Session, entry: &'static Entry, request: Request<'_>) -> bool {
    let waits = multi::waits_for_exec(session, entry);
    if waits && let Err(error) = multi::queue(session, entry, request) {
        multi::reject(session, request, error);
    }
    waits
}

/// Runs a request that must wait for a script, a client pause or write budget, or finishes its
/// `remaining` work.
async fn run_later(
    server: &ShardServer,
    session: &mut Session,
    entry: &'static Entry,
    request: Request<'_>,
    left: Option<Left<'_>>,
) {
    let (room, mut waited) = (&server.thread.together.room, false);
    let started = if let Some(left) = left {
        Started::Waits(left)
    } else {
        if let Err(error) = wait_for_scripts(session, entry).await {
            return multi::reject(session, request, error);
        }
        if session.shared().pauses.is_on() && !pauses::pass(session, entry, request).await {
            return;
        }
        if is_kept_for_exec(session, entry, request) {
            return;
        }
        waited = room.is_full() && entry.command.flags.has(Flags::WRITE);
        if waited {
            // Holding budget while waiting for more could deadlock.
            session.settle().await;
            room.available().await;
        }
        if !is_still_admitted(session, entry, request) {
            if waited {
                room.pass_on();
            }
            return;
        }
        run::start(session, entry, request)
    };
    let outcome = match started {
        Started::Ended(outcome) => outcome,
        Started::Waits(left) => run::finish(session, entry, request, left).await,
    };
    end(session, entry, request, outcome);
    if waited {
        room.pass_on();
    }
}

/// Whether a delayed request may still run, since its user may have changed. Otherwise replies with
/// the error.
fn is_still_admitted(session: &mut Session, entry: &Entry, request: Request<'_>) -> bool {
    session.follow_users()
        && !session.is_closing()
        && rights::admit_again(session, entry, request).map_err(|error| multi::reject(session, request, error)).is_ok()
}

#[inline(always)]
fn end(session: &mut Session, entry: &Entry, request: Request<'_>, outcome: Outcome) {
    if let Err(error) = outcome {
        session.fail(&error);
    }
    monitor::note_end(session, entry, request);
}
