//! The registry of connections on all threads, for CLIENT LIST and CLIENT KILL.
//!
//! Guards: a connection is registered from accept to close. A killed connection runs no further
//! command and is no longer listed, even if its thread has not closed it yet.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU16, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use corering_acl::{DEFAULT_USER, LivePermissions};
use corering_cluster::notifier::Notifier;
use corering_engine::runtime::net::ShutdownHandle;
use corering_engine::{Keyspace, ShardId};
use corering_exec::blocked_clients::Waiter;
use corering_resp::Protocol;
use parking_lot::Mutex;

use super::mailbox::Mailbox;
use super::names::CommandNames;

/// Client flags. CLIENT LIST shows most of them as letters.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ClientFlags(u32);

impl ClientFlags {
    pub const NO_EVICT: ClientFlags = ClientFlags(1);
    pub const NO_TOUCH: ClientFlags = ClientFlags(2);
    pub const UNIX_SOCKET: ClientFlags = ClientFlags(4);
    pub const CLOSING: ClientFlags = ClientFlags(8);
    /// The client waits for a lock or an element.
    pub const BLOCKED: ClientFlags = ClientFlags(16);
    /// The client has tracking enabled.
    pub const TRACKING: ClientFlags = ClientFlags(32);
    pub const BROKEN_REDIRECT: ClientFlags = ClientFlags(64);
    pub const BROADCASTS: ClientFlags = ClientFlags(128);
    /// The client receives all commands.
    pub const MONITOR: ClientFlags = ClientFlags(256);
    /// The client's SCRIPT DEBUG was refused, so its next script will be refused too.
    pub const WANTS_DEBUGGER: ClientFlags = ClientFlags(1 << 16);
    /// The client is connected to another node, which forwards its commands.
    pub const FORWARDED: ClientFlags = ClientFlags(1 << 17);
    /// The client has a session at the node that leads now.
    pub const LINKED: ClientFlags = ClientFlags(1 << 18);
    /// Another client has redirected its invalidations to this one.
    pub const REDIRECT_TARGET: ClientFlags = ClientFlags(1 << 19);
    /// The client is connected to `slot-port`.
    pub const SLOT_PORT: ClientFlags = ClientFlags(1 << 20);
    /// The client has sent CLIENT ORDER SLOT.
    pub const SLOT_ORDER: ClientFlags = ClientFlags(1 << 21);
    /// The client has closed its connection while a request was stalled at a cluster node.
    pub const ABANDONED: ClientFlags = ClientFlags(1 << 25);
    /// The client has announced that its SYNC is only for an RDB file.
    pub const WANTS_SNAPSHOT: ClientFlags = ClientFlags(1 << 24);
}

/// The names that a client has set.
#[derive(Default)]
struct ClientNames {
    name: Vec<u8>,
    lib_name: Vec<u8>,
    lib_version: Vec<u8>,
    /// `None` means `default`.
    user: Option<Vec<u8>>,
}

/// A connection's state as other threads see it. Its own thread writes the numbers with relaxed
/// ordering, because they are only informational.
pub struct ClientInfo {
    pub id: u64,
    /// The thread that serves it.
    thread: AtomicU16,
    pub addr: String,
    pub laddr: String,
    connected_ms: u64,
    active_ms: AtomicU64,
    names: Mutex<ClientNames>,
    /// Returns the name of the command at an index.
    command_name: fn(u32) -> &'static str,
    flags: AtomicU32,
    killed: AtomicBool,
    /// An interactive transaction is committing over groups, which a fence on its thread does not wait for.
    pub is_committing: AtomicBool,
    keyspace: AtomicU16,
    protocol: AtomicU16,
    command: AtomicU32,
    input: AtomicU64,
    input_free: AtomicU64,
    output: AtomicU64,
    memory: AtomicU64,
    channels: AtomicUsize,
    patterns: AtomicUsize,
    shard_channels: AtomicUsize,
    watches: AtomicUsize,
    watched_keys: AtomicUsize,
    /// The id of the connection that receives its invalidations. Zero: itself. Negative: tracking
    /// is off.
    redirect: AtomicI64,
    /// Number and bytes of the commands queued for EXEC. The number is negative outside MULTI.
    queued: AtomicI64,
    queued_bytes: AtomicUsize,
    /// Out-of-band messages for the client.
    pub mailbox: Mailbox,
    pub rights: LivePermissions,
    pub socket: OnceLock<ShutdownHandle>,
}

