//! Number formats that Redis accepts, OBJECT ENCODING, and commands with very many arguments.

use corering_resp::Value;

use crate::common::Server;

#[test]
fn numbers_are_parsed_and_formatted_as_in_redis() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    assert_eq!(client.integer("ZADD z 0x10 hex 20190509102112650 long -0 zero"), 3);
    for (member, score) in [("hex", "16"), ("long", "20190509102112648"), ("zero", "0")] {
        assert_eq!(client.text(&format!("ZSCORE z {member}")), score);
    }
    // A bound without digits is 0, and a leading space is skipped.
    for (min, members) in [("", 3), (" 16", 2), ("(", 2)] {
        assert_eq!(client.call(&["ZCOUNT", "z", min, "1e400"]), Value::Integer(members), "{min:?}");
    }
    assert_eq!(client.text("ZRANGE z 0 1 BYSCORE BYSCORE"), "ERR syntax error");
    assert_eq!(client.text("ZINTERCARD 0 z"), "ERR at least 1 input key is needed for 'zintercard' command");
    // The string grows although the increment overflows.
    assert_eq!(client.cmd("BITFIELD bits OVERFLOW FAIL INCRBY u8 0 -1"), Value::Array(vec![Value::Null]));
    assert_eq!(client.integer("STRLEN bits"), 1);
}

#[test]
fn object_encoding_matches_redis() {
    let server = Server::start(&["--shards", "2", "--durability", "none"]);
    let mut client = server.client();
    let long = "x".repeat(70);
    for (command, key, encoding) in [
        ("HSET short f v".to_owned(), "short", "listpack"),
        (format!("HSET long f {long}"), "long", "hashtable"),
        (format!("ZADD zlong 1 {long}"), "zlong", "skiplist"),
        (format!("SADD ints {}", (0..200).map(|n| n.to_string()).collect::<Vec<_>>().join(" ")), "ints", "intset"),
        ("SADD words a b".to_owned(), "words", "listpack"),
        (format!("SADD slong {long}"), "slong", "hashtable"),
    ] {
        assert!(client.integer(&command) > 0);
        assert_eq!(client.text(&format!("OBJECT ENCODING {key}")), encoding, "{key}");
    }
}

#[test]
fn a_command_may_have_more_than_a_million_arguments() {
    let server = Server::start(&["--shards", "2", "--durability", "none"]);
    let mut client = server.client();
    const MEMBERS: usize = 1_100_000;
    let words: Vec<Vec<u8>> =
        [b"SADD".to_vec(), b"s".to_vec()].into_iter().chain((0..MEMBERS).map(|n| n.to_string().into_bytes())).collect();
    assert_eq!(client.call(&words), Value::Integer(MEMBERS as i64));
    assert_eq!(client.integer("SCARD s"), MEMBERS as i64);
}
