//! Fuzzes `format/copy_marker.rs`: the record that detects copies of an open database.

use corering_engine::format::pulse::{PULSE_LEN, PulseAt};

use crate::{round_trip, seal};

pub fn check(input: &[u8]) {
    agree(input, |value| value);
}

/// Planted bug: inverts the flag.
pub fn planted(input: &[u8]) {
    agree(input, |pulse| PulseAt { is_under_way: !pulse.is_under_way, ..pulse });
}

fn agree(input: &[u8], alter: fn(PulseAt) -> PulseAt) {
    let bytes = seal::whole(b"CRpulse1", &input[..input.len().min(PULSE_LEN)]);
    round_trip::check(&bytes, |bytes| PulseAt::decode(bytes).map(alter), |pulse| pulse.encode().to_vec());
}
