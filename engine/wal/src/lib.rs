//! The write-ahead log (WAL), one per shard: segments, the log buffer, group commit, recovery and
//! trimming. It knows nothing of transactions or tables.

#![deny(unsafe_code)]

pub mod begun;
pub mod flush;
pub mod journal;
pub mod journal_file;
pub mod log;
pub mod marks;
pub mod quota;
pub mod recovery;
pub mod reread;
pub mod segments;
pub mod stage;
pub mod walk;

pub use log::{Appended, FlushPlan, Log, Next, Refused, Room, Wants};
pub use marks::Watermarks;
pub use recovery::{Recovered, recover};
pub use segments::{Segment, SegmentDir, SegmentSet, Spare};
pub use stage::LogIdentity;
pub use walk::{Known, LogReport};
