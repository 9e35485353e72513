//! TX.*: interactive transactions over sockets.

use corering_resp::Value;

use crate::common::{Client, Server, until};

fn bulk(text: &str) -> Value {
    Value::Bulk(text.as_bytes().to_vec())
}

fn begin(client: &mut Client, options: &str) -> String {
    let id = client.text(&format!("TX.BEGIN {options}"));
    assert!(id.len() == 32 && id.bytes().all(|b| b.is_ascii_hexdigit()), "{id}");
    id
}

#[track_caller]
fn assert_error(client: &mut Client, line: &str, code: &str) {
    let reply = client.cmd(line);
    let text = String::from_utf8_lossy(reply.as_bytes().unwrap_or_default()).into_owned();
    assert!(reply.is_error() && text.starts_with(&format!("{code} ")), "{line}: {reply:?}, not {code}");
}

/// Returns a counter from INFO transactions.
fn info_counter(client: &mut Client, field: &str) -> u64 {
    let text = client.text("INFO transactions");
    let value = text.lines().find_map(|line| line.strip_prefix(&format!("{field}:")));
    value.unwrap_or_else(|| panic!("{field} is not in {text}")).trim().parse().unwrap()
}

#[test]
fn a_transaction_becomes_visible_atomically_at_commit() {
    let server = Server::start(&["--shards", "2"]);
    let (mut own, mut other) = (server.client(), server.client());
    own.ok("MSET a 1 b 2 c 3");
    let id = begin(&mut own, "");
    assert_eq!(own.cmd(&format!("TX.GET {id} a")), bulk("1"));
    own.ok(&format!("TX.SET {id} a 10"));
    own.ok(&format!("TX.SET {id} d 40 PX 100000"));
    assert_eq!(own.integer(&format!("TX.DEL {id} b b none")), 1);
    assert_eq!(own.cmd(&format!("TX.GET {id} a")), bulk("10"));
    assert_eq!(own.cmd(&format!("TX.GET {id} b")), Value::Null);
    let all = [bulk("a"), bulk("10"), bulk("c"), bulk("3"), bulk("d"), bulk("40")];
    assert_eq!(own.cmd(&format!("TX.SCAN {id}")), Value::Array(all.to_vec()));
    let missing = Value::Null;
    assert_eq!(other.cmd("MGET a b c d"), Value::Array(vec![bulk("1"), bulk("2"), bulk("3"), missing.clone()]));
    let commit = own.integer(&format!("TX.COMMIT {id}"));
    assert!(commit > 0);
    assert_eq!(other.cmd("MGET a b c d"), Value::Array(vec![bulk("10"), missing, bulk("3"), bulk("40")]));
    assert!((90_000..=100_000).contains(&other.integer("PTTL d")));
    assert_eq!(own.integer(&format!("TX.FATE {id}")), commit);
    assert_eq!(other.integer(&format!("TX.FATE {id}")), commit);
}

#[test]
fn tx_set_supports_the_options_of_set() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    client.ok("SET k old PX 100000");
    let id = begin(&mut client, "");
    for (options, reply) in [
        ("k 1 NX", Value::Null),
        ("k 1 XX", Value::Simple(b"OK".to_vec())),
        ("k 2 IFEQ other", Value::Null),
        ("k 2 IFEQ 1 GET", bulk("1")),
        ("none 1 XX GET", Value::Null),
        ("k 3 KEEPTTL", Value::Simple(b"OK".to_vec())),
    ] {
        assert_eq!(client.cmd(&format!("TX.SET {id} {options}")), reply, "{options}");
    }
    assert_error(&mut client, &format!("TX.SET {id} k 1 NX XX"), "ERR");
    assert_error(&mut client, &format!("TX.SET {id} k 1 EX 0"), "ERR");
    client.integer(&format!("TX.COMMIT {id}"));
    // An earlier SET without KEEPTTL removed the expiry.
    assert_eq!((client.cmd("GET k"), client.integer("PTTL k")), (bulk("3"), -1));
    assert_eq!(client.cmd("GET none"), Value::Null);
}

