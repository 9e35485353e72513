//! Raft's persistent state: the hard state (term and vote), the membership and the log.
//!
//! Guards: [`RaftStore::write`] returns only once everything is durable. Truncated entries never
//! reappear: a later write takes precedence, and the first retained segment records the entry that
//! precedes it.
//! Crash leaves: the last write either torn, which equals no write, or complete. Both are allowed,
//! because it was not acknowledged.
//!
//! | a crash leaves | the next open |
//! |---|---|
//! | `member` torn, or one of its mirrors stale | uses the other mirror (`engine/format/src/mirror.rs`); the vote was not sent |
//! | the last batch torn | ignores it: it was not acknowledged |
//! | the last batch complete but not acknowledged | keeps it: a leader may commit or truncate it |
//! | a segment without a header for its own number | removes it: it was never started |
//! | a new segment that `member` does not record yet | keeps it: nothing in it was acknowledged |
//! | compacted segments partly removed | starts at the first that exists; they are removed one by one, oldest first |
//! | segments retained for other replicas (`*.old`) | removes them: a replica that needs them gets a snapshot |
//!
//! Anything else is damage, and the open fails with [`Error::Corrupt`] before it removes a file. To
//! distinguish the two, `member` records the [`LogExtent`]: at each open, before a new segment's
//! first batch is acknowledged, before segments are removed, when the log is idle, and at close.
//!
//! | damage | detected by |
//! |---|---|
//! | a batch, with a later one intact | the later one: only one write was in flight at a time |
//! | the last batches | `next_batch`, unless they were written after the extent was saved |
//! | the first or last segment missing, truncated or with a bad header | the extent |
//! | a segment in between | the batch number in the next header |
//! | a bad header, and no extent (release 2d3b80d) | a valid batch of that segment after it |
//! | `member` older than the log | an entry of a later term than the hard state's |
//!
//! Files are never truncated. A batch names the entry that precedes it, and replaces everything
//! that the log had after that entry. Batches are numbered across all segments, so a stale one is
//! detected.
//!
//! Log compaction drops the entries that are in tables, and their segments. A segment's header has
//! the term and index of the entry before its first, so that id survives. The membership as of that
//! entry is saved in `member` first. A segment that another replica or a watch may need is renamed
//! instead, and retained as long as [`Retention`] allows.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{Lsn, ShardId};
use corering_base::layout::{ENTRIES_DIR, MEMBER_FILE, old_segment_name};
use corering_format::mirror_file::MirrorFile;
use corering_runtime::cipher::{Cipher, Encryptor};
use corering_runtime::{BLOCK, Executor, File, Fs, IoBuf, IoOp, OpenMode, off_core};
use corering_wal::log_buffer::LogIdentity;
use corering_wal::segments::{Segment, SegmentDir};
use parking_lot::Mutex;

use super::entry_index::EntryIndex;
use super::prealloc::SegmentPool;
use super::replay::{SegmentListing, list_segments, replay_intact_part, replay_log};
use super::{Algorithm, FeatureLevel, LogId, LogIndex, Members, ReplicaId};
use crate::format::entry_log::{LogBatch, LogSegmentHeader};
use crate::format::member::{LogExtent, MemberRecord};
use crate::protocol::{Entry, HardState, Membership, Payload, RaftLog, WriteRequest};

/// The initial Raft state of a replica that is about to join a group for the first time.
#[derive(Clone, Debug)]
pub struct Bootstrap {
    pub cluster: u64,
    /// Chosen at random for this replica.
    pub id: ReplicaId,
    pub members: Members,
    /// The replica's tables contain all entries up to this one. Zero for a new group.
    pub last_included: LogId,
}

/// A segment of the live log.
struct LiveSegment {
    file: Arc<dyn File>,
    sequence: u64,
    /// See [`LogSegmentHeader::prev`].
    prev: LogIndex,
    capacity: u64,
}

