//! Password hashes. Only the SHA-256 of a password is stored, and the password cannot be recovered
//! from it.

use std::fmt;

use aws_lc_rs::{constant_time, digest};

/// The SHA-256 of a password.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PasswordHash([u8; 32]);

impl PasswordHash {
    pub fn of(password: &[u8]) -> PasswordHash {
        let mut hash = PasswordHash([0; 32]);
        hash.0.copy_from_slice(digest::digest(&digest::SHA256, password).as_ref());
        hash
    }

    /// Parses 64 lowercase hexadecimal digits.
    pub fn parse(text: &[u8]) -> Option<PasswordHash> {
        let digit = |byte: u8| match byte {
            b'0'..=b'9' => Some(byte - b'0'),
            b'a'..=b'f' => Some(byte - b'a' + 10),
            _ => None,
        };
        let mut hash = PasswordHash([0; 32]);
        if text.len() != hash.0.len() * 2 {
            return None;
        }
        for (byte, &[high, low]) in hash.0.iter_mut().zip(text.as_chunks().0) {
            *byte = digit(high)? << 4 | digit(low)?;
        }
        Some(hash)
    }

    /// Compares in constant time.
    pub fn constant_time_eq(&self, other: &PasswordHash) -> bool {
        constant_time::verify_slices_are_equal(&self.0, &other.0).is_ok()
    }
}

impl fmt::Display for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("…")
    }
}
