//! Pub/sub and keyspace events: subscribers receive the same as from redis-server, and slow
//! subscribers are disconnected.

use std::io::Read;
use std::time::{Duration, Instant};

use corering_engine::slots::{SLOTS, slot_of};
use corering_resp::Value;

use crate::common::client::encode;
use crate::common::redis::Redis;
use crate::common::{Client, Server, dialogue, until};

/// Reads the next `count` replies or messages, as escaped text.
fn next(client: &mut Client, count: usize) -> Vec<String> {
    (0..count).map(|_| client.raw_reply().unwrap().escape_ascii().to_string()).collect()
}

/// Subscribes, runs `commands` on another connection, and returns what the subscriber receives
/// before a final marker message, which is sent once it has `awaited` replies and messages.
fn capture_messages(port: u16, protocol: u8, subscribe: &[&str], commands: &[&str], awaited: usize) -> Vec<String> {
    let (mut subscriber, mut publisher) = (Client::connect(port), Client::connect(port));
    subscriber.cmd(&format!("HELLO {protocol}"));
    let mut all = Vec::new();
    for line in subscribe {
        subscriber.send(&line.split(' ').collect::<Vec<_>>()).unwrap();
        all.extend(next(&mut subscriber, line.split(' ').count() - 1));
    }
    subscriber.send(&["SUBSCRIBE", "the end"]).unwrap();
    all.extend(next(&mut subscriber, 1));
    for line in commands {
        match line.strip_prefix("pause ") {
            Some(ms) => std::thread::sleep(Duration::from_millis(ms.parse().unwrap())),
            None => drop(publisher.cmd(line)),
        }
    }
    all.extend(next(&mut subscriber, awaited.saturating_sub(all.len())));
    // The server may notice the previous subscriber's disconnect only after a delay.
    until("the marker channel has one subscriber", || {
        publisher.call(&["PUBSUB", "NUMSUB", "the end"]).as_array().unwrap()[1] == Value::Integer(1)
    });
    assert_eq!(publisher.call(&["PUBLISH", "the end", ""]), Value::Integer(1));
    loop {
        let [message] = &next(&mut subscriber, 1)[..] else { unreachable!() };
        if message.contains("the end") {
            return all;
        }
        all.push(message.clone());
    }
}

fn key_of_event(message: &str) -> Option<&str> {
    let [.., channel, _, text, _] = Vec::from_iter(message.split("\\r\\n"))[..] else { return None };
    if channel.starts_with("__keyevent@") {
        Some(text)
    } else {
        Some(channel.strip_prefix("__keyspace@")?.split_once(':')?.1)
    }
}

fn compare(redis: &Redis, server: &Server, protocols: &[u8], subscribe: &[&str], commands: &[&str]) {
    for &protocol in protocols {
        let mut theirs = capture_messages(redis.port, protocol, subscribe, commands, 0);
        // Keyspace events are in order only within each group.
        let is_unordered = server.is_grown() && theirs.iter().any(|message| key_of_event(message).is_some());
        let mut ours =
            capture_messages(server.port, protocol, subscribe, commands, if is_unordered { theirs.len() } else { 0 });
        if is_unordered {
            for all in [&mut ours, &mut theirs] {
                all.sort_by_key(|message| key_of_event(message).map(|key| slot_of(key.as_bytes()) / (SLOTS / 4)));
            }
        }
        assert!(theirs.len() > subscribe.len());
        let shared = ours.iter().zip(&theirs).take_while(|(ours, theirs)| ours == theirs).count();
        let from =
            |all: &[String]| all[shared.saturating_sub(2)..].iter().take(5).cloned().collect::<Vec<_>>().join("\n");
        assert!(ours == theirs, "RESP{protocol}: ours:\n{}\nRedis's:\n{}", from(&ours), from(&theirs));
    }
}

#[test]
fn subscribers_get_the_same_messages_as_from_redis() {
    let Some(redis) = Redis::start(&[]) else { return };
    let server = Server::start(&["--shards", "2"]);
    let commands = ["PUBLISH a 1", "PUBLISH b 2", "PUBLISH abc 3", "PUBLISH A 4", "PUBLISH nobody 5", "PUBLISH a 6"];
    compare(&redis, &server, &[2, 3], &["SUBSCRIBE a b", "SUBSCRIBE a", "PSUBSCRIBE a*c"], &commands);
    compare(&redis, &server, &[2, 3], &["PSUBSCRIBE a?c", "PSUBSCRIBE [ab]"], &commands);
}