#[test]
fn tx_scan_runs_in_both_directions_and_honours_its_bounds() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    let id = begin(&mut client, "");
    let name = |i: usize| format!("k{i:04}");
    for i in 0..600 {
        if i % 2 == 0 {
            client.ok(&format!("SET {} {i}", name(i)));
        } else {
            client.ok(&format!("TX.SET {id} {} {i}", name(i)));
        }
    }
    let mut keys = |args: &str| -> Vec<String> {
        let reply = client.cmd(&format!("TX.SCAN {id} {args}"));
        let items = reply.as_array().unwrap_or_else(|| panic!("{args}: {reply:?}")).to_vec();
        let text = |value: &Value| String::from_utf8_lossy(value.as_bytes().unwrap()).into_owned();
        items.iter().step_by(2).map(text).collect()
    };
    let all: Vec<String> = (0..600).map(name).collect();
    assert_eq!(keys("LIMIT 1000"), all);
    assert_eq!(keys("PREFIX k00 LIMIT 1000"), all[..100]);
    assert_eq!(keys("").len(), 100);
    assert_eq!(keys("FROM k0300 LIMIT 300"), all[300..]);
    assert_eq!(keys("AFTER k0300 BEFORE k0400 LIMIT 1000"), all[301..400]);
    assert_eq!(keys("FROM k0300 TO k0400 LIMIT 1000"), all[300..=400]);
    let mut back: Vec<String> = all.clone();
    back.reverse();
    assert_eq!(keys("REVERSE LIMIT 1000"), back);
    assert_eq!(keys("REVERSE BEFORE k0500 LIMIT 200"), back[100..300]);
    // A bound outside the prefix changes nothing.
    assert_eq!(keys("PREFIX k00 FROM a TO z LIMIT 1000"), all[..100]);
    for wrong in ["LIMIT 0", "LIMIT x", "FROM a AFTER b", "SIDEWAYS", "PREFIX"] {
        assert_error(&mut client, &format!("TX.SCAN {id} {wrong}"), "ERR");
    }
}

#[test]
fn a_concurrent_write_to_the_read_set_aborts_the_commit() {
    let server = Server::start(&["--shards", "2"]);
    let (mut own, mut other) = (server.client(), server.client());
    own.ok("SET k 1");
    for (read, change) in
        [("TX.GET {} k", "SET k 2"), ("TX.SCAN {} PREFIX k", "SET k2 x"), ("TX.GET {} k3", "SET k3 x")]
    {
        let id = begin(&mut own, "");
        own.cmd(&read.replace("{}", &id));
        own.ok(&format!("TX.SET {id} mine 1"));
        other.ok(change);
        assert_error(&mut own, &format!("TX.COMMIT {id}"), "CONFLICT");
        assert_eq!(own.cmd("GET mine"), Value::Null, "{read}");
        assert_eq!(own.cmd(&format!("TX.FATE {id}")), Value::Null);
        let again = begin(&mut own, &format!("AGAIN {id}"));
        own.ok(&format!("TX.ROLLBACK {again}"));
    }
    assert_eq!(info_counter(&mut own, "transactions_aborted_changed"), 3);
    assert_eq!(info_counter(&mut own, "transactions_retried"), 3);
    assert_eq!(info_counter(&mut own, "transactions_open"), 0);
}

#[test]
fn retries_of_aborted_transactions_run_in_turn() {
    let server = Server::start(&["--shards", "2"]);
    let (mut old, mut young, mut third) = (server.client(), server.client(), server.client());
    old.ok("SET k 1");
    let mut lost = Vec::new();
    for client in [&mut old, &mut young] {
        let id = begin(client, "");
        client.cmd(&format!("TX.GET {id} k"));
        client.ok(&format!("TX.SET {id} k lost"));
        third.ok("SET k 2");
        assert_error(client, &format!("TX.COMMIT {id}"), "CONFLICT");
        lost.push(id);
    }
    let first = begin(&mut old, &format!("AGAIN {}", lost[0]));
    // The retry now holds a lock on the key. New transactions cannot write it, and the later retry
    // waits.
    let id = begin(&mut third, "");
    third.ok(&format!("TX.SET {id} k 3"));
    assert_error(&mut third, &format!("TX.COMMIT {id}"), "CONFLICT");
    young.send(&["TX.BEGIN", "AGAIN", &lost[1]]).unwrap();
    until("the younger waits", || third.text("INFO clients").contains("blocked_clients:1\r\n"));
    assert_eq!(old.cmd(&format!("TX.GET {first} k")), bulk("2"));
    old.ok(&format!("TX.SET {first} k 4"));
    assert!(old.integer(&format!("TX.COMMIT {first}")) > 0);
    let second = young.reply().unwrap();
    let Value::Bulk(second) = second else { panic!("{second:?}") };
    let second = String::from_utf8(second).unwrap();
    assert_eq!(young.cmd(&format!("TX.GET {second} k")), bulk("4"));
    // A retry does not wait while its connection has another open transaction, which could then
    // never finish.
    let beside = begin(&mut third, "");
    let other = begin(&mut third, &format!("AGAIN {id}"));
    for id in [beside, other] {
        third.ok(&format!("TX.ROLLBACK {id}"));
    }
    young.ok(&format!("TX.SET {second} k 5"));
    assert!(young.integer(&format!("TX.COMMIT {second}")) > 0);
    assert_eq!(info_counter(&mut third, "transactions_open"), 0);
}

