//! The RDB checksum: CRC-64 with the Jones polynomial, reflected, with no initial value or final
//! XOR.

use crc::{CRC_64_REDIS, Crc, Table};

/// Slice-by-16, because DUMP and RESTORE checksum whole values.
static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

pub type Digest = crc::Digest<'static, u64, Table<16>>;

pub fn digest() -> Digest {
    CRC.digest()
}

pub fn checksum(bytes: &[u8]) -> u64 {
    CRC.checksum(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_match_redis() {
        assert_eq!(checksum(b"123456789"), 0xe9c6_d914_c4b8_d9ca);
        assert_eq!(checksum(b""), 0);
        let long = b"This is a test of the emergency broadcast system.";
        // Bit by bit, with the reflected polynomial.
        let shift = |sum: u64, _| if sum & 1 == 1 { sum >> 1 ^ 0x95ac_9329_ac4b_c9b5 } else { sum >> 1 };
        let slow = long.iter().fold(0, |sum, byte| (0..8).fold(sum ^ u64::from(*byte), shift));
        assert_eq!(checksum(long), slow);
    }
}
