//! DUMP and RESTORE: values round-trip unchanged between redis-server and this server.

mod payloads;

use corering_resp::Value;

use crate::common::redis::Redis;
use crate::common::{Client, Server};
use crate::compat::Random;

fn text(random: &mut Random) -> String {
    match random.below(6) {
        0 => random.below(1 << 30).to_string(),
        1 => format!("-{}", random.below(300)),
        2 => "ab".repeat(random.below(200) as usize) + &random.below(100).to_string(),
        3 => (0..random.below(40)).map(|_| char::from(b' ' + random.below(90) as u8)).collect(),
        _ => format!("w{}", random.below(1 << 20)),
    }
}

/// Fills a key with a value of random size. The key's length selects the type.
fn fill(client: &mut Client, key: &str, random: &mut Random) {
    let len = [1, 3, 40, 130, 700][random.below(5) as usize];
    let mut all = |command: &str, each: &mut dyn FnMut(&mut Random) -> Vec<String>| {
        let mut words = vec![command.to_owned(), key.to_owned()];
        words.extend((0..len).flat_map(|_| each(random)));
        assert!(!client.call(&words).is_error(), "{words:?}");
    };
    match key.len() % 7 {
        0 => all("RPUSH", &mut |random| vec![text(random)]),
        1 => all("SADD", &mut |random| vec![text(random)]),
        2 => all("SADD", &mut |random| vec![random.below(1 << 24).to_string()]),
        3 => all("HSET", &mut |random| vec![text(random), text(random)]),
        4 => all("ZADD", &mut |random| vec![format!("{}", random.below(1 << 20) as f64 / 8.0 - 9.0), text(random)]),
        5 => {
            let value = text(random);
            client.call(&["SET", key, &value]);
        }
        _ => fill_stream(client, key, len, random),
    }
}

fn fill_stream(client: &mut Client, key: &str, len: u64, random: &mut Random) {
    for nth in 1..=len {
        let (first, other) = (text(random), text(random));
        let id = format!("{}-{}", 5 + nth / 3, nth);
        match random.below(3) {
            0 => client.call(&["XADD", key, &id, &first, &other]),
            _ => client.call(&["XADD", key, &id, "a", &first, "b", &other]),
        };
    }
    client.cmd(&format!("XDEL {key} 5-1 6-4"));
    client.cmd(&format!("XGROUP CREATE {key} g 0"));
    client.cmd(&format!("XREADGROUP GROUP g one COUNT 4 STREAMS {key} >"));
    client.cmd(&format!("XREADGROUP GROUP g two COUNT 9 STREAMS {key} >"));
    client.cmd(&format!("XACK {key} g 6-5"));
    client.cmd(&format!("XGROUP CREATE {key} h $"));
}

fn bytes(value: &Value) -> &[u8] {
    value.as_bytes().expect("a dump")
}

/// Returns Redis's order-independent digest of a value, and its XINFO STREAM reply.
fn digest(redis: &mut Client, key: &str) -> (Value, Value) {
    (redis.cmd(&format!("DEBUG DIGEST-VALUE {key}")), redis.cmd(&format!("XINFO STREAM {key} FULL COUNT 0")))
}

/// Returns an XINFO STREAM reply without the fields that depend on the storage format.
fn comparable_stream_info(info: &Value) -> Value {
    // Payloads in the Redis 7.0 format lack `active-time`.
    let is_left_out =
        |name: &Value| matches!(name.as_bytes(), Some(b"radix-tree-keys" | b"radix-tree-nodes" | b"active-time"));
    let Some(items) = info.as_array() else { return info.clone() };
    let is_kept = |at: &usize| !items[at.saturating_sub(1)..=*at].iter().any(is_left_out);
    Value::Array((0..items.len()).filter(is_kept).map(|at| comparable_stream_info(&items[at])).collect())
}

#[test]
fn values_round_trip_between_redis_and_this_server() {
    let Some(redis) = Redis::start(&["--enable-debug-command", "yes"]) else { return };
    let server = Server::start(&["--durability", "none"]);
    let (mut redis, mut ours, mut random) = (redis.client(), server.client(), Random(12));
    for nth in 0..210 {
        let key = "k".repeat(nth % 7 + 7);
        redis.ok("FLUSHALL");
        ours.ok("FLUSHALL");
        fill(&mut redis, &key, &mut random);
        let dump = redis.call(&["DUMP", &key]);
        let restored = ours.call(&[b"RESTORE", key.as_bytes(), b"0", bytes(&dump)]);
        assert_eq!(restored, Value::Simple(b"OK".to_vec()), "value {nth}: {dump:?}");
        assert_eq!(ours.cmd(&format!("TYPE {key}")), redis.cmd(&format!("TYPE {key}")));
        let back = ours.call(&["DUMP", &key]);
        let restored = redis.call(&[&b"RESTORE"[..], b"back", b"0", bytes(&back)]);
        assert_eq!(restored, Value::Simple(b"OK".to_vec()), "value {nth}: {back:?}");
        let (before, after) = (digest(&mut redis, &key), digest(&mut redis, "back"));
        assert_eq!(before.0, after.0, "value {nth}");
        assert_eq!(comparable_stream_info(&before.1), comparable_stream_info(&after.1), "value {nth}");
    }
}

