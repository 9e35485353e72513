//! What Redis clients see of a cluster with several groups (docs/groups.md). The keys `a` to `d` are
//! in four groups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corering_resp::Value;

use crate::cluster_groups::{TAGS, admin, expect, grow, text};
use crate::common::cluster::Cluster;
use crate::common::{Client, SetOnDrop, until};

fn one_node() -> Cluster {
    let mut cluster = Cluster::unstarted(&["--groups-per-node", "4"]);
    cluster.start(0, &[]);
    cluster.invitation("start");
    until("commands outlive its engine", || cluster.logs().contains("now apply to all nodes"));
    cluster
}

fn connect(port: u16, commands: &[&str]) -> Client {
    let mut client = Client::connect(port);
    client.stream().set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    for command in commands {
        let reply = client.cmd(command);
        assert!(!reply.is_error(), "{command}: {}", text(&reply));
    }
    client
}

#[track_caller]
fn next(client: &mut Client) -> String {
    match client.reply().unwrap() {
        Value::Push(items) => text(&Value::Array(items)),
        reply => text(&reply),
    }
}

/// The messages that the client has been sent, sorted.
fn messages(client: &mut Client) -> Vec<String> {
    client.send(&["PING"]).unwrap();
    let mut all =
        Vec::from_iter(std::iter::repeat_with(|| next(client)).take_while(|it| !it.to_lowercase().starts_with("pong")));
    all.sort();
    all
}

/// Returns the client's id once its command is blocked.
fn block(client: &mut Client, command: &str) -> i64 {
    let (id, mut other) = (client.integer("CLIENT ID"), Client::connect(client.stream().peer_addr().unwrap().port()));
    client.send_raw(format!("{command}\r\n").as_bytes()).unwrap();
    let is_blocked = |word: &str| word.strip_prefix("flags=").is_some_and(|flags| flags.contains('b'));
    until(command, || other.text(&format!("CLIENT LIST ID {id}")).split(' ').any(is_blocked));
    id
}

#[track_caller]
fn field(client: &mut Client, command: &str, name: &str) -> String {
    let reply = text(&client.cmd(command));
    reply.split(' ').skip_while(|word| *word != name).nth(1).expect(&reply).to_owned()
}

/// Increments a key in each quarter of the slots while `change` runs. Returns their last value.
fn count_during(port: u16, change: impl FnOnce()) -> u32 {
    let (mut client, is_over) = (connect(port, &["CLIENT ORDER SLOT"]), AtomicBool::new(false));
    let pipeline = TAGS.map(|tag| format!("INCR n{{{tag}}}\r\nMGET n{{{tag}}} {{{tag}}}name\r\n")).concat().repeat(2);
    TAGS.iter().for_each(|tag| client.ok(&format!("SET {{{tag}}}name {tag}")));
    std::thread::scope(|scope| {
        let stop = SetOnDrop(&is_over);
        let writer = scope.spawn(|| {
            let (mut count, mut is_last) = (0, false);
            while !std::mem::replace(&mut is_last, is_over.load(Ordering::Relaxed)) {
                client.send_raw(pipeline.as_bytes()).unwrap();
                for _ in 0..2 {
                    count += 1;
                    for tag in TAGS {
                        assert_eq!(
                            [next(&mut client), next(&mut client)],
                            [count.to_string(), format!("{count} {tag}")]
                        );
                    }
                }
                std::thread::sleep(Duration::from_millis(20));
            }
            count
        });
        change();
        drop(stop);
        writer.join().unwrap()
    })
}

const WATCHES: [&str; 3] = ["KEY.WATCH n PREFIX", "KEY.WATCH n{a}", "KEY.WATCH n{c} PREFIX"];

/// Each of [`WATCHES`] reports each value of its keys once, in order and with rising versions.
fn check_counts(watcher: &mut Client, count: u32) {
    let mut last = BTreeMap::<String, (u32, u64)>::new();
    while last.values().filter(|(value, _)| *value == count).count() < 6 {
        let event = next(watcher);
        let ["key-change", id, version, changes @ ..] = &Vec::from_iter(event.split(' '))[..] else {
            panic!("{event}")
        };
        for change in changes.chunks(4) {
            let now = (change[2].parse().unwrap(), version.parse().unwrap());
            let before = last.insert(format!("{id} {}", change[1]), now).unwrap_or_default();
            assert!(now.0 == before.0 + 1 && now.1 > before.1, "{event} after {before:?}");
        }
    }
}

