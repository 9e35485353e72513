//! What clients keep in caches of their own, and how they are told that it is no longer so (CLIENT TRACKING).
//!
//! Guards: a client that was answered a value hears of the next change of its key behind that answer. Its reading is noted before the
//! value is looked up; a change is looked up here once all readers see it, and before its writer is answered; and a client's mail
//! is sent behind the answers to what it had asked for. So no client can keep a value that is older than a message which it got.
//! Costs: nothing while no client tracks. The engine tells of changes only then (`corering_engine::Follower`).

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

/// The channel on which clients of RESP2 are told.
const CHANNEL: &[u8] = b"__redis__:invalidate";
/// The mark of FLUSHALL and FLUSHDB, of which clients are told once, and not for each key.
pub const FLUSH: u64 = u64::MAX;
/// Parts of the table, so that threads seldom wait for each other.
const PARTS: usize = 64;

/// How a client wants to be told.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Mode {
    /// Of all keys with one of the prefixes, whoever read them.
    pub broadcasts: bool,
    pub prefixes: Vec<Vec<u8>>,
    /// Only of what it reads behind CLIENT CACHING YES.
    pub opt_in: bool,
    /// Of all but what it reads behind CLIENT CACHING NO.
    pub opt_out: bool,
    /// Not of what it changes itself.
    pub no_loop: bool,
    /// The connection that is told instead; zero: its own.
    pub redirect: u64,
}

/// A client that tracks.
pub struct Tracker {
    client: Arc<ClientInfo>,
    pub mode: Mode,
    /// The connection that was to be told has gone.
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
    /// Who read each key since it changed last.
    readers: HashMap<Box<[u8]>, Vec<u64>>,
}

/// What there is, for INFO.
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
    /// By prefix.
    broadcasts: RwLock<BTreeMap<Vec<u8>, Vec<Arc<Tracker>>>>,
    parts: Vec<Mutex<Part>>,
    hasher: DefaultHashBuilder,
    keys: AtomicUsize,
    items: AtomicUsize,
    /// When keys end that somebody has read or is told of.
    expiries: Arc<Expiries>,
    /// The engine tells of changes.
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

    /// Have a client told from now on; it counts once the answer is there.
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

    /// In CLIENT LIST.
    fn show(&self, info: &ClientInfo, mode: Option<&Mode>) {
        info.set(ClientFlags::TRACKING, mode.is_some());
        info.set(ClientFlags::BROADCASTS, mode.is_some_and(|mode| mode.broadcasts));
        info.set(ClientFlags::BROKEN_REDIRECT, false);
        info.set_redirect(mode.map(|mode| mode.redirect));
    }

    /// Whether any client tracks.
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

    /// A client is about to read a key.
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
        // Should it change in between, that is told anyway.
        if let Ok(Some(expiry)) = client.expiry_of(keyspace, key)
            && !expiry.is_never()
        {
            self.expiries.set(keyspace, key, expiry);
        }
        self.keep_below_max();
    }

    /// Forget keys above the number that may be kept; their readers are told, as if they had changed.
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
            // One that broadcasts now may have read it before.
            if !is_own && !tracker.mode.broadcasts {
                self.tell(tracker, None, &[key]);
            }
        }
    }

    /// Tell all whose prefixes these keys have; each hears once of those of one commit that have one prefix.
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

    /// Put a message into the mailbox of the client, or of the one that it named. No keys: all that there are.
    /// Keys that its user has no permission for are left out.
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
            // Such a client could not tell it from a reply.
            Protocol::Resp2 => return,
        };
        let waiting = match prefix {
            Some(prefix) => to.mailbox.put_keys(form, prefix, keys),
            None => to.mailbox.put(form.write(keys).into()),
        };
        let settings = self.hub.settings();
        let limit = if to.listens() { settings.listener_output_limit } else { settings.client_output_buffer_limit };
        if limit.hard_bytes > 0 && waiting as u64 > limit.hard_bytes {
            tracing::warn!(client.address = %to.addr, client_id = to.id, "a client is cut off: it does not take its messages");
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

    /// A database was emptied, or all: whoever tracks forgets everything.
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

    /// Called now and then by one thread.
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

/// How a client is told.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Form {
    Push,
    /// As a message on a channel, for RESP2.
    Message,
}

impl Form {
    /// The message that says that these keys have changed, or, without any, that all have.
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