/// A compacted segment that is retained for other replicas or for watches.
struct RetainedSegment {
    sequence: u64,
    /// It contains no entry after this index.
    last: LogIndex,
    bytes: u64,
}

/// Which segments to retain although their entries are in tables.
#[derive(Clone, Copy)]
pub struct Retention {
    /// Retain segments with entries after this index, while all segments together take at most
    /// `bytes_max`.
    pub needed_after: LogIndex,
    pub bytes_max: u64,
    /// Retain the newest segments, up to this many bytes.
    pub history_bytes: u64,
}

/// Retained segments are limited to 1/n of the space that would be free without the log.
const RETAINED_SPACE_DIVISOR: u64 = 4;
/// For longer writes, filling a preallocated segment with zeros costs more than it saves.
const SHORT_WRITE: u64 = 64 << 10;
/// Longer batches are encoded off the thread that sends heartbeats.
const LONG_BATCH: u64 = 1 << 20;

pub struct RaftStore {
    dir: SegmentDir,
    member: Arc<Mutex<MirrorFile>>,
    record: MemberRecord,
    /// Whether `record` has changed since it was saved.
    is_record_stale: bool,
    /// Oldest first. The last one is being written, if `has_active_segment`.
    live: VecDeque<LiveSegment>,
    /// Oldest first. They precede the live segments.
    retained: VecDeque<RetainedSegment>,
    /// Their total size, cached: each writer round needs it, and a long history has thousands of
    /// segments.
    retained_bytes: u64,
    /// The disk space allowed for retained segments, computed when the last one was added.
    retained_bytes_max: u64,
    entry_index: Arc<Mutex<EntryIndex>>,
    /// Whether a segment was started since the store was opened.
    has_active_segment: bool,
    /// The offset of the next batch in the last segment.
    offset: u64,
    pool: SegmentPool,
    next_batch: u64,
    encryptor: Option<Encryptor>,
}

/// The state recovered by [`RaftStore::open`].
pub struct RecoveredStore {
    pub store: RaftStore,
    pub log: RaftLog,
    /// The commit index recorded in the log.
    pub commit_index: LogIndex,
}

fn segment_dir(fs: &Arc<dyn Fs>, cluster: u64, segment_bytes: u64) -> SegmentDir {
    // `id` is unused: Raft log segments have their own header format.
    let id = LogIdentity { db_id: cluster, shard: ShardId(0) };
    SegmentDir { fs: Arc::clone(fs), path: PathBuf::from(ENTRIES_DIR), id, segment_bytes, history_bytes: 0 }
}

impl Bootstrap {
    /// [`Bootstrap::create_with`] for a Raft group.
    pub fn create(&self, fs: &Arc<dyn Fs>) -> Result<()> {
        self.create_with(fs, Algorithm::Raft)
    }

    /// Creates the files. A crash leaves either all of them or none that count, and a retry
    /// restarts an interrupted attempt.
    pub fn create_with(&self, fs: &Arc<dyn Fs>, algorithm: Algorithm) -> Result<()> {
        self.create_at_level(fs, algorithm, FeatureLevel::CURRENT)
    }

