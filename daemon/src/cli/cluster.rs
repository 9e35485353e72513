//! `corering cluster`: several nodes that are one database.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Arg, ArgMatches, Command, value_parser};
use corering_cluster::orders::Refusal;
use corering_cluster::status::ADMIN_CLIENT;
use corering_cluster::{join, orders, transfer};
use corering_exec::exit;
use corering_exec::exit::Failure;
use corering_resp::Value;
use serde_json::json;

use crate::cli::connect::{connect_as, with_address};

/// How long an order is given again while the lead moves.
const TRIES: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(50);

pub fn command() -> Command {
    let node =
        || Arg::new("node").value_name("NODE").required(true).help("Its number or address, as the table has them");
    with_address(Command::new("cluster"))
        // They hold before and after the subcommand.
        .mut_args(|flag| flag.global(true))
        .about("Show cluster status, create a cluster, or change its members")
        .subcommand(
            Command::new("start")
                .about("Make the database of a running server the first copy of a cluster, and invite other nodes"),
        )
        .subcommand(Command::new("invite").about("Print how another node joins, within an hour"))
        .subcommand(Command::new("lead").about("Give the lead to a node").arg(node()))
        .subcommand(
            Command::new("drain")
                .about("Prepare a node for being stopped; refused if writes would stop without it")
                .arg(node()),
        )
        .subcommand(Command::new("resume").about("End the drain of a node without a restart").arg(node()))
        .subcommand(
            Command::new("remove").about("Remove a node for good; refused if writes would stop without it").arg(node()),
        )
        .subcommand(
            Command::new("alone")
                .about("Make an ordinary database of a stopped node's directory, with everything that it has")
                .arg(Arg::new("dir").value_name("DIR").required(true).value_parser(value_parser!(PathBuf))),
        )
}

pub fn run(matches: &ArgMatches) -> Result<(), Failure> {
    let order = |name: &str, matches: &ArgMatches, done: &str| {
        let node = matches.get_one::<String>("node").map_or("", String::as_str);
        call(matches, &["CLUSTER", name, node])?;
        exit::print(format_args!("node {node} {done}\n"))
    };
    match matches.subcommand() {
        Some(("start", matches)) => invite("START", matches),
        Some(("invite", matches)) => invite("INVITE", matches),
        Some(("lead", matches)) => order("LEAD", matches, "is taking over as leader"),
        Some((what @ ("drain" | "resume"), matches)) => {
            let done = insist(matches, &json!({ "do": what, "node": matches.get_one::<String>("node") }))?;
            exit::print(format_args!("{done}\n"))
        }
        Some(("remove", matches)) => order("REMOVE", matches, "was removed from the cluster"),
        Some(("alone", matches)) => {
            let dir = matches.get_one::<PathBuf>("dir").cloned().unwrap_or_default();
            let last = crate::cli::last_entry::LastEntry::of(&dir);
            join::leave(&dir)?;
            if let Ok(Some(last)) = last {
                exit::print(format_args!("{last}\n"))?;
            }
            exit::print(format_args!("{} is an ordinary database: `corering serve` serves it\n", dir.display()))
        }
        _ => {
            let status = call(matches, &["CLUSTER", "STATUS"])?;
            exit::print(format_args!("{}", table(&status)))?;
            let down = "CLUSTERDOWN this node reaches no leader; the table is its own view";
            if is_from_leader(&status) || leader(&status).is_some_and(|leader| !is_unreachable(&status, leader)) {
                Ok(())
            } else {
                Err(Failure::usage(down))
            }
        }
    }
}

/// Sends one command to the server that the flags name.
fn call(matches: &ArgMatches, words: &[&str]) -> Result<Value, Failure> {
    connect_as(matches, Some(ADMIN_CLIENT))?.call(words).map_err(|mut failure| {
        if failure.message.ends_with("cluster support disabled") {
            failure.message +=
                "; it is a standalone server, and `corering cluster start` makes it a cluster's first node";
        }
        failure
    })
}

/// An invitation by the node that leads, through the node that the flags name.
pub fn invitation(matches: &ArgMatches) -> Result<String, Failure> {
    Ok(text(&call(matches, &["CLUSTER", "INVITE"])?))
}

