//! How edits of the nodes' configuration files reach the catalog. No I/O.
//!
//! The catalog records each node's configured users and cluster settings. An edit takes effect once
//! all members have it (docs/internals/catalog.md#edited-configurations).
//!
//! Guards: a restart without an edit changes nothing, and neither does one misconfigured node.
//! An edit changes only what was edited, and removes no password or setting that a command has set.

mod derived;
mod state;
#[cfg(test)]
mod tests;

use corering_acl::{AclFile, DefaultChannels, Users};
use corering_exec::config::Settings;

use self::derived::{DEFAULT_CHANNELS, DEFAULT_PASSWORD, DEFAULT_RULES, NO_PASSWORD, REQUIREPASS, split};
use self::state::{PendingEdit, State};
pub use self::state::{has_pending_edits, has_records};
use super::records::{settings_in, user_entries};
use super::snapshot::{Bytes, Edits, Entries, Snapshot, USER, diff, set};

/// How a running node has come to know the content of its ACL file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileEvent {
    Loaded,
    Saved,
    /// Another program may have written it.
    Polled,
}

pub struct Members {
    pub own: u16,
    pub others: Vec<u16>,
}

impl Members {
    fn all(&self) -> impl Iterator<Item = u16> {
        self.others.iter().copied().chain([self.own])
    }
}

/// What a start with the settings of `record` makes of an ACL file. `parser` supplies the commands' names.
pub fn with_file(record: &Entries, parser: &Users, file: &AclFile) -> Option<Entries> {
    let (settings, mut parser) = (settings_in(record, &Settings::default()), parser.clone());
    parser.set_default_password(settings.default_password());
    // A file that was loaded after a `CONFIG SET` may have patterns that `allchannels` forbids.
    let users = [settings.default_channels, DefaultChannels::None].into_iter().find_map(|channels| {
        parser.set_default_channels(channels);
        parser.read_file(file).ok()
    })?;
    Some(record.clone().into_iter().filter(|(name, _)| !name.starts_with(USER)).chain(user_entries(&users)).collect())
}

/// Records the configuration of the node that creates the catalog.
pub fn initial(node: u16, configured: &Entries) -> Edits {
    State::edit(&Snapshot::default(), |state| {
        state.common = split(configured.clone());
        state.records.insert(node, state.common.clone());
    })
}

/// Records the configuration with which this node has started, and applies each edit that all members have.
pub fn record_start(snapshot: &Snapshot, members: &Members, configured: &Entries) -> Edits {
    State::edit(snapshot, |state| {
        let configured = split(configured.clone());
        if let Some(before) = state.records.insert(members.own, configured.clone()) {
            for (name, value) in diff(&before, &configured) {
                let earlier = state.pending.remove(&(members.own, name.clone()));
                let former = earlier.map_or(before.get(&name).cloned(), |edit| edit.former);
                if value != former {
                    let replaces = state.current.get(&name).cloned();
                    state.pending.insert((members.own, name), PendingEdit { former, replaces });
                }
            }
        }
        apply_agreed(state, members);
    })
}

/// Records the users of this node's ACL file that have taken effect. A restart then does not apply
/// them again, and taking them back is an edit.
pub fn record_file(snapshot: &Snapshot, members: &Members, parser: &Users, file: &AclFile, event: FileEvent) -> Edits {
    State::edit(snapshot, |state| {
        let read = |record: &Entries| with_file(record, parser, file).map(split);
        let Some(record) = state.records.get_mut(&members.own) else { return };
        for (name, value) in read(record).map(|now| diff(record, &now)).unwrap_or_default() {
            let has_taken_effect = [state.current.get(&name), state.common.get(&name)].contains(&value.as_ref());
            if has_taken_effect || event != FileEvent::Polled {
                state.pending.remove(&(members.own, name.clone()));
                set(record, name, value);
            }
        }
        if event == FileEvent::Loaded
            && let Some(common) = read(&state.common)
        {
            state.common = common;
        }
        apply_agreed(state, members);
    })
}

/// Adds to a command's edits the cancellation of the pending edits that it overtakes, except deletions of users.
pub fn cancel_overtaken(snapshot: &Snapshot, edits: &mut Edits) {
    if has_pending_edits(snapshot) {
        let mut next = snapshot.clone();
        next.apply(edits.clone());
        let before = split(snapshot.rights_only().entries);
        edits.extend(State::edit(&next, |State { current, records, pending, .. }| {
            pending.retain(|(node, name), _| {
                let is_deletion = records.get(node).is_some_and(|record| !record.contains_key(name));
                is_deletion && name.starts_with(USER) || before.get(name) == current.get(name)
            });
        }));
    }
}

/// Applies the edits that removed nodes have held up. Only the leader is sure of the members.
pub fn after_removals(snapshot: &Snapshot, members: &Members) -> Edits {
    State::edit(snapshot, |state| {
        state.pending.retain(|(node, _), _| members.all().any(|member| member == *node));
        apply_agreed(state, members);
    })
}

fn apply_agreed(State { current, common, records, pending }: &mut State, members: &Members) {
    pending.retain(|(node, name), _| records.get(node).is_some_and(|record| record.get(name) != common.get(name)));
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

/// Names the users and settings of `configured` that the cluster overrides.
pub fn overridden(snapshot: &Snapshot, configured: &Entries) -> Vec<String> {
    let differing = configured.iter().filter(|(key, value)| snapshot.entries.get(*key) != Some(value));
    differing.map(|(key, _)| key.escape_ascii().to_string().replacen("catalog/", "", 1).replacen('/', " ", 1)).collect()
}

/// Names the cluster's users that `configured` lacks.
pub fn unlisted_users(snapshot: &Snapshot, configured: &Entries) -> Vec<String> {
    let unlisted = snapshot.entries.keys().filter(|key| !configured.contains_key(*key));
    unlisted.filter_map(|key| Some(key.strip_prefix(USER)?.escape_ascii().to_string())).collect()
}
