//! The life of one connection: receive, run what is complete, answer, again.
//!
//! Guards: requests are run as they come and answered in order; while their answers wait for the disk, no more than a
//! bounded amount of input is taken, which is what holds back a client that sends faster than it is served. At a node of a cluster
//! no request runs before it is known that the node still led after it came.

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

/// Requests run between two turns of other connections.
const REQUESTS_PER_TURN: usize = 128;

/// Serve a connection, which `state` is from another thread, to its end, or until another is to go on with it.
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

/// Wait for more bytes. False at the end of the stream.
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
        // A client that writes much before it reads takes its messages only once that is received.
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
            // Of what comes from the network itself there is nothing to tell: the client has gone.
            if error.kind() == ErrorKind::InvalidData {
                server.thread.shared.stats.count_ended("tls");
                tracing::warn!(client.address = %connection.info.addr, "a client is refused by TLS: {error}");
            }
            false
        }
        Ok(bytes) => {
            decoder.restore(buffer, bytes);
            if connection.info.mailbox.is_rung() {
                // What was there before the requests came is heard before their answers.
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

/// Run every request that is complete.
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
        // Behind the first: a request that came alone is not looked at twice.
        // What is only written is looked for when that is done, with all that is written together.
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
                    // On the heap, so that an idle connection does not keep room for it.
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

/// Whether all that was received so far may run. Else another node leads, which the client finds by connecting again.
#[inline]
async fn is_let_in(session: &mut Session) -> bool {
    if session.client().lets_in() || session.client().let_in().await.is_ok() {
        return true;
    }
    session.close_after_reply();
    false
}

/// Has memory bring what the next requests will look at.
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

/// Run a request as far as nothing has to be waited for. Gives its command, if something has to: with what is left of it, if it has begun.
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

/// The command of a request that may run. Any other is answered here.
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
            // Before it is judged: the log of refusals tells it.
            session.info().set_command(entry.index);
            session.desk.output.command = entry.index;
            let Err(error) = admit(session, entry, request, Way::Request) else { return Some(entry) };
            error
        }
        Ok(Resolved::CloseAtOnce) => {
            tracing::warn!(client.address = %session.info().addr, "a browser was made to send commands; its connection is closed");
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

/// Run a request that has to wait: for a script, a pause or room, or with what is `left` of it.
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
            // Whoever holds room while waiting for more of it could wait for ever.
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

/// Whether a request may run after it was held back: its user may have changed meanwhile. Any other is answered here.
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
