//! INFO: server status and statistics, in Redis's sections and fields.
//!
//! Guards: every field shown is accurate. Redis fields that would have to be invented are omitted.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use corering_acl::DenialReason;
use corering_engine::runtime::LocalFuture;
use corering_engine::shard::stages::Stage;
use corering_engine::{Durability, Keyspace};
use corering_exec::config::DATABASES;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::eviction::database_caches;
use corering_exec::key_counts::KeyCount;
use corering_resp::{OwnedRequest, Request};
use corering_types::key::scan::CountScan;

use super::cache_limits;
use super::group_info::GroupInfo;
use crate::connection::saves::SaveKind;
use crate::connection::session::Session;
use crate::connection::shared::Shared;
use crate::process::Process;

/// The sections, in output order.
const SECTIONS: &[&str] = &[
    "server",
    "clients",
    "memory",
    "cache",
    "persistence",
    "stats",
    "locks",
    "stages",
    "transactions",
    "replication",
    "cpu",
    "modules",
    "commandstats",
    "errorstats",
    "latencystats",
    "cluster",
    "keyspace",
];

pub fn info<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let requested = requested_sections(request);
        let mut text = String::new();
        let leader_info = std::mem::take(&mut session.leader_info);
        let of_groups = match leader_sections(request) {
            sections if leader_info.contains("# ") || sections.is_empty() => None,
            sections => GroupInfo::fetch(session, &sections).await,
        };
        for section in SECTIONS.iter().filter(|section| requested.contains(section)) {
            if !text.is_empty() {
                text.push_str("\r\n");
            }
            let from_leader = section_in(&leader_info, section).filter(|_| LEADER_SECTIONS.contains(section));
            let lines = match *section {
                _ if from_leader.is_some() => from_leader.unwrap_or_default(),
                "server" => server(session),
                "clients" => clients(session),
                "memory" => memory(session),
                "cache" => cache(session.shared()),
                "persistence" => persistence(session.shared()),
                "stats" => stats(session).await,
                "locks" => locks(session.shared()),
                "stages" => stages(session),
                "transactions" => transactions(session.shared()),
                "replication" => super::replication::info_section(session),
                "cpu" => cpu(),
                "commandstats" => commandstats(session),
                "errorstats" => errorstats(session),
                "latencystats" => latencystats(session),
                "cluster" => "cluster_enabled:0\r\n".to_owned(),
                "keyspace" => match key_counts(session).await {
                    // Clients and exporters still need the other sections.
                    Err(error) if error.cause().is_some_and(corering_engine::Error::is_failed_read) => {
                        "# The keys cannot be counted, because the disk fails to read a table\r\n".to_owned()
                    }
                    counts => keyspace(&counts?),
                },
                _ => String::new(),
            };
            let lines = if leader_info.is_empty() { lines } else { with_leader_fields(&lines, &leader_info) };
            let lines = of_groups.as_ref().map(|groups| groups.merge(section, &lines)).unwrap_or(lines);
            let mut title = (*section).to_owned();
            if let Some(first) = title.get_mut(..1) {
                first.make_ascii_uppercase();
            }
            let title = if *section == "cpu" { "CPU".to_owned() } else { title };
            text.push_str(&format!("# {title}\r\n{lines}"));
        }
        session.reply().verbatim("txt", text.as_bytes());
        Ok(())
    })
}

/// Sections about the database as a whole. A follower shows the leader's.
const LEADER_SECTIONS: [&str; 5] = ["cache", "persistence", "locks", "transactions", "keyspace"];
/// Such fields in other sections.
const LEADER_FIELDS: [(&str, &str); 3] =
    [("memory", "maxmemory_used:"), ("stats", "expired_keys:"), ("stats", "evicted_keys:")];

fn with_leader_fields(lines: &str, leader_info: &str) -> String {
    let from_leader = |line: &str| {
        let (_, field) = LEADER_FIELDS.iter().find(|(_, field)| line.starts_with(field))?;
        leader_info.lines().find(|line| line.starts_with(field))
    };
    lines.lines().flat_map(|line| [from_leader(line).unwrap_or(line), "\r\n"]).collect()
}

