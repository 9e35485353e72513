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
//! Encryption follows compression and adds 256 to `codec`. The bytes after the header are then an
//! envelope, whose context is the header from `len` on. An encrypted block cannot be read in place,
//! so it counts as compressed even if its codec is 256 alone.
//!
//! Guards: no byte reaches a decompressor before its checksum is verified, and no header can make a
//! reader allocate more than [`DECOMPRESSED_MAX`] or the stored length.

use std::ops::Range;
use std::sync::Arc;

use corering_base::options::Compression;
use corering_runtime::cipher::{Decryptor, Encryptor, Purpose, TRAILER_LEN};
use lz4::block::CompressionMode;

use super::block::{self, BlockId, BlockRef, HEADER_LEN, LEN};
use super::damage::Damage;
use super::encrypted_record::NOT_AUTHENTIC;
use super::le::u32_at;

const CODEC: Range<usize> = block::FLAGS;
const DECOMPRESSED_LEN: Range<usize> = block::ZERO;

const LZ4: u32 = 1;
const ZSTD: u32 = 2;
const ENCRYPTED: u32 = 256;
/// The library's own default.
const ZSTD_LEVEL: i32 = 3;

/// A longer block is never compressed. It holds one large value, which is read in place.
pub const DECOMPRESSED_MAX: usize = 512 << 10;
/// Compression must save `1 / SAVED_MIN` of a block, because a compressed block that is read is in
/// memory twice.
const SAVED_MIN: usize = 4;
/// While blocks compress poorly, more and more are skipped between attempts, up to this number.
const SKIPPED_MAX: u32 = 16;

/// Accelerated LZ4 passes over random bytes two to three times as fast, but misses short matches.
const LZ4_ACCELERATED: CompressionMode = CompressionMode::FAST(4);
/// It is used while it makes a sampled block at most 1/n longer.
const ACCELERATION_LOSS_DIVISOR: usize = 64;
/// Blocks between two samples.
const SAMPLE_INTERVAL: u32 = 64;

/// Whether the header at the start of `bytes` marks the block as compressed.
#[inline]
pub fn is_compressed(bytes: &[u8]) -> bool {
    u32_at(bytes, CODEC).is_some_and(|codec| codec != 0)
}

/// Encrypts a finished block, compressed or not, and writes its checksum.
pub fn encrypt_block(block: &mut Vec<u8>, encryptor: &mut Encryptor) {
    let (codec, len) = (u32_at(block, CODEC).expect("a block has a header"), block.len() + TRAILER_LEN);
    block.resize(len, 0);
    block[LEN].copy_from_slice(&(len as u32).to_le_bytes());
    block[CODEC].copy_from_slice(&(codec | ENCRYPTED).to_le_bytes());
    let (header, body) = block.split_at_mut(HEADER_LEN);
    encryptor.encrypt_in_place(Purpose::Block, &header[LEN.start..], body);
    block::seal(block);
}

/// Compresses the blocks of one table.
pub struct BlockCompressor {
    compression: Compression,
    /// Created on first use.
    zstd: Option<zstd_safe::CCtx<'static>>,
    out: Vec<u8>,
    /// Consecutive attempts that saved too little.
    failures: u32,
    /// Number of upcoming blocks to skip.
    to_skip: u32,
    lz4: Lz4Compressor,
}

impl BlockCompressor {
    pub fn new(compression: Compression) -> BlockCompressor {
        BlockCompressor {
            compression,
            zstd: None,
            out: Vec::new(),
            failures: 0,
            to_skip: 0,
            lz4: Lz4Compressor::default(),
        }
    }

    /// Compresses a finished block, if that saves enough.
    pub fn compress_block(&mut self, uncompressed: &[u8]) -> Option<&[u8]> {
        if self.to_skip > 0 || uncompressed.len() > DECOMPRESSED_MAX {
            self.to_skip = self.to_skip.saturating_sub(1);
            return None;
        }
        let (codec, len) = self.compress(&uncompressed[HEADER_LEN..])?;
        if HEADER_LEN + len > uncompressed.len() - uncompressed.len() / SAVED_MIN {
            self.to_skip = self.failures;
            self.failures = SKIPPED_MAX.min(self.failures + 1);
            return None;
        }
        self.failures = 0;
        let out = &mut self.out[..HEADER_LEN + len];
        out[..HEADER_LEN].copy_from_slice(&uncompressed[..HEADER_LEN]);
        out[LEN].copy_from_slice(&((HEADER_LEN + len) as u32).to_le_bytes());
        out[CODEC].copy_from_slice(&codec.to_le_bytes());
        out[DECOMPRESSED_LEN].copy_from_slice(&(uncompressed.len() as u32).to_le_bytes());
        block::seal(out);
        Some(out)
    }

