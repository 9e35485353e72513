//! The commands and categories that rules can name.

use std::collections::HashMap;

/// A command or subcommand. Its index in the catalog is its number.
#[derive(Clone, Debug)]
pub struct CatalogEntry {
    /// `get`, or `client|id`.
    pub name: String,
    /// A bit mask of the categories passed to [`Catalog::new`].
    pub categories: u32,
    /// The command needs no permission, like `AUTH`.
    pub is_always_allowed: bool,
}

/// A command that Redis lacks, and that gives access to data which Redis's commands also reach. Rules
/// written for Redis must not grant more through it, so it also needs its `equivalents`.
#[derive(Clone, Debug)]
pub struct Extension {
    pub command: u32,
    pub equivalents: Vec<u32>,
    /// Also needed for a request with a prefix, which reveals the names of keys.
    pub prefix_equivalent: Option<u32>,
    /// The names by which a rule grants it even without them, such as `cache.get` and `@cache`.
    pub own_names: Vec<&'static str>,
}

#[derive(Debug)]
pub struct Catalog {
    entries: Vec<CatalogEntry>,
    index_by_name: HashMap<String, u32>,
    categories: Vec<(&'static str, u32)>,
    pub(super) extensions: Vec<Extension>,
}

impl Catalog {
    /// `categories` are the names without `@`, in listing order, each with its bit.
    pub fn new(entries: Vec<CatalogEntry>, categories: Vec<(&'static str, u32)>) -> Catalog {
        let index_by_name =
            entries.iter().enumerate().map(|(index, entry)| (entry.name.clone(), index as u32)).collect();
        Catalog { entries, index_by_name, categories, extensions: Vec::new() }
    }

    pub fn with_extensions(self, extensions: Vec<Extension>) -> Catalog {
        Catalog { extensions, ..self }
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Finds a command by its full name, ignoring case.
    pub fn find(&self, name: &str) -> Option<u32> {
        self.index_by_name.get(&name.to_ascii_lowercase()).copied()
    }

    pub fn is_always_allowed(&self, command: u32) -> bool {
        self.entries.get(command as usize).is_some_and(|entry| entry.is_always_allowed)
    }

    pub fn category_names(&self) -> impl Iterator<Item = &'static str> {
        // A category without a bit exists only so that rules can name it.
        self.categories.iter().filter(|(_, bit)| *bit != 0).map(|(name, _)| *name)
    }

    /// The commands whose names begin with `prefix`.
    pub fn starting_with(&self, prefix: &str) -> Vec<u32> {
        (0..).zip(&self.entries).filter(|(_, entry)| entry.name.starts_with(prefix)).map(|(index, _)| index).collect()
    }

    /// The bit of a category. The name has no `@`, and case is ignored.
    pub fn category(&self, name: &str) -> Option<u32> {
        self.categories.iter().find(|(candidate, _)| candidate.eq_ignore_ascii_case(name)).map(|(_, bit)| *bit)
    }

    /// Full names of the commands and subcommands in a category.
    pub fn members(&self, category: u32) -> impl Iterator<Item = &str> {
        self.entries.iter().filter(move |entry| entry.categories & category != 0).map(|entry| entry.name.as_str())
    }

    /// The commands that a rule about `command` affects: itself and its subcommands.
    pub(super) fn family(&self, command: u32) -> impl Iterator<Item = u32> {
        let name = self.entries.get(command as usize).map_or("", |entry| entry.name.as_str());
        let is_sub =
            move |entry: &CatalogEntry| entry.name.strip_prefix(name).is_some_and(|rest| rest.starts_with('|'));
        let subs =
            self.entries.iter().enumerate().filter(move |(_, entry)| is_sub(entry)).map(|(index, _)| index as u32);
        std::iter::once(command).chain(subs)
    }

    pub(super) fn has_subcommands(&self, command: u32) -> bool {
        self.family(command).nth(1).is_some()
    }

    /// Like [`family`](Catalog::family), for all commands in a category.
    pub(super) fn families(&self, category: u32) -> impl Iterator<Item = u32> {
        let members = self.entries.iter().enumerate().filter(move |(_, entry)| entry.categories & category != 0);
        members.flat_map(|(index, _)| self.family(index as u32))
    }
}
