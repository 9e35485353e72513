//! The set of ACL users, by name.
//!
//! Guards: the user `default` always exists. A list of rules is applied atomically.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::patterns::has_whitespace;
use super::{Catalog, DefaultChannels, PasswordHash, RuleError, User};

pub const DEFAULT_USER: &[u8] = b"default";

/// Whether `name` is a valid user name.
pub fn is_valid_user_name(name: &[u8]) -> bool {
    !has_whitespace(name)
}

type ByName = BTreeMap<Vec<u8>, Arc<User>>;

/// Copy-on-write: each change modifies a clone, which then replaces the original.
#[derive(Clone, Debug)]
pub struct Users {
    catalog: Arc<Catalog>,
    pub(super) users: ByName,
    /// The pending rules of each [restriction](Users::restriction), by its id.
    pub(super) restrictions: BTreeMap<Vec<u8>, Arc<ByName>>,
    /// Number of users created so far, which is the highest serial.
    pub(super) last_serial: u64,
    /// The password of `default`, unless rules override it.
    pub(super) default_password: Option<PasswordHash>,
    pub(super) default_channels: DefaultChannels,
}

/// A rejected rule.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BadRule {
    pub rule: Vec<u8>,
    pub error: RuleError,
}

impl Users {
    /// Creates only the user `default`, with all permissions and no password.
    pub fn new(catalog: Arc<Catalog>) -> Users {
        let mut users = Users {
            catalog,
            users: BTreeMap::new(),
            restrictions: BTreeMap::new(),
            last_serial: 0,
            default_password: None,
            default_channels: DefaultChannels::None,
        };
        users.add_default();
        users
    }

    fn add_default(&mut self) {
        self.set(DEFAULT_USER, &["+@all", "~*", "&*", "on"]).expect("these rules are well formed");
        self.set_default_password(self.default_password);
    }

    /// `requirepass`: the only password of `default`. Without it, any client may connect.
    pub fn set_default_password(&mut self, password: Option<PasswordHash>) {
        self.default_password = password;
        let rule = password.map_or_else(|| "nopass".to_owned(), |hash| format!("#{hash}"));
        self.set(DEFAULT_USER, &["resetpass", &rule]).expect("these rules are well formed");
    }

    /// `acl-pubsub-default`: the channels of users and selectors that are created or reset from now
    /// on.
    pub fn set_default_channels(&mut self, channels: DefaultChannels) {
        self.default_channels = channels;
    }

    /// A copy without any users, not even `default`, into which a file is loaded. Users created in
    /// it get new serials.
    pub(super) fn without_users(&self) -> Users {
        Users { users: BTreeMap::new(), ..self.clone() }
    }

    /// Finishes loading a file: ensures that `default` exists, and that users from `before` keep
    /// their identity.
    pub(super) fn finish_load(mut self, before: &Users) -> Users {
        if !self.users.contains_key(DEFAULT_USER) {
            self.add_default();
        }
        // A file that was saved before `requirepass` was set must not open the server again.
        if self.default_password.is_some() && self.default_user().needs_no_password() {
            self.set_default_password(self.default_password);
        }
        for (name, user) in &mut self.users {
            if let Some(existing) = before.users.get(name) {
                Arc::make_mut(user).serial = existing.serial;
            }
        }
        self
    }

    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }

    pub fn get(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.users.get(name)
    }

    /// Iterates in name order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<User>> {
        self.users.values()
    }

    /// Creates or modifies a user. The rules must have passed through `merge_selectors`.
    pub fn set<R: AsRef<[u8]>>(&mut self, name: &[u8], rules: &[R]) -> Result<(), BadRule> {
        let existing = self.users.get(name).map(|user| User::clone(user));
        let mut user = existing.unwrap_or_else(|| User::new(name, self.last_serial + 1, self.default_channels));
        for rule in rules.iter().map(AsRef::as_ref) {
            user.apply(&self.catalog, self.default_channels, rule)
                .map_err(|error| BadRule { rule: rule.to_vec(), error })?;
        }
        self.last_serial = self.last_serial.max(user.serial);
        self.users.insert(name.to_vec(), Arc::new(user));
        Ok(())
    }

    /// Deletes a user and returns whether it existed. `default` cannot be deleted.
    pub fn delete(&mut self, name: &[u8]) -> bool {
        name != DEFAULT_USER && self.users.remove(name).is_some()
    }
}

/// Joins the words of each parenthesized selector into one rule. The error is the word that opens
/// an unclosed selector.
pub fn merge_selectors<'a>(words: impl IntoIterator<Item = &'a [u8]>) -> Result<Vec<Vec<u8>>, &'a [u8]> {
    let mut merged: Vec<Vec<u8>> = Vec::new();
    let mut open = None;
    for word in words {
        match (open, merged.last_mut()) {
            (Some(_), Some(selector)) => {
                selector.push(b' ');
                selector.extend_from_slice(word);
                if word.ends_with(b")") {
                    open = None;
                }
            }
            _ => {
                merged.push(word.to_vec());
                open = Some(word).filter(|word| word.starts_with(b"(") && !word.ends_with(b")"));
            }
        }
    }
    open.map_or(Ok(merged), Err)
}
