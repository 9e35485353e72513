//! Converts between catalog entries and the users and settings of a server.

use std::sync::Arc;

use corering_acl::Users;
use corering_exec::config::{ConfigParameter, Settings, cluster_parameters};

use super::canary::{Canary, planted};
use super::snapshot::{Bytes, Edits, Entries, RESTRICTION, SETTING, Snapshot, USER, key};

/// Whether a node may have served clients by an older catalog after a change was acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Arrival {
    InTime,
    Late,
}

/// The step from one version to a later one.
pub struct Update<'a> {
    pub snapshot: &'a Snapshot,
    pub edits: Edits,
    pub arrival: Arrival,
}

impl Update<'_> {
    pub fn touches(&self, prefix: &[u8]) -> bool {
        self.edits.keys().any(|key| key.starts_with(prefix))
    }

    /// True for the first update too, because every catalog has the user `default`.
    pub fn touches_rights(&self) -> bool {
        self.touches(USER) || self.touches(RESTRICTION) || self.touches(SETTING)
    }

    /// Returns `local` with the cluster's settings.
    pub fn settings(&self, local: &Settings) -> Settings {
        settings_in(&self.snapshot.entries, local)
    }

    /// Replaces `users` with the cluster's.
    pub fn apply_to_users(&self, users: &mut Users, settings: &Settings) {
        let before = users.clone();
        let lines = self.snapshot.with_prefix(USER).map(|(name, line)| (name, &line[..]));
        for error in users.restore(lines, settings.default_password(), settings.default_channels) {
            tracing::error!("a user is disabled on this node, which cannot read its rules: {error}");
        }
        users.lift_restrictions(|_| true);
        self.snapshot.with_prefix(RESTRICTION).for_each(|(id, lines)| users.restrict(id, lines));
        if self.arrival == Arrival::Late && !planted(Canary::KeepStaleLogins) {
            users.end_logins_by_revoked_credentials(&before);
        }
    }
}

/// Returns `local` with the cluster settings of `entries`.
pub(super) fn settings_in(entries: &Entries, local: &Settings) -> Settings {
    let (mut settings, defaults) = (local.clone(), Settings::default());
    for parameter in cluster_parameters() {
        let stored = entries.get(&key(SETTING, parameter.name().as_bytes()));
        let value = stored.map_or_else(|| parameter.get(&defaults), |text| String::from_utf8_lossy(text).into());
        if let Err(reason) = parameter.change(&mut settings, &value) {
            tracing::error!("cannot apply the cluster's value of `{}`: {reason}", parameter.name());
        }
    }
    settings
}

pub(super) fn user_entries(users: &Users) -> impl Iterator<Item = (Bytes, Bytes)> {
    users.iter().map(|user| (key(USER, user.name()), user.describe().into()))
}

pub fn user_edits(before: &Users, after: &Users) -> Edits {
    let deleted = before.iter().filter(|user| after.get(user.name()).is_none()).map(|user| (user, None));
    let written = after.iter().filter(|user| !before.get(user.name()).is_some_and(|old| Arc::ptr_eq(old, user)));
    let written = written.map(|user| (user, Some(user.describe().into())));
    deleted.chain(written).map(|(user, line)| (key(USER, user.name()), line)).collect()
}

fn setting_edit(parameter: ConfigParameter, settings: &Settings) -> (Bytes, Option<Bytes>) {
    let value = Some(parameter.get(settings)).filter(|value| *value != parameter.get(&Settings::default()));
    (key(SETTING, parameter.name().as_bytes()), value.map(|value| value.into_bytes().into()))
}

pub fn setting_edits(before: &Settings, after: &Settings) -> Edits {
    let changed = cluster_parameters().filter(|parameter| parameter.get(before) != parameter.get(after));
    changed.map(|parameter| setting_edit(parameter, after)).collect()
}

pub(super) fn to_entries(users: &Users, settings: &Settings) -> Entries {
    let mut snapshot = Snapshot::default();
    snapshot.apply(setting_edits(&Settings::default(), settings));
    snapshot.entries.extend(user_entries(users));
    snapshot.entries
}
