//! MEMORY: memory usage of a key and of the server.

use corering_engine::runtime::LocalFuture;
use corering_exec::errors::CommandResult;
use corering_resp::Request;
use corering_types::key::object::memory_usage;

use super::group_info::GroupInfo;
use super::info;
use crate::command::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};
use crate::connection::session::Session;
use crate::process::Process;

const TIPS: &[&str] = &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"];

const fn row(name: &'static str, arity: i32, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Server, "4.0.0", handler).categories(Categories::NONE)
}

pub const COMMANDS: &[Command] = &[row("memory", -2, Handler::Container)
    .complexity("Depends on subcommand.")
    .summary("Groups the subcommands for memory usage.")
    .subcommands(MEMORY)];

const MEMORY: &[Command] = &[
    row("doctor", 2, Handler::Immediate(doctor))
        .tips(TIPS)
        .summary("Returns a readable report of unusual memory usage."),
    row("help", 2, Handler::Help).flags(Flags::LOADING.or(Flags::STALE)).summary("Prints this help."),
    row("malloc-stats", 2, Handler::Immediate(malloc_stats))
        .tips(TIPS)
        .differs("The allocator is mimalloc, and its statistics are not queried.")
        .summary("Replies that allocator statistics are not available."),
    row("purge", 2, Handler::Immediate(purge))
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .differs("Accepted, but has no effect: the allocator releases memory automatically.")
        .summary("Asks the allocator to release unused memory."),
    row("stats", 2, Handler::Async(stats))
        .tips(TIPS)
        .differs(
            "Only fields that apply to this server are returned: there is no overhead of Redis's tables, and no fork.",
        )
        .summary("Returns a breakdown of memory usage."),
    row("usage", -3, Handler::Keys(memory_usage))
        .flags(Flags::READONLY)
        .keys(&[KeySpec::one(2, Access::RO)])
        .usage("<key> [SAMPLES <count>]")
        .complexity("O(N) where N is the number of samples")
        .summary("Returns the number of bytes that a key and its value use."),
];

fn purge(session: &mut Session, _: Request<'_>) -> CommandResult {
    session.reply().ok();
    Ok(())
}

fn malloc_stats(session: &mut Session, _: Request<'_>) -> CommandResult {
    session.reply().verbatim("txt", b"Stats not supported for the current allocator");
    Ok(())
}

/// MEMORY DOCTOR reports an average buffer size per client above this.
const CLIENT_BUFFER_BYTES_HIGH: u64 = 200 << 10;

fn doctor(session: &mut Session, _: Request<'_>) -> CommandResult {
    let memory = Process::memory();
    let clients = session.registry().all();
    let buffers: u64 = clients.iter().map(|client| client.memory_bytes()).sum();
    let mut findings = Vec::new();
    if memory.anonymous * 10 > memory.system * 9 {
        findings.push(format!(
            "The server uses {} of the {} bytes available to it. Lower the `memory` setting, or provide more memory.",
            memory.anonymous, memory.system
        ));
    }
    if buffers / clients.len().max(1) as u64 > CLIENT_BUFFER_BYTES_HIGH {
        findings.push(format!(
            "The buffers of {} clients use {buffers} bytes, more than usual. A client may not be reading its replies (see tot-mem in CLIENT LIST).",
            clients.len()
        ));
    }
    if session.stats().refuses_writes() {
        findings.push("Writes are refused: the disk is full.".to_owned());
    }
    let text = if findings.is_empty() { "No unusual memory usage was found.".to_owned() } else { findings.join("\n") };
    session.reply().verbatim("txt", text.as_bytes());
    Ok(())
}

fn stats<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let keys: u64 = match GroupInfo::fetch(session, &["keyspace"]).await {
            Some(groups) => groups.key_count()?,
            None => info::key_counts(session).await?.iter().map(|counts| counts.keys).sum(),
        };
        let memory = Process::memory();
        let engine = session.engine_stats();
        let dataset = engine.sum(|shard| shard.memory_bytes).min(memory.anonymous);
        let peak = memory.peak_rss.max(memory.anonymous);
        let clients: u64 = session.registry().all().iter().map(|client| client.memory_bytes()).sum();
        let numbers = [
            ("peak.allocated", peak),
            ("total.allocated", memory.anonymous),
            ("replication.backlog", 0),
            ("clients.slaves", 0),
            ("clients.normal", clients),
            ("cluster.links", 0),
            ("aof.buffer", 0),
            ("overhead.total", memory.anonymous - dataset),
            ("keys.count", keys),
            ("keys.bytes-per-key", dataset.checked_div(keys).unwrap_or(0)),
            ("dataset.bytes", dataset),
        ];
        let percent = |part: u64, total: u64| part as f64 * 100.0 / total.max(1) as f64;
        let shares = [
            ("dataset.percentage", percent(dataset, memory.anonymous)),
            ("peak.percentage", percent(memory.anonymous, peak)),
        ];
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
