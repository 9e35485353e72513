//! Blocking list, sorted set and stream commands: the replies to blocked clients, and exactly-once
//! delivery of each element.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use corering_resp::Value;

use crate::common::client::encode;
use crate::common::redis::Redis;
use crate::common::{Client, Server, until};

/// Scenarios for several clients. A line starts with a client's name:
/// - `a > COMMAND`: the client sends the command and blocks;
/// - `a COMMAND | COMMAND`: the client pipelines the commands and reads the replies;
/// - `a <`: the client reads the reply to its blocking command;
/// - `waiting`: records the number of blocked clients.
const SCENARIOS: &[&str] = &[
    // A push and the serving of blocked clients are one atomic operation.
    "a > BLPOP q 0
     b RPUSH q x | LRANGE q 0 -1 | DEL q
     a <",
    "a > BLPOP q 0
     b > BRPOP q 0
     c > BLMPOP 0 1 q LEFT COUNT 2
     d RPUSH q 1 2 | RPUSH q 3 4 5 | LRANGE q 0 -1
     a <
     b <
     c <",
    "a > BZPOPMIN z 0
     b > BZMPOP 0 1 z MAX COUNT 5
     d ZADD z 1 one 2 two 3 three | ZCARD z
     a <
     b <",
    "a > BLPOP q 0
     b EVAL \"redis.call('rpush',KEYS[1],'x','y')return(redis.call('lrange',KEYS[1],0,-1))\" 1 q | LRANGE q 0 -1
     a <",
    // Only the state after EXEC counts.
    "a > BLPOP q 0
     b MULTI | RPUSH q x | DEL q | EXEC
     waiting
     b RPUSH q y
     a <",
    // Elements that arrive by other commands than a push.
    "a > BLPOP q 0
     b RPUSH other 1 2 | RENAME other q | LRANGE q 0 -1
     a <",
    "a > BZPOPMAX z 0
     b ZADD other 1 one 2 two | ZUNIONSTORE z 1 other | ZRANGE z 0 -1
     a <",
    // Chains of moves, across any shards.
    "a > BLMOVE q1 q2 LEFT RIGHT 0
     b > BLMOVE q2 q3 LEFT RIGHT 0
     c > BRPOPLPUSH q3 q4 0
     d RPUSH q1 x | EXISTS q1 q2 q3 | LRANGE q4 0 -1
     a <
     b <
     c <",
    "a > BLMOVE q q LEFT RIGHT 0
     d RPUSH q 1 2 | LRANGE q 0 -1
     a <",
    // A client that cannot take the element gets an error and does not block the others.
    "b SET t text
     a > BRPOPLPUSH q t 0
     b > BLMOVE q t LEFT LEFT 0
     c > BLPOP q 0
     d LPUSH q foo | EXISTS q
     a <
     b <
     c <",
    "a > BLPOP q 0
     b SET q text | DEL q | ZADD q 1 one | DEL q | SADD q one | DEL q
     waiting
     b RPUSH q x
     a <",
    // Streams.
    "a > XREAD BLOCK 0 STREAMS s t $ $
     b > XREAD COUNT 1 BLOCK 0 STREAMS t s 0 0
     d MULTI | XADD t 1-1 f 1 | XADD t 1-2 f 2 | EXEC | DEL s t
     a <
     b <",
    "d XGROUP CREATE s g $ MKSTREAM
     a > XREADGROUP GROUP g one BLOCK 0 STREAMS s >
     b > XREADGROUP GROUP g two BLOCK 0 STREAMS s >
     c > XREADGROUP GROUP g three BLOCK 0 STREAMS s >
     d XADD s 1-1 f 1 | XADD s 1-2 f 2 | XLEN s | XPENDING s g | DEL s
     a <
     b <
     c <",
    // Every group gets every entry, and blocked consumers are visible in XINFO.
    "d XGROUP CREATE s g $ MKSTREAM | XGROUP CREATE s h $
     a > XREADGROUP GROUP h one COUNT 1 BLOCK 0 STREAMS s >
     b > XREADGROUP GROUP g two COUNT 1 BLOCK 0 STREAMS s >
     c > XREADGROUP GROUP h three COUNT 1 BLOCK 0 STREAMS s >
     e > XREADGROUP GROUP h four COUNT 1 BLOCK 0 STREAMS s >
     f > XREADGROUP GROUP h five COUNT 1 BLOCK 0 STREAMS s >
     d XINFO GROUPS s | MULTI | XADD s 1-1 f 1 | XADD s 1-2 f 2 | EXEC | PEXPIRE s 30
     a <
     b <
     c <
     e <
     f <",
    // CLIENT UNBLOCK.
    "a > BLPOP q 0
     b CLIENT UNBLOCK ID(a)
     a <
     a > BLMOVE q r LEFT LEFT 0
     b CLIENT UNBLOCK ID(a) TIMEOUT | CLIENT UNBLOCK ID(a) | CLIENT UNBLOCK ID(a) LATER | CLIENT UNBLOCK x
     a <
     a > XREAD BLOCK 0 STREAMS s $
     b CLIENT UNBLOCK ID(a) ERROR | RPUSH q x | LLEN q
     a <",
];

