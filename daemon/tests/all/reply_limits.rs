//! A long reply is streamed, or refused before it has taken more than `reply-memory-max`.

use corering_resp::Value;

use crate::common::cluster::{Cluster, NODES};
use crate::common::{Client, Server};
use crate::dumps::flat;
use crate::memory_bounds::peak_growth_mib;

const ELEMENTS: usize = 40;

fn start(limit: &str) -> Server {
    Server::start(&["--durability", "none", "--shards", "2", "--reply-memory-max", limit])
}

/// Stores [`ELEMENTS`] values of `len` bytes in each way. All keys have one hash tag.
fn fill(client: &mut Client, len: usize, commands: &[&str]) {
    for (nth, command) in (1..=ELEMENTS).flat_map(|nth| commands.iter().map(move |command| (nth, command))) {
        let (command, value) = (command.replace('#', &nth.to_string()), format!("{nth:02}{}", "v".repeat(len - 2)));
        let words = Vec::from_iter(command.split(' ').map(|word| if word == "$" { &value } else { word }));
        assert!(!client.call(&words).is_error(), "{command}");
    }
}

/// Repeats the words after `|` for each element, with its number in place of `#`.
fn expand(command: &str) -> String {
    let Some((head, each)) = command.split_once('|') else { return command.to_owned() };
    (1..=ELEMENTS).fold(head.trim_end().to_owned(), |line, nth| line + &each.replace('#', &nth.to_string()))
}

/// The number of stored values in a reply.
fn values_in(reply: &Value) -> usize {
    match reply.as_array() {
        Some(elements) => elements.iter().map(values_in).sum(),
        None => usize::from(reply.as_bytes().is_some_and(|bytes| bytes.len() > 1000)),
    }
}

fn assert_refused(reply: &Value, command: &str) {
    assert!(reply.is_error(), "{command}: {} values", values_in(reply));
    assert!(flat(reply).contains("(reply-memory-max)"), "{command}: {}", flat(reply));
}

fn exec(client: &mut Client, commands: impl IntoIterator<Item = String>) -> Value {
    client.ok("MULTI");
    commands.into_iter().for_each(|command| assert_eq!(client.text(&command), "QUEUED"));
    client.cmd("EXEC")
}

const ALL_TYPES: [&str; 7] = [
    "SET {t}# $",
    "HSET {t}hash # $",
    "RPUSH {t}list $",
    "RPUSH {t}numbers #",
    "SADD {t}set $",
    "ZADD {t}zset # $",
    "XADD {t}stream #-0 field $",
];

#[test]
fn a_reply_beyond_the_limit_is_streamed_or_refused_and_changes_nothing() {
    let server = start("1mb");
    let client = &mut server.client();
    fill(client, 100_000, &ALL_TYPES);
    for command in [
        "HMGET {t}hash | #",
        "HRANDFIELD {t}hash -100 WITHVALUES",
        "HGETEX {t}hash PX 1 FIELDS 40 | #",
        "HGETDEL {t}hash FIELDS 40 | #",
        "LPOP {t}list 40",
        "LMPOP 1 {t}list RIGHT COUNT 40",
        "BLMPOP 0 1 {t}list LEFT COUNT 40",
        "SORT {t}list ALPHA",
        "SORT {t}numbers GET {t}*",
        "SPOP {t}set 40",
        "SRANDMEMBER {t}set 40",
        "SUNION {t}set",
        "ZPOPMAX {t}zset 40",
        "BZMPOP 0 1 {t}zset MIN COUNT 40",
        "ZUNION 1 {t}zset",
        "XREAD STREAMS {t}stream 0",
    ] {
        assert_refused(&client.cmd(&expand(command)), command);
    }
    for command in [
        "MGET | {t}#",
        "HGETALL {t}hash",
        "LRANGE {t}list 0 -1",
        "SMEMBERS {t}set",
        "ZRANGE {t}zset 0 -1",
        "XRANGE {t}stream - +",
    ] {
        assert_eq!(values_in(&client.cmd(&expand(command))), ELEMENTS, "{command}");
        // A program that drains a key must not delete what it has not seen.
        let commands = ["DEL {t}numbers".to_owned(), expand(command), "DEL {t}numbers".to_owned()];
        let calls = commands.each_ref().map(|command| format!("redis.pcall('{}')", command.replace(' ', "','")));
        assert_refused(&client.call(&["EVAL", &calls.join(" "), "0"]), command);
        assert_refused(&exec(client, commands.iter().cloned().chain(["EVAL return(1) 0".to_owned()])), command);
        assert_refused(&exec(client, commands), command);
        assert_eq!(client.integer("EXISTS {t}numbers"), 1, "{command}");
    }
    for first in ["SET {t}written 1", "EVAL redis.call('SET',KEYS[1],1) 1 {t}written"] {
        let gets = (1..=ELEMENTS).map(|nth| format!("GET {{t}}{nth}"));
        assert_refused(&exec(client, std::iter::once(first.to_owned()).chain(gets)), first);
        assert_eq!(client.integer("EXISTS {t}written"), 0, "{first}");
    }
    let id = flat(&client.cmd("TX.BEGIN"));
    assert_refused(&client.cmd(&format!("TX.SCAN {id}")), "TX.SCAN");
}

