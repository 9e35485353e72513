//! Lua scripts and functions over sockets: cross-shard atomicity, durability, guards, limits and
//! SCRIPT KILL. `compat.rs` compares their replies with Redis.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corering_resp::Value;

use crate::common::{Client, Server, until};

const COUNT_BOTH: &str = "local n = (tonumber(redis.call('GET', KEYS[1]) or 0)) + 1 \
    redis.call('SET', KEYS[1], n) redis.call('SET', KEYS[2], n) return n";

fn error(reply: &Value) -> String {
    assert!(reply.is_error(), "{reply:?}");
    String::from_utf8_lossy(reply.as_bytes().unwrap()).into_owned()
}

#[test]
fn concurrent_scripts_are_atomic_and_lose_no_update() {
    for durability in ["sync", "none"] {
        let server = Server::start(&["--shards", "2", "--durability", durability]);
        // Use several pairs of keys, so that some pairs span both shards.
        let keys: Vec<(String, String)> = (0..4).map(|n| (format!("a{n}"), format!("b{n}"))).collect();
        let stop = AtomicBool::new(false);
        let (clients, each) = (6, 100);
        std::thread::scope(|scope| {
            let writers: Vec<_> = (0..clients)
                .map(|_| {
                    scope.spawn(|| {
                        let mut client = server.client();
                        let mut seen = Vec::new();
                        for at in 0..each {
                            let (a, b) = &keys[at % keys.len()];
                            let reply = client.call(&["EVAL", COUNT_BOTH, "2", a, b]);
                            seen.push((at % keys.len(), reply.as_integer().unwrap_or_else(|| panic!("{reply:?}"))));
                        }
                        seen
                    })
                })
                .collect();
            scope.spawn(|| {
                let mut reader = server.client();
                while !stop.load(Ordering::Relaxed) {
                    for (a, b) in &keys {
                        let both = reader.call(&["MGET", a, b]);
                        assert_eq!(
                            both.as_array().unwrap()[0],
                            both.as_array().unwrap()[1],
                            "a script is only partly visible"
                        );
                    }
                }
            });
            let mut seen = BTreeSet::new();
            for writer in writers {
                for result in writer.join().unwrap() {
                    assert!(seen.insert(result), "{result:?} was returned twice");
                }
            }
            stop.store(true, Ordering::Relaxed);
            assert_eq!(seen.len(), clients * each);
        });
        let mut client = server.client();
        for (a, b) in &keys {
            let total = (clients * each / keys.len()).to_string();
            assert_eq!((client.text(&format!("GET {a}")), client.text(&format!("GET {b}"))), (total.clone(), total));
        }
    }
}

#[test]
fn the_writes_of_a_script_survive_its_error_and_a_crash() {
    let mut server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    assert_eq!(client.call(&["EVAL", COUNT_BOTH, "2", "x", "y"]), Value::Integer(1));
    let failed = client.call(&["EVAL", "redis.call('SET', 'x', 'before') error('boom')", "0"]);
    assert!(error(&failed).contains("boom"));
    server.kill();
    let again = Server::start_in(server.dir(), &["--shards", "2"]);
    let mut client = again.client();
    assert_eq!((client.text("GET x"), client.text("GET y")), ("before".to_owned(), "1".to_owned()));
    // The script cache does not survive a restart, as clients expect.
    assert!(error(&client.cmd("EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0")).starts_with("NOSCRIPT"));
}

const ENDLESS: &str = "while true do end";

