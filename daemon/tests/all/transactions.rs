//! MULTI, EXEC and WATCH with concurrent connections and cross-shard keys.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corering_resp::Value;
use serde_json::Value as Json;

use crate::common::client::encode;
use crate::common::{Server, corering, run_with_backpressure};

const ACCOUNTS: usize = 12;

fn number(value: &Value) -> i64 {
    match value {
        Value::Bulk(text) => std::str::from_utf8(text).unwrap().parse().unwrap(),
        Value::Integer(n) => *n,
        other => panic!("{other:?} is no number"),
    }
}

fn balances(value: Value) -> Vec<i64> {
    let Value::Array(items) = value else { panic!("{value:?} is no array") };
    items.iter().map(number).collect()
}

fn all_accounts() -> String {
    (0..ACCOUNTS).map(|i| format!(" account:{i}")).collect()
}

/// Transfers money by MULTI and EXEC, with and without WATCH, and moves a key by RENAME. Readers
/// always see the full total and exactly one key.
#[test]
fn concurrent_transfers_conserve_the_total() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    for i in 0..ACCOUNTS {
        client.ok(&format!("SET account:{i} 100"));
    }
    let stop = AtomicBool::new(false);
    let retries = std::thread::scope(|scope| {
        let watchers: Vec<_> = (0..4)
            .map(|seed| {
                let server = &server;
                scope.spawn(move || {
                    let mut client = server.client();
                    let mut random = fastrand::Rng::with_seed(seed);
                    let (mut done, mut retries) = (0, 0);
                    while done < 60 {
                        let (from, to) = (random.usize(..ACCOUNTS), random.usize(..ACCOUNTS));
                        if from == to {
                            continue;
                        }
                        if random.bool() {
                            client.ok("MULTI");
                            client.cmd(&format!("DECRBY account:{from} 3"));
                            client.cmd(&format!("INCRBY account:{to} 3"));
                            assert!(matches!(client.cmd("EXEC"), Value::Array(parts) if parts.len() == 2));
                            done += 1;
                            continue;
                        }
                        client.ok(&format!("WATCH account:{from} account:{to}"));
                        let (a, b) = (
                            number(&client.cmd(&format!("GET account:{from}"))),
                            number(&client.cmd(&format!("GET account:{to}"))),
                        );
                        client.ok("MULTI");
                        client.cmd(&format!("MSET account:{from} {} account:{to} {}", a - 7, b + 7));
                        match client.cmd("EXEC") {
                            Value::Null => retries += 1,
                            Value::Array(parts) => {
                                assert_eq!(parts, [Value::Simple(b"OK".to_vec())]);
                                done += 1;
                            }
                            other => panic!("EXEC answered {other:?}"),
                        }
                    }
                    retries
                })
            })
            .collect();
        let reader = scope.spawn(|| {
            let mut client = server.client();
            let mut reads = 0;
            while !stop.load(Ordering::Relaxed) {
                assert_eq!(balances(client.cmd(&format!("MGET{}", all_accounts()))).iter().sum::<i64>(), 1200, "MGET");
                client.ok("MULTI");
                client.cmd(&format!("MGET{}", all_accounts()));
                let Value::Array(parts) = client.cmd("EXEC") else { panic!("no array") };
                assert_eq!(balances(parts[0].clone()).iter().sum::<i64>(), 1200, "in MULTI");
                reads += 1;
            }
            reads
        });
        let mover = scope.spawn(|| {
            let mut client = server.client();
            client.ok("SET place:0 here");
            let mut moves = 0;
            while !stop.load(Ordering::Relaxed) {
                client.ok(&format!("RENAME place:{} place:{}", moves % 7, (moves + 1) % 7));
                moves += 1;
            }
            moves
        });
        let checker = scope.spawn(|| {
            let mut client = server.client();
            let places: String = (0..7).map(|i| format!(" place:{i}")).collect();
            while client.cmd(&format!("EXISTS{places}")) == Value::Integer(0) {}
            while !stop.load(Ordering::Relaxed) {
                assert_eq!(
                    client.cmd(&format!("EXISTS{places}")),
                    Value::Integer(1),
                    "the key exists under exactly one name"
                );
            }
        });
        let retries: u64 = watchers.into_iter().map(|watcher| watcher.join().unwrap()).sum();
        stop.store(true, Ordering::Relaxed);
        assert!(reader.join().unwrap() > 0 && mover.join().unwrap() > 0);
        checker.join().unwrap();
        retries
    });
    assert_eq!(balances(client.cmd(&format!("MGET{}", all_accounts()))).iter().sum::<i64>(), 1200);
    let text = client.text("INFO transactions");
    assert!(text.contains(&format!("exec_refused_watched:{retries}\r\n")), "{retries} {text}");
}

