//! Client connections: reply order, read-your-writes, SCAN, INFO and the CLIENT commands.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use corering_resp::Value;

use crate::common::client::encode;
use crate::common::{Client, Server, run_with_backpressure, until};

fn bulk(text: &str) -> Value {
    Value::Bulk(text.as_bytes().to_vec())
}

#[test]
fn a_pipeline_replies_in_order_and_reads_its_own_writes() {
    for durability in ["sync", "none"] {
        let server = Server::start(&["--shards", "2", "--durability", durability]);
        let mut client = server.client();
        let mut bytes = Vec::new();
        let rounds = 300;
        for i in 0..rounds {
            let (key, value) = (format!("key{}", i % 7), format!("value{i}"));
            bytes.extend(encode(&["SET", &key, &value]));
            bytes.extend(encode(&["GET", &key]));
            bytes.extend(encode(&["APPEND", &key, "+"]));
            bytes.extend(encode(&["STRLEN", &key]));
            bytes.extend(encode(&["INCR", "counter"]));
            bytes.extend(encode(&["MGET", &key, "counter", "none"]));
            bytes.extend(encode(&["NOSUCH"]));
            bytes.extend(encode(&["DEL", &key]));
            bytes.extend(encode(&["EXISTS", &key]));
        }
        client.send_raw(&bytes).unwrap();
        for i in 0..rounds {
            let value = format!("value{i}");
            assert_eq!(client.reply().unwrap(), Value::Simple(b"OK".to_vec()));
            assert_eq!(client.reply().unwrap(), bulk(&value), "round {i}");
            assert_eq!(client.reply().unwrap(), Value::Integer(value.len() as i64 + 1));
            assert_eq!(client.reply().unwrap(), Value::Integer(value.len() as i64 + 1));
            assert_eq!(client.reply().unwrap(), Value::Integer(i + 1));
            let all = Value::Array(vec![bulk(&format!("{value}+")), bulk(&(i + 1).to_string()), Value::Null]);
            assert_eq!(client.reply().unwrap(), all);
            assert!(client.reply().unwrap().is_error());
            assert_eq!(client.reply().unwrap(), Value::Integer(1));
            assert_eq!(client.reply().unwrap(), Value::Integer(0));
        }
    }
}

#[test]
fn concurrent_increments_are_not_lost() {
    let server = Server::start(&["--shards", "2"]);
    std::thread::scope(|scope| {
        for _ in 0..16 {
            scope.spawn(|| {
                let mut client = server.client();
                for _ in 0..20 {
                    for _ in 0..10 {
                        client.send(&["INCR", "counter"]).unwrap();
                    }
                    let mut last = 0;
                    for _ in 0..10 {
                        let n = client.reply().unwrap().as_integer().unwrap();
                        assert!(n > last, "one client's INCR replies increase");
                        last = n;
                    }
                }
            });
        }
    });
    assert_eq!(server.client().text("GET counter"), "3200");
}

#[test]
fn a_full_shard_inbox_causes_no_tryagain_error() {
    let servers = run_with_backpressure(|client, writer| {
        let mut bytes = Vec::new();
        for i in 0..60 {
            bytes.extend(encode(&["SET", &format!("{writer}:{i}"), "v"]));
            bytes.extend(encode(&["SET", "k", "v", "ODD"]));
            bytes.extend(encode(&["INCR", "counter"]));
            bytes.extend(encode(&["GET", "counter"]));
            bytes.extend(encode(&["MSET", "a", "1", "b", "2", "c", "3", "d", "4"]));
        }
        client.send_raw(&bytes).unwrap();
        for i in 0..60 {
            assert_eq!(client.reply().unwrap(), Value::Simple(b"OK".to_vec()), "{i}");
            assert_eq!(client.reply().unwrap(), Value::Error(b"ERR syntax error".to_vec()));
            assert!(matches!(client.reply().unwrap(), Value::Integer(_)));
            assert!(matches!(client.reply().unwrap(), Value::Bulk(_)));
            assert_eq!(client.reply().unwrap(), Value::Simple(b"OK".to_vec()), "{i}");
        }
    });
    for server in servers {
        assert_eq!(server.client().text("GET counter"), "1440");
    }
}