    /// Like [`Bootstrap::create_with`], for a group whose other founders may run older builds.
    pub fn create_at_level(&self, fs: &Arc<dyn Fs>, algorithm: Algorithm, level: FeatureLevel) -> Result<()> {
        let (path, entries) = (Path::new(MEMBER_FILE), Path::new(ENTRIES_DIR));
        let shown = |path: &Path| fs.root().join(path);
        let exists = |path: &Path| fs.exists(path).map_err(|e| Error::io("look for", shown(path), e));
        let mut member = match exists(path)? {
            true => match MirrorFile::load(fs, path)? {
                (member, None) => member,
                (_, Some(_)) => {
                    return Err(Error::invalid(format!("{} already belongs to a Raft group", fs.root().display())));
                }
            },
            false => MirrorFile::create(fs, path)?,
        };
        if !exists(entries)? {
            fs.create_dir(entries).map_err(|e| Error::io("create", shown(entries), e))?;
        }
        for name in fs.list(entries).map_err(|e| Error::io("list", shown(entries), e))? {
            let leftover = entries.join(name);
            fs.remove_file(&leftover).map_err(|e| Error::io("remove", shown(&leftover), e))?;
        }
        let first = segment_dir(fs, self.cluster, 0).file_path(1);
        let file = fs.open(&first, OpenMode::CreateNewDirect).map_err(|e| Error::io("create", shown(&first), e))?;
        let header = LogSegmentHeader {
            cluster: self.cluster,
            replica: self.id,
            segment: 1,
            batch: 1,
            prev: self.last_included,
        };
        file.write_durable_blocking(0, &header.encode()).map_err(|e| Error::io("write", shown(&first), e))?;
        for dir in [entries, Path::new("")] {
            fs.sync_dir(dir).map_err(|e| Error::io("sync directory", shown(dir), e))?;
        }
        // A replica that joins learns the group's level from the leader.
        let is_founder = self.members.iter().any(|member| member.id == self.id);
        let record = MemberRecord {
            algorithm,
            build_level: FeatureLevel::CURRENT,
            group_level: if is_founder { level } else { FeatureLevel::RELEASE_0_1 },
            cluster: self.cluster,
            id: self.id,
            epoch: 0,
            file_id: member.identity(),
            hard_state: HardState { term: self.last_included.term, vote: None },
            config: (self.last_included.index, Membership::new(self.members.clone())),
            no_vote_ns: 0,
            extent: Some(LogExtent {
                first_segment: 1,
                last_segment: 1,
                last_segment_bytes: BLOCK as u64,
                next_batch: 1,
                members: Membership::new(self.members.clone()),
            }),
        };
        member.save(&record.encode())
    }
}

fn decode_record(fs: &Arc<dyn Fs>, bytes: Option<Vec<u8>>) -> Result<MemberRecord> {
    let bytes =
        bytes.ok_or_else(|| Error::invalid(format!("{} does not belong to a Raft group", fs.root().display())))?;
    MemberRecord::decode(&bytes).map_err(|damage| damage.in_file(&fs.root().join(MEMBER_FILE), 0))
}

/// The last membership among these entries.
fn last_members<'a>(entries: impl DoubleEndedIterator<Item = &'a Entry>) -> Option<&'a Membership> {
    entries.rev().find_map(|entry| if let Payload::Membership(config) = &entry.payload { Some(config) } else { None })
}

impl RaftStore {
    /// Reads the record in `member`, whatever the state of the log.
    pub fn peek_record(fs: &Arc<dyn Fs>) -> Result<MemberRecord> {
        decode_record(fs, MirrorFile::peek(fs, Path::new(MEMBER_FILE))?)
    }

    /// Fails where [`RaftStore::open`] would find damage, and changes nothing.
    pub fn peek_log(fs: &Arc<dyn Fs>) -> Result<RaftLog> {
        let record = RaftStore::peek_record(fs)?;
        let dir = segment_dir(fs, record.cluster, 0);
        replay_log(&dir, &record, &list_segments(&dir, &record, OpenMode::Read)?.segments).map(|(log, _)| log)
    }

    /// Like [`RaftStore::peek_log`], but the log ends at its first damage.
    pub fn peek_intact_log(fs: &Arc<dyn Fs>) -> Result<RaftLog> {
        let record = RaftStore::peek_record(fs)?;
        replay_intact_part(&segment_dir(fs, record.cluster, 0), &record)
    }

