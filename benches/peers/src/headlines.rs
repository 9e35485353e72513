//! Generates the tables of docs/performance.md from selected workloads. The text around them is not
//! generated.

use std::fmt::Write as _;

use crate::page::machine_of;
use crate::results::{OUTDATED, Results, Series};
use crate::store::Outcome;
use crate::text::{rate, ratio, time};

/// A table and its caption go between this marker, followed by the table's number, and
/// [`END_MARKER`].
const START_MARKER: &str = "<!-- made by `make bench`, table ";
const END_MARKER: &str = "<!-- end of the table -->";

/// If this system was measured, it gets a row under the row for default settings.
const TUNED: (&str, &str) = ("corering-tuned", "↳ tuned: Corering's memtables hold all keys");

/// Workloads and their row labels.
const TABLES: [&[(&str, &str)]; 2] = [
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
];

/// The workloads of the first table.
pub fn embedded() -> impl Iterator<Item = &'static str> {
    TABLES[0].iter().map(|(name, _)| *name)
}

fn table(all: &[Results], rows: &[(&str, &str)]) -> String {
    let mut table = "| workload | per second | p50 | p99.9 | best peer | ratio | ratio by round |\n".to_owned();
    table.push_str("|---|---|---|---|---|---|---|\n");
    // Each run that the figures come from, with the labels of its rows.
    let mut runs: Vec<(String, Vec<&str>)> = Vec::new();
    let mut has_outdated = false;
    for (name, label) in rows {
        let results = all.iter().find(|results| results.workload.name == *name);
        let Some((results, (_, ours))) = results
            .and_then(|results| Some((results, results.ours("free")?)))
            .filter(|(_, (system, _))| *system != TUNED.0)
        else {
            let _ = writeln!(table, "| {label} | not measured | | | | | |");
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

fn row(table: &mut String, label: &str, ours: &Series, results: &Results) {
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
        page.replace_range(start..start + len, &table(all, rows));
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
        let table = table(&all, &[("get_1m_uniform_1", "small"), ("get_10m_uniform_1", "large")]);
        let rows: Vec<&str> = table.lines().skip(2).collect();
        assert!(rows[0].starts_with("| small | 40 |") && rows[0].contains("| lmdb 100 | 0.40x |"), "{table}");
        assert!(rows[1].contains("tuned") && rows[1].contains("| lmdb 100 | 5.00x |"), "{table}");
        assert!(rows[2].starts_with("| large | not measured |"), "{table}");
    }

    #[test]
    fn rows_of_another_run_are_named() {
        let ours = [("corering", 1.0)];
        let all = [results("scan_1m", "old", &ours), results("tpcc", "new", &ours), results("ycsb_e", "new", &ours)];
        let table = table(&all, &[("scan_1m", "scan"), ("tpcc", "orders"), ("ycsb_e", "ranges")]);
        assert!(table.contains("\nMeasured at commit new,"), "{table}");
        assert!(table.contains("\nExcept \"scan\": measured at commit old,"), "{table}");
    }
}
