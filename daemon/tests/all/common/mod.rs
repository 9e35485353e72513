//! Shared helpers of the integration tests: server processes, clusters and a client.

#![allow(dead_code)]

pub mod client;
pub mod cluster;
pub mod dialogue;
pub mod endpoint;
pub mod frozen;
pub mod redis;
pub mod server;
pub mod topology;

pub use client::Client;
#[allow(unused_imports)]
pub use server::{KillOnDrop, Server};

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Sets a flag on drop, even if the test panics, so that threads that poll it stop.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Runs the `corering` binary to completion.
pub fn corering(args: &[&str]) -> Output {
    Command::new(program()).args(args).output().unwrap()
}

/// Runs `work` in 24 concurrent clients on servers with small shard inboxes: once at durability
/// `sync`, once at `none`.
pub fn run_with_backpressure(work: impl Fn(&mut Client, usize) + Sync) -> [Server; 2] {
    ["sync", "none"].map(|durability| {
        let server = Server::start(&["--shards", "2", "--inbox-len", "16", "--durability", durability]);
        std::thread::scope(|scope| {
            for client_id in 0..24 {
                let (server, work) = (&server, &work);
                scope.spawn(move || work(&mut server.client(), client_id));
            }
        });
        server
    })
}

/// Polls until `condition` is true, for up to 30 s. Use it for effects in another process, which
/// are not immediate.
#[track_caller]
pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(30), "timed out after 30 s waiting until: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// The daemon under test. Long runs name an optimised one.
fn program() -> std::ffi::OsString {
    std::env::var_os("CORERING_TEST_SERVER").unwrap_or_else(|| env!("CARGO_BIN_EXE_corering").into())
}

pub fn flip_bit(path: &Path, offset: u64) {
    let (file, mut byte) = (std::fs::OpenOptions::new().read(true).write(true).open(path).unwrap(), [0]);
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}
