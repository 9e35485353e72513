//! ACL selectors: a set of commands, with the keys and channels that they may use. A user has a
//! root selector, and one more for each parenthesized group of rules.

use super::commands::CommandRules;
use super::patterns::{ChannelPatterns, KeyPatterns};
use super::{AclRequest, Catalog, DefaultChannels, KeyTarget, PermissionError, RuleError};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector {
    commands: CommandRules,
    keys: KeyPatterns,
    channels: ChannelPatterns,
}

impl Selector {
    /// A selector that allows no commands and no keys.
    pub(super) fn new(channels: DefaultChannels) -> Selector {
        let mut selector = Selector::default();
        selector.channels.set_all(channels == DefaultChannels::All);
        selector
    }

    /// Parses the rules between `(` and `)`.
    pub(super) fn parse(catalog: &Catalog, channels: DefaultChannels, rules: &[u8]) -> Result<Selector, RuleError> {
        let mut selector = Selector::new(channels);
        for rule in rules.split(u8::is_ascii_whitespace).filter(|rule| !rule.is_empty()) {
            selector.apply(catalog, rule)?;
        }
        Ok(selector)
    }

    pub(super) fn apply(&mut self, catalog: &Catalog, rule: &[u8]) -> Result<(), RuleError> {
        match rule.to_ascii_lowercase().as_slice() {
            b"allkeys" | b"~*" => self.keys.set_all(true),
            b"resetkeys" => self.keys.set_all(false),
            b"allchannels" | b"&*" => self.channels.set_all(true),
            b"resetchannels" => self.channels.set_all(false),
            b"allcommands" | b"+@all" => self.commands.set_all(catalog, true),
            b"nocommands" | b"-@all" => self.commands.set_all(catalog, false),
            b"alldbs" => {}
            b"resetdbs" | [b'd', b'b', b'=', ..] => return Err(RuleError::Databases),
            _ => match rule {
                [b'~' | b'%', ..] => self.keys.add(rule)?,
                [b'&', glob @ ..] => self.channels.add(glob)?,
                [sign @ (b'+' | b'-'), name @ ..] => {
                    let name = std::str::from_utf8(name).map_err(|_| RuleError::Unknown)?;
                    self.commands.apply(catalog, *sign == b'+', name)?;
                }
                _ => return Err(RuleError::Syntax),
            },
        }
        Ok(())
    }

    /// Whether it allows all commands, keys and channels.
    pub(super) fn allows_all(&self) -> bool {
        self.commands.allows_all() && self.keys.allows_all() && self.channels.allows_all()
    }

    /// Whether it allows all keys of `other`, and each of `commands` that `other` allows.
    pub(super) fn retains(&self, other: &Selector, commands: &[u32]) -> bool {
        let is_retained =
            |command: &u32| self.commands.allows(*command, None) || !other.commands.allows(*command, None);
        self.keys.includes(&other.keys) && commands.iter().all(is_retained)
    }

    pub(super) fn check_permission(&self, catalog: &Catalog, request: &impl AclRequest) -> Result<(), PermissionError> {
        let command = request.command();
        if !self.commands.allows(command, request.first_arg()) && !catalog.is_always_allowed(command) {
            return Err(PermissionError::Command);
        }
        if self.commands.denies_prefixes(command) && request.keys().any(|it| matches!(it.target, KeyTarget::Prefix(_)))
        {
            return Err(PermissionError::Command);
        }
        if !self.keys.allows_all()
            && let Some(denied) = request.keys().find(|required| !self.keys.allows(required))
        {
            return Err(PermissionError::Key(denied.position));
        }
        if !self.channels.allows_all()
            && let Some(denied) = request.channels().find(|channel| !self.channels.allows(channel))
        {
            return Err(PermissionError::Channel(denied.position));
        }
        Ok(())
    }

    pub fn keys(&self) -> &KeyPatterns {
        &self.keys
    }

    /// The rules for commands, keys and channels.
    pub fn parts(&self) -> [(&'static str, Vec<u8>); 3] {
        [
            ("commands", self.commands.to_string().into_bytes()),
            ("keys", self.keys.describe()),
            ("channels", self.channels.describe()),
        ]
    }

    /// Formats the selector as one line of rules.
    pub(super) fn describe(&self) -> Vec<u8> {
        let [(_, commands), (_, keys), (_, channels)] = self.parts();
        let reset: &[u8] = if self.channels.allows_all() { b"" } else { b"resetchannels" };
        let parts = [&keys, reset, &channels, &commands];
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(&b' ')
    }
}
