//! The in-process reply encoding: a type byte, an 8-byte integer or length, and the payload.
//!
//! Guards: a script gets its commands' replies without formatting and parsing RESP text.

use super::reader::Value;

/// Decodes the first element and returns it with the remaining bytes. Returns `None` if it is
/// incomplete.
pub fn read(bytes: &[u8]) -> Option<(Value, &[u8])> {
    let (type_byte, rest) = bytes.split_first()?;
    if *type_byte == b'_' {
        return Some((Value::Null, rest));
    }
    let (number, rest) = rest.split_first_chunk()?;
    let number = i64::from_le_bytes(*number);
    if *type_byte == b':' {
        return Some((Value::Integer(number), rest));
    }
    let len = usize::try_from(number).ok()?;
    let text = || Some((rest.get(..len)?.to_vec(), rest.get(len..)?));
    Some(match type_byte {
        b'+' => text().map(|(text, rest)| (Value::Simple(text), rest))?,
        b'-' => text().map(|(text, rest)| (Value::Error(text), rest))?,
        b'$' => text().map(|(text, rest)| (Value::Bulk(text), rest))?,
        b',' => text().map(|(text, rest)| (Value::Double(text), rest))?,
        b'#' => text().map(|(text, rest)| (Value::Boolean(text == b"t"), rest))?,
        // Skip the format and its colon.
        b'=' => text().map(|(text, rest)| (Value::Verbatim(text.get(4..).unwrap_or_default().to_vec()), rest))?,
        b'*' => read_elements(len, rest).map(|(items, rest)| (Value::Array(items), rest))?,
        b'~' => read_elements(len, rest).map(|(items, rest)| (Value::Set(items), rest))?,
        b'>' => read_elements(len, rest).map(|(items, rest)| (Value::Push(items), rest))?,
        b'%' => {
            let (items, rest) = read_elements(len.checked_mul(2)?, rest)?;
            let mut items = items.into_iter();
            let pairs = std::iter::from_fn(|| Some((items.next()?, items.next()?))).collect();
            (Value::Map(pairs), rest)
        }
        _ => return None,
    })
}

fn read_elements(count: usize, mut rest: &[u8]) -> Option<(Vec<Value>, &[u8])> {
    // Each element takes at least one byte.
    let mut items = Vec::with_capacity(count.min(rest.len()));
    for _ in 0..count {
        let (item, remaining) = read(rest)?;
        items.push(item);
        rest = remaining;
    }
    Some((items, rest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Protocol, Reply, ReplyFormat, ReplyReader};

    #[test]
    fn direct_replies_decode_like_resp_replies() {
        let write = |form: ReplyFormat| {
            let mut bytes = Vec::new();
            let mut reply = Reply::new(&mut bytes, form);
            reply.array(12);
            reply.ok();
            reply.error(b"ERR no\r\nsuch thing");
            reply.integer(-7);
            reply.bulk(b"a\r\nb");
            reply.null();
            reply.null_array();
            reply.map(1);
            reply.bulk(b"");
            reply.double(1.5);
            reply.set(1);
            reply.boolean(true);
            reply.push(0);
            reply.verbatim("txt", b"hi");
            reply.array(0);
            reply.simple("PONG");
            bytes
        };
        for protocol in [Protocol::Resp2, Protocol::Resp3] {
            let mut reader = ReplyReader::new();
            reader.feed(&write(protocol.into()));
            let expected = reader.next_value().unwrap().unwrap();
            let direct = write(ReplyFormat { protocol, is_direct: true });
            assert_eq!(read(&direct), Some((expected, &b""[..])), "{protocol:?}");
            for end in 0..direct.len() {
                assert_eq!(read(&direct[..end]), None, "truncated at {end}");
            }
        }
    }
}