#[test]
fn every_node_streams_a_long_read_before_a_write_of_its_pipeline() {
    let cluster = Cluster::new(&["--reply-memory-max", "1mb"]);
    for node in [cluster.leader(), (cluster.leader() + 1) % NODES] {
        let client = &mut Client::connect(cluster.port(node));
        fill(client, 100_000, &["SET {t}# $", "HSET {t}hash # $", "RPUSH {t}list $"]);
        let pipeline = [
            ("LRANGE {t}list 0 1", 2),
            ("MGET | {t}#", ELEMENTS),
            ("HGETALL {t}hash", ELEMENTS),
            ("RENAME {t}list {t}taken", 0),
            ("LRANGE {t}taken 0 -1", ELEMENTS),
            ("RENAME {t}taken {t}again", 0),
            ("LRANGE {t}again 0 2", 3),
            ("MGET {t}1 {t}2", 2),
            ("DEL {t}again {t}hash | {t}#", 0),
        ];
        client.send_raw(pipeline.map(|(command, _)| expand(command) + "\r\n").concat().as_bytes()).unwrap();
        for (command, values) in pipeline {
            let reply = client.reply().unwrap();
            assert!(!reply.is_error() && values_in(&reply) == values, "{command}: {:.200}", flat(&reply));
        }
        assert_eq!(client.integer("DBSIZE"), 0);
    }
}