    /// Compresses into `out`, leaving space for a header. Returns the codec and the length.
    fn compress(&mut self, body: &[u8]) -> Option<(u32, usize)> {
        let len_max = lz4::block::compress_bound(body.len()).ok()?.max(zstd_safe::compress_bound(body.len()));
        self.out.resize(self.out.len().max(HEADER_LEN + len_max), 0);
        let out = &mut self.out[HEADER_LEN..];
        match self.compression {
            Compression::None => None,
            Compression::Lz4 => Some((LZ4, self.lz4.compress(body, out)?)),
            Compression::Zstd => Some((ZSTD, self.zstd.get_or_insert_default().compress(out, body, ZSTD_LEVEL).ok()?)),
        }
    }
}

#[derive(Default)]
struct Lz4Compressor {
    is_accelerated: bool,
    until_sample: u32,
}

impl Lz4Compressor {
    fn compress(&mut self, body: &[u8], out: &mut [u8]) -> Option<usize> {
        let mut compress = |is_accelerated: bool| {
            lz4::block::compress_to_buffer(body, is_accelerated.then_some(LZ4_ACCELERATED), false, out).ok()
        };
        if let Some(left) = self.until_sample.checked_sub(1) {
            self.until_sample = left;
            return compress(self.is_accelerated);
        }
        let (accelerated, len) = (compress(true)?, compress(false)?);
        // A block without matches says nothing about the others.
        let is_accelerated = len < body.len() && accelerated <= len + len / ACCELERATION_LOSS_DIVISOR;
        *self = Lz4Compressor { is_accelerated, until_sample: SAMPLE_INTERVAL };
        Some(len)
    }
}

/// A compressed block whose frame and checksum are verified.
pub struct CompressedBlock<'a> {
    bytes: &'a [u8],
    codec: u32,
    decompressed_len: usize,
}

impl<'a> CompressedBlock<'a> {
    /// `bytes` starts with the block and may extend past it; `len` comes from the index.
    pub fn open(bytes: &'a [u8], len: u32, id: BlockId) -> Result<CompressedBlock<'a>, Damage> {
        let (_, codec, decompressed_len) = block::check_frame(bytes, len, id)?;
        let Some(bytes) = bytes.get(..len as usize).filter(|bytes| bytes.len() >= HEADER_LEN) else {
            return Err(Damage::new(LEN.start, format!("block {}: {len} bytes of {}", id.number, bytes.len())));
        };
        block::verify_crc(bytes)?;
        if codec == ENCRYPTED && bytes.len() >= HEADER_LEN + TRAILER_LEN {
            return Ok(CompressedBlock { bytes, codec, decompressed_len: bytes.len() - TRAILER_LEN });
        }
        let decompressed_len = decompressed_len as usize;
        if !(HEADER_LEN..=DECOMPRESSED_MAX).contains(&decompressed_len) {
            return Err(Damage::new(
                DECOMPRESSED_LEN.start,
                format!("block {}: invalid decompressed length {decompressed_len}", id.number),
            ));
        }
        Ok(CompressedBlock { bytes, codec, decompressed_len })
    }

    pub fn decompress(&self) -> Result<DecompressedBlock, Damage> {
        self.decode(None)
    }

    /// Decrypts and decompresses the block. With a decryptor, a block that is not encrypted is damage.
    pub fn decode(&self, decryptor: Option<&Decryptor>) -> Result<DecompressedBlock, Damage> {
        let mut bytes: Arc<[u8]> = std::iter::repeat_n(0, self.decompressed_len).collect();
        let (head, body) = Arc::get_mut(&mut bytes).expect("the buffer is not shared yet").split_at_mut(HEADER_LEN);
        let (own_head, stored) = self.bytes.split_at(HEADER_LEN);
        head.copy_from_slice(own_head);
        let (context, not_authentic) = (&own_head[LEN.start..], || Damage::new(HEADER_LEN, NOT_AUTHENTIC));
        let len = match decryptor {
            None => decompress_into(self.codec, stored, body)?,
            Some(decryptor) if self.codec == ENCRYPTED => {
                decryptor.decrypt_into(Purpose::Block, context, stored, body).ok_or_else(not_authentic)?;
                Some(body.len())
            }
            Some(decryptor) => {
                let compressed = decryptor.decrypt(Purpose::Block, context, stored).ok_or_else(not_authentic)?;
                decompress_into(self.codec ^ ENCRYPTED, &compressed, body)?
            }
        };
        if len != Some(body.len()) || BlockRef::reopen_from_header(&bytes).is_none() {
            return Err(Damage::new(
                HEADER_LEN,
                format!("the data does not decompress to a block of {} bytes", bytes.len()),
            ));
        }
        Ok(DecompressedBlock(bytes))
    }
}

/// Returns the decompressed length, or `None` if the data is invalid.
fn decompress_into(codec: u32, compressed: &[u8], out: &mut [u8]) -> Result<Option<usize>, Damage> {
    match codec {
        LZ4 => Ok(lz4_flex::block::decompress_into(compressed, out).ok()),
        ZSTD => Ok(zstd_safe::decompress(out, compressed).ok()),
        other => Err(Damage::new(CODEC.start, format!("unknown codec {other}; a newer version wrote it"))),
    }
}

/// A decompressed block, in memory that clones share and that never moves.
#[derive(Clone)]
pub struct DecompressedBlock(Arc<[u8]>);

impl DecompressedBlock {
    /// Copies a block that is not compressed.
    pub fn copy_of(block: BlockRef<'_>) -> DecompressedBlock {
        DecompressedBlock(block.bytes().into())
    }

