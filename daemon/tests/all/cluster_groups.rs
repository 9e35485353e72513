//! Real nodes with several groups (docs/groups.md). `groups/src/simulation/` has the faults.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corering_resp::Value;

use crate::common::cluster::Cluster;
use crate::common::{Client, Server, SetOnDrop, corering, until};

/// One for each quarter of the slots, in order.
pub const TAGS: [&str; 4] = ["b", "c", "d", "a"];

/// Fifteen unoptimized replicas need a longer `CORERING_TEST_FAILOVER_MS` on a busy machine.
pub fn three_nodes() -> Cluster {
    let failover: &str = std::env::var("CORERING_TEST_FAILOVER_MS").unwrap_or("1500".to_owned()).leak();
    Cluster::new(vec!["--groups-per-node", "1", "--segment-bytes", "1mb", "--failover", failover].leak())
}

pub fn admin(cluster: &Cluster, args: &[&str]) -> String {
    cluster.run(&[&["cluster"], args].concat()).unwrap_or_else(|error| panic!("{args:?}: {error}\n{}", cluster.logs()))
}

pub fn grow(cluster: &Cluster) {
    admin(cluster, &["grow"]);
    assert!(admin(cluster, &["balance"]).contains("balanced, with 4 groups"));
}

pub fn text(value: &Value) -> String {
    match value {
        Value::Array(items) => Vec::from_iter(items.iter().map(text)).join(" "),
        Value::Integer(number) => number.to_string(),
        Value::Error(text) | Value::Simple(text) | Value::Bulk(text) => String::from_utf8_lossy(text).into_owned(),
        other => format!("{other:?}"),
    }
}

/// Each line is a command, `=>`, and its reply. A reply that ends with `…` is a prefix.
#[track_caller]
pub fn expect(client: &mut Client, lines: &str) {
    for (command, expected) in lines.lines().filter_map(|line| line.trim().split_once(" => ")) {
        let reply = text(&client.cmd(command));
        assert!(
            expected.strip_suffix('…').map_or(reply == expected, |start| reply.starts_with(start)),
            "{command}: {reply}"
        );
    }
}

pub fn scan(client: &mut Client) -> BTreeSet<String> {
    let (mut keys, mut cursor) = (BTreeSet::new(), "0".to_owned());
    loop {
        let reply = text(&client.cmd(&format!("SCAN {cursor} COUNT 7")));
        let mut words = reply.split_whitespace().map(str::to_owned);
        cursor = words.next().unwrap();
        keys.extend(words);
        if cursor.parse::<u64>().unwrap() == 0 {
            return keys;
        }
    }
}

fn check_locks_and_messages(holder: &mut Client, other: &mut Client, session: &str) {
    other.cmd("SESSION.OPEN");
    for tag in TAGS {
        assert_eq!(other.cmd(&format!("LOCK.ACQUIRE {tag}")).as_array(), None);
    }
    holder.ok(&format!("SESSION.CLOSE {session}"));
    for tag in TAGS {
        assert!(other.cmd(&format!("LOCK.ACQUIRE {tag} BLOCK")).as_array().is_some());
        until("the ephemeral key is gone", || other.integer(&format!("EXISTS {{{tag}}}owner")) == 0);
    }
    expect(holder, "KEY.WATCH a => 1 …\nKEY.WATCH {b} PREFIX => 2 …\nKEY.WATCH b PREFIX FROM 1 => COMPACTED…");
    other.ok("SET {b}watched 1");
    assert!(text(&holder.reply().unwrap()).starts_with("key-change 2 "));
    expect(
        holder,
        "KEY.UNWATCH => 2\nCONFIG SET notify-keyspace-events Eg => OK\nSUBSCRIBE __keyevent@0__:del => subscribe…",
    );
    other.integer("DEL {b}watched");
    assert!(text(&holder.reply().unwrap()).ends_with("{b}watched"));
}

