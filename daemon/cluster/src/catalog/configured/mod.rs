//! How edits of the nodes' configuration files reach the catalog. No I/O.
//!
//! The catalog records each node's configured users and cluster settings. An edit takes effect once
//! all members have it (docs/internals/catalog.md#edited-configurations).
//!
//! Guards: a restart without an edit changes nothing, and neither does one misconfigured node.
//! An edit changes only what was edited, and removes no password or setting that a command has set.

mod agreement;
mod derived;
mod state;
#[cfg(test)]
mod tests;

use corering_acl::{AclFile, DefaultChannels, Users};
use corering_exec::config::Settings;

use self::agreement::reconcile;
use self::derived::{DEFAULT_PASSWORD, NO_PASSWORD, REQUIREPASS, split};
use self::state::{PendingEdit, State};
pub use self::state::{has_pending_edits, has_records};
use super::records::{settings_in, user_entries};
use super::snapshot::{Edits, Entries, Snapshot, USER, diff, set};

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
    fn contains(&self, node: u16) -> bool {
        self.all().any(|member| member == node)
    }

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
                state.applied.remove(&(members.own, name.clone()));
                if state.is_copy(members, &name, value.as_ref()) {
                    state.record_applied(members.own, name, value);
                } else if value != former {
                    let replaces = state.current.get(&name).cloned();
                    state.pending.insert((members.own, name), PendingEdit { former, replaces });
                }
            }
        }
        reconcile(state, members);
    })
}

/// Records the users of this node's ACL file that have taken effect. A restart then does not apply
/// them again, and taking them back is an edit.
pub fn record_file(snapshot: &Snapshot, members: &Members, parser: &Users, file: &AclFile, event: FileEvent) -> Edits {
    State::edit(snapshot, |state| {
        let read = |record: &Entries| with_file(record, parser, file).map(split);
        let Some(record) = state.records.get(&members.own) else { return };
        for (name, value) in read(record).map(|now| diff(record, &now)).unwrap_or_default() {
            // A missing line may only mean that the file is being rewritten.
            let is_current = value.is_some() && state.current.get(&name) == value.as_ref();
            let has_taken_effect = is_current || state.common.get(&name) == value.as_ref();
            if has_taken_effect || state.is_copy(members, &name, value.as_ref()) || event != FileEvent::Polled {
                state.record_applied(members.own, name, value);
            }
        }
        if event == FileEvent::Loaded
            && let Some(common) = read(&state.common)
        {
            state.common = common;
        }
        reconcile(state, members);
    })
}

/// Amends the edits of `ACL LOAD` while the password of `default` is moving from the files to `requirepass`.
/// Until the last restart, the cluster's `requirepass` is outdated or missing.
pub fn keep_moving_password(snapshot: &Snapshot, edits: &mut Edits) {
    let before = split(snapshot.rights_only().entries).remove(DEFAULT_PASSWORD);
    State::amend(snapshot, edits, |State { current, records, pending, .. }| {
        let outdated = current.get(REQUIREPASS);
        let is_inherited =
            current.get(DEFAULT_PASSWORD).is_some_and(|loaded| **loaded == *outdated.map_or(NO_PASSWORD, |hash| hash));
        let restarted = pending.keys().filter(|(_, name)| **name == *REQUIREPASS);
        let mut edited = restarted.filter_map(|(node, _)| records.get(node)?.get(REQUIREPASS));
        if is_inherited && edited.any(|password| outdated.is_none() || Some(password) == before.as_ref()) {
            set(current, DEFAULT_PASSWORD.into(), before);
        }
    });
}

/// Adds to a command's edits the cancellation of the pending edits that it overtakes, except deletions of users.
pub fn cancel_overtaken(snapshot: &Snapshot, edits: &mut Edits) {
    if has_pending_edits(snapshot) {
        let before = split(snapshot.rights_only().entries);
        State::amend(snapshot, edits, |State { current, records, pending, .. }| {
            let is_changed = |name: &[u8]| before.get(name) != current.get(name);
            pending.retain(|(node, name), _| {
                let is_deletion = records.get(node).is_some_and(|record| !record.contains_key(name));
                let is_overtaken = is_changed(name) || **name == *REQUIREPASS && is_changed(DEFAULT_PASSWORD);
                is_deletion && name.starts_with(USER) || !is_overtaken
            });
        });
    }
}

/// Applies the edits that removed nodes have held up. Only the leader is sure of the members.
pub fn after_removals(snapshot: &Snapshot, members: &Members) -> Edits {
    State::edit(snapshot, |state| {
        state.pending.retain(|(node, _), _| members.contains(*node));
        reconcile(state, members);
    })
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
