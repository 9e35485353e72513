//! Replaces the users with those of another server.

use std::sync::Arc;

use super::{DefaultChannels, PasswordHash, Users};

impl Users {
    /// Replaces all users with these names and [descriptions](super::User::describe), which must include
    /// `default`. Existing users keep their identity. A user with unreadable rules is disabled, and
    /// the errors are returned.
    pub fn restore<'a>(
        &mut self,
        lines: impl Iterator<Item = (&'a [u8], &'a [u8])>,
        default_password: Option<PasswordHash>,
        default_channels: DefaultChannels,
    ) -> Vec<String> {
        let (before, mut errors) = (std::mem::take(&mut self.users), Vec::new());
        (self.default_password, self.default_channels) = (default_password, default_channels);
        for (number, (name, line)) in (1..).zip(lines) {
            let existing = before.get(name);
            if let Some(user) = existing.filter(|user| user.describe() == line) {
                self.users.insert(name.to_vec(), Arc::clone(user));
                continue;
            }
            if let Err(error) = self.read_line(line, &name.escape_ascii().to_string(), number) {
                self.set(name, &["reset"]).expect("this rule is well formed");
                errors.push(error);
            }
            if let (Some(user), Some(existing)) = (self.users.get_mut(name), existing) {
                Arc::make_mut(user).serial = existing.serial;
            }
        }
        errors
    }

    /// Gives a new identity to each user that no longer accepts a login that it accepted in
    /// `before`. Its connections are then closed like those of a deleted user.
    pub fn end_logins_by_revoked_credentials(&mut self, before: &Users) {
        for user in self.users.values_mut() {
            if before.get(user.name()).is_some_and(|old| !user.accepts_logins_of(old)) {
                self.last_serial += 1;
                Arc::make_mut(user).serial = self.last_serial;
            }
        }
    }
}
