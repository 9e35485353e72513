//! Fifty clients work through crashes, pauses and transfers of the leader. Every reply must be the
//! one that a single server would give.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering::SeqCst};

use corering_resp::Value;

use crate::common::client::encode;
use crate::common::cluster::{Cluster, NODES};
use crate::common::{Client, SetOnDrop, until};

const CLIENTS: usize = 50;
const COUNT_SCRIPT: &str = "return redis.call('incr', KEYS[1])";

/// Each is called with a client, a key of its own, and the number of its round, from 1.
const WORKLOADS: [fn(&mut Client, &str, i64); 10] =
    [increment, pipeline, exec, script, lock, lock, pass_element, pass_element, pass_message, transaction];

fn pipelined(client: &mut Client, lines: &[String]) -> Vec<Value> {
    let bytes: Vec<u8> = lines.iter().flat_map(|line| encode(&Vec::from_iter(line.split(' ')))).collect();
    client.send_raw(&bytes).unwrap();
    lines.iter().map(|_| client.reply().unwrap()).collect()
}

#[track_caller]
fn items(value: &Value) -> &[Value] {
    value.as_array().unwrap_or_else(|| panic!("{value:?}"))
}

fn text(value: &Value) -> String {
    String::from_utf8_lossy(value.as_bytes().unwrap()).into_owned()
}

fn increment(client: &mut Client, key: &str, round: i64) {
    assert_eq!(client.integer(&format!("INCR {key}")), round);
}

/// A read that ran again would see the writes after it.
fn pipeline(client: &mut Client, key: &str, round: i64) {
    let commands =
        ["STRLEN #", "APPEND # x", "SET #s 1", "GETDEL #s", "INCRBY # nan", "HINCRBY #h f 1", "XREAD STREAMS #x 0"];
    let lines = (0..4).flat_map(|n| commands.map(|line| line.replace('#', &format!("{key}:{n}"))));
    for replies in pipelined(client, &Vec::from_iter(lines)).chunks(commands.len()) {
        assert!(!replies[6].is_error(), "{replies:?}");
        let numbers = [0, 1, 5].map(|at| replies[at].as_integer());
        assert_eq!(numbers, [round - 1, round, round].map(Some), "{replies:?}");
        assert_eq!([2, 3, 4].map(|at| text(&replies[at])), ["OK", "1", "ERR value is not an integer or out of range"]);
    }
}

fn exec(client: &mut Client, key: &str, round: i64) {
    let lines = ["SELECT 0", "WATCH #", "MULTI", "INCR #", "SELECT 1", "INCR #b", "EXEC", "GET #b", "SELECT 0"];
    let replies = pipelined(client, &lines.map(|line| line.replace('#', key)));
    assert_eq!(items(&replies[6]), [Value::Integer(round), Value::Simple(b"OK".to_vec()), Value::Integer(round)]);
    assert_eq!(text(&replies[7]), round.to_string());
}

fn script(client: &mut Client, key: &str, round: i64) {
    assert_eq!(client.call(&["EVAL", COUNT_SCRIPT, "1", key]), Value::Integer(2 * round - 1));
    let sha = corering_lua::Sha::of(COUNT_SCRIPT.as_bytes());
    let replies = pipelined(client, &["MULTI".to_owned(), format!("EVALSHA {} 1 {key}", sha.hex()), "EXEC".to_owned()]);
    assert_eq!(items(&replies[2]), [Value::Integer(2 * round)]);
}

fn lock(client: &mut Client, _: &str, _: i64) {
    let grant = client.cmd("LOCK.ACQUIRE shared BLOCK");
    assert_eq!(items(&grant)[1], Value::Integer(1), "the hold count");
    let next = client.text("GET guarded").parse::<i64>().unwrap() + 1;
    client.ok(&format!("GUARD shared {} SET guarded {next}", items(&grant)[0].as_integer().unwrap()));
    assert_eq!(client.integer("LOCK.RELEASE shared"), 0);
}

/// Two elements go round, so most clients are blocked.
fn pass_element(client: &mut Client, _: &str, _: i64) {
    let element = text(&items(&client.cmd("BLPOP elements 0"))[1]);
    assert!(client.integer(&format!("RPUSH elements {element}")) <= 2);
}

fn pass_message(client: &mut Client, _: &str, _: i64) {
    let received = client.cmd("MQ.RECEIVE messages VISIBILITY 3600000 BLOCK 0");
    let message = items(&items(&received)[0]);
    client.ok(&format!("MQ.ACK messages {}", text(&message[0])));
    let sent = client.cmd(&format!("MQ.SEND messages {}", text(&message[1]).parse::<i64>().unwrap() + 1));
    assert!(!matches!(sent, Value::Error(_)), "{sent:?}");
}

