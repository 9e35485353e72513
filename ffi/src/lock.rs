//! Locks: acquire, wait, release and inspect; and the fencing guards of a write.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_void;
use std::sync::Arc;
use std::time::Duration;

use crate::backend::Backend::{Local, Remote};
use crate::backend::{either, map_either};
use crate::db::corering_db;
use crate::engine::{
    Acquire, FencingToken, Grant, Guard, LockCursor, LockFilter, LockHandle, Mode, Released, SessionKey, Wait,
};
use crate::failure::Failure;
use crate::fork::writing;
use crate::guard::guarded;
use crate::object::using;
use crate::op::{Outcome, corering_op_kind};
use crate::options;
use crate::queue::{Queue, corering_queue};
use crate::raw::{Caller, c_struct};
use crate::session::{self, corering_session};
use crate::span;
use crate::status::corering_status::{self, *};

/// The maximum length of a lock name, in bytes.
pub const CORERING_LOCK_NAME_MAX: usize = 1024;

/// For `wait_ms`: as long as the session lives.
pub const CORERING_WAIT_FOREVER: u64 = u64::MAX;

/// The maximum number of guards on one write.
const GUARDS_MAX: usize = 256;

/// How a lock is taken.
#[allow(non_camel_case_types, dead_code)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_lock_mode {
    /// One holder only.
    CORERING_LOCK_EXCLUSIVE = 0,
    /// Shared with other holders in this mode. A shared holder upgrades by acquiring the lock
    /// exclusively.
    CORERING_LOCK_SHARED = 1,
    /// Takes `units` out of `permits`.
    CORERING_LOCK_SEMAPHORE = 2,
}
use corering_lock_mode::*;

/// Options for acquiring a lock. Functions that release or change a hold use only the durability.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_lock_options {
    /// The size of this struct as the program was compiled: sizeof(corering_lock_options).
    pub struct_size: usize,
    /// A `corering_lock_mode`.
    pub mode: u32,
    /// For CORERING_LOCK_SEMAPHORE: the total number of permits. All users of the name must pass
    /// the same number.
    pub permits: u32,
    /// For CORERING_LOCK_SEMAPHORE: how many to take; 0: one.
    pub units: u32,
    /// A `corering_durability`. For an acquire, CORERING_DURABILITY_DEFAULT means sync, whatever
    /// the database's level. At a weaker level, a machine crash may lose the grant, and after the
    /// next open locks wait for as long as that grant could still be valid.
    pub durability: u32,
    /// For CORERING_DURABILITY_INTERVAL: 1 to 3600000.
    pub interval_ms: u32,
    /// Zero.
    pub reserved: u32,
    /// How long to wait for the grant; 0: not at all; CORERING_WAIT_FOREVER: as long as the session lives.
    pub wait_ms: u64,
    /// How long the hold lasts if it is not renewed; 0: as long as the session lives.
    pub lease_ms: u64,
}

/// The result of acquiring a lock.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_grant {
    /// The fencing token: larger than that of every earlier grant.
    pub token: u64,
    /// The session's reentrant hold count. The lock must be released this many times.
    pub count: u32,
    /// Zero.
    pub reserved: u32,
}

/// A fencing condition on a write: the token must belong to a current holder of the lock whose
/// lease has not expired.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_guard {
    /// The lock's name.
    pub name: *const c_void,
    pub name_len: usize,
    pub token: u64,
}

/// A session that holds a lock, or waits for it.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_lock_part {
    /// The session's id.
    pub session: u64,
    /// For a holder: its fencing token. 0: the session is waiting.
    pub token: u64,
    /// A `corering_lock_mode`.
    pub mode: u32,
    /// For a semaphore: the total permits, and the units held or requested.
    pub permits: u32,
    pub units: u32,
    /// For a holder: its reentrant hold count.
    pub count: u32,
    /// For a holder: the time of the grant, in milliseconds since 1970.
    pub since_ms: u64,
    /// For a holder: the milliseconds left on its lease; CORERING_WAIT_FOREVER if the hold ends
    /// only with the session.
    pub left_ms: u64,
    /// For a waiter: how long it has waited.
    pub waited_ms: u64,
    /// Zero.
    pub reserved: u64,
}

/// A lock that is held or waited for.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_lock_entry {
    /// The number of holders and of waiters.
    pub holders: u64,
    pub waiters: u64,
    pub name_len: u32,
    /// Zero.
    pub reserved: u32,
    /// The name, then zeroes.
    pub name: [u8; 1024],
}

c_struct!(plain corering_guard);
c_struct!(zeroable corering_grant, corering_lock_part, corering_lock_entry);
c_struct!(growing corering_lock_options, first_len 48);

