//! Commands and options from Redis 8 and Valkey 9.
//!
//! Each line of the scripts in `newer_commands/` is `COMMAND => reply {events}`, and a blank line
//! flushes the server. `:?` matches any non-negative integer. The expected replies are literal, so
//! they are checked on every machine. If `CORERING_TEST_REDIS_8` and `CORERING_TEST_VALKEY` name
//! those servers, they are checked against the same replies.

use corering_resp::Value;

use crate::common::redis::Redis;
use crate::common::{Client, Server, until};
use crate::compat::split;

const STRINGS: &str = include_str!("newer_commands/strings.txt");
const STREAMS: &str = include_str!("newer_commands/streams.txt");
const VALKEY: &str = include_str!("newer_commands/valkey.txt");

/// Formats a RESP2 reply in the notation of the scripts.
pub fn show(reply: &Value) -> String {
    match reply {
        Value::Simple(text) => format!("+{}", String::from_utf8_lossy(text)),
        Value::Error(text) => format!("-{}", String::from_utf8_lossy(text)),
        Value::Bulk(text) => String::from_utf8_lossy(text).into_owned(),
        Value::Integer(number) => format!(":{number}"),
        Value::Null => "nil".to_owned(),
        Value::Array(items) => format!("[{}]", items.iter().map(show).collect::<Vec<_>>().join(" ")),
        other => panic!("not a reply of RESP2: {other:?}"),
    }
}