/// Waits until the client gets a BUSY error, and returns it.
fn await_busy(client: &mut Client) -> String {
    for _ in 0..1000 {
        let reply = client.cmd("GET k");
        if reply.is_error() {
            return error(&reply);
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    panic!("no BUSY error arrived");
}

#[test]
fn a_long_script_runs_alongside_other_clients_until_it_is_killed() {
    let server = Server::standalone(&["--shards", "1", "--busy-reply-threshold", "3000"]);
    let (mut long, mut other) = (server.client(), server.client());
    other.ok("SET k v");
    assert!(error(&other.cmd("SCRIPT KILL")).starts_with("NOTBUSY"));
    for source in [
        ENDLESS,
        "return string.find(('a'):rep(500), ('.-'):rep(12) .. 'b')",
        "while true do redis.call('GET', 'k') end",
    ] {
        long.send(&["EVAL", source, "0"]).unwrap();
        assert_eq!(other.text("GET k"), "v", "other clients are served at first");
        assert!(await_busy(&mut other).starts_with("BUSY Redis is busy running a script"), "{source}");
        other.ok("MULTI");
        assert!(error(&other.cmd("EXEC")).starts_with("EXECABORT Transaction discarded because of: BUSY"));
        other.ok("SCRIPT KILL");
        assert!(error(&long.reply().unwrap()).starts_with("ERR Script killed by user"), "{source}");
        assert_eq!(other.text("GET k"), "v");
    }
    // A script that has written cannot be killed. It ends at shutdown, and its writes are
    // discarded.
    long.send(&["EVAL", "redis.call('SET', 'k', 'half') while true do end", "0"]).unwrap();
    await_busy(&mut other);
    assert!(error(&other.cmd("SCRIPT KILL")).starts_with("UNKILLABLE"));
    let mut server = server;
    assert!(server.stop().success());
    let again = Server::start_in(server.dir(), &["--shards", "1"]);
    assert_eq!(again.client().text("GET k"), "v");
}

/// Other clients change the key that the script reads faster than the script can run.
#[test]
fn a_slow_script_finishes_despite_constant_conflicts() {
    let server = Server::start(&["--shards", "2", "--durability", "none"]);
    server.client().integer("INCR busy");
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let mut client = server.client();
                while !stop.load(Ordering::Relaxed) {
                    client.integer("INCR busy");
                }
            });
        }
        let source = "local n = redis.call('GET', 'busy') for i = 1, 2e6 do end redis.call('SET', 'seen', n) return 1";
        let reply = server.client().call(&["EVAL", source, "0"]);
        stop.store(true, Ordering::Relaxed);
        assert_eq!(reply, Value::Integer(1));
    });
}

#[test]
fn a_script_over_the_memory_or_write_limit_has_no_effect() {
    let server = Server::start(&["--shards", "1", "--script-memory-max", "32mb"]);
    let mut client = server.client();
    let source = "redis.call('SET', 'k', 1) local t = {} while true do t[#t + 1] = #t .. ('x'):rep(100000) end";
    assert!(error(&client.call(&["EVAL", source, "0"])).contains("script-memory-max"));
    let source = "local v = ('x'):rep(1e6) for i = 1, 200 do redis.call('SET', 'k' .. i, v) end";
    assert!(client.call(&["EVAL", source, "0"]).is_error());
    assert_eq!(client.integer("DBSIZE"), 0);
    let source = "for i = 1, 3000 do redis.call('RPUSH', 'l', i) end return #redis.call('LRANGE', 'l', 0, -1)";
    assert_eq!(client.call(&["EVAL", source, "0"]), Value::Integer(3000));
}

