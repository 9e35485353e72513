//! Hash field expiry. The expected replies are those of Redis 7.4, or of Redis 8.8 for features
//! that 7.4 lacks.

use std::time::Duration;

use corering_resp::Value;

use crate::common::redis::Redis;
use crate::common::{Client, Server, until};
use crate::dumps::{expect, flat};

fn numbers(client: &mut Client, line: &str) -> Vec<i64> {
    let reply = client.cmd(line);
    let items = reply.as_array().unwrap_or_else(|| panic!("{line}: {reply:?}"));
    items.iter().map(|item| item.as_integer().unwrap()).collect()
}

fn texts(client: &mut Client, line: &str) -> Vec<Option<String>> {
    let reply = client.cmd(line);
    let items = reply.as_array().unwrap_or_else(|| panic!("{line}: {reply:?}"));
    items.iter().map(|item| item.as_bytes().map(|text| String::from_utf8_lossy(text).into_owned())).collect()
}

#[test]
fn field_ttls_are_set_conditionally_and_reported() {
    let server = Server::start(&["--durability", "none"]);
    let mut client = server.client();
    client.cmd("HSET h a 1 b 2 c 3");
    assert_eq!(numbers(&mut client, "HEXPIRE h 100 FIELDS 2 a none"), [1, -2]);
    assert_eq!(numbers(&mut client, "HTTL h FIELDS 3 a b none"), [100, -1, -2]);
    assert_eq!(numbers(&mut client, "HEXPIRE h 50 GT FIELDS 2 a b"), [0, 0]);
    assert_eq!(numbers(&mut client, "HEXPIRE h 50 LT FIELDS 2 a b"), [1, 1]);
    assert_eq!(numbers(&mut client, "HEXPIRE h 70 NX FIELDS 2 a c"), [0, 1]);
    assert_eq!(numbers(&mut client, "HEXPIREAT h 4000000000 XX FIELDS 1 a"), [1]);
    assert_eq!(numbers(&mut client, "HEXPIRETIME h FIELDS 1 a"), [4_000_000_000]);
    assert_eq!(numbers(&mut client, "HPEXPIRETIME h FIELDS 1 a"), [4_000_000_000_000]);
    assert_eq!(numbers(&mut client, "HPERSIST h FIELDS 3 a a none"), [1, -1, -2]);
    assert_eq!(numbers(&mut client, "HPEXPIRE h 0 FIELDS 1 a"), [2], "the field expires at once");
    assert_eq!(client.integer("HLEN h"), 2);
    assert_eq!(numbers(&mut client, "HTTL none FIELDS 2 a b"), [-2, -2]);
    for (line, error) in [
        ("HEXPIRE h 1 NO 1 a", "ERR Mandatory argument FIELDS is missing or not at the right position"),
        ("HEXPIRE h 1 FIELDS 2 a", "ERR The `numfields` parameter must match the number of arguments"),
        ("HEXPIRE h 1 FIELDS 0 a", "ERR Parameter `numFields` should be greater than 0"),
        ("HEXPIRE h -1 FIELDS 1 a", "ERR invalid expire time, must be >= 0"),
        ("HEXPIRE h 99999999999999 FIELDS 1 a", "ERR invalid expire time in 'hexpire' command"),
        ("HTTL h FIELDS x a", "ERR Number of fields must be a positive integer"),
    ] {
        assert_eq!(client.text(line), error, "{line}");
    }
    client.ok("SET s v");
    assert!(client.text("HEXPIRE s x FIELDS 1 a").starts_with("WRONGTYPE"));
}

