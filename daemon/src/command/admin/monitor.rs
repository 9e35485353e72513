//! MONITOR: streams one line for each command that the server runs.
//!
//! Guards: passwords and lock session secrets are shown as `(redacted)`. Admin commands are not
//! shown.

use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::Request;

use crate::command::admin::tracking::track_reads;
use crate::command::admit::Origin;
use crate::command::script::runs_script;
use crate::command::secrets::{REDACTED, secret_positions};
use crate::command::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::command::table::CommandEntry;
use crate::command::tx::multi;
use crate::connection::session::Session;

const FLAGS: Flags = Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE);

pub const COMMANDS: &[Command] =
    &[Command::new("monitor", 1, CommandGroup::Server, "1.0.0", Handler::Immediate(monitor))
        .flags(FLAGS)
        .categories(Categories::NONE)
        .differs(
            "If a script is retried because other clients changed its keys, the commands of every attempt are shown.",
        )
        .summary("Streams every command that the server runs.")];

fn monitor(session: &mut Session, _: Request<'_>) -> CommandResult {
    if !session.info().is_running("monitor") {
        return Err(CommandError::fixed("ERR MONITOR isn't allowed for DENY BLOCKING client"));
    }
    session.start_monitor();
    session.reply().ok();
    Ok(())
}

/// Returns whether a command is shown after it has run. EXEC follows its queued commands, and
/// SELECT is shown with the new database.
fn is_shown_after_running(entry: &CommandEntry) -> bool {
    matches!(entry.command.name, "exec" | "select")
}

/// Reports a command that is about to run to client tracking and to monitors.
#[cold]
pub fn before_command(session: &Session, entry: &CommandEntry, request: Request<'_>, origin: Origin) {
    if session.tracks() {
        track_reads(session, entry, request, origin);
    }
    let is_deferred =
        origin == Origin::Request && (multi::should_queue(session, entry) || is_shown_after_running(entry));
    if session.shared().monitors.has_any() && !is_deferred {
        send_to_monitors(session, entry, request, origin);
    }
}

/// Called after a top-level command has run.
#[inline(always)]
pub fn after_command(session: &Session, entry: &CommandEntry, request: Request<'_>) {
    if session.shared().monitors.has_any() && is_shown_after_running(entry) {
        send_to_monitors(session, entry, request, Origin::Request);
    }
}

fn send_to_monitors(session: &Session, entry: &CommandEntry, request: Request<'_>, origin: Origin) {
    let flags = entry.command.flags;
    let is_hidden = flags.has(Flags::SKIP_MONITOR) && !runs_script(entry) && entry.command.name != "exec";
    if is_hidden || flags.has(Flags::ADMIN) {
        return;
    }
    let us = session.wall_us();
    let from = match origin {
        Origin::Script { .. } => "lua",
        Origin::Request | Origin::Queued => &session.info().addr,
    };
    let mut line = format!("+{}.{:06} [{} {from}]", us / 1_000_000, us % 1_000_000, session.keyspace().0).into_bytes();
    let hidden = secret_positions(entry, request);
    for (position, arg) in request.iter().enumerate() {
        line.push(b' ');
        quote(if hidden.binary_search(&position).is_ok() { REDACTED } else { arg }, &mut line);
    }
    line.extend_from_slice(b"\r\n");
    session.feed_monitors(&line);
}

/// Appends a string, quoted and escaped as Redis does.
fn quote(arg: &[u8], line: &mut Vec<u8>) {
    line.push(b'"');
    for byte in arg {
        match byte {
            b'\\' | b'"' => line.extend_from_slice(&[b'\\', *byte]),
            b'\n' => line.extend_from_slice(b"\\n"),
            b'\r' => line.extend_from_slice(b"\\r"),
            b'\t' => line.extend_from_slice(b"\\t"),
            7 => line.extend_from_slice(b"\\a"),
            8 => line.extend_from_slice(b"\\b"),
            b' '..=b'~' => line.push(*byte),
            _ => line.extend_from_slice(format!("\\x{byte:02x}").as_bytes()),
        }
    }
    line.push(b'"');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_quoted_as_redis_does() {
        let mut line = Vec::new();
        quote(b"1 \"x\n\xff\\", &mut line);
        assert_eq!(line, b"\"1 \\\"x\\n\\xff\\\\\"");
    }
}
