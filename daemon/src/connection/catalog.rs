//! Applies changes of users, settings, scripts and functions to a running server.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use corering_acl::Users;
use corering_cluster::catalog::{Arrival, Entries, LIBRARY, Listener, SCRIPT, SCRIPT_FLUSH, Update, key};
use corering_engine::ShardId;
use corering_exec::config::Settings;
use corering_lua::Sha;
use corering_lua::functions::Library;

use super::shared::Shared;

/// A connection that is stuck must not keep an administrator waiting.
pub const CANCEL_MS_MAX: usize = 250;

/// The pauses to make while `is_pending` holds, for at most [`CANCEL_MS_MAX`].
pub fn pauses_while(mut is_pending: impl FnMut() -> bool) -> impl Iterator<Item = Duration> {
    std::iter::repeat_n(Duration::from_millis(1), CANCEL_MS_MAX).take_while(move |_| is_pending())
}

impl Shared {
    /// Makes a cluster node follow the catalog. Must be called before it serves clients.
    pub fn attach_catalog(self: &Arc<Self>) {
        self.cluster.iter().for_each(|cluster| cluster.catalog().attach(self));
    }

    /// Changes the users for all connections. Wakes each connection to recheck its permissions.
    /// Those that may not continue are closed.
    pub fn change_users<T, E>(&self, change: impl FnOnce(&mut Users) -> Result<T, E>) -> Result<T, E> {
        let before = Arc::clone(&self.accounts.users());
        let changed = self.accounts.change(change)?;
        let after = Arc::clone(&self.accounts.users());
        let has_changed = |name: &[u8]| {
            let is_kept = |old| after.get(name).is_some_and(|new| new.is_same(old) && new.has_same_permissions(old));
            before.get(name).is_some_and(|old| !is_kept(old))
        };
        for client in self.registry.all_with_forwarded() {
            client.rights.refresh(&self.accounts);
            client.mailbox.wake();
            if client.rights.is_user_deleted() || has_changed(&client.user()) {
                // Its thread also ends a reply that is being sent to a deleted user.
                self.request_fence(client.thread());
            }
        }
        Ok(changed)
    }

    pub fn request_fence(&self, thread: ShardId) {
        self.fences.request(thread);
        self.registry.wake_thread(thread);
    }

    /// The pauses to make before a change of users or a CLIENT PAUSE is acknowledged, so that an earlier
    /// request neither takes nor overwrites what is written afterwards.
    pub fn pauses_for_earlier_requests(&self) -> impl Iterator<Item = Duration> {
        let (mut clients, fences) = (self.registry.all_with_forwarded(), self.fences.requested());
        pauses_while(move || {
            !self.fences.are_passed(&fences) || {
                clients.retain(|client| client.rights.is_wait_revoked() || client.is_committing.load(Ordering::SeqCst));
                !clients.is_empty()
            }
        })
    }

    /// Changes the settings for all connections. `change` may be called more than once.
    pub fn change_settings(&self, change: impl Fn(&Settings) -> Settings) {
        self.services.update_settings(change);
        let Some(serving) = self.latest.lock().upgrade().filter(|latest| !latest.services.is_stopping()) else {
            return;
        };
        if !self.services.settings().notify_keyspace_events.notifies_expired() {
            serving.services.expiries.clear(None);
        }
        serving.services.configure_eviction(&serving.engine.client());
    }

    fn apply_scripts(&self, update: &Update<'_>) {
        let is_flushed = update.edits.contains_key(SCRIPT_FLUSH);
        if is_flushed {
            self.scripts.flush();
        }
        for (sha, source) in update.snapshot.with_prefix(SCRIPT) {
            if is_flushed || update.edits.contains_key(&key(SCRIPT, sha)) {
                self.scripts.load(&Sha::of(source), source);
            }
        }
    }
}

impl Listener for Shared {
    fn apply(&self, update: &Update<'_>) {
        if update.touches_rights() {
            self.change_settings(|local| update.settings(local));
            let Ok(()) = self.change_users(|users| {
                update.apply_to_users(users, &self.services.settings());
                Ok::<(), !>(())
            });
            self.pauses_for_earlier_requests().for_each(std::thread::sleep);
        }
        self.apply_scripts(update);
        // The first update also drops libraries that the catalog never had.
        if update.touches(LIBRARY) || update.arrival == Arrival::Late {
            let libraries = update.snapshot.with_prefix(LIBRARY).filter_map(|(_, bytes)| Library::decode(bytes));
            self.scripts
                .functions
                .replace(libraries.map(|library| (library.name.clone(), Arc::new(library))).collect());
        }
    }

    fn loaded_scripts(&self) -> Entries {
        self.scripts.loaded().into_iter().map(|(sha, source)| (key(SCRIPT, &sha.bytes()), source)).collect()
    }
}
