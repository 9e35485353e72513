//! Parses the shebang line of a script or library: `#!lua name=NAME`, `#!lua flags=no-writes`.

use corering_resp::split_inline;

/// Splits the line after `#!` like an inline request. Returns `None` if it has no newline or its
/// quotes are unbalanced.
pub fn words(after_shebang: &[u8]) -> Option<Vec<Vec<u8>>> {
    split_inline(&after_shebang[..memchr::memchr(b'\n', after_shebang)?])
}

/// Returns the source without its first line. The newline stays, to preserve line numbers.
pub fn body(source: &[u8]) -> &[u8] {
    memchr::memchr(b'\n', source).map_or(&[], |end| &source[end..])
}
