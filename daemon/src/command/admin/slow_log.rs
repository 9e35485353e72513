//! SLOWLOG: the log of slow commands.

use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::{Request, parse_i64};

use crate::command::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::connection::session::Session;

const ADMIN: Flags = Flags::ADMIN.or(Flags::LOADING).or(Flags::STALE);

const fn sub(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Server, "2.2.12", handler).flags(flags).categories(Categories::NONE)
}

pub const COMMANDS: &[Command] = &[Command::new("slowlog", -2, CommandGroup::Server, "2.2.12", Handler::Container)
    .complexity("Depends on subcommand.")
    .summary("Groups the subcommands for the slow log.")
    .subcommands(SUBCOMMANDS)];

const SUBCOMMANDS: &[Command] = &[
    sub("get", -2, ADMIN, Handler::Immediate(get))
        .usage("[<count>]")
        .tips(&["request_policy:all_nodes", "nondeterministic_output"])
        .complexity("O(N) where N is the number of entries returned")
        .summary("Returns the most recent commands that took longer than slowlog-log-slower-than."),
    sub("help", 2, Flags::LOADING.or(Flags::STALE), Handler::Help).summary("Prints this help."),
    sub("len", 2, ADMIN, Handler::Immediate(len))
        .tips(&["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"])
        .summary("Returns the number of entries in the slow log."),
    sub("reset", 2, ADMIN, Handler::Immediate(reset))
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .complexity("O(N) where N is the number of entries")
        .summary("Clears the slow log."),
];

fn get(session: &mut Session, request: Request<'_>) -> CommandResult {
    let count = match (request.len(), request.get(2).map(parse_i64)) {
        (2, _) => 10,
        (3, Some(Some(-1))) => usize::MAX,
        (3, Some(Some(count @ 0..))) => count as usize,
        (3, _) => return Err(CommandError::fixed("ERR count should be greater than or equal to -1")),
        _ => return Err(CommandError::subcommand(request)),
    };
    let entries = session.stats().slow_log.last(count);
    let mut reply = session.reply();
    reply.array(entries.len());
    for entry in entries {
        reply.array(6);
        reply.integer(entry.id as i64);
        reply.integer(entry.unix_s as i64);
        reply.integer(entry.us as i64);
        reply.array(entry.args.len());
        entry.args.iter().for_each(|arg| reply.bulk(arg));
        reply.bulk(entry.address.as_bytes());
        reply.bulk(&entry.name);
    }
    Ok(())
}

fn len(session: &mut Session, _: Request<'_>) -> CommandResult {
    let len = session.stats().slow_log.len();
    session.reply().integer(len as i64);
    Ok(())
}

fn reset(session: &mut Session, _: Request<'_>) -> CommandResult {
    session.stats().slow_log.clear();
    session.reply().ok();
    Ok(())
}
