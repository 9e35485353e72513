//! `corering locks`: lists the lock holders and waiters of a running server.

use std::fmt::Write as _;
use std::time::{SystemTime, UNIX_EPOCH};

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use corering_exec::exit;
use corering_exec::exit::Failure;
use corering_resp::Value;

use super::connect::{connect, flag, with_connection_flags};
use super::values::{field, format_duration, items, printable, to_json};

pub fn command() -> Command {
    with_connection_flags(Command::new("locks"))
        .about("List the locks of a running server, with their holders and waiters")
        .arg(
            Arg::new("dir")
                .value_name("DIR")
                .conflicts_with_all(["url", "socket", "host", "port"])
                .help("A directory that programs have open as shared, instead of a server"),
        )
        .arg(flag("match", "GLOB", "Show only locks whose names match this pattern"))
        .arg(
            flag("count", "N", "Maximum number of locks to show")
                .value_parser(value_parser!(u32).range(1..))
                .default_value("1000"),
        )
        .arg(Arg::new("json").long("json").action(ArgAction::SetTrue).help("Print JSON"))
}

pub fn run(matches: &ArgMatches) -> Result<(), Failure> {
    let text = |name: &str| matches.get_one::<String>(name).cloned();
    let count = matches.get_one::<u32>("count").copied().unwrap_or_default();
    let pattern = text("match").unwrap_or_else(|| "*".to_owned());
    let list = match text("dir") {
        Some(dir) => super::shared::locks(dir.as_ref(), &pattern, count as usize)?,
        None => connect(matches)?.call(&["LOCK.LIST", "COUNT", &count.to_string(), "MATCH", &pattern])?,
    };
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64);
    let output = if matches.get_flag("json") { format!("{:#}\n", to_json(&list)) } else { format_text(&list, now_ms) };
    if list.as_array().is_some_and(|locks| locks.len() == count as usize) {
        exit::warn(&format!("only the first {count} locks are shown and counted; raise --count to see any others"));
    }
    exit::print(format_args!("{output}"))
}

fn format_session(entry: &Value) -> String {
    let label = printable(field(entry, "label"));
    let session = printable(field(entry, "session"));
    if label.is_empty() { format!("session {session}") } else { format!("session {session} ({label})") }
}

/// Returns how many holders or waiters the reply counts but does not list.
fn unlisted_count(lock: &Value, count_field: &str, list_field: &str) -> Option<i64> {
    let total = field(lock, count_field).as_integer()?;
    Some(total - items(lock, list_field).len() as i64).filter(|more| *more > 0)
}

fn format_text(list: &Value, now_ms: u64) -> String {
    let locks = list.as_array().unwrap_or_default();
    let mut text = String::new();
    let ms = |value: &Value| value.as_integer().and_then(|ms| u64::try_from(ms).ok());
    for lock in locks {
        let _ = writeln!(text, "{}", printable(field(lock, "name")));
        for hold in items(lock, "holders") {
            let since = ms(field(hold, "since-unix-ms")).map(|since| format_duration(now_ms.saturating_sub(since)));
            let lease = match ms(field(hold, "lease-left-ms")) {
                Some(left) => format!("lease ends in {}", format_duration(left)),
                None => "held until the session ends".to_owned(),
            };
            let _ = writeln!(
                text,
                "  held {} by {}: for {}, token {}, hold count {}, {lease}",
                printable(field(hold, "mode")),
                format_session(hold),
                since.unwrap_or_default(),
                printable(field(hold, "token")),
                printable(field(hold, "count")),
            );
        }
        if let Some(more) = unlisted_count(lock, "holder-count", "holders") {
            let _ = writeln!(text, "  and {more} more holders");
        }
        for (position, waiter) in items(lock, "waiting").iter().enumerate() {
            let waited = format_duration(ms(field(waiter, "waited-ms")).unwrap_or(0));
            let _ = writeln!(
                text,
                "  {}. waiting {waited} for {}: {}",
                position + 1,
                printable(field(waiter, "mode")),
                format_session(waiter)
            );
        }
        if let Some(more) = unlisted_count(lock, "waiting-count", "waiting") {
            let _ = writeln!(text, "  and {more} more waiters");
        }
    }
    let waiting: i64 = locks.iter().filter_map(|lock| field(lock, "waiting-count").as_integer()).sum();
    let _ = writeln!(text, "{} locks, {waiting} waiting", locks.len());
    text
}
