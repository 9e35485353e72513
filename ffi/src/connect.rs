//! Connecting to a server or a cluster, and deadlines and interruptions of remote calls.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::{CStr, c_char};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use corering_connect::{ConnectOptions, Connection, set_deadline, set_interrupt_check};

use crate::db::{Db, corering_db};
use crate::engine::CommitTs;
use crate::engine::replication::ReadLevel;
use crate::failure::Failure;
use crate::guard::guarded;
use crate::raw::{Caller, c_struct};
use crate::service::{take_time, variant};
use crate::status::corering_status::{self, *};
use crate::{backup, options, span, version};

/// What a get outside a snapshot or transaction sees in a cluster. Below the strong level, the
/// first node of the URL that answers serves it from its own replica.
#[allow(non_camel_case_types)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_read_level {
    /// Every write that was acknowledged before.
    CORERING_READ_STRONG = 0,
    /// Every write that was acknowledged up to `read_bound` milliseconds before.
    CORERING_READ_STALE = 1,
    /// Everything that this handle has written or read.
    CORERING_READ_OWN = 2,
    /// The commit whose version is `read_bound`, and all before it.
    CORERING_READ_SINCE = 3,
    /// Some committed state, also while the cluster has no quorum.
    CORERING_READ_ANY = 4,
}
use corering_read_level::*;

/// Options of `corering_connect`. Zero or null means the default.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub struct corering_connect_options {
    /// `sizeof(corering_connect_options)`.
    pub struct_size: usize,
    /// Default: the URL's, else the environment variable CORERING_CLIENT_USER, else "default".
    pub user: *const c_char,
    /// Default: the URL's, else the environment variable CORERING_CLIENT_PASSWORD.
    pub password: *const c_char,
    /// How long a call may take with all its retries, beyond a wait that it asks for. Default: 30 s.
    pub timeout_ms: u64,
    /// A `corering_durability`, for writes that name none. Default: the server's.
    pub durability: u32,
    /// For CORERING_DURABILITY_INTERVAL.
    pub interval_ms: u32,
    /// A `corering_read_level`.
    pub read_level: u32,
    /// Zero.
    pub reserved: u32,
    /// For CORERING_READ_STALE and CORERING_READ_SINCE.
    pub read_bound: u64,
    /// For TLS: a PEM file with the server's certificate or its CA. Default: the system's CAs.
    pub ca_file: *const c_char,
    /// For TLS: PEM files with a client certificate and its private key.
    pub cert_file: *const c_char,
    pub key_file: *const c_char,
}

c_struct!(growing corering_connect_options, first_len 80);

impl corering_connect_options {
    fn parse(mut self, c: &Caller) -> Result<ConnectOptions, Failure> {
        options::check_zero("reserved", self.reserved)?;
        let text = |what, raw: *const c_char| (!raw.is_null()).then(|| c.text(what, raw)).transpose();
        let path = |what, raw| text(what, raw)?.map(|text| backup::path(what, text).map(PathBuf::from)).transpose();
        let mut parsed = ConnectOptions::default();
        parsed.user = text("user", self.user)?.map(CStr::to_bytes).map(Vec::from);
        parsed.password = text("password", self.password)?.map(CStr::to_bytes).map(Vec::from);
        parsed.timeout = take_time("timeout_ms", &mut self.timeout_ms)?.unwrap_or(parsed.timeout);
        parsed.durability = options::durability(self.durability, self.interval_ms)?;
        parsed.ca_file = path("ca_file", self.ca_file)?;
        if self.cert_file.is_null() != self.key_file.is_null() {
            return Err(Failure::argument("cert_file and key_file must be given together"));
        }
        parsed.identity = path("cert_file", self.cert_file)?.zip(path("key_file", self.key_file)?);
        let level = variant!(
            "corering_read_level",
            self.read_level,
            [CORERING_READ_STRONG, CORERING_READ_STALE, CORERING_READ_OWN, CORERING_READ_SINCE, CORERING_READ_ANY]
        )?;
        parsed.read_level = match (level, self.read_bound) {
            (CORERING_READ_STALE, ms) => ReadLevel::Stale(Duration::from_millis(span::checked("read_bound", ms)?)),
            (CORERING_READ_SINCE, version) => ReadLevel::Since(CommitTs(version)),
            (_, 1..) => return Err(Failure::argument("read_bound is set, but this read level does not use it")),
            (CORERING_READ_STRONG, 0) => ReadLevel::Strong,
            (CORERING_READ_OWN, 0) => ReadLevel::Own,
            (CORERING_READ_ANY, 0) => ReadLevel::Any,
        };
        Ok(parsed)
    }
}