const NO_COMMAND: u32 = u32::MAX;

impl ClientInfo {
    pub fn name(&self) -> Vec<u8> {
        self.names.lock().name.clone()
    }

    pub fn set_name(&self, name: &[u8]) {
        self.names.lock().name = name.to_vec();
    }

    pub fn user(&self) -> Vec<u8> {
        self.names.lock().user.clone().unwrap_or_else(|| DEFAULT_USER.to_vec())
    }

    pub fn set_user(&self, name: &[u8]) {
        self.names.lock().user = Some(name).filter(|name| *name != DEFAULT_USER).map(<[u8]>::to_vec);
    }

    pub fn set_lib_name(&self, name: &[u8]) {
        self.names.lock().lib_name = name.to_vec();
    }

    pub fn set_lib_version(&self, version: &[u8]) {
        self.names.lock().lib_version = version.to_vec();
    }

    pub fn set(&self, flag: ClientFlags, on: bool) {
        if on {
            self.flags.fetch_or(flag.0, Ordering::Relaxed);
        } else {
            self.flags.fetch_and(!flag.0, Ordering::Relaxed);
        }
    }

    pub fn has(&self, flag: ClientFlags) -> bool {
        self.flags.load(Ordering::Relaxed) & flag.0 != 0
    }

    pub fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.connected_ms)
    }

    /// Sets the number of keys that the client watches with WATCH.
    pub fn set_watched_keys(&self, count: usize) {
        self.watched_keys.store(count, Ordering::Relaxed);
    }

    pub fn orders_by_slot(&self) -> bool {
        self.has(ClientFlags::SLOT_ORDER) || self.has(ClientFlags::SLOT_PORT)
    }

    pub fn is_monitor(&self) -> bool {
        self.has(ClientFlags::MONITOR)
    }

    pub fn thread(&self) -> ShardId {
        ShardId(self.thread.load(Ordering::Relaxed))
    }

    /// Records the thread that now serves the connection.
    pub fn set_thread(&self, thread: ShardId) {
        self.thread.store(thread.0, Ordering::Relaxed);
    }

    /// Makes the connection's task end. See also [`Registry::kill`].
    pub fn kill(&self) {
        self.killed.store(true, Ordering::Release);
        self.mailbox.wake();
    }

    pub fn is_killed(&self) -> bool {
        self.killed.load(Ordering::Acquire)
    }

    pub fn set_keyspace(&self, keyspace: Keyspace) {
        self.keyspace.store(keyspace.0, Ordering::Relaxed);
    }

    pub fn set_protocol(&self, protocol: Protocol) {
        self.protocol.store(protocol.number() as u16, Ordering::Relaxed);
    }

    pub fn protocol(&self) -> Protocol {
        match self.protocol.load(Ordering::Relaxed) {
            3 => Protocol::Resp3,
            _ => Protocol::Resp2,
        }
    }

    /// Sets the numbers of channel, pattern and shard channel subscriptions.
    pub fn set_subscriptions(&self, [channels, patterns, shard_channels]: [usize; 3]) {
        self.channels.store(channels, Ordering::Relaxed);
        self.patterns.store(patterns, Ordering::Relaxed);
        self.shard_channels.store(shard_channels, Ordering::Relaxed);
    }

    pub fn set_watches(&self, count: usize) {
        self.watches.store(count, Ordering::Relaxed);
    }

    /// In a cluster, its task then keeps a session at the leader.
    pub fn mark_redirect_target(&self) {
        self.set(ClientFlags::REDIRECT_TARGET, true);
        self.mailbox.wake();
    }

    /// Sets the receiver of invalidations. `None` if tracking is off.
    pub fn set_redirect(&self, redirect: Option<u64>) {
        self.redirect.store(redirect.map_or(-1, |id| id as i64), Ordering::Relaxed);
    }

    /// The other connection that receives its invalidations.
    pub fn redirect_target(&self) -> Option<u64> {
        u64::try_from(self.redirect.load(Ordering::Relaxed)).ok().filter(|id| *id > 0)
    }

    pub fn set_queued(&self, queued: Option<(usize, usize)>) {
        let (count, bytes) = queued.map_or((-1, 0), |(count, bytes)| (count as i64, bytes));
        self.queued.store(count, Ordering::Relaxed);
        self.queued_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Whether the client has a subscription or a key watch.
    pub fn is_subscriber(&self) -> bool {
        self.subscriptions() + self.shard_subscriptions() > 0 || self.watches.load(Ordering::Relaxed) > 0
    }

    pub fn shard_subscriptions(&self) -> usize {
        self.shard_channels.load(Ordering::Relaxed)
    }

    pub fn subscriptions(&self) -> usize {
        self.channels.load(Ordering::Relaxed) + self.patterns.load(Ordering::Relaxed)
    }

    /// Records the latest command, by its index in the command table.
    pub fn set_command(&self, index: u32) {
        self.command.store(index, Ordering::Relaxed);
    }

    /// Whether `name` is the client's current top-level command. Commands inside an EXEC do not
    /// count.
    pub fn is_running(&self, name: &str) -> bool {
        match self.command.load(Ordering::Relaxed) {
            NO_COMMAND => false,
            index => (self.command_name)(index) == name,
        }
    }

    pub fn set_active(&self, now_ms: u64) {
        self.active_ms.store(now_ms, Ordering::Relaxed);
    }

    pub fn active_ms(&self) -> u64 {
        self.active_ms.load(Ordering::Relaxed)
    }

    /// Records buffer sizes in bytes: pending input, free input space, pending output, and total
    /// memory.
    pub fn set_buffers(&self, input: usize, input_free: usize, output: usize, memory: usize) {
        self.input.store(input as u64, Ordering::Relaxed);
        self.input_free.store(input_free as u64, Ordering::Relaxed);
        self.output.store(output as u64, Ordering::Relaxed);
        self.memory.store(memory as u64, Ordering::Relaxed);
    }

    pub fn input_bytes(&self) -> u64 {
        self.input.load(Ordering::Relaxed)
    }

    /// Total memory of the connection's buffers.
    pub fn memory_bytes(&self) -> u64 {
        self.memory.load(Ordering::Relaxed)
    }

    pub fn output_bytes(&self) -> u64 {
        self.output.load(Ordering::Relaxed)
    }

    /// The connection's line in CLIENT LIST.
    pub fn list_line(&self, now_ms: u64) -> String {
        let names = self.names.lock();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let seconds = |since: u64| now_ms.saturating_sub(since) / 1000;
        let mut flags = String::new();
        if self.is_monitor() {
            flags.push('O');
        }
        if self.is_subscriber() {
            flags.push('P');
        }
        let queued = self.queued.load(Ordering::Relaxed);
        if queued >= 0 {
            flags.push('x');
        }
        for (flag, letter) in [
            (ClientFlags::BLOCKED, 'b'),
            (ClientFlags::TRACKING, 't'),
            (ClientFlags::BROKEN_REDIRECT, 'R'),
            (ClientFlags::BROADCASTS, 'B'),
            (ClientFlags::CLOSING, 'c'),
            (ClientFlags::UNIX_SOCKET, 'U'),
            (ClientFlags::NO_EVICT, 'e'),
            (ClientFlags::NO_TOUCH, 'T'),
        ] {
            if self.has(flag) {
                flags.push(letter);
            }
        }
        if flags.is_empty() {
            flags.push('N');
        }
        let command = match self.command.load(Ordering::Relaxed) {
            NO_COMMAND => "NULL",
            index => (self.command_name)(index),
        };
        let mut list_line = String::new();
        let _ = write!(
            list_line,
            "id={} addr={} laddr={} fd=-1 name={} age={} idle={} flags={flags} db={} sub={} psub={} ssub={} multi={queued} \
             watch={} qbuf={} qbuf-free={} argv-mem=0 multi-mem={} rbs=0 rbp=0 obl={} oll=0 omem=0 tot-mem={} events=r cmd={command} \
             user={} redir={} resp={} lib-name={} lib-ver={}",
            self.id,
            self.addr,
            self.laddr,
            text(&names.name),
            seconds(self.connected_ms),
            seconds(self.active_ms()),
            self.keyspace.load(Ordering::Relaxed),
            self.channels.load(Ordering::Relaxed),
            self.patterns.load(Ordering::Relaxed),
            self.shard_subscriptions(),
            self.watched_keys.load(Ordering::Relaxed),
            self.input_bytes(),
            self.input_free.load(Ordering::Relaxed),
            self.queued_bytes.load(Ordering::Relaxed),
            self.output_bytes(),
            self.memory.load(Ordering::Relaxed),
            text(names.user.as_deref().unwrap_or(DEFAULT_USER)),
            self.redirect.load(Ordering::Relaxed),
            self.protocol.load(Ordering::Relaxed),
            text(&names.lib_name),
            text(&names.lib_version),
        );
        list_line
    }
}