#[test]
fn values_of_all_lengths_round_trip() {
    let server = Server::start(&["--durability", "none", "--client-query-buffer-limit", "65mb"]);
    let mut client = server.client();
    for len in [0, 1, 4095, 4096, 65_535, 65_536, 1 << 20, (16 << 20) + 7] {
        let value: Vec<u8> = (0..len).map(|i| (i * 31 % 251) as u8).collect();
        assert_eq!(client.call(&[b"SET".as_slice(), b"k", &value]), Value::Simple(b"OK".to_vec()));
        assert_eq!(client.call(&["GET", "k"]), Value::Bulk(value), "{len} bytes");
    }
    // A 64 MiB value is accepted. One byte over the 65 MiB limit is rejected.
    let longest = vec![b'x'; 64 << 20];
    assert_eq!(client.call(&[b"SET".as_slice(), b"k", &longest]), Value::Simple(b"OK".to_vec()));
    assert_eq!(client.integer("STRLEN k"), 64 << 20);
    let too_long = vec![b'x'; (65 << 20) + 1];
    let Value::Error(text) = client.call(&[b"SET".as_slice(), b"k2", &too_long]) else {
        panic!("the oversized value was accepted")
    };
    assert_eq!(text, b"ERR the value has 68157441 bytes; at most 68157440 are allowed (client-query-buffer-limit)");
    assert_eq!(client.cmd("PING"), Value::Simple(b"PONG".to_vec()), "the connection stays usable");
    let long_key = "k".repeat((64 << 10) + 1);
    let Value::Error(text) = client.call(&["SET", &long_key, "v"]) else { panic!("the oversized key was accepted") };
    assert_eq!(text, b"ERR the key has 65537 bytes; at most 65536 are allowed");
    assert_eq!(client.integer("DBSIZE"), 1);
}

#[test]
fn scan_returns_every_key_that_exists_throughout() {
    let server = Server::start(&["--shards", "2", "--durability", "none"]);
    let mut client = server.client();
    let mut bytes = Vec::new();
    for i in 0..5000 {
        bytes.extend(encode(&["SET", &format!("stay:{i}"), "v"]));
    }
    client.send_raw(&bytes).unwrap();
    for _ in 0..5000 {
        client.reply().unwrap();
    }
    for (count, restart) in [(7, false), (100, false), (1000, true)] {
        let mut seen = BTreeSet::new();
        let mut cursor = "0".to_owned();
        let mut calls = 0;
        loop {
            let reply = client.call(&["SCAN", &cursor, "COUNT", &count.to_string()]);
            let parts = reply.as_array().unwrap();
            cursor = String::from_utf8(parts[0].as_bytes().unwrap().to_vec()).unwrap();
            let keys = parts[1].as_array().unwrap();
            assert!(keys.len() <= count, "{} keys", keys.len());
            seen.extend(keys.iter().map(|key| key.as_bytes().unwrap().to_vec()));
            // Other keys are added and deleted during the scan.
            client.call(&["SET", &format!("go:{calls}"), "v"]);
            client.call(&["DEL", &format!("go:{}", calls - 3)]);
            calls += 1;
            assert!(calls < 10_000, "the scan does not terminate");
            if cursor == "0" {
                break;
            }
            // Reusing a cursor resumes at the same position.
            if restart {
                let again = client.call(&["SCAN", &cursor, "COUNT", "10"]);
                let twice = client.call(&["SCAN", &cursor, "COUNT", "10"]);
                assert_eq!(again.as_array().unwrap()[1], twice.as_array().unwrap()[1]);
            }
        }
        for i in 0..5000 {
            assert!(seen.contains(format!("stay:{i}").as_bytes()), "stay:{i} is missing with COUNT {count}");
        }
    }
    let mut seen = 0;
    let mut cursor = "0".to_owned();
    loop {
        let reply = client.call(&["SCAN", &cursor, "MATCH", "stay:12*", "COUNT", "50"]);
        let parts = reply.as_array().unwrap();
        seen += parts[1].as_array().unwrap().len();
        cursor = String::from_utf8(parts[0].as_bytes().unwrap().to_vec()).unwrap();
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(seen, 111, "12, 120 to 129, 1200 to 1299");
}

#[test]
fn a_scan_cursor_survives_a_restart() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    let mut server = Server::start_in(&dir, &[]);
    let mut client = server.client();
    for i in 0..200 {
        client.ok(&format!("SET {:02}:{i} v", i / 10));
    }
    let reply = client.cmd("SCAN 0 COUNT 100");
    let mut seen: BTreeSet<Vec<u8>> =
        reply.as_array().unwrap()[1].as_array().unwrap().iter().map(|key| key.as_bytes().unwrap().to_vec()).collect();
    let cursor = String::from_utf8(reply.as_array().unwrap()[0].as_bytes().unwrap().to_vec()).unwrap();
    server.stop();
    let server = Server::start_in(&dir, &[]);
    let rest = server.client().cmd(&format!("SCAN {cursor} COUNT 1000"));
    assert_eq!(rest.as_array().unwrap()[0].as_bytes().unwrap(), b"0");
    let rest = rest.as_array().unwrap()[1].as_array().unwrap().to_vec();
    assert!(rest.len() < 200, "the scan does not restart from the beginning");
    seen.extend(rest.iter().map(|key| key.as_bytes().unwrap().to_vec()));
    assert_eq!(seen.len(), 200);
}

