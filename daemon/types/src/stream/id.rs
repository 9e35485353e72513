//! Stream entry IDs: a time in milliseconds and a sequence number within that millisecond.

use std::fmt;

use corering_exec::errors::CommandError;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct StreamId {
    pub ms: u64,
    pub seq: u64,
}

pub const INVALID: CommandError = CommandError::fixed("ERR Invalid stream ID specified as stream command argument");

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.seq)
    }
}

/// Parses a number as C does: leading zeros are allowed, and so is a sign that does not change the
/// value.
fn parse_u64(text: &[u8]) -> Option<u64> {
    let digits = match text {
        [b'+', digits @ ..] => digits,
        [b'-', digits @ ..] if digits.iter().all(|digit| *digit == b'0') => digits,
        digits => digits,
    };
    let is_number = !digits.is_empty() && digits.iter().all(u8::is_ascii_digit);
    std::str::from_utf8(digits).ok().filter(|_| is_number)?.parse().ok()
}

/// The ID that a client requests for a new entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NewId {
    /// `*`: generated from the clock.
    Auto,
    /// `ms-*`: the next sequence number in this millisecond.
    AutoSeq(u64),
    Explicit(StreamId),
}

impl NewId {
    pub fn parse(text: &[u8]) -> Result<NewId, CommandError> {
        match text.strip_suffix(b"-*") {
            Some(ms) => parse_u64(ms).map(NewId::AutoSeq).ok_or(INVALID),
            None => StreamId::parse(text, 0).map(NewId::Explicit),
        }
    }
}

impl StreamId {
    pub const MIN: StreamId = StreamId { ms: 0, seq: 0 };
    pub const MAX: StreamId = StreamId { ms: u64::MAX, seq: u64::MAX };
    pub const LEN: usize = 16;

    /// Parses `ms-seq`, or `ms` alone, which gets the default sequence number.
    pub fn parse(text: &[u8], default_seq: u64) -> Result<StreamId, CommandError> {
        let (ms, seq) = match text.iter().position(|byte| *byte == b'-') {
            None => (text, Some(default_seq)),
            Some(at) => (&text[..at], self::parse_u64(&text[at + 1..])),
        };
        self::parse_u64(ms).zip(seq).map(|(ms, seq)| StreamId { ms, seq }).ok_or(INVALID)
    }

    pub fn parse_all<'a>(texts: impl IntoIterator<Item = &'a [u8]>) -> Result<Vec<StreamId>, CommandError> {
        texts.into_iter().map(|text| StreamId::parse(text, 0)).collect()
    }

    /// Like [`StreamId::parse`], but also accepts `-` and `+` for the minimum and maximum ID.
    pub fn parse_any(text: &[u8], default_seq: u64) -> Result<StreamId, CommandError> {
        match text {
            b"-" => Ok(StreamId::MIN),
            b"+" => Ok(StreamId::MAX),
            text => StreamId::parse(text, default_seq),
        }
    }

    /// Parses a range bound: `-`, `+`, an ID, or `(` and an exclusive ID.
    pub fn parse_bound(text: &[u8], is_upper: bool) -> Result<StreamId, CommandError> {
        let default_seq = if is_upper { u64::MAX } else { 0 };
        match text {
            [b'(', id @ ..] => {
                let id = StreamId::parse(id, default_seq)?;
                if is_upper {
                    id.predecessor().ok_or(CommandError::fixed("ERR invalid end ID for the interval"))
                } else {
                    id.successor().ok_or(CommandError::fixed("ERR invalid start ID for the interval"))
                }
            }
            id => StreamId::parse_any(id, default_seq),
        }
    }

    /// Returns the next possible ID.
    pub fn successor(self) -> Option<StreamId> {
        match self.seq.checked_add(1) {
            Some(seq) => Some(StreamId { seq, ..self }),
            None => self.ms.checked_add(1).map(|ms| StreamId { ms, seq: 0 }),
        }
    }

    pub fn predecessor(self) -> Option<StreamId> {
        match self.seq.checked_sub(1) {
            Some(seq) => Some(StreamId { seq, ..self }),
            None => self.ms.checked_sub(1).map(|ms| StreamId { ms, seq: u64::MAX }),
        }
    }

    /// Encodes the ID so that byte order equals ID order.
    pub fn to_bytes(self) -> [u8; StreamId::LEN] {
        (u128::from(self.ms) << 64 | u128::from(self.seq)).to_be_bytes()
    }

    /// Decodes the leading bytes. Returns the minimum ID if there are too few.
    pub fn from_bytes(bytes: &[u8]) -> StreamId {
        let id = bytes.first_chunk().map_or(0, |id| u128::from_be_bytes(*id));
        StreamId { ms: (id >> 64) as u64, seq: id as u64 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_parsed_and_formatted() {
        let id = |ms, seq| StreamId { ms, seq };
        assert_eq!(StreamId::parse(b"5-7", 9), Ok(id(5, 7)));
        assert_eq!(StreamId::parse(b"5", 9), Ok(id(5, 9)));
        assert_eq!((StreamId::parse(b"+5-007", 9), StreamId::parse(b"05--0", 9)), (Ok(id(5, 7)), Ok(id(5, 0))));
        for invalid in ["", "-", "+", "5-", "-5", "x", "5-x", "5-6-7", "18446744073709551616", " 5", "5--1", "(5"] {
            assert!(StreamId::parse(invalid.as_bytes(), 0).is_err(), "{invalid}");
        }
        assert_eq!(StreamId::parse_bound(b"(5", true), Ok(id(5, u64::MAX - 1)));
        assert_eq!(StreamId::parse_bound(b"(5", false), Ok(id(5, 1)));
        assert!(StreamId::parse_bound(b"(0-0", true).is_err());
        assert_eq!((id(5, u64::MAX).successor(), id(6, 0).predecessor()), (Some(id(6, 0)), Some(id(5, u64::MAX))));
        assert_eq!(StreamId::MAX.successor(), None);
        assert_eq!(StreamId::from_bytes(&id(5, 7).to_bytes()), id(5, 7));
        assert_eq!(id(5, 7).to_string(), "5-7");
    }
}
