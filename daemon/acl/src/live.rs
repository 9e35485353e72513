//! Permissions for state that outlasts a command's admission: blocked requests, subscriptions,
//! watches and client tracking.
//!
//! Guards: a command that changes users refreshes every connection's [`LivePermissions`] before it
//! replies. From then on, no other thread serves a blocked request or sends an invalidation under
//! the old rules.
//!
//! | state of a wait | event | next state |
//! |---|---|---|
//! | none | a request that may block begins | allowed, or revoked if the user has changed since its admission |
//! | allowed | the user changes, and the request is no longer permitted | revoked: it is not served any more |
//! | revoked | its connection cancels the wait | interrupted: the reply is NOPERM |
//! | any | the request ends; a revoked one may have been served before the change | none |

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::{Accounts, AclRequest, Catalog, Channel, KeyRequirement, PermissionError, User};

/// Checks a blocked request against a user.
pub type WaitCheck = Box<dyn Fn(&User, &Catalog) -> Result<(), PermissionError> + Send>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitKind {
    /// A wait for an element of a collection, which the writer's thread delivers.
    Element,
    Other,
}

#[derive(Default)]
enum Wait {
    #[default]
    None,
    Allowed(WaitKind, WaitCheck),
    Revoked(WaitKind, PermissionError),
    Interrupted(PermissionError),
}

#[derive(Default)]
struct PermissionState {
    /// `None` if the user was deleted.
    user: Option<Arc<User>>,
    wait: Wait,
}

/// One connection's current permissions, as other threads see them.
#[derive(Default)]
pub struct LivePermissions {
    state: Mutex<PermissionState>,
    /// Mirrors `Wait::Revoked`, for the threads that serve waiters.
    revoked: AtomicBool,
}

impl LivePermissions {
    /// Applies `change`, and then the current rules. They are loaded under the lock, so that older
    /// rules never replace newer ones.
    fn update(&self, accounts: &Accounts, change: impl FnOnce(&mut PermissionState)) {
        let mut state = self.state.lock();
        change(&mut state);
        let users = accounts.users();
        state.user = state.user.take().and_then(|old| users.get(old.name()).filter(|user| user.is_same(&old)).cloned());
        if let Wait::Allowed(kind, check) = &state.wait
            && let Err(refused) =
                state.user.as_ref().map_or(Err(PermissionError::Command), |user| check(user, users.catalog()))
        {
            state.wait = Wait::Revoked(*kind, refused);
            self.revoked.store(true, Ordering::SeqCst);
        }
    }

    pub fn refresh(&self, accounts: &Accounts) {
        self.update(accounts, |_| {});
    }

    pub fn set_user(&self, accounts: &Accounts, user: &Arc<User>) {
        self.update(accounts, |state| state.user = Some(Arc::clone(user)));
    }

    /// The connection's user, unless it was deleted.
    pub fn user(&self) -> Option<Arc<User>> {
        self.state.lock().user.clone()
    }

    pub fn is_user_deleted(&self) -> bool {
        self.state.lock().user.is_none()
    }

    pub fn begin_wait(&self, accounts: &Accounts, kind: WaitKind, check: WaitCheck) {
        self.update(accounts, |state| state.wait = Wait::Allowed(kind, check));
    }

    pub fn is_wait_revoked(&self) -> bool {
        self.revoked.load(Ordering::SeqCst)
    }

    /// The kind of a wait that is revoked and not yet interrupted.
    pub fn revoked_wait(&self) -> Option<WaitKind> {
        match self.state.lock().wait {
            Wait::Revoked(kind, _) => Some(kind),
            Wait::None | Wait::Allowed(..) | Wait::Interrupted(_) => None,
        }
    }

    /// Records that a revoked wait was cancelled before it was served.
    pub fn interrupt_wait(&self) {
        let mut state = self.state.lock();
        if let Wait::Revoked(_, refused) = state.wait {
            state.wait = Wait::Interrupted(refused);
        }
    }

    /// Returns the refusal if the wait was interrupted.
    pub fn end_wait(&self) -> Option<PermissionError> {
        let mut state = self.state.lock();
        self.revoked.store(false, Ordering::SeqCst);
        match std::mem::take(&mut state.wait) {
            Wait::Interrupted(refused) => Some(refused),
            Wait::None | Wait::Allowed(..) | Wait::Revoked(..) => None,
        }
    }
}

/// A subscription, watch or connection mode, expressed as the request that would start it again.
pub struct StandingRequest<'a> {
    pub command: u32,
    pub first_arg: Option<&'a [u8]>,
    pub key: Option<KeyRequirement<'a>>,
    pub channel: Option<Channel<'a>>,
}

impl AclRequest for StandingRequest<'_> {
    fn command(&self) -> u32 {
        self.command
    }

    fn first_arg(&self) -> Option<&[u8]> {
        self.first_arg
    }

    fn keys(&self) -> impl Iterator<Item = KeyRequirement<'_>> {
        self.key.into_iter()
    }

    fn channels(&self) -> impl Iterator<Item = Channel<'_>> {
        self.channel.into_iter()
    }
}
