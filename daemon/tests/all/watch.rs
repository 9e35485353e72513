//! KEY.* commands: watches over RESP2 and RESP3, ephemeral and sequential keys, and their state
//! after a disconnect or crash.

use corering_connect::{ConnectOptions, Connection};
use corering_engine::{Keyspace, ScanRange, WriteOptions};
use corering_resp::Value;

use crate::common::client::encode;
use crate::common::{Client, Server, until};

/// Returns the next push or reply as text.
fn next(client: &mut Client) -> String {
    String::from_utf8_lossy(&client.raw_reply().unwrap()).replace("\r\n", " ")
}

/// Opens a session on this connection and returns its id and secret.
fn open_session(client: &mut Client, options: &str) -> (String, String) {
    let Value::Array(parts) = client.cmd(&format!("SESSION.OPEN {options}")) else { panic!("no session") };
    let text = |at: usize| String::from_utf8(parts[at].as_bytes().unwrap().to_vec()).unwrap();
    (text(0), text(1))
}

fn integer_pair(reply: Value) -> (i64, i64) {
    let Value::Array(parts) = reply else { panic!("{reply:?}") };
    (parts[0].as_integer().unwrap(), parts[1].as_integer().unwrap())
}

#[test]
fn changes_are_pushed_in_order_in_resp2_and_resp3() {
    let server = Server::start(&["--shards", "2"]);
    // Order and versions are those of one group.
    let (k, other) = if server.is_grown() { ("{k}", "other{k}") } else { ("k:", "other") };
    let len = k.len() + 1;
    for protocol in [2, 3] {
        let (mut watcher, mut writer) = (Client::connect(server.port), Client::connect(server.port));
        watcher.cmd(&format!("HELLO {protocol}"));
        let sign = if protocol == 3 { '>' } else { '*' };
        let (one, from) = integer_pair(watcher.cmd(&format!("KEY.WATCH {k} PREFIX")));
        assert!(one == 1 && from >= 0);
        writer.ok(&format!("SET {k}1 a"));
        writer.ok(&format!("SET {other} x"));
        writer.cmd(&format!("MSET {{t}}k: 1 {k}2 b"));
        // A commit across groups is acknowledged before its parts are applied. A read waits for that.
        assert_eq!(writer.text(&format!("GET {k}2")), "b");
        writer.cmd(&format!("DEL {k}1"));
        let put = next(&mut watcher);
        assert!(put.starts_with(&format!("{sign}4 $10 key-change :1 :")), "{put}");
        assert!(put.contains(&format!("*1 *4 $3 put ${len} {k}1 $1 a :-1 ")), "{put}");
        assert!(next(&mut watcher).contains(&format!("$3 put ${len} {k}2 $1 b ")));
        assert!(next(&mut watcher).contains(&format!("*2 $3 del ${len} {k}1 ")));
        let version = nth_integer(&put, 1);
        // The progress reply follows the changes that it covers, and advances even if no watched
        // key changes.
        let seen = watcher.integer("KEY.PROGRESS 1");
        assert!(seen > version);
        writer.ok(&format!("SET {other} y"));
        until("progress", || watcher.integer("KEY.PROGRESS 1") > seen);
        // Replay from an earlier version.
        let (two, again) = integer_pair(watcher.cmd(&format!("KEY.WATCH {k}2 FROM {version}")));
        assert_eq!((two, again), (2, version));
        assert!(next(&mut watcher).contains(":2 :"));
        if protocol == 2 {
            assert!(watcher.text(&format!("GET {k}1")).contains("Can't execute 'get'"));
            assert_eq!(call_as_text(&mut watcher, "PING"), "*2 $4 pong $0  ");
        } else {
            assert_eq!(watcher.cmd(&format!("GET {k}2")), Value::Bulk(b"b".to_vec()));
        }
        assert_eq!(watcher.integer("KEY.UNWATCH 2"), 1);
        assert_eq!(watcher.integer("KEY.UNWATCH"), 1);
        assert_eq!(watcher.integer("KEY.UNWATCH 1"), 0);
        assert!(watcher.text("KEY.PROGRESS 1").contains("no such watch"));
        writer.ok(&format!("SET {k}3 c"));
        assert_eq!(watcher.text(&format!("GET {k}2")), "b");
        writer.cmd("FLUSHALL");
    }
}

/// Pipelined SETs are batched, except those that write the same key.
#[test]
fn every_pipelined_set_of_a_watched_key_is_pushed() {
    let server = Server::start(&["--shards", "2"]);
    let (mut watcher, mut writer) = (Client::connect(server.port), Client::connect(server.port));
    watcher.cmd("HELLO 3");
    integer_pair(watcher.cmd("KEY.WATCH k"));
    let sets = (0..50).flat_map(|i| match i % 3 {
        0 => encode(&["MSET", "k", &format!("value{i}"), &format!("other{i}"), "x"]),
        _ => encode(&["SET", "k", &format!("value{i}")]),
    });
    writer.send_raw(&sets.collect::<Vec<u8>>()).unwrap();
    for i in 0..50 {
        let push = next(&mut watcher);
        assert!(push.contains(&format!(" value{i} ")), "{push}");
    }
}

