//! The error of a remote call.

use std::fmt;
use std::sync::Arc;

use crate::engine::{self, Poisoned, wire::Wire};
use crate::status::corering_status::{self, *};

pub type Result<T> = std::result::Result<T, Error>;

/// A failed call, with the status that the C library reports for it.
#[derive(Clone, Debug)]
pub struct Error {
    pub status: corering_status,
    /// The operating system's error number, or zero.
    pub errno: i32,
    pub message: String,
    /// For the host of a failed engine. It is not sent.
    pub(crate) poisoned: Option<Arc<Poisoned>>,
}

impl Wire<'_> for Error {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.status as i32, self.errno).encode(out);
        self.message.encode(out);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let status = corering_status::from_number(i32::decode(input)?).filter(|status| status.is_error())?;
        Some(Error { status, errno: i32::decode(input)?, message: String::decode(input)?, poisoned: None })
    }
}

impl Error {
    pub fn new(status: corering_status, message: impl Into<String>) -> Error {
        Error { status, errno: 0, message: message.into(), poisoned: None }
    }

    /// Nothing was done, and the same call may succeed later.
    pub fn is_retryable(&self) -> bool {
        self.status.is_retryable()
    }

    /// Whether the write may have happened, or may still happen.
    pub fn may_have_committed(&self) -> bool {
        self.status.may_have_committed()
    }

    /// The engine's own error, if it has stopped.
    #[doc(hidden)]
    pub fn engine_failure(&self) -> Option<engine::Error> {
        let closed = (self.status == CORERING_ERROR_CLOSED).then_some(engine::Error::Closed);
        self.poisoned.clone().map(engine::Error::Poisoned).or(closed)
    }

    pub(crate) fn invalid(what: impl Into<String>) -> Error {
        engine::Error::invalid(what).into()
    }

    pub(crate) fn closed() -> Error {
        engine::Error::Closed.into()
    }

    pub(crate) fn disconnected(why: impl fmt::Display) -> Error {
        Error::new(CORERING_ERROR_DISCONNECTED, why.to_string())
    }

    pub(crate) fn unknown(why: impl fmt::Display) -> Error {
        Error::new(CORERING_ERROR_OUTCOME_UNKNOWN, format!("the write may or may not have happened: {why}"))
    }

    #[doc(hidden)]
    pub fn malformed() -> Error {
        Error::new(CORERING_ERROR_PROTOCOL, "the peer sent a malformed or oversized message")
    }
}

impl From<engine::Error> for Error {
    fn from(error: engine::Error) -> Error {
        let errno = match &error {
            engine::Error::Io { source, .. } => source.raw_os_error().unwrap_or(0),
            engine::Error::NoSpace { .. } => libc::ENOSPC,
            _ => 0,
        };
        let poisoned = if let engine::Error::Poisoned(cause) = &error { Some(Arc::clone(cause)) } else { None };
        Error { status: (&error).into(), errno, poisoned, message: error.to_string() }
    }
}

/// The failure of a socket.
impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Error {
        let is_denied = error.kind() == std::io::ErrorKind::PermissionDenied;
        let status = if is_denied { CORERING_ERROR_DENIED } else { CORERING_ERROR_DISCONNECTED };
        Error { status, errno: error.raw_os_error().unwrap_or(0), message: error.to_string(), poisoned: None }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}
