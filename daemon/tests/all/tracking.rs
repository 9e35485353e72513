//! Client-side caching (CLIENT TRACKING): every change to a tracked key sends an invalidation, as
//! in Redis, and never too early.

use std::collections::HashMap;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use corering_connect::{ConnectOptions, Connection};
use corering_engine::{Expiry, Keyspace, LoadOrder, ScanRange, WriteOptions};
use corering_resp::Value;

use crate::common::client::encode;
use crate::common::dialogue::compare;
use crate::common::redis::Redis;
use crate::common::{Client, Server, until};

#[test]
fn invalidations_match_redis() {
    let Some(redis) = Redis::start(&[]) else { return };
    let server = Server::start(&["--shards", "2"]);
    let default_mode = "
        a CLIENT TRACKINGINFO
        a CLIENT GETREDIR
        a CLIENT TRACKING on
        a CLIENT TRACKINGINFO
        a CLIENT GETREDIR
        z SET k 1
        a GET k
        z SET k 2
        z SET k 3
        a GET k
        a SET k 4
        a MGET k l m
        z MSET l 1 m 2
        z DEL l
        a EVAL return(redis.call('get',KEYS[1])) 1 q
        z SET q 1
        a EVAL return(redis.call('incr',KEYS[1])) 1 q
        z SET q 1
        a HGETALL h
        a LRANGE list 0 -1
        z HSET h a 1
        z RPUSH list 1
        a MULTI
        a GET k
        a EXEC
        z MULTI
        z SET k 9
        z DEL h
        z EXEC
        z SET x 1 PX 1000
        a MGET x none
        pause 1400
        a GET x
        z EVAL return(redis.call('set',KEYS[1],'1')) 1 x
        a GET x
        z RENAME x y
        a GET y
        z EXPIRE y 100
        a GET y
        z FLUSHALL
        a CLIENT TRACKING off
        z SET y 1";
    compare(&redis, &server, &[2, 3], default_mode);
    let opt_in_and_noloop = "
        a CLIENT CACHING yes
        a CLIENT TRACKING on OPTIN BCAST
        a CLIENT TRACKING on OPTIN OPTOUT
        a CLIENT TRACKING on OPTIN
        a CLIENT TRACKING on OPTOUT
        a CLIENT TRACKINGINFO
        a GET k
        z SET k 5
        a CLIENT CACHING no
        a CLIENT CACHING maybe
        a CLIENT TRACKING off
        a CLIENT TRACKING on NOLOOP
        a GET k
        a SET k 9
        a GET k
        z SET k 9
        a MGET k l
        a MSET k 1 l 2
        a MGET k l
        z SET k 1
        z SET l 2
        a GET k
        a MULTI
        a INCR k
        a GET k
        a EXEC
        z INCR k
        a GET k
        a EVAL redis.call('incr',KEYS[1]) 1 k
        a GET k
        z INCR k
        a CLIENT TRACKING on BCAST
        a RESET
        a CLIENT TRACKINGINFO
        a CLIENT TRACKING
        a CLIENT TRACKING maybe
        a CLIENT TRACKING on maybe
        a CLIENT TRACKING on PREFIX";
    compare(&redis, &server, &[2, 3], opt_in_and_noloop);
    let broadcast = "
        a CLIENT TRACKING on PREFIX x
        a CLIENT TRACKING on BCAST PREFIX foo PREFIX foobar
        a CLIENT TRACKING on BCAST PREFIX foo PREFIX bar
        a CLIENT TRACKING on BCAST PREFIX foob
        a CLIENT TRACKING on BCAST PREFIX baz
        a CLIENT TRACKINGINFO
        z SET foo1 1
        z SET none 1
        z DEL foo1
        a SET foo2 1
        a CLIENT TRACKING off
        a CLIENT TRACKING on BCAST NOLOOP
        a SET foo2 1
        z SET foo2 1";
    compare(&redis, &server, &[2, 3], broadcast);
    let redirect = "
        a CLIENT TRACKING on REDIRECT 99999999
        a CLIENT TRACKING on REDIRECT abc
        a CLIENT TRACKING on REDIRECT $r REDIRECT $r
        a CLIENT TRACKING on REDIRECT $r
        a CLIENT TRACKINGINFO
        a CLIENT GETREDIR
        r SUBSCRIBE __redis__:invalidate
        a GET k
        z SET k 1
        a GET k
        z FLUSHALL
        r QUIT
        a GET k
        z SET k 1
        a CLIENT TRACKINGINFO";
    compare(&redis, &server, &[2, 3], redirect);
}

