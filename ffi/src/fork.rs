//! Database handles that a child process inherits. A remote one gets a connection of its own.
//!
//! Guards: an inherited engine is used only if it is read-only, and only by calls that read. Every
//! other call returns FORKED, because it could wait for a thread or lock of the parent.

use std::sync::Arc;

use crate::backend::Backend::{Local, Remote};
use crate::db::{Db, corering_db};
use crate::failure::{Failure, HandleFault};
use crate::object::{HandleGuard, HandleKind, Object, using};
use crate::registry;

/// Resolves the database handle of a call that only reads. Such a call must not need a shard: it
/// may use gets, snapshots and scans, but no transactions, watches or statistics.
#[inline(always)]
pub(crate) fn reading(db: *mut corering_db) -> Result<HandleGuard<Arc<Db>>, Failure> {
    match using(db) {
        Err(Failure::Handle(HandleFault::Forked)) => reading_inherited(db),
        found => found,
    }
}

#[inline(never)]
fn reading_inherited(db: *mut corering_db) -> Result<HandleGuard<Arc<Db>>, Failure> {
    using(adopted(db)?)
}

/// Returns this process's own handle for an inherited one, and creates it on first use.
pub(crate) fn adopted(db: *mut corering_db) -> Result<*mut corering_db, Failure> {
    let own = registry::adopt(db.addr() as u64, HandleKind::Db, |inherited| {
        let Object::Db(inherited) = inherited else { return None };
        Some(Object::Db(Arc::new(inherited.after_fork()?)))
    })?;
    Ok(std::ptr::without_provenance_mut(own as usize))
}

/// Resolves the database handle of a call that may write. It follows this thread's queued operations.
#[inline(always)]
pub(crate) fn writing(db: *mut corering_db) -> Result<HandleGuard<Arc<Db>>, Failure> {
    serving(db).inspect(|db| db.follow_queued())
}

/// Resolves the database handle of any other call.
#[inline(always)]
pub(crate) fn serving(db: *mut corering_db) -> Result<HandleGuard<Arc<Db>>, Failure> {
    match using(db) {
        Err(Failure::Handle(HandleFault::Forked)) => writing_inherited(db),
        found => found,
    }
}

#[inline(never)]
fn writing_inherited(db: *mut corering_db) -> Result<HandleGuard<Arc<Db>>, Failure> {
    let db = reading_inherited(db)?;
    match db.backend {
        Local(_) => Err(Failure::Handle(HandleFault::Forked)),
        Remote(_) => Ok(db),
    }
}