    /// Also opens a directory that [was copied](RaftStore::was_copied).
    pub fn open(fs: &Arc<dyn Fs>, segment_bytes: u64) -> Result<RecoveredStore> {
        let (mut member, bytes) = MirrorFile::load(fs, Path::new(MEMBER_FILE))?;
        let mut record = decode_record(fs, bytes)?;
        let dir = segment_dir(fs, record.cluster, segment_bytes);
        let SegmentListing { segments, unused, last_sequence } = list_segments(&dir, &record, OpenMode::Direct)?;
        let (log, replay) = replay_log(&dir, &record, &segments)?;
        let mut live = VecDeque::new();
        for (file, header) in segments {
            let capacity = file.size().map_err(|e| Error::io("size of", file.path(), e))?;
            live.push_back(LiveSegment { file, sequence: header.segment, prev: header.prev.index, capacity });
        }
        let (first, last) = (&live[0], &live[live.len() - 1]);
        for path in unused {
            fs.remove_file(&path).map_err(|e| Error::io("remove", dir.full_path(&path), e))?;
        }
        // The data that was replayed may only be in a cache.
        last.file.sync_data_blocking().map_err(|e| Error::io("sync", last.file.path(), e))?;
        let later = (record.config.0.next().0..=log.last_index().0).filter_map(|index| log.entry(LogIndex(index)));
        record.extent = Some(LogExtent {
            first_segment: first.sequence,
            last_segment: last.sequence,
            last_segment_bytes: last.capacity,
            next_batch: replay.next_batch,
            members: last_members(later).unwrap_or(&record.config.1).clone(),
        });
        record.epoch += 1;
        member.save(&record.encode())?;
        let store = RaftStore {
            pool: SegmentPool::new(dir.clone(), last_sequence + 1),
            dir,
            member: Arc::new(Mutex::new(member)),
            record,
            is_record_stale: false,
            live,
            retained: VecDeque::new(),
            retained_bytes: 0,
            retained_bytes_max: u64::MAX,
            entry_index: Arc::new(Mutex::new(replay.entry_index)),
            has_active_segment: false,
            offset: 0,
            next_batch: replay.next_batch,
            encryptor: fs.cipher().map(Cipher::encryptor),
        };
        Ok(RecoveredStore { store, log, commit_index: replay.commit_index })
    }

    pub fn record(&self) -> &MemberRecord {
        &self.record
    }

    /// Whether the directory was copied, moved to another file system or restored from files. It
    /// may then be out of date, or have a twin with the same id.
    pub fn was_copied(&self) -> bool {
        self.record.file_id != 0 && self.member.lock().identity() != self.record.file_id
    }

    /// Records durably that this replica may promise a leader not to vote for this long. Returns
    /// the longest period that it may have promised.
    pub fn record_no_vote_period(&mut self, no_vote_ns: u64) -> Result<u64> {
        if no_vote_ns > self.record.no_vote_ns {
            self.record.no_vote_ns = no_vote_ns;
            self.member.lock().save(&self.record.encode())?;
        }
        Ok(self.record.no_vote_ns)
    }

    /// Records durably that this build runs the replica.
    pub fn record_build_level(&mut self) -> Result<()> {
        if std::mem::replace(&mut self.record.build_level, FeatureLevel::CURRENT) != FeatureLevel::CURRENT {
            self.member.lock().save(&self.record.encode())?;
        }
        Ok(())
    }

    /// Sets the group's feature level for the next save. Returns whether it has changed.
    pub fn set_group_level(&mut self, level: FeatureLevel) -> bool {
        std::mem::replace(&mut self.record.group_level, level) != level
    }

    /// Lowers the no-vote period once all longer promises have expired. The next save records that.
    pub fn shorten_no_vote_period(&mut self, no_vote_ns: u64) {
        self.record.no_vote_ns = no_vote_ns;
    }

    /// Whether the log has batches beyond the saved extent.
    pub fn is_record_stale(&self) -> bool {
        self.is_record_stale
    }

    fn extent(&mut self) -> &mut LogExtent {
        self.is_record_stale = true;
        self.record.extent.as_mut().expect("the extent is set by `open`")
    }

