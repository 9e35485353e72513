//! Fuzzes collection edits (`format/edits.rs`): decoded operations survive a round trip, and no key
//! is longer than the input.

use corering_engine::format::edits::{Act, ActReader, Acts};

pub fn check(input: &[u8]) {
    agree(input, |_| ());
}

/// Planted bug: assumes that a removed range is not empty.
pub fn planted(input: &[u8]) {
    agree(input, |act| {
        if let Act::Cut { places } = act {
            assert!(!places.is_empty());
        }
    });
}

fn agree(input: &[u8], see: fn(&Act<'_>)) {
    read(input, see);
    // Most bytes are not opcodes. Small values are, and they also make short lengths.
    read(&input.iter().map(|byte| byte % 12).collect::<Vec<u8>>(), see);
}

fn read(bytes: &[u8], see: fn(&Act<'_>)) {
    let (mut reader, mut acts) = (ActReader::new(bytes), Acts::default());
    loop {
        match reader.read() {
            Ok(Some((tree, act))) => {
                see(&act);
                if let Act::Put { key, .. } | Act::Remove { key } = act {
                    assert!(key.len() <= bytes.len());
                }
                acts.push(tree, act);
            }
            Ok(None) => break,
            Err(damage) => {
                assert!(damage.at < bytes.len() as u64, "{damage:?} is outside the input");
                break;
            }
        }
    }
    let (mut first, mut second) = (ActReader::new(bytes), ActReader::new(acts.bytes()));
    while let Some(act) = second.read().expect("it was written") {
        assert_eq!(first.read(), Ok(Some(act)));
    }
}