#[test]
fn randomkey_returns_varied_existing_keys() {
    let server = Server::start(&["--durability", "none"]);
    let mut client = server.client();
    for i in 0..500 {
        client.ok(&format!("SET key:{i:05} v"));
    }
    client.ok("SET k v");
    let mut seen = BTreeSet::new();
    for _ in 0..2000 {
        let key = client.text("RANDOMKEY");
        assert_eq!(client.integer(&format!("EXISTS {key}")), 1);
        seen.insert(key);
    }
    assert!(seen.len() > 300, "{} different keys of 501", seen.len());
}

#[test]
fn connections_are_listed_named_and_killed() {
    let server = Server::start(&["--shards", "2"]);
    let mut admin = server.client();
    let mut others: Vec<Client> = (0..10).map(|_| server.client()).collect();
    for (i, other) in others.iter_mut().enumerate() {
        other.ok(&format!("CLIENT SETNAME worker-{i}"));
        other.ok(&format!("SELECT {i}"));
    }
    others[3].cmd("HELLO 3");
    let list = admin.text("CLIENT LIST");
    assert_eq!(list.lines().count(), 11, "{list}");
    let line = list.lines().find(|line| line.contains("name=worker-3 ")).unwrap();
    assert!(line.contains(" db=3 ") && line.contains(" resp=3 ") && line.contains(" cmd=hello "), "{line}");
    let field = |line: &str, name: &str| {
        line.split(' ').find_map(|part| part.strip_prefix(&format!("{name}="))).unwrap().to_owned()
    };
    let id = field(line, "id");
    assert_eq!(others[3].integer("CLIENT ID").to_string(), id);
    assert!(others[3].text("CLIENT INFO").starts_with(&format!("id={id} addr=127.0.0.1:")));
    assert!(admin.text(&format!("CLIENT LIST ID {id} 999999")).contains("name=worker-3"));

    assert_eq!(admin.integer(&format!("CLIENT KILL ID {id}")), 1);
    assert_eq!(admin.integer(&format!("CLIENT KILL ID {id}")), 0);
    assert!(!admin.text("CLIENT LIST").contains("worker-3"));
    assert!(others[3].try_call(&["PING"]).is_err());
    let addr = field(list.lines().find(|line| line.contains("name=worker-4 ")).unwrap(), "addr");
    admin.ok(&format!("CLIENT KILL {addr}"));
    assert!(others[4].try_call(&["PING"]).is_err());
    // Kills the connections on every shard, except the caller's.
    assert_eq!(admin.integer("CLIENT KILL TYPE normal"), 8);
    for i in [0, 1, 2, 5, 6, 7, 8, 9] {
        assert!(others[i].try_call(&["PING"]).is_err(), "worker-{i}");
    }
    assert_eq!(admin.text("CLIENT LIST").lines().count(), 1);
    // A connection that kills itself still gets the reply.
    assert_eq!(admin.integer("CLIENT KILL TYPE normal SKIPME no"), 1);
    assert!(admin.try_call(&["PING"]).is_err());
}

#[test]
fn a_killed_connection_runs_nothing_more() {
    let server = Server::start(&["--durability", "none"]);
    let mut admin = server.client();
    for round in 0..20 {
        let mut victim = server.client();
        let id = victim.integer("CLIENT ID");
        assert_eq!(admin.integer(&format!("CLIENT KILL ID {id}")), 1);
        // Sent after CLIENT KILL replied, so it must not take effect.
        let _ = victim.send(&["SET", &format!("late:{round}"), "v"]);
        let _ = victim.read_to_end();
        assert_eq!(admin.integer(&format!("EXISTS late:{round}")), 0);
    }
}

#[test]
fn client_reply_off_and_skip_suppress_replies() {
    let server = Server::start(&[]);
    let mut client = server.client();
    let lines = [
        "CLIENT REPLY OFF",
        "SET a 1",
        "GET a",
        "INCR a",
        "NOSUCH",
        "MGET a b",
        "KEYS *",
        "CLIENT REPLY SKIP",
        "PING",
        "CLIENT REPLY ON",
        "GET a",
        "CLIENT REPLY SKIP",
        "SET a 5",
        "GET a",
        "CLIENT REPLY SKIP",
        "KEYS *",
        "GET a",
    ];
    for line in lines {
        client.send(&line.split(' ').collect::<Vec<_>>()).unwrap();
    }
    for expected in [Value::Simple(b"OK".to_vec()), bulk("2"), bulk("5"), bulk("5")] {
        assert_eq!(client.reply().unwrap(), expected);
    }
}