fn matches(expected: &str, got: &str) -> bool {
    let Some((head, tail)) = expected.split_once(":?") else { return expected == got };
    let Some(rest) = got.strip_prefix(head).and_then(|rest| rest.strip_prefix(':')) else { return false };
    let after = rest.trim_start_matches(|letter: char| letter.is_ascii_digit());
    after.len() < rest.len() && matches(tail, after)
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum CallMode {
    Direct,
    InMulti,
    InScript,
}

impl CallMode {
    fn call(self, client: &mut Client, command: Vec<Vec<u8>>) -> Value {
        match self {
            CallMode::Direct => client.call(&command),
            CallMode::InMulti => {
                client.ok("MULTI");
                assert_eq!(show(&client.call(&command)), "+QUEUED");
                client.cmd("EXEC").as_array().unwrap()[0].clone()
            }
            CallMode::InScript => client.call(&[split("EVAL 'return redis.pcall(unpack(ARGV))' 0"), command].concat()),
        }
    }
}

/// Returns the names of the events published since the last call.
fn events(client: &mut Client, listener: &mut Client) -> Vec<String> {
    client.cmd("PUBLISH __keyevent@0__:end now");
    let next = || show(&listener.reply().unwrap().as_array().unwrap()[2]).replace("__keyevent@0__:", "");
    std::iter::repeat_with(next).take_while(|name| name != "end").collect()
}

fn check(server: &str, port: u16, script: &str) {
    let (mut client, mut listener) = (Client::connect(port), Client::connect(port));
    client.ok("CONFIG SET notify-keyspace-events EAn");
    listener.cmd("PSUBSCRIBE __keyevent@0__:*");
    let mut mismatches = Vec::new();
    for mode in [CallMode::Direct, CallMode::InMulti, CallMode::InScript] {
        client.ok("FLUSHALL");
        for line in script.lines().filter(|line| !line.starts_with('#')) {
            let Some((command, expected)) = line.split_once(" => ") else {
                assert_eq!(line, "");
                client.ok("FLUSHALL");
                continue;
            };
            let mut got = show(&mode.call(&mut client, split(command)));
            let events = events(&mut client, &mut listener);
            if !events.is_empty() {
                got += &format!(" {{{}}}", events.join(","));
            }
            // Lua's numbers have 53 bits.
            let is_rounded = mode == CallMode::InScript && expected.contains(&format!(":{}", i64::MAX));
            if !matches(expected, &got) && !is_rounded {
                mismatches.push(format!("{server}, {mode:?}: {command}\n  expected: {expected}\n  got:      {got}"));
            }
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

fn check_all(reference: Option<Redis>, script: &str) {
    if let Some(reference) = reference {
        check("the reference", reference.port, script);
    }
    check("ours", Server::start(&["--shards", "2", "--durability", "none"]).port, script);
}

#[test]
fn a_wildcard_matches_only_a_number() {
    assert!(matches("[a :? :1]", "[a :25 :1]"));
    assert!(["[a :-1 :1]", "[a :25 :2]", "[a 25 :1]", "[b :25 :1]"].iter().all(|got| !matches("[a :? :1]", got)));
}

#[test]
fn string_and_collection_commands_of_redis_8() {
    check_all(Redis::redis_8(), STRINGS);
}

#[test]
fn stream_commands_of_redis_8() {
    check_all(Redis::redis_8(), STREAMS);
}

#[test]
fn options_of_valkey() {
    check_all(Redis::valkey(), VALKEY);
}

#[test]
fn new_commands_have_the_keys_categories_and_documentation_of_redis_8() {
    let (ours, reference) = (Server::start(&["--durability", "none"]), Redis::redis_8());
    for (request, keys, categories) in [
        ("DIGEST k", "[[k [+RO +access]]]", "[+@read +@string +@fast]"),
        ("INCREX k BYINT 2", "[[k [+RW +access +update]]]", "[+@write +@string +@fast]"),
        ("MSETEX 2 a 1 b 2 EX 5", "[[a [+OW +update]] [b [+OW +update]]]", "[+@write +@string +@slow]"),
        ("XDELEX k IDS 1 1", "[[k [+RW +delete]]]", "[+@write +@stream +@fast]"),
        ("XACKDEL k g IDS 1 1", "[[k [+RW +update +delete]]]", "[+@write +@stream +@fast]"),
        ("XNACK k g FAIL IDS 1 1", "[[k [+RW +update]]]", "[+@write +@stream +@fast]"),
        ("XCFGSET k IDMP-MAXSIZE 1", "[[k [+RW +update]]]", "[+@write +@stream +@fast]"),
    ] {
        let (name, mut client) = (request.split(' ').next().unwrap(), ours.client());
        assert_eq!(show(&client.cmd(&format!("COMMAND GETKEYSANDFLAGS {request}"))), keys);
        let info = show(&client.cmd(&format!("COMMAND INFO {name}")));
        assert!(info.contains(categories), "{info}");
        assert!(show(&client.cmd(&format!("COMMAND DOCS {name}"))).contains("[name key type key"), "{name}");
        if let Some(reference) = &reference {
            assert_eq!(info, show(&reference.client().cmd(&format!("COMMAND INFO {name}"))));
        }
    }
}

#[test]
fn a_duplicate_xadd_is_detected_across_a_crash_until_its_record_expires() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::start_in(dir.path(), &[]);
    let mut client = server.client();
    client.ok("XGROUP CREATE s g $ MKSTREAM");
    client.ok("XCFGSET s IDMP-DURATION 86400");
    let first = client.text("XADD s IDMP p a * f v");
    server.kill();
    let server = Server::start_in(dir.path(), &[]);
    let mut client = server.client();
    assert_eq!(client.text("XADD s IDMP p a * f v"), first);

    client.ok("XCFGSET s IDMP-DURATION 1");
    let ms = |id: &str| id.split('-').next().unwrap().parse::<u64>().unwrap();
    let first = client.text("XADD s IDMP p a * f v");
    let mut next = first.clone();
    until("the message is forgotten", || {
        next = client.text("XADD s IDMP p a * f v");
        next != first
    });
    assert!(ms(&next) >= ms(&first) + 1000, "{first} and {next}");
}

#[test]
fn idempotency_records_of_inactive_producers_are_removed() {
    let server = Server::start(&["--durability", "none"]);
    let mut client = server.client();
    client.ok("XGROUP CREATE s g $ MKSTREAM");
    client.ok("XCFGSET s IDMP-DURATION 1");
    client.text("XADD s MAXLEN 0 IDMP p a * f v");
    let with_one = client.integer("MEMORY USAGE s SAMPLES 0");
    (0..200).for_each(|producer| drop(client.text(&format!("XADD s MAXLEN 0 IDMP p{producer} a * f v"))));
    assert!(client.integer("MEMORY USAGE s SAMPLES 0") > with_one);
    until("only the last producer is remembered", || {
        client.text("XADD s MAXLEN 0 IDMP p a * f v");
        client.integer("MEMORY USAGE s SAMPLES 0") <= with_one
    });
}

/// Returns a client that has sent `command` and is blocked on it.
pub fn blocked_client(server: &Server, command: &str) -> Client {
    let (mut client, mut observer) = (server.client(), server.client());
    let id = client.integer("CLIENT ID");
    client.send(&split(command)).unwrap();
    until("it waits", || observer.text(&format!("CLIENT LIST ID {id}")).contains(" flags=b "));
    client
}

#[test]
fn a_waiting_consumer_claims_entries_when_they_are_released_or_have_been_idle() {
    let server = Server::start(&["--durability", "none"]);
    let mut client = server.client();
    client.ok("XGROUP CREATE s g $ MKSTREAM");
    let mut plain = blocked_client(&server, "XREADGROUP GROUP g plain BLOCK 0 STREAMS s >");
    let mut idle = blocked_client(&server, "XREADGROUP GROUP g idle BLOCK 0 STREAMS s >");
    let mut patient = blocked_client(&server, "XREADGROUP GROUP g patient BLOCK 0 CLAIM 900000 STREAMS s >");
    let mut first = blocked_client(&server, "XREADGROUP GROUP g first BLOCK 0 CLAIM 100 STREAMS s >");
    let mut second = blocked_client(&server, "XREADGROUP GROUP g second BLOCK 0 CLAIM 100 STREAMS s >");
    let next = |client: &mut Client| show(&client.reply().unwrap());
    client.text("XADD s 1 f v");
    assert_eq!(next(&mut plain), "[[s [[1-0 [f v]]]]]");
    for (deliveries, claimer) in [(1, &mut first), (2, &mut second)] {
        let reply = next(claimer);
        assert!(matches(&format!("[[s [[1-0 [f v] :? :{deliveries}]]]]"), &reply), "{reply}");
        assert!(reply.split(':').nth(1).unwrap().trim().parse::<u64>().unwrap() >= 100, "{reply}");
    }
    assert_eq!(client.integer("XNACK s g FAIL IDS 1 1"), 1);
    assert!(matches("[[s [[1-0 [f v] :? :3]]]]", &next(&mut patient)));
    client.text("XADD s 2 f v");
    assert_eq!(next(&mut idle), "[[s [[2-0 [f v]]]]]");
}

#[test]
fn reading_the_last_entry_of_an_empty_stream_waits_for_one() {
    let server = Server::start(&["--durability", "none"]);
    let mut reader = blocked_client(&server, "XREAD BLOCK 0 STREAMS s +");
    server.client().text("XADD s 5 f v");
    assert_eq!(show(&reader.reply().unwrap()), "[[s [[5-0 [f v]]]]]");
}
