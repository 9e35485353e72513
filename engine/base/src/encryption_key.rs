//! The master key of an encrypted database, and the error for a wrong or missing one.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use zeroize::Zeroizing;

use crate::error::{Error, Result};

const WRONG_KEY: &str = "encryption key: ";

/// A 256-bit master key. Clones share its memory, which is erased when the last one is dropped.
#[derive(Clone, PartialEq, Eq)]
pub struct EncryptionKey(Arc<Zeroizing<[u8; EncryptionKey::LEN]>>);

impl EncryptionKey {
    /// The length of a key in bytes.
    pub const LEN: usize = 32;

    /// The bytes must be random. A password is not a key.
    pub fn new(bytes: [u8; EncryptionKey::LEN]) -> EncryptionKey {
        EncryptionKey(Arc::new(Zeroizing::new(bytes)))
    }

    /// Parses the contents of a key file: exactly 32 bytes, or 64 hexadecimal digits with optional
    /// whitespace around them.
    pub fn parse(contents: &[u8]) -> Result<EncryptionKey> {
        if let Ok(bytes) = contents.try_into() {
            return Ok(EncryptionKey::new(bytes));
        }
        let invalid = || {
            Error::invalid("an encryption key has 32 bytes or 64 hexadecimal digits; `openssl rand -hex 32` makes one")
        };
        let digits: &[u8; 2 * EncryptionKey::LEN] = contents.trim_ascii().try_into().map_err(|_| invalid())?;
        let mut bytes = Zeroizing::new([0; EncryptionKey::LEN]);
        for (at, digit) in digits.iter().enumerate() {
            bytes[at / 2] = bytes[at / 2] << 4 | char::from(*digit).to_digit(16).ok_or_else(invalid)? as u8;
        }
        Ok(EncryptionKey(Arc::new(bytes)))
    }

    #[doc(hidden)]
    pub fn expose(&self) -> &[u8; EncryptionKey::LEN] {
        &self.0
    }
}

impl fmt::Debug for EncryptionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EncryptionKey(..)")
    }
}

/// How a key fails to fit a database or a backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyMismatch {
    Missing,
    Wrong,
    NotEncrypted,
}

impl KeyMismatch {
    /// Programs match [`Error`] exhaustively, so this is an [`Error::InvalidArgument`].
    pub fn error(self, dir: &Path) -> Error {
        let what = match self {
            KeyMismatch::Missing => "is encrypted, and no key was given",
            KeyMismatch::Wrong => "is encrypted with another key",
            KeyMismatch::NotEncrypted => {
                "is not encrypted, but a key was given; `corering encryption convert` encrypts a database"
            }
        };
        Error::invalid(format!("{WRONG_KEY}{} {what}", dir.display()))
    }
}

impl Error {
    /// Returns whether the encryption key is wrong or missing, or was given for data that is not
    /// encrypted. Nothing is damaged, and nothing was changed.
    pub fn is_wrong_key(&self) -> bool {
        matches!(self, Error::InvalidArgument { what } if what.starts_with(WRONG_KEY))
    }
}
