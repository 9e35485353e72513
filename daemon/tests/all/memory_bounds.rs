//! Memory and pauses stay bounded for large values and many expiring fields.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::common::client::encode;
use crate::common::{Client, Server, SetOnDrop, until};
use crate::dumps::flat;

const MIB: usize = 1 << 20;

/// Returns the server's anonymous memory (RssAnon) in bytes.
fn anonymous_bytes(pid: u32) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.split_ascii_whitespace().next().unwrap().parse::<usize>().unwrap() << 10
}

/// Returns the peak growth of the server's anonymous memory while `work` runs, in MiB.
pub fn peak_growth_mib(server: &Server, work: impl FnOnce()) -> usize {
    let (pid, is_done) = (server.pid(), AtomicBool::new(false));
    let before = anonymous_bytes(pid);
    let sample = || {
        let mut peak = before;
        while !is_done.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(2));
            peak = peak.max(anonymous_bytes(pid));
        }
        peak
    };
    std::thread::scope(|scope| {
        let (sampler, done) = (scope.spawn(sample), SetOnDrop(&is_done));
        work();
        drop(done);
        (sampler.join().unwrap() - before) / MIB
    })
}

fn start(memory: &str, more: &[&str]) -> Server {
    Server::start(&flags(memory, more))
}

fn flags<'a>(memory: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    [&["--durability", "none", "--shards", "1", "--memory", memory], more].concat()
}

/// Runs `count` commands in pipelines and returns [`peak_growth_mib`].
fn growth_by(server: &Server, count: u64, command: impl Fn(u64) -> String) -> usize {
    let mut client = server.client();
    peak_growth_mib(server, || run_pipelined(&mut client, count, command))
}

fn run_pipelined(client: &mut Client, count: u64, command: impl Fn(u64) -> String) {
    for first in (0..count).step_by(100) {
        let lines = (first..first + 100).map(|nth| encode(&command(nth).split(' ').collect::<Vec<_>>()));
        client.send_raw(&lines.collect::<Vec<_>>().concat()).unwrap();
        (0..100).for_each(|_| assert!(matches!(flat(&client.reply().unwrap()).as_str(), "1" | "OK")));
    }
}

const IN_FUTURE_MS: u64 = 4_000_000_000_000;
/// With 2 KB keys, a table with one entry per command would take 40 MB.
const COMMANDS: u64 = 20_000;

#[test]
fn renewing_a_field_takes_no_memory() {
    let (server, key) = (Server::standalone(&flags("16mb", &[])), "k".repeat(2000));
    server.client().call(&["HSET", &key, "a", "1"]);
    let grown = growth_by(&server, COMMANDS, |nth| format!("HPEXPIREAT {key} {} FIELDS 1 a", IN_FUTURE_MS + nth));
    assert!(grown < 24, "{grown} MiB");
}

#[test]
fn the_expiry_tables_stay_within_the_memory_limit() {
    // The sum of `memory`, the quarter of it that an expiry table may add, and the index of the
    // SSTable being written. That has one key for each block, and a block has at least two.
    const PEAK_MIB_MAX: usize = 16 + 4 + 20;
    let padding = "k".repeat(2000);
    // With such keys, the freed memory that the allocator keeps for a while varies by more than an
    // unbounded table would take.
    let start = |more: &[&str]| Server::start_with_env(&[("MIMALLOC_PURGE_DELAY", "0")], &flags("16mb", more));
    let (fields, keys) = (start(&[]), start(&["--notify-keyspace-events", "Ex"]));
    for (server, name, arguments) in [
        (fields, "HSETEX", format!("PXAT {IN_FUTURE_MS} FIELDS 1 a 1")),
        (keys, "SET", format!("1 PXAT {IN_FUTURE_MS}")),
    ] {
        let before = anonymous_bytes(server.pid());
        let mut client = server.client();
        let grown = peak_growth_mib(&server, || {
            run_pipelined(&mut client, COMMANDS, |nth| format!("{name} {nth}{padding} {arguments}"));
            // A full compaction builds the largest index that these keys can have.
            client.ok("SAVE");
            assert!(!client.cmd("BGREWRITEAOF").is_error());
            until("the compaction ends", || client.text("INFO persistence").contains("aof_rewrite_in_progress:0"));
        });
        assert!(grown < PEAK_MIB_MAX, "{grown} MiB for {name}");
        until(&format!("less than 24 MiB remain after {name}"), || anonymous_bytes(server.pid()) < before + 24 * MIB);
    }
}

/// Compaction runs continuously, and must not keep flushed memtables alive.
#[test]
fn random_writes_to_a_large_collection_stay_near_the_memory_limit() {
    let (server, value) = (start("32mb", &[]), "v".repeat(200));
    let field = |nth: u64| nth.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let grown = growth_by(&server, 60_000, |nth| format!("HSET h {} {value}", field(nth)));
    assert!(grown < 48, "{grown} MiB");
}

#[test]
fn hashes_that_do_not_fit_into_the_expiry_table_are_removed_too() {
    // The expiry table fits 16 of these hashes.
    let server = start("8mb", &[]);
    let mut client = server.client();
    for nth in 0..50 {
        client.call(&["HSETEX", &format!("{nth}{}", "k".repeat(32_000)), "PX", "1500", "FIELDS", "1", "a", "1"]);
    }
    until("all are removed", || client.integer("DBSIZE") == 0);
}