fn transaction(client: &mut Client, key: &str, round: i64) {
    loop {
        let id = client.text("TX.BEGIN");
        let replies = pipelined(client, &[format!("TX.SET {id} {key} {round}"), format!("TX.COMMIT {id}")]);
        let is_stored = client.cmd(&format!("GET {key}")) == Value::Bulk(round.to_string().into_bytes());
        assert_eq!(is_stored, replies[1].as_integer().is_some(), "{replies:?}");
        if is_stored {
            return;
        }
        assert!(text(&replies[1]).starts_with("CONFLICT"), "{replies:?}");
    }
}

#[derive(Default)]
struct Progress {
    rounds: AtomicI64,
    node: AtomicUsize,
}

/// A client leaves its node only while that is about to be killed.
fn work(id: usize, ports: &[u16], progress: &Progress, doomed: &AtomicUsize, stop: &AtomicBool) {
    let _stop_all = SetOnDrop(stop);
    let node = || (id + usize::from(doomed.load(SeqCst) == id % NODES)) % NODES;
    while !stop.load(SeqCst) {
        let current = node();
        progress.node.store(current, SeqCst);
        let mut client = Client::connect(ports[current]);
        items(&client.cmd("SESSION.OPEN BIND 0"));
        while node() == current && !stop.load(SeqCst) {
            WORKLOADS[id % WORKLOADS.len()](&mut client, &format!("key{id}"), progress.rounds.load(SeqCst) + 1);
            client.integer("INCR total");
            progress.rounds.fetch_add(1, SeqCst);
        }
    }
}

#[test]
fn clients_of_surviving_nodes_see_no_error_and_nothing_twice() {
    let failovers = std::env::var("CORERING_TEST_FAILOVERS").map_or(6, |count| count.parse().unwrap());
    let mut cluster = Cluster::new(&[]);
    let ports: Vec<u16> = (0..NODES).map(|at| cluster.port(at)).collect();
    pipelined(
        &mut Client::connect(ports[0]),
        &["SET guarded 0", "RPUSH elements a b", "MQ.SEND messages 0"].map(String::from),
    );
    let progress: Vec<Progress> = (0..CLIENTS).map(|_| Progress::default()).collect();
    let rounds = || Vec::from_iter(progress.iter().map(|client| client.rounds.load(SeqCst)));
    let (doomed, stop) = (AtomicUsize::new(NODES), AtomicBool::new(false));
    let await_rounds = |more: i64| {
        let before = rounds();
        for round in 1..=more {
            for (id, client) in progress.iter().enumerate() {
                until(&format!("client {id} goes on"), || {
                    assert!(!stop.load(SeqCst), "a client has failed");
                    client.rounds.load(SeqCst) >= before[id] + round
                });
            }
        }
    };
    std::thread::scope(|scope| {
        let _stop = SetOnDrop(&stop);
        for (id, progress) in progress.iter().enumerate() {
            let (ports, doomed, stop) = (&ports, &doomed, &stop);
            scope.spawn(move || work(id, ports, progress, doomed, stop));
        }
        for failover in 0..failovers {
            await_rounds(2);
            match failover % 3 {
                0 => {
                    let leader = cluster.leader();
                    doomed.store(leader, SeqCst);
                    until("its clients have left", || progress.iter().all(|client| client.node.load(SeqCst) != leader));
                    cluster.nodes[leader].take().unwrap().kill();
                    await_rounds(2);
                    cluster.start(leader, &[]);
                    doomed.store(NODES, SeqCst);
                }
                1 => cluster.depose_leader(),
                _ => cluster.move_leader_to((cluster.leader() + 1) % NODES),
            }
        }
        await_rounds(2);
    });
    let sum_of = |workloads: &[usize]| {
        let selected = rounds().into_iter().enumerate().filter(|(id, _)| workloads.contains(&(id % WORKLOADS.len())));
        selected.map(|(_, rounds)| rounds).sum::<i64>().to_string()
    };
    let mut client = Client::connect(ports[0]);
    assert_eq!(client.text("GET total"), rounds().iter().sum::<i64>().to_string());
    assert_eq!(client.text("GET guarded"), sum_of(&[4, 5]));
    assert_eq!(Vec::from_iter(items(&client.cmd("SORT elements ALPHA")).iter().map(text)), ["a", "b"]);
    let messages = client.cmd("MQ.RECEIVE messages COUNT 10");
    assert_eq!(Vec::from_iter(items(&messages).iter().map(|message| text(&items(message)[1]))), [sum_of(&[8])]);
    println!("{} rounds through {failovers} failovers", client.text("GET total"));
}
