//! The table of settings. One row defines a setting's flag, environment variable, file key and
//! CONFIG GET/SET parameter.

use std::time::Duration;

use corering_engine::options::{MEMORY_MIN, MEMTABLE_BYTES};

use super::settings::Settings;
use super::values;
use super::values::BadValue;

/// When a setting can be changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mutability {
    /// Only at startup.
    AtStart,
    /// Also by CONFIG SET, with immediate effect.
    AtRuntime,
    /// Never: it reports a fact about this server to Redis clients.
    Fixed,
    /// By CONFIG SET only: the Redis name of a setting that has another name here.
    Alias,
}

pub struct Setting {
    pub name: &'static str,
    /// The name in earlier releases, which is still accepted everywhere.
    pub former_name: Option<&'static str>,
    /// The placeholder for the value in `--help`.
    pub value_name: &'static str,
    pub help: &'static str,
    pub mutability: Mutability,
    /// The setting accepts several values.
    pub is_list: bool,
    pub set: fn(&mut Settings, &str) -> Result<(), BadValue>,
    pub get: fn(&Settings) -> String,
}

impl Setting {
    /// The name, and the former name if there is one.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        std::iter::once(self.name).chain(self.former_name)
    }

    /// Whether the value is free text, in which every character counts.
    pub(super) fn is_text(&self) -> bool {
        self.is_list || matches!(self.value_name, "PASSWORD" | "DIR" | "FILE" | "PATH" | "NAME" | "VERSION" | "HOST")
    }
}

/// Finds a setting by name. Ignores case, and accepts `_` for `-`.
pub fn find(name: &str) -> Option<&'static Setting> {
    let same = |a: u8, b: u8| a.eq_ignore_ascii_case(&b) || (a == b'_' && b == b'-');
    let matches = |known: &str| known.len() == name.len() && name.bytes().zip(known.bytes()).all(|(a, b)| same(a, b));
    SETTINGS.iter().find(|setting| matches(setting.name) || setting.former_name.is_some_and(matches))
}

/// Clears the values of a list setting. Does nothing for other settings.
pub fn clear(setting: &Setting, settings: &mut Settings) {
    match setting.name {
        "bind" => settings.bind.clear(),
        "user" => settings.users.clear(),
        _ => {}
    }
}

const MIB: u64 = 1 << 20;
/// The largest value that Redis accepts for an `int` setting.
const INT_MAX: u64 = i32::MAX as u64;

const fn row(
    name: &'static str,
    value_name: &'static str,
    help: &'static str,
    mutability: Mutability,
    set: fn(&mut Settings, &str) -> Result<(), BadValue>,
    get: fn(&Settings) -> String,
) -> Setting {
    Setting { name, former_name: None, value_name, help, mutability, is_list: false, set, get }
}

use Mutability::{Alias, AtRuntime, AtStart, Fixed};