#[test]
fn maxclients_is_enforced() {
    let server = Server::start(&["--maxclients", "5"]);
    let clients: Vec<Client> = (0..5)
        .map(|_| {
            let mut client = server.client();
            client.cmd("PING");
            client
        })
        .collect();
    let mut refused = server.client();
    assert_eq!(refused.read_to_end().unwrap(), b"-ERR max number of clients reached\r\n");
    drop(clients);
    until("connection slots are freed", || server.client().try_call(&["PING"]).is_ok_and(|reply| !reply.is_error()));
    assert!(server.client().text("INFO stats").contains("rejected_connections:"));
}

#[test]
fn clients_leave_open_files_for_storage() {
    let server = Server::standalone(&["--shards", "2", "--memtable-bytes", "1mb", "--segment-bytes", "1mb"]);
    rlimit::prlimit(server.pid().cast_signed(), rlimit::Resource::NOFILE, Some((300, 300)), None).unwrap();
    let connect = |_| {
        let mut client = server.client();
        client.try_call(&["PING"]).is_ok_and(|reply| !reply.is_error()).then_some(client)
    };
    let mut clients = Vec::from_iter((0..300).map_while(connect));
    assert!((50..200).contains(&clients.len()), "{}", clients.len());
    (0..100).for_each(|key| clients[0].ok(&format!("SET {key} {}", "v".repeat(100_000))));
    until("the log names the limit", || server.log_text().contains("open files are kept for storage"));
    drop(clients);
    until("clients are admitted again", || connect(0).is_some());
}

#[test]
fn idle_clients_are_disconnected_after_the_timeout() {
    let server = Server::start(&[]);
    let mut admin = server.client();
    let mut silent = server.client();
    let started = Instant::now();
    silent.cmd("PING");
    admin.ok("CONFIG SET timeout 1");
    let mut buffer = Vec::new();
    std::io::Read::read_to_end(&mut silent.stream(), &mut buffer).unwrap();
    let waited = started.elapsed();
    assert!((Duration::from_millis(500)..Duration::from_secs(8)).contains(&waited), "{waited:?}");
}

#[test]
fn durability_can_be_changed_at_runtime() {
    let server = Server::start(&["--durability", "none"]);
    let mut client = server.client();
    for (set, get) in [("sync", "always"), ("interval:20", "everysec"), ("none", "no")] {
        client.ok(&format!("CONFIG SET durability {set}"));
        assert_eq!(client.cmd("CONFIG GET appendfsync").as_array().unwrap()[1], bulk(get));
        client.ok("SET k v");
        assert!(client.text("INFO persistence").contains(&format!("durability:{set}\r\n")));
    }
    client.ok("SAVE");
    assert_eq!(client.cmd("BGSAVE"), Value::Simple(b"Background saving started".to_vec()));
}

#[test]
fn bgrewriteaof_reclaims_the_space_of_deleted_keys() {
    let server = Server::start(&["--durability", "none", "--compression", "none"]);
    let mut client = server.client();
    let bytes = |client: &mut Client| -> u64 {
        let info = client.text("INFO persistence");
        let line = info.lines().find_map(|line| line.strip_prefix("table_bytes:"));
        line.expect("INFO has table_bytes").parse().unwrap()
    };
    for key in 0..100 {
        client.ok(&format!("SET k{key} {}", "v".repeat(10_000)));
    }
    client.ok("SAVE");
    let before = bytes(&mut client);
    for key in 0..90 {
        client.cmd(&format!("DEL k{key}"));
    }
    let started = Value::Simple(b"Background append only file rewriting started".to_vec());
    assert_eq!(client.cmd("BGREWRITEAOF"), started);
    until("it is done", || client.text("INFO persistence").contains("aof_rewrite_in_progress:0\r\n"));
    assert!(client.text("INFO persistence").contains("aof_last_bgrewrite_status:ok\r\n"));
    assert!(bytes(&mut client) < before / 5, "{} of {before} bytes", bytes(&mut client));
    assert_eq!(client.cmd("EXISTS k89 k90"), Value::Integer(1));
}

