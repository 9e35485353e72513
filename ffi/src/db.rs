//! Opening and closing a database, and database-wide operations.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::{OsStr, c_char, c_void};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use corering_connect::Connection;
use corering_connect::signals::without_signals;

use crate::backend::Backend::{Local, Remote};
use crate::backend::{Backend, either};
use crate::engine::{AskId, Client, Engine, Error, LoadQueue, Messages, Options};
use crate::failure::{Failure, HandleFault};
use crate::fork::{self, reading, writing};
use crate::guard::guarded;
use crate::object::{self, HandleKind, Object};
use crate::options::corering_open_flags::CORERING_OPEN_SHARED;
use crate::options::corering_options;
use crate::status::corering_status::{self, *};
use crate::version;

/// An open database. Any number of threads may use it at the same time.
#[allow(non_camel_case_types)]
pub struct corering_db(());

/// The object behind a database handle. Batches, snapshots, iterators and queues keep it alive.
pub(crate) struct Db {
    pub backend: Backend<Embedded, Box<Connection>>,
    pub messages: Messages,

    closed: AtomicBool,
    /// The next id for a lock request made through a queue.
    next_request_id: AtomicU64,
    /// Operations of its queues that are held back.
    pub loads: Arc<LoadQueue>,
    pub has_had_queue: AtomicBool,
}

pub(crate) struct Embedded {
    pub engine: Engine,
    client: Client,
    /// `engine` belongs to an ancestor process, and `client` can only read (`fork.rs`).
    is_inherited: bool,
}

/// Identifies the calling thread to a [`LoadQueue`].
pub(crate) fn this_thread() -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(std::thread::current().id())
}

impl Db {
    fn new(backend: Backend<Embedded, Box<Connection>>, messages: Messages) -> Db {
        Db {
            backend,
            messages,
            closed: AtomicBool::default(),
            next_request_id: AtomicU64::default(),
            loads: Arc::default(),
            has_had_queue: AtomicBool::default(),
        }
    }

    fn open(path: &Path, options: Options) -> Result<Db, Failure> {
        let messages = Messages::default();
        let engine = without_signals(|| Engine::open_with_messages(path, options, &messages))?;
        Ok(Db::new(Local(Embedded { client: engine.client(), engine, is_inherited: false }), messages))
    }

    pub(crate) fn remote(connection: Connection) -> Db {
        let messages = connection.messages().clone();
        Db::new(Remote(Box::new(connection)), messages)
    }

    /// Returns the database's handle, or closes it if there is none left.
    pub(crate) fn publish(self) -> Result<*mut corering_db, Failure> {
        let db = Arc::new(self);
        object::publish(Object::Db(Arc::clone(&db))).or_else(|failure| db.close().and(Err(failure)))
    }

    #[inline(always)]
    pub(crate) fn client(&self) -> Backend<&Client, &Connection> {
        match &self.backend {
            Local(local) => Local(&local.client),
            Remote(remote) => Remote(remote),
        }
    }

    fn engine(&self) -> Backend<&Engine, &Connection> {
        match &self.backend {
            Local(local) => Local(&local.engine),
            Remote(remote) => Remote(remote),
        }
    }

    /// Returns the child's view of a database that it inherited, if that is remote or read-only.
    pub(crate) fn after_fork(&self) -> Option<Db> {
        Some(match self.engine() {
            Local(engine) => {
                let client = engine.reader_after_fork().ok()?.into_client();
                Db::new(Local(Embedded { engine: engine.clone(), client, is_inherited: true }), Messages::default())
            }
            Remote(remote) => Db::remote(remote.after_fork().ok()?),
        })
    }

    fn close(&self) -> Result<(), Failure> {
        self.closed.store(true, Ordering::Release);
        self.messages.close();
        if !matches!(self.backend, Local(Embedded { is_inherited: true, .. })) {
            self.finish_queued();
            either!(self.engine(), |engine| engine.close()?);
        }
        Ok(())
    }