    fn has_capacity_for(&self, len: u64) -> bool {
        self.has_active_segment && self.live.back().is_some_and(|last| self.offset + len <= last.capacity)
    }

    /// Whether the request takes exactly one durable write.
    pub fn is_one_batch(&self, request: &WriteRequest) -> bool {
        let is_data = request.hard_state.is_none()
            && !request.entries.is_empty()
            && last_members(request.entries.iter()).is_none();
        is_data && self.has_capacity_for(LogBatch::disk_len_with(&request.entries, self.dir.fs.cipher()) as u64)
    }

    /// The entry index, to which each entry is added once it is durable.
    pub fn entry_index(&self) -> Arc<Mutex<EntryIndex>> {
        Arc::clone(&self.entry_index)
    }

    /// Allocates the disk space that the request needs. It writes nothing to the log, so a failure may be retried.
    pub async fn reserve(&mut self, executor: &Rc<dyn Executor>, request: &WriteRequest) -> Result<()> {
        let len = LogBatch::disk_len_with(&request.entries, self.dir.fs.cipher()) as u64;
        if request.entries.is_empty() || self.has_capacity_for(len) {
            return Ok(());
        }
        self.pool.reserve(executor, len).await
    }

    /// Writes the request durably.
    pub async fn write(&mut self, executor: &Rc<dyn Executor>, request: &WriteRequest) -> Result<()> {
        if let Some(hard_state) = request.hard_state {
            self.record.hard_state = hard_state;
            self.save(executor).await?;
        }
        if request.entries.is_empty() {
            return Ok(());
        }
        let len = LogBatch::disk_len_with(&request.entries, self.dir.fs.cipher()) as u64;
        let is_new_segment = !self.has_capacity_for(len);
        if is_new_segment {
            self.start_segment(executor, request.prev, len).await?;
        }
        let last = self.live.back().expect("a segment was started");
        let batch = LogBatch {
            segment: last.sequence,
            number: self.next_batch,
            prev: request.prev,
            commit_index: request.commit_index,
            entries: request.entries.clone(),
        };
        let (file, offset, capacity) = (Arc::clone(&last.file), self.offset, last.capacity);
        let bytes = if len > LONG_BATCH {
            let (batch, mut encryptor) = (batch.clone(), self.dir.fs.cipher().map(Cipher::encryptor));
            IoBuf::heap(
                off_core(&**executor, move || batch.encode_with(encryptor.as_mut()).into_heap()).await,
                len as usize,
            )
        } else {
            batch.encode_with(self.encryptor.as_mut())
        };
        write_durable(executor, &file, offset, bytes).await?;
        self.entry_index.lock().record_batch(&file, offset, len as usize, &batch);
        self.next_batch += 1;
        self.offset += len;
        let (extent, members) = (self.extent(), last_members(request.entries.iter()));
        (extent.last_segment, extent.last_segment_bytes, extent.next_batch) =
            (batch.segment, capacity, batch.number + 1);
        if let Some(members) = members {
            extent.members = members.clone();
        }
        if is_new_segment || members.is_some() {
            self.save(executor).await?;
        }
        if self.offset > capacity / 2 {
            self.pool.preallocate(executor, len <= SHORT_WRITE);
        }
        Ok(())
    }

    /// Waits until no file is being written.
    pub async fn close(mut self) {
        self.pool.finish_preallocation().await;
    }

    /// Saves `member`, with the current extent of the log.
    pub async fn save(&mut self, executor: &Rc<dyn Executor>) -> Result<()> {
        self.is_record_stale = false;
        let (member, bytes) = (Arc::clone(&self.member), self.record.encode());
        off_core(&**executor, move || member.lock().save(&bytes)).await
    }