#[test]
fn info_reports_accurate_counters() {
    let server = Server::standalone(&["--durability", "none"]);
    let mut client = server.client();
    client.ok("SET a 1");
    client.ok("SET b 1 EX 1000");
    client.cmd("GET a");
    client.cmd("GET none");
    client.cmd("NOSUCH");
    client.cmd("SELECT 3");
    client.ok("SET c 1");
    let info = client.text("INFO");
    for line in [
        "redis_version:7.4.0",
        "corering_name:corering",
        "connected_clients:1",
        "keyspace_hits:1",
        "keyspace_misses:1",
        "total_commands_processed:8",
        "total_error_replies:1",
        "errorstat_ERR:count=1",
        "role:master",
        "cluster_enabled:0",
        "db3:keys=1,expires=0,avg_ttl=0",
    ] {
        assert!(info.lines().any(|other| other == line), "{line} is not in {info}");
    }
    // Less than one of the 1000 seconds has passed, possibly less than a millisecond.
    let ttl = info.lines().find_map(|line| line.strip_prefix("db0:keys=2,expires=1,avg_ttl="));
    let ttl: u64 = ttl.unwrap_or_else(|| panic!("{info}")).parse().unwrap();
    assert!((999_000..=1_000_000).contains(&ttl), "{info}");
    client.ok("CONFIG RESETSTAT");
    assert!(client.text("INFO stats").contains("total_commands_processed:1\r\n"));
    // This command fails during execution, after it has been counted as a call.
    client.cmd("LPUSH c x");
    let commands = client.text("INFO commandstats");
    let pushes = commands.lines().find(|line| line.starts_with("cmdstat_lpush:calls=1,"));
    assert!(pushes.is_some_and(|line| line.ends_with(",failed_calls=1")), "{commands}");
    let one = client.text("INFO clients");
    assert!(one.starts_with("# Clients\r\n") && !one.contains("# Server"));
}

/// Returns the COMMAND DOCS fields of one command.
fn docs(client: &mut Client, name: &str) -> Vec<(String, Value)> {
    let reply = client.cmd(&format!("COMMAND DOCS {name}"));
    let [_, Value::Array(fields)] = reply.as_array().unwrap() else { panic!("{name}: {reply:?}") };
    let text = |value: &Value| String::from_utf8(value.as_bytes().unwrap().to_vec()).unwrap();
    fields.as_chunks().0.iter().map(|[name, value]| (text(name), value.clone())).collect()
}

/// Apart from the manual, COMMAND DOCS is the only documentation of these commands.
#[test]
fn command_docs_covers_our_own_commands_and_their_options() {
    let server = Server::start(&["--shards", "1"]);
    let mut client = server.client();
    let names = client.cmd("COMMAND LIST");
    let names = names.as_array().unwrap().iter().map(|name| String::from_utf8_lossy(name.as_bytes().unwrap()));
    let families =
        [("lock.", 7), ("session.", 7), ("key.", 6), ("tx.", 14), ("guard", 1), ("delifeq", 1), ("delex", 1)];
    let mut found = [0; 7];
    for name in names {
        let Some(family) = families.iter().position(|(family, _)| name.starts_with(family)) else { continue };
        found[family] += 1;
        let fields = docs(&mut client, &name);
        let field = |wanted: &str| match fields.iter().find(|(field, _)| field == wanted) {
            Some((_, Value::Bulk(text))) => String::from_utf8_lossy(text).into_owned(),
            other => panic!("{name}: {wanted} is {other:?}"),
        };
        assert!(field("summary").len() > 10, "{name}");
        let syntax = field("syntax");
        let (first, options) = syntax.split_once(' ').unwrap_or((&syntax, ""));
        assert_eq!(first, name.to_ascii_uppercase());
        assert_eq!(options.is_empty(), matches!(&*name, "session.list" | "tx.prepared"), "{syntax}");
    }
    assert!(families.iter().zip(found).all(|((_, least), found)| found >= *least), "{found:?} of {families:?}");
    let syntax = |client: &mut Client, name: &str| docs(client, name).into_iter().find(|(field, _)| field == "syntax");
    let acquire = "LOCK.ACQUIRE <name> [SHARED | PERMITS n [UNITS k]] [WAIT ms | BLOCK] [LEASE ms] [SESSION id secret] [SYNC | NONE]";
    assert_eq!(syntax(&mut client, "lock.acquire").unwrap().1, bulk(acquire));
    assert_eq!(syntax(&mut client, "client|kill").unwrap().1.as_bytes().unwrap()[..12], *b"CLIENT KILL ");
    assert_eq!(syntax(&mut client, "client|id").unwrap().1, bulk("CLIENT ID"));
    assert_eq!(syntax(&mut client, "getrange").unwrap().1, bulk("GETRANGE <key> <start> <end>"));
}

