//! Redis settings that have no effect here, except for `stream-node-max-*`. Clients and operators
//! still set and read them, so each accepts the values that Redis accepts and reports them back.
//!
//! A row in `table.rs` takes precedence over one here, so implementing a setting only needs a new
//! row there.

use super::settings::Settings;
use super::values;
use super::values::BadValue;

/// The values that Redis accepts for a setting.
#[derive(Clone, Copy, Debug)]
enum ValueKind {
    YesNo,
    Number(i64, i64),
    Bytes,
    Text,
    OneOf(&'static [&'static str]),
    /// Pairs of seconds and changes; may be empty.
    SavePoints,
    /// Has a syntax of its own; the function returns the value as Redis shows it.
    Parsed(fn(&str) -> Result<String, BadValue>),
    /// Immutable in Redis too.
    Fixed,
}

pub struct RedisSetting {
    pub name: &'static str,
    default: &'static str,
    kind: ValueKind,
}

const fn row(name: &'static str, default: &'static str, kind: ValueKind) -> RedisSetting {
    RedisSetting { name, default, kind }
}

use ValueKind::{Bytes, Fixed, Number, OneOf, Parsed, SavePoints, Text, YesNo};

const INT: ValueKind = Number(0, i32::MAX as i64);
const ANY_INT: ValueKind = Number(i32::MIN as i64, i32::MAX as i64);
const LONG: ValueKind = Number(0, i64::MAX);
const PORT: ValueKind = Number(0, 65_535);

