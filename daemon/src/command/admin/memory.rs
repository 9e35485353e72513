//! MEMORY: what takes it, of a key and of the server.

use corering_engine::runtime::LocalFuture;
use corering_exec::errors::Outcome;
use corering_resp::Request;
use corering_types::key::object::usage;

use super::info;
use crate::command::spec::{Access, Categories, Command, Flags, Group, Handler, Keys};
use crate::connection::session::Session;
use crate::process::Process;

const VARIES: &[&str] = &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"];

const fn row(name: &'static str, arity: i32, handler: Handler) -> Command {
    Command::new(name, arity, Group::Server, "4.0.0", handler).categories(Categories::NONE)
}

pub const COMMANDS: &[Command] = &[row("memory", -2, Handler::Container)
    .complexity("Depends on subcommand.")
    .summary("Commands about memory.")
    .subcommands(MEMORY)];

const MEMORY: &[Command] = &[
    row("doctor", 2, Handler::Now(doctor)).tips(VARIES).summary("Say what is unusual about the memory in use."),
    row("help", 2, Handler::Help).flags(Flags::LOADING.or(Flags::STALE)).summary("Print this help."),
    row("malloc-stats", 2, Handler::Now(malloc_stats))
        .tips(VARIES)
        .differs("The allocator is mimalloc, which is asked for nothing here.")
        .summary("Say that the allocator has no statistics to show."),
    row("purge", 2, Handler::Now(purge))
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .differs("Confirmed, and without effect: the allocator gives memory back by itself.")
        .summary("Ask the allocator to give memory back."),
    row("stats", 2, Handler::Later(stats))
        .tips(VARIES)
        .differs("Only what is true of this server is shown: there is no overhead of Redis's tables, and no fork.")
        .summary("Return what takes memory."),
    row("usage", -3, Handler::Keys(usage))
        .flags(Flags::READONLY)
        .keys(&[Keys::one(2, Access::RO)])
        .usage("<key> [SAMPLES <count>]")
        .complexity("O(N) where N is the number of samples.")
        .summary("Return the bytes that a key and its value take."),
];

fn purge(session: &mut Session, _: Request<'_>) -> Outcome {
    session.reply().ok();
    Ok(())
}

fn malloc_stats(session: &mut Session, _: Request<'_>) -> Outcome {
    session.reply().verbatim("txt", b"Stats not supported for the current allocator");
    Ok(())
}

/// Of a client's buffers: more than this each is unusual.
const BIG_BUFFERS: u64 = 200 << 10;

fn doctor(session: &mut Session, _: Request<'_>) -> Outcome {
    let memory = Process::memory();
    let clients = session.registry().all();
    let buffers: u64 = clients.iter().map(|client| client.memory_bytes()).sum();
    let mut found = Vec::new();
    if memory.own * 10 > memory.system * 9 {
        found.push(format!(
            "The server uses {} of the {} bytes that it may have. Lower `memory`, or give it more.",
            memory.own, memory.system
        ));
    }
    if buffers / clients.len().max(1) as u64 > BIG_BUFFERS {
        found.push(format!(
            "Buffers of {} clients take {buffers} bytes, more than usual: one may not read its replies (CLIENT LIST shows tot-mem).",
            clients.len()
        ));
    }
    if session.stats().refuses_writes() {
        found.push("Writes are refused: the disk is full.".to_owned());
    }
    let text =
        if found.is_empty() { "Nothing is unusual about the memory in use.".to_owned() } else { found.join("\n") };
    session.reply().verbatim("txt", text.as_bytes());
    Ok(())
}

fn stats<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let keys: u64 = info::key_counts(session).await?.iter().map(|counts| counts.keys).sum();
        let memory = Process::memory();
        let engine = session.engine_stats();
        let dataset = engine.sum(|shard| shard.memory_bytes).min(memory.own);
        let peak = memory.peak_rss.max(memory.own);
        let clients: u64 = session.registry().all().iter().map(|client| client.memory_bytes()).sum();
        let numbers = [
            ("peak.allocated", peak),
            ("total.allocated", memory.own),
            ("replication.backlog", 0),
            ("clients.slaves", 0),
            ("clients.normal", clients),
            ("cluster.links", 0),
            ("aof.buffer", 0),
            ("overhead.total", memory.own - dataset),
            ("keys.count", keys),
            ("keys.bytes-per-key", dataset.checked_div(keys).unwrap_or(0)),
            ("dataset.bytes", dataset),
        ];
        let percent = |part: u64, of: u64| part as f64 * 100.0 / of.max(1) as f64;
        let shares =
            [("dataset.percentage", percent(dataset, memory.own)), ("peak.percentage", percent(memory.own, peak))];
        let mut reply = session.reply();
        reply.map(numbers.len() + shares.len());
        for (name, number) in numbers {
            reply.bulk(name.as_bytes());
            reply.integer(number as i64);
        }
        for (name, share) in shares {
            reply.bulk(name.as_bytes());
            reply.double(share);
        }
        Ok(())
    })
}