    /// Takes the bytes of a block that is not compressed, and was verified.
    pub fn from_verified(bytes: Arc<[u8]>) -> DecompressedBlock {
        DecompressedBlock(bytes)
    }

    #[inline]
    pub fn block(&self) -> BlockRef<'_> {
        BlockRef::reopen_from_header(&self.0).expect("the block was validated during decompression")
    }

    /// The raw bytes, without reading them.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// A verified block, either borrowed or decompressed.
pub enum VerifiedBlock<'a> {
    InPlace(BlockRef<'a>),
    Owned(DecompressedBlock),
}

impl<'a> VerifiedBlock<'a> {
    /// Verifies the frame and checksum of the block at the start of `bytes`, and decompresses it if
    /// needed.
    pub fn open(bytes: &'a [u8], len: u32, id: BlockId) -> Result<VerifiedBlock<'a>, Damage> {
        VerifiedBlock::open_with(bytes, len, id, None)
    }

    /// Like [`VerifiedBlock::open`], for a table that may be encrypted.
    pub fn open_with(
        bytes: &'a [u8],
        len: u32,
        id: BlockId,
        decryptor: Option<&Decryptor>,
    ) -> Result<VerifiedBlock<'a>, Damage> {
        if is_compressed(bytes) || decryptor.is_some() {
            return CompressedBlock::open(bytes, len, id)?.decode(decryptor).map(VerifiedBlock::Owned);
        }
        let block = BlockRef::open(bytes, len, id)?;
        block.verify_crc().map(|()| VerifiedBlock::InPlace(block))
    }

    #[inline]
    pub fn block(&self) -> BlockRef<'_> {
        match self {
            VerifiedBlock::InPlace(block) => *block,
            VerifiedBlock::Owned(decompressed) => decompressed.block(),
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
        VerifiedBlock::open(stored, stored.len() as u32, ID).map(|opened| opened.block().bytes()[HEADER_LEN..].to_vec())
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
    fn lz4_is_accelerated_only_while_that_costs_little_space() {
        let mut rng = Rng::stream(0, "blocks");
        let mut random = |len: usize| Vec::from_iter((0..len).map(|_| rng.below(256) as u8));
        let words = Vec::from_iter((0..256).map(|_| random(5)));
        let text = Vec::from_iter(random(4_000).into_iter().flat_map(|word| words[usize::from(word)].clone()));
        let records = Vec::from_iter((0..200).flat_map(|_| {
            [random(64), b"The same text follows the random bytes of every record, in full.".to_vec()].concat()
        }));
        let (mut lz4, mut out) = (Lz4Compressor::default(), vec![0; 1 << 16]);
        for (body, is_accelerated) in [(&records, true), (&text, false), (&records, true), (&random(4_000), false)] {
            for _ in 0..=SAMPLE_INTERVAL {
                let len = lz4.compress(body, &mut out).unwrap();
                assert_eq!(lz4_flex::block::decompress(&out[..len], body.len()).unwrap(), *body);
                assert_eq!(lz4.is_accelerated, is_accelerated);
            }
        }
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let plain = plain(&b"text ".repeat(200));
        for compression in CODECS {
            let compressed = BlockCompressor::new(compression).compress_block(&plain).unwrap().to_vec();
            assert_eq!(body(&compressed).unwrap(), plain[HEADER_LEN..]);
            for bit in 0..compressed.len() * 8 {
                let mut flipped = compressed.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                assert!(body(&flipped).is_err(), "{compression}, bit {bit}");
            }
        }
    }

    #[test]
    fn noise_stays_uncompressed_and_compression_resumes_for_text() {
        let mut rng = Rng::new(1);
        let noise = plain(&(0..3000).map(|_| rng.index(256) as u8).collect::<Vec<_>>());
        let text = plain(&[b'a'; 3000]);
        assert!(BlockCompressor::new(Compression::None).compress_block(&text).is_none());
        for mut compressor in CODECS.map(BlockCompressor::new) {
            assert!((0..500).all(|_| compressor.compress_block(&noise).is_none()));
            assert!((0..100).filter(|_| compressor.compress_block(&text).is_none()).count() <= SKIPPED_MAX as usize);
        }
    }

    proptest! {
        #[test]
        fn corrupt_bytes_with_a_valid_checksum_use_bounded_memory(codec in 0..2_usize, at: usize, byte: u8) {
            let mut compressed = BlockCompressor::new(CODECS[codec]).compress_block(&plain(&b"text ".repeat(200))).unwrap().to_vec();
            let at = at % compressed.len();
            compressed[at] = byte;
            block::seal(&mut compressed);
            prop_assert!(body(&compressed).map_or(true, |body| body.len() <= DECOMPRESSED_MAX));
        }
    }
}