/// Commands that delete or replace a stream or its group while `a` is blocked as a consumer.
const STREAM_REMOVALS: &[&str] = &[
    "DEL s",
    "DEL s t",
    "UNLINK s",
    "SET s text",
    "MSET s 1 t 2",
    "RENAME s t",
    "SADD o m | RENAME o s",
    "XADD o 5-1 f v | RENAME o s",
    "SADD o m | COPY o s REPLACE",
    "SADD o m | SUNIONSTORE s o",
    "ZADD o 1 m | ZRANGESTORE s o 0 -1",
    "SET o x | BITOP NOT s o",
    "XGROUP DESTROY s g",
    "PEXPIRE s 30",
    "PEXPIRE s 0",
    "EVAL return(redis.call('del',KEYS[1])) 1 s",
    "MULTI | DEL s | EXEC",
    "MULTI | DEL s | SADD s m | EXEC",
    "MULTI | DEL s | XGROUP CREATE s g $ MKSTREAM | EXEC | DEL s",
    "FLUSHDB",
    "FLUSHALL",
];

struct ScenarioRunner<'a> {
    connect: &'a dyn Fn() -> Client,
    clients: BTreeMap<String, (Client, i64)>,
    transcript: Vec<String>,
}

impl ScenarioRunner<'_> {
    fn blocked_count(&self) -> i64 {
        let info = (self.connect)().text("INFO clients");
        let line = info.lines().find_map(|line| line.strip_prefix("blocked_clients:"));
        line.unwrap().trim().parse().unwrap()
    }

    fn play(connect: &dyn Fn() -> Client, scenario: &str) -> Vec<String> {
        connect().ok("FLUSHALL");
        let mut runner = ScenarioRunner { connect, clients: BTreeMap::new(), transcript: Vec::new() };
        until("no client is blocked", || runner.blocked_count() == 0);
        for line in scenario.lines().map(str::trim) {
            runner.run(line);
        }
        runner.transcript
    }

    fn run(&mut self, line: &str) {
        if line == "waiting" {
            return self.transcript.push(format!("{} wait", self.blocked_count()));
        }
        let (name, what) = line.split_once(' ').unwrap();
        let connect = || {
            let mut client = (self.connect)();
            let id = client.integer("CLIENT ID");
            (client, id)
        };
        self.clients.entry(name.to_owned()).or_insert_with(connect);
        let words = |command: &str| -> Vec<String> {
            let word = |word: &str| match word.strip_prefix("ID(").and_then(|name| name.strip_suffix(')')) {
                Some(name) => self.clients[name].1.to_string(),
                None => word.trim_matches('"').to_owned(),
            };
            command.split_ascii_whitespace().map(word).collect()
        };
        if let Some(command) = what.strip_prefix("> ") {
            let (command, before) = (words(command), self.blocked_count());
            self.clients.get_mut(name).unwrap().0.send(&command).unwrap();
            return until("it waits", || self.blocked_count() > before);
        }
        let count = what.split('|').count();
        let all: Vec<u8> = what.split('|').flat_map(|command| encode(&words(command))).collect();
        let client = &mut self.clients.get_mut(name).unwrap().0;
        if what != "<" {
            client.send_raw(&all).unwrap();
        }
        for _ in 0..count {
            let reply = client.raw_reply().unwrap();
            self.transcript.push(format!("{name}: {}", reply.escape_ascii()));
        }
    }
}

/// With several groups, only a client that waits within one is served in the commit of the write.
fn with_awaited_keys_in_one_group(server: &Server, scenario: &str) -> String {
    let tag = |word: &str| match word.trim_end() {
        "q" | "q1" | "q2" | "q3" | "q4" | "s" | "t" if server.is_grown() => format!("{{q}}{word}"),
        _ => word.to_owned(),
    };
    scenario.split_inclusive([' ', '\n']).map(tag).collect()
}