/// A client that caches what it reads until it is invalidated.
struct CachingClient {
    client: Client,
    cache: HashMap<String, Vec<u8>>,
}

fn bytes(value: &Value) -> Vec<u8> {
    value.as_bytes().unwrap_or_default().to_vec()
}

impl CachingClient {
    fn connect(server: &Server, options: &str) -> CachingClient {
        let mut client = server.client();
        client.cmd("HELLO 3");
        client.ok(&format!("CLIENT TRACKING on {options}"));
        CachingClient { client, cache: HashMap::new() }
    }

    /// Returns the next reply, after applying the invalidations that precede it.
    fn reply(&mut self) -> Value {
        loop {
            match self.client.reply().unwrap() {
                Value::Push(push) if bytes(&push[0]) == b"invalidate" => match &push[1] {
                    Value::Null => self.cache.clear(),
                    keys => keys.as_array().unwrap().iter().for_each(|key| {
                        self.cache.remove(&String::from_utf8(bytes(key)).unwrap());
                    }),
                },
                reply => return reply,
            }
        }
    }

    /// Reads the keys that are not cached, in one pipeline.
    fn read(&mut self, keys: &[String]) {
        let missing: Vec<&String> = keys.iter().filter(|key| !self.cache.contains_key(*key)).collect();
        let mut requests: Vec<u8> = missing.iter().flat_map(|key| encode(&["GET", key])).collect();
        requests.extend(encode(&["PING"]));
        self.client.send_raw(&requests).unwrap();
        for key in missing {
            let value = self.reply();
            self.cache.insert(key.clone(), bytes(&value));
        }
        // The PING picks up invalidations even when no key is missing.
        self.reply();
    }
}

/// Writers change keys by every kind of write while readers fill their caches. After each round,
/// every cache must match the server.
fn race(server: &Server, options: &str) {
    const KEYS: usize = 12;
    const ROUNDS: usize = 60;
    let keys: Vec<String> = (0..KEYS).map(|n| format!("key{n}")).collect();
    let (begin, end, stop) = (Barrier::new(6), Barrier::new(6), AtomicBool::new(false));
    let writing = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for writer in 0..3 {
            let (keys, begin, end, stop, writing) = (&keys, &begin, &end, &stop, &writing);
            scope.spawn(move || {
                let mut client = server.client();
                for round in 0.. {
                    begin.wait();
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    for step in 0..8 {
                        let (one, other) = (&keys[(step * 5 + writer) % KEYS], &keys[(step + round) % KEYS]);
                        let value = format!("{writer}:{round}:{step}");
                        match (step + writer) % 7 {
                            0 => client.cmd(&format!("SET {one} {value}")),
                            1 => client.cmd(&format!("MSET {one} {value} {other} {value}")),
                            2 => client.cmd(&format!("EVAL redis.call('set',KEYS[1],ARGV[1]) 1 {one} {value}")),
                            3 => client.cmd(&format!("DEL {one} {other}")),
                            4 => client.cmd(&format!("APPEND {one} {value}")),
                            5 => {
                                let id = client.text("TX.BEGIN");
                                client.cmd(&format!("TX.SET {id} {one} {value}"));
                                client.cmd(&format!("TX.COMMIT {id}"))
                            }
                            _ => {
                                client.cmd("MULTI");
                                client.cmd(&format!("SET {one} {value}"));
                                client.cmd(&format!("SET {other} {value}"));
                                client.cmd("EXEC")
                            }
                        };
                    }
                    writing.fetch_sub(1, Ordering::SeqCst);
                    end.wait();
                }
            });
        }
        let readers: Vec<_> = (0..2)
            .map(|_| {
                let (keys, begin, end, stop, writing) = (&keys, &begin, &end, &stop, &writing);
                scope.spawn(move || {
                    let mut caching = CachingClient::connect(server, options);
                    let mut plain = server.client();
                    let mut cached = 0;
                    loop {
                        begin.wait();
                        if stop.load(Ordering::Relaxed) {
                            return cached;
                        }
                        while writing.load(Ordering::SeqCst) > 0 {
                            caching.read(keys);
                        }
                        end.wait();
                        if server.is_grown() {
                            // Participants invalidate at their resolve, for which a read waits.
                            keys.iter().for_each(|key| drop(plain.cmd(&format!("GET {key}"))));
                        }
                        // All earlier invalidations arrive before the reply to this PING.
                        caching.client.send(&["PING"]).unwrap();
                        caching.reply();
                        for (key, value) in &caching.cache {
                            assert_eq!(value, &bytes(&plain.cmd(&format!("GET {key}"))), "{key}, {options}");
                            cached += 1;
                        }
                    }
                })
            })
            .collect();
        for _ in 0..ROUNDS {
            writing.store(3, Ordering::SeqCst);
            begin.wait();
            end.wait();
        }
        stop.store(true, Ordering::Relaxed);
        begin.wait();
        for reader in readers {
            let cached = reader.join().unwrap();
            assert!(cached > ROUNDS, "the caches were always empty: {cached}");
        }
    });
}

