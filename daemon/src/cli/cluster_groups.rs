//! The subcommands of `corering cluster` for several groups (docs/groups.md).

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Arg, ArgAction, ArgMatches, Command};
use corering_cluster::groups::{discard, recovery};
use corering_cluster::node_dir::NodeDir;
use corering_engine::Options;
use corering_exec::exit::{self, Failure};
use corering_resp::Value;
use serde_json::json;

use super::args::required_path_arg;
use super::cluster::{call, field, items, request_with_retry, text};

/// A split or a leadership transfer leaves a group without a leader for less than this.
const LEADER_WAIT: Duration = Duration::from_secs(3);

pub fn switch(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
}

/// For `corering cluster alone`.
pub fn group_flag() -> Arg {
    let help = "With several groups: instead make this node the only voter of groups that have lost their quorum; numbers, `root` or `all`";
    Arg::new("group").long("group").value_name("GROUP").action(ArgAction::Append).value_delimiter(',').help(help)
}

pub fn commands() -> [Command; 5] {
    [
        Command::new("grow")
            .about("Partition the data into groups that are spread over the nodes; this cannot be undone")
            .arg(switch("shared-backups", "Confirm that backups go to a directory that all nodes share")),
        Command::new("split").about("Halve a group's range of slots").arg(
            Arg::new("group").value_name("GROUP").required(true).help("Group number, as shown by `corering cluster`"),
        ),
        Command::new("balance")
            .about("Wait until replicas and leaders are spread evenly, and show the progress")
            .arg(switch("dry", "Only list the running and the planned steps")),
        Command::new("backup")
            .about("Back up all groups as of one moment")
            .arg(required_path_arg(
                "dir",
                "DIR",
                "A directory that all nodes share, by its absolute path; an earlier backup is replaced",
            ))
            .arg(switch("per-node", "DIR is not shared: leave a part of the backup on each node"))
            .arg(switch("replace", "Replace the backup in DIR even if it is of another database")),
        Command::new("discard")
            .about(
                "Give up a stopped node's replicas of groups that have another leader; they are rebuilt when it starts",
            )
            .arg(super::encryption::key_flag())
            .arg(group_flag().required(true).help("The groups: numbers, or `root`"))
            .arg(switch("discard-newer", "Also give up entries that are newer than the recovery of the group's leader"))
            .arg(required_path_arg("dir", "DIR", "The node's directory")),
    ]
}

pub fn run(name: &str, matches: &ArgMatches) -> Result<(), Failure> {
    let mut request = json!({ "do": name });
    for flag in ["dry", "shared-backups", "per-node", "replace"] {
        request[flag] = matches!(matches.try_get_one(flag), Ok(Some(true))).into();
    }
    match name {
        "split" => {
            let (status, wanted) = (call(matches, &["CLUSTER", "STATUS"])?, matches.get_one::<String>("group"));
            let group = items(&status, "groups").iter().find(|group| Some(&text(field(group, "group"))) == wanted);
            let group = group.ok_or_else(|| {
                Failure::usage("unknown group: `corering cluster` lists them, after `corering cluster grow`")
            })?;
            request["slots"] = text(field(group, "slots")).into();
        }
        "backup" => {
            let dir = matches.get_one::<PathBuf>("dir").filter(|dir| dir.is_absolute()).and_then(|dir| dir.to_str());
            let dir = dir.ok_or_else(|| Failure::usage("DIR must be an absolute path in UTF-8"))?;
            // The nodes may have other file systems than this tool.
            if let Err(misplaced) = crate::directories::check_backup_destination(dir.as_ref()) {
                exit::warn(&misplaced.message);
            }
            request["dir"] = dir.into();
        }
        _ => {}
    }
    exit::print(format_args!("{}\n", request_with_retry(matches, &request)?))
}

pub fn recover(dir: &NodeDir, names: &[&str], options: &Options, discard_newer: bool) -> Result<(), Failure> {
    let groups = recovery::recover(dir, names, options, discard_newer)?;
    let groups = Vec::from_iter(groups.iter().map(ToString::to_string)).join(", ");
    let missing = if names.contains(&"all") { recovery::missing_slots(dir)? } else { Vec::new() };
    let missing = String::from_iter(missing.iter().map(|slots| {
        format!("It has no replica of the slots {slots}: keep a node that has one, or their keys are lost.\n")
    }));
    exit::print(format_args!(
        "This node is now the only voter of the groups {groups}. Writes that it had not received are lost.\n{missing}\
         Start it, run `corering cluster remove` for each lost node, and never start those again.\n\
         The groups gain further voters once all other nodes are running or removed.\n"
    ))
}

pub fn discard(dir: &NodeDir, names: &[&str], discard_newer: bool) -> Result<(), Failure> {
    let groups =
        Vec::from_iter(discard::discard(dir, names, discard_newer)?.iter().map(ToString::to_string)).join(", ");
    if groups.is_empty() {
        return exit::print(format_args!("This node has no replica of those groups. Start it.\n"));
    }
    exit::print(format_args!(
        "This node has given up its replicas of the groups {groups}, with the changes that only they had. Start it.\n\
         If they came from a recovery, the next fencing tokens and versions can be lower than those that it has issued.\n"
    ))
}

/// Returns the status once all groups can commit, or after a moment.
pub fn await_status(matches: &ArgMatches) -> Result<Value, Failure> {
    let started = Instant::now();
    loop {
        let status = call(matches, &["CLUSTER", "STATUS"])?;
        if check_quorums(&status).is_ok() || started.elapsed() > LEADER_WAIT {
            return Ok(status);
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

pub fn check_quorums(status: &Value) -> Result<(), Failure> {
    let down = items(status, "groups").iter().filter(|group| *field(group, "leader") == Value::Null);
    let down = Vec::from_iter(down.map(|group| text(field(group, "group")))).join(", ");
    if !down.is_empty() {
        Err(Failure::usage(format!("CLUSTERDOWN these groups have no leader: {down}")))
    } else if *field(status, "writes_stopped") != Value::Null {
        Err(Failure::usage("CLUSTERDOWN writes have stopped; the status names the cause"))
    } else {
        Ok(())
    }
}

pub fn format_table(groups: &[Value]) -> String {
    let row = |[group, slots, leader, voters, size, state]: [&str; 6]| {
        format!("{group:<6} {slots:<12} {leader:<7} {voters:<12} {size:>10}  {state}").trim_end().to_owned() + "\n"
    };
    let rows = groups.iter().map(|group| {
        let [number, slots, leader, state] = ["group", "slots", "leader", "state"].map(|name| text(field(group, name)));
        let voters = Vec::from_iter(items(group, "voters").iter().map(text)).join(",");
        let size = format!("{} MB", field(group, "table_bytes").as_integer().unwrap_or(0) / 1_000_000);
        row([&number, &slots, if leader.is_empty() { "none" } else { &leader }, &voters, &size, &state])
    });
    let header =
        (!groups.is_empty()).then(|| format!("\n{}", row(["group", "slots", "leader", "voters", "tables", "state"])));
    header.into_iter().chain(rows).collect()
}