/// As in Redis 7.0. Later versions rerun the blocked command, which checks its keys in argument
/// order.
#[test]
fn a_waiter_is_served_from_the_key_that_a_transaction_wrote_first() {
    let server = Server::start(&["--shards", "4"]);
    for (waits, writes, reply) in [
        ("BLPOP k1 k2 k3 k4 0", "RPUSH k3 first | RPUSH k1 second", "*2 $2 k3 $5 first "),
        ("XREAD BLOCK 0 STREAMS s t $ $", "XADD t 1-1 f 1 | XADD s 1-3 f 3", "*1 *2 $1 t *1 *2 $3 1-1 *2 $1 f $1 1 "),
    ] {
        let transcript =
            ScenarioRunner::play(&|| server.client(), &format!("a > {waits}\nb MULTI | {writes} | EXEC\na <"));
        assert_eq!(transcript.last().unwrap().replace("\\r\\n", " "), format!("a: {reply}"));
    }
}

#[test]
fn replies_to_blocked_clients_match_redis() {
    let Some(redis) = Redis::start(&[]) else { return };
    let ours = Server::start(&["--shards", "4"]);
    let ends = STREAM_REMOVALS.iter().map(|end| {
        format!("b XADD s 1-1 f v | XGROUP CREATE s g $\na > XREADGROUP GROUP g me BLOCK 0 STREAMS s >\nb {end}\na <")
    });
    for scenario in SCENARIOS.iter().map(|scenario| (*scenario).to_owned()).chain(ends) {
        // In each of these a consumer's stream is removed, for which Redis 7.0 has different
        // errors.
        if scenario.contains("XREADGROUP") && !redis.since("7.2", &scenario.replace('\n', ";")) {
            continue;
        }
        let scenario = with_awaited_keys_in_one_group(&ours, &scenario);
        let expected = ScenarioRunner::play(&|| redis.client(), &scenario);
        assert_eq!(ScenarioRunner::play(&|| ours.client(), &scenario), expected, "{scenario}");
    }
}

#[test]
fn a_blocking_command_never_times_out_early() {
    let server = Server::start(&["--durability", "none"]);
    let mut client = server.client();
    for command in ["BLPOP q 0.002", "XREAD BLOCK 2 STREAMS s $"].repeat(150) {
        let started = std::time::Instant::now();
        assert_eq!(client.cmd(command), Value::Null);
        assert!(started.elapsed() >= Duration::from_millis(2), "{command}: {:?}", started.elapsed());
    }
}

#[test]
fn a_moved_element_is_in_exactly_one_list_after_a_crash() {
    const PUSHED: usize = 4000;
    let dir = tempfile::tempdir().unwrap();
    for round in 0..3 {
        let mut server = Server::start_in(dir.path(), &["--shards", "4"]);
        server.client().ok("FLUSHALL");
        let started = &AtomicU8::new(0);
        let acked = std::thread::scope(|scope| {
            for worker in 0..6 {
                let mut client = server.client();
                scope.spawn(move || {
                    let line = format!("BLMOVE queue{} work{worker} LEFT RIGHT 0", worker % 2);
                    while client.try_call(&line.split(' ').collect::<Vec<_>>()).is_ok() {}
                });
            }
            let producers: Vec<_> = (0..2)
                .map(|producer| {
                    let mut client = server.client();
                    scope.spawn(move || {
                        let queue = format!("queue{producer}");
                        let push = |client: &mut Client, n: usize| {
                            let pushed: Vec<String> = (n..n + 4).map(|n| format!("{producer}:{n}")).collect();
                            let all: Vec<u8> = pushed.iter().flat_map(|one| encode(&["RPUSH", &queue, one])).collect();
                            client.send_raw(&all)?;
                            let replied = (0..4).try_for_each(|_| client.reply().map(drop));
                            replied.inspect(|()| _ = started.fetch_or(1 << producer, Ordering::Relaxed))
                        };
                        (0..PUSHED).step_by(4).take_while(|n| push(&mut client, *n).is_ok()).count() * 4
                    })
                })
                .collect();
            until("both producers have a reply", || started.load(Ordering::Relaxed) == 0b11);
            std::thread::sleep(Duration::from_millis(150 + 100 * round));
            server.kill();
            producers.into_iter().map(|producer| producer.join().unwrap()).collect::<Vec<_>>()
        });
        let server = Server::start_in(dir.path(), &["--shards", "4"]);
        let mut client = server.client();
        let mut found: BTreeMap<String, usize> = BTreeMap::new();
        for list in (0..6).map(|worker| format!("work{worker}")).chain((0..2).map(|queue| format!("queue{queue}"))) {
            for element in client.call(&["LRANGE", &list, "0", "-1"]).as_array().unwrap() {
                *found.entry(String::from_utf8(element.as_bytes().unwrap().to_vec()).unwrap()).or_default() += 1;
            }
        }
        assert!(found.values().all(|times| *times == 1), "some elements are duplicated");
        for (producer, acked) in acked.iter().enumerate() {
            assert!(*acked > 0, "it pushed something");
            let lost = (0..*acked).find(|n| !found.contains_key(&format!("{producer}:{n}")));
            assert_eq!(lost, None, "{acked} pushes were acknowledged");
        }
    }
}