fn restore(client: &mut Client, key: &str, hex: &str) -> String {
    let payload: Vec<u8> =
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect();
    let reply = match key {
        "" => client.call(&[&b"FUNCTION"[..], b"RESTORE", &payload, b"REPLACE"]),
        key => client.call(&[b"RESTORE", key.as_bytes(), b"0", &payload, b"REPLACE"]),
    };
    flat(&reply)
}

/// Flattens a reply to its strings and numbers, separated by spaces.
pub fn flat(reply: &Value) -> String {
    match (reply.as_array(), reply.as_integer(), reply.as_bytes()) {
        (Some(items), ..) => items.iter().map(flat).collect::<Vec<_>>().join(" "),
        (_, Some(number), _) => number.to_string(),
        (.., Some(text)) => String::from_utf8_lossy(text).into_owned(),
        _ => "nil".to_owned(),
    }
}

#[track_caller]
pub fn expect(client: &mut Client, lines: &[(&str, &str)]) {
    for (line, expected) in lines {
        assert_eq!(flat(&client.cmd(line)), *expected, "{line}");
    }
}

#[test]
fn payloads_of_redis_8_and_valkey_9_are_restored() {
    let server = Server::start(&["--durability", "none"]);
    let mut client = server.client();
    for (keys, pending) in [(payloads::REDIS_8_8, "2 1-1 2-1 c 1"), (payloads::VALKEY_9_1, "2 1-1 2-1 c 2")] {
        keys.iter().for_each(|(key, hex)| assert_eq!(restore(&mut client, key, hex), "OK", "{key}"));
        assert_eq!(client.cmd("XINFO CONSUMERS x g").as_array().map(<[_]>::len), Some(1));
        expect(
            &mut client,
            &[
                ("GET a", "hi"),
                ("LRANGE l 0 -1", "a 1"),
                ("SMEMBERS s", "a"),
                ("SMEMBERS i", "1 2"),
                ("ZRANGE z 0 -1 WITHSCORES", "a 1.5"),
                ("HGETALL h", "a 1 b 2"),
                ("HPEXPIRETIME h FIELDS 2 a b", "4000000000000 -1"),
                ("XRANGE x - +", "1-1 a 1 2-1 a 2"),
                ("XPENDING x g", pending),
                ("XCLAIM x g other 0 2-1 JUSTID", "2-1"),
            ],
        );
    }
    assert_eq!(restore(&mut client, "y", payloads::STREAM_WITH_PRODUCER), "OK");
    assert_eq!(client.integer("XLEN y"), 2);
    assert_eq!(restore(&mut client, "long", payloads::STREAM_WITH_MINIMAL_BACK_LENGTH), "OK");
    assert_eq!(flat(&client.cmd("XRANGE long - +")), format!("1-1 f {} 2-1 f y", "x".repeat(16_378)));
    for hex in payloads::FUNCTIONS {
        client.ok("FUNCTION FLUSH");
        assert_eq!(restore(&mut client, "", hex), "OK");
        assert_eq!(client.integer("FCALL f 0"), 1);
    }
    let refusal = restore(&mut client, "array", payloads::ARRAY);
    assert_eq!(refusal, "ERR Bad data format: RDB type 28 (an array) is not supported");
}

#[test]
fn payloads_of_old_types_are_restored() {
    let server = Server::start(&["--durability", "none"]);
    let mut client = server.client();
    assert_eq!(restore(&mut client, "map", payloads::ZIPMAP), "OK");
    assert_eq!(restore(&mut client, "h", payloads::HASH_OF_RELEASE_CANDIDATE), "OK");
    expect(&mut client, &[("HGETALL map", "a 1 bb "), ("HPEXPIRETIME h FIELDS 2 a b", "4000000000000 -1")]);
    assert_eq!(restore(&mut client, "x", payloads::STREAM_WITHOUT_COUNTERS), "OK");
    let groups = client.cmd("XINFO GROUPS x");
    let read = groups.as_array().unwrap().iter().map(|group| flat(&group.as_array().unwrap()[9]));
    assert_eq!(read.collect::<Vec<_>>(), ["0", "1", "nil", "2"]);
}