impl Waiter for ClientInfo {
    fn id(&self) -> u64 {
        self.id
    }

    fn is_killed(&self) -> bool {
        ClientInfo::is_killed(self) || self.rights.is_wait_revoked()
    }
}

type Clients = HashMap<u64, Arc<ClientInfo>>;

pub struct Registry {
    names: CommandNames,
    /// Connections, striped by id, so that threads that accept at the same time rarely contend.
    stripes: Vec<Mutex<Clients>>,
    /// One per shard. Wakes the housekeeping task of the shard's thread.
    wakers: Vec<Notifier>,
    last_id: AtomicU64,
    count: AtomicUsize,
    is_closing: AtomicBool,
}

impl Registry {
    pub fn new(shards: u16, names: CommandNames) -> Registry {
        Registry {
            names,
            stripes: (0..shards.max(1)).map(|_| Mutex::default()).collect(),
            wakers: (0..shards).map(|_| Notifier::default()).collect(),
            last_id: AtomicU64::new(0),
            count: AtomicUsize::new(0),
            is_closing: AtomicBool::new(false),
        }
    }

    /// Tells the connections that the process stops, although the engines that serve them still run.
    pub fn begin_close(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
    }

    pub fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    fn stripe_of(&self, id: u64) -> &Mutex<Clients> {
        &self.stripes[id as usize % self.stripes.len()]
    }

