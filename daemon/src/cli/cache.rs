//! `corering cache`: shows the size limits and evictions of a running server.

use clap::{Arg, ArgAction, ArgMatches, Command};
use corering_exec::exit;
use corering_exec::exit::Failure;
use corering_resp::Value;

use super::connect::{connect, with_connection_flags};
use super::values::{field, printable, to_json};

pub fn command() -> Command {
    with_connection_flags(Command::new("cache"))
        .about("Show the size limit, usage and evictions of each database of a running server")
        .arg(Arg::new("json").long("json").action(ArgAction::SetTrue).help("Print JSON"))
}

pub fn run(matches: &ArgMatches) -> Result<(), Failure> {
    let caches = connect(matches)?.call(&["CACHE.STATS"])?;
    let output = match caches.as_array().unwrap_or_default() {
        _ if matches.get_flag("json") => format!("{:#}\n", to_json(&caches)),
        [] => "no database has a limit; set one with CACHE.LIMIT or maxmemory\n".to_owned(),
        caches => caches.iter().map(format_cache).collect(),
    };
    exit::print(format_args!("{output}"))
}

fn format_cache(cache: &Value) -> String {
    let names = ["db", "used-bytes", "limit-bytes", "keys", "evicted-keys", "refused-writes", "shared", "measuring"];
    let [db, used, limit, keys, evicted, refused, shared, measuring] =
        names.map(|name| field(cache, name).as_integer().unwrap_or(0));
    let name = field(cache, "name");
    let name = name.as_bytes().map(|_| format!(" ({})", printable(name))).unwrap_or_default();
    let fullest = field(cache, "fullest-group").as_integer().zip(field(cache, "fullest-group-percent").as_integer());
    let fullest =
        fullest.map(|(group, percent)| format!("; group {group} uses {percent} % of its share")).unwrap_or_default();
    format!(
        "db {db}{name}: {used} of {limit} bytes ({:.1} %{}), {}, {keys} keys, {evicted} evicted, {refused} writes refused{fullest}{}\n",
        used as f64 * 100.0 / limit as f64,
        if shared == 1 { " of the shared maxmemory" } else { "" },
        printable(field(cache, "policy")),
        if measuring == 1 { "; still measuring" } else { "" },
    )
}
