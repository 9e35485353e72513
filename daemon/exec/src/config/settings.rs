//! The typed settings of a server. `table.rs` names them and converts them to and from text.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use corering_acl::{DefaultChannels, PasswordHash};
use corering_engine::options::{SHARDS_MAX, Unfinished};
use corering_engine::runtime::cgroup;
use corering_engine::{Compression, Durability, EncryptionKey, EvictionPolicy, Options, VALUE_LEN_MAX};

use super::events::EventClasses;

/// The format of log lines.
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
    /// Only clients on this host.
    Local,
    Yes,
}

/// Whether TCP clients use TLS.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TlsMode {
    No,
    /// Both TLS and plaintext connections are accepted.
    Optional,
    /// TLS is required.
    Yes,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TlsVersion {
    V1_2,
    V1_3,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LogLevel {
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

/// The memory of the machine or cgroup. Cached, because it is read from files.
static MEMORY_LIMIT: std::sync::LazyLock<u64> = std::sync::LazyLock::new(cgroup::memory);

/// Output buffer limits, beyond which a slow client is disconnected. Zero disables a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OutputLimit {
    /// Maximum bytes of pending replies for one client.
    pub hard_bytes: u64,
    /// Maximum bytes that may stay pending for longer than `soft_seconds`.
    pub soft_bytes: u64,
    pub soft_seconds: u64,
}

/// How `REPLICAOF` connects to a Redis or Valkey server.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct SourceSettings {
    pub user: String,
    pub password: String,
    pub uses_tls: bool,
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    pub skips_unsupported: bool,
    pub allows_incomplete: bool,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Settings {
    pub dir: PathBuf,
    pub bind: Vec<String>,
    pub port: u16,
    pub port_file: Option<PathBuf>,
    /// Address of the Prometheus endpoint.
    pub metrics: Option<SocketAddr>,
    /// Address of the web console.
    pub console: Option<SocketAddr>,
    pub tls: TlsMode,
    pub tls_cert_file: Option<PathBuf>,
    pub tls_key_file: Option<PathBuf>,
    /// CAs that must have signed client certificates; `None`: no certificate is required.
    pub tls_ca_cert_file: Option<PathBuf>,
    /// The only version of TLS that clients may use; `None`: both.
    pub tls_version: Option<TlsVersion>,
    pub unixsocket: Option<PathBuf>,
    /// Permission bits of the socket file.
    pub unixsocketperm: u32,
    pub tcp_backlog: u32,
    /// Shard count; `None` keeps that of an existing database, or uses one per processor.
    pub shards: Option<u16>,
    pub durability: Durability,
    /// Memory budget of all shards; `None`: half of the machine's or cgroup's memory.
    pub memory: Option<u64>,
    /// The size limit of the databases that have none of their own, or 0 for no limit.
    pub maxmemory: u64,
    pub maxmemory_policy: EvictionPolicy,
    /// `None`: derived from `memory`.
    pub memtable_bytes: Option<u64>,
    pub segment_bytes: u64,
    /// Bytes of log retained per shard for watches, beyond what recovery needs.
    pub history_bytes: u64,
    pub compression: Compression,
    pub skip_damaged_blocks: bool,
    pub verify_reads: bool,
    pub encryption_key_file: Option<PathBuf>,
    pub encryption_required: bool,
    /// Set by [`Settings::load_encryption_key`].
    pub encryption_key: Option<EncryptionKey>,
    /// Directory of the log archive, which also receives every commit.
    pub keep_log: Option<PathBuf>,
    /// Directory where SAVE and BGSAVE write a backup; `None`: they write a checkpoint.
    pub save_to: Option<PathBuf>,
    pub inbox_len: u32,
    pub source: SourceSettings,
    /// An exported RDB file is for Valkey, if no format suits both Redis and Valkey.
    pub exports_for_valkey: bool,
    pub pin_threads: bool,
    /// Connections may migrate between threads.
    pub move_connections: bool,
    pub log_level: LogLevel,
    pub log_format: LogFormat,
    pub maxclients: u32,
    /// Seconds after which an idle client is disconnected; zero for never.
    pub timeout: u32,
    /// Seconds between TCP keepalive probes; zero disables them.
    pub tcp_keepalive: u32,
    pub proto_max_bulk_len: u64,
    /// `None`: see [`Settings::request_bytes_max`].
    pub client_query_buffer_limit: Option<u64>,
    pub client_output_buffer_limit: OutputLimit,
    /// The memory of a reply that is built before it is sent.
    pub reply_memory_max: u64,
    /// The output buffer limits of pub/sub subscribers.
    pub pubsub_output_limit: OutputLimit,
    pub notify_keyspace_events: EventClasses,
    /// Milliseconds that a script may run before other clients get BUSY; zero for never.
    pub busy_reply_threshold_ms: u64,
    /// Memory limit of one script, in bytes.
    pub script_memory_max: u64,
    /// `#` followed by the SHA-256 of the default user's password; empty for none.
    pub requirepass: String,
    /// One line of ACL rules per user, with passwords replaced by their hashes.
    pub users: Vec<String>,
    /// The ACL file, which defines the users instead of `users`.
    pub aclfile: Option<PathBuf>,
    pub default_channels: DefaultChannels,
    /// Maximum number of entries in ACL LOG.
    pub acllog_max_len: u64,
    /// Authenticates a client as the user named by its certificate's common name.
    pub users_by_certificate: bool,
    /// Without a password, only clients on this host are served.
    pub protected_mode: bool,
    /// Slower commands are recorded in SLOWLOG; a negative value disables it.
    pub slowlog_log_slower_than_us: i64,
    pub slowlog_max_len: u64,
    /// Slower commands are reported by LATENCY; zero disables it.
    pub latency_monitor_threshold_ms: u64,
    pub debug_command: DebugCommand,
    /// Maximum number of keys tracked for CLIENT TRACKING; zero for no limit.
    pub tracking_table_max_keys: u64,
    /// Values that were set for Redis settings that have no effect here.
    pub redis: BTreeMap<&'static str, String>,
    pub redis_version: String,
    pub server_name: String,
    pub server_version: String,
    pub shutdown_timeout: Duration,
    /// An invitation to join a cluster.
    pub join: Option<String>,
    /// Port for connections from other nodes; `None`: `port` + 10,000.
    pub cluster_port: Option<u16>,
    pub slot_port: Option<u16>,
    /// The host that this node advertises to others.
    pub announce: Option<String>,
    /// A failed leader is replaced within about this time.
    pub failover: Duration,
    pub zone: String,
    pub groups_per_node: u8,
    pub rebuild_after: Duration,
    /// Bytes per second.
    pub move_rate: u64,
    /// Leader leases: the leader serves without a quorum check for a while after a quorum
    /// acknowledged it.
    pub leases: bool,
    /// Target number of voters.
    pub replicas: u8,
    /// This node is a learner: it does not vote.
    pub is_learner: bool,
    /// Nodes that share the secret in this file join without an invitation.
    pub cluster_secret_file: Option<PathBuf>,
    /// This node lets `corering chaos` inject faults.
    pub chaos: bool,
    /// The names under which `SENTINEL MASTERS` lists the leader.
    pub sentinel_master_names: Vec<String>,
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
            console: None,
            tls: TlsMode::No,
            tls_cert_file: None,
            tls_key_file: None,
            tls_ca_cert_file: None,
            tls_version: None,
            unixsocket: None,
            unixsocketperm: 0o700,
            tcp_backlog: 511,
            shards: None,
            durability: Durability::Sync,
            memory: None,
            maxmemory: 0,
            maxmemory_policy: EvictionPolicy::NoEviction,
            memtable_bytes: None,
            segment_bytes: engine.segment_bytes,
            history_bytes: engine.history_bytes,
            compression: engine.compression,
            skip_damaged_blocks: engine.skip_damaged_blocks,
            verify_reads: true,
            encryption_key_file: None,
            encryption_required: false,
            encryption_key: None,
            keep_log: None,
            save_to: None,
            inbox_len: engine.inbox_len,
            source: SourceSettings::default(),
            exports_for_valkey: false,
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
            reply_memory_max: (*MEMORY_LIMIT / 4).max(64 << 20),
            pubsub_output_limit: OutputLimit { hard_bytes: 32 << 20, soft_bytes: 8 << 20, soft_seconds: 60 },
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
            slot_port: None,
            announce: None,
            failover: Duration::from_millis(700),
            zone: String::new(),
            groups_per_node: 2,
            rebuild_after: Duration::from_secs(600),
            move_rate: 64 << 20,
            leases: true,
            replicas: 3,
            is_learner: false,
            cluster_secret_file: None,
            chaos: false,
            sentinel_master_names: vec!["mymaster".to_owned()],
        }
    }
}