    /// Lets the shards execute what queues have accepted, which a closing shard would refuse.
    fn finish_queued(&self) {
        let (Local(client), true) = (self.client(), self.has_had_queue.load(Ordering::Relaxed)) else { return };
        // Each operation reports its own outcome, and the close that of the shards.
        let _ = self.loads.started(None).wait();
        while let Err(Error::Busy { .. }) = client.fence().wait() {
            client.clock().pause(Duration::from_millis(1));
        }
    }

    pub(crate) fn check_open(&self) -> Result<(), Failure> {
        if self.closed.load(Ordering::Acquire) { Err(Error::Closed.into()) } else { Ok(()) }
    }

    /// Waits until the operations that this thread has submitted to queues have reached their
    /// shards, so that its next call follows them.
    #[inline(always)]
    pub(crate) fn follow_queued(&self) {
        if !self.loads.is_empty() {
            self.wait_for_loads();
        }
    }

    #[cold]
    fn wait_for_loads(&self) {
        // Each of them reports its own outcome.
        let _ = self.loads.started(Some(this_thread())).wait();
    }

    /// Returns a unique id for a lock request.
    pub(crate) fn new_request_id(&self) -> AskId {
        AskId(self.next_request_id.fetch_add(1, Ordering::Relaxed))
    }

    pub(crate) fn is(&self, other: &Db) -> bool {
        std::ptr::eq(self, other)
    }
}

/// Opens the database in the directory `path`, creating it if it does not exist (see
/// CORERING_OPEN_MUST_EXIST). `options` may be null for the defaults.
///
/// Owns: the caller owns the handle and releases it with `corering_close`.
/// Writes: the handle to `db`, null on failure.
/// Threads: any. It starts a thread for each shard; blocks while the log is replayed.
/// Status: OK; ABI_MISMATCH; INVALID_ARGUMENT; LOCKED (the message names the holder); CORRUPT; INCOMPATIBLE;
///   UNSUPPORTED (io_uring or locked memory; the message says what to do); NO_SPACE; IO; WRONG_KEY.
/// Safety: `path` is zero-terminated; `options` is null or begins with its size; `db` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_open(
    abi_version: u32,
    path: *const c_char,
    options: *const corering_options,
    db: *mut *mut corering_db,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(db).required("db")?;
        if !version::accepts(abi_version) {
            return Err(Failure::Abi { requested: abi_version });
        }
        let path = Path::new(OsStr::from_bytes(c.text("the path", path)?.to_bytes()));
        if path.as_os_str().is_empty() {
            return Err(Failure::argument("the path is empty"));
        }
        if ["corering://", "corerings://", "unix://"]
            .iter()
            .any(|scheme| path.as_os_str().as_bytes().starts_with(scheme.as_bytes()))
        {
            return Err(Failure::argument("the path is a URL; use connect instead of open"));
        }
        let options = c.options(options, corering_options::new())?;
        let opened = match options.flags & CORERING_OPEN_SHARED as u32 {
            0 => Db::open(path, options.to_engine(c)?)?,
            _ => Db::remote(Connection::open_shared(path, options.to_engine(c)?)?),
        };
        out.set(opened.publish()?);
        Ok(CORERING_OK)
    })
}

/// Closes a database: makes all acknowledged writes durable and stops its threads. The handle
/// becomes invalid whatever the status. The database's batches, snapshots, iterators and queues
/// return CLOSED from now on, and must still be freed. Calls in progress on other threads finish
/// first, with their result or with CLOSED. In a forked child, closing an inherited handle does not
/// affect the parent. Closing a connected or shared database does not sync another process's engine.
/// The operations that queues have accepted are executed first. A handle without a connection waits
/// up to 5 s for one; after that, or if it breaks, only their completions tell their outcome.
///
/// Owns: the handle becomes invalid.
/// Writes: nothing.
/// Threads: any; blocks.
/// Status: OK, also for null; CLOSED if it was already closed; INVALID_HANDLE; FORKED; POISONED or
///   IO if a write that was acknowledged at a level below sync could not be made durable.
/// Safety: any pointer is allowed; it is not dereferenced.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_close(db: *mut corering_db) -> corering_status {
    guarded!(|_c| {
        let retired = match object::retire(db, HandleKind::Db) {
            Err(Failure::Handle(HandleFault::Forked)) => object::retire(fork::adopted(db)?, HandleKind::Db),
            retired => retired,
        };
        let Some(retired) = retired? else { return Ok(CORERING_OK) };
        let Object::Db(db) = retired.object() else { unreachable!("the kind was checked") };
        let closed = db.close();
        drop(retired.finish());
        closed?;
        Ok(CORERING_OK)
    })
}

