//! All users by name.
//!
//! Guards: there is always a user `default`; a list of rules is taken as a whole or not at all.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::patterns::has_blank;
use super::{Catalog, DefaultChannels, PasswordHash, RuleError, User};

pub const DEFAULT_USER: &[u8] = b"default";

/// Whether a user can be called so.
pub fn is_name(name: &[u8]) -> bool {
    !has_blank(name)
}

/// A copy is made for each change, and then put in the place of the one before.
#[derive(Clone, Debug)]
pub struct Users {
    catalog: Arc<Catalog>,
    users: BTreeMap<Vec<u8>, Arc<User>>,
    /// Users made so far.
    made: u64,
    /// What `default` has to give where no rule says otherwise.
    default_password: Option<PasswordHash>,
    default_channels: DefaultChannels,
}

/// A rule that was not taken.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BadRule {
    pub rule: Vec<u8>,
    pub why: RuleError,
}

impl Users {
    /// The user `default` alone, who may do whatever there is, without a password.
    pub fn new(catalog: Arc<Catalog>) -> Users {
        let mut users = Users {
            catalog,
            users: BTreeMap::new(),
            made: 0,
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

    /// `requirepass`: the one password of `default`; without one, anybody may come in.
    pub fn set_default_password(&mut self, password: Option<PasswordHash>) {
        self.default_password = password;
        let rule = password.map_or_else(|| "nopass".to_owned(), |hash| format!("#{hash}"));
        self.set(DEFAULT_USER, &["resetpass", &rule]).expect("these rules are well formed");
    }

    /// `acl-pubsub-default`: the channels of users and selectors that are created or reset from now on.
    pub fn set_default_channels(&mut self, channels: DefaultChannels) {
        self.default_channels = channels;
    }

    /// One whose users are of other making, though called the same, as a file is read into; without `default`.
    pub(super) fn emptied(&self) -> Users {
        Users { users: BTreeMap::new(), ..self.clone() }
    }

    /// After the last user of a file: `default` is there in any case, and users known before stay who they were.
    pub(super) fn completed(mut self, before: &Users) -> Users {
        if !self.users.contains_key(DEFAULT_USER) {
            self.add_default();
        }
        // A file that was saved before `requirepass` was set must not open the server again.
        if self.default_password.is_some() && self.default_user().needs_no_password() {
            self.set_default_password(self.default_password);
        }
        for (name, user) in &mut self.users {
            if let Some(known) = before.users.get(name) {
                Arc::make_mut(user).serial = known.serial;
            }
        }
        self
    }

    /// Those of a file that was read take the place of all.
    pub fn replace(&mut self, read: Users) {
        let made = self.made.max(read.made);
        *self = Users { made, ..read };
    }

    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }

    pub fn get(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.users.get(name)
    }

    /// In the order of their names.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<User>> {
        self.users.values()
    }

    /// Make a user, or change one, by rules that `merge_selectors` has seen.
    pub fn set<R: AsRef<[u8]>>(&mut self, name: &[u8], rules: &[R]) -> Result<(), BadRule> {
        let known = self.users.get(name).map(|user| User::clone(user));
        let mut user = known.unwrap_or_else(|| User::new(name, self.made + 1, self.default_channels));
        for rule in rules.iter().map(AsRef::as_ref) {
            user.apply(&self.catalog, self.default_channels, rule)
                .map_err(|why| BadRule { rule: rule.to_vec(), why })?;
        }
        self.made = self.made.max(user.serial);
        self.users.insert(name.to_vec(), Arc::new(user));
        Ok(())
    }

    /// Whether there was one. `default` stays.
    pub fn delete(&mut self, name: &[u8]) -> bool {
        name != DEFAULT_USER && self.users.remove(name).is_some()
    }
}

/// Rules in parentheses may come in several words: put each selector into one. An error names the word that opens one which is never closed.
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
