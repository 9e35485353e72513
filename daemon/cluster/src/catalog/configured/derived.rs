//! The parts of a configured user that come from `requirepass` and `acl-pubsub-default`.
//!
//! A user is a line of `User::describe`. While edits are compared, the password of `default` is an entry of its own.

use crate::catalog::snapshot::{Bytes, Entries};

pub const DEFAULT_RULES: &[u8] = b"catalog/user/default";
/// No user has this name. It sorts after the settings and the rules, on which its edit depends.
pub const DEFAULT_PASSWORD: &[u8] = b"catalog/user/default password";
pub const REQUIREPASS: &[u8] = b"catalog/setting/requirepass";
pub const DEFAULT_CHANNELS: &[u8] = b"catalog/setting/acl-pubsub-default";
pub const NO_PASSWORD: &[u8] = b"nopass";

fn words(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(|byte| *byte == b' ')
}

pub fn needs_no_password(user: &[u8]) -> bool {
    words(user).skip(2).any(|rule| rule == NO_PASSWORD)
}

/// Moves the password of `default` to its own entry.
pub fn split(mut entries: Entries) -> Entries {
    if let Some(user) = entries.remove(DEFAULT_RULES) {
        let (password, rules): (Vec<_>, Vec<_>) =
            words(&user).partition(|rule| *rule == NO_PASSWORD || rule.starts_with(b"#"));
        entries.insert(DEFAULT_RULES.into(), rules.join(&b' ').into());
        entries.insert(DEFAULT_PASSWORD.into(), password.join(&b' ').into());
    }
    entries
}

/// Reverses [`split`].
pub fn join(mut entries: Entries) -> Entries {
    let password = entries.remove(DEFAULT_PASSWORD).filter(|password| !password.is_empty());
    if let (Some(password), Some(user)) = (password, entries.get_mut(DEFAULT_RULES)) {
        let mut rules = Vec::from_iter(words(user));
        // The order is `user default on [nopass] sanitize-payload [#hash ...]`.
        rules.insert(rules.len().min(if *password == *NO_PASSWORD { 3 } else { 4 }), &password);
        *user = rules.join(&b' ').into();
    }
    entries
}

/// Whether a selector has all channels, if this is the first of its rules for channels.
fn has_all_channels(rule: &[u8]) -> Option<bool> {
    let rule = rule.strip_prefix(b"(").unwrap_or(rule);
    matches!(rule, b"&*" | b"resetchannels").then_some(rule == b"&*")
}

/// Whether a change of `acl-pubsub-default` can explain the difference.
pub fn differ_only_in_channels(before: &[u8], after: &[u8]) -> bool {
    let other_rules = |user| words(user).filter(|rule| has_all_channels(rule).is_none());
    other_rules(before).eq(other_rules(after))
}

/// Takes from `user` the channels that the same selectors lose from `before` to `after`.
pub fn revoke_channels(user: &[u8], before: &[u8], after: &[u8]) -> Bytes {
    let selectors = |user| words(user).filter_map(has_all_channels);
    let mut revoked = selectors(before).zip(selectors(after)).map(|(had, has)| had && !has);
    let rules = words(user).map(|rule| match has_all_channels(rule).and_then(|_| revoked.next()) {
        Some(true) if rule.starts_with(b"(") => &b"(resetchannels"[..],
        Some(true) => b"resetchannels",
        _ => rule,
    });
    Vec::from_iter(rules).join(&b' ').into()
}
