//! Fuzzes `format/backup.rs`: the root record of a backup.

use corering_engine::format::image::Image;

use crate::{round_trip, seal};

pub fn check(input: &[u8]) {
    agree(input, |value| value);
}

/// Planted bug: flips a bit of the time.
pub fn planted(input: &[u8]) {
    agree(input, |image| Image { wall_ms: image.wall_ms ^ 1, ..image });
}

fn agree(input: &[u8], alter: fn(Image) -> Image) {
    let decode = |bytes: &[u8]| Image::decode(bytes).ok().map(alter);
    round_trip::check(&seal::whole(b"CRimage\n", input), decode, |image| image.encode().expect("it was decoded"));
}
