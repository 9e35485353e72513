//! The active users, shared by all threads, and each connection's login.
//!
//! Guards: once a change is acknowledged, no connection runs another command with its previous
//! permissions.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::{ArcSwap, Guard};
use parking_lot::{Mutex, MutexGuard};

use super::{AclLog, Catalog, DEFAULT_USER, User, Users};

pub struct Accounts {
    users: ArcSwap<Users>,
    /// Incremented on each change, so that connections only need to check this number.
    version: AtomicU64,
    change_lock: Mutex<()>,
    log: Mutex<AclLog>,
}

impl Accounts {
    pub fn new(users: Users) -> Accounts {
        Accounts {
            users: ArcSwap::from_pointee(users),
            version: AtomicU64::new(0),
            change_lock: Mutex::new(()),
            log: Mutex::default(),
        }
    }

    pub fn users(&self) -> Guard<Arc<Users>> {
        self.users.load()
    }

    pub fn log(&self) -> MutexGuard<'_, AclLog> {
        self.log.lock()
    }

    /// Applies `change` to a copy of the users, and activates the copy unless `change` fails.
    pub fn change<T, E>(&self, change: impl FnOnce(&mut Users) -> Result<T, E>) -> Result<T, E> {
        let _guard = self.change_lock.lock();
        let mut users = Users::clone(&self.users.load());
        let result = change(&mut users)?;
        users.apply_restrictions();
        self.users.store(Arc::new(users));
        self.version.fetch_add(1, Ordering::Release);
        Ok(result)
    }

    /// Whether any client may connect as `default`, without a password.
    pub fn allows_anonymous(&self) -> bool {
        self.users.load().default_user().allows_anonymous()
    }

    /// Returns the named user if the password authenticates it.
    pub fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<Arc<User>> {
        self.users.load().get(name).filter(|user| user.accepts_password(password)).cloned()
    }
}

/// The effect of an ACL change on a connection's user.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LoginRefresh {
    /// The permissions are unchanged.
    Unchanged,
    Changed,
    /// The user was deleted.
    Deleted,
}

/// A connection's identity. A connection that has not authenticated is `default`, and may need a
/// password.
#[derive(Clone, Debug)]
pub struct Login {
    user: Arc<User>,
    authenticated: bool,
    /// `default` needs no password.
    allows_anonymous: bool,
    /// The connection must authenticate even if `default` needs no password.
    is_refused: bool,
    is_deleted: bool,
    /// How many refreshes have changed its permissions.
    changes: u32,
    version: u64,
    catalog: Arc<Catalog>,
}

impl Login {
    pub fn new(accounts: &Accounts) -> Login {
        // Load the version before the users, so that a change in between causes another refresh.
        let version = accounts.version.load(Ordering::Acquire);
        let users = accounts.users.load();
        let user = Arc::clone(users.default_user());
        let allows_anonymous = user.allows_anonymous();
        let catalog = Arc::clone(users.catalog());
        let authenticated = allows_anonymous;
        Login {
            user,
            authenticated,
            allows_anonymous,
            is_refused: false,
            is_deleted: false,
            changes: 0,
            version,
            catalog,
        }
    }

    /// Denies a client that claims to be a disabled user the permissions of `default`.
    pub fn refuse(&mut self) {
        (self.authenticated, self.is_refused) = (false, true);
    }

    pub fn user(&self) -> &Arc<User> {
        &self.user
    }

    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    pub fn is_authenticated(&self) -> bool {
        self.authenticated || self.allows_anonymous && !self.is_refused
    }

    pub fn switch_user(&mut self, user: Arc<User>) {
        (self.user, self.authenticated) = (user, true);
    }

    /// Whether the users have changed since the last [`refresh`](Login::refresh).
    #[inline]
    pub fn is_outdated(&self, accounts: &Accounts) -> bool {
        self.version != accounts.version.load(Ordering::Acquire)
    }

    /// Reloads the current permissions. If the user was deleted, the connection loses its
    /// authentication and must be closed.
    pub fn refresh(&mut self, accounts: &Accounts) -> LoginRefresh {
        let fresh = Login::new(accounts);
        let current = accounts.users.load().get(self.user.name()).filter(|user| user.is_same(&self.user)).cloned();
        let outcome = match &current {
            None => LoginRefresh::Deleted,
            Some(user) if user.has_same_permissions(&self.user) => LoginRefresh::Unchanged,
            Some(_) => LoginRefresh::Changed,
        };
        let authenticated = self.authenticated && outcome != LoginRefresh::Deleted;
        let user = current.unwrap_or_else(|| Arc::clone(&fresh.user));
        let is_deleted = self.is_deleted || outcome == LoginRefresh::Deleted;
        let changes = self.changes.wrapping_add((outcome == LoginRefresh::Changed).into());
        *self = Login { user, authenticated, is_refused: self.is_refused, is_deleted, changes, ..fresh };
        outcome
    }

    /// A number that differs after a refresh has changed the permissions. `None` once the user is deleted.
    #[inline]
    pub fn revision(&self) -> Option<u32> {
        (!self.is_deleted).then_some(self.changes)
    }

    /// Whether the user has all permissions.
    pub fn is_unrestricted(&self) -> bool {
        self.user.is_unrestricted()
    }

    /// Whether the connection is authenticated and unrestricted, so that no check is needed.
    pub fn may_do_all(&self) -> bool {
        self.is_authenticated() && self.is_unrestricted()
    }
}

impl Users {
    pub fn default_user(&self) -> &Arc<User> {
        self.get(DEFAULT_USER).expect("there is always a default user")
    }
}
