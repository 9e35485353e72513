//! Crash tests: C and C++ writers are killed with SIGKILL. Every acknowledged write must survive,
//! at every durability level, and no batch may be partly applied.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::support::{compile, expect_success, test_dir};

/// The number of kills and restarts on one directory, per level. `CORERING_TEST_CRASH_ROUNDS`
/// overrides it.
fn rounds() -> u32 {
    std::env::var("CORERING_TEST_CRASH_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(4)
}

/// Runs the writer for a while, kills it, and returns what it had acknowledged.
fn write_and_kill(program: &Path, dir: &Path, level: &str, round: u32) -> Vec<u8> {
    let mut child = Command::new(program)
        .args(["write".as_ref(), dir.as_os_str(), level.as_ref(), format!("{round}").as_ref()])
        .stdout(Stdio::piped())
        .spawn()
        .expect("the writer can be started");
    let mut out = BufReader::new(child.stdout.take().expect("it is piped"));
    let mut acknowledged = Vec::new();
    // The first line shows that the database is open, and the second that it takes writes. The
    // writer then runs for a time that differs in each round.
    for _ in 0..2 {
        out.read_until(b'\n', &mut acknowledged).expect("the pipe can be read");
    }
    let end = Instant::now() + Duration::from_millis(40 + u64::from(round) * 97 % 400);
    while Instant::now() < end && out.read_until(b'\n', &mut acknowledged).expect("the pipe can be read") > 0 {}
    assert!(child.try_wait().expect("the child can be polled").is_none(), "the writer ended by itself");
    child.kill().expect("SIGKILL");
    child.wait().expect("it has ended");
    // Output written before the kill is still in the pipe.
    while out.read_until(b'\n', &mut acknowledged).expect("the pipe can be read") > 0 {}
    acknowledged
}

/// Starts the writer and kills it while it opens, recovers or has just started to write. Its
/// acknowledgements are ignored.
fn die_while_opening(program: &Path, dir: &Path, level: &str, round: u32) {
    let mut child = Command::new(program)
        .args(["write".as_ref(), dir.as_os_str(), level.as_ref(), format!("opening{round}").as_ref()])
        .stdout(Stdio::null())
        .spawn()
        .expect("the writer can be started");
    std::thread::sleep(Duration::from_millis(u64::from(round) * 7 % 40));
    assert!(child.try_wait().expect("the child can be polled").is_none(), "the writer ended by itself");
    child.kill().expect("SIGKILL");
    child.wait().expect("it has ended");
}

fn check(program: &Path, dir: &Path, acknowledged: &[u8], what: &str) {
    let mut child = Command::new(program)
        .arg("check")
        .arg(dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the checker can be started");
    let mut input = child.stdin.take().expect("it is piped");
    // A checker that exits early prints the reason to stderr.
    let _ = input.write_all(acknowledged);
    drop(input);
    expect_success(what, &child.wait_with_output().expect("the checker ends"));
}

fn kill_in_a_loop(source: &str, level: &str) {
    let dir = test_dir("crash");
    let program = compile(source, &[], dir.path());
    let data = dir.path().join("data");
    let mut acknowledged = Vec::new();
    for round in 0..rounds() {
        let now = write_and_kill(&program, &data, level, round);
        assert!(now.iter().filter(|byte| **byte == b'\n').count() > 1, "round {round}: nothing was written");
        acknowledged.extend(now);
        // A line truncated by the kill would merge with the first line of the next round.
        while acknowledged.last().is_some_and(|byte| *byte != b'\n') {
            acknowledged.pop();
        }
        die_while_opening(&program, &data, level, round);
        // Every second time the next writer itself recovers from the kill, without a clean close in
        // between.
        if round % 2 == 1 || round + 1 == rounds() {
            check(&program, &data, &acknowledged, &format!("{source} at {level}, after round {round}"));
        }
    }
}

#[test]
fn c_loses_nothing_at_sync() {
    kill_in_a_loop("c/tests/crash.c", "sync");
}

#[test]
fn c_loses_nothing_at_interval() {
    kill_in_a_loop("c/tests/crash.c", "interval");
}

#[test]
fn c_loses_nothing_at_none() {
    kill_in_a_loop("c/tests/crash.c", "none");
}

#[test]
fn cpp_loses_nothing_at_sync() {
    kill_in_a_loop("cpp/tests/crash.cpp", "sync");
}

#[test]
fn cpp_loses_nothing_at_interval() {
    kill_in_a_loop("cpp/tests/crash.cpp", "interval");
}

#[test]
fn cpp_loses_nothing_at_none() {
    kill_in_a_loop("cpp/tests/crash.cpp", "none");
}
