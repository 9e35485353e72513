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
mod restore;
mod restrictions;
mod selector;
mod user;
mod users;

pub use accounts::{Accounts, Login, LoginRefresh};
pub use catalog::{Catalog, CatalogEntry, Extension};
pub use error::RuleError;
pub use file::{AclFile, LoadError};
pub use live::{LivePermissions, StandingRequest, WaitCheck, WaitKind};
pub use log::{AclDenial, AclLog, AclLogEntry, DenialContext, DenialReason};
pub use password::{PASSWORD_BITS_DEFAULT, PASSWORD_BITS_MAX, generate};
pub use selector::Selector;
pub use user::User;
pub use users::{DEFAULT_USER, Users, is_valid_user_name, merge_selectors};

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
pub struct KeyPermission {
    pub reads: bool,
    pub writes: bool,
}

impl KeyPermission {
    pub const READ: KeyPermission = KeyPermission { reads: true, writes: false };
    pub const WRITE: KeyPermission = KeyPermission { reads: false, writes: true };
    pub const BOTH: KeyPermission = KeyPermission { reads: true, writes: true };
}

/// The keys that an argument refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyTarget<'a> {
    Key(&'a [u8]),
    /// All keys with this prefix; an empty prefix means all keys.
    Prefix(&'a [u8]),
}

/// The key access that the argument at `position` requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyRequirement<'a> {
    pub position: usize,
    pub target: KeyTarget<'a>,
    pub permission: KeyPermission,
}

impl<'a> KeyRequirement<'a> {
    pub fn key(position: usize, key: &'a [u8], permission: KeyPermission) -> KeyRequirement<'a> {
        KeyRequirement { position, target: KeyTarget::Key(key), permission }
    }

    pub fn prefix(position: usize, prefix: &'a [u8], permission: KeyPermission) -> KeyRequirement<'a> {
        KeyRequirement { position, target: KeyTarget::Prefix(prefix), permission }
    }
}

/// A channel or channel pattern at `position` among the arguments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Channel<'a> {
    pub position: usize,
    pub name: &'a [u8],
    pub is_pattern: bool,
}

/// A command with its arguments, as the permission check sees it. Keys and channels are queried
/// only if the user is restricted in them.
pub trait AclRequest {
    /// The command's index in the catalog.
    fn command(&self) -> u32;
    /// The first argument after the command name.
    fn first_arg(&self) -> Option<&[u8]>;
    fn keys(&self) -> impl Iterator<Item = KeyRequirement<'_>>;
    fn channels(&self) -> impl Iterator<Item = Channel<'_>>;
}

/// What the user lacks permission for: the command, or the argument at this position. Of two
/// values, the greater is more specific.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PermissionError {
    Command,
    Key(usize),
    Channel(usize),
}

#[cfg(test)]
mod tests;
