//! The catalog: the users, settings, scripts and functions that all nodes share
//! (docs/internals/catalog.md).
//!
//! Guards: a node's version never falls, and its listeners have a version before it is published.

mod acl_poller;
mod canary;
mod configured;
mod follower;
pub(crate) mod leader;
mod proposer;
mod records;
pub(crate) mod relay;
mod restrictions;
mod script_digests;
#[cfg(test)]
mod simulation;
mod snapshot;
mod store;
mod versions;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use corering_acl::AclFile;
use corering_engine::raft::RaftGroup as _;
use corering_engine::{Client, Error};
use corering_exec::errors::CommandError;
use corering_exec::exit::{self, Failure};
use futures_channel::oneshot;
use parking_lot::{Condvar, Mutex};

pub use self::configured::FileEvent;
pub use self::proposer::{LEADER_TIMEOUT, Outcome, UNKNOWN_OUTCOME};
pub use self::records::{Arrival, Update, setting_edits, user_edits};
pub use self::restrictions::RestrictionKey;
pub use self::snapshot::{Edits, Entries, LIBRARY, SCRIPT, SCRIPT_FLUSH, Snapshot, key, only_adds_scripts};
use crate::access::Access;
use crate::join::cluster_id;
use crate::node::Node;
use crate::peers::PeerDirectory;

/// How long the leader waits for a responsive follower to install a change.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The leader answers a follower's poll after this time, even without a change.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Server state that follows the catalog.
pub trait Listener: Send + Sync {
    fn apply(&self, update: &Update<'_>);

    /// The scripts that were loaded before the cluster had a catalog.
    fn loaded_scripts(&self) -> Entries {
        Entries::new()
    }
}

pub struct Catalog {
    peers: Arc<PeerDirectory>,
    current: Mutex<Arc<Snapshot>>,
    /// That of `current`, for readers that take no lock.
    version: AtomicU64,
    /// True while any listener may have a partial snapshot.
    is_partial: AtomicBool,
    changed: Condvar,
    is_following: AtomicBool,
    waiters: Mutex<Vec<(u64, oneshot::Sender<()>)>>,
    /// Locked for the whole of an installation.
    listeners: Mutex<Vec<Weak<dyn Listener>>>,
    /// Held during a copy from a peer, so that several do not share a slow link.
    copying: Mutex<()>,
    /// Each connection has at most one job here.
    jobs: mpsc::Sender<proposer::Job>,
    leader: leader::LeaderState,
    restrictions: restrictions::HeldRestrictions,
}

/// Permission to change this process alone, as the leader does until all nodes are upgraded. The
/// catalog is not created while one exists, so it includes the change.
#[derive(Clone, Default)]
pub struct LocalChange(Arc<()>);

/// The catalog's threads, before they are started.
pub(crate) struct Workers(mpsc::Receiver<proposer::Job>);

impl Workers {
    pub fn start(self, node: &Arc<Node>) -> Result<(), Failure> {
        let thread = |name: &str| std::thread::Builder::new().name(name.to_owned());
        let (follower, proposer) = (Arc::clone(node), Arc::clone(node));
        let started = thread("corering-catalog").spawn(move || follower::run(&follower));
        let mut started = started.and(thread("corering-change").spawn(move || proposer::run(&proposer, &self.0)));
        if let Some(path) = node.peers.access.configured.settings.aclfile.clone() {
            let catalog = Arc::clone(&node.catalog);
            started = started.and(thread("corering-aclfile").spawn(move || acl_poller::run(&catalog, &path)));
        }
        started.map(drop).map_err(|error| Failure::new(exit::UNSUPPORTED, format!("cannot start a thread: {error}")))
    }
}

impl Catalog {
    pub(crate) fn new(peers: Arc<PeerDirectory>, saved: Arc<Snapshot>) -> (Arc<Catalog>, Workers) {
        let (jobs, receiver) = mpsc::channel();
        let catalog = Catalog {
            peers,
            version: AtomicU64::new(saved.version),
            is_partial: AtomicBool::new(saved.is_partial()),
            current: Mutex::new(saved),
            changed: Condvar::new(),
            is_following: AtomicBool::new(false),
            waiters: Mutex::default(),
            listeners: Mutex::default(),
            copying: Mutex::default(),
            jobs,
            leader: leader::LeaderState::default(),
            restrictions: restrictions::HeldRestrictions::default(),
        };
        catalog.attach(&catalog.peers.access);
        (Arc::new(catalog), Workers(receiver))
    }

    /// Rights that are read after this call are at least as new as the returned version. It is 0
    /// while this node has no catalog.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Whether a serving leader answers this node's polls. It turns false as soon as that process
    /// dies, long before an election.
    pub fn is_following(&self) -> bool {
        self.is_following.load(Ordering::Relaxed)
    }

    /// Whether this node lacks the scripts and functions, as it does after a restart until it reaches a leader.
    pub fn is_partial(&self) -> bool {
        self.is_partial.load(Ordering::SeqCst)
    }

    pub fn current(&self) -> Arc<Snapshot> {
        Arc::clone(&self.current.lock())
    }

    /// Whether the leader may run a request that another node admitted at `version`. If not, that
    /// node must [reach](Catalog::reached) the leader's version and admit the request again.
    pub fn admits(&self, version: u64) -> bool {
        version >= self.version() || self.current.lock().admits(version)
    }

    /// Resolves once this node has `version`.
    pub async fn reached(&self, version: u64) {
        let (sender, receiver) = oneshot::channel();
        self.waiters.lock().push((version, sender));
        self.wake_waiters();
        // Dropping the sender is the signal.
        let _ = receiver.await;
    }

