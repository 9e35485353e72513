//! Fuzzes `engine/format/src/backup.rs`: the root record of a backup.

use corering_engine::format::backup::BackupRoot;

use crate::{round_trip, seal};

pub fn check(input: &[u8]) {
    check_with(input, |value| value);
}

/// Planted bug: flips a bit of the time.
pub fn planted(input: &[u8]) {
    check_with(input, |root| BackupRoot { wall_ms: root.wall_ms ^ 1, ..root });
}

fn check_with(input: &[u8], alter: fn(BackupRoot) -> BackupRoot) {
    let decode = |bytes: &[u8]| BackupRoot::decode(bytes).ok().map(alter);
    round_trip::check(&seal::with_magic_and_crc(b"CRimage\n", input), decode, |root| {
        root.encode().expect("it was decoded")
    });
}
