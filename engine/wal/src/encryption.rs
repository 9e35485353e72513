//! Encrypts and decrypts the records of a write-ahead log. A frame's payload is then an envelope.
//!
//! Guards: a record is encrypted once, in private memory, before it reaches the log buffer. The log,
//! the journal and recovery copy that ciphertext. A record decrypts only at its own position.

use corering_base::ids::Lsn;
use corering_format::batch::Frames;
use corering_format::record::BadRecord;
use corering_runtime::cipher::{Cipher, Decryptor, Encryptor, Purpose, TRAILER_LEN};

use super::log_buffer::LogIdentity;

fn context(id: LogIdentity, lsn: Lsn) -> [u8; 18] {
    let mut context = [0; 18];
    context[..8].copy_from_slice(&id.db_id.to_le_bytes());
    context[8..16].copy_from_slice(&lsn.0.to_le_bytes());
    context[16..].copy_from_slice(&id.shard.0.to_le_bytes());
    context
}

pub(crate) struct RecordEncryptor {
    encryptor: Encryptor,
    id: LogIdentity,
    /// The log buffer is a mapped file, which the kernel may write at any moment.
    scratch: Vec<u8>,
}

impl RecordEncryptor {
    pub fn new(cipher: &Cipher, id: LogIdentity) -> RecordEncryptor {
        RecordEncryptor { encryptor: cipher.encryptor(), id, scratch: Vec::new() }
    }

    /// Returns memory for the record of a payload of this length.
    #[inline(never)]
    pub fn scratch(&mut self, payload_len: usize) -> &mut [u8] {
        self.scratch.resize(payload_len, 0);
        &mut self.scratch[..payload_len - TRAILER_LEN]
    }

    /// Encrypts the record in the scratch memory as the payload of the frame at `lsn`.
    #[inline(never)]
    pub fn encrypt_scratch(&mut self, lsn: Lsn, payload: &mut [u8]) {
        self.encryptor.renewed().encrypt_in_place(Purpose::LogFrame, &context(self.id, lsn), &mut self.scratch);
        payload.copy_from_slice(&self.scratch);
    }

    /// For a payload that is not in the log buffer.
    pub fn encrypt_in_place(&mut self, lsn: Lsn, payload: &mut [u8]) {
        self.encryptor.renewed().encrypt_in_place(Purpose::LogFrame, &context(self.id, lsn), payload);
    }
}

/// Returns frames whose payloads are plain records: those given, or with a cipher their decryption
/// in `buffer`.
pub fn plain_frames<'a>(
    frames: Frames<'a>,
    cipher: Option<&Cipher>,
    id: LogIdentity,
    buffer: &'a mut Vec<u8>,
) -> Result<Frames<'a>, (Lsn, BadRecord)> {
    let Some(cipher) = cipher else { return Ok(frames) };
    let mut decryptor: Option<Decryptor> = None;
    let decrypted = frames.decrypt(buffer, |lsn, envelope, record| {
        if !decryptor.as_ref().is_some_and(|decryptor| decryptor.matches(envelope)) {
            decryptor = cipher.decryptor(envelope);
        }
        decryptor.as_ref()?.decrypt_into(Purpose::LogFrame, &context(id, lsn), envelope, record)
    });
    decrypted.map_err(|lsn| (lsn, BadRecord::NotAuthentic))
}
