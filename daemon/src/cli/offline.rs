//! `corering check` and `corering stat`: verify and inspect a closed database.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use corering_cluster::groups::recovery::{refuse_unfinished_replacement, stored_replicas};
use corering_cluster::groups::refusals::refused_groups;
use corering_cluster::join::LOST_IDENTITY;
use corering_cluster::node_dir::NodeDir;
use corering_engine::Error;
use corering_engine::check::{self, CheckReport, OfflineStat};
use corering_engine::layout::{MEMBER_FILE, NODE_FILE};
use corering_engine::replication::stored_slots;
use corering_engine::runtime::Host;
use corering_exec::exit;
use corering_exec::exit::Failure;
use corering_groups::GroupId;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use crate::cli::args::path_arg;
use crate::cli::encryption;
use crate::cli::last_entry::LastEntry;
use crate::cli::live;
use crate::directories;

fn with_dir(command: Command) -> Command {
    command
        .arg(
            Arg::new("dir")
                .value_name("DIR")
                .required(true)
                .value_parser(value_parser!(PathBuf))
                .help("Database directory; no process may have it open"),
        )
        .arg(encryption::key_flag())
        .arg(Arg::new("json").long("json").action(ArgAction::SetTrue).help("Print the result as JSON"))
}

pub fn check_command() -> Command {
    with_dir(
        Command::new("check")
            .about("Verify every byte of a closed database or a backup, and report any damage")
            .after_help("Nothing is written or repaired. The exit status is 0 if there is no damage, and 2 if there is; each location is listed."),
    )
    .arg(
        path_arg("config", "FILE", "Take the directory and its key from these settings, as `serve` does")
            .long("config")
            .conflicts_with_all(["dir", "encryption-key-file"]),
    )
    .mut_arg("dir", |dir| dir.required(false).required_unless_present("config"))
}

pub fn stat_command() -> Command {
    let command = Command::new("stat").about(
        "Show the size and state of a closed database without reading its data, or the activity of a running server",
    );
    live::with_flags(with_dir(command)).mut_arg("dir", |dir| {
        dir.help("Database directory, closed or shared").required(false).required_unless_present("live")
    })
}

fn dir(matches: &ArgMatches) -> Result<PathBuf, Failure> {
    // clap has already checked that it is present.
    let dir = matches.get_one::<PathBuf>("dir").cloned().unwrap_or_default();
    directories::require("the directory", &dir).map(|()| dir)
}

pub fn run_check(matches: &ArgMatches) -> Result<(), Failure> {
    let (dir, key) = if matches.contains_id("config") {
        let settings = super::transfer::load_settings(matches)?;
        directories::require("the directory", &settings.dir)?;
        (settings.dir, settings.encryption_key)
    } else {
        (dir(matches)?, encryption::key(matches)?)
    };
    refuse_unfinished_replacement(&dir)?;
    let bar = progress_bar();
    let result = check::check_with_key(&dir, key.as_ref(), &mut |progress| {
        bar.set_position(progress.bytes_read);
        bar.set_message(relative_path(&progress.path, &dir));
    });
    bar.finish_and_clear();
    let mut report = result.map_err(with_locked_hint)?;
    // The engine knows only the files of the replica.
    let is_empty = |name: &str| !dir.join(name).metadata().is_ok_and(|file| file.len() > 0);
    if !is_empty(MEMBER_FILE) && is_empty(NODE_FILE) {
        report.damages.push(check::Damage { path: dir.join(NODE_FILE), offset: 0, what: LOST_IDENTITY.to_owned() });
    }
    // The engine has already reported a damaged keyring.
    if report.damages.is_empty()
        && let Some(Error::Corrupt { path, offset, what }) = NodeDir::new(dir.clone(), key).node_file_damage()
    {
        report.damages.push(check::Damage { path, offset, what });
    }
    let printed = if matches.get_flag("json") {
        exit::print(format_args!("{}\n", check_json(&report)))
    } else {
        exit::print(format_args!("{report}\n"))
    };
    match report.damages.len() {
        0 => printed,
        n => Err(Failure::new(exit::DAMAGED, format!("{} is damaged in {n} places", dir.display()))),
    }
}

