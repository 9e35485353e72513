//! Which database a handle belongs to.
//!
//! Guards: once a handle has reached a database, it uses no other that it finds at an address or path.
//! Does not: bind a handle that has only the address of one single server. As with a Redis client,
//! that server may return with a restored or an empty database. Only the handle's watches end then.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::engine::encryption::KeyMismatch;
use crate::engine::{self, CommitTs, Options};
use crate::protocol::{CLUSTER_ID, DATABASE_ID, RECOVERED, RUN_ID, START};
use crate::shared::key_digest;
use crate::status::corering_status::*;
use crate::{Error, Result};

/// Shared by all channels of a handle. A forked child reads it without a lock.
#[derive(Default)]
pub struct Identity {
    database: OnceLock<u64>,
    cluster: OnceLock<u64>,
    /// The fields of the last [`Served`], in reverse order. Zeros if no single server has named its database.
    served: [AtomicU64; 4],
    /// A shared directory's path without symbolic links.
    directory: OnceLock<PathBuf>,
}

/// What a single server has said of its database.
#[derive(Clone, Copy)]
pub struct Served {
    database: u64,
    run: u64,
    recovered: CommitTs,
    start: CommitTs,
}

impl Served {
    /// Whether the server has restarted since `earlier`.
    pub fn is_later_run(&self, earlier: &Served) -> bool {
        self.run != earlier.run
    }

    /// Whether the server has restarted without any commit of the run `earlier`, as it does from an older copy of its files.
    pub fn lacks_run(&self, earlier: &Served) -> bool {
        self.is_later_run(earlier) && self.recovered <= earlier.start
    }

    /// The last commit up to a version of this run. The number at which a run starts is none.
    pub fn last_commit_at(&self, version: CommitTs) -> CommitTs {
        if version > self.start { version } else { version.min(self.recovered) }
    }

    /// Whether the database is known to lack the history of a watch that has reached `progress` at `earlier`,
    /// and has relied on `commit` there.
    pub fn lacks_history(&self, earlier: &Served, commit: CommitTs, progress: CommitTs) -> bool {
        self.database != earlier.database
            || self.is_later_run(earlier) && (commit > self.recovered || progress > self.start)
    }
}

fn foreign(what: impl std::fmt::Display) -> Error {
    let message = format!("{what} holds another database than this handle has used; open a new handle to use that one");
    Error::new(CORERING_ERROR_WRONG_STATE, message)
}

impl Identity {
    /// The database that a single server must have, or the node on which a cluster was started.
    pub fn required_database(&self, addresses: &[String]) -> Option<u64> {
        self.served().filter(|_| addresses.len() > 1 && self.cluster.get().is_none()).map(|served| served.database)
    }

    pub fn knows_cluster(&self) -> bool {
        self.cluster.get().is_some()
    }

    /// Checks the words of a server's reply to `CALLS`. `addresses` are those that the program has named.
    pub fn check_server(&self, addresses: &[String], greeting: &str) -> Result<()> {
        let id = |name| greeting.split(' ').find_map(|word| u64::from_str_radix(word.strip_prefix(name)?, 16).ok());
        let required = self.required_database(addresses);
        let is_own = match (id(CLUSTER_ID), id(DATABASE_ID)) {
            (_, Some(database)) if required.is_some_and(|required| required != database) => false,
            // A follower that has just started cannot tell yet. The handle uses only a leader meanwhile.
            (Some(_), None) if required.is_some() => true,
            (Some(id), _) => *self.cluster.get_or_init(|| id) == id,
            (None, Some(database)) if self.cluster.get().is_none() => {
                // A reader that sees the new run also sees its numbers.
                for (field, value) in self.served.iter().zip([id(START), id(RECOVERED), id(RUN_ID), Some(database)]) {
                    field.store(value.unwrap_or(u64::MAX), Ordering::Release);
                }
                true
            }
            (None, Some(_)) => false,
            // Of an earlier release, a node sends only addresses, and a single server nothing.
            (None, None) => self.cluster.get().is_none() || !greeting.is_empty(),
        };
        if is_own { Ok(()) } else { Err(foreign("the server")) }
    }

    /// The database that a single server had at the last connection, if it has named it.
    pub fn served(&self) -> Option<Served> {
        let [database, run, recovered, start] = [3, 2, 1, 0].map(|at| self.served[at].load(Ordering::Acquire));
        (database != 0).then_some(Served { database, run, recovered: CommitTs(recovered), start: CommitTs(start) })
    }

    /// The path of the shared directory, if the handle has reached it before.
    pub fn directory(&self) -> Option<&Path> {
        self.directory.get().map(PathBuf::as_path)
    }

    /// Like [`Identity::check_directory`], by what the owner has said. That needs no right to read its files.
    pub fn check_owner(&self, path: &Path, options: Option<&Options>, notice: &[u8]) -> Result<()> {
        let (id, key) = notice.split_first_chunk().ok_or_else(Error::malformed)?;
        let mismatch = match options.map(key_digest) {
            Some(own) if own != key && own.is_empty() => KeyMismatch::Missing,
            Some(own) if own != key && key.is_empty() => KeyMismatch::NotEncrypted,
            Some(own) if own != key => KeyMismatch::Wrong,
            Some(_) | None => return self.check_database(path, u64::from_le_bytes(*id)),
        };
        Err(mismatch.error(path).into())
    }

    fn check_database(&self, path: &Path, id: u64) -> Result<()> {
        if *self.database.get_or_init(|| id) == id { Ok(()) } else { Err(foreign(path.display())) }
    }

    /// Checks the database in a shared directory, and that the key of `options` is its key.
    pub fn check_directory(&self, path: &Path, options: &Options) -> Result<()> {
        match engine::encryption::database_id(path, options.encryption_key.as_ref()) {
            Ok(Some(id)) => self.check_database(path, id)?,
            Ok(None) => return Err(Error::invalid(format!("the database in {} was deleted", path.display()))),
            Err(error) if error.is_wrong_key() => return Err(error.into()),
            // A process may use the owner's socket without the right to read its files.
            Err(_) => {}
        }
        self.directory.get_or_init(|| path.canonicalize().unwrap_or_else(|_| path.to_owned()));
        Ok(())
    }
}
