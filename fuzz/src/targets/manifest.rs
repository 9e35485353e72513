//! Fuzzes `engine/format/src/manifest.rs`: an accepted manifest equals its re-encoding, and its
//! counts cause no allocation by themselves.

use corering_engine::format::damage::Damage;
use corering_engine::format::manifest::{MANIFEST_VERSION, Manifest, TableMeta};

use crate::{memory, seal};

type Decode = fn(&[u8]) -> Result<Manifest, Damage>;

/// The memory allowed per input byte. A table's fields take twice their encoded size and a run six
/// times. A growing vector holds up to twice its contents, plus its old buffer.
const FACTOR: usize = 32;
const RUNS_AT: usize = 48;

pub fn check(input: &[u8]) {
    check_with(input, Manifest::decode);
}

/// Planted bug: allocates for the number of runs that the header claims.
pub fn planted(input: &[u8]) {
    check_with(input, |bytes| {
        let count = bytes.get(RUNS_AT).copied().unwrap_or_default();
        let runs: Vec<Vec<TableMeta>> = Vec::with_capacity(usize::from(count) << 8);
        std::hint::black_box(&runs);
        Manifest::decode(bytes)
    });
}

fn check_with(input: &[u8], decode: Decode) {
    read(input, decode);
    let mut bytes = input.to_vec();
    for version in 1..=MANIFEST_VERSION as u8 {
        seal::put(&mut bytes, 0, &[version, 0, 0, 0, 0, 0]);
        read(&bytes, decode);
    }
}

/// The encoder chooses the lowest version that suffices. Version 1 has no count of writers.
fn encode_as(manifest: &Manifest, version: u8) -> Vec<u8> {
    let mut bytes = manifest.encode().expect("a decoded manifest is within the size limit");
    if bytes[0] == 1 && version > 1 {
        bytes.extend(0u32.to_le_bytes());
    }
    bytes[0] = bytes[0].max(version);
    bytes
}

fn read(bytes: &[u8], decode: Decode) {
    let decoded = memory::at_most(FACTOR * bytes.len() + memory::ERROR_TEXT, "a manifest", || decode(bytes));
    match decoded {
        Ok(manifest) => assert_eq!(encode_as(&manifest, bytes[0]), bytes),
        Err(damage) => assert!(damage.at <= bytes.len() as u64, "{damage:?} is outside the input"),
    }
}
