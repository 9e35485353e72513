//! Looks ahead at pipelined requests that have arrived but have not been parsed yet.
//!
//! Guards: it consumes and validates nothing, and stops at the first bytes that are not in the
//! usual form. Its results are only hints.

use super::number::usual_header;

/// Fills `keys` with the first argument, usually a key, of each request in `bytes`. Returns how
/// many it found. Stops if the first two requests have the same key, because such a pipeline
/// usually targets one collection.
pub fn look_ahead<'a>(mut bytes: &'a [u8], found: &mut [&'a [u8]]) -> usize {
    let mut count = 0;
    while count < found.len() {
        if count == 2 && found[0] == found[1] {
            return 1;
        }
        let Some((args, rest)) = usual_header(bytes, b'*') else { break };
        bytes = rest;
        for at in 0..args {
            let Some((len, rest)) = usual_header(bytes, b'$') else { return count };
            // The key is usable even if the rest of its request has not arrived.
            if at == 1 {
                let Some(key) = rest.get(..len) else { return count };
                found[count] = key;
                count += 1;
            }
            let Some(rest) = rest.get(len + 2..) else { return count };
            bytes = rest;
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(bytes: &[u8]) -> Vec<&[u8]> {
        let mut found = [&[][..]; 3];
        let count = look_ahead(bytes, &mut found);
        found[..count].to_vec()
    }

    #[test]
    fn keys_of_whole_requests_are_seen_as_far_as_there_is_room() {
        let get = b"*2\r\n$3\r\nGET\r\n$2\r\nk1\r\n";
        let set = b"*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$4\r\n*1\r\n\r\n";
        assert_eq!(seen(&[&get[..], set, get, get].concat()), [&b"k1"[..], b"key", b"k1"]);
        assert_eq!(seen(&[&get[..], get, set].concat()), [b"k1"]);
        let mut first = [&[][..]];
        assert_eq!((look_ahead(set, &mut first), first[0]), (1, &b"key"[..]));
        assert_eq!(seen(b"*1\r\n$4\r\nPING\r\n*2\r\n$3\r\nGET\r\n$1\r\nx\r\n"), [b"x"]);
    }

    #[test]
    fn what_is_not_all_there_or_not_a_request_ends_the_look() {
        let set = b"*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$4\r\nval";
        assert_eq!(seen(set), [b"key"]);
        for bad in
            [&b""[..], b"*", b"*2", b"*2\r\n$3\r\nGET\r\n$9\r\nk", b"GET k\r\n", b"*2\r\n$-1\r\n", b"*x\r\n", b"*\r\n"]
        {
            assert!(seen(bad).is_empty(), "{}", bad.escape_ascii());
        }
        assert!(seen(b"*2\r\n$999999999\r\nGET\r\n$1\r\nk\r\n").is_empty());
        assert!(seen(b"*2\r\n$9999999999\r\nGET\r\n$1\r\nk\r\n").is_empty());
    }
}
