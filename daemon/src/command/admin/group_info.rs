//! INFO with several groups: each data group's leader writes its own sections, and the node that
//! answers adds them up.
//!
//! Guards: `slots_unreported` shows when the sums lack a group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use corering_engine::pending::pending;
use corering_engine::{Error, KeyCount, Keyspace, Pending};
use corering_exec::config::DATABASES;
use corering_exec::errors::CommandError;
use corering_exec::scan::{ENTRIES_PER_YIELD, KeyScan as _};
use corering_types::key::scan::CountScan;
use futures_lite::future::block_on;

use super::info;
use crate::connection::session::Session;
use crate::connection::shared::Shared;

/// The starts of the fields that describe one engine. The others describe a node, or the root group.
const OF_ENGINE: [&str; 12] = [
    "rdb_changes",
    "aof_current_size",
    "log_bytes",
    "table",
    "damaged_blocks",
    "lock_",
    "transactions_",
    "exec_",
    "recovered_",
    "maxmemory_used",
    "expired_keys",
    "evicted_keys",
];
/// The ends of the fields of which the highest value counts.
const MAXIMA: [&str; 6] = ["_max", "_p50", "_p99", "_oldest_ms", "shared", "measuring"];

/// At a data group's leader: writes the sections that `request` lists, on a thread of its own.
pub fn describe(shared: Option<Arc<Shared>>, request: String) -> Pending<String> {
    let (done, answer) = pending(None);
    let write = move || {
        let shared = shared.ok_or(Error::Closed)?;
        request.split(' ').map(|name| Ok(format!("# {name}\r\n{}\r\n", section(&shared, name)?))).collect()
    };
    let thread = std::thread::Builder::new().name("corering-info".to_owned()).spawn(move || done.complete(write()));
    if thread.is_ok() { answer } else { Pending::ready(Err(Error::Closed)) }
}

fn section(shared: &Shared, name: &str) -> Result<String, Error> {
    Ok(match name {
        "memory" => format!("maxmemory_used:{}\r\n", info::maxmemory_used(shared)),
        "cache" => info::cache(shared),
        "persistence" => info::persistence(shared),
        "stats" => {
            // This updates the count of expired keys.
            let _ = block_on(shared.engine.client().key_counts());
            let expired = shared.engine.stats().sum(|shard| shard.expired_keys);
            format!("expired_keys:{expired}\r\nevicted_keys:{}\r\n", shared.engine_stats.evicted_keys(&shared.engine))
        }
        "locks" => info::locks(shared),
        "transactions" => info::transactions(shared),
        "keyspace" => info::keyspace(&key_counts(shared)?),
        _ => String::new(),
    })
}

/// Like [`info::key_counts`], but blocks.
fn key_counts(shared: &Shared) -> Result<Arc<Vec<KeyCount>>, Error> {
    let (client, cache, started) = (
        shared.engine.client().ignoring_intents().skipping_damaged_blocks(),
        &shared.services.key_counts,
        Instant::now(),
    );
    if let Some(counts) = block_on(client.key_counts())?.map(Arc::new).or_else(|| cache.recent()) {
        return Ok(counts);
    }
    if let Some(mut counting) = client.count_keys(DATABASES)? {
        // After an error the counts stay unknown, and the scans below take over.
        while counting.pass(ENTRIES_PER_YIELD).unwrap_or(false) {}
    }
    let by_scan = |database| {
        let (mut counting, view) = (CountScan::new(Keyspace(database), client.clock().wall_ms()), client.view()?);
        let mut scan = client.scan(&view, counting.begin())?;
        while let Some((key, value)) = scan.next_key()? {
            counting.visit(key, value);
        }
        Ok::<_, Error>(counting.count)
    };
    let counts = block_on(client.key_counts())?.map_or_else(|| (0..DATABASES).map(by_scan).collect(), Ok)?;
    Ok(cache.store(counts, started.elapsed()))
}

pub struct GroupInfo {
    answers: Vec<String>,
    missing_slots: u16,
    /// The answering session runs in a data group, whose figures are among the answers.
    includes_own: bool,
}

impl GroupInfo {
    /// Returns `None` unless the server is a node of a cluster with several groups.
    pub async fn fetch(session: &Session, sections: &[&str]) -> Option<GroupInfo> {
        let groups = session.shared().grown_cluster()?.groups();
        let (answers, missing_slots) = groups.describe_all(&sections.join(" "), &*session.thread().executor).await;
        Some(GroupInfo { answers, missing_slots, includes_own: session.shared().group.is_some() })
    }

    pub fn key_count(&self) -> Result<u64, CommandError> {
        let count =
            self.answers.iter().flat_map(|answer| fields(answer)).map(|(_, record)| number_in(record, "keys")).sum();
        (self.missing_slots == 0).then_some(count).ok_or(CommandError::fixed("CLUSTERDOWN a group does not answer"))
    }

    /// Adds the groups' figures to the answering session's `own` lines.
    pub fn merge(&self, section: &str, own: &str) -> String {
        let theirs = String::from_iter(self.answers.iter().filter_map(|answer| info::section_in(answer, section)));
        // The length orders `db2` before `db10`.
        let mut values: BTreeMap<_, Vec<&str>> = BTreeMap::new();
        fields(&theirs).for_each(|(name, value)| values.entry((name.len(), name)).or_default().push(value));
        if matches!(section, "keyspace" | "cache") {
            return values
                .iter()
                .flat_map(|((_, name), records)| [format!("{name}:"), merge_records(records) + "\r\n"])
                .collect();
        }
        let mut lines = String::new();
        for (name, own) in fields(own) {
            let theirs = values.remove(&(name.len(), name)).unwrap_or_default();
            let value = match name {
                "aof_last_write_status" if theirs.contains(&"err") => "err".to_owned(),
                // A data group's sessions are guests from the root group.
                _ if name == "lock_sessions" || !OF_ENGINE.iter().any(|start| name.starts_with(start)) => {
                    own.to_owned()
                }
                _ => {
                    let all = theirs.into_iter().chain((!self.includes_own).then_some(own));
                    combine(name, all.filter_map(|value| value.parse().ok())).to_string()
                }
            };
            lines.extend([name, ":", &value, "\r\n"]);
        }
        lines.extend((section == "persistence").then(|| format!("slots_unreported:{}\r\n", self.missing_slots)));
        lines
    }
}

fn fields(lines: &str) -> impl Iterator<Item = (&str, &str)> {
    lines.lines().filter_map(|line| line.split_once(':'))
}

fn combine(name: &str, values: impl Iterator<Item = u64>) -> u64 {
    values.fold(0, if MAXIMA.iter().any(|end| name.ends_with(end)) { u64::max } else { u64::saturating_add })
}

/// A record has the form `keys=1,expires=0`.
fn number_in(record: &str, name: &str) -> u64 {
    record.split(',').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')?.parse().ok()).unwrap_or(0)
}

fn merge_records(records: &[&str]) -> String {
    let all = |name| records.iter().map(move |record| number_in(record, name));
    let merged = records[0].split(',').filter_map(|pair| pair.split_once('=')).map(|(name, first)| match name {
        "policy" => format!("{name}={first}"),
        "avg_ttl" => {
            let sum: u128 = all(name).zip(all("expires")).map(|(ms, keys)| u128::from(ms) * u128::from(keys)).sum();
            format!("{name}={}", sum / u128::from(all("expires").sum::<u64>().max(1)))
        }
        _ => format!("{name}={}", combine(name, all(name))),
    });
    Vec::from_iter(merged).join(",")
}
