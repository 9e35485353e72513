//! Ordering guarantees for clients: scans terminate, pipelines take effect in order, and deleted or
//! expired keys stay gone.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use corering_resp::Value;

use crate::common::client::encode;
use crate::common::{Client, Server};

/// Round-trips a cursor through the types of phpredis (a signed integer) and node-redis (a double).
fn round_trip_cursor(cursor: &str) -> String {
    let signed: i64 = cursor.parse().expect("a cursor fits a signed number of 64 bits");
    format!("{}", signed as f64)
}

/// Runs a scan to completion and returns every element that it yielded.
fn scan_all(client: &mut Client, command: &str, rest: &str) -> BTreeSet<Vec<u8>> {
    let (mut cursor, mut seen) = ("0".to_owned(), BTreeSet::new());
    for _ in 0..1000 {
        let reply = client.cmd(&format!("{command} {cursor} {rest}"));
        let [next, found] = reply.as_array().unwrap() else { panic!("{reply:?}") };
        seen.extend(found.as_array().unwrap().iter().map(|word| word.as_bytes().unwrap().to_vec()));
        cursor = round_trip_cursor(std::str::from_utf8(next.as_bytes().unwrap()).unwrap());
        if cursor == "0" {
            return seen;
        }
    }
    panic!("the scan does not terminate");
}

#[test]
fn scans_terminate_for_clients_that_store_cursors_as_doubles_or_signed_integers() {
    let server = Server::start(&["--shards", "2", "--durability", "none"]);
    let mut client = server.client();
    let mut bytes = Vec::new();
    for i in 0..1000 {
        for command in [
            vec!["SET".to_owned(), format!("user:{i}"), "v".to_owned()],
            vec!["SET".to_owned(), format!("ключ:{i}"), "v".to_owned()],
            vec!["HSET".to_owned(), "a-hash".to_owned(), format!("ключ:{i}"), "v".to_owned()],
            vec!["SADD".to_owned(), "a-set".to_owned(), format!("ключ:{i}")],
            vec!["ZADD".to_owned(), "a-zset".to_owned(), "1".to_owned(), format!("ключ:{i}")],
        ] {
            bytes.extend(encode(&command));
        }
    }
    client.send_raw(&bytes).unwrap();
    (0..5000).for_each(|_| assert!(!matches!(client.reply().unwrap(), Value::Error(_))));
    assert_eq!(scan_all(&mut client, "SCAN", "MATCH user:* COUNT 100").len(), 1000);
    assert_eq!(scan_all(&mut client, "SCAN", "COUNT 70").len(), 2003);
    assert_eq!(scan_all(&mut client, "HSCAN a-hash", "COUNT 70").len(), 1001, "the fields, and their one value");
    assert_eq!(scan_all(&mut client, "SSCAN a-set", "COUNT 70").len(), 1000);
    assert_eq!(scan_all(&mut client, "ZSCAN a-zset", "COUNT 70").len(), 1001, "the members, and their one score");
}

/// Durability levels, each of which preserves pipeline order by a different mechanism.
const LEVELS: [&str; 2] = ["sync", "none"];

#[test]
fn a_worker_that_pops_a_job_finds_its_payload() {
    const PRODUCERS: usize = 3;
    const JOBS: usize = 250;
    for level in LEVELS {
        let server = Server::start(&["--shards", "2", "--durability", level]);
        std::thread::scope(|scope| {
            for producer in 0..PRODUCERS {
                let server = &server;
                scope.spawn(move || {
                    let mut client = server.client();
                    for job in 0..JOBS {
                        // A long payload takes longer to reach the disk than the LPUSH that
                        // announces it. Other writes come before and after.
                        let payload = "x".repeat([10, 100_000, 300][job % 3]);
                        let name = format!("payload:{producer}:{job}");
                        let mut bytes = encode(&["SET", &format!("before:{producer}:{job}"), "v"]);
                        bytes.extend(encode(&["SET", &name, &payload]));
                        bytes.extend(encode(&["LPUSH", &format!("queue:{}", job % 2), &name]));
                        bytes.extend(encode(&["SET", &format!("behind:{producer}:{job}"), "v"]));
                        client.send_raw(&bytes).unwrap();
                        (0..4).for_each(|_| assert!(!matches!(client.reply().unwrap(), Value::Error(_))));
                    }
                });
            }
            for queue in 0..2 {
                let server = &server;
                scope.spawn(move || {
                    let mut client = server.client();
                    for done in 0..PRODUCERS * JOBS / 2 {
                        let job = client.cmd(&format!("BRPOP queue:{queue} 30"));
                        let name = job.as_array().unwrap()[1].as_bytes().unwrap().to_vec();
                        let name = String::from_utf8(name).unwrap();
                        assert!(client.integer(&format!("STRLEN {name}")) > 0, "{level}: {name}, after {done} jobs");
                    }
                });
            }
        });
    }
}