/// Fills connect options with their defaults.
///
/// Owns: the caller keeps the struct.
/// Writes: `options`.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT.
/// Safety: `options` has space for `struct_size` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_connect_options_init(
    options: *mut corering_connect_options,
    struct_size: usize,
) -> corering_status {
    guarded!(|c| {
        c.init_options(options, struct_size, &corering_connect_options::default())?;
        Ok(CORERING_OK)
    })
}

/// Connects to a server or a cluster: `corering://[user:password@]host[:port][,host...]`, the same
/// with `corerings://` for TLS, or `unix:///path`. `options` may be null for the defaults.
///
/// The handle works like that of `corering_open`, also in a forked child. It finds the leader,
/// reconnects, and repeats a write so that it takes effect once. Any call on it may also return
/// DISCONNECTED, OUTCOME_UNKNOWN, DENIED or PROTOCOL. Backup, checkpoint, compaction and the open
/// report return UNSUPPORTED. docs/connect.md lists the other differences.
///
/// Owns: the caller owns the handle and releases it with `corering_close`.
/// Writes: the handle to `db`, null on failure.
/// Threads: any; blocks. A thread starts with the first asynchronous call, watch or reconnection.
/// Status: OK; ABI_MISMATCH; INVALID_ARGUMENT; DISCONNECTED; DENIED; PROTOCOL; INCOMPATIBLE for a
///   server that is too old.
/// Safety: `url` and the options' texts are zero-terminated; `options` is null or begins with its
///   size; `db` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_connect(
    abi_version: u32,
    url: *const c_char,
    options: *const corering_connect_options,
    db: *mut *mut corering_db,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(db).required("db")?;
        if !version::accepts(abi_version) {
            return Err(Failure::Abi { requested: abi_version });
        }
        let url = c.text("the URL", url)?.to_str().map_err(|_| Failure::argument("the URL is not UTF-8"))?;
        let options = c.options(options, corering_connect_options::default())?.parse(c)?;
        out.set(Db::remote(Connection::connect(url, options)?).publish()?);
        Ok(CORERING_OK)
    })
}

/// Sets a deadline, `wait_ms` from now, for the calls that this thread makes or submits on connected
/// and shared databases. It replaces their timeout and shortens their waits for locks, messages and
/// tasks. After it they return DISCONNECTED, or OUTCOME_UNKNOWN for a write that was sent.
/// CORERING_WAIT_FOREVER removes the deadline.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: any; it affects only the calling thread.
/// Status: OK; INVALID_ARGUMENT.
/// Safety: no pointers.
#[unsafe(no_mangle)]
pub extern "C" fn corering_set_deadline(wait_ms: u64) -> corering_status {
    guarded!(|_c| {
        set_deadline(span::timeout(wait_ms)?.and_then(|left| Instant::now().checked_add(left)));
        Ok(CORERING_OK)
    })
}

/// Says whether the calling thread should stop waiting for a server.
#[allow(non_camel_case_types)]
pub type corering_interrupt_check = Option<extern "C" fn() -> bool>;

/// Sets a function that this thread calls about ten times a second while a blocking call on a
/// connected or shared database waits for its reply. When that returns true, for example after SIGINT,
/// the call returns DISCONNECTED, or OUTCOME_UNKNOWN for a write that was sent. Null removes the
/// function. Waits for a watch or a completion queue do not call it; give them a timeout.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: any; it affects only the calling thread.
/// Status: OK.
/// Safety: `check` returns, and calls no function of this library.
#[unsafe(no_mangle)]
pub extern "C" fn corering_set_interrupt_check(check: corering_interrupt_check) -> corering_status {
    guarded!(|_c| {
        set_interrupt_check(check);
        Ok(CORERING_OK)
    })
}
