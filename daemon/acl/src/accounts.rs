//! The users in force, for all threads, and who each connection is.
//!
//! Guards: from the moment at which a change is answered, no connection runs another command by the rights it had before.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::{ArcSwap, Guard};
use parking_lot::{Mutex, MutexGuard};

use super::{Catalog, DEFAULT_USER, Log, User, Users};

pub struct Accounts {
    users: ArcSwap<Users>,
    /// Grows with each change, so that connections need to look at this number alone.
    version: AtomicU64,
    changing: Mutex<()>,
    log: Mutex<Log>,
}

impl Accounts {
    pub fn new(users: Users) -> Accounts {
        Accounts {
            users: ArcSwap::from_pointee(users),
            version: AtomicU64::new(0),
            changing: Mutex::new(()),
            log: Mutex::default(),
        }
    }

    pub fn users(&self) -> Guard<Arc<Users>> {
        self.users.load()
    }

    pub fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock()
    }

    /// Put changed users in force, unless the change fails.
    pub fn change<T, E>(&self, change: impl FnOnce(&mut Users) -> Result<T, E>) -> Result<T, E> {
        let _one_at_a_time = self.changing.lock();
        let mut users = Users::clone(&self.users.load());
        let done = change(&mut users)?;
        self.users.store(Arc::new(users));
        self.version.fetch_add(1, Ordering::Release);
        Ok(done)
    }

    /// Whether anybody may come in, as `default`.
    pub fn are_open(&self) -> bool {
        self.users.load().default_user().is_open()
    }

    /// The user of this name, if the password lets it in.
    pub fn admit(&self, name: &[u8], password: &[u8]) -> Option<Arc<User>> {
        self.users.load().get(name).filter(|user| user.admits(password)).cloned()
    }
}

/// What became of a connection's user when users changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Followed {
    /// Its rights are what they were.
    Same,
    Changed,
    /// It was deleted.
    Gone,
}

/// Who a connection is. One that has not said so is `default`, and may be asked for a password.
#[derive(Clone, Debug)]
pub struct Login {
    user: Arc<User>,
    proved: bool,
    /// Anybody may be `default`.
    is_open: bool,
    version: u64,
    catalog: Arc<Catalog>,
}

impl Login {
    pub fn new(accounts: &Accounts) -> Login {
        // Before the users: if they change in between, they are looked at again.
        let version = accounts.version.load(Ordering::Acquire);
        let users = accounts.users.load();
        let user = Arc::clone(users.default_user());
        let is_open = user.is_open();
        Login { user, proved: is_open, is_open, version, catalog: Arc::clone(users.catalog()) }
    }

    pub fn user(&self) -> &Arc<User> {
        &self.user
    }

    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    pub fn is_authenticated(&self) -> bool {
        self.proved || self.is_open
    }

    pub fn become_user(&mut self, user: Arc<User>) {
        (self.user, self.proved) = (user, true);
    }

    /// Whether users have changed since [`follow`](Login::follow).
    pub fn is_outdated(&self, accounts: &Accounts) -> bool {
        self.version != accounts.version.load(Ordering::Acquire)
    }

    /// Take the rights that are in force. Without its user the connection is nobody, and has to end.
    pub fn follow(&mut self, accounts: &Accounts) -> Followed {
        let now = Login::new(accounts);
        let known = accounts.users.load().get(self.user.name()).filter(|user| user.is_same(&self.user)).cloned();
        let followed = match &known {
            None => Followed::Gone,
            Some(user) if user.has_rights_of(&self.user) => Followed::Same,
            Some(_) => Followed::Changed,
        };
        let proved = self.proved && followed != Followed::Gone;
        *self = Login { user: known.unwrap_or_else(|| Arc::clone(&now.user)), proved, ..now };
        followed
    }

    /// Whether it may do whatever there is.
    pub fn is_unbounded(&self) -> bool {
        self.user.is_unbounded()
    }

    /// Whether no rule holds it up.
    pub fn may_do_all(&self) -> bool {
        self.is_authenticated() && self.is_unbounded()
    }
}

impl Users {
    pub fn default_user(&self) -> &Arc<User> {
        self.get(DEFAULT_USER).expect("there is always a default user")
    }
}
