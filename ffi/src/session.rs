//! Sessions, which own locks. A session is a plain struct that a program can store, to resume the
//! session after a restart.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_void;
use std::time::Duration;

use crate::backend::Backend::{Local, Remote};
use crate::backend::{Started, either, map_either};
use crate::db::{Db, corering_db};
use crate::engine::{NewSession, Pending, SessionId, SessionKey};
use crate::failure::Failure;
use crate::fork::{serving, writing};
use crate::guard::guarded;
use crate::lock::CORERING_LOCK_NAME_MAX;
use crate::object::using;
use crate::op::{Outcome, corering_op_kind};
use crate::options::{check_flags, check_zero};
use crate::queue::{Queue, corering_queue};
use crate::raw::{Caller, c_struct};
use crate::span;
use crate::status::corering_status::{self, *};

/// The maximum length of a session label, in bytes.
pub const CORERING_SESSION_LABEL_MAX: usize = 256;

/// The default time to live of a session without a keep-alive.
const TTL_MS_DEFAULT: u64 = 10_000;

/// A session's credentials. Any holder of this struct may act for the session: in this process or,
/// after the database is reopened, in another. Keep `secret` confidential.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_session {
    pub id: u64,
    pub secret: [u64; 2],
}

/// Flags of `corering_session_options`.
#[allow(non_camel_case_types, dead_code)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_session_flags {
    /// The session does not survive a restart: after a close or a crash, the next open immediately
    /// releases its locks and deletes its ephemeral keys. Meant for sessions whose credentials
    /// never leave the process. `corering_session_persist` undoes it.
    CORERING_SESSION_TRANSIENT = 1,
}
use corering_session_flags::*;

/// Options for creating a session.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_session_options {
    /// The size of this struct as the program was compiled: sizeof(corering_session_options).
    pub struct_size: usize,
    /// The session ends after this many milliseconds without a keep-alive; 0: 10000.
    pub ttl_ms: u64,
    /// A description for operators who inspect locks: at most CORERING_SESSION_LABEL_MAX bytes.
    pub label: *const c_void,
    pub label_len: usize,
    /// Any of `corering_session_flags`.
    pub flags: u32,
    /// Zero.
    pub reserved: u32,
}

/// Information about a session.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_session_info {
    pub id: u64,
    pub ttl_ms: u64,
    /// The time until it expires without a keep-alive.
    pub left_ms: u64,
    pub label_len: u32,
    /// Zero.
    pub reserved: u32,
    /// The label's bytes, then zeroes.
    pub label: [u8; 256],
}

/// A hold that ended without being released: its lease expired, or its session ended.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_loss {
    /// The hold's fencing token, which no longer permits writes.
    pub token: u64,
    pub name_len: u32,
    /// Zero.
    pub reserved: u32,
    /// The lock's name, then zeroes.
    pub name: [u8; 1024],
}

c_struct!(plain corering_session);
c_struct!(zeroable corering_session_info, corering_loss);
c_struct!(growing corering_session_options, first_len 32);

impl corering_session {
    fn of(key: SessionKey) -> corering_session {
        corering_session { id: key.id.0, secret: [(key.secret >> 64) as u64, key.secret as u64] }
    }

    pub(crate) fn key(self) -> SessionKey {
        let [high, low] = self.secret;
        SessionKey { id: SessionId(self.id), secret: u128::from(high) << 64 | u128::from(low) }
    }
}

impl corering_session_options {
    const NEW: corering_session_options = corering_session_options {
        struct_size: size_of::<corering_session_options>(),
        ttl_ms: 0,
        label: std::ptr::null(),
        label_len: 0,
        flags: 0,
        reserved: 0,
    };
}

/// Validated `corering_session_options`.
struct OpenRequest {
    new: NewSession,
    is_transient: bool,
}

impl OpenRequest {
    fn read(c: &Caller, options: *const corering_session_options) -> Result<OpenRequest, Failure> {
        let options = c.options(options, corering_session_options::NEW)?;
        check_flags("flags", options.flags, CORERING_SESSION_TRANSIENT as u32)?;
        check_zero("reserved", options.reserved)?;
        if options.label_len > CORERING_SESSION_LABEL_MAX {
            return Err(Failure::argument(format!("a label has at most {CORERING_SESSION_LABEL_MAX} bytes")));
        }
        let label = c.bytes("the label", options.label, options.label_len)?.to_vec();
        let ttl_ms = match span::checked("ttl_ms", options.ttl_ms)? {
            0 => TTL_MS_DEFAULT,
            ms => ms,
        };
        let new = NewSession { ttl: Duration::from_millis(ttl_ms), label };
        Ok(OpenRequest { new, is_transient: options.flags & CORERING_SESSION_TRANSIENT as u32 != 0 })
    }

    fn start(self, db: &Db) -> Started<SessionKey> {
        match db.client() {
            Local(client) if self.is_transient => Local(Pending::ready(client.create_transient_session(self.new))),
            Remote(connection) if self.is_transient => Remote(connection.create_transient_session(self.new)),
            client => map_either!(client, |client| client.create_session(self.new)),
        }
    }
}

