//! Commands on strings, and on the bitmaps and HyperLogLogs stored in them.

pub mod bits;
pub mod increx;
pub mod lcs;
pub mod multi_key;
pub mod options;
pub mod sketch_debug;
pub mod sketches;
pub mod strings;