/// Number of writes in one pipeline.
const PIPELINE_LEN: u64 = 24;
/// Number of keys that the writes cycle through. They span all shards.
const KEYS: u64 = 7;

/// Returns the number of a writer's newest stored write, and asserts that all its earlier writes
/// were applied too.
fn check_write_prefix(server: &Server, writer: usize, level: &str) -> u64 {
    let mut client = server.client();
    let at = |key| match client.cmd(&format!("GET w{writer}:{key}")) {
        Value::Bulk(number) => std::str::from_utf8(&number).unwrap().parse().unwrap(),
        _ => 0,
    };
    let found: Vec<u64> = (0..KEYS).map(at).collect();
    let newest = found.iter().copied().max().unwrap_or(0);
    for (key, stored) in (0..KEYS).zip(&found) {
        let needed = (1..=newest).rev().find(|number| number % KEYS == key).unwrap_or(0);
        assert!(
            *stored >= needed,
            "{level}: write {newest} of {writer} is stored, but the earlier write {needed} is not: {found:?}"
        );
    }
    newest
}

#[test]
fn a_crash_keeps_a_prefix_of_each_pipeline() {
    const WRITERS: usize = 3;
    for level in LEVELS {
        let home = tempfile::tempdir().unwrap();
        let mut progress = [0; WRITERS];
        for round in 0..4_u64 {
            let mut server = Server::start_in(&home.path().join("data"), &["--shards", "2", "--durability", level]);
            for (writer, acked) in progress.iter_mut().enumerate() {
                let found = check_write_prefix(&server, writer, level);
                assert!(found >= *acked, "{level}: {acked} writes were acknowledged, {found} are stored");
                *acked = found;
            }
            let stop = AtomicBool::new(false);
            std::thread::scope(|scope| {
                for (writer, acked) in progress.iter_mut().enumerate() {
                    let (mut client, stop) = (server.client(), &stop);
                    scope.spawn(move || {
                        while !stop.load(Ordering::Relaxed) {
                            let numbers = *acked + 1..=*acked + PIPELINE_LEN;
                            let set = |number: u64| {
                                encode(&["SET", &format!("w{writer}:{}", number % KEYS), &number.to_string()])
                            };
                            let bytes: Vec<u8> = numbers.flat_map(set).collect();
                            if client.send_raw(&bytes).is_err() {
                                return;
                            }
                            for _ in 0..PIPELINE_LEN {
                                let Ok(Value::Simple(_)) = client.reply() else { return };
                                *acked += 1;
                            }
                        }
                    });
                }
                std::thread::sleep(Duration::from_millis(120 + 37 * round));
                server.kill();
                stop.store(true, Ordering::Relaxed);
            });
        }
    }
}

#[test]
fn flushall_is_atomic_across_a_crash() {
    const KEYS: i64 = 20_000;
    let home = tempfile::tempdir().unwrap();
    let (mut finished_at_startup, mut all) = (0, 0);
    for round in 0..6_u64 {
        // With a history, the keys are deleted in many commits.
        let flags = ["--shards", "2", "--durability", "none", "--history-bytes", if round < 5 { "1mb" } else { "0" }];
        let mut server = Server::start_in(&home.path().join("data"), &flags);
        let mut client = server.client();
        let mut bytes = Vec::new();
        (0..KEYS).for_each(|i| bytes.extend(encode(&["SET", &format!("key:{i}"), "v"])));
        bytes.extend(encode(&["SELECT", "3"]));
        bytes.extend(encode(&["SET", "elsewhere", "v"]));
        client.send_raw(&bytes).unwrap();
        (0..KEYS + 2).for_each(|_| assert!(!matches!(client.reply().unwrap(), Value::Error(_))));
        client.send_raw(&encode(&["FLUSHALL"])).unwrap();
        // Wait until some keys are gone, to crash in the middle of the FLUSHALL.
        let started = Instant::now();
        let mut other = server.client();
        while started.elapsed() < Duration::from_millis(300) && other.integer("EXISTS key:0 key:1 key:17 key:99") == 4 {
        }
        std::thread::sleep(Duration::from_millis(round));
        server.kill();
        let server = Server::start_in(&home.path().join("data"), &["--shards", "2"]);
        let mut client = server.client();
        let left = client.integer("DBSIZE");
        client.ok("SELECT 3");
        let elsewhere = client.integer("DBSIZE");
        assert!((left, elsewhere) == (0, 0) || (left, elsewhere) == (KEYS, 1), "{left} and {elsewhere} are left");
        finished_at_startup += i32::from(server.log_text().contains("emptying databases"));
        all += i32::from(left == 0);
    }
    println!("{all} of 6 were flushed, {finished_at_startup} by the next start");
}

