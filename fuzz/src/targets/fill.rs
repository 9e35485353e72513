//! Fuzzes `format/snapshot_wire.rs`: the messages of a snapshot transfer.

use corering_engine::replication::format::fill::{Answer, Plan, Request};

use crate::round_trip;

pub fn check(input: &[u8]) {
    agree(input, |value| value);
}

/// Planted bug: flips a bit of a table's ID.
pub fn planted(input: &[u8]) {
    agree(input, |request| match request {
        Request::Table { shard, id } => Request::Table { shard, id: id ^ 1 },
        other => other,
    });
}

fn agree(input: &[u8], alter: fn(Request) -> Request) {
    round_trip::check(input, |bytes| Request::decode(bytes).ok().map(alter), Request::encode);
    round_trip::check(input, |bytes| Answer::decode(bytes).ok(), Answer::encode);
    round_trip::check(input, |bytes| Plan::decode(bytes).ok(), |plan| plan.encode().expect("it was decoded"));
}
