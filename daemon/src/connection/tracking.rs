//! Server-assisted client-side caching (CLIENT TRACKING): tracks the keys that clients cache, and
//! sends invalidations.
//!
//! Guards: a client that received a value gets the key's next invalidation after that reply. A read
//! is recorded before the value is looked up. A change is processed here once it is visible to all
//! readers, and before its writer is acknowledged. A client's messages are sent after the replies
//! to its earlier requests. So no client can keep a value that is older than an invalidation it
//! received.
//! Costs: nothing while no client has tracking enabled. The engine reports changes only when one
//! does (`corering_engine::Follower`).

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::hash::BuildHasher;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use corering_acl::{Need, Wanted};
use corering_engine::runtime::{Executor, TaskClass};
use corering_engine::{Client, Expiry, Follower, Keyspace, Pending, Touched};
use corering_exec::config::DATABASES;
use corering_exec::events::{Expiries, survey};
use corering_exec::hub::Hub;
use corering_resp::{Protocol, Reply};
use hashbrown::DefaultHashBuilder;
use parking_lot::{Mutex, RwLock};

use super::registry::{ClientFlags, ClientInfo, Registry};

/// The channel on which RESP2 clients receive invalidations.
const CHANNEL: &[u8] = b"__redis__:invalidate";
/// The write mark of FLUSHALL and FLUSHDB. Clients get one invalidation for them, not one per key.
pub const FLUSH: u64 = u64::MAX;
/// Number of stripes of the tracking table, to reduce lock contention.
const PARTS: usize = 64;

/// A client's tracking options.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Mode {
    /// BCAST: invalidate all keys with one of the prefixes, whether or not the client read them.
    pub broadcasts: bool,
    pub prefixes: Vec<Vec<u8>>,
    /// OPTIN: track only the reads after CLIENT CACHING YES.
    pub opt_in: bool,
    /// OPTOUT: track all reads except those after CLIENT CACHING NO.
    pub opt_out: bool,
    /// NOLOOP: send no invalidations for the client's own writes.
    pub no_loop: bool,
    /// The id of the connection that receives the invalidations. Zero for the client itself.
    pub redirect: u64,
}

/// A client that has tracking enabled.
pub struct Tracker {
    client: Arc<ClientInfo>,
    pub mode: Mode,
    /// The redirect target has disconnected.
    is_broken: AtomicBool,
}

impl fmt::Debug for Tracker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tracker").field("client", &self.client.id).field("mode", &self.mode).finish_non_exhaustive()
    }
}

impl Tracker {
    pub fn is_broken(&self) -> bool {
        self.is_broken.load(Ordering::Relaxed)
    }
}

#[derive(Default)]
struct Part {
    /// The ids of the clients that read each key since its last change.
    readers: HashMap<Box<[u8]>, Vec<u64>>,
}

/// Sizes of the tracking table, for INFO.
#[derive(Clone, Copy, Default, Debug)]
pub struct Counts {
    pub clients: usize,
    pub keys: usize,
    pub items: usize,
    pub prefixes: usize,
}

pub struct Tracking {
    registry: Arc<Registry>,
    hub: Arc<Hub>,
    trackers: RwLock<HashMap<u64, Arc<Tracker>>>,
    /// The BCAST clients of each prefix.
    broadcasts: RwLock<BTreeMap<Vec<u8>, Vec<Arc<Tracker>>>>,
    parts: Vec<Mutex<Part>>,
    hasher: DefaultHashBuilder,
    keys: AtomicUsize,
    items: AtomicUsize,
    /// The expiry times of tracked keys.
    expiries: Arc<Expiries>,
    /// The engine is reporting changes.
    follows: Mutex<bool>,
}