/// Starts each reference server that is available, with strict payload validation.
fn peers() -> impl Iterator<Item = Redis> {
    const FLAGS: &[&str] = &["--sanitize-dump-payload", "yes"];
    let newer = ["CORERING_TEST_REDIS_8", "CORERING_TEST_VALKEY"].map(|variable| Redis::named_by(variable, FLAGS));
    Redis::start(FLAGS).into_iter().chain(newer.into_iter().flatten())
}

/// Servers disagree about the encoding of strings of these lengths, and abort when they read the
/// wrong one.
#[test]
fn a_stream_is_read_correctly_or_refused_and_always_migrated() {
    let server = Server::start(&["--durability", "none"]);
    let (mut ours, peers) = (server.client(), peers().collect::<Vec<_>>());
    for (len, version) in [(16_377, 10), (16_378, 14), (16_379, 10), (2_097_146, 14)] {
        ours.cmd("DEL x");
        ours.call(&["XADD", "x", "1-1", "f", &"x".repeat(len)]);
        ours.cmd("XADD x 2-1 f y");
        let (entries, dump) = (ours.cmd("XRANGE x - +"), ours.cmd("DUMP x"));
        assert_eq!(bytes(&dump).last_chunk::<10>().unwrap()[..2], [version, 0], "{len}");
        ours.call(&[&b"RESTORE"[..], b"x", b"0", bytes(&dump), b"REPLACE"]);
        assert!(ours.cmd("XRANGE x - +") == entries, "{len}");
        for peer in &peers {
            let mut other = peer.client();
            match flat(&other.call(&[&b"RESTORE"[..], b"x", b"0", bytes(&dump), b"REPLACE"])).as_str() {
                "OK" => assert!(other.cmd("XRANGE x - +") == entries, "{len}"),
                refusal => assert_eq!((refusal, version), ("ERR DUMP payload version or checksum are wrong", 14)),
            }
            other.cmd("DEL x");
            ours.ok(&format!("MIGRATE 127.0.0.1 {} x 0 60000 COPY", peer.port));
            assert!(other.cmd("XRANGE x - +") == entries, "{len}");
        }
    }
}

#[test]
fn a_hash_with_expiring_fields_migrates_to_each_server_that_supports_them() {
    let server = Server::start(&["--durability", "none"]);
    let mut ours = server.client();
    for peer in peers() {
        let mut other = peer.client();
        ours.cmd("HSET h a 1 b 2");
        ours.cmd("HPEXPIREAT h 4000000000000 FIELDS 1 a");
        let migrated = ours.text(&format!("MIGRATE 127.0.0.1 {} h 0 60000", peer.port));
        if other.cmd("HTTL h FIELDS 1 a").is_error() {
            assert!(migrated.starts_with("ERR Target instance replied") && ours.integer("HLEN h") == 2, "{migrated}");
            continue;
        }
        assert_eq!((migrated.as_str(), ours.integer("EXISTS h")), ("OK", 0));
        expect(&mut other, &[("HMGET h a b", "1 2"), ("HPEXPIRETIME h FIELDS 2 a b", "4000000000000 -1")]);
    }
}

/// Each page is stored under the collection's key, so with the longest key a short payload becomes
/// a large collection.
#[test]
fn a_collection_above_the_limit_of_a_batch_is_restored_under_the_longest_key() {
    let home = tempfile::tempdir().unwrap();
    let (dir, flags) = (home.path().join("data"), ["--shards", "1"]);
    let mut server = Server::start_in(&dir, &flags);
    let (mut client, key, value) = (server.client(), "k".repeat(64 << 10), "v".repeat(400));
    let mut restore_fields = |count: usize| {
        let fields = (0..count).flat_map(|nth| [nth.to_string(), value.clone()]);
        client.call(&["HSET", "h"].map(str::to_owned).into_iter().chain(fields).collect::<Vec<_>>());
        let dump = client.cmd("DUMP h");
        flat(&client.call(&[b"RESTORE", key.as_bytes(), b"86400000", bytes(&dump), b"REPLACE"]))
    };
    assert_eq!(restore_fields(2100), "OK");
    let refusal = restore_fields(9000);
    assert!(refusal.contains("at most 536870912"), "{refusal}");
    assert_eq!(client.integer(&format!("HSET {key} later 1")), 1);
    server.kill();
    let server = Server::start_in(&dir, &flags);
    let mut client = server.client();
    assert!(client.integer(&format!("TTL {key}")) > 80_000);
    assert_eq!(client.cmd(&format!("HVALS {key}")).as_array().unwrap().len(), 2101);
    assert_eq!(flat(&client.cmd(&format!("HMGET {key} 2099 later"))), format!("{value} 1"));
}
