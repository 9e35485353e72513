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

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::hash::BuildHasher;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use corering_acl::{KeyPermission, KeyRequirement};
use corering_engine::runtime::{ColdRange, Executor, TaskClass};
use corering_engine::{Client, Expiry, Follower, Keyspace, Pending, Touched};
use corering_exec::config::DATABASES;
use corering_exec::events::{ExpiryTracker, next_check_of, scan_expiring_keys};
use corering_exec::services::KeyspaceServices;
use corering_resp::{Protocol, Reply};
use hashbrown::DefaultHashBuilder;
use parking_lot::{Mutex, RwLock};

use super::registry::{ClientFlags, ClientInfo, Registry};

/// The channel on which RESP2 clients receive invalidations.
const CHANNEL: &[u8] = b"__redis__:invalidate";
/// The write mark of FLUSHALL and FLUSHDB. Clients get one invalidation for them, not one per key.
pub const FLUSH_MARK: u64 = u64::MAX;
/// Number of stripes of the tracking table, to reduce lock contention.
const STRIPES: usize = 64;
/// How long the check of an expiry waits for the disk.
const EXPIRY_LOAD_MAX: Duration = Duration::from_secs(1);
/// More invalidations than this, waiting for the root group, become one of all keys.
const REDIRECTED_MAX: usize = 4096;

/// A client's tracking options.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct TrackingOptions {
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
    pub mode: TrackingOptions,
    /// The redirect target has disconnected.
    is_broken: AtomicBool,
    /// Set in a data group, which does not know the redirect target: the invalidations to pass on.
    redirected: Option<Mutex<Vec<Vec<Vec<u8>>>>>,
}

impl fmt::Debug for Tracker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tracker").field("client", &self.client.id).field("mode", &self.mode).finish_non_exhaustive()
    }
}

impl Tracker {
    pub fn take_redirected(&self) -> Vec<Vec<Vec<u8>>> {
        self.redirected.as_ref().map(|all| std::mem::take(&mut *all.lock())).unwrap_or_default()
    }

    /// The other client that gets the invalidations, if this engine can know it.
    fn target(&self) -> Option<u64> {
        Some(self.mode.redirect).filter(|id| *id != 0 && self.redirected.is_none())
    }

    pub fn is_broken(&self) -> bool {
        self.is_broken.load(Ordering::Relaxed)
    }
}

#[derive(Default)]
struct Stripe {
    /// The ids of the clients that read each key since its last change.
    readers: HashMap<Box<[u8]>, Vec<u64>>,
}

/// Sizes of the tracking table, for INFO.
#[derive(Clone, Copy, Default, Debug)]
pub struct TrackingCounts {
    pub clients: usize,
    pub keys: usize,
    pub items: usize,
    pub prefixes: usize,
}

pub struct Tracking {
    registry: Arc<Registry>,
    services: Arc<KeyspaceServices>,
    trackers: RwLock<HashMap<u64, Arc<Tracker>>>,
    /// The number of trackers that redirect to each client.
    targets: Mutex<HashMap<u64, usize>>,
    /// The BCAST clients of each prefix.
    broadcasts: RwLock<BTreeMap<Vec<u8>, Vec<Arc<Tracker>>>>,
    stripes: Vec<Mutex<Stripe>>,
    hasher: DefaultHashBuilder,
    keys: AtomicUsize,
    items: AtomicUsize,
    /// A bit for each database in which a key was tracked.
    databases: AtomicUsize,
    /// The number of stripes that may still hold the ids of clients that have stopped tracking.
    stripes_to_sweep: AtomicUsize,
    next_to_sweep: AtomicUsize,
    /// The expiry times of tracked keys.
    expiries: Arc<ExpiryTracker>,
    /// The engine is reporting changes.
    is_following: Mutex<bool>,
}

impl Tracking {
    pub fn new(registry: Arc<Registry>, services: Arc<KeyspaceServices>) -> Tracking {
        Tracking {
            registry,
            services,
            trackers: RwLock::default(),
            targets: Mutex::default(),
            broadcasts: RwLock::default(),
            stripes: (0..STRIPES).map(|_| Mutex::default()).collect(),
            hasher: DefaultHashBuilder::default(),
            keys: AtomicUsize::new(0),
            items: AtomicUsize::new(0),
            databases: AtomicUsize::new(0),
            stripes_to_sweep: AtomicUsize::new(0),
            next_to_sweep: AtomicUsize::new(0),
            expiries: Arc::default(),
            is_following: Mutex::new(false),
        }
    }

