//! `corering backup` and `corering restore`: an image of one moment, and the database that is made of it.

use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use corering_engine::backup::Backup;
use corering_engine::layout::SUPERBLOCK_FILE;
use corering_engine::{BackupOptions, Engine, Error, Options, RestoreOptions, backup};
use corering_exec::config::Settings;
use corering_exec::exit;
use corering_exec::exit::Failure;
use rustix::fs::Access;
use serde_json::{Value, json};

use crate::directories;
use crate::moment::{print_moment, read_moment};
use crate::server::backups;

/// A backup of a closed database keeps this much of each log, which its server's watches and log archive may still need.
const HISTORY_BYTES: u64 = 1 << 40;

fn dir(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    Arg::new(name).value_name(value).required(true).value_parser(value_parser!(PathBuf)).help(help)
}

fn json_flag() -> Arg {
    Arg::new("json").long("json").action(ArgAction::SetTrue).help("Print the result as JSON")
}

pub fn backup_command() -> Command {
    Command::new("backup")
        .about("Make an image of one moment of a database, while it serves or when it is closed")
        .arg(dir("dir", "DIR", "The directory of the database"))
        .arg(dir("dest", "DEST", "Where the image is made: missing, empty, or with an earlier image of this database, which it then replaces"))
        .arg(
            Arg::new("replace")
                .long("replace")
                .action(ArgAction::SetTrue)
                .help("Replace the image in DEST even if it is of another database"),
        )
        .arg(json_flag())
        .after_help(
            "A server that has DIR open makes the image itself. What an earlier image in DEST has already is not copied again; that image stays whole until \
             the new one is. On one file system both share the disk's blocks: for the loss of a disk keep an image on another.",
        )
}

pub fn restore_command() -> Command {
    Command::new("restore")
        .about("Make a database of an image, as it was then or at a later second")
        .arg(dir("image", "IMAGE", "The directory of the image, which is only read"))
        .arg(dir("dir", "DIR", "Where the database is made; missing or empty"))
        .arg(
            Arg::new("log")
                .long("log")
                .value_name("DIR")
                .value_parser(value_parser!(PathBuf))
                .help("Go on from the image by the log that `serve --keep-log DIR` kept there, to its end"),
        )
        .arg(
            Arg::new("until")
                .long("until")
                .value_name("TIME")
                .requires("log")
                .help("…or to this time: 2026-01-31T14:05:09Z (or +02:00), or seconds since 1970"),
        )
        .arg(json_flag())
        .after_help(
            "The restore fails if the log is damaged, is of another database, or does not reach TIME. The new database is one of its own: it may be served beside the old one, with any number of shards, and its fencing tokens are above all of the old one's.",
        )
}

/// clap has seen to it that required paths are there.
fn path(matches: &ArgMatches, name: &str) -> PathBuf {
    matches.get_one::<PathBuf>(name).cloned().unwrap_or_default()
}

pub fn run_backup(matches: &ArgMatches) -> Result<(), Failure> {
    let (dir, dest) = (path(matches, "dir"), path(matches, "dest"));
    let is_swapped = dest.join(SUPERBLOCK_FILE).exists() && !dir.join(SUPERBLOCK_FILE).exists();
    if is_swapped {
        return Err(Failure::usage(format!(
            "{} holds no database, but {} does: give the database first, then the destination",
            dir.display(),
            dest.display()
        )));
    }
    directories::require("the database directory", &dir)?;
    directories::refuse_backup(&dir)?;
    if !directories::is_backup(&dest) {
        directories::refuse_inside_backup(&dest)?;
    }
    let dest = std::path::absolute(&dest).map_err(|error| Failure::usage(format!("{}: {error}", dest.display())))?;
    let mut options = BackupOptions::default();
    options.replace_other = matches.get_flag("replace");
    let report = match ask_server(&dir, &dest, options)? {
        Some(report) => report,
        None => backups::as_json(&make_here(&dir, &dest, options)?),
    };
    for range in report["lost_keys"].as_array().into_iter().flatten() {
        let [first, last] = ["first", "last"].map(|end| range[end].as_str().unwrap_or_default());
        warn(&format!("keys from \"{first}\" to \"{last}\" were lost with a damaged block; the image lacks them too"));
    }
    if matches.get_flag("json") {
        return exit::print(format_args!("{report}\n"));
    }
    let number = |name: &str| report[name].as_u64().unwrap_or_default();
    exit::print(format_args!(
        "{}: the database as of {}, in {} tables of {} bytes; {} were there, {} are shared with the database, {} were written\n",
        dest.display(),
        print_moment(number("time_ms")),
        number("tables"),
        number("bytes"),
        number("bytes_there"),
        number("bytes_shared"),
        number("bytes_copied"),
    ))
}