#[test]
fn a_grown_cluster_is_one_database_at_every_node_and_in_its_backup() {
    let mut cluster = three_nodes();
    let [mut holder, mut other, mut blocked] = [0, 1, 2].map(|node| Client::connect(cluster.port(node)));
    (0..50).for_each(|number| other.ok(&format!("SET key:{number} {number}")));
    let session = text(&holder.cmd("SESSION.OPEN TTL 600000"));
    for tag in TAGS {
        assert!(holder.cmd(&format!("LOCK.ACQUIRE {tag}")).as_array().is_some());
        holder.ok(&format!("KEY.PUT {{{tag}}}owner me"));
        assert!(!holder.cmd(&format!("MQ.SEND {tag} hello")).is_error());
    }
    blocked.send(&["BLPOP", "a", "0"]).unwrap();
    grow(&cluster);
    other.integer("RPUSH a x");
    assert_eq!(text(&blocked.reply().unwrap()), "a x");
    check_locks_and_messages(&mut holder, &mut other, &session);
    for mut client in [0, 1, 2].map(|node| Client::connect(cluster.port(node))) {
        assert_eq!(scan(&mut client).len(), 50);
        client.send_raw(String::from_iter((0..50).map(|number| format!("GET key:{number}\r\n"))).as_bytes()).unwrap();
        (0..50).for_each(|number| assert_eq!(text(&client.reply().unwrap()), number.to_string()));
        assert_eq!(client.cmd("KEYS key:?").as_array().unwrap().len(), 10);
        expect(
            &mut client,
            "
            DBSIZE => 50
            RANDOMKEY => key:…
            MQ.LIST COUNT 3 => a b c
            LOCK.LIST COUNT 1 => name a …
            SWAPDB 0 1 => ERR this request is not supported…
            SELECT 1 => OK
            WATCH {a}1 => OK
            MULTI => OK
            MSET {a}1 x {a}2 y => QUEUED
            EXEC => OK
            READ STALE 0 GET {a}2 => y
            FLUSHDB => OK
            DBSIZE => 0",
        );
    }
    let [backup, restored] = ["backup", "restored"].map(|name| cluster.dir(0).with_file_name(name));
    admin(&cluster, &["backup", backup.to_str().unwrap()]);
    let output = corering(&["restore", backup.to_str().unwrap(), restored.to_str().unwrap()]);
    assert!(output.status.success(), "{output:?}");
    expect(&mut Server::start_in(&restored, &[]).client(), "DBSIZE => 50\nGET key:7 => 7\nMQ.LIST => a b c d");
    cluster.stop(2);
    let output = corering(&["cluster", "alone", cluster.dir(2).to_str().unwrap()]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("only one group"), "{output:?}");
    cluster.start(2, &[]);
    expect(&mut Client::connect(cluster.port(2)), "DBSIZE => 50");
}

#[test]
fn each_write_happens_once_while_a_cluster_grows_loses_a_node_and_shrinks() {
    let (mut cluster, is_over) = (three_nodes(), &AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _stop = SetOnDrop(is_over);
        for node in 0..2 {
            let mut client = Client::connect(cluster.port(node));
            scope.spawn(move || {
                let pipeline = TAGS.map(|tag| format!("INCR {{{tag}}}{node}\r\n")).concat();
                for count in (1..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                    client.send_raw(pipeline.as_bytes()).unwrap();
                    assert_eq!(TAGS.map(|_| text(&client.reply().unwrap())), TAGS.map(|_| format!("{count}")));
                    for command in [
                        "MULTI".to_owned(),
                        format!("INCR {}", TAGS[count % 4]),
                        format!("DECR {}", TAGS[(count + 1) % 4]),
                        "EXEC".to_owned(),
                    ] {
                        let reply = client.cmd(&command);
                        assert!(!reply.is_error(), "{command}: {}", text(&reply));
                    }
                    let balances = text(&client.cmd("MGET a b c d")).replace("Null", "0");
                    assert_eq!(balances.split(' ').map(|it| it.parse::<i64>().expect(&balances)).sum::<i64>(), 0);
                    std::thread::sleep(Duration::from_millis(20));
                }
            });
        }
        grow(&cluster);
        cluster.add_spare();
        let replicas = |cluster: &Cluster| {
            [0, 1, 2, 3].map(|node| std::fs::read_dir(cluster.dir(node).join("groups")).map_or(0, Iterator::count))
        };
        admin(&cluster, &["balance"]);
        until("each node has its share", || replicas(&cluster) == [3; 4]);
        cluster.nodes[2].take().unwrap().kill();
        cluster.start(2, &[]);
        admin(&cluster, &["split", "8192"]);
        admin(&cluster, &["remove", "3"]);
        until("the others have all replicas", || replicas(&cluster)[..3] == [5; 3]);
    });
}

