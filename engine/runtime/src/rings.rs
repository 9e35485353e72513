//! Which of an engine's threads got a ring of io_uring, and why others did not.
//!
//! Guards: what is found is said once in the log, however many shards there are.

use std::env;
use std::fmt;
use std::io;

use parking_lot::Mutex;

use super::glommio::why_no_ring;

/// Chooses how shards' threads work, so that tests can run on a way that this machine would not take: `calls` or `turns`.
const VARIABLE: &str = "CORERING_TEST_IO";

/// What shards' threads are to work with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wish {
    /// The best that the machine allows.
    Best,
    /// A ring without glommio, as where that cannot start.
    OwnTurns,
    /// System calls, as where io_uring is blocked.
    Calls,
}

/// How an engine's shards do their I/O.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct RingUse {
    /// Shards whose threads have a ring of io_uring.
    pub with: u32,
    /// Shards whose threads make system calls instead, which is slower.
    pub without: u32,
    /// Why the first of those has no ring, and what to do for one.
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
