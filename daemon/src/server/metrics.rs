//! What Prometheus is told: the counters and levels of INFO, by its text format.
//!
//! Guards: a scrape holds nobody up, and no peer holds up a scrape: each has a thread, a second for its request, and when there are too many the
//! oldest is given up for the newest.

mod backups;
mod http;

use std::collections::VecDeque;
use std::fmt::{Display, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use corering_cluster::chaos::{Chaos, Kind};
use corering_cluster::node::Node;
use corering_cluster::status::{Cluster as _, ClusterReport, Does};
use corering_cluster::transfer::Transfer;
use corering_engine::ShardStats;
use corering_engine::shard::stages::Stage;
use corering_exec::exit;
use corering_exec::exit::Failure;
use parking_lot::Mutex;

use crate::connection::shared::Shared;
use crate::process::Process;

/// Peers at once. Those who scrape take some milliseconds each.
const PEERS_MAX: usize = 64;

/// Upper bounds of the times of writes, in nanoseconds: from a hit in memory to a disk that hangs.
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

pub fn bind(address: SocketAddr) -> Result<TcpListener, Failure> {
    TcpListener::bind(address)
        .map_err(|error| Failure::new(exit::IN_USE, format!("cannot listen at {address} (metrics): {error}")))
}

/// Peers that are under way, the oldest first.
#[derive(Default)]
struct Peers(Mutex<VecDeque<(u64, TcpStream)>>);

impl Peers {
    fn enter(&self, id: u64, stream: TcpStream) {
        let mut peers = self.0.lock();
        if peers.len() >= PEERS_MAX
            && let Some((_, oldest)) = peers.pop_front()
        {
            // Its thread notices; if the peer has gone already, so much the better.
            let _ = oldest.shutdown(Shutdown::Both);
        }
        peers.push_back((id, stream));
    }

    fn leave(&self, id: u64) {
        self.0.lock().retain(|(other, _)| *other != id);
    }
}

/// What metrics are read from.
#[derive(Clone, Default)]
struct Sources {
    /// Gone while a node of a cluster does not lead.
    server: Weak<Shared>,
    /// With its directory.
    node: Option<(Weak<Node>, PathBuf)>,
    /// The snapshot that this node is receiving.
    transfer: Weak<Transfer>,
}

/// Whose metrics are told.
#[derive(Clone, Default)]
pub struct Current(Arc<Mutex<Sources>>);

impl Current {
    pub fn set(&self, shared: &Arc<Shared>) {
        self.0.lock().server = Arc::downgrade(shared);
    }

    pub fn set_transfer(&self, transfer: &Arc<Transfer>) {
        self.0.lock().transfer = Arc::downgrade(transfer);
    }

    pub fn set_node(&self, node: Weak<Node>, dir: PathBuf) {
        self.0.lock().node = Some((node, dir));
    }
}

/// Answer scrapes in threads of their own, as long as the process lives.
pub fn serve(listener: TcpListener, current: Current) {
    if let Ok(address) = listener.local_addr() {
        tracing::info!("metrics at http://{address}/metrics");
    }
    let peers = Arc::new(Peers::default());
    let accept = move || {
        for (id, stream) in (0..).zip(listener.incoming()) {
            let known = stream.and_then(|stream| Ok((stream.try_clone()?, stream)));
            let Ok((known, stream)) = known else {
                // Out of descriptors, for one: not to be tried again at once.
                std::thread::sleep(Duration::from_millis(100));
                continue;
            };
            peers.enter(id, known);
            let (sources, of_thread) = (current.0.lock().clone(), Arc::clone(&peers));
            let started = std::thread::Builder::new().name("metrics-peer".to_owned()).spawn(move || {
                // Who scrapes will do so again.
                let _ = http::serve_request(stream, || text_of(&sources));
                of_thread.leave(id);
            });
            if started.is_err() {
                peers.leave(id);
            }
        }
    };
    if let Err(error) = std::thread::Builder::new().name("metrics".to_owned()).spawn(accept) {
        tracing::warn!(error.message = %error, "no thread for the metrics: they are not answered");
    }
}

/// Metrics as text.
#[derive(Default)]
struct Text(String);

impl Text {
    fn family(&mut self, name: &str, kind: &str, help: &str) {
        let _ = write!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        self.0.push_str(name);
        for (at, (label, of)) in labels.iter().enumerate() {
            let of = of.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let _ = write!(self.0, "{}{label}=\"{of}\"", if at == 0 { '{' } else { ',' });
        }
        if !labels.is_empty() {
            self.0.push('}');
        }
        let _ = writeln!(self.0, " {value}");
    }

    fn one(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.family(name, kind, help);
        self.sample(name, &[], value);
    }

    /// One value for each shard.
    fn shards(&mut self, all: &[ShardStats], name: &str, kind: &str, help: &str, of: fn(&ShardStats) -> u64) {
        self.family(name, kind, help);
        for shard in all {
            self.sample(name, &[("shard", &shard.shard.to_string())], of(shard));
        }
    }
}

const COUNTER: &str = "counter";
const GAUGE: &str = "gauge";

fn text_of(sources: &Sources) -> Option<String> {
    let mut text = Text::default();
    let server = sources.server.upgrade();
    let is_serving = server.is_some();
    if let Some(shared) = server {
        of_server(&shared, &mut text);
        of_commands(&shared, &mut text);
        of_process(&shared.hub.settings().dir, &mut text);
        of_engine(&shared, &mut text);
    } else {
        of_process(&sources.node.as_ref()?.1, &mut text);
    }
    if let Some((node, _)) = &sources.node {
        let (node, transfer) = (node.upgrade(), sources.transfer.upgrade());
        let follower = node.as_deref().filter(|_| !is_serving);
        for (name, help, value) in super::node_metrics::gauges(follower, transfer.as_deref()) {
            text.one(name, GAUGE, help, value);
        }
        let Some(node) = node else { return Some(text.0) };
        of_cluster(&node.report(), &mut text);
        let ahead = "How far this machine's clock is ahead of the time by which the cluster's keys expire.";
        text.one("corering_cluster_clock_ahead_seconds", GAUGE, ahead, node.group.clock_off_ms() as f64 / 1e3);
        if node.chaos.is_allowed {
            of_chaos(&node.chaos, &mut text);
        }
    }
    Some(text.0)
}

fn of_chaos(chaos: &Chaos, text: &mut Text) {
    text.family("corering_chaos_faults_total", COUNTER, "Faults that `corering chaos` injected, at any node.");
    for kind in Kind::ALL {
        text.sample("corering_chaos_faults_total", &[("fault", kind.name())], chaos.count(kind));
    }
    text.one("corering_chaos_fault_under_way", GAUGE, "1 during such a fault.", u8::from(chaos.is_under_way()));
}

fn of_cluster(report: &ClusterReport, text: &mut Text) {
    let leader = report.nodes.iter().find(|node| node.does == Does::Leads);
    let leads = leader.is_some_and(|node| node.id == report.own_id);
    let voters = || report.nodes.iter().filter(|node| node.does != Does::Follows);
    text.one("corering_cluster_leads", GAUGE, "1 while this node leads.", u8::from(leads));
    text.one("corering_cluster_has_leader", GAUGE, "1 while this node knows who leads.", u8::from(leader.is_some()));
    text.one("corering_cluster_term", GAUGE, "Rises with each election.", report.term);
    text.one("corering_cluster_nodes", GAUGE, "Nodes of the cluster.", report.nodes.len());
    text.one("corering_cluster_voters", GAUGE, "Those that count for a majority.", voters().count());
    text.one("corering_cluster_agreed_entry", GAUGE, "The last entry that a majority is known to have.", report.agreed);
    // Only the leader hears from all.
    if !leads {
        return;
    }
    let spare = voters().filter(|node| node.behind.is_some()).count().saturating_sub(voters().count() / 2 + 1);
    text.one("corering_cluster_spare_voters", GAUGE, "So many more nodes may fail, and writes go on.", spare);
    text.family("corering_cluster_node_heard", GAUGE, "1 while that node answers the leader.");
    for node in &report.nodes {
        text.sample(
            "corering_cluster_node_heard",
            &[("node", &node.number.to_string())],
            u8::from(node.behind.is_some()),
        );
    }
    text.family(
        "corering_cluster_node_behind_entries",
        GAUGE,
        "Entries that a node which answers has not acknowledged.",
    );
    for (number, behind) in report.nodes.iter().filter_map(|node| Some((node.number, node.behind?))) {
        text.sample("corering_cluster_node_behind_entries", &[("node", &number.to_string())], behind);
    }
}

fn of_server(shared: &Shared, text: &mut Text) {
    let settings = shared.hub.settings();
    text.family("corering_build_info", GAUGE, "The version that runs; always 1.");
    text.sample("corering_build_info", &[("version", &settings.server_version)], 1);
    let clients = shared.registry.all().len();
    text.one("corering_connected_clients", GAUGE, "Connections that are open.", clients);
    let blocked = shared.blocked.load(Ordering::Relaxed);
    text.one("corering_blocked_clients", GAUGE, "Connections that wait for a lock or an element.", blocked);
    let sum = shared.stats.total();
    for (name, help, value) in [
        ("corering_connections_total", "Connections that were accepted.", sum.connections),
        ("corering_rejected_connections_total", "Connections beyond maxclients.", sum.rejected),
        ("corering_commands_total", "Commands that were run.", sum.commands),
        ("corering_error_replies_total", "Replies that were errors.", sum.errors),
        ("corering_network_received_bytes_total", "Bytes that clients sent.", sum.input_bytes),
        ("corering_network_sent_bytes_total", "Bytes that clients were sent.", sum.output_bytes),
        ("corering_key_hits_total", "Reads that found their key.", sum.hits),
        ("corering_key_misses_total", "Reads that did not.", sum.misses),
        ("corering_exec_total", "EXECs that took effect.", sum.exec_committed),
        ("corering_exec_refused_total", "EXECs that were refused because a watched key had changed.", sum.exec_watched),
    ] {
        text.one(name, COUNTER, help, value);
    }
}

/// What commands cost, and what did not go as its client wanted.
fn of_commands(shared: &Shared, text: &mut Text) {
    let stats = &shared.stats;
    let commands = stats.total_commands();
    text.family("corering_command_calls_total", COUNTER, "Commands that were run, by name.");
    for (name, sum) in &commands {
        text.sample("corering_command_calls_total", &[("command", name)], sum.calls);
    }
    text.family("corering_command_seconds_total", COUNTER, "Time in which they kept their threads busy.");
    for (name, sum) in &commands {
        text.sample("corering_command_seconds_total", &[("command", name)], sum.ns as f64 / 1e9);
    }
    text.family("corering_errors_total", COUNTER, "Error replies by their first word.");
    for (code, count) in stats.total_errors() {
        text.sample("corering_errors_total", &[("code", &code)], count);
    }
    let slow = stats.slow_commands.load(Ordering::Relaxed);
    text.one("corering_slow_commands_total", COUNTER, "Commands that took longer than slowlog-log-slower-than.", slow);
    let held_up = stats.held_up.load(Ordering::Relaxed);
    text.one("corering_held_up_total", COUNTER, "Commands that held up other clients for over 0.1 s.", held_up);
    text.family("corering_ended_connections_total", COUNTER, "Connections that were cut off or not let in, by reason.");
    let ended = stats.ended();
    for reason in ["maxclients", "protected_mode", "timeout", "tls", "unread_messages", "unread_replies"] {
        let count = ended.get(reason).copied().unwrap_or(0);
        text.sample("corering_ended_connections_total", &[("reason", reason)], count);
    }
    text.one(
        "corering_refused_writes_total",
        COUNTER,
        "Writes that were refused because the disk is full.",
        stats.no_space(),
    );
    let refuses = u8::from(stats.refuses_writes());
    text.one("corering_refuses_writes", GAUGE, "1 while writes are refused because the disk is full.", refuses);
}

fn of_process(dir: &Path, text: &mut Text) {
    let (memory, times) = (Process::memory(), Process::cpu_times());
    text.one("process_resident_memory_bytes", GAUGE, "Memory that the process has.", memory.rss);
    text.one("process_virtual_memory_bytes", GAUGE, "Addresses that the process uses.", memory.addresses);
    text.one(
        "corering_own_memory_bytes",
        GAUGE,
        "Memory without views of files, which the kernel takes back.",
        memory.own,
    );
    let cpu = times.user + times.system;
    text.one("process_cpu_seconds_total", COUNTER, "Processor time that the process took.", cpu);
    if let Some(started) = Process::started() {
        text.one("process_start_time_seconds", GAUGE, "When the process started, in seconds since 1970.", started);
    }
    let descriptors = Process::descriptors();
    text.one("process_open_fds", GAUGE, "Open files.", descriptors.open);
    text.one("process_max_fds", GAUGE, "Files that may be open.", descriptors.max);
    if let Some(disk) = Process::disk(dir) {
        text.one("corering_disk_free_bytes", GAUGE, "Room that is left on the disk of the data.", disk.free);
        text.one("corering_disk_size_bytes", GAUGE, "Size of that disk.", disk.size);
    }
}

fn of_engine(shared: &Shared, text: &mut Text) {
    let stats = shared.engine.stats();
    let shards = &stats.shards;
    type Row = (&'static str, &'static str, &'static str, fn(&ShardStats) -> u64);
    let rows: [Row; 15] = [
        ("corering_writes_total", COUNTER, "Records that were written.", |s| s.counters.writes),
        ("corering_write_bytes_total", COUNTER, "Bytes of these.", |s| s.counters.write_bytes),
        ("corering_flushes_total", COUNTER, "Writes of the log to the disk.", |s| s.counters.flushes),
        ("corering_flushed_bytes_total", COUNTER, "Bytes of these.", |s| s.counters.flushed_bytes),
        ("corering_checkpoints_total", COUNTER, "Times that memory was written as tables.", |s| s.counters.checkpoints),
        ("corering_merges_total", COUNTER, "Merges of tables.", |s| s.counters.merges),
        ("corering_stalls_total", COUNTER, "Writes that had to wait for room.", |s| s.counters.stalls),
        ("corering_memtable_bytes", GAUGE, "Memory of what is not in tables yet.", |s| s.memory_bytes),
        ("corering_log_bytes", GAUGE, "Files of the log.", |s| s.log_file_bytes),
        ("corering_tables", GAUGE, "Tables on disk.", |s| s.tables),
        ("corering_table_bytes", GAUGE, "Bytes of these.", |s| s.table_bytes),
        ("corering_unpacked_bytes", GAUGE, "Memory of compressed blocks that were read.", |s| s.unpacked_bytes),
        ("corering_table_runs", GAUGE, "Places in which a read of tables may have to look.", |s| s.runs),
        ("corering_damaged_blocks", GAUGE, "Blocks of tables found damaged; their keys answer errors.", |s| {
            s.damaged_blocks
        }),
        ("corering_waiting_writes", GAUGE, "Writes that wait for the disk.", |s| s.waiting),
    ];
    for (name, kind, help, of) in rows {
        text.shards(shards, name, kind, help, of);
    }
    backups::write(&stats.backups, text);
    let counts = stats.lock_counts();
    text.one("corering_lock_sessions", GAUGE, "Sessions that are alive.", shared.engine.client().session_count());
    text.one("corering_locks_held", GAUGE, "Holds of locks.", stats.sum(|shard| shard.lock_holds));
    text.one("corering_lock_waiters", GAUGE, "Who waits for a lock.", stats.sum(|shard| shard.lock_waiters));
    text.family(
        "corering_lock_outcomes_total",
        COUNTER,
        "What became of requests for locks, holds and guarded writes.",
    );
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
    text.one("corering_transactions_open", GAUGE, "Transactions that are open.", tx.open);
    text.one(
        "corering_transactions_oldest_seconds",
        GAUGE,
        "For how long the oldest of them has been.",
        tx.oldest_ms as f64 / 1e3,
    );
    text.family("corering_transactions_total", COUNTER, "Transactions that ended, by how.");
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
        "Times of writes by stage (docs/internals/profiling.md); one write in 32 is timed, and every flush.",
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
    fn text_as_prometheus_reads_it() {
        let mut text = Text::default();
        text.one("a_total", COUNTER, "All.", 3);
        text.family("b", GAUGE, "Some.");
        text.sample("b", &[("x", "a\"b\\c\n"), ("y", "")], 0.5);
        assert_eq!(
            text.0,
            "# HELP a_total All.\n# TYPE a_total counter\na_total 3\n# HELP b Some.\n# TYPE b gauge\n\
             b{x=\"a\\\"b\\\\c\\n\",y=\"\"} 0.5\n"
        );
    }
}
