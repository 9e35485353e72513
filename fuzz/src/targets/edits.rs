//! `format/edits.rs`: acts that are read are read the same once they are written again, and no key is longer than the bytes.

use corering_engine::format::edits::{Act, ActReader, Acts};

pub fn check(input: &[u8]) {
    agree(input, |_| ());
}

/// Believes that a cut has entries.
pub fn planted(input: &[u8]) {
    agree(input, |act| {
        if let Act::Cut { places } = act {
            assert!(!places.is_empty());
        }
    });
}

fn agree(input: &[u8], see: fn(&Act<'_>)) {
    read(input, see);
    // Most bytes are no act: these begin one, and are short lengths.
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
                assert!(damage.at < bytes.len() as u64, "{damage:?} lies outside");
                break;
            }
        }
    }
    let (mut first, mut second) = (ActReader::new(bytes), ActReader::new(acts.bytes()));
    while let Some(act) = second.read().expect("it was written") {
        assert_eq!(first.read(), Ok(Some(act)));
    }
}