impl corering_lock_options {
    const NEW: corering_lock_options = corering_lock_options {
        struct_size: size_of::<corering_lock_options>(),
        mode: CORERING_LOCK_EXCLUSIVE as u32,
        permits: 0,
        units: 0,
        durability: options::corering_durability::CORERING_DURABILITY_DEFAULT as u32,
        interval_ms: 0,
        reserved: 0,
        wait_ms: 0,
        lease_ms: 0,
    };

    fn read(caller: &Caller, raw: *const corering_lock_options) -> Result<corering_lock_options, Failure> {
        let options = caller.options(raw, corering_lock_options::NEW)?;
        options::check_zero("reserved", options.reserved)?;
        Ok(options)
    }

    fn mode(&self) -> Result<Mode, Failure> {
        const EXCLUSIVE: u32 = CORERING_LOCK_EXCLUSIVE as u32;
        const SHARED: u32 = CORERING_LOCK_SHARED as u32;
        const SEMAPHORE: u32 = CORERING_LOCK_SEMAPHORE as u32;
        match (self.mode, self.permits, self.units) {
            (EXCLUSIVE, 0, 0) => Ok(Mode::Exclusive),
            (SHARED, 0, 0) => Ok(Mode::Shared),
            (EXCLUSIVE | SHARED, ..) => {
                Err(Failure::argument("permits and units are only valid with CORERING_LOCK_SEMAPHORE"))
            }
            (SEMAPHORE, permits, units) => Ok(Mode::Semaphore { permits, units: units.max(1) }),
            (mode, ..) => Err(Failure::argument(format!("mode is {mode}, which is not a valid corering_lock_mode"))),
        }
    }

    fn acquire(&self, session: SessionKey) -> Result<Acquire, Failure> {
        let wait = match span::timeout(self.wait_ms)? {
            Some(Duration::ZERO) => Wait::No,
            Some(_) => Wait::Ms(self.wait_ms),
            None => Wait::AsLongAsTheSession,
        };
        let lease_ms = span::checked("lease_ms", self.lease_ms)?;
        let lease = (lease_ms != 0).then(|| Duration::from_millis(lease_ms));
        let durability = options::durability(self.durability, self.interval_ms)?;
        Ok(Acquire { session, mode: self.mode()?, wait, lease, durability })
    }
}

impl corering_grant {
    fn of(grant: Grant) -> corering_grant {
        corering_grant { token: grant.token.0, count: grant.count, reserved: 0 }
    }
}

fn name_of(caller: &Caller, name: *const c_void, len: usize) -> Result<&[u8], Failure> {
    if (1..=CORERING_LOCK_NAME_MAX).contains(&len) {
        return caller.bytes("the lock's name", name, len);
    }
    Err(Failure::argument(format!("the lock name has {len} bytes; it must have 1 to {CORERING_LOCK_NAME_MAX}")))
}

/// Zero means whichever token the session holds.
fn token_of(token: u64) -> Option<FencingToken> {
    (token != 0).then_some(FencingToken(token))
}

/// Converts the guards of a write.
pub(crate) fn guards(caller: &Caller, raw: *const corering_guard, count: usize) -> Result<Vec<Guard>, Failure> {
    if count > GUARDS_MAX {
        return Err(Failure::argument(format!("guards_len is {count}; a write may have at most {GUARDS_MAX} guards")));
    }
    let owned = |guard: &corering_guard| {
        let name = name_of(caller, guard.name, guard.name_len)?.to_vec();
        Ok(Guard { name, token: FencingToken(guard.token) })
    };
    caller.array("guards", raw, count)?.iter().map(owned).collect()
}

/// Fills `options` with the defaults: exclusive, no wait, held as long as the session lives,
/// durable before it is acknowledged.
///
/// Owns: the caller keeps the struct.
/// Writes: `struct_size` bytes at `options`.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
/// Safety: `options` has space for `struct_size` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_lock_options_init(
    options: *mut corering_lock_options,
    struct_size: usize,
) -> corering_status {
    guarded!(|c| {
        c.init_options(options, struct_size, &corering_lock_options::NEW)?;
        Ok(CORERING_OK)
    })
}

