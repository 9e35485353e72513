//! Images of a database: a backup of one moment, made while the database serves, and the database that a restore makes of it.
//!
//! Guards: an image holds every commit up to one number and no other, of all shards. The one that was there before stays whole until its successor
//! is. What a restore has not finished is never taken for a database.
//! Crash leaves: see docs/internals/backup.md, which has a table of the states of both.

mod carry;
mod keeping;
mod kept;
mod lent;
mod making;
mod moment;
mod received;
mod restore;
mod store;

use std::path::Path;
use std::rc::Rc;

pub(crate) use keeping::{KEPT_BEHIND, Keeping, keep};
pub(crate) use lent::Lent;
pub(crate) use received::{Received, Suspended};
pub use restore::{RestoreOptions, RestoreReport, restore, restore_on};
pub(crate) use restore::{check_opening, end as forget_mark};

use crate::engine::{Engine, Local};
use crate::error::Result;
use crate::ids::{CommitTs, ShardId};
use crate::pending::{Pending, pending};
use crate::runtime::TaskClass;
pub(crate) use carry::Carrier;

/// What a backup did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupReport {
    /// The image holds every commit up to this one.
    pub at: CommitTs,
    /// When that was, in milliseconds since 1970.
    pub wall_ms: u64,
    /// Of the whole image.
    pub tables: u64,
    pub bytes: u64,
    /// Those of its bytes that an earlier image in the same place had.
    pub bytes_there: u64,
    /// Those that the file system shares with the database, so that they take no room of their own.
    pub bytes_shared: u64,
    /// Those that were written.
    pub bytes_copied: u64,
}

impl Engine {
    /// Make an image of this moment in the directory `dest`, which must be missing, empty, or hold an image already. That one stays whole until this
    /// one is; of what both have in common nothing is written again. The database serves meanwhile. Blocks; not to be called on a shard's thread.
    pub fn backup(&self, dest: impl AsRef<Path>) -> Result<BackupReport> {
        self.backup_async(dest).wait()
    }

    /// As [`Engine::backup`], for tasks.
    pub fn backup_async(&self, dest: impl AsRef<Path>) -> Pending<BackupReport> {
        let dest = match self.host().fs_at(dest.as_ref()) {
            Ok(dest) => dest,
            Err(error) => return Pending::ready(Err(error)),
        };
        let (done, report) = pending(None);
        let make = |local: Local| async move {
            let carrier = Carrier::new(Rc::clone(&local.executor), local.client.clock());
            done.complete(making::make(&carrier, &local.client, &dest).await);
        };
        let spawned = self.spawn_on(ShardId(0), |local| {
            Box::pin(async move {
                let executor = Rc::clone(&local.executor);
                executor.spawn(TaskClass::Background, Box::pin(make(local)));
            })
        });
        spawned.map_or_else(|error| Pending::ready(Err(error)), |()| report)
    }
}
