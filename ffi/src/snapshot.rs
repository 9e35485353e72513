//! Snapshots: consistent read views.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::sync::Arc;

use corering_connect::Connection;

use crate::backend::Backend::{Local, Remote};
use crate::backend::{Backend, either, map_either};
use crate::db::{Db, corering_db};
use crate::engine::{Client, Snapshot};
use crate::failure::Failure;
use crate::guard::guarded;
use crate::object::{self, HandleKind, Object};
use crate::status::corering_status::{self, *};

/// A consistent read view of the whole database. Any number of threads may use it at the same time.
/// Values overwritten since it was taken use memory until it is freed.
#[allow(non_camel_case_types)]
pub struct corering_snapshot(());

pub(crate) struct Snap {
    view: Backend<Snapshot, corering_connect::Snapshot>,
    db: Arc<Db>,
}

/// Where a read goes.
pub(crate) enum Reader<'a> {
    Latest(&'a Client),
    At(&'a Client, &'a Snapshot),
    Remote(&'a Connection, Option<&'a corering_connect::Snapshot>),
}

impl Db {
    /// `snapshot` must be one of this database.
    #[inline(always)]
    pub(crate) fn reader<'a>(&'a self, snapshot: &'a Option<object::HandleGuard<Arc<Snap>>>) -> Reader<'a> {
        match (self.client(), snapshot.as_ref().map(|snapshot| &snapshot.view)) {
            (Local(client), None) => Reader::Latest(client),
            (Local(client), Some(Local(view))) => Reader::At(client, view),
            (Remote(remote), None) => Reader::Remote(remote, None),
            (Remote(remote), Some(Remote(view))) => Reader::Remote(remote, Some(view)),
            _ => unreachable!("the snapshot's database was checked"),
        }
    }
}

impl Snap {
    pub(crate) fn check_db(&self, db: &Db) -> Result<(), Failure> {
        if self.db.is(db) { Ok(()) } else { Err(Failure::argument("the snapshot belongs to another database")) }
    }
}

/// Takes a snapshot of the current state of all shards.
///
/// Owns: the caller owns the snapshot and releases it with `corering_snapshot_free`.
/// Writes: the handle to `snapshot`, null on failure.
/// Threads: any; may wait for a write that is on its way to disk.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; POISONED.
/// Safety: `snapshot` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_snapshot_new(
    db: *mut corering_db,
    snapshot: *mut *mut corering_snapshot,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(snapshot).required("snapshot")?;
        let db = crate::fork::reading(db)?;
        let snap = Snap { view: map_either!(db.client(), |client| client.snapshot()?), db: Arc::clone(&db) };
        out.set(object::publish(Object::Snapshot(Arc::new(snap)))?);
        Ok(CORERING_OK)
    })
}

/// Releases a snapshot. Iterators made from it keep what they need.
///
/// Owns: the handle becomes invalid.
/// Writes: nothing.
/// Threads: any.
/// Status: OK, also for null; CLOSED if it was already freed; INVALID_HANDLE; FORKED.
/// Safety: any pointer is allowed; it is not dereferenced.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_snapshot_free(snapshot: *mut corering_snapshot) -> corering_status {
    guarded!(|_c| {
        if let Some(retired) = object::retire(snapshot, HandleKind::Snapshot)? {
            drop(retired.finish());
        }
        Ok(CORERING_OK)
    })
}

/// Returns the version of the last commit that is visible in the snapshot.
///
/// Owns: nothing.
/// Writes: `version`, 0 on failure.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: `version` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_snapshot_version(
    snapshot: *mut corering_snapshot,
    version: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(version).required("version")?;
        out.set(either!(&object::using::<Arc<Snap>, _>(snapshot)?.view, |view| view.version().0));
        Ok(CORERING_OK)
    })
}