/// Acquires a lock for a session. Locks are reentrant, and waiters are served in strict FIFO order.
/// `options` may be null.
///
/// Owns: the caller keeps session and name. The session holds the lock until `corering_lock_release`, or the end of the lease or
///   of the session.
/// Writes: `grant`, if not null.
/// Threads: any; blocks until the lock is granted and the grant is as durable as requested, or
///   `wait_ms` have passed.
/// Status: OK; LOCK_HELD; LOCK_NOT_YET; LOCK_TIMEOUT; LEASE_EXPIRED if the session's own earlier
///   hold has just expired; DEADLOCK; OTHER_PERMITS; NO_SESSION; WRONG_SECRET; INVALID_ARGUMENT;
///   INVALID_HANDLE; CLOSED; FORKED; BUSY; NO_SPACE; POISONED.
/// Safety: `session` is null or points to a session; `name` has `name_len` bytes; `options` is null
///   or begins with its size; `grant` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_lock_acquire(
    db: *mut corering_db,
    session: *const corering_session,
    name: *const c_void,
    name_len: usize,
    options: *const corering_lock_options,
    grant: *mut corering_grant,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(grant);
        let db = writing(db)?;
        let (session, name) = (session::read_key(c, session)?, name_of(c, name, name_len)?);
        let acquire = corering_lock_options::read(c, options)?.acquire(session)?;
        out.set(corering_grant::of(either!(db.client(), |client| client.acquire(name, acquire).wait()?)));
        Ok(CORERING_OK)
    })
}

/// Releases a lock, or decrements its reentrant hold count. `token` is the hold's token, or 0 for
/// whatever the session holds under this name. `options` may be null; only its durability applies.
/// An expired hold is removed after a grace period (1 % of the lease, at least 50 ms). Until then
/// the call returns OK with `expired` set, and afterwards NOT_HELD. Both mean that the lock was
/// lost.
///
/// Owns: the caller keeps session and name.
/// Writes: the remaining hold count to `count`; to `expired`, whether the lease had already
///   expired, so that others may have held the lock since. Either may be null.
/// Threads: any; blocks until the release is as durable as requested.
/// Status: OK; NOT_HELD; WRONG_TOKEN; NO_SESSION; WRONG_SECRET; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; BUSY;
///   NO_SPACE; POISONED.
/// Safety: `session` is null or points to a session; `name` has `name_len` bytes; `options` is null
///   or begins with its size; `count` and `expired` are null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_lock_release(
    db: *mut corering_db,
    session: *const corering_session,
    name: *const c_void,
    name_len: usize,
    token: u64,
    options: *const corering_lock_options,
    count: *mut u32,
    expired: *mut bool,
) -> corering_status {
    guarded!(|c| {
        let (count, expired) = (c.out(count), c.out(expired));
        let db = writing(db)?;
        let (session, name) = (session::read_key(c, session)?, name_of(c, name, name_len)?);
        let options = corering_lock_options::read(c, options)?;
        let level = options::durability(options.durability, options.interval_ms)?;
        let lock = LockHandle { name, session, token: token_of(token) };
        let released = either!(db.client(), |client| client.release(lock, level).wait()?);
        count.set(released.count);
        expired.set(released.expired);
        Ok(CORERING_OK)
    })
}

/// Renews the lease of a hold for its full length. `token` is the hold's token, or 0 for whatever
/// the session holds.
///
/// Owns: the caller keeps session and name.
/// Writes: the hold's token to `current`, if not null.
/// Threads: any; does not wait for the disk.
/// Status: OK; NOT_HELD; WRONG_TOKEN; LEASE_EXPIRED; NO_SESSION; WRONG_SECRET; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
///   FORKED; BUSY; POISONED.
/// Safety: `session` is null or points to a session; `name` has `name_len` bytes; `current` is null
///   or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_lock_renew(
    db: *mut corering_db,
    session: *const corering_session,
    name: *const c_void,
    name_len: usize,
    token: u64,
    current: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(current);
        let db = writing(db)?;
        let (session, name) = (session::read_key(c, session)?, name_of(c, name, name_len)?);
        let lock = LockHandle { name, session, token: token_of(token) };
        out.set(either!(db.client(), |client| client.renew(lock).wait()?).0);
        Ok(CORERING_OK)
    })
}

/// Downgrades an exclusive hold to a shared one without releasing the lock. The token does not
/// change. `token` is the hold's token, or 0. `options` may be null; only its durability applies.
///
/// Owns: the caller keeps session and name.
/// Writes: `grant`, if not null.
/// Threads: any; blocks until the change is as durable as requested.
/// Status: OK; NOT_HELD; WRONG_TOKEN; LEASE_EXPIRED; NO_SESSION; WRONG_SECRET; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
///   FORKED; BUSY; NO_SPACE; POISONED.
/// Safety: `session` is null or points to a session; `name` has `name_len` bytes; `options` is null
///   or begins with its size; `grant` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_lock_downgrade(
    db: *mut corering_db,
    session: *const corering_session,
    name: *const c_void,
    name_len: usize,
    token: u64,
    options: *const corering_lock_options,
    grant: *mut corering_grant,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(grant);
        let db = writing(db)?;
        let (session, name) = (session::read_key(c, session)?, name_of(c, name, name_len)?);
        let options = corering_lock_options::read(c, options)?;
        let level = options::durability(options.durability, options.interval_ms)?;
        let lock = LockHandle { name, session, token: token_of(token) };
        out.set(corering_grant::of(either!(db.client(), |client| client.downgrade(lock, level).wait()?)));
        Ok(CORERING_OK)
    })
}

