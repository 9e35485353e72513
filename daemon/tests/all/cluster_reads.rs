//! Read levels, as clients of a follower see them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use corering_proof::read_levels::{Action, CounterCall, Level, check_levels};
use corering_resp::Value;

use crate::common::cluster::{Cluster, NODES};
use crate::common::{Client, Server, until};

fn assert_fails(client: &mut Client, line: &str, code: &str) {
    let reply = String::from_utf8(client.call_raw(&line.split(' ').collect::<Vec<_>>())).unwrap();
    assert!(reply.starts_with(&format!("-{code}")), "{line}: {reply}");
}

/// The number of keys that the client's own node has found for reads.
fn hits(client: &mut Client) -> u64 {
    let info = client.text("INFO stats");
    info.lines().find_map(|line| line.strip_prefix("keyspace_hits:")).unwrap().parse().unwrap()
}

fn is_served_locally(client: &mut Client, line: &str) -> bool {
    let before = hits(client);
    client.cmd(line);
    hits(client) > before
}

fn check_syntax_and_permissions(mut client: Client) {
    client.ok("MSET open 1 secret 2");
    let since = format!("SINCE {}", client.integer("READ.VERSION"));
    for level in ["STRONG", "STALE 0", "OWN", &since, "STALE 9223372036854775807", "SINCE 9223372036854775807", "ANY"] {
        client.ok(&format!("CLIENT READS {}", level.to_lowercase()));
        assert_eq!(client.text("CLIENT READS"), level);
        assert_eq!([client.text("GET open"), client.text(&format!("READ {level} GET open"))], ["1", "1"]);
    }
    for level in ["SOON", "STALE", "STALE -1", "SINCE x", "ANY 1"] {
        assert_fails(&mut client, &format!("CLIENT READS {level}"), "ERR the read level");
    }
    for rest in ["ANY SET open 3", "STALE 5", "ANY READ ANY GET open", "ANY PING", "ANY GET", "ANY NOSUCH", "GET open"]
    {
        assert_fails(&mut client, &format!("READ {rest}"), "ERR");
    }
    client.cmd("RESET");
    assert_eq!(client.text("CLIENT READS"), "STRONG");
    client.ok("ACL SETUSER reader on >password ~open +@read -strlen");
    client.ok("AUTH reader password");
    assert_eq!(client.text("READ ANY GET open"), "1");
    assert_fails(&mut client, "READ ANY GET secret", "NOPERM");
    assert_fails(&mut client, "READ ANY STRLEN open", "NOPERM");
}

#[test]
fn a_standalone_server_accepts_all_levels() {
    check_syntax_and_permissions(Server::start(&[]).client());
}

#[test]
fn a_follower_serves_weaker_levels_unless_the_connection_watches_or_tracks() {
    let cluster = Cluster::new(&[]);
    let leader = cluster.leader();
    let connect = || Client::connect(cluster.port((leader + 1) % NODES));
    check_syntax_and_permissions(connect());
    let mut client = connect();
    let role = client.cmd("ROLE");
    assert_eq!(role.as_array().unwrap()[2], Value::Integer(cluster.port(leader).into()));
    assert!(client.text("INFO replication").contains("role:slave"));
    assert!(!is_served_locally(&mut client, "GET open"));
    for level in ["STALE 0", "STALE 100", "OWN", "SINCE 1", "ANY"] {
        until("the follower serves the read", || is_served_locally(&mut client, &format!("READ {level} GET open")));
    }
    client.cmd("HELLO 3");
    client.ok("READONLY");
    for (on, off) in
        [("WATCH open", "UNWATCH"), ("CLIENT TRACKING ON", "CLIENT TRACKING OFF"), ("READWRITE", "READONLY")]
    {
        client.ok(on);
        assert!(!is_served_locally(&mut client, "GET open"), "{on}");
        client.ok(off);
        assert!(is_served_locally(&mut client, "GET open"), "{off}");
    }
}

const WRITES: &str = "SET gone 1, FLUSHALL, MSET a hello b yellow, SET ttl 1 EXAT 9999999999, SETRANGE long 40000 x, \
    SETRANGE long 7 y, SADD t 1 2 x, GEOADD g 13 38 p 15 37 q, XADD x 1-1 f v, XADD x 2-1 f w, XGROUP CREATE x c 0, \
    XREADGROUP GROUP c me STREAMS x >, HSET e f 1, HEXPIREAT e 9999999999 FIELDS 1 f";