/// Lightly loaded threads migrate their connections to a single thread. Clients do not notice,
/// whatever state a connection is in.
#[test]
fn a_connection_keeps_its_state_when_it_moves_to_another_thread() {
    let server = Server::start(&["--shards", "2", "--requirepass", "secret", "--move-connections", "no"]);
    let connect = || {
        let mut client = server.client();
        client.ok("AUTH secret");
        client
    };
    let mut others: Vec<_> = (0..24)
        .map(|i| {
            let mut client = connect();
            if i % 3 == 0 {
                client.cmd("HELLO 3");
            }
            client.ok(&format!("SELECT {}", i % 4));
            client.ok(&format!("SET own:{i} {i}"));
            client
        })
        .collect();
    let mut in_multi: Vec<_> = (0..8)
        .map(|i| {
            let mut client = connect();
            client.ok("MULTI");
            assert_eq!(client.text(&format!("SET within:{i} {i}")), "QUEUED");
            client
        })
        .collect();
    let mut holders: Vec<_> = (0..8)
        .map(|i| {
            let mut client = connect();
            client.cmd("SESSION.OPEN TTL 2000 BIND 0");
            client.cmd(&format!("LOCK.ACQUIRE held:{i}"));
            client
        })
        .collect();
    let mut listener = connect();
    listener.cmd("SUBSCRIBE news");
    let mut admin = connect();
    let moved = |admin: &mut Client| {
        let info = admin.text("INFO stats");
        let line = info.lines().find_map(|line| line.strip_prefix("moved_connections:")).unwrap().to_owned();
        line.parse::<u64>().unwrap()
    };
    assert_eq!(moved(&mut admin), 0);
    admin.ok("CONFIG SET move-connections yes");
    until("connections to move", || {
        for (i, client) in others.iter_mut().enumerate() {
            assert_eq!(client.text(&format!("GET own:{i}")), i.to_string());
            assert_eq!(matches!(client.cmd("CONFIG GET port"), Value::Map(_)), i % 3 == 0, "its protocol");
        }
        moved(&mut admin) > 3
    });
    let started = Instant::now();
    while started.elapsed() < Duration::from_millis(2500) {
        holders.iter_mut().for_each(|client| assert_eq!(client.text("PING"), "PONG"));
        std::thread::sleep(Duration::from_millis(10));
    }
    let held = |admin: &mut Client| (0..8).filter(|i| admin.cmd(&format!("LOCK.INFO held:{i}")) != Value::Null).count();
    assert_eq!(held(&mut admin), 8, "their sessions are kept alive");
    drop(holders);
    until("the locks to go with their connections", || held(&mut admin) == 0);
    for (i, client) in in_multi.iter_mut().enumerate() {
        assert_eq!(client.cmd("EXEC"), Value::Array(vec![Value::Simple(b"OK".to_vec())]));
        assert_eq!(client.text(&format!("GET within:{i}")), i.to_string());
    }
    assert_eq!(admin.integer("PUBLISH news hello"), 1);
    assert!(matches!(listener.reply().unwrap(), Value::Array(parts) if parts[2] == Value::Bulk(b"hello".to_vec())));
    // New connections may be migrated before their first request is read.
    for i in 0..100 {
        let mut client = server.client();
        let requests = [&["AUTH", "secret"][..], &["SET", "later", &i.to_string()], &["GET", "later"]];
        client.send_raw(&requests.iter().flat_map(|request| encode(request)).collect::<Vec<u8>>()).unwrap();
        for expected in
            [Value::Simple(b"OK".to_vec()), Value::Simple(b"OK".to_vec()), Value::Bulk(i.to_string().into())]
        {
            assert_eq!(client.reply().unwrap(), expected);
        }
    }
    assert!(moved(&mut admin) > 20);
    let id = others[5].integer("CLIENT ID");
    assert_eq!(admin.integer(&format!("CLIENT KILL ID {id}")), 1);
    assert!(others[5].read_to_end().unwrap().is_empty(), "CLIENT KILL reaches a migrated connection");
}

/// Returns a random command on a few keys. Some of the commands are batched in a pipeline, others
/// are not.
fn random_command(random: &mut fastrand::Rng, client_id: u64) -> String {
    let (key, other) = (format!("{client_id}:{}", random.u8(..6)), format!("{client_id}:{}", random.u8(..6)));
    let n = random.u8(..);
    match random.u8(..24) {
        0..=2 => format!("SET {key} {n}"),
        3 => format!("SET {key} {n} EX 1000"),
        4 => format!("SET {key} {n} NX"),
        5 => format!("SET {key} {n} XX GET"),
        6 => format!("SET {key} word"),
        7 => format!("SETEX {key} 1000 {n}"),
        8 => format!("SETNX {key} {n}"),
        9 => format!("GETSET {key} {n}"),
        10 => format!("GETDEL {key}"),
        11 => format!("INCR {key}"),
        12 => format!("DECRBY {key} {n}"),
        13 => format!("INCRBYFLOAT {key} 0.5"),
        14 => format!("GET {key}"),
        15 => format!("STRLEN {key}"),
        16 => format!("TYPE {key}"),
        17 => format!("DEL {key}"),
        18 => format!("DEL {key} {other}"),
        19 => format!("DELIFEQ {key} {n}"),
        20 => format!("EXPIRE {key} 1000"),
        21 => format!("PERSIST {key}"),
        22 => format!("APPEND {key} {n}"),
        _ => format!("MSET {key} {n} {other} {n}"),
    }
}

