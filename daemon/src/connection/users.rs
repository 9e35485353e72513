//! The client's ACL user, and the effect of user changes on its connection.
//!
//! Guards: once a change is acknowledged, no connection runs a command or receives a message under
//! a permission that the change revoked.

use std::sync::Arc;

use corering_acl::{
    Accounts, Channel, KeyPermission, KeyRequirement, Login, LoginRefresh, StandingRequest, User, WaitKind,
};
use corering_exec::blocked_clients::WaitOutcome;
use corering_exec::cell::Response;
use corering_exec::errors::CommandError;

use super::pubsub::SubscriptionKind;
use super::registry::ClientFlags;
use super::session::Session;

impl Session {
    pub fn accounts(&self) -> &Accounts {
        &self.server.shared.accounts
    }

    pub fn login(&self) -> &Login {
        &self.login
    }

    pub fn is_authenticated(&self) -> bool {
        self.login.is_authenticated()
    }

    /// Logs in as a user. Returns whether the password was accepted.
    pub fn authenticate(&mut self, name: &[u8], password: &[u8]) -> bool {
        let Some(user) = self.accounts().authenticate(name, password) else { return false };
        // Its certificate must not replace this user if `tls-auth-clients-user` is enabled later.
        self.connection.stream.peer_name();
        let before = Arc::clone(self.login.user());
        self.login.switch_user(user);
        self.apply_login();
        self.drop_lost_rights(&before);
        true
    }

    /// Logs in, once, as the user that the client's certificate names, if the settings enable that.
    /// Returns whether the user may have changed.
    pub fn authenticate_by_certificate(&mut self) -> bool {
        if self.settings().users_by_certificate
            && let Some(name) = self.connection.stream.peer_name()
        {
            self.log_in_as_certified(&name);
            return true;
        }
        false
    }

    #[cold]
    fn log_in_as_certified(&mut self, name: &[u8]) {
        let (before, user) = (Arc::clone(self.login.user()), self.accounts().users().get(name).cloned());
        let name = String::from_utf8_lossy(name);
        match user {
            Some(user) if user.accepts_certificate() => self.login.switch_user(user),
            None if self.login.may_do_all() => tracing::warn!(
                client.address = %self.info().addr,
                "the client's certificate names {name:?}, which is not a user, so it has all permissions of `default`"
            ),
            _ => {
                tracing::info!(
                    client.address = %self.info().addr,
                    "the client's certificate names {name:?}, which is not an enabled user"
                );
                if user.is_some() {
                    self.login.refuse();
                }
            }
        }
        self.apply_login();
        self.drop_lost_rights(&before);
    }

    /// Continues as a user whom another node has authenticated.
    pub(super) fn act_as(&mut self, name: &[u8]) {
        if !self.refresh_user() || self.login.user().name() == name && !self.info().has(ClientFlags::FORWARDED) {
            return;
        }
        let Some(user) = self.accounts().users().get(name).cloned() else {
            return self.disconnect("its user was deleted");
        };
        let before = Arc::clone(self.login.user());
        self.login.switch_user(user);
        self.apply_login();
        self.drop_lost_rights(&before);
    }

    /// Closes the connection if its user may not have the state that was just restored.
    pub(super) fn check_standing_rights(&mut self) {
        if self.refresh_user() {
            self.drop_lost_rights(&Arc::clone(self.login.user()));
        }
    }

    /// Reverts the client to the user of a new connection.
    pub(super) fn log_out(&mut self) {
        self.login = Login::new(self.accounts());
        self.apply_login();
        self.connection.stream.repeat_peer_name();
        self.authenticate_by_certificate();
    }

    pub(super) fn apply_login(&mut self) {
        self.limits = self.executor.ctx.settings.request_limits(self.login.is_authenticated());
        self.info().set_user(self.login.user().name());
        self.info().rights.set_user(self.accounts(), self.login.user());
    }

    /// Applies the current permissions, before each command and each message. Returns false if the
    /// connection must close.
    pub fn refresh_user(&mut self) -> bool {
        !self.login.is_outdated(&self.server.shared.accounts) || self.refresh_changed_user()
    }

