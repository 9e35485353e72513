//! `corering backup` and `corering restore`: consistent backups and point-in-time recovery.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use corering_cluster::groups::share::{self, Position};
use corering_cluster::node_dir::NodeDir;
use corering_connect::backup_arrival::Arrival;
use corering_engine::backup::{Backup, GroupImages};
use corering_engine::encryption::unlock_dir;
use corering_engine::layout::{SALVAGING_FILE, SUPERBLOCK_FILE};
use corering_engine::options::Unfinished;
use corering_engine::runtime::host::InUse;
use corering_engine::{BackupOptions, CommitTs, EncryptionKey, Engine, Error, Options, RestoreOptions, backup};
use corering_exec::config::Settings;
use corering_exec::exit;
use corering_exec::exit::Failure;
use rustix::fs::Access;
use serde_json::{Value, json};

use crate::cli::args::{path, required_path_arg};
use crate::cli::encryption;
use crate::directories;
use crate::server::backups;
use crate::timestamp::{format_timestamp, parse_timestamp};

/// A backup of a closed database retains this much of each log, which its server's watches and log
/// archive may still need.
const HISTORY_BYTES: u64 = u64::MAX;

/// Commit numbers stay below 2^53, for clients whose numbers are doubles.
const TOKEN_MAX: u64 = 1 << 52;

fn json_flag() -> Arg {
    Arg::new("json").long("json").action(ArgAction::SetTrue).help("Print the result as JSON")
}

pub fn backup_command() -> Command {
    Command::new("backup")
        .about("Create a consistent backup of a running or closed database")
        .arg(required_path_arg("dir", "DIR", "Database directory"))
        .arg(required_path_arg("dest", "DEST", "Backup directory. It must be missing, empty, or hold an earlier backup of this database, which is replaced"))
        .arg(
            Arg::new("replace")
                .long("replace")
                .action(ArgAction::SetTrue)
                .help("Replace the backup in DEST even if it is of another database"),
        )
        .arg(
            Arg::new("skip-damaged-blocks")
                .long("skip-damaged-blocks")
                .action(ArgAction::SetTrue)
                .help("Complete the backup, and replace the one in DEST, even if keys were lost with a damaged block"),
        )
        .arg(encryption::key_flag())
        .arg(json_flag())
        .after_help(
            "If a server has DIR open, it creates the backup itself. Backups are incremental: data that an earlier backup in DEST \
             already has is not copied again, and that backup stays valid until the new one is complete. On the same file system, \
             a backup shares disk blocks with the database; to survive the loss of a disk, keep a backup on another one.",
        )
}

pub fn restore_command() -> Command {
    Command::new("restore")
        .about("Restore a database from a backup, optionally to a later point in time")
        .arg(required_path_arg("image", "IMAGE", "Backup directory; it is not modified"))
        .arg(required_path_arg("dir", "DIR", "Directory for the new database; must be missing or empty"))
        .arg(
            Arg::new("log")
                .long("log")
                .value_name("DIR")
                .value_parser(value_parser!(PathBuf))
                .help("After the backup, replay the log archive that `serve --keep-log DIR` wrote, to its end unless --until is given"),
        )
        .arg(
            Arg::new("until")
                .long("until")
                .value_name("TIME")
                .requires("log")
                .help("Stop the replay at this time: 2026-01-31T14:05:09Z (or +02:00), or Unix time in seconds"),
        )
        .arg(
            Arg::new("share")
                .long("share")
                .value_name("I/N")
                .value_parser(value_parser!(Position))
                .conflicts_with("log")
                .help("For the backup of a cluster with several groups: restore only the groups of machine I of N, as a node of a new cluster"),
        )
        .arg(
            Arg::new("tokens-above")
                .long("tokens-above")
                .value_name("TOKEN")
                .value_parser(value_parser!(u64).range(..=TOKEN_MAX))
                .help("Start fencing tokens and versions above this one too, such as one that an earlier restore has issued"),
        )
        .arg(encryption::key_flag())
        .arg(json_flag())
        .after_help(
            "The restore fails if the log archive is damaged, belongs to another database, or does not reach TIME. The new database is independent: it can run alongside the old one, with any number of shards, and its fencing tokens are higher than all of the old one's.",
        )
}