/// The keys `a` to `d` are in four groups.
#[test]
fn commands_scripts_and_transactions_are_atomic_over_groups() {
    let cluster = three_nodes();
    grow(&cluster);
    let [mut client, mut other] = [0, 1].map(|node| Client::connect(cluster.port(node)));
    expect(
        &mut client,
        "
        MSET a 1 b 2 c 3 => OK
        MGET c d a b => 3 Null 1 2
        MSETNX d 4 a 5 => 0
        EXISTS a a d b => 3
        EXPIREAT c 4000000000 => 1
        RENAME c d => OK
        EXPIRETIME d => 4000000000
        RENAME c d => ERR no such key
        RPUSH c x y => 2
        LMOVE c a LEFT RIGHT => WRONGTYPE…
        RPOPLPUSH c {a}list => y
        LMPOP 2 {b}none c LEFT => c x
        SADD {a}set 1 2 => 2
        SADD {b}set 2 3 => 2
        SUNIONSTORE {c}set {a}set {b}set => 3
        SCARD {c}set => 3
        EVAL return{redis.call('incr','a'),redis.call('mget','a','b')} 0 => 2 2 2
        WATCH a b => OK
        MULTI => OK
        INCR a => QUEUED
        DECR b => QUEUED
        EXEC => 3 1
        WATCH a b => OK
        INCR b => 2
        MULTI => OK
        INCR a => QUEUED
        EXEC => Null
        BLPOP {a}none {b}none 0.1 => Null",
    );
    for (pop, push) in
        [(&["BLPOP", "{a}none", "c", "0"][..], "RPUSH c y"), (&["BLPOP", "c", "0"], "LMOVE {a}list c LEFT LEFT")]
    {
        other.send(pop).unwrap();
        until("the pop blocks", || Client::connect(cluster.port(1)).text("INFO clients").contains("blocked_clients:1"));
        client.cmd(push);
        assert_eq!(text(&other.reply().unwrap()), "c y");
    }
    other.cmd("SUBSCRIBE news");
    for key in ["a", "b", "c", "d"] {
        let script = "return{redis.call('publish','news',1),redis.call('spublish','news',1)}";
        expect(&mut client, &format!("EVAL {script} 1 {key} => 1 0\nMULTI => OK\nDEL {{{key}}}none => QUEUED"));
        expect(&mut client, "PUBLISH news 1 => QUEUED\nPUBLISH other 1 => QUEUED\nEXEC => 0 1 0");
        assert_eq!([(); 2].map(|()| text(&other.reply().unwrap())), ["message news 1"; 2]);
    }
    client.cmd("SESSION.OPEN TTL 600000");
    let token = text(&client.cmd("LOCK.ACQUIRE c").as_array().unwrap()[0]);
    let [first, second] = [(); 2].map(|()| client.text("TX.BEGIN"));
    expect(
        &mut client,
        &format!(
            "
        GUARD c {token} SET a 7 => OK
        GUARD c 1 SET a 8 => FENCED…
        TX.GET {first} a => 7
        TX.GET {second} a => 7
        TX.SET {first} a 9 => OK
        TX.DEL {first} b d => 2
        TX.SET {second} b 5 => OK
        MGET a b => 7 2"
        ),
    );
    let version = client.integer(&format!("TX.COMMIT {first}"));
    expect(
        &mut client,
        &format!("TX.COMMIT {second} => CONFLICT…\nTX.FATE {first} => {version}\nMGET a b d => 9 Null Null"),
    );
    assert!(!client.cmd(&format!("TX.BEGIN AGAIN {second}")).is_error());
}

