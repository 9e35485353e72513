//! The write-ahead log (WAL), one per shard: segments, the log buffer, group commit, recovery and
//! trimming. It knows nothing of transactions or tables.

#![deny(unsafe_code)]

pub mod segment_marker;
pub mod flush;
pub mod journal;
pub mod journal_file;
pub mod log;
pub mod watermarks;
pub mod quota;
pub mod recovery;
pub mod reader;
pub mod segments;
pub mod log_buffer;
pub mod scan;

pub use log::{Appended, FlushPlan, Log, FlushStep, AppendError, SpaceClass, PendingWork};
pub use watermarks::Watermarks;
pub use recovery::{RecoveredLog, recover};
pub use segments::{Segment, SegmentDir, SegmentSet, PreallocatedSegment};
pub use log_buffer::LogIdentity;
pub use scan::{ReplayBounds, LogReport};