/// A subscriber that receives a message sees the writes that precede the PUBLISH in its pipeline.
#[test]
fn a_subscriber_sees_the_writes_that_precede_a_message() {
    let server = Server::start(&["--shards", "2"]);
    let (mut subscriber, mut reader, mut publisher) = (server.client(), server.client(), server.client());
    subscriber.cmd("SUBSCRIBE news");
    for i in 0..100 {
        let now = i.to_string();
        let write =
            if i % 2 == 0 { encode(&["SET", "a", &now]) } else { encode(&["MSET", "a", &now, "b", &now, "c", &now]) };
        publisher.send_raw(&[write, encode(&["PUBLISH", "news", &now])].concat()).unwrap();
        next(&mut subscriber, 1);
        assert_eq!(reader.text("GET a"), now);
        assert_eq!(next(&mut publisher, 2)[1], r":1\r\n");
    }
}

#[test]
fn shard_channels_are_a_separate_namespace() {
    let Some(redis) = Redis::start(&[]) else { return };
    let server = Server::start(&["--shards", "2"]);
    let lines = "
        a SSUBSCRIBE x y
        a SSUBSCRIBE x
        a SUBSCRIBE x
        b SPUBLISH x 1
        b PUBLISH x 2
        b SPUBLISH z 3
        b PUBSUB SHARDCHANNELS y*
        b PUBSUB SHARDNUMSUB x y z
        b PUBSUB SHARDNUMSUB
        b PUBSUB CHANNELS
        b PUBSUB NUMSUB x
        b PUBSUB SHARDCHANNELS a b
        a SUNSUBSCRIBE y
        b PUBSUB SHARDCHANNELS
        a SUNSUBSCRIBE
        a SUNSUBSCRIBE
        a UNSUBSCRIBE
        b MULTI
        b SPUBLISH x 1
        b EXEC
        a SSUBSCRIBE x
        b EVAL return(redis.call('spublish',KEYS[1],'hi')) 1 x
        a RESET
        b SPUBLISH x 1
        b SPUBLISH x";
    dialogue::compare(&redis, &server, &[2, 3], lines);
}

#[test]
fn keyspace_events_match_redis() {
    let Some(redis) = Redis::start(&[]) else { return };
    let server = Server::start(&["--shards", "2"]);
    let commands = [
        "SET a 1",
        "SET a 2 PX 100000",
        "SET a 3 NX",
        "SETEX a 10 1",
        "PSETEX a 10000 1",
        "APPEND a x",
        "APPEND n1 x",
        "SET n 1",
        "INCR n",
        "DECR n",
        "INCRBY n 5",
        "INCRBYFLOAT n 1.5",
        "GETSET a 1",
        "GETDEL a",
        "GETDEL a",
        "SET a 1",
        "GETEX a EX 10",
        "GETEX a PERSIST",
        "GETEX a PERSIST",
        "GETEX a",
        "EXPIRE a 10",
        "EXPIRE a -1",
        "PERSIST a",
        "SET a 1 EX 10",
        "PERSIST a",
        "PEXPIRE a 50000",
        "EXPIRE a 5 NX",
        "RENAME a b",
        "RENAMENX b c",
        "RENAMENX none c",
        "SETRANGE c 0 zz",
        "MSET {m}x 1 {m}y 2",
        "MSETNX {m}p 1 {m}q 2",
        "MSETNX {m}p 1 {m}r 2",
        "DEL {m}x",
        "DEL {m}x {m}y {m}z",
        "UNLINK {m}p {m}q",
        "SET e 1",
        "SET e 1 KEEPTTL",
        "SET e 1 XX GET",
        "SETNX e 1",
        "SETNX f 1",
        "SELECT 3",
        "SET other 1",
        "SELECT 0",
        "INCR c",
        "SET g 1 PX 60",
        "pause 400",
        "GET g",
        "SET h 1 PX 1000",
        "SET h 2",
        "SET i 1 PX 1000",
        "PERSIST i",
        "SET j 1 PX 1000",
        "RENAME j k",
        "SET l 1 PX 1000",
        "DEL l",
        "pause 1450",
        "GET k",
        "FLUSHALL",
    ];
    for (classes, protocols) in [("KEA", [2, 3].as_slice()), ("K$", &[2]), ("Egx", &[3])] {
        for port in [redis.port, server.port] {
            Client::connect(port).ok(&format!("CONFIG SET notify-keyspace-events {classes}"));
        }
        // One subscriber gets all events, so their order is compared too. The keys of each command
        // are on one shard.
        compare(&redis, &server, protocols, &["PSUBSCRIBE __key*"], &commands);
    }
    // No events are published once the setting is off again.
    let mut client = server.client();
    assert_eq!(client.call(&["CONFIG", "SET", "notify-keyspace-events", ""]), Value::Simple(b"OK".to_vec()));
    let messages =
        capture_messages(server.port, 2, &["PSUBSCRIBE __key*"], &["SET a 1 PX 10", "DEL a", "pause 200"], 0);
    assert_eq!(messages.len(), 2, "{messages:?}");
}

