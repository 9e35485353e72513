//! Error replies of commands. They use Redis's text wherever Redis has the same error.

use std::borrow::Cow;
use std::sync::Arc;

use corering_engine::services::Refusal;
use corering_engine::{Error, LockError, TransactionId, TxError};

/// The text of an error reply, starting with its code.
#[derive(Clone, Debug)]
pub struct CommandError {
    text: Cow<'static, [u8]>,
    /// The engine error that caused it, if any.
    cause: Option<Arc<Error>>,
}

impl PartialEq for CommandError {
    fn eq(&self, other: &CommandError) -> bool {
        self.text == other.text
    }
}

impl CommandError {
    /// The subcommand is unknown, or has the wrong number of arguments.
    pub fn subcommand(request: corering_resp::Request<'_>) -> CommandError {
        let (command, name) = (request.arg(0).to_ascii_uppercase(), request.arg(1));
        let parts =
            [b"ERR unknown subcommand or wrong number of arguments for '", name, b"'. Try ", &command, b" HELP."];
        CommandError::bytes(parts.concat())
    }

    pub const SYNTAX: CommandError = CommandError::fixed("ERR syntax error");
    pub const NOT_AN_INTEGER: CommandError = CommandError::fixed("ERR value is not an integer or out of range");
    pub const NOT_A_FLOAT: CommandError = CommandError::fixed("ERR value is not a valid float");
    pub const NOT_FINITE: CommandError = CommandError::fixed("ERR increment would produce NaN or Infinity");
    pub const OVERFLOW: CommandError = CommandError::fixed("ERR increment or decrement would overflow");
    pub const DECREMENT_OVERFLOW: CommandError = CommandError::fixed("ERR decrement would overflow");
    pub const WRONG_TYPE: CommandError =
        CommandError::fixed("WRONGTYPE Operation against a key holding the wrong kind of value");
    pub const NO_SUCH_KEY: CommandError = CommandError::fixed("ERR no such key");
    pub const OFFSET: CommandError = CommandError::fixed("ERR offset is out of range");
    pub const INVALID_CURSOR: CommandError = CommandError::fixed("ERR invalid cursor");
    pub const NO_AUTH: CommandError = CommandError::fixed("NOAUTH Authentication required.");
    pub const WRONG_PASS: CommandError =
        CommandError::fixed("WRONGPASS invalid username-password pair or user is disabled.");

    /// A string of `len` bytes would exceed `max`, the current limit, or even Redis's limit.
    pub fn too_long(len: u64, max: u64) -> CommandError {
        const REDIS_MAX: u64 = 512 << 20;
        if len > REDIS_MAX {
            return CommandError::fixed("ERR string exceeds maximum allowed size (proto-max-bulk-len)");
        }
        CommandError::text(format!("ERR string exceeds maximum allowed size ({max} bytes)"))
    }

    pub const fn fixed(text: &'static str) -> CommandError {
        CommandError { text: Cow::Borrowed(text.as_bytes()), cause: None }
    }

    pub fn text(text: impl Into<String>) -> CommandError {
        CommandError::bytes(text.into().into_bytes())
    }

    /// An engine's error that a group has passed on as text. A full disk keeps its code, and others get `prefix`.
    pub fn from_group(prefix: &str, message: &str) -> CommandError {
        let prefix = if Error::is_no_space_text(message) { "MISCONF" } else { prefix };
        CommandError::text(format!("{prefix} {message}"))
    }

    pub fn bytes(text: Vec<u8>) -> CommandError {
        CommandError { text: Cow::Owned(text), cause: None }
    }

    pub fn invalid_expire(command: &str) -> CommandError {
        CommandError::text(format!("ERR invalid expire time in '{command}' command"))
    }

    pub fn arity(full_name: &str) -> CommandError {
        CommandError::text(format!("ERR wrong number of arguments for '{full_name}' command"))
    }

