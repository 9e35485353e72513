//! Fuzzes `groups/src/frames.rs`: reports, calls and streams between nodes.

use corering_groups::frames::{Frame, Message};

use crate::round_trip;

pub fn check(input: &[u8]) {
    check_with(input, |message| message);
}

/// Planted bug: changes the id of a call.
pub fn planted(input: &[u8]) {
    check_with(input, |message| match message {
        Message::Call { id, group, call } => Message::Call { id: !id, group, call },
        other => other,
    });
}

fn check_with(input: &[u8], alter: fn(Message) -> Message) {
    let decode = |bytes: &[u8]| match Frame::decode(bytes)? {
        Frame::Message(message) => Some(alter(message)),
        Frame::OfGroup(..) => None,
    };
    round_trip::check(input, decode, |message| Frame::Message(message.clone()).encode());
}