#[test]
fn write_skew_is_possible_only_under_snapshot_isolation() {
    let server = Server::start(&["--shards", "2"]);
    for (isolation, both) in [("SNAPSHOT", true), ("SERIALIZABLE", false)] {
        let (mut one, mut two) = (server.client(), server.client());
        one.ok("MSET x 1 y 1");
        let ids =
            [begin(&mut one, &format!("ISOLATION {isolation}")), begin(&mut two, &format!("ISOLATION {isolation}"))];
        for (client, id, key) in [(&mut one, &ids[0], "x"), (&mut two, &ids[1], "y")] {
            client.cmd(&format!("TX.GET {id} x"));
            client.cmd(&format!("TX.GET {id} y"));
            client.ok(&format!("TX.SET {id} {key} 0"));
        }
        assert!(one.integer(&format!("TX.COMMIT {}", ids[0])) > 0);
        let second = two.cmd(&format!("TX.COMMIT {}", ids[1]));
        assert_eq!(!second.is_error(), both, "{isolation}: {second:?}");
    }
}

/// The younger transaction waits. The server keeps serving other clients, even on the same thread.
#[test]
fn waiting_for_a_key_lock_blocks_no_other_client() {
    let server = Server::start(&["--shards", "1"]);
    let (mut old, mut young, mut third) = (server.client(), server.client(), server.client());
    old.ok("SET k 1");
    let (first, second) = (begin(&mut old, ""), begin(&mut young, ""));
    assert_eq!(old.cmd(&format!("TX.GETFORUPDATE {first} k")), bulk("1"));
    young.send(&["TX.GETFORUPDATE", &second, "k"]).unwrap();
    until("the younger waits", || third.text("INFO clients").contains("blocked_clients:1\r\n"));
    third.ok("SET other x");
    old.ok(&format!("TX.SET {first} k 2"));
    old.integer(&format!("TX.COMMIT {first}"));
    assert_eq!(young.reply().unwrap(), bulk("2"), "the waiter sees the committed write");
    young.ok(&format!("TX.SET {second} k 3"));
    assert!(young.integer(&format!("TX.COMMIT {second}")) > 0);
    assert_eq!(third.cmd("GET k"), bulk("3"));
    assert_eq!(info_counter(&mut third, "transactions_waits"), 1);
}

#[test]
fn an_older_transaction_wounds_a_younger_one() {
    let server = Server::start(&["--shards", "2"]);
    let (mut old, mut young) = (server.client(), server.client());
    let (first, second) = (begin(&mut old, ""), begin(&mut young, ""));
    assert_eq!(young.cmd(&format!("TX.GETFORUPDATE {second} k")), Value::Null);
    assert_eq!(old.cmd(&format!("TX.GETFORUPDATE {first} k")), Value::Null);
    assert_error(&mut young, &format!("TX.SET {second} k 1"), "CONFLICT");
    assert_error(&mut young, &format!("TX.COMMIT {second}"), "NOTX");
    old.ok(&format!("TX.SET {first} k 1"));
    assert!(old.integer(&format!("TX.COMMIT {first}")) > 0);
    assert_eq!(info_counter(&mut old, "transactions_aborted_wounded"), 1);

    let (first, second) = (begin(&mut old, ""), begin(&mut young, ""));
    young.cmd(&format!("TX.GETFORUPDATE {second} k"));
    old.cmd(&format!("TX.GETFORUPDATE {first} k"));
    until("the server has ended the idle one", || info_counter(&mut old, "transactions_open") == 1);
    assert_error(&mut young, &format!("TX.COMMIT {second}"), "CONFLICT");
    assert_error(&mut young, &format!("TX.COMMIT {second}"), "NOTX");
}

