//! Pub/sub and keyspace events: subscribers receive the same as from redis-server, and slow
//! subscribers are disconnected.

use std::io::Read;
use std::time::{Duration, Instant};

use corering_resp::Value;

use crate::common::client::encode;
use crate::common::redis::Redis;
use crate::common::{Client, Server, dialogue, until};

/// Reads the next `count` replies or messages, as escaped text.
fn next(client: &mut Client, count: usize) -> Vec<String> {
    (0..count).map(|_| client.raw_reply().unwrap().escape_ascii().to_string()).collect()
}

/// Subscribes, runs `commands` on another connection, and returns what the subscriber receives
/// before a final marker message.
fn heard(port: u16, protocol: u8, subscribe: &[&str], commands: &[&str]) -> Vec<String> {
    let (mut listener, mut speaker) = (Client::connect(port), Client::connect(port));
    listener.words(&format!("HELLO {protocol}"));
    let mut all = Vec::new();
    for line in subscribe {
        listener.send(&line.split(' ').collect::<Vec<_>>()).unwrap();
        all.extend(next(&mut listener, line.split(' ').count() - 1));
    }
    listener.send(&["SUBSCRIBE", "the end"]).unwrap();
    all.extend(next(&mut listener, 1));
    for line in commands {
        match line.strip_prefix("pause ") {
            Some(ms) => std::thread::sleep(Duration::from_millis(ms.parse().unwrap())),
            None => drop(speaker.words(line)),
        }
    }
    // The server may notice the previous subscriber's disconnect only after a delay.
    until("the marker channel has one subscriber", || {
        speaker.call(&["PUBSUB", "NUMSUB", "the end"]).as_array().unwrap()[1] == Value::Integer(1)
    });
    assert_eq!(speaker.call(&["PUBLISH", "the end", ""]), Value::Integer(1));
    loop {
        let [message] = &next(&mut listener, 1)[..] else { unreachable!() };
        if message.contains("the end") {
            return all;
        }
        all.push(message.clone());
    }
}

fn compare(redis: &Redis, server: &Server, protocols: &[u8], subscribe: &[&str], commands: &[&str]) {
    for &protocol in protocols {
        let theirs = heard(redis.port, protocol, subscribe, commands);
        let ours = heard(server.port, protocol, subscribe, commands);
        assert!(theirs.len() > subscribe.len());
        let shared = ours.iter().zip(&theirs).take_while(|(ours, theirs)| ours == theirs).count();
        let from =
            |all: &[String]| all[shared.saturating_sub(2)..].iter().take(5).cloned().collect::<Vec<_>>().join("\n");
        assert!(ours == theirs, "RESP{protocol}: ours:\n{}\nRedis's:\n{}", from(&ours), from(&theirs));
    }
}

#[test]
fn messages_reach_listeners_as_redis_sends_them() {
    let Some(redis) = Redis::start(&[]) else { return };
    let server = Server::start(&["--shards", "2"]);
    let commands = ["PUBLISH a 1", "PUBLISH b 2", "PUBLISH abc 3", "PUBLISH A 4", "PUBLISH nobody 5", "PUBLISH a 6"];
    compare(&redis, &server, &[2, 3], &["SUBSCRIBE a b", "SUBSCRIBE a", "PSUBSCRIBE a*c"], &commands);
    compare(&redis, &server, &[2, 3], &["PSUBSCRIBE a?c", "PSUBSCRIBE [ab]"], &commands);
}

/// A subscriber that receives a message sees the writes that precede the PUBLISH in its pipeline.
#[test]
fn who_hears_a_message_sees_the_writes_before_it() {
    let server = Server::start(&["--shards", "2"]);
    let (mut listener, mut reader, mut speaker) = (server.client(), server.client(), server.client());
    listener.words("SUBSCRIBE news");
    for i in 0..100 {
        let now = i.to_string();
        let write =
            if i % 2 == 0 { encode(&["SET", "a", &now]) } else { encode(&["MSET", "a", &now, "b", &now, "c", &now]) };
        speaker.send_raw(&[write, encode(&["PUBLISH", "news", &now])].concat()).unwrap();
        next(&mut listener, 1);
        assert_eq!(reader.text("GET a"), now);
        assert_eq!(next(&mut speaker, 2)[1], r":1\r\n");
    }
}