/// Makes all previously acknowledged writes durable, whatever their durability level.
/// Over a connection, it fails with OUTCOME_UNKNOWN if some may be lost, until that error was received.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: any; blocks.
/// Status: OK; INVALID_HANDLE; CLOSED; FORKED; POISONED; IO.
/// Safety: no pointers except the handle.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_sync(db: *mut corering_db) -> corering_status {
    guarded!(|_c| {
        either!(writing(db)?.client(), |client| client.sync().wait()?);
        Ok(CORERING_OK)
    })
}

/// Flushes the memtables to SSTables and trims the write-ahead log, so that the next open has
/// nothing to replay.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: any; blocks, for seconds if there is much in memory.
/// Status: OK; INVALID_HANDLE; CLOSED; FORKED; POISONED; NO_SPACE; IO.
/// Safety: no pointers except the handle.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_checkpoint(db: *mut corering_db) -> corering_status {
    guarded!(|_c| {
        either!(writing(db)?.engine(), |engine| engine.checkpoint()?);
        Ok(CORERING_OK)
    })
}

/// Runs a full compaction: rewrites each shard as one sorted run, without overwritten, deleted or
/// expired entries. This frees their disk space, and a table read then searches one run. It writes
/// as much data as the database holds, and temporarily needs as much extra space.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: any; blocks until the compaction is finished.
/// Status: OK; INVALID_HANDLE; CLOSED; FORKED; POISONED; NO_SPACE; IO; CORRUPT, if a table is damaged.
/// Safety: no pointers except the handle.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_compact(db: *mut corering_db) -> corering_status {
    guarded!(|_c| {
        either!(writing(db)?.engine(), |engine| engine.compact()?);
        Ok(CORERING_OK)
    })
}

/// Returns the number of shards of the database.
///
/// Owns: nothing.
/// Writes: `count`, 0 on failure.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: `count` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_shard_count(db: *mut corering_db, count: *mut u32) -> corering_status {
    guarded!(|c| {
        let out = c.out(count).required("count")?;
        out.set(either!(reading(db)?.engine(), |engine| engine.shard_count()).into());
        Ok(CORERING_OK)
    })
}

/// Returns the recovery report of the open: what was replayed from each log, what was truncated,
/// and which keys were moved. The text is UTF-8, zero-terminated and truncated to fit.
///
/// Owns: the caller keeps the buffer.
/// Writes: `buffer`; the text's length without the zero byte to `len`, if not null.
/// Threads: any.
/// Status: OK; BUFFER_TOO_SMALL if the text was truncated; INVALID_ARGUMENT; INVALID_HANDLE;
///   CLOSED; FORKED.
/// Safety: `buffer` has space for `capacity` bytes; `len` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_open_report(
    db: *mut corering_db,
    buffer: *mut c_char,
    capacity: usize,
    len: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let len = c.out(len);
        let buffer = c.buffer(buffer.cast::<c_void>(), capacity)?;
        let text = match reading(db)?.engine() {
            Local(engine) => engine.report().to_string(),
            Remote(remote) => remote.report()?,
        };
        len.set(text.len());
        buffer.put_text(&text);
        Ok(if text.len() < capacity { CORERING_OK } else { CORERING_BUFFER_TOO_SMALL })
    })
}