#[test]
fn hsetex_hgetex_and_hgetdel_handle_field_ttls() {
    let server = Server::start(&["--durability", "none"]);
    let mut client = server.client();
    let some = |text: &str| Some(text.to_owned());
    assert_eq!(client.integer("HSETEX h EX 100 FIELDS 2 a 1 b 2"), 1);
    assert_eq!(client.integer("HSETEX h FNX FIELDS 2 a 1 c 2"), 0);
    assert_eq!(client.integer("HSETEX h FXX KEEPTTL FIELDS 1 a 5"), 1);
    assert_eq!(numbers(&mut client, "HTTL h FIELDS 2 a b"), [100, 100]);
    assert_eq!(client.integer("HINCRBY h a 2"), 7);
    client.cmd("HSET h b 3");
    assert_eq!(numbers(&mut client, "HTTL h FIELDS 2 a b"), [100, -1], "HINCRBY keeps it, HSET does not");
    assert_eq!(texts(&mut client, "HGETEX h PX 200000 FIELDS 2 b none"), [some("3"), None]);
    assert_eq!(texts(&mut client, "HGETEX h PERSIST FIELDS 1 a"), [some("7")]);
    assert_eq!(numbers(&mut client, "HTTL h FIELDS 2 a b"), [-1, 200]);
    assert_eq!(texts(&mut client, "HGETDEL h FIELDS 3 a a b"), [some("7"), None, some("3")]);
    assert_eq!(client.integer("EXISTS h"), 0);
    assert_eq!(client.integer("HSETEX h EXAT 1 FIELDS 1 a 1"), 1);
    assert_eq!(client.integer("EXISTS h"), 0);
    assert_eq!(client.text("HSETEX h EX 1 PX 1 FIELDS 1 a 1").split(',').next(), Some("ERR Only one of EX"));
}

#[test]
fn expired_fields_are_invisible_and_get_removed() {
    let server = Server::start(&["--notify-keyspace-events", "KEA"]);
    let (mut client, mut listener) = (server.client(), server.client());
    listener.cmd("SUBSCRIBE __keyspace@0__:h");
    client.cmd("HSET h keep 1 a 2 b 3");
    for nth in 0..2000 {
        client.cmd(&format!("HSET large f{nth:04} {nth}"));
    }
    client.cmd("HPEXPIRE large 150 FIELDS 2 f0000 f1999");
    client.cmd("RENAME large renamed");
    assert_eq!(numbers(&mut client, "HPEXPIRE h 150 FIELDS 2 a b"), [1, 1]);
    until("they are gone", || client.cmd("HGET h a") == Value::Null);
    assert_eq!(client.integer("HLEN h"), 1);
    assert_eq!(texts(&mut client, "HGETALL h").len(), 2);
    assert_eq!(texts(&mut client, "HMGET h a b keep"), [None, None, Some("1".to_owned())]);
    assert_eq!(client.integer("HLEN renamed"), 1998);
    assert_eq!(texts(&mut client, "HKEYS renamed").len(), 1998);
    let mut events = Vec::new();
    while events.last().is_none_or(|event| event != "hexpired") {
        let message = listener.reply().unwrap();
        let message = message.as_array().unwrap().last().unwrap().as_bytes().unwrap().to_vec();
        events.push(String::from_utf8(message).unwrap());
    }
    assert_eq!(events, ["hset", "hexpire", "hexpired"]);
    client.cmd("HSET gone a 1");
    client.cmd("HPEXPIRE gone 50 FIELDS 1 a");
    until("the hash is gone with its last field", || client.integer("EXISTS gone") == 0);
}

#[test]
fn field_ttls_survive_a_crash_and_a_dump() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    let mut server = Server::start_in(&dir, &[]);
    let mut client = server.client();
    client.cmd("HSET h a 1 b 2");
    client.cmd("HSET soon a 1");
    client.cmd("HEXPIREAT h 4000000000 FIELDS 1 a");
    client.cmd("HPEXPIRE soon 300 FIELDS 1 a");
    let dump = client.cmd("DUMP h");
    // The server records shortly afterwards that hashes with expiring fields exist.
    std::thread::sleep(Duration::from_millis(250));
    server.kill();
    let server = Server::start_in(&dir, &[]);
    let mut client = server.client();
    assert_eq!(numbers(&mut client, "HEXPIRETIME h FIELDS 2 a b"), [4_000_000_000, -1]);
    until("the hash is found and removed", || client.integer("EXISTS soon") == 0);
    client.call(&[&b"RESTORE"[..], b"back", b"0", dump.as_bytes().unwrap()]);
    assert_eq!(numbers(&mut client, "HEXPIRETIME back FIELDS 2 a b"), [4_000_000_000, -1]);
}