#[test]
fn whole_keyspace_commands_cover_all_shards() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    let fill = "for i = 1, 20 do redis.call('SET', 'k' .. i, i) end return redis.call('DBSIZE')";
    assert_eq!(client.call(&["EVAL", fill, "0"]), Value::Integer(20));
    let one = |client: &mut Client| client.call(&["EVAL", "return redis.call('GET', KEYS[1])", "1", "k1"]);
    client.ok("MULTI");
    one(&mut client);
    for line in ["DBSIZE", "KEYS *", "SCAN 0 COUNT 100", "FLUSHALL", "DBSIZE"] {
        client.cmd(line);
    }
    let done = client.cmd("EXEC");
    let done = done.as_array().unwrap();
    assert_eq!((&done[1], &done[5]), (&Value::Integer(20), &Value::Integer(0)));
    assert_eq!(done[2].as_array().unwrap().len(), 20);
    assert_eq!(done[3].as_array().unwrap()[1].as_array().unwrap().len(), 20);
    assert_eq!(client.integer("DBSIZE"), 0);
    client.call(&["EVAL", fill, "0"]);
    let delete =
        "for _, key in ipairs(redis.call('KEYS', 'k1*')) do redis.call('DEL', key) end return redis.call('DBSIZE')";
    assert_eq!(client.call(&["EVAL", delete, "0"]), Value::Integer(9));
    // Keys that are inserted concurrently do not appear in the middle of a script.
    std::thread::scope(|scope| {
        let others: Vec<_> = (0..2)
            .map(|n| {
                let mut client = server.client();
                scope.spawn(move || (0..200).for_each(|i| client.ok(&format!("SET new:{n}:{i} x"))))
            })
            .collect();
        while others.iter().any(|other| !other.is_finished()) {
            let source =
                "local n = redis.call('DBSIZE') redis.call('SET', 'count', n) return {n, redis.call('DBSIZE')}";
            let counts = client.call(&["EVAL", source, "0"]);
            let counts: Vec<i64> = counts.as_array().unwrap().iter().map(|n| n.as_integer().unwrap()).collect();
            assert!(counts[1] - counts[0] <= 1, "{counts:?}: another write was interleaved");
        }
    });
}

#[test]
fn a_message_from_a_script_is_delivered_once_and_after_its_writes() {
    let server = Server::start(&["--shards", "2"]);
    let (mut subscriber, mut client) = (server.client(), server.client());
    subscriber.cmd("SUBSCRIBE c");
    let source = "redis.call('SET', 'k', 'v') return redis.call('PUBLISH', 'c', 'm')";
    assert_eq!(client.call(&["EVAL", source, "0"]), Value::Integer(1));
    let received = subscriber.reply().unwrap();
    assert_eq!(received.as_array().unwrap()[2], Value::Bulk(b"m".to_vec()));
    client.call(&["EVAL", "redis.call('PUBLISH', 'c', 'lone')", "0"]);
    assert_eq!(subscriber.reply().unwrap().as_array().unwrap()[2], Value::Bulk(b"lone".to_vec()));
}

#[test]
fn a_script_writes_under_a_guard_or_not_at_all() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    client.cmd("SESSION.OPEN");
    let grant = client.cmd("LOCK.ACQUIRE l");
    let token = grant.as_array().unwrap()[0].as_integer().unwrap().to_string();
    let source = "redis.call('SET', KEYS[2], 'x') return redis.call('GUARD', 'l', ARGV[1], 'SET', KEYS[1], 'held')";
    assert_eq!(client.call(&["EVAL", source, "2", "k", "other", &token]), Value::Simple(b"OK".to_vec()));
    client.cmd("LOCK.RELEASE l");
    client.cmd("DEL k other");
    assert!(error(&client.call(&["EVAL", source, "2", "k", "other", &token])).starts_with("FENCED"));
    assert_eq!(client.integer("EXISTS k other"), 0, "a fenced script writes nothing");
    for (words, expected) in [
        ("LOCK.ACQUIRE", "not allowed"),
        ("SUBSCRIBE", "not allowed"),
        ("EVAL", "not allowed"),
        ("MULTI", "not allowed"),
        ("WATCH", "not allowed"),
    ] {
        let source = format!("return redis.pcall('{words}', 'a', '1', 'b').err or ''");
        let response = client.call(&["EVAL", &source, "0"]);
        let response = String::from_utf8_lossy(response.as_bytes().unwrap()).into_owned();
        assert!(response.contains(expected) || response.contains("Wrong number of args"), "{words}: {response}");
    }
    // A guard in an EXEC covers the whole transaction, including its scripts. A standalone guard in
    // a script covers that script.
    client.ok("MULTI");
    client.cmd(&format!("GUARD l {token}"));
    client.cmd("SET other y");
    client.call(&["EVAL", "return redis.call('SET', KEYS[1], 'x')", "1", "k"]);
    assert!(error(&client.cmd("EXEC")).starts_with("FENCED"));
    let source = "redis.call('GUARD', 'l', ARGV[1]) return redis.call('SET', KEYS[1], 'x')";
    assert!(error(&client.call(&["EVAL", source, "1", "k", &token])).starts_with("FENCED"));
    assert_eq!(client.integer("EXISTS k other"), 0);
    for keyless in ["return 1", "redis.call('PUBLISH', 'c', 'x')"] {
        let source = format!("redis.call('GUARD', 'l', ARGV[1]) {keyless}");
        assert!(error(&client.call(&["EVAL", &source, "0", &token])).starts_with("FENCED"));
        client.ok("MULTI");
        client.cmd(&format!("GUARD l {token}"));
        client.call(&["EVAL", keyless, "0"]);
        assert!(error(&client.cmd("EXEC")).starts_with("FENCED"));
    }
}