#[test]
fn watches_tracking_services_and_cursors_go_on_while_the_cluster_grows() {
    let cluster = one_node();
    let port = cluster.port(0);
    let [mut watcher, mut blocked] =
        ["HELLO 2", "HELLO 3"].map(|hello| connect(port, &[&[hello][..], &WATCHES].concat()));
    block(&mut blocked, "BLPOP {a}none {b}none 0");
    let mut tracker = connect(port, &["HELLO 3", "CLIENT TRACKING ON BCAST PREFIX t"]);
    let mut monitor = connect(port, &["MONITOR"]);
    let mut client = connect(port, &["CACHE.LIMIT 1 100001 allkeys-lru"]);
    let held = TAGS.map(|tag| {
        client.cmd(&format!("MQ.SEND {tag} hello"));
        client.cmd(&format!("SAGA.START {tag} input ID run TCC STEP pay"));
        let (receive, claim) = (format!("MQ.RECEIVE {tag} VISIBILITY 600000"), format!("SAGA.CLAIM {tag}"));
        (tag, text(&client.cmd(&receive)).split(' ').next().unwrap().to_owned(), field(&mut client, &claim, "token"))
    });
    for (tag, _, token) in &held {
        assert!(!client.cmd(&format!("SAGA.EXTEND {tag} run {token} 600000")).is_error());
    }
    (0..40).for_each(|number| client.ok(&format!("SET key:{number} 1")));
    let (mut cursor, mut keys) = ("0".to_owned(), BTreeSet::new());
    let mut scan_on = || {
        let reply = text(&client.cmd(&format!("SCAN {cursor} COUNT 3 MATCH key:*")));
        let mut words = reply.split_whitespace().map(str::to_owned);
        cursor = words.next().unwrap();
        keys.extend(words);
        cursor != "0"
    };
    let count = count_during(port, || {
        assert!(scan_on());
        grow(&cluster);
        assert!(scan_on());
        admin(&cluster, &["split", "0"]);
    });
    while scan_on() {}
    assert_eq!(keys.len(), 40);
    check_counts(&mut watcher, count);
    check_counts(&mut blocked, count);
    expect(
        &mut watcher,
        "GET a => ERR Can't execute…\nPING => pong…\nKEY.UNWATCH 1 9 => 1\nKEY.UNWATCH => 2\nGET a => Null",
    );
    assert!(messages(&mut tracker).contains(&"invalidate Null".to_owned()));
    for (tag, receipt, token) in held {
        client.ok(&format!("SET t{{{tag}}} 1"));
        assert!(messages(&mut tracker).contains(&format!("invalidate t{{{tag}}}")));
        while !next(&mut monitor).contains(&format!("t{{{tag}}}")) {}
        let (reject, complete) =
            (format!("MQ.REJECT {tag} {receipt} DEAD"), format!("SAGA.COMPLETE {tag} run {token}"));
        connect(port, &["MULTI", "INCR done", &reject, &complete, "MQ.SEND log x", "EXEC"]);
        assert!(text(&client.cmd(&format!("MQ.DEAD {tag}"))).contains("hello"));
        assert_eq!(field(&mut client, &format!("SAGA.CLAIM {tag} BLOCK 0"), "phase"), "confirm");
    }
    assert_eq!(client.cmd("MQ.RECEIVE log COUNT 9").as_array().unwrap().len(), 4);
    check_cache_limit(&mut client);
}

#[test]
fn lost_locks_are_pushed_from_groups_that_a_connection_has_not_used() {
    let cluster = one_node();
    let port = cluster.port(0);
    let mut idle = connect(port, &["HELLO 3"]);
    let key = text(&idle.cmd("SESSION.OPEN TTL 600000"));
    let expected = TAGS.map(|tag| {
        let grant = text(&idle.cmd(&format!("LOCK.ACQUIRE {tag}")));
        format!("lock-lost {tag} {}", grant.split(' ').next().unwrap())
    });
    grow(&cluster);
    let mut first = connect(port, &[]);
    let other_key = text(&first.cmd("SESSION.OPEN TTL 600000"));
    let other_expected = TAGS.map(|tag| {
        let grant = text(&first.cmd(&format!("LOCK.ACQUIRE {{{tag}}}2")));
        format!("lock-lost {{{tag}}}2 {}", grant.split(' ').next().unwrap())
    });
    let second = connect(port, &["HELLO 3", &format!("SESSION.USE {other_key}")]);
    for (mut client, key, expected) in [(idle, key, expected), (second, other_key, other_expected)] {
        first.ok(&format!("SESSION.KILL {}", key.split(' ').next().unwrap()));
        assert_eq!(BTreeSet::from(TAGS.map(|_| next(&mut client))), BTreeSet::from(expected));
        assert_eq!(messages(&mut client), [""; 0]);
    }
}

