//! MONITOR: streams one line for each command that the server runs.
//!
//! Guards: passwords and lock session secrets are shown as `(redacted)`. Admin commands are not
//! shown.

use corering_exec::errors::{CommandError, Outcome};
use corering_resp::Request;

use crate::command::admin::tracking::note_reads;
use crate::command::admit::Way;
use crate::command::script::runs_script;
use crate::command::secrets::{REDACTED, secrets};
use crate::command::spec::{Categories, Command, Flags, Group, Handler};
use crate::command::table::Entry;
use crate::command::tx::multi;
use crate::connection::session::Session;

const OWN: Flags = Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE);

pub const COMMANDS: &[Command] = &[Command::new("monitor", 1, Group::Server, "1.0.0", Handler::Now(monitor))
    .flags(OWN)
    .categories(Categories::NONE)
    .differs("If a script is retried because other clients changed its keys, the commands of every attempt are shown.")
    .summary("Streams every command that the server runs.")];

fn monitor(session: &mut Session, _: Request<'_>) -> Outcome {
    if !session.info().runs("monitor") {
        return Err(CommandError::fixed("ERR MONITOR isn't allowed for DENY BLOCKING client"));
    }
    session.begin_monitor();
    session.reply().ok();
    Ok(())
}

/// Returns whether a command is shown after it has run. EXEC follows its queued commands, and
/// SELECT is shown with the new database.
fn comes_last(entry: &Entry) -> bool {
    matches!(entry.command.name, "exec" | "select")
}

/// Reports a command that is about to run to client tracking and to monitors.
#[cold]
pub fn note(client: &Session, entry: &Entry, request: Request<'_>, way: Way) {
    if client.tracks() {
        note_reads(client, entry, request, way);
    }
    let waits = way == Way::Request && (multi::waits_for_exec(client, entry) || comes_last(entry));
    if client.shared().monitors.are_there() && !waits {
        show(client, entry, request, way);
    }
}

/// Called after a top-level command has run.
pub fn note_end(client: &Session, entry: &Entry, request: Request<'_>) {
    if client.shared().monitors.are_there() && comes_last(entry) {
        show(client, entry, request, Way::Request);
    }
}

fn show(client: &Session, entry: &Entry, request: Request<'_>, way: Way) {
    let flags = entry.command.flags;
    let is_hidden = flags.has(Flags::SKIP_MONITOR) && !runs_script(entry) && entry.command.name != "exec";
    if is_hidden || flags.has(Flags::ADMIN) {
        return;
    }
    let us = client.wall_us();
    let from = match way {
        Way::Script { .. } => "lua",
        Way::Request | Way::Queued => &client.info().addr,
    };
    let mut line = format!("+{}.{:06} [{} {from}]", us / 1_000_000, us % 1_000_000, client.keyspace().0).into_bytes();
    let hidden = secrets(entry, request);
    for (place, word) in request.iter().enumerate() {
        line.push(b' ');
        quote(if hidden.binary_search(&place).is_ok() { REDACTED } else { word }, &mut line);
    }
    line.extend_from_slice(b"\r\n");
    client.show_to_monitors(&line);
}

/// Appends a string, quoted and escaped as Redis does.
fn quote(word: &[u8], line: &mut Vec<u8>) {
    line.push(b'"');
    for byte in word {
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