/// Concurrent transfers by scripts inside EXEC: nothing is interleaved, and nothing is lost.
#[test]
fn scripts_inside_exec_are_atomic_with_the_transaction() {
    let server = Server::start(&["--shards", "2"]);
    server.client().ok("MSET a 1000 b 1000");
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let mut client = server.client();
                for _ in 0..100 {
                    client.ok("MULTI");
                    client.cmd("DECR a");
                    client.call(&["EVAL", "return redis.call('INCR', KEYS[1])", "1", "b"]);
                    client.cmd("MGET a b");
                    let done = client.cmd("EXEC");
                    let seen = done.as_array().unwrap()[2].as_array().unwrap();
                    let sum =
                        seen.iter().map(|n| String::from_utf8_lossy(n.as_bytes().unwrap()).parse::<i64>().unwrap());
                    assert_eq!(sum.sum::<i64>(), 2000);
                }
            });
        }
    });
    assert_eq!(server.client().text("GET a"), "600");
}

#[test]
fn a_script_publishes_keyspace_events() {
    let server = Server::start(&["--shards", "2", "--notify-keyspace-events", "KEA"]);
    let (mut subscriber, mut client) = (server.client(), server.client());
    subscriber.cmd("PSUBSCRIBE __keyevent@0__:*");
    client.call(&["EVAL", "redis.call('SET', 'k', 1) redis.call('DEL', 'k') return redis.call('GET', 'k')", "0"]);
    let next_channel = |subscriber: &mut Client| {
        let message = subscriber.reply().unwrap();
        let parts = message.as_array().unwrap();
        String::from_utf8_lossy(parts[2].as_bytes().unwrap()).into_owned()
    };
    assert_eq!(next_channel(&mut subscriber), "__keyevent@0__:set");
    assert_eq!(next_channel(&mut subscriber), "__keyevent@0__:del");
}

/// Function libraries survive a crash in their latest state.
#[test]
fn function_libraries_survive_flushall_and_a_crash() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    let library = |name: &str, result: &str| {
        format!("#!lua name={name}\nredis.register_function('{name}_f', function() return '{result}' end)")
    };
    let mut server = Server::start_in(&dir, &[]);
    let mut client = server.client();
    for (name, result) in [("one", "1"), ("two", "2"), ("three", "3")] {
        client.call(&["FUNCTION", "LOAD", &library(name, result)]);
    }
    client.call(&["FUNCTION", "LOAD", "REPLACE", &library("two", "new")]);
    client.ok("FUNCTION DELETE three");
    client.ok("FLUSHALL");
    server.kill();
    let server = Server::start_in(&dir, &[]);
    let mut client = server.client();
    assert_eq!((client.text("FCALL one_f 0"), client.text("FCALL two_f 0")), ("1".to_owned(), "new".to_owned()));
    assert_eq!(client.text("FCALL three_f 0"), "ERR Function not found");
    client.ok("FUNCTION FLUSH");
}

