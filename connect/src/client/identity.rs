//! Which database a handle belongs to.
//!
//! Guards: once a handle has reached a cluster or a shared directory, it uses no other database that it
//! finds at the same address or path.
//! Does not: check a single server, whose address the program has named itself. As with a Redis client,
//! that server may return with a restored or an empty database.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use crate::engine::{self, Options};
use crate::protocol::CLUSTER_ID;
use crate::status::corering_status::*;
use crate::{Error, Result};

/// Shared by all channels of a handle. A forked child reads it without a lock.
#[derive(Default)]
pub struct Identity {
    database: OnceLock<u64>,
    cluster: OnceLock<u64>,
    /// A shared directory's path without symbolic links.
    directory: OnceLock<PathBuf>,
}

fn foreign(what: impl std::fmt::Display) -> Error {
    let message = format!("{what} holds another database than this handle has used; open a new handle to use that one");
    Error::new(CORERING_ERROR_WRONG_STATE, message)
}

impl Identity {
    /// Checks the words of a server's reply to `CALLS`.
    pub fn check_server(&self, greeting: &str) -> Result<()> {
        let id = greeting.split(' ').find_map(|word| u64::from_str_radix(word.strip_prefix(CLUSTER_ID)?, 16).ok());
        let is_own = match id {
            Some(id) => *self.cluster.get_or_init(|| id) == id,
            // A node of an earlier release sends only addresses, and a single server nothing.
            None => self.cluster.get().is_none() || !greeting.is_empty(),
        };
        if is_own { Ok(()) } else { Err(foreign("the server")) }
    }

    /// The path of the shared directory, if the handle has reached it before.
    pub fn directory(&self) -> Option<&Path> {
        self.directory.get().map(PathBuf::as_path)
    }

    /// Checks the database in a shared directory, and that the key of `options` is its key.
    pub fn check_directory(&self, path: &Path, options: &Options) -> Result<()> {
        match engine::encryption::database_id(path, options.encryption_key.as_ref()) {
            Ok(Some(id)) if *self.database.get_or_init(|| id) != id => return Err(foreign(path.display())),
            Ok(None) => return Err(Error::invalid(format!("the database in {} was deleted", path.display()))),
            Err(error) if error.is_wrong_key() => return Err(error.into()),
            // A process may use the owner's socket without the right to read its files.
            Ok(Some(_)) | Err(_) => {}
        }
        self.directory.get_or_init(|| path.canonicalize().unwrap_or_else(|_| path.to_owned()));
        Ok(())
    }
}