#[test]
fn no_client_cache_keeps_a_stale_value() {
    for durability in ["none", "sync"] {
        let server = Server::start(&["--shards", "2", "--durability", durability]);
        race(&server, "");
        race(&server, "BCAST PREFIX key");
    }
}

#[test]
fn the_reply_to_a_blocking_read_is_invalidated() {
    let server = Server::start(&["--shards", "2"]);
    let (mut caching, mut writer) = (CachingClient::connect(&server, ""), server.client());
    caching.client.send(&["XREAD", "BLOCK", "0", "STREAMS", "s", "$"]).unwrap();
    until("it waits", || writer.text("CLIENT LIST").contains(" flags=bt "));
    writer.cmd("XADD s 1-1 a 1");
    let read_messages = |caching: &mut CachingClient| {
        let mut all = Vec::new();
        caching.client.send(&["PING"]).unwrap();
        loop {
            match caching.client.reply().unwrap() {
                Value::Push(_) => all.push("invalidation"),
                Value::Simple(_) => return all,
                _ => all.push("reply"),
            }
        }
    };
    let all = read_messages(&mut caching);
    assert_eq!(all.last(), Some(&"invalidation"), "{all:?}");
}

#[test]
fn the_tracking_table_is_bounded_and_counted() {
    let server = Server::standalone(&["--shards", "2"]);
    let (mut a, mut z) = (server.client(), server.client());
    let stat = |client: &mut Client, name: &str| -> i64 {
        let info = client.text("INFO everything");
        let line = info.lines().find_map(|line| line.strip_prefix(&format!("{name}:")).map(str::to_owned));
        line.unwrap_or_else(|| panic!("no {name}")).trim().parse().unwrap()
    };
    a.cmd("HELLO 3");
    a.ok("CLIENT TRACKING on");
    for n in 0..20 {
        a.cmd(&format!("GET {n}"));
    }
    assert_eq!((stat(&mut z, "tracking_total_keys"), stat(&mut z, "tracking_total_items")), (20, 20));
    assert_eq!(stat(&mut z, "tracking_clients"), 1);
    z.ok("CONFIG SET tracking-table-max-keys 5");
    until("all but five keys are evicted", || stat(&mut z, "tracking_total_keys") == 5);
    a.send(&["PING"]).unwrap();
    let mut invalidations = 0;
    while let Value::Push(_) = a.reply().unwrap() {
        invalidations += 1;
    }
    assert_eq!(invalidations, 15, "evicted keys are invalidated");
    drop(a);
    until("no client is tracking", || {
        stat(&mut z, "tracking_clients") == 0 && stat(&mut z, "tracking_total_keys") == 0
    });
}

/// Returns the invalidations that a client gets when it runs `lines` and another client then writes
/// the keys `a`, `b` and `c`.
fn invalidated(server: &Server, lines: &[&str]) -> Vec<String> {
    let (mut client, mut writer) = (server.client(), server.client());
    client.cmd("HELLO 3");
    lines.iter().for_each(|line| assert!(!client.cmd(line).is_error(), "{line}"));
    ["a", "b", "c"].iter().for_each(|key| writer.ok(&format!("SET {key} 1")));
    client.send(&["PING"]).unwrap();
    let mut keys = Vec::new();
    while let Value::Push(push) = client.reply().unwrap() {
        let named = push[1].as_array().map(|keys| String::from_utf8(bytes(&keys[0])).unwrap());
        keys.push(named.unwrap_or_else(|| "all".to_owned()));
    }
    keys
}

