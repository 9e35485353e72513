//! Call failures: a status for the program, and a message that is kept until the thread's next
//! failure.

use std::borrow::Cow;
use std::cell::RefCell;
use std::fmt;

use crate::engine::Error;
use crate::object::HandleKind;
use crate::status::corering_status::{self, *};

#[derive(Clone, Debug)]
pub(crate) enum Failure {
    Engine(Error),
    /// From a connection, or from the engine behind it.
    Remote(Box<corering_connect::Error>),
    Argument(Cow<'static, str>),
    Handle(HandleFault),
    Abi {
        requested: u32,
    },
    TooManyHandles {
        limit: u64,
    },
    Panic(String),
    Loader {
        returned: i32,
    },
    LoadTimeout,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum HandleFault {
    Null { expected: HandleKind },
    Unknown { expected: HandleKind },
    WrongKind { expected: HandleKind, found: Option<HandleKind> },
    Closed { kind: HandleKind },
    Forked,
}

impl Failure {
    pub(crate) fn argument(what: impl Into<Cow<'static, str>>) -> Failure {
        Failure::Argument(what.into())
    }

    /// Whether the call had no effect because of concurrent work; see
    /// [`crate::engine::Error::is_lost_race`].
    pub(crate) fn is_lost_race(&self) -> bool {
        self.status().is_lost_race()
    }

    /// The operating system's error number, if the failure has one; else 0.
    pub(crate) fn errno(&self) -> i32 {
        match self {
            Failure::Engine(Error::Io { source, .. }) => source.raw_os_error().unwrap_or(0),
            Failure::Engine(Error::NoSpace { .. }) => rustix::io::Errno::NOSPC.raw_os_error(),
            Failure::Remote(error) => error.errno,
            _ => 0,
        }
    }

    pub(crate) fn status(&self) -> corering_status {
        match self {
            Failure::Engine(error) => error.into(),
            Failure::Remote(error) => error.status,
            Failure::Argument(_) => CORERING_ERROR_INVALID_ARGUMENT,
            Failure::Handle(HandleFault::Null { .. } | HandleFault::Unknown { .. } | HandleFault::WrongKind { .. }) => {
                CORERING_ERROR_INVALID_HANDLE
            }
            Failure::Handle(HandleFault::Closed { .. }) => CORERING_ERROR_CLOSED,
            Failure::Handle(HandleFault::Forked) => CORERING_ERROR_FORKED,
            Failure::Abi { .. } => CORERING_ERROR_ABI_MISMATCH,
            Failure::TooManyHandles { .. } => CORERING_ERROR_TOO_MANY_HANDLES,
            Failure::Panic(_) => CORERING_ERROR_PANIC,
            Failure::Loader { returned } => {
                corering_status::from_number(*returned).unwrap_or(CORERING_ERROR_INVALID_ARGUMENT)
            }
            Failure::LoadTimeout => CORERING_ERROR_LOCK_TIMEOUT,
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Engine(error)
    }
}

impl From<corering_connect::Error> for Failure {
    #[cold]
    fn from(error: corering_connect::Error) -> Failure {
        Failure::Remote(Box::new(error))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Engine(error) => error.fmt(f),
            Failure::Remote(error) => error.fmt(f),
            Failure::Argument(what) => write!(f, "invalid argument: {what}"),
            Failure::Handle(fault) => fault.fmt(f),
            Failure::Abi { requested } => write!(
                f,
                "the program was compiled for ABI {requested}, but this library has ABI {}: recompile it with this library's corering.h",
                crate::version::CORERING_ABI_VERSION
            ),
            Failure::TooManyHandles { limit } => write!(f, "{limit} handles are open; close some"),
            Failure::Panic(text) => write!(f, "internal error in the library, please report it: {text}"),
            Failure::Loader { returned } => write!(f, "the cache's loader returned {returned}"),
            Failure::LoadTimeout => f.write_str("timed out while another caller was loading the key"),
        }
    }
}

impl fmt::Display for HandleFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HandleFault::Null { expected } => write!(f, "expected a handle ({}), got a null pointer", expected.noun()),
            HandleFault::Unknown { expected } => {
                write!(f, "expected a handle ({}), got a pointer that is not a handle of this library", expected.noun())
            }
            HandleFault::WrongKind { expected, found: Some(found) } => {
                write!(f, "wrong kind of handle: got {}, expected {}", found.noun(), expected.noun())
            }
            HandleFault::WrongKind { expected, found: None } => {
                write!(f, "expected a handle ({}), got a pointer that is not a handle of this library", expected.noun())
            }
            HandleFault::Closed { kind } => write!(f, "the {} is already closed", kind.noun()),
            HandleFault::Forked => f.write_str(
                "the handle belongs to the parent process and cannot be used after fork; open the database in this process",
            ),
        }
    }
}

thread_local! {
    static LAST: RefCell<Option<Failure>> = const { RefCell::new(None) };
}

/// Stores `failure` as the calling thread's last failure and returns its status.
#[cold]
pub(crate) fn set_last(failure: Failure) -> corering_status {
    let status = failure.status();
    // An exiting thread may have lost its thread-local storage. It gets only the status.
    let _ = LAST.try_with(|last| {
        if let Ok(mut last) = last.try_borrow_mut() {
            *last = Some(failure);
        }
    });
    status
}

/// The message of the calling thread's last failure.
pub(crate) fn last_message() -> String {
    with_last(Failure::to_string)
}

/// Applies `read` to the calling thread's last failure. Returns the default if there is none.
pub(crate) fn with_last<T: Default>(read: impl FnOnce(&Failure) -> T) -> T {
    LAST.try_with(|last| last.try_borrow().ok().and_then(|last| last.as_ref().map(read)))
        .ok()
        .flatten()
        .unwrap_or_default()
}
