//! The command table: lookup of commands by name or index.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::LazyLock;

use corering_resp::Request;
use hashbrown::DefaultHashBuilder;

use crate::command::cache_rules::ReadKeys;
use crate::command::families;
use crate::command::route::Route;
use crate::command::spec::Command;

/// Maps lower-case names to entries. It is consulted for each request.
pub type EntryMap = HashMap<&'static [u8], CommandEntry, DefaultHashBuilder>;

/// A command or subcommand with its full name (`client|id`).
pub struct CommandEntry {
    pub command: &'static Command,
    pub full_name: String,
    /// The name in upper case, as most clients send it.
    upper: String,
    pub subcommands: EntryMap,
    /// Its index in [`CommandTable::names`].
    pub index: u32,
    pub read_keys: ReadKeys,
    pub route: Route,
}

pub struct CommandTable {
    entries: EntryMap,
    /// Full names by index.
    names: Vec<String>,
}

/// Upper bound on the length of a command name.
const NAME_LEN_MAX: usize = 32;

static TABLE: LazyLock<CommandTable> = LazyLock::new(CommandTable::build);

impl CommandTable {
    fn build() -> CommandTable {
        let mut names = Vec::new();
        let entries = families::commands()
            .map(|command| (command.name.as_bytes(), CommandTable::build_entry(command, None, &mut names)))
            .collect();
        CommandTable { entries, names }
    }

    fn build_entry(command: &'static Command, parent: Option<&str>, names: &mut Vec<String>) -> CommandEntry {
        let full_name = parent.map_or_else(|| command.name.to_owned(), |parent| format!("{parent}|{}", command.name));
        let index = names.len() as u32;
        names.push(full_name.clone());
        let subcommands = command
            .subcommands
            .iter()
            .map(|sub| (sub.name.as_bytes(), CommandTable::build_entry(sub, Some(command.name), names)))
            .collect();
        let read_keys = ReadKeys::of(command, parent.unwrap_or(command.name));
        CommandEntry {
            route: Route::of(command, &full_name),
            command,
            full_name,
            upper: command.name.to_ascii_uppercase(),
            subcommands,
            index,
            read_keys,
        }
    }
}

impl CommandEntry {
    /// Returns whether `name` is this command's name, in any case.
    #[inline(always)]
    fn has_name(&self, name: &[u8]) -> bool {
        let upper = self.upper.as_bytes();
        // Most names are so short that an inline comparison is faster than a call.
        let is_upper = match (upper, name) {
            ([a, b, c], [x, y, z]) => [a, b, c] == [x, y, z],
            ([a, b, c, d], [w, x, y, z]) => [*a, *b, *c, *d] == [*w, *x, *y, *z],
            _ => upper == name,
        };
        is_upper || self.command.name.as_bytes().eq_ignore_ascii_case(name)
    }
}

fn lookup<'t>(entries: &'t EntryMap, name: &[u8]) -> Option<&'t CommandEntry> {
    let mut lower = [0; NAME_LEN_MAX];
    let lower = lower.get_mut(..name.len())?;
    for (to, from) in lower.iter_mut().zip(name) {
        *to = from.to_ascii_lowercase();
    }
    entries.get(&*lower)
}

/// Finds the command called `name`, in any case.
pub fn find(name: &[u8]) -> Option<&'static CommandEntry> {
    lookup(&TABLE.entries, name)
}

/// Caches the most recently found command.
#[derive(Default)]
pub struct LastCommand(Cell<Option<&'static CommandEntry>>);

impl LastCommand {
    /// Returns whether the last command was SET or MSET.
    pub fn is_set_or_mset(&self) -> bool {
        self.0.get().is_some_and(|last| matches!(last.command.name, "set" | "mset"))
    }

    /// Like [`find`], but checks the cached command first.
    #[inline(always)]
    pub fn find(&self, name: &[u8]) -> Option<&'static CommandEntry> {
        match self.0.get() {
            Some(last) if last.has_name(name) => {}
            _ => self.0.set(find(name)),
        }
        self.0.get()
    }
}

/// Finds the subcommand of `entry` called `name`.
pub fn find_sub(entry: &'static CommandEntry, name: &[u8]) -> Option<&'static CommandEntry> {
    lookup(&entry.subcommands, name)
}

/// Finds the command or subcommand of a request.
pub fn find_for_request(request: Request<'_>) -> Option<&'static CommandEntry> {
    let entry = find(request.arg(0))?;
    if entry.subcommands.is_empty() || request.len() < 2 { Some(entry) } else { find_sub(entry, request.arg(1)) }
}

/// Finds a command by its full name, which has `|` between a container and its subcommand.
pub fn find_by_full_name(name: &[u8]) -> Option<&'static CommandEntry> {
    match name.iter().position(|byte| *byte == b'|') {
        None => find(name),
        Some(bar) => find_sub(find(name.get(..bar)?)?, name.get(bar + 1..)?),
    }
}

/// Returns the full name of the entry at `index`.
pub fn name_at(index: u32) -> &'static str {
    TABLE.names.get(index as usize).map_or("NULL", String::as_str)
}

/// Returns the command or subcommand at `index`.
pub fn entry_at(index: u32) -> Option<&'static CommandEntry> {
    find_by_full_name(name_at(index).as_bytes())
}

/// Returns the number of commands and subcommands.
pub fn name_count() -> usize {
    TABLE.names.len()
}

pub fn count() -> usize {
    TABLE.entries.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::spec::{Flags, Handler};

    fn all() -> impl Iterator<Item = &'static Command> {
        families::commands().flat_map(|command| std::iter::once(command).chain(command.subcommands))
    }

    #[test]
    fn rows_are_complete() {
        for command in all() {
            let name = command.name;
            assert!(!command.summary.is_empty(), "{name} has no summary");
            assert!(command.arity != 0 && name.len() <= NAME_LEN_MAX, "{name}");
            assert_eq!(name, name.to_ascii_lowercase());
            assert_eq!(
                matches!(command.handler, Handler::Container),
                command.flags == Flags::NONE && !command.subcommands.is_empty(),
                "{name}"
            );
            assert!(!(command.flags.has(Flags::WRITE) && command.flags.has(Flags::READONLY)), "{name}");
        }
    }

    #[test]
    fn names_are_unique_and_case_insensitive() {
        assert_eq!(count(), families::commands().count(), "two rows share a name");
        for command in families::commands() {
            assert!(std::ptr::eq(find(command.name.to_ascii_uppercase().as_bytes()).unwrap().command, command));
        }
        assert!(find(b"").is_none() && find(b"nosuch").is_none() && find(&[0xff; 5]).is_none());
        assert!(find(&[b'a'; 1000]).is_none());
        let id = find_by_full_name(b"CLIENT|id").unwrap();
        assert_eq!((id.full_name.as_str(), name_at(id.index)), ("client|id", "client|id"));
    }

    #[test]
    fn the_basic_commands_are_in_the_table() {
        for name in "get set setnx setex psetex getset getdel getex mget mset msetnx append strlen getrange setrange incr \
            decr incrby decrby incrbyfloat del unlink exists type touch expire pexpire expireat pexpireat ttl pttl persist \
            expiretime pexpiretime rename renamenx keys scan randomkey dbsize flushdb flushall hello auth client command \
            config info select ping echo quit reset"
            .split_ascii_whitespace()
        {
            assert!(find(name.as_bytes()).is_some(), "{name}");
        }
    }
}
