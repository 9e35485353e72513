//! The first line of a script or a library: `#!lua name=NAME`, `#!lua flags=no-writes`.

use corering_resp::split_inline;

/// The words after `#!`, with quotes as in an inline request. `None` if the line has no end, or its quotes do not pair up.
pub fn words(after_mark: &[u8]) -> Option<Vec<Vec<u8>>> {
    split_inline(&after_mark[..memchr::memchr(b'\n', after_mark)?])
}

/// The text without its first line, whose end stays, so that lines keep their numbers.
pub fn body(source: &[u8]) -> &[u8] {
    memchr::memchr(b'\n', source).map_or(&[], |end| &source[end..])
}