#[test]
fn client_caching_inside_a_transaction_applies_to_the_rest_of_it() {
    let server = Server::start(&["--shards", "2", "--durability", "none"]);
    let lines = |mode, caching| [mode, "MULTI", "GET a", caching, "GET b", "EXEC", "GET c"];
    assert_eq!(invalidated(&server, &lines("CLIENT TRACKING ON OPTIN", "CLIENT CACHING YES")), ["b"]);
    assert_eq!(invalidated(&server, &lines("CLIENT TRACKING ON OPTOUT", "CLIENT CACHING NO")), ["a", "c"]);
    assert_eq!(invalidated(&server, &["MULTI", "CLIENT TRACKING ON", "GET a", "EXEC"]), ["all"]);
}

#[test]
fn a_script_tracks_only_what_it_reads() {
    let server = Server::start(&["--shards", "2", "--durability", "none"]);
    assert_eq!(invalidated(&server, &["CLIENT TRACKING ON", "EVAL_RO return(redis.call('get','b')) 1 a"]), ["b"]);
}

/// Returns a client that has read `k` with this command.
fn reader_of_k(server: &Server, read: &str) -> Client {
    server.client().ok("SET k old");
    let mut reader = server.client();
    reader.cmd("HELLO 3");
    reader.ok("CLIENT TRACKING on");
    assert!(format!("{:?}", reader.cmd(read)).contains(&format!("{:?}", Value::Bulk(b"old".to_vec()))));
    reader
}

#[track_caller]
fn await_invalidation(reader: &mut Client) {
    let pushed = reader.raw_reply().unwrap();
    assert!(pushed.starts_with(b">2\r\n$10\r\ninvalidate"), "{}", pushed.escape_ascii());
}

#[test]
fn every_write_of_the_library_invalidates() {
    const MAIN: Keyspace = Keyspace::DEFAULT;
    fn load(db: &Connection, keyspace: Keyspace, count: u32) {
        let mut load = db.load(LoadOrder::Unsorted).unwrap();
        load.put(keyspace, b"k", b"new", Expiry::NEVER).unwrap();
        (0..count)
            .for_each(|at| load.put(keyspace, format!("{{k}}{at}").as_bytes(), &[7; 1000], Expiry::NEVER).unwrap());
        load.commit().unwrap();
    }
    fn clear(db: &Connection, range: ScanRange) {
        db.delete_range_guarded(range, Vec::new(), WriteOptions::default()).wait().unwrap();
    }
    let server = Server::start(&["--shards", "2"]);
    let mut options = ConnectOptions::default();
    options.timeout = std::time::Duration::from_secs(90);
    let db = Connection::connect(&format!("corering://127.0.0.1:{}", server.port), options).unwrap();
    let writes: [fn(&Connection); 7] = [
        |db| _ = db.put(MAIN, b"k", b"new", WriteOptions::default()).wait().unwrap(),
        |db| clear(db, ScanRange::all(MAIN)),
        |db| clear(db, ScanRange::prefix(MAIN, b"k")),
        |db| {
            let tx = db.begin(Default::default()).unwrap();
            tx.delete_range(ScanRange::all(MAIN)).unwrap();
            tx.commit().wait().unwrap();
        },
        |db| {
            let tx = db.begin(Default::default()).unwrap();
            tx.delete_range(ScanRange::all(MAIN)).unwrap();
            tx.prepare("name").wait().unwrap();
            db.commit_prepared("name").wait().unwrap();
        },
        |db| load(db, MAIN, 1),
        |db| load(db, MAIN, 4000),
    ];
    for write in writes {
        let mut reader = reader_of_k(&server, "GET k");
        write(&db);
        await_invalidation(&mut reader);
    }
    let mut reader = reader_of_k(&server, "GET k");
    load(&db, db.keyspace("other").wait().unwrap(), 4000);
    assert_eq!(reader.call_raw(&["PING"]), b"+PONG\r\n");
}

#[test]
fn a_hit_of_cache_get_is_tracked() {
    let server = Server::start(&["--shards", "2"]);
    let mut reader = reader_of_k(&server, "CACHE.GET k");
    server.client().ok("SET k new");
    await_invalidation(&mut reader);
}

#[test]
fn the_keys_of_a_closed_connection_leave_the_tracking_table() {
    let server = Server::standalone(&[]);
    let (mut staying, mut leaving) = (reader_of_k(&server, "GET k"), server.client());
    leaving.ok("CLIENT TRACKING on");
    leaving.cmd("MGET k l m");
    drop(leaving);
    until("one entry is left", || {
        server.client().text("INFO stats").contains("tracking_total_keys:1\r\ntracking_total_items:1\r")
    });
    server.client().ok("SET k new");
    await_invalidation(&mut staying);
}

