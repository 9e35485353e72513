//! A small record in an encrypted directory: a superblock, a manifest, a node's state.
//!
//! ```text
//!  0         4       8
//!  | version | magic | envelope of the plain record ...
//! ```
//!
//! Plain records start with their version too, so a release without encryption refuses this one as
//! a newer format. The context is the file's path in its directory.

use std::borrow::Cow;
use std::path::Path;

use corering_base::encryption_key::KeyMismatch;
use corering_base::error::{Error, Result};
use corering_runtime::cipher::{Cipher, Purpose};

/// The format version of everything encrypted. It leaves lower numbers to the plain formats.
pub const ENCRYPTED_VERSION: u32 = 256;

const HEADER: &[u8; 8] = b"\0\x01\0\0CRen";

/// The damage of data that has a valid checksum, but does not decrypt.
pub const NOT_AUTHENTIC: &str = "authentication failed: the data was altered, or belongs to another database";

pub fn is_encrypted(stored: &[u8]) -> bool {
    stored.starts_with(HEADER)
}

/// Returns the bytes to store for a record. Without a cipher, that is the record itself.
pub fn encode<'a>(cipher: Option<&Cipher>, path: &Path, record: &'a [u8]) -> Cow<'a, [u8]> {
    let Some(cipher) = cipher else { return record.into() };
    let envelope = cipher.encryptor().encrypt(Purpose::Record, path.as_os_str().as_encoded_bytes(), record);
    [&HEADER[..], &envelope].concat().into()
}

/// Reverses [`encode`] for the file `path` in `dir`. With a cipher, a plain record is damage.
pub fn decode(cipher: Option<&Cipher>, dir: &Path, path: &Path, stored: Vec<u8>) -> Result<Vec<u8>> {
    match cipher {
        None if is_encrypted(&stored) => Err(KeyMismatch::Missing.error(dir)),
        None => Ok(stored),
        Some(cipher) => stored
            .strip_prefix(HEADER)
            .and_then(|envelope| cipher.decrypt(Purpose::Record, path.as_os_str().as_encoded_bytes(), envelope))
            .ok_or_else(|| Error::corrupt(dir.join(path), 0, NOT_AUTHENTIC)),
    }
}
