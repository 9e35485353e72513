//! Generates the tables of docs/performance.md from selected workloads. The text around them is not
//! generated.

use std::fmt::Write as _;

use crate::figures;
use crate::page::machine_of;
use crate::results::{OUTDATED, Results, Series};
use crate::store::Outcome;
use crate::text::{rate, ratio, time};
use crate::work::is_ours;

/// A table and its caption go between this marker, followed by the table's number, and
/// [`END_MARKER`].
const START_MARKER: &str = "<!-- made by `make bench`, table ";
const END_MARKER: &str = "<!-- end of the table -->";

/// If this system was measured, it gets a row under the row for default settings.
const TUNED: (&str, &str) = ("corering-tuned", "↳ tuned: Corering's memtables hold all keys");

/// Workloads and their row labels.
type Rows = &'static [(&'static str, &'static str)];

const TABLES: [Rows; 4] = [
    &[
        ("put_durable_1", "durable puts, 1 thread"),
        ("put_durable_8", "durable puts, 8 threads"),
        ("put_durable_64", "durable puts, 64 threads"),
        ("put_durable_async64", "durable puts, 1 thread with 64 in flight"),
        ("batch100_durable", "durable puts in batches of 100"),
        ("put_nowait_1", "puts that do not wait for the disk"),
        ("get_1m_uniform_1", "gets, 1 million keys"),
        ("get_1m_random_uniform_1", "gets, 1 million keys, values of random bytes"),
        ("get_10m_uniform_1", "gets, 10 million keys"),
        ("multi_get16_1m", "gets in batches of 16, 1 million keys"),
        ("get_scarce_1", "gets, memory for a quarter of the data"),
        ("scan_1m", "rows of a full scan, 1 million keys"),
        ("scan_first", "rows of the first scan after 1 million unsorted writes"),
        ("queue_fresh", "a queue: delete the first key, append a new one"),
        ("queue_aged", "the same queue after 30,000 steps"),
        ("ycsb_e", "short scans with inserts (YCSB E), 4 threads"),
        ("tpcc", "durable transactions (TPC-C new-order and payment), 8 threads"),
        ("python_put_durable", "Python: durable puts"),
        ("python_put_nowait", "Python: puts that do not wait"),
        ("python_get", "Python: gets, 200,000 keys"),
    ],
    &[
        ("server_set_p1", "`SET`"),
        ("server_set_p16", "`SET`, 16 in a pipeline"),
        ("server_get_p1", "`GET`"),
        ("server_get_p16", "`GET`, 16 in a pipeline"),
        ("server_incr_p1", "`INCR`"),
        ("server_incr_p16", "`INCR`, 16 in a pipeline"),
        ("server_mset_p16", "`MSET` of ten keys, 16 in a pipeline"),
    ],
    &[
        ("seek_forward", "a seek and 100 steps forward"),
        ("seek_backward", "a seek and 100 steps backward"),
        ("count_500k", "keys counted in a range of 500,000"),
        ("estimate_2k", "size estimates of 2,000 keys"),
        ("estimate_20k", "size estimates of 20,000 keys"),
        ("estimate_500k", "size estimates of 500,000 keys"),
        ("range_delete_500k", "a durable range delete of 500,000 keys"),
        ("get_after_deletes", "gets after 10,000 range deletes"),
        ("seek_after_deletes", "scans of 100 rows after 10,000 range deletes"),
        ("scan_after_deletes", "rows of a full scan after 10,000 range deletes"),
        ("keyspace_drop_1k", "the drop of a keyspace with 1,000 keys"),
        ("keyspace_drop_1m", "the drop of a keyspace with 1 million keys"),
        ("counter_64", "durable transactions that increment one counter, 64 threads"),
        ("load_sorted", "bytes of a bulk load, sorted"),
        ("load_sorted_random", "bytes of a bulk load, sorted, values of random bytes"),
        ("load_unsorted", "bytes of a bulk load, unsorted, `memory` = 64 MiB"),
        ("python_pool_get", "Python, 4 forked workers: `get` of 100 bytes"),
        ("python_pool_get_100k", "Python, 4 forked workers: `get` of 100 kB"),
        ("python_pool_buffer", "Python, 4 forked workers: `get_buffer` of 100 kB"),
    ],
    &[
        ("overwrite_load", "2.5 GB in 1.5 GB of memory: puts of the load, in batches of 100"),
        ("overwrite_put", "↳ then puts that overwrite a quarter"),
        ("overwrite_get_4", "↳ then at once gets, 4 threads"),
        ("overwrite_reopen", "↳ then reopening"),
        ("get_1m_uniform_2", "gets, 1 million keys in memory, 2 threads"),
    ],
];

