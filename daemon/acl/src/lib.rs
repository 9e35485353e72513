//! Users, and what each of them may do: commands, keys and channels, by the rules of Redis's `ACL`.
//!
//! Guards: a refusal leaves nothing done, since [`User::may`] is asked before a command runs; a password is kept as its SHA-256 alone.
//! Knows no socket, no client and no command's code: commands are rows of a [`Catalog`], and what one wants is an [`Attempt`].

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

/// What a command does with a key, as far as rights are concerned. One that does neither asks only whether the key is there.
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

/// The keys that an argument is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target<'a> {
    Key(&'a [u8]),
    /// All keys that begin so; an empty prefix means all keys.
    Prefix(&'a [u8]),
}

/// What an argument at `place` wants of keys.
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

/// A channel, or a pattern of channels, at `place` among the arguments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Channel<'a> {
    pub place: usize,
    pub name: &'a [u8],
    pub is_pattern: bool,
}

/// A command with its arguments, as rights see it. Keys and channels are asked for only if the user has not all of them.
pub trait Attempt {
    /// The command's place in the catalog.
    fn command(&self) -> u32;
    /// The first argument behind the command's name.
    fn first_word(&self) -> Option<&[u8]>;
    fn keys(&self) -> impl Iterator<Item = Wanted<'_>>;
    fn channels(&self) -> impl Iterator<Item = Channel<'_>>;
}

/// What a user has no right to: the command, or the argument at this place. The greater of two tells more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Refused {
    Command,
    Key(usize),
    Channel(usize),
}

#[cfg(test)]
mod tests;