/// Number of successful MSETNX calls by each of the two writers.
const ROUNDS: i64 = 150;

/// Races cross-shard MSETNX, RENAMENX, DEL and UNLINK against each other, and against a reader that
/// takes snapshots of all keys.
#[test]
fn multi_key_commands_are_atomic_across_shards() {
    let server = Server::start(&["--shards", "3"]);
    let keys = |name: &str| (0..8).map(|i| format!(" {name}:{i}")).collect::<String>();
    let pairs = |name: &str, value: i64| (0..8).map(|i| format!(" {name}:{i} {value}")).collect::<String>();
    let stop = AtomicBool::new(false);
    // Two writers compete to create all keys. The winner then deletes them, also atomically.
    let set_and_delete = |owner: i64, delete: &str| {
        let mut client = server.client();
        let (mut made, mut refused) = (0, 0_i64);
        while made < ROUNDS {
            match client.integer(&format!("MSETNX{}", pairs("many", owner))) {
                1 => {
                    made += 1;
                    // No other client deletes the keys while this one owns them.
                    assert_eq!(balances(client.cmd(&format!("MGET{}", keys("many")))), [owner; 8]);
                    assert_eq!(client.integer(&format!("{delete}{}", keys("many"))), 8, "{delete}");
                }
                0 => refused += 1,
                other => panic!("MSETNX answered {other}"),
            }
        }
        refused
    };
    // Two clients delete whatever exists, which must be all keys or none.
    let delete_whatever_is_there = |delete: &str| {
        let mut client = server.client();
        let mut deleted = 0;
        while !stop.load(Ordering::Relaxed) {
            client.integer(&format!("MSETNX{}", pairs("open", 1)));
            match client.integer(&format!("{delete}{}", keys("open"))) {
                8 => deleted += 1,
                0 => {}
                other => panic!("{delete} found {other} of 8 keys that come and go together"),
            }
        }
        deleted
    };
    // Three tokens move between eight keys. A move to an occupied key is refused, and no token is
    // lost.
    let rename = |seed: u64| {
        let mut client = server.client();
        let mut random = fastrand::Rng::with_seed(seed);
        let (mut moved, mut refused) = (0, 0);
        while !stop.load(Ordering::Relaxed) {
            let (from, to) = (random.usize(..8), random.usize(..8));
            match client.cmd(&format!("RENAMENX token:{from} token:{to}")) {
                Value::Integer(1) => moved += 1,
                Value::Integer(0) => refused += 1,
                other => assert_eq!(other.as_bytes().unwrap(), b"ERR no such key", "token:{from} to token:{to}"),
            }
        }
        (moved, refused)
    };
    let read_snapshots = || {
        let mut client = server.client();
        while !stop.load(Ordering::Relaxed) {
            for name in ["many", "open"] {
                let seen = client.cmd(&format!("MGET{}", keys(name)));
                let seen = seen.as_array().unwrap();
                assert!(seen.iter().all(|value| *value == seen[0]), "{name}: {seen:?}");
            }
            let tokens = client.cmd(&format!("MGET{}", keys("token")));
            let mut tokens: Vec<i64> =
                tokens.as_array().unwrap().iter().filter(|value| **value != Value::Null).map(number).collect();
            tokens.sort_unstable();
            assert_eq!(tokens, [0, 1, 2], "each token is in exactly one key");
        }
    };
    server.client().ok("MSET token:0 0 token:1 1 token:2 2");
    std::thread::scope(|scope| {
        let makers =
            [(1, "DEL"), (2, "UNLINK")].map(|(owner, delete)| scope.spawn(move || set_and_delete(owner, delete)));
        let deleters = ["DEL", "UNLINK"].map(|delete| scope.spawn(move || delete_whatever_is_there(delete)));
        let movers = [3, 4].map(|seed| scope.spawn(move || rename(seed)));
        let reader = scope.spawn(read_snapshots);
        // These threads end by themselves, even if an assertion fails. The others are stopped
        // afterwards.
        let made = makers.map(|maker| maker.join());
        stop.store(true, Ordering::Relaxed);
        let refused: i64 = made.into_iter().map(|refused| refused.unwrap()).sum();
        let deleted = deleters.map(|deleter| deleter.join().unwrap());
        let moved = movers.map(|mover| mover.join().unwrap());
        reader.join().unwrap();
        // Every case occurred.
        assert!(refused > 0 && deleted.iter().all(|deleted| *deleted > 0), "{refused} {deleted:?}");
        assert!(moved.iter().all(|(moved, refused)| *moved > 0 && *refused > 0), "{moved:?}");
    });
}

