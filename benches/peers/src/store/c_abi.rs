//! Corering through the C ABI. The system's C compiler builds `c/store.c` against corering.h, and
//! the result is loaded with libcorering.so. Nothing is inlined that a C program could not inline.

#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::ptr;
use std::time::Instant;

use super::{AsyncRun, Level, Outcome, Session, Store};
use crate::data::{Key, Values};

/// The return value of `store_get` for a missing key.
const ABSENT: i64 = -1000;

type Open = unsafe extern "C" fn(*const c_char, *mut c_char, usize) -> *mut c_void;
type Close = unsafe extern "C" fn(*mut c_void) -> i64;
type Compact = unsafe extern "C" fn(*mut c_void) -> i64;
type Put = unsafe extern "C" fn(*mut c_void, *const c_void, usize, *const c_void, usize, c_int) -> i64;
type Get = unsafe extern "C" fn(*mut c_void, *const c_void, usize) -> i64;
type MultiGet = unsafe extern "C" fn(*mut c_void, *const Key, usize) -> i64;
type Batch = unsafe extern "C" fn(*mut c_void, *const Key, usize, *const c_void, usize, c_int) -> i64;
type QueueNew = unsafe extern "C" fn(*mut c_void, u32) -> *mut c_void;
type QueuePut = unsafe extern "C" fn(*mut c_void, *const c_void, usize, *const c_void, usize, u64) -> i64;
type QueueReap = unsafe extern "C" fn(*mut c_void, *mut u64, usize) -> i64;
type QueueFree = unsafe extern "C" fn(*mut c_void);
type Scan = unsafe extern "C" fn(*mut c_void, *const c_void, usize, u64) -> i64;

/// The functions of `c/store.c`. The library stays loaded until the process exits.
#[derive(Clone, Copy)]
struct Calls {
    open: Open,
    close: Close,
    compact: Compact,
    put: Put,
    batch: Batch,
    get: Get,
    multi_get: MultiGet,
    scan: Scan,
    queue_new: QueueNew,
    queue_put: QueuePut,
    queue_reap: QueueReap,
    queue_free: QueueFree,
}

pub struct CoreringC {
    db: *mut c_void,
    calls: Calls,
}

// SAFETY: corering.h says that a database may be used by any number of threads at once.
unsafe impl Send for CoreringC {}
// SAFETY: as above.
unsafe impl Sync for CoreringC {}

impl CoreringC {
    pub fn open(dir: &Path) -> Outcome<Box<dyn Store>> {
        let calls = load(&compile()?)?;
        let path = CString::new(dir.as_os_str().as_encoded_bytes()).map_err(|error| error.to_string())?;
        let mut message = [0_u8; 512];
        // SAFETY: the path is a C string, and the message buffer has the given length.
        let db = unsafe { (calls.open)(path.as_ptr(), message.as_mut_ptr().cast(), message.len()) };
        if db.is_null() {
            let end = message.iter().position(|byte| *byte == 0).unwrap_or(message.len());
            return Err(String::from_utf8_lossy(&message[..end]).into_owned());
        }
        Ok(Box::new(CoreringC { db, calls }))
    }
}

/// The directory of libcorering.so, which is that of this executable.
fn library_dir() -> Outcome<PathBuf> {
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    // A test executable is four directories deeper.
    let near = program.ancestors().skip(1).take(5).find(|dir| dir.join("libcorering.so").exists());
    near.map(Path::to_path_buf)
        .ok_or(format!("no libcorering.so beside {}: cargo build --release -p corering-ffi", program.display()))
}

