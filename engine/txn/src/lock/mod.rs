//! Locks: who holds a name, who waits for it, until when (docs/locks.md).
//!
//! Guards: the rules of modes, of the line and of leases, as pure functions of a table and the time. The shard that owns a name
//! keeps its table, logs what is decided here, and answers when that is durable.
//! Does not: log, read a clock, or know what a shard is.

pub mod deadlock;
mod hold;
pub mod line;
pub mod look;
pub mod losses;
mod names;
pub mod sessions;
pub mod table;
mod timers;

use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::ids::{FencingToken, SessionId};
pub use corering_base::lock_error::LockError;
pub use corering_base::lock_mode::Mode;

/// Names are short; what they stand for lies elsewhere.
pub const LOCK_NAME_MAX: usize = 1024;
/// Leases and times to live: long enough for anybody, short enough to count in milliseconds.
pub const LEASE_MAX: Duration = Duration::from_secs(366 * 24 * 3600);
pub const LEASE_MIN: Duration = Duration::from_millis(1);
/// Who waits on one shard, over all names.
pub const WAITERS_MAX: usize = 4 << 20;

/// A session as its owner names it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionKey {
    pub id: SessionId,
    pub secret: u128,
}

/// By what a request for a lock can be taken back: chosen by whoever asks, different among the session's requests.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct AskId(pub u64);

/// What a lock's new or old holder is told.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Grant {
    pub token: FencingToken,
    /// How often the session holds it now.
    pub count: u32,
}

/// A write may depend on a hold: it takes effect only while this token's lease runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Guard {
    pub name: Vec<u8>,
    pub token: FencingToken,
}

/// Refuse names that no shard takes.
pub fn check_name(name: &[u8]) -> Result<()> {
    match name.len() {
        0 => Err(Error::invalid("a lock has a name")),
        1..=LOCK_NAME_MAX => Ok(()),
        len => Err(Error::invalid(format!("the lock's name has {len} bytes; at most {LOCK_NAME_MAX} are allowed"))),
    }
}

pub fn check_mode(mode: Mode) -> Result<()> {
    match mode {
        Mode::Exclusive | Mode::Shared => Ok(()),
        Mode::Semaphore { permits, units } if (1..=permits).contains(&units) => Ok(()),
        Mode::Semaphore { permits, units } => {
            Err(Error::invalid(format!("{units} of {permits} permits; at least 1 and at most all can be taken")))
        }
    }
}

/// A lease, or a session's time to live, in milliseconds.
pub fn check_lease(what: &str, time: Duration) -> Result<u64> {
    if (LEASE_MIN..=LEASE_MAX).contains(&time) {
        return Ok(u64::try_from(time.as_millis()).expect("a year of milliseconds"));
    }
    Err(Error::invalid(format!("{what} is {time:?}; it must be between 1 ms and {} days", LEASE_MAX.as_secs() / 86400)))
}

/// How long a hold may last after all contact with its session is lost.
pub fn longest_ms(ttl_ms: u64, lease_ms: Option<u64>) -> u64 {
    let longest = lease_ms.map_or(ttl_ms, |lease| lease.min(ttl_ms));
    longest + margin_ms(longest)
}

/// What is waited for beyond a lease before somebody else is served: clocks run at different rates.
pub fn margin_ms(lease_ms: u64) -> u64 {
    (lease_ms / 100).max(50)
}
