//! Errors of locks, sessions and fenced writes.

use crate::ids::{FencingToken, SessionId};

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
            LockError::WrongToken { current } => {
                write!(f, "wrong fencing token: the session holds this lock with token {current}")
            }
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
