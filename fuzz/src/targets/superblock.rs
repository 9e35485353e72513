//! Fuzzes `engine/format/src/superblock.rs`: the database's root record.

use corering_engine::format::superblock::{BadSuperblock, Superblock};

use crate::{memory, seal};

const LEN: usize = 96;
const RESERVED_AT: usize = 64;
const SET_BACKS_AT: usize = 112;
const PAIR_LEN: usize = 16;
const PADDED_LEN: usize = 144;

type Decode = fn(&[u8]) -> Result<Superblock, BadSuperblock>;

pub fn check(input: &[u8]) {
    check_with(input, Superblock::decode);
}

/// Planted bug: ignores reserved bytes, which a newer version may use.
pub fn planted(input: &[u8]) {
    check_with(input, |bytes| {
        let mut bytes = bytes.to_vec();
        bytes.iter_mut().skip(RESERVED_AT).for_each(|byte| *byte = 0);
        Superblock::decode(&bytes)
    });
}

fn check_with(input: &[u8], decode: Decode) {
    read(input, decode);
    let mut bytes = input.to_vec();
    bytes.resize(LEN, 0);
    read(&bytes, decode);
    seal::put(&mut bytes, 0, &1u16.to_le_bytes());
    read(&bytes, decode);
}

fn read(bytes: &[u8], decode: Decode) {
    if let Ok(superblock) = memory::at_most(memory::ERROR_TEXT, "a superblock", || decode(bytes)) {
        // A set-back without a time is padding.
        let (fixed, pairs) = bytes.split_at(SET_BACKS_AT.min(bytes.len()));
        let mut expected = fixed.to_vec();
        expected.extend(pairs.chunks(PAIR_LEN).filter(|pair| pair[8..] != [0; 8]).flatten());
        expected.resize(expected.len().max(PADDED_LEN).min(bytes.len()), 0);
        assert_eq!(superblock.encode(), expected);
        assert!(superblock.shards > 0 && superblock.vnodes > 0, "a ring has nodes");
    }
}