fn check_cache_limit(client: &mut Client) {
    client.ok("SELECT 1");
    (0..100).for_each(|number| client.ok(&format!("SET {number} {}", "x".repeat(3000))));
    until("the whole cache is within its limit", || {
        let [keys, evicted] =
            ["keys", "evicted-keys"].map(|name| field(client, "CACHE.STATS", name).parse::<i64>().unwrap());
        (10..=33).contains(&keys) && keys + evicted == 100 && client.integer("DBSIZE") == keys
    });
    assert_eq!(field(client, "CACHE.STATS", "limit-bytes"), "100001");
    // A participant's share is as binding as the coordinator's.
    expect(client, "SELECT 2 => OK\nCACHE.LIMIT 2 40000 noeviction => OK");
    let mut replies = (0..20).map(|number| text(&client.cmd(&format!("MSET a 1 {{d}}{number} {}", "x".repeat(3000)))));
    assert!(replies.any(|reply| reply.starts_with("OOM")));
}

#[test]
#[ignore = "three nodes with five groups each; `make soak` runs it"]
fn watches_at_every_node_go_on_through_growth_and_the_loss_of_a_node() {
    let mut cluster = crate::cluster_groups::three_nodes();
    let mut watchers = [0, 1].map(|node| connect(cluster.port(node), &WATCHES));
    let count = count_during(cluster.port(1), || {
        grow(&cluster);
        cluster.nodes[2].take().unwrap().kill();
    });
    watchers.iter_mut().for_each(|watcher| check_counts(watcher, count));
    for check in [check_tracking, check_blocking, check_deadlock, check_pause, check_values, check_long_value] {
        connect(cluster.port(1), &["FLUSHALL"]);
        check(cluster.port(1));
    }
}

#[test]
fn tracking_blocking_locks_pauses_and_copies_span_groups() {
    let cluster = one_node();
    grow(&cluster);
    for check in [check_watch_ends, check_tracking, check_blocking, check_deadlock, check_pause, check_values] {
        connect(cluster.port(0), &["FLUSHALL"]);
        check(cluster.port(0));
    }
}

#[test]
fn a_pipeline_gets_no_error_while_commits_over_groups_prepare_its_keys() {
    let cluster = one_node();
    grow(&cluster);
    for (rival, write) in [
        ("MSET a 1 b 1", "INCR b"),
        ("TX.SET # b 1", "INCR b"),
        ("TX.GET # b|TX.SET # a 1", "INCR b"),
        ("TX.CALL # MQ.SEND b x", "MQ.SEND b y"),
    ] {
        check_pipelines(cluster.port(0), rival, write);
    }
}

#[test]
fn a_purge_waits_for_the_transaction_that_holds_its_key() {
    let cluster = one_node();
    grow(&cluster);
    let (mut holder, mut client) = (connect(cluster.port(0), &[]), connect(cluster.port(0), &[]));
    let hold = |holder: &mut Client, write: &str| {
        assert!(!holder.cmd(write).is_error());
        let id = holder.text("TX.BEGIN");
        assert!(!holder.cmd(&format!("TX.CALL {id} {write}")).is_error());
        holder.ok(&format!("TX.PREPARE {id} {id}"));
        id
    };
    for (write, delete, reply) in [
        ("MQ.SEND b x", "MQ.PURGE b", "2"),
        ("MQ.SEND c x", "MQ.DELETE c", "1"),
        ("SAGA.START d x STEP a", "SAGA.DELETE d FORCE", "1"),
    ] {
        let name = hold(&mut holder, write);
        client.send_raw(format!("{delete}\r\n").as_bytes()).unwrap();
        std::thread::sleep(Duration::from_millis(100));
        holder.integer(&format!("TX.COMMITPREPARED {name}"));
        assert_eq!(next(&mut client), reply, "{delete}");
    }
    hold(&mut holder, "MQ.SEND b x");
    expect(&mut client, "MQ.PURGE b => TRYAGAIN…");
}