#[test]
fn a_client_that_enables_tracking_costs_no_other_an_invalidation() {
    let server = Server::standalone(&[]);
    let (mut reader, mut writer, mut other) = (reader_of_k(&server, "GET k"), server.client(), server.client());
    for round in 0..100 {
        // The write is not visible until it is on disk.
        writer.send(&["SET", "k", &round.to_string()]).unwrap();
        other.ok("CLIENT TRACKING on");
        other.ok("CLIENT TRACKING off");
        writer.reply().unwrap();
        await_invalidation(&mut reader);
        assert_eq!(reader.text("GET k"), round.to_string());
    }
}

#[test]
fn a_cached_key_is_invalidated_however_it_was_read() {
    let server = Server::start(&[]);
    for (reads, write) in [
        ("CLIENT TRACKING on OPTIN;CLIENT CACHING yes;READ STRONG GET a", "SET a 1"),
        ("CLIENT TRACKING on OPTOUT;CLIENT CACHING no;GET;GET b", "SET b 1"),
        ("CLIENT TRACKING on OPTOUT;CLIENT CACHING no;MULTI;GET x;DISCARD;GET d", "SET d 1"),
        ("SELECT 1;SET c 1 PX 3000;SELECT 0;CLIENT TRACKING on;GET c;SELECT 1;GET c", "PING"),
    ] {
        let mut reader = server.client();
        format!("HELLO 3;{reads}").split(';').for_each(|line| drop(reader.cmd(line)));
        server.client().cmd(write);
        assert!(String::from_utf8_lossy(&reader.raw_reply().expect(reads)).contains("invalidate"), "{reads}");
    }
}

#[test]
fn an_expiry_during_a_prepared_transaction_is_invalidated_after_it() {
    let server = Server::standalone(&[]);
    let (mut reader, mut writer) = (server.client(), server.client());
    writer.ok("SET k v PX 3000");
    ["HELLO 3", "CLIENT TRACKING on", "GET k"].into_iter().for_each(|line| drop(reader.cmd(line)));
    let id = writer.text("TX.BEGIN");
    writer.ok(&format!("TX.SET {id} k new"));
    assert!(!writer.cmd(&format!("TX.PREPARE {id} p")).is_error());
    std::thread::sleep(std::time::Duration::from_millis(3500));
    assert!(!writer.cmd("TX.ROLLBACKPREPARED p").is_error());
    assert!(String::from_utf8_lossy(&reader.raw_reply().unwrap()).contains("invalidate"));
}

#[test]
fn noloop_tracks_a_read_behind_the_own_write() {
    let server = Server::start(&["--shards", "2"]);
    for (pipeline, write) in [
        ("SET a 1;GET a", "SET a 2"),
        ("DEL a b;MGET a b", "SET a 2"),
        ("SET a 1;GET a;SETNX a 3", "SET a 2"),
        ("MULTI;INCR a;GET a;EXEC", "SET a 2"),
        ("EVAL return{redis.call('incr','a'),redis.call('get','a')} 1 a", "SET a 2"),
        ("MULTI;SET a 1 PX 500;GET a;EXEC", "PING"),
    ] {
        let mut reader = server.client();
        reader.cmd("HELLO 3");
        reader.ok("CLIENT TRACKING on NOLOOP");
        let lines = Vec::from_iter(pipeline.split(';').map(|line| encode(&Vec::from_iter(line.split(' ')))));
        reader.send_raw(&lines.concat()).unwrap();
        lines.iter().for_each(|_| assert!(!reader.reply().unwrap().is_error(), "{pipeline}"));
        server.client().cmd(write);
        await_invalidation(&mut reader);
    }
}

#[test]
fn noloop_reports_the_move_of_a_client_that_the_own_push_has_unblocked() {
    let server = Server::standalone(&["--shards", "1"]);
    let (mut reader, mut worker) = (server.client(), server.client());
    worker.send(&["BLMOVE", "jobs", "doing", "LEFT", "RIGHT", "0"]).unwrap();
    until("it blocks", || reader.text("INFO clients").contains("blocked_clients:1"));
    for line in ["HELLO 3", "CLIENT TRACKING on NOLOOP", "LLEN doing", "RPUSH jobs x"] {
        assert!(!reader.cmd(line).is_error());
    }
    await_invalidation(&mut reader);
}
