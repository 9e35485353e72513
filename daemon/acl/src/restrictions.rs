//! Restrictions: while a transaction changes users, each may do only what both its current and its
//! pending rules allow (docs/internals/catalog.md).
//!
//! Guards: a restriction grants nothing, and is no part of a user's description.

use std::sync::Arc;

use super::{DefaultChannels, User, Users};

impl Users {
    /// The restriction, as lines of an ACL file, that keeps these users within their rules in `after`.
    /// The author's permissions stay whole, because its transaction still needs them.
    pub fn restriction<'a>(&self, after: &Users, names: impl Iterator<Item = &'a [u8]>, author: &[u8]) -> Vec<u8> {
        let line = |name: &[u8]| {
            let pending = after.get(name).filter(|user| self.get(name).is_none_or(|old| old.is_same(user)));
            let mut pending = pending.map_or_else(|| User::new(name, 0, DefaultChannels::None), |it| User::clone(it));
            if name == author {
                for rule in ["allcommands", "allkeys", "allchannels"] {
                    pending.apply(self.catalog(), DefaultChannels::None, rule.as_bytes()).expect("it is well formed");
                }
            }
            pending.describe()
        };
        Vec::from_iter(names.map(line)).join(&b'\n')
    }

    /// Adds a [restriction](Users::restriction). Unreadable rules grant nothing.
    pub fn restrict(&mut self, id: &[u8], lines: &[u8]) {
        let mut pending = self.without_users();
        for line in lines.split(|byte| *byte == b'\n') {
            let _ = pending.read_line(line, "", 0);
        }
        self.restrictions.insert(id.to_vec(), Arc::new(pending.users));
        self.apply_restrictions();
    }

    /// Ends the restrictions whose ids match.
    pub fn lift_restrictions(&mut self, matches: impl Fn(&[u8]) -> bool) {
        self.restrictions.retain(|id, _| !matches(id));
        self.apply_restrictions();
    }

    /// Gives each user its pending rules.
    pub(super) fn apply_restrictions(&mut self) {
        for (name, user) in &mut self.users {
            let pending = Vec::from_iter(self.restrictions.values().filter_map(|users| users.get(name).cloned()));
            if !pending.is_empty() || user.has_pending_rules() {
                Arc::make_mut(user).set_pending_rules(pending);
            }
        }
    }
}