/// Neither a disconnected client nor an idle one leaves a transaction open.
#[test]
fn a_transaction_aborts_on_disconnect_and_on_timeout() {
    let server = Server::start(&["--shards", "2"]);
    let (mut own, mut other) = (server.client(), server.client());
    let await_none_open = |other: &mut Client| {
        until("none is open", || info_counter(other, "transactions_open") == 0);
    };
    let id = begin(&mut own, "");
    own.cmd(&format!("TX.GETFORUPDATE {id} k"));
    own.ok(&format!("TX.SET {id} k 1"));
    drop(own);
    await_none_open(&mut other);
    assert_eq!(other.cmd("GET k"), Value::Null);
    assert_eq!(other.cmd(&format!("TX.FATE {id}")), Value::Null);

    let mut silent = server.client();
    let id = begin(&mut silent, "TIMEOUT 2000");
    silent.ok(&format!("TX.SET {id} k 1"));
    await_none_open(&mut other);
    assert_error(&mut silent, &format!("TX.COMMIT {id}"), "NOTX");
    assert_eq!(info_counter(&mut other, "transactions_aborted_too_old"), 1);
    // RESET aborts them too.
    let id = begin(&mut silent, "");
    assert_eq!(silent.text("RESET"), "RESET");
    assert_error(&mut silent, &format!("TX.COMMIT {id}"), "NOTX");
    assert_eq!(info_counter(&mut other, "transactions_open"), 0);
}

#[test]
fn a_waiter_that_disconnects_leaves_the_wait_queue() {
    let server = Server::start(&["--shards", "1"]);
    let (mut old, mut third) = (server.client(), server.client());
    let first = begin(&mut old, "");
    old.cmd(&format!("TX.GETFORUPDATE {first} k"));
    let mut young = server.client();
    let second = begin(&mut young, "");
    young.send(&["TX.GETFORUPDATE", &second, "k"]).unwrap();
    until("the younger waits", || third.text("INFO clients").contains("blocked_clients:1\r\n"));
    drop(young);
    until("the wait goes with its client", || info_counter(&mut third, "transactions_open") == 1);
    old.ok(&format!("TX.ROLLBACK {first}"));
    let last = begin(&mut third, "");
    assert_eq!(third.cmd(&format!("TX.GETFORUPDATE {last} k")), Value::Null, "the key is not locked");
}

#[test]
fn a_connection_can_have_several_transactions_with_savepoints() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    let (a, b) = (begin(&mut client, ""), begin(&mut client, ""));
    client.ok(&format!("TX.SET {a} x 1"));
    client.ok(&format!("TX.SET {b} y 1"));
    let first = client.integer(&format!("TX.SAVEPOINT {a}"));
    client.ok(&format!("TX.SET {a} x 2"));
    let second = client.integer(&format!("TX.SAVEPOINT {a}"));
    client.ok(&format!("TX.SET {a} z 2"));
    client.ok(&format!("TX.ROLLBACKTO {a} {second}"));
    client.ok(&format!("TX.ROLLBACKTO {a} {first}"));
    assert_error(&mut client, &format!("TX.ROLLBACKTO {a} {second}"), "NOSAVEPOINT");
    assert_error(&mut client, &format!("TX.RELEASE {a} 99"), "NOSAVEPOINT");
    client.ok(&format!("TX.RELEASE {a} {first}"));
    assert_error(&mut client, &format!("TX.ROLLBACKTO {a} {first}"), "NOSAVEPOINT");
    client.integer(&format!("TX.COMMIT {b}"));
    client.integer(&format!("TX.COMMIT {a}"));
    assert_eq!(client.cmd("MGET x y z"), Value::Array(vec![bulk("1"), bulk("1"), Value::Null]));
}

