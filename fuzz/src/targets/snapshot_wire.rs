//! Fuzzes `engine/src/replication/format/snapshot_wire.rs`: the messages of a snapshot transfer.

use corering_engine::replication::format::snapshot_wire::{SnapshotPlan, SnapshotReply, SnapshotRequest};

use crate::round_trip;

pub fn check(input: &[u8]) {
    check_with(input, |value| value);
}

/// Planted bug: flips a bit of a table's ID.
pub fn planted(input: &[u8]) {
    check_with(input, |request| match request {
        SnapshotRequest::Table { shard, id } => SnapshotRequest::Table { shard, id: id ^ 1 },
        other => other,
    });
}

fn check_with(input: &[u8], alter: fn(SnapshotRequest) -> SnapshotRequest) {
    round_trip::check(input, |bytes| SnapshotRequest::decode(bytes).ok().map(alter), SnapshotRequest::encode);
    round_trip::check(input, |bytes| SnapshotReply::decode(bytes).ok(), SnapshotReply::encode);
    round_trip::check(input, |bytes| SnapshotPlan::decode(bytes).ok(), |plan| plan.encode().expect("it was decoded"));
}