/// Gives an order to the leader, and again while it says to wait. Only the first connection has to succeed.
fn insist(matches: &ArgMatches, order: &serde_json::Value) -> Result<String, Failure> {
    let (until, mut invited) = (Instant::now() + TRIES, Ok(invitation(matches)?));
    loop {
        match invited.and_then(|invitation: String| orders::give(&invitation, order)) {
            Ok(done) => return Ok(done),
            Err(Refusal::Wait(_)) if Instant::now() < until => std::thread::sleep(PAUSE),
            Err(Refusal::Wait(why) | Refusal::Refused(why)) => return Err(Failure::usage(why)),
        }
        invited = invitation(matches).map_err(|failure| Refusal::Wait(failure.message));
    }
}

fn invite(how: &str, matches: &ArgMatches) -> Result<(), Failure> {
    let reply = call(matches, &["CLUSTER", how])?;
    let text = String::from_utf8_lossy(reply.as_bytes().unwrap_or_default()).into_owned();
    exit::print(format_args!(
        "On another machine, within an hour:\n\n  corering serve --bind ADDRESS --join {text}\n\n\
         ADDRESS is one of that machine, by which the other nodes reach it.\n\
         Add this node's password, users and TLS settings: a node that protects the data less is refused.\n"
    ))
}

fn field<'a>(value: &'a Value, name: &str) -> &'a Value {
    let Value::Map(pairs) = value else { return &Value::Null };
    pairs.iter().find(|(key, _)| key.as_bytes() == Some(name.as_bytes())).map_or(&Value::Null, |(_, value)| value)
}

fn text(value: &Value) -> String {
    match value {
        Value::Integer(n) => n.to_string(),
        other => String::from_utf8_lossy(other.as_bytes().unwrap_or_default()).replace(char::is_control, "?"),
    }
}

fn items<'a>(value: &'a Value, name: &str) -> &'a [Value] {
    field(value, name).as_array().unwrap_or_default()
}

/// The leader's number.
fn leader(status: &Value) -> Option<&Value> {
    items(status, "nodes").iter().find(|node| text(field(node, "does")) == "leads").map(|node| field(node, "node"))
}

/// In older releases only the leader answers, and it does not say so.
fn is_from_leader(status: &Value) -> bool {
    leader(status).is_some_and(|leader| [leader, &Value::Null].contains(&field(status, "answered_by")))
}

fn is_unreachable(status: &Value, number: &Value) -> bool {
    items(status, "unreachable").contains(number)
}

fn table(status: &Value) -> String {
    let row = |[number, address, version, does, copy, behind]: [&str; 6]| {
        format!("{number:<5} {address:<22} {version:<8} {does:<8} {copy:<8} {behind}").trim_end().to_owned() + "\n"
    };
    let mut shown = row(["node", "address", "version", "does", "copy", "behind"]);
    let transfers = items(status, "transfers");
    for node in items(status, "nodes") {
        let number = field(node, "node");
        if transfers.iter().any(|transfer| field(transfer, "node") == number) {
            continue;
        }
        let (copy, behind) = match field(node, "behind").as_integer() {
            // Only the leader knows how far behind a node is.
            _ if !is_from_leader(status) && !is_unreachable(status, number) => ("-", String::new()),
            None => ("silent", String::new()),
            Some(0) => ("whole", "-".to_owned()),
            Some(1) => ("near", "1 entry".to_owned()),
            Some(entries) => (if entries < 1000 { "near" } else { "fills" }, format!("{entries} entries")),
        };
        let [number, address, version, does] =
            ["node", "address", "version", "does"].map(|name| text(field(node, name)));
        shown += &row([&number, &address, &version, &does, copy, &behind]);
    }
    for transfer in transfers {
        let bytes = |name: &str| field(transfer, name).as_integer().unwrap_or_default().unsigned_abs();
        let progress = transfer::describe(transfer::Progress {
            bytes_done: bytes("bytes_done"),
            bytes_total: bytes("bytes_total"),
        }) + " sent";
        let [number, address] = ["node", "address"].map(|name| text(field(transfer, name)));
        shown += &row([&number, &address, "-", "joins", "fills", &progress]);
    }
    let _ = writeln!(shown, "\n{}", text(field(status, "advice")));
    for warning in items(status, "warnings") {
        let _ = writeln!(shown, "{}", text(warning));
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_of_nodes() {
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
        ];
        let status = Value::Map(vec![(text("nodes"), Value::Array(nodes)), (text("advice"), text("all is well"))]);
        assert_eq!(
            table(&status),
            "node  address                version  does     copy     behind\n\
             0     10.0.0.0:6380          0.1.0    leads    whole    -\n\
             1     10.0.0.1:6380          0.1.0    votes    near     3 entries\n\
             2     10.0.0.2:6380          0.1.0    follows  silent\n\nall is well\n"
        );
    }
}
