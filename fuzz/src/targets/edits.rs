//! Fuzzes collection edits (`engine/format/src/edits.rs`): decoded operations survive a round trip,
//! and no key is longer than the input.

use corering_engine::format::edits::{EditOp, EditOpReader, EditOpWriter};

pub fn check(input: &[u8]) {
    check_with(input, |_| ());
}

/// Planted bug: assumes that a removed range is not empty.
pub fn planted(input: &[u8]) {
    check_with(input, |op| {
        if let EditOp::RemoveRange { ranks: places } = op {
            assert!(!places.is_empty());
        }
    });
}

fn check_with(input: &[u8], inspect: fn(&EditOp<'_>)) {
    read(input, inspect);
    // Most bytes are not opcodes. Small values are, and they also make short lengths.
    read(&input.iter().map(|byte| byte % 12).collect::<Vec<u8>>(), inspect);
}

fn read(bytes: &[u8], inspect: fn(&EditOp<'_>)) {
    let (mut reader, mut writer) = (EditOpReader::new(bytes), EditOpWriter::default());
    loop {
        match reader.read() {
            Ok(Some((tree, op))) => {
                inspect(&op);
                if let EditOp::Put { key, .. } | EditOp::Remove { key } = op {
                    assert!(key.len() <= bytes.len());
                }
                writer.push(tree, op);
            }
            Ok(None) => break,
            Err(damage) => {
                assert!(damage.at < bytes.len() as u64, "{damage:?} is outside the input");
                break;
            }
        }
    }
    let (mut first, mut second) = (EditOpReader::new(bytes), EditOpReader::new(writer.bytes()));
    while let Some(op) = second.read().expect("it was written") {
        assert_eq!(first.read(), Ok(Some(op)));
    }
}
