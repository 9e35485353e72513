//! Serves the calls of one connection on an engine.
//!
//! Guards: calls start in the order of their arrival, and only while the engine is known to lead. A
//! client's connection starts no call before all calls of its earlier one have finished.
//! Leaves to the [`Host`]: the socket, authentication and permissions.

#![allow(clippy::unit_arg)] // an empty result is encoded like any other

mod access;
mod cold_keys;
mod execute;
mod in_group;
mod locks;
pub mod open_transactions;
mod over_groups;
mod reads;
mod resume;
pub(crate) mod session;
pub(crate) mod transactions;
mod unsynced;
mod writes;

use std::collections::HashMap;
use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_lite::future::{self, or};

pub(crate) use self::access::check_fits;
pub use self::access::{Access, Need};
use self::session::Session;
use crate::engine::event::Event;
use crate::engine::replication::ReadLevel;
use crate::engine::runtime::{Executor, LocalFuture};
use crate::engine::wire::Wire;
use crate::engine::{Client, Durability, Engine, KEYSPACE_NAME_MAX, NAMED_KEYSPACES_MAX};
use crate::protocol::{
    FRAME_BYTES_MAX, Hello, NAMES_IDENTITY, NODES_NOTICE, RESOLVES_TTLS, SKIPS_DAMAGE, VERSION, Welcome, take_frame,
};
use crate::status::corering_status::*;
use crate::{Error, Result};

/// A client with calls in flight pings every second.
const SILENT_SECONDS_MAX: u32 = 10;
const STOP_MS_MAX: u32 = 500;
const STOP_SYNC_MAX: Duration = Duration::from_secs(2);
const HELLO_BYTES_MAX: usize = 1024 + NAMED_KEYSPACES_MAX * (KEYSPACE_NAME_MAX + 8);
const BUFFER_BYTES: usize = 256 << 10;
const CALLS_PER_YIELD: usize = 128;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum HostKind {
    SharedDirectory,
    /// A single server, or the leader of a cluster.
    Server,
    /// A cluster node that serves only reads with a level.
    Follower,
}

/// Whether a snapshot, cursor, load or transaction may be opened.
pub enum ObjectAdmission {
    Free,
    /// This is kept for as long as the object.
    Held(Box<dyn std::any::Any>),
    /// The call waits for the end of the connection, and is repeated on the next one.
    Closing,
}

/// The program that a connection belongs to.
pub trait Host {
    fn kind(&self) -> HostKind;
    /// Appends received bytes to the buffer, and returns their number.
    fn receive(&self, buffer: Vec<u8>) -> LocalFuture<'_, (io::Result<usize>, Vec<u8>)>;
    /// Sends the bytes, and returns a buffer for reuse.
    fn send(&self, bytes: Vec<u8>) -> LocalFuture<'_, io::Result<Vec<u8>>>;
    fn default_durability(&self) -> Durability;

    fn request_bytes_max(&self) -> usize {
        FRAME_BYTES_MAX
    }

    /// The size beyond which a multi-get is refused.
    fn reply_bytes_max(&self) -> usize {
        FRAME_BYTES_MAX
    }

    /// Whether the connection may go on. Asked before calls start and before replies are sent.
    fn is_serving(&self) -> bool {
        true
    }

    /// Whether the connection must end once its writes in flight are answered.
    fn is_stopping(&self) -> bool {
        false
    }

    /// Resolves when [`Host::is_serving`] or [`Host::is_stopping`] may have changed.
    fn changed(&self) -> LocalFuture<'_, ()> {
        Box::pin(future::pending())
    }

    fn authorize(&self, _need: Need<'_>) -> Result<()> {
        Ok(())
    }

    /// Returns a follower's replica once it is fresh enough for `level`.
    fn replica(&self, _level: ReadLevel) -> LocalFuture<'_, Option<Client>> {
        Box::pin(future::ready(None))
    }

    /// The engine's group, if it leads one of several.
    fn group(&self) -> Option<crate::groups::Group> {
        None
    }

    /// The transactions of all connections, if a network can delay their commits.
    fn open_transactions(&self) -> Option<&Arc<open_transactions::OpenTransactions>> {
        None
    }

    /// The first slots of a cluster's groups.
    fn known_groups(&self) -> Vec<u16> {
        Vec::new()
    }

    /// The addresses of a cluster's nodes, separated by spaces, unless the client has got the same before.
    fn changed_nodes(&self) -> Option<String> {
        None
    }

    /// The ids and contents of notices about what a client may expect to be different. An owner's identity is first.
    fn option_notices(&self) -> Vec<(u64, Vec<u8>)> {
        Vec::new()
    }

    /// A number that changes whenever unsynced writes may have been lost. `None` if no client survives that.
    fn failure_domain(&self) -> Option<u64> {
        None
    }

    /// Whether writes are committed soon at any level, so that a sync costs little.
    fn is_replicated(&self) -> bool {
        false
    }

    fn on_call(&self) {}

    /// A call is answered with this error.
    fn on_error(&self, _error: &Error) {}

    fn admit_object(&self) -> ObjectAdmission {
        ObjectAdmission::Free
    }

    /// The engine was poisoned.
    fn on_engine_failure(&self, _error: &crate::engine::Error) {}
}

