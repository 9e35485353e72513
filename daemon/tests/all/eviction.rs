//! `maxmemory`, CACHE.LIMIT and eviction, as clients see them.

use std::collections::BTreeSet;
use std::ops::Range;

use corering_engine::{CacheLimit, Engine, EvictionPolicy, Options};
use corering_resp::Value;

use crate::common::client::encode;
use crate::common::cluster::Cluster;
use crate::common::redis::Redis;
use crate::common::{Client, Server, corering, until};

/// Sets keys of 1,000 bytes each in one pipeline.
fn fill(client: &mut Client, numbers: Range<u32>) {
    let set = |number| encode(&["SET", &format!("k{number:05}"), &"v".repeat(994)]);
    client.send_raw(&numbers.clone().flat_map(set).collect::<Vec<u8>>()).unwrap();
    numbers.for_each(|_| drop(client.reply().unwrap()));
}

fn info(client: &mut Client, name: &str) -> i64 {
    let text = client.text("INFO");
    text.lines().find_map(|line| line.strip_prefix(&format!("{name}:"))).unwrap().parse().unwrap()
}

fn fails(client: &mut Client, line: &str, code: &str) {
    let reply = client.cmd(line);
    assert!(matches!(&reply, Value::Error(text) if text.starts_with(code.as_bytes())), "{line}: {reply:?}");
}

#[test]
fn a_full_server_replies_like_redis() {
    let Some(redis) = Redis::start(&[]).filter(|redis| redis.since("7.2", "OOM replies")) else { return };
    let server = Server::start(&["--shards", "2"]);
    // A line with `!` comes from a second client. `_` is a space and `^` a newline within an argument.
    let lines = "MSET a 1 b 2 c 3 d 4; RPUSH list 1 2 3; OBJECT FREQ a
        FUNCTION LOAD #!lua_name=l^redis['register'..string.char(95)..'function']('f',function()_return_1_end)
        MULTI; SET a 2; !CONFIG SET maxmemory 1; EXEC
        SET a 3; GET a; DEL b; LPOP list; RPUSH list 4; EXPIRE a 1000; MOVE d 1; COPY a e; FCALL f 0
        MULTI; SET a 4; EXEC; MULTI; EXEC
        EVAL return_redis.call('get','a') 0; EVAL return_redis.call('set','a',5) 0; EVAL return_redis.pcall('set','a',5) 0
        EVAL redis.call('del','c')_return_redis.call('set','a',6) 0
        EVAL #!lua^return_1 0; EVAL #!lua_flags=no-writes^return_1 0
        EVAL #!lua_flags=allow-oom^return_redis.call('set','a',7) 0
        MULTI; GET a; DEL a; EXEC
        CONFIG SET maxmemory-policy volatile-lru; SET b 1; LLEN list
        CONFIG SET maxmemory 0 maxmemory-policy allkeys-lfu; SET new 1; OBJECT FREQ missing";
    // A follower queues the command, and its EXEC is refused, as in the first transaction.
    let lines = if server.is_follower() { &lines.replace("MULTI; SET a 4; EXEC;", "") } else { lines };
    let mut clients = [[redis.client(), server.client()], [redis.client(), server.client()]];
    for line in lines.split([';', '\n']).map(str::trim) {
        let words = line.trim_start_matches('!').split(' ');
        let args: Vec<_> = words.map(|word| word.replace('_', " ").replace('^', "\n")).collect();
        let [theirs, ours] =
            clients[usize::from(line.starts_with('!'))].each_mut().map(|client| client.call_raw(&args));
        assert_eq!(ours.escape_ascii().to_string(), theirs.escape_ascii().to_string(), "{line}");
    }
}

