//! The subcommands of `corering cluster` for several groups (docs/groups.md).

use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use corering_exec::exit::{self, Failure};
use corering_resp::Value;
use serde_json::json;

use super::cluster::{call, field, items, request_with_retry, text};

pub fn commands() -> [Command; 4] {
    [
        Command::new("grow")
            .about("Partition the data into groups that are spread over the nodes; this cannot be undone"),
        Command::new("split").about("Halve a group's range of slots").arg(
            Arg::new("group").value_name("GROUP").required(true).help("Group number, as shown by `corering cluster`"),
        ),
        Command::new("balance").about("Wait until replicas and leaders are spread evenly, and show the progress").arg(
            Arg::new("dry").long("dry").action(ArgAction::SetTrue).help("Only list the running and the planned steps"),
        ),
        Command::new("backup").about("Back up all groups as of one moment").arg(
            Arg::new("dir")
                .value_name("DIR")
                .required(true)
                .value_parser(value_parser!(PathBuf))
                .help("A new directory, by its absolute path on the nodes; usually on a shared file system"),
        ),
    ]
}

pub fn run(name: &str, matches: &ArgMatches) -> Result<(), Failure> {
    let mut request = json!({ "do": name });
    match name {
        "split" => {
            let (status, wanted) = (call(matches, &["CLUSTER", "STATUS"])?, matches.get_one::<String>("group"));
            let group = items(&status, "groups").iter().find(|group| Some(&text(field(group, "group"))) == wanted);
            let group = group.ok_or_else(|| {
                Failure::usage("unknown group: `corering cluster` lists them, after `corering cluster grow`")
            })?;
            request["slots"] = text(field(group, "slots")).into();
        }
        "balance" => request["dry"] = matches.get_flag("dry").into(),
        "backup" => {
            let dir = matches.get_one::<PathBuf>("dir").filter(|dir| dir.is_absolute()).and_then(|dir| dir.to_str());
            request["dir"] = dir.ok_or_else(|| Failure::usage("DIR must be an absolute path in UTF-8"))?.into();
        }
        _ => {}
    }
    exit::print(format_args!("{}\n", request_with_retry(matches, &request)?))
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