/// Lists the holders of a lock, then its waiters in the order in which they will be served.
///
/// Owns: the caller keeps the array.
/// Writes: at most `capacity` parts, zeroes after the last; their total number to `count`, even if
///   it exceeds `capacity`.
/// Threads: any.
/// Status: OK; NOT_FOUND if the lock has no holder or waiter; BUFFER_TOO_SMALL if there are more;
///   INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; BUSY; POISONED.
/// Safety: `name` has `name_len` bytes; `parts` has space for `capacity`; `count` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_lock_info(
    db: *mut corering_db,
    name: *const c_void,
    name_len: usize,
    parts: *mut corering_lock_part,
    capacity: usize,
    count: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let count = c.out(count);
        let outs = c.outs("parts", parts, capacity)?;
        let count = count.required("count")?;
        let db = writing(db)?;
        let name = name_of(c, name, name_len)?;
        let Some(info) = either!(db.client(), |client| client.lock_info_of(name, capacity).wait()?) else {
            return Ok(CORERING_NOT_FOUND);
        };
        let now_ms = if let Local(client) = db.client() { client.clock().monotonic_ms() } else { 0 };
        let holds = info.holds.iter().map(|hold| {
            let left_ms = if hold.until_ms == u64::MAX { u64::MAX } else { hold.until_ms.saturating_sub(now_ms) };
            let (token, count, since_ms) = (hold.token.0, hold.count, hold.since_unix_ms);
            corering_lock_part { token, count, since_ms, left_ms, ..part(hold.session.0, hold.mode) }
        });
        let waits = info
            .waiting
            .iter()
            .map(|wait| corering_lock_part { waited_ms: wait.waited_ms, ..part(wait.session.0, wait.mode) });
        holds.chain(waits).take(capacity).enumerate().for_each(|(index, part)| outs.set(index, part));
        let all = info.holders.saturating_add(info.waiters);
        count.set(all);
        Ok(if all <= capacity { CORERING_OK } else { CORERING_BUFFER_TOO_SMALL })
    })
}

/// Returns one page of the locks that are held or waited for, in no particular order. A lock that
/// exists from the first call to the last appears in exactly one page. An empty page need not be
/// the last: check `next`.
///
/// Owns: the caller keeps the array.
/// Writes: at most `capacity` locks, zeroes after the last; how many to `count`; to `next` the
///   `cursor` of the next call, 0 if there are no more.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT, also for a capacity of 0; INVALID_HANDLE; CLOSED; FORKED; BUSY; POISONED.
/// Safety: `locks` has space for `capacity`; `count` and `next` are writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_lock_scan(
    db: *mut corering_db,
    cursor: u64,
    locks: *mut corering_lock_entry,
    capacity: usize,
    count: *mut usize,
    next: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let (count, next) = (c.out(count), c.out(next));
        let outs = c.outs("locks", locks, capacity)?;
        let (count, next) = (count.required("count")?, next.required("next")?);
        let db = writing(db)?;
        if capacity == 0 {
            return Err(Failure::argument("capacity is 0; it must be at least 1"));
        }
        let filter = LockFilter { matches: Arc::new(|_| true), at_most: capacity, shown_max: 0 };
        let (found, after) = match db.client() {
            Local(client) => client.locks(LockCursor(cursor), filter).wait()?,
            Remote(remote) => remote.locks(LockCursor(cursor), capacity, 0).wait()?,
        };
        for (index, info) in found.iter().take(capacity).enumerate() {
            let mut name = [0; CORERING_LOCK_NAME_MAX];
            let len = info.name.len().min(name.len());
            name[..len].copy_from_slice(&info.name[..len]);
            let (holders, waiters) = (info.holders as u64, info.waiters as u64);
            outs.set(index, corering_lock_entry { holders, waiters, name_len: len as u32, reserved: 0, name });
        }
        count.set(found.len().min(capacity));
        next.set(after.map_or(0, |after| after.0));
        Ok(CORERING_OK)
    })
}

