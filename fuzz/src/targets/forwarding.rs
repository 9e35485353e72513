//! Fuzzes `daemon/src/connection/forwarding/frames.rs`: the frames between a node and the leader.

use corering_daemon::connection::forwarding::frames::{self, Frame};
use corering_daemon::connection::forwarding::wire::Wire as _;

use crate::memory;

fn check_with(input: &[u8], change: fn(&mut Frame)) {
    let bound = 32 * input.len() + 4096;
    let Some((_, mut frame)) = memory::at_most(bound, "a frame's decoder", || frames::decode(input)) else { return };
    change(&mut frame);
    let body = match frame {
        Frame::Open(open) => open.to_bytes(),
        Frame::Context(context) => context.to_bytes(),
        Frame::Batch(batch) => batch.to_bytes(),
        Frame::Output(output) => output.to_bytes(),
        _ => return,
    };
    // Any byte but 0 is true.
    let is_same = |(encoded, given): (&u8, &u8)| encoded == given || *encoded == 1 && *given != 0;
    assert!(
        body.len() == input.len() - 9 && body.iter().zip(&input[9..]).all(is_same),
        "a frame survives a round trip"
    );
}

pub fn check(input: &[u8]) {
    check_with(input, |_| ());
}

/// Planted bug: the decoder forgets that a batch is a retry.
pub fn planted(input: &[u8]) {
    check_with(input, |frame| {
        if let Frame::Batch(batch) = frame {
            batch.is_retry = false;
        }
    });
}