fn text_of(value: &Value) -> &str {
    std::str::from_utf8(value.as_bytes().expect("a string")).expect("text")
}

#[test]
fn a_pipeline_is_equivalent_to_running_its_commands_one_by_one() {
    for (durability, events) in [("none", ""), ("sync", ""), ("none", "KA")] {
        let server = Server::start(&["--shards", "2", "--durability", durability, "--notify-keyspace-events", events]);
        let mut listener = server.client();
        listener.cmd("PSUBSCRIBE __keyspace@*");
        std::thread::scope(|scope| {
            for client_id in 0..4 {
                let server = &server;
                scope.spawn(move || {
                    let mut random = fastrand::Rng::with_seed(client_id);
                    let (mut pipelined, mut one_by_one) = (server.client(), server.client());
                    one_by_one.ok("SELECT 1");
                    for round in 0..80 {
                        let commands: Vec<String> =
                            (0..random.usize(1..60)).map(|_| random_command(&mut random, client_id)).collect();
                        let bytes = commands.iter().flat_map(|line| encode(&line.split(' ').collect::<Vec<_>>()));
                        pipelined.send_raw(&bytes.collect::<Vec<u8>>()).unwrap();
                        for (at, command) in commands.iter().enumerate() {
                            let (actual, expected) = (pipelined.reply().unwrap(), one_by_one.cmd(command));
                            assert_eq!(actual, expected, "client {client_id}, round {round}: {:?}", &commands[..=at]);
                        }
                    }
                });
            }
        });
        if events.is_empty() {
            continue;
        }
        let mut client = server.client();
        client.ok("SET end 0");
        client.ok("SELECT 1");
        client.ok("SET end 0");
        // Keyspace events, by database and key.
        let mut received = [BTreeMap::<String, Vec<String>>::new(), BTreeMap::new()];
        while received.iter().any(|key_events| !key_events.contains_key("end")) {
            let message = listener.reply().unwrap();
            let [.., channel, event] = message.as_array().unwrap() else { panic!("no message: {message:?}") };
            let channel = text_of(channel);
            let (database, key) = channel.strip_prefix("__keyspace@").unwrap().split_once("__:").unwrap();
            received[database.parse::<usize>().unwrap()]
                .entry(key.to_owned())
                .or_default()
                .push(text_of(event).to_owned());
        }
        assert!(received[0].values().map(Vec::len).sum::<usize>() > 1000);
        for (key, key_events) in &received[0] {
            let expected = &received[1][key];
            let differs = key_events.iter().zip(expected).position(|(actual, expected)| actual != expected);
            let from = differs.unwrap_or(0).saturating_sub(5);
            let part = |events: &'_ [String]| events.iter().skip(from).take(12).cloned().collect::<Vec<_>>();
            assert_eq!(
                part(key_events),
                part(expected),
                "{key}, from event {from}: every change is published, in order"
            );
            assert_eq!(key_events.len(), expected.len(), "{key}");
        }
    }
}

#[test]
fn pipelined_reads_after_a_write_use_bounded_memory() {
    let server = Server::start(&["--shards", "1", "--durability", "none"]);
    let mut client = server.client();
    let value = "v".repeat(1 << 20);
    for i in 0..40 {
        assert_eq!(client.call(&["SET", &format!("large{i}"), &value]), Value::Simple(b"OK".to_vec()));
    }
    let before = server.rss();
    let mut bytes = encode(&["SET", "small", "v"]);
    for i in 0..400 {
        bytes.extend(encode(&["GET", &format!("large{}", i % 40)]));
    }
    client.send_raw(&bytes).unwrap();
    assert_eq!(client.reply().unwrap(), Value::Simple(b"OK".to_vec()));
    // The client stops reading. The server must buffer only a bounded amount for it.
    std::thread::sleep(Duration::from_millis(500));
    let held = server.rss().saturating_sub(before);
    assert!(held < 100 << 20, "{held} bytes buffered for 400 MiB of replies");
    for _ in 0..400 {
        assert_eq!(client.reply().unwrap().as_bytes().map(<[u8]>::len), Some(value.len()));
    }
}

