//! Parses and prints the values of settings. Error messages are Redis's, where Redis has one.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use corering_acl::{DefaultChannels, PasswordHash};
use corering_engine::{Compression, Durability, EvictionPolicy};
use corering_resp::number::parse_bytes;

use super::events::EventClasses;
use super::settings::{DebugCommand, LogFormat, LogLevel, OutputLimit, TlsMode, TlsVersion};

/// The reason why a setting's value is invalid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BadValue(pub String);

impl fmt::Display for BadValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

fn invalid<T>(text: impl Into<String>) -> Result<T, BadValue> {
    Err(BadValue(text.into()))
}

pub(super) fn integer(text: &str, min: u64, max: u64) -> Result<u64, BadValue> {
    let Ok(n) = text.parse::<i128>() else { return invalid("argument couldn't be parsed into an integer") };
    match u64::try_from(n) {
        Ok(n) if (min..=max).contains(&n) => Ok(n),
        _ => invalid(format!("argument must be between {min} and {max} inclusive")),
    }
}

pub(super) fn signed(text: &str, min: i64, max: i64) -> Result<i64, BadValue> {
    match text.parse::<i64>() {
        Err(_) => invalid("argument couldn't be parsed into an integer"),
        Ok(n) if (min..=max).contains(&n) => Ok(n),
        Ok(_) => invalid(format!("argument must be between {min} and {max} inclusive")),
    }
}

/// A duration in whole seconds: `30`, or with a unit: `30s`, `5m`, `2h`, `1d`.
pub(super) fn seconds(text: &str, max: u64) -> Result<u64, BadValue> {
    let digits = text.len() - text.bytes().rev().take_while(|byte| !byte.is_ascii_digit()).count();
    let (number, unit) = text.split_at(digits);
    let unit_seconds = match unit.trim().to_ascii_lowercase().as_str() {
        "" => return integer(text, 0, max),
        "s" | "sec" | "seconds" => 1,
        "m" | "min" | "minutes" => 60,
        "h" | "hours" => 3600,
        "d" | "days" => 86_400,
        "ms" => return invalid("argument must be in whole seconds, such as 30 or 30s"),
        _ if number.is_empty() => return invalid("argument couldn't be parsed into an integer"),
        _ => {
            return invalid(
                "argument couldn't be parsed into an integer; a duration is a number of seconds, or 30s, 5m, 2h, 1d",
            );
        }
    };
    integer(number, 0, max / unit_seconds).map(|n| n * unit_seconds)
}

pub(super) fn bytes(text: &str, min: u64, max: u64) -> Result<u64, BadValue> {
    match parse_bytes(text) {
        None => invalid("argument must be a memory value"),
        Some(n) if (min..=max).contains(&n) => Ok(n),
        Some(_) => invalid(format!("argument must be between {min} and {max} inclusive")),
    }
}

/// Hashes a password, unless it is empty or already a hash.
pub(super) fn password(text: &str) -> String {
    let is_hash = text.strip_prefix('#').is_some_and(|hash| PasswordHash::parse(hash.as_bytes()).is_some());
    if text.is_empty() || is_hash { text.to_owned() } else { format!("#{}", PasswordHash::of(text.as_bytes())) }
}

/// Replaces the passwords in a user's rule line with their hashes.
pub(super) fn user(line: &str) -> String {
    let hash_password = |word: &str| match word.split_at_checked(1) {
        Some((">", password)) => format!("#{}", PasswordHash::of(password.as_bytes())),
        Some(("<", password)) => format!("!{}", PasswordHash::of(password.as_bytes())),
        _ => word.to_owned(),
    };
    line.trim().split([' ', '\t']).map(hash_password).collect::<Vec<_>>().join(" ")
}