    fn wake_waiters(&self) {
        self.waiters.lock().retain(|(wanted, waiter)| *wanted > self.version() && !waiter.is_canceled());
    }

    /// Blocks until this node has `version`, for at most `timeout`. Returns the current snapshot.
    fn await_version(&self, version: u64, timeout: Duration) -> Arc<Snapshot> {
        let mut current = self.current.lock();
        self.changed.wait_while_for(&mut current, |current| current.version < version, timeout);
        Arc::clone(&current)
    }

    /// Applies the catalog to `listener` now and after each change, until it is dropped.
    pub fn attach(&self, listener: &Arc<impl Listener + 'static>) {
        let mut listeners = self.listeners.lock();
        let snapshot = &self.current();
        if snapshot.version > 0 {
            let edits = snapshot::diff(&Entries::new(), &snapshot.entries);
            listener.apply(&Update { snapshot, edits, arrival: Arrival::Late });
        }
        listeners.retain(|listener| listener.strong_count() > 0);
        listeners.push(Arc::downgrade(listener) as Weak<dyn Listener>);
    }

    /// Reads the catalog from a new leader's engine, which must not serve any request before.
    pub fn load(&self, client: &Client) -> Result<(), Error> {
        let mut stored = store::load(client, self.cluster_id())?;
        let floor = self.peers.group.get().map_or(0, |group| versions::floor(group.status().commit_index.0));
        if (1..floor).contains(&stored.version) {
            (stored.version, stored.rights_version) = (floor, floor);
            // Only a leader of an older release needs this; others compute the same version.
            let _ = store::commit(client, self.cluster_id(), &stored, &stored);
        }
        self.install(Arc::new(stored), Arrival::Late);
        self.allow_local_changes();
        Ok(())
    }

    fn cluster_id(&self) -> u64 {
        cluster_id(&self.peers.first_secret)
    }

    /// For a snapshot from the root group's leader, which decides between recoveries.
    fn install(&self, snapshot: Arc<Snapshot>, arrival: Arrival) {
        self.install_if(snapshot, arrival, |next, before| {
            next.supersedes(before) || next.version > 0 && !versions::are_comparable(next.version, before.version)
        });
    }

    /// For a snapshot from any peer, which may follow a recovery that this node does not accept.
    fn install_copy(&self, snapshot: Arc<Snapshot>) {
        self.install_if(snapshot, Arrival::Late, |next, before| {
            next.supersedes(before) && versions::are_comparable(next.version, before.version)
        });
    }

    fn install_if(&self, snapshot: Arc<Snapshot>, arrival: Arrival, replaces: fn(&Snapshot, &Snapshot) -> bool) {
        let listeners = self.listeners.lock();
        let before = self.current();
        if !replaces(&snapshot, &before) {
            return;
        }
        let update = Update { snapshot: &snapshot, edits: snapshot::diff(&before.entries, &snapshot.entries), arrival };
        self.is_partial.fetch_or(snapshot.is_partial(), Ordering::SeqCst);
        // `LiveAccess` comes last, because it may copy the state of a service at any time.
        listeners.iter().rev().filter_map(Weak::upgrade).for_each(|listener| listener.apply(&update));
        self.is_partial.store(snapshot.is_partial(), Ordering::SeqCst);
        // After a restart, the leaders of data groups accept this node only with their `rights_version`.
        if update.touches_rights() || snapshot.rights_version != before.rights_version {
            self.peers.learn(|node| node.catalog = Arc::new(snapshot.rights_only()));
        }
        {
            let mut current = self.current.lock();
            self.version.store(snapshot.version, Ordering::Release);
            *current = snapshot;
        }
        self.changed.notify_all();
        self.wake_waiters();
    }

    /// Asks the leader to apply edits that were admitted and computed at version `base`. They are not sent
    /// any more once `is_given_up` holds.
    pub async fn propose(
        &self,
        base: u64,
        mut edits: Edits,
        is_given_up: impl Fn() -> bool + Send + 'static,
    ) -> Result<Outcome, CommandError> {
        configured::cancel_overtaken(&self.current(), &mut edits);
        proposer::submit(&self.jobs, base, edits, Box::new(is_given_up)).await
    }

    /// The edits that record the content of this node's ACL file, so that the next start does not
    /// take it for an operator's edit.
    pub fn acl_file_edits(&self, file: &AclFile, event: FileEvent) -> Edits {
        let Some(members) = self.members() else { return Edits::new() };
        configured::record_file(&self.current(), &members, &self.peers.access.configured.users, file, event)
    }

    /// The edits of `ACL LOAD`, given those that replace the users.
    pub fn acl_load_edits(&self, file: &AclFile, replacement: Edits) -> Edits {
        let mut edits = self.acl_file_edits(file, FileEvent::Loaded);
        edits.extend(replacement);
        configured::keep_moving_password(&self.current(), &mut edits);
        edits
    }

    /// `None` until this node finds itself in the member list.
    fn own_number(&self) -> Option<u16> {
        self.peers.node_id_by_key(&self.peers.tls.fingerprint).map(|node| node.0)
    }

    fn members(&self) -> Option<configured::Members> {
        let others = self.peers.others().iter().filter_map(|(node, _)| Some(node.as_ref()?.0)).collect();
        Some(configured::Members { own: self.own_number()?, others })
    }

    /// This process's configured users and cluster settings, before it had a catalog.
    fn configured_entries(&self) -> Entries {
        let (access, Access { users, settings, .. }) = (&self.peers.access, &self.peers.access.configured);
        let at_start = records::to_entries(users, settings);
        access
            .acl_file
            .lock()
            .as_ref()
            .and_then(|file| configured::with_file(&at_start, users, file))
            .unwrap_or(at_start)
    }
}