/// Compiles `c/store.c`, unless the build directory has a library newer than the source.
fn compile() -> Outcome<PathBuf> {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (source, libraries) = (here.join("c/store.c"), library_dir()?);
    let built = libraries.join("corering-peers-store.so");
    // Several children may compile at once. Each renames a complete file into place.
    let part = libraries.join(format!("corering-peers-store.{}.so", std::process::id()));
    let newer = |path: &Path| std::fs::metadata(path).and_then(|meta| meta.modified());
    if let (Ok(built_at), Ok(source_at)) = (newer(&built), newer(&source))
        && built_at > source_at
    {
        return Ok(built);
    }
    let done = Command::new(std::env::var_os("CC").unwrap_or("cc".into()))
        .args(["-O2", "-shared", "-fPIC", "-Wall", "-o"])
        .arg(&part)
        .arg(&source)
        .arg(format!("-I{}", here.join("../../include").display()))
        .arg(format!("-L{}", libraries.display()))
        .arg(format!("-Wl,-rpath,{}", libraries.display()))
        .arg("-lcorering")
        .output()
        .map_err(|error| format!("cc: {error}"))?;
    if !done.status.success() {
        return Err(format!("cc: {}", String::from_utf8_lossy(&done.stderr)));
    }
    std::fs::rename(&part, &built).map_err(|error| error.to_string())?;
    Ok(built)
}

fn open_library(path: &Path) -> Outcome<*mut c_void> {
    let path = CString::new(path.as_os_str().as_encoded_bytes()).map_err(|error| error.to_string())?;
    // SAFETY: a C string; loading runs no code but libcorering's own.
    let handle = unsafe { libc::dlopen(path.as_ptr(), libc::RTLD_NOW) };
    if handle.is_null() {
        // SAFETY: `dlerror` returns a C string after a failure.
        let why = unsafe { CStr::from_ptr(libc::dlerror()) };
        return Err(why.to_string_lossy().into_owned());
    }
    Ok(handle)
}

fn load(library: &Path) -> Outcome<Calls> {
    // The build directory has no file named after the soname. Loading the library first satisfies
    // that dependency.
    open_library(&library_dir()?.join("libcorering.so"))?;
    let handle = open_library(library)?;
    let find = |name: &CStr| {
        // SAFETY: a handle that was just opened, and a C string.
        let found = unsafe { libc::dlsym(handle, name.as_ptr()) };
        if found.is_null() { Err(format!("{} is missing", name.to_string_lossy())) } else { Ok(found) }
    };
    // SAFETY: `c/store.c` defines them with these signatures.
    unsafe {
        Ok(Calls {
            open: std::mem::transmute::<*mut c_void, Open>(find(c"store_open")?),
            close: std::mem::transmute::<*mut c_void, Close>(find(c"store_close")?),
            compact: std::mem::transmute::<*mut c_void, Compact>(find(c"store_compact")?),
            put: std::mem::transmute::<*mut c_void, Put>(find(c"store_put")?),
            batch: std::mem::transmute::<*mut c_void, Batch>(find(c"store_batch")?),
            get: std::mem::transmute::<*mut c_void, Get>(find(c"store_get")?),
            multi_get: std::mem::transmute::<*mut c_void, MultiGet>(find(c"store_multi_get")?),
            scan: std::mem::transmute::<*mut c_void, Scan>(find(c"store_scan")?),
            queue_new: std::mem::transmute::<*mut c_void, QueueNew>(find(c"store_queue_new")?),
            queue_put: std::mem::transmute::<*mut c_void, QueuePut>(find(c"store_queue_put")?),
            queue_reap: std::mem::transmute::<*mut c_void, QueueReap>(find(c"store_queue_reap")?),
            queue_free: std::mem::transmute::<*mut c_void, QueueFree>(find(c"store_queue_free")?),
        })
    }
}

impl Drop for CoreringC {
    fn drop(&mut self) {
        // SAFETY: `open` opened the database. Sessions borrow the store, so none is left.
        unsafe { (self.calls.close)(self.db) };
    }
}

impl Store for CoreringC {
    fn session(&self) -> Outcome<Box<dyn Session + '_>> {
        Ok(Box::new(CoreringCSession { db: self.db, calls: self.calls, _store: self }))
    }

    fn settings(&self) -> String {
        "durable: CORERING_DURABILITY_SYNC; not waiting: CORERING_DURABILITY_NONE; corering_get_into; otherwise defaults"
            .to_owned()
    }

    fn load(&self, keys: &[Key], values: &mut Values) -> Outcome<()> {
        let mut session = self.session()?;
        keys.iter().try_for_each(|key| session.put(key, values.take(1), Level::NoWait))?;
        // SAFETY: the database is open.
        status(unsafe { (self.calls.compact)(self.db) }).map(drop)
    }

    fn put_async(&self, run: &mut dyn AsyncRun, values: &mut Values) -> Option<Outcome<()>> {
        // SAFETY: the database is open.
        let queue = unsafe { (self.calls.queue_new)(self.db, run.depth() as u32) };
        if queue.is_null() {
            return Some(Err("cannot create a completion queue".to_owned()));
        }
        let done = self.put_through(queue, run, values);
        // SAFETY: the queue was created above and is not used again.
        unsafe { (self.calls.queue_free)(queue) };
        Some(done)
    }
}

