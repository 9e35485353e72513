//! Where a command runs in a cluster, and with which others it may share a batch.

use corering_resp::Request;

use super::spec::{Command, Flags};
use super::table::CommandEntry;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    /// At the node that the client is connected to.
    Node,
    /// At the leader, in a batch with other reads and writes of named keys.
    Read,
    Write,
    /// At the leader, in a batch with other messages.
    Publish,
    /// At the leader, in a batch of its own.
    Alone,
}

impl Route {
    /// A command that is not listed here runs at the leader, which has all state.
    pub fn of(command: &Command, full_name: &str) -> Route {
        let (name, subcommand) = full_name.split_once('|').unwrap_or((full_name, ""));
        match (name, subcommand) {
            ("client", "tracking" | "trackinginfo" | "caching" | "getredir" | "pause" | "unpause" | "unblock")
            | ("cluster", "status" | "invite" | "lead" | "remove" | "countkeysinslot" | "getkeysinslot")
            | ("sentinel", "failover")
            | ("script", "exists" | "show" | "kill" | "debug")
            | ("function", "kill" | "stats") => Route::Alone,
            (_, "help")
            | ("auth" | "hello" | "ping" | "echo" | "quit" | "reset" | "select" | "client" | "calls", _)
            | ("multi" | "discard" | "unwatch" | "read" | "readonly" | "readwrite" | "asking", _)
            | ("acl" | "config" | "script" | "function" | "cluster" | "sentinel", _)
            | ("info" | "role" | "shutdown" | "time" | "command" | "slowlog" | "latency" | "module" | "lolwut", _)
            | ("memory", "doctor" | "malloc-stats" | "purge") => Route::Node,
            ("publish" | "spublish", _) => Route::Publish,
            ("guard", _) => Route::Write,
            _ if command.handler.key_handler().is_none() || command.keys.is_empty() => Route::Alone,
            // PFCOUNT stores the count that it has computed.
            _ if command.flags.has(Flags::READONLY) && name != "pfcount" => Route::Read,
            _ => Route::Write,
        }
    }
}

/// The route of a request, which is [`Route::Alone`] if it may block.
#[inline]
pub fn route(entry: &CommandEntry, request: Request<'_>) -> Route {
    if may_block(entry, request) { Route::Alone } else { entry.route }
}

/// Commands like BLPOP always may, and the others take the option BLOCK.
#[inline]
pub fn may_block(entry: &CommandEntry, request: Request<'_>) -> bool {
    entry.command.flags.has(Flags::BLOCKING)
        && (entry.command.name.starts_with('b') || request.iter().any(|arg| arg.eq_ignore_ascii_case(b"block")))
}

/// Whether a command that runs alone writes in several commits, so that no receipt can be part of
/// all of them.
pub fn writes_in_steps(entry: &CommandEntry) -> bool {
    let Command { name, flags, handler, .. } = entry.command;
    let is_atomic =
        handler.key_handler().is_some() || name.starts_with("tx.") || matches!(*name, "key.seq" | "cache.get");
    matches!(*name, "flushdb" | "flushall") || flags.has(Flags::WRITE) && !is_atomic
}