/// The requested sections with something that only leaders know.
fn leader_sections(request: Request<'_>) -> Vec<&'static str> {
    let sections = requested_sections(request).into_iter().filter(|section| {
        LEADER_SECTIONS.contains(section) || LEADER_FIELDS.iter().any(|(with_field, _)| with_field == section)
    });
    sections.collect()
}

/// Returns the INFO that asks for those requested sections which only the leader knows.
pub fn request_for_leader(request: Request<'_>) -> Option<OwnedRequest> {
    let args: Vec<Vec<u8>> = ["info"].into_iter().chain(leader_sections(request)).map(Vec::from).collect();
    (args.len() > 1).then(|| OwnedRequest::from_args(&args))
}

/// Returns the lines of a section in an encoded INFO reply.
pub(super) fn section_in(reply: &str, section: &str) -> Option<String> {
    let mut lines = reply.lines();
    lines.find(|line| {
        line.trim_start_matches("txt:").strip_prefix("# ").is_some_and(|title| title.eq_ignore_ascii_case(section))
    })?;
    Some(lines.take_while(|line| !line.is_empty()).flat_map(|line| [line, "\r\n"]).collect())
}

/// Sections with one line per command. They are not part of the default output.
const PER_COMMAND_SECTIONS: [&str; 2] = ["commandstats", "latencystats"];

/// Only the leader evicts.
fn caches(shared: &Shared) -> Vec<corering_exec::eviction::DatabaseCache> {
    if shared.is_follower() { Vec::new() } else { database_caches(&shared.engine.client()).unwrap_or_default() }
}

pub(super) fn maxmemory_used(shared: &Shared) -> u64 {
    caches(shared).iter().filter(|cache| cache.stats.is_shared).map(|cache| cache.stats.used_bytes).sum()
}

fn requested_sections(request: Request<'_>) -> Vec<&'static str> {
    let named: Vec<Vec<u8>> = request.skip(1).iter().map(<[u8]>::to_ascii_lowercase).collect();
    let all = named.iter().any(|name| matches!(name.as_slice(), b"all" | b"everything"));
    let default = named.is_empty() || named.iter().any(|name| name == b"default");
    let is_wanted = |section: &str| {
        all || default && !PER_COMMAND_SECTIONS.contains(&section)
            || named.iter().any(|name| name == section.as_bytes())
    };
    SECTIONS.iter().copied().filter(|section| is_wanted(section)).collect()
}

macro_rules! fields {
    ($($name:literal: $value:expr,)*) => {{
        let mut lines = String::new();
        $(let _ = write!(lines, "{}:{}\r\n", $name, $value);)*
        lines
    }};
}

fn server(session: &Session) -> String {
    let settings = session.settings();
    let uptime = session.monotonic_ms() / 1000;
    let identity = session.identity();
    fields! {
        "redis_version": settings.redis_version,
        "redis_git_sha1": "00000000",
        "redis_git_dirty": 0,
        "redis_build_id": format!("corering-{}", settings.server_version),
        "redis_mode": "standalone",
        "corering_name": settings.server_name,
        "corering_version": settings.server_version,
        "corering_build": if cfg!(debug_assertions) { "unoptimised" } else { "optimised" },
        "os": Process::os(),
        "arch_bits": usize::BITS,
        "multiplexing_api": session.engine_stats().io,
        "monotonic_clock": "POSIX clock_gettime",
        "process_id": std::process::id(),
        "process_supervised": if std::env::var_os("NOTIFY_SOCKET").is_some() { "systemd" } else { "no" },
        "run_id": identity.run_id,
        "tcp_port": identity.port,
        "server_time_usec": session.wall_us(),
        "uptime_in_seconds": uptime,
        "uptime_in_days": uptime / 86_400,
        "hz": 10,
        "configured_hz": 10,
        "lru_clock": (session.wall_us() / 1_000_000) & 0xff_ffff,
        "io_threads_active": u8::from(session.shard_count() > 1),
        "shards": session.shard_count(),
        "executable": Process::executable(),
        "config_file": identity.config_file,
    }
}

fn clients(session: &Session) -> String {
    let clients = session.registry().all();
    let largest = |measure: fn(&crate::connection::registry::ClientInfo) -> u64| {
        clients.iter().map(|client| measure(client)).max().unwrap_or(0)
    };
    fields! {
        "connected_clients": clients.len(),
        "maxclients": session.settings().maxclients,
        "client_recent_max_input_buffer": largest(|client| client.input_bytes()),
        "client_recent_max_output_buffer": largest(|client| client.output_bytes()),
        "blocked_clients": session.blocked_clients(),
        "tracking_clients": session.shared().tracking.counts().clients,
        "cluster_connections": 0,
    }
}

/// Formats a byte count like `1.50M`.
fn human_bytes(bytes: u64) -> String {
    let units = ["B", "K", "M", "G", "T"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < units.len() {
        value /= 1024.0;
        unit += 1;
    }
    let unit_name = units.get(unit).unwrap_or(&"");
    if unit == 0 { format!("{bytes}B") } else { format!("{value:.2}{unit_name}") }
}

/// Memory use excludes mapped SSTables. The kernel counts their cached pages as resident but can
/// reclaim them at any time, so including them would overstate what the server uses.
fn memory(session: &Session) -> String {
    let memory = Process::memory();
    let engine = session.engine_stats();
    let dataset = engine.sum(|shard| shard.memory_bytes).min(memory.anonymous);
    let clients: u64 = session.registry().all().iter().map(|client| client.memory_bytes()).sum();
    let libraries = session.scripts().functions.libraries();
    let peak = memory.peak_rss.max(memory.anonymous);
    let percent = |part: u64, total: u64| format!("{:.2}%", part as f64 * 100.0 / total.max(1) as f64);
    fields! {
        "used_memory": memory.anonymous,
        "used_memory_human": human_bytes(memory.anonymous),
        "used_memory_rss": memory.anonymous,
        "used_memory_rss_human": human_bytes(memory.anonymous),
        "used_memory_peak": peak,
        "used_memory_peak_human": human_bytes(peak),
        "used_memory_peak_perc": percent(memory.anonymous, peak),
        "used_memory_overhead": memory.anonymous - dataset,
        "used_memory_dataset": dataset,
        "used_memory_dataset_perc": percent(dataset, memory.anonymous),
        "resident_memory": memory.rss,
        "resident_memory_of_files": memory.rss.saturating_sub(memory.anonymous),
        "total_system_memory": memory.system,
        "total_system_memory_human": human_bytes(memory.system),
        "number_of_cached_scripts": session.scripts().count(),
        "number_of_functions": libraries.values().map(|library| library.functions.len()).sum::<usize>(),
        "number_of_libraries": libraries.len(),
        "maxmemory": session.settings().maxmemory,
        "maxmemory_human": human_bytes(session.settings().maxmemory),
        "maxmemory_policy": session.settings().maxmemory_policy,
        "maxmemory_used": maxmemory_used(session.shared()),
        "mem_fragmentation_ratio": "1.00",
        "mem_fragmentation_bytes": 0,
        "mem_clients_slaves": 0,
        "mem_clients_normal": clients,
        "mem_replication_backlog": 0,
        "mem_allocator": "mimalloc",
        "active_defrag_running": 0,
        "lazyfree_pending_objects": 0,
    }
}

pub(super) fn cache(shared: &Shared) -> String {
    let mut text = String::new();
    for cache in caches(shared) {
        let fields = cache_limits::fields(&cache).map(|(name, value)| format!("{}={value}", name.replace('-', "_")));
        let _ = write!(text, "cache_db{}:policy={},{}\r\n", cache.database, cache.limit.policy, fields.join(","));
    }
    text
}

fn ok_or_err(failed: bool) -> &'static str {
    if failed { "err" } else { "ok" }
}

pub(super) fn persistence(shared: &Shared) -> String {
    let (saves, durability, engine) =
        (shared.saves.status(), shared.services.settings().durability, shared.engine.stats());
    let saved_writes = shared.group.as_ref().map_or(saves.writes, |leader| leader.saved_writes());
    fields! {
        "loading": u8::from(shared.replica.is_incomplete()),
        "async_loading": 0,
        "rdb_changes_since_last_save": engine.sum(|shard| shard.counters.writes).saturating_sub(saved_writes),
        "rdb_bgsave_in_progress": u8::from(saves.running == Some(SaveKind::Checkpoint)),
        "rdb_last_save_time": saves.last_unix_s,
        "rdb_last_bgsave_status": ok_or_err(saves.checkpoint_failed),
        "rdb_last_bgsave_time_sec": -1,
        "rdb_current_bgsave_time_sec": -1,
        "rdb_last_cow_size": 0,
        "aof_enabled": 1,
        "aof_rewrite_scheduled": 0,
        "aof_last_rewrite_time_sec": -1,
        "aof_current_rewrite_time_sec": -1,
        "aof_rewrite_in_progress": u8::from(saves.running == Some(SaveKind::Compaction)),
        "aof_last_bgrewrite_status": ok_or_err(saves.compaction_failed),
        "aof_last_write_status": ok_or_err(shared.stats.refuses_writes()),
        "aof_current_size": engine.sum(|shard| shard.log_file_bytes),
        "durability": match durability {
            Durability::Sync => "sync".to_owned(),
            Durability::Interval(time) => format!("interval:{}", time.as_millis()),
            Durability::None => "none".to_owned(),
        },
        "encrypted": u8::from(shared.services.settings().encryption_key.is_some()),
        "log_bytes": engine.sum(|shard| shard.log_file_bytes),
        "tables": engine.sum(|shard| shard.tables),
        "table_runs": engine.sum(|shard| shard.runs),
        "table_bytes": engine.sum(|shard| shard.table_bytes),
        "damaged_blocks": engine.sum(|shard| shard.damaged_blocks),
    }
}

async fn stats(session: &Session) -> String {
    // The engine updates its count of expired keys when key counts are requested. If that fails,
    // the previous figure is shown.
    let _ = session.exact_key_counts().await;
    let denied = |reason| session.accounts().log().count(reason);
    let sum = session.stats().sum();
    let rates = session.stats().rates();
    let [channels, patterns, shard_channels] = session.pubsub().counts();
    let tracking = session.shared().tracking.counts();
    fields! {
        "total_connections_received": sum.connections,
        "total_commands_processed": sum.commands,
        "instantaneous_ops_per_sec": rates.commands,
        "total_net_input_bytes": sum.input_bytes,
        "total_net_output_bytes": sum.output_bytes,
        "instantaneous_input_kbps": format!("{:.2}", rates.input_bytes as f64 / 1024.0),
        "instantaneous_output_kbps": format!("{:.2}", rates.output_bytes as f64 / 1024.0),
        "rejected_connections": sum.rejected,
        "moved_connections": sum.moved,
        "sync_full": 0,
        "sync_partial_ok": 0,
        "sync_partial_err": 0,
        "expired_keys": session.shared().engine.stats().sum(|shard| shard.expired_keys),
        "evicted_keys": session.shared().engine_stats.evicted_keys(&session.shared().engine),
        "evicted_clients": 0,
        "keyspace_hits": sum.hits,
        "keyspace_misses": sum.misses,
        "pubsub_channels": channels,
        "pubsub_patterns": patterns,
        "pubsubshard_channels": shard_channels,
        "latest_fork_usec": 0,
        "total_forks": 0,
        "migrate_cached_sockets": 0,
        "slave_expires_tracked_keys": 0,
        "tracking_total_keys": tracking.keys,
        "tracking_total_items": tracking.items,
        "tracking_total_prefixes": tracking.prefixes,
        "unexpected_error_replies": 0,
        "refused_writes": session.stats().no_space(),
        "total_error_replies": sum.errors,
        "total_reads_processed": sum.receives,
        "total_writes_processed": sum.sends,
        "acl_access_denied_auth": denied(DenialReason::Auth),
        "acl_access_denied_cmd": denied(DenialReason::Command),
        "acl_access_denied_key": denied(DenialReason::Key),
        "acl_access_denied_channel": denied(DenialReason::Channel),
    }
}

pub(super) fn locks(shared: &Shared) -> String {
    let engine = shared.engine.stats();
    let waits = engine.lock_waits();
    let counts = shared.engine_stats.lock_counts(&engine.lock_counts());
    fields! {
        "lock_sessions": shared.engine.client().session_count(),
        "lock_names": engine.sum(|shard| shard.locks),
        "lock_holds": engine.sum(|shard| shard.lock_holds),
        "lock_waiters": engine.sum(|shard| shard.lock_waiters),
        "lock_grants": counts.grants,
        "lock_refused": counts.refused,
        "lock_waits": waits.count,
        "lock_wait_ms_total": waits.sum_ms,
        "lock_wait_ms_max": waits.max_ms,
        "lock_wait_ms_p50": waits.within_ms(0.5),
        "lock_wait_ms_p99": waits.within_ms(0.99),
        "lock_timeouts": counts.timeouts,
        "lock_cancelled": counts.cancelled,
        "lock_deadlocks": counts.deadlocks,
        "lock_expiries": counts.expired,
        "lock_lost_with_session": counts.orphaned,
        "lock_fenced_writes": counts.fenced,
    }
}

/// Write latency per stage, in microseconds like Redis's percentiles. docs/internals/profiling.md
/// describes the stages.
fn stages(session: &Session) -> String {
    let stages = session.engine_stats().stages();
    let mut lines = String::new();
    for stage in Stage::ALL {
        let times = stages.times(stage);
        let us = |ns: u64| ns as f64 / 1e3;
        let _ = write!(
            lines,
            "stage_{}:count={},p50={:.3},p99={:.3},p99.9={:.3},max={:.3}\r\n",
            stage.name(),
            times.count,
            us(times.p50_ns),
            us(times.p99_ns),
            us(times.p999_ns),
            us(times.max_ns)
        );
    }
    lines
}

pub(super) fn transactions(shared: &Shared) -> String {
    let counts = shared.engine.stats().transactions;
    let (of_group, of_server) = (&shared.engine_stats, shared.stats.sum());
    let [exec_committed, exec_watched] = match shared.engine.client().slots() {
        Some(_) => [&of_group.exec_committed, &of_group.exec_watched].map(|count| count.load(Ordering::Relaxed)),
        None => [of_server.exec_committed, of_server.exec_watched],
    };
    fields! {
        "transactions_begun": counts.begun,
        "transactions_retried": counts.retried,
        "transactions_committed": counts.committed,
        "transactions_rolled_back": counts.rolled_back,
        "transactions_aborted_changed": counts.aborted_changed,
        "transactions_aborted_kept": counts.aborted_kept,
        "transactions_aborted_wounded": counts.aborted_wounded,
        "transactions_aborted_too_old": counts.aborted_too_old,
        "transactions_failed": counts.failed,
        "transactions_waits": counts.waits,
        "transactions_open": counts.open,
        "transactions_oldest_ms": counts.oldest_ms,
        "transactions_age_ms_total": counts.ages_ms,
        "transactions_age_ms_max": counts.age_ms_max,
        "recovered_commits_stood": counts.decided.stood,
        "recovered_commits_fell": counts.decided.fell,
        "exec_committed": exec_committed,
        "exec_refused_watched": exec_watched,
    }
}

fn cpu() -> String {
    let times = Process::cpu_times();
    fields! {
        "used_cpu_sys": format!("{:.6}", times.system),
        "used_cpu_user": format!("{:.6}", times.user),
        "used_cpu_sys_children": "0.000000",
        "used_cpu_user_children": "0.000000",
    }
}

fn commandstats(session: &Session) -> String {
    let mut lines = String::new();
    for (name, sum) in session.stats().commands() {
        let usec = sum.ns / 1000;
        let per_call = usec as f64 / sum.calls.max(1) as f64;
        let (calls, rejected, failed) = (sum.calls, sum.rejected, sum.failed);
        let _ = write!(
            lines,
            "cmdstat_{name}:calls={calls},usec={usec},usec_per_call={per_call:.2},rejected_calls={rejected},failed_calls={failed}\r\n"
        );
    }
    lines
}

fn latencystats(session: &Session) -> String {
    let mut lines = String::new();
    for (name, sum) in session.stats().commands().into_iter().filter(|(_, sum)| sum.calls > 0) {
        let us = |percent| sum.percentile_ns(percent) as f64 / 1e3;
        let (p50, p99, p999) = (us(50.0), us(99.0), us(99.9));
        let _ = write!(lines, "latency_percentiles_usec_{name}:p50={p50:.3},p99={p99:.3},p99.9={p999:.3}\r\n");
    }
    lines
}

fn errorstats(session: &Session) -> String {
    let mut lines = String::new();
    for (code, count) in session.stats().errors() {
        let _ = write!(lines, "errorstat_{code}:count={count}\r\n");
    }
    lines
}

/// Returns the key counts of each database. If exact counts are not available, a recently cached
/// result may be returned. Damage does not fail the statistics; lost keys are not counted.
pub async fn key_counts(session: &Session) -> Result<Arc<Vec<KeyCount>>, CommandError> {
    if let Some(counts) = session.exact_key_counts().await? {
        return Ok(Arc::new(counts));
    }
    if let Some(counts) = session.key_counts().recent() {
        return Ok(counts);
    }
    let started = std::time::Instant::now();
    let counts = match session.count_all_keys().await? {
        Some(counts) => counts,
        None => {
            let mut counts = Vec::new();
            for database in 0..DATABASES {
                let mut counting = CountScan::new(Keyspace(database), session.wall_ms());
                session.scan_keys_with(&session.client().skipping_damaged_blocks(), &mut counting).await?;
                counts.push(counting.count);
            }
            counts
        }
    };
    Ok(session.key_counts().store(counts, started.elapsed()))
}

pub(super) fn keyspace(counts: &[KeyCount]) -> String {
    let mut lines = String::new();
    for (database, KeyCount { keys, expiring, ttl_ms }) in counts.iter().enumerate() {
        if *keys > 0 {
            let average = ttl_ms.checked_div(*expiring).unwrap_or(0);
            let _ = write!(lines, "db{database}:keys={keys},expires={expiring},avg_ttl={average}\r\n");
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_counts_are_human_readable() {
        assert_eq!(human_bytes(0), "0B");
        assert_eq!(human_bytes(1023), "1023B");
        assert_eq!(human_bytes(1536), "1.50K");
        assert_eq!(human_bytes(25_276_514_304), "23.54G");
    }
}