#[test]
fn each_misuse_gets_its_error_code() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    let id = begin(&mut client, "");
    client.ok(&format!("TX.SET {id} k 1"));
    assert!(client.integer(&format!("TX.COMMIT {id}")) > 0);
    for line in [
        "TX.COMMIT {}",
        "TX.ROLLBACK {}",
        "TX.GET {} k",
        "TX.SET {} k 2",
        "TX.SCAN {}",
        "TX.SAVEPOINT {}",
        "TX.INFO {}",
    ] {
        let line = line.replace("{}", &id);
        let text = client.text(&line);
        assert_eq!(text, "NOTX the transaction has ended: its commit was already requested; begin another", "{line}");
    }
    let unknown = "f123456789abcdef0123456789abcdef";
    assert_error(&mut client, &format!("TX.COMMIT {unknown}"), "NOTX");
    assert_eq!(client.cmd(&format!("TX.FATE {unknown}")), Value::Null);
    assert_error(&mut client, "TX.FATE 00000000000000000000000000000001", "TXTOOOLD");
    for line in [
        "TX.COMMIT",
        "TX.COMMIT 12",
        "TX.GET zz k",
        "TX.BEGIN NOW",
        "TX.BEGIN ISOLATION",
        "TX.BEGIN ISOLATION DIRTY",
        "TX.BEGIN TIMEOUT 0",
        "TX.BEGIN TIMEOUT x",
        "TX.BEGIN TIMEOUT 99999999999",
        "TX.BEGIN REMEMBER 99999999999",
        "TX.SET a b",
    ] {
        assert_error(&mut client, line, "ERR");
    }
    assert_error(&mut client, &format!("TX.BEGIN AGAIN {unknown}"), "NOTX");
    let open = begin(&mut client, "");
    assert_error(&mut client, &format!("TX.BEGIN AGAIN {open}"), "ERR");
    assert_error(&mut client, &format!("TX.FATE {open}"), "ERR");
    let reads = begin(&mut client, "READONLY");
    assert_error(&mut client, &format!("TX.SET {reads} k 2"), "READONLYTX");
    assert_error(&mut client, &format!("TX.GETFORUPDATE {reads} k"), "READONLYTX");
    assert_eq!(client.cmd(&format!("TX.GET {reads} k")), bulk("1"));
    assert_eq!(client.integer(&format!("TX.COMMIT {reads}")), 0);
    // The transaction cannot be used from another connection, under GUARD, or inside MULTI.
    let mut other = server.client();
    assert_error(&mut other, &format!("TX.SET {open} k 2"), "NOTX");
    assert_error(&mut client, &format!("GUARD name 1 TX.SET {open} k 2"), "ERR");
    client.ok("MULTI");
    assert!(client.cmd(&format!("TX.SET {open} k 2")).is_error());
    assert!(client.text("EXEC").starts_with("EXECABORT "));
    // A connection may have at most 100 open transactions.
    let mut many = server.client();
    let ids: Vec<String> = (0..100).map(|_| begin(&mut many, "")).collect();
    assert_error(&mut many, "TX.BEGIN", "TXTOOMANY");
    many.ok(&format!("TX.ROLLBACK {}", ids[7]));
    begin(&mut many, "");
}

#[test]
fn tx_info_reports_limits_and_usage() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    let id = begin(&mut client, "ISOLATION SNAPSHOT TIMEOUT 600000");
    client.ok(&format!("TX.SET {id} key value"));
    client.cmd(&format!("TX.GET {id} other"));
    let info = client.cmd(&format!("TX.INFO {id}"));
    let fields = info.as_array().unwrap();
    let field = |name: &str| {
        let at = fields.iter().position(|field| *field == bulk(name)).unwrap_or_else(|| panic!("{name}: {fields:?}"));
        fields[at + 1].clone()
    };
    assert_eq!(field("isolation"), bulk("snapshot"));
    assert_eq!((field("write-bytes"), field("reads")), (Value::Integer(8), Value::Integer(1)));
    assert_eq!((field("read-only"), field("age-ms-max")), (Value::Integer(0), Value::Integer(600_000)));
    let max = field("write-bytes-max").as_integer().unwrap() as usize;
    let big = vec![b'x'; 60 << 20];
    let mut refusal = None;
    for i in 0..1 + max / big.len() {
        let reply = client.call(&[&b"TX.SET"[..], id.as_bytes(), format!("big{i}").as_bytes(), &big]);
        if reply.is_error() {
            refusal = Some(reply);
        }
    }
    let refusal = refusal.expect("writes beyond the limit are refused");
    assert!(refusal.as_bytes().unwrap().starts_with(b"TXTOOLARGE "), "{refusal:?}");
    // The transaction stays open without the refused write.
    client.ok(&format!("TX.ROLLBACK {id}"));
}