impl CoreringC {
    /// Each put is identified by its slot in `began`.
    fn put_through(&self, queue: *mut c_void, run: &mut dyn AsyncRun, values: &mut Values) -> Outcome<()> {
        let mut began = vec![Instant::now(); run.depth()];
        let mut free: Vec<u64> = (0..began.len() as u64).collect();
        let mut reaped = vec![0_u64; began.len()];
        let mut more = true;
        while more || free.len() < began.len() {
            while more && let Some(slot) = free.pop() {
                let Some(key) = run.next() else {
                    free.push(slot);
                    more = false;
                    break;
                };
                let value = values.take(1);
                began[slot as usize] = Instant::now();
                // SAFETY: the bytes outlive the call, which copies them.
                status(unsafe {
                    (self.calls.queue_put)(
                        queue,
                        key.as_ptr().cast(),
                        key.len(),
                        value.as_ptr().cast(),
                        value.len(),
                        slot,
                    )
                })?;
            }
            if free.len() == began.len() {
                break;
            }
            // SAFETY: `reaped` has the given length.
            let count = status(unsafe { (self.calls.queue_reap)(queue, reaped.as_mut_ptr(), reaped.len()) })?;
            for slot in reaped.iter().take(usize::try_from(count).unwrap_or(0)) {
                run.done(began[*slot as usize]);
                free.push(*slot);
            }
        }
        Ok(())
    }
}

struct CoreringCSession<'a> {
    db: *mut c_void,
    calls: Calls,
    _store: &'a CoreringC,
}

fn status(status: i64) -> Outcome<i64> {
    if status < 0 { Err(format!("status {status}")) } else { Ok(status) }
}

impl Session for CoreringCSession<'_> {
    fn put(&mut self, key: &[u8], value: &[u8], level: Level) -> Outcome<()> {
        let durable = c_int::from(level == Level::Durable);
        // SAFETY: the bytes outlive the call.
        status(unsafe {
            (self.calls.put)(self.db, key.as_ptr().cast(), key.len(), value.as_ptr().cast(), value.len(), durable)
        })
        .map(drop)
    }

    fn batch(&mut self, keys: &[Key], values: &[u8], level: Level) -> Outcome<()> {
        let value_len = values.len() / keys.len();
        let durable = c_int::from(level == Level::Durable);
        // SAFETY: the bytes outlive the call. The keys are contiguous, 16 bytes each.
        status(unsafe {
            (self.calls.batch)(self.db, keys.as_ptr(), keys.len(), values.as_ptr().cast(), value_len, durable)
        })
        .map(drop)
    }

    fn get(&mut self, key: &[u8]) -> Outcome<Option<u64>> {
        // SAFETY: the bytes outlive the call.
        match unsafe { (self.calls.get)(self.db, key.as_ptr().cast(), key.len()) } {
            ABSENT => Ok(None),
            sum => status(sum).map(|sum| Some(sum.unsigned_abs())),
        }
    }

    fn multi_get(&mut self, keys: &[Key]) -> Outcome<usize> {
        // SAFETY: as in `batch`.
        let found = status(unsafe { (self.calls.multi_get)(self.db, keys.as_ptr(), keys.len()) })?;
        usize::try_from(found).map_err(|error| error.to_string())
    }

    fn scan(&mut self, from: &[u8], rows: u64) -> Outcome<u64> {
        let from_ptr = if from.is_empty() { ptr::null() } else { from.as_ptr() };
        // SAFETY: the bytes outlive the call.
        let seen = status(unsafe { (self.calls.scan)(self.db, from_ptr.cast(), from.len(), rows) })?;
        Ok(seen.unsigned_abs())
    }
}