/// An atomic operation on several keys has a lower size limit than a single value has.
#[test]
fn very_long_strings_can_be_stored_and_modified() {
    let server = Server::start(&["--durability", "none", "--shards", "1"]);
    let mut client = server.client();
    let len = 130 << 20;
    assert_eq!(client.integer(&format!("SETRANGE k {} end", len - 3)), len);
    assert_eq!(client.integer("APPEND k !"), len + 1);
    assert_eq!(client.text(&format!("GETRANGE k {} -1", len - 4)), "\0end!");
    client.ok("MULTI");
    client.cmd("SET other 1");
    client.try_call(&["SET", "k", &"v".repeat(len as usize)]).unwrap();
    let refused = client.text("EXEC");
    assert!(refused.contains("134217728"), "the limit is named: {refused}");
    assert_eq!(client.integer("STRLEN k"), len + 1);
    assert_eq!(client.integer("EXISTS other"), 0);
    let refused = client.text(&format!("SETRANGE k {} x", 512 << 20));
    assert!(refused.contains("proto-max-bulk-len"), "the limit is named: {refused}");
}

#[test]
fn clients_are_killed_by_age_and_show_their_watched_keys() {
    let server = Server::start(&["--shards", "1"]);
    let (mut old, mut admin) = (server.client(), server.client());
    old.ok("WATCH a b");
    assert!(old.text("CLIENT INFO").contains(" multi=-1 watch=2 "));
    old.ok("UNWATCH");
    assert!(old.text("CLIENT INFO").contains(" watch=0 "));
    assert_eq!(admin.integer("CLIENT KILL MAXAGE 3600"), 0);
    crate::common::until("it is a second old", || admin.integer("CLIENT KILL MAXAGE 1") == 1);
    assert_eq!(old.read_to_end().unwrap(), b"");
}

#[test]
fn reads_in_pipelines_transactions_and_scripts_count_as_hits_and_misses() {
    let server = Server::standalone(&[]);
    let mut client = server.client();
    let pipeline = [
        "SET a 1",
        "GET a",
        "MGET a none",
        "MULTI",
        "GET a",
        "HGET none f",
        "EXEC",
        "EVAL redis.call(KEYS[1],KEYS[2]) 2 GET a",
    ];
    client.send_raw(pipeline.map(|command| format!("{command}\r\n")).concat().as_bytes()).unwrap();
    pipeline.iter().for_each(|command| assert!(!client.reply().unwrap().is_error(), "{command}"));
    let info = client.text("INFO stats");
    assert!(info.contains("keyspace_hits:4\r") && info.contains("keyspace_misses:2\r"), "{info}");
}

#[test]
fn commands_that_also_write_or_combine_keys_count_their_reads() {
    let server = Server::standalone(&[]);
    let mut client = server.client();
    ["SADD set a", "ZADD zset 1 a", "PFADD log a", "XADD stream 1-1 a b"]
        .iter()
        .for_each(|line| drop(client.cmd(line)));
    let one_hit = "GETSET s v; GETDEL s; GETEX s EX 9; SET s v GET; COPY s new; ZRANGESTORE new zset 0 -1; \
        SORT set ALPHA STORE new; GEOSEARCHSTORE new zset FROMLONLAT 0 0 BYRADIUS 1 km";
    let one_miss = "GETSET none v; GETDEL none; GETEX none EX 9; SET none v GET; COPY none new";
    let one_of_each = "SINTER set none; SUNION set none; SDIFF set none; SINTERCARD 2 set none; SUNIONSTORE new set none; \
        ZUNION 2 zset none; ZINTERCARD 2 zset none; ZUNIONSTORE new 2 zset none; LCS s none; BITOP OR new s none; \
        PFCOUNT log none; PFMERGE new log; XREAD STREAMS stream none 0 0";
    for (lines, hits, misses) in
        [(one_hit, 1, 0), (one_miss, 0, 1), (one_of_each, 1, 1), ("SET s v NX; INCR new", 0, 0)]
    {
        for line in lines.split("; ") {
            client.cmd("DEL none new");
            client.ok("SET s v");
            client.ok("CONFIG RESETSTAT");
            assert!(!client.cmd(line).is_error(), "{line}");
            let info = client.text("INFO stats");
            let counts = [format!("keyspace_hits:{hits}\r"), format!("keyspace_misses:{misses}\r")];
            assert!(counts.iter().all(|count| info.contains(count)), "{line}: {info}");
        }
    }
}
