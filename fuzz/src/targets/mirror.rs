//! Fuzzes mirrored root records (`engine/format/src/mirror.rs`): decoding one copy, and choosing
//! between two.

use corering_engine::format::mirror::{DecodedCopy, MIRROR_HEADER_LEN, MirrorState, decode, encode, reconcile};

use crate::input::Input;
use crate::{memory, seal};

type Resolve = fn(DecodedCopy, DecodedCopy) -> MirrorState;

pub fn check(input: &[u8]) {
    check_with(input, reconcile);
}

/// Planted bug: takes the first copy whenever it is valid.
pub fn planted(input: &[u8]) {
    check_with(input, |a, b| match a {
        DecodedCopy::Valid { .. } => reconcile(a.clone(), a),
        DecodedCopy::NeverWritten | DecodedCopy::Unreadable => reconcile(a, b),
    });
}

fn check_with(input: &[u8], resolve: Resolve) {
    let mut input = Input::new(input);
    let sealed = input.u8();
    let a = copy(input.short_slice(), sealed & 1 != 0);
    let b = copy(input.rest(), sealed & 2 != 0);
    let both = [sequence(&a), sequence(&b)];
    let state = resolve(a.clone(), b.clone());
    match state {
        MirrorState::NeverWritten => {
            assert_eq!(both, [None, None]);
            assert_eq!(b, DecodedCopy::NeverWritten, "a written copy was ignored");
        }
        MirrorState::Unreadable => {
            assert_eq!(both, [None, None]);
            assert!(a == DecodedCopy::Unreadable || b == DecodedCopy::Unreadable, "nothing was ever written");
        }
        MirrorState::Valid { sequence, payload, repair } => {
            assert_eq!(both.iter().max(), Some(&Some(sequence)), "the newer copy wins");
            assert_eq!(repair, both != [Some(sequence); 2], "a copy that differs is repaired");
            assert!([a, b].contains(&DecodedCopy::Valid { sequence, payload }));
        }
    }
}

fn sequence(copy: &DecodedCopy) -> Option<u64> {
    match copy {
        DecodedCopy::Valid { sequence, .. } => Some(*sequence),
        DecodedCopy::NeverWritten | DecodedCopy::Unreadable => None,
    }
}

fn copy(bytes: &[u8], sealed: bool) -> DecodedCopy {
    let mut bytes = bytes.to_vec();
    if sealed && bytes.len() >= MIRROR_HEADER_LEN {
        let left = bytes.len() - MIRROR_HEADER_LEN;
        let len = usize::from(bytes[12]).min(left);
        seal::put(&mut bytes, 0, b"CRmirror");
        seal::put(&mut bytes, 12, &(len as u32).to_le_bytes());
        seal::crc(&mut bytes, 8, 12..MIRROR_HEADER_LEN + len);
    }
    let copy = memory::at_most(bytes.len(), "a copy", || decode(&bytes));
    match &copy {
        DecodedCopy::Valid { sequence, payload } => {
            assert_eq!(encode(*sequence, payload), bytes[..MIRROR_HEADER_LEN + payload.len()]);
        }
        DecodedCopy::NeverWritten => assert!(bytes.iter().take(MIRROR_HEADER_LEN).all(|byte| *byte == 0)),
        DecodedCopy::Unreadable => {}
    }
    copy
}
