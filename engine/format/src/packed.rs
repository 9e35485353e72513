//! A compressed block: a data block (`block.rs`) whose bytes after the header are compressed.
//!
//! ```text
//!  0     4     8       16         24       28      32      36        40
//!  | crc | len | db id | table id | number | count | codec | raw len | compressed bytes …
//! ```
//!
//! `crc` and `len` describe the stored bytes. `codec` is 1 for an LZ4 block and 2 for a Zstandard
//! frame. `raw len` is the decompressed length, including the header.
//!
//! Guards: no byte reaches a decompressor before its checksum is verified, and no header can make a
//! reader allocate more than [`DECOMPRESSED_MAX`].

use std::ops::Range;
use std::sync::Arc;

use corering_base::options::Compression;

use super::block::{self, BlockId, BlockRef, HEADER_LEN, LEN};
use super::damage::Damage;
use super::le::u32_at;

const CODEC: Range<usize> = block::FLAGS;
const UNPACKED_LEN: Range<usize> = block::ZERO;

const LZ4: u32 = 1;
const ZSTD: u32 = 2;
/// The library's own default.
const ZSTD_LEVEL: i32 = 3;

/// A longer block is never compressed. It holds one large value, which is read in place.
pub const UNPACKED_MAX: usize = 512 << 10;
/// Compression must save `1 / SAVED_MIN` of a block, because a compressed block that is read is in
/// memory twice.
const SAVED_MIN: usize = 4;
/// While blocks compress poorly, more and more are skipped between attempts, up to this number.
const UNTRIED_MAX: u32 = 16;

/// Whether the header at the start of `bytes` marks the block as compressed.
#[inline]
pub fn is_packed(bytes: &[u8]) -> bool {
    u32_at(bytes, CODEC).is_some_and(|codec| codec != 0)
}

/// Compresses the blocks of one table.
pub struct Packer {
    compression: Compression,
    /// Created on first use.
    zstd: Option<zstd_safe::CCtx<'static>>,
    out: Vec<u8>,
    /// Consecutive attempts that saved too little.
    failures: u32,
    /// Number of upcoming blocks to skip.
    untried: u32,
}

impl Packer {
    pub fn new(compression: Compression) -> Packer {
        Packer { compression, zstd: None, out: Vec::new(), failures: 0, untried: 0 }
    }

    /// Compresses a finished block, if that saves enough.
    pub fn pack(&mut self, plain: &[u8]) -> Option<&[u8]> {
        if self.untried > 0 || plain.len() > UNPACKED_MAX {
            self.untried = self.untried.saturating_sub(1);
            return None;
        }
        let (codec, len) = self.compress(&plain[HEADER_LEN..])?;
        if HEADER_LEN + len > plain.len() - plain.len() / SAVED_MIN {
            self.untried = self.failures;
            self.failures = UNTRIED_MAX.min(self.failures + 1);
            return None;
        }
        self.failures = 0;
        let out = &mut self.out[..HEADER_LEN + len];
        out[..HEADER_LEN].copy_from_slice(&plain[..HEADER_LEN]);
        out[LEN].copy_from_slice(&((HEADER_LEN + len) as u32).to_le_bytes());
        out[CODEC].copy_from_slice(&codec.to_le_bytes());
        out[UNPACKED_LEN].copy_from_slice(&(plain.len() as u32).to_le_bytes());
        block::seal(out);
        Some(out)
    }

    /// Compresses into `out`, leaving space for a header. Returns the codec and the length.
    fn compress(&mut self, body: &[u8]) -> Option<(u32, usize)> {
        let most = lz4_flex::block::get_maximum_output_size(body.len()).max(zstd_safe::compress_bound(body.len()));
        self.out.resize(self.out.len().max(HEADER_LEN + most), 0);
        let out = &mut self.out[HEADER_LEN..];
        match self.compression {
            Compression::None => None,
            Compression::Lz4 => Some((LZ4, lz4_flex::block::compress_into(body, out).ok()?)),
            Compression::Zstd => Some((ZSTD, self.zstd.get_or_insert_default().compress(out, body, ZSTD_LEVEL).ok()?)),
        }
    }
}

/// A compressed block whose frame and checksum are verified.
pub struct Packed<'a> {
    bytes: &'a [u8],
    codec: u32,
    unpacked_len: usize,
}

impl<'a> Packed<'a> {
    /// `bytes` starts with the block and may extend past it; `len` comes from the index.
    pub fn open(bytes: &'a [u8], len: u32, id: BlockId) -> Result<Packed<'a>, Damage> {
        let (_, codec, unpacked_len) = block::check_frame(bytes, len, id)?;
        let Some(bytes) = bytes.get(..len as usize).filter(|bytes| bytes.len() >= HEADER_LEN) else {
            return Err(Damage::new(LEN.start, format!("block {}: {len} bytes of {}", id.number, bytes.len())));
        };
        block::verify_crc(bytes)?;
        let unpacked_len = unpacked_len as usize;
        if !(HEADER_LEN..=UNPACKED_MAX).contains(&unpacked_len) {
            return Err(Damage::new(UNPACKED_LEN.start, format!("block {}: invalid decompressed length {unpacked_len}", id.number)));
        }
        Ok(Packed { bytes, codec, unpacked_len })
    }

    pub fn unpack(&self) -> Result<Unpacked, Damage> {
        let mut bytes: Arc<[u8]> = std::iter::repeat_n(0, self.unpacked_len).collect();
        let (head, body) = Arc::get_mut(&mut bytes).expect("the buffer is not shared yet").split_at_mut(HEADER_LEN);
        let (own_head, compressed) = self.bytes.split_at(HEADER_LEN);
        head.copy_from_slice(own_head);
        let len = match self.codec {
            LZ4 => lz4_flex::block::decompress_into(compressed, body).ok(),
            ZSTD => zstd_safe::decompress(body, compressed).ok(),
            other => return Err(Damage::new(CODEC.start, format!("unknown codec {other}; a newer version wrote it"))),
        };
        if len != Some(body.len()) || BlockRef::reopen_whole(&bytes).is_none() {
            return Err(Damage::new(HEADER_LEN, format!("the data does not decompress to a block of {} bytes", bytes.len())));
        }
        Ok(Unpacked(bytes))
    }
}

/// A decompressed block, in memory that clones share and that never moves.
#[derive(Clone)]
pub struct Unpacked(Arc<[u8]>);

impl Unpacked {
    #[inline]
    pub fn block(&self) -> BlockRef<'_> {
        BlockRef::reopen_whole(&self.0).expect("the block was validated during decompression")
    }