pub(crate) fn read_key(caller: &Caller, session: *const corering_session) -> Result<SessionKey, Failure> {
    Ok(caller.read_struct("the session", session)?.key())
}

/// Fills `options` with the defaults: a time to live of ten seconds, no label.
///
/// Owns: the caller keeps the struct.
/// Writes: `struct_size` bytes at `options`.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
/// Safety: `options` has space for `struct_size` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_session_options_init(
    options: *mut corering_session_options,
    struct_size: usize,
) -> corering_status {
    guarded!(|c| {
        c.init_options(options, struct_size, &corering_session_options::NEW)?;
        Ok(CORERING_OK)
    })
}

/// Creates a durable session. It lives until `corering_session_end` or `corering_session_kill`, or
/// until its time to live passes without a keep-alive. It outlives this process unless it has
/// CORERING_SESSION_TRANSIENT. Each open of the database restarts its time to live and its leases.
/// `options` may be null.
///
/// Owns: the caller keeps the session, which needs no freeing.
/// Writes: `session`.
/// Threads: any; blocks until the session is durable; a transient one does not wait.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; BUSY; NO_SPACE; POISONED.
/// Safety: `options` is null or begins with its size, and its `label` has `label_len` bytes; `session` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_session_open(
    db: *mut corering_db,
    options: *const corering_session_options,
    session: *mut corering_session,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(session).required("session")?;
        let db = writing(db)?;
        out.set(corering_session::of(OpenRequest::read(c, options)?.start(&db).wait()?));
        Ok(CORERING_OK)
    })
}

/// Asynchronous `corering_session_open`: the session arrives as a completion of kind
/// CORERING_OP_SESSION_OPEN. Its `version` is the session's id, and its `value` holds the bytes of
/// the `corering_session`: copy them with `memcpy`, then free the value. A session whose completion
/// is never reaped ends after its time to live. `options` may be null.
///
/// Owns: the caller keeps the options; they are copied.
/// Writes: nothing.
/// Threads: any; does not wait for the disk.
/// Status: OK; BUSY if the queue is full; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED. The
///   other statuses of `corering_session_open`, and TOO_MANY_HANDLES, arrive in the completion.
/// Safety: `options` is null or begins with its size, and its `label` has `label_len` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_queue_session_open(
    queue: *mut corering_queue,
    options: *const corering_session_options,
    user_data: u64,
) -> corering_status {
    guarded!(|c| {
        let queue = using::<Queue, _>(queue)?;
        let request = OpenRequest::read(c, options)?;
        let kind = corering_op_kind::CORERING_OP_SESSION_OPEN as u32;
        queue.submit(user_data, kind, |key| Outcome::Session(corering_session::of(key)), |db| request.start(db))?;
        Ok(CORERING_OK)
    })
}

/// Makes a session that was opened with CORERING_SESSION_TRANSIENT outlive restarts, with all that it holds. Call it before the session
/// is handed to a later process. Any other session stays as it is.
///
/// Owns: the caller keeps the session.
/// Writes: nothing.
/// Threads: any; blocks until the session is durable.
/// Status: OK; NO_SESSION; WRONG_SECRET; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; BUSY; NO_SPACE; POISONED.
/// Safety: `session` is null or points to a session.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_session_persist(
    db: *mut corering_db,
    session: *const corering_session,
) -> corering_status {
    guarded!(|c| {
        let db = writing(db)?;
        either!(db.client(), |client| client.persist_session(read_key(c, session)?).wait()?);
        Ok(CORERING_OK)
    })
}

/// Restarts a session's time to live. Once every third of the time to live is often enough.
///
/// Owns: the caller keeps the session.
/// Writes: nothing.
/// Threads: any; does not wait.
/// Status: OK; NO_SESSION; WRONG_SECRET; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: `session` is null or points to a session.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_session_keep_alive(
    db: *mut corering_db,
    session: *const corering_session,
) -> corering_status {
    guarded!(|c| {
        let db = writing(db)?;
        either!(db.client(), |client| client.keep_alive(read_key(c, session)?)?);
        Ok(CORERING_OK)
    })
}

/// Ends a session with all its holds and waits. Pending acquires return NO_SESSION.
///
/// Owns: the caller keeps the struct, which no longer refers to a session.
/// Writes: nothing.
/// Threads: any; blocks until the end is durable.
/// Status: OK; NO_SESSION; WRONG_SECRET; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; BUSY; NO_SPACE; POISONED.
/// Safety: `session` is null or points to a session.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_session_end(
    db: *mut corering_db,
    session: *const corering_session,
) -> corering_status {
    guarded!(|c| {
        let db = writing(db)?;
        either!(db.client(), |client| client.end_session(read_key(c, session)?).wait()?);
        Ok(CORERING_OK)
    })
}