/// The settings of Redis 7.4, except those in `table.rs`.
#[rustfmt::skip]
pub static REDIS_SETTINGS: &[RedisSetting] = &[
    row("active-defrag-cycle-max", "25", Number(1, 99)),
    row("active-defrag-cycle-min", "1", Number(1, 99)),
    row("active-defrag-ignore-bytes", "104857600", Bytes),
    row("active-defrag-max-scan-fields", "1000", Number(1, i64::MAX)),
    row("active-defrag-threshold-lower", "10", Number(0, 1000)),
    row("active-defrag-threshold-upper", "100", Number(0, 1000)),
    row("active-expire-effort", "1", Number(1, 10)),
    row("activedefrag", "no", YesNo),
    row("activerehashing", "yes", YesNo),
    row("always-show-logo", "no", Fixed),
    row("aof-disable-auto-gc", "no", YesNo),
    row("aof-load-truncated", "yes", YesNo),
    row("aof-rewrite-incremental-fsync", "yes", YesNo),
    row("aof-timestamp-enabled", "no", YesNo),
    row("aof-use-rdb-preamble", "yes", YesNo),
    row("aof_rewrite_cpulist", "", Fixed),
    row("appenddirname", "appendonlydir", Fixed),
    row("appendfilename", "appendonly.aof", Fixed),
    row("auto-aof-rewrite-min-size", "67108864", Bytes),
    row("auto-aof-rewrite-percentage", "100", INT),
    row("bgsave_cpulist", "", Fixed),
    row("bind-source-addr", "", Text),
    row("bio_cpulist", "", Fixed),
    row("cluster-allow-pubsubshard-when-down", "yes", YesNo),
    row("cluster-allow-reads-when-down", "no", YesNo),
    row("cluster-allow-replica-migration", "yes", YesNo),
    row("cluster-announce-bus-port", "0", PORT),
    row("cluster-announce-hostname", "", Text),
    row("cluster-announce-human-nodename", "", Text),
    row("cluster-announce-ip", "", Text),
    row("cluster-announce-port", "0", PORT),
    row("cluster-announce-tls-port", "0", PORT),
    row("cluster-config-file", "nodes.conf", Fixed),
    row("cluster-enabled", "no", Fixed),
    row("cluster-link-sendbuf-limit", "0", Bytes),
    row("cluster-migration-barrier", "1", INT),
    row("cluster-node-timeout", "15000", LONG),
    row("cluster-preferred-endpoint-type", "ip", OneOf(&["ip", "hostname", "unknown-endpoint"])),
    row("cluster-replica-no-failover", "no", YesNo),
    row("cluster-replica-validity-factor", "10", INT),
    row("cluster-require-full-coverage", "yes", YesNo),
    row("crash-log-enabled", "yes", YesNo),
    row("crash-memcheck-enabled", "yes", YesNo),
    row("daemonize", "no", Fixed),
    row("dbfilename", "dump.rdb", Fixed),
    row("disable-thp", "yes", Fixed),
    row("dynamic-hz", "yes", YesNo),
    row("enable-module-command", "no", Fixed),
    row("enable-protected-configs", "no", Fixed),
    row("hash-max-listpack-entries", "512", LONG),
    row("hash-max-listpack-value", "64", LONG),
    row("hide-user-data-from-log", "no", YesNo),
    row("hll-sparse-max-bytes", "3000", LONG),
    row("hz", "10", INT),
    row("ignore-warnings", "", Text),
    row("io-threads", "1", Fixed),
    row("io-threads-do-reads", "no", Fixed),
    row("jemalloc-bg-thread", "yes", YesNo),
    row("latency-tracking", "yes", YesNo),
    row("latency-tracking-info-percentiles", "50 99 99.9", Parsed(percentiles)),
    row("lazyfree-lazy-eviction", "no", YesNo),
    row("lazyfree-lazy-expire", "no", YesNo),
    row("lazyfree-lazy-server-del", "no", YesNo),
    row("lazyfree-lazy-user-del", "no", YesNo),
    row("lazyfree-lazy-user-flush", "no", YesNo),
    row("lfu-decay-time", "1", INT),
    row("lfu-log-factor", "10", INT),
    row("list-compress-depth", "0", INT),
    row("list-max-listpack-size", "-2", ANY_INT),
    row("locale-collate", "", Text),
    row("logfile", "", Fixed),
    row("max-new-connections-per-cycle", "10", Number(1, 1000)),
    row("max-new-tls-connections-per-cycle", "1", Number(1, 1000)),
    row("maxmemory-clients", "0", Parsed(bytes_or_percent)),
    row("maxmemory-eviction-tenacity", "10", Number(0, 100)),
    row("maxmemory-samples", "5", Number(1, 64)),
    row("min-replicas-max-lag", "10", INT),
    row("no-appendfsync-on-rewrite", "no", YesNo),
    row("oom-score-adj", "no", OneOf(&["no", "yes", "relative", "absolute"])),
    row("oom-score-adj-values", "0 200 800", Parsed(oom_scores)),
    row("pidfile", "", Fixed),
    row("proc-title-template", "{title} {listen-addr} {server-mode}", Text),
    row("propagation-error-behavior", "ignore", OneOf(&["ignore", "panic", "panic-on-replicas"])),
    row("rdb-del-sync-files", "no", YesNo),
    row("rdb-save-incremental-fsync", "yes", YesNo),
    row("rdbchecksum", "yes", Fixed),
    row("rdbcompression", "yes", YesNo),
    row("repl-backlog-size", "1048576", Bytes),
    row("repl-backlog-ttl", "3600", LONG),
    row("repl-disable-tcp-nodelay", "no", YesNo),
    row("repl-diskless-load", "disabled", OneOf(&["disabled", "on-empty-db", "swapdb"])),
    row("repl-diskless-sync", "yes", YesNo),
    row("repl-diskless-sync-delay", "5", INT),
    row("repl-diskless-sync-max-replicas", "0", INT),
    row("repl-ping-replica-period", "10", Number(1, i32::MAX as i64)),
    row("repl-timeout", "60", Number(1, i32::MAX as i64)),
    row("replica-announce-ip", "", Text),
    row("replica-announce-port", "0", PORT),
    row("replica-announced", "yes", YesNo),
    row("replica-ignore-disk-write-errors", "no", YesNo),
    row("replica-ignore-maxmemory", "yes", YesNo),
    row("replica-lazy-flush", "no", YesNo),
    row("replica-priority", "100", INT),
    row("replica-read-only", "yes", YesNo),
    row("replica-serve-stale-data", "yes", YesNo),
    row("replicaof", "", Fixed),
    row("sanitize-dump-payload", "no", OneOf(&["no", "yes", "clients"])),
    row("save", "", SavePoints),
    row("server_cpulist", "", Fixed),
    row("set-max-intset-entries", "512", LONG),
    row("set-max-listpack-entries", "128", LONG),
    row("set-max-listpack-value", "64", LONG),
    row("set-proc-title", "yes", Fixed),
    row("shutdown-on-sigint", "default", Parsed(shutdown_flags)),
    row("shutdown-on-sigterm", "default", Parsed(shutdown_flags)),
    row("socket-mark-id", "0", Fixed),
    row("stop-writes-on-bgsave-error", "yes", YesNo),
    row("stream-node-max-bytes", "4096", Bytes),
    row("stream-node-max-entries", "100", LONG),
    row("supervised", "no", Fixed),
    row("syslog-enabled", "no", Fixed),
    row("syslog-facility", "local0", Fixed),
    row("syslog-ident", "redis", Fixed),
    row("tls-auth-clients", "no", OneOf(&["no", "yes", "optional"])),
    row("tls-ca-cert-dir", "", Fixed),
    row("tls-ciphers", "", Fixed),
    row("tls-ciphersuites", "", Fixed),
    row("tls-client-key-file-pass", "", Fixed),
    row("tls-cluster", "no", Fixed),
    row("tls-dh-params-file", "", Fixed),
    row("tls-key-file-pass", "", Fixed),
    row("tls-port", "0", Fixed),
    row("tls-prefer-server-ciphers", "no", Fixed),
    row("tls-session-cache-size", "20480", INT),
    row("tls-session-cache-timeout", "300", INT),
    row("tls-session-caching", "yes", YesNo),
    row("zset-max-listpack-entries", "128", LONG),
    row("zset-max-listpack-value", "64", LONG),
];

