//! `corering import` and `corering export`: Redis's RDB and append-only files.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead as _, IsTerminal as _, Read, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Arg, ArgAction, ArgMatches, Command};
use corering_exec::config::{self, LoadedSettings, SETTINGS, Settings};
use corering_exec::exit::{self, Failure};
use corering_rdb::aof::parse_manifest;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};

use crate::cli::args::{path, path_arg};
use crate::server::files::{self, Import};

const MANIFEST_BYTES_MAX: u64 = 1 << 20;
const NOT_EXPORTED: &str = "an RDB file has no ephemeral keys, locks, queues, sagas or named keyspaces, and no keyspaces above 15; a backup has them";
/// How often progress is printed without a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Adds the flags of `serve` that open a database, and those in `more`.
fn with_settings(command: Command, more: &[&str]) -> Command {
    let is_wanted =
        |name: &str| ["dir", "memory"].contains(&name) || name.starts_with("encryption") || more.contains(&name);
    command
        .arg(path_arg("config", "FILE", "Read settings from this file, as `serve` does").long("config"))
        .args(SETTINGS.iter().filter(|setting| is_wanted(setting.name)).map(super::flag))
}

pub fn import_command() -> Command {
    let help = "RDB files; or one append-only file, its manifest or its directory; - for standard input";
    let command = Command::new("import")
        .about("Load RDB or append-only files of Redis or Valkey into a new or empty database")
        .after_help("No server may have the database open. After an error, nothing is imported.")
        .arg(path_arg("file", "FILE", help).required(true).num_args(1..))
        .arg(
            Arg::new("skip-unsupported")
                .long("skip-unsupported")
                .action(ArgAction::SetTrue)
                .help("Leave out the types and commands that Corering lacks, and list them"),
        );
    with_settings(command, &["shards", "compression"])
}

pub fn export_command() -> Command {
    let command = Command::new("export")
        .about("Write the keys and functions of a closed database as an RDB file for Redis or Valkey")
        .after_help("For a running server or a cluster, use `redis-cli --rdb FILE`.")
        .arg(path_arg("file", "FILE", "The new RDB file; - for standard output").required(true));
    with_settings(command, &["export-for", "skip-damaged-blocks"])
}

pub(super) fn load_settings(matches: &ArgMatches) -> Result<Settings, Failure> {
    let flags = SETTINGS
        .iter()
        .filter_map(|setting| Some((setting, matches.try_get_many::<String>(setting.name).ok()??.cloned().collect())));
    let variables =
        std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let file = matches.get_one::<PathBuf>("config").map(PathBuf::as_path);
    let LoadedSettings { mut settings, warnings } =
        config::load(file, variables, flags.collect()).map_err(Failure::usage)?;
    warnings.iter().for_each(|warning| exit::warn(warning));
    settings.load_encryption_key()?;
    Ok(settings)
}

/// Warns if a manifest beside `path` lists it as one of several parts.
fn warn_of_other_parts(path: &Path) {
    let dir = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let parts = manifest_files(dir).ok().flatten().unwrap_or_default();
    if parts.len() > 1 && parts.iter().any(|part| part.file_name() == path.file_name()) {
        exit::warn(&format!(
            "{} is only one of the {} parts of an append-only file; to get all writes, import the directory {}",
            path.display(),
            parts.len(),
            dir.display()
        ));
    }
}

fn file_error(status: i32, path: &Path, error: impl std::fmt::Display) -> Failure {
    Failure::new(status, format!("{}: {error}", path.display()))
}

/// Returns the files that a manifest or its directory stands for, or `None` for any other path.
fn manifest_files(path: &Path) -> Result<Option<Vec<PathBuf>>, Failure> {
    let is_manifest = |path: &Path| path.extension().is_some_and(|it| it.eq_ignore_ascii_case("manifest"));
    let unreadable = |error| file_error(exit::USAGE, path, error);
    if path.is_dir() {
        let entries = path.read_dir().map_err(unreadable)?.flatten();
        let kept = entries.filter(|entry| !entry.file_name().as_bytes().starts_with(b"temp-"));
        return match &kept.map(|entry| entry.path()).filter(|it| is_manifest(it) && it.is_file()).collect::<Vec<_>>()[..]
        {
            [manifest] => manifest_files(manifest),
            all => {
                Err(file_error(exit::USAGE, path, format!("it has {} manifests; name the file to import", all.len())))
            }
        };
    }
    if !is_manifest(path) {
        return Ok(None);
    }
    let mut text = Vec::new();
    File::open(path).and_then(|file| file.take(MANIFEST_BYTES_MAX).read_to_end(&mut text)).map_err(unreadable)?;
    if text.len() as u64 == MANIFEST_BYTES_MAX {
        return Err(file_error(exit::DAMAGED, path, "it is too large for a manifest"));
    }
    let names = parse_manifest(&text).map_err(|error| file_error(exit::DAMAGED, path, error))?;
    Ok(Some(names.iter().map(|name| path.with_file_name(OsStr::from_bytes(name))).collect()))
}

