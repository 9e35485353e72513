//! Fuzzes `engine/src/replication/format/health.rs`: health reports between replicas.

use corering_engine::replication::format::health::HealthReport;

use crate::{round_trip, seal};

pub fn check(input: &[u8]) {
    check_with(input, |value| value);
}

/// Planted bug: swaps two fields.
pub fn planted(input: &[u8]) {
    check_with(input, |report| HealthReport { headroom: report.resume, resume: report.headroom, ..report });
}

fn check_with(input: &[u8], alter: fn(HealthReport) -> HealthReport) {
    let decode = |bytes: &[u8]| HealthReport::decode(bytes).map(alter);
    round_trip::check(&seal::with_magic_and_crc(b"", input), decode, |report| report.encode().to_vec());
}