#[test]
fn a_guard_fences_the_commit() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    assert!(!client.cmd("SESSION.OPEN").is_error());
    let grant = client.cmd("LOCK.ACQUIRE name");
    let token = grant.as_array().unwrap()[0].as_integer().unwrap();
    for passes in [true, false] {
        let id = begin(&mut client, "");
        client.ok(&format!("TX.SET {id} k {passes}"));
        client.ok(&format!("TX.GUARD {id} name {token}"));
        if !passes {
            client.integer("LOCK.RELEASE name");
            assert_error(&mut client, &format!("TX.COMMIT {id}"), "FENCED");
        } else {
            assert!(client.integer(&format!("TX.COMMIT {id}")) > 0);
        }
        assert_eq!(client.cmd("GET k"), bulk("true"));
    }
}

/// Once TX.FATE has reported "not committed", that stays true even if the owner tries to commit.
#[test]
fn tx_fate_aborts_an_open_transaction() {
    let server = Server::start(&["--shards", "2"]);
    let (mut own, mut other) = (server.client(), server.client());
    let id = begin(&mut own, "");
    own.ok(&format!("TX.SET {id} k 1"));
    assert_eq!(other.cmd(&format!("TX.FATE {id}")), Value::Null);
    assert_error(&mut own, &format!("TX.COMMIT {id}"), "NOTX");
    assert_eq!(other.cmd("GET k"), Value::Null);
    assert_eq!(other.cmd(&format!("TX.FATE {id}")), Value::Null);
}

/// Commit outcomes survive a crash, and uncommitted transactions leave no trace.
#[test]
fn a_crash_keeps_exactly_the_committed_transactions() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    let mut committed: Vec<(String, i64)> = Vec::new();
    let mut uncommitted = Vec::new();
    for round in 0..4 {
        let mut server = Server::start_in(&dir, &["--shards", "2"]);
        let mut client = server.client();
        for (id, commit) in &committed {
            assert_eq!(client.integer(&format!("TX.FATE {id}")), *commit, "round {round}");
        }
        for id in &uncommitted {
            assert_eq!(client.cmd(&format!("TX.FATE {id}")), Value::Null, "round {round}");
        }
        for i in 0..10 {
            let id = begin(&mut client, "");
            client.ok(&format!("TX.SET {id} a{i} {round}"));
            client.ok(&format!("TX.SET {id} b{i} {round}"));
            if i % 3 == 0 {
                uncommitted.push(id);
            } else {
                let commit = client.integer(&format!("TX.COMMIT {id}"));
                committed.push((id, commit));
            }
        }
        server.kill();
    }
    let server = Server::start_in(&dir, &["--shards", "2"]);
    let mut client = server.client();
    for i in 0..10 {
        let expected = if i % 3 == 0 { Value::Null } else { bulk("3") };
        assert_eq!(client.cmd(&format!("MGET a{i} b{i}")), Value::Array(vec![expected.clone(), expected]));
    }
}

#[test]
fn keyspace_events_are_published_only_for_committed_writes() {
    let server = Server::start(&["--shards", "2", "--notify-keyspace-events", "AE"]);
    let (mut own, mut listener) = (server.client(), server.client());
    own.ok("SET gone 1");
    listener.cmd("PSUBSCRIBE __keyevent@0__:*");
    let id = begin(&mut own, "");
    own.ok(&format!("TX.SET {id} kept 1"));
    let savepoint = own.integer(&format!("TX.SAVEPOINT {id}"));
    own.ok(&format!("TX.SET {id} forgotten 1"));
    own.ok(&format!("TX.ROLLBACKTO {id} {savepoint}"));
    own.integer(&format!("TX.DEL {id} gone"));
    let aborted = begin(&mut own, "");
    own.ok(&format!("TX.SET {aborted} never 1"));
    own.ok(&format!("TX.ROLLBACK {aborted}"));
    own.integer(&format!("TX.COMMIT {id}"));
    for (event, key) in [("set", "kept"), ("del", "gone")] {
        let channel = format!("__keyevent@0__:{event}");
        let message = [bulk("pmessage"), bulk("__keyevent@0__:*"), bulk(&channel), bulk(key)];
        assert_eq!(listener.reply().unwrap(), Value::Array(message.to_vec()));
    }
    own.ok("SET last 1");
    let last = listener.reply().unwrap();
    assert_eq!(last.as_array().unwrap()[3], bulk("last"));
}

