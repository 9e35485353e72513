//! Answers `corering backup` on this machine, at a socket in the database's directory: who may write there may ask for an image.
//!
//! A request is the path of the image's directory, up to the end of what the client sends; [`REPLACE`] may precede it. The answer is one JSON object: `report`, or `error` with the
//! `status` with which the client is to end.

use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use corering_engine::backup::{Backup, LostRange};
use corering_engine::layout::CONTROL_FILE;
use corering_engine::{BackupOptions, Engine};
use corering_exec::exit::Failure;
use parking_lot::Mutex;
use serde_json::{Value, json};

/// A path is never longer.
const PATH_LEN_MAX: u64 = 4096;
/// Allows the backup to replace that of another database. No path contains a zero byte.
const REPLACE: &[u8] = b"replace\0";

/// A name for the socket that is short enough, however deep the directory lies. It holds while the directory is open.
fn socket_in(dir: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}/{CONTROL_FILE}", dir.as_raw_fd()))
}

/// Answers requests until it is ended.
pub struct Backups {
    dir: File,
    /// Gone once no further requests are answered.
    engine: Arc<Mutex<Option<Engine>>>,
}

/// Answer requests from now on. The directory is this process's alone, so that a socket that is there is of one that was killed.
pub fn serve(dir: &Path, engine: &Engine) -> io::Result<Backups> {
    let dir = File::open(dir)?;
    let path = socket_in(&dir);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(&path)?;
    std::fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    let engine = Arc::new(Mutex::new(Some(engine.clone())));
    let of_thread = Arc::clone(&engine);
    let answer_all = move || {
        for client in listener.incoming() {
            let Some(engine) = of_thread.lock().clone() else { return };
            if let Err(error) = client.and_then(|client| answer(client, &engine)) {
                tracing::warn!(error.message = %error, "a request for a backup broke off");
            }
        }
    };
    std::thread::Builder::new().name("corering-backup".to_owned()).spawn(answer_all)?;
    Ok(Backups { dir, engine })
}

impl Backups {
    /// No further requests come.
    pub fn end(self) {
        let path = socket_in(&self.dir);
        self.engine.lock().take();
        // The thread wakes up, and ends.
        let _ = UnixStream::connect(&path);
        let _ = std::fs::remove_file(path);
    }
}

fn answer(mut client: UnixStream, engine: &Engine) -> io::Result<()> {
    let mut path = Vec::new();
    (&mut client).take(REPLACE.len() as u64 + PATH_LEN_MAX).read_to_end(&mut path)?;
    let mut options = BackupOptions::default();
    options.replace_other = path.starts_with(REPLACE);
    let dest = Path::new(OsStr::from_bytes(path.strip_prefix(REPLACE).unwrap_or(&path)));
    let answer = match make(engine, dest, options) {
        Ok(backup) => json!({ "report": as_json(&backup) }),
        Err(Failure { status, message }) => json!({ "status": status, "error": message }),
    };
    client.write_all(answer.to_string().as_bytes())
}

/// Make an image, and tell of it.
pub fn make(engine: &Engine, dest: &Path, options: BackupOptions) -> Result<Backup, Failure> {
    if !dest.is_absolute() {
        return Err(Failure::usage(format!("{}: the path of an image's directory is absolute", dest.display())));
    }
    let backup = engine.backup_with(dest, options).wait()?;
    let report = backup.report;
    tracing::info!(
        commit = report.at.0,
        bytes = report.bytes,
        bytes_copied = report.bytes_copied,
        "made an image in {}",
        dest.display()
    );
    Ok(backup)
}

/// Ask the server that has this directory open. `None`: there is none.
pub fn ask(dir: &Path, dest: &Path, options: BackupOptions) -> io::Result<Option<Value>> {
    let dir = File::open(dir)?;
    let mut server = match UnixStream::connect(socket_in(&dir)) {
        Ok(server) => server,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            return Ok(None);
        }
        Err(error) => return Err(error),
    };
    if options.replace_other {
        server.write_all(REPLACE)?;
    }
    server.write_all(dest.as_os_str().as_bytes())?;
    server.shutdown(std::net::Shutdown::Write)?;
    let mut answer = String::new();
    server.read_to_string(&mut answer)?;
    serde_json::from_str(&answer).map(Some).map_err(|_| io::Error::other("the server ended before the image was made"))
}

pub fn as_json(Backup { report, lost, .. }: &Backup) -> Value {
    let range = |LostRange { first: (_, first), last: (_, last) }: &LostRange| json!({ "first": first.escape_ascii().to_string(), "last": last.escape_ascii().to_string() });
    json!({
        "commit": report.at.0,
        "time_ms": report.wall_ms,
        "tables": report.tables,
        "bytes": report.bytes,
        "bytes_there": report.bytes_there,
        "bytes_shared": report.bytes_shared,
        "bytes_copied": report.bytes_copied,
        "lost_keys": lost.iter().map(range).collect::<Vec<_>>(),
    })
}