fn warn(text: &str) {
    // The report on standard output matters more than a failure here.
    let _ = writeln!(std::io::stderr(), "warning: {text}");
}

/// Whether a server could write to the directories of `save-to` and `keep-log`. Creates nothing.
pub fn check_directories(settings: &Settings) -> Result<(), Failure> {
    for (setting, dir) in [("save-to", &settings.save_to), ("keep-log", &settings.keep_log)] {
        let Some(dir) = dir else { continue };
        check_writable(dir)
            .map_err(|error| Failure::usage(format!("{setting}: cannot write to {}: {error}", dir.display())))?;
    }
    let existing = settings.save_to.as_deref().filter(|dir| dir.exists());
    existing.map_or(Ok(()), backup::check_destination).map_err(|error| Failure::usage(format!("save-to: {error}")))
}

/// Whether files can be created in `dir` or, if it is missing, in the nearest directory above it.
fn check_writable(dir: &Path) -> std::io::Result<()> {
    for above in std::path::absolute(dir)?.ancestors() {
        match std::fs::metadata(above) {
            Ok(found) if found.is_dir() => return Ok(rustix::fs::access(above, Access::WRITE_OK | Access::EXEC_OK)?),
            Ok(_) => return Err(ErrorKind::NotADirectory.into()),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Err(ErrorKind::NotFound.into())
}

/// What the server that has the database open answers; `None` if there is none.
fn ask_server(dir: &Path, dest: &Path, options: BackupOptions) -> Result<Option<Value>, Failure> {
    let answer = backups::ask(dir, dest, options)
        .map_err(|error| Failure::new(exit::DISK, format!("cannot ask the server of {}: {error}", dir.display())))?;
    let Some(mut answer) = answer else { return Ok(None) };
    if let Some(message) = answer["error"].as_str() {
        let status = answer["status"].as_i64().and_then(|status| i32::try_from(status).ok()).unwrap_or(exit::DISK);
        return Err(Failure::new(status, message));
    }
    Ok(Some(answer["report"].take()))
}

/// Nobody serves the database: open it for as long as this takes.
fn make_here(dir: &Path, dest: &Path, backup: BackupOptions) -> Result<Backup, Failure> {
    let options = Options { create_if_missing: false, history_bytes: HISTORY_BYTES, ..Options::default() };
    let engine = Engine::open(dir, options).map_err(|error| {
        if matches!(error, Error::InvalidArgument { .. }) && !dir.join(SUPERBLOCK_FILE).exists() {
            return Failure::usage(format!("{} holds no database: give the server's `dir`", dir.display()));
        }
        let is_locked = matches!(error, Error::Locked { .. });
        let mut failure = Failure::from(error);
        if is_locked {
            failure.message += ", and is no server that could be asked; a program makes an image by corering_backup()";
        }
        failure
    })?;
    let made = backups::make(&engine, dest, backup);
    engine.close()?;
    made
}

pub fn run_restore(matches: &ArgMatches) -> Result<(), Failure> {
    let (image, dir) = (path(matches, "image"), path(matches, "dir"));
    let log = matches.get_one::<PathBuf>("log");
    let until = matches.get_one::<String>("until").map(|time| read_moment(time)).transpose().map_err(Failure::usage)?;
    directories::require("the backup directory", &image)?;
    log.map_or(Ok(()), |log| directories::require("the --log directory", log))?;
    directories::refuse_inside_backup(&dir)?;
    let options = RestoreOptions { until_ms: until };
    let report = backup::restore(&image, log.map(PathBuf::as_path), &dir, &options).map_err(|error| {
        let is_in_table =
            matches!(&error, Error::Corrupt { path, .. } if path.extension().is_some_and(|it| it == "table"));
        let mut failure = Failure::from(error);
        if is_in_table {
            failure.message += "; `corering salvage` copies the intact part of an image";
        }
        failure
    })?;
    if report.lost_ranges > 0 {
        warn(&format!(
            "{} key ranges were lost with damaged blocks before the image was made; `corering check` lists them",
            report.lost_ranges
        ));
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
    exit::print(format_args!(
        "{}: the database as of {}, in {} tables of {} bytes; {} commits came from the log\n",
        dir.display(),
        print_moment(report.wall_ms),
        report.tables,
        report.bytes,
        report.commits_from_logs,
    ))
}