#[test]
fn each_element_is_delivered_once_and_in_order() {
    const EACH: usize = 1500;
    let server = Server::start(&["--shards", "4", "--durability", "none"]);
    let taken: Vec<Vec<(String, usize)>> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..6)
            .map(|worker| {
                let mut client = server.client();
                scope.spawn(move || {
                    let mut taken = Vec::new();
                    // Workers block on several keys, in different orders. One variant pops several
                    // elements at once.
                    let line = ["BLPOP a b c 0", "BLPOP c b a 0", "BLMPOP 0 3 b c a LEFT COUNT 3"][worker % 3];
                    loop {
                        let reply = client.cmd(line);
                        let reply = reply.as_array().unwrap_or_else(|| panic!("{line}: {reply:?}"));
                        let (key, elements) = match &reply[1] {
                            Value::Array(elements) => (&reply[0], elements.clone()),
                            element => (&reply[0], vec![element.clone()]),
                        };
                        let key = String::from_utf8(key.as_bytes().unwrap().to_vec()).unwrap();
                        for element in elements {
                            match std::str::from_utf8(element.as_bytes().unwrap()).unwrap().parse() {
                                Ok(n) => taken.push((key.clone(), n)),
                                Err(_) => return taken,
                            }
                        }
                    }
                })
            })
            .collect();
        let producers: Vec<_> = ["a", "b", "c"]
            .into_iter()
            .map(|key| {
                let mut client = server.client();
                scope.spawn(move || {
                    for n in (0..EACH).step_by(5) {
                        let all: Vec<u8> = (n..n + 5).flat_map(|n| encode(&["RPUSH", key, &n.to_string()])).collect();
                        client.send_raw(&all).unwrap();
                        (0..5).for_each(|_| drop(client.reply().unwrap()));
                    }
                })
            })
            .collect();
        producers.into_iter().for_each(|producer| producer.join().unwrap());
        let mut client = server.client();
        let mut left = i64::MAX;
        while left > 0 {
            until("another element is taken", || {
                let now = ["a", "b", "c"].into_iter().map(|key| client.integer(&format!("LLEN {key}"))).sum();
                std::mem::replace(&mut left, now) > now
            });
            std::thread::sleep(Duration::from_millis(50));
        }
        for worker in workers.iter().cycle().take_while(|_| workers.iter().any(|worker| !worker.is_finished())) {
            if !worker.is_finished() {
                client.integer("RPUSH a end");
                std::thread::sleep(Duration::from_millis(2));
            }
        }
        workers.into_iter().map(|worker| worker.join().unwrap()).collect()
    });
    for key in ["a", "b", "c"] {
        let mut all: Vec<usize> = Vec::new();
        for taken in &taken {
            let own: Vec<usize> = taken.iter().filter(|(of, _)| of == key).map(|(_, n)| *n).collect();
            assert!(own.is_sorted(), "a worker gets them in the order in which they were pushed");
            all.extend(own);
        }
        all.sort_unstable();
        assert_eq!(all, (0..EACH).collect::<Vec<_>>(), "{key}");
    }
}

#[test]
fn a_client_that_disconnects_behind_a_large_pipeline_stops_waiting() {
    let server = Server::start(&["--shards", "1"]);
    let (mut gone, mut client) = (server.client(), server.client());
    gone.send_raw(&[encode(&["BLPOP", "jobs", "0"]), encode(&["SET", "k", &"v".repeat(300_000)])].concat()).unwrap();
    until("it is blocked", || client.text("INFO clients").contains("blocked_clients:1"));
    drop(gone);
    until("it is gone", || client.text("INFO clients").contains("connected_clients:1\r"));
    assert_eq!(client.integer("EXISTS k"), 0);
}