    /// Enables tracking for a client. It takes effect once the returned future completes.
    pub fn enable(
        self: &Arc<Self>,
        info: &Arc<ClientInfo>,
        mode: TrackingOptions,
        client: &Client,
    ) -> (Arc<Tracker>, Pending<()>) {
        let redirected = (mode.redirect != 0 && client.slots().is_some_and(|it| !it.is_empty())).then(Mutex::default);
        let tracker =
            Arc::new(Tracker { client: Arc::clone(info), mode, redirected, is_broken: AtomicBool::new(false) });
        let mut is_following = self.is_following.lock();
        // An earlier tracker is replaced without a gap, in which changes would go unreported.
        let earlier = self.trackers.write().insert(info.id, Arc::clone(&tracker));
        self.replace_target(earlier.as_deref(), Some(&tracker));
        let mut broadcasts = self.broadcasts.write();
        remove_prefixes(&mut broadcasts, info.id);
        for prefix in &tracker.mode.prefixes {
            broadcasts.entry(prefix.clone()).or_default().push(Arc::clone(&tracker));
        }
        drop(broadcasts);
        self.update_client_info(info, Some(&tracker.mode));
        *is_following = true;
        let follower: Arc<dyn Follower> = Arc::clone(self) as Arc<dyn Follower>;
        (tracker, client.follow(&follower))
    }

    pub fn disable(&self, info: &ClientInfo) {
        let _order = self.is_following.lock();
        let earlier = self.trackers.write().remove(&info.id);
        self.replace_target(earlier.as_deref(), None);
        remove_prefixes(&mut self.broadcasts.write(), info.id);
        self.stripes_to_sweep.store(STRIPES, Ordering::Relaxed);
        self.update_client_info(info, None);
    }

