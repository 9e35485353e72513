//! Disk space accounting and write admission: how much more each replica's disk can take, and how
//! much the leader may therefore accept.
//!
//! Guards: the leader starts to reject puts while every reporting replica still has space to flush
//! its memtables, compact, log deletes and restart.
//! Does not: foresee other programs on the same disk, or protect a replica that is down or sends no
//! reports.
//! Leaves to `full_disk.rs`: which replicas' reports count.

use std::collections::VecDeque;

use corering_raft::{LogIndex, RaftOptions};
use corering_runtime::peers::NodeId;
use corering_runtime::{BLOCK, DiskSpace, Fs};

use crate::replication::format::health::HealthReport;
use crate::shard::table_manager::disk_budget::{compaction_reserve, flushed_size_max};

/// A log segment takes at most 1/n of the disk.
const SEGMENT_DISK_DIVISOR: u64 = 128;
const SEGMENT_BYTES_MIN: u64 = 256 << 10;
/// Space amplification: a written byte is in the log, whose segments may stay half empty, and later
/// also in a table.
const SPACE_AMPLIFICATION: u64 = 3;
/// The number of log positions that the leader remembers. At ten a second they cover a minute.
const MARKS_MAX: usize = 600;

/// Scales the log's segments, and what it retains for lagging replicas, down to a small disk.
pub fn fit_to_disk(options: RaftOptions, fs: &dyn Fs) -> RaftOptions {
    let Some(DiskSpace { total, .. }) = fs.space() else { return options };
    let segment = (total / SEGMENT_DISK_DIVISOR).max(SEGMENT_BYTES_MIN).next_multiple_of(BLOCK as u64);
    RaftOptions {
        segment_bytes: options.segment_bytes.min(segment),
        retained_memory_bytes: options.retained_memory_bytes.min(2 * segment),
        ..options
    }
}

/// The quota that tables take which pass through no log.
pub(crate) fn quota_of_tables(bytes: u64) -> u64 {
    bytes.div_ceil(SPACE_AMPLIFICATION)
}

/// A replica's disk space at one moment.
#[derive(Clone, Copy, Debug)]
pub struct SpaceBudget {
    /// Free bytes that the log and the next flush need.
    needed: u64,
    /// Free bytes beyond those, and beyond the reserve for compactions.
    spare: u64,
    /// The same, with the segment that is reserved for deletes.
    spare_for_deletes: u64,
    segment_bytes: u64,
    is_half_full: bool,
}

impl SpaceBudget {
    /// `unflushed`: bytes of log that are not in tables yet. `replicas` like this one share the disk.
    pub fn of(disk: Option<DiskSpace>, log: &RaftOptions, unflushed: u64, replicas: u64) -> SpaceBudget {
        // One segment is preallocated, a restart starts another, and a third fills with deletes
        // before they are flushed.
        let needed = replicas * (3 * log.segment_bytes + log.retained_memory_bytes + flushed_size_max(unflushed));
        let beyond = |needed: u64| {
            disk.map_or(u64::MAX, |disk| disk.free.saturating_sub(needed + compaction_reserve(disk.total))) / replicas
        };
        let (spare, spare_for_deletes) = (beyond(needed), beyond(needed - replicas * log.segment_bytes));
        let is_half_full = disk.is_some_and(|disk| disk.free < disk.total / 2);
        SpaceBudget { needed, spare, spare_for_deletes, segment_bytes: log.segment_bytes, is_half_full }
    }

    pub fn spare(self) -> u64 {
        self.spare
    }

    /// See [`HealthReport::headroom`].
    pub fn headroom(self) -> u64 {
        self.spare / SPACE_AMPLIFICATION
    }

    /// The bytes of entries that fit, whether or not the leader would admit them.
    pub fn entry_bytes_max(self) -> u64 {
        self.spare_for_deletes / SPACE_AMPLIFICATION
    }

    /// See [`HealthReport::resume`].
    pub fn resume(self) -> u64 {
        self.segment_bytes
    }

