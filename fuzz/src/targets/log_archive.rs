//! Fuzzes `engine/format/src/log_archive.rs`: frames of the log archive, and its file names.

use corering_engine::format::log_archive::{self, ArchiveFrame, RecordsFrame};

use crate::{memory, seal};

pub fn check(input: &[u8]) {
    check_with(input, 0);
}

/// Planted bug: loses the first record of a frame.
pub fn planted(input: &[u8]) {
    check_with(input, 1);
}

fn check_with(input: &[u8], records_lost: usize) {
    let name = String::from_utf8_lossy(input);
    if let Some((db_id, after)) = log_archive::parse_file_name(&name) {
        assert_eq!(log_archive::file_name(db_id, after), name);
    }
    let bytes = seal::with_magic_and_crc(b"CRkl", input);
    let Ok(frame) = memory::at_most(4 * bytes.len() + memory::ERROR_TEXT, "a frame", || log_archive::decode(&bytes))
    else {
        return;
    };
    assert!(log_archive::payload_len(&bytes).is_some_and(|len| log_archive::ARCHIVE_HEADER_LEN + len <= bytes.len()));
    match &frame {
        ArchiveFrame::Begin { db_id, after } => {
            assert_eq!(log_archive::decode(&log_archive::encode_begin(*db_id, *after)), Ok(frame))
        }
        ArchiveFrame::Seal(seal) => assert_eq!(log_archive::decode(&seal.encode()), Ok(frame)),
        ArchiveFrame::Records(records) => {
            let mut writer = RecordsFrame::default();
            records.clone().skip(records_lost).for_each(|record| writer.push(record));
            let encoded = writer.finish();
            assert!(
                matches!(log_archive::decode(&encoded), Ok(ArchiveFrame::Records(again)) if again.clone().eq(records.clone()))
            );
        }
    }
}