#[test]
fn guarded_writes_and_conditional_deletes_are_events_too() {
    let server = Server::start(&["--shards", "2", "--notify-keyspace-events", "Kg$"]);
    let mut client = server.client();
    client.cmd("SESSION.OPEN");
    let token = client.cmd("LOCK.ACQUIRE l").as_array().unwrap()[0].as_integer().unwrap();
    let guarded = format!("GUARD l {token} SET k v");
    let stale = "GUARD l 1 SET k v";
    let messages = capture_messages(
        server.port,
        2,
        &["PSUBSCRIBE __key*"],
        &[&guarded, stale, "DELIFEQ k w", "DELIFEQ k v", "DELEX k IFEQ v"],
        0,
    );
    let events: Vec<&str> = messages[2..].iter().map(|message| message.rsplit("\\r\\n").nth(1).unwrap()).collect();
    assert_eq!(events, ["set", "del"]);
}

#[test]
fn the_last_event_of_a_transaction_describes_its_key() {
    let server = Server::start(&["--notify-keyspace-events", "Kg$"]);
    let (mut client, mut subscriber) = (server.client(), server.client());
    subscriber.cmd("SUBSCRIBE __keyspace@0__:k");
    let id = client.text("TX.BEGIN");
    client.ok(&format!("TX.SET {id} k 1"));
    client.ok(&format!("TX.CALL {id} CACHE.INVALIDATE k"));
    client.integer(&format!("TX.COMMIT {id}"));
    client.cmd("PUBLISH __keyspace@0__:k end");
    let events = std::iter::repeat_with(|| next(&mut subscriber, 1).concat());
    let last = events.take_while(|event| !event.ends_with("end\\r\\n")).last().unwrap();
    assert!(last.ends_with("del\\r\\n"), "{last}");
}

#[test]
fn a_message_is_in_order_with_replies() {
    let server = Server::start(&["--shards", "2"]);
    for protocol in [2, 3] {
        let (mut a, mut b) = (server.client(), server.client());
        a.cmd(&format!("HELLO {protocol}"));
        for round in 0..50 {
            a.send(&["SUBSCRIBE", "c"]).unwrap();
            let reply = a.reply().unwrap();
            assert_eq!(reply.as_array().unwrap()[0].as_bytes().unwrap(), b"subscribe");
            assert_eq!(b.integer("PUBLISH c m"), 1, "round {round}");
            a.send(&["UNSUBSCRIBE", "c"]).unwrap();
            let words: Vec<Vec<u8>> =
                (0..2).map(|_| a.reply().unwrap().as_array().unwrap()[0].as_bytes().unwrap().to_vec()).collect();
            assert_eq!(words, [b"message".to_vec(), b"unsubscribe".to_vec()]);
            assert_eq!(b.integer("PUBLISH c m"), 0);
        }
    }
}

