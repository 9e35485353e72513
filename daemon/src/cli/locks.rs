//! `corering locks`: lists the lock holders and waiters of a running server.

use std::fmt::Write as _;
use std::time::{SystemTime, UNIX_EPOCH};

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use corering_exec::exit;
use corering_exec::exit::Failure;
use corering_resp::Value;
use serde_json::json;

use super::connect::{connect, flag, with_address};

pub fn command() -> Command {
    with_address(Command::new("locks"))
        .about("List the locks of a running server, with their holders and waiters")
        .arg(flag("match", "GLOB", "Show only locks whose names match this pattern"))
        .arg(
            flag("count", "N", "Maximum number of locks to show")
                .value_parser(value_parser!(u32).range(1..))
                .default_value("1000"),
        )
        .arg(Arg::new("json").long("json").action(ArgAction::SetTrue).help("Print JSON"))
}

pub fn run(matches: &ArgMatches) -> Result<(), Failure> {
    let mut connection = connect(matches)?;
    let text = |name: &str| matches.get_one::<String>(name).cloned();
    let count = matches.get_one::<u32>("count").copied().unwrap_or_default().to_string();
    let pattern = text("match").unwrap_or_else(|| "*".to_owned());
    let list = connection.call(&["LOCK.LIST", "COUNT", &count, "MATCH", &pattern])?;
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64);
    let shown = if matches.get_flag("json") { format!("{:#}\n", as_json(&list)) } else { as_text(&list, now_ms) };
    exit::print(format_args!("{shown}"))
}

fn field<'a>(value: &'a Value, name: &str) -> &'a Value {
    let Value::Map(pairs) = value else { return &Value::Null };
    let found = pairs.iter().find(|(key, _)| key.as_bytes() == Some(name.as_bytes()));
    found.map_or(&Value::Null, |(_, value)| value)
}

fn items<'a>(value: &'a Value, name: &str) -> &'a [Value] {
    field(value, name).as_array().unwrap_or_default()
}

/// Formats a value with control characters escaped, so that it is safe to print to a terminal.
fn shown(value: &Value) -> String {
    match value {
        Value::Integer(n) => n.to_string(),
        other => match other.as_bytes() {
            Some(bytes) => String::from_utf8_lossy(bytes).chars().flat_map(printed).collect(),
            None => String::new(),
        },
    }
}

fn printed(c: char) -> Vec<char> {
    if c.is_control() { c.escape_default().collect() } else { vec![c] }
}

fn time(ms: u64) -> String {
    match ms {
        0..1000 => format!("{ms} ms"),
        1000..60_000 => format!("{:.1} s", ms as f64 / 1000.0),
        60_000..3_600_000 => format!("{} min", ms / 60_000),
        _ => format!("{:.1} h", ms as f64 / 3_600_000.0),
    }
}

fn who(entry: &Value) -> String {
    let label = shown(field(entry, "label"));
    let session = shown(field(entry, "session"));
    if label.is_empty() { format!("session {session}") } else { format!("session {session} ({label})") }
}

/// Returns how many holders or waiters the reply counts but does not list.
fn more(lock: &Value, count: &str, told: &str) -> Option<i64> {
    let all = field(lock, count).as_integer()?;
    Some(all - items(lock, told).len() as i64).filter(|more| *more > 0)
}

fn as_text(list: &Value, now_ms: u64) -> String {
    let locks = list.as_array().unwrap_or_default();
    let mut text = String::new();
    let ms = |value: &Value| value.as_integer().and_then(|ms| u64::try_from(ms).ok());
    for lock in locks {
        let _ = writeln!(text, "{}", shown(field(lock, "name")));
        for hold in items(lock, "holders") {
            let since = ms(field(hold, "since-unix-ms")).map(|since| time(now_ms.saturating_sub(since)));
            let lease = match ms(field(hold, "lease-left-ms")) {
                Some(left) => format!("lease ends in {}", time(left)),
                None => "held until the session ends".to_owned(),
            };
            let _ = writeln!(
                text,
                "  held {} by {}: for {}, token {}, hold count {}, {lease}",
                shown(field(hold, "mode")),
                who(hold),
                since.unwrap_or_default(),
                shown(field(hold, "token")),
                shown(field(hold, "count")),
            );
        }
        if let Some(more) = more(lock, "holder-count", "holders") {
            let _ = writeln!(text, "  and {more} more holders");
        }
        for (place, waiter) in items(lock, "waiting").iter().enumerate() {
            let waited = time(ms(field(waiter, "waited-ms")).unwrap_or(0));
            let _ =
                writeln!(text, "  {}. waiting {waited} for {}: {}", place + 1, shown(field(waiter, "mode")), who(waiter));
        }
        if let Some(more) = more(lock, "waiting-count", "waiting") {
            let _ = writeln!(text, "  and {more} more waiters");
        }
    }
    let waiting: i64 = locks.iter().filter_map(|lock| field(lock, "waiting-count").as_integer()).sum();
    let _ = writeln!(text, "{} locks, {waiting} waiting", locks.len());
    text
}

fn as_json(value: &Value) -> serde_json::Value {
    match value {
        Value::Integer(n) => json!(n),
        Value::Map(pairs) => pairs.iter().map(|(key, value)| (shown(key), as_json(value))).collect(),
        other => match (other.as_array(), other.as_bytes()) {
            (Some(items), _) => items.iter().map(as_json).collect(),
            (None, Some(bytes)) => json!(String::from_utf8_lossy(bytes)),
            (None, None) => serde_json::Value::Null,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_do_not_write_over_the_terminal() {
        assert_eq!(shown(&Value::Bulk(b"a\x1b[2J\nb".to_vec())), "a\\u{1b}[2J\\nb");
        assert_eq!(
            (time(5), time(2500), time(120_000), time(9_000_000)),
            ("5 ms".to_owned(), "2.5 s".to_owned(), "2 min".to_owned(), "2.5 h".to_owned())
        );
    }
}
