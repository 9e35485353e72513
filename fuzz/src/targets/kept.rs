//! Fuzzes `format/log_archive.rs`: frames of the log archive, and its file names.

use corering_engine::format::kept::{self, KeptFrame, RecordsFrame};

use crate::{memory, seal};

pub fn check(input: &[u8]) {
    agree(input, 0);
}

/// Planted bug: loses the first record of a frame.
pub fn planted(input: &[u8]) {
    agree(input, 1);
}

fn agree(input: &[u8], records_lost: usize) {
    let name = String::from_utf8_lossy(input);
    if let Some((db_id, after)) = kept::parse_file_name(&name) {
        assert_eq!(kept::file_name(db_id, after), name);
    }
    let bytes = seal::whole(b"CRkl", input);
    let Ok(frame) = memory::at_most(4 * bytes.len() + memory::TEXT, "a frame", || kept::decode(&bytes)) else { return };
    assert!(kept::payload_len(&bytes).is_some_and(|len| kept::FRAME_LEN + len <= bytes.len()));
    match &frame {
        KeptFrame::Begin { db_id, after } => assert_eq!(kept::decode(&kept::begin(*db_id, *after)), Ok(frame)),
        KeptFrame::Seal(seal) => assert_eq!(kept::decode(&seal.encode()), Ok(frame)),
        KeptFrame::Records(records) => {
            let mut writer = RecordsFrame::default();
            records.clone().skip(records_lost).for_each(|record| writer.push(record));
            let encoded = writer.finish();
            assert!(
                matches!(kept::decode(&encoded), Ok(KeptFrame::Records(again)) if again.clone().eq(records.clone()))
            );
        }
    }
}
