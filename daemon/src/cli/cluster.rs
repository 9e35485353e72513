//! `corering cluster`: shows the status of a cluster and changes its membership.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Arg, ArgMatches, Command, value_parser};
use corering_cluster::groups::commands::{HOLDS_REPLICAS, IN_PROGRESS};
use corering_cluster::leadership_transfer::ALREADY_THE_LEADER;
use corering_cluster::node_dir::NodeDir;
use corering_cluster::operator::Refusal;
use corering_cluster::status::ADMIN_CLIENT;
use corering_cluster::{join, operator, transfer};
use corering_engine::raft::Algorithm;
use corering_engine::{Error, Options};
use corering_exec::exit;
use corering_exec::exit::Failure;
use corering_resp::Value;
use serde_json::json;

use crate::cli::connect::{connect_as, with_connection_flags};

/// How long a request is retried during a leader change.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
/// A longer wait is explained.
const SILENT_WAIT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(50);

pub fn command() -> Command {
    let node = || {
        Arg::new("node")
            .value_name("NODE")
            .required(true)
            .help("Node number or address, as shown by `corering cluster`")
    };
    with_connection_flags(Command::new("cluster"))
        // The flags are accepted before and after the subcommand.
        .mut_args(|flag| flag.global(true))
        .about("Show cluster status, create a cluster, or change its members")
        .subcommand(super::cluster_demo::command())
        .subcommand(
            Command::new("start")
                .about(
                    "Turn a running server into the first node of a cluster, and print an invitation for other nodes",
                )
                .arg(
                    Arg::new("consensus")
                        .long("consensus")
                        .value_name("ALGORITHM")
                        .value_parser(Algorithm::ALL.map(Algorithm::name))
                        .help("Consensus algorithm; it cannot be changed later [default: raft]"),
                ),
        )
        .subcommand(
            Command::new("invite").about("Print the command with which another node can join; valid for one hour"),
        )
        .subcommand(Command::new("lead").about("Transfer leadership to a node").arg(node()))
        .subcommand(
            Command::new("drain")
                .about("Prepare a node for shutdown; refused if the cluster could not accept writes without it")
                .arg(node()),
        )
        .subcommand(Command::new("resume").about("Cancel the drain of a node without restarting it").arg(node()))
        .subcommand(
            Command::new("remove")
                .about("Remove a node permanently; refused if the cluster could not accept writes without it")
                .arg(node()),
        )
        .subcommands(super::cluster_groups::commands())
        .subcommand(
            Command::new("alone")
                .about("Convert a stopped node's directory into a standalone database, keeping all of its data")
                .arg(super::encryption::key_flag())
                .arg(super::cluster_groups::group_flag())
                .arg(super::cluster_groups::switch(
                    "skip-damaged-blocks",
                    "Go on even if locks or other records were lost with a damaged block, or with --group if a Raft log or a table is damaged",
                ))
                .arg(
                    super::cluster_groups::switch("discard-newer", "With --group, also overwrite replicas that have newer entries")
                        .requires("group"),
                )
                .arg(Arg::new("dir").value_name("DIR").required(true).value_parser(value_parser!(PathBuf))),
        )
}