/// Redis's aliases, as pairs of alias and canonical name.
#[rustfmt::skip]
pub static REDIS_ALIASES: &[(&str, &str)] = &[
    ("aof-rewrite-cpulist", "aof_rewrite_cpulist"),
    ("bgsave-cpulist", "bgsave_cpulist"),
    ("bio-cpulist", "bio_cpulist"),
    ("cluster-slave-no-failover", "cluster-replica-no-failover"),
    ("cluster-slave-validity-factor", "cluster-replica-validity-factor"),
    ("hash-max-ziplist-entries", "hash-max-listpack-entries"),
    ("hash-max-ziplist-value", "hash-max-listpack-value"),
    ("list-max-ziplist-size", "list-max-listpack-size"),
    ("lua-time-limit", "busy-reply-threshold"),
    ("min-slaves-max-lag", "min-replicas-max-lag"),
    ("min-slaves-to-write", "min-replicas-to-write"),
    ("repl-ping-slave-period", "repl-ping-replica-period"),
    ("server-cpulist", "server_cpulist"),
    ("slave-announce-ip", "replica-announce-ip"),
    ("slave-announce-port", "replica-announce-port"),
    ("slave-ignore-maxmemory", "replica-ignore-maxmemory"),
    ("slave-lazy-flush", "replica-lazy-flush"),
    ("slave-priority", "replica-priority"),
    ("slave-read-only", "replica-read-only"),
    ("slave-serve-stale-data", "replica-serve-stale-data"),
    ("slaveof", "replicaof"),
    ("zset-max-ziplist-entries", "zset-max-listpack-entries"),
    ("zset-max-ziplist-value", "zset-max-listpack-value"),
];

impl RedisSetting {
    pub fn get(&self, settings: &Settings) -> String {
        // An audit must learn what is enforced, whatever was set.
        if self.name == "tls-auth-clients" {
            return values::print_yes_no(settings.tls_ca_cert_file.is_some());
        }
        settings.redis.get(self.name).cloned().unwrap_or_else(|| self.default.to_owned())
    }

    pub fn set(&self, settings: &mut Settings, value: &str) -> Result<(), BadValue> {
        let value = self.normalize(value)?;
        settings.redis.insert(self.name, value);
        Ok(())
    }

    /// Validates a value and returns it in the form that Redis reports.
    fn normalize(&self, value: &str) -> Result<String, BadValue> {
        match self.kind {
            YesNo => match value.to_ascii_lowercase().as_str() {
                value @ ("yes" | "no") => Ok(value.to_owned()),
                _ => Err(BadValue("argument must be 'yes' or 'no'".to_owned())),
            },
            Number(min, max) => values::signed(value, min, max).map(|n| n.to_string()),
            Bytes => values::bytes(value, 0, u64::MAX).map(|n| n.to_string()),
            Text => Ok(value.to_owned()),
            OneOf(names) => values::one_of(value, names).map(str::to_owned),
            Parsed(parse) => parse(value),
            SavePoints => {
                let words: Vec<&str> = value.split_ascii_whitespace().collect();
                let are_numbers = words.iter().all(|word| word.parse::<u32>().is_ok());
                if are_numbers && words.len().is_multiple_of(2) {
                    Ok(words.join(" "))
                } else {
                    Err(BadValue("Invalid save parameters".to_owned()))
                }
            }
            Fixed => Err(BadValue(super::IMMUTABLE.to_owned())),
        }
    }
}

fn invalid(reason: &str) -> Result<String, BadValue> {
    Err(BadValue(reason.to_owned()))
}

fn percentiles(value: &str) -> Result<String, BadValue> {
    let mut normalized = Vec::new();
    for word in value.split(' ').filter(|_| !value.is_empty()) {
        match word.parse::<f64>() {
            Ok(percentile) if (0.0..=100.0).contains(&percentile) => normalized.push(percentile.to_string()),
            Ok(_) => return invalid("latency-tracking-info-percentiles parameters should sit between [0.0,100.0]"),
            Err(_) => return invalid("Invalid latency-tracking-info-percentiles parameters"),
        }
    }
    Ok(normalized.join(" "))
}

