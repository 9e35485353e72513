//! Exit statuses and the error type of the command line. The numbers never change, because scripts
//! and service managers depend on them.

use std::fmt;
use std::io::{ErrorKind, Write as _};

use corering_engine::Error;

pub const OK: i32 = 0;
/// The command line, the environment or the configuration file is invalid.
pub const USAGE: i32 = 1;
/// The data on disk is damaged, or was written by a version that this one cannot read.
pub const DAMAGED: i32 = 2;
/// The kernel, the container or a resource limit denies a required feature.
pub const UNSUPPORTED: i32 = 3;
/// The disk failed or is full, or the engine stopped for another reason.
pub const DISK: i32 = 4;
/// Another process holds the directory or the address.
pub const IN_USE: i32 = 5;
/// A second signal ended the process. Shells report the same status after SIGINT.
pub const SECOND_SIGNAL: i32 = 130;

/// An error that ends the program, with its exit status.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    pub status: i32,
    pub message: String,
}

impl Failure {
    pub fn new(status: i32, message: impl Into<String>) -> Failure {
        Failure { status, message: message.into() }
    }

    pub fn usage(message: impl fmt::Display) -> Failure {
        Failure::new(USAGE, message.to_string())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Prints to standard output. A reader that closes the pipe early is not an error.
pub fn print(report: fmt::Arguments<'_>) -> Result<(), Failure> {
    print_while_open(report).map(drop)
}

/// Like [`print`], for repeated output. Returns false once the reader has closed the pipe.
pub fn print_while_open(report: fmt::Arguments<'_>) -> Result<bool, Failure> {
    let mut out = std::io::stdout().lock();
    match out.write_fmt(report).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::new(DISK, format!("cannot write to standard output: {error}"))),
    }
}

/// Maps an engine error to an exit status.
pub fn status_of(error: &Error) -> i32 {
    match error {
        Error::InvalidArgument { .. }
        | Error::KeyTooLarge { .. }
        | Error::ValueTooLarge { .. }
        | Error::BatchTooLarge { .. }
        | Error::CrossShard { .. }
        | Error::NotAnInteger
        | Error::Overflow
        | Error::Compacted { .. }
        | Error::Lagged { .. }
        | Error::Lock(_)
        | Error::Tx(_) => USAGE,
        Error::Corrupt { .. } | Error::Incompatible { .. } => DAMAGED,
        // A missing directory is created, so the missing file must be part of the database.
        Error::Io { source, .. } if source.kind() == ErrorKind::NotFound => DAMAGED,
        Error::Unsupported { .. } => UNSUPPORTED,
        Error::Locked { .. } => IN_USE,
        Error::Busy { .. } | Error::NoSpace { .. } | Error::Poisoned(_) | Error::Closed | Error::Io { .. } => DISK,
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::new(status_of(&error), error.to_string())
    }
}

/// Prints a tool's warning. Its result matters more than a failure to do so.
pub fn warn(text: &str) {
    let _ = writeln!(std::io::stderr(), "warning: {text}");
}

/// Exits without running the destructors of C libraries. AWS-LC's destructor disables its random
/// generator, and a thread that is still in a TLS handshake then aborts the process.
pub fn now(status: i32) -> ! {
    let _ = std::io::stdout().flush();
    signal_hook::low_level::exit(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_errors_map_to_exit_statuses() {
        assert_eq!(status_of(&Error::corrupt("/d", 3, "bad")), DAMAGED);
        assert_eq!(status_of(&Error::Unsupported { what: "no io_uring".into() }), UNSUPPORTED);
        assert_eq!(status_of(&Error::Locked { path: "/d".into(), holder_pid: Some(1) }), IN_USE);
        assert_eq!(status_of(&Error::NoSpace { path: "/d".into() }), DISK);
        assert_eq!(status_of(&Error::invalid("x")), USAGE);
        assert_eq!(status_of(&Error::io("open", "/d/manifest", ErrorKind::NotFound.into())), DAMAGED);
        assert_eq!(status_of(&Error::io("open", "/d/manifest", ErrorKind::Other.into())), DISK);
    }
}
