//! Fuzzes collection pages (`engine/format/src/page.rs`): an accepted value equals its re-encoding,
//! and all its offsets are in bounds.

use corering_engine::format::damage::Damage;
use corering_engine::format::page::{PageRef, Root};

use crate::seal;

type Decode = fn(&[u8]) -> Result<Root<PageRef<'_>>, Damage>;

const ROOTS_AT: usize = 22;

pub fn check(input: &[u8]) {
    check_with(input, |bytes| Root::decode(bytes));
}

/// Planted bug: trusts the length of the first page.
pub fn planted(input: &[u8]) {
    check_with(input, |bytes| {
        if let Some(len) = bytes.get(ROOTS_AT..ROOTS_AT + 4) {
            let len = u32::from_le_bytes([len[0], len[1], len[2], len[3]]) as usize;
            std::hint::black_box(&bytes[ROOTS_AT + 4..ROOTS_AT + 4 + len]);
        }
        Root::decode(bytes)
    });
}

fn check_with(input: &[u8], decode: Decode) {
    read(input, decode);
    let mut bytes = input.to_vec();
    seal::put(&mut bytes, 0, &[1, 1]);
    read(&bytes, decode);
}

fn read(bytes: &[u8], decode: Decode) {
    match decode(bytes) {
        Ok(Root { generation, next, trees }) => {
            for page in &trees {
                assert!(page.entries().all(|entry| entry.start < entry.end && entry.end <= page.byte_len()));
            }
            let trees = trees.into_iter().map(PageRef::to_page).collect();
            assert_eq!(Root { generation, next, trees }.encode(), bytes);
        }
        Err(damage) => assert!(damage.at <= bytes.len() as u64, "{damage:?} is outside the input"),
    }
}
