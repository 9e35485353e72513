//! Fuzzes the RESP request decoder (`resp/src/request.rs`, with `resp/src/inline.rs`) with input
//! split into arbitrary pieces.

use corering_resp::{Decoded, Decoder, Limits, Oversized, ProtocolError};

use crate::input::Input;
use crate::memory;

/// The memory allowed per byte fed: a buffer that doubles, and a doubling vector with eight bytes
/// per argument, whose shortest encoding is six bytes.
const FACTOR: usize = 6;
/// The fixed allowance for the receive buffer.
const BASE_ALLOWANCE: usize = 160 << 10;
const STREAM_LEN_MAX: usize = 4 << 10;

#[derive(Clone, PartialEq, Eq, Debug)]
enum Outcome {
    Request(Vec<Vec<u8>>),
    Refused(Oversized),
    Error(ProtocolError),
}

type Feed = fn(&mut Decoder, &[u8]);

pub fn check(input: &[u8]) {
    check_with(input, Decoder::feed);
}

/// Planted bug: loses a CRLF that is split between two pieces.
pub fn planted(input: &[u8]) {
    check_with(input, |decoder, piece| decoder.feed(piece.strip_suffix(b"\r").unwrap_or(piece)));
}

/// The input holds the choice of limits, the lengths of the pieces, and the stream.
fn check_with(input: &[u8], feed: Feed) {
    let mut input = Input::new(input);
    let selector = input.u8();
    // Small limits, so that small inputs exceed them.
    let limits = Limits {
        authenticated: selector & 1 == 0,
        bulk_len: 200,
        stored_bulk_len: if selector & 2 == 0 { 40 } else { 200 },
        stored_request_len: if selector & 4 == 0 { 100 } else { 1000 },
    };
    let pieces = input.short_slice();
    let stream = input.slice(STREAM_LEN_MAX);
    let unsplit = decode(stream, &[], &limits, Decoder::feed);
    assert_eq!(decode(stream, pieces, &limits, feed), unsplit, "in pieces of {pieces:?}");
    assert_eq!(decode(stream, pieces, &limits, receive), unsplit, "received in pieces of {pieces:?}");
    for decoded in unsplit {
        if let Outcome::Request(args) = decoded {
            assert!(!args.is_empty(), "a request has a name");
            check_round_trip(args);
        }
    }
}

/// Feeds a piece as the server does, into the buffer that the decoder lends out.
fn receive(decoder: &mut Decoder, piece: &[u8]) {
    let mut buffer = decoder.take_buffer();
    assert!(buffer.capacity() - buffer.len() >= piece.len(), "the receive buffer has enough capacity");
    buffer.extend_from_slice(piece);
    decoder.return_buffer(buffer, piece.len());
}

fn decode(stream: &[u8], pieces: &[u8], limits: &Limits, feed: Feed) -> Vec<Outcome> {
    let mut decoded = Vec::new();
    let mut decoder = Decoder::new();
    let (mut rest, mut pieces, mut fed) = (stream, pieces.iter(), 0);
    loop {
        match decoder.next(limits) {
            Ok(Decoded::Request(request)) => {
                decoded.push(Outcome::Request(request.iter().map(<[u8]>::to_vec).collect()))
            }
            Ok(Decoded::Rejected(refusal)) => decoded.push(Outcome::Refused(refusal)),
            Err(error) => {
                assert_eq!(decoder.next(limits).expect_err("an error is permanent"), error);
                decoded.push(Outcome::Error(error));
                return decoded;
            }
            Ok(Decoded::Incomplete) if rest.is_empty() => return decoded,
            Ok(Decoded::Incomplete) => {
                let len = pieces.next().map_or(rest.len(), |len| usize::from(*len).max(1)).min(rest.len());
                let (piece, tail) = rest.split_at(len);
                memory::at_most(FACTOR * (fed + len) + BASE_ALLOWANCE, "a piece", || feed(&mut decoder, piece));
                (rest, fed) = (tail, fed + len);
            }
        }
        let justified = FACTOR * fed + BASE_ALLOWANCE;
        assert!(decoder.capacity() <= justified, "{} bytes held for {fed}", decoder.capacity());
        assert!(decoder.buffered() <= fed);
    }
}

/// Checks that arguments encoded as an array decode to the same arguments.
fn check_round_trip(args: Vec<Vec<u8>>) {
    let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
    for arg in &args {
        bytes.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        bytes.extend_from_slice(arg);
        bytes.extend_from_slice(b"\r\n");
    }
    let all = Limits { authenticated: true, bulk_len: 1 << 20, stored_bulk_len: 1 << 20, stored_request_len: 1 << 20 };
    assert_eq!(decode(&bytes, &[], &all, Decoder::feed), [Outcome::Request(args)]);
}