#[test]
fn watch_detects_writes_by_other_connections() {
    let server = Server::start(&["--shards", "2"]);
    let (mut own, mut other) = (server.client(), server.client());
    for (change, refused) in [
        ("SET k 2", true),
        ("DEL k", true),
        ("SET l 2", true),
        ("PEXPIRE k 1", true),
        ("RENAME k m", true),
        ("FLUSHALL", true),
        ("GET k", false),
        ("SET m 2", false),
        ("DEL none", false),
        ("INCR none", false),
    ] {
        own.ok("FLUSHALL");
        own.ok("MSET k 1 l 1");
        own.ok("WATCH k l");
        other.cmd(change);
        if change.starts_with("PEXPIRE") {
            std::thread::sleep(Duration::from_millis(20));
        }
        own.ok("MULTI");
        own.cmd("SET done yes");
        let reply = own.cmd("EXEC");
        assert_eq!(reply == Value::Null, refused, "{change}: {reply:?}");
        let done = if refused { Value::Null } else { Value::Bulk(b"yes".to_vec()) };
        assert_eq!(own.cmd("GET done"), done, "{change}");
    }
}

/// A guard on one command applies to the whole transaction.
#[test]
fn a_guard_on_one_command_fences_the_whole_transaction() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    for (token, passes) in [("1", false), ("held", true)] {
        client.ok("FLUSHALL");
        let token = match passes {
            false => token.to_owned(),
            true => {
                assert!(!client.cmd("SESSION.OPEN").is_error());
                let grant = client.cmd("LOCK.ACQUIRE name");
                grant.as_array().unwrap()[0].as_integer().unwrap().to_string()
            }
        };
        client.ok("MULTI");
        client.cmd("SET first 1");
        client.cmd(&format!("GUARD name {token} SET second 2"));
        client.cmd("SET third 3");
        let reply = client.cmd("EXEC");
        assert_eq!(reply.is_error(), !passes, "{reply:?}");
        let there = if passes { 3 } else { 0 };
        assert_eq!(client.cmd("EXISTS first second third"), Value::Integer(there));
    }
}

/// A standalone GUARD applies to everything between MULTI and EXEC, even if the transaction has no
/// other command.
#[test]
fn a_standalone_guard_fences_the_whole_transaction() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    assert!(!client.cmd("SESSION.OPEN").is_error());
    let token = client.cmd("LOCK.ACQUIRE name").as_array().unwrap()[0].as_integer().unwrap();
    let queued = Value::Simple(b"QUEUED".to_vec());
    let ok = Value::Simple(b"OK".to_vec());
    assert!(client.cmd(&format!("GUARD name {token}")).is_error(), "a standalone GUARD needs MULTI");
    for (token, passes) in [(token, true), (token + 1, false)] {
        client.ok("FLUSHALL");
        client.ok("MULTI");
        assert_eq!(client.cmd("SET first 1"), queued);
        assert_eq!(client.cmd(&format!("GUARD name {token} GUARD name {token}")), queued);
        assert_eq!(client.cmd("SET second 2"), queued);
        let reply = client.cmd("EXEC");
        match passes {
            true => assert_eq!(reply, Value::Array(vec![ok.clone(), ok.clone(), ok.clone()])),
            false => assert!(reply.as_bytes().unwrap().starts_with(b"FENCED "), "{reply:?}"),
        }
        assert_eq!(client.integer("EXISTS first second"), if passes { 2 } else { 0 });
        client.ok("MULTI");
        assert_eq!(client.cmd(&format!("GUARD name {token}")), queued);
        assert_eq!(client.cmd("EXEC").is_error(), !passes);
    }
}