impl Settings {
    /// The options for opening the engine.
    pub fn engine_options(&self) -> Options {
        Options {
            shards: self.shards,
            durability: self.durability,
            // One shard per processor, because this process does nothing but serve.
            new_shards: u16::try_from(cgroup::processors()).ok().map(|n| n.clamp(1, SHARDS_MAX)),
            memory: self.memory,
            memtable_bytes: self.memtable_bytes.unwrap_or(0),
            segment_bytes: self.segment_bytes,
            history_bytes: self.history_bytes,
            compression: self.compression,
            skip_damaged_blocks: self.skip_damaged_blocks,
            verify_reads: self.verify_reads,
            encryption_key: self.encryption_key.clone(),
            keep_log: self.keep_log.clone(),
            inbox_len: self.inbox_len,
            pin_threads: self.pin_threads,
            finishes: Some(Unfinished::Import),
            ..Options::default()
        }
    }

    /// The password of the user `default`, unless ACL rules override it.
    pub fn default_password(&self) -> Option<PasswordHash> {
        PasswordHash::parse(self.requirepass.strip_prefix('#')?.as_bytes())
    }

    /// The effective `client-query-buffer-limit`. Storing a request takes three to five times its
    /// size in memory.
    pub fn request_bytes_max(&self) -> u64 {
        let by_memory = || self.memory.map_or_else(|| *MEMORY_LIMIT / 6, |memory| memory / 4).clamp(64 << 20, 1 << 30);
        self.client_query_buffer_limit.unwrap_or_else(by_memory)
    }

    /// The limits of the request parser.
    pub fn request_limits(&self, authenticated: bool) -> corering_resp::Limits {
        let request_len_max =
            usize::try_from(self.request_bytes_max()).unwrap_or(usize::MAX).min(u32::MAX as usize / 2);
        corering_resp::Limits {
            authenticated,
            bulk_len: i64::try_from(self.proto_max_bulk_len).unwrap_or(i64::MAX),
            stored_bulk_len: VALUE_LEN_MAX.min(request_len_max),
            stored_request_len: request_len_max,
        }
    }

    /// Maximum length of a string value, in bytes.
    pub fn value_len_max(&self) -> u64 {
        self.proto_max_bulk_len.min(VALUE_LEN_MAX as u64)
    }
}