/// Like `corering_session_end`, but needs only the session's id, not its secret. For
/// administrators.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: any; blocks until the end is durable.
/// Status: OK; NO_SESSION; INVALID_HANDLE; CLOSED; FORKED; BUSY; NO_SPACE; POISONED.
/// Safety: no pointers except the handle.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_session_kill(db: *mut corering_db, id: u64) -> corering_status {
    guarded!(|_c| {
        let db = writing(db)?;
        either!(db.client(), |client| client.kill_session(SessionId(id)).wait()?);
        Ok(CORERING_OK)
    })
}

/// Lists the live sessions, without their secrets. A `capacity` of 0 returns only their number.
///
/// Owns: the caller keeps the array.
/// Writes: at most `capacity` sessions, zeroes after the last; their total number to `count`, even
///   if it exceeds `capacity`.
/// Threads: any.
/// Status: OK; BUFFER_TOO_SMALL if there are more; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: `sessions` has space for `capacity`; `count` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_session_list(
    db: *mut corering_db,
    sessions: *mut corering_session_info,
    capacity: usize,
    count: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let count = c.out(count);
        let outs = c.outs("sessions", sessions, capacity)?;
        let count = count.required("count")?;
        let db = writing(db)?;
        db.check_open()?;
        let all = match db.client() {
            Local(client) => client.sessions(),
            Remote(remote) => remote.sessions()?,
        };
        for (index, session) in all.iter().take(capacity).enumerate() {
            let mut label = [0; CORERING_SESSION_LABEL_MAX];
            let len = session.label.len().min(label.len());
            label[..len].copy_from_slice(&session.label[..len]);
            let (id, ttl_ms, left_ms) = (session.id.0, session.ttl_ms, session.left_ms);
            outs.set(index, corering_session_info { id, ttl_ms, left_ms, label_len: len as u32, reserved: 0, label });
        }
        count.set(all.len());
        Ok(if all.len() <= capacity { CORERING_OK } else { CORERING_BUFFER_TOO_SMALL })
    })
}

/// Returns the next hold that the session lost, waiting up to `wait_ms`; 0 does not wait, and
/// CORERING_WAIT_FOREVER has no timeout. Losses are recorded from the session's first call of this
/// function or of `corering_queue_lost`.
///
/// Owns: the caller keeps the session.
/// Writes: `loss`, zeroes if there is none.
/// Threads: any; each loss is reported once, to one caller.
/// Status: OK; END on timeout; NO_SESSION if the session has ended, which loses all its holds,
///   including those not reported individually; BUSY if more than 65536 losses were queued: the
///   oldest were dropped, call again for the rest; WRONG_SECRET; INVALID_ARGUMENT; INVALID_HANDLE;
///   CLOSED, also if the database is closed during the call; FORKED.
/// Safety: `session` is null or points to a session; `loss` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_session_lost(
    db: *mut corering_db,
    session: *const corering_session,
    wait_ms: u64,
    loss: *mut corering_loss,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(loss).required("loss")?;
        let db = serving(db)?;
        let session = read_key(c, session)?;
        let Some(lost) = either!(db.client(), |client| client.take_loss(session, span::timeout(wait_ms)?)?) else {
            return Ok(CORERING_END);
        };
        let mut name = [0; CORERING_LOCK_NAME_MAX];
        let len = lost.name.len().min(name.len());
        name[..len].copy_from_slice(&lost.name[..len]);
        out.set(corering_loss { token: lost.token.0, name_len: len as u32, reserved: 0, name });
        Ok(CORERING_OK)
    })
}

/// Requests one completion of kind CORERING_OP_LOST for when the session loses a hold or ends.
/// After it arrives, call `corering_session_lost` with a `wait_ms` of 0 until END, then request the
/// next. A second request while one is pending completes the first with CLOSED.
///
/// Owns: the caller keeps queue and session.
/// Writes: nothing.
/// Threads: any; does not wait.
/// Status: OK; BUSY if the queue has too many waits; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED. NO_SESSION and WRONG_SECRET are in the
///   completion.
/// Safety: `session` is null or points to a session.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_queue_lost(
    queue: *mut corering_queue,
    session: *const corering_session,
    user_data: u64,
) -> corering_status {
    guarded!(|c| {
        let queue = using::<Queue, _>(queue)?;
        let session = read_key(c, session)?;
        let kind = corering_op_kind::CORERING_OP_LOST as u32;
        match queue.db().client() {
            Local(client) => queue.submit_wait(
                user_data,
                kind,
                |_| Ok(client.loss_ready(session)),
                |lost| Ok(lost.map(|()| Outcome::Done)?),
            )?,
            Remote(remote) => {
                let outcome = |lost: corering_connect::Result<()>| {
                    lost.map_or_else(|error| Outcome::Failed(error.into()), |()| Outcome::Done)
                };
                queue.begin_wait(user_data, kind)?.complete_after(remote.loss_ready(session), outcome);
            }
        }
        Ok(CORERING_OK)
    })
}