/// Commands on the whole keyspace run in order within the transaction, like any other command.
#[test]
fn whole_keyspace_commands_are_part_of_the_transaction() {
    let server = Server::start(&["--shards", "2"]);
    let (mut client, mut other) = (server.client(), server.client());
    client.ok("MSET a 1 b 2 c 3");
    client.ok("SELECT 1");
    client.ok("SET elsewhere 1");
    client.ok("SELECT 0");
    client.ok("MULTI");
    for line in [
        "DEL b",
        "SET d 4",
        "KEYS *",
        "DBSIZE",
        "SCAN 0 COUNT 2",
        "RANDOMKEY",
        "FLUSHDB",
        "DBSIZE",
        "RANDOMKEY",
        "SET e 5",
        "SELECT 1",
        "DBSIZE",
        "FLUSHALL",
        "SELECT 0",
        "KEYS *",
    ] {
        assert_eq!(client.cmd(line), Value::Simple(b"QUEUED".to_vec()), "{line}");
    }
    let Value::Array(parts) = client.cmd("EXEC") else { panic!("no array") };
    let names = |names: &[&str]| Value::Array(names.iter().map(|name| Value::Bulk(name.as_bytes().to_vec())).collect());
    assert_eq!(parts[2], names(&["a", "c", "d"]));
    assert_eq!(parts[3], Value::Integer(3));
    let scanned = parts[4].as_array().unwrap();
    assert!(scanned[0] != Value::Bulk(b"0".to_vec()) && scanned[1] == names(&["a", "c"]), "{scanned:?}");
    assert!([&b"a"[..], b"c", b"d"].contains(&parts[5].as_bytes().unwrap()));
    assert_eq!(parts[7..9], [Value::Integer(0), Value::Null]);
    assert_eq!((&parts[11], &parts[14]), (&Value::Integer(1), &names(&[])));
    // The FLUSHALL is visible outside the transaction.
    assert_eq!(client.integer("DBSIZE"), 0);
    assert_eq!(other.integer("DBSIZE"), 0);
    // A client that counts keys sees each transaction of a client that renames them as atomic.
    for i in 0..50 {
        client.ok(&format!("SET k{i} x"));
    }
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let mover = scope.spawn(|| {
            let mut mover = server.client();
            for i in 0..100 {
                mover.ok("MULTI");
                for n in 0..5 {
                    mover.cmd(&format!(
                        "RENAME k{} k{}",
                        (i * 5 + n) % 50 + i / 10 * 50,
                        (i * 5 + n) % 50 + (i / 10 + 1) * 50
                    ));
                }
                assert!(!mover.cmd("EXEC").is_error());
            }
            stop.store(true, Ordering::Relaxed);
        });
        let mut reads = 0;
        while !stop.load(Ordering::Relaxed) || reads == 0 {
            client.ok("MULTI");
            client.cmd("DBSIZE");
            client.cmd("KEYS k*");
            let Value::Array(parts) = client.cmd("EXEC") else { panic!("no array") };
            assert_eq!(parts[0], Value::Integer(50));
            assert_eq!(parts[1].as_array().unwrap().len(), 50);
            reads += 1;
        }
        mover.join().unwrap();
    });
}

/// CLIENT LIST shows the state of a transaction that is being queued.
#[test]
fn client_list_counts_queued_commands() {
    let server = Server::start(&["--shards", "1"]);
    let (mut own, mut other) = (server.client(), server.client());
    own.ok("CLIENT SETNAME queueing");
    let mut line = || {
        let text = other.text("CLIENT LIST");
        text.lines().find(|line| line.contains("name=queueing")).expect("it is listed").to_owned()
    };
    assert!(line().contains(" multi=-1 ") && line().contains(" multi-mem=0 "));
    own.ok("MULTI");
    assert!(line().contains(" multi=0 ") && line().contains(" flags=x "), "{}", line());
    own.cmd("SET k v");
    own.cmd("GET k");
    assert!(line().contains(" multi=2 ") && !line().contains(" multi-mem=0 "), "{}", line());
    own.cmd("EXEC");
    assert!(line().contains(" multi=-1 ") && line().contains(" flags=N "), "{}", line());
}

