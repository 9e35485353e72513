//! Linearizability tests. A C program records a history of blocking and queued calls while it is
//! killed, restarted and paused. The history must be linearizable with one register per key.
//!
//! `CORERING_TEST_HISTORY_ROUNDS` sets the number of runs of the program (default 4 per level).

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::support::{compile, test_dir};
use corering_proof::{linearizability, text};

const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

fn rounds() -> u64 {
    std::env::var("CORERING_TEST_HISTORY_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(4)
}

fn signal(child: &Child, name: &str) {
    let status = Command::new("kill").args([&format!("-{name}"), &child.id().to_string()]).status();
    assert!(status.is_ok_and(|status| status.success()), "SIG{name} could not be sent");
}

/// Runs the program once, and returns the history that it printed.
fn run_and_kill(program: &Path, dir: &Path, level: &str, round: u64) -> String {
    let mut child = Command::new(program)
        .args([dir.as_os_str(), level.as_ref(), round.to_string().as_ref()])
        .stdout(Stdio::piped())
        .spawn()
        .expect("the program can be started");
    let mut out = BufReader::new(child.stdout.take().expect("it is piped"));
    let (started_tx, started_rx) = std::sync::mpsc::channel();
    let reader = std::thread::spawn(move || {
        let mut printed = Vec::new();
        // A call prints two lines at most.
        for _ in 0..30 {
            out.read_until(b'\n', &mut printed)?;
        }
        let _ = started_tx.send(());
        out.read_to_end(&mut printed).map(|_| String::from_utf8(printed).expect("the program writes text"))
    });
    // On a busy machine, opening the database may take a while.
    started_rx.recv_timeout(STARTUP_TIMEOUT).expect("the program reports its first calls");
    std::thread::sleep(Duration::from_millis(150 + round * 97 % 250));
    signal(&child, "STOP");
    std::thread::sleep(Duration::from_millis(30));
    signal(&child, "CONT");
    std::thread::sleep(Duration::from_millis(20 + round * 53 % 100));
    assert!(child.try_wait().expect("the child can be polled").is_none(), "the program ended by itself");
    child.kill().expect("SIGKILL");
    child.wait().expect("it has ended");
    reader.join().expect("the reader does not panic").expect("the program's output can be read")
}

fn record_and_check(level: &str) {
    let dir = test_dir("history");
    let program = compile("c/tests/history.c", &[], dir.path());
    let data = dir.path().join("data");
    let mut history = Vec::new();
    for round in 0..rounds() {
        let printed = run_and_kill(&program, &data, level, round);
        let calls = text::parse(&printed, 0).unwrap_or_else(|error| panic!("round {round}: {error}"));
        assert!(calls.len() > 10, "round {round}: only {} calls", calls.len());
        history.extend(calls);
    }
    let accepted = linearizability::check(history).unwrap_or_else(|refusal| panic!("{level}: {refusal}"));
    println!("{level}: {accepted:?}");
}

#[test]
fn what_a_c_program_sees_is_linearizable_at_sync() {
    record_and_check("sync");
}

#[test]
fn what_a_c_program_sees_is_linearizable_at_interval() {
    record_and_check("interval");
}

#[test]
fn what_a_c_program_sees_is_linearizable_at_none() {
    record_and_check("none");
}
