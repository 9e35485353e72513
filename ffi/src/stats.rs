//! Statistics, per shard or summed over all shards.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

pub use corering_connect::stats::{corering_latency, corering_stats};

use crate::backend::Backend;
use crate::db::corering_db;
use crate::fork::serving;

use crate::guard::guarded;
use crate::raw::c_struct;
use crate::status::corering_status::{self, *};

/// For `corering_get_stats`: the sum over all shards.
pub const CORERING_ALL_SHARDS: u32 = 0xffffffff;

c_struct!(growing corering_stats, first_len 144);

/// The counters of one shard (0, 1, …), or of all together with CORERING_ALL_SHARDS.
///
/// Owns: the caller keeps the struct.
/// Writes: as many bytes of `stats` as its `struct_size` says; nothing on failure.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT for null, a struct_size that no version has, or a shard that does
///   not exist; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: `stats` is null or begins with its size.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_get_stats(
    db: *mut corering_db,
    shard: u32,
    stats: *mut corering_stats,
) -> corering_status {
    guarded!(|c| {
        let db = serving(db)?;
        db.check_open()?;
        let shard = (shard != CORERING_ALL_SHARDS).then_some(shard);
        let counted = match &db.backend {
            Backend::Local(local) => corering_stats::of_engine(&local.engine, shard)?,
            Backend::Remote(remote) => remote.stats(shard)?,
        };
        c.fill(stats, &counted)?;
        Ok(CORERING_OK)
    })
}
