//! The keyring: a directory's keys, encrypted with the master key.
//!
//! ```text
//!  0       8             24                                   120
//!  | magic | data key id | envelope of data key and local key |
//! ```
//!
//! It is stored as a mirrored record. That record's checksum detects damage, so an envelope that
//! does not open means a wrong master key.

use std::ops::Range;

use corering_base::encryption_key::EncryptionKey;
use corering_runtime::cipher::{Cipher, Purpose, TRAILER_LEN};
use zeroize::Zeroizing;

use super::damage::Damage;

const MAGIC: Range<usize> = 0..8;
const KEY_ID: Range<usize> = MAGIC.end..MAGIC.end + 16;
const ENVELOPE: Range<usize> = KEY_ID.end..KEY_ID.end + 2 * EncryptionKey::LEN + TRAILER_LEN;
const _: () = assert!(ENVELOPE.end == 120);

const MAGIC_BYTES: [u8; 8] = *b"CRkeyrg1";

/// The contents of a keyring.
pub struct Keys {
    /// Shared by a database, its backups and its replicas, which copy SSTables byte for byte.
    pub data: EncryptionKey,
    /// Encrypts a cluster node's identity, which exists before the node knows the data key.
    pub local: EncryptionKey,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Keyring([u8; ENVELOPE.end]);

impl Keyring {
    pub fn new(master: &Cipher, keys: &Keys, data_key_id: [u8; 16]) -> Keyring {
        let mut bytes = [0; ENVELOPE.end];
        bytes[MAGIC].copy_from_slice(&MAGIC_BYTES);
        bytes[KEY_ID].copy_from_slice(&data_key_id);
        let (header, envelope) = bytes.split_at_mut(ENVELOPE.start);
        for (out, key) in envelope.chunks_mut(EncryptionKey::LEN).zip([&keys.data, &keys.local]) {
            out.copy_from_slice(key.expose());
        }
        master.encryptor().encrypt_in_place(Purpose::Keyring, header, envelope);
        Keyring(bytes)
    }

    pub fn decode(bytes: &[u8]) -> Result<Keyring, Damage> {
        let known = bytes.try_into().ok().filter(|_| bytes.starts_with(&MAGIC_BYTES));
        known.map(Keyring).ok_or_else(|| Damage::new(0, "not a keyring that this version can read"))
    }

    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn data_key_id(&self) -> &[u8] {
        &self.0[KEY_ID]
    }

    /// `None` if the master key is wrong.
    pub fn open(&self, master: &Cipher) -> Option<Keys> {
        let keys = Zeroizing::new(master.decrypt(Purpose::Keyring, &self.0[..ENVELOPE.start], &self.0[ENVELOPE])?);
        Some(Keys { data: EncryptionKey::new(*keys.first_chunk()?), local: EncryptionKey::new(*keys.last_chunk()?) })
    }
}
