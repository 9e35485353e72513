//! The daemon without io_uring, as in most containers: it falls back to plain system calls and
//! keeps the same guarantees.

use std::process::{Command, Stdio};

use crate::common::Server;

/// Selects the I/O backend. The servers that the nested tests start inherit it.
const IO_BACKEND_VAR: &str = "CORERING_TEST_IO";

#[test]
fn the_server_keeps_its_guarantees_without_io_uring() {
    let mut tests = Command::new(std::env::current_exe().unwrap());
    let names = ["tls::encrypted", "pubsub::", "crash::", "without_io_uring::it_says"];
    tests.args(names).env(IO_BACKEND_VAR, "calls").env("CORERING_TEST_CRASH_ROUNDS", "1").stdin(Stdio::null());
    let output = tests.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn it_says_how_it_reads_and_writes() {
    let server = Server::start(&["--shards", "2"]);
    let without = std::env::var(IO_BACKEND_VAR).is_ok_and(|backend| backend == "calls");
    let info = server.client().cmd("INFO server");
    let info = String::from_utf8_lossy(info.as_bytes().unwrap()).into_owned();
    let api = if without { "multiplexing_api:threads" } else { "multiplexing_api:io_uring" };
    assert!(info.contains(api), "{info}");
    assert_eq!(server.log_text().matches("without io_uring, which is slower").count(), usize::from(without));
}