#[test]
fn a_flush_or_migration_that_stops_at_a_held_key_does_not_claim_to_have_done_nothing() {
    let cluster = one_node();
    grow(&cluster);
    let mut client = connect(cluster.port(0), &["MSET a 1 b 1"]);
    let id = client.text("TX.BEGIN");
    expect(&mut client, &format!("TX.SET {id} a 2 => OK\nTX.PREPARE {id} held => OK"));
    expect(&mut client, "FLUSHDB => UNKNOWN the command was executed only for the slots below 12288…\nEXISTS b => 0");
    client.ok("SET b 1");
    let target = crate::common::Server::standalone(&[]);
    let command = format!("MIGRATE 127.0.0.1 {}  0 60000 KEYS b a", target.port);
    let reply = text(&client.call(&Vec::from_iter(command.split(' '))));
    assert!(reply.starts_with("UNKNOWN the command was executed only for some of the keys"), "{reply}");
}

/// `rival` has the commands of a transaction whose id is `#`.
fn check_pipelines(port: u16, rival: &str, write: &str) {
    let (mut client, is_over) = (connect(port, &["MSET a 1 {b}count 0"]), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _stop = SetOnDrop(&is_over);
        scope.spawn(|| {
            let (mut other, mut has_committed) = (connect(port, &[]), false);
            while !is_over.load(Ordering::Relaxed) || !has_committed {
                let commands = format!("{rival}|TX.COMMIT #").replace('#', &other.text("TX.BEGIN"));
                match commands.split('|').map(|command| other.cmd(command)).find(Value::is_error) {
                    Some(error) => assert!(text(&error).starts_with("CONFLICT"), "{}", text(&error)),
                    None => has_committed = true,
                }
            }
        });
        for count in 1..=150 {
            client.send_raw(format!("{write}\r\nINCR {{b}}count\r\n").as_bytes()).unwrap();
            let replies = [next(&mut client), next(&mut client)];
            assert!(replies[0].parse::<u64>().is_ok() && replies[1] == count.to_string(), "{rival}: {replies:?}");
            std::thread::sleep(Duration::from_micros(count * 20));
        }
    });
}

fn check_watch_ends(port: u16) {
    let mut watcher = connect(port, &["KEY.WATCH w PREFIX", "KEY.WATCH a FROM 0"]);
    assert!(next(&mut watcher).starts_with("key-watch-end 2 COMPACTED"));
    connect(port, &["MSET w{a} 1 w{b} 1"]);
    assert!([(); 2].map(|()| next(&mut watcher)).iter().all(|event| event.starts_with("key-change 1 ")));
    assert!(watcher.integer("KEY.PROGRESS 1") > 0);
    expect(&mut watcher, "KEY.UNWATCH => 2\nMSET w{a} 2 w{b} 2 => OK\nPING => PONG\nKEY.PROGRESS 1 => ERR…");
}

fn check_tracking(port: u16) {
    let (mut target, mut writer) = (connect(port, &[]), connect(port, &[]));
    let redirect = format!("CLIENT TRACKING ON REDIRECT {}", target.integer("CLIENT ID"));
    target.cmd("SUBSCRIBE __redis__:invalidate");
    let _redirected = connect(port, &[&redirect, "GET d"]);
    let mut cases = [
        (&["CLIENT TRACKING ON", "GET a", "GET b"][..], "a b"),
        (&["CLIENT TRACKING ON BCAST"], "a b c d"),
        (&["CLIENT TRACKING ON OPTIN", "GET a", "CLIENT CACHING YES", "GET b", "GET c"], "b"),
        (&["CLIENT TRACKING ON OPTIN", "CLIENT CACHING YES", "MULTI", "PTTL c", "GET c", "EXEC", "GET d"], "c"),
        (&["CLIENT TRACKING ON OPTOUT", "CLIENT CACHING NO", "GET a", "CLIENT CACHING NO", "PING", "GET b"], "b"),
        (&["CLIENT TRACKING ON", "GET a", "CLIENT TRACKING OFF", "GET a"], ""),
        (&["CLIENT TRACKING ON", "MGET a b"], "a b"),
    ]
    .map(|(commands, keys)| (connect(port, &[&["HELLO 3"], commands].concat()), commands, keys));
    expect(&mut writer, "MSET a 1 b 1 c 1 d 1 => OK");
    assert_eq!(next(&mut target), "message __redis__:invalidate d");
    for (client, commands, keys) in &mut cases {
        // The participants send theirs after the writer has its reply.
        let mut received = Vec::from_iter(keys.split_whitespace().map(|_| next(client)));
        received.extend(messages(client));
        received.sort();
        assert_eq!(received.join(" ").replace("invalidate ", ""), *keys, "{commands:?}");
    }
}