#[test]
fn a_key_that_expired_while_the_process_was_paused_is_gone() {
    let server = Server::start(&["--shards", "2", "--durability", "none"]);
    let ok = Value::Simple(b"OK".to_vec());
    for (request, expected) in [
        (&["GET", "lock"][..], Value::Null),
        (&["EXISTS", "lock"], Value::Integer(0)),
        (&["SET", "lock", "new", "NX"], ok),
    ] {
        let mut client = server.client();
        client.ok("SET lock old PX 150");
        // All threads are stopped when this returns, so the server cannot read the request early.
        server.signal("STOP");
        client.send_raw(&encode(request)).unwrap();
        std::thread::sleep(Duration::from_millis(300));
        server.signal("CONT");
        assert_eq!(client.reply().unwrap(), expected, "{request:?}");
        client.cmd("DEL lock");
    }
}

#[test]
fn reset_unwatches_all_keys() {
    let server = Server::start(&["--durability", "none"]);
    let (mut client, mut other) = (server.client(), server.client());
    client.ok("WATCH k");
    assert_eq!(client.cmd("RESET"), Value::Simple(b"RESET".to_vec()));
    other.ok("SET k 2");
    client.ok("MULTI");
    client.cmd("GET k");
    assert_eq!(client.cmd("EXEC"), Value::Array(vec![Value::Bulk(b"2".to_vec())]));
}

#[test]
fn exec_without_authentication_replies_execabort() {
    let server = Server::start(&["--durability", "none", "--requirepass", "secret"]);
    let refused = Value::Error(b"EXECABORT Transaction discarded because of: NOAUTH Authentication required.".to_vec());
    assert_eq!(server.client().cmd("EXEC"), refused);
}

#[test]
fn randomkey_is_not_biased_towards_isolated_keys() {
    const KEYS: usize = 30_000;
    let server = Server::start(&["--shards", "2", "--durability", "none"]);
    let mut client = server.client();
    let mut bytes = encode(&["SET", "x", "v"]);
    (0..KEYS).for_each(|i| bytes.extend(encode(&["SET", &format!("user:{i}"), "v"])));
    client.send_raw(&bytes).unwrap();
    (0..=KEYS).for_each(|_| assert_eq!(client.reply().unwrap(), Value::Simple(b"OK".to_vec())));
    let sampled: Vec<String> = (0..400).map(|_| client.text("RANDOMKEY")).collect();
    assert!(sampled.iter().filter(|key| *key == "x").count() <= 2, "x came too often");
    let low =
        sampled.iter().filter_map(|key| key.strip_prefix("user:")?.parse::<usize>().ok()).filter(|i| *i < KEYS / 2);
    // The expected count is 200, with a standard deviation of 10.
    assert!((130..=270).contains(&low.count()), "one half comes more often");
    assert!(sampled.iter().collect::<BTreeSet<_>>().len() > 380, "the same keys come again");
}

#[test]
fn a_flush_tears_no_concurrent_write() {
    let server = Server::start(&["--shards", "2", "--durability", "none"]);
    let (mut client, mut writer) = (server.client(), server.client());
    for keys in [500, 5000, 500, 5000] {
        client.ok(&format!("MSET last 0{}", String::from_iter((0..keys).map(|at| format!(" k{at} v")))));
        let (is_flushed, mut written) = (AtomicBool::new(false), 0);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_flushed.load(Ordering::Relaxed) {
                    written += 1;
                    writer.ok(&format!("MSET k{written} v new{written} v"));
                }
            });
            let flushed = client.cmd("FLUSHDB");
            is_flushed.store(true, Ordering::Relaxed);
            assert!(!flushed.is_error());
        });
        let left = Vec::from_iter((1..=written).map(|at| client.integer(&format!("EXISTS k{at} new{at}"))));
        assert!(left.is_sorted() && !left.contains(&1), "{left:?}");
        assert_eq!(client.integer("DBSIZE"), left.iter().sum::<i64>());
        client.ok("FLUSHDB");
    }
}

#[test]
fn a_last_moment_renewal_leaves_no_gap() {
    let server = Server::start(&[]);
    let (mut writer, mut reader) = (server.client(), server.client());
    for (create, renew, read) in [
        ("SET k v PX 30", "PERSIST k", "EXISTS k"),
        ("HSETEX h PX 30 FIELDS 1 f v", "HPERSIST h FIELDS 1 f", "HEXISTS h f"),
    ] {
        // The delay converges on the last moment.
        let (mut delay, step) = (Duration::from_millis(27), Duration::from_micros(300));
        for _ in 0..60 {
            let began = Instant::now();
            assert!(!writer.cmd(create).is_error());
            std::thread::sleep(delay.saturating_sub(began.elapsed()));
            let mut was_absent = false;
            std::thread::scope(|scope| {
                let renewal = scope.spawn(|| assert!(!writer.cmd(renew).is_error()));
                while !renewal.is_finished() {
                    was_absent |= reader.cmd(read) == Value::Integer(0);
                }
            });
            let is_renewed = reader.cmd(read) == Value::Integer(1);
            assert!(!(was_absent && is_renewed) || began.elapsed() > Duration::from_secs(1), "{renew}");
            delay = if is_renewed { delay + step } else { delay - step };
        }
    }
}
