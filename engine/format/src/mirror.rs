//! A mirrored record: a small record stored twice, so that it survives a torn write or the
//! corruption of one copy.
//!
//! ```text
//!  copy A at 0, copy B at COPY_LEN:
//!  0       8      12      16         24
//!  | magic | crc  | len   | sequence | payload: len bytes ...
//! ```
//!
//! `crc` covers bytes 12..24+len. Copy A is written and synced, then copy B, and only then is the
//! change acknowledged. Once sequence `n` is acknowledged, both copies have reached `n` or later.
//! One corrupt copy can therefore be replaced by the other without losing an acknowledged change.

use std::ops::Range;

use super::le::{fixed_u32, fixed_u64, is_zero};

const MAGIC: Range<usize> = 0..8;
const CRC: Range<usize> = MAGIC.end..MAGIC.end + 4;
const LEN: Range<usize> = CRC.end..CRC.end + 4;
const SEQUENCE: Range<usize> = LEN.end..LEN.end + 8;
pub const MIRROR_HEADER_LEN: usize = SEQUENCE.end;
/// Space for one copy, including its header.
pub const COPY_LEN: usize = 1 << 20;
pub const MIRROR_PAYLOAD_MAX: usize = COPY_LEN - MIRROR_HEADER_LEN;
const MAGIC_BYTES: [u8; 8] = *b"CRmirror";

/// The result of decoding one copy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DecodedCopy {
    NeverWritten,
    Valid { sequence: u64, payload: Vec<u8> },
    Unreadable,
}

pub fn encode(sequence: u64, payload: &[u8]) -> Vec<u8> {
    assert!(payload.len() <= MIRROR_PAYLOAD_MAX, "a mirrored record has at most {MIRROR_PAYLOAD_MAX} bytes");
    let mut out = vec![0; MIRROR_HEADER_LEN];
    out[MAGIC].copy_from_slice(&MAGIC_BYTES);
    out[LEN].copy_from_slice(&(payload.len() as u32).to_le_bytes());
    out[SEQUENCE].copy_from_slice(&sequence.to_le_bytes());
    out.extend_from_slice(payload);
    let crc = crc32fast::hash(&out[CRC.end..]);
    out[CRC].copy_from_slice(&crc.to_le_bytes());
    out
}

pub fn decode(bytes: &[u8]) -> DecodedCopy {
    let Some(header) = bytes.get(..MIRROR_HEADER_LEN) else {
        return if is_zero(bytes) { DecodedCopy::NeverWritten } else { DecodedCopy::Unreadable };
    };
    if is_zero(header) {
        return DecodedCopy::NeverWritten;
    }
    let end = MIRROR_HEADER_LEN + fixed_u32(header, LEN) as usize;
    let Some(checked) = bytes.get(CRC.end..end) else { return DecodedCopy::Unreadable };
    if header[MAGIC] != MAGIC_BYTES || crc32fast::hash(checked) != fixed_u32(header, CRC) {
        return DecodedCopy::Unreadable;
    }
    DecodedCopy::Valid { sequence: fixed_u64(header, SEQUENCE), payload: bytes[MIRROR_HEADER_LEN..end].to_vec() }
}

/// The combined state of both copies.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MirrorState {
    /// Neither copy was ever written.
    NeverWritten,
    /// The record. `repair` is set if one copy is older or corrupt and must be rewritten.
    Valid { sequence: u64, payload: Vec<u8>, repair: bool },
    /// No copy is readable, and at least one was written.
    Unreadable,
}

/// Combines the two copies. The match covers every pair of states.
pub fn reconcile(a: DecodedCopy, b: DecodedCopy) -> MirrorState {
    use DecodedCopy::{NeverWritten, Unreadable, Valid};
    match (a, b) {
        (NeverWritten, NeverWritten) => MirrorState::NeverWritten,
        (Valid { sequence: sa, payload: pa }, Valid { sequence: sb, payload: pb }) => {
            // Copy A is written first, so it is never older, except after corruption that was
            // repaired from B.
            if sa >= sb {
                MirrorState::Valid { sequence: sa, payload: pa, repair: sa != sb }
            } else {
                MirrorState::Valid { sequence: sb, payload: pb, repair: true }
            }
        }
        (Valid { sequence, payload }, NeverWritten | Unreadable)
        | (NeverWritten | Unreadable, Valid { sequence, payload }) => {
            MirrorState::Valid { sequence, payload, repair: true }
        }
        // The very first write was torn, so nothing was acknowledged yet.
        (Unreadable, NeverWritten) => MirrorState::NeverWritten,
        (NeverWritten, Unreadable) | (Unreadable, Unreadable) => MirrorState::Unreadable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn valid(sequence: u64) -> DecodedCopy {
        decode(&encode(sequence, b"payload"))
    }

    #[test]
    fn golden_bytes_and_every_bit_flip() {
        let good = encode(7, b"hi");
        assert_eq!(good[..8], *b"CRmirror");
        assert_eq!(good[12..], [2, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, b'h', b'i']);
        assert_eq!(decode(&good), DecodedCopy::Valid { sequence: 7, payload: b"hi".to_vec() });
        for bit in 0..good.len() * 8 {
            let mut bytes = good.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bytes), DecodedCopy::Unreadable, "bit {bit}");
        }
    }

    #[test]
    fn one_damaged_copy_is_replaced_by_the_other() {
        for (a, b) in [(valid(4), DecodedCopy::Unreadable), (DecodedCopy::Unreadable, valid(4))] {
            assert!(matches!(reconcile(a, b), MirrorState::Valid { sequence: 4, repair: true, .. }));
        }
        assert!(matches!(reconcile(valid(5), valid(4)), MirrorState::Valid { sequence: 5, repair: true, .. }));
        assert!(matches!(reconcile(valid(5), valid(5)), MirrorState::Valid { sequence: 5, repair: false, .. }));
        assert_eq!(reconcile(DecodedCopy::Unreadable, DecodedCopy::Unreadable), MirrorState::Unreadable);
        assert_eq!(reconcile(DecodedCopy::Unreadable, DecodedCopy::NeverWritten), MirrorState::NeverWritten);
    }
}