fn check_blocking(port: u16) {
    let [mut first, mut second, mut writer] = [(); 3].map(|()| connect(port, &[]));
    block(&mut first, "BLPOP a b 0");
    block(&mut second, "BLPOP a b 0");
    writer.integer("RPUSH b 1 2");
    assert_eq!([next(&mut first), next(&mut second)], ["b 1", "b 2"]);
    for command in ["BLPOP a 0", "BZPOPMIN a b 0"] {
        let id = block(&mut first, command);
        assert_eq!(writer.integer(&format!("CLIENT UNBLOCK {id} ERROR")), 1);
        assert!(next(&mut first).starts_with("UNBLOCKED"));
    }
    expect(&mut writer, "XADD b 1 f old => 1-0\nXGROUP CREATE a g $ MKSTREAM => OK\nXGROUP CREATE b g $ => OK");
    block(&mut first, "XREAD BLOCK 0 STREAMS a b c $ $ $");
    block(&mut second, "XREADGROUP GROUP g me BLOCK 0 STREAMS a b > >");
    writer.cmd("XADD b 2 f new");
    assert_eq!([next(&mut first), next(&mut second)], ["b 2-0 f new"; 2]);
    expect(&mut first, "XREAD BLOCK 20 STREAMS a b $ $ => Null\nXPENDING b g => 1 2-0 2-0 me 1");
    block(&mut second, "XREADGROUP GROUP g me BLOCK 0 STREAMS a b > >");
    writer.integer("DEL b");
    assert!(second.reply().unwrap().is_error());
}

fn check_deadlock(port: u16) {
    let mut clients =
        ["a", "b"].map(|name| connect(port, &["SESSION.OPEN TTL 600000", &format!("LOCK.ACQUIRE {name}")]));
    for (client, [held, wanted]) in clients.iter_mut().zip([["a", "b"], ["b", "a"]]) {
        client.send_raw(format!("LOCK.ACQUIRE {wanted} BLOCK\r\nLOCK.RELEASE {held}\r\n").as_bytes()).unwrap();
    }
    let replies = clients.each_mut().map(next);
    assert_eq!(replies.iter().filter(|reply| reply.starts_with("DEADLOCK")).count(), 1, "{replies:?}");
}

fn check_pause(port: u16) {
    let mut operator = connect(port, &["CLIENT PAUSE 600000 WRITE"]);
    let mut writers = [(); 2].map(|()| connect(port, &[]));
    block(&mut writers[0], "SET a 1");
    block(&mut writers[1], "MSET b 1 c 1");
    expect(&mut operator, "EXISTS a b c => 0\nCLIENT UNPAUSE => OK");
    assert_eq!(writers.each_mut().map(next), ["OK"; 2]);
}

pub fn check_long_value(port: u16) {
    let (mut client, mut value) = (connect(port, &[]), vec![0; 17 << 20]);
    fastrand::Rng::with_seed(0).fill(&mut value);
    assert_eq!(text(&client.call(&[&b"MSET"[..], b"a", b"1", b"b", &value])), "OK");
    assert!(client.cmd("MGET a b") == Value::Array(vec![Value::Bulk(b"1".to_vec()), Value::Bulk(value)]));
}

fn check_values(port: u16) {
    let mut client = connect(port, &["MSET a 1 b 2"]);
    expect(
        &mut client,
        "
        COPY a b DB 2 => 1
        COPY a b DB 2 => 0
        SELECT 2 => OK
        GET b => 1
        CLUSTER COUNTKEYSINSLOT 3300 => 1
        CLUSTER GETKEYSINSLOT 3300 5 => b
        CLUSTER COUNTKEYSINSLOT 16384 => ERR Invalid slot
        MULTI => OK
        DBSIZE => QUEUED
        EXEC => ERR this request is not supported in a cluster with several groups: 'dbsize' goes from…",
    );
}

#[test]
fn events_permissions_statistics_migration_and_limits_span_groups() {
    let cluster = one_node();
    grow(&cluster);
    for check in [check_copies, check_revocation, check_statistics, check_migrate, check_options_and_limits] {
        connect(cluster.port(0), &["FLUSHALL"]);
        check(cluster.port(0));
    }
}