pub fn run(matches: &ArgMatches) -> Result<(), Failure> {
    match matches.subcommand() {
        Some(("start", matches)) => {
            let mut words = vec!["CLUSTER", "START"];
            words.extend(matches.get_one::<String>("consensus").into_iter().flat_map(|name| ["CONSENSUS", name]));
            invite(&words, matches).map(|()| await_restart(matches))
        }
        Some(("demo", matches)) => super::cluster_demo::run(matches),
        Some(("invite", matches)) => invite(&["CLUSTER", "INVITE"], matches),
        Some(("lead", matches)) => transfer_leadership(matches),
        Some((action @ ("drain" | "resume"), matches)) => {
            let reply =
                request_with_retry(matches, &json!({ "do": action, "node": matches.get_one::<String>("node") }))?;
            exit::print(format_args!("{reply}\n"))?;
            if action == "drain" && has_older_leader(matches) {
                exit::warn(
                    "the leader runs an older release, whose drain notices neither a hanging disk nor a link that drops \
                     large packets: write a large value, and check that `corering cluster` shows the other voters in sync",
                );
            }
            Ok(())
        }
        Some(("remove", matches)) => {
            let remove = || call(matches, &["CLUSTER", "REMOVE", node_name(matches)]);
            match remove() {
                Err(failure) if failure.message.ends_with(HOLDS_REPLICAS) => {
                    // Its reply says that the node may be stopped, which is not yet certain.
                    request_with_retry(matches, &json!({ "do": "drain", "node": node_name(matches) }))?;
                    remove().map_err(|mut failure| {
                        failure.message += ". It stays drained until `corering cluster resume`";
                        failure
                    })?
                }
                removed => removed?,
            };
            exit::print(format_args!("node {} was removed from the cluster\n", node_name(matches)))?;
            if call(matches, &["CLUSTER", "STATUS"]).is_ok_and(|status| has_only_voter(&status)) {
                exit::warn(
                    "only one voter is left, so writes are acknowledged without a second copy; see `corering cluster`",
                );
            }
            Ok(())
        }
        Some((name @ ("grow" | "split" | "balance" | "backup"), matches)) => super::cluster_groups::run(name, matches),
        Some(("discard", matches)) => super::cluster_groups::discard(
            &node_dir(matches)?,
            &group_names(matches),
            matches.get_flag("discard-newer"),
        ),
        Some(("alone", matches)) => {
            let (dir, names) = (node_dir(matches)?, group_names(matches));
            let options =
                Options { skip_damaged_blocks: matches.get_flag("skip-damaged-blocks"), ..Options::default() };
            if !names.is_empty() {
                return super::cluster_groups::recover(&dir, &names, &options, matches.get_flag("discard-newer"));
            }
            let last = crate::cli::last_entry::LastEntry::read(&dir);
            join::convert_to_standalone(&dir, options)?;
            if let Ok(Some(last)) = last {
                exit::print(format_args!("{last}\n"))?;
            }
            exit::warn(
                "the cluster's users and run-time settings no longer apply: check that the configuration lists no user \
                 or right that was revoked",
            );
            exit::print(format_args!(
                "{} is now a standalone database; start it with `corering serve`\n",
                dir.display()
            ))
        }
        _ => {
            let status = super::cluster_groups::await_status(matches)?;
            exit::print(format_args!("{}", format_status_table(&status)))?;
            let down = "CLUSTERDOWN this node reaches no leader; the table shows its local view";
            if is_from_leader(&status) || leader(&status).is_some_and(|leader| !is_unreachable(&status, leader)) {
                super::cluster_groups::check_quorums(&status)
            } else {
                Err(Failure::usage(down))
            }
        }
    }
}

fn node_dir(matches: &ArgMatches) -> Result<NodeDir, Failure> {
    let dir = matches.get_one::<PathBuf>("dir").cloned().unwrap_or_default();
    Ok(NodeDir::new(dir, super::encryption::key(matches)?))
}

fn group_names(matches: &ArgMatches) -> Vec<&str> {
    // A group's directory has its number with leading zeros.
    let names = matches.get_many::<String>("group").into_iter().flatten();
    names
        .map(|name| Some(name.trim_start_matches('0')).filter(|it| !it.is_empty() || name.is_empty()).unwrap_or("0"))
        .collect()
}

fn node_name(matches: &ArgMatches) -> &str {
    matches.get_one::<String>("node").map_or("", String::as_str)
}

/// Sends one command to the server that the flags name.
pub(super) fn call(matches: &ArgMatches, words: &[&str]) -> Result<Value, Failure> {
    connect_as(matches, Some(ADMIN_CLIENT))?.call(words).map_err(|mut failure| {
        if failure.message.ends_with("cluster support disabled") {
            failure.message +=
                "; it is a standalone server, and `corering cluster start` makes it a cluster's first node";
        }
        failure
    })
}

/// Gets an invitation from the leader, through the node that the flags name.
pub fn invitation(matches: &ArgMatches) -> Result<String, Failure> {
    Ok(text(&call(matches, &["CLUSTER", "INVITE"])?))
}

/// Sends a request to the leader, and retries while the leader asks to wait. Only the first
/// connection must succeed.
pub(super) fn request_with_retry(matches: &ArgMatches, request: &serde_json::Value) -> Result<String, Failure> {
    let mut progress = String::new();
    let (mut deadline, mut invited) = (Instant::now() + RETRY_TIMEOUT, Ok(invitation(matches)?));
    loop {
        match invited.and_then(|invitation: String| operator::send_command(&invitation, request)) {
            Ok(reply) => return Ok(reply),
            Err(Refusal::Wait(reason)) if reason.starts_with(IN_PROGRESS) => {
                if reason != progress {
                    exit::print(format_args!("{reason}\n"))?;
                }
                (progress, deadline) = (reason, Instant::now() + RETRY_TIMEOUT);
                std::thread::sleep(5 * RETRY_DELAY);
            }
            Err(Refusal::Wait(reason)) if Instant::now() < deadline => {
                if reason != progress && Instant::now() + RETRY_TIMEOUT > deadline + SILENT_WAIT {
                    exit::print(format_args!("waiting: {reason}\n"))?;
                    progress = reason;
                }
                std::thread::sleep(RETRY_DELAY);
            }
            Err(Refusal::Refused(reason)) if Error::is_damage_text(&reason) => {
                return Err(Failure::new(exit::DAMAGED, reason));
            }
            Err(Refusal::Wait(reason) | Refusal::Refused(reason)) => return Err(Failure::usage(reason)),
        }
        invited = invitation(matches).map_err(|failure| Refusal::Wait(failure.message));
    }
}