fn part(session: u64, mode: Mode) -> corering_lock_part {
    let (mode, permits, units) = match mode {
        Mode::Exclusive => (CORERING_LOCK_EXCLUSIVE, 0, 0),
        Mode::Shared => (CORERING_LOCK_SHARED, 0, 0),
        Mode::Semaphore { permits, units } => (CORERING_LOCK_SEMAPHORE, permits, units),
    };
    let mode = mode as u32;
    corering_lock_part {
        session,
        token: 0,
        mode,
        permits,
        units,
        count: 0,
        since_ms: 0,
        left_ms: 0,
        waited_ms: 0,
        reserved: 0,
    }
}

/// Asynchronous `corering_lock_acquire`: the grant arrives as a completion of kind
/// CORERING_OP_ACQUIRE, with the token in `version` and the hold count in `integer`. The wait also
/// ends after `wait_ms`, on `corering_queue_cancel` (both LOCK_TIMEOUT), or with its session
/// (NO_SESSION). Until then it counts towards the queue's limit on waits. `options` may be null.
///
/// Owns: the caller keeps session and name; they are copied.
/// Writes: nothing.
/// Threads: any; does not wait.
/// Status: OK; BUSY if the queue has too many waits; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
///   FORKED. The other statuses of `corering_lock_acquire` arrive in the completion.
/// Safety: `session` is null or points to a session; `name` has `name_len` bytes; `options` is null
///   or begins with its size.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_queue_acquire(
    queue: *mut corering_queue,
    session: *const corering_session,
    name: *const c_void,
    name_len: usize,
    options: *const corering_lock_options,
    user_data: u64,
) -> corering_status {
    guarded!(|c| {
        let queue = using::<Queue, _>(queue)?;
        let (session, name) = (session::read_key(c, session)?, name_of(c, name, name_len)?);
        let acquire = corering_lock_options::read(c, options)?.acquire(session)?;
        queue.acquire(user_data, name, acquire)?;
        Ok(CORERING_OK)
    })
}

/// Asynchronous `corering_lock_release`: the outcome arrives as a completion of kind
/// CORERING_OP_RELEASE, with the remaining hold count in `integer`. Its `version` is 1 if the lease
/// had already expired, and 0 otherwise. `token` is the hold's token, or 0 for whatever the session
/// holds under this name. `options` may be null; only its durability applies.
///
/// Owns: the caller keeps session and name; they are copied.
/// Writes: nothing.
/// Threads: any; does not wait for the disk.
/// Status: OK; BUSY if the queue is full: the lock is still held; INVALID_ARGUMENT; INVALID_HANDLE;
///   CLOSED; FORKED. The other statuses of `corering_lock_release` arrive in the completion.
/// Safety: `session` is null or points to a session; `name` has `name_len` bytes; `options` is null
///   or begins with its size.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_queue_release(
    queue: *mut corering_queue,
    session: *const corering_session,
    name: *const c_void,
    name_len: usize,
    token: u64,
    options: *const corering_lock_options,
    user_data: u64,
) -> corering_status {
    guarded!(|c| {
        let queue = using::<Queue, _>(queue)?;
        let (session, name) = (session::read_key(c, session)?, name_of(c, name, name_len)?);
        let options = corering_lock_options::read(c, options)?;
        let level = options::durability(options.durability, options.interval_ms)?;
        let lock = LockHandle { name, session, token: token_of(token) };
        let kind = corering_op_kind::CORERING_OP_RELEASE as u32;
        let released = |Released { count, expired }| Outcome::Released { count, expired };
        queue.submit(user_data, kind, released, |db| map_either!(db.client(), |client| client.release(lock, level)))?;
        Ok(CORERING_OK)
    })
}

/// Cancels a `corering_queue_acquire` of this queue, and removes it from the lock's wait queue. Its
/// completion still arrives, exactly once: LOCK_TIMEOUT, or the grant if that came first. In that
/// case the session holds the lock and must release it. All waits with this `user_data` are
/// cancelled.
///
/// It also ends the wait of a message queue, saga or cache operation, as if it had timed out. One
/// that has already found something still delivers it.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: any; does not wait.
/// Status: OK; NOT_FOUND if the queue has no such wait: it was never submitted, or has already
///   completed; BUSY: retry; INVALID_HANDLE; CLOSED; FORKED; POISONED.
/// Safety: any pointer is allowed; it is not dereferenced.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_queue_cancel(queue: *mut corering_queue, user_data: u64) -> corering_status {
    guarded!(|_c| {
        let queue = using::<Queue, _>(queue)?;
        Ok(if queue.cancel(user_data)? { CORERING_OK } else { CORERING_NOT_FOUND })
    })
}
