//! Cache operations, which `service.rs` runs, and the read-through call.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_void;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use corering_connect::service::{CacheOp, ServiceOp};

use crate::batch::corering_batch;
use crate::cache_types::{corering_cache_kind::*, *};
use crate::db::{Db, corering_db};
use crate::engine::services::refill::{CacheKey, Lookup, LookupOptions};
use crate::engine::{CacheLimit, Durability, EvictionPolicy};
use crate::failure::Failure;
use crate::fork::writing;
use crate::guard::guarded;
use crate::op::corering_bytes;
use crate::options;
use crate::queue::corering_queue;
use crate::raw::Caller;
use crate::reply::{Reply, corering_reply};
use crate::service::{self, Operation, Request, check_unused, take_time, take_wait, variant};
use crate::status::corering_status;
use crate::transaction::corering_tx;
use crate::value::corering_value;

impl corering_cache_op {
    fn take_level(&mut self) -> Result<Option<Durability>, Failure> {
        options::durability(take(&mut self.durability), take(&mut self.interval_ms))
    }

    fn take_limit(&mut self) -> Result<Option<CacheLimit>, Failure> {
        let (bytes, policy) = (take(&mut self.limit_bytes), take(&mut self.policy));
        let unknown = || Failure::argument(format!("{policy} is not a valid corering_eviction_policy"));
        let policy = *EvictionPolicy::ALL.get(policy as usize).ok_or_else(unknown)?;
        Ok((bytes > 0 || policy != EvictionPolicy::NoEviction).then_some(CacheLimit { bytes, policy }))
    }

    fn take_stale(&mut self) -> Result<Duration, Failure> {
        Ok(take_time("stale_ms", &mut self.stale_ms)?.unwrap_or_default())
    }

    fn take_lookup(&mut self) -> Result<LookupOptions, Failure> {
        let lease = take_time("lease_ms", &mut self.lease_ms)?.unwrap_or(LookupOptions::default().lease);
        Ok(LookupOptions { lease, stale: self.take_stale()? })
    }

    fn take_lifetime(&mut self, stale: Duration) -> Result<Option<Duration>, Failure> {
        Ok(take_time("ttl_ms", &mut self.ttl_ms)?.map(|ttl| ttl + stale))
    }
}

impl Operation for corering_cache_op {
    fn take_request<'c>(&mut self, c: &'c Caller, db: &Db) -> Result<Request<'c>, Failure> {
        let kind = variant!(
            "corering_cache_kind",
            self.kind,
            [
                CORERING_CACHE_LOOKUP,
                CORERING_CACHE_FILL,
                CORERING_CACHE_ABANDON,
                CORERING_CACHE_INVALIDATE,
                CORERING_CACHE_REVOKE,
                CORERING_CACHE_SET_LIMIT,
                CORERING_CACHE_STATS,
                CORERING_CACHE_ACCESS
            ]
        )?;
        let keyspace = options::live_keyspace(take(&mut self.keyspace), db)?;
        let key = match kind {
            CORERING_CACHE_REVOKE | CORERING_CACHE_SET_LIMIT | CORERING_CACHE_STATS => &[],
            _ => self.key.take(c, "key")?,
        };
        let op = match kind {
            CORERING_CACHE_LOOKUP => CacheOp::Lookup { options: self.take_lookup()? },
            CORERING_CACHE_FILL => {
                let stale = self.take_stale()?;
                CacheOp::Fill {
                    token: take(&mut self.token),
                    value: self.value.take(c, "value")?,
                    ttl: self.take_lifetime(stale)?,
                }
            }
            CORERING_CACHE_ABANDON => CacheOp::Abandon { token: take(&mut self.token) },
            CORERING_CACHE_INVALIDATE => CacheOp::Invalidate { stale: self.take_stale()? },
            CORERING_CACHE_REVOKE => CacheOp::Revoke,
            CORERING_CACHE_SET_LIMIT => CacheOp::SetLimit { limit: self.take_limit()? },
            CORERING_CACHE_STATS => CacheOp::Stats,
            CORERING_CACHE_ACCESS => CacheOp::Access,
        };
        let wait = match kind {
            CORERING_CACHE_LOOKUP => take_wait(&mut self.wait_ms)?,
            _ => Duration::ZERO,
        };
        let level = match kind {
            CORERING_CACHE_LOOKUP
            | CORERING_CACHE_REVOKE
            | CORERING_CACHE_SET_LIMIT
            | CORERING_CACHE_STATS
            | CORERING_CACHE_ACCESS => None,
            _ => self.take_level()?,
        };
        Ok(Request { op: ServiceOp::Cache { keyspace, key, op }, wait, level })
    }

    check_unused!(
        durability,
        interval_ms,
        keyspace,
        key,
        value,
        token,
        ttl_ms,
        stale_ms,
        lease_ms,
        wait_ms,
        policy,
        limit_bytes
    );
}

/// Runs a cache operation. `reply` may be null.
///
/// Owns: the caller keeps `op`, and releases `reply` with `corering_reply_free`.
/// Writes: `reply`, zeroes on failure.
/// Threads: any; blocks for up to `wait_ms`, and until a write is as durable as requested. Closing
///   the database ends the wait with CLOSED.
/// Status: OK; those that `corering_cache_kind` names; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
///   FORKED; READ_ONLY; KEY_TOO_LARGE; VALUE_TOO_LARGE; CACHE_FULL; TOO_MANY_HANDLES; BUSY; NO_SPACE;
///   POISONED; CORRUPT; IO.
/// Safety: `op` begins with its size, and its pointers have the stated lengths; `reply` is null or
///   writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_cache_call(
    db: *mut corering_db,
    op: *const corering_cache_op,
    reply: *mut corering_reply,
) -> corering_status {
    guarded!(|c| service::call(c, db, op, reply))
}

