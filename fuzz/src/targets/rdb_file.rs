//! Fuzzes `corering_rdb::file_reader`: RDB files.

use std::io::Read;

use corering_rdb::file_reader::{FileReader, Record};
use corering_rdb::{Input, ReadError};

use crate::memory;

/// LZF expands a byte up to 88 times, and each one-byte element may become a vector.
const EXPANSION_MAX: usize = 88 * 256;

/// Delivers one byte per read.
pub(super) struct Trickle<'a>(pub &'a [u8]);

impl Read for Trickle<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        (&mut self.0).take(1).read(buffer)
    }
}

pub fn check(input: &[u8]) {
    check_with(input, |outcome| outcome);
}

/// Planted bug: takes the end of the input for the end of the file.
pub fn planted(input: &[u8]) {
    check_with(input, |outcome| if let Err(ReadError::Truncated { offset }) = outcome { Ok(offset) } else { outcome });
}

/// The file's length.
type Outcome = Result<u64, ReadError>;

fn read(source: impl Read, mut visit: impl FnMut(std::fmt::Arguments<'_>)) -> Outcome {
    let mut input = Input::new(source);
    let mut file = FileReader::open(&mut input)?;
    loop {
        match file.next_record()? {
            Record::End => return Ok(input.offset()),
            record => visit(format_args!("{record:?} {:?}", file.part)),
        }
    }
}

fn check_with(input: &[u8], alter: fn(Outcome) -> Outcome) {
    let outcome = memory::at_most((1 << 20) + EXPANSION_MAX * input.len(), "a file", || read(input, |_| ()));
    let describe = |source: &mut dyn Read| {
        let mut records = Vec::new();
        (read(source, |record| records.push(record.to_string())).map_err(|error| error.to_string()), records)
    };
    assert_eq!(describe(&mut &input[..]), describe(&mut Trickle(input)));
    for len in outcome.into_iter().flat_map(|len| [len / 2, len - 1]) {
        let cut = alter(read(&input[..len as usize], |_| ()));
        assert!(matches!(cut, Err(ReadError::Truncated { offset }) if offset == len), "{cut:?}");
    }
}