    async fn start_segment(&mut self, executor: &Rc<dyn Executor>, prev: LogId, len: u64) -> Result<()> {
        let spare = self.pool.take(executor, len).await?;
        let (cluster, copy, batch) = (self.record.cluster, self.record.id, self.next_batch);
        let header = LogSegmentHeader { cluster, replica: copy, segment: spare.sequence, batch, prev };
        write_durable(executor, &spare.file, 0, header.encode()).await?;
        let capacity = spare.capacity + BLOCK as u64;
        self.live.push_back(LiveSegment { file: spare.file, sequence: spare.sequence, prev: prev.index, capacity });
        (self.has_active_segment, self.offset) = (true, BLOCK as u64);
        Ok(())
    }

    /// Compacts the log so that it starts after `prev`, where the membership is `config`. Retires
    /// the oldest segment that is no longer needed; see [`RaftStore::retire_oldest`].
    ///
    /// At least half a full segment before `prev` stays, for watches: a new leader and a split
    /// compact the whole log just when they resume from it.
    pub async fn compact(
        &mut self,
        executor: &Rc<dyn Executor>,
        prev: LogIndex,
        config: &(LogIndex, Membership),
        retention: Retention,
    ) -> Result<()> {
        let (mut compacted, mut kept) = (self.live.iter().rev().filter(|live| live.prev <= prev).skip(1), 0);
        let oldest_kept = compacted.find(|live| {
            kept += live.capacity;
            kept >= self.dir.segment_bytes / 2
        });
        let needed = oldest_kept.map_or(0, |live| live.sequence);
        if needed <= self.first_needed() {
            return Ok(());
        }
        self.record.config = config.clone();
        self.extent().first_segment = needed;
        self.save(executor).await?;
        self.retire_oldest(executor, retention).await
    }

    fn first_needed(&self) -> u64 {
        self.record.extent.as_ref().map_or(0, |extent| extent.first_segment)
    }

    /// Whether [`RaftStore::retire_oldest`] has work to do.
    pub fn has_compacted_segment(&self) -> bool {
        self.live.front().is_some_and(|oldest| oldest.sequence < self.first_needed())
    }

    /// Recycles one compacted segment, or retains it for others. It handles one per call, so that
    /// entries are written in between.
    pub async fn retire_oldest(&mut self, executor: &Rc<dyn Executor>, retention: Retention) -> Result<()> {
        let Some(live) = self.has_compacted_segment().then(|| self.live.pop_front()).flatten() else { return Ok(()) };
        let last = self.live.front().expect("the last segment is never retired").prev;
        if retention.history_bytes > 0 || (last > retention.needed_after && retention.bytes_max > 0) {
            let segment = RetainedSegment { sequence: live.sequence, last, bytes: live.capacity };
            match self.retain_segment(executor, segment).await {
                Err(error @ Error::Io { op: "rename", .. }) if error.is_no_space() => {}
                retained => return retained,
            }
            // A full XFS refuses the new name. The older segments go first, so that the log has no gap.
            while self.has_retained() {
                self.remove_oldest_retained(executor).await?;
            }
        }
        self.entry_index.lock().remove_segments_through(live.sequence);
        let segment = Segment {
            file: live.file,
            sequence: live.sequence,
            base: Lsn::ZERO,
            capacity: live.capacity.saturating_sub(BLOCK as u64),
            written: 0,
        };
        self.pool.recycle(executor, segment).await
    }

    async fn retain_segment(&mut self, executor: &Rc<dyn Executor>, segment: RetainedSegment) -> Result<()> {
        let (dir, sequence) = (self.dir.clone(), segment.sequence);
        let renamed = off_core(&**executor, move || {
            let (from, to) = (dir.file_path(sequence), dir.path.join(old_segment_name(sequence)));
            dir.fs.rename(&from, &to).map_err(|e| Error::io("rename", dir.full_path(&from), e))?;
            dir.sync()?;
            Ok::<_, Error>(dir.fs.space())
        });
        let space = renamed.await?;
        self.retained_bytes += segment.bytes;
        self.retained.push_back(segment);
        self.retained_bytes_max =
            space.map_or(u64::MAX, |space| (space.free + self.total_bytes()) / RETAINED_SPACE_DIVISOR);
        Ok(())
    }