/// FUNCTION STATS shows a long-running function, and only FUNCTION KILL stops it.
#[test]
fn a_long_function_is_reported_and_can_be_killed() {
    let server = Server::start(&["--durability", "none"]);
    let (mut running, mut client) = (server.client(), server.client());
    let library = "#!lua name=lib\nredis.register_function('long', function() while true do end end)";
    client.call(&["FUNCTION", "LOAD", library]);
    running.send(&["FCALL", "long", "1", "k"]).unwrap();
    let mut stats = String::new();
    until("it is shown", || {
        stats = format!("{:?}", client.cmd("FUNCTION STATS"));
        stats.contains(&format!("{:?}", b"duration_ms".to_vec()))
    });
    assert!(client.text("SCRIPT KILL").contains("You can only call FUNCTION KILL"));
    client.ok("FUNCTION KILL");
    let ended = running.reply().unwrap();
    assert!(ended.is_error(), "{ended:?}");
}

#[test]
fn only_the_final_writes_of_a_script_count_towards_the_batch_limit() {
    let server = Server::start(&["--shards", "2", "--durability", "none"]);
    let mut client = server.client();
    // Each push rewrites a page of the list.
    let pushes = "for i = 1, 60000 do redis.call('RPUSH', KEYS[1], i) end return redis.call('LLEN', KEYS[1])";
    assert_eq!(client.call(&["EVAL", pushes, "1", "list"]), Value::Integer(60_000));
    assert_eq!(client.cmd("LLEN list"), Value::Integer(60_000));
    assert_eq!((client.text("LINDEX list 0"), client.text("LINDEX list -1")), ("1".to_owned(), "60000".to_owned()));
    let rewrites = "local v = ('x'):rep(2^20) for i = 1, 200 do redis.call('SET', KEYS[1], v .. i) end return 'done'";
    assert_eq!(client.call(&["EVAL", rewrites, "1", "text"]), Value::Bulk(b"done".to_vec()));
    assert_eq!(client.cmd("STRLEN text"), Value::Integer((1 << 20) + 3));
    let pages = "local v = ('x'):rep(2^20) redis.call('RPUSH', KEYS[1], v) \
        for i = 1, 200 do redis.call('LSET', KEYS[1], 0, v .. i) end return redis.call('LLEN', KEYS[1])";
    assert_eq!(client.call(&["EVAL", pages, "1", "long"]), Value::Integer(1));
    let too_much = "local v = ('x'):rep(2^20) for i = 1, 200 do redis.call('SET', ARGV[1] .. i, v) end return 'done'";
    // The limit applies in each group.
    let key = if server.is_grown() { "{key}" } else { "key" };
    let refused = error(&client.call(&["EVAL", too_much, "0", key]));
    assert!(refused.contains(&(128 << 20).to_string()), "{refused}");
    assert_eq!(client.cmd(&format!("EXISTS {key}1 {key}100 {key}200")), Value::Integer(0));
}

#[test]
fn a_script_that_was_meant_for_the_debugger_is_not_run() {
    const DELETE: &str = "return redis.call('del', 'precious')";
    let server = Server::start(&[]);
    let mut client = server.client();
    client.call(&["SET", "precious", "1"]);
    let sha = client.call(&["SCRIPT", "LOAD", DELETE]);
    let sha = std::str::from_utf8(sha.as_bytes().unwrap()).unwrap();
    for (mode, command) in [("YES", ["EVAL", DELETE, "0"]), ("SYNC", ["EVALSHA", sha, "0"])] {
        error(&client.call(&["SCRIPT", "DEBUG", mode]));
        assert!(error(&client.call(&command)).contains("was not run"));
        error(&client.call(&["SCRIPT", "DEBUG", mode]));
        client.call(&["MULTI"]);
        client.call(&command);
        assert!(error(&client.call(&["EXEC"]).as_array().unwrap()[0]).contains("was not run"));
    }
    // Only the next script is refused, and `NO` cancels the request.
    assert_eq!(client.call(&["EVAL", "return 7", "0"]), Value::Integer(7));
    error(&client.call(&["SCRIPT", "DEBUG", "YES"]));
    client.call(&["SCRIPT", "DEBUG", "NO"]);
    assert_eq!(client.call(&["EVAL", DELETE, "0"]), Value::Integer(1));
}