/// What other threads share with a connection.
#[derive(Default)]
pub(crate) struct Signals {
    hang_up: Event,
    stopping: Event,
    /// It is open, and has used a level below `sync`.
    writes_below_sync: AtomicBool,
}

/// The connections of an engine by client, with their generation.
#[derive(Default)]
pub struct Clients(Mutex<HashMap<u128, (u64, Arc<Signals>)>>);

struct Registration<'a>(&'a Clients, u128);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.1);
    }
}

impl Clients {
    /// Wakes the connections of a host that is stopping. Returns whether none has writes left to sync.
    pub fn poll_stopped(&self) -> bool {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.values().for_each(|(_, signals)| signals.stopping.set());
        all.values().all(|(_, signals)| !signals.writes_below_sync.load(Relaxed))
    }

    /// Ends the client's earlier connection and waits for its calls. `None` if it has a later one.
    async fn register(&self, hello: &Hello, session: &Session) -> Option<Registration<'_>> {
        loop {
            {
                let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
                match all.get(&hello.client) {
                    Some((generation, _)) if *generation >= hello.generation => return None,
                    Some((_, signals)) => signals.hang_up.set(),
                    None => {
                        all.insert(hello.client, (hello.generation, Arc::clone(&session.signals)));
                        return Some(Registration(self, hello.client));
                    }
                }
            }
            session.executor.sleep(Duration::from_millis(1)).await;
        }
    }
}

/// Serves a connection until it ends, and then calls `close`. Returns once its calls have finished.
pub fn serve<'a>(
    host: Rc<dyn Host>,
    engine: Engine,
    executor: Rc<dyn Executor>,
    clients: &'a Clients,
    close: &'a dyn Fn(),
) -> LocalFuture<'a, ()> {
    Box::pin(async move {
        let session = Rc::new(Session::new(host, engine, executor));
        let mut registration = None;
        let run = async {
            let hello = receive_hello(&session).await?;
            registration = Some(clients.register(&hello, &session).await?);
            session.confirm_leadership().await?;
            session.durability.set(hello.durability);
            session.unconfirmed_keyspaces.borrow_mut().extend(hello.keyspaces);
            let is_follower = session.host.kind() == HostKind::Follower;
            let replica = if is_follower { session.host.replica(ReadLevel::Any).await } else { None };
            session.slots.set(replica.as_ref().unwrap_or(&session.client).slots());
            let welcome = Welcome {
                slots: session.slots.get(),
                groups: session.host.known_groups(),
                shards: replica.map_or(session.client.shard_count(), |replica| replica.shard_count()),
                durability: session.level(None)?,
                request_bytes_max: session.host.request_bytes_max().min(FRAME_BYTES_MAX),
            };
            let is_owner = session.host.kind() == HostKind::SharedDirectory;
            session.reply(if is_owner { NAMES_IDENTITY } else { RESOLVES_TTLS }, Ok(welcome.to_wire()));
            for (id, content) in session.host.option_notices() {
                session.reply(id, Ok(content));
            }
            // What these reply is sent in the same poll.
            let replies = or(
                receive_calls(&session, welcome.request_bytes_max),
                or(announce_nodes(&session), sync_often(&session)),
            );
            or(replies, send_replies(&session)).await
        };
        or(supervise(&session), async { _ = run.await }).await;
        close();
        session.signals.writes_below_sync.store(false, Relaxed);
        session.drain().await;
        drop(registration);
    })
}