fn has_older_leader(matches: &ArgMatches) -> bool {
    let ping = |invitation: String| operator::send_command(&invitation, &json!({ "do": "ping" }));
    matches!(invitation(matches).map(ping), Ok(Err(Refusal::Refused(reason))) if reason.contains("does not support"))
}

/// Waits until a server that is becoming the first node accepts clients again. The cluster exists
/// either way, so a timeout or a user who may not read the status is no failure.
fn await_restart(matches: &ArgMatches) {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    while call(matches, &["CLUSTER", "STATUS"]).is_err_and(|failure| !failure.message.contains("NOPERM")) {
        if Instant::now() >= deadline {
            return exit::warn(&format!("the server has not restarted within {RETRY_TIMEOUT:?}; see its log"));
        }
        std::thread::sleep(RETRY_DELAY);
    }
}

/// Returns when another node serves as the leader, so that the transfer cuts no later connection. A user
/// who may not read the status cannot wait for that.
fn transfer_leadership(matches: &ArgMatches) -> Result<(), Failure> {
    let name = node_name(matches);
    let status = || call(matches, &["CLUSTER", "STATUS"]).ok();
    let is_grown = status().is_some_and(|status| !items(&status, "groups").is_empty());
    let scope = if is_grown { " of the root group; the balancer places the other leaders" } else { "" };
    let before = status().and_then(|status| leader(&status).map(text));
    match call(matches, &["CLUSTER", "LEAD", name]) {
        Err(failure) if failure.message.ends_with(ALREADY_THE_LEADER) => {
            return exit::print(format_args!("node {name} is already the leader{scope}\n"));
        }
        started => started?,
    };
    let Some(before) = before else { return exit::print(format_args!("node {name} is taking over as leader\n")) };
    let deadline = Instant::now() + RETRY_TIMEOUT;
    while Instant::now() < deadline {
        std::thread::sleep(RETRY_DELAY);
        let Some(now) = status().filter(is_from_leader) else { continue };
        let Some(number) = leader(&now).map(text).filter(|number| *number != before) else { continue };
        let is_named = |node: &&Value| ["node", "address"].iter().any(|key| text(field(node, key)) == name);
        if items(&now, "nodes").iter().find(is_named).is_some_and(|node| text(field(node, "node")) != number) {
            return Err(Failure::usage(format!(
                "node {number} has taken over, not node {name}; see `corering cluster`"
            )));
        }
        return exit::print(format_args!("node {number} is now the leader{scope}\n"));
    }
    Err(Failure::usage(format!("node {name} has not taken over within {RETRY_TIMEOUT:?}; see `corering cluster`")))
}

fn invite(words: &[&str], matches: &ArgMatches) -> Result<(), Failure> {
    let reply = call(matches, words)?;
    let text = String::from_utf8_lossy(reply.as_bytes().unwrap_or_default()).into_owned();
    exit::print(format_args!(
        "On another machine, within an hour:\n\n  corering serve --bind ADDRESS --join {text}\n\n\
         ADDRESS is the address at which the other nodes can reach that machine.\n\
         Add this node's password, users and TLS settings: a node with weaker security is refused.\n"
    ))
}

pub(super) fn field<'a>(value: &'a Value, name: &str) -> &'a Value {
    let Value::Map(pairs) = value else { return &Value::Null };
    pairs.iter().find(|(key, _)| key.as_bytes() == Some(name.as_bytes())).map_or(&Value::Null, |(_, value)| value)
}

pub(super) fn text(value: &Value) -> String {
    match value {
        Value::Integer(n) => n.to_string(),
        other => String::from_utf8_lossy(other.as_bytes().unwrap_or_default()).replace(char::is_control, "?"),
    }
}

pub(super) fn items<'a>(value: &'a Value, name: &str) -> &'a [Value] {
    field(value, name).as_array().unwrap_or_default()
}