    /// The raw bytes, without reading them.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// A verified block, either borrowed or decompressed.
pub enum Opened<'a> {
    InPlace(BlockRef<'a>),
    Own(Unpacked),
}

impl<'a> Opened<'a> {
    /// Verifies the frame and checksum of the block at the start of `bytes`, and decompresses it if
    /// needed.
    pub fn of(bytes: &'a [u8], len: u32, id: BlockId) -> Result<Opened<'a>, Damage> {
        if is_packed(bytes) {
            return Packed::open(bytes, len, id)?.unpack().map(Opened::Own);
        }
        let block = BlockRef::open(bytes, len, id)?;
        block.verify_crc().map(|()| Opened::InPlace(block))
    }

    #[inline]
    pub fn block(&self) -> BlockRef<'_> {
        match self {
            Opened::InPlace(block) => *block,
            Opened::Own(unpacked) => unpacked.block(),
        }
    }
}

#[cfg(test)]
mod tests {
    use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind};
    use corering_simulator::Rng;
    use proptest::prelude::*;

    use super::*;
    use crate::block::{BlockBuilder, EntryRef, Op};

    const ID: BlockId = BlockId { db_id: 7, table_id: 8, number: 9 };
    const CODECS: [Compression; 2] = [Compression::Lz4, Compression::Zstd];

    fn plain(value: &[u8]) -> Vec<u8> {
        let op = Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value };
        let mut builder = BlockBuilder::new();
        builder.push(&EntryRef { keyspace: Keyspace(0), key: b"k", ts: CommitTs(5), op }, 3);
        builder.finish(ID).to_vec()
    }

    fn body(stored: &[u8]) -> Result<Vec<u8>, Damage> {
        Opened::of(stored, stored.len() as u32, ID).map(|opened| opened.block().bytes()[HEADER_LEN..].to_vec())
    }

    #[test]
    fn golden_bytes_of_both_codecs() {
        let entry: &[u8] = &[3, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 1, 100, b'k'];
        // 16 literals, 94 times the byte before, 5 literals.
        let lz4 = [&[0xff, 1], entry, b"v", &[1, 0, 75, 0x50], b"vvvvv"].concat();
        // A frame of 115 bytes: 15 raw ones, then one byte 100 times.
        let zstd = [&[0x28, 0xb5, 0x2f, 0xfd, 0x20, 115, 0x78, 0, 0], entry, &[0x23, 3, 0, b'v']].concat();
        for (codec, compressed) in [(1, lz4), (2, zstd)] {
            let words = [0, 40 + compressed.len() as u32, 7, 0, 8, 0, 9, 1, codec, 155];
            let mut stored = [words.map(u32::to_le_bytes).as_flattened(), &compressed].concat();
            block::seal(&mut stored);
            assert_eq!(body(&stored), body(&plain(&[b'v'; 100])), "codec {codec}");
        }
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let plain = plain(&b"text ".repeat(200));
        for compression in CODECS {
            let packed = Packer::new(compression).pack(&plain).unwrap().to_vec();
            assert_eq!(body(&packed).unwrap(), plain[HEADER_LEN..]);
            for bit in 0..packed.len() * 8 {
                let mut flipped = packed.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                assert!(body(&flipped).is_err(), "{compression}, bit {bit}");
            }
        }
    }

    #[test]
    fn noise_is_stored_as_it_is_and_text_behind_it_is_soon_packed_again() {
        let mut rng = Rng::new(1);
        let noise = plain(&(0..3000).map(|_| rng.index(256) as u8).collect::<Vec<_>>());
        let text = plain(&[b'a'; 3000]);
        assert!(Packer::new(Compression::None).pack(&text).is_none());
        for mut packer in CODECS.map(Packer::new) {
            assert!((0..500).all(|_| packer.pack(&noise).is_none()));
            assert!((0..100).filter(|_| packer.pack(&text).is_none()).count() <= UNTRIED_MAX as usize);
        }
    }

    proptest! {
        #[test]
        fn other_bytes_under_a_right_checksum_take_bounded_memory(codec in 0..2_usize, at: usize, byte: u8) {
            let mut packed = Packer::new(CODECS[codec]).pack(&plain(&b"text ".repeat(200))).unwrap().to_vec();
            let at = at % packed.len();
            packed[at] = byte;
            block::seal(&mut packed);
            prop_assert!(body(&packed).map_or(true, |body| body.len() <= UNPACKED_MAX));
        }
    }
}