pub fn run_backup(matches: &ArgMatches) -> Result<(), Failure> {
    let (dir, dest) = (path(matches, "dir"), path(matches, "dest"));
    let is_swapped = dest.join(SUPERBLOCK_FILE).exists() && !dir.join(SUPERBLOCK_FILE).exists();
    if is_swapped {
        return Err(Failure::usage(format!(
            "{} holds no database, but {} does: specify the database first, then the destination",
            dir.display(),
            dest.display()
        )));
    }
    directories::require("the database directory", &dir)?;
    directories::refuse_backup(&dir)?;
    directories::check_backup_destination(&dest)?;
    let dest = std::path::absolute(&dest).map_err(|error| Failure::usage(format!("{}: {error}", dest.display())))?;
    let mut options = BackupOptions::default();
    options.replace_other = matches.get_flag("replace");
    options.skip_damaged_blocks = matches.get_flag("skip-damaged-blocks");
    let arrival = Arrival::expect(&dest);
    let report = match backup_via_server(&dir, &dest, options)? {
        Some(report) if directories::is_backup_of_groups(&dest) => report,
        Some(report) => arrival.check(exit::warn).map(|()| report).map_err(|error| Failure::usage(error.message))?,
        None => backups::as_json(&backup_offline(&dir, &dest, options, encryption::key(matches)?)?),
    };
    for range in report["lost_keys"].as_array().into_iter().flatten() {
        let [first, last] = ["first", "last"].map(|end| range[end].as_str().unwrap_or_default());
        exit::warn(&format!(
            "keys from \"{first}\" to \"{last}\" were lost with a damaged block; they are missing from the backup too"
        ));
    }
    if let Some(count @ 1..) = report["lost_ranges"].as_u64() {
        exit::warn(&format!(
            "{count} key ranges were lost with damaged blocks; `corering check` of the backup lists them"
        ));
    }
    if matches.get_flag("json") {
        return exit::print(format_args!("{report}\n"));
    }
    let number = |name: &str| report[name].as_u64().unwrap_or_default();
    exit::print(format_args!(
        "{}: the database as of {}, in {} tables of {} bytes; {} bytes already present, {} shared with the database, {} written\n",
        dest.display(),
        format_timestamp(number("time_ms")),
        number("tables"),
        number("bytes"),
        number("bytes_there"),
        number("bytes_shared"),
        number("bytes_copied"),
    ))
}

/// Checks that a server could write to the `save-to` and `keep-log` directories. Creates nothing.
pub fn check_directories(settings: &Settings) -> Result<(), Failure> {
    for (setting, dir) in [("save-to", &settings.save_to), ("keep-log", &settings.keep_log)] {
        let Some(dir) = dir else { continue };
        check_writable(dir)
            .map_err(|error| Failure::usage(format!("{setting}: cannot write to {}: {error}", dir.display())))?;
    }
    let existing = settings.save_to.as_deref().filter(|dir| dir.exists());
    existing.map_or(Ok(()), backup::check_destination).map_err(|error| Failure::usage(format!("save-to: {error}")))
}

/// Logs what [`check_directories`] finds. A mount that hangs must not keep the server from starting.
pub fn warn_of_directories(settings: &Settings) {
    if settings.save_to.is_some() || settings.keep_log.is_some() {
        let settings = settings.clone();
        if let Err(problem) = check_within(Duration::from_secs(2), move || check_directories(&settings)) {
            tracing::warn!("{problem}");
        }
    }
}

/// Leaves a thread behind if the check hangs.
fn check_within(time: Duration, check: impl FnOnce() -> Result<(), Failure> + Send + 'static) -> Result<(), String> {
    let (sender, receiver) = mpsc::channel();
    let thread = std::thread::Builder::new().name("corering-check".to_owned());
    thread.spawn(move || sender.send(check()).is_ok()).map_err(|error| format!("cannot start a thread: {error}"))?;
    let checked = receiver.recv_timeout(time);
    checked
        .map_err(|_| format!("the directory of save-to or keep-log has not responded for {time:?}"))?
        .map_err(|it| it.message)
}