/// The server is killed during concurrent EXECs. No transaction is partly applied after the
/// restart.
#[test]
fn exec_is_atomic_across_a_crash() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    let mut random = fastrand::Rng::with_seed(7);
    let mut acked = [0_i64; 4];
    for round in 0..6 {
        let mut server = Server::start_in(&dir, &["--shards", "2"]);
        let mut client = server.client();
        for (n, acked) in acked.iter_mut().enumerate() {
            let Value::Array(found) = client.cmd(&format!("MGET {n}a {n}b {n}c {n}d")) else { panic!("no array") };
            let found: Vec<i64> =
                found.iter().map(|value| if *value == Value::Null { 0 } else { number(value) }).collect();
            assert!(found.iter().all(|number| *number == found[0]), "round {round}, client {n}: {found:?}");
            assert!((*acked..=*acked + 1).contains(&found[0]), "round {round}, client {n}: {found:?} after {acked}");
            *acked = found[0];
        }
        let time = Duration::from_millis(random.u64(30..200));
        std::thread::scope(|scope| {
            for (n, acked) in acked.iter_mut().enumerate() {
                let port = server.port;
                scope.spawn(move || {
                    let mut client = crate::common::Client::connect(port);
                    loop {
                        let lines = ["MULTI".to_owned()]
                            .into_iter()
                            .chain(["a", "b", "c", "d"].map(|key| format!("INCR {n}{key}")))
                            .chain(["EXEC".to_owned()]);
                        let words =
                            lines.map(|line| crate::common::client::encode(&line.split(' ').collect::<Vec<_>>()));
                        if client.send_raw(&words.collect::<Vec<_>>().concat()).is_err() {
                            return;
                        }
                        let replies: Vec<_> = (0..6).map_while(|_| client.reply().ok()).collect();
                        match replies.get(5) {
                            Some(Value::Array(parts)) => *acked = number(&parts[0]),
                            Some(other) => panic!("EXEC answered {other:?}"),
                            None => return,
                        }
                    }
                });
            }
            std::thread::sleep(time);
            server.kill();
        });
    }
    assert!(acked.iter().sum::<i64>() > 20, "{acked:?}");
}

#[test]
fn commands_not_allowed_in_multi_are_refused_when_queued() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    for line in ["LOCK.ACQUIRE name", "SESSION.OPEN", "TX.BEGIN", "SAVE"] {
        client.ok("MULTI");
        assert!(client.cmd(line).is_error(), "{line}");
        assert_eq!(client.cmd("SET k v"), Value::Simple(b"QUEUED".to_vec()));
        let reply = client.cmd("EXEC");
        assert!(reply.is_error() && reply.as_bytes().unwrap().starts_with(b"EXECABORT "), "{line}: {reply:?}");
        assert_eq!(client.cmd("GET k"), Value::Null, "{line}");
    }
}

/// A pipeline with `transaction=True`, as redis-py and others send it: all at once, before the
/// first reply is read.
#[test]
fn a_pipelined_transaction_replies_in_order() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    let lines = [
        "SET before 1",
        "MULTI",
        "INCR before",
        "SET other x",
        "INCR other",
        "MGET before other",
        "EXEC",
        "GET before",
    ];
    let bytes: Vec<u8> =
        lines.iter().flat_map(|line| crate::common::client::encode(&line.split(' ').collect::<Vec<_>>())).collect();
    for round in 0..50 {
        client.send_raw(&bytes).unwrap();
        let (ok, queued) = (Value::Simple(b"OK".to_vec()), Value::Simple(b"QUEUED".to_vec()));
        let mut next = || client.reply().unwrap();
        assert_eq!([next(), next()], [ok.clone(), ok.clone()], "round {round}");
        (0..4).for_each(|_| assert_eq!(next(), queued));
        let Value::Array(parts) = next() else { panic!("no array") };
        assert_eq!(parts[..2], [Value::Integer(2), ok]);
        assert!(parts[2].is_error(), "{parts:?}");
        assert_eq!(parts[3], Value::Array(vec![Value::Bulk(b"2".to_vec()), Value::Bulk(b"x".to_vec())]));
        assert_eq!(next(), Value::Bulk(b"2".to_vec()));
    }
}