/// Resolves when the connection must end.
async fn supervise(session: &Session) {
    let stopped = async {
        while session.host.is_serving() && !session.host.is_stopping() {
            let changed = or(session.host.changed(), session.signals.stopping.wait());
            or(changed, session.executor.sleep(Duration::from_secs(1))).await;
        }
        let mut can_sync = true;
        for _ in (0..STOP_MS_MAX).take_while(|_| session.host.is_serving()) {
            let timed_out = async {
                session.executor.sleep(STOP_SYNC_MAX).await;
                false
            };
            can_sync = can_sync && or(async { session.sync_writes().await.is_ok() }, timed_out).await;
            let is_synced = !can_sync || !session.has_unsynced_writes();
            let is_over = session.is_settled() && is_synced;
            // The last reply needs a moment to reach the socket.
            session.executor.sleep(Duration::from_millis(1)).await;
            if is_over {
                break;
            }
        }
    };
    let silent = async {
        while session.silent_seconds.get() < SILENT_SECONDS_MAX {
            session.executor.sleep(Duration::from_secs(1)).await;
            session.group.as_ref().inspect(|_| session.expire_spans());
            session.silent_seconds.update(|seconds| if session.has_waits() { seconds + 1 } else { 0 });
        }
    };
    or(session.signals.hang_up.wait(), or(stopped, silent)).await;
}

async fn receive(session: &Session, mut input: Vec<u8>) -> Option<Vec<u8>> {
    input.reserve(4096);
    let (received, input) = session.host.receive(input).await;
    session.silent_seconds.set(0);
    matches!(received, Ok(1..)).then_some(input)
}

async fn receive_hello(session: &Session) -> Option<Hello> {
    let mut input = Vec::new();
    loop {
        input = receive(session, input).await?;
        let Some(frame) = take_frame(&mut &input[..], HELLO_BYTES_MAX).ok()? else { continue };
        let message = if frame.starts_with(&VERSION.to_le_bytes()) {
            let Some(hello) = Hello::from_wire(frame) else {
                return Hello::from_wire(frame.strip_suffix(&[SKIPS_DAMAGE])?);
            };
            if session.host.kind() != HostKind::SharedDirectory || !session.client.skips_damaged_blocks() {
                return Some(hello);
            }
            "the directory's owner omits the keys of damaged blocks: close it, or set skip_damaged_blocks here too"
                .to_owned()
        } else {
            format!("the database's process speaks only version {VERSION} of the protocol")
        };
        session.reply(1, Err(Error::new(CORERING_ERROR_INCOMPATIBLE, message)));
        session.host.send(session.output.take()).await.ok()?;
        input.clear();
    }
}

async fn receive_calls(session: &Rc<Session>, bytes_max: usize) -> Option<()> {
    let (mut input, mut count) = (Vec::new(), 0);
    loop {
        input = receive(session, input).await?;
        session.confirm_leadership().await?;
        let mut rest = &input[..];
        while let Some(frame) = take_frame(&mut rest, bytes_max).ok()? {
            while session.output.borrow().len() > BUFFER_BYTES {
                session.output_taken.wait().await;
            }
            session.start(frame).await?;
            count += 1;
            if count % CALLS_PER_YIELD == 0 && !rest.is_empty() {
                session.executor.yield_now().await;
            }
        }
        input.drain(..input.len() - rest.len());
        if input.is_empty() {
            input.shrink_to(BUFFER_BYTES);
        }
    }
}

/// A client needs the address of a node that has joined before its own node fails.
async fn announce_nodes(session: &Session) -> Option<()> {
    loop {
        session.executor.sleep(Duration::from_secs(1)).await;
        if let Some(nodes) = session.host.changed_nodes() {
            session.reply(NODES_NOTICE, Ok(nodes.into_bytes()));
        }
    }
}

/// Leaves only the writes of the last moment in doubt after a failover.
async fn sync_often(session: &Session) -> Option<()> {
    while session.host.is_replicated() {
        session.executor.sleep(Duration::from_secs(1)).await;
        // The client's own sync reports an error.
        let _ = session.sync_writes().await;
    }
    future::pending().await
}

async fn send_replies(session: &Session) -> Option<()> {
    let mut spare = Vec::new();
    loop {
        session.await_output().await;
        spare.clear();
        let output = session.output.replace(std::mem::take(&mut spare));
        session.host.is_serving().then_some(())?;
        if output.len() <= BUFFER_BYTES {
            spare = session.host.send(output).await.ok()?;
            continue;
        }
        session.output_taken.set();
        for chunk in output.chunks(BUFFER_BYTES) {
            session.host.send(chunk.to_vec()).await.ok()?;
            session.silent_seconds.set(0);
        }
    }
}
