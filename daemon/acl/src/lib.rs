//! Access control lists (ACL): users and their permissions for commands, keys and channels, with
//! the rules of Redis's `ACL`.
//!
//! Guards: a denied command has no effect, because [`User::check_permission`] runs first. A
//! password is stored only as its SHA-256.
//! Does not: know about sockets, connections or command handlers. Commands are entries of a
//! [`Catalog`], and a request is an [`AclRequest`].

#![deny(unsafe_code)]

mod accounts;
mod catalog;
mod commands;
mod error;
mod file;
pub mod glob;
mod live;
mod log;
mod password;
mod password_hash;
mod patterns;
pub mod redact;
mod selector;
mod user;
mod users;

pub use accounts::{Accounts, Followed, Login};
pub use catalog::{Catalog, Row};
pub use error::RuleError;
pub use file::LoadError;
pub use live::{Lasting, LiveRights, WaitCheck, WaitKind};
pub use log::{Context, Log, Reason, Record, Refusal};
pub use password::{PASSWORD_BITS_DEFAULT, PASSWORD_BITS_MAX, generate};
pub use selector::Selector;
pub use user::User;
pub use users::{DEFAULT_USER, Users, is_name, merge_selectors};

pub use self::password_hash::PasswordHash;

/// The channels that a new user or selector may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DefaultChannels {
    None,
    All,
}

/// The access that a command needs to a key. A command that neither reads nor writes only tests
/// whether the key exists.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Need {
    pub reads: bool,
    pub writes: bool,
}

impl Need {
    pub const READ: Need = Need { reads: true, writes: false };
    pub const WRITE: Need = Need { reads: false, writes: true };
    pub const BOTH: Need = Need { reads: true, writes: true };
}

/// The keys that an argument refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target<'a> {
    Key(&'a [u8]),
    /// All keys with this prefix; an empty prefix means all keys.
    Prefix(&'a [u8]),
}

/// The key access that the argument at `position` requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Wanted<'a> {
    pub place: usize,
    pub target: Target<'a>,
    pub need: Need,
}

impl<'a> Wanted<'a> {
    pub fn key(place: usize, key: &'a [u8], need: Need) -> Wanted<'a> {
        Wanted { place, target: Target::Key(key), need }
    }

    pub fn prefix(place: usize, prefix: &'a [u8], need: Need) -> Wanted<'a> {
        Wanted { place, target: Target::Prefix(prefix), need }
    }
}

/// A channel or channel pattern at `position` among the arguments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Channel<'a> {
    pub place: usize,
    pub name: &'a [u8],
    pub is_pattern: bool,
}

/// A command with its arguments, as the permission check sees it. Keys and channels are queried
/// only if the user is restricted in them.
pub trait Attempt {
    /// The command's index in the catalog.
    fn command(&self) -> u32;
    /// The first argument after the command name.
    fn first_word(&self) -> Option<&[u8]>;
    fn keys(&self) -> impl Iterator<Item = Wanted<'_>>;
    fn channels(&self) -> impl Iterator<Item = Channel<'_>>;
}

/// What the user lacks permission for: the command, or the argument at this position. Of two
/// values, the greater is more specific.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Refused {
    Command,
    Key(usize),
    Channel(usize),
}

#[cfg(test)]
mod tests;
