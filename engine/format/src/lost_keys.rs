//! The only block of a gap table (`engine/lsm/src/gap.rs`): what is known about the keys that a
//! damaged table has lost.
//!
//! ```text
//!  0      64    68  72      80         88
//!  | text | crc | 0 | count | bits len | bits … | zeros up to a multiple of 4096
//! ```
//!
//! The text makes the block invalid for every reader of tables. `crc` covers the bytes from 68 to
//! the end of `bits`. A block may also hold the text alone; then nothing is known.

use std::ops::Range;

use super::bloom;
use super::le::{u32_at, u64_at};

const TEXT: &[u8] = b"The keys of this range were in a block that was damaged.\n";
const CRC: Range<usize> = 64..68;
const COUNT: Range<usize> = CRC.end + 4..CRC.end + 12;
const BITS_LEN: Range<usize> = COUNT.end..COUNT.end + 8;
const ALIGNMENT: usize = 4096;
const _: () = assert!(TEXT.len() <= CRC.start && BITS_LEN.end == 88);

/// The keys of a table that are not accounted for. Their names are unknown.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LostKeys {
    pub count: u64,
    /// The bits of the table's Bloom filter that no known key has set.
    pub bits: Vec<u8>,
}

impl LostKeys {
    /// Accounts for the key with this [`bloom::hash`]. Each key must be given once.
    pub fn remove(&mut self, hash: u64) {
        self.count = self.count.saturating_sub(1);
        bloom::clear(&mut self.bits, hash);
    }

    /// The count alone would accept the filter's false positives in place of lost keys. The bits
    /// alone would miss a lost key whose bits other keys have set too.
    pub fn is_empty(&self) -> bool {
        self.count == 0 && self.bits.iter().all(|byte| *byte == 0)
    }

    /// The block of a gap table.
    pub fn encode(lost: Option<&LostKeys>) -> Vec<u8> {
        let mut block = TEXT.to_vec();
        if let Some(LostKeys { count, bits }) = lost {
            block.resize(COUNT.start, 0);
            block.extend(count.to_le_bytes());
            block.extend((bits.len() as u64).to_le_bytes());
            block.extend(bits);
            let crc = crc32fast::hash(&block[CRC.end..]);
            block[CRC].copy_from_slice(&crc.to_le_bytes());
        }
        block.resize(block.len().next_multiple_of(ALIGNMENT), 0);
        block
    }

    /// `None` if the block holds only the text, or is damaged.
    pub fn decode(block: &[u8]) -> Option<LostKeys> {
        let len = usize::try_from(u64_at(block, BITS_LEN)?).ok().filter(|len| *len > 0)?;
        let block = block.get(..BITS_LEN.end.checked_add(len)?)?;
        if crc32fast::hash(&block[CRC.end..]) != u32_at(block, CRC)? {
            return None;
        }
        Some(LostKeys { count: u64_at(block, COUNT)?, bits: block[BITS_LEN.end..].to_vec() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let lost = LostKeys { count: 3, bits: vec![9; 32] };
        let mut block = LostKeys::encode(Some(&lost));
        assert_eq!((block.len(), &block[..8]), (4096, &b"The keys"[..]));
        assert_eq!(block[68..90], [0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 32, 0, 0, 0, 0, 0, 0, 0, 9, 9]);
        assert_eq!(LostKeys::decode(&block), Some(lost));
        block[100] ^= 1;
        assert_eq!(LostKeys::decode(&block), None);
        assert_eq!(LostKeys::decode(&LostKeys::encode(None)), None);
    }
}
