//! Authenticated encryption of stored data (docs/internals/encryption.md).
//!
//! ```text
//!  an envelope:
//!  0            n      n+12      n+16  n+32
//!  | ciphertext | salt | counter | tag |
//! ```
//!
//! The cipher is AES-256-GCM. Its key is the HMAC-SHA-256 of the salt under the data key, and its
//! nonce is the [`Purpose`], zeros, and the counter.
//!
//! Guards: no pair of key and nonce is used twice. An [`Encryptor`] draws a random salt, counts in
//! memory, and can be neither cloned nor stored. Nothing on disk influences salt or counter, so no
//! crash, copy or restore can repeat them.

mod host;

use std::ops::Range;
use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use corering_base::encryption_key::EncryptionKey;

use crate::Host;

const SALT: Range<usize> = 0..12;
const COUNTER: Range<usize> = SALT.end..SALT.end + 4;
const TAG: Range<usize> = COUNTER.end..COUNTER.end + 16;

/// The bytes that encryption adds to a message.
pub const TRAILER_LEN: usize = TAG.end;

/// A log takes a new salt after this many bytes, far below the limits of GCM and of the counter.
const STREAM_BYTES_MAX: u64 = 1 << 32;

/// What a message is. An envelope opens only for the purpose that it was made for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    Keyring = 1,
    Record = 2,
    LogFrame = 3,
    RaftBatch = 4,
    ArchiveFrame = 5,
    Block = 6,
    Index = 7,
    Filter = 8,
    Footer = 9,
    LostKeys = 10,
}

/// A key, with a source of salts.
#[derive(Clone)]
pub struct Cipher {
    key: Arc<hmac::Key>,
    random: Arc<dyn Fn() -> u64 + Send + Sync>,
    keyring: Option<Arc<[u8]>>,
}

impl Cipher {
    pub fn new(key: &EncryptionKey, host: &Arc<dyn Host>) -> Cipher {
        let host = Arc::clone(host);
        Cipher::with_random(key, move || host.random_u64())
    }

    /// Outside of tests, `random` must be a cryptographic source.
    pub fn with_random(key: &EncryptionKey, random: impl Fn() -> u64 + Send + Sync + 'static) -> Cipher {
        let key = Arc::new(hmac::Key::new(hmac::HMAC_SHA256, key.expose()));
        Cipher { key, random: Arc::new(random), keyring: None }
    }

    /// Remembers the encrypted record that the key came from.
    #[must_use]
    pub fn with_keyring(self, keyring: &[u8]) -> Cipher {
        Cipher { keyring: Some(keyring.into()), ..self }
    }

    pub fn keyring(&self) -> Option<&[u8]> {
        self.keyring.as_deref()
    }

    /// Identifies the key without revealing it.
    pub fn key_id(&self) -> [u8; 16] {
        // No salt has the length of this label.
        *hmac::sign(&self.key, b"key id").as_ref().first_chunk().expect("SHA-256 has 32 bytes")
    }

    fn derive(&self, salt: [u8; SALT.end]) -> Decryptor {
        let key = UnboundKey::new(&AES_256_GCM, hmac::sign(&self.key, &salt).as_ref());
        Decryptor { salt, key: LessSafeKey::new(key.expect("SHA-256 has 32 bytes")) }
    }

    /// Starts a stream of messages with a new salt.
    pub fn encryptor(&self) -> Encryptor {
        let random = [(self.random)(), (self.random)()].map(u64::to_le_bytes);
        let salt = *random.as_flattened().first_chunk().expect("a salt is shorter than 16 bytes");
        Encryptor { cipher: self.clone(), stream: self.derive(salt), counter: 0, bytes: 0 }
    }

    /// The decryptor for the stream of this envelope. `None` if the envelope is too short.
    pub fn decryptor(&self, envelope: &[u8]) -> Option<Decryptor> {
        Some(self.derive(*envelope.last_chunk::<TRAILER_LEN>()?.first_chunk()?))
    }

    /// Decrypts a single message. `None` if it is not authentic.
    pub fn decrypt(&self, purpose: Purpose, context: &[u8], envelope: &[u8]) -> Option<Vec<u8>> {
        self.decryptor(envelope)?.decrypt(purpose, context, envelope)
    }
}

fn nonce(purpose: Purpose, trailer: &[u8; TRAILER_LEN]) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[0] = purpose as u8;
    nonce[NONCE_LEN - COUNTER.len()..].copy_from_slice(&trailer[COUNTER]);
    Nonce::assume_unique_for_key(nonce)
}

/// Encrypts the messages of one stream. A `context` is authenticated, but not stored.
pub struct Encryptor {
    cipher: Cipher,
    stream: Decryptor,
    counter: u32,
    bytes: u64,
}

impl Encryptor {
    /// Takes a new salt if this one has been used enough. A writer of unbounded data calls it
    /// before each message.
    pub fn renewed(&mut self) -> &mut Encryptor {
        if self.bytes >= STREAM_BYTES_MAX {
            *self = self.cipher.encryptor();
        }
        self
    }

    /// Encrypts a message that is followed by [`TRAILER_LEN`] spare bytes.
    pub fn encrypt_in_place(&mut self, purpose: Purpose, context: &[u8], envelope: &mut [u8]) {
        self.bytes += envelope.len() as u64;
        let (message, trailer) = envelope.split_last_chunk_mut().expect("the caller left space for the trailer");
        let trailer: &mut [u8; TRAILER_LEN] = trailer;
        trailer[SALT].copy_from_slice(&self.stream.salt);
        trailer[COUNTER].copy_from_slice(&self.counter.to_le_bytes());
        self.counter = self.counter.checked_add(1).expect("a stream has fewer than 2^32 messages");
        let tag = self.stream.key.seal_in_place_separate_tag(nonce(purpose, trailer), Aad::from(context), message);
        trailer[TAG].copy_from_slice(tag.expect("a message is shorter than 64 GiB").as_ref());
    }

    pub fn encrypt(&mut self, purpose: Purpose, context: &[u8], message: &[u8]) -> Vec<u8> {
        let mut envelope = [message, &[0; TRAILER_LEN]].concat();
        self.encrypt_in_place(purpose, context, &mut envelope);
        envelope
    }
}

/// Decrypts the messages of one stream, and rejects those of any other.
pub struct Decryptor {
    salt: [u8; SALT.end],
    key: LessSafeKey,
}

impl Decryptor {
    /// Whether the envelope claims to be of this stream.
    pub fn matches(&self, envelope: &[u8]) -> bool {
        envelope.last_chunk::<TRAILER_LEN>().is_some_and(|trailer| trailer[SALT] == self.salt)
    }

    /// `None` if the message is not authentic, or does not have the length of `out`.
    #[must_use]
    pub fn decrypt_into(&self, purpose: Purpose, context: &[u8], envelope: &[u8], out: &mut [u8]) -> Option<()> {
        let (ciphertext, trailer) = envelope.split_last_chunk::<TRAILER_LEN>()?;
        if !self.matches(envelope) || ciphertext.len() != out.len() {
            return None;
        }
        self.key.open_separate_gather(nonce(purpose, trailer), Aad::from(context), ciphertext, &trailer[TAG], out).ok()
    }

    /// `None` if the message is not authentic.
    pub fn decrypt(&self, purpose: Purpose, context: &[u8], envelope: &[u8]) -> Option<Vec<u8>> {
        let mut message = vec![0; envelope.len().checked_sub(TRAILER_LEN)?];
        self.decrypt_into(purpose, context, envelope, &mut message).map(|()| message)
    }
}
