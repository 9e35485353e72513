//! Redis's rules for a database with a limit: which commands count as accesses, and which are refused
//! with `OOM`.
//!
//! Guards: a command is refused before it starts, so an EXEC or a script is never cut off after its
//! first write.

use corering_engine::{Client, Keyspace};
use corering_exec::errors::CommandResult;
use corering_resp::Request;
use corering_types::args::parse_database;

use super::admit::Origin;
use super::lock::guard;
use super::script;
use super::spec::{Access, Command, CommandGroup, Flags, KeySpec};
use super::table::{self, CommandEntry};
use crate::connection::registry::ClientFlags;
use crate::connection::session::Session;

/// Commands that inspect a key without using it.
const INSPECTING: &[&str] =
    &["exists", "type", "ttl", "pttl", "expiretime", "pexpiretime", "object", "memory", "debug", "watch", "key.watch"];
/// Write commands that usually only read their keys.
const MOSTLY_READING: &[&str] = &["getex", "hgetex", "cache.get"];

/// The keys that a command uses without writing them. The engine records writes itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ReadKeys {
    None,
    /// The first argument of a read-only command.
    First,
    /// The read-only keys of a write command.
    Sources,
    All,
}

impl ReadKeys {
    /// `name` is that of the command, or of its container.
    pub fn of(command: &Command, name: &str) -> ReadKeys {
        let is_read_only = command.flags.has(Flags::READONLY);
        match command.keys {
            _ if INSPECTING.contains(&name)
                || matches!(
                    command.group,
                    CommandGroup::Scripting | CommandGroup::Lock | CommandGroup::Queue | CommandGroup::Saga
                ) =>
            {
                ReadKeys::None
            }
            [_] if is_read_only && command.key_range() == (1, 1, 1) => ReadKeys::First,
            _ if is_read_only || MOSTLY_READING.contains(&name) => ReadKeys::All,
            specs if specs.iter().any(is_source) => ReadKeys::Sources,
            _ => ReadKeys::None,
        }
    }
}

fn is_source(spec: &KeySpec) -> bool {
    spec.access.has(Access::RO)
}

/// Applies the rules to a command that the client may run.
#[inline(always)]
pub fn apply(session: &Session, entry: &CommandEntry, request: Request<'_>, origin: Origin) -> CommandResult {
    let (client, keyspace) = (session.client(), session.keyspace());
    if !client.may_have_cache_limit(keyspace) {
        return Ok(());
    }
    if entry.read_keys != ReadKeys::First {
        return apply_in_general(session, entry, request, origin);
    }
    if !session.is_queueing() && !session.info().has(ClientFlags::NO_TOUCH) {
        client.touch_cached(keyspace, request.arg(1));
    }
    Ok(())
}

#[inline(never)]
fn apply_in_general(session: &Session, entry: &CommandEntry, request: Request<'_>, origin: Origin) -> CommandResult {
    let (client, keyspace) = (session.client(), session.keyspace());
    let is_select = |index: u32| table::entry_at(index).is_some_and(|entry| entry.command.name == "select");
    // After a queued SELECT, only EXEC knows the database.
    if origin == Origin::Request
        && is_refused(session, keyspace, entry, request)
        && !session.queued().iter().any(|(index, _)| is_select(*index))
    {
        client.refuse_cache_write(keyspace)?;
    }
    let touches = || !session.info().has(ClientFlags::NO_TOUCH) || entry.command.name == "touch";
    if entry.read_keys != ReadKeys::None && !session.is_queueing() && touches() {
        touch(client, keyspace, entry, request);
    }
    Ok(())
}

fn touch(client: &Client, keyspace: Keyspace, entry: &CommandEntry, request: Request<'_>) {
    let specs = entry.command.keys.iter().filter(|spec| entry.read_keys != ReadKeys::Sources || is_source(spec));
    specs.flat_map(|spec| spec.positions(request)).for_each(|at| client.touch(keyspace, request.arg(at)));
}

/// Checks a part of another group's transaction. An error ends all of that transaction.
pub fn check_space_for_part(
    client: &Client,
    keyspace: Keyspace,
    entry: &CommandEntry,
    request: Request<'_>,
) -> CommandResult {
    let Some(limit) = client.cache_limit(keyspace) else { return Ok(()) };
    let (entry, request) = guard::inner_command(entry, request).unwrap_or((entry, request));
    let bytes: u64 = request.skip(1).iter().map(|arg| arg.len() as u64).sum();
    let grows = entry.command.flags.has(Flags::DENYOOM) && entry.command.name != "guard";
    if grows && (bytes > limit.bytes || !client.cache_admits(keyspace, 0)) {
        client.refuse_cache_write(keyspace)?;
    }
    Ok(())
}

/// Records the accesses of a part of another group's transaction.
pub fn touch_for_part(client: &Client, keyspace: Keyspace, entry: &CommandEntry, request: Request<'_>) {
    let (entry, request) = guard::inner_command(entry, request).unwrap_or((entry, request));
    if entry.read_keys != ReadKeys::None && client.may_have_cache_limit(keyspace) {
        touch(client, keyspace, entry, request);
    }
}

/// Whether a command needs space that no eviction can free. One that is larger than the whole limit
/// would first evict all other keys, and then its own.
fn is_refused(session: &Session, keyspace: Keyspace, entry: &CommandEntry, request: Request<'_>) -> bool {
    let client = session.client();
    let exceeds = |limit: u64| {
        request.extent() as u64 > limit
            && !script::runs_script(entry)
            && request.skip(1).iter().map(|arg| arg.len() as u64).sum::<u64>() > limit
    };
    (!client.cache_admits(keyspace, 0) || client.cache_limit(keyspace).is_some_and(|limit| exceeds(limit.bytes)))
        && needs_space(session, entry, request)
}

/// Whether a full database refuses the command.
fn needs_space(session: &Session, entry: &CommandEntry, request: Request<'_>) -> bool {
    if entry.command.name == "guard" {
        return guard::inner_command(entry, request).is_some_and(|(inner, _)| inner.command.flags.has(Flags::DENYOOM));
    }
    entry.command.flags.has(Flags::DENYOOM)
        || script::runs_script(entry) && script::declares_growth(session, entry, request)
}

/// Refuses commands, which are about to run in this order, if one needs space in a full database.
pub fn check_space<'a>(
    session: &Session,
    commands: impl IntoIterator<Item = (&'static CommandEntry, Request<'a>)>,
) -> CommandResult {
    if session.replayed.is_some() {
        return Ok(());
    }
    let (client, mut keyspace) = (session.client(), session.keyspace());
    for (entry, request) in commands {
        if entry.command.name == "select" {
            keyspace = parse_database(request.arg(1)).unwrap_or(keyspace);
        } else if client.may_have_cache_limit(keyspace) && is_refused(session, keyspace, entry, request) {
            client.refuse_cache_write(keyspace)?;
        }
    }
    Ok(())
}