/// Names that select the workloads of a table on the command line.
pub const ALIASES: [(&str, Rows); 2] = [("embedded", TABLES[0]), ("embedded-api", TABLES[2])];

/// The columns of a table, and the function that appends a row.
struct Layout {
    columns: &'static [&'static str],
    row: fn(&mut String, &str, &Series, &Results),
}

const BEST_PEER: Layout = Layout {
    columns: &["workload", "per second", "p50", "p99.9", "best peer", "ratio", "ratio by round"],
    row: best_peer_row,
};
const ALL_PEERS: Layout =
    Layout { columns: &["workload", "per second", "p50", "peers", "ratios", "other figures"], row: all_peers_row };
const LAYOUTS: [Layout; TABLES.len()] = [BEST_PEER, BEST_PEER, ALL_PEERS, ALL_PEERS];

fn table(all: &[Results], rows: &[(&str, &str)], Layout { columns, row }: &Layout) -> String {
    let mut table = format!("| {} |\n|{}\n", columns.join(" | "), "---|".repeat(columns.len()));
    // Each run that the figures come from, with the labels of its rows.
    let mut runs: Vec<(String, Vec<&str>)> = Vec::new();
    let mut has_outdated = false;
    for (name, label) in rows {
        let results = all.iter().find(|results| results.workload.name == *name);
        let Some((results, (_, ours))) = results
            .and_then(|results| Some((results, results.ours("free")?)))
            .filter(|(_, (system, _))| *system != TUNED.0)
        else {
            let _ = writeln!(table, "| {label} | not measured |{}", " |".repeat(columns.len() - 2));
            continue;
        };
        row(&mut table, label, ours, results);
        if let Some(tuned) = results.series("free", TUNED.0) {
            row(&mut table, TUNED.1, tuned, results);
        }
        has_outdated |= results.is_outdated();
        let run = describe_run(results, ours.len());
        match runs.iter_mut().find(|(known, _)| *known == run) {
            Some((_, labels)) => labels.push(label),
            None => runs.push((run, vec![label])),
        }
    }
    runs.sort_by_key(|(_, labels)| std::cmp::Reverse(labels.len()));
    for (index, (run, labels)) in runs.iter().enumerate() {
        let which =
            if index == 0 { "Measured".to_owned() } else { format!("Except \"{}\": measured", labels.join("\", \"")) };
        let _ = writeln!(table, "\n{which} {run}.");
    }
    if has_outdated {
        let _ = writeln!(table, "\n{OUTDATED}");
    }
    table
}

fn all_peers_row(table: &mut String, label: &str, ours: &Series, results: &Results) {
    let systems = results.systems("free");
    let peers = systems.iter().filter(|(system, _)| !is_ours(system)).map(|(system, theirs)| {
        match theirs.median("per_second").zip(ours.ratio("per_second", theirs)) {
            Some((peer_rate, times)) => (format!("{system} {}", rate(peer_rate)), ratio(times)),
            None => (format!("{system} failed"), "–".to_owned()),
        }
    });
    let (rates, ratios): (Vec<String>, Vec<String>) = peers.unzip();
    let _ = writeln!(
        table,
        "| {label}{} | {} | {} | {} | {} | {} |",
        results.footnote_mark(),
        rate(ours.median("per_second").unwrap_or_default()),
        time(ours.median("p50_ns").unwrap_or_default()),
        rates.join(", "),
        ratios.join(", "),
        figures::describe_all(systems).join("; ")
    );
}