/// Returns the integer at this index among the integers of a message.
fn nth_integer(shown: &str, at: usize) -> i64 {
    shown.split(' ').filter_map(|part| part.strip_prefix(':')).nth(at).unwrap().parse().unwrap()
}

fn call_as_text(client: &mut Client, line: &str) -> String {
    client.send(&line.split(' ').collect::<Vec<_>>()).unwrap();
    next(client)
}

#[test]
fn invalid_requests_are_refused() {
    let server = Server::start(&["--shards", "1"]);
    let mut client = Client::connect(server.port);
    for line in [
        "KEY.WATCH k FROM",
        "KEY.WATCH k FROM -1",
        "KEY.WATCH k FROM 9000000000000000000",
        "KEY.WATCH k NONSENSE",
        "KEY.WATCH k LIMIT x",
        "KEY.UNWATCH x",
        "KEY.PROGRESS 7",
        "KEY.PUT k v EPHEMERAL",
        "KEY.PUT k v PX",
        "KEY.SEQ k v NONSENSE",
        "KEY.PUT k v SESSION 00000000000000ff 000000000000000000000000000000ab",
    ] {
        let reply = client.cmd(line);
        assert!(matches!(reply, Value::Error(_)), "{line}: {reply:?}");
    }
    assert!(client.text("KEY.PUT k v").starts_with("NOSESSION"));
    assert!(client.text("KEY.SEQ k v EPHEMERAL").starts_with("NOSESSION"));
    assert!(client.text("GUARD lock 1 KEY.SEQ k v").contains("GUARD must precede"));
    assert_eq!(client.integer("DBSIZE"), 0);
}

#[test]
fn ephemeral_keys_end_with_their_session_and_sequential_keys_increase() {
    let server = Server::start(&["--shards", "2"]);
    let (mut client, mut other) = (Client::connect(server.port), Client::connect(server.port));
    let (id, secret) = open_session(&mut client, "");
    client.ok("KEY.PUT e 1");
    client.ok("KEY.PUT changed 1");
    client.ok("KEY.PUT ordinary 1");
    other.ok(&format!("KEY.PUT theirs 1 PX 100000 SESSION {id} {secret}"));
    assert_eq!(client.text("KEY.SESSION e"), id);
    assert_eq!(client.cmd("KEY.SESSION missing"), Value::Null);
    // Commands that modify a value keep its session. SET makes the key an ordinary one.
    assert_eq!(client.integer("APPEND changed 2"), 2);
    assert_eq!(client.integer("INCR changed"), 13);
    assert_eq!(client.integer("PEXPIRE changed 100000"), 1);
    assert_eq!(client.text("KEY.SESSION changed"), id);
    other.ok("SET ordinary 2");
    let mut keys = Vec::new();
    for _ in 0..5 {
        let Value::Array(made) = client.cmd("KEY.SEQ job- v EPHEMERAL") else { panic!("no key") };
        keys.push(String::from_utf8(made[0].as_bytes().unwrap().to_vec()).unwrap());
    }
    assert!(keys.is_sorted() && keys[0].len() == 24);
    let Value::Array(stays) = other.cmd("KEY.SEQ job- v") else { panic!("no key") };
    assert!(stays[0].as_bytes().unwrap() > keys[4].as_bytes());
    let mut watcher = Client::connect(server.port);
    watcher.cmd("KEY.WATCH e");
    client.ok(&format!("SESSION.CLOSE {id} {secret}"));
    for key in keys.iter().map(String::as_str).chain(["e", "changed", "theirs"]) {
        server.assert_soon_if_grown(key, || other.cmd(&format!("GET {key}")) == Value::Null);
    }
    assert_eq!(other.text("GET ordinary"), "2");
    assert_eq!(other.integer("DBSIZE"), 2);
    assert!(next(&mut watcher).contains("*2 $3 del $1 e "));
}

/// When a client disconnects without cleanup, its ephemeral keys are deleted and watchers are
/// notified.
#[test]
fn the_keys_of_a_bound_session_are_deleted_on_disconnect() {
    let server = Server::start(&["--shards", "2"]);
    let (mut client, mut watcher) = (Client::connect(server.port), Client::connect(server.port));
    open_session(&mut client, "BIND 0");
    watcher.cmd("HELLO 3");
    watcher.cmd("KEY.WATCH member- PREFIX");
    client.cmd("KEY.SEQ member- me EPHEMERAL");
    assert!(next(&mut watcher).contains("$3 put $27 member-"));
    drop(client);
    assert!(next(&mut watcher).contains("$3 del $27 member-"));
}

