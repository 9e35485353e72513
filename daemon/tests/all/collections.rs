//! Collections and bitmaps: differential tests against redis-server with random commands on a few
//! keys that grow and get deleted, and tests of this server alone.

use corering_resp::Value;

use crate::common::redis::Redis;
use crate::common::{Client, Server, until};
use crate::compat::{ClientPair, Compare, Mismatches, Random, compare_all};

/// A command template, and how its replies are compared. The placeholders are key (`K`), member
/// (`M`), value (`V`), index (`I`), number (`N`), score (`S`), bit offset (`P`), bit (`B`) and
/// bitfield type (`W`).
type Template = (&'static str, Compare);

const HASHES: &[Template] = &[
    ("HSET K M V M V M V", Compare::Bytes),
    ("HSET K M V", Compare::Bytes),
    ("HSET K M N", Compare::Bytes),
    ("HSETNX K M V", Compare::Bytes),
    ("HDEL K M M M M", Compare::Bytes),
    ("HDEL K M", Compare::Bytes),
    ("HGET K M", Compare::Bytes),
    ("HMGET K M M M", Compare::Bytes),
    ("HINCRBY K M N", Compare::Bytes),
    ("HSTRLEN K M", Compare::Bytes),
    ("HEXISTS K M", Compare::Bytes),
    ("HLEN K", Compare::Bytes),
    ("HGETALL K", Compare::Sorted),
    ("HKEYS K", Compare::Sorted),
    ("HVALS K", Compare::Sorted),
];

const LISTS: &[Template] = &[
    ("RPUSH K V V V V", Compare::Bytes),
    ("RPUSH K M M M M M M", Compare::Bytes),
    ("LPUSH K V V V V", Compare::Bytes),
    ("LPUSH K M M M M M M", Compare::Bytes),
    ("RPUSHX K M", Compare::Bytes),
    ("LPOP K", Compare::Bytes),
    ("RPOP K", Compare::Bytes),
    ("RPOP K 3", Compare::Bytes),
    ("LMOVE K K LEFT RIGHT", Compare::Bytes),
    ("RPOPLPUSH K K", Compare::Bytes),
    ("LINDEX K I", Compare::Bytes),
    ("LSET K I V", Compare::Bytes),
    ("LINSERT K BEFORE M V", Compare::Bytes),
    ("LINSERT K AFTER M V", Compare::Bytes),
    ("LREM K N M", Compare::Bytes),
    ("LPOS K M RANK -1 COUNT 2", Compare::Bytes),
    ("LLEN K", Compare::Bytes),
    ("LRANGE K I I", Compare::Sorted),
    ("LRANGE K 0 -1", Compare::Sorted),
    ("LTRIM K 2 -3", Compare::Bytes),
];

const SETS: &[Template] = &[
    ("SADD K M M M M M M M M", Compare::Bytes),
    ("SADD K M", Compare::Bytes),
    ("SREM K M M M", Compare::Bytes),
    ("SISMEMBER K M", Compare::Bytes),
    ("SMISMEMBER K M M M", Compare::Bytes),
    ("SCARD K", Compare::Bytes),
    ("SMOVE K K M", Compare::Bytes),
    ("SINTERCARD 2 K K", Compare::Bytes),
    ("SMEMBERS K", Compare::Sorted),
    ("SINTER K K", Compare::Sorted),
    ("SUNION K K", Compare::Sorted),
    ("SDIFF K K", Compare::Sorted),
    ("SINTERSTORE K K K", Compare::Sorted),
    ("SUNIONSTORE K K K", Compare::Sorted),
    ("SDIFFSTORE K K K", Compare::Sorted),
];

const SORTED_SETS: &[Template] = &[
    ("ZADD K S M S M S M S M S M S M", Compare::Bytes),
    ("ZADD K N M N M", Compare::Bytes),
    ("ZADD K GT CH S M S M", Compare::Bytes),
    ("ZADD K LT N M", Compare::Bytes),
    ("ZADD K NX S M", Compare::Bytes),
    ("ZADD K XX CH S M S M", Compare::Bytes),
    ("ZADD K INCR N M", Compare::Bytes),
    ("ZINCRBY K N M", Compare::Bytes),
    ("ZREM K M M M", Compare::Bytes),
    ("ZSCORE K M", Compare::Bytes),
    ("ZMSCORE K M M M", Compare::Bytes),
    ("ZRANK K M", Compare::Bytes),
    ("ZREVRANK K M", Compare::Bytes),
    ("ZCARD K", Compare::Bytes),
    ("ZCOUNT K N S", Compare::Bytes),
    ("ZRANGE K I I WITHSCORES", Compare::Bytes),
    ("ZRANGE K 0 -1", Compare::Sorted),
    ("ZRANGE K S S BYSCORE LIMIT 1 4 WITHSCORES", Compare::Bytes),
    ("ZRANGE K S N BYSCORE REV LIMIT 1 4", Compare::Bytes),
    ("ZREVRANGE K 0 6 WITHSCORES", Compare::Bytes),
    ("ZRANGEBYSCORE K -inf (S LIMIT 0 9", Compare::Bytes),
    ("ZREVRANGEBYSCORE K inf N LIMIT 2 9", Compare::Bytes),
    ("ZREMRANGEBYRANK K 2 3", Compare::Bytes),
    ("ZREMRANGEBYSCORE K 7 7", Compare::Bytes),
    ("ZPOPMIN K 2", Compare::Bytes),
    ("ZPOPMAX K", Compare::Bytes),
    ("ZUNIONSTORE K 2 K K WEIGHTS 1 2", Compare::Sorted),
    ("ZINTERSTORE K 2 K K AGGREGATE MAX", Compare::Sorted),
    ("ZDIFF 2 K K WITHSCORES", Compare::Sorted),
    ("ZRANGESTORE K K 0 20 REV", Compare::Bytes),
];

const STREAMS: &[Template] = &[
    ("XADD K * M V", Compare::Bytes),
    ("XADD K * M V M V", Compare::Bytes),
    ("XADD K MAXLEN 40 * M V", Compare::Bytes),
    ("XDEL K M M", Compare::Bytes),
    ("XLEN K", Compare::Bytes),
    ("XRANGE K M + COUNT 5", Compare::Bytes),
    ("XREVRANGE K M - COUNT 5", Compare::Bytes),
    ("XRANGE K - +", Compare::Sorted),
    ("XREAD COUNT 3 STREAMS K K M M", Compare::Bytes),
    ("XGROUP CREATE K g M MKSTREAM", Compare::Bytes),
    ("XGROUP CREATE K h 0 MKSTREAM", Compare::Bytes),
    ("XREADGROUP GROUP g one COUNT 3 STREAMS K >", Compare::Bytes),
    ("XREADGROUP GROUP g two COUNT 2 STREAMS K >", Compare::Bytes),
    ("XREADGROUP GROUP h one STREAMS K >", Compare::Bytes),
    ("XREADGROUP GROUP g two COUNT 4 STREAMS K M", Compare::Bytes),
    ("XACK K g M M M M", Compare::Bytes),
    ("XACK K h M M M M", Compare::Bytes),
    ("XCLAIM K g two 0 M M JUSTID", Compare::Bytes),
    ("XPENDING K g", Compare::Bytes),
    ("XTRIM K MINID M", Compare::Bytes),
];

const BITS: &[Template] = &[
    ("SETBIT K P B", Compare::Bytes),
    ("SETBIT K P 1", Compare::Bytes),
    ("GETBIT K P", Compare::Bytes),
    ("SET K V", Compare::Bytes),
    ("SETRANGE K P V", Compare::Bytes),
    ("GET K", Compare::Bytes),
    ("BITCOUNT K", Compare::Bytes),
    ("BITCOUNT K I I", Compare::Bytes),
    ("BITCOUNT K I I BIT", Compare::Bytes),
    ("BITPOS K B", Compare::Bytes),
    ("BITPOS K B I", Compare::Bytes),
    ("BITPOS K B I I", Compare::Bytes),
    ("BITPOS K B I I BIT", Compare::Bytes),
    ("BITOP AND K K K", Compare::Bytes),
    ("BITOP OR K K K K", Compare::Bytes),
    ("BITOP XOR K K K", Compare::Bytes),
    ("BITOP NOT K K", Compare::Bytes),
    ("BITFIELD K GET W P SET W P N INCRBY W P N GET W P", Compare::Bytes),
    ("BITFIELD K OVERFLOW SAT SET W P N INCRBY W P N INCRBY W P 9223372036854775807", Compare::Bytes),
    ("BITFIELD_RO K GET W P GET W P", Compare::Bytes),
];

const HYPERLOGLOGS: &[Template] = &[
    ("PFADD K M M M M M M", Compare::Bytes),
    ("PFADD K M", Compare::Bytes),
    ("PFADD K V", Compare::Bytes),
    ("PFCOUNT K", Compare::Bytes),
    ("PFCOUNT K K", Compare::Bytes),
    ("PFMERGE K K", Compare::Bytes),
];

/// Commands for keys of any type.
const KEYS: &[Template] = &[
    ("DEL K", Compare::Bytes),
    ("RENAME K K", Compare::Bytes),
    ("COPY K K REPLACE", Compare::Bytes),
    ("TYPE K", Compare::Bytes),
    ("EXISTS K K", Compare::Bytes),
];

/// Value lengths. Short ones are common, and every length occurs.
const LENGTHS: [usize; 16] = [0, 1, 1, 3, 3, 3, 20, 20, 20, 20, 60, 60, 60, 70, 300, 1500];

fn instantiate(template: &str, members: u64, random: &mut Random, clock: &mut u64) -> Vec<Vec<u8>> {
    let word = |word: &str| match word {
        "K" => format!("key:{}", random.below(3)),
        "M" => format!("m{}", random.below(members)),
        "V" => "v".repeat(LENGTHS[random.below(16) as usize]) + &random.below(100).to_string(),
        "I" => (random.below(2 * members) as i64 - members as i64).to_string(),
        "N" => (random.below(40) as i64 - 20).to_string(),
        "S" => random.one_of(&["1", "2.5", "-3", "0", "1e3", "7", "-0.25", "inf", "-inf", "3", "4", "5"]).to_owned(),
        "P" => random.below(4 * members).to_string(),
        "B" => random.below(2).to_string(),
        "W" if random.below(2) == 0 => format!("i{}", 1 + random.below(64)),
        "W" => format!("u{}", 1 + random.below(63)),
        word => word.to_owned(),
    };
    let mut words: Vec<String> = template.split(' ').map(word).collect();
    if words[0].starts_with('X') {
        // Generate stream IDs from a logical clock, so that both servers get the same ones.
        *clock += 1;
        for word in &mut words {
            if word == "*" {
                *word = clock.to_string();
            } else if let Some(back) = word.strip_prefix('m').and_then(|back| back.parse::<u64>().ok()) {
                *word = format!("{}", clock.saturating_sub(back));
            }
        }
    }
    words.into_iter().map(String::into_bytes).collect()
}

fn compare(name: &str, templates: &[Template]) {
    let Some(redis) = Redis::start(&[]) else { return };
    let server = Server::start(&["--durability", "none", "--memtable-bytes", "1mb"]);
    let mut findings = Mismatches::default();
    for (protocol, members, count) in [(2, 8, 4_000), (3, 60, 4_000), (2, 2_000, 10_000)] {
        let mut pair = ClientPair::new(&redis, &server, protocol);
        pair.flush();
        let (mut random, mut clock) = (Random(members), 0);
        let commands = (0..count).map(|n| {
            // Generic key commands are rare enough to let collections grow.
            let is_generic = random.below(members) == 0 && n % 2 == 0;
            let (template, compare) = if is_generic {
                &KEYS[random.below(KEYS.len() as u64) as usize]
            } else {
                let mut one = || &templates[random.below(templates.len() as u64) as usize];
                // Compare the full contents of large collections less often.
                let first = one();
                if members > 100 && first.1 == Compare::Sorted && n % 16 != 0 { one() } else { first }
            };
            (instantiate(template, members, &mut random, &mut clock), compare.clone())
        });
        compare_all(&mut findings, name, &mut pair, commands.collect());
    }
    findings.assert_none(name);
}

/// Applications rely on this: the first call of a scan returns all of a collection that Redis
/// stores as a listpack or an intset.
#[test]
fn a_compact_collection_is_scanned_in_one_call() {
    let (ours, redis) = (Server::start(&["--durability", "none"]), Redis::start(&[]));
    let redis = redis.filter(|redis| redis.since("7.2", "scans of sets that are listpacks"));
    for port in redis.iter().map(|redis| redis.port).chain([ours.port]) {
        let mut client = crate::common::Client::connect(port);
        for (add, scan, most) in [
            ("HSET k NAME NAME", "HSCAN", 512),
            ("ZADD k 1 NAME", "ZSCAN", 128),
            ("SADD k NAME", "SSCAN", 128),
            ("SADD k N", "SSCAN", 512),
        ] {
            client.ok("FLUSHALL");
            for n in 1..=most + 1 {
                client.integer(&add.replace("NAME", &format!("{n:x>64}")).replace('N', &n.to_string()));
                if n >= most {
                    let reply = client.cmd(&format!("{scan} k 0"));
                    let is_complete = reply.as_array().unwrap()[0].as_bytes() == Some(b"0");
                    assert_eq!(is_complete, n == most, "{add}, {n} times, ours: {}", port == ours.port);
                }
            }
        }
    }
}

#[test]
fn random_bits() {
    compare("bits", BITS);
}

#[test]
fn random_hyperloglogs() {
    compare("sketches", HYPERLOGLOGS);
}

#[test]
fn random_sets() {
    compare("sets", SETS);
}

#[test]
fn random_sorted_sets() {
    compare("sorted sets", SORTED_SETS);
}

#[test]
fn random_streams() {
    compare("streams", STREAMS);
}

#[test]
fn random_lists() {
    compare("lists", LISTS);
}

/// Blocked clients are served in arrival order, one element each, whichever command adds the
/// elements.
#[test]
fn blocked_clients_are_served_in_arrival_order() {
    let server = Server::start(&[]);
    let mut pushing = server.client();
    let mut waiting: Vec<_> = (0..6).map(|_| server.client()).collect();
    let count = |client: &mut Client| client.text("INFO clients").contains("blocked_clients:6");
    for (nth, client) in waiting.iter_mut().enumerate() {
        client.send(&["BLPOP", "other", "queue", "0"]).unwrap();
        until("it waits", || pushing.text("INFO clients").contains(&format!("blocked_clients:{}", nth + 1)));
    }
    assert!(count(&mut pushing));
    assert_eq!(pushing.integer("RPUSH queue a b"), 2);
    pushing.ok("MULTI");
    pushing.cmd("RPUSH queue c");
    pushing.cmd("EXEC");
    pushing.cmd("EVAL return(redis.call('RPUSH',KEYS[1],'d')) 1 queue");
    pushing.cmd("RPUSH elsewhere e");
    pushing.ok("RENAME elsewhere queue");
    pushing.cmd("RPUSH elsewhere f");
    pushing.cmd("LMOVE elsewhere queue LEFT LEFT");
    for (client, element) in waiting.iter_mut().zip(["a", "b", "c", "d", "e", "f"]) {
        let expected = Value::Array(vec![Value::Bulk(b"queue".to_vec()), Value::Bulk(element.into())]);
        assert_eq!(client.reply().unwrap(), expected);
    }
    assert_eq!(pushing.integer("EXISTS queue"), 0);
    // A client that disconnects while blocked pops nothing.
    waiting[0].send(&["BLPOP", "queue", "0"]).unwrap();
    until("it waits", || pushing.text("INFO clients").contains("blocked_clients:1"));
    drop(waiting.remove(0));
    until("it has gone", || pushing.text("INFO clients").contains("blocked_clients:0"));
    assert_eq!(pushing.integer("RPUSH queue g"), 1);
    assert_eq!(pushing.integer("LLEN queue"), 1);
}

/// Every element leaves the queue exactly once, with several producers, movers and consumers.
#[test]
fn no_element_of_a_queue_is_lost_or_popped_twice() {
    const EACH: usize = 300;
    let server = Server::start(&["--shards", "2"]);
    let mut taken = std::thread::scope(|scope| {
        let server = &server;
        for producer in 0..4 {
            scope.spawn(move || {
                let mut client = server.client();
                for n in 0..EACH {
                    client.call(&["RPUSH", "in", &format!("{producer}:{n}")]);
                }
            });
            scope.spawn(move || {
                let mut client = server.client();
                (0..EACH).for_each(|_| assert!(client.cmd("BLMOVE in out LEFT RIGHT 20").as_bytes().is_some()));
            });
        }
        let consumers: Vec<_> = (0..4)
            .map(|_| {
                scope.spawn(move || {
                    let mut client = server.client();
                    let mut take = |_| client.cmd("BLPOP out 20").as_array().unwrap()[1].as_bytes().unwrap().to_vec();
                    (0..EACH).map(&mut take).collect::<Vec<_>>()
                })
            })
            .collect();
        consumers.into_iter().flat_map(|consumer| consumer.join().unwrap()).collect::<Vec<_>>()
    });
    taken.sort_unstable();
    taken.dedup();
    assert_eq!(taken.len(), 4 * EACH);
}

#[test]
fn random_hashes() {
    compare("hashes", HASHES);
}

#[test]
fn a_collection_scan_parses_its_options_after_the_key_lookup() {
    let server = Server::start(&["--shards", "1"]);
    let mut client = server.client();
    client.cmd("SET text x");
    client.cmd("SADD set a");
    for scan in ["SSCAN", "HSCAN", "ZSCAN"] {
        let nothing = Value::Array(vec![Value::Bulk(b"0".to_vec()), Value::Array(Vec::new())]);
        assert_eq!(client.cmd(&format!("{scan} nokey 0 COUNT 0")), nothing, "{scan}");
        let refused = client.cmd(&format!("{scan} text 0 COUNT 0"));
        assert!(matches!(&refused, Value::Error(text) if text.starts_with(b"WRONGTYPE")), "{scan}");
    }
    assert!(matches!(client.cmd("SSCAN set 0 COUNT 0"), Value::Error(text) if text.ends_with(b"syntax error")));
}

/// Covers both strategies: looking up the members of a small set in a large one, and merging two
/// sets of similar size.
#[test]
fn sorted_sets_of_very_different_sizes_are_combined_as_by_redis() {
    let Some(redis) = Redis::start(&[]) else { return };
    let server = Server::start(&[]);
    let mut clients = [server.client(), redis.client()];
    let mut both = |line: &str| {
        let [ours, theirs] = clients.each_mut().map(|client| client.cmd(line));
        assert!(ours == theirs, "{line:.80}");
    };
    let scored = |step: usize, to: usize| (0..to).step_by(step).map(|n| format!(" {} m{n}", n * step % 7)).collect();
    let [large, alike, small]: [String; 3] = [scored(1, 1200), scored(3, 2400), scored(97, 1500)];
    for (key, members) in [("large", large), ("alike", alike), ("small", small)] {
        both(&format!("ZADD {key}{members}"));
    }
    both("SADD set m0 m291 m5 zz");
    for keys in ["large small alike", "small large large", "alike large small", "large set small", "set small none"] {
        for how in ["", " WEIGHTS 2 -1 3", " WEIGHTS 1 2 0 AGGREGATE MIN"] {
            both(&format!("ZUNION 3 {keys}{how} WITHSCORES"));
            both(&format!("ZINTER 3 {keys}{how} WITHSCORES"));
        }
        both(&format!("ZDIFF 3 {keys} WITHSCORES"));
        both(&format!("ZUNIONSTORE all 3 {keys}"));
        both("ZRANGE all 0 -1 WITHSCORES");
        both("ZMSCORE all m0 m97 m1199 m2397 zz");
    }
}
