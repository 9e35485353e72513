//! When the members agree on an edit, and what it then does to the cluster's users and settings.

use super::Members;
use super::derived::{self, DEFAULT_CHANNELS, DEFAULT_PASSWORD, DEFAULT_RULES, NO_PASSWORD, REQUIREPASS};
use super::state::State;
use crate::catalog::snapshot::{Bytes, Edits, Entries, USER, diff, set};

/// Applies what all members have, and deletes what is no longer needed.
pub fn reconcile(state: &mut State, members: &Members) {
    apply_agreed(state, members);
    let State { common, records, pending, applied, .. } = state;
    // Files that were saved at different times never agree. Going back to what they all had is an edit all the same.
    for (node, name) in applied.iter().filter(|(node, _)| members.contains(*node)) {
        if members.all().all(|member| records.get(&member).is_some_and(|record| record.get(name) != common.get(name)))
            && let Some(value) = records[node].get(name)
        {
            common.insert(name.clone(), value.clone());
        }
    }
    let differs =
        |(node, name): &(u16, Bytes)| records.get(node).is_some_and(|record| record.get(name) != common.get(name));
    pending.retain(|key, _| differs(key));
    applied.retain(differs);
}

fn apply_agreed(State { current, common, records, pending, .. }: &mut State, members: &Members) {
    let Some(records) = members.all().map(|node| records.get(&node)).collect::<Option<Vec<_>>>() else { return };
    let agreed = agreed_changes(common, &records);
    let edits_channels = agreed.contains_key(DEFAULT_CHANNELS);
    for (name, after) in agreed {
        let before = set(common, name.clone(), after.clone());
        let restarts = Vec::from_iter(members.all().filter_map(|node| pending.remove(&(node, name.clone()))));
        let deletes_user = name.starts_with(USER) && after.is_none();
        if restarts.iter().any(|edit| deletes_user || edit.replaces.as_ref() == current.get(&name)) {
            let is_overridden = restarts.iter().any(|edit| edit.former.as_ref() != current.get(&name));
            AgreedEdit { name, before, after, is_overridden, edits_channels, records: &records }.apply(current);
        }
    }
}

/// The changes from `common` that all records have. A node with another `acl-pubsub-default` holds up only channels.
fn agreed_changes(common: &Entries, records: &[&Entries]) -> Edits {
    let same_default = |a: &Entries, b: &Entries| a.get(DEFAULT_CHANNELS) == b.get(DEFAULT_CHANNELS);
    let reference = records.iter().find(|record| same_default(record, common)).unwrap_or(&records[0]);
    let mut changes = diff(common, reference);
    changes.retain(|name, value| {
        let is_alike = |record: &Entries| {
            record.get(name).zip(value.as_ref()).is_some_and(|(a, b)| derived::differ_only_in_channels(a, b))
        };
        records.iter().all(|record| {
            record.get(name) == value.as_ref()
                || !same_default(record, reference) && is_alike(record) && !is_alike(common)
        })
    });
    changes
}

/// A change of one entry, which all members have in their configurations.
struct AgreedEdit<'a> {
    name: Bytes,
    before: Option<Bytes>,
    after: Option<Bytes>,
    /// The cluster's value is not the one that the operator has edited.
    is_overridden: bool,
    /// `acl-pubsub-default` changes with it.
    edits_channels: bool,
    records: &'a [&'a Entries],
}

impl AgreedEdit<'_> {
    fn apply(&self, current: &mut Entries) {
        let value = match (&self.after, current.get(&self.name)) {
            (Some(password), _) if *self.name == *DEFAULT_PASSWORD => self.password(password, current).cloned(),
            (Some(rules), user) if self.name.starts_with(USER) => self.user(rules, user),
            (None, setting) if !self.name.starts_with(USER) && self.is_overridden => setting.cloned(),
            (after, _) => after.clone(),
        };
        set(current, self.name.clone(), value);
        // The configured password need not have changed: it may have moved here from the rules.
        let is_inherited = || self.records.iter().all(|record| record.get(DEFAULT_PASSWORD) == self.after.as_ref());
        if *self.name == *REQUIREPASS && is_inherited() {
            set(current, DEFAULT_PASSWORD.into(), self.after.clone());
        }
        // Rules that were written for clients with a password must not go to those without.
        if *self.name == *DEFAULT_RULES && current.get(DEFAULT_PASSWORD).is_some_and(|used| **used == *NO_PASSWORD) {
            let mut configured = self.records.iter().filter_map(|record| record.get(DEFAULT_PASSWORD));
            if let Some(password) = configured.find(|password| ***password != *NO_PASSWORD) {
                current.insert(DEFAULT_PASSWORD.into(), password.clone());
            }
        }
    }

    fn password<'a>(&self, edited: &'a Bytes, current: &'a Entries) -> Option<&'a Bytes> {
        let has_other_rules = self.records.iter().any(|record| record.get(DEFAULT_RULES) != current.get(DEFAULT_RULES));
        let is_removed = **edited == *NO_PASSWORD;
        if is_removed && (self.is_overridden || has_other_rules) {
            return current.get(DEFAULT_PASSWORD);
        }
        // As in `ACL LOAD`, rules without a password get the cluster's `requirepass`.
        let is_inherited = is_removed || self.records.iter().all(|record| record.get(REQUIREPASS) == Some(edited));
        current.get(REQUIREPASS).filter(|_| is_inherited).or(Some(edited))
    }

    fn user(&self, edited: &Bytes, user: Option<&Bytes>) -> Option<Bytes> {
        if let Some(before) = self.before.as_ref().filter(|before| self.edits_channels && user != Some(before))
            && derived::differ_only_in_channels(before, edited)
        {
            return user.map(|user| derived::revoke_channels(user, before, edited));
        }
        let loses_password = |user: &&Bytes| derived::needs_no_password(edited) && !derived::needs_no_password(user);
        Some(user.filter(|user| self.is_overridden && loses_password(user)).unwrap_or(edited).clone())
    }
}
