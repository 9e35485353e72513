//! Named locks with leases and fencing tokens: holders, wait queues and deadlines (docs/locks.md).
//!
//! Guards: the rules for modes, wait queues and leases, as pure functions of a lock table and the
//! time. The shard that owns a name keeps its table, logs the decisions made here, and replies when
//! they are durable.
//! Does not: log, read a clock, or depend on shards.

pub mod deadlock;
mod hold;
pub mod inspect;
pub mod losses;
mod names;
pub mod sessions;
pub mod table;
mod timers;
pub mod wait_queue;

use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::ids::{FencingToken, SessionId};
pub use corering_base::lock_error::LockError;
pub use corering_base::lock_mode::Mode;

/// Maximum length of a lock name. Names are short, because the data that they protect is stored
/// elsewhere.
pub const LOCK_NAME_MAX: usize = 1024;
/// Maximum lease and session TTL: long enough for any use, and short enough to count in
/// milliseconds.
pub const LEASE_MAX: Duration = Duration::from_secs(366 * 24 * 3600);
pub const LEASE_MIN: Duration = Duration::from_millis(1);
/// Maximum number of waiters on one shard, over all locks.
pub const WAITERS_MAX: usize = 4 << 20;

/// A session's ID and secret, by which its owner identifies it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionKey {
    pub id: SessionId,
    pub secret: u128,
}

/// Identifies a lock request so that it can be cancelled. The requester chooses it, and it must be
/// unique within the session.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct AskId(pub u64);

/// The result of acquiring or re-acquiring a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Grant {
    pub token: FencingToken,
    /// The session's hold count.
    pub count: u32,
}

/// Makes a write conditional on a lock: it takes effect only while the lease of this fencing token
/// is valid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Guard {
    pub name: Vec<u8>,
    pub token: FencingToken,
}

/// Checks the length of a lock name.
#[inline]
pub fn check_name(name: &[u8]) -> Result<()> {
    match name.len() {
        0 => Err(Error::invalid("the lock's name is empty")),
        1..=LOCK_NAME_MAX => Ok(()),
        len => Err(Error::invalid(format!("the lock's name has {len} bytes; at most {LOCK_NAME_MAX} are allowed"))),
    }
}

#[inline]
pub fn check_mode(mode: Mode) -> Result<()> {
    match mode {
        Mode::Exclusive | Mode::Shared => Ok(()),
        Mode::Semaphore { permits, units } if (1..=permits).contains(&units) => Ok(()),
        Mode::Semaphore { permits, units } => {
            Err(Error::invalid(format!("cannot take {units} of {permits} permits; take at least 1 and at most all")))
        }
    }
}

/// Checks a lease or a session TTL, and returns it in milliseconds.
pub fn check_lease(what: &str, time: Duration) -> Result<u64> {
    if (LEASE_MIN..=LEASE_MAX).contains(&time) {
        return Ok(u64::try_from(time.as_millis()).expect("a year in milliseconds fits in a u64"));
    }
    Err(Error::invalid(format!("{what} is {time:?}; it must be between 1 ms and {} days", LEASE_MAX.as_secs() / 86400)))
}

/// Returns how long a hold can last after all contact with its session is lost.
#[inline]
pub fn max_hold_ms(ttl_ms: u64, lease_ms: Option<u64>) -> u64 {
    let longest = lease_ms.map_or(ttl_ms, |lease| lease.min(ttl_ms));
    longest + margin_ms(longest)
}

/// Returns the extra time after a lease before the lock goes to another session. It allows for
/// clock drift.
#[inline]
pub fn margin_ms(lease_ms: u64) -> u64 {
    (lease_ms / 100).max(50)
}
