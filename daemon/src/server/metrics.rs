//! The Prometheus endpoint: the counters and gauges of `INFO`, in the text exposition format.
//!
//! Guards: a scrape blocks no client, and no peer blocks a scrape. Each connection has its own
//! thread and one second to send its request.

mod backups;
mod caches;
mod groups;
mod health;
mod http;
mod prepared;
mod services;
mod sums;

use std::collections::BTreeSet;
use std::fmt::{Display, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use corering_cluster::chaos::{Chaos, FaultKind};
use corering_cluster::node::Node;
use corering_cluster::status::{Cluster as _, ClusterReport, NodeRole};
use corering_cluster::transfer::SnapshotTransfer;
use corering_engine::shard::stages::Stage;
use corering_engine::{Engine, ShardStats};
use parking_lot::Mutex;

use super::disk_check::DiskCheck;
use crate::connection::shared::Shared;
use crate::process::Process;

/// Histogram bucket bounds for write latency, in nanoseconds: from a memory hit to a hung disk.
const BOUNDS_NS: [u64; 16] = [
    1_000,
    10_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    10_000_000,
    25_000_000,
    50_000_000,
    100_000_000,
    250_000_000,
    1_000_000_000,
    10_000_000_000,
];

/// The objects that metrics are read from.
#[derive(Clone, Default)]
struct MetricSources {
    /// Cannot be upgraded while a cluster node is not the leader.
    server: Weak<Shared>,
    /// The state of a cluster node that outlives its engines.
    clients: Weak<Shared>,
    /// The cluster node and its directory.
    node: Option<(Weak<Node>, PathBuf)>,
    /// The snapshot that this node is receiving.
    transfer: Weak<SnapshotTransfer>,
    /// Of a standalone server.
    disk: Weak<DiskCheck>,
    sums: Arc<Mutex<sums::Sums>>,
}

/// A handle for switching the sources of the metrics.
#[derive(Clone, Default)]
pub struct MetricsHandle(Arc<Mutex<MetricSources>>);

impl MetricsHandle {
    pub fn set_server(&self, shared: &Arc<Shared>) {
        self.0.lock().server = Arc::downgrade(shared);
    }

    pub fn set_disk(&self, disk: &Arc<DiskCheck>) {
        self.0.lock().disk = Arc::downgrade(disk);
    }

    pub fn set_clients(&self, shared: &Arc<Shared>) {
        self.0.lock().clients = Arc::downgrade(shared);
    }

    pub fn set_transfer(&self, transfer: &Arc<SnapshotTransfer>) {
        self.0.lock().transfer = Arc::downgrade(transfer);
    }

    pub fn set_node(&self, node: Weak<Node>, dir: PathBuf) {
        self.0.lock().node = Some((node, dir));
    }
}

/// Serves scrapes on background threads until the process exits.
pub fn serve(listener: TcpListener, handle: MetricsHandle) {
    if let Ok(address) = listener.local_addr() {
        tracing::info!("metrics at http://{address}/metrics");
    }
    let scrape = move |stream| {
        let sources = handle.0.lock().clone();
        http::serve_request(stream, || render(&sources), || health::is_ready(&sources))
    };
    if let Err(error) = super::http::accept_all(listener, "metrics", scrape) {
        tracing::warn!(error.message = %error, "cannot start the metrics thread; metrics are unavailable");
    }
}

/// A page in the Prometheus text exposition format.
#[derive(Default)]
struct Exposition(String);

impl Exposition {
    fn family(&mut self, name: &str, kind: &str, help: &str) {
        let _ = write!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        self.0.push_str(name);
        for (at, (label, label_value)) in labels.iter().enumerate() {
            let label_value = label_value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let _ = write!(self.0, "{}{label}=\"{label_value}\"", if at == 0 { '{' } else { ',' });
        }
        if !labels.is_empty() {
            self.0.push('}');
        }
        let _ = writeln!(self.0, " {value}");
    }

    fn single(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.family(name, kind, help);
        self.sample(name, &[], value);
    }

    /// Writes a metric with one sample per shard.
    fn per_shard(&mut self, all: &[ShardStats], name: &str, kind: &str, help: &str, value_of: fn(&ShardStats) -> u64) {
        self.family(name, kind, help);
        for shard in all {
            self.sample(name, &[("shard", &shard.shard.to_string())], value_of(shard));
        }
    }
}

const COUNTER: &str = "counter";
const GAUGE: &str = "gauge";

fn render(sources: &MetricSources) -> Option<String> {
    let mut text = Exposition::default();
    // A connection may still hold the state of a term that has ended.
    let server = sources.server.upgrade().filter(|shared| shared.cluster.is_none() || !shared.services.is_stopping());
    if let Some(shared) = server.clone().or_else(|| sources.clients.upgrade()) {
        write_server(&shared, &mut text);
        write_commands(&shared, &mut text);
        write_process(&shared.services.settings().dir, &mut text);
    } else {
        write_process(&sources.node.as_ref()?.1, &mut text);
    }
    let reads_shards = !health::has_faulty_disk(sources);
    let grown = sources.clients.upgrade().filter(|shared| shared.grown_cluster().is_some());
    if let Some(shared) = grown.as_ref().filter(|_| reads_shards) {
        groups::write_engines(shared, &mut sources.sums.lock(), &mut text);
    } else if let Some(shared) = server.as_ref().filter(|_| reads_shards) {
        services::write(&shared.engine.client().ignoring_intents(), &mut text);
        write_engine(&shared.engine, &mut text);
        if shared.cluster.is_none() {
            backups::write(&shared.engine.stats().backups, &mut text);
        }
        prepared::write(&shared.engine.client(), &mut text);
        caches::write(&shared.engine.client(), &mut text);
    }
    if let Some((node, _)) = &sources.node {
        for (name, help, value) in super::node_metrics::gauges(sources.transfer.upgrade().as_deref()) {
            text.single(name, GAUGE, help, value);
        }
        let Some(node) = node.upgrade() else { return Some(text.0) };
        let report = node.report();
        write_refusal(sources, health::cluster_refuses_writes(&node, &report, grown.or(server).as_deref()), &mut text);
        write_cluster(&report, &mut text);
        backups::write(&node.groups.backup_stats(), &mut text);
        let damaged = node.groups.damaged_replica_count();
        let help = "Replicas on this node, in any role, that have a corrupt SSTable and wait for their rebuild.";
        text.single("corering_cluster_damaged_replicas", GAUGE, help, damaged);
        let ahead =
            "Offset of this machine's clock from the cluster time that is used for key expiry; positive if ahead.";
        text.single("corering_cluster_clock_ahead_seconds", GAUGE, ahead, node.clock_skew_ms() as f64 / 1e3);
        if node.chaos.is_allowed {
            write_chaos(&node.chaos, &mut text);
        }
    } else if let Some(shared) = server {
        write_refusal(sources, health::server_refuses_writes(sources, &shared), &mut text);
    }
    Some(text.0)
}

fn write_chaos(chaos: &Chaos, text: &mut Exposition) {
    text.family("corering_chaos_faults_total", COUNTER, "Faults injected by `corering chaos`, on any node.");
    for kind in FaultKind::ALL {
        text.sample("corering_chaos_faults_total", &[("fault", kind.name())], chaos.count(kind));
    }
    text.single(
        "corering_chaos_fault_under_way",
        GAUGE,
        "1 while a fault is active.",
        u8::from(chaos.has_active_fault()),
    );
}

fn write_cluster(report: &ClusterReport, text: &mut Exposition) {
    let leader = report.nodes.iter().find(|node| node.role == NodeRole::Leader);
    let is_leader = leader.is_some_and(|node| node.id == report.own_id);
    let voters = || report.nodes.iter().filter(|node| node.role != NodeRole::Learner);
    text.single("corering_cluster_leads", GAUGE, "1 if this node is the leader.", u8::from(is_leader));
    text.single("corering_cluster_has_leader", GAUGE, "1 if this node knows of a leader.", u8::from(leader.is_some()));
    text.single("corering_cluster_term", GAUGE, "Current Raft term or Paxos ballot.", report.term);
    text.family("corering_cluster_consensus_info", GAUGE, "Consensus algorithm, as a label; always 1.");
    text.sample("corering_cluster_consensus_info", &[("algorithm", report.algorithm.name())], 1);
    text.single("corering_cluster_nodes", GAUGE, "Number of cluster members.", report.nodes.len());
    text.single("corering_cluster_voters", GAUGE, "Number of voters, including the leader.", voters().count());
    text.single("corering_cluster_agreed_entry", GAUGE, "Raft commit index known to this node.", report.commit_index);
    text.family(
        "corering_cluster_node_disk_faulty",
        GAUGE,
        "1 while the node's disk has hung, or refused new files, for 2 s or more.",
    );
    for number in BTreeSet::from_iter(report.nodes.iter().map(|node| node.number)) {
        let is_faulty = report.faulty_disks.contains(&number);
        text.sample("corering_cluster_node_disk_faulty", &[("node", &number.to_string())], u8::from(is_faulty));
    }
    groups::write_totals(report, text);
    // Only the leader has contact with all nodes.
    if !is_leader {
        return;
    }
    text.single(
        "corering_cluster_spare_voters",
        GAUGE,
        "Number of further voters that can fail without loss of quorum.",
        report.spare_voters,
    );
    text.family("corering_cluster_node_heard", GAUGE, "1 if the node is responding to the leader.");
    for node in &report.nodes {
        text.sample(
            "corering_cluster_node_heard",
            &[("node", &node.number.to_string())],
            u8::from(node.lag_entries.is_some()),
        );
    }
    text.family(
        "corering_cluster_node_behind_entries",
        GAUGE,
        "Log entries that a responsive node has not acknowledged.",
    );
    for (number, lag_entries) in report.nodes.iter().filter_map(|node| Some((node.number, node.lag_entries?))) {
        text.sample("corering_cluster_node_behind_entries", &[("node", &number.to_string())], lag_entries);
    }
}

fn write_server(shared: &Shared, text: &mut Exposition) {
    let settings = shared.services.settings();
    text.family("corering_build_info", GAUGE, "Server version, as a label; always 1.");
    text.sample("corering_build_info", &[("version", &settings.server_version)], 1);
    let clients = shared.registry.all().len();
    text.single("corering_connected_clients", GAUGE, "Open client connections.", clients);
    let blocked = shared.blocked.load(Ordering::Relaxed);
    text.single("corering_blocked_clients", GAUGE, "Clients blocked on a lock or an element.", blocked);
    text.single(
        "corering_encrypted",
        GAUGE,
        "1 if the data is encrypted at rest.",
        u8::from(settings.encryption_key.is_some()),
    );
    let help = "1 while the server follows a source with REPLICAOF and has no link to it, or replication has stopped.";
    text.single("corering_source_link_down", GAUGE, help, u8::from(shared.replica.is_link_down()));
    let help = "Replication offset up to which the writes of the source of REPLICAOF are applied, or 0. The lag is the source's master_repl_offset minus this.";
    let offset = shared.replica.status.lock().as_ref().map_or(0, |link| link.offset);
    text.single("corering_source_offset_bytes", GAUGE, help, offset);
    let sum = shared.stats.total();
    for (name, help, value) in [
        ("corering_connections_total", "Connections accepted.", sum.connections),
        ("corering_rejected_connections_total", "Connections rejected because of maxclients.", sum.rejected),
        ("corering_commands_total", "Commands executed.", sum.commands),
        ("corering_error_replies_total", "Error replies sent.", sum.errors),
        ("corering_network_received_bytes_total", "Bytes received from clients.", sum.input_bytes),
        ("corering_network_sent_bytes_total", "Bytes sent to clients.", sum.output_bytes),
        ("corering_key_hits_total", "Key lookups that found the key.", sum.hits),
        ("corering_key_misses_total", "Key lookups that did not find the key.", sum.misses),
        ("corering_exec_total", "EXEC commands that committed.", sum.exec_committed),
        ("corering_exec_refused_total", "EXEC commands aborted because a watched key had changed.", sum.exec_watched),
    ] {
        text.single(name, COUNTER, help, value);
    }
}

/// Writes command statistics, errors and forced disconnects.
fn write_commands(shared: &Shared, text: &mut Exposition) {
    let stats = &shared.stats;
    let commands = stats.total_commands();
    text.family("corering_command_calls_total", COUNTER, "Commands executed, by name.");
    for (name, sum) in &commands {
        text.sample("corering_command_calls_total", &[("command", name)], sum.calls);
    }
    text.family("corering_command_seconds_total", COUNTER, "Thread time spent executing commands, by name.");
    for (name, sum) in &commands {
        text.sample("corering_command_seconds_total", &[("command", name)], sum.ns as f64 / 1e9);
    }
    text.family("corering_errors_total", COUNTER, "Error replies, by error code.");
    for (code, count) in stats.total_errors() {
        text.sample("corering_errors_total", &[("code", &code)], count);
    }
    let slow = stats.slow_commands.load(Ordering::Relaxed);
    text.single("corering_slow_commands_total", COUNTER, "Commands slower than slowlog-log-slower-than.", slow);
    let stalls = stats.stalls.load(Ordering::Relaxed);
    text.single("corering_held_up_total", COUNTER, "Commands that stalled other clients for over 0.1 s.", stalls);
    text.family(
        "corering_ended_connections_total",
        COUNTER,
        "Connections closed or rejected by the server, by reason.",
    );
    let ended = stats.disconnects();
    for reason in ["maxclients", "protected_mode", "timeout", "tls", "unread_messages", "unread_replies"] {
        let count = ended.get(reason).copied().unwrap_or(0);
        text.sample("corering_ended_connections_total", &[("reason", reason)], count);
    }
    text.single(
        "corering_refused_writes_total",
        COUNTER,
        "Writes rejected because the disk is full.",
        stats.no_space(),
    );
}

fn write_process(dir: &Path, text: &mut Exposition) {
    let (memory, times) = (Process::memory(), Process::cpu_times());
    text.single("process_resident_memory_bytes", GAUGE, "Resident memory size in bytes.", memory.rss);
    text.single("process_virtual_memory_bytes", GAUGE, "Virtual memory size in bytes.", memory.virtual_size);
    text.single(
        "corering_own_memory_bytes",
        GAUGE,
        "Anonymous resident memory; excludes file mappings, which the kernel can reclaim.",
        memory.anonymous,
    );
    let cpu = times.user + times.system;
    text.single("process_cpu_seconds_total", COUNTER, "Total user and system CPU time in seconds.", cpu);
    if let Some(started) = Process::started() {
        text.single("process_start_time_seconds", GAUGE, "Start time of the process, in seconds since 1970.", started);
    }
    let descriptors = Process::descriptors();
    text.single("process_open_fds", GAUGE, "Number of open file descriptors.", descriptors.open);
    text.single("process_max_fds", GAUGE, "Maximum number of open file descriptors.", descriptors.max);
    if let Some(disk) = Process::disk(dir) {
        text.single("corering_disk_free_bytes", GAUGE, "Free space on the data disk.", disk.free);
        text.single("corering_disk_size_bytes", GAUGE, "Size of the data disk.", disk.size);
    }
}

fn write_refusal(sources: &MetricSources, refuses: bool, text: &mut Exposition) {
    let refuses = u8::from(refuses || health::has_busy_script(sources));
    text.single(
        "corering_refuses_writes",
        GAUGE,
        "1 while writes fail or wait: the disk is full or faulty, a group has no quorum, a script makes this server reply BUSY, or a move from Redis has stopped.",
        refuses,
    );
}

fn write_engine(engine: &Engine, text: &mut Exposition) {
    let (stats, client) = (engine.stats(), engine.client());
    let shards = &stats.shards;
    type Row = (&'static str, &'static str, &'static str, fn(&ShardStats) -> u64);
    let rows: [Row; 15] = [
        ("corering_writes_total", COUNTER, "Records written.", |s| s.counters.writes),
        ("corering_write_bytes_total", COUNTER, "Bytes of records written.", |s| s.counters.write_bytes),
        ("corering_flushes_total", COUNTER, "Write-ahead log flushes to disk.", |s| s.counters.flushes),
        ("corering_flushed_bytes_total", COUNTER, "Bytes flushed to the log.", |s| s.counters.flushed_bytes),
        ("corering_checkpoints_total", COUNTER, "Memtable flushes to SSTables.", |s| s.counters.checkpoints),
        ("corering_merges_total", COUNTER, "SSTable compactions.", |s| s.counters.merges),
        ("corering_stalls_total", COUNTER, "Writes stalled waiting for capacity.", |s| s.counters.stalls),
        ("corering_memtable_bytes", GAUGE, "Memory used by memtables.", |s| s.memory_bytes),
        ("corering_log_bytes", GAUGE, "Size of the write-ahead log files.", |s| s.log_file_bytes),
        ("corering_tables", GAUGE, "Number of SSTables on disk.", |s| s.tables),
        ("corering_table_bytes", GAUGE, "Size of the SSTables on disk.", |s| s.table_bytes),
        ("corering_unpacked_bytes", GAUGE, "Memory used by decompressed blocks.", |s| s.unpacked_bytes),
        ("corering_table_runs", GAUGE, "Sorted runs that a read may have to search.", |s| s.runs),
        (
            "corering_damaged_blocks",
            GAUGE,
            "Corrupt or unreadable SSTable blocks found; their keys return errors.",
            |s| s.damaged_blocks,
        ),
        ("corering_waiting_writes", GAUGE, "Writes waiting for the disk.", |s| s.waiting),
    ];
    for (name, kind, help, value_of) in rows {
        text.per_shard(shards, name, kind, help, value_of);
    }
    let counts = stats.lock_counts();
    // A data group's sessions are guests from the root group.
    if client.slots().is_none_or(|slots| slots.is_empty()) {
        text.single("corering_lock_sessions", GAUGE, "Live lock sessions.", client.session_count());
    }
    text.single("corering_locks_held", GAUGE, "Lock grants currently held.", stats.sum(|shard| shard.lock_holds));
    text.single("corering_lock_waiters", GAUGE, "Requests waiting for a lock.", stats.sum(|shard| shard.lock_waiters));
    text.family("corering_lock_outcomes_total", COUNTER, "Lock requests, held locks and guarded writes, by outcome.");
    for (outcome, count) in [
        ("granted", counts.grants),
        ("refused", counts.refused),
        ("timed_out", counts.timeouts),
        ("cancelled", counts.cancelled),
        ("deadlock", counts.deadlocks),
        ("expired", counts.expired),
        ("lost_with_session", counts.orphaned),
        ("write_fenced", counts.fenced),
    ] {
        text.sample("corering_lock_outcomes_total", &[("outcome", outcome)], count);
    }
    let tx = &stats.transactions;
    text.single("corering_transactions_open", GAUGE, "Open transactions.", tx.open);
    text.single(
        "corering_transactions_oldest_seconds",
        GAUGE,
        "Age of the oldest open transaction.",
        tx.oldest_ms as f64 / 1e3,
    );
    text.family("corering_transactions_total", COUNTER, "Finished transactions, by outcome.");
    for (outcome, count) in [
        ("committed", tx.committed),
        ("rolled_back", tx.rolled_back),
        ("changed", tx.aborted_changed),
        ("kept", tx.aborted_kept),
        ("wounded", tx.aborted_wounded),
        ("too_old", tx.aborted_too_old),
        ("failed", tx.failed),
    ] {
        text.sample("corering_transactions_total", &[("outcome", outcome)], count);
    }
    let stages = stats.stages();
    let name = "corering_write_stage_seconds";
    text.family(
        name,
        "histogram",
        "Write latency by stage (docs/internals/profiling.md); one write in 32 and every log flush are sampled.",
    );
    for stage in Stage::ALL {
        let (counts, count, sum_ns) = stages.up_to(stage, &BOUNDS_NS);
        for (bound, count) in BOUNDS_NS.iter().zip(counts) {
            let bound = (*bound as f64 / 1e9).to_string();
            text.sample(&format!("{name}_bucket"), &[("stage", stage.name()), ("le", &bound)], count);
        }
        text.sample(&format!("{name}_bucket"), &[("stage", stage.name()), ("le", "+Inf")], count);
        text.sample(&format!("{name}_sum"), &[("stage", stage.name())], sum_ns / 1e9);
        text.sample(&format!("{name}_count"), &[("stage", stage.name())], count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_follows_the_prometheus_text_format() {
        let mut text = Exposition::default();
        text.single("a_total", COUNTER, "All.", 3);
        text.family("b", GAUGE, "Some.");
        text.sample("b", &[("x", "a\"b\\c\n"), ("y", "")], 0.5);
        assert_eq!(
            text.0,
            "# HELP a_total All.\n# TYPE a_total counter\na_total 3\n# HELP b Some.\n# TYPE b gauge\n\
             b{x=\"a\\\"b\\\\c\\n\",y=\"\"} 0.5\n"
        );
    }
}