#[test]
fn a_reply_that_can_be_continued_ends_early() {
    let server = start("1mb");
    let client = &mut server.client();
    fill(client, 100_000, &ALL_TYPES);
    let mut follow_cursor = |command: &str| {
        let (mut cursor, mut pages) = ("0".to_owned(), Vec::new());
        while pages.is_empty() || !matches!(&cursor[..], "0" | "0-0") {
            let reply = client.cmd(&command.replace('@', &cursor));
            cursor = flat(&reply.as_array().unwrap()[0]);
            pages.push(values_in(&reply));
        }
        assert!(pages.len() > 2 && pages.iter().sum::<usize>() == ELEMENTS, "{command}: {pages:?}");
    };
    for scan in ["HSCAN {t}hash", "SSCAN {t}set", "ZSCAN {t}zset"] {
        follow_cursor(&format!("{scan} @ COUNT 1000"));
    }

    let reader = &mut server.client();
    reader.ok("XGROUP CREATE {t}stream group 0");
    assert_eq!(reader.integer("COPY {t}stream {t}other"), 1);
    let mut read = |rest: &str| reader.cmd(&format!("XREADGROUP GROUP group one {rest}"));
    assert_refused(&read("STREAMS {t}stream >"), "XREADGROUP");
    assert_refused(&read("COUNT 10 STREAMS {t}stream {t}other > >"), "XREADGROUP of two streams");
    assert_eq!([(); 5].map(|()| values_in(&read("COUNT 10 STREAMS {t}stream >"))), [10, 10, 10, 10, 0]);
    assert_eq!(values_in(&read("COUNT 5 STREAMS {t}stream {t}other 0 >")), 10);
    assert_refused(&read("COUNT 10 STREAMS {t}stream {t}other 0 0"), "XREADGROUP of two streams' pending entries");
    assert_refused(&read("STREAMS {t}stream 0"), "XREADGROUP of pending entries");
    assert_refused(&read("CLAIM 0 STREAMS {t}stream >"), "XREADGROUP with CLAIM");
    assert_refused(&reader.cmd(&expand("XCLAIM {t}stream group two 0 | #-0")), "XCLAIM");
    assert_eq!(reader.cmd("XPENDING {t}stream group - + 100 one").as_array().unwrap().len(), ELEMENTS);
    follow_cursor("XAUTOCLAIM {t}stream group two 0 @");
}

#[test]
fn a_single_value_is_never_too_long() {
    let server = start("1mb");
    let (client, value) = (&mut server.client(), "v".repeat(3 << 20));
    for (write, read) in [
        ("SET a $", "GET a"),
        ("HSET b f $", "HGET b f"),
        ("RPUSH c $", "LPOP c 1"),
        ("SADD d $", "SPOP d"),
        ("ZADD e 1 $", "ZPOPMIN e"),
        ("ZADD f 1 $", "ZRANGE f 0 0 WITHSCORES"),
        ("XADD g * large $ small 1", "XREVRANGE g + - COUNT 1"),
        ("XADD h * large $ small 1", "XREAD COUNT 1 STREAMS h 0"),
    ] {
        let write = Vec::from_iter(write.split(' ').map(|word| if word == "$" { &value[..] } else { word }));
        assert!(!client.call(&write).is_error());
        assert_eq!(values_in(&client.cmd(read)), 1, "{read}");
        assert!(!client.call(&write).is_error());
        assert_eq!(values_in(&exec(client, [read.to_owned()])), 1, "{read}");
    }
}

#[test]
fn a_long_reply_takes_little_memory() {
    let server = Server::standalone(&["--durability", "none", "--memory", "64mb", "--reply-memory-max", "4mb"]);
    let client = &mut server.client();
    fill(client, 2 << 20, &["HSET hash # $"]);
    let mut growth = |f: fn(&mut Client)| peak_growth_mib(&server, || f(client));
    let grown = [
        growth(|client| assert_refused(&client.cmd(&expand("HMGET hash | # # #")), "HMGET")),
        growth(|client| assert_refused(&exec(client, vec!["HGET hash 1".to_owned(); 100]), "EXEC")),
        growth(|client| assert_eq!(values_in(&client.cmd("HVALS hash")), ELEMENTS)),
    ];
    assert!(grown.iter().all(|mib| *mib < 60), "{grown:?} MiB");
}

#[test]
fn a_refused_read_of_several_streams_consumes_none() {
    let server = start("1mb");
    let client = &mut server.client();
    client.ok("XGROUP CREATE long g 0 MKSTREAM");
    fill(client, 50_000, &["XADD long * f $"]);
    for key in ["a", "b", "c", "d"] {
        client.ok(&format!("XGROUP CREATE {key} g 0 MKSTREAM"));
        client.cmd(&format!("XADD {key} * f kept"));
        assert_refused(&client.cmd(&format!("XREADGROUP GROUP g c NOACK STREAMS {key} long > >")), key);
        assert!(flat(&client.cmd(&format!("XREADGROUP GROUP g c STREAMS {key} >"))).contains("kept"), "{key}");
    }
}
