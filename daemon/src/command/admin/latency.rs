//! LATENCY: spikes above `latency-monitor-threshold`, and a latency histogram per command.

use corering_exec::errors::CommandResult;
use corering_resp::Request;

use super::latency_report;
use crate::command::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::command::table;
use crate::connection::session::Session;

const ADMIN: Flags = Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE);
const TIPS: &[&str] = &["request_policy:all_nodes", "response_policy:special", "nondeterministic_output"];

const fn sub(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Server, since, handler).flags(flags).categories(Categories::NONE)
}

pub const COMMANDS: &[Command] = &[Command::new("latency", -2, CommandGroup::Server, "2.8.13", Handler::Container)
    .complexity("Depends on subcommand.")
    .summary("Groups the subcommands for latency monitoring.")
    .subcommands(SUBCOMMANDS)];

const SUBCOMMANDS: &[Command] = &[
    sub("doctor", 2, "2.8.13", ADMIN, Handler::Immediate(latency_report::doctor))
        .tips(TIPS)
        .summary("Returns a readable report of latency spikes, with advice."),
    sub("graph", 3, "2.8.13", ADMIN, Handler::Immediate(latency_report::graph))
        .usage("<event>")
        .tips(TIPS)
        .summary("Returns a text graph of the latency samples of an event."),
    sub("help", 2, "2.8.13", Flags::LOADING.or(Flags::STALE), Handler::Help).summary("Prints this help."),
    sub("histogram", -2, "7.0.0", ADMIN, Handler::Immediate(histogram))
        .usage("[<command> ...]")
        .tips(TIPS)
        .complexity("O(N) where N is the number of commands reported")
        .summary("Returns a cumulative latency histogram for each command, in microseconds."),
    sub("history", 3, "2.8.13", ADMIN, Handler::Immediate(history))
        .usage("<event>")
        .tips(TIPS)
        .summary("Returns the time and the duration in milliseconds of each latency spike of an event."),
    sub("latest", 2, "2.8.13", ADMIN, Handler::Immediate(latest))
        .tips(TIPS)
        .summary("Returns the most recent latency spike of each event."),
    sub("reset", -2, "2.8.13", ADMIN, Handler::Immediate(reset))
        .usage("[<event> ...]")
        .tips(&["request_policy:all_nodes", "response_policy:agg_sum"])
        .summary("Clears the samples of the named events, or of all events."),
];

fn latest(session: &mut Session, _: Request<'_>) -> CommandResult {
    let events = session.stats().latency.all();
    let mut reply = session.reply();
    reply.array(events.len());
    for (event, history) in events {
        let last = history.samples.back().map_or((0, 0), |last| (last.unix_s, last.ms));
        reply.array(4);
        reply.bulk(event.as_bytes());
        for number in [last.0, last.1, history.max_ms] {
            reply.integer(number as i64);
        }
    }
    Ok(())
}

fn history(session: &mut Session, request: Request<'_>) -> CommandResult {
    let events = session.stats().latency.all();
    let wanted = events.into_iter().find(|(event, _)| event.as_bytes() == request.arg(2));
    let samples = wanted.map(|(_, history)| history.samples).unwrap_or_default();
    let mut reply = session.reply();
    reply.array(samples.len());
    for sample in samples {
        reply.array(2);
        reply.integer(sample.unix_s as i64);
        reply.integer(sample.ms as i64);
    }
    Ok(())
}

fn reset(session: &mut Session, request: Request<'_>) -> CommandResult {
    let named = request.skip(2);
    let is_wanted = |event: &str| request.len() == 2 || named.iter().any(|name| name == event.as_bytes());
    let count = session.stats().latency.remove(is_wanted);
    session.reply().integer(count as i64);
    Ok(())
}

fn histogram(session: &mut Session, request: Request<'_>) -> CommandResult {
    let named: Vec<&str> =
        request.skip(2).iter().filter_map(table::find_by_full_name).map(|entry| entry.full_name.as_str()).collect();
    // The name of a container command selects all its subcommands.
    let is_wanted = |name: &str| {
        request.len() == 2 || named.iter().any(|wanted| name == *wanted || name.split('|').next() == Some(wanted))
    };
    let commands = session.stats().commands();
    let wanted: Vec<_> = commands.into_iter().filter(|(name, sum)| sum.calls > 0 && is_wanted(name)).collect();
    let mut reply = session.reply();
    reply.map(wanted.len());
    for (name, sum) in wanted {
        let buckets = sum.cumulative_histogram_us();
        reply.bulk(name.as_bytes());
        reply.map(2);
        reply.bulk(b"calls");
        reply.integer(sum.calls as i64);
        reply.bulk(b"histogram_usec");
        reply.map(buckets.len());
        for (us, count) in buckets {
            reply.integer(us as i64);
            reply.integer(count as i64);
        }
    }
    Ok(())
}