    /// The transaction's commit outcome is unknown until the database is reopened.
    pub fn unknown_outcome(error: Error, id: TransactionId) -> CommandError {
        let text = format!("TXUNKNOWN {error}; then check the outcome with TX.FATE {id}");
        CommandError { cause: Some(Arc::new(error)), ..CommandError::text(text) }
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.text
    }

    pub fn cause(&self) -> Option<&Error> {
        self.cause.as_deref()
    }

    /// The first word, by which INFO counts errors.
    pub fn code(&self) -> &[u8] {
        self.text.split(|byte| *byte == b' ').next().unwrap_or_default()
    }
}

impl From<Error> for CommandError {
    fn from(error: Error) -> CommandError {
        let reply = match &error {
            Error::NotAnInteger => CommandError::NOT_AN_INTEGER,
            Error::Overflow => CommandError::OVERFLOW,
            // Clients know this code: nothing was done, and a retry may succeed.
            Error::Busy { .. } => CommandError::text(format!("TRYAGAIN {error}")),
            // Clients know this code too: writes are refused because of the disk, but reads still
            // work.
            _ if error.is_refused_for_space() => CommandError::text(format!("MISCONF {error}")),
            Error::Lock(cause) => CommandError::text(format!("{} {cause}", lock_code(cause))),
            Error::Tx(cause) => CommandError::text(format!("{} {cause}", tx_code(cause))),
            _ if error.is_cache_full() => {
                CommandError::fixed("OOM command not allowed when used memory > 'maxmemory'.")
            }
            _ => CommandError::text(match error.refusal() {
                Some((Refusal::Stale, detail)) => format!("STALE {detail}"),
                Some((Refusal::NotFound, detail)) => format!("NOTFOUND {detail}"),
                Some((Refusal::WrongState, detail)) => format!("WRONGSTATE {detail}"),
                None => format!("ERR {error}"),
            }),
        };
        CommandError { cause: Some(Arc::new(error)), ..reply }
    }
}

/// The error code of a transaction error.
fn tx_code(cause: &TxError) -> &'static str {
    match cause {
        TxError::Changed { .. } | TxError::RangeChanged | TxError::Kept { .. } | TxError::Wounded => "CONFLICT",
        TxError::Ended { .. } => "NOTX",
        TxError::TooOld { .. } | TxError::Forgotten { .. } => "TXTOOOLD",
        TxError::TooLarge { .. } => "TXTOOLARGE",
        TxError::NoSavepoint { .. } => "NOSAVEPOINT",
        TxError::ReadOnly => "READONLYTX",
    }
}

/// The error code of a lock or session error.
fn lock_code(cause: &LockError) -> &'static str {
    match cause {
        LockError::Held => "LOCKED",
        LockError::NotYet { .. } => "LOCKNOTYET",
        LockError::TimedOut => "LOCKTIMEOUT",
        LockError::NotHeld => "NOTHELD",
        LockError::WrongToken { .. } => "WRONGTOKEN",
        LockError::Expired => "LEASEEXPIRED",
        LockError::Fenced { .. } => "FENCED",
        LockError::NoSession { .. } => "NOSESSION",
        LockError::WrongSecret { .. } => "WRONGSECRET",
        LockError::Deadlock { .. } => "DEADLOCK",
        LockError::OtherPermits { .. } => "OTHERPERMITS",
    }
}

/// Whether a command succeeded.
pub type CommandResult = Result<(), CommandError>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes() {
        assert_eq!(CommandError::WRONG_TYPE.code(), b"WRONGTYPE");
        assert_eq!(CommandError::SYNTAX.code(), b"ERR");
        let busy = CommandError::from(Error::Busy { queue: "inbox", limit: 2 });
        assert_eq!(busy.code(), b"TRYAGAIN");
        let full = CommandError::from(Error::NoSpace { path: "/data".into() });
        assert_eq!(full.as_bytes(), b"MISCONF no space left for /data; free disk space and try again");
        assert_eq!(CommandError::from(Error::size_limit("/data", 1)).code(), b"MISCONF");
    }
}
