//! `corering salvage`: copies the intact data of a damaged database into a new one.

use clap::{Arg, ArgAction, ArgMatches, Command};
use corering_engine::salvage::{Loss, SalvageReport, salvage_with_key};
use corering_exec::exit;
use corering_exec::exit::Failure;
use serde_json::{Value, json};

use crate::cli::args::{path, required_path_arg};
use crate::cli::{backup, encryption};
use crate::directories;

pub fn command() -> Command {
    Command::new("salvage")
        .about("Copy the intact data of a damaged, closed database or backup into a new database, and list what is lost")
        .arg(required_path_arg("dir", "DIR", "Directory of the damaged database or backup; it is not modified"))
        .arg(required_path_arg("new", "NEW", "Directory for the new database; must be missing or empty, or hold an interrupted salvage"))
        .arg(encryption::key_flag())
        .arg(Arg::new("json").long("json").action(ArgAction::SetTrue).help("Print the result as JSON"))
        .after_help("The exit status is 0 if all data was intact, and 2 if some was lost; each loss is listed. The new database is usable in both cases.")
}

pub fn run(matches: &ArgMatches) -> Result<(), Failure> {
    let (dir, new) = (path(matches, "dir"), path(matches, "new"));
    directories::require("the directory", &dir)?;
    directories::refuse_inside_backup(&new)?;
    let key = encryption::key(matches)?;
    let report = salvage_with_key(&dir, &new, key.as_ref(), &mut |_| {})?;
    backup::warn_of_later_backup(&dir, key.as_ref());
    if backup::has_prepared(&new, key) {
        exit::warn(backup::HAS_PREPARED);
    }
    if matches.get_flag("json") {
        exit::print(format_args!("{}\n", as_json(&report)))?;
    } else {
        for loss in &report.losses {
            exit::print(format_args!("{loss}\n"))?;
        }
        exit::print(format_args!("{}: {} keys in {} shards\n", new.display(), report.keys, report.shards))?;
    }
    match report.losses.len() {
        0 => Ok(()),
        n => Err(Failure::new(exit::DAMAGED, format!("{} was not copied completely; losses: {n}", dir.display()))),
    }
}

fn as_json(report: &SalvageReport) -> Value {
    let key = |key: &[u8]| key.escape_ascii().to_string();
    let loss = |loss: &Loss| {
        let keys = loss.keys.as_ref().map(|((_, first), (_, last))| json!({ "first": key(first), "last": key(last) }));
        json!({ "file": loss.path.display().to_string(), "byte": loss.offset, "what": loss.what, "keys": keys })
    };
    json!({
        "keys": report.keys,
        "shards": report.shards,
        "losses": report.losses.iter().map(loss).collect::<Vec<_>>(),
    })
}