/// Runs each command on a fresh hash `h` and a string `s`. Checks the reply, and then the TTLs of
/// `a` and `b` in hours.
fn expect_on_fresh_hash(client: &mut Client, cases: &[(&str, &str, &str)]) {
    for (line, reply, hours) in cases {
        ["DEL h", "HSET h a 1 b 2", "SET s v"].iter().for_each(|line| drop(client.cmd(line)));
        assert_eq!(flat(&client.cmd(line)), *reply, "{line}");
        let in_hours = |ttl: &i64| if *ttl < 0 { *ttl } else { (ttl + 1800) / 3600 }.to_string();
        let found: Vec<String> = numbers(client, "HTTL h FIELDS 2 a b").iter().map(in_hours).collect();
        assert_eq!(found.join(" "), *hours, "{line}");
    }
}

#[test]
fn options_are_accepted_after_the_fields_as_in_redis_8() {
    const ONLY_ONE: &str = "ERR Only one of EX, PX, EXAT, PXAT or PERSIST arguments can be specified";
    let cases = [
        ("HEXPIRE h 3600 FIELDS 1 a NX", "1", "1 -1"),
        ("HPEXPIRE h 3600000 FIELDS 2 a b xx", "0 0", "-1 -1"),
        ("HEXPIRE h 3600 FIELDS 2 a NX", "1 -2", "1 -1"),
        ("HEXPIRE h 3600 LT FIELDS 1 a LT", "1", "1 -1"),
        ("HEXPIRE h 3600 NX FIELDS 1 a XX", "ERR Multiple condition flags specified", "-1 -1"),
        ("HGETEX h EX 0 FIELDS 2 a a", "1 nil", "-2 -1"),
        ("HGETEX h EX 3600 FIELDS 2 a a", "1 1", "1 -1"),
        ("HGETEX h FIELDS 1 b PX 7200000", "2", "-1 2"),
        ("HGETEX h FIELDS 1 a PERSIST", "1", "-1 -1"),
        ("HGETEX h EX 1 FIELDS 1 a PERSIST", ONLY_ONE, "-1 -1"),
        ("HGETEX h FIELDS 1 a b", "ERR unknown argument: b", "-1 -1"),
        ("HGETEX h FIELDS 1 a KEEPTTL", "ERR unknown argument: KEEPTTL", "-1 -1"),
        ("HGETEX h FIELDS 2 a", "ERR wrong number of arguments", "-1 -1"),
        ("HGETEX h FIELDS 0 a", "ERR invalid number of fields", "-1 -1"),
        ("HGETEX h FIELDS 1 a EX", "ERR missing expire time", "-1 -1"),
        ("HGETEX h FIELDS 1 a FIELDS 1 a", "ERR FIELDS keyword specified multiple times", "-1 -1"),
        ("HGETEX h EX 10 FIELDS", "ERR wrong number of arguments for 'hgetex' command", "-1 -1"),
        ("HGETEX s FIELDS 2 a", "WRONGTYPE Operation against a key holding the wrong kind of value", "-1 -1"),
        ("HSETEX h FIELDS 1 a 5 EX 3600", "1", "1 -1"),
        ("HSETEX h EX 3600 FIELDS 2 a 5 c 6 FXX", "0", "-1 -1"),
        ("HSETEX h FIELDS 1 a 5 FNX EX 3600", "0", "-1 -1"),
        ("HSETEX h FXX FIELDS 1 a 5 FNX", "ERR Only one of FXX or FNX arguments can be specified", "-1 -1"),
        ("HSETEX h FIELDS 1 a 5 b 6", "ERR unknown argument: b", "-1 -1"),
        ("HSETEX h FIELDS 2 a 5 b", "ERR wrong number of arguments", "-1 -1"),
    ];
    expect_on_fresh_hash(&mut Server::start(&["--durability", "none"]).client(), &cases);
    if let Some(redis) = Redis::named_by("CORERING_TEST_REDIS_8", &[]) {
        expect_on_fresh_hash(&mut redis.client(), &cases);
    }
}

