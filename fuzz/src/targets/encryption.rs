//! Fuzzes the decoders of encrypted data. None accepts forged input, even with a valid checksum,
//! and a record round-trips only unaltered.

use std::path::Path;

use corering_engine::format::batch::Frames;
use corering_engine::format::block::BlockId;
use corering_engine::format::compressed::VerifiedBlock;
use corering_engine::format::footer::{FOOTER_LEN, Footer};
use corering_engine::format::keyring::Keyring;
use corering_engine::format::{backup, encrypted_record};
use corering_engine::raft::format::entry_log::LogBatch;
use corering_engine::runtime::cipher::Cipher;
use corering_engine::wal::LogIdentity;
use corering_engine::wal::encryption::plain_frames;
use corering_engine::{CommitTs, EncryptionKey, Lsn, ShardId};

use crate::seal;

const NAME: &str = "manifest";

fn decode(cipher: &Cipher, stored: &[u8]) -> Option<Vec<u8>> {
    encrypted_record::decode(Some(cipher), Path::new(""), Path::new(NAME), stored.to_vec()).ok()
}

pub fn check(input: &[u8]) {
    check_with(input, decode);
}

/// Planted bug: accepts a record that is not encrypted.
pub fn planted(input: &[u8]) {
    check_with(input, |cipher, stored| match encrypted_record::is_encrypted(stored) {
        true => decode(cipher, stored),
        false => Some(stored.to_vec()),
    });
}

fn check_with(input: &[u8], decode: fn(&Cipher, &[u8]) -> Option<Vec<u8>>) {
    let cipher = Cipher::with_random(&EncryptionKey::new([1; 32]), || 7);
    assert_eq!(decode(&cipher, input), None);
    let mut stored = encrypted_record::encode(Some(&cipher), Path::new(NAME), input).into_owned();
    assert_eq!(decode(&cipher, &stored).as_deref(), Some(input));
    assert_eq!(backup::encrypted_root(&backup::frame_encrypted_root(&stored)), Some(&stored[..]));
    let bit = crc32fast::hash(input) as usize % (8 * stored.len());
    stored[bit / 8] ^= 1 << (bit % 8);
    assert_eq!(decode(&cipher, &stored), None);

    assert!(Keyring::decode(input).ok().and_then(|keyring| keyring.open(&cipher)).is_none());
    assert!(backup::encrypted_root(input).and_then(|record| decode(&cipher, record)).is_none());
    let (frames, id) =
        (Frames::from_verified_bytes(Lsn::ZERO, input, CommitTs::ZERO), LogIdentity { db_id: 0, shard: ShardId(0) });
    assert_eq!(plain_frames(frames, Some(&cipher), id, &mut Vec::new()).map_or(0, Iterator::count), 0);

    let mut footer = seal::sparse(FOOTER_LEN, &[b"CRTABLE\n", input].concat(), &[]);
    seal::crc(&mut footer, FOOTER_LEN - 4, 0..FOOTER_LEN - 4);
    assert!(Footer::decrypt(&footer, FOOTER_LEN as u64, &cipher).is_err());

    // A block and a Raft batch both start with checksum, length and identity.
    let mut framed = input.to_vec();
    seal::put(&mut framed, 4, &(input.len() as u32).to_le_bytes());
    seal::put(&mut framed, 8, &[0; 20]);
    let (framed, id) = (seal::with_magic_and_crc(b"", &framed), BlockId { db_id: 0, table_id: 0, number: 0 });
    assert!(VerifiedBlock::open_with(&framed, framed.len() as u32, id, cipher.decryptor(&framed).as_ref()).is_err());
    assert!(LogBatch::decode_with(&framed, 0, Some(&cipher)).is_none_or(|batch| batch.is_err()));
}
