//! `corering queues` and `corering sagas`: inspect the queues and sagas of a running server.

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use corering_engine::services::COUNT_MAX;
use corering_exec::exit::{self, Failure};
use corering_resp::Value;

use super::connect::{Connection, connect, flag, with_connection_flags};
use super::values::{field, format_table, printable, to_json};

/// The commands and table columns of queues, or of sagas.
struct Service {
    noun: &'static str,
    list: &'static str,
    info: &'static str,
    columns: &'static [&'static str],
}

const QUEUES: Service = Service {
    noun: "queue",
    list: "MQ.LIST",
    info: "MQ.INFO",
    columns: &[
        "name",
        "depth",
        "ready",
        "in-flight",
        "delayed",
        "blocked",
        "prepared",
        "dead",
        "oldest-age-ms",
        "lag-ms",
    ],
};
const SAGAS: Service = Service {
    noun: "saga",
    list: "SAGA.LIST",
    info: "SAGA.INFO",
    columns: &["name", "active", "ready", "claimed", "parked", "completed", "compensated", "lag-ms"],
};
const DEAD_LETTER_COLUMNS: &[&str] = &["id", "attempts", "ordering-key", "reason", "body"];
const RUN_COLUMNS: &[&str] = &["id", "state", "step", "phase", "attempt", "cause", "last-error"];

fn command(name: &'static str, about: &'static str) -> Command {
    with_connection_flags(Command::new(name))
        .about(about)
        .arg(Arg::new("name").value_name("NAME").help("Show only this one"))
        .arg(flag("count", "N", "Maximum number of rows [default: all]").value_parser(value_parser!(u32).range(1..)))
        .arg(Arg::new("json").long("json").action(ArgAction::SetTrue).help("Print JSON, with all fields in full"))
}

fn listing_flag(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue).requires("name").help(help)
}

pub fn queues_command() -> Command {
    command("queues", "List the message queues of a running server, or the dead letters of one")
        .arg(listing_flag("dead", "List the queue's dead letters"))
}

pub fn sagas_command() -> Command {
    command("sagas", "List the sagas of a running server, or the runs of one")
        .arg(listing_flag("runs", "List the saga's runs that have not ended"))
        .arg(listing_flag("parked", "List the saga's parked runs").conflicts_with("runs"))
        .arg(flag("run", "ID", "Show this run").requires("name").conflicts_with_all(["runs", "parked"]))
}

pub fn run_queues(matches: &ArgMatches) -> Result<(), Failure> {
    let mut server = Inspector { connection: connect(matches)?, matches, unreadable: Vec::new() };
    let queues = server.summaries(&QUEUES)?;
    match matches.get_one::<String>("name").filter(|_| matches.get_flag("dead")) {
        Some(name) => print(matches, DEAD_LETTER_COLUMNS, server.pages(&["MQ.DEAD", name], |row| field(row, "id"))?),
        None => print(matches, QUEUES.columns, queues).and_then(|()| server.finish()),
    }
}

pub fn run_sagas(matches: &ArgMatches) -> Result<(), Failure> {
    let mut server = Inspector { connection: connect(matches)?, matches, unreadable: Vec::new() };
    let sagas = server.summaries(&SAGAS)?;
    let runs = match (matches.get_one::<String>("name"), matches.get_one::<String>("run")) {
        (Some(name), Some(id)) => vec![existing(server.connection.call(&["SAGA.STATUS", name, id])?, "run", id)?],
        (Some(name), None) if matches.get_flag("runs") => server.pages(&["SAGA.RUNS", name], |row| field(row, "id"))?,
        (Some(name), None) if matches.get_flag("parked") => {
            server.pages(&["SAGA.RUNS", name, "PARKED"], |row| field(row, "id"))?
        }
        _ => return print(matches, SAGAS.columns, sagas).and_then(|()| server.finish()),
    };
    print(matches, RUN_COLUMNS, runs)
}

fn existing(reply: Value, noun: &str, name: &str) -> Result<Value, Failure> {
    if reply == Value::Null { Err(Failure::usage(format!("the server has no {noun} {name:?}"))) } else { Ok(reply) }
}

fn print(matches: &ArgMatches, columns: &[&str], rows: Vec<Value>) -> Result<(), Failure> {
    if matches.get_flag("json") {
        return exit::print(format_args!("{:#}\n", to_json(&Value::Array(rows))));
    }
    exit::print(format_args!("{}", format_table(columns, &rows)))
}

struct Inspector<'a> {
    connection: Connection,
    matches: &'a ArgMatches,
    /// The errors of queues or sagas that are damaged or held by a transaction. They do not hide the others.
    unreadable: Vec<Failure>,
}

impl Inspector<'_> {
    fn finish(self) -> Result<(), Failure> {
        let Some(status) = self.unreadable.iter().map(|failure| failure.status).max() else { return Ok(()) };
        Err(Failure::new(status, Vec::from_iter(self.unreadable.into_iter().map(|failure| failure.message)).join("\n")))
    }

    /// Returns the state of the named queue or saga, or of all that the user may read.
    fn summaries(&mut self, service: &Service) -> Result<Vec<Value>, Failure> {
        let with_name = |name: Value, info| match info {
            Value::Map(fields) => Some(Value::Map([vec![(Value::Bulk(b"name".to_vec()), name)], fields].concat())),
            _ => None,
        };
        if let Some(name) = self.matches.get_one::<String>("name") {
            let info = existing(self.connection.call(&[service.info, name])?, service.noun, name)?;
            return Ok(with_name(Value::Bulk(name.clone().into()), info).into_iter().collect());
        }
        let mut rows = Vec::new();
        for name in self.pages(&[service.list], |name| name)? {
            match self.connection.request(&[service.info.as_bytes(), name.as_bytes().unwrap_or_default()])? {
                Value::Error(text) if text.starts_with(b"NOPERM No permissions to access") => {}
                Value::Error(text) if text.starts_with(b"ERR") || text.starts_with(b"TRYAGAIN") => {
                    let status = if text.starts_with(b"ERR") { exit::DAMAGED } else { exit::USAGE };
                    let message = format!("{}: {}", printable(&name), printable(&Value::Bulk(text)));
                    self.unreadable.push(Failure::new(status, message));
                }
                reply => rows.extend(with_name(name, Connection::check(reply)?)),
            }
        }
        Ok(rows)
    }

    /// Repeats a listing command, each time after the position of the last row.
    fn pages(&mut self, command: &[&str], position: fn(&Value) -> &Value) -> Result<Vec<Value>, Failure> {
        let limit = self.matches.get_one::<u32>("count").map_or(usize::MAX, |count| *count as usize);
        let mut rows = Vec::new();
        while rows.len() < limit {
            let mut words: Vec<Vec<u8>> = command.iter().map(|word| word.as_bytes().to_vec()).collect();
            words.extend([b"COUNT".to_vec(), COUNT_MAX.min(limit - rows.len()).to_string().into()]);
            match rows.last().map(position) {
                Some(Value::Integer(id)) => words.extend([b"AFTER".to_vec(), id.to_string().into()]),
                Some(id) => words.extend([b"AFTER".to_vec(), id.as_bytes().unwrap_or_default().to_vec()]),
                None => {}
            }
            match Connection::check(self.connection.request(&words)?)? {
                Value::Array(page) if !page.is_empty() => rows.extend(page),
                _ => break,
            }
        }
        Ok(rows)
    }
}
