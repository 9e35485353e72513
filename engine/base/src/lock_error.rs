//! Errors of locks, sessions and fenced writes.

use crate::ids::{FencingToken, SessionId};

/// Why a lock or a session said no. Nothing was done.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LockError {
    /// Others hold it, and waiting was not asked for.
    Held,
    /// Nobody may be known to hold it, but no lock is granted yet: the machine was stopped, and for so long there may be holders of whom
    /// nothing is on disk.
    NotYet {
        left_ms: u64,
    },
    /// It was not granted in the time given.
    TimedOut,
    /// The session holds nothing by this name.
    NotHeld,
    /// The token is not that of the session's hold.
    WrongToken {
        current: FencingToken,
    },
    /// The lease ran out.
    Expired,
    /// A guarded write: the token's holder has lost the lock.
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
    /// The sessions wait for each other in this order; this one was chosen to give way.
    Deadlock {
        cycle: Vec<SessionId>,
    },
    /// The name is used with another number of permits.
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
            LockError::Held => f.write_str("the lock is held by others; try again, or wait for it"),
            LockError::NotYet { left_ms } => write!(
                f,
                "no lock is granted for {left_ms} ms yet: the machine was stopped, and whoever was granted one before may believe in it; \
                 try again then, or wait for it"
            ),
            LockError::TimedOut => f.write_str("the lock was not granted in the time given"),
            LockError::NotHeld => f.write_str("the session does not hold this lock"),
            LockError::WrongToken { current } => write!(f, "the session holds this lock by the token {current}"),
            LockError::Expired => f.write_str("the lease has run out; the lock must be taken anew"),
            LockError::Fenced { token, current: Some(current) } => {
                write!(f, "fenced: the token {token} holds the lock no more; the present one is {current}")
            }
            LockError::Fenced { token, current: None } => {
                write!(f, "fenced: the token {token} holds the lock no more; nobody does")
            }
            LockError::NoSession { id } => write!(f, "the session {id} does not exist or has ended; make a new one"),
            LockError::WrongSecret { id } => write!(f, "the secret is not that of session {id}"),
            LockError::Deadlock { cycle } => {
                f.write_str("deadlock: ")?;
                for id in cycle {
                    write!(f, "{id} waits for ")?;
                }
                match cycle.first() {
                    Some(first) => write!(f, "{first}; this request gave way"),
                    None => Ok(()),
                }
            }
            LockError::OtherPermits { permits } => {
                write!(
                    f,
                    "the semaphore has {permits} permits; all who use it say the same number, and a session the same units each time"
                )
            }
        }
    }
}
