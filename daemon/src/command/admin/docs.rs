//! COMMAND and its subcommands, which describe the command table to clients.

use corering_acl::glob;
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::{Reply, Request};

use super::arguments;
use crate::command::permissions::key_access;
use crate::command::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};
use crate::command::table::CommandEntry;
use crate::command::{families, table};
use crate::connection::session::Session;

const FLAGS: Flags = Flags::LOADING.or(Flags::STALE);
const UNORDERED: &[&str] = &["nondeterministic_output_order"];
const PER_NAME: &str = "O(N) where N is the number of commands requested";
const PER_ARGUMENT: &str = "O(N) where N is the number of arguments";

const fn sub(name: &'static str, arity: i32, since: &'static str, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Server, since, handler).flags(FLAGS).categories(Categories::CONNECTION)
}

pub const COMMANDS: &[Command] = &[sub("command", -1, "2.8.13", Handler::Immediate(describe_all))
    .tips(UNORDERED)
    .complexity("O(N) where N is the number of commands")
    .summary("Returns information about all commands.")
    .subcommands(SUBCOMMANDS)];

const SUBCOMMANDS: &[Command] = &[
    sub("count", 2, "2.8.13", Handler::Immediate(count)).summary("Returns the number of commands."),
    sub("docs", -2, "7.0.0", Handler::Immediate(docs))
        .usage("[<command-name> ...]")
        .tips(UNORDERED)
        .complexity(PER_NAME)
        .summary("Returns the documentation of the named commands, or of all commands."),
    sub("getkeys", -3, "2.8.13", Handler::Immediate(getkeys))
        .usage("<full-command>")
        .complexity(PER_ARGUMENT)
        .summary("Returns the keys in a full command line."),
    sub("getkeysandflags", -3, "7.0.0", Handler::Immediate(getkeysandflags))
        .usage("<full-command>")
        .complexity(PER_ARGUMENT)
        .summary("Returns the keys in a full command line, with the access flags of each."),
    sub("help", 2, "5.0.0", Handler::Help).summary("Prints this help."),
    sub("info", -2, "2.8.13", Handler::Immediate(info))
        .usage("[<command-name> ...]")
        .tips(UNORDERED)
        .complexity(PER_NAME)
        .summary("Returns the arity, flags and key positions of the named commands, or of all commands."),
    sub("list", -2, "7.0.0", Handler::Immediate(list))
        .usage("[FILTERBY (MODULE <name>|ACLCAT <category>|PATTERN <pattern>)]")
        .tips(UNORDERED)
        .complexity("O(N) where N is the number of commands")
        .summary("Returns the names of the commands."),
];

fn count(session: &mut Session, _: Request<'_>) -> CommandResult {
    session.reply().integer(table::count() as i64);
    Ok(())
}

fn describe_all(session: &mut Session, _: Request<'_>) -> CommandResult {
    let mut reply = session.reply();
    reply.array(table::count());
    for command in families::commands() {
        describe(&mut reply, command, command.name);
    }
    Ok(())
}

fn info(session: &mut Session, request: Request<'_>) -> CommandResult {
    if request.len() == 2 {
        return describe_all(session, request);
    }
    let mut reply = session.reply();
    reply.array(request.len() - 2);
    for name in request.skip(2).iter() {
        match table::find_by_full_name(name) {
            Some(entry) => describe(&mut reply, entry.command, &entry.full_name),
            None => reply.null(),
        }
    }
    Ok(())
}

fn words(reply: &mut Reply<'_>, words: &[&str]) {
    reply.set(words.len());
    for word in words {
        reply.simple(word);
    }
}

fn write_bulk_set(reply: &mut Reply<'_>, words: &[&str]) {
    reply.set(words.len());
    for word in words {
        reply.bulk(word.as_bytes());
    }
}

fn describe(reply: &mut Reply<'_>, command: &Command, full_name: &str) {
    reply.array(10);
    reply.bulk(full_name.as_bytes());
    reply.integer(i64::from(command.arity));
    words(reply, &command.flags.names());
    let (first, last, step) = command.key_range();
    reply.integer(first);
    reply.integer(last);
    reply.integer(step);
    words(reply, &command.all_categories().names());
    write_bulk_set(reply, command.tips);
    reply.set(command.keys.len());
    for keys in command.keys {
        describe_keys(reply, keys);
    }
    // Redis replies with an empty set if there are no subcommands, and with an array otherwise.
    match command.subcommands.len() {
        0 => reply.set(0),
        len => reply.array(len),
    }
    for sub in command.subcommands {
        describe(reply, sub, &format!("{}|{}", command.name, sub.name));
    }
}

