//! What the integration tests share: servers that are started and ended, and a client.

#![allow(dead_code)]

pub mod client;
pub mod cluster;
pub mod dialogue;
pub mod door;
pub mod redis;
pub mod server;

pub use client::Client;
#[allow(unused_imports)]
pub use server::{Guarded, Server};

use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Sets a flag also when the test fails, so that a thread which waits for it ends.
pub struct SetAtEnd<'a>(pub &'a AtomicBool);

impl Drop for SetAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Run the program to its end.
pub fn corering(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_corering")).args(args).output().unwrap()
}

/// Each of 24 clients at once does its work on a server with little room, that waits for the disk, and on one that does not.
pub fn crowd(work: impl Fn(&mut Client, usize) + Sync) -> [Server; 2] {
    ["sync", "none"].map(|durability| {
        let server = Server::start(&["--shards", "2", "--inbox-len", "16", "--durability", durability]);
        std::thread::scope(|scope| {
            for who in 0..24 {
                let (server, work) = (&server, &work);
                scope.spawn(move || work(&mut server.client(), who));
            }
        });
        server
    })
}

/// Look again and again until it holds: what another process does comes a while after its cause.
#[track_caller]
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < Duration::from_secs(30), "not within 30 s: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}