pub fn run_stat(matches: &ArgMatches) -> Result<(), Failure> {
    if matches.get_flag("live") {
        return live::run(matches);
    }
    let dir = dir(matches)?;
    directories::refuse_backup(&dir)?;
    if let Some(owner) = super::shared::owner(&dir)? {
        return exit::print(format_args!("{}", super::shared::stat(&owner, &dir, matches.get_flag("json"))?));
    }
    refuse_unfinished_replacement(&dir)?;
    let key = encryption::key(matches)?;
    let stat = check::stat_with_key(&dir, key.as_ref()).map_err(with_locked_hint)?;
    let dir = NodeDir::new(dir, key);
    let (last, (mut group_lines, groups)) = (LastEntry::read(&dir)?, stat_groups(&dir)?);
    // A damaged file `node` must not hide the logs.
    let refused = Vec::from_iter(refused_groups(&dir).unwrap_or_default().iter().map(GroupId::to_string));
    if !refused.is_empty() {
        group_lines += &format!("another node has refused this node's recovery of the groups {}\n", refused.join(","));
    }
    if matches.get_flag("json") {
        let mut json = stat_json(&stat);
        json["last_entry"] = last.map_or(Value::Null, |last| last.to_json());
        if !groups.is_empty() {
            json["groups"] = groups.into();
        }
        if !refused.is_empty() {
            json["refused_recoveries"] = refused.into();
        }
        exit::print(format_args!("{json}\n"))
    } else {
        exit::print(format_args!("{stat}\n{}{group_lines}", last.map_or_else(String::new, |last| format!("{last}\n"))))
    }
}

/// Describes a node's replicas of data groups, as text and as JSON.
fn stat_groups(dir: &NodeDir) -> Result<(String, Vec<Value>), Error> {
    let describe = |(group, host): (GroupId, Arc<dyn Host>)| {
        let (last, slots) = (LastEntry::of_replica(&*host)?, stored_slots(&host.fs())?.map(|slots| slots.to_string()));
        let stat = futures_lite::future::block_on(check::stat_on(host))?;
        let (bytes, slots) =
            (stat.shards.iter().map(|shard| shard.table_bytes).sum::<u64>(), slots.unwrap_or_default());
        let json = json!({ "group": group.0, "slots": slots, "table_bytes": bytes, "last_entry": last.as_ref().map(LastEntry::to_json) });
        let last = last.map(|last| format!("; {last}")).unwrap_or_default();
        Ok((format!("group {group}: slots {slots}, {bytes} bytes of tables{last}\n"), json))
    };
    stored_replicas(dir)?.into_iter().map(describe).collect()
}

/// Converts an error. Files that are in use cannot be checked, so a lock error gets a hint about
/// alternatives.
fn with_locked_hint(error: Error) -> Failure {
    let mut failure = Failure::from(error.clone());
    if matches!(error, Error::Locked { .. }) {
        failure.message += ", or use a file system snapshot; `corering stat --live` queries a running server";
    }
    failure
}

/// Formats a path relative to the database directory.
fn relative_path(path: &Path, dir: &Path) -> String {
    path.strip_prefix(dir).unwrap_or(path).display().to_string()
}

fn progress_bar() -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new_spinner();
    bar.enable_steady_tick(Duration::from_millis(100));
    match ProgressStyle::with_template("{spinner} {binary_bytes} read, {binary_bytes_per_sec}: {wide_msg}") {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}

fn check_json(report: &CheckReport) -> Value {
    let damages = report
        .damages
        .iter()
        .map(|damage| json!({ "file": damage.path.display().to_string(), "byte": damage.offset, "what": damage.what }));
    let notes = report.notes.iter().map(|note| json!({ "file": note.path.display().to_string(), "what": note.what }));
    let shards = report.shards.iter().map(|shard| {
        json!({
            "shard": shard.shard.0,
            "tables": shard.tables,
            "entries": shard.entries,
            "log_batches": shard.log_batches,
            "log_records": shard.log_records,
            "unlogged_records": shard.unlogged_records,
            "log_end": shard.log_end.0,
            "bytes_read": shard.bytes_read,
        })
    });
    json!({
        "clean": report.is_clean(),
        "damages": damages.collect::<Vec<_>>(),
        "notes": notes.collect::<Vec<_>>(),
        "shards": shards.collect::<Vec<_>>(),
    })
}

fn stat_json(stat: &OfflineStat) -> Value {
    let shards = stat.shards.iter().map(|shard| {
        json!({
            "shard": shard.shard.0,
            "runs": shard.runs,
            "tables": shard.tables,
            "table_bytes": shard.table_bytes,
            "entries": shard.entries,
            "keys": shard.keys,
            "tables_of_an_earlier_ring": shard.impure_tables,
            "max_commit": shard.max_commit.0,
            "replay_from": shard.replay_from.0,
            "segments": shard.segments,
            "first_lsn": shard.first_lsn.0,
            "last_segment_lsn": shard.last_segment_lsn.0,
            "log_file_bytes": shard.log_file_bytes,
        })
    });
    json!({
        "dir": stat.path.display().to_string(),
        "database": format!("{:016x}", stat.db_id),
        "life": stat.life.0,
        "ring_version": stat.ring_version,
        "virtual_nodes": stat.vnodes,
        "shards": shards.collect::<Vec<_>>(),
    })
}
