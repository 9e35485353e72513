//! Fuzzes `engine/format/src/segment.rs`: the header block of a WAL segment, and segment file
//! names.

use corering_engine::format::segment::{DecodedSegmentHeader, SEGMENT_HEADER_LEN, decode, file_name, parse_name};

use crate::{memory, seal};

const FIELDS_LEN: usize = 48;
const VERSION_AT: usize = 12;

pub fn check(input: &[u8]) {
    check_with(input, decode);
}

/// Planted bug: accepts any format version.
pub fn planted(input: &[u8]) {
    check_with(input, |bytes| {
        let mut bytes = bytes.to_vec();
        seal::put(&mut bytes, VERSION_AT, &1u16.to_le_bytes());
        seal::crc(&mut bytes, 8, 12..SEGMENT_HEADER_LEN);
        decode(&bytes)
    });
}

fn check_with(input: &[u8], decode: fn(&[u8]) -> DecodedSegmentHeader) {
    if let Some((name, sequence)) = std::str::from_utf8(input).ok().and_then(|name| Some((name, parse_name(name)?))) {
        assert_eq!(file_name(sequence), name);
    }
    let (fields, rest) = input.split_at(input.len().min(FIELDS_LEN));
    let mut bytes = seal::sparse(SEGMENT_HEADER_LEN, fields, rest);
    read(&bytes, decode);
    seal::put(&mut bytes, 0, b"CRsegmnt");
    seal::crc(&mut bytes, 8, 12..SEGMENT_HEADER_LEN);
    read(&bytes, decode);
    read(&bytes[..bytes.len() - 1], decode);
}

fn read(bytes: &[u8], decode: fn(&[u8]) -> DecodedSegmentHeader) {
    match memory::at_most(bytes.len(), "a segment's header", || decode(bytes)) {
        DecodedSegmentHeader::NeverWritten => assert!(bytes.iter().all(|byte| *byte == 0)),
        DecodedSegmentHeader::Valid(header) => {
            let mut again = vec![0xff; SEGMENT_HEADER_LEN];
            header.encode(&mut again);
            assert_eq!(again, bytes, "accepted input equals its re-encoding");
        }
        DecodedSegmentHeader::Unreadable => {}
    }
}