#[test]
fn a_request_is_limited_by_memory_and_needs_less_than_four_times_its_size() {
    let server = start("256mb", &[]);
    let mut client = server.client();
    assert_eq!(flat(&client.cmd("CONFIG GET client-query-buffer-limit")), "client-query-buffer-limit 67108864");
    let value = "v".repeat(65 * MIB);
    let grown = peak_growth_mib(&server, || {
        let refusal = flat(&client.call(&["SET", "k", &value]));
        assert!(refusal.ends_with("at most 67108864 are allowed (client-query-buffer-limit)"), "{refusal}");
    });
    assert!(grown < 16, "{grown} MiB");
    let grown = peak_growth_mib(&server, || assert_eq!(flat(&client.call(&["SET", "k", &value[..60 * MIB]])), "OK"));
    assert!(grown < 220, "{grown} MiB");
}

#[test]
fn an_mset_above_the_limit_is_refused_without_being_copied() {
    let server = Server::standalone(&flags("256mb", &["--client-query-buffer-limit", "1gb"]));
    let (mut client, value) = (server.client(), "v".repeat(MIB));
    let keys: Vec<String> = (0..130).map(|nth| nth.to_string()).collect();
    let words: Vec<&str> = std::iter::once("MSET").chain(keys.iter().flat_map(|key| [key.as_str(), &value])).collect();
    let grown = peak_growth_mib(&server, || {
        let refusal = flat(&client.call(&words));
        assert!(refusal.contains("at most 134217728"), "{refusal}");
    });
    assert!(grown < 220, "{grown} MiB");
    assert_eq!(client.integer("DBSIZE"), 0);
}

#[test]
fn a_command_does_not_keep_all_the_blocks_that_it_reads() {
    const ENTRIES: usize = 2_000;
    let (dir, flags) = (tempfile::tempdir().unwrap(), flags("32mb", &["--reply-memory-max", "2mb"]));
    let mut server = Server::start_in(dir.path(), &flags);
    let mut client = server.client();
    for nth in 1..=ENTRIES {
        let (number, value) = (nth.to_string(), format!("{nth:05}").repeat(10_000));
        let commands: [&[&str]; 5] = [
            &["SET", &number, &value],
            &["RPUSH", "list", &value],
            &["HSET", "hash", &number, &value],
            &["GEOADD", "zset", &format!("0.{nth:04}"), "0", &value],
            &["XADD", "stream", &number, "field", &value],
        ];
        client.send_raw(&commands.map(encode).concat()).unwrap();
        commands.iter().for_each(|_| assert!(!client.reply().unwrap().is_error()));
    }
    client.ok("XGROUP CREATE stream group 0");
    assert!(server.stop().success());

    let server = Server::start_in(dir.path(), &flags);
    let (client, all) = (&mut server.client(), (1..=ENTRIES).fold(String::new(), |all, nth| format!("{all} {nth}")));
    let grown = peak_growth_mib(&server, || {
        let source = "local n = 0 for i = 1, 2000 do n = n + redis.call('STRLEN', i) end return n";
        assert_eq!(flat(&client.call(&["EVAL", source, "0"])), "100000000");
        client.ok("MULTI");
        (1..=ENTRIES).for_each(|nth| assert_eq!(client.text(&format!("GETRANGE {nth} 0 4")), "QUEUED"));
        assert!(flat(&client.cmd("EXEC")).ends_with("01999 02000"));
        for (command, reply) in [
            ("LPOS list none COUNT 0", ""),
            ("LREM list 0 none", "0"),
            ("LINSERT list BEFORE none new", "-1"),
            ("HSCAN hash 0 COUNT 9999 NOVALUES", "0 1 10 100 1000 1001"),
            ("HMGET hash *", "ERR the reply would be longer"),
            ("HRANDFIELD hash 1999 WITHVALUES", "ERR the reply would be longer"),
            ("ZRANDMEMBER zset 1999", "ERR the reply would be longer"),
            ("GEOSEARCH zset FROMLONLAT 1 0 BYRADIUS 200 km COUNT 1", "0200002000"),
            ("ZINTERCARD 2 zset zset", "2000"),
            ("ZINTERCARD 2 zset zset LIMIT 100", "100"),
            ("ZDIFF 2 zset zset", ""),
            ("XINFO STREAM stream FULL COUNT 0", "ERR the reply would be longer"),
            ("XCLAIM stream group one 0 * FORCE JUSTID", "1-0 2-0"),
            ("HDEL hash *", "2000"),
            ("ZREMRANGEBYSCORE zset -inf +inf", "2000"),
        ] {
            let got = flat(&client.cmd(&command.replace(" *", &all)));
            assert!(got.starts_with(reply) && got.is_empty() == reply.is_empty(), "{command}: {got:.100}");
        }
    });
    assert!(grown < 70, "{grown} MiB; each type has 100 MB");
    assert_eq!(client.integer("EXISTS hash zset"), 0);
}