/// The leader's node number.
fn leader(status: &Value) -> Option<&Value> {
    items(status, "nodes").iter().find(|node| text(field(node, "does")) == "leads").map(|node| field(node, "node"))
}

/// In older releases only the leader replies, and the reply has no `answered_by`.
fn is_from_leader(status: &Value) -> bool {
    leader(status).is_some_and(|leader| [leader, &Value::Null].contains(&field(status, "answered_by")))
}

fn has_only_voter(status: &Value) -> bool {
    leader(status).is_some() && items(status, "nodes").iter().all(|node| text(field(node, "does")) != "votes")
}

fn is_unreachable(status: &Value, number: &Value) -> bool {
    items(status, "unreachable").contains(number)
}

fn format_status_table(status: &Value) -> String {
    let row = |[number, address, version, role, replica, behind]: [&str; 6]| {
        format!("{number:<5} {address:<22} {version:<8} {role:<8} {replica:<8} {behind}").trim_end().to_owned() + "\n"
    };
    let mut output = row(["node", "address", "version", "role", "replica", "behind"]);
    let transfers = items(status, "transfers");
    for node in items(status, "nodes") {
        let number = field(node, "node");
        if transfers.iter().any(|transfer| field(transfer, "node") == number) {
            continue;
        }
        let (replica, behind) = match field(node, "behind").as_integer() {
            // Only the leader knows how far behind a node is.
            _ if !is_from_leader(status) && !is_unreachable(status, number) => ("-", String::new()),
            None => ("silent", String::new()),
            Some(0) if items(status, "unready").contains(number) => ("unready", "-".to_owned()),
            Some(0) => ("in-sync", "-".to_owned()),
            Some(entries) => {
                // A voter that is not ready has older entries left than those in flight. Nobody checks a learner.
                let keeps_up = text(field(node, "does")) == "votes" && !items(status, "unready").contains(number);
                let replica = match entries {
                    1000.. => "syncing",
                    _ if keeps_up => "in-sync",
                    _ => "lagging",
                };
                (replica, if entries == 1 { "1 entry".to_owned() } else { format!("{entries} entries") })
            }
        };
        let [number, address, version, role] =
            ["node", "address", "version", "does"].map(|name| text(field(node, name)));
        output += &row([&number, &address, &version, &role, replica, &behind]);
    }
    for transfer in transfers {
        let bytes = |name: &str| field(transfer, name).as_integer().unwrap_or_default().unsigned_abs();
        let progress = transfer::describe(transfer::TransferProgress {
            bytes_done: bytes("bytes_done"),
            bytes_total: bytes("bytes_total"),
        }) + " sent";
        let [number, address] = ["node", "address"].map(|name| text(field(transfer, name)));
        output += &row([&number, &address, "-", "joins", "syncing", &progress]);
    }
    output += &super::cluster_groups::format_table(items(status, "groups"));
    output.push('\n');
    if let algorithm @ Value::Bulk(_) = field(status, "consensus") {
        let _ = writeln!(output, "consensus: {}", text(algorithm));
    }
    let _ = writeln!(output, "{}", text(field(status, "advice")));
    for warning in items(status, "warnings") {
        let _ = writeln!(output, "{}", text(warning));
    }
    output
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_table_lists_each_node() {
        let text = |text: &str| Value::Bulk(text.as_bytes().to_vec());
        let node = |number, does: &str, behind| {
            let address = (text("address"), text(&format!("10.0.0.{number}:6380")));
            let number = (text("node"), Value::Integer(number));
            let version = (text("version"), text("0.1.0"));
            Value::Map(vec![number, address, version, (text("does"), text(does)), (text("behind"), behind)])
        };
        let nodes = vec![
            node(0, "leads", Value::Integer(0)),
            node(1, "votes", Value::Integer(3)),
            node(2, "follows", Value::Null),
            node(3, "votes", Value::Integer(1)),
        ];
        let unready = (text("unready"), Value::Array(vec![Value::Integer(1)]));
        let status =
            Value::Map(vec![(text("nodes"), Value::Array(nodes)), unready, (text("advice"), text("all is well"))]);
        assert_eq!(
            format_status_table(&status),
            "node  address                version  role     replica  behind\n\
             0     10.0.0.0:6380          0.1.0    leads    in-sync  -\n\
             1     10.0.0.1:6380          0.1.0    votes    lagging  3 entries\n\
             2     10.0.0.2:6380          0.1.0    follows  silent\n\
             3     10.0.0.3:6380          0.1.0    votes    in-sync  1 entry\n\nall is well\n"
        );
    }
}