fn describe_keys(reply: &mut Reply<'_>, keys: &KeySpec) {
    reply.map(3 + usize::from(keys.notes.is_some()));
    if let Some(notes) = keys.notes {
        reply.bulk(b"notes");
        reply.bulk(notes.as_bytes());
    }
    reply.bulk(b"flags");
    words(reply, &keys.access.names());
    if keys.unknown {
        for part in [&b"begin_search"[..], b"find_keys"] {
            reply.bulk(part);
            reply.map(2);
            reply.bulk(b"type");
            reply.bulk(b"unknown");
            reply.bulk(b"spec");
            reply.map(0);
        }
        return;
    }
    reply.bulk(b"begin_search");
    reply.map(2);
    reply.bulk(b"type");
    reply.bulk(if keys.keyword.is_some() { b"keyword" } else { b"index" });
    reply.bulk(b"spec");
    match keys.keyword {
        Some(word) => {
            reply.map(2);
            reply.bulk(b"keyword");
            reply.bulk(word.as_bytes());
            reply.bulk(b"startfrom");
        }
        None => {
            reply.map(1);
            reply.bulk(b"index");
        }
    }
    reply.integer(if keys.from_end > 0 { -(keys.from_end as i64) } else { keys.first as i64 });
    reply.bulk(b"find_keys");
    reply.map(2);
    reply.bulk(b"type");
    let (kind, spec): (&str, [(&str, i64); 3]) = if keys.counted {
        ("keynum", [("keynumidx", 0), ("firstkey", 1), ("keystep", keys.step as i64)])
    } else {
        ("range", [("lastkey", keys.last), ("keystep", keys.step as i64), ("limit", if keys.halved { 2 } else { 0 })])
    };
    reply.bulk(kind.as_bytes());
    reply.bulk(b"spec");
    reply.map(spec.len());
    for (name, number) in spec {
        reply.bulk(name.as_bytes());
        reply.integer(number);
    }
}

fn docs(session: &mut Session, request: Request<'_>) -> CommandResult {
    let named: Vec<(&Command, &str)> = if request.len() == 2 {
        families::commands().map(|command| (command, command.name)).collect()
    } else {
        let entries = request.skip(2).iter().filter_map(table::find_by_full_name);
        entries.map(|entry| (entry.command, entry.full_name.as_str())).collect()
    };
    let mut reply = session.reply();
    reply.map(named.len());
    for (command, name) in named {
        document(&mut reply, command, name);
    }
    Ok(())
}

fn document(reply: &mut Reply<'_>, command: &Command, full_name: &str) {
    let syntax = syntax(command, full_name);
    let arguments = arguments::parse(arguments::usage(command, full_name));
    let fields = [
        Some(("summary", command.summary)),
        Some(("since", command.since)),
        Some(("group", command.group.name())),
        Some(("complexity", command.complexity)),
        syntax.as_deref().map(|syntax| ("syntax", syntax)),
    ];
    reply.bulk(full_name.as_bytes());
    let nested_count = usize::from(!arguments.is_empty()) + usize::from(!command.subcommands.is_empty());
    reply.map(fields.iter().flatten().count() + nested_count);
    for (field, text) in fields.into_iter().flatten() {
        reply.bulk(field.as_bytes());
        reply.bulk(text.as_bytes());
    }
    if !arguments.is_empty() {
        reply.bulk(b"arguments");
        arguments::write_arguments(&arguments, reply);
    }
    if command.subcommands.is_empty() {
        return;
    }
    reply.bulk(b"subcommands");
    reply.map(command.subcommands.len());
    for sub in command.subcommands {
        document(reply, sub, &format!("{}|{}", command.name, sub.name));
    }
}

