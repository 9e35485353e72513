//! Commands on strings, and on the bitmaps and HyperLogLogs stored in them.

pub mod bitmaps;
pub mod hyperloglog;
pub mod hyperloglog_debug;
pub mod increx;
pub mod lcs;
pub mod multi_key;
pub mod options;
pub mod strings;
