//! The client's ACL user, and the effect of user changes on its connection.
//!
//! Guards: once a change is acknowledged, no connection runs a command or receives a message under
//! a permission that the change revoked.

use std::sync::Arc;

use corering_acl::{Accounts, Channel, Followed, Lasting, Login, Need, User, Users, WaitKind, Wanted};
use corering_exec::cell::Answer;
use corering_exec::errors::CommandError;
use corering_exec::poppers::Waited;

use super::pubsub::Kind;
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
        let Some(user) = self.accounts().admit(name, password) else { return false };
        let before = Arc::clone(self.login.user());
        self.login.become_user(user);
        self.see_login();
        self.drop_lost_rights(&before);
        true
    }

    /// Logs in as the user that the client's certificate names, if the settings enable that.
    /// Otherwise keeps the current user.
    pub fn be_certified(&mut self) {
        if !self.settings().users_by_certificate {
            return;
        }
        let Some(name) = self.connection.stream.peer_name() else { return };
        match self.accounts().users().get(&name).filter(|user| user.is_on()).cloned() {
            Some(user) => {
                self.login.become_user(user);
                self.see_login();
            }
            None => tracing::info!(
                client.address = %self.info().addr,
                "the client's certificate names {:?}, which is not an enabled user",
                String::from_utf8_lossy(&name)
            ),
        }
    }

    /// Reverts the client to the `default` user.
    pub(super) fn log_out(&mut self) {
        self.login = Login::new(self.accounts());
        self.see_login();
    }

    pub(super) fn see_login(&mut self) {
        self.limits = self.desk.asker.settings.request_limits(self.login.is_authenticated());
        self.info().set_user(self.login.user().name());
        self.info().rights.set_user(self.accounts(), self.login.user());
    }

    /// Changes the users for all connections. Wakes each connection to recheck its permissions.
    /// Those that may not continue are closed.
    pub fn change_users<T>(
        &self,
        change: impl FnOnce(&mut Users) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let changed = self.accounts().change(change)?;
        for client in self.registry().all() {
            client.rights.refresh(self.accounts());
            client.mailbox.ring();
        }
        Ok(changed)
    }

    /// Applies the current permissions, before each command and each message. Returns false if the
    /// connection must close.
    pub fn follow_users(&mut self) -> bool {
        !self.login.is_outdated(&self.server.shared.accounts) || self.follow_changed_users()
    }

    #[cold]
    fn follow_changed_users(&mut self) -> bool {
        let before = Arc::clone(self.login.user());
        let followed = self.login.follow(&self.server.shared.accounts);
        if followed == Followed::Gone {
            self.cut_off("its user was deleted");
            return false;
        }
        self.see_login();
        followed == Followed::Same || self.drop_lost_rights(&before)
    }

    fn cut_off(&mut self, why: &str) {
        tracing::info!(client.address = %self.info().addr, client_id = self.info().id, "disconnecting a client: {why}");
        self.server.shared.stats.count_ended("user_changed");
        self.close_after_reply();
    }

    /// Ends what the connection started as user `before` and may no longer do. Returns false if the
    /// connection must close.
    fn drop_lost_rights(&mut self, before: &User) -> bool {
        if self.login.is_unbounded() {
            return true;
        }
        let (user, catalog) = (self.login.user(), self.login.catalog());
        if !user.retains(before, &catalog.starting_with("tx.")) {
            // A transaction does not record which permissions it has used.
            self.transactions().clear();
        }
        if !self.may_still_listen() {
            self.cut_off("its user lost the permission for a subscription, a watch, tracking or MONITOR");
            return false;
        }
        if let Some(caching) = &self.caching
            && !user.retains(before, &[])
        {
            // Changes of the lost keys are no longer reported, so the client must empty its cache.
            self.server.shared.tracking.tell(&caching.tracker, None, &[]);
        }
        true
    }

    /// Whether the user is still permitted everything that sends this connection messages.
    fn may_still_listen(&self) -> bool {
        let (user, catalog) = (self.login.user(), self.login.catalog());
        let may = |command: &str, first_word, key, channel| {
            catalog
                .find(command)
                .is_some_and(|command| user.may(catalog, &Lasting { command, first_word, key, channel }).is_ok())
        };
        let hears = |(kind, command): (Kind, &str)| {
            self.subscriptions.of(kind).iter().all(|name| {
                let channel = Channel { place: 1, name, is_pattern: kind == Kind::Pattern };
                may(command, Some(name.as_slice()), None, Some(channel))
            })
        };
        let sees = |(key, is_prefix)| {
            let wanted = if is_prefix { Wanted::prefix(1, key, Need::READ) } else { Wanted::key(1, key, Need::READ) };
            may("key.watch", Some(key), Some(wanted), None)
        };
        [(Kind::Channel, "subscribe"), (Kind::Pattern, "psubscribe"), (Kind::Shard, "ssubscribe")]
            .into_iter()
            .all(hears)
            && self.watches.keys().all(sees)
            && (!self.tracks() || may("client|tracking", None, None, None))
            && (!self.info().is_monitor() || may("monitor", None, None, None))
    }

    /// Cancels a wait whose permission was revoked. Returns true if the caller must stop waiting.
    /// The request then fails with NOPERM.
    pub(super) fn interrupt_revoked_wait(&mut self) -> bool {
        let Some(kind) = self.info().rights.revoked_wait() else { return false };
        if !self.follow_users() || self.is_closing() {
            return false;
        }
        // An element that was popped for the client before the change must still reach it, so the
        // wait queue decides.
        let refusal = Waited::Answer(Answer::Failed(CommandError::fixed("NOPERM")));
        if kind == WaitKind::Other || self.server.shared.hub.poppers.unblock(self.info().id, refusal) {
            self.info().rights.interrupt_wait();
        }
        kind == WaitKind::Other
    }

    /// Moves mailbox messages to the output, up to about `bytes_max`. Returns true if none is left
    /// to send.
    pub(super) fn take_messages(&mut self, bytes_max: usize) -> bool {
        let start = self.desk.output.buffer().len();
        let took_all = self.connection.info.mailbox.take(self.desk.output.buffer(), bytes_max);
        // Checked afterwards: a message may have arrived after a change of users.
        if self.follow_users() && !self.closing {
            return took_all;
        }
        self.desk.output.buffer().truncate(start);
        true
    }
}