#[test]
fn tx_commands_have_docs_and_key_specs() {
    let server = Server::start(&["--shards", "1"]);
    let mut client = server.client();
    let docs = client.cmd("COMMAND DOCS tx.begin tx.getforupdate tx.fate");
    assert_eq!(docs.as_array().unwrap().len(), 6);
    let keys = client.cmd("COMMAND GETKEYS TX.DEL 0123 a b");
    assert_eq!(keys, Value::Array(vec![bulk("a"), bulk("b")]));
}

#[test]
fn a_guard_applies_even_if_its_command_fails_or_is_skipped() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    assert!(!client.cmd("SESSION.OPEN").is_error());
    let token = client.cmd("LOCK.ACQUIRE l").as_array().unwrap()[0].as_integer().unwrap();
    assert_eq!(client.integer("SAGA.BARRIER b ACTION"), 1);
    let cases = [
        "GUARD l # SET k v PX 0",
        "GUARD l # GET k",
        "SAGA.BARRIER b ACTION;GUARD l #",
        "SAGA.BARRIER b ACTION;GUARD l # SET k v",
    ];
    for (case, last) in cases.into_iter().flat_map(|case| [(case, "PING"), (case, "EVAL return(1) 0")]) {
        for (token, error) in [("1", "FENCED"), ("None", "EXECABORT"), (&token.to_string(), "")] {
            let lines = format!("MULTI;SET balance 13;{};{last}", case.replace('#', token));
            lines.split(';').for_each(|line| drop(client.cmd(line)));
            match error {
                "" => assert!(!client.cmd("EXEC").is_error(), "{lines}"),
                _ => assert_error(&mut client, "EXEC", error),
            }
            assert_eq!(client.integer("DEL balance"), i64::from(error.is_empty()), "{lines}");
        }
    }
    for guard in [
        "call('GUARD', 'l', 'None')",
        "call('GUARD', 'l', ARGV[1])",
        "pcall('GUARD', 'l', false)",
        "pcall('GUARD', 'l', 1, 'SET', 'k', 1, 'EX', 0)",
    ] {
        let script = format!("redis.call('SET', KEYS[1], 13) redis.{guard}");
        assert!(client.call(&["EVAL", &script, "1", "balance"]).is_error(), "{guard}");
        assert_eq!(client.integer("EXISTS balance"), 0, "{guard}");
    }
    let unreached = "redis.call('SET', KEYS[1], 13) error('own') redis.call('GUARD', 'l', 1)";
    assert!(client.call(&["EVAL", unreached, "1", "balance"]).is_error());
    assert_eq!(client.integer("EXISTS balance"), 1, "a script's own error keeps its writes, as in Redis");
}

#[test]
fn a_delete_that_reaches_the_limit_midway_does_not_commit_in_part() {
    let server = Server::start(&[]);
    let (mut client, long) = (server.client(), "{t}".repeat(2000));
    client.ok(&format!("MSET {{t}} 1 {long} 1"));
    let (id, filler) = (begin(&mut client, "TIMEOUT 600000"), "x".repeat((32 << 20) - 500));
    for key in ["{t}1", "{t}2", "{t}3", "{t}4"] {
        assert!(!client.call(&["TX.SET", &id, key, &filler]).is_error());
    }
    assert_error(&mut client, &format!("TX.DEL {id} {{t}} {long}"), "TXTOOLARGE");
    assert_error(&mut client, &format!("TX.COMMIT {id}"), "NOTX");
}

#[test]
fn a_full_database_drops_no_guard_and_a_guard_lifts_no_limit() {
    let server = Server::standalone(&[]);
    let mut client = server.client();
    assert!(!client.cmd("SESSION.OPEN").is_error());
    let token = client.cmd("LOCK.ACQUIRE l").as_array().unwrap()[0].as_integer().unwrap();
    client.ok(&format!("SET k {}", "x".repeat(5000)));
    client.ok("CACHE.LIMIT 0 1000 noeviction");
    crate::common::until("it is full", || client.cmd("SET x 1").is_error());
    assert_error(&mut client, "EVAL redis.pcall('GUARD','l',1,'SET','x',1)redis.call('DEL','k') 0", "OOM");
    assert_error(&mut client, &format!("EVAL redis.call('GUARD','l','{token}')redis.call('SET','k',1) 0"), "OOM");
    assert_eq!(client.integer("STRLEN k"), 5000);
}