fn bytes_or_percent(value: &str) -> Result<String, BadValue> {
    match (value.strip_suffix('%').map(str::parse::<u64>), values::bytes(value, 0, u64::MAX)) {
        (Some(Ok(percent @ ..=100)), _) => Ok(format!("{percent}%")),
        (Some(Ok(_)), _) => invalid("percentage argument must be less or equal to 100"),
        (_, Ok(bytes)) => Ok(bytes.to_string()),
        (_, Err(_)) => invalid("argument must be a memory or percent value"),
    }
}

fn oom_scores(value: &str) -> Result<String, BadValue> {
    if value.split(' ').count() != 3 {
        return invalid("wrong number of arguments");
    }
    if value.split(' ').any(|word| values::signed(word, -2000, 2000).is_err()) {
        return invalid("Invalid oom-score-adj-values, elements must be between -2000 and 2000.");
    }
    Ok(value.to_owned())
}

fn shutdown_flags(value: &str) -> Result<String, BadValue> {
    const FLAGS: [&str; 5] = ["default", "save", "nosave", "now", "force"];
    let given = value.split(' ').map(|word| values::one_of(word, &FLAGS)).collect::<Result<Vec<_>, _>>()?;
    if given.contains(&"save") && given.contains(&"nosave") {
        return invalid("shutdown options SAVE and NOSAVE can't be used simultaneously");
    }
    let normalized: Vec<&str> = FLAGS.into_iter().skip(1).filter(|flag| given.contains(flag)).collect();
    Ok(if normalized.is_empty() { "default".to_owned() } else { normalized.join(" ") })
}

/// Advice on what to write instead of a `redis.conf` directive. `None` if Redis has no such setting
/// either.
pub fn hint(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    Some(match name.as_str() {
        "appendfsync" => "use `durability`: \"sync\" for always, \"interval:1000\" for everysec, \"none\" for no",
        "loglevel" => "use `log-level`: error, warn, info, debug or trace",
        "min-replicas-to-write" | "min-slaves-to-write" => super::NO_REPLICAS,
        "save" | "appendonly" | "dbfilename" | "appendfilename" | "appenddirname" => {
            "leave it out: every write goes to the write-ahead log, and `durability` sets when it is acknowledged"
        }
        "logfile" | "syslog-enabled" => "leave it out: logs go to standard error, which systemd collects",
        "daemonize" | "supervised" | "pidfile" => {
            "leave it out: the server runs in the foreground, under systemd or your shell"
        }
        "tls-auth-clients" => "leave it out: clients need a certificate exactly if `tls-ca-cert-file` is set",
        "tls-port" => "leave it out: `tls = \"yes\"` or \"optional\" enables TLS on the normal port",
        "replicaof" | "slaveof" => "leave it out, and send the command REPLICAOF once: the server remembers it",
        "databases" => "leave it out: there are always 16",
        "include" | "loadmodule" | "rename-command" => "leave it out: it is not supported",
        name => {
            // Every start asks for every name.
            let is_same = |other: &str| other.len() == name.len() && other.replace('_', "-") == name;
            let is_redis_setting = REDIS_SETTINGS.iter().any(|setting| is_same(setting.name))
                || REDIS_ALIASES.iter().any(|(other, _)| is_same(other));
            return is_redis_setting.then_some("leave it out: this Redis setting has no effect here");
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_redis_setting_accepts_its_default() {
        for setting in REDIS_SETTINGS.iter().filter(|setting| !matches!(setting.kind, Fixed)) {
            let mut settings = Settings::default();
            let value = setting.get(&settings);
            setting.set(&mut settings, &value).unwrap_or_else(|error| panic!("{}: {error}", setting.name));
            assert_eq!(setting.get(&settings), value, "{}", setting.name);
        }
        for (_, name) in REDIS_ALIASES {
            assert!(super::super::find_parameter(name).is_some(), "{name}");
        }
    }

    #[test]
    fn values_are_normalized_as_in_redis() {
        let set = |name: &str, value: &str| {
            let mut settings = Settings::default();
            let setting = REDIS_SETTINGS.iter().find(|setting| setting.name == name).unwrap();
            setting.set(&mut settings, value).map(|()| setting.get(&settings)).map_err(|error| error.0)
        };
        assert_eq!(set("repl-backlog-size", "1mb"), Ok("1048576".to_owned()));
        assert_eq!(set("activerehashing", "NO"), Ok("no".to_owned()));
        assert_eq!(set("save", "900 1  300 10"), Ok("900 1 300 10".to_owned()));
        assert_eq!(set("list-max-listpack-size", "-5"), Ok("-5".to_owned()));
        assert!(set("save", "900").is_err() && set("activerehashing", "maybe").is_err() && set("hz", "x").is_err());
        assert!(set("oom-score-adj", "any").unwrap_err().contains("relative"));
        assert!(set("daemonize", "yes").is_err());
    }
}