/// Cross-shard and single-shard commands keep their order within a connection, even when the
/// shards' inboxes are full.
#[test]
fn commands_see_earlier_cross_shard_writes_under_backpressure() {
    run_with_backpressure(|client, writer| {
        let keys: Vec<String> = (0..6).map(|i| format!("{writer}:{i}")).collect();
        let mut bytes = Vec::new();
        let rounds = 60;
        for i in 0..rounds {
            let now = i.to_string();
            let mut all = vec!["MSET"];
            all.extend(keys.iter().flat_map(|key| [key.as_str(), &now]));
            bytes.extend(encode(&all));
            bytes.extend(encode(&["APPEND", &keys[i % 6], "+"]));
            bytes.extend(encode(&["SET", &keys[(i + 1) % 6], "set"]));
            bytes.extend(encode(&["GET", &keys[(i + 2) % 6]]));
            bytes.extend(encode(&["GET", &keys[i % 6]]));
            bytes.extend(encode(&["RENAME", &keys[i % 6], &keys[(i + 3) % 6]]));
            bytes.extend(encode(&["MGET", &keys[(i + 1) % 6], &keys[(i + 3) % 6], &keys[i % 6]]));
        }
        client.send_raw(&bytes).unwrap();
        let (ok, bulk) = (Value::Simple(b"OK".to_vec()), |text: &str| Value::Bulk(text.into()));
        for i in 0..rounds {
            let (now, longer) = (i.to_string(), format!("{i}+"));
            assert_eq!(client.reply().unwrap(), ok, "MSET in round {i}");
            assert_eq!(client.reply().unwrap(), Value::Integer(longer.len() as i64), "APPEND in round {i}");
            assert_eq!(client.reply().unwrap(), ok, "SET in round {i}");
            assert_eq!(client.reply().unwrap(), bulk(&now), "round {i}");
            assert_eq!(client.reply().unwrap(), bulk(&longer), "round {i}");
            assert_eq!(client.reply().unwrap(), ok, "RENAME in round {i}");
            let seen = Value::Array(vec![bulk("set"), bulk(&longer), Value::Null]);
            assert_eq!(client.reply().unwrap(), seen, "round {i}");
        }
    });
}

/// Concurrent MSETs and SETs of different connections are batched. Each is still atomic and keeps
/// its order within its connection. Some are too large to be batched.
#[test]
fn batched_sets_are_each_atomic_and_in_order() {
    let server = Server::start(&["--shards", "2"]);
    let (rounds, long) = (200, "-".repeat(30 << 10));
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..12)
            .map(|writer| {
                let server = &server;
                let long = &long;
                scope.spawn(move || {
                    let [one, two, three] = [1, 2, 3].map(|i| format!("{writer}:{i}"));
                    let mut bytes = Vec::new();
                    for i in 0..rounds {
                        let (now, both) = (i.to_string(), format!("{writer}-{i}"));
                        let last = if i % 10 == 9 { long } else { &now };
                        bytes.extend(encode(&["SET", &one, "before"]));
                        bytes.extend(encode(&["MSET", &one, &now, "left", &both, &two, &now, "right", &both]));
                        bytes.extend(encode(&["SET", &two, "before"]));
                        bytes.extend(encode(&["SET", &three, "before"]));
                        bytes.extend(encode(&["MSET", &three, &now, &two, last]));
                        if i % 10 == 4 {
                            bytes.extend(encode(&["GET", &two]));
                        }
                    }
                    let mut client = server.client();
                    client.send_raw(&bytes).unwrap();
                    for i in 0..rounds {
                        for _ in 0..5 {
                            assert_eq!(client.reply().unwrap(), Value::Simple(b"OK".to_vec()));
                        }
                        if i % 10 == 4 {
                            assert_eq!(client.reply().unwrap(), Value::Bulk(i.to_string().into_bytes()));
                        }
                    }
                })
            })
            .collect();
        scope.spawn(|| {
            let mut reader = server.client();
            while !done.load(Ordering::Relaxed) {
                let Value::Array(both) = reader.cmd("MGET left right") else { panic!("no array") };
                assert_eq!(both[0], both[1], "half of an MSET");
            }
        });
        let ended: Vec<_> = writers.into_iter().map(|writer| writer.join()).collect();
        done.store(true, Ordering::Relaxed);
        ended.into_iter().for_each(|ended| ended.unwrap());
    });
    let mut client = server.client();
    for writer in 0..12 {
        assert_eq!(client.text(&format!("GET {writer}:1")), (rounds - 1).to_string());
        assert_eq!(client.text(&format!("GET {writer}:3")), (rounds - 1).to_string());
        assert_eq!(client.text(&format!("GET {writer}:2")), long);
    }
}

