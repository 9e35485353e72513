//! Decides whether a group with cache limits may split. Each half gets half of the group's share of a
//! limit, however the data is divided.
//!
//! Guards: no split puts a half above its share, unless the whole group is nearly full and the excess
//! is small. Otherwise a cache that is at its limit could never split.
//! Does not: foresee later writes. The sizes of collections are estimates.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use corering_engine::slots::{SlotRange, slot_of};
use corering_engine::{Client, Error, Keyspace, Kind, ScanRange};
use corering_exec::eviction::{DatabaseCache, database_caches};
use corering_exec::key_view::KeyView;
use corering_groups::{GroupId, SplitCheck};
use corering_types::key::object::value_bytes;

/// The elements from which the size of a collection is estimated.
const SAMPLES: u64 = 64;
/// The fraction of a limit that counts as a small excess, and as nearly no room.
const TOLERANCE: f64 = 0.1;
/// A measurement is repeated after this time, or once the size has changed by this part of the limit.
const MEASUREMENT_AGE_MAX: Duration = Duration::from_secs(600);
const CHANGE_DIVISOR: u64 = 20;

/// One limit, and the databases that count against it.
struct Budget {
    databases: Vec<u16>,
    name: String,
    limit: u64,
    used: u64,
}

/// A scan, on a thread of its own.
pub struct Measurement {
    started: Instant,
    /// The databases of each budget, and their size at the start.
    used: BTreeMap<Vec<u16>, u64>,
    /// The bytes of each database in the two halves.
    halves: Arc<OnceLock<BTreeMap<u16, [u64; 2]>>>,
}

/// The budgets of which one half may have more than its share.
fn budgets_at_risk(caches: &[DatabaseCache]) -> Vec<Budget> {
    let mut budgets = BTreeMap::new();
    for DatabaseCache { database, limit, stats, .. } in caches {
        let name = if stats.is_shared { "maxmemory".to_owned() } else { format!("the limit of database {database}") };
        let budget = Budget { databases: Vec::new(), name: name.clone(), limit: limit.bytes, used: 0 };
        let budget = budgets.entry(name).or_insert(budget);
        budget.databases.push(*database);
        budget.used += stats.used_bytes;
    }
    budgets.into_values().filter(|budget| budget.used > budget.limit / 2).collect()
}

/// `measurement` keeps the state between the calls for one leader.
pub fn check(client: &Client, measurement: &mut Option<Measurement>) -> SplitCheck {
    let (Some(halves), Ok(caches)) = (client.slots().and_then(SlotRange::halves), database_caches(client)) else {
        return SplitCheck::Undecided;
    };
    if caches.iter().any(|cache| cache.stats.is_measuring) {
        return SplitCheck::Undecided;
    }
    let budgets = budgets_at_risk(&caches);
    if budgets.is_empty() {
        return SplitCheck::Allowed;
    }
    let is_covered = |it: &&Measurement| budgets.iter().all(|budget| it.used.contains_key(&budget.databases));
    let Some(Measurement { started, used, halves: measured }) = measurement.as_ref().filter(is_covered) else {
        *measurement = start(client, &budgets, halves[0]);
        return SplitCheck::Undecided;
    };
    let Some(measured) = measured.get() else { return SplitCheck::Undecided };
    let refusal = budgets.iter().find_map(|budget| {
        let of_half = |at: usize| budget.databases.iter().filter_map(|it| measured.get(it)).map(|it| it[at]).sum();
        refusal(budget, halves, [0, 1].map(of_half))
    });
    let has_changed = |budget: &Budget| budget.used.abs_diff(used[&budget.databases]) > budget.limit / CHANGE_DIVISOR;
    // It is used once in any case, or a cache that is filling would never get a verdict.
    if started.elapsed() > MEASUREMENT_AGE_MAX || budgets.iter().any(has_changed) {
        *measurement = None;
    }
    refusal.map_or(SplitCheck::Allowed, SplitCheck::Refused)
}

/// `measured` gives only the ratio of the halves, because the limit counts bytes in its own way.
fn refusal(budget: &Budget, halves: [SlotRange; 2], measured: [u64; 2]) -> Option<String> {
    let (larger, share) = (usize::from(measured[1] > measured[0]), budget.limit as f64 / 2.0);
    let bytes = budget.used as f64 * measured[larger] as f64 / (measured[0] + measured[1]).max(1) as f64;
    let is_nearly_full = budget.used as f64 >= (1.0 - TOLERANCE) * budget.limit as f64;
    (bytes > share * if is_nearly_full { 1.0 + TOLERANCE } else { 1.0 }).then(|| {
        let (group, slots, name) = (GroupId::of(halves[0]), halves[larger], &budget.name);
        format!(
            "group {group} does not split, because the slots {slots} hold {:.1} MB and would get only {:.1} MB of {name}: \
             raise that",
            bytes / 1e6,
            share / 1e6
        )
    })
}

fn start(client: &Client, budgets: &[Budget], lower: SlotRange) -> Option<Measurement> {
    let used = BTreeMap::from_iter(budgets.iter().map(|budget| (budget.databases.clone(), budget.used)));
    let (databases, halves) = (Vec::from_iter(used.keys().flatten().copied()), Arc::<OnceLock<_>>::default());
    let (client, result) = (client.ignoring_intents(), Arc::clone(&halves));
    // A database that cannot be scanned does not prevent the split.
    let measure_all = move || {
        result.get_or_init(|| {
            databases.into_iter().filter_map(|it| Some((it, measure(&client, Keyspace(it), lower).ok()?))).collect()
        });
    };
    std::thread::Builder::new().name("corering-halves".to_owned()).spawn(measure_all).ok()?;
    Some(Measurement { started: Instant::now(), used, halves })
}

fn measure(client: &Client, keyspace: Keyspace, lower: SlotRange) -> Result<[u64; 2], Error> {
    let (snapshot, mut halves) = (client.view()?, [0; 2]);
    let mut scan = client.scan(&snapshot, ScanRange::all(keyspace))?;
    while let Some((key, value, len)) = scan.next_measured()? {
        let mut bytes = len as u64;
        if value.kind != Kind::BYTES {
            let whole = client
                .look_at(&snapshot, key, |view| value_bytes(&KeyView::new(view, keyspace, key).ok()?, SAMPLES).ok());
            bytes = whole?.unwrap_or(bytes);
        }
        halves[usize::from(!lower.contains(slot_of(key)))] += key.len() as u64 + bytes;
    }
    Ok(halves)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_cache_may_lose_a_little_in_a_split() {
        for (halves, is_refused) in
            [([50, 10], false), ([10, 52], true), ([52, 48], false), ([44, 56], true), ([50, 50], false)]
        {
            let budget = Budget { databases: vec![0], name: String::new(), limit: 100, used: halves.iter().sum() };
            assert_eq!(refusal(&budget, SlotRange::ALL.halves().unwrap(), halves).is_some(), is_refused, "{halves:?}");
        }
    }
}