    /// Number of connections.
    pub fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Registers a new connection on `thread`. Returns `None` if there are already `max`
    /// connections.
    pub fn register(
        &self,
        thread: ShardId,
        addr: String,
        laddr: String,
        now_ms: u64,
        max: usize,
    ) -> Option<Arc<ClientInfo>> {
        if self.count.fetch_add(1, Ordering::Relaxed) >= max {
            self.count.fetch_sub(1, Ordering::Relaxed);
            return None;
        }
        let info = self.new_client(self.last_id.fetch_add(1, Ordering::Relaxed) + 1, thread, addr, laddr, now_ms);
        self.stripe_of(info.id).lock().insert(info.id, Arc::clone(&info));
        Some(info)
    }

    /// Registers the client of another node, unless it is still registered. It does not count as a
    /// connection.
    pub fn register_forwarded(&self, info: &Arc<ClientInfo>) -> bool {
        info.set(ClientFlags::FORWARDED, true);
        Arc::ptr_eq(self.stripe_of(info.id).lock().entry(info.id).or_insert_with(|| Arc::clone(info)), info)
    }

    /// Gives later connections ids above this one.
    pub fn skip_ids_to(&self, id: u64) {
        self.last_id.fetch_max(id, Ordering::Relaxed);
    }

    /// Creates a client that is not registered.
    pub fn new_client(&self, id: u64, thread: ShardId, addr: String, laddr: String, now_ms: u64) -> Arc<ClientInfo> {
        Arc::new(ClientInfo {
            id,
            thread: AtomicU16::new(thread.0),
            addr,
            laddr,
            connected_ms: now_ms,
            active_ms: AtomicU64::new(now_ms),
            names: Mutex::default(),
            command_name: self.names.name_at,
            flags: AtomicU32::new(0),
            killed: AtomicBool::new(false),
            keyspace: AtomicU16::new(0),
            protocol: AtomicU16::new(2),
            command: AtomicU32::new(NO_COMMAND),
            input: AtomicU64::new(0),
            input_free: AtomicU64::new(0),
            output: AtomicU64::new(0),
            memory: AtomicU64::new(0),
            channels: AtomicUsize::new(0),
            patterns: AtomicUsize::new(0),
            shard_channels: AtomicUsize::new(0),
            watches: AtomicUsize::new(0),
            watched_keys: AtomicUsize::new(0),
            redirect: AtomicI64::new(-1),
            queued: AtomicI64::new(-1),
            queued_bytes: AtomicUsize::new(0),
            is_committing: AtomicBool::new(false),
            mailbox: Mailbox::default(),
            rights: LivePermissions::default(),
            socket: OnceLock::new(),
        })
    }