#[test]
fn every_subscriber_gets_every_publishers_messages_in_order() {
    let server = Server::start(&["--shards", "2"]);
    let mut subscribers: Vec<Client> = (0..20).map(|_| server.client()).collect();
    for subscriber in &mut subscribers {
        subscriber.cmd("SUBSCRIBE c");
    }
    std::thread::scope(|scope| {
        for publisher in 0..4 {
            let server = &server;
            scope.spawn(move || {
                let mut client = server.client();
                let bytes: Vec<u8> =
                    (0..500).flat_map(|i| encode(&["PUBLISH", "c", &format!("{publisher} {i}")])).collect();
                client.send_raw(&bytes).unwrap();
                for _ in 0..500 {
                    assert_eq!(client.reply().unwrap(), Value::Integer(20));
                }
            });
        }
    });
    for subscriber in &mut subscribers {
        let mut last = [-1i32; 4];
        for _ in 0..2000 {
            let message = subscriber.reply().unwrap();
            let text = String::from_utf8(message.as_array().unwrap()[2].as_bytes().unwrap().to_vec()).unwrap();
            let (publisher, i) = text.split_once(' ').unwrap();
            let (publisher, i): (usize, i32) = (publisher.parse().unwrap(), i.parse().unwrap());
            assert_eq!(i, last[publisher] + 1, "each publisher's messages arrive complete and in order");
            last[publisher] = i;
        }
    }
}

#[test]
fn a_subscriber_that_does_not_read_is_disconnected() {
    let server = Server::start(&["--shards", "2", "--client-output-buffer-limit", "pubsub 4mb 1mb 1"]);
    let mut client = server.client();
    let message = "m".repeat(100 << 10);
    // The hard limit disconnects immediately. The kernel's socket buffers hold some of the data.
    let (mut slow, mut quick) = (server.client(), server.client());
    slow.cmd("SUBSCRIBE c");
    quick.cmd("SUBSCRIBE c");
    let started = Instant::now();
    let mut published = 0;
    while client.call(&["PUBLISH", "c", &message]) == Value::Integer(2) {
        quick.reply().unwrap();
        published += 1;
        assert!(published < 2000, "200 MB are buffered for one subscriber");
    }
    assert!(started.elapsed() < Duration::from_secs(20));
    quick.reply().unwrap();
    let mut sink = Vec::new();
    let _ = slow.stream().read_to_end(&mut sink);
    assert!(sink.len() < published * (100 << 10));
    // The soft limit disconnects after its grace period.
    let mut slow = server.client();
    slow.cmd("SUBSCRIBE s");
    let line = |client: &mut Client| client.text("CLIENT LIST TYPE pubsub").lines().count();
    assert_eq!(line(&mut client), 2);
    assert_eq!(
        client.call(&["CONFIG", "SET", "client-output-buffer-limit", "pubsub 256mb 1mb 1"]),
        Value::Simple(b"OK".to_vec())
    );
    // Publish far more than the kernel buffers. On a slow machine the grace period ends before all
    // of it is sent.
    assert_eq!(client.call(&["PUBLISH", "s", &message]), Value::Integer(1));
    for _ in 1..400 {
        let receivers = client.call(&["PUBLISH", "s", &message]);
        assert!(matches!(receivers, Value::Integer(0 | 1)), "{receivers:?}");
    }
    until("the slow subscriber is disconnected", || line(&mut client) < 2);
    assert!(server.rss() < 400 << 20);
}

#[test]
fn a_disconnect_removes_the_subscriptions() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    let mut subscriber = server.client();
    subscriber.cmd("SUBSCRIBE c");
    subscriber.cmd("PSUBSCRIBE p*");
    assert!(client.text("INFO stats").contains("pubsub_channels:1"));
    assert_eq!(client.integer("PUBSUB NUMPAT"), 1);
    let line = client.text("CLIENT LIST TYPE pubsub");
    assert!(line.contains("flags=P") && line.contains("sub=1 psub=1"), "{line}");
    drop(subscriber);
    until("its patterns are forgotten", || client.integer("PUBSUB NUMPAT") == 0);
    assert_eq!(client.integer("PUBLISH c m"), 0);
    assert_eq!(client.cmd("PUBSUB CHANNELS"), Value::Array(Vec::new()));
}