#[test]
fn only_uses_of_a_key_count_as_accesses() {
    let server = Server::start(&["--maxmemory-policy", "allkeys-lfu"]);
    let mut client = server.client();
    for (nth, (line, counter)) in [
        ("EXISTS $", 5),
        ("TYPE $", 5),
        ("OBJECT ENCODING $", 5),
        ("SMEMBERS $", 6),
        ("SINTER other $", 6),
        ("SUNIONSTORE other $", 6),
        ("SADD $ 2", 6),
        ("EVAL return(redis.call('scard','$')) 0", 6),
        ("CLIENT NO-TOUCH on", 5),
        ("SMEMBERS $", 5),
        ("TOUCH $", 6),
    ]
    .into_iter()
    .enumerate()
    {
        client.integer(&format!("SADD {nth} 1"));
        client.cmd(&line.replace('$', &nth.to_string()));
        assert_eq!(client.integer(&format!("OBJECT FREQ {nth}")), counter, "{line}");
    }
    until("the key is idle", || client.integer("OBJECT IDLETIME 0") > 0);
    until("an access resets that", || client.integer("TOUCH 0") == 1 && client.integer("OBJECT IDLETIME 0") == 0);
}

#[test]
fn maxmemory_bounds_the_databases_without_their_own_limit() {
    let server = Server::start(&["--shards", "2", "--maxmemory", "1000000"]);
    let mut client = server.client();
    (0..30).for_each(|batch| fill(&mut client, batch * 40..(batch + 1) * 40));
    let used = info(&mut client, "maxmemory_used");
    assert!((1_000_000..=1_050_000).contains(&used), "{used}");
    client.ok("CACHE.LIMIT 2 1gb noeviction");
    client.ok("MULTI");
    client.cmd("SELECT 2");
    client.cmd("SET durable 1");
    assert!(client.cmd("EXEC").as_array().is_some());
    fails(&mut client, "MOVE durable 0", "OOM");
    client.ok("MULTI");
    client.cmd("SELECT 1");
    client.cmd("SET refused 1");
    fails(&mut client, "EXEC", "EXECABORT");

    client.ok("CONFIG SET maxmemory-policy allkeys-lru");
    client.ok("SELECT 1");
    for list in 0..100 {
        let push = format!("RPUSH list{list}{}", format!(" {}", "e".repeat(100)).repeat(200));
        server.assert_soon_if_grown("the new policy applies", || client.cmd(&push).as_integer() == Some(200));
    }
    // Each of four groups may stay below its share by a list.
    let lowest = if server.is_grown() { 900_000 } else { 950_000 };
    until("the size is at the limit", || (lowest..=1_000_000).contains(&info(&mut client, "maxmemory_used")));
    assert!(client.integer("DBSIZE") < 50 && info(&mut client, "evicted_keys") > 1000);
    server.all_nodes().for_each(|node| node.client().ok("CONFIG RESETSTAT"));
    client.ok("SELECT 2");
    assert_eq!((client.integer("DBSIZE"), info(&mut client, "evicted_keys")), (1, 0));
}

#[test]
fn an_eviction_is_published_and_invalidates_tracked_and_watched_keys() {
    let server = Server::start(&["--shards", "2", "--notify-keyspace-events", "Ee"]);
    let [mut client, mut subscriber, mut tracker] = [(); 3].map(|()| server.client());
    fill(&mut client, 0..200);
    subscriber.cmd("SUBSCRIBE __keyevent@0__:evicted");
    for line in ["HELLO 3", "CLIENT TRACKING on", "GET k00000"] {
        tracker.cmd(line);
    }
    client.ok("WATCH k00000");
    client.ok("CACHE.LIMIT 0 1 allkeys-random");
    let messages: BTreeSet<_> = (0..200).map(|_| subscriber.raw_reply().unwrap()).collect();
    assert_eq!((messages.len(), client.integer("DBSIZE")), (200, 0));
    assert!(tracker.raw_reply().unwrap().ends_with(b"invalidate\r\n*1\r\n$6\r\nk00000\r\n"));
    client.ok("MULTI");
    assert_eq!(client.call_raw(&["EXEC"]), b"*-1\r\n");
}