    fn replace_target(&self, old: Option<&Tracker>, new: Option<&Tracker>) {
        let mut targets = self.targets.lock();
        if let Some(id) = new.and_then(Tracker::target) {
            *targets.entry(id).or_default() += 1;
            self.registry.find(id).inspect(|target| target.mark_redirect_target());
        }
        if let Some(Entry::Occupied(mut count)) = old.and_then(Tracker::target).map(|id| targets.entry(id)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    pub fn is_target(&self, id: u64) -> bool {
        self.targets.lock().contains_key(&id)
    }

    /// Updates the tracking fields of CLIENT LIST.
    pub(super) fn update_client_info(&self, info: &ClientInfo, mode: Option<&TrackingOptions>) {
        info.set(ClientFlags::TRACKING, mode.is_some());
        info.set(ClientFlags::BROADCASTS, mode.is_some_and(|mode| mode.broadcasts));
        info.set(ClientFlags::BROKEN_REDIRECT, false);
        info.set_redirect(mode.map(|mode| mode.redirect));
    }

    /// Whether any client has tracking enabled.
    pub fn is_active(&self) -> bool {
        !self.trackers.read().is_empty()
    }

    pub fn counts(&self) -> TrackingCounts {
        TrackingCounts {
            clients: self.trackers.read().len(),
            keys: self.keys.load(Ordering::Relaxed),
            items: self.items.load(Ordering::Relaxed),
            prefixes: self.broadcasts.read().len(),
        }
    }

    fn stripe(&self, key: &[u8]) -> &Mutex<Stripe> {
        &self.stripes[self.hasher.hash_one(key) as usize % STRIPES]
    }

    /// Records that a client is about to read a key.
    pub fn record_read(&self, id: u64, client: &Client, keyspace: Keyspace, key: &[u8]) {
        let mut stripe = self.stripe(key).lock();
        if !stripe.readers.contains_key(key) {
            self.keys.fetch_add(1, Ordering::Relaxed);
        }
        let readers = stripe.readers.entry(key.into()).or_default();
        let (database, seen) = (1 << keyspace.0.min(DATABASES), self.databases.load(Ordering::Relaxed));
        if seen & database == 0 {
            self.databases.fetch_or(database, Ordering::Relaxed);
        }
        if !readers.contains(&id) {
            readers.push(id);
            self.items.fetch_add(1, Ordering::Relaxed);
        } else if seen == database {
            // Otherwise the earlier read may have been of a key with the same name and another expiry.
            return;
        }
        drop(stripe);
        // If the key changes in between, it is invalidated anyway.
        if is_cold(client, keyspace, key) {
            // The next tick looks it up, without blocking.
            self.expiries.set(keyspace, key, Expiry::at_ms(client.clock().wall_ms()));
        } else if let Ok(Some(expiry)) = next_check_of(client, keyspace, key)
            && !expiry.is_never()
        {
            self.expiries.set(keyspace, key, expiry);
        }
        self.evict_excess();
    }

    /// Whether the client gets an invalidation when the key next changes.
    pub fn is_tracked(&self, id: u64, key: &[u8]) -> bool {
        self.stripe(key).lock().readers.get(key).is_some_and(|readers| readers.contains(&id))
    }

    /// Removes the ids of former clients from one stripe, so that a call stays short.
    fn sweep(&self) {
        let take_one = |count: usize| count.checked_sub(1);
        if self.stripes_to_sweep.try_update(Ordering::Relaxed, Ordering::Relaxed, take_one).is_err() {
            return;
        }
        let trackers = self.trackers.read();
        let mut stripe = self.stripes[self.next_to_sweep.fetch_add(1, Ordering::Relaxed) % STRIPES].lock();
        let (keys, mut removed) = (stripe.readers.len(), 0);
        stripe.readers.retain(|_, readers| {
            removed += readers.extract_if(.., |id| !trackers.contains_key(id)).count();
            !readers.is_empty()
        });
        self.keys.fetch_sub(keys - stripe.readers.len(), Ordering::Relaxed);
        self.items.fetch_sub(removed, Ordering::Relaxed);
    }

    /// Evicts keys above the table's limit. Their readers get invalidations, as if the keys had
    /// changed.
    fn evict_excess(&self) {
        let max = self.services.settings().tracking_table_max_keys;
        while max > 0 && self.keys.load(Ordering::Relaxed) as u64 > max {
            let start = fastrand::usize(..STRIPES);
            let any_key = |stripe: &Mutex<Stripe>| stripe.lock().readers.keys().next().cloned();
            let Some(key) = (start..start + STRIPES).find_map(|at| any_key(&self.stripes[at % STRIPES])) else {
                return;
            };
            self.invalidate_readers(&key, 0);
        }
    }

    /// `writer` is the id of a NOLOOP client, or zero. It stays a reader, because it may have sent
    /// its read behind this write. Returns whether it is one.
    fn invalidate_readers(&self, key: &[u8], writer: u64) -> bool {
        if self.keys.load(Ordering::Acquire) == 0 {
            return false;
        }
        let mut stripe = self.stripe(key).lock();
        let Some((name, mut readers)) = stripe.readers.remove_entry(key) else { return false };
        let own = readers.iter().position(|id| *id == writer).map(|at| readers.remove(at));
        match own {
            Some(id) => _ = stripe.readers.insert(name, vec![id]),
            None => _ = self.keys.fetch_sub(1, Ordering::Relaxed),
        }
        drop(stripe);
        self.items.fetch_sub(readers.len(), Ordering::Relaxed);
        let trackers = self.trackers.read();
        for tracker in readers.iter().chain(&own).filter_map(|id| trackers.get(id)) {
            let is_own = tracker.mode.no_loop && tracker.client.id == writer;
            // A client that is now in BCAST mode may have read the key before.
            if !is_own && !tracker.mode.broadcasts {
                self.invalidate(tracker, None, &[key]);
            }
        }
        own.is_some()
    }

    /// Invalidates keys for the BCAST clients whose prefixes match. Each client gets one message
    /// per commit and prefix.
    fn broadcast<'t>(&self, touched: impl Iterator<Item = &'t Touched> + Clone) {
        for (prefix, trackers) in &*self.broadcasts.read() {
            let matching: Vec<&Touched> = touched.clone().filter(|change| change.key.starts_with(prefix)).collect();
            for tracker in trackers {
                let is_reported = |change: &&&Touched| !(tracker.mode.no_loop && tracker.client.id == change.mark);
                let keys: Vec<&[u8]> = matching.iter().filter(is_reported).map(|change| &*change.key).collect();
                if !keys.is_empty() {
                    self.invalidate(tracker, Some(prefix), &keys);
                }
            }
        }
    }

    /// Queues an invalidation for the client or its redirect target. Empty `keys` invalidates all
    /// keys. Keys that the client's user may not access are omitted.
    pub fn invalidate(&self, tracker: &Tracker, prefix: Option<&[u8]>, keys: &[&[u8]]) {
        let Some(user) = tracker.client.rights.user() else { return };
        let permitted: Vec<&[u8]>;
        let keys = if user.is_unrestricted() || keys.is_empty() {
            keys
        } else {
            // Without BCAST the client has named the key itself, perhaps to EXISTS, for which any
            // permission is enough.
            let need = if tracker.mode.broadcasts { KeyPermission::READ } else { KeyPermission::default() };
            permitted =
                keys.iter().copied().filter(|key| user.may_access_keys(&KeyRequirement::key(0, key, need))).collect();
            if permitted.is_empty() {
                return;
            }
            &permitted
        };
        if let Some(mut all) = tracker.redirected.as_ref().map(Mutex::lock) {
            all.push(keys.iter().map(|key| key.to_vec()).collect());
            if all.len() > REDIRECTED_MAX {
                *all = vec![Vec::new()];
            }
            return tracker.client.mailbox.wake();
        }
        let redirect = tracker.mode.redirect;
        let other = (redirect != 0).then(|| self.registry.find(redirect));
        let target = match &other {
            None => &tracker.client,
            Some(Some(other)) => other,
            Some(None) => return self.notify_broken_redirect(tracker),
        };
        let form = match target.protocol() {
            Protocol::Resp3 => InvalidationForm::Push,
            Protocol::Resp2 if redirect != 0 && target.subscriptions() > 0 => InvalidationForm::Message,
            // Such a client could not distinguish the message from a reply.
            Protocol::Resp2 => return,
        };
        let queued_bytes = match prefix {
            Some(prefix) => target.mailbox.put_keys(form, prefix, keys),
            None => target.mailbox.put(form.write(keys).into()),
        };
        let settings = self.services.settings();
        let limit =
            if target.is_subscriber() { settings.pubsub_output_limit } else { settings.client_output_buffer_limit };
        if limit.hard_bytes > 0 && queued_bytes as u64 > limit.hard_bytes {
            tracing::warn!(client.address = %target.addr, client_id = target.id, "disconnecting a client: it does not read its messages");
            self.registry.kill(target);
        }
    }

    fn notify_broken_redirect(&self, tracker: &Tracker) {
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

    /// Invalidates all keys for all tracking clients.
    pub fn invalidate_all(&self) {
        if !self.is_active() {
            return;
        }
        for stripe in &self.stripes {
            let readers = std::mem::take(&mut stripe.lock().readers);
            self.keys.fetch_sub(readers.len(), Ordering::Relaxed);
            self.items.fetch_sub(readers.values().map(Vec::len).sum(), Ordering::Relaxed);
        }
        self.trackers.read().values().for_each(|tracker| self.invalidate(tracker, None, &[]));
    }

    /// Periodic maintenance, called by one thread.
    pub fn tick(self: &Arc<Self>, client: &Client, executor: &Rc<dyn Executor>) {
        let mut is_following = self.is_following.lock();
        if !*is_following {
            return;
        }
        if self.trackers.read().is_empty() {
            client.unfollow();
            *is_following = false;
            self.stripes.iter().for_each(|stripe| stripe.lock().readers = HashMap::new());
            self.keys.store(0, Ordering::Relaxed);
            self.items.store(0, Ordering::Relaxed);
            self.expiries.clear(None);
            return;
        }
        drop(is_following);
        if !self.broadcasts.read().is_empty() && self.expiries.begin_scan() {
            let services = Arc::clone(&self.services);
            let scan = scan_expiring_keys(client.clone(), Rc::clone(executor), services, Arc::clone(&self.expiries));
            executor.spawn(TaskClass::Background, Box::pin(scan));
        }
        if self.broadcasts.read().is_empty() && self.expiries.take_dropped(client.clock().wall_ms()) {
            self.invalidate_all();
        }
        self.sweep();
        self.evict_excess();
        while let Some((keyspace, key)) = self.expiries.take_due(client.clock().wall_ms()) {
            if !is_cold(client, keyspace, &key) {
                self.check_expiry(client, keyspace, &key);
                continue;
            }
            let (tracking, client, own_executor) = (Arc::clone(self), client.clone(), Rc::clone(executor));
            let check = async move {
                // The check reports any error.
                let load = async {
                    let _ = ColdRange::load_missing(&*own_executor, || client.cold_ranges(keyspace, &[&key], 0)).await;
                    tracking.check_expiry(&client, keyspace, &key);
                };
                let give_up = async {
                    own_executor.sleep(EXPIRY_LOAD_MAX).await;
                    tracking.invalidate_expired(keyspace, &key);
                };
                futures_lite::future::or(load, give_up).await;
            };
            executor.spawn(TaskClass::Foreground, Box::pin(check));
        }
    }

    fn check_expiry(&self, client: &Client, keyspace: Keyspace, key: &[u8]) {
        match next_check_of(client, keyspace, key) {
            Ok(None) => self.invalidate_expired(keyspace, key),
            Ok(Some(expiry)) => self.expiries.set(keyspace, key, expiry),
            Err(error) => {
                self.services.report_error(&error);
                self.invalidate_expired(keyspace, key);
            }
        }
    }

    /// Also for a key that may have expired: an invalidation too many is harmless.
    fn invalidate_expired(&self, keyspace: Keyspace, key: &[u8]) {
        self.touched(&[Touched { keyspace, key: key.into(), expiry: Expiry::NEVER, mark: 0 }]);
    }
}

impl ClientInfo {
    /// Tells the client that all keys may have changed.
    pub fn invalidate_cache(&self) {
        let form = match self.protocol() {
            Protocol::Resp3 => InvalidationForm::Push,
            Protocol::Resp2 if self.has(ClientFlags::REDIRECT_TARGET) && self.subscriptions() > 0 => {
                InvalidationForm::Message
            }
            Protocol::Resp2 => return,
        };
        self.mailbox.put(form.write(&[]).into());
    }
}

/// Whether a lookup of the key would wait for the disk.
fn is_cold(client: &Client, keyspace: Keyspace, key: &[u8]) -> bool {
    !client.cold_ranges(keyspace, &[key], 0).is_empty()
}

fn remove_prefixes(broadcasts: &mut BTreeMap<Vec<u8>, Vec<Arc<Tracker>>>, id: u64) {
    broadcasts.retain(|_, all| {
        all.retain(|tracker| tracker.client.id != id);
        !all.is_empty()
    });
}

impl Follower for Tracking {
    fn touched(&self, touched: &[Touched]) {
        let is_client_write = |change: &&Touched| change.keyspace.0 < DATABASES && change.mark != FLUSH_MARK;
        if !self.broadcasts.read().is_empty() {
            for change in touched.iter().filter(is_client_write).filter(|change| !change.expiry.is_never()) {
                self.expiries.set(change.keyspace, &change.key, change.expiry);
            }
            self.broadcast(touched.iter().filter(is_client_write));
        }
        for change in touched.iter().filter(is_client_write) {
            if self.invalidate_readers(&change.key, change.mark) && !change.expiry.is_never() {
                self.expiries.set(change.keyspace, &change.key, change.expiry);
            }
        }
    }

    fn touched_keyspace(&self, keyspace: Keyspace, mark: u64) {
        if keyspace.0 < DATABASES && mark != FLUSH_MARK {
            self.invalidate_all();
        }
    }
}

/// The encoding of an invalidation message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InvalidationForm {
    Push,
    /// A pub/sub message, for RESP2.
    Message,
}

impl InvalidationForm {
    /// Encodes an invalidation of `keys`, or of all keys if there are none.
    pub fn write(self, keys: &[&[u8]]) -> Vec<u8> {
        let mut bytes = Vec::new();
        let protocol = if self == InvalidationForm::Push { Protocol::Resp3 } else { Protocol::Resp2 };
        let mut reply = Reply::new(&mut bytes, protocol);
        if self == InvalidationForm::Push {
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
