//! MODULE, which reports that there are no modules, and LOLWUT, which draws a ring and prints the
//! version.

use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::Request;
use corering_types::args::integer;

use crate::command::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::connection::session::Session;

const ADMIN: Flags = Flags::ADMIN.or(Flags::NOSCRIPT);
const LOADS: Flags = ADMIN.or(Flags::NO_ASYNC_LOADING);

const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Server, since, handler).flags(flags).categories(Categories::NONE)
}

pub const COMMANDS: &[Command] = &[
    row("module", -2, "4.0.0", Flags::NONE, Handler::Container)
        .complexity("Depends on subcommand.")
        .differs("Modules are not supported: the list is empty, and none can be loaded.")
        .summary("Groups the subcommands for modules.")
        .subcommands(MODULE),
    row("lolwut", -1, "5.0.0", Flags::READONLY.or(Flags::FAST), Handler::Immediate(lolwut))
        .usage("[VERSION <version>]")
        .summary("Draws a ring and prints the version."),
];

const MODULE: &[Command] = &[
    row("help", 2, "5.0.0", Flags::LOADING.or(Flags::STALE), Handler::Help).summary("Prints this help."),
    row("list", 2, "4.0.0", ADMIN, Handler::Immediate(list))
        .tips(&["nondeterministic_output_order"])
        .complexity("O(N) where N is the number of modules")
        .summary("Returns the list of modules, which is always empty."),
    row("load", -3, "4.0.0", LOADS, Handler::Immediate(reject_load))
        .usage("<path> [<arg> ...]")
        .summary("Returns an error: modules depend on the internals of Redis."),
    row("loadex", -3, "7.0.0", LOADS, Handler::Immediate(reject_load))
        .usage("<path> [CONFIG <name> <value> ...] [ARGS <arg> ...]")
        .summary("Returns an error: modules depend on the internals of Redis."),
    row("unload", 3, "4.0.0", LOADS, Handler::Immediate(unload))
        .usage("<name>")
        .summary("Returns an error: no module is loaded."),
];

fn list(session: &mut Session, _: Request<'_>) -> CommandResult {
    session.reply().array(0);
    Ok(())
}

fn reject_load(_: &mut Session, _: Request<'_>) -> CommandResult {
    Err(CommandError::fixed(
        "ERR Error loading the extension: this server does not support Redis modules; use Lua functions (FUNCTION LOAD) instead",
    ))
}

fn unload(_: &mut Session, _: Request<'_>) -> CommandResult {
    Err(CommandError::fixed("ERR Error unloading module: no such module with that name"))
}

/// Radius of the drawing, in rows.
const RADIUS: i32 = 9;

fn lolwut(session: &mut Session, request: Request<'_>) -> CommandResult {
    let names_version = request.len() > 2 && request.arg(1).eq_ignore_ascii_case(b"version");
    if names_version {
        integer(request.arg(2))?;
    }
    let mut text = String::new();
    for y in -RADIUS..=RADIUS {
        // A character is about twice as high as it is wide.
        let line: String = (-2 * RADIUS..=2 * RADIUS).map(|x| ring(f64::from(x) / 2.0, f64::from(y))).collect();
        text.push_str(line.trim_end());
        text.push('\n');
    }
    let settings = session.settings();
    let versions =
        format!("\nRedis ver. {} ({} {})\n", settings.redis_version, settings.server_name, settings.server_version);
    text.push_str(&versions);
    session.reply().verbatim("txt", text.as_bytes());
    Ok(())
}

/// Returns the character at a point of two concentric rings, each divided into shards.
fn ring(x: f64, y: f64) -> char {
    let (distance, turn) = ((x * x + y * y).sqrt(), y.atan2(x) / std::f64::consts::TAU + 0.5);
    let shard = |count: f64| (turn * count) as usize;
    match distance {
        d if (7.0..9.2).contains(&d) => ['#', '+', 'o', '='][shard(16.0) % 4],
        d if (3.0..4.6).contains(&d) => ['.', ':'][shard(8.0) % 2],
        _ => ' ',
    }
}
