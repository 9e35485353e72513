//! The key and channel patterns of a selector.

use super::{Channel, KeyPermission, KeyRequirement, KeyTarget, RuleError};
use crate::glob;

/// Whether `text` contains whitespace or NUL. Names in rules must not, because whitespace separates
/// rules.
pub(super) fn has_whitespace(text: &[u8]) -> bool {
    text.iter().any(|byte| matches!(byte, b' ' | b'\t'..=b'\r' | 0))
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyPattern {
    permission: KeyPermission,
    glob: Vec<u8>,
}

impl KeyPattern {
    fn allows(&self, required: &KeyRequirement<'_>) -> bool {
        let KeyPermission { reads, writes } = required.permission;
        if reads && !self.permission.reads || writes && !self.permission.writes {
            return false;
        }
        match required.target {
            KeyTarget::Key(key) => glob::matches(&self.glob, key),
            KeyTarget::Prefix(prefix) => covers(&self.glob, prefix),
        }
    }
}

/// Whether `glob` is certain to match every key with `prefix`. It must be a literal prefix followed
/// by a star.
fn covers(glob: &[u8], prefix: &[u8]) -> bool {
    glob.strip_suffix(b"*").is_some_and(|start| glob::is_literal(start) && prefix.starts_with(start))
}

/// The allowed keys: a list of patterns, or all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyPatterns {
    all: bool,
    patterns: Vec<KeyPattern>,
}

impl KeyPatterns {
    pub fn set_all(&mut self, all: bool) {
        *self = KeyPatterns { all, patterns: Vec::new() };
    }

    pub fn allows_all(&self) -> bool {
        self.all
    }

    /// Adds `~pattern`, `%R~pattern`, `%W~pattern` or `%RW~pattern`.
    pub fn add(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        if self.all {
            return Err(RuleError::KeysAfterAll);
        }
        let (permission, glob) = match rule {
            [b'~', glob @ ..] => (KeyPermission::BOTH, glob),
            _ => {
                let tilde = rule.iter().position(|byte| *byte == b'~').ok_or(RuleError::Syntax)?;
                let permission = match rule.get(1..tilde).unwrap_or_default().to_ascii_uppercase().as_slice() {
                    b"R" => KeyPermission::READ,
                    b"W" => KeyPermission::WRITE,
                    b"RW" | b"WR" => KeyPermission::BOTH,
                    _ => return Err(RuleError::Syntax),
                };
                (permission, rule.get(tilde + 1..).unwrap_or_default())
            }
        };
        if has_whitespace(glob) {
            return Err(RuleError::Syntax);
        }
        match self.patterns.iter_mut().find(|existing| existing.glob == glob) {
            Some(existing) => {
                existing.permission.reads |= permission.reads;
                existing.permission.writes |= permission.writes;
            }
            None => self.patterns.push(KeyPattern { permission, glob: glob.to_vec() }),
        }
        // `~*` next to other patterns would be rejected when the rules are parsed again.
        if self.patterns.iter().any(|pattern| pattern.glob == b"*" && pattern.permission == KeyPermission::BOTH) {
            self.set_all(true);
        }
        Ok(())
    }

    /// Whether this list has every pattern of `other`, with at least the same access.
    pub fn includes(&self, other: &KeyPatterns) -> bool {
        let has = |old: &KeyPattern| {
            self.patterns.iter().any(|new| {
                new.glob == old.glob && (new.permission == old.permission || new.permission == KeyPermission::BOTH)
            })
        };
        self.all || !other.all && other.patterns.iter().all(has)
    }

    pub fn allows(&self, required: &KeyRequirement<'_>) -> bool {
        self.all || self.patterns.iter().any(|pattern| pattern.allows(required))
    }

    pub fn allows_some_write(&self) -> bool {
        self.all || self.patterns.iter().any(|pattern| pattern.permission.writes)
    }
}

/// The allowed channels: a list of patterns, or all channels.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChannelPatterns {
    all: bool,
    patterns: Vec<Vec<u8>>,
}

impl ChannelPatterns {
    pub fn set_all(&mut self, all: bool) {
        *self = ChannelPatterns { all, patterns: Vec::new() };
    }

    pub fn allows_all(&self) -> bool {
        self.all
    }

    /// Adds a pattern, given without its `&`.
    pub fn add(&mut self, glob: &[u8]) -> Result<(), RuleError> {
        if self.all {
            return Err(RuleError::ChannelsAfterAll);
        }
        if has_whitespace(glob) {
            return Err(RuleError::Syntax);
        }
        if !self.patterns.iter().any(|existing| existing == glob) {
            self.patterns.push(glob.to_vec());
        }
        Ok(())
    }

    /// A requested pattern is allowed only if a rule has exactly that pattern. The channels that it
    /// would match are not computed.
    pub fn allows(&self, channel: &Channel<'_>) -> bool {
        let matches = |glob: &Vec<u8>| {
            if channel.is_pattern { glob == channel.name } else { glob::matches(glob, channel.name) }
        };
        self.all || self.patterns.iter().any(matches)
    }
}

fn join(rules: impl Iterator<Item = Vec<u8>>) -> Vec<u8> {
    rules.collect::<Vec<_>>().join(&b' ')
}

impl KeyPatterns {
    /// Formats the patterns as ACL rules.
    pub fn describe(&self) -> Vec<u8> {
        if self.all {
            return b"~*".to_vec();
        }
        join(self.patterns.iter().map(|pattern| {
            let sign: &[u8] = match pattern.permission {
                KeyPermission::READ => b"%R~",
                KeyPermission::WRITE => b"%W~",
                _ => b"~",
            };
            [sign, &pattern.glob].concat()
        }))
    }
}

impl ChannelPatterns {
    /// Formats the patterns as ACL rules.
    pub fn describe(&self) -> Vec<u8> {
        if self.all {
            return b"&*".to_vec();
        }
        join(self.patterns.iter().map(|glob| [b"&", glob.as_slice()].concat()))
    }
}