#[test]
fn a_limit_is_validated_needs_admin_rights_and_survives_a_kill() {
    let mut server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    for invalid in ["16 1mb noeviction", "0 0 noeviction", "0 1mb", "0 1mb lru", "0 -1 allkeys-lru"] {
        fails(&mut client, &format!("CACHE.LIMIT {invalid}"), "ERR");
    }
    client.ok("CACHE.LIMIT 0 100000 allkeys-lfu");
    client.ok("ACL SETUSER app on nopass ~* +@read +@write");
    client.ok("AUTH app any");
    fails(&mut client, "CACHE.LIMIT 0 NONE", "NOPERM");
    assert_eq!(client.cmd("CACHE.STATS").as_array().unwrap().len(), 1);
    fill(&mut client, 0..50);
    server.kill();
    let restarted = Server::start_in(server.dir(), &["--shards", "3"]);
    let report = || String::from_utf8(corering(&["cache", "--port", &restarted.port.to_string()]).stdout).unwrap();
    let start = "db 0: 50000 of 100000 bytes (50.0 %), allkeys-lfu, 50 keys, 0 evicted, 0 writes refused";
    let next = if restarted.is_grown() { "; group " } else { "\n" };
    assert!(report().starts_with(&format!("{start}{next}")), "{}", report());
    restarted.client().ok("CACHE.LIMIT 0 NONE");
    assert!(report().starts_with("no database has a limit"));
}

#[test]
fn the_next_leader_enforces_the_limit() {
    let mut cluster = Cluster::new(&[]);
    let first = cluster.leader();
    let mut client = Client::connect(cluster.port(first));
    client.ok("CACHE.LIMIT 0 100000 allkeys-lru");
    fill(&mut client, 0..200);
    cluster.nodes[first].take().unwrap().kill();
    let (mut client, _) = crate::cluster_failover::connect_to_next_leader(&cluster, first);
    fill(&mut client, 200..400);
    until("the new leader evicts", || (95..=100).contains(&client.integer("DBSIZE")));
}

#[test]
fn a_write_that_is_larger_than_the_limit_fails_and_evicts_nothing() {
    let server = Server::start(&["--maxmemory", "100000", "--maxmemory-policy", "allkeys-lru"]);
    let (mut client, large) = (server.client(), "v".repeat(100_000));
    fill(&mut client, 0..50);
    fails(&mut client, &format!("SET k00000 {large}"), "OOM");
    fails(&mut client, &format!("RPUSH list {0} {0}", &large[..60_000]), "OOM");
    fails(&mut client, &format!("EVAL return(redis.call('set','a',ARGV[1])) 0 {large}"), "OOM");
    assert_eq!(client.integer(&format!("EVAL return(#ARGV[1]) 0 {large}")), 100_000);
    assert_eq!((client.integer("DBSIZE"), client.integer("STRLEN k00000")), (50, 994));
    // Each group has its share of the limit.
    client.ok(&format!("SET fits {}", &large[..90_000 / server.groups()]));
}

#[test]
fn the_statistics_include_named_keyspaces() {
    let home = tempfile::tempdir().unwrap();
    let engine = Engine::open(home.path().join("data"), Options::default()).unwrap();
    let pages = engine.client().keyspace("pages").wait().unwrap();
    let limit = CacheLimit { bytes: 5000, policy: EvictionPolicy::AllKeysLfu };
    engine.client().set_cache_limit(pages, Some(limit)).wait().unwrap();
    engine.client().keyspace("images").wait().unwrap();
    engine.close().unwrap();
    let server = Server::start_in(&home.path().join("data"), &["--maxmemory", "1mb"]);
    assert!(server.log_text().contains(r#"maxmemory does not cover named keyspaces such as "images""#));
    server.client().ok("CACHE.LIMIT images 7000 allkeys-lru");
    fails(&mut server.client(), "CACHE.LIMIT other 7000 allkeys-lru", "ERR");
    let printed = String::from_utf8(corering(&["cache", "--port", &server.port.to_string()]).stdout).unwrap();
    assert!(printed.contains(&format!("db {} (pages): 0 of 5000 bytes", pages.0)), "{printed}");
    assert!(printed.contains("(images): 0 of 7000 bytes"), "{printed}");
}