impl Tracking {
    pub fn new(registry: Arc<Registry>, hub: Arc<Hub>) -> Tracking {
        Tracking {
            registry,
            hub,
            trackers: RwLock::default(),
            broadcasts: RwLock::default(),
            parts: (0..PARTS).map(|_| Mutex::default()).collect(),
            hasher: DefaultHashBuilder::default(),
            keys: AtomicUsize::new(0),
            items: AtomicUsize::new(0),
            expiries: Arc::default(),
            follows: Mutex::new(false),
        }
    }

    /// Enables tracking for a client. It takes effect once the returned future completes.
    pub fn begin(self: &Arc<Self>, info: &Arc<ClientInfo>, mode: Mode, client: &Client) -> (Arc<Tracker>, Pending<()>) {
        let tracker = Arc::new(Tracker { client: Arc::clone(info), mode, is_broken: AtomicBool::new(false) });
        let mut follows = self.follows.lock();
        self.remove(info.id);
        self.trackers.write().insert(info.id, Arc::clone(&tracker));
        let mut broadcasts = self.broadcasts.write();
        for prefix in &tracker.mode.prefixes {
            broadcasts.entry(prefix.clone()).or_default().push(Arc::clone(&tracker));
        }
        drop(broadcasts);
        self.show(info, Some(&tracker.mode));
        *follows = true;
        let follower: Arc<dyn Follower> = Arc::clone(self) as Arc<dyn Follower>;
        (tracker, client.follow(&follower))
    }

    pub fn end(&self, info: &ClientInfo) {
        let _order = self.follows.lock();
        self.remove(info.id);
        self.show(info, None);
    }

    fn remove(&self, id: u64) {
        let Some(tracker) = self.trackers.write().remove(&id) else { return };
        let mut broadcasts = self.broadcasts.write();
        for prefix in &tracker.mode.prefixes {
            if let Some(all) = broadcasts.get_mut(prefix) {
                all.retain(|other| other.client.id != id);
            }
        }
        broadcasts.retain(|_, all| !all.is_empty());
    }

    /// Updates the tracking fields of CLIENT LIST.
    fn show(&self, info: &ClientInfo, mode: Option<&Mode>) {
        info.set(ClientFlags::TRACKING, mode.is_some());
        info.set(ClientFlags::BROADCASTS, mode.is_some_and(|mode| mode.broadcasts));
        info.set(ClientFlags::BROKEN_REDIRECT, false);
        info.set_redirect(mode.map(|mode| mode.redirect));
    }

    /// Whether any client has tracking enabled.
    pub fn is_on(&self) -> bool {
        !self.trackers.read().is_empty()
    }

    pub fn counts(&self) -> Counts {
        Counts {
            clients: self.trackers.read().len(),
            keys: self.keys.load(Ordering::Relaxed),
            items: self.items.load(Ordering::Relaxed),
            prefixes: self.broadcasts.read().len(),
        }
    }

    fn part(&self, key: &[u8]) -> &Mutex<Part> {
        &self.parts[self.hasher.hash_one(key) as usize % PARTS]
    }

    /// Records that a client is about to read a key.
    pub fn remember(&self, id: u64, client: &Client, keyspace: Keyspace, key: &[u8]) {
        let mut part = self.part(key).lock();
        if !part.readers.contains_key(key) {
            self.keys.fetch_add(1, Ordering::Relaxed);
        }
        let readers = part.readers.entry(key.into()).or_default();
        if readers.contains(&id) {
            return;
        }
        readers.push(id);
        self.items.fetch_add(1, Ordering::Relaxed);
        drop(part);
        // If the key changes in between, it is invalidated anyway.
        if let Ok(Some(expiry)) = client.expiry_of(keyspace, key)
            && !expiry.is_never()
        {
            self.expiries.set(keyspace, key, expiry);
        }
        self.keep_below_max();
    }