const READS: &str = "GET a, GET gone, GET h, MGET a b c, STRLEN long, GET long, GETRANGE long 5 9, LCS a b, BITCOUNT a, \
    BITPOS a 1, GETBIT a 1, BITFIELD_RO a GET u8 0, EXISTS a b c, TYPE z, EXPIRETIME ttl, TTL a, DUMP l, OBJECT ENCODING h, \
    KEYS *, SCAN 0 COUNT 100, HGET h 7, HMGET h 1 2, HGETALL h, HLEN h, HSCAN e 0, HRANDFIELD e, HGETALL e, \
    HEXPIRETIME e FIELDS 1 f, LRANGE l 0 -1, LINDEX l 500, LPOS l 9, SORT_RO l LIMIT 0 5, SORT_RO t ALPHA GET w*, \
    SMEMBERS s, SISMEMBER s 3, SINTER s t, SUNION s t, SDIFF t s, SINTERCARD 2 s t, ZRANGE z 0 -1 WITHSCORES, ZRANK z 77, \
    ZCOUNT z 5 50, ZUNION 2 z t, ZINTER 2 z t, ZDIFF 2 t z, ZINTERCARD 2 z t, GEODIST g p q, GEOPOS g p, \
    GEOSEARCH g FROMMEMBER p BYRADIUS 900 km ASC, GEORADIUS_RO g 13 38 900 km ASC, XRANGE x - +, XLEN x, \
    XREAD STREAMS x 0, XPENDING x c, XINFO GROUPS x, XINFO STREAM x";

#[test]
fn without_a_quorum_a_follower_gives_the_leaders_replies_for_all_types() {
    let mut cluster = Cluster::new(&[]);
    let follower = (cluster.leader() + 1) % NODES;
    // With a second connection, commands on collections may be batched.
    let [mut client, _other] = [(); 2].map(|()| Client::connect(cluster.port(follower)));
    WRITES.split(", ").for_each(|line| assert!(!matches!(client.cmd(line), Value::Error(_)), "{line}"));
    for hundred in 0..10 {
        let pairs: String = (100 * hundred..100 * (hundred + 1)).map(|n| format!(" {n} {n}")).collect();
        for command in ["HSET h", "RPUSH l", "SADD s", "ZADD z"] {
            client.integer(&format!("{command}{pairs}"));
        }
    }
    let expected: Vec<Value> = READS.split(", ").map(|line| client.cmd(line)).collect();
    until("the follower has caught up", || is_served_locally(&mut client, "READ OWN GET a"));
    (0..NODES).filter(|node| *node != follower).for_each(|node| cluster.nodes[node].take().unwrap().kill());
    client.ok("READONLY");
    READS.split(", ").zip(expected).for_each(|(line, expected)| assert_eq!(client.cmd(line), expected, "{line}"));
    assert_fails(&mut client, "READ STALE 0 GET a", "CLUSTERDOWN");
}

#[test]
fn every_level_holds_through_failovers() {
    let mut cluster = Cluster::new(&[]);
    let (started, calls, is_done) = (Instant::now(), AtomicU64::new(0), AtomicBool::new(false));
    let run_client = |id: u64, port: u16| {
        let (mut client, mut rng, mut history) = (Client::connect(port), fastrand::Rng::with_seed(id), Vec::new());
        let (now_us, mut value) = (|| started.elapsed().as_micros() as u64, 0);
        while !is_done.load(Ordering::Relaxed) && started.elapsed().as_secs() < 120 {
            let read = |level, name: &str| (Action::Read(level), format!("READ {name} GET n"));
            let (action, line) = match rng.u8(..8) {
                0 => read(Level::Strong, "STRONG"),
                1 => read(Level::Stale(0), "STALE 0"),
                2 => read(Level::Stale(3_000), "STALE 3"),
                3 => read(Level::Own, "OWN"),
                4 => read(Level::Since(value), &format!("SINCE {}", client.integer("READ.VERSION"))),
                5 => read(Level::Any, "ANY"),
                _ => (Action::Increment, "INCR n".to_owned()),
            };
            let invoked = now_us();
            let seen = match client.cmd(&line) {
                Value::Integer(seen) => seen as u64,
                Value::Bulk(seen) => String::from_utf8(seen).unwrap().parse().unwrap(),
                error @ Value::Error(_) => panic!("{line}: {error:?}"),
                _ => 0,
            };
            if action == Action::Increment {
                value = seen;
            }
            history.push(CounterCall { client: id, action, invoked, returned: Some((now_us(), seen)) });
            calls.fetch_add(1, Ordering::Relaxed);
        }
        history
    };
    let ports = [0, 1, 2, 0, 1, 2].map(|node| cluster.port(node));
    let history: Vec<CounterCall> = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..).zip(ports).map(|(id, port)| scope.spawn(move || run_client(id, port))).collect();
        for round in 0..std::env::var("CORERING_TEST_TAKE_OVERS").map_or(4, |rounds| rounds.parse().unwrap()).min(20) {
            if round % 2 == 0 {
                cluster.move_leader_to((cluster.leader() + 1) % NODES)
            } else {
                cluster.depose_leader()
            }
            let before = calls.load(Ordering::Relaxed);
            until("the clients make progress", || calls.load(Ordering::Relaxed) > before + 1000);
        }
        is_done.store(true, Ordering::Relaxed);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    assert_eq!(check_levels(&history), Ok(()));
}
