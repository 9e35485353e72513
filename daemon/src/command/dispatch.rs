//! Command dispatch: resolves a request to its table entry, or to an error.

use corering_exec::errors::CommandError;
use corering_resp::Request;

use super::table::{self, CommandEntry, LastCommand};

/// Maximum bytes of the command name, and of all arguments together, that an error message quotes.
const ECHO_LEN_MAX: usize = 128;

/// The result of resolving a request.
pub enum Resolved {
    Run(&'static CommandEntry),
    /// An HTTP request that a web page made a browser send. The sender is not a Redis client.
    CloseConnection,
}

/// Resolves a request to its command. `last` caches the previous command, which is likely to be
/// repeated.
#[inline(always)]
pub fn resolve(last: &LastCommand, request: Request<'_>) -> Result<Resolved, CommandError> {
    let name = request.arg(0);
    let Some(mut entry) = last.find(name) else {
        if name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:") {
            return Ok(Resolved::CloseConnection);
        }
        return Err(unknown_command(request));
    };
    if !entry.subcommands.is_empty() && request.len() > 1 {
        entry = table::find_sub(entry, request.arg(1)).ok_or_else(|| unknown_subcommand(entry, request))?;
    }
    if !entry.command.accepts_argc(request.len()) {
        return Err(CommandError::arity(&entry.full_name));
    }
    Ok(Resolved::Run(entry))
}

/// Truncates as C's `printf` does: at the first zero byte, and to at most `max` bytes.
fn c_string(bytes: &[u8], max: usize) -> &[u8] {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    bytes.get(..end.min(max)).unwrap_or_default()
}

#[cold]
fn unknown_command(request: Request<'_>) -> CommandError {
    let mut args = Vec::new();
    for arg in request.skip(1).iter() {
        if args.len() >= ECHO_LEN_MAX {
            break;
        }
        let remaining = ECHO_LEN_MAX - args.len();
        args.push(b'\'');
        args.extend_from_slice(c_string(arg, remaining));
        args.extend_from_slice(b"' ");
    }
    let name = c_string(request.arg(0), ECHO_LEN_MAX);
    CommandError::bytes([b"ERR unknown command '", name, b"', with args beginning with: ", args.as_slice()].concat())
}

fn unknown_subcommand(entry: &CommandEntry, request: Request<'_>) -> CommandError {
    let name = c_string(request.arg(1), ECHO_LEN_MAX);
    let container = entry.command.name.to_ascii_uppercase();
    CommandError::bytes([b"ERR unknown subcommand '", name, b"'. Try ", container.as_bytes(), b" HELP."].concat())
}
