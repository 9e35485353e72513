//! Fuzzes WAL batches (`engine/format/src/batch.rs`): the classification of headers and bodies, and
//! that a valid batch equals its re-encoding.

use corering_engine::format::batch::{
    BATCH_HEADER_LEN, BatchHeader, DecodedHeader, Frames, batch_len, decode_header, verify_body,
};
use corering_engine::format::frame;
use corering_engine::runtime::BLOCK;
use corering_engine::{CommitTs, Epoch, Lsn, ShardId};

use super::frame::framed;
use crate::input::Input;
use crate::{memory, seal};

const FRAMES_MAX: u8 = 6;

pub fn check(input: &[u8]) {
    check_built(input, verify_body);
    check_raw(input, verify_body);
}

/// Planted bug: ignores the bytes after the frames.
pub fn planted(input: &[u8]) {
    let careless = |header: &BatchHeader, bytes: &[u8]| {
        let mut bytes = bytes.to_vec();
        let end = (BATCH_HEADER_LEN + header.payload_len as usize).min(bytes.len());
        bytes[end..].fill(0);
        verify_body(header, &bytes)
    };
    check_built(input, careless);
    check_raw(input, careless);
}

/// Encodes a batch with these frames.
fn encode(header: &BatchHeader, payloads: &[&[u8]]) -> Vec<u8> {
    let mut bytes = vec![0; BATCH_HEADER_LEN];
    header.encode(&mut bytes);
    for payload in payloads {
        let lsn = header.lsn.advance(bytes.len() as u64);
        bytes.extend_from_slice(&framed(payload, lsn, header.epoch));
    }
    bytes.resize(batch_len(bytes.len() - BATCH_HEADER_LEN), 0);
    bytes
}

/// Builds a batch from the input's frames, then corrupts one byte.
fn check_built(input: &[u8], body_is_valid: impl Fn(&BatchHeader, &[u8]) -> bool) {
    let mut input = Input::new(input);
    let (db_id, epoch, lsn) = (input.u8().into(), Epoch(input.u8().into()), Lsn(u64::from(input.u8()) * BLOCK as u64));
    let (at, change) = (usize::from(input.u16()), input.u8().max(1));
    let mut payloads = Vec::new();
    for _ in 0..input.u8() % FRAMES_MAX {
        let payload = input.short_slice();
        if !payload.is_empty() {
            payloads.push(payload);
        }
    }
    let header = BatchHeader {
        db_id,
        shard: ShardId(3),
        epoch,
        lsn,
        durable: lsn,
        payload_len: payloads.iter().map(|payload| frame::frame_len(payload.len()) as u32).sum(),
        frames: payloads.len() as u32,
        settled: CommitTs(u64::from(change)),
        detector_tick: u32::from(change),
    };
    let mut bytes = encode(&header, &payloads);
    assert_eq!(decode_header(&bytes), DecodedHeader::Valid(header));
    assert!(body_is_valid(&header, &bytes));
    let at = at % bytes.len();
    bytes[at] ^= change;
    match decode_header(&bytes) {
        DecodedHeader::Valid(found) => {
            assert_eq!(found, header, "the header was not changed");
            assert!(!body_is_valid(&header, &bytes), "byte {at} was changed");
            let frames = Frames::new(&bytes[BATCH_HEADER_LEN..], lsn.advance(BATCH_HEADER_LEN as u64), epoch);
            // Exactly the frames before the corruption are returned.
            assert!(
                frames.map(|(_, payload)| payload).eq(payloads.iter().copied().take_while({
                    let mut end = BATCH_HEADER_LEN;
                    move |payload| {
                        end += frame::frame_len(payload.len());
                        end <= at
                    }
                })) || at >= BATCH_HEADER_LEN + header.payload_len as usize
            );
        }
        DecodedHeader::Unreadable => assert!(at < BATCH_HEADER_LEN, "byte {at} was changed"),
        DecodedHeader::NeverWritten => panic!("one changed byte made a batch vanish"),
    }
}

/// Decodes the raw input, with the header's magic, version and checksum fixed up.
fn check_raw(input: &[u8], body_is_valid: impl Fn(&BatchHeader, &[u8]) -> bool) {
    let mut bytes = input.to_vec();
    bytes.resize(bytes.len().max(BATCH_HEADER_LEN).next_multiple_of(BLOCK), 0);
    seal::put(&mut bytes, 0, b"CRba");
    // The current version. The decoder also accepts the previous one.
    seal::put(&mut bytes, 8, &[2]);
    seal::crc(&mut bytes, 4, 8..BATCH_HEADER_LEN);
    let DecodedHeader::Valid(header) = memory::at_most(0, "a header", || decode_header(&bytes)) else { return };
    let mut reencoded = vec![0xff; BATCH_HEADER_LEN];
    header.encode(&mut reencoded);
    assert_eq!(reencoded, bytes[..BATCH_HEADER_LEN], "accepted input equals its re-encoding");
    if memory::at_most(bytes.len(), "a body", || body_is_valid(&header, &bytes)) {
        let end = BATCH_HEADER_LEN + header.payload_len as usize;
        let start = header.lsn.advance(BATCH_HEADER_LEN as u64);
        let payloads: Vec<&[u8]> =
            Frames::new(&bytes[BATCH_HEADER_LEN..end], start, header.epoch).map(|(_, payload)| payload).collect();
        assert_eq!(encode(&header, &payloads), bytes);
    }
}
