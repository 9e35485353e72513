//! The bytes of the protocol, and what becomes of damaged ones.

use corering_connect::protocol::{Header, ReplyFrame, Request, Source};
use corering_connect::status::corering_status::*;
use corering_engine::wire::Wire;
use corering_engine::{Keyspace, WriteOptions};

use crate::proxy::{Fault, Proxy};

#[test]
fn a_request_and_a_reply_have_golden_bytes() {
    let header = Header { id: 1, wait_ms: 2, lane: 3, repeat_age_ms: None, is_pipelined: true };
    assert_eq!(header.to_wire(), b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\0\x01");
    let get = Request::Get { source: Source::Latest, keyspace: Keyspace(5), key: b"k" };
    assert_eq!(get.to_wire(), b"\x0a\0\x05\0\x01\0\0\0k");
    let mut reply = Vec::new();
    ReplyFrame { id: 1, wall_ms: 2, result: Ok(b"r") }.write(&mut reply);
    assert_eq!(reply, b"\x16\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\0\x01\0\0\0r");
}

#[test]
fn a_damaged_reply_is_an_error_or_is_fetched_again() {
    Proxy::run(|proxy, db| {
        let mut errors = Vec::new();
        // Each byte up to the tag of the result.
        for at in 0..26 {
            proxy.inject(Fault::Damage(at), 0);
            match db.incr(Keyspace::DEFAULT, b"n", 1, WriteOptions::default()).wait() {
                Ok(number) => assert_eq!(number, at as i64 + 1),
                Err(error) => errors.push((at, error.status)),
            }
            db.sync().wait().unwrap();
        }
        assert_eq!(errors, [3, 20, 21, 22, 23, 24, 25].map(|at| (at, CORERING_ERROR_OUTCOME_UNKNOWN)));
        proxy.inject(Fault::Damage(3), 0);
        assert_eq!(db.get(Keyspace::DEFAULT, b"n").unwrap_err().status, CORERING_ERROR_PROTOCOL);
        assert_eq!(db.get(Keyspace::DEFAULT, b"n").unwrap().unwrap().bytes, b"26");
    });
}

#[test]
fn the_engines_own_keyspaces_are_refused() {
    Proxy::run(|_, db| {
        assert_eq!(db.get(Keyspace::FIRST_INTERNAL, b"").unwrap_err().status, CORERING_ERROR_INVALID_ARGUMENT);
        let numbers: Vec<_> = (0..256).map(|name| db.keyspace(name.to_string()).wait().unwrap()).collect();
        assert_eq!(numbers[253..], [0xfe02, 0xfdff, 0xfdfe].map(Keyspace));
    });
}