pub(super) fn one_of(text: &str, names: &[&'static str]) -> Result<&'static str, BadValue> {
    let found = names.iter().copied().find(|name| name.eq_ignore_ascii_case(text));
    found.ok_or_else(|| BadValue(format!("argument(s) must be one of the following: {}", names.join(", "))))
}

pub(super) fn eviction_policy(text: &str) -> Result<EvictionPolicy, BadValue> {
    // The error of Redis 7.4, which has no LRM policies.
    const EXPECTED: &str = "argument(s) must be one of the following: volatile-lru, volatile-lfu, volatile-random, \
        volatile-ttl, allkeys-lru, allkeys-lfu, allkeys-random, noeviction";
    text.parse().or_else(|_| invalid(EXPECTED))
}

pub(super) fn default_channels(text: &str) -> Result<DefaultChannels, BadValue> {
    let name = one_of(text, &["allchannels", "resetchannels"])?;
    Ok(if name == "allchannels" { DefaultChannels::All } else { DefaultChannels::None })
}

pub(super) fn print_default_channels(channels: DefaultChannels) -> String {
    match channels {
        DefaultChannels::All => "allchannels",
        DefaultChannels::None => "resetchannels",
    }
    .to_owned()
}

pub(super) fn users_by_certificate(text: &str) -> Result<bool, BadValue> {
    match text.to_ascii_lowercase().as_str() {
        "cn" => Ok(true),
        "off" | "no" => Ok(false),
        _ => invalid("argument must be 'CN' or 'off'"),
    }
}

pub(super) fn yes_no(text: &str) -> Result<bool, BadValue> {
    match text.to_ascii_lowercase().as_str() {
        "yes" | "true" | "on" | "1" => Ok(true),
        "no" | "false" | "off" | "0" => Ok(false),
        _ => invalid("argument must be 'yes' or 'no'"),
    }
}

pub(super) fn print_yes_no(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}

pub(super) fn debug_command(text: &str) -> Result<DebugCommand, BadValue> {
    match text.to_ascii_lowercase().as_str() {
        "no" => Ok(DebugCommand::No),
        "local" => Ok(DebugCommand::Local),
        "yes" => Ok(DebugCommand::Yes),
        _ => invalid("argument(s) must be one of the following: no, yes, local"),
    }
}

pub(super) fn print_debug_command(mode: DebugCommand) -> String {
    match mode {
        DebugCommand::No => "no",
        DebugCommand::Local => "local",
        DebugCommand::Yes => "yes",
    }
    .to_owned()
}

pub(super) fn tls_mode(text: &str) -> Result<TlsMode, BadValue> {
    match text.to_ascii_lowercase().as_str() {
        "optional" => Ok(TlsMode::Optional),
        other => match yes_no(other) {
            Ok(true) => Ok(TlsMode::Yes),
            Ok(false) => Ok(TlsMode::No),
            Err(_) => invalid("argument must be 'no', 'optional' or 'yes'"),
        },
    }
}

pub(super) fn print_tls_mode(mode: TlsMode) -> String {
    match mode {
        TlsMode::No => "no",
        TlsMode::Optional => "optional",
        TlsMode::Yes => "yes",
    }
    .to_owned()
}

/// Parses a list of versions, as Redis takes it. Returns `None` if it allows both, or is empty.
pub(super) fn tls_version(text: &str) -> Result<Option<TlsVersion>, BadValue> {
    let names = text.split_ascii_whitespace().map(|word| one_of(word, &["TLSv1.2", "TLSv1.3", "both"]));
    let names = names.collect::<Result<Vec<_>, _>>()?;
    let allows = |name| names.contains(&name) || names.contains(&"both");
    Ok(match (allows("TLSv1.2"), allows("TLSv1.3")) {
        (true, false) => Some(TlsVersion::V1_2),
        (false, true) => Some(TlsVersion::V1_3),
        _ => None,
    })
}

pub(super) fn print_tls_version(version: Option<TlsVersion>) -> String {
    match version {
        None => "",
        Some(TlsVersion::V1_2) => "TLSv1.2",
        Some(TlsVersion::V1_3) => "TLSv1.3",
    }
    .to_owned()
}

/// An address with its port; empty for none.
pub fn optional_address(text: &str) -> Result<Option<SocketAddr>, BadValue> {
    if text.is_empty() {
        return Ok(None);
    }
    let to_error = |_| BadValue(format!("expected an address and a port, such as 127.0.0.1:9121, not {text:?}"));
    match text.split_once(':') {
        Some(("localhost", port)) => format!("127.0.0.1:{port}").parse(),
        // As in Prometheus and its exporters.
        Some(("", port)) => format!("0.0.0.0:{port}").parse(),
        _ => text.parse(),
    }
    .map(Some)
    .map_err(to_error)
}

/// A path. A leading `~/` expands to the home directory, as in a shell, unless the literal path
/// exists.
pub(super) fn path(text: &str) -> Result<PathBuf, BadValue> {
    match text.strip_prefix('~') {
        None => Ok(PathBuf::from(text)),
        Some(_) if Path::new(text).exists() => Ok(PathBuf::from(text)),
        Some(rest) if rest.is_empty() || rest.starts_with('/') => match std::env::home_dir() {
            Some(home) if !home.as_os_str().is_empty() => Ok(home.join(rest.trim_start_matches('/'))),
            _ => invalid("the home directory (HOME) is unknown; use the full path"),
        },
        Some(_) => invalid("only ~/ is expanded, to the home directory of the server's user; use the full path"),
    }
}

pub(super) fn replica_count(text: &str) -> Result<u8, BadValue> {
    match text.parse() {
        Ok(count @ (3 | 5 | 7)) => Ok(count),
        _ => invalid("argument must be 3, 5 or 7: an even number of voters tolerates no more failures than one fewer"),
    }
}

pub(super) fn leases(text: &str) -> Result<bool, BadValue> {
    match text.to_ascii_lowercase().as_str() {
        "lease" => Ok(true),
        "check" => Ok(false),
        _ => invalid("argument must be 'lease' or 'check'"),
    }
}

pub(super) fn is_learner(text: &str) -> Result<bool, BadValue> {
    match text.to_ascii_lowercase().as_str() {
        "voter" | "copy" => Ok(false),
        "learner" | "reader" => Ok(true),
        _ => invalid("argument must be 'voter' or 'learner'"),
    }
}

pub(super) fn optional_path(text: &str) -> Result<Option<PathBuf>, BadValue> {
    if text.is_empty() { Ok(None) } else { path(text).map(Some) }
}

pub(super) fn print_optional_path(path: &Option<PathBuf>) -> String {
    path.as_ref().map(|path| path.display().to_string()).unwrap_or_default()
}

pub(super) fn permission(text: &str) -> Result<u32, BadValue> {
    match u32::from_str_radix(text.strip_prefix("0o").unwrap_or(text), 8) {
        Ok(bits) if bits <= 0o777 => Ok(bits),
        _ => invalid("argument must be an octal value between 0 and 777"),
    }
}

/// A duration: milliseconds, or a number with `ms` or `s`.
fn milliseconds(text: &str) -> Option<u64> {
    if let Some(ms) = text.strip_suffix("ms") {
        return ms.trim().parse().ok();
    }
    match text.strip_suffix('s') {
        Some(seconds) => seconds.trim().parse::<u64>().ok()?.checked_mul(1000),
        None => text.trim().parse().ok(),
    }
}

pub(super) fn durability(text: &str) -> Result<Durability, BadValue> {
    const HELP: &str = "argument must be sync, none, interval or interval:<milliseconds>, from 1 ms to 1 hour";
    let lower = text.to_ascii_lowercase();
    match lower.as_str() {
        "sync" => Ok(Durability::Sync),
        "none" => Ok(Durability::None),
        "interval" => Ok(Durability::Interval(Duration::from_secs(1))),
        _ => match lower.strip_prefix("interval:").and_then(milliseconds) {
            Some(ms @ 1..=3_600_000) => Ok(Durability::Interval(Duration::from_millis(ms))),
            _ => invalid(HELP),
        },
    }
}

pub(super) fn print_durability(value: Durability) -> String {
    match value {
        Durability::Sync => "sync".to_owned(),
        Durability::Interval(time) => format!("interval:{}", time.as_millis()),
        Durability::None => "none".to_owned(),
    }
}

/// Parses Redis's name for a durability level.
pub(super) fn appendfsync(text: &str) -> Result<Durability, BadValue> {
    match text.to_ascii_lowercase().as_str() {
        "always" => Ok(Durability::Sync),
        "everysec" => Ok(Durability::Interval(Duration::from_secs(1))),
        "no" => Ok(Durability::None),
        _ => invalid("argument(s) must be one of the following: everysec, always, no"),
    }
}

pub(super) fn print_appendfsync(value: Durability) -> String {
    match value {
        Durability::Sync => "always",
        Durability::Interval(_) => "everysec",
        Durability::None => "no",
    }
    .to_owned()
}

pub(super) fn log_level(text: &str) -> Result<LogLevel, BadValue> {
    match text.to_ascii_lowercase().as_str() {
        "error" => Ok(LogLevel::Error),
        "warn" => Ok(LogLevel::Warn),
        "info" => Ok(LogLevel::Info),
        "debug" => Ok(LogLevel::Debug),
        "trace" => Ok(LogLevel::Trace),
        _ => invalid("argument(s) must be one of the following: error, warn, info, debug, trace"),
    }
}

pub(super) fn print_log_level(value: LogLevel) -> String {
    match value {
        LogLevel::Error => "error",
        LogLevel::Warn => "warn",
        LogLevel::Info => "info",
        LogLevel::Debug => "debug",
        LogLevel::Trace => "trace",
    }
    .to_owned()
}

/// Parses Redis's name for a log level.
pub(super) fn loglevel(text: &str) -> Result<LogLevel, BadValue> {
    match text.to_ascii_lowercase().as_str() {
        "debug" => Ok(LogLevel::Trace),
        "verbose" => Ok(LogLevel::Debug),
        "notice" => Ok(LogLevel::Info),
        "warning" => Ok(LogLevel::Warn),
        // Errors are always logged.
        "nothing" => Ok(LogLevel::Error),
        _ => invalid("argument(s) must be one of the following: debug, verbose, notice, warning, nothing"),
    }
}

pub(super) fn print_loglevel(value: LogLevel) -> String {
    match value {
        LogLevel::Trace => "debug",
        LogLevel::Debug => "verbose",
        LogLevel::Info => "notice",
        LogLevel::Warn | LogLevel::Error => "warning",
    }
    .to_owned()
}

pub(super) fn compression(text: &str) -> Result<Compression, BadValue> {
    match text.to_ascii_lowercase().as_str() {
        "lz4" => Ok(Compression::Lz4),
        "zstd" => Ok(Compression::Zstd),
        "none" | "no" => Ok(Compression::None),
        _ => invalid("argument(s) must be one of the following: lz4, zstd, none"),
    }
}

pub(super) fn log_format(text: &str) -> Result<LogFormat, BadValue> {
    match text.to_ascii_lowercase().as_str() {
        "auto" => Ok(LogFormat::Auto),
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => invalid("argument(s) must be one of the following: auto, text, json"),
    }
}

pub(super) fn print_log_format(value: LogFormat) -> String {
    match value {
        LogFormat::Auto => "auto",
        LogFormat::Text => "text",
        LogFormat::Json => "json",
    }
    .to_owned()
}

/// Parses `normal <hard> <soft> <seconds>` and `pubsub …`. The replica classes are validated and
/// ignored, because there are no such clients.
pub(super) fn output_limits(text: &str, current: [OutputLimit; 2]) -> Result<[OutputLimit; 2], BadValue> {
    let words: Vec<&str> = text.split_ascii_whitespace().collect();
    if words.is_empty() || !words.len().is_multiple_of(4) {
        return invalid("Wrong number of arguments in buffer limit configuration.");
    }
    let [mut normal, mut pubsub] = current;
    for [class, hard, soft, seconds] in words.as_chunks().0 {
        let class = class.to_ascii_lowercase();
        if !matches!(class.as_str(), "normal" | "slave" | "replica" | "pubsub") {
            return invalid("Invalid client class specified in buffer limit configuration.");
        }
        let (Some(hard_bytes), Some(soft_bytes), Ok(soft_seconds)) =
            (parse_bytes(hard), parse_bytes(soft), seconds.parse())
        else {
            return invalid("Error in hard, soft or soft_seconds setting in buffer limit configuration.");
        };
        let limit = OutputLimit { hard_bytes, soft_bytes, soft_seconds };
        match class.as_str() {
            "normal" => normal = limit,
            "pubsub" => pubsub = limit,
            _ => {}
        }
    }
    Ok([normal, pubsub])
}

pub(super) fn print_output_limits([normal, pubsub]: [OutputLimit; 2]) -> String {
    let print = |limit: OutputLimit| format!("{} {} {}", limit.hard_bytes, limit.soft_bytes, limit.soft_seconds);
    format!("normal {} slave 0 0 0 pubsub {}", print(normal), print(pubsub))
}

pub(super) fn event_classes(text: &str) -> Result<EventClasses, BadValue> {
    let classes = EventClasses::parse(text);
    classes.map_or_else(|| invalid("Invalid event class character. Use 'Ag$lshzxeKEtmdn'."), Ok)
}

/// A single word, which INFO can show on one line.
pub(super) fn word(text: &str) -> Result<String, BadValue> {
    if text.is_empty() || text.chars().any(|c| c.is_control() || c.is_whitespace()) {
        return invalid("argument must be one word");
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const INT_MAX: u64 = i32::MAX as u64;

    #[test]
    fn durability_levels() {
        assert_eq!(durability("sync"), Ok(Durability::Sync));
        assert_eq!(durability("NONE"), Ok(Durability::None));
        assert_eq!(durability("interval"), Ok(Durability::Interval(Duration::from_secs(1))));
        assert_eq!(durability("interval:250"), Ok(Durability::Interval(Duration::from_millis(250))));
        assert_eq!(durability("interval:250ms"), Ok(Durability::Interval(Duration::from_millis(250))));
        assert_eq!(durability("interval:2s"), Ok(Durability::Interval(Duration::from_secs(2))));
        for text in ["", "interval:", "interval:0", "interval:3600001", "always", "interval:-1"] {
            assert!(durability(text).is_err(), "{text}");
        }
        for level in [Durability::Sync, Durability::None, Durability::Interval(Duration::from_millis(7))] {
            assert_eq!(durability(&print_durability(level)), Ok(level));
        }
    }

    #[test]
    fn numbers_are_range_checked() {
        assert_eq!(integer("5", 1, 9), Ok(5));
        assert_eq!(integer("0", 1, 9).unwrap_err().0, "argument must be between 1 and 9 inclusive");
        assert_eq!(integer("-4", 1, 9).unwrap_err().0, "argument must be between 1 and 9 inclusive");
        assert_eq!(integer("x", 1, 9).unwrap_err().0, "argument couldn't be parsed into an integer");
        assert_eq!(bytes("1gb", 0, u64::MAX), Ok(1 << 30));
        assert_eq!(permission("770"), Ok(0o770));
        assert_eq!(permission("0o700"), Ok(0o700));
        assert!(permission("778").is_err());
        assert!(permission("7777").is_err());
    }

    #[test]
    fn durations_accept_optional_units() {
        for (text, expected) in [("30", 30), ("30s", 30), ("5m", 300), ("2 h", 7200), ("1d", 86_400), ("0", 0)] {
            assert_eq!(seconds(text, INT_MAX), Ok(expected), "{text}");
        }
        for text in ["", "s", "30x", "1.5s", "-1s", "500ms", "9999999h"] {
            assert!(seconds(text, INT_MAX).is_err(), "{text}");
        }
    }

    #[test]
    fn tilde_expands_to_the_home_directory() {
        let home = std::env::home_dir().unwrap();
        assert_eq!(path("~/data").unwrap(), home.join("data"));
        assert_eq!(path("~").unwrap(), home);
        assert_eq!(path("/a/~/b").unwrap(), Path::new("/a/~/b"));
        assert!(path("~somebody/data").is_err());
    }

    #[test]
    fn output_limits_are_parsed_per_class() {
        let none = OutputLimit { hard_bytes: 0, soft_bytes: 0, soft_seconds: 0 };
        let set = output_limits("normal 1mb 1kb 5 pubsub 1 2 3", [none; 2]).unwrap();
        let normal = OutputLimit { hard_bytes: 1 << 20, soft_bytes: 1 << 10, soft_seconds: 5 };
        assert_eq!(set, [normal, OutputLimit { hard_bytes: 1, soft_bytes: 2, soft_seconds: 3 }]);
        assert_eq!(output_limits(&print_output_limits(set), [none; 2]), Ok(set));
        assert!(output_limits("normal 1 2", [none; 2]).is_err());
        assert!(output_limits("odd 1 2 3", [none; 2]).is_err());
        assert!(output_limits("normal x 2 3", [none; 2]).is_err());
    }
}
