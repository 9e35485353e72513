//! The write-ahead log (WAL), one per shard: segments, the log buffer, group commit, recovery and
//! trimming. It knows nothing of transactions or tables.

#![deny(unsafe_code)]

pub mod encryption;
pub mod flush;
pub mod journal;
pub mod journal_file;
pub mod log;
pub mod log_buffer;
pub mod quota;
pub mod reader;
pub mod recovery;
pub mod scan;
pub mod segment_marker;
pub mod segments;
pub mod watermarks;

pub use log::{AppendError, Appended, FlushPlan, FlushStep, Log, PendingWork, SpaceClass};
pub use log_buffer::LogIdentity;
pub use recovery::{RecoveredLog, recover};
pub use scan::{LogReport, ReplayBounds};
pub use segments::{PreallocatedSegment, Segment, SegmentDir, SegmentSet};
pub use watermarks::Watermarks;