#[test]
fn channels_of_shards_are_a_world_of_their_own() {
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
fn events_of_keys_are_those_of_redis() {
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
        "SET h 1 PX 150",
        "SET h 2",
        "SET i 1 PX 150",
        "PERSIST i",
        "SET j 1 PX 150",
        "RENAME j k",
        "SET l 1 PX 150",
        "DEL l",
        "pause 600",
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
    let told = heard(server.port, 2, &["PSUBSCRIBE __key*"], &["SET a 1 PX 10", "DEL a", "pause 200"]);
    assert_eq!(told.len(), 2, "{told:?}");
}

#[test]
fn guarded_writes_and_conditional_deletes_are_events_too() {
    let server = Server::start(&["--shards", "2", "--notify-keyspace-events", "Kg$"]);
    let mut client = server.client();
    client.words("SESSION.OPEN");
    let token = client.words("LOCK.ACQUIRE l").as_array().unwrap()[0].as_integer().unwrap();
    let guarded = format!("GUARD l {token} SET k v");
    let stale = "GUARD l 1 SET k v";
    let told = heard(
        server.port,
        2,
        &["PSUBSCRIBE __key*"],
        &[&guarded, stale, "DELIFEQ k w", "DELIFEQ k v", "DELEX k IFEQ v"],
    );
    let events: Vec<&str> = told[2..].iter().map(|message| message.rsplit("\\r\\n").nth(1).unwrap()).collect();
    assert_eq!(events, ["set", "del"]);
}

#[test]
fn a_message_is_in_order_with_replies() {
    let server = Server::start(&["--shards", "2"]);
    for protocol in [2, 3] {
        let (mut a, mut b) = (server.client(), server.client());
        a.words(&format!("HELLO {protocol}"));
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
fn many_listen_and_many_speak() {
    let server = Server::start(&["--shards", "2"]);
    let mut listeners: Vec<Client> = (0..20).map(|_| server.client()).collect();
    for listener in &mut listeners {
        listener.words("SUBSCRIBE c");
    }
    std::thread::scope(|scope| {
        for speaker in 0..4 {
            let server = &server;
            scope.spawn(move || {
                let mut client = server.client();
                let bytes: Vec<u8> =
                    (0..500).flat_map(|i| encode(&["PUBLISH", "c", &format!("{speaker} {i}")])).collect();
                client.send_raw(&bytes).unwrap();
                for _ in 0..500 {
                    assert_eq!(client.reply().unwrap(), Value::Integer(20));
                }
            });
        }
    });
    for listener in &mut listeners {
        let mut last = [-1i32; 4];
        for _ in 0..2000 {
            let message = listener.reply().unwrap();
            let text = String::from_utf8(message.as_array().unwrap()[2].as_bytes().unwrap().to_vec()).unwrap();
            let (speaker, i) = text.split_once(' ').unwrap();
            let (speaker, i): (usize, i32) = (speaker.parse().unwrap(), i.parse().unwrap());
            assert_eq!(i, last[speaker] + 1, "each publisher's messages arrive complete and in order");
            last[speaker] = i;
        }
    }
}

#[test]
fn a_listener_that_does_not_read_is_given_up() {
    let server = Server::start(&["--shards", "2", "--client-output-buffer-limit", "pubsub 4mb 1mb 1"]);
    let mut client = server.client();
    let message = "m".repeat(100 << 10);
    // The hard limit disconnects immediately. The kernel's socket buffers hold some of the data.
    let (mut slow, mut quick) = (server.client(), server.client());
    slow.words("SUBSCRIBE c");
    quick.words("SUBSCRIBE c");
    let began = Instant::now();
    let mut published = 0;
    while client.call(&["PUBLISH", "c", &message]) == Value::Integer(2) {
        quick.reply().unwrap();
        published += 1;
        assert!(published < 2000, "200 MB are buffered for one subscriber");
    }
    assert!(began.elapsed() < Duration::from_secs(20));
    quick.reply().unwrap();
    let mut sink = Vec::new();
    let _ = slow.stream().read_to_end(&mut sink);
    assert!(sink.len() < published * (100 << 10));
    // The soft limit disconnects after its grace period.
    let mut slow = server.client();
    slow.words("SUBSCRIBE s");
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
        let heard = client.call(&["PUBLISH", "s", &message]);
        assert!(matches!(heard, Value::Integer(0 | 1)), "{heard:?}");
    }
    until("the slow subscriber is disconnected", || line(&mut client) < 2);
    assert!(server.rss() < 400 << 20);
}

#[test]
fn a_listener_that_ends_is_forgotten() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    let mut listener = server.client();
    listener.words("SUBSCRIBE c");
    listener.words("PSUBSCRIBE p*");
    assert!(client.text("INFO stats").contains("pubsub_channels:1"));
    assert_eq!(client.integer("PUBSUB NUMPAT"), 1);
    let line = client.text("CLIENT LIST TYPE pubsub");
    assert!(line.contains("flags=P") && line.contains("sub=1 psub=1"), "{line}");
    drop(listener);
    until("its patterns are forgotten", || client.integer("PUBSUB NUMPAT") == 0);
    assert_eq!(client.integer("PUBLISH c m"), 0);
    assert_eq!(client.words("PUBSUB CHANNELS"), Value::Array(Vec::new()));
}

/// A client with replies turned off still gets subscription confirmations. In RESP3 a client also
/// receives its own messages.
#[test]
fn confirmations_and_own_messages_come_as_redis_sends_them() {
    let Some(redis) = Redis::start(&[]) else { return };
    let server = Server::start(&["--shards", "2"]);
    let scenes: &[(&str, usize)] = &[
        (
            "HELLO 3|SUBSCRIBE c|PUBLISH c one|PSUBSCRIBE c*|PUBLISH c two|PUBLISH d three|UNSUBSCRIBE c|PUBLISH c four",
            12,
        ),
        ("CLIENT REPLY OFF|PING|SUBSCRIBE c d|PING|PSUBSCRIBE x*|UNSUBSCRIBE c|UNSUBSCRIBE|PUNSUBSCRIBE", 6),
        ("CLIENT REPLY SKIP|SUBSCRIBE c|PING", 2),
        ("HELLO 3|CLIENT REPLY OFF|SUBSCRIBE c|PUBLISH c one|CLIENT REPLY ON|PING", 5),
    ];
    for (scene, replies) in scenes {
        if scene.contains("PUBLISH c two") && !redis.since("7.2", "a publisher's own message") {
            continue;
        }
        let [expected, got] = [redis.client(), server.client()].map(|mut client| {
            let bytes: Vec<u8> =
                scene.split('|').flat_map(|line| encode(&line.split(' ').collect::<Vec<_>>())).collect();
            client.send_raw(&bytes).unwrap();
            let mut all = next(&mut client, *replies);
            // Drop the HELLO reply, which has the server's version.
            all.retain(|reply| !reply.contains("server"));
            all
        });
        assert_eq!(got, expected, "{scene}");
    }
}

#[test]
fn keys_that_are_new_or_missed_are_events() {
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
fn keys_from_before_the_start_or_the_setting_are_told_of_when_they_expire() {
    // On a busy machine the restart takes longer than the keys' TTL. Retry with a longer TTL then.
    let told = [4000, 16_000, 64_000].into_iter().find_map(hear_of_old_keys).expect("a server starts within a minute");
    let expected = ["before:start", "before:setting", "list", "since"];
    assert!(told.iter().zip(expected).all(|(told, key)| told.contains(key)), "{told:?}");
}

/// Returns the expired events of four keys with a TTL of `ms`, or `None` if the setup took too
/// long.
fn hear_of_old_keys(ms: u64) -> Option<Vec<String>> {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::start_in(dir.path(), &["--shards", "2"]);
    let (mut client, began) = (server.client(), Instant::now());
    client.ok(&format!("SET before:start 1 PX {ms}"));
    client.integer("RPUSH list x");
    client.integer(&format!("PEXPIRE list {ms}"));
    client.ok(&format!("SET deleted 1 PX {ms}"));
    server.stop();
    let server = Server::start_in(dir.path(), &["--shards", "2"]);
    let mut client = server.client();
    client.ok(&format!("SET before:setting 1 PX {ms}"));
    client.ok("CONFIG SET notify-keyspace-events Ex");
    let mut listener = server.client();
    listener.words("SUBSCRIBE __keyevent@0__:expired");
    client.integer("DEL deleted");
    client.ok(&format!("SET since 1 PX {ms}"));
    // The scan of stored keys takes a tick or two.
    if began.elapsed() > Duration::from_millis(ms * 3 / 4) {
        return None;
    }
    let mut told = next(&mut listener, 4);
    // The messages sort by key length, which precedes the key.
    told.sort();
    Some(told)
}

#[test]
fn a_publisher_hears_its_own_message_after_the_reply() {
    let server = Server::start(&["--shards", "1"]);
    let mut client = server.client();
    client.words("HELLO 3");
    client.words("SUBSCRIBE c");
    client.send_raw(b"PUBLISH c m\r\nPING\r\n").unwrap();
    let kinds = [0; 3].map(|_| client.raw_reply().unwrap()[0]);
    assert_eq!(&kinds, b":>+");
}
