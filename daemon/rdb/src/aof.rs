//! Reads the commands of an append-only file or a replication stream, and the manifest that lists
//! the parts of an append-only file.
//!
//! ```text
//!  command:       *count CRLF | for each argument: $length CRLF bytes CRLF
//!  annotation:    #text CRLF
//!  manifest line: file NAME seq NUMBER type b|i|h        base, increment or history
//! ```

use std::io::Read;
use std::ops::Range;

use corering_resp::{OwnedRequest, Request, parse_i64, parse_u64, split_inline};

use super::{DECODED_MAX, Input, ReadError};

/// Keeps the positions in an [`OwnedRequest`] within 32 bits.
const TRANSACTION_BYTES_MAX: u64 = 3 << 30;

/// Consecutive commands, each with its byte offset.
#[derive(Default, Debug)]
pub struct Commands {
    args: OwnedRequest,
    commands: Vec<(u64, Range<usize>)>,
}

impl Commands {
    pub fn push(&mut self, offset: u64, args: &[&[u8]]) {
        let first = self.args.request().len();
        args.iter().for_each(|arg| self.args.push(arg));
        self.commands.push((offset, first..first + args.len()));
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (u64, Request<'_>)> {
        self.commands.iter().map(|(offset, args)| (*offset, self.args.slice(args.clone())))
    }

    /// Whether these are enough commands for one batch.
    pub fn is_full(&self) -> bool {
        self.args.size() >= 1 << 20
    }

    /// Reads a command, an annotation or a whole transaction. After an error it has added nothing.
    pub fn read(&mut self, input: &mut Input<impl Read>) -> Result<(), ReadError> {
        let (count, end_max) = (self.commands.len(), input.offset() + TRANSACTION_BYTES_MAX);
        let mut read = || {
            if self.read_command(input, end_max)?.eq_ignore_ascii_case(b"multi") {
                while !self.read_command(input, end_max)?.eq_ignore_ascii_case(b"exec") {}
            }
            Ok(())
        };
        read().inspect_err(|_| self.commands.truncate(count))
    }

    /// Returns the command's name, which is empty for an annotation.
    fn read_command(&mut self, input: &mut Input<impl Read>, end_max: u64) -> Result<&[u8], ReadError> {
        if input.peek(1)? == b"#" {
            return input.line().map(|_| &[][..]);
        }
        let (offset, first) = (input.offset(), self.args.request().len());
        let count = read_number(input, b'*')?;
        if count == 0 {
            return Err(ReadError::Invalid { offset, what: "the command is empty".into() });
        }
        for _ in 0..count {
            let len = read_number(input, b'$')?;
            if len > DECODED_MAX as u64 || input.offset() + len > end_max {
                return Err(input.error("an argument exceeds 512 MiB, or a transaction 3 GiB"));
            }
            match input.bytes(len as usize + 2)?.strip_suffix(b"\r\n") {
                Some(arg) => self.args.push(arg),
                None => return Err(input.error("the argument does not have its declared length")),
            }
        }
        self.commands.push((offset, first..self.args.request().len()));
        Ok(self.args.request().arg(first))
    }
}

fn read_number(input: &mut Input<impl Read>, prefix: u8) -> Result<u64, ReadError> {
    let offset = input.offset();
    let invalid = || {
        let what = format!("expected '{}', a number and CR LF, as in an append-only file", char::from(prefix));
        ReadError::Invalid { offset, what }
    };
    if input.peek(1)?.first().is_some_and(|first| *first != prefix) {
        return Err(invalid());
    }
    input.line()?[1..].strip_suffix(b"\r\n").and_then(|text| parse_i64(text)?.try_into().ok()).ok_or_else(invalid)
}

/// Returns the names of a manifest's files, in the order in which they are loaded.
pub fn parse_manifest(text: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    if text.contains(&0) {
        return Err("the manifest is binary or UTF-16; it must be UTF-8".into());
    }
    let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text);
    let separator = if text.contains(&b'\n') { b'\n' } else { b'\r' };
    let (mut base, mut increments, mut last_sequence) = (None, Vec::new(), None);
    for (line, number) in text.split(|byte| *byte == separator).map(<[u8]>::trim_ascii).zip(1_u64..) {
        if line.is_empty() || line.starts_with(b"#") {
            continue;
        }
        let refuse = |what: &str| Err(format!("line {number}: {what}"));
        let words = split_inline(line).filter(|words| words.len() % 2 == 0).unwrap_or_default();
        let field = |name: &[u8]| {
            let mut values = words.chunks(2).filter(|pair| pair[0].eq_ignore_ascii_case(name));
            values.next().filter(|_| values.next().is_none()).map(|pair| &pair[1][..])
        };
        let (Some(name), sequence @ Some(_), Some([kind @ (b'b' | b'i' | b'h')])) =
            (field(b"file"), field(b"seq").and_then(parse_u64), field(b"type"))
        else {
            return refuse("expected `file NAME seq NUMBER type b|i|h`");
        };
        match kind {
            _ if name.contains(&b'/') => return refuse("the file must be in the manifest's directory"),
            b'b' if base.is_some() => return refuse("this is a second base file"),
            b'b' => base = Some(name.to_vec()),
            b'i' if sequence <= last_sequence => return refuse("the sequence numbers must ascend"),
            b'i' => {
                last_sequence = sequence;
                increments.push(name.to_vec());
            }
            _ => {}
        }
    }
    let names: Vec<_> = base.into_iter().chain(increments).collect();
    if names.is_empty() { Err("the manifest lists no files".into()) } else { Ok(names) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_lists_its_base_first_and_no_history() {
        let text =
            "\u{feff}file i seq 2 type i startoffset 7\r\n\r\n# note\nfile h seq 1 type h\nfile \"a b\" seq 2 type b";
        assert_eq!(parse_manifest(text.as_bytes()).unwrap(), [&b"a b"[..], b"i"]);
        for line in ["file ../x seq 3 type i", "file x seq 2 type i", "file x seq 3 type b", "file x seq 3 type"] {
            assert!(parse_manifest(format!("{text}\n{line}").as_bytes()).unwrap_err().starts_with("line 6"));
        }
    }

    #[test]
    fn a_transaction_is_read_whole_or_not_at_all() {
        let bytes = b"*1\r\n$5\r\nMULTI\r\n#TS:1\r\n*2\r\n$3\r\nDEL\r\n$0\r\n\r\n*1\r\n$4\r\nexec\r\n";
        let mut commands = Commands::default();
        for len in 0..bytes.len() {
            let read = commands.read(&mut Input::new(&bytes[..len]));
            assert!(matches!(read, Err(ReadError::Truncated { offset }) if offset == len as u64));
        }
        commands.read(&mut Input::new(&bytes[..])).unwrap();
        assert!(commands.iter().map(|(offset, request)| (offset, request.len())).eq([(0, 1), (22, 2), (41, 1)]));
    }
}
