//! Serves `corering backup` on a Unix socket in the database directory. Any user with write access
//! there may request a backup.
//!
//! A request is the backup directory's path, up to the end of the stream; [`REPLACE`] may precede
//! it. The reply is one JSON object: `report`, or `error` with the client's exit `status`.

use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use corering_cluster::status::Cluster;
use corering_engine::backup::{Backup, BackupReport, ClusterBackupOptions, LostRange};
use corering_engine::check::has_import_marker;
use corering_engine::layout::CONTROL_FILE;
use corering_engine::{BackupOptions, Engine, Error};
use corering_exec::exit::{self, Failure};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::connection::saves::shared_backup;

/// The maximum length of a path.
const PATH_LEN_MAX: u64 = 4096;
/// Allows the backup to replace that of another database. No path contains a zero byte.
const REPLACE: &[u8] = b"replace\0";
/// Follows that, and allows a backup without the keys of damaged blocks.
const SKIP_DAMAGE: &[u8] = b"skip-damaged-blocks\0";

/// A socket path that is short enough however deep the directory is. It is valid while the
/// directory is open.
fn socket_path(dir: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}/{CONTROL_FILE}", dir.as_raw_fd()))
}

/// Returns the engine to back up.
pub type BackupSource = Arc<dyn Fn() -> Result<Engine, Failure> + Send + Sync>;

/// Serves backup requests until it is stopped.
pub struct BackupServer {
    dir: File,
    /// `None` after the stop.
    source: Arc<Mutex<Option<BackupSource>>>,
}

/// Starts serving backup requests. This process owns the directory, so an existing socket was left
/// by a killed process.
pub fn serve(dir: &Path, engine: &Engine, cluster: Option<Arc<dyn Cluster>>) -> io::Result<BackupServer> {
    let engine = engine.clone();
    serve_from(dir, Arc::new(move || Ok(engine.clone())), cluster)
}

/// Like [`serve`], for an engine that is chosen at each request.
pub fn serve_from(dir: &Path, source: BackupSource, cluster: Option<Arc<dyn Cluster>>) -> io::Result<BackupServer> {
    let dir = File::open(dir)?;
    let path = socket_path(&dir);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(&path)?;
    std::fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    let source = Arc::new(Mutex::new(Some(source)));
    let thread_source = Arc::clone(&source);
    let accept_loop = move || {
        for client in listener.incoming() {
            let Some(source) = thread_source.lock().clone() else { return };
            if let Err(error) = client.and_then(|client| handle_request(client, &source, cluster.as_deref())) {
                tracing::warn!(error.message = %error, "backup request aborted");
                // The process may be out of file descriptors.
                std::thread::sleep(std::time::Duration::from_millis(100));
            }
        }
    };
    std::thread::Builder::new().name("corering-backup".to_owned()).spawn(accept_loop)?;
    Ok(BackupServer { dir, source })
}

impl BackupServer {
    /// Stops accepting requests.
    pub fn stop(self) {
        let path = socket_path(&self.dir);
        self.source.lock().take();
        // Wake the thread so that it exits.
        let _ = UnixStream::connect(&path);
        let _ = std::fs::remove_file(path);
    }
}

fn handle_request(mut client: UnixStream, source: &BackupSource, cluster: Option<&dyn Cluster>) -> io::Result<()> {
    let mut path = Vec::new();
    (&mut client).take((REPLACE.len() + SKIP_DAMAGE.len()) as u64 + PATH_LEN_MAX).read_to_end(&mut path)?;
    let mut options = BackupOptions::default();
    options.replace_other = path.starts_with(REPLACE);
    let path = path.strip_prefix(REPLACE).unwrap_or(&path);
    options.skip_damaged_blocks = path.starts_with(SKIP_DAMAGE);
    let dest = Path::new(OsStr::from_bytes(path.strip_prefix(SKIP_DAMAGE).unwrap_or(path)));
    cluster.inspect(|cluster| cluster.note_backup());
    let report = match cluster.filter(|cluster| cluster.groups().is_grown()) {
        Some(cluster) => back_up_groups(cluster, dest, options),
        None => {
            let leadership = || cluster?.led_term();
            let before = leadership();
            let mut backup = source().and_then(|engine| create_backup(&engine, dest, options));
            if backup.as_ref().is_err_and(|failure| failure.status == exit::DISK)
                && before.is_some()
                && leadership() != before
            {
                backup =
                    Err(Failure::new(exit::IN_USE, "the node has lost its leadership meanwhile; repeat the backup"));
            }
            cluster.inspect(|cluster| cluster.groups().record_backup(backup.as_ref().ok().map(|it| it.report)));
            backup.map(|backup| as_json(&backup))
        }
    };
    if let Err(failure) = &report {
        tracing::error!(error.message = %failure, "a backup failed");
    }
    let reply = match report {
        Ok(report) => json!({ "report": report }),
        Err(Failure { status, message }) => json!({ "status": status, "error": message }),
    };
    client.write_all(reply.to_string().as_bytes())
}

fn back_up_groups(cluster: &dyn Cluster, dest: &Path, options: BackupOptions) -> Result<Value, Failure> {
    if options.skip_damaged_blocks {
        return Err(Failure::usage("with several groups, skip-damaged-blocks must be set at the nodes"));
    }
    let options =
        ClusterBackupOptions { replace_other: options.replace_other, ..shared_backup(dest).map_err(Failure::usage)? };
    let report = cluster.back_up_groups(options).map_err(|reason| {
        Failure::new(if Error::is_damage_text(&reason) { exit::DAMAGED } else { exit::DISK }, reason)
    })?;
    let mut json = report_as_json(&report, &[]);
    json["lost_ranges"] = report.lost_ranges.into();
    Ok(json)
}

/// Creates a backup and logs it.
pub fn create_backup(engine: &Engine, dest: &Path, options: BackupOptions) -> Result<Backup, Failure> {
    if !dest.is_absolute() {
        return Err(Failure::usage(format!("{}: the backup directory must be an absolute path", dest.display())));
    }
    // The backup itself decides about damaged blocks.
    if has_import_marker(&engine.client()).unwrap_or(false) {
        return Err(Failure::usage("the database holds only a part of an import, or of its source's snapshot"));
    }
    let backup = engine.backup_with(dest, options).wait()?;
    let report = backup.report;
    tracing::info!(
        commit = report.at.0,
        bytes = report.bytes,
        bytes_copied = report.bytes_copied,
        "created a backup in {}",
        dest.display()
    );
    Ok(backup)
}

/// Requests a backup from the server that has this directory open. Returns `None` if there is no
/// such server.
pub fn request_backup(dir: &Path, dest: &Path, options: BackupOptions) -> io::Result<Option<Value>> {
    let dir = File::open(dir)?;
    let mut server = match UnixStream::connect(socket_path(&dir)) {
        Ok(server) => server,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            return Ok(None);
        }
        Err(error) => return Err(error),
    };
    if options.replace_other {
        server.write_all(REPLACE)?;
    }
    if options.skip_damaged_blocks {
        server.write_all(SKIP_DAMAGE)?;
    }
    server.write_all(dest.as_os_str().as_bytes())?;
    server.shutdown(std::net::Shutdown::Write)?;
    let mut reply = String::new();
    server.read_to_string(&mut reply)?;
    serde_json::from_str(&reply)
        .map(Some)
        .map_err(|_| io::Error::other("the server exited before the backup was complete"))
}

pub fn as_json(Backup { report, lost, .. }: &Backup) -> Value {
    report_as_json(report, lost)
}

fn report_as_json(report: &BackupReport, lost: &[LostRange]) -> Value {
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