/// Returns a file's content, and its size if it has one.
fn open(path: &Path) -> io::Result<(Box<dyn Read>, Option<u64>)> {
    if path.as_os_str() == "-" {
        return Ok((Box::new(io::stdin()), None));
    }
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    Ok((Box::new(file), metadata.is_file().then_some(metadata.len())))
}

pub fn run_import(matches: &ArgMatches) -> Result<(), Failure> {
    let (settings, started) = (load_settings(matches)?, Instant::now());
    let given: Vec<&PathBuf> = matches.get_many("file").into_iter().flatten().collect();
    let (mut contents, mut total) = (Vec::new(), Some(0));
    for path in &given {
        let listed = manifest_files(path)?;
        let may_be_empty = listed.is_some();
        if listed.is_none() {
            warn_of_other_parts(path);
        }
        for path in listed.unwrap_or_else(|| vec![path.to_path_buf()]) {
            let unreadable = |error| file_error(exit::USAGE, &path, error);
            let (content, size) = open(&path).map_err(unreadable)?;
            let mut content = io::BufReader::new(content);
            let is_snapshot = path.extension().is_some_and(|it| it == "rdb");
            if content.fill_buf().map_err(unreadable)?.is_empty() && (is_snapshot || !may_be_empty) {
                return Err(file_error(exit::DAMAGED, &path, "truncated at byte 0; nothing was imported"));
            }
            total = total.zip(size).map(|(total, size)| total + size);
            contents.push((path.display().to_string(), content));
        }
    }
    let bar = progress_bar(total);
    let files = contents.into_iter().map(|(name, content)| (name, Box::new(bar.wrap_read(content)) as _)).collect();
    let import = Import { files, is_merge: given.len() > 1, skips_unsupported: matches.get_flag("skip-unsupported") };
    let imported = files::import(&settings, import);
    bar.finish_and_clear();
    let report = imported?;
    report.skipped.iter().try_for_each(|what| exit::print(format_args!("skipped: {what}\n")))?;
    exit::print(format_args!(
        "imported {} keys, {} function libraries and {} commands into {} in {:.1} s\n",
        report.keys,
        report.libraries,
        report.commands,
        settings.dir.display(),
        started.elapsed().as_secs_f64()
    ))
}

pub fn run_export(matches: &ArgMatches) -> Result<(), Failure> {
    let settings = load_settings(matches)?;
    let path = &path(matches, "file");
    let failed = |error| file_error(exit::DISK, path, error);
    if path.as_os_str() == "-" {
        files::export(&settings, &mut io::stdout())?;
        exit::warn(NOT_EXPORTED);
        return io::stdout().flush().map_err(failed);
    }
    crate::directories::refuse_inside_backup(path)?;
    if path.exists() {
        return Err(file_error(exit::USAGE, path, "it exists already"));
    }
    // The file gets its name once it is complete.
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let partial = tempfile::Builder::new().prefix("partial-").suffix(".rdb").tempfile_in(parent);
    let partial = partial.map_err(|error| file_error(exit::USAGE, path, error.kind()))?;
    let bar = progress_bar(None);
    let exported = files::export(&settings, &mut bar.wrap_write(partial.as_file()));
    bar.finish_and_clear();
    let (keys, servers) = exported?;
    partial.as_file().sync_all().map_err(failed)?;
    partial.persist_noclobber(path).map_err(|error| failed(error.error))?;
    File::open(parent).and_then(|directory| directory.sync_all()).map_err(failed)?;
    exit::print(format_args!("exported {keys} keys to {}, for {servers}\n{NOT_EXPORTED}\n", path.display()))
}

fn progress_bar(total: Option<u64>) -> ProgressBar {
    let (bar, template) = match total {
        Some(total) => (ProgressBar::new(total), "{wide_bar} {binary_bytes} of {binary_total_bytes}, {eta} left"),
        None => (ProgressBar::new_spinner(), "{spinner} {binary_bytes}, {binary_bytes_per_sec}"),
    };
    ProgressStyle::with_template(template).into_iter().for_each(|style| bar.set_style(style));
    if !io::stderr().is_terminal() {
        let (bar, of_total) = (bar.clone(), total.map_or(String::new(), |total| format!(" of {}", HumanBytes(total))));
        std::thread::spawn(move || {
            std::thread::sleep(PROGRESS_INTERVAL);
            while !bar.is_finished() && writeln!(io::stderr(), "{}{of_total}", HumanBytes(bar.position())).is_ok() {
                std::thread::sleep(PROGRESS_INTERVAL);
            }
        });
    }
    bar
}