/// The SETs of a pipeline share log records, per shard.
#[test]
fn sets_in_a_pipeline_share_records() {
    let mut server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    let sets = (0..400).flat_map(|i| encode(&["SET", &format!("key{i}"), &i.to_string()]));
    client.send_raw(&sets.collect::<Vec<u8>>()).unwrap();
    for _ in 0..400 {
        assert_eq!(client.reply().unwrap(), Value::Simple(b"OK".to_vec()));
    }
    server.kill();
    let report = log_stats(&server);
    assert!(report("log_records") + report("unlogged_records") < 100, "{} records", report("log_records"));
    let again = Server::start_in(server.dir(), &[]);
    let mut client = again.client();
    (0..400).for_each(|i| assert_eq!(client.text(&format!("GET key{i}")), i.to_string()));
}

/// Simulates a machine crash by also deleting the log buffers. Acknowledged writes must be in the
/// shards' logs or in their shared journal.
#[test]
fn acknowledged_writes_survive_the_loss_of_the_log_buffers() {
    let home = tempfile::tempdir().unwrap();
    let mut server = Server::start_in(&home.path().join("data"), &["--shards", "2"]);
    let (mut crashes, mut journaled) = (0, 0);
    // How many records are only in the journal at a crash depends on when the shards' logs last
    // caught up.
    while journaled < 200 {
        assert!(
            crashes < 20,
            "too few records were only in the journal to prove anything: {journaled} records in {crashes} crashes"
        );
        std::thread::scope(|scope| {
            for writer in 0..8 {
                let server = &server;
                scope.spawn(move || {
                    let mut client = server.client();
                    for i in 0..15 {
                        assert_eq!(client.text(&format!("SET {writer}:{i} {crashes}:{i}")), "OK");
                        assert_eq!(client.text(&format!("MSET {writer}:left {i} {writer}:right {i}")), "OK");
                    }
                });
            }
        });
        // The logs catch up every few journal writes, and a slow writer's last ones have a record each.
        let (mut client, values) = (server.client(), (1..=20).map(|i| format!("{crashes}:{i}")));
        let pipeline = values.flat_map(|it| encode(&["MSET", "a", &it, "b", &it, "c", &it, "d", &it]));
        client.send_raw(&Vec::from_iter(pipeline)).unwrap();
        (1..=20).for_each(|_| assert_eq!(client.reply().unwrap(), Value::Simple(b"OK".to_vec())));
        server.kill();
        for shard in ["shard-0000", "shard-0001"] {
            std::fs::remove_file(server.dir().join(shard).join("stage")).unwrap();
        }
        journaled += log_stats(&server)("unlogged_records");
        server = Server::start_in(server.dir(), &[]);
        let mut client = server.client();
        for key in ["a", "b", "c", "d"] {
            assert_eq!(client.text(&format!("GET {key}")), format!("{crashes}:20"));
        }
        for writer in 0..8 {
            (0..15).for_each(|i| assert_eq!(client.text(&format!("GET {writer}:{i}")), format!("{crashes}:{i}")));
            for half in ["left", "right"] {
                assert_eq!(client.text(&format!("GET {writer}:{half}")), "14");
            }
        }
        crashes += 1;
    }
}

/// Runs `corering check` on a server's directory. Returns a function that sums a field over the
/// shards.
fn log_stats(server: &Server) -> impl Fn(&str) -> u64 {
    let report = corering(&["check", "--json", &server.dir().display().to_string()]);
    let report: Json = serde_json::from_slice(&report.stdout).unwrap();
    move |what| report["shards"].as_array().unwrap().iter().map(|shard| shard[what].as_u64().unwrap()).sum()
}

/// A connection submits the next cross-shard command without waiting for the previous one, so they
/// become durable together.
#[test]
fn pipelined_cross_shard_writes_share_log_flushes() {
    let commands = 400;
    let mut server = Server::standalone(&["--shards", "2"]);
    let mut client = server.client();
    let mut bytes = Vec::new();
    for i in 0..commands {
        bytes.extend(encode(&["MSET", "a", &i.to_string(), "b", "1", "c", "2", "d", "3"]));
    }
    client.send_raw(&bytes).unwrap();
    for _ in 0..commands {
        assert_eq!(client.reply().unwrap(), Value::Simple(b"OK".to_vec()));
    }
    server.kill();
    let sum = log_stats(&server);
    // Without group commit, each command would be one batch on each of the two shards.
    assert!(sum("log_batches") < commands / 2, "{} batches", sum("log_batches"));
    assert_eq!(sum("log_records") + sum("unlogged_records"), 2 * commands);
}