    /// Evicts keys above the table's limit. Their readers get invalidations, as if the keys had
    /// changed.
    fn keep_below_max(&self) {
        let max = self.hub.settings().tracking_table_max_keys;
        while max > 0 && self.keys.load(Ordering::Relaxed) as u64 > max {
            let begin = fastrand::usize(..PARTS);
            let one = |part: &Mutex<Part>| part.lock().readers.keys().next().cloned();
            let Some(key) = (begin..begin + PARTS).find_map(|at| one(&self.parts[at % PARTS])) else { return };
            self.tell_readers(&key, 0);
        }
    }

    fn tell_readers(&self, key: &[u8], writer: u64) {
        if self.keys.load(Ordering::Acquire) == 0 {
            return;
        }
        let Some(readers) = self.part(key).lock().readers.remove(key) else { return };
        self.keys.fetch_sub(1, Ordering::Relaxed);
        self.items.fetch_sub(readers.len(), Ordering::Relaxed);
        let trackers = self.trackers.read();
        for tracker in readers.iter().filter_map(|id| trackers.get(id)) {
            let is_own = tracker.mode.no_loop && tracker.client.id == writer;
            // A client that is now in BCAST mode may have read the key before.
            if !is_own && !tracker.mode.broadcasts {
                self.tell(tracker, None, &[key]);
            }
        }
    }

    /// Invalidates keys for the BCAST clients whose prefixes match. Each client gets one message
    /// per commit and prefix.
    fn broadcast<'t>(&self, touched: impl Iterator<Item = &'t Touched> + Clone) {
        for (prefix, trackers) in &*self.broadcasts.read() {
            let mine: Vec<&Touched> = touched.clone().filter(|one| one.key.starts_with(prefix)).collect();
            for tracker in trackers {
                let is_told = |one: &&&Touched| !(tracker.mode.no_loop && tracker.client.id == one.mark);
                let keys: Vec<&[u8]> = mine.iter().filter(is_told).map(|one| &*one.key).collect();
                if !keys.is_empty() {
                    self.tell(tracker, Some(prefix), &keys);
                }
            }
        }
    }

    /// Queues an invalidation for the client or its redirect target. Empty `keys` invalidates all
    /// keys. Keys that the client's user may not access are omitted.
    pub fn tell(&self, tracker: &Tracker, prefix: Option<&[u8]>, keys: &[&[u8]]) {
        let Some(user) = tracker.client.rights.user() else { return };
        let permitted: Vec<&[u8]>;
        let keys = if user.is_unbounded() || keys.is_empty() {
            keys
        } else {
            // Without BCAST the client has named the key itself, perhaps to EXISTS, for which any permission is enough.
            let need = if tracker.mode.broadcasts { Need::READ } else { Need::default() };
            permitted = keys.iter().copied().filter(|key| user.may_touch(&Wanted::key(0, key, need))).collect();
            if permitted.is_empty() {
                return;
            }
            &permitted
        };
        let redirect = tracker.mode.redirect;
        let other = (redirect != 0).then(|| self.registry.find(redirect));
        let to = match &other {
            None => &tracker.client,
            Some(Some(other)) => other,
            Some(None) => return self.tell_broken(tracker),
        };
        let form = match to.protocol() {
            Protocol::Resp3 => Form::Push,
            Protocol::Resp2 if redirect != 0 && to.subscriptions() > 0 => Form::Message,
            // Such a client could not distinguish the message from a reply.
            Protocol::Resp2 => return,
        };
        let waiting = match prefix {
            Some(prefix) => to.mailbox.put_keys(form, prefix, keys),
            None => to.mailbox.put(form.write(keys).into()),
        };
        let settings = self.hub.settings();
        let limit = if to.listens() { settings.listener_output_limit } else { settings.client_output_buffer_limit };
        if limit.hard_bytes > 0 && waiting as u64 > limit.hard_bytes {
            tracing::warn!(client.address = %to.addr, client_id = to.id, "disconnecting a client: it does not read its messages");
            self.registry.kill(to);
        }
    }

    fn tell_broken(&self, tracker: &Tracker) {
        tracker.is_broken.store(true, Ordering::Relaxed);
        tracker.client.set(ClientFlags::BROKEN_REDIRECT, true);
        if tracker.client.protocol() == Protocol::Resp3 {
            let mut bytes = Vec::new();
            let mut reply = Reply::new(&mut bytes, Protocol::Resp3);
            reply.push(2);
            reply.bulk(b"tracking-redir-broken");
            reply.integer(tracker.mode.redirect as i64);
            tracker.client.mailbox.put(bytes.into());
        }
    }

    /// Called after FLUSHDB or FLUSHALL. Invalidates all keys for all tracking clients.
    pub fn flushed(&self) {
        if !self.is_on() {
            return;
        }
        for part in &self.parts {
            let readers = std::mem::take(&mut part.lock().readers);
            self.keys.fetch_sub(readers.len(), Ordering::Relaxed);
            self.items.fetch_sub(readers.values().map(Vec::len).sum(), Ordering::Relaxed);
        }
        self.trackers.read().values().for_each(|tracker| self.tell(tracker, None, &[]));
    }

    /// Periodic maintenance, called by one thread.
    pub fn tick(self: &Arc<Self>, client: &Client, executor: &Rc<dyn Executor>) {
        let mut follows = self.follows.lock();
        if !*follows {
            return;
        }
        if self.trackers.read().is_empty() {
            client.unfollow();
            *follows = false;
            self.parts.iter().for_each(|part| part.lock().readers = HashMap::new());
            self.keys.store(0, Ordering::Relaxed);
            self.items.store(0, Ordering::Relaxed);
            self.expiries.clear(None);
            return;
        }
        drop(follows);
        if !self.broadcasts.read().is_empty() && self.expiries.begin_survey() {
            let hub = Arc::clone(&self.hub);
            let survey = survey(client.clone(), Rc::clone(executor), hub, Arc::clone(&self.expiries));
            executor.spawn(TaskClass::Background, Box::pin(survey));
        }
        self.keep_below_max();
        while let Some((keyspace, key)) = self.expiries.take_due(client.clock().wall_ms()) {
            match client.expiry_of(keyspace, &key) {
                Ok(None) => self.touched(&[Touched { keyspace, key: key.into(), expiry: Expiry::NEVER, mark: 0 }]),
                Ok(Some(expiry)) => self.expiries.set(keyspace, &key, expiry),
                Err(error) => self.hub.note(&error),
            }
        }
    }
}

