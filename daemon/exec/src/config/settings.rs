//! All settings of a running server, typed. `table.rs` names them and reads and prints them as text.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use corering_acl::{DefaultChannels, PasswordHash};
use corering_engine::options::SHARDS_MAX;
use corering_engine::runtime::granted;
use corering_engine::{Compression, Durability, Options, VALUE_LEN_MAX};

use super::events::EventClasses;

/// How log lines look.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFormat {
    /// Text on a terminal, JSON lines otherwise.
    Auto,
    Text,
    Json,
}

/// Who may use DEBUG.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DebugCommand {
    No,
    /// Clients of this machine.
    Local,
    Yes,
}

/// Whether TCP clients speak TLS.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TlsMode {
    No,
    /// Each as it likes.
    Optional,
    /// All of them.
    Yes,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LogLevel {
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

/// When a client that does not take its replies is given up. A limit of zero is none.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OutputLimit {
    /// Bytes of replies that may wait for one client.
    pub hard_bytes: u64,
    /// Bytes that may wait for longer than `soft_seconds`.
    pub soft_bytes: u64,
    pub soft_seconds: u64,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Settings {
    pub dir: PathBuf,
    pub bind: Vec<String>,
    pub port: u16,
    pub port_file: Option<PathBuf>,
    /// Where Prometheus is answered.
    pub metrics: Option<SocketAddr>,
    pub tls: TlsMode,
    pub tls_cert_file: Option<PathBuf>,
    pub tls_key_file: Option<PathBuf>,
    /// Whose certificates clients have to show; `None`: none.
    pub tls_ca_cert_file: Option<PathBuf>,
    pub unixsocket: Option<PathBuf>,
    /// Permission bits of the socket's file.
    pub unixsocketperm: u32,
    pub tcp_backlog: u32,
    /// Shards to open with; `None` keeps what the database has, or takes one for each processor.
    pub shards: Option<u16>,
    pub durability: Durability,
    /// For all shards; `None`: half of what is granted.
    pub memory: Option<u64>,
    /// Only shown: nothing is evicted.
    pub maxmemory_policy: &'static str,
    /// `None`: as `memory` allows.
    pub memtable_bytes: Option<u64>,
    pub segment_bytes: u64,
    /// Log kept for watches beyond what recovery needs, per shard.
    pub history_bytes: u64,
    pub compression: Compression,
    /// Where every commit is kept, too.
    pub keep_log: Option<PathBuf>,
    /// Where SAVE and BGSAVE make an image; `None`: they write a checkpoint.
    pub save_to: Option<PathBuf>,
    pub inbox_len: u32,
    pub pin_threads: bool,
    /// Connections may go from thread to thread.
    pub move_connections: bool,
    pub log_level: LogLevel,
    pub log_format: LogFormat,
    pub maxclients: u32,
    /// Seconds after which a silent client is disconnected; zero for never.
    pub timeout: u32,
    /// Seconds between probes of a silent peer's existence; zero for none.
    pub tcp_keepalive: u32,
    pub proto_max_bulk_len: u64,
    /// `None`: see [`Settings::request_bytes_max`].
    pub client_query_buffer_limit: Option<u64>,
    pub client_output_buffer_limit: OutputLimit,
    /// The same for those who listen to channels.
    pub listener_output_limit: OutputLimit,
    pub notify_keyspace_events: EventClasses,
    /// Milliseconds of a script after which others are told BUSY; zero for never.
    pub busy_reply_threshold_ms: u64,
    /// Bytes that one script may use.
    pub script_memory_max: u64,
    /// The SHA-256 of the default user's password, behind a `#`; empty: none.
    pub requirepass: String,
    /// Users by lines of rules, without passwords in clear text.
    pub users: Vec<String>,
    /// The file that has the users instead.
    pub aclfile: Option<PathBuf>,
    pub default_channels: DefaultChannels,
    /// Refusals kept for ACL LOG.
    pub acllog_max_len: u64,
    /// The common name of a client's certificate is its user.
    pub users_by_certificate: bool,
    /// Without a password only this host is served.
    pub protected_mode: bool,
    /// Commands that take longer are kept for SLOWLOG; below zero none are.
    pub slowlog_log_slower_than_us: i64,
    pub slowlog_max_len: u64,
    /// Commands that take longer are told by LATENCY; zero for none.
    pub latency_monitor_threshold_ms: u64,
    pub debug_command: DebugCommand,
    /// Keys that are remembered for CLIENT TRACKING; zero for no limit.
    pub tracking_table_max_keys: u64,
    /// Settings that mean something to Redis alone, where they were changed.
    pub redis: BTreeMap<&'static str, String>,
    pub redis_version: String,
    pub server_name: String,
    pub server_version: String,
    pub shutdown_timeout: Duration,
    /// An invitation to a cluster.
    pub join: Option<String>,
    /// Where other nodes are answered; `None`: ten thousand above `port`.
    pub cluster_port: Option<u16>,
    /// The host by which others find this one.
    pub announce: Option<String>,
    /// A leader that is gone is replaced within about this time.
    pub failover: Duration,
    /// A leader answers alone for a while after a majority followed it.
    pub leases: bool,
    /// So many nodes vote.
    pub copies: u8,
    /// This node gets no vote.
    pub is_reader: bool,
    /// Nodes that have what is in this file join without an invitation.
    pub cluster_secret_file: Option<PathBuf>,
    /// This node lets `corering chaos` inject faults.
    pub chaos: bool,
}

impl Default for Settings {
    fn default() -> Settings {
        let engine = Options::default();
        Settings {
            dir: PathBuf::from("./corering-data"),
            bind: vec!["127.0.0.1".to_owned()],
            port: 6380,
            port_file: None,
            metrics: None,
            tls: TlsMode::No,
            tls_cert_file: None,
            tls_key_file: None,
            tls_ca_cert_file: None,
            unixsocket: None,
            unixsocketperm: 0o700,
            tcp_backlog: 511,
            shards: None,
            durability: Durability::Sync,
            memory: None,
            maxmemory_policy: "noeviction",
            memtable_bytes: None,
            segment_bytes: engine.segment_bytes,
            history_bytes: engine.history_bytes,
            compression: engine.compression,
            keep_log: None,
            save_to: None,
            inbox_len: engine.inbox_len,
            pin_threads: engine.pin_threads,
            move_connections: true,
            log_level: LogLevel::Info,
            log_format: LogFormat::Auto,
            maxclients: 10_000,
            timeout: 0,
            tcp_keepalive: 300,
            proto_max_bulk_len: 512 << 20,
            client_query_buffer_limit: None,
            client_output_buffer_limit: OutputLimit { hard_bytes: 256 << 20, soft_bytes: 64 << 20, soft_seconds: 60 },
            listener_output_limit: OutputLimit { hard_bytes: 32 << 20, soft_bytes: 8 << 20, soft_seconds: 60 },
            notify_keyspace_events: EventClasses::default(),
            busy_reply_threshold_ms: 5000,
            script_memory_max: 512 << 20,
            requirepass: String::new(),
            users: Vec::new(),
            aclfile: None,
            default_channels: DefaultChannels::None,
            acllog_max_len: 128,
            users_by_certificate: false,
            protected_mode: true,
            slowlog_log_slower_than_us: 10_000,
            slowlog_max_len: 128,
            latency_monitor_threshold_ms: 0,
            debug_command: DebugCommand::No,
            tracking_table_max_keys: 1_000_000,
            redis: BTreeMap::new(),
            redis_version: "7.4.0".to_owned(),
            server_name: "corering".to_owned(),
            server_version: env!("CARGO_PKG_VERSION").to_owned(),
            shutdown_timeout: Duration::from_secs(10),
            join: None,
            cluster_port: None,
            announce: None,
            failover: Duration::from_millis(700),
            leases: true,
            copies: 3,
            is_reader: false,
            cluster_secret_file: None,
            chaos: false,
        }
    }
}

impl Settings {
    /// What the engine is opened with.
    pub fn engine_options(&self) -> Options {
        Options {
            shards: self.shards,
            durability: self.durability,
            // One for each processor: serving is all that this process does.
            new_shards: u16::try_from(granted::processors()).ok().map(|n| n.clamp(1, SHARDS_MAX)),
            memory: self.memory,
            memtable_bytes: self.memtable_bytes.unwrap_or(0),
            segment_bytes: self.segment_bytes,
            history_bytes: self.history_bytes,
            compression: self.compression,
            keep_log: self.keep_log.clone(),
            inbox_len: self.inbox_len,
            pin_threads: self.pin_threads,
            ..Options::default()
        }
    }

    /// What the user `default` has to give, unless rules say otherwise.
    pub fn default_password(&self) -> Option<PasswordHash> {
        PasswordHash::parse(self.requirepass.strip_prefix('#')?.as_bytes())
    }

    /// The `client-query-buffer-limit` in force. A request takes three to five times its size while it is stored.
    pub fn request_bytes_max(&self) -> u64 {
        // Each connection asks, and the grant is read from files.
        static GRANTED: std::sync::LazyLock<u64> = std::sync::LazyLock::new(granted::memory);
        let by_memory = || self.memory.map_or_else(|| *GRANTED / 6, |memory| memory / 4).clamp(64 << 20, 1 << 30);
        self.client_query_buffer_limit.unwrap_or_else(by_memory)
    }

    /// What the request parser lets through.
    pub fn request_limits(&self, authenticated: bool) -> corering_resp::Limits {
        let kept = usize::try_from(self.request_bytes_max()).unwrap_or(usize::MAX).min(u32::MAX as usize / 2);
        corering_resp::Limits {
            authenticated,
            bulk_len: i64::try_from(self.proto_max_bulk_len).unwrap_or(i64::MAX),
            kept_bulk_len: VALUE_LEN_MAX.min(kept),
            kept_request_len: kept,
        }
    }

    /// Bytes a string may grow to.
    pub fn value_len_max(&self) -> u64 {
        self.proto_max_bulk_len.min(VALUE_LEN_MAX as u64)
    }
}