    #[cold]
    fn refresh_changed_user(&mut self) -> bool {
        let before = Arc::clone(self.login.user());
        let followed = self.login.refresh(&self.server.shared.accounts);
        if followed == LoginRefresh::Deleted {
            self.disconnect("its user was deleted");
            return false;
        }
        self.apply_login();
        followed == LoginRefresh::Unchanged || self.drop_lost_rights(&before)
    }

    fn disconnect(&mut self, why: &str) {
        tracing::info!(client.address = %self.info().addr, client_id = self.info().id, "disconnecting a client: {why}");
        self.server.shared.stats.count_disconnect("user_changed");
        self.close_after_reply();
    }

    /// Ends what the connection started as user `before` and may no longer do. Returns false if the
    /// connection must close.
    fn drop_lost_rights(&mut self, before: &User) -> bool {
        if self.login.is_unrestricted() {
            return true;
        }
        let (user, catalog) = (self.login.user(), self.login.catalog());
        if !user.retains(before, &catalog.starting_with("tx.")) {
            // A transaction does not record which permissions it has used.
            self.transactions().clear();
        }
        if !self.may_keep_subscriptions() {
            self.disconnect("its user lost the permission for a subscription, a watch, tracking or MONITOR");
            return false;
        }
        if let Some(caching) = &self.caching
            && !user.retains(before, &[])
        {
            // Changes of the lost keys are no longer reported, so the client must empty its cache.
            self.server.shared.tracking.invalidate(&caching.tracker, None, &[]);
        }
        true
    }

    /// Whether the user is still permitted everything that sends this connection messages.
    fn may_keep_subscriptions(&self) -> bool {
        let (user, catalog) = (self.login.user(), self.login.catalog());
        let may = |command: &str, first_word, key, channel| {
            catalog.find(command).is_some_and(|command| {
                user.check_permission(catalog, &StandingRequest { command, first_arg: first_word, key, channel })
                    .is_ok()
            })
        };
        let may_subscribe = |(kind, command): (SubscriptionKind, &str)| {
            self.subscriptions.names(kind).iter().all(|name| {
                let channel = Channel { position: 1, name, is_pattern: kind == SubscriptionKind::Pattern };
                may(command, Some(name.as_slice()), None, Some(channel))
            })
        };
        let may_watch = |(key, is_prefix)| {
            let wanted = if is_prefix {
                KeyRequirement::prefix(1, key, KeyPermission::READ)
            } else {
                KeyRequirement::key(1, key, KeyPermission::READ)
            };
            may("key.watch", Some(key), Some(wanted), None)
        };
        [
            (SubscriptionKind::Channel, "subscribe"),
            (SubscriptionKind::Pattern, "psubscribe"),
            (SubscriptionKind::Shard, "ssubscribe"),
        ]
        .into_iter()
        .all(may_subscribe)
            && self.watches.keys().all(may_watch)
            && (!self.tracks() || may("client|tracking", None, None, None))
            && (!self.info().is_monitor() || may("monitor", None, None, None))
    }

    /// Cancels a wait whose permission was revoked. Returns true if the caller must stop waiting.
    /// The request then fails with NOPERM.
    pub(super) fn interrupt_revoked_wait(&mut self) -> bool {
        let Some(kind) = self.info().rights.revoked_wait() else { return false };
        if !self.refresh_user() || self.is_closing() {
            return false;
        }
        // An element that was popped for the client before the change must still reach it, so the
        // wait queue decides.
        let refusal = WaitOutcome::Response(Response::Failed(CommandError::fixed("NOPERM")));
        if kind == WaitKind::Other || self.server.shared.services.blocked_clients.unblock(self.info().id, refusal) {
            self.info().rights.interrupt_wait();
        }
        kind == WaitKind::Other
    }

    /// Moves mailbox messages to the output, up to about `bytes_max`. Returns true if none is left
    /// to send.
    pub(super) fn take_messages(&mut self, bytes_max: usize) -> bool {
        let start = self.executor.output.buffer().len();
        let took_all = self.connection.info.mailbox.take(self.executor.output.buffer(), bytes_max);
        // Checked afterwards: a message may have arrived after a change of users.
        if self.refresh_user() && !self.closing {
            return took_all;
        }
        self.executor.output.buffer().truncate(start);
        true
    }
}
