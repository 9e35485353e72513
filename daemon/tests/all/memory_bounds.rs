//! Memory and pauses stay bounded for large values and many expiring fields.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::common::{Server, SetAtEnd, until};
use crate::dumps::flat;

const MIB: usize = 1 << 20;

/// Bytes of the server's memory that no file backs.
fn anonymous_bytes(pid: u32) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.split_ascii_whitespace().next().unwrap().parse::<usize>().unwrap() << 10
}

/// By how many MiB that memory grows at most while `work` runs.
fn peak_growth_mib(server: &Server, work: impl FnOnce()) -> usize {
    let (pid, is_done) = (server.pid(), AtomicBool::new(false));
    let before = anonymous_bytes(pid);
    let sample = || {
        let mut peak = before;
        while !is_done.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(2));
            peak = peak.max(anonymous_bytes(pid));
        }
        peak
    };
    std::thread::scope(|scope| {
        let (sampler, done) = (scope.spawn(sample), SetAtEnd(&is_done));
        work();
        drop(done);
        (sampler.join().unwrap() - before) / MIB
    })
}

fn start(memory: &str, more: &[&str]) -> Server {
    Server::start(&[&["--durability", "none", "--shards", "1", "--memory", memory], more].concat())
}

/// A key of 32 KB, so that a table with an entry for each command soon shows.
fn long_key(nth: usize) -> String {
    format!("{nth:08}{}", "k".repeat(32_000))
}

#[test]
fn expiry_times_take_no_memory_per_command() {
    let server = start("16mb", &["--notify-keyspace-events", "Ex"]);
    let mut client = server.client();
    let renewed = long_key(0);
    client.call(&["HSET", &renewed, "a", "1"]);
    // Each of the three would take 64 MB with an entry per command.
    let grown = peak_growth_mib(&server, || {
        for nth in 1..=2000 {
            let (key, at_ms) = (long_key(nth), (4_000_000_000_000 + nth).to_string());
            assert_eq!(flat(&client.call(&["HPEXPIREAT", &renewed, &at_ms, "FIELDS", "1", "a"])), "1");
            assert_eq!(flat(&client.call(&["HSETEX", &key, "PXAT", &at_ms, "FIELDS", "1", "a", "1"])), "1");
            assert_eq!(flat(&client.call(&["SET", &key, "1", "PXAT", &at_ms])), "OK");
        }
    });
    assert!(grown < 60, "{grown} MiB");
}

#[test]
fn hashes_that_do_not_fit_into_the_expiry_table_are_removed_too() {
    // The table has room for 16 of them.
    let server = start("8mb", &[]);
    let mut client = server.client();
    for nth in 0..50 {
        client.call(&["HSETEX", &long_key(nth), "PX", "1500", "FIELDS", "1", "a", "1"]);
    }
    until("all are removed", || client.integer("DBSIZE") == 0);
}

#[test]
fn a_request_is_limited_by_memory_and_needs_less_than_four_times_its_size() {
    let server = start("256mb", &[]);
    let mut client = server.client();
    assert_eq!(flat(&client.words("CONFIG GET client-query-buffer-limit")), "client-query-buffer-limit 67108864");
    let value = "v".repeat(65 * MIB);
    let grown = peak_growth_mib(&server, || {
        let refusal = flat(&client.call(&["SET", "k", &value]));
        assert!(refusal.ends_with("at most 67108864 are allowed (client-query-buffer-limit)"), "{refusal}");
    });
    assert!(grown < 16, "{grown} MiB");
    let grown = peak_growth_mib(&server, || assert_eq!(flat(&client.call(&["SET", "k", &value[..60 * MIB]])), "OK"));
    assert!(grown < 220, "{grown} MiB");
}

#[test]
fn an_mset_above_the_limit_is_refused_without_being_copied() {
    let server = start("256mb", &["--client-query-buffer-limit", "1gb"]);
    let (mut client, value) = (server.client(), "v".repeat(MIB));
    let keys: Vec<String> = (0..130).map(|nth| nth.to_string()).collect();
    let words: Vec<&str> = std::iter::once("MSET").chain(keys.iter().flat_map(|key| [key.as_str(), &value])).collect();
    let grown = peak_growth_mib(&server, || {
        let refusal = flat(&client.call(&words));
        assert!(refusal.contains("at most 134217728"), "{refusal}");
    });
    assert!(grown < 220, "{grown} MiB");
    assert_eq!(client.integer("DBSIZE"), 0);
}
