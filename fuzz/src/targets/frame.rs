//! Fuzzes WAL frames (`engine/format/src/frame.rs`): a frame is valid only at its own LSN and in
//! its own epoch.

use corering_engine::format::frame::{FRAME_HEADER_LEN, decode, finish, frame_len};
use corering_engine::{Epoch, Lsn};

use crate::input::Input;
use crate::memory;

type Decode = for<'a> fn(&'a [u8], Lsn, Epoch) -> Option<&'a [u8]>;

pub fn check(input: &[u8]) {
    check_with(input, decode);
}

/// Planted bug: accepts a frame left at the same LSN by the previous epoch.
pub fn planted(input: &[u8]) {
    check_with(input, |bytes, lsn, epoch| {
        decode(bytes, lsn, epoch).or_else(|| decode(bytes, lsn, Epoch(epoch.0.saturating_sub(1))))
    });
}

pub fn framed(payload: &[u8], lsn: Lsn, epoch: Epoch) -> Vec<u8> {
    let mut bytes = vec![0; frame_len(payload.len())];
    bytes[FRAME_HEADER_LEN..].copy_from_slice(payload);
    finish(&mut bytes, payload.len(), lsn, epoch);
    bytes
}

fn check_with(input: &[u8], decode: Decode) {
    let mut input = Input::new(input);
    let (epoch, lsn, flip) = (Epoch(input.u8().into()), Lsn(input.u16().into()), usize::from(input.u16()));
    let bytes = input.rest();
    let raw = memory::at_most(0, "a frame", || decode(bytes, lsn, epoch));
    if let Some(payload) = raw {
        assert_eq!(framed(payload, lsn, epoch), bytes[..frame_len(payload.len())]);
    }
    if bytes.is_empty() {
        return;
    }
    let mut encoded = framed(bytes, lsn, epoch);
    assert_eq!(decode(&encoded, lsn, epoch), Some(bytes));
    assert_eq!(decode(&encoded, lsn.advance(1), epoch), None, "at another LSN");
    assert_eq!(decode(&encoded, lsn, epoch.next()), None, "in another epoch");
    assert_eq!(decode(&encoded[..encoded.len() - 1], lsn, epoch), None, "truncated");
    let bit = flip % (encoded.len() * 8);
    encoded[bit / 8] ^= 1 << (bit % 8);
    assert_eq!(decode(&encoded, lsn, epoch), None, "with bit {bit} flipped");
}
