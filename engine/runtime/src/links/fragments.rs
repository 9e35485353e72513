//! The framing of a peer stream. A stream carries frames in one direction, in fragments:
//!
//! ```text
//!  0     4      5   8     12
//!  | len | kind | 0 | crc | bytes: len ...
//! ```
//!
//! `kind` is 1 for a whole frame, 2 for a fragment that more follow, and 3 for the last fragment.
//! `crc` covers everything else. Whole frames may be interleaved with the fragments of another.

use std::io;
use std::sync::Arc;

use crate::peers::FRAME_LEN_MAX;

/// A longer frame is split into fragments of this length.
pub const FRAGMENT_LEN: usize = 64 << 10;
pub const HEADER_LEN: usize = 12;
pub const WHOLE: u8 = 1;
pub const PART: u8 = 2;
pub const LAST: u8 = 3;

fn crc(header: &[u8], bytes: &[u8]) -> [u8; 4] {
    let mut crc = crc32fast::Hasher::new();
    crc.update(header);
    crc.update(bytes);
    crc.finalize().to_le_bytes()
}

pub fn put_fragment(out: &mut Vec<u8>, kind: u8, bytes: &[u8]) {
    let start = out.len();
    out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(&[kind, 0, 0, 0]);
    out.extend_from_slice(&crc(&out[start..], bytes));
    out.extend_from_slice(bytes);
}

/// Reassembles frames from the bytes of one stream.
#[derive(Default)]
pub struct FrameDecoder {
    /// Received bytes that are not decoded yet.
    pub unread: Vec<u8>,
    /// The fragments of an incomplete frame.
    parts: Vec<u8>,
}

impl FrameDecoder {
    /// Calls `each` with every complete frame. After an error the stream is unusable.
    pub fn decode(&mut self, mut each: impl FnMut(Arc<[u8]>)) -> io::Result<()> {
        let invalid = |what: &str| Err(io::Error::new(io::ErrorKind::InvalidData, what.to_owned()));
        let mut left = &self.unread[..];
        while let Some((header, rest)) = left.split_first_chunk::<HEADER_LEN>() {
            let [a, b, c, d, kind, ..] = *header;
            let len = u32::from_le_bytes([a, b, c, d]) as usize;
            if !(1..=FRAGMENT_LEN).contains(&len)
                || !(WHOLE..=LAST).contains(&kind)
                || self.parts.len() + len > FRAME_LEN_MAX
            {
                return invalid("invalid frame header");
            }
            let Some((bytes, rest)) = rest.split_at_checked(len) else { break };
            if header[8..] != crc(&header[..8], bytes) {
                return invalid("a frame has a wrong checksum");
            }
            if kind == WHOLE {
                each(bytes.into());
            } else {
                self.parts.extend_from_slice(bytes);
            }
            if kind == LAST {
                each(std::mem::take(&mut self.parts).into());
            }
            left = rest;
        }
        self.unread.drain(..self.unread.len() - left.len());
        Ok(())
    }
}

/// Decodes the frames in `bytes`, fed `at_a_time` bytes at a time.
#[cfg(test)]
pub fn frames_in(bytes: &[u8], at_a_time: usize) -> io::Result<Vec<Arc<[u8]>>> {
    let (mut decoder, mut frames) = (FrameDecoder::default(), Vec::new());
    for chunk in bytes.chunks(at_a_time) {
        decoder.unread.extend_from_slice(chunk);
        decoder.decode(|frame| frames.push(frame))?;
    }
    Ok(frames)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_frames_are_rejected() {
        let mut stream = Vec::new();
        put_fragment(&mut stream, WHOLE, b"hello");
        assert_eq!(stream[..8], [5, 0, 0, 0, 1, 0, 0, 0]);
        for len in 1..stream.len() {
            assert_eq!(*frames_in(&stream, len).unwrap()[0], *b"hello");
            assert!(frames_in(&stream[..len], 1).unwrap().is_empty(), "truncated to {len}");
        }
        assert!(frames_in(b"GET / HTTP/1.1\r\n\r\n", 1).is_err());
        // If a flipped bit increases the length, the decoder waits for more bytes.
        stream.resize(HEADER_LEN + FRAGMENT_LEN, 0);
        for bit in 0..(HEADER_LEN + 5) * 8 {
            let (mut decoder, mut frames) = (FrameDecoder { unread: stream.clone(), parts: Vec::new() }, 0);
            decoder.unread[bit / 8] ^= 1 << (bit % 8);
            assert!(decoder.decode(|_| frames += 1).is_err() && frames == 0, "bit {bit}");
        }
    }
}
