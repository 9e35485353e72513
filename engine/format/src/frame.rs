//! A frame: one record in the write-ahead log, with its length and checksum.
//!
//! ```text
//!  0        4        8
//!  | len    | crc    | payload: len bytes ...
//! ```
//!
//! `crc` is the CRC-32 (IEEE) of the frame's LSN, the epoch that wrote it, `len` and the payload.
//! LSN and epoch are not stored, so a frame that is read at another position, or is left over from
//! an earlier use of the same bytes, fails its checksum. This lets recovery scan a log buffer slot
//! whose tail holds older frames.

use std::ops::Range;
use std::sync::LazyLock;

use corering_base::ids::{Epoch, Lsn};

use super::le::fixed_u32;

const LEN: Range<usize> = 0..4;
const CRC: Range<usize> = LEN.end..LEN.end + 4;
pub const FRAME_HEADER_LEN: usize = CRC.end;
const _: () = assert!(FRAME_HEADER_LEN == 8);

/// A new hasher tests the processor's features, which costs a seventh of a small frame's checksum.
static EMPTY_HASHER: LazyLock<crc32fast::Hasher> = LazyLock::new(crc32fast::Hasher::new);

/// Size of a frame with a payload of `payload_len` bytes.
pub fn frame_len(payload_len: usize) -> usize {
    FRAME_HEADER_LEN + payload_len
}

#[inline]
fn checksum(lsn: Lsn, epoch: Epoch, payload: &[u8]) -> u32 {
    let mut salt = [0u8; 20];
    salt[..8].copy_from_slice(&lsn.0.to_le_bytes());
    salt[8..16].copy_from_slice(&epoch.0.to_le_bytes());
    salt[16..].copy_from_slice(&(payload.len() as u32).to_le_bytes());
    let mut hasher = EMPTY_HASHER.clone();
    hasher.update(&salt);
    hasher.update(payload);
    hasher.finalize()
}

/// Writes the header of a frame whose `payload_len` bytes of payload are already at
/// `out[FRAME_HEADER_LEN..]`.
#[inline(always)]
pub fn finish(out: &mut [u8], payload_len: usize, lsn: Lsn, epoch: Epoch) {
    let crc = checksum(lsn, epoch, &out[FRAME_HEADER_LEN..FRAME_HEADER_LEN + payload_len]);
    out[LEN].copy_from_slice(&(payload_len as u32).to_le_bytes());
    out[CRC].copy_from_slice(&crc.to_le_bytes());
}

/// The payload of the frame at the start of `bytes`, if it is complete and its checksum matches.
#[inline]
pub fn decode(bytes: &[u8], lsn: Lsn, epoch: Epoch) -> Option<&[u8]> {
    let payload = decode_unverified(bytes)?;
    (checksum(lsn, epoch, payload) == fixed_u32(bytes, CRC)).then_some(payload)
}

/// Like [`decode`], but skips the checksum. For frames that were verified before.
pub fn decode_unverified(bytes: &[u8]) -> Option<&[u8]> {
    let header = bytes.get(..FRAME_HEADER_LEN)?;
    let len = fixed_u32(header, LEN) as usize;
    // Records are never empty. Rejecting length zero stops the scan at zeroed bytes.
    bytes.get(FRAME_HEADER_LEN..FRAME_HEADER_LEN.checked_add(len)?).filter(|payload| !payload.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framed(payload: &[u8], lsn: u64, epoch: u64) -> Vec<u8> {
        let mut out = vec![0; frame_len(payload.len())];
        out[FRAME_HEADER_LEN..].copy_from_slice(payload);
        finish(&mut out, payload.len(), Lsn(lsn), Epoch(epoch));
        out
    }

    #[test]
    fn golden_bytes_of_a_frame() {
        assert_eq!(framed(b"abc", 64, 1), [3, 0, 0, 0, 0xd1, 0x64, 0x1c, 0x35, b'a', b'b', b'c']);
    }

    #[test]
    fn a_frame_is_valid_only_at_its_own_lsn_and_epoch() {
        let bytes = framed(b"payload", 4160, 7);
        assert_eq!(decode(&bytes, Lsn(4160), Epoch(7)), Some(&b"payload"[..]));
        assert_eq!(decode(&bytes, Lsn(4161), Epoch(7)), None);
        assert_eq!(decode(&bytes, Lsn(4160), Epoch(8)), None);
    }

    #[test]
    fn every_bit_flip_and_truncation_is_detected() {
        let bytes = framed(b"some payload of a record", 128, 3);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&flipped, Lsn(128), Epoch(3)), None, "bit {bit}");
        }
        for len in 0..bytes.len() {
            assert_eq!(decode(&bytes[..len], Lsn(128), Epoch(3)), None, "truncated to {len}");
        }
    }
}