/// Adds a cache write to a transaction, like a blind update. It runs at the commit and
/// causes no conflict. If it fails there, the commit returns its status and writes nothing.
///
/// Owns: the caller keeps `op`; its bytes are copied.
/// Writes: to `index`, if not null, the position of the reply's `number` in the commit's results.
/// Threads: one at a time per transaction; does not wait.
/// Status: those of `corering_tx_append`; INVALID_ARGUMENT if `op` is no write or has a durability.
/// Safety: `op` as for `corering_cache_call`; `index` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_cache_in_tx(
    tx: *mut corering_tx,
    op: *const corering_cache_op,
    index: *mut usize,
) -> corering_status {
    guarded!(|c| service::add_to_tx(c, tx, op, index))
}

/// Like `corering_cache_in_tx`, for a batch.
///
/// Owns: the caller keeps `op`; its bytes are copied.
/// Writes: to `index`, if not null, the position of the reply's `number` in the commit's results.
/// Threads: one at a time per batch; does not wait.
/// Status: those of `corering_batch_append`; INVALID_ARGUMENT if `op` is no write or has a durability.
/// Safety: `op` as for `corering_cache_call`; `index` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_cache_in_batch(
    batch: *mut corering_batch,
    op: *const corering_cache_op,
    index: *mut usize,
) -> corering_status {
    guarded!(|c| service::add_to_batch(c, batch, op, index))
}

/// Like `corering_cache_call`, through a completion queue; see CORERING_OP_SERVICE.
/// `corering_queue_cancel` ends its wait.
///
/// Owns: the caller keeps `op`; its bytes are copied.
/// Writes: nothing.
/// Threads: any; does not wait for a write or for another client.
/// Status: OK; BUSY if the completion queue is full; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED;
///   KEY_TOO_LARGE; VALUE_TOO_LARGE. The completion has the operation's own status.
/// Safety: `op` as for `corering_cache_call`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_cache_submit(
    queue: *mut corering_queue,
    op: *const corering_cache_op,
    user_data: u64,
) -> corering_status {
    guarded!(|c| service::submit(c, queue, op, user_data))
}

/// Returns a cached value, or calls `load` and caches its result. Concurrent callers wait for that
/// load, or get the stale value. `op` is a CORERING_CACHE_LOOKUP that may also have the `ttl_ms` and
/// durability of a fill. Here a `wait_ms` of 0 means no timeout. A failed load releases its lease.
/// A value that cannot be stored, or was invalidated during the load, is still returned.
///
/// Owns: the caller releases `value` with `corering_value_free`. It keeps the loaded bytes, which
///   must be valid until this call returns.
/// Writes: `value`, without a version or an expiry; zeroes on failure.
/// Threads: any; blocks. `load` runs at most once, in the calling thread, and may call any function.
/// Status: OK; the error that `load` returned; LOCK_TIMEOUT if another caller is still loading after
///   `wait_ms`; those of `corering_cache_call`.
/// Safety: `op` as for `corering_cache_call`; `value` is writable; `load` can be called with
///   `context`, and returns: no `longjmp` or exception may leave it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_cache_get_or_load(
    db: *mut corering_db,
    op: *const corering_cache_op,
    load: corering_cache_loader,
    context: *mut c_void,
    value: *mut corering_value,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(value).required("value")?;
        // Unpin the handle, because the callback may close the database.
        let db = Arc::clone(&*writing(db)?);
        let (mut op, load) = (service::read(c, op)?, load.ok_or_else(|| Failure::argument("load is null"))?);
        variant!("kind here; use CORERING_CACHE_LOOKUP", op.kind, [CORERING_CACHE_LOOKUP])?;
        let keyspace = options::live_keyspace(take(&mut op.keyspace), &db)?;
        let (key, lookup, level) = (op.key.take(c, "key")?, op.take_lookup()?, op.take_level()?);
        let ttl = op.take_lifetime(lookup.stale)?;
        let timeout = if op.wait_ms == 0 { Duration::MAX } else { take_wait(&mut op.wait_ms)? };
        op.check_unused()?;
        // Checks the time to live now, because errors of the real fill are not reported.
        drop(CacheKey::new(keyspace, key)?.fill(0, &[], ttl)?);
        let run = |op, wait| Request { op: ServiceOp::Cache { keyspace, key, op }, wait, level }.start(&db)?.wait();
        let Reply::Lookup(found) = run(CacheOp::Lookup { options: lookup }, timeout)? else {
            return Err(corering_connect::Error::malformed().into());
        };
        let bytes = match found {
            Lookup::Hit(bytes) | Lookup::Stale(bytes) => bytes,
            Lookup::Busy => return Err(Failure::LoadTimeout),
            Lookup::Load { token, .. } => {
                let mut loaded = corering_bytes::default();
                let loaded = match load(context, &raw mut loaded) {
                    0.. => loaded.take(c, "the loaded value"),
                    returned => Err(Failure::Loader { returned }),
                };
                let fill = |value| run(CacheOp::Fill { token, value, ttl }, Duration::ZERO);
                if !loaded.as_ref().is_ok_and(|bytes| fill(bytes).is_ok()) {
                    // If this fails too, the lease ends by itself.
                    let _ = run(CacheOp::Abandon { token }, Duration::ZERO);
                }
                loaded?.to_vec()
            }
        };
        out.set(corering_value::publish_bytes(bytes, 0, 0)?);
        Ok(corering_status::CORERING_OK)
    })
}