#[test]
fn conditions_and_errors_are_those_of_redis_7_4() {
    const COUNT_DIFFERS: &str = "ERR The `numfields` parameter must match the number of arguments";
    const NO_FIELDS: &str = "ERR Mandatory argument FIELDS is missing or not at the right position";
    let cases = [
        ("HEXPIRE h 0 FIELDS 2 a a", "2 -2", "-2 -1"),
        ("HEXPIRE h 0 GT FIELDS 1 a", "0", "-1 -1"),
        ("HEXPIRE h 3600 LT FIELDS 2 a a", "1 0", "1 -1"),
        ("HEXPIRE h 3600 FIELDS 1 a b", COUNT_DIFFERS, "-1 -1"),
        ("HEXPIRE h 3600 NX FIELDS 1", COUNT_DIFFERS, "-1 -1"),
        ("HEXPIRE h 3600 NX XX FIELDS 1 a", NO_FIELDS, "-1 -1"),
        ("HPEXPIREAT h 70368744177664 FIELDS 1 a", "ERR invalid expire time in 'hpexpireat' command", "-1 -1"),
        ("HEXPIRE none 1 FIELDS 2 a", COUNT_DIFFERS, "-1 -1"),
        ("HTTL h FIELDS 1 a b", COUNT_DIFFERS, "-1 -1"),
        ("HPERSIST h FIELDS 1 a NX", COUNT_DIFFERS, "-1 -1"),
        ("HPERSIST h X 1 a", NO_FIELDS, "-1 -1"),
    ];
    expect_on_fresh_hash(&mut Server::start(&["--durability", "none"]).client(), &cases);
    if let Some(redis) = Redis::start(&[]).filter(|redis| redis.since("7.4", "hash field expiry")) {
        expect_on_fresh_hash(&mut redis.client(), &cases);
    }
}

#[test]
fn fields_that_expire_together_are_invisible_and_removed_in_small_batches() {
    const FIELDS: usize = 10_000;
    let server = Server::start(&["--durability", "none", "--notify-keyspace-events", "Kh"]);
    let (mut client, mut listener) = (server.client(), server.client());
    client.cmd("HSET h stays 1");
    listener.cmd("SUBSCRIBE __keyspace@0__:h");
    let pairs: String = (0..FIELDS).map(|nth| format!(" f{nth:04} 5")).collect();
    // If the TTL has already passed when the command runs, the command deletes the fields itself.
    // Retry with a longer TTL then.
    let has_expiry = |ms: &u32| {
        assert_eq!(client.integer(&format!("HSETEX h PX {ms} FIELDS {FIELDS}{pairs}")), 1);
        let mut event = || flat(&listener.reply().unwrap());
        event().ends_with("hset") && event().ends_with("hexpire")
    };
    assert!([200, 2000, 20_000].iter().any(has_expiry));
    until("they have expired", || client.integer("HEXISTS h f9999") == 0);
    // These fields are the last to be removed.
    expect(
        &mut client,
        &[
            ("HLEN h", "1"),
            ("HMGET h f9999 stays", "nil 1"),
            ("HSETNX h f9999 a", "1"),
            ("HINCRBY h f9998 2", "2"),
            ("HINCRBYFLOAT h f9997 0.5", "0.5"),
            ("HSET h f9996 b", "1"),
            ("HDEL h f9995", "0"),
            ("HPERSIST h FIELDS 1 f9994", "-2"),
            ("HEXPIRE h 100 FIELDS 1 f9993", "-2"),
            ("HGETDEL h FIELDS 1 f9992", "nil"),
            ("HGETEX h PERSIST FIELDS 1 f9991", "nil"),
            ("HSETEX h FXX FIELDS 1 f9990 c", "0"),
            ("HSETEX h KEEPTTL FIELDS 1 f9989 d", "1"),
            ("HTTL h FIELDS 3 f9998 f9989 f9988", "-1 -1 -2"),
            ("HSTRLEN h f9987", "0"),
            ("HKEYS h", "f9989 f9996 f9997 f9998 f9999 stays"),
            ("HLEN h", "6"),
        ],
    );
    // Each batch publishes one event. With fewer batches this times out.
    let events = std::iter::repeat_with(|| flat(&listener.reply().expect("another batch of fields is removed")));
    assert_eq!(events.filter(|event| event.ends_with("hexpired")).take(FIELDS / 256).count(), FIELDS / 256);
}

#[test]
fn a_hash_whose_fields_have_all_expired_has_no_dump() {
    let server = Server::start(&["--durability", "none"]);
    let mut client = server.client();
    client.cmd("HSETEX h PX 5 FIELDS 1 a 1");
    until("it has expired", || client.integer("HLEN h") == 0);
    assert_eq!(client.cmd("DUMP h"), Value::Null);
}
