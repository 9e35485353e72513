//! Smoke test of the harness: every embedded system runs each kind of workload once, and the output
//! is readable.
//!
//! Not covered: servers and Python, which need other programs, and the C ABI, whose library cargo
//! does not build for a test.

use std::process::Command;

#[test]
#[ignore = "takes minutes; `make soak` runs it"]
fn every_system_is_measured_and_a_report_is_generated() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory beside the build");
    let page = dir.path().join("page.md");
    let done = Command::new(env!("CARGO_BIN_EXE_peers"))
        .args(["run", "--size", "tiny", "--rounds", "1", "put_durable_1", "scan_1m", "multi_get16_1m", "recovery"])
        .args(["ycsbt", "tpcc", "scan_first", "queue_fresh", "get_1m_uniform_1", "get_1m_random_uniform_1", "ycsb_e"])
        .arg("--results")
        .arg(dir.path().join("results"))
        .arg("--page")
        .arg(&page)
        .arg("--data")
        .arg(dir.path().join("data"))
        .output()
        .expect("the program starts");
    let (table, log) = (String::from_utf8_lossy(&done.stdout), String::from_utf8_lossy(&done.stderr));
    assert!(done.status.success(), "{log}");
    // Ignore failures of the C ABI, and of etcd, which is an external program.
    let is_available = |line: &&str| !line.contains("corering-c ") && !line.contains("etcd ");
    let failed: Vec<&str> = table.lines().filter(|line| line.contains("failed")).filter(is_available).collect();
    assert!(failed.is_empty(), "{failed:#?}\n{log}");
    for (workload, system) in [
        ("put_durable_1", "corering"),
        ("put_durable_1", "disk"),
        ("scan_1m", "corering"),
        ("scan_1m", "lmdb"),
        ("get_1m_uniform_1", "corering-tuned"),
        ("get_1m_random_uniform_1", "fjall"),
        ("ycsb_e", "redb"),
        ("scan_first", "rocksdb"),
        ("queue_fresh", "lmdb"),
        ("multi_get16_1m", "rocksdb"),
        ("multi_get16_1m", "memory"),
        ("ycsbt", "corering-kept"),
        ("ycsbt", "rocksdb"),
        ("tpcc", "corering"),
        ("tpcc", "rocksdb-optimistic"),
        ("recovery", "redb"),
        ("recovery", "fjall"),
    ] {
        let conditions = table.lines().filter_map(|line| {
            let words: Vec<&str> = line.split_whitespace().take(3).collect();
            (words.len() == 3 && words[0] == workload && words[2] == system).then(|| words[1])
        });
        let conditions: Vec<&str> = conditions.collect();
        assert!(conditions.starts_with(&["free", "busy"]), "{workload} of {system}:\n{table}\n{log}");
        // Without permission for real-time priority, the run skips it and logs that.
        let real_time = conditions.contains(&"real-time") || log.contains("skipping real-time priority");
        assert!(real_time || workload != "put_durable_1", "{workload} of {system}:\n{table}\n{log}");
    }
    let page = std::fs::read_to_string(page).expect("a page");
    assert!(page.contains("| put_durable_1 | 1 x ") && page.contains("## recovery"), "{page}");
    assert!(!dir.path().join("results/scan_1m.svg").exists(), "charts are drawn on demand only");
    let plot = Command::new(env!("CARGO_BIN_EXE_peers"))
        .args(["plot", "charts", "--results", "results"])
        .current_dir(&dir)
        .status();
    assert!(plot.expect("the program starts").success());
    let drawing = std::fs::read_to_string(dir.path().join("charts/scan_1m.svg")).expect("the chart exists");
    assert!(drawing.starts_with("<svg") && drawing.contains("rocksdb"));
    assert_eq!(
        std::fs::read_dir(dir.path().join("data")).expect("the data directory exists").count(),
        0,
        "databases are removed"
    );
}

/// The workloads verify their own results: row counts, and the counter's final value.
#[test]
fn the_embedded_api_workloads_run_and_report_their_figures() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory beside the build");
    let done = Command::new(env!("CARGO_BIN_EXE_peers"))
        .args(["run", "--size", "tiny", "--free-only", "--results", "results", "--page", "page.md", "--data"])
        .arg(dir.path().join("data"))
        .args(["seek_forward", "seek_backward", "count_500k", "estimate_500k", "counter_64"])
        .args(["range_delete_500k", "get_after_deletes", "keyspace_drop_1k", "load_sorted", "overwrite"])
        .current_dir(&dir)
        .output()
        .expect("the program starts");
    let (table, log) = (String::from_utf8_lossy(&done.stdout), String::from_utf8_lossy(&done.stderr));
    assert!(done.status.success() && !table.contains("fail"), "{table}\n{log}");
    for (workload, system, figure) in [
        ("seek_backward", "lmdb", ""),
        ("estimate_500k", "rocksdb", "% error"),
        ("range_delete_500k", "corering", "MiB after compaction"),
        ("get_after_deletes", "rocksdb", "the time"),
        ("keyspace_drop_1k", "corering", ""),
        ("load_sorted", "corering", "MiB resident"),
        ("load_sorted", "disk", ""),
        ("overwrite_put", "rocksdb", "GB on disk"),
        ("overwrite_get_4", "corering", "p99"),
        ("overwrite_reopen", "corering", ""),
        ("counter_64", "corering", " 0 conflicts"),
    ] {
        let row = table.lines().find(|line| line.split_whitespace().take(3).eq([workload, "free", system]));
        assert!(row.is_some_and(|row| row.contains(figure)), "{workload} of {system}:\n{table}\n{log}");
    }
    let page = std::fs::read_to_string(dir.path().join("page.md")).expect("a page");
    assert!(page.contains("| counter_64 | at most 0 conflicts | 0 conflicts | met |"), "{page}");
}