/// Returns the syntax of a command, or `None` if the table does not give it.
pub fn syntax(command: &Command, full_name: &str) -> Option<String> {
    let name = full_name.replace('|', " ").to_ascii_uppercase();
    let usage = arguments::usage(command, full_name);
    if !usage.is_empty() {
        return Some(format!("{name} {usage}"));
    }
    let words = i32::try_from(name.split(' ').count()).ok()?;
    (command.arity == words).then_some(name)
}

fn list(session: &mut Session, request: Request<'_>) -> CommandResult {
    let filter: Filter = match request.len() {
        2 => Box::new(|_, _| true),
        5 if request.arg(2).eq_ignore_ascii_case(b"filterby") => parse_filter(request.arg(3), request.arg(4).to_vec())?,
        _ => return Err(CommandError::SYNTAX),
    };
    let mut names = Vec::new();
    for command in families::commands() {
        if filter(command, command.name) {
            names.push(command.name.to_owned());
        }
        for sub in command.subcommands {
            let full_name = format!("{}|{}", command.name, sub.name);
            if filter(sub, &full_name) {
                names.push(full_name);
            }
        }
    }
    let mut reply = session.reply();
    reply.array(names.len());
    for name in names {
        reply.bulk(name.as_bytes());
    }
    Ok(())
}

type Filter = Box<dyn Fn(&Command, &str) -> bool>;

fn parse_filter(kind: &[u8], value: Vec<u8>) -> Result<Filter, CommandError> {
    Ok(match kind.to_ascii_lowercase().as_slice() {
        // There are no modules, so no command matches.
        b"module" => Box::new(|_, _| false),
        b"aclcat" => {
            let wanted = format!("@{}", String::from_utf8_lossy(&value).to_ascii_lowercase());
            Box::new(move |command, _| command.all_categories().names().contains(&wanted.as_str()))
        }
        b"pattern" => Box::new(move |_, name| glob::matches_ignoring_case(&value, name.as_bytes())),
        _ => return Err(CommandError::SYNTAX),
    })
}

/// Resolves the command line that starts at the third argument. Returns its table entry and its
/// arguments.
fn resolve_inner_command<'a>(request: Request<'a>) -> Result<(&'static CommandEntry, Request<'a>), CommandError> {
    const UNKNOWN: CommandError = CommandError::fixed("ERR Invalid command specified");
    let inner = request.skip(2);
    let mut entry = table::find(inner.arg(0)).ok_or(UNKNOWN)?;
    if !entry.subcommands.is_empty() && inner.len() > 1 {
        entry = table::find_sub(entry, inner.arg(1)).ok_or(UNKNOWN)?;
    }
    if entry.command.keys.iter().all(|keys| keys.access.has(Access::NOT_KEY)) {
        return Err(CommandError::fixed("ERR The command has no key arguments"));
    }
    if !entry.command.accepts_argc(inner.len()) {
        return Err(CommandError::fixed("ERR Invalid number of arguments specified for command"));
    }
    Ok((entry, inner))
}

/// Returns the keys of the command line that starts at the third argument, with the access flags of
/// each.
fn keys_of(request: Request<'_>) -> Result<Vec<(&[u8], Access)>, CommandError> {
    let (entry, inner) = resolve_inner_command(request)?;
    let mut found = Vec::new();
    if !entry.command.keys.iter().any(|keys| keys.has_invalid_count(inner)) {
        for keys in entry.command.keys {
            // INCOMPLETE describes the key spec, not the key.
            let access = Access(key_access(entry, keys, inner).0 & !Access::INCOMPLETE.0);
            found.extend(keys.positions(inner).map(|position| (inner.arg(position), access)));
        }
    }
    if found.is_empty() && !entry.command.flags.has(Flags::NO_MANDATORY_KEYS) {
        return Err(CommandError::fixed("ERR Invalid arguments specified for command"));
    }
    Ok(found)
}

fn getkeys(session: &mut Session, request: Request<'_>) -> CommandResult {
    let found = keys_of(request)?;
    let mut reply = session.reply();
    reply.array(found.len());
    found.iter().for_each(|(key, _)| reply.bulk(key));
    Ok(())
}

fn getkeysandflags(session: &mut Session, request: Request<'_>) -> CommandResult {
    let found = keys_of(request)?;
    let mut reply = session.reply();
    reply.array(found.len());
    for (key, access) in found {
        reply.array(2);
        reply.bulk(key);
        words(&mut reply, &access.names());
    }
    Ok(())
}