    fn total_bytes(&self) -> u64 {
        self.retained_bytes + self.live.iter().map(|live| live.capacity).sum::<u64>()
    }

    pub fn has_retained(&self) -> bool {
        !self.retained.is_empty()
    }

    /// Whether the oldest retained segment should be removed. The limit for lagging replicas also
    /// counts live segments. Otherwise many segments would become retained at once and as many be
    /// removed at once, just as a replica starts to read them.
    pub fn exceeds_retention(&self, retention: Retention) -> bool {
        self.retained.front().is_some_and(|oldest| {
            let is_for_replicas = oldest.last > retention.needed_after
                && self.total_bytes() <= retention.bytes_max.min(self.retained_bytes_max);
            !is_for_replicas && self.retained_bytes > retention.history_bytes.min(self.retained_bytes_max)
        })
    }

    /// Removes the oldest retained segment. It removes one per call, so that entries are written in
    /// between.
    pub async fn remove_oldest_retained(&mut self, executor: &Rc<dyn Executor>) -> Result<()> {
        let Some(RetainedSegment { sequence, bytes, .. }) = self.retained.pop_front() else { return Ok(()) };
        self.retained_bytes -= bytes;
        let (dir, entry_index) = (self.dir.clone(), self.entry_index());
        let remove = move || {
            entry_index.lock().remove_segments_through(sequence);
            let path = dir.path.join(old_segment_name(sequence));
            dir.fs.remove_file(&path).map_err(|e| Error::io("remove", dir.full_path(&path), e))
        };
        off_core(&**executor, remove).await
    }
}

async fn write_durable(executor: &Rc<dyn Executor>, file: &Arc<dyn File>, offset: u64, buf: IoBuf) -> Result<()> {
    let done = executor.io(file, IoOp::WriteDurable { offset, buf }).await;
    done.written().map(drop).map_err(|e| Error::io_at("write", file.path(), offset, e))
}

#[cfg(test)]
mod tests {
    use corering_runtime::peers::NodeId;
    use corering_simulator::Sim;

    use super::*;
    use crate::{Member, Term};

    const SEGMENT_BYTES: u64 = 4 << 20;
    const NO_RETENTION: Retention = Retention { needed_after: LogIndex::ZERO, bytes_max: 0, history_bytes: 0 };

    #[test]
    fn restarts_take_little_space_and_do_not_displace_the_history_of_watches() {
        let sim = Sim::new(0);
        let (fs, executor) = (sim.host().fs(), sim.executor("writer"));
        let members = vec![Member { id: ReplicaId(1), node: NodeId(0), is_voter: true, metadata: [].into() }];
        let config = Membership::new(members.clone());
        Bootstrap { cluster: 1, id: ReplicaId(1), members, last_included: LogId::default() }.create(&fs).unwrap();
        let run = async move {
            for _ in 0..12 {
                let RecoveredStore { mut store, log, .. } = RaftStore::open(&fs, SEGMENT_BYTES).unwrap();
                let (prev, last) = (log.last(), log.last_index().next());
                let request = WriteRequest {
                    hard_state: Some(HardState { term: Term(1), vote: None }),
                    prev,
                    entries: vec![Entry { term: Term(1), payload: Payload::Data([0].into()) }],
                    commit_index: prev.index,
                };
                store.write(&executor, &request).await.unwrap();
                store.compact(&executor, last, &(last, config.clone()), NO_RETENTION).await.unwrap();
                assert_eq!(store.live[0].prev, LogIndex::ZERO);
                assert!(store.total_bytes() < SEGMENT_BYTES / 2);
                store.close().await;
            }
        };
        sim.block_on(sim.spawn("writer", run)).unwrap();
    }
}