    /// Whether to flush and compact for space. This starts before writes are refused, and ends
    /// after they resume.
    pub fn is_low(self) -> bool {
        self.headroom() < 2 * self.resume()
    }

    /// A follower compacts all its tables when more than 1/n of their size is garbage. It applies
    /// no entries meanwhile, so this is `None` while the disk has plenty of space.
    pub fn garbage_divisor(self) -> Option<u64> {
        if self.is_low() { Some(16) } else { self.is_half_full.then_some(2) }
    }

    /// Memtables are flushed when the unflushed log exceeds this size, so the log shrinks as the
    /// disk fills.
    pub fn unflushed_max(self) -> u64 {
        (self.spare / 4).max(self.segment_bytes)
    }

    /// Free bytes that a compaction must not use, so that it does not stop writes while it runs.
    pub fn reserved_from_compaction(self) -> u64 {
        self.needed + self.spare / 2
    }
}

/// Turns the replicas' reports into the leader's [quota](corering_wal::quota::Quota).
#[derive(Default)]
pub struct Admission {
    /// Log indexes, each with the quota that was used up to it, oldest first.
    marks: VecDeque<(LogIndex, u64)>,
    is_full: bool,
}

/// The limit of the quota, and the node that determines it. A limit of zero rejects all puts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QuotaLimit {
    pub bytes: u64,
    pub node: NodeId,
}

impl Admission {
    /// Records that the writes which used `used` bytes of quota are in the log up to `last`.
    pub fn mark(&mut self, last: LogIndex, used: u64) {
        if self.marks.len() == MARKS_MAX {
            self.marks.pop_front();
        }
        self.marks.push_back((last, used));
    }

    fn used_at(&self, applied: LogIndex) -> u64 {
        let reached = self.marks.partition_point(|(last, _)| *last <= applied);
        self.marks.get(reached.saturating_sub(1)).map_or(0, |(_, used)| *used)
    }

    /// The quota that fills the reporting replica's disk.
    pub fn limit_of(&self, report: &HealthReport) -> u64 {
        self.used_at(report.applied).saturating_add(report.headroom)
    }

    pub fn is_full(&self) -> bool {
        self.is_full
    }

    /// `None` if there are no reports.
    pub fn limit(&mut self, used: u64, reports: &[(NodeId, HealthReport)]) -> Option<QuotaLimit> {
        let headroom_min = |report: &HealthReport| if self.is_full { report.resume } else { report.resume / 4 };
        let limits = reports.iter().map(|(node, report)| {
            let has_space = self.limit_of(report).saturating_sub(used) >= headroom_min(report).max(1);
            QuotaLimit { bytes: if has_space { self.limit_of(report) } else { 0 }, node: *node }
        });
        let limit = limits.min_by_key(|limit| limit.bytes)?;
        self.is_full = limit.bytes == 0;
        Some(limit)
    }
}

#[cfg(test)]
mod tests {
    use corering_raft::ReplicaId;

    use super::*;

    fn report(node: u16, applied: u64, headroom: u64) -> (NodeId, HealthReport) {
        let (from, applied) = (ReplicaId(node.into()), LogIndex(applied));
        (
            NodeId(node),
            HealthReport { from, applied, headroom, resume: 100, is_damaged: false, is_opening: false, rebuild: None },
        )
    }

    #[test]
    fn writes_that_a_replica_has_not_applied_count_against_its_headroom() {
        let mut admission = Admission::default();
        [(10, 0), (20, 5000), (30, 5600)].into_iter().for_each(|(last, used)| admission.mark(LogIndex(last), used));
        let limit = admission.limit(5600, &[report(0, 30, 700), report(1, 29, 1000)]);
        assert_eq!(limit, Some(QuotaLimit { bytes: 6000, node: NodeId(1) }));
    }

    #[test]
    fn writes_resume_at_more_headroom_than_they_stop_at() {
        let mut admission = Admission::default();
        let limits = [25, 24, 99, 100].map(|headroom| admission.limit(0, &[report(0, 0, headroom)]).unwrap().bytes);
        assert_eq!(limits, [25, 0, 0, 100]);
    }
}
