//! The commands and categories that rules can name.

use std::collections::HashMap;

/// A command or subcommand. Its index in the catalog is its number.
#[derive(Clone, Debug)]
pub struct Row {
    /// `get`, or `client|id`.
    pub name: String,
    /// A bit mask of the categories passed to [`Catalog::new`].
    pub categories: u32,
    /// The command needs no permission, like `AUTH`.
    pub is_free: bool,
}

#[derive(Debug)]
pub struct Catalog {
    rows: Vec<Row>,
    places: HashMap<String, u32>,
    categories: Vec<(&'static str, u32)>,
}

impl Catalog {
    /// `categories` are the names without `@`, in listing order, each with its bit.
    pub fn new(rows: Vec<Row>, categories: Vec<(&'static str, u32)>) -> Catalog {
        let places = rows.iter().enumerate().map(|(place, row)| (row.name.clone(), place as u32)).collect();
        Catalog { rows, places, categories }
    }

    pub fn len(&self) -> usize {
        self.rows.len()
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Finds a command by its full name, ignoring case.
    pub fn find(&self, name: &str) -> Option<u32> {
        self.places.get(&name.to_ascii_lowercase()).copied()
    }

    pub fn is_free(&self, command: u32) -> bool {
        self.rows.get(command as usize).is_some_and(|row| row.is_free)
    }

    pub fn category_names(&self) -> impl Iterator<Item = &'static str> {
        // A category without a bit exists only so that rules can name it.
        self.categories.iter().filter(|(_, bit)| *bit != 0).map(|(name, _)| *name)
    }

    /// The commands whose names begin with `prefix`.
    pub fn starting_with(&self, prefix: &str) -> Vec<u32> {
        (0..).zip(&self.rows).filter(|(_, row)| row.name.starts_with(prefix)).map(|(place, _)| place).collect()
    }

    /// The bit of a category. The name has no `@`, and case is ignored.
    pub fn category(&self, name: &str) -> Option<u32> {
        self.categories.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, bit)| *bit)
    }

    /// Full names of the commands and subcommands in a category.
    pub fn members(&self, category: u32) -> impl Iterator<Item = &str> {
        self.rows.iter().filter(move |row| row.categories & category != 0).map(|row| row.name.as_str())
    }

    /// The commands that a rule about `command` affects: itself and its subcommands.
    pub(super) fn family(&self, command: u32) -> impl Iterator<Item = u32> {
        let name = self.rows.get(command as usize).map_or("", |row| row.name.as_str());
        let is_sub = move |row: &Row| row.name.strip_prefix(name).is_some_and(|rest| rest.starts_with('|'));
        let subs = self.rows.iter().enumerate().filter(move |(_, row)| is_sub(row)).map(|(place, _)| place as u32);
        std::iter::once(command).chain(subs)
    }

    pub(super) fn has_subcommands(&self, command: u32) -> bool {
        self.family(command).nth(1).is_some()
    }

    /// Like [`family`](Catalog::family), for all commands in a category.
    pub(super) fn families(&self, category: u32) -> impl Iterator<Item = u32> {
        let members = self.rows.iter().enumerate().filter(move |(_, row)| row.categories & category != 0);
        members.flat_map(|(place, _)| self.family(place as u32))
    }
}
