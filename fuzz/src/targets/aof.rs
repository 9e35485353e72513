//! Fuzzes `corering_rdb::aof`: append-only files and their manifests.

use std::io::Read;

use corering_rdb::Input;
use corering_rdb::aof::{Commands, parse_manifest};
use corering_resp::{Protocol, Reply};

use super::rdb_file::Trickle;
use crate::memory;

pub fn check(input: &[u8]) {
    check_with(input, |arg| arg);
}

/// Planted bug: trims the arguments.
pub fn planted(input: &[u8]) {
    check_with(input, <[u8]>::trim_ascii);
}

fn read(source: impl Read) -> (Commands, String) {
    let (mut input, mut commands) = (Input::new(source), Commands::default());
    loop {
        if let Err(error) = commands.read(&mut input) {
            return (commands, error.to_string());
        }
    }
}

fn check_with(input: &[u8], alter: fn(&[u8]) -> &[u8]) {
    let bound = (1 << 20) + 64 * input.len();
    let names = memory::at_most(bound, "a manifest", || parse_manifest(input));
    assert!(names.iter().flatten().all(|name| !name.contains(&b'/')));
    let whole = memory::at_most(bound, "commands", || read(input));
    assert_eq!(format!("{whole:?}"), format!("{:?}", read(Trickle(input))));
    for (offset, request) in whole.0.iter() {
        let mut bytes = Vec::new();
        let mut encoder = Reply::new(&mut bytes, Protocol::Resp2);
        encoder.array(request.len());
        request.iter().for_each(|arg| encoder.bulk(alter(arg)));
        assert!(input[offset as usize..].starts_with(&bytes));
    }
}