/// A client with replies turned off still gets subscription confirmations. In RESP3 a client also
/// receives its own messages.
#[test]
fn confirmations_and_own_messages_come_as_redis_sends_them() {
    let Some(redis) = Redis::start(&[]) else { return };
    let server = Server::start(&["--shards", "2"]);
    let scenarios: &[(&str, usize)] = &[
        (
            "HELLO 3|SUBSCRIBE c|PUBLISH c one|PSUBSCRIBE c*|PUBLISH c two|PUBLISH d three|UNSUBSCRIBE c|PUBLISH c four",
            12,
        ),
        ("CLIENT REPLY OFF|PING|SUBSCRIBE c d|PING|PSUBSCRIBE x*|UNSUBSCRIBE c|UNSUBSCRIBE|PUNSUBSCRIBE", 6),
        ("CLIENT REPLY SKIP|SUBSCRIBE c|PING", 2),
        ("HELLO 3|CLIENT REPLY OFF|SUBSCRIBE c|PUBLISH c one|CLIENT REPLY ON|PING", 5),
    ];
    for (scenario, replies) in scenarios {
        if scenario.contains("PUBLISH c two") && !redis.since("7.2", "a publisher's own message") {
            continue;
        }
        let [expected, got] = [redis.client(), server.client()].map(|mut client| {
            let bytes: Vec<u8> =
                scenario.split('|').flat_map(|line| encode(&line.split(' ').collect::<Vec<_>>())).collect();
            client.send_raw(&bytes).unwrap();
            let mut all = next(&mut client, *replies);
            // Drop the HELLO reply, which has the server's version.
            all.retain(|reply| !reply.contains("server"));
            all
        });
        assert_eq!(got, expected, "{scenario}");
    }
}

#[test]
fn new_key_and_key_miss_events_match_redis() {
    let Some(redis) = Redis::start(&["--notify-keyspace-events", "KEAmn"]) else { return };
    let server = Server::start(&["--shards", "2", "--notify-keyspace-events", "KEAmn"]);
    let commands = [
        "GET none",
        "HGET none f",
        "LRANGE none 0 -1",
        "SET a 1",
        "SET a 2",
        "HSET h f v",
        "HSET h g v",
        "RPUSH l 1",
        "LTRIM l 0 -1",
        "LTRIM l 5 9",
        "RPUSH l 1 2",
        "LMOVE l m LEFT RIGHT",
        "LMOVE l l LEFT RIGHT",
        "RPOPLPUSH l m",
        "RENAME m l",
        "COPY l k",
        "COPY a l REPLACE",
        "SADD s 1",
        "SUNIONSTORE s2 s",
        "SUNIONSTORE s2 s",
        "INCR n",
        "APPEND p x",
        "DEL a",
        "GET a",
    ];
    compare(&redis, &server, &[2], &["PSUBSCRIBE __key*__:*"], &commands);
}

#[test]
fn expired_events_cover_keys_from_before_the_restart_or_the_setting() {
    // On a busy machine the restart takes longer than the keys' TTL. Retry with a longer TTL then.
    let messages = [4000, 16_000, 64_000]
        .into_iter()
        .find_map(expired_events_of_old_keys)
        .expect("a server starts within a minute");
    let expected = ["before:start", "before:setting", "list", "since"];
    assert!(messages.iter().zip(expected).all(|(messages, key)| messages.contains(key)), "{messages:?}");
}

/// Returns the expired events of four keys with a TTL of `ms`, or `None` if the setup took too
/// long.
fn expired_events_of_old_keys(ms: u64) -> Option<Vec<String>> {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::start_in(dir.path(), &["--shards", "2"]);
    let (mut client, started) = (server.client(), Instant::now());
    client.ok(&format!("SET before:start 1 PX {ms}"));
    client.integer("RPUSH list x");
    client.integer(&format!("PEXPIRE list {ms}"));
    client.ok(&format!("SET deleted 1 PX {ms}"));
    server.stop();
    let server = Server::start_in(dir.path(), &["--shards", "2"]);
    let mut client = server.client();
    client.ok(&format!("SET before:setting 1 PX {ms}"));
    client.ok("CONFIG SET notify-keyspace-events Ex");
    let mut subscriber = server.client();
    subscriber.cmd("SUBSCRIBE __keyevent@0__:expired");
    client.integer("DEL deleted");
    client.ok(&format!("SET since 1 PX {ms}"));
    // The scan of stored keys takes a tick or two.
    if started.elapsed() > Duration::from_millis(ms * 3 / 4) {
        return None;
    }
    let mut messages = next(&mut subscriber, 4);
    // The messages sort by key length, which precedes the key.
    messages.sort();
    Some(messages)
}

#[test]
fn a_publisher_receives_its_own_message_after_the_reply() {
    let server = Server::start(&["--shards", "1"]);
    let mut client = server.client();
    client.cmd("HELLO 3");
    client.cmd("SUBSCRIBE c");
    client.send_raw(b"PUBLISH c m\r\nPING\r\n").unwrap();
    let kinds = [0; 3].map(|_| client.raw_reply().unwrap()[0]);
    assert_eq!(&kinds, b":>+");
}