#[rustfmt::skip]
pub static SETTINGS: &[Setting] = &[
    row("dir", "DIR", "Data directory [default: ./corering-data]", AtStart,
        |s, v| { s.dir = values::path(v)?; Ok(()) }, |s| s.dir.display().to_string()),
    Setting { is_list: true, ..row("bind", "ADDR", "Address to listen on; may be repeated. A leading dash, as in -::1, skips the address if it is unavailable [default: 127.0.0.1]", AtStart,
        |s, v| { s.bind.extend(v.split([' ', ',']).filter(|v| !v.is_empty()).map(str::to_owned)); Ok(()) },
        |s| s.bind.join(" ")) },
    row("port", "N", "TCP port; 0 picks a free port and logs it [default: 6380]", AtStart,
        |s, v| { s.port = values::integer(v, 0, 65535)? as u16; Ok(()) }, |s| s.port.to_string()),
    row("port-file", "FILE", "Write the port number to this file once the server is ready", AtStart,
        |s, v| { s.port_file = values::optional_path(v)?; Ok(()) }, |s| values::print_optional_path(&s.port_file)),
    row("metrics", "ADDR:PORT", "Serve Prometheus metrics on this address, at /metrics, without authentication [default: none]", AtStart,
        |s, v| { s.metrics = values::optional_address(v)?; Ok(()) }, |s| s.metrics.map(|a| a.to_string()).unwrap_or_default()),
    row("console", "ADDR:PORT", "Serve the read-only web console on this address, with the server's users and TLS settings [default: none]", AtStart,
        |s, v| { s.console = values::optional_address(v)?; Ok(()) }, |s| s.console.map(|a| a.to_string()).unwrap_or_default()),
    row("tls", "MODE", "TLS for TCP clients: no, optional, or yes (required) [default: no]", AtRuntime,
        |s, v| { s.tls = values::tls_mode(v)?; Ok(()) }, |s| values::print_tls_mode(s.tls)),
    row("tls-cert-file", "FILE", "Server certificate and its chain, in PEM format", AtRuntime,
        |s, v| { s.tls_cert_file = values::optional_path(v)?; Ok(()) }, |s| values::print_optional_path(&s.tls_cert_file)),
    row("tls-key-file", "FILE", "Private key of the server certificate, in PEM format", AtRuntime,
        |s, v| { s.tls_key_file = values::optional_path(v)?; Ok(()) }, |s| values::print_optional_path(&s.tls_key_file)),
    row("tls-ca-cert-file", "FILE", "Require client certificates signed by a CA in this file", AtRuntime,
        |s, v| { s.tls_ca_cert_file = values::optional_path(v)?; Ok(()) }, |s| values::print_optional_path(&s.tls_ca_cert_file)),
    row("tls-protocols", "VERSIONS", "TLS versions that clients may use: TLSv1.2, TLSv1.3 or both [default: both]", AtRuntime,
        |s, v| { s.tls_version = values::tls_version(v)?; Ok(()) }, |s| values::print_tls_version(s.tls_version)),
    row("unixsocket", "PATH", "Also listen on this Unix socket", AtStart,
        |s, v| { s.unixsocket = values::optional_path(v)?; Ok(()) }, |s| values::print_optional_path(&s.unixsocket)),
    row("unixsocketperm", "OCTAL", "Permissions of the Unix socket [default: 700]", AtStart,
        |s, v| { s.unixsocketperm = values::permission(v)?; Ok(()) }, |s| format!("{:o}", s.unixsocketperm)),
    row("tcp-backlog", "N", "Maximum number of connections waiting to be accepted [default: 511]", AtStart,
        |s, v| { s.tcp_backlog = values::integer(v, 1, INT_MAX)? as u32; Ok(()) }, |s| s.tcp_backlog.to_string()),
    row("shards", "N", "Number of shards, each with its own core and write-ahead log [default: one per processor; an existing database keeps its count]", AtStart,
        |s, v| { s.shards = Some(values::integer(v, 1, 1024)? as u16); Ok(()) },
        |s| s.shards.map(|n| n.to_string()).unwrap_or_default()),
    row("durability", "LEVEL", "When a write is acknowledged: sync, interval[:MS] or none [default: sync]", AtRuntime,
        |s, v| { s.durability = values::durability(v)?; Ok(()) }, |s| values::print_durability(s.durability)),
    row("memory", "BYTES", "Memory budget of all shards; writes stall when it is used up [default: half of the machine's memory or of the cgroup limit]", AtStart,
        |s, v| { s.memory = Some(values::bytes(v, MEMORY_MIN, 1 << 50)?); Ok(()) }, |s| s.memory.map(|n| n.to_string()).unwrap_or_default()),
    row("maxmemory", "BYTES", "Limit on the stored size of all databases that have no CACHE.LIMIT, or 0 for none; it may exceed memory. Its environment variable is CORERING_MAXMEMORY_BYTES [default: 0]", AtRuntime,
        |s, v| { s.maxmemory = values::bytes(v, 0, u64::MAX)?; Ok(()) }, |s| s.maxmemory.to_string()),
    row("maxmemory-policy", "POLICY", "What happens at maxmemory: noeviction, volatile-ttl, or allkeys- or volatile- followed by lru, lfu, lrm or random [default: noeviction]", AtRuntime,
        |s, v| { s.maxmemory_policy = values::eviction_policy(v)?; Ok(()) }, |s| s.maxmemory_policy.to_string()),
    row("memtable-bytes", "BYTES", "Memtable size per shard at which it is flushed to an SSTable; up to six times as much may be in use [default: 64mb, or less to fit in `memory`]", AtStart,
        |s, v| { s.memtable_bytes = Some(values::bytes(v, 64 << 10, 1 << 40)?); Ok(()) },
        |s| s.memtable_bytes.unwrap_or(MEMTABLE_BYTES).to_string()),
    row("segment-bytes", "BYTES", "Maximum size of a write-ahead log segment [default: 64mb]", AtStart,
        |s, v| { s.segment_bytes = values::bytes(v, 64 << 10, 4 << 30)?; Ok(()) }, |s| s.segment_bytes.to_string()),
    row("compression", "CODEC", "Compression of new SSTables: lz4, zstd (smaller, slower) or none [default: lz4]", AtStart,
        |s, v| { s.compression = values::compression(v)?; Ok(()) }, |s| s.compression.to_string()),
    row("skip-damaged-blocks", "YES|NO", "Let scans, counts, exports and backups omit the keys of a damaged block, instead of failing [default: no]", AtStart,
        |s, v| { s.skip_damaged_blocks = values::yes_no(v)?; Ok(()) }, |s| values::print_yes_no(s.skip_damaged_blocks)),
    row("verify-reads", "YES|NO", "Verify uncompressed blocks whenever they enter the block cache, instead of verifying them once and reading them in place [default: yes]", AtStart,
        |s, v| { s.verify_reads = values::yes_no(v)?; Ok(()) }, |s| values::print_yes_no(s.verify_reads)),
    row("encryption-key-file", "FILE", "File with the key for encryption at rest; without it, the systemd credential `corering.encryption-key` is used if there is one [default: none]", AtStart,
        |s, v| { s.encryption_key_file = values::optional_path(v)?; Ok(()) }, |s| values::print_optional_path(&s.encryption_key_file)),
    row("encryption-required", "YES|NO", "Refuse to start without a key for encryption at rest [default: no]", AtStart,
        |s, v| { s.encryption_required = values::yes_no(v)?; Ok(()) }, |s| values::print_yes_no(s.encryption_required)),
    row("history-bytes", "BYTES", "Log retained per shard for KEY.WATCH ... FROM, beyond what recovery needs [default: 0]", AtStart,
        |s, v| { s.history_bytes = values::bytes(v, 0, 1 << 40)?; Ok(()) }, |s| s.history_bytes.to_string()),
    row("keep-log", "DIR", "Archive every commit in this directory, for point-in-time recovery with `corering restore` [default: none]", AtStart,
        |s, v| { s.keep_log = values::optional_path(v)?; Ok(()) }, |s| values::print_optional_path(&s.keep_log)),
    row("save-to", "DIR", "Directory where SAVE and BGSAVE write a backup, as `corering backup` does [default: none; they write a checkpoint]", AtStart,
        |s, v| { s.save_to = values::optional_path(v)?; Ok(()) }, |s| values::print_optional_path(&s.save_to)),
    row("masteruser", "NAME", "User with which REPLICAOF signs in to its source [default: default]", AtRuntime,
        |s, v| { v.clone_into(&mut s.source.user); Ok(()) }, |s| s.source.user.clone()),
    row("masterauth", "PASSWORD", "Password of that user; prefer the file or the environment to a flag", AtRuntime,
        |s, v| { v.clone_into(&mut s.source.password); Ok(()) }, |s| s.source.password.clone()),
    row("tls-replication", "YES|NO", "REPLICAOF connects with TLS [default: no]", AtRuntime,
        |s, v| { s.source.uses_tls = values::yes_no(v)?; Ok(()) }, |s| values::print_yes_no(s.source.uses_tls)),
    row("tls-replication-ca-file", "FILE", "CA certificate of the source of REPLICAOF, or its own certificate [default: the system's CAs]", AtRuntime,
        |s, v| { s.source.ca_file = values::optional_path(v)?; Ok(()) }, |s| values::print_optional_path(&s.source.ca_file)),
    row("tls-client-cert-file", "FILE", "Client certificate for the source of REPLICAOF, in PEM format", AtRuntime,
        |s, v| { s.source.cert_file = values::optional_path(v)?; Ok(()) }, |s| values::print_optional_path(&s.source.cert_file)),
    row("tls-client-key-file", "FILE", "Private key of that certificate, in PEM format", AtRuntime,
        |s, v| { s.source.key_file = values::optional_path(v)?; Ok(()) }, |s| values::print_optional_path(&s.source.key_file)),
    row("replica-skip-unsupported", "YES|NO", "REPLICAOF leaves out the types and commands that this server lacks, instead of stopping [default: no]", AtRuntime,
        |s, v| { s.source.skips_unsupported = values::yes_no(v)?; Ok(()) }, |s| values::print_yes_no(s.source.skips_unsupported)),
    row("replica-allow-incomplete", "YES|NO", "REPLICAOF NO ONE completes a move that has stopped, without the source's later writes [default: no]", AtRuntime,
        |s, v| { s.source.allows_incomplete = values::yes_no(v)?; Ok(()) }, |s| values::print_yes_no(s.source.allows_incomplete)),
    row("export-for", "SERVER", "Who must load an exported RDB file if no format suits both, as with expiring hash fields: redis or valkey [default: redis]", AtRuntime,
        |s, v| { s.exports_for_valkey = values::one_of(v, &["redis", "valkey"])? == "valkey"; Ok(()) },
        |s| if s.exports_for_valkey { "valkey" } else { "redis" }.to_owned()),
    row("inbox-len", "N", "Maximum number of requests queued for one shard [default: 8192]", AtStart,
        |s, v| { s.inbox_len = values::integer(v, 2, 1 << 20)? as u32; Ok(()) }, |s| s.inbox_len.to_string()),
    row("pin-threads", "YES|NO", "Pin each shard's thread to a processor, which other programs should then not use [default: no]", AtStart,
        |s, v| { s.pin_threads = values::yes_no(v)?; Ok(()) }, |s| values::print_yes_no(s.pin_threads)),
    row("move-connections", "YES|NO", "Move connections between threads, to use as few threads as the load needs [default: yes]", AtRuntime,
        |s, v| { s.move_connections = values::yes_no(v)?; Ok(()) }, |s| values::print_yes_no(s.move_connections)),
    row("log-level", "LEVEL", "Log level: error, warn, info, debug or trace [default: info]", AtRuntime,
        |s, v| { s.log_level = values::log_level(v)?; Ok(()) }, |s| values::print_log_level(s.log_level)),
    row("log-format", "FORMAT", "Log format: text, json (ECS field names), or auto (text on a terminal, otherwise json) [default: auto]", AtStart,
        |s, v| { s.log_format = values::log_format(v)?; Ok(()) }, |s| values::print_log_format(s.log_format)),
    row("maxclients", "N", "Maximum number of client connections [default: 10000]", AtRuntime,
        |s, v| { s.maxclients = values::integer(v, 1, u64::from(u32::MAX))? as u32; Ok(()) }, |s| s.maxclients.to_string()),
    row("timeout", "SECONDS", "Disconnect a client after this idle time; 0 disables the timeout [default: 0]", AtRuntime,
        |s, v| { s.timeout = values::seconds(v, INT_MAX)? as u32; Ok(()) }, |s| s.timeout.to_string()),
    row("tcp-keepalive", "SECONDS", "Interval of TCP keepalive probes; 0 disables them [default: 300]", AtStart,
        |s, v| { s.tcp_keepalive = values::seconds(v, INT_MAX)? as u32; Ok(()) }, |s| s.tcp_keepalive.to_string()),
    row("proto-max-bulk-len", "BYTES", "Maximum length of one string in a request [default: 512mb]", AtRuntime,
        |s, v| { s.proto_max_bulk_len = values::bytes(v, MIB, i64::MAX as u64)?; Ok(()) }, |s| s.proto_max_bulk_len.to_string()),
    row("client-query-buffer-limit", "BYTES", "Maximum size of a request [default: a quarter of `memory` if that is set, else a sixth of the machine's memory or of the cgroup limit; from 64mb to 1gb]", AtRuntime,
        |s, v| { s.client_query_buffer_limit = Some(values::bytes(v, MIB, i64::MAX as u64)?); Ok(()) },
        |s| s.request_bytes_max().to_string()),
    row("client-output-buffer-limit", "LIMITS", "Limits on a client's pending replies: normal|pubsub HARD SOFT SECONDS ... [default: normal 256mb 64mb 60 pubsub 32mb 8mb 60]", AtRuntime,
        |s, v| {
            let limits = values::output_limits(v, [s.client_output_buffer_limit, s.pubsub_output_limit])?;
            [s.client_output_buffer_limit, s.pubsub_output_limit] = limits;
            Ok(())
        },
        |s| values::print_output_limits([s.client_output_buffer_limit, s.pubsub_output_limit])),
    row("reply-memory-max", "BYTES", "Maximum size of a reply that cannot be streamed, such as that of EXEC [default: a quarter of the machine's memory or of the cgroup limit; at least 64mb]", AtRuntime,
        |s, v| { s.reply_memory_max = values::bytes(v, MIB, i64::MAX as u64)?; Ok(()) }, |s| s.reply_memory_max.to_string()),
    row("notify-keyspace-events", "CLASSES", "Keyspace notifications to publish, as in Redis: K, E, g, $, x, A [default: none]", AtRuntime,
        |s, v| { s.notify_keyspace_events = values::event_classes(v)?; Ok(()) }, |s| s.notify_keyspace_events.to_string()),
    row("busy-reply-threshold", "MS", "Reply BUSY to other clients once a script has run this long; 0 disables it [default: 5000]", AtRuntime,
        |s, v| { s.busy_reply_threshold_ms = values::integer(v, 0, INT_MAX)?; Ok(()) }, |s| s.busy_reply_threshold_ms.to_string()),
    row("script-memory-max", "BYTES", "Memory limit of one script [default: 512mb]", AtRuntime,
        |s, v| { s.script_memory_max = values::bytes(v, 8 * MIB, 1 << 40)?; Ok(()) }, |s| s.script_memory_max.to_string()),
    row("requirepass", "PASSWORD", "Password that clients must send, or # followed by its SHA-256; prefer the file or the environment to a flag", AtRuntime,
        |s, v| { s.requirepass = values::password(v); Ok(()) }, |s| s.requirepass.clone()),
    Setting { is_list: true, ..row("user", "NAME RULE ...", "Define a user and its permissions, with the rules of ACL SETUSER; may be repeated", AtStart,
        |s, v| { s.users.extend(v.lines().map(values::user)); Ok(()) }, |s| s.users.join("\n")) },
    row("aclfile", "FILE", "Load users from this file; ACL SAVE writes to it", AtStart,
        |s, v| { s.aclfile = values::optional_path(v)?; Ok(()) }, |s| values::print_optional_path(&s.aclfile)),
    row("acl-pubsub-default", "CHANNELS", "Channels that a new user may access: resetchannels (none) or allchannels [default: resetchannels]", AtRuntime,
        |s, v| { s.default_channels = values::default_channels(v)?; Ok(()) }, |s| values::print_default_channels(s.default_channels)),
    row("acllog-max-len", "N", "Maximum number of entries in ACL LOG [default: 128]", AtRuntime,
        |s, v| { s.acllog_max_len = values::integer(v, 0, INT_MAX)?; Ok(()) }, |s| s.acllog_max_len.to_string()),
    row("tls-auth-clients-user", "CN|off", "With CN, authenticate a client as the user named by its certificate's common name [default: off]", AtRuntime,
        |s, v| { s.users_by_certificate = values::users_by_certificate(v)?; Ok(()) },
        |s| if s.users_by_certificate { "CN" } else { "off" }.to_owned()),
    row("protected-mode", "YES|NO", "If no password is set, accept only clients on this host, regardless of `bind` [default: yes]", AtRuntime,
        |s, v| { s.protected_mode = values::yes_no(v)?; Ok(()) }, |s| values::print_yes_no(s.protected_mode)),
    row("slowlog-log-slower-than", "MICROSECONDS", "Record commands slower than this in SLOWLOG; -1 disables it [default: 10000]", AtRuntime,
        |s, v| { s.slowlog_log_slower_than_us = values::signed(v, -1, i64::MAX)?; Ok(()) }, |s| s.slowlog_log_slower_than_us.to_string()),
    row("slowlog-max-len", "N", "Maximum number of entries in SLOWLOG [default: 128]", AtRuntime,
        |s, v| { s.slowlog_max_len = values::integer(v, 0, INT_MAX)?; Ok(()) }, |s| s.slowlog_max_len.to_string()),
    row("enable-debug-command", "WHO", "Allow the DEBUG command, for testing applications: no, local (clients on this host) or yes [default: no]", AtStart,
        |s, v| { s.debug_command = values::debug_command(v)?; Ok(()) }, |s| values::print_debug_command(s.debug_command)),
    row("tracking-table-max-keys", "N", "Maximum number of keys tracked for CLIENT TRACKING; 0 means no limit [default: 1000000]", AtRuntime,
        |s, v| { s.tracking_table_max_keys = values::integer(v, 0, i64::MAX as u64)?; Ok(()) }, |s| s.tracking_table_max_keys.to_string()),
    row("latency-monitor-threshold", "MS", "Report commands slower than this in LATENCY; 0 disables it [default: 0]", AtRuntime,
        |s, v| { s.latency_monitor_threshold_ms = values::integer(v, 0, i64::MAX as u64)?; Ok(()) }, |s| s.latency_monitor_threshold_ms.to_string()),
    row("redis-version", "VERSION", "Redis version reported to clients [default: 7.4.0]", AtStart,
        |s, v| { s.redis_version = values::word(v)?; Ok(()) }, |s| s.redis_version.clone()),
    row("server-name", "NAME", "Server name reported in INFO [default: corering]", AtStart,
        |s, v| { s.server_name = values::word(v)?; Ok(()) }, |s| s.server_name.clone()),
    row("server-version", "VERSION", "Server version reported in INFO [default: this program's]", AtStart,
        |s, v| { s.server_version = values::word(v)?; Ok(()) }, |s| s.server_version.clone()),
    row("shutdown-timeout", "SECONDS", "How long a shutdown waits for clients to read their pending replies [default: 10]", AtRuntime,
        |s, v| { s.shutdown_timeout = Duration::from_secs(values::seconds(v, INT_MAX)?); Ok(()) },
        |s| s.shutdown_timeout.as_secs().to_string()),
    row("join", "ADDRESS:PORT/SECRET", "Join a cluster with this invitation; ignored if the directory already belongs to a node. With `cluster-secret-file`, ADDRESS:PORT is enough", AtStart,
        |s, v| { s.join = Some(v.to_owned()).filter(|v| !v.is_empty()); Ok(()) }, |s| s.join.clone().unwrap_or_default()),
    row("cluster-port", "N", "Port for connections from other cluster nodes; 0 means the client port plus 10000 [default: 0]", AtStart,
        |s, v| { s.cluster_port = Some(values::integer(v, 0, 65535)? as u16).filter(|n| *n > 0); Ok(()) },
        |s| s.cluster_port.unwrap_or(0).to_string()),
    row("slot-port", "N", "Port of a cluster node for Redis Cluster clients, which then go straight to each group's leader; 0 means none [default: 0]", AtStart,
        |s, v| { s.slot_port = Some(values::integer(v, 0, 65535)? as u16).filter(|n| *n > 0); Ok(()) },
        |s| s.slot_port.unwrap_or(0).to_string()),
    row("announce", "HOST", "Host at which other nodes and their clients reach this node [default: the first address of `bind`]", AtStart,
        |s, v| { s.announce = Some(v.to_owned()).filter(|v| !v.is_empty()); Ok(()) }, |s| s.announce.clone().unwrap_or_default()),
    row("failover", "MS", "Approximate time within which a failed cluster leader is replaced [default: 700]", AtStart,
        |s, v| { s.failover = Duration::from_millis(values::integer(v, 100, 3_600_000)?); Ok(()) }, |s| s.failover.as_millis().to_string()),
    row("failover-reads", "lease|check", "With `check`, the leader confirms its leadership with a quorum before it runs requests, instead of relying on a clock-based lease [default: lease]", AtStart,
        |s, v| { s.leases = values::leases(v)?; Ok(()) }, |s| if s.leases { "lease" } else { "check" }.to_owned()),
    Setting { former_name: Some("copies"), ..row("replicas", "3|5|7", "Number of voting replicas, once enough nodes have joined; must be the same on all nodes [default: 3]", AtStart,
        |s, v| { s.replicas = values::replica_count(v)?; Ok(()) }, |s| s.replicas.to_string()) },
    row("zone", "NAME", "Rack or availability zone of this node; after `corering cluster grow`, each group's replicas are spread over the zones [default: none]", AtStart,
        |s, v| { s.zone = v.to_owned(); Ok(()) }, |s| s.zone.clone()),
    row("groups-per-node", "N", "After `corering cluster grow`, groups split until there are this many for each node; 0 splits only on request; must be the same on all nodes [default: 2]", AtStart,
        |s, v| { s.groups_per_node = values::integer(v, 0, 4)? as u8; Ok(()) }, |s| s.groups_per_node.to_string()),
    row("rebuild-after", "SECONDS", "After `corering cluster grow`, the replicas of a node that is silent for this long are rebuilt on others; must be the same on all nodes [default: 600]", AtStart,
        |s, v| { s.rebuild_after = Duration::from_secs(values::integer(v, 1, 31_536_000)?); Ok(()) }, |s| s.rebuild_after.as_secs().to_string()),
    row("move-rate", "BYTES", "Bytes per second at which this node sends a group's replica to another node [default: 64mb]", AtStart,
        |s, v| { s.move_rate = values::bytes(v, 64 << 10, 1 << 40)?; Ok(()) }, |s| s.move_rate.to_string()),
    // CONFIG GET returns the former names of the roles, as released.
    row("role", "voter|learner", "A learner replicates all data, but does not vote and cannot become leader; `copy` and `reader` are the former names [default: voter]", AtStart,
        |s, v| { s.is_learner = values::is_learner(v)?; Ok(()) }, |s| if s.is_learner { "reader" } else { "copy" }.to_owned()),
    row("cluster-secret-file", "FILE", "File with a shared secret of at least 32 bytes; nodes that have it join without an invitation [default: none]", AtStart,
        |s, v| { s.cluster_secret_file = values::optional_path(v)?; Ok(()) }, |s| values::print_optional_path(&s.cluster_secret_file)),
    row("sentinel-master-names", "NAMES", "Master names that Sentinel clients use for this cluster, separated by spaces [default: mymaster]", AtRuntime,
        |s, v| { s.sentinel_master_names = v.split_whitespace().map(str::to_owned).collect(); Ok(()) }, |s| s.sentinel_master_names.join(" ")),
    row("chaos", "YES|NO", "Allow `corering chaos` to inject faults into the cluster; must be enabled on every node [default: no]", AtStart,
        |s, v| { s.chaos = values::yes_no(v)?; Ok(()) }, |s| values::print_yes_no(s.chaos)),

    row("appendfsync", "", "", Alias,
        |s, v| { s.durability = values::appendfsync(v)?; Ok(()) }, |s| values::print_appendfsync(s.durability)),
    row("loglevel", "", "", Alias,
        |s, v| { s.log_level = values::loglevel(v)?; Ok(()) }, |s| values::print_loglevel(s.log_level)),
    row("appendonly", "", "", Alias,
        |_, v| if values::yes_no(v)? { Ok(()) } else { Err(BadValue("the write-ahead log cannot be disabled; set `durability` to acknowledge writes without waiting for the disk".to_owned())) },
        |_| "yes".to_owned()),
    row("min-replicas-to-write", "", "", Alias,
        |_, v| if values::integer(v, 0, INT_MAX)? == 0 { Ok(()) } else { Err(BadValue(super::NO_REPLICAS.to_owned())) },
        |_| "0".to_owned()),
    row("databases", "", "", Fixed,
        |_, _| Err(BadValue(super::IMMUTABLE.to_owned())), |_| super::DATABASES.to_string()),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_found_in_any_spelling() {
        for name in ["tcp-keepalive", "tcp_keepalive", "TCP_KEEPALIVE"] {
            assert_eq!(find(name).map(|setting| setting.name), Some("tcp-keepalive"));
        }
        assert!(find("tcp keepalive").is_none());
        assert!(find("").is_none());
    }

    #[test]
    fn every_setting_parses_its_printed_value() {
        for setting in SETTINGS.iter().filter(|setting| setting.mutability != Mutability::Fixed) {
            let mut settings = Settings::default();
            let printed = (setting.get)(&settings);
            if printed.is_empty() {
                continue;
            }
            clear(setting, &mut settings);
            (setting.set)(&mut settings, &printed).unwrap_or_else(|error| panic!("{}: {error}", setting.name));
            assert_eq!((setting.get)(&settings), printed, "{}", setting.name);
        }
    }

    #[test]
    fn names_are_unique_and_every_flag_has_help() {
        for (i, setting) in SETTINGS.iter().enumerate() {
            assert!(SETTINGS[..i].iter().all(|other| other.name != setting.name), "{} twice", setting.name);
            let is_flag = matches!(setting.mutability, AtStart | AtRuntime);
            assert_eq!(is_flag, !setting.help.is_empty(), "{}", setting.name);
        }
    }
}