#[test]
fn scripts_and_libraries_for_valkey_run() {
    let server = Server::start(&[]);
    let mut client = server.client();
    let library = "#!lua name=v\nserver.register_function('f', function(keys) return server.call('incr', keys[1]) end)";
    assert_eq!(client.call(&["FUNCTION", "LOAD", library]), Value::Bulk(b"v".to_vec()));
    assert_eq!(client.call(&["FCALL", "f", "1", "n"]), Value::Integer(1));
    let script = "return server.call('incr', 'n')";
    let sha = client.call(&["SCRIPT", "LOAD", script]);
    let sha = std::str::from_utf8(sha.as_bytes().unwrap()).unwrap();
    assert_eq!(client.call(&["EVALSHA", sha, "0"]), Value::Integer(2));
    assert_eq!(client.call(&["SCRIPT", "SHOW", sha]), Value::Bulk(script.into()));
    assert_eq!(error(&client.call(&["SCRIPT", "SHOW", "0"])), "NOSCRIPT No matching script.");
}

#[test]
fn cmsgpack_writes_tables_below_sixteen_levels_as_nil() {
    let server = Server::start(&[]);
    let packed = server.client().call(&["EVAL", "local t = {} t[1] = t return cmsgpack.pack(t)", "0"]);
    assert_eq!(packed.as_bytes().unwrap(), [&[0x91; 16][..], &[0xc0]].concat());
}

#[test]
fn a_shutdown_lets_short_scripts_finish() {
    let mut server = Server::start(&[]);
    let clients = [(); 4].map(|()| server.client());
    std::thread::scope(|scope| {
        for mut client in clients {
            client.cmd("PING");
            scope.spawn(move || {
                let mut sent_at = std::time::Instant::now();
                while let Ok(reply) = client.try_call(&["EVAL", "for i = 1, 200 do redis.call('get', 'k') end", "0"]) {
                    assert!(!reply.is_error() || sent_at.elapsed().as_millis() >= 250, "{reply:?}");
                    sent_at = std::time::Instant::now();
                }
            });
        }
        assert!(server.stop().success());
    });
}

#[test]
fn a_script_does_not_overwrite_a_new_key_in_the_database_that_it_moves_or_copies_to() {
    let server = Server::start(&["--shards", "2"]);
    let (mut client, mut other) = (server.client(), server.client());
    other.ok("SELECT 1");
    let script = "local done = redis.call(unpack(ARGV)) for i = 1, 2e6 do end return done";
    for (round, command) in [&["MOVE", "k", "1"][..], &["COPY", "k", "k", "DB", "1"]].repeat(4).into_iter().enumerate()
    {
        other.integer("DEL k");
        client.ok("SET k moved");
        client.send(&[&["EVAL", script, "0"], command].concat()).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(round as u64));
        let created = other.integer("SETNX k new");
        assert_eq!(client.reply().unwrap(), Value::Integer(1 - created), "{command:?}");
    }
}

#[test]
fn each_error_of_a_called_command_is_counted_once() {
    let server = Server::standalone(&[]);
    let mut client = server.client();
    for script in ["redis.pcall('get') redis.pcall('get') return 1", "redis.call('get')", "return redis.pcall('get')"] {
        client.call(&["EVAL", script, "0"]);
    }
    let stats = client.text("INFO errorstats");
    assert!(stats.contains("errorstat_ERR:count=4\r"), "{stats}");
}