fn best_peer_row(table: &mut String, label: &str, ours: &Series, results: &Results) {
    let median = |series: &Series, field| series.median(field).unwrap_or_default();
    let comparison = results.best_peer("free").and_then(|(peer, theirs)| {
        let (times, rounds) = (ours.ratio("per_second", theirs)?, ours.ratio_by_round("per_second", theirs)?);
        let peer_rate = rate(median(theirs, "per_second"));
        Some(format!("{peer} {peer_rate} | {} | {} to {}", ratio(times), ratio(rounds.min), ratio(rounds.max)))
    });
    let _ = writeln!(
        table,
        "| {label}{} | {} | {} | {} | {} |",
        results.footnote_mark(),
        rate(median(ours, "per_second")),
        time(median(ours, "p50_ns")),
        time(median(ours, "p999_ns")),
        comparison.as_deref().unwrap_or("none | |")
    );
}

fn describe_run(results: &Results, rounds: usize) -> String {
    let fact = |name: &str| results.machine[name].as_str().unwrap_or("?");
    format!(
        "at commit {}, size `{}`, {rounds} {}, on {}",
        fact("commit"),
        results.size.name(),
        if rounds == 1 { "round" } else { "rounds" },
        machine_of(results)
    )
}

/// Returns the page with its tables regenerated from the results.
pub fn update_tables(page: &str, all: &[Results]) -> Outcome<String> {
    let mut page = page.to_owned();
    for (number, rows) in TABLES.iter().enumerate() {
        let mark = format!("{START_MARKER}{} -->\n", number + 1);
        let missing = |line: &str| format!("docs/performance.md has no line {}", line.trim());
        let start = page.find(&mark).ok_or_else(|| missing(&mark))? + mark.len();
        let len = page[start..].find(END_MARKER).ok_or_else(|| missing(END_MARKER))?;
        page.replace_range(start..start + len, &table(all, rows, &LAYOUTS[number]));
    }
    Ok(page)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::work::{Size, find};

    fn results(name: &str, commit: &str, rates: &[(&str, f64)]) -> Results {
        let mut results = Results::new(find(name).expect("a workload"), Size::Quick, &json!({ "commit": commit }));
        for (system, rate) in rates {
            let mut series = Series::default();
            series.push(&json!({ "per_second": rate }));
            results.add("free", system, series);
        }
        results
    }

    #[test]
    fn tuned_row_follows_its_default_row_and_never_replaces_it() {
        let all = [
            results("get_1m_uniform_1", "a", &[("corering", 40.0), ("corering-tuned", 500.0), ("lmdb", 100.0)]),
            results("get_10m_uniform_1", "a", &[("corering-tuned", 500.0), ("lmdb", 100.0)]),
        ];
        let table = table(&all, &[("get_1m_uniform_1", "small"), ("get_10m_uniform_1", "large")], &BEST_PEER);
        let rows: Vec<&str> = table.lines().skip(2).collect();
        assert!(rows[0].starts_with("| small | 40 |") && rows[0].contains("| lmdb 100 | 0.40x |"), "{table}");
        assert!(rows[1].contains("tuned") && rows[1].contains("| lmdb 100 | 5.00x |"), "{table}");
        assert!(rows[2].starts_with("| large | not measured |"), "{table}");
    }

    #[test]
    fn the_api_table_has_every_peer_and_the_other_figures() {
        let mut counter = results("counter_64", "a", &[("corering", 400.0), ("rocksdb", 100.0)]);
        let mut optimistic = Series::default();
        optimistic.push(&json!({ "per_second": 800.0, "conflicts": 9 }));
        counter.add("free", "rocksdb-optimistic", optimistic);
        let table = table(&[counter], &[("counter_64", "counter")], &ALL_PEERS);
        let cells = "| rocksdb 100, rocksdb-optimistic 800 | 4.00x, 0.50x | rocksdb-optimistic: 9 conflicts |";
        assert!(table.contains(cells), "{table}");
    }

    #[test]
    fn rows_of_another_run_are_named() {
        let ours = [("corering", 1.0)];
        let all = [results("scan_1m", "old", &ours), results("tpcc", "new", &ours), results("ycsb_e", "new", &ours)];
        let table = table(&all, &[("scan_1m", "scan"), ("tpcc", "orders"), ("ycsb_e", "ranges")], &BEST_PEER);
        assert!(table.contains("\nMeasured at commit new,"), "{table}");
        assert!(table.contains("\nExcept \"scan\": measured at commit old,"), "{table}");
    }
}
