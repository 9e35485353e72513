//! Tracks the I/O backend of each engine thread: io_uring, or system calls and the reason for that
//! fallback.
//!
//! Guards: each outcome is logged once, regardless of the shard count.

use std::env;
use std::fmt;
use std::io;

use parking_lot::Mutex;

use super::glommio::why_no_ring;

/// Forces an I/O backend, `calls` or `turns`, so that tests can cover one that this machine would
/// not select.
const VARIABLE: &str = "CORERING_TEST_IO";

/// The I/O backend requested for shard threads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wish {
    /// The best that the machine allows.
    Best,
    /// io_uring without glommio, as when glommio cannot start.
    OwnTurns,
    /// Plain system calls, as when io_uring is blocked.
    Calls,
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

pub struct Rings {
    wish: Wish,
    found: Mutex<RingUse>,
}

impl Default for Rings {
    fn default() -> Rings {
        let wish = match env::var(VARIABLE).as_deref() {
            Ok("calls") => Wish::Calls,
            Ok("turns") => Wish::OwnTurns,
            _ => Wish::Best,
        };
        Rings::new(wish)
    }
}

impl Rings {
    pub fn new(wish: Wish) -> Rings {
        Rings { wish, found: Mutex::default() }
    }

    pub fn wish(&self) -> Wish {
        self.wish
    }

    pub fn found(&self) -> RingUse {
        self.found.lock().clone()
    }

    pub fn got_one(&self) {
        let mut found = self.found.lock();
        found.with += 1;
        if found.with == 1 {
            tracing::info!("files and sockets are served through io_uring");
        }
    }

    pub fn got_none(&self, refused: &io::Error) {
        let mut found = self.found.lock();
        found.without += 1;
        if found.why_without.is_none() {
            let why = why_no_ring(refused);
            tracing::warn!("files and sockets are served without io_uring, which is slower: {why}");
            found.why_without = Some(why);
        }
    }
}