/// Checks that files can be created in `dir` or, if it is missing, in its nearest existing
/// ancestor.
fn check_writable(dir: &Path) -> std::io::Result<()> {
    for ancestor in std::path::absolute(dir)?.ancestors() {
        match std::fs::metadata(ancestor) {
            Ok(metadata) if metadata.is_dir() => {
                return Ok(rustix::fs::access(ancestor, Access::WRITE_OK | Access::EXEC_OK)?);
            }
            Ok(_) => return Err(ErrorKind::NotADirectory.into()),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Err(ErrorKind::NotFound.into())
}

/// Requests the backup from the server that has the database open, and returns its report. `None`
/// if there is no server.
fn backup_via_server(dir: &Path, dest: &Path, options: BackupOptions) -> Result<Option<Value>, Failure> {
    if let Some(owner) = super::shared::owner(dir)? {
        return Ok(Some(backups::as_json(&owner.backup(dest, options).map_err(super::shared::failure)?)));
    }
    let reply = backups::request_backup(dir, dest, options).map_err(|error| {
        Failure::new(exit::DISK, format!("cannot request a backup from the server of {}: {error}", dir.display()))
    })?;
    let Some(mut reply) = reply else { return Ok(None) };
    if let Some(message) = reply["error"].as_str() {
        let status = reply["status"].as_i64().and_then(|status| i32::try_from(status).ok()).unwrap_or(exit::DISK);
        return Err(Failure::new(status, message));
    }
    Ok(Some(reply["report"].take()))
}

/// Backs up a database that no server has open, by opening it for the duration of the backup.
fn backup_offline(
    dir: &Path,
    dest: &Path,
    backup: BackupOptions,
    encryption_key: Option<EncryptionKey>,
) -> Result<Backup, Failure> {
    let options = Options {
        create_if_missing: false,
        history_bytes: HISTORY_BYTES,
        encryption_key,
        skip_damaged_blocks: backup.skip_damaged_blocks,
        // The backup has its own check.
        finishes: Some(Unfinished::Import),
        ..Options::default()
    };
    let engine = Engine::open(dir, options).map_err(|error| {
        if matches!(error, Error::InvalidArgument { .. }) && !dir.join(SUPERBLOCK_FILE).exists() {
            return Failure::usage(format!("{} holds no database: specify the server's `dir`", dir.display()));
        }
        let is_locked = matches!(error, Error::Locked { .. });
        let mut failure = Failure::from(error);
        if is_locked {
            failure.message += ", and no server accepts backup requests for it; a program that embeds the engine must call corering_backup()";
        }
        failure
    })?;
    let result = backups::create_backup(&engine, dest, backup);
    engine.close()?;
    result
}

pub(super) const HAS_PREPARED: &str =
    "the database has prepared transactions, which hold their keys until they are decided; TX.PREPARED lists them";

/// The copy is complete, so a failure to look is not reported.
pub(super) fn has_prepared(dir: &Path, encryption_key: Option<EncryptionKey>) -> bool {
    let options = Options { read_only: true, create_if_missing: false, encryption_key, ..Options::default() };
    Engine::open(dir, options).is_ok_and(|engine| engine.client().has_intents())
}

pub fn run_restore(matches: &ArgMatches) -> Result<(), Failure> {
    let (backup_dir, dir) = (path(matches, "image"), path(matches, "dir"));
    let log = matches.get_one::<PathBuf>("log");
    let until =
        matches.get_one::<String>("until").map(|time| parse_timestamp(time)).transpose().map_err(Failure::usage)?;
    directories::require("the backup directory", &backup_dir)?;
    log.map_or(Ok(()), |log| directories::require("the --log directory", log))?;
    directories::refuse_inside_backup(&dir)?;
    if dir.join(SALVAGING_FILE).exists() && InUse::is_marked(&dir) {
        return Err(Error::Locked { path: dir, holder_pid: None }.into());
    }
    let options = RestoreOptions { until_ms: until };
    let key = encryption::key(matches)?;
    let with_hint = |error: Error| {
        let is_in_table = matches!(&error, Error::Corrupt { path, .. } if path.extension().is_some_and(|extension| extension == "table"));
        let mut failure = Failure::from(error);
        if is_in_table {
            failure.message += "; `corering salvage` copies the intact part of a backup";
        }
        failure
    };
    let (position, dir) = (matches.get_one::<Position>("share"), NodeDir::new(dir, key.clone()));
    let issued = CommitTs(matches.get_one("tokens-above").copied().unwrap_or(0));
    let mut backup_has_prepared = None;
    let report = match position {
        Some(position) => {
            let images = GroupImages::read(unlock_dir(&backup_dir, key.as_ref())?.fs())?.above(issued);
            backup_has_prepared = Some(images.has_prepared().unwrap_or(false));
            share::restore(&images, *position, &dir)?
        }
        None => {
            share::discard_interrupted(&dir)?;
            backup::restore_above(issued, &backup_dir, log.map(PathBuf::as_path), &dir, &options, key.as_ref())
                .map_err(with_hint)?
        }
    };
    warn_of_later_backup(&backup_dir, key.as_ref());
    if report.lost_ranges > 0 {
        exit::warn(&format!(
            "{} key ranges were lost with damaged blocks before the backup was taken; `corering check` lists them",
            report.lost_ranges
        ));
    }
    if backup_has_prepared.unwrap_or_else(|| has_prepared(&dir, key)) {
        exit::warn(HAS_PREPARED);
    }
    if matches.get_flag("json") {
        let report = json!({
            "commit": report.at.0,
            "time_ms": report.wall_ms,
            "shards": report.shards,
            "tables": report.tables,
            "bytes": report.bytes,
            "bytes_shared": report.bytes_shared,
            "commits_from_log": report.commits_from_logs,
            "lost_ranges": report.lost_ranges,
        });
        return exit::print(format_args!("{report}\n"));
    }
    let (part, remark) = match position {
        Some(position) => (format!("share {position} of "), position.next_step().to_owned()),
        None => (String::new(), format!("{} commits replayed from the log", report.commits_from_logs)),
    };
    exit::print(format_args!(
        "{}: {part}the database as of {}, in {} tables of {} bytes; {remark}\n",
        dir.display(),
        format_timestamp(report.wall_ms),
        report.tables,
        report.bytes,
    ))
}

/// For a restore or salvage that is complete, so a failure to look is not reported.
pub fn warn_of_later_backup(dir: &Path, key: Option<&EncryptionKey>) {
    if let Ok(Some(cause)) = unlock_dir(dir, key).and_then(|host| backup::describe_later_backup(&host.fs())) {
        exit::warn(&format!("{cause}; the one before it was restored"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_hangs_is_reported_and_not_waited_for() {
        let (_never, hang) = mpsc::channel::<()>();
        let hung = check_within(Duration::from_millis(10), move || hang.recv().map_err(|_| Failure::usage("ended")));
        assert!(hung.unwrap_err().contains("has not responded"));
        assert_eq!(check_within(Duration::MAX, || Err(Failure::usage("denied"))), Err("denied".to_owned()));
    }
}