/// Commands on copies write and report as they do within a group.
fn check_copies(port: u16) {
    // The same value replaces an ephemeral key, and aborts a transaction.
    let mut client = connect(port, &["SESSION.OPEN TTL 600000", "SET a 1", "KEY.PUT b 1", "WATCH b", "RENAME a b"]);
    expect(&mut client, "GET b => 1\nKEY.SESSION b => Null\nMULTI => OK\nEXEC => Null\nSADD c 1 => 1");
    client.ok("CONFIG SET notify-keyspace-events KA");
    let mut subscriber = connect(port, &["PSUBSCRIBE __keyspace@0__:*"]);
    for (command, expected) in [
        ("RENAME b a", &["a rename_to", "b rename_from"][..]),
        ("RENAMENX a c", &[]),
        ("COPY a b", &["b copy_to"]),
        ("SUNIONSTORE d c", &["d sunionstore"]),
        ("SUNIONSTORE d c", &["d sunionstore"]),
        ("SDIFFSTORE d c c", &["d del"]),
        ("SORT c STORE a", &["a sortstore"]),
    ] {
        client.cmd(command);
        let mut events =
            Vec::from_iter(expected.iter().map(|_| next(&mut subscriber).rsplit(':').next().unwrap().to_owned()));
        events.sort();
        assert_eq!(events, expected, "{command}");
    }
}

/// Other groups follow the options and limits of the client.
fn check_options_and_limits(port: u16) {
    let mut client = connect(port, &["HELLO 3", "CLIENT TRACKING ON BCAST NOLOOP"]);
    expect(&mut client, "MSET a 1 b 1 => OK\nINCR b => 2\nPING => PONG");

    let mut client = connect(port, &["SESSION.OPEN TTL 600000", &format!("MSET c {0} d {0}", "v".repeat(700_000))]);
    client.call(&["CONFIG", "SET", "client-output-buffer-limit", "normal 1mb 0 0"]);
    expect(&mut client, "MGET c d => ERR the reply would be longer…\nCONFIG SET maxmemory 100000 => OK");
    until("the groups are full", || ["SET {c}1 1", "SET {d}1 1"].iter().all(|write| client.cmd(write).is_error()));
    assert_eq!(text(&client.call(&["EVAL", "#!lua flags=allow-oom\nreturn redis.call('set', '{c}1', 1)", "0"])), "OK");
    let token = text(&client.cmd("LOCK.ACQUIRE c").as_array().unwrap()[0]);
    expect(&mut client, &format!("EVAL redis.call('set','{{c}}1',1) 0 => OOM…\nGUARD c {token} DEL d => 1"));
}

/// A wait for a key lock ends when its permission is revoked.
fn check_revocation(port: u16) {
    let mut admin = connect(port, &["ACL SETUSER u on >word +@all ~a"]);
    let mut user = connect(port, &["AUTH u word"]);
    let [held, awaited] = [&mut admin, &mut user].map(|it| format!("TX.GETFORUPDATE {} a", it.text("TX.BEGIN")));
    admin.cmd(&held);
    block(&mut user, &awaited);
    admin.ok("ACL SETUSER u resetkeys");
    assert_eq!(next(&mut user), "NOPERM No permissions to access a key");
}

/// Statistics cover all groups since their reset.
fn check_statistics(port: u16) {
    let mut client = connect(port, &["SESSION.OPEN TTL 600000", "LOCK.ACQUIRE a", "MULTI", "GET a", "EXEC"]);
    for command in ["CONFIG RESETSTAT", "LOCK.ACQUIRE b", "MGET a b", "MULTI", "GET b", "STRLEN c", "EXEC"] {
        client.cmd(command);
    }
    let info = client.text("INFO locks transactions commandstats");
    for line in ["lock_grants:1\r", "exec_committed:1\r", "cmdstat_mget:calls=1,", "cmdstat_strlen:calls="] {
        assert!(info.contains(line), "{line}\n{info}");
    }
}

/// MIGRATE moves the keys of all groups that the target accepts.
fn check_migrate(port: u16) {
    let target = crate::common::Server::standalone(&[]);
    let (mut from, mut to) = (connect(port, &["MSET a 1 b 2 c 3"]), connect(target.port, &["SET a old"]));
    let command = format!("MIGRATE 127.0.0.1 {}  0 60000 KEYS a b c d", target.port);
    let mut migrate = || text(&from.call(&Vec::from_iter(command.split(' '))));
    assert!(migrate().contains("BUSYKEY"));
    expect(&mut to, "MGET a b c => old 2 3\nDEL a => 1");
    assert_eq!([migrate(), migrate()], ["OK", "NOKEY"]);
}