impl Follower for Tracking {
    fn touched(&self, touched: &[Touched]) {
        let of_clients = |one: &&Touched| one.keyspace.0 < DATABASES && one.mark != FLUSH;
        if !self.broadcasts.read().is_empty() {
            for one in touched.iter().filter(of_clients).filter(|one| !one.expiry.is_never()) {
                self.expiries.set(one.keyspace, &one.key, one.expiry);
            }
            self.broadcast(touched.iter().filter(of_clients));
        }
        touched.iter().filter(of_clients).for_each(|one| self.tell_readers(&one.key, one.mark));
    }
}

/// The encoding of an invalidation message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Form {
    Push,
    /// A pub/sub message, for RESP2.
    Message,
}

impl Form {
    /// Encodes an invalidation of `keys`, or of all keys if there are none.
    pub fn write(self, keys: &[&[u8]]) -> Vec<u8> {
        let mut bytes = Vec::new();
        let protocol = if self == Form::Push { Protocol::Resp3 } else { Protocol::Resp2 };
        let mut reply = Reply::new(&mut bytes, protocol);
        if self == Form::Push {
            reply.push(2);
            reply.bulk(b"invalidate");
        } else {
            reply.array(3);
            reply.bulk(b"message");
            reply.bulk(CHANNEL);
        }
        if keys.is_empty() {
            reply.null();
        } else {
            reply.array(keys.len());
            keys.iter().for_each(|key| reply.bulk(key));
        }
        bytes
    }
}
