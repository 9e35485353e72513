//! Fuzzes `format/compressed.rs`: compressed blocks with arbitrary bytes behind a valid header.

use corering_engine::Compression;
use corering_engine::format::block::BlockId;
use corering_engine::format::packed::{Packed, Packer, UNPACKED_MAX};

use crate::{memory, seal};

const ID: BlockId = BlockId { db_id: 0, table_id: 0, number: 0 };
const HEADER_LEN: usize = 40;

pub fn check(input: &[u8]) {
    agree(input, |_| ());
}

/// Planted bug: changes the last byte of a block.
pub fn planted(input: &[u8]) {
    agree(input, |block| block.last_mut().into_iter().for_each(|byte| *byte ^= 1));
}

fn unpack(bytes: &[u8], alter: fn(&mut [u8])) -> Option<Vec<u8>> {
    let unpacked = || Packed::open(bytes, bytes.len() as u32, ID).and_then(|packed| packed.unpack());
    let unpacked = memory::at_most(UNPACKED_MAX + memory::TEXT, "a block", unpacked).ok()?;
    let block = unpacked.block();
    (0..=block.count()).for_each(|index| _ = block.entry(index));
    let mut plain = unpacked.bytes().to_vec();
    alter(&mut plain);
    Some(plain)
}

fn agree(input: &[u8], alter: fn(&mut [u8])) {
    let mut bytes = input.to_vec();
    seal::put(&mut bytes, 4, &(input.len() as u32).to_le_bytes());
    seal::put(&mut bytes, 8, &[0; 20]);
    let Some(plain) = unpack(&seal::whole(b"", &bytes), alter) else { return };
    for compression in [Compression::Lz4, Compression::Zstd] {
        if let Some(packed) = Packer::new(compression).pack(&plain) {
            assert_eq!(unpack(packed, alter).expect("the block was just compressed")[HEADER_LEN..], plain[HEADER_LEN..]);
        }
    }
}
