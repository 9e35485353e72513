//! Looks ahead at pipelined requests that have arrived but have not been parsed yet.
//!
//! Guards: it consumes and validates nothing, and stops at the first bytes that are not in the
//! usual form. Its results are only hints.

use super::number::parse_header_fast;

/// Fills `keys` with the first argument, usually a key, of the first `keys.len()` requests in
/// `bytes`. Returns how many it found. Stops if the first two requests have the same key, because
/// such a pipeline usually targets one collection.
#[inline]
pub fn look_ahead<'a>(mut bytes: &'a [u8], keys: &mut [&'a [u8]]) -> usize {
    let mut count = 0;
    for _ in 0..keys.len() {
        if count == 2 && keys[0] == keys[1] {
            return 1;
        }
        let Some((args, rest)) = parse_header_fast(bytes, b'*') else { break };
        bytes = rest;
        for index in 0..args {
            let Some((len, rest)) = parse_header_fast(bytes, b'$') else { return count };
            // The key is usable even if the rest of its request has not arrived.
            if index == 1 {
                let Some(key) = rest.get(..len) else { return count };
                keys[count] = key;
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

    fn keys_ahead(bytes: &[u8]) -> Vec<&[u8]> {
        let mut keys = [&[][..]; 3];
        let count = look_ahead(bytes, &mut keys);
        keys[..count].to_vec()
    }

    #[test]
    fn keys_of_complete_requests_are_found_up_to_the_capacity() {
        let get = b"*2\r\n$3\r\nGET\r\n$2\r\nk1\r\n";
        let set = b"*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$4\r\n*1\r\n\r\n";
        assert_eq!(keys_ahead(&[&get[..], set, get, get].concat()), [&b"k1"[..], b"key", b"k1"]);
        assert_eq!(keys_ahead(&[&get[..], get, set].concat()), [b"k1"]);
        let mut first = [&[][..]];
        assert_eq!((look_ahead(set, &mut first), first[0]), (1, &b"key"[..]));
        assert_eq!(keys_ahead(b"*1\r\n$4\r\nPING\r\n*2\r\n$3\r\nGET\r\n$1\r\nx\r\n"), [b"x"]);
    }

    /// Otherwise a pipeline without keys would take quadratic time.
    #[test]
    fn requests_without_keys_count_towards_the_limit() {
        let pings = b"*1\r\n$4\r\nPING\r\n".repeat(3);
        assert!(keys_ahead(&[&pings[..], b"*2\r\n$3\r\nGET\r\n$1\r\nx\r\n"].concat()).is_empty());
    }

    #[test]
    fn incomplete_or_malformed_input_stops_the_lookahead() {
        let set = b"*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$4\r\nval";
        assert_eq!(keys_ahead(set), [b"key"]);
        for bad in
            [&b""[..], b"*", b"*2", b"*2\r\n$3\r\nGET\r\n$9\r\nk", b"GET k\r\n", b"*2\r\n$-1\r\n", b"*x\r\n", b"*\r\n"]
        {
            assert!(keys_ahead(bad).is_empty(), "{}", bad.escape_ascii());
        }
        assert!(keys_ahead(b"*2\r\n$999999999\r\nGET\r\n$1\r\nk\r\n").is_empty());
        assert!(keys_ahead(b"*2\r\n$9999999999\r\nGET\r\n$1\r\nk\r\n").is_empty());
    }
}