    pub fn unregister(&self, info: &ClientInfo) {
        if self.stripe_of(info.id).lock().remove(&info.id).is_some() && !info.has(ClientFlags::FORWARDED) {
            self.count.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// All connections that were not killed, in no particular order.
    pub fn all(&self) -> Vec<Arc<ClientInfo>> {
        self.all_with_forwarded().into_iter().filter(|client| !client.has(ClientFlags::FORWARDED)).collect()
    }

    /// Like [`Registry::all`], with the clients that other nodes forward.
    pub fn all_with_forwarded(&self) -> Vec<Arc<ClientInfo>> {
        let alive = |client: &&Arc<ClientInfo>| !client.is_killed();
        self.stripes
            .iter()
            .flat_map(|stripe| stripe.lock().values().filter(alive).cloned().collect::<Vec<_>>())
            .collect()
    }

    /// Whether the connection's task still runs, even if it was killed.
    pub fn is_registered(&self, id: u64) -> bool {
        self.stripe_of(id).lock().contains_key(&id)
    }

    pub fn find(&self, id: u64) -> Option<Arc<ClientInfo>> {
        let found = self.stripe_of(id).lock().get(&id).cloned();
        found.filter(|client| !client.is_killed())
    }

    /// Kills a connection. It is unlisted at once, and its socket is closed soon.
    pub fn kill(&self, info: &ClientInfo) {
        info.kill();
        self.wake_thread(info.thread());
    }

    /// Like [`Registry::kill`], even if the connection's thread is blocked.
    pub fn kill_and_shut_down(&self, info: &ClientInfo) {
        self.kill(info);
        info.socket.get().into_iter().for_each(ShutdownHandle::shutdown);
    }

    pub fn wake_thread(&self, shard: ShardId) {
        if let Some(waker) = self.waker(shard) {
            waker.notify();
        }
    }

    pub fn waker(&self, shard: ShardId) -> Option<&Notifier> {
        self.wakers.get(shard.index())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: CommandNames = CommandNames { count: 1, name_at: |_| "get" };

    fn register(registry: &Registry, shard: u16, max: usize) -> Option<Arc<ClientInfo>> {
        registry.register(ShardId(shard), "1.2.3.4:5".to_owned(), "5.6.7.8:9".to_owned(), 1000, max)
    }

    #[test]
    fn the_connection_limit_holds_and_unregistering_frees_a_slot() {
        let registry = Registry::new(2, NAMES);
        let first = register(&registry, 0, 2).unwrap();
        let second = register(&registry, 1, 2).unwrap();
        assert!(first.id < second.id);
        assert!(register(&registry, 0, 2).is_none());
        assert_eq!(registry.count(), 2);
        registry.unregister(&first);
        registry.unregister(&first);
        assert_eq!(registry.count(), 1, "unregistering twice counts once");
        assert!(register(&registry, 0, 2).is_some());
    }

    #[test]
    fn killed_clients_are_not_listed() {
        let registry = Registry::new(1, NAMES);
        let client = register(&registry, 0, 9).unwrap();
        assert!(registry.find(client.id).is_some());
        registry.kill(&client);
        assert!(client.is_killed() && registry.find(client.id).is_none() && registry.all().is_empty());
        assert_eq!(registry.count(), 1, "it counts until its thread closes it");
    }

    #[test]
    fn client_list_line_shows_the_client_state() {
        let registry = Registry::new(1, NAMES);
        let client = register(&registry, 0, 9).unwrap();
        client.set_name(b"web");
        client.set(ClientFlags::NO_EVICT, true);
        client.set_keyspace(Keyspace(3));
        client.set_protocol(Protocol::Resp3);
        client.set_active(4000);
        let list_line = client.list_line(9500);
        assert!(
            list_line.starts_with("id=1 addr=1.2.3.4:5 laddr=5.6.7.8:9 fd=-1 name=web age=8 idle=5 flags=e db=3 "),
            "{list_line}"
        );
        assert!(list_line.ends_with(" cmd=NULL user=default redir=-1 resp=3 lib-name= lib-ver="), "{list_line}");
    }
}
