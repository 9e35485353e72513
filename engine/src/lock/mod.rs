//! Named locks with leases and fencing tokens: holders, wait queues and deadlines (docs/locks.md).
//!
//! Guards: the rules for modes, wait queues and leases, as pure functions of a lock table and the
//! time. The shard that owns a name keeps its table, logs the decisions made here, and replies when
//! they are durable.
//! Does not: log, read a clock, or depend on shards.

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

use crate::error::{Error, Result};
use crate::ids::{FencingToken, SessionId};

/// Maximum length of a lock name. Names are short, because the data that they protect is stored
/// elsewhere.
pub const LOCK_NAME_MAX: usize = 1024;
/// Maximum lease and session TTL: long enough for any use, and short enough to count in
/// milliseconds.
pub const LEASE_MAX: Duration = Duration::from_secs(366 * 24 * 3600);
pub const LEASE_MIN: Duration = Duration::from_millis(1);
/// Maximum number of waiters on one shard, over all locks.
pub const WAITERS_MAX: usize = 4 << 20;

/// The mode in which a lock is held.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub enum Mode {
    /// One holder only.
    Exclusive,
    /// Any number of shared holders.
    Shared,
    /// Takes `units` of `permits` permits in total. All users of the semaphore must give the same
    /// `permits`.
    Semaphore { permits: u32, units: u32 },
}

impl std::fmt::Display for Mode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Mode::Exclusive => f.write_str("exclusive"),
            Mode::Shared => f.write_str("shared"),
            Mode::Semaphore { permits, units } => write!(f, "{units} of {permits} permits"),
        }
    }
}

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

/// Why a lock or session request failed. It had no effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LockError {
    /// Another session holds the lock, and the request does not wait.
    Held,
    /// The grace period after a machine crash has `left_ms` to run. Until then holds may exist that
    /// were never persisted, so no lock is granted even if it has no known holder.
    NotYet {
        left_ms: u64,
    },
    /// The lock was not granted before the timeout.
    TimedOut,
    /// The session does not hold this lock.
    NotHeld,
    /// The fencing token does not match the session's hold.
    WrongToken {
        current: FencingToken,
    },
    /// The lease has expired.
    Expired,
    /// A guarded write was fenced: the token's holder has lost the lock.
    Fenced {
        token: FencingToken,
        current: Option<FencingToken>,
    },
    /// There is no such session, or it has ended.
    NoSession {
        id: SessionId,
    },
    WrongSecret {
        id: SessionId,
    },
    /// The sessions wait for each other in this order, and this request was chosen as the victim.
    Deadlock {
        cycle: Vec<SessionId>,
    },
    /// The semaphore is in use with a different number of permits.
    OtherPermits {
        permits: u32,
    },
}

impl LockError {
    /// The same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, LockError::Held | LockError::NotYet { .. } | LockError::TimedOut | LockError::Deadlock { .. })
    }
}

impl std::fmt::Display for LockError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            LockError::Held => f.write_str("the lock is held by another session; try again, or wait for it"),
            LockError::NotYet { left_ms } => write!(
                f,
                "no lock is granted for {left_ms} ms yet: the machine stopped, and earlier holders may still rely on their locks; try again then, or wait for the lock"
            ),
            LockError::TimedOut => f.write_str("timed out waiting for the lock"),
            LockError::NotHeld => f.write_str("the session does not hold this lock"),
            LockError::WrongToken { current } => write!(f, "wrong fencing token: the session holds this lock with token {current}"),
            LockError::Expired => f.write_str("the lease has expired; acquire the lock again"),
            LockError::Fenced { token, current: Some(current) } => {
                write!(f, "fenced: token {token} no longer holds the lock; the current token is {current}")
            }
            LockError::Fenced { token, current: None } => {
                write!(f, "fenced: token {token} no longer holds the lock; it has no holder")
            }
            LockError::NoSession { id } => write!(f, "the session {id} does not exist or has ended; create a new one"),
            LockError::WrongSecret { id } => write!(f, "wrong secret for session {id}"),
            LockError::Deadlock { cycle } => {
                f.write_str("deadlock: ")?;
                for id in cycle {
                    write!(f, "{id} waits for ")?;
                }
                match cycle.first() {
                    Some(first) => write!(f, "{first}; this request was aborted"),
                    None => Ok(()),
                }
            }
            LockError::OtherPermits { permits } => {
                write!(
                    f,
                    "the semaphore has {permits} permits; all users must give the same number of permits, and a session the same units each time"
                )
            }
        }
    }
}

/// Checks the length of a lock name.
pub fn check_name(name: &[u8]) -> Result<()> {
    match name.len() {
        0 => Err(Error::invalid("the lock's name is empty")),
        1..=LOCK_NAME_MAX => Ok(()),
        len => Err(Error::invalid(format!("the lock's name has {len} bytes; at most {LOCK_NAME_MAX} are allowed"))),
    }
}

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
pub fn longest_ms(ttl_ms: u64, lease_ms: Option<u64>) -> u64 {
    let longest = lease_ms.map_or(ttl_ms, |lease| lease.min(ttl_ms));
    longest + margin_ms(longest)
}

/// Returns the extra time after a lease before the lock goes to another session. It allows for
/// clock drift.
pub fn margin_ms(lease_ms: u64) -> u64 {
    (lease_ms / 100).max(50)
}
