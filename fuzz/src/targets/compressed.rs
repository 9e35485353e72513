//! Fuzzes `engine/format/src/compressed.rs`: compressed blocks with arbitrary bytes behind a valid
//! header.

use corering_engine::Compression;
use corering_engine::format::block::BlockId;
use corering_engine::format::compressed::{BlockCompressor, CompressedBlock, DECOMPRESSED_MAX};

use crate::{memory, seal};

const ID: BlockId = BlockId { db_id: 0, table_id: 0, number: 0 };
const HEADER_LEN: usize = 40;

pub fn check(input: &[u8]) {
    check_with(input, |_| ());
}

/// Planted bug: changes the last byte of a block.
pub fn planted(input: &[u8]) {
    check_with(input, |block| block.last_mut().into_iter().for_each(|byte| *byte ^= 1));
}

fn decompress(bytes: &[u8], alter: fn(&mut [u8])) -> Option<Vec<u8>> {
    let decompressed =
        || CompressedBlock::open(bytes, bytes.len() as u32, ID).and_then(|compressed| compressed.decompress());
    let decompressed = memory::at_most(DECOMPRESSED_MAX + memory::ERROR_TEXT, "a block", decompressed).ok()?;
    let block = decompressed.block();
    (0..=block.count()).for_each(|index| _ = block.entry(index));
    let mut plain = decompressed.bytes().to_vec();
    alter(&mut plain);
    Some(plain)
}

fn check_with(input: &[u8], alter: fn(&mut [u8])) {
    let mut bytes = input.to_vec();
    seal::put(&mut bytes, 4, &(input.len() as u32).to_le_bytes());
    seal::put(&mut bytes, 8, &[0; 20]);
    let Some(plain) = decompress(&seal::with_magic_and_crc(b"", &bytes), alter) else { return };
    for compression in [Compression::Lz4, Compression::Zstd] {
        if let Some(compressed) = BlockCompressor::new(compression).compress_block(&plain) {
            assert_eq!(
                decompress(compressed, alter).expect("the block was just compressed")[HEADER_LEN..],
                plain[HEADER_LEN..]
            );
        }
    }
}