/// For each type, commands in which every `#` is a random key.
const TEMPLATES: [&str; 6] = [
    "MSET # ab # bc # 7|MSETNX # x # y|MGET # # #|BITOP XOR # # #|LCS # #|INCR #|RENAMENX # #|TOUCH # #|GET #",
    "RPUSH # 3 1 2|LMOVE # # RIGHT LEFT|LMOVE # # UP LEFT|BRPOPLPUSH # # 0.01|LMPOP 2 # # RIGHT COUNT 2|BRPOP # # 0.01|SORT # STORE #|SORT # BY weight* GET hash*->f GET weight*|MSET weight1 9 weight3 5|HSET hash2 f v|LRANGE # 0 -1",
    "SADD # 1 2|SADD # 2 3|SMOVE # # 2|SINTERSTORE # # #|SDIFFSTORE # # #|SINTERCARD 2 # #|SUNION # #|SMEMBERS #",
    "ZADD # 1 x 2.5 y|ZUNIONSTORE # 2 # # WEIGHTS 2 3|ZINTER 2 # # WITHSCORES|ZRANGESTORE # # 0 0|BZPOPMIN # # 0.01|ZMPOP 2 # # MAX",
    "PFADD # x y|PFADD # z|PFMERGE # # #|PFCOUNT # #",
    "XADD # 1-* f v|XREAD STREAMS # # 0 0|XGROUP CREATE # g 0|XREADGROUP GROUP g c STREAMS # # > >|HSET # f v|HGETALL #",
];
const FOR_ALL_TYPES: &str = "RENAME # #|COPY # # REPLACE|DEL # #|EXPIREAT # 4000000000|EXPIRETIME #";

#[test]
fn commands_over_groups_reply_as_a_standalone_server_does() {
    let (mut cluster, standalone) = (Cluster::unstarted(&["--groups-per-node", "4"]), Server::start(&[]));
    cluster.start(0, &[]);
    cluster.invitation("start");
    grow(&cluster);
    let (mut clients, mut rng) = ([Client::connect(cluster.port(0)), standalone.client()], fastrand::Rng::with_seed(0));
    let mut differences = Vec::new();
    for (round, templates) in TEMPLATES.repeat(2).into_iter().enumerate() {
        let templates = Vec::from_iter(templates.split('|').chain(FOR_ALL_TYPES.split('|')));
        let mut commands = vec!["FLUSHALL".to_owned(), "SET d other".to_owned()];
        for step in 0..50 {
            let words = templates[if step % 5 == 0 { 0 } else { rng.usize(..templates.len()) }].split(' ');
            let command =
                Vec::from_iter(words.map(|word| if word == "#" { TAGS[rng.usize(..4)] } else { word })).join(" ");
            match rng.u8(..4) {
                0 => commands.extend(["MULTI", "INCR count", &command, "EXISTS a b c d", "EXEC"].map(str::to_owned)),
                1 => commands
                    .push(format!("EVAL return(redis.pcall(unpack(ARGV))) {} {command}", ["0", "1 c"][step % 2])),
                _ => commands.push(command),
            }
        }
        clients.iter_mut().for_each(|client| drop(client.cmd(&format!("HELLO {}", 2 + round / TEMPLATES.len()))));
        differences.extend(commands.iter().enumerate().find_map(|(at, command)| {
            let [grown, expected] = clients.each_mut().map(|client| client.cmd(command));
            (grown != expected).then(|| {
                format!("{:?}: {}, not {}", &commands[at.saturating_sub(3)..=at], text(&grown), text(&expected))
            })
        }));
    }
    assert!(differences.is_empty(), "{differences:#?}");
    // This element names a key that is too long to exist.
    let [grown, expected] = clients.each_mut().map(|client| {
        client.call(&["RPUSH", "long", &"x".repeat(70_000), "a"]);
        client.cmd("SORT long BY weight* GET value*")
    });
    assert!(grown == expected && !grown.is_error(), "{}", text(&grown));
}
