//! The commands of queues, sagas and refill leases. They parse requests into the engine's calls,
//! and encode the results.

pub mod deferred;
mod options;
pub mod queues;
pub mod refills;
mod replies;
pub mod sagas;

use corering_resp::Request;

use super::lock::guard;
use super::spec::{Access, Command, CommandGroup, Flags, KeySpec};
use super::table::{self, CommandEntry};

const WRITES: Flags = Flags::WRITE.or(Flags::FAST);
const READS: Flags = Flags::READONLY.or(Flags::FAST);
/// The flags of a command that cannot be part of an atomic operation.
const ALONE: Flags = Flags::NOSCRIPT.or(Flags::NO_MULTI);

/// The name of a queue or saga counts as a key for permissions and routing.
const READ_NAME: &[KeySpec] = &[KeySpec::one(1, Access::RO.or(Access::ACCESS))];
const WRITE_NAME: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::UPDATE))];
const READ_WRITE_NAME: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::ACCESS).or(Access::UPDATE))];

fn unguarded(entry: &CommandEntry, request: Request<'_>) -> &'static Command {
    guard::inner_command(entry, request).map_or(entry.command, |(inner, _)| inner.command)
}

/// Whether any error discards the whole `EXEC` or script that has this command. Otherwise a message
/// could be acknowledged without its effect, or an effect applied without its message.
pub fn is_all_or_nothing(entry: &CommandEntry, request: Request<'_>) -> bool {
    is_service_write(unguarded(entry, request))
}

/// Whether a script has the name of such a command as a string literal. It is then all or nothing
/// even if it fails before the call.
pub fn names_service_write(source: &[u8]) -> bool {
    source
        .split(|byte| matches!(byte, b'"' | b'\''))
        .filter_map(table::find)
        .any(|entry| is_service_write(entry.command))
}

fn is_service_write(command: &Command) -> bool {
    matches!(command.group, CommandGroup::Queue | CommandGroup::Saga) && command.flags.has(Flags::WRITE)
}

/// Whether a reply of 0 from this command skips the rest of its `EXEC`.
pub fn is_barrier(entry: &CommandEntry, request: Request<'_>) -> bool {
    unguarded(entry, request).name == "saga.barrier"
}