#[test]
fn nothing_expires_in_the_middle_of_a_script_or_exec() {
    let server = Server::start(&[]);
    let mut client = server.client();
    let call = |line: &str| format!("reply = redis.call('{}') ", line.replace(' ', "','"));
    let pause = "local from = os.clock() while os.clock() < from + 0.12 do end ";
    for (first, then, expected) in [
        ("SET k 100 PX 100", "INCR k", 101),
        ("SET k 100;PEXPIRE k 100", "INCR k", 101),
        ("SET k 100;GETEX k PX 100", "INCR k", 101),
        ("HSET k f 100;PEXPIRE k 100", "HINCRBY k f 1", 101),
        ("HSET k f 100;HPEXPIRE k 100 FIELDS 1 f", "HINCRBY k f 1", 101),
        ("HSETEX k PX 100 FIELDS 1 f 100", "HLEN k", 1),
        ("SET k 100 PX 100", "COPY k a REPLACE;RENAME a b;INCR b", 101),
        ("HSETEX k PX 100 FIELDS 1 f 100", "RENAME k a;RENAME a b;HINCRBY b f 1", 101),
        ("SET k 100", "EXPIRE k 0;EXISTS k", 0),
        ("HSET k f 100", "HEXPIRE k 0 FIELDS 1 f;EXISTS k", 0),
    ] {
        let first = format!("DEL k;{first}");
        let [before, after] = [&*first, then].map(|lines| String::from_iter(lines.split(';').map(call)));
        let script = format!("local reply {before}{pause}{after}return reply");
        assert_eq!(client.call(&["EVAL", &script, "1", "k"]), Value::Integer(expected), "{script}");

        // Preparing the long command takes more than the TTL.
        let (first, long) = (first.replace("PX 100", "PX 1").replace("E k 100", "E k 1"), " {k}x 1".repeat(10_000));
        format!("MULTI;{first};MSET{long};{then}").split(';').for_each(|line| assert!(!client.cmd(line).is_error()));
        assert_eq!(client.cmd("EXEC").as_array().unwrap().last(), Some(&Value::Integer(expected)), "{first}");
    }
}

#[test]
fn a_queue_keeps_the_real_time_during_a_script() {
    let server = Server::start(&[]);
    let script = "redis.call('MQ.SEND', 'q', 'body', 'DELAY', 50) \
        local from = os.clock() while os.clock() < from + 0.1 do end return #redis.call('MQ.RECEIVE', 'q')";
    assert_eq!(server.client().call(&["EVAL", script, "1", "q"]), Value::Integer(1));
}

#[test]
fn a_script_is_retried_if_a_key_expires_after_it_was_listed() {
    let server = Server::standalone(&[]);
    let mut client = server.client();
    client.ok("SET k 100 PX 500");
    let script = "for _, key in ipairs(redis.call('KEYS', '*')) do \
        local from = os.clock() while os.clock() < from + 0.6 do end redis.call('INCR', key) end";
    assert_eq!(client.call(&["EVAL", script, "0"]), Value::Null);
    assert_eq!(client.cmd("GET k"), Value::Null);
    // Also if a compaction meanwhile could drop every trace of the key.
    for (set, remove) in [("SET k 100 PX 500", "PING"), ("SET k 100", "DEL k")] {
        let mut other = server.client();
        client.ok(set);
        client.send(&["EVAL", &script.replace("0.6", "1.5"), "0"]).unwrap();
        std::thread::sleep(Duration::from_millis(600));
        other.cmd(remove);
        other.cmd("BGREWRITEAOF");
        assert_eq!(client.reply().unwrap(), Value::Null);
        assert_eq!(client.cmd("GET k"), Value::Null, "{set}");
    }
}