/// A watch resumes from its version after a crash and restart.
#[test]
fn a_watch_resumes_after_a_crash() {
    let mut server = Server::start(&["--shards", "2"]);
    let mut client = Client::connect(server.port);
    let (_, from) = integer_pair(client.cmd("KEY.WATCH k"));
    client.integer("KEY.UNWATCH");
    let (id, _) = open_session(&mut client, "TTL 3000");
    client.ok("KEY.PUT e 1");
    for n in 0..50 {
        client.ok(&format!("SET k {n}"));
    }
    server.kill();
    let again = Server::start_in(server.dir(), &["--shards", "2"]);
    let mut client = Client::connect(again.port);
    client.cmd("HELLO 3");
    let (_, begun) = integer_pair(client.cmd(&format!("KEY.WATCH k FROM {from}")));
    assert_eq!(begun, from);
    for n in 0..50 {
        let shown = next(&mut client);
        assert!(shown.contains(&format!("put $1 k ${} {n} ", n.to_string().len())), "{shown}");
    }
    let mut other = Client::connect(again.port);
    until("the session's key goes", || other.cmd("GET e") == Value::Null);
    assert!(other.text(&format!("SESSION.INFO {id}")).starts_with("NOSESSION"));
}

/// The watch of a client that does not read is ended with a version to resume from. No change is
/// lost.
#[test]
fn a_lagging_watcher_gets_a_version_to_resume_from() {
    let server = Server::start(&["--shards", "1"]);
    let (mut slow, mut writer) = (Client::connect(server.port), Client::connect(server.port));
    slow.cmd("HELLO 3");
    slow.cmd("KEY.WATCH k LIMIT 100000");
    let value = "x".repeat(100_000);
    for _ in 0..400 {
        assert_eq!(writer.call(&["SET", "k", &value]), Value::Simple(b"OK".to_vec()));
    }
    let (mut seen, mut last) = (0, 0);
    let resume = loop {
        let shown = next(&mut slow);
        if shown.contains("key-watch-end") {
            assert!(shown.contains("$6 LAGGED"));
            break nth_integer(&shown, 1);
        }
        assert!(nth_integer(&shown, 1) > last);
        last = nth_integer(&shown, 1);
        seen += 1;
        assert!(seen < 400, "the watch has not lagged");
    };
    assert!(resume >= last);
    slow.integer("KEY.UNWATCH");
    slow.cmd(&format!("KEY.WATCH k FROM {resume} LIMIT 1000000000"));
    for _ in seen..400 {
        assert!(next(&mut slow).contains("key-change"));
    }
}

#[test]
fn an_expired_key_is_reported_as_deleted() {
    let server = Server::start(&["--shards", "2"]);
    let (mut watcher, mut writer) = (Client::connect(server.port), Client::connect(server.port));
    watcher.cmd("HELLO 3");
    writer.ok("SET k:before x PX 3000");
    watcher.cmd("KEY.WATCH k: PREFIX");
    writer.ok("SET k:after x PX 3300");
    let put = next(&mut watcher);
    assert!(put.contains("$3 put $7 k:after "), "{put}");
    assert!(next(&mut watcher).contains("*2 $3 del $8 k:before "));
    assert!(next(&mut watcher).contains("*2 $3 del $7 k:after "));
    assert_eq!(writer.integer("DBSIZE"), 0);
}

/// With `history-bytes`, a watch can start at a version whose log segments would otherwise have
/// been discarded.
#[test]
fn history_bytes_retains_the_log_for_watches() {
    let write = |extra: &[&str]| -> String {
        let server = Server::standalone(
            &[&["--shards", "1", "--segment-bytes", "64kb", "--memtable-bytes", "64kb"], extra].concat(),
        );
        let (mut watcher, mut writer) = (Client::connect(server.port), Client::connect(server.port));
        writer.ok("SET first x");
        let value = "v".repeat(4000);
        for n in 0..300 {
            writer.ok(&format!("SET k{n} {value}"));
        }
        writer.ok("SAVE");
        watcher.cmd("HELLO 3");
        watcher.cmd("KEY.WATCH first FROM 0");
        next(&mut watcher)
    };
    assert!(write(&["--history-bytes", "16mb"]).contains("$3 put $5 first "));
    assert!(write(&[]).contains("COMPACTED"));
}

#[test]
fn key_commands_have_docs() {
    let server = Server::start(&["--shards", "1"]);
    let mut client = Client::connect(server.port);
    for name in ["key.put", "key.seq", "key.session", "key.watch", "key.unwatch", "key.progress"] {
        assert!(call_as_text(&mut client, &format!("COMMAND DOCS {name}")).contains("summary"), "{name}");
    }
}

#[test]
fn a_range_delete_makes_a_prefix_watcher_read_again() {
    let server = Server::standalone(&[]);
    let mut watcher = server.client();
    integer_pair(watcher.cmd("KEY.WATCH p/ PREFIX"));
    let url = format!("corering://127.0.0.1:{}", server.port);
    let library = Connection::connect(&url, ConnectOptions::default()).unwrap();
    let range = ScanRange::prefix(Keyspace::DEFAULT, b"p/");
    library.delete_range_guarded(range, Vec::new(), WriteOptions::default()).wait().unwrap();
    assert!(next(&mut watcher).contains("COMPACTED"));
}
