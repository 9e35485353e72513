//! The peak memory of bulk loads that are several times larger than `memory`. Each test runs in a
//! process of its own and reads the resident size, which includes the allocator's fragmentation.

use std::process::Command;
use std::time::Duration;

use corering_engine::{Engine, Expiry, Keyspace, LoadOrder, Options, ScanRange};

const MEMORY_BYTES: u64 = 64 << 20;
const VALUE_LEN: usize = 1000;
const ROWS: u64 = 4 * MEMORY_BYTES / VALUE_LEN as u64;
/// Set in the child process.
const IS_ALONE: &str = "CORERING_TEST_IS_ALONE";

/// Resident memory without the pages of mapped files, which the kernel can reclaim.
fn anonymous_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next());
    kib.unwrap().parse::<u64>().unwrap() << 10
}

fn in_own_process(name: &str, test: impl FnOnce()) {
    if std::env::var_os(IS_ALONE).is_some() {
        return test();
    }
    let mut child = Command::new(std::env::current_exe().unwrap());
    let output = child.args(["--exact", &format!("load_memory::{name}")]).env(IS_ALONE, "1").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}

fn assert_load_fits(options: Options, bytes_max: u64) {
    // Huge pages would round up every heap, on the machines that enable them.
    rustix::thread::disable_transparent_huge_pages(true).unwrap();
    let (dir, before) = (tempfile::tempdir().unwrap(), anonymous_bytes());
    let engine = Engine::open(dir.path(), Options { shards: Some(2), memory: Some(MEMORY_BYTES), ..options }).unwrap();
    let mut load = engine.client().load(LoadOrder::Unsorted).unwrap();
    let loader = std::thread::spawn(move || {
        for row in 0..ROWS {
            let key = row.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
            load.put(Keyspace::DEFAULT, &key, &[row as u8; VALUE_LEN], Expiry::NEVER).unwrap();
        }
        load.commit().wait().unwrap();
    });
    let mut peak = 0;
    while !loader.is_finished() {
        peak = peak.max(anonymous_bytes().saturating_sub(before));
        std::thread::sleep(Duration::from_millis(2));
    }
    loader.join().unwrap();
    println!("the load took {} MiB", peak >> 20);
    assert!(peak <= bytes_max);
    assert_eq!(engine.client().count(ScanRange::all(Keyspace::DEFAULT)).unwrap(), ROWS);
    engine.close().unwrap();
}

#[test]
fn an_unsorted_load_takes_at_most_half_of_memory() {
    in_own_process("an_unsorted_load_takes_at_most_half_of_memory", || {
        assert_load_fits(Options::default(), MEMORY_BYTES / 2);
    });
}

#[test]
fn a_logged_load_stays_within_memory() {
    in_own_process("a_logged_load_stays_within_memory", || {
        let archive = tempfile::tempdir().unwrap();
        assert_load_fits(Options { keep_log: Some(archive.path().join("log")), ..Options::default() }, MEMORY_BYTES);
    });
}
