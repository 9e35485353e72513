//! Tracks the I/O backend of each engine thread: io_uring, or system calls and the reason for that
//! fallback.
//!
//! Guards: each outcome is logged once, regardless of the shard count.

use std::env;
use std::fmt;
use std::io;

use parking_lot::Mutex;

use super::glommio::explain_uring_failure;

/// Forces an I/O backend, `calls` or `turns`, so that tests can cover one that this machine would
/// not select.
const BACKEND_ENV_VAR: &str = "CORERING_TEST_IO";

/// The I/O backend requested for shard threads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackendChoice {
    /// The best that the machine allows.
    Best,
    /// io_uring without glommio, as when glommio cannot start.
    UringWithoutGlommio,
    /// Plain system calls, as when io_uring is blocked.
    Syscalls,
}

/// How an engine's shards do their I/O.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct RingUse {
    /// Number of shards that use io_uring.
    pub with: u32,
    /// Number of shards that use plain system calls, which is slower.
    pub without: u32,
    /// Why the first of those could not use io_uring, and the remedy.
    pub why_without: Option<String>,
}

impl fmt::Display for RingUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match (self.with, self.without) {
            (_, 0) => "io_uring",
            (0, _) => "threads",
            _ => "io_uring and threads",
        })
    }
}

pub struct BackendTracker {
    choice: BackendChoice,
    usage: Mutex<RingUse>,
}

impl Default for BackendTracker {
    fn default() -> BackendTracker {
        let choice = match env::var(BACKEND_ENV_VAR).as_deref() {
            Ok("calls") => BackendChoice::Syscalls,
            Ok("turns") => BackendChoice::UringWithoutGlommio,
            _ => BackendChoice::Best,
        };
        BackendTracker::new(choice)
    }
}

impl BackendTracker {
    pub fn new(choice: BackendChoice) -> BackendTracker {
        BackendTracker { choice, usage: Mutex::default() }
    }

    pub fn choice(&self) -> BackendChoice {
        self.choice
    }

    pub fn usage(&self) -> RingUse {
        self.usage.lock().clone()
    }

    pub fn record_uring(&self) {
        let mut usage = self.usage.lock();
        usage.with += 1;
        if usage.with == 1 {
            tracing::info!("files and sockets are served through io_uring");
        }
    }

    pub fn record_fallback(&self, setup_error: &io::Error) {
        let mut usage = self.usage.lock();
        usage.without += 1;
        if usage.why_without.is_none() {
            let why = explain_uring_failure(setup_error);
            tracing::warn!("files and sockets are served without io_uring, which is slower: {why}");
            usage.why_without = Some(why);
        }
    }
}
