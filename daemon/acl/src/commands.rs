//! The commands that a selector allows: one bit per command, and the rules that set the bits.
//!
//! Guards: parsing the rules again yields the same bits. The rules are stored as given, not derived
//! from the bits, so `-@dangerous` also covers commands that a later version adds.

use std::fmt;

use super::patterns::has_whitespace;
use super::{Catalog, Extension, RuleError};

#[derive(Clone, Debug, PartialEq, Eq)]
struct Rule {
    grants: bool,
    /// A command, `@` and a category, or a command, `|` and its first argument.
    name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommandRules {
    /// `+@all` applies without exceptions, so no lookup is needed.
    all: bool,
    /// The rules start with `+@all`, not `-@all`.
    from_all: bool,
    bits: Vec<u64>,
    /// The extensions that are denied despite their bit, because an equivalent command is denied.
    withheld: Vec<u32>,
    /// Those that are denied only for a prefix.
    withheld_for_prefixes: Vec<u32>,
    rules: Vec<Rule>,
    /// First arguments with which an otherwise denied command is allowed.
    first_args: Vec<(u32, Vec<u8>)>,
}

impl CommandRules {
    pub fn set_all(&mut self, catalog: &Catalog, grant: bool) {
        let bits = if grant { u64::MAX } else { 0 };
        *self = CommandRules {
            all: grant,
            from_all: grant,
            bits: vec![bits; catalog.len().div_ceil(64)],
            ..CommandRules::default()
        };
    }

    pub fn allows_all(&self) -> bool {
        self.all
    }

    fn has(&self, command: u32) -> bool {
        self.bits.get(command as usize / 64).is_some_and(|word| word & (1 << (command % 64)) != 0)
    }

    fn set_allowed(&mut self, catalog: &Catalog, command: u32, grant: bool) {
        let word = command as usize / 64;
        if self.bits.len() <= word {
            self.bits.resize(catalog.len().div_ceil(64), 0);
        }
        if let Some(word) = self.bits.get_mut(word) {
            let bit = 1 << (command % 64);
            *word = if grant { *word | bit } else { *word & !bit };
        }
        self.all &= grant;
        self.first_args.retain(|(other, _)| *other != command);
    }

    pub fn allows(&self, command: u32, first_arg: Option<&[u8]>) -> bool {
        let is_allowed_arg = |word: &[u8]| {
            self.first_args.iter().any(|(other, granted)| *other == command && granted.eq_ignore_ascii_case(word))
        };
        self.all
            || self.has(command) && !self.withheld.contains(&command)
            || !self.first_args.is_empty() && first_arg.is_some_and(is_allowed_arg)
    }

    pub fn denies_prefixes(&self, command: u32) -> bool {
        self.withheld_for_prefixes.contains(&command)
    }

    /// Applies a rule. `name` is the rule without its sign.
    pub fn apply(&mut self, catalog: &Catalog, grants: bool, name: &str) -> Result<(), RuleError> {
        if let Some(category) = name.strip_prefix('@') {
            let bit = catalog.category(category).ok_or(RuleError::Unknown)?;
            for command in catalog.families(bit) {
                self.set_allowed(catalog, command, grants);
            }
        } else if let Some((command, word)) = name.rsplit_once('|').filter(|_| grants) {
            let parent = catalog.find(command).ok_or(RuleError::Unknown)?;
            if command.contains('|') {
                return Err(RuleError::FirstArgOfSubcommand);
            }
            // A rule with whitespace could not be read back from a file.
            if word.is_empty() || has_whitespace(word.as_bytes()) {
                return Err(RuleError::Syntax);
            }
            if catalog.has_subcommands(parent) {
                self.set_allowed(catalog, catalog.find(name).ok_or(RuleError::Unknown)?, true);
            } else {
                let allowed = (parent, word.to_ascii_lowercase().into_bytes());
                if !self.first_args.contains(&allowed) {
                    self.first_args.push(allowed);
                }
            }
        } else {
            let command = catalog.find(name).ok_or(RuleError::Unknown)?;
            for command in catalog.family(command) {
                self.set_allowed(catalog, command, grants);
            }
        }
        self.record_rule(catalog, Rule { grants, name: name.to_ascii_lowercase() });
        let withheld = |needed: fn(&Extension) -> &[u32]| {
            let extensions = catalog.extensions.iter().filter(|extension| self.withholds(extension, needed(extension)));
            Vec::from_iter(extensions.map(|extension| extension.command))
        };
        (self.withheld, self.withheld_for_prefixes) =
            (withheld(|it| &it.equivalents), withheld(|it| it.prefix_equivalent.as_slice()));
        Ok(())
    }

    fn withholds(&self, extension: &Extension, needed: &[u32]) -> bool {
        let is_named = self.rules.iter().any(|rule| rule.grants && extension.own_names.contains(&rule.name.as_str()));
        self.has(extension.command) && !is_named && !needed.iter().all(|command| self.has(*command))
    }

    /// Records a rule, and drops the earlier rules that it supersedes: those about the same name or
    /// a part of it. Granting a command does not supersede the grant of an extension among its parts.
    fn record_rule(&mut self, catalog: &Catalog, rule: Rule) {
        let is_part =
            |other: &str| other.strip_prefix(&rule.name).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'));
        let is_extension = |name: &str| catalog.extensions.iter().any(|it| it.own_names.contains(&name));
        let stays = |other: &Rule| rule.grants && other.grants && other.name != rule.name && is_extension(&other.name);
        self.rules.retain(|other| !is_part(&other.name) || stays(other));
        self.rules.push(rule);
    }
}

impl fmt::Display for CommandRules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.from_all { "+@all" } else { "-@all" })?;
        for rule in &self.rules {
            write!(f, " {}{}", if rule.grants { '+' } else { '-' }, rule.name)?;
        }
        Ok(())
    }
}
