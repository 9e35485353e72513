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
//! | `member` torn, or one of its mirrors stale | uses the other mirror (`format/mirror.rs`); the vote was not sent |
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

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{Lsn, ShardId};
use corering_base::layout::{ENTRIES_DIR, MEMBER_FILE, old_segment_name};
use corering_format::mirror_file::MirrorFile;
use corering_runtime::{BLOCK, Executor, File, Fs, IoBuf, IoOp, OpenMode, off_core};
use corering_wal::segments::{Segment, SegmentDir};
use corering_wal::stage::LogIdentity;
use parking_lot::Mutex;

use super::replay::{Listing, Replay, check_segments, list};
use super::shelf::Shelf;
use super::spares::Spares;
use super::{CopyId, Index, Members, Place};
use crate::format::entry_log::{Batch, EntrySegment};
use crate::format::member::{LogExtent, MemberRecord};
use crate::protocol::{Ballot, Config, Entry, Log, Payload, Work};

/// The initial Raft state of a replica that is about to join a group for the first time.
#[derive(Clone, Debug)]
pub struct Founding {
    pub cluster: u64,
    /// Chosen at random for this replica.
    pub id: CopyId,
    pub members: Members,
    /// The replica's tables contain all entries up to this one. Zero for a new group.
    pub filled: Place,
}

/// A segment of the live log.
struct Held {
    file: Arc<dyn File>,
    sequence: u64,
    /// See [`LogSegmentHeader::prev`].
    before: Index,
    capacity: u64,
}

/// A compacted segment that is retained for other replicas or for watches.
struct Old {
    sequence: u64,
    /// It contains no entry after this index.
    last: Index,
    bytes: u64,
}

/// Which segments to retain although their entries are in tables.
#[derive(Clone, Copy)]
pub struct Keep {
    /// Retain segments with entries after this index, while all segments together take at most
    /// `bytes_max`.
    pub behind: Index,
    pub bytes_max: u64,
    /// Retain the newest segments, up to this many bytes.
    pub history_bytes: u64,
}

/// Retained segments are limited to 1/n of the space that would be free without the log.
const ROOM_PARTS: u64 = 4;
/// For longer writes, filling a preallocated segment with zeros costs more than it saves.
const SHORT_WRITE: u64 = 64 << 10;
/// Longer batches are encoded off the thread that sends heartbeats.
const LONG_BATCH: u64 = 1 << 20;

pub struct Store {
    dir: SegmentDir,
    member: Arc<Mutex<MirrorFile>>,
    record: MemberRecord,
    /// Whether `record` has changed since it was saved.
    is_record_stale: bool,
    /// Oldest first. The last one is being written, if `has_active_segment`.
    held: VecDeque<Held>,
    /// Oldest first. They precede the live segments.
    old: VecDeque<Old>,
    /// Their total size, cached: each writer round needs it, and a long history has thousands of
    /// segments.
    old_bytes: u64,
    /// The disk space allowed for retained segments, computed when the last one was added.
    room_for_old: u64,
    shelf: Arc<Mutex<Shelf>>,
    /// Whether a segment was started since the store was opened.
    is_begun: bool,
    /// The offset of the next batch in the last segment.
    offset: u64,
    spares: Spares,
    next_batch: u64,
}

/// The state recovered by [`RaftStore::open`].
pub struct Found {
    pub store: Store,
    pub log: Log,
    /// The commit index recorded in the log.
    pub agreed: Index,
}

fn segment_dir(fs: &Arc<dyn Fs>, cluster: u64, segment_bytes: u64) -> SegmentDir {
    // `id` is unused: Raft log segments have their own header format.
    let id = LogIdentity { db_id: cluster, shard: ShardId(0) };
    SegmentDir { fs: Arc::clone(fs), path: PathBuf::from(ENTRIES_DIR), id, segment_bytes, history_bytes: 0 }
}

impl Founding {
    /// Creates the files. A crash leaves either all of them or none that count, and a retry
    /// restarts an interrupted attempt.
    pub fn create(&self, fs: &Arc<dyn Fs>) -> Result<()> {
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
            let old = entries.join(name);
            fs.remove_file(&old).map_err(|e| Error::io("remove", shown(&old), e))?;
        }
        let first = segment_dir(fs, self.cluster, 0).file_path(1);
        let file = fs.open(&first, OpenMode::CreateNewDirect).map_err(|e| Error::io("create", shown(&first), e))?;
        let header = EntrySegment { cluster: self.cluster, copy: self.id, segment: 1, batch: 1, before: self.filled };
        file.write_durable_blocking(0, &header.encode()).map_err(|e| Error::io("write", shown(&first), e))?;
        for dir in [entries, Path::new("")] {
            fs.sync_dir(dir).map_err(|e| Error::io("sync directory", shown(dir), e))?;
        }
        let record = MemberRecord {
            cluster: self.cluster,
            id: self.id,
            life: 0,
            place: member.place(),
            ballot: Ballot { term: self.filled.term, vote: None },
            config: (self.filled.index, Config::of(self.members.clone())),
            silence_ns: 0,
            extent: Some(LogExtent {
                first_segment: 1,
                last_segment: 1,
                last_segment_bytes: BLOCK as u64,
                next_batch: 1,
                members: Config::of(self.members.clone()),
            }),
        };
        member.save(&record.encode())
    }
}

fn decode_record(fs: &Arc<dyn Fs>, bytes: Option<Vec<u8>>) -> Result<MemberRecord> {
    let bytes = bytes.ok_or_else(|| Error::invalid(format!("{} does not belong to a Raft group", fs.root().display())))?;
    MemberRecord::decode(&bytes).map_err(|damage| damage.in_file(&fs.root().join(MEMBER_FILE), 0))
}

/// The last membership among these entries.
fn last_members<'a>(entries: impl DoubleEndedIterator<Item = &'a Entry>) -> Option<&'a Config> {
    entries.rev().find_map(|entry| if let Payload::Members(config) = &entry.payload { Some(config) } else { None })
}

impl Store {
    /// Reads the record in `member`, whatever the state of the log.
    pub fn peek_record(fs: &Arc<dyn Fs>) -> Result<MemberRecord> {
        decode_record(fs, MirrorFile::peek(fs, Path::new(MEMBER_FILE))?)
    }

    /// Also opens a directory that [was copied](RaftStore::was_copied).
    pub fn open(fs: &Arc<dyn Fs>, segment_bytes: u64) -> Result<Found> {
        let (mut member, bytes) = MirrorFile::load(fs, Path::new(MEMBER_FILE))?;
        let mut record = decode_record(fs, bytes)?;
        let dir = segment_dir(fs, record.cluster, segment_bytes);
        let mut replay = Replay::default();
        let mut held = VecDeque::new();
        let Listing { segments, unused, last_name } = list(&dir, &record)?;
        let extent = record.extent.as_ref().filter(|_| !planted(Canary::TrustShortLog));
        extent.map_or(Ok(()), |extent| check_segments(&dir, &segments, extent))?;
        for (at, (file, header)) in segments.iter().enumerate() {
            replay.read(file, header, segments.get(at + 1).map(|(_, next)| next.batch))?;
            let capacity = file.size().map_err(|e| Error::io("size of", file.path(), e))?;
            held.push_back(Held {
                file: Arc::clone(file),
                sequence: header.segment,
                before: header.before.index,
                capacity,
            });
        }
        let (Some(log), Some(first), Some(last)) = (replay.log, held.front(), held.back()) else {
            return Err(Error::corrupt(dir.shown(&dir.path), 0, "the Raft log has no first segment"));
        };
        if extent.is_some_and(|extent| replay.next_batch < extent.next_batch) {
            let what = format!("batch {} was durable, and is damaged or missing", replay.next_batch);
            return Err(Error::corrupt(last.file.path(), replay.end, what));
        }
        if log.last().term > record.ballot.term {
            let what = format!("the saved term is {}, but the log has term {}", record.ballot.term, log.last().term);
            return Err(Error::corrupt(fs.root().join(MEMBER_FILE), 0, what));
        }
        for path in unused {
            fs.remove_file(&path).map_err(|e| Error::io("remove", dir.shown(&path), e))?;
        }
        // The data that was replayed may only be in a cache.
        last.file.sync_data_blocking().map_err(|e| Error::io("sync", last.file.path(), e))?;
        let later = (record.config.0.next().0..=log.last_index().0).filter_map(|index| log.entry(Index(index)));
        record.extent = Some(LogExtent {
            first_segment: first.sequence,
            last_segment: last.sequence,
            last_segment_bytes: last.capacity,
            next_batch: replay.next_batch,
            members: last_members(later).unwrap_or(&record.config.1).clone(),
        });
        record.life += 1;
        member.save(&record.encode())?;
        let store = Store {
            spares: Spares::new(dir.clone(), last_name + 1),
            dir,
            member: Arc::new(Mutex::new(member)),
            record,
            is_record_stale: false,
            held,
            old: VecDeque::new(),
            old_bytes: 0,
            room_for_old: u64::MAX,
            shelf: Arc::new(Mutex::new(replay.shelf)),
            is_begun: false,
            offset: 0,
            next_batch: replay.next_batch,
        };
        Ok(Found { store, log, agreed: replay.agreed })
    }

    pub fn record(&self) -> &MemberRecord {
        &self.record
    }

    /// Whether the directory was copied, moved to another file system or restored from files. It may then be out
    /// of date, or have a twin with the same id.
    pub fn was_copied(&self) -> bool {
        self.record.place != 0 && self.member.lock().place() != self.record.place
    }

    /// Records durably that this replica may promise a leader not to vote for this long. Returns
    /// the longest period that it may have promised.
    pub fn promise_silence(&mut self, silence_ns: u64) -> Result<u64> {
        if silence_ns > self.record.silence_ns {
            self.record.silence_ns = silence_ns;
            self.member.lock().save(&self.record.encode())?;
        }
        Ok(self.record.silence_ns)
    }

    /// Lowers the no-vote period once all longer promises have expired. The next save records that.
    pub fn shorten_silence(&mut self, silence_ns: u64) {
        self.record.silence_ns = silence_ns;
    }

    /// Whether the log has batches beyond the saved extent.
    pub fn is_record_stale(&self) -> bool {
        self.is_record_stale
    }

    fn extent(&mut self) -> &mut LogExtent {
        self.is_record_stale = true;
        self.record.extent.as_mut().expect("the extent is set by `open`")
    }

    fn has_room_for(&self, len: u64) -> bool {
        self.is_begun && self.held.back().is_some_and(|last| self.offset + len <= last.capacity)
    }

    /// Whether the request takes exactly one durable write.
    pub fn is_one_batch(&self, work: &Work) -> bool {
        let is_data = work.ballot.is_none() && !work.entries.is_empty() && last_members(work.entries.iter()).is_none();
        is_data && self.has_room_for(Batch::disk_len(&work.entries) as u64)
    }

    /// The entry index, to which each entry is added once it is durable.
    pub fn shelf(&self) -> Arc<Mutex<Shelf>> {
        Arc::clone(&self.shelf)
    }

    /// Writes the request durably.
    pub async fn write(&mut self, executor: &Rc<dyn Executor>, work: &Work) -> Result<()> {
        if let Some(ballot) = work.ballot {
            self.record.ballot = ballot;
            self.save(executor).await?;
        }
        if work.entries.is_empty() {
            return Ok(());
        }
        let len = Batch::disk_len(&work.entries) as u64;
        let is_new_segment = !self.has_room_for(len);
        if is_new_segment {
            self.begin_segment(executor, work.before, len).await?;
        }
        let last = self.held.back().expect("a segment was started");
        let batch = Batch {
            segment: last.sequence,
            number: self.next_batch,
            before: work.before,
            agreed: work.agreed,
            entries: work.entries.clone(),
        };
        let (file, offset, capacity) = (Arc::clone(&last.file), self.offset, last.capacity);
        let bytes = if len > LONG_BATCH {
            let batch = batch.clone();
            IoBuf::heap(off_core(&**executor, move || batch.encode().into_heap()).await, len as usize)
        } else {
            batch.encode()
        };
        write_durable(executor, &file, offset, bytes).await?;
        self.shelf.lock().note(&file, offset, len as usize, &batch);
        self.next_batch += 1;
        self.offset += len;
        let (extent, members) = (self.extent(), last_members(work.entries.iter()));
        (extent.last_segment, extent.last_segment_bytes, extent.next_batch) =
            (batch.segment, capacity, batch.number + 1);
        if let Some(members) = members {
            extent.members = members.clone();
        }
        if is_new_segment || members.is_some() {
            self.save(executor).await?;
        }
        if self.offset > capacity / 2 {
            self.spares.make_ahead(executor, len <= SHORT_WRITE);
        }
        Ok(())
    }

    /// Waits until no file is being written.
    pub async fn end(mut self) {
        self.spares.settle().await;
    }

    /// Saves `member`, with the current extent of the log.
    pub async fn save(&mut self, executor: &Rc<dyn Executor>) -> Result<()> {
        self.is_record_stale = false;
        let (member, bytes) = (Arc::clone(&self.member), self.record.encode());
        off_core(&**executor, move || member.lock().save(&bytes)).await
    }

    async fn begin_segment(&mut self, executor: &Rc<dyn Executor>, before: Place, len: u64) -> Result<()> {
        let spare = self.spares.take(executor, len).await?;
        let (cluster, copy, batch) = (self.record.cluster, self.record.id, self.next_batch);
        let header = EntrySegment { cluster, copy, segment: spare.sequence, batch, before };
        write_durable(executor, &spare.file, 0, header.encode()).await?;
        let capacity = spare.capacity + BLOCK as u64;
        self.held.push_back(Held { file: spare.file, sequence: spare.sequence, before: before.index, capacity });
        (self.is_begun, self.offset) = (true, BLOCK as u64);
        Ok(())
    }

    /// Compacts the log so that it starts after `prev`, where the membership is `config`. Retires
    /// the oldest segment that is no longer needed; see [`RaftStore::retire_oldest`].
    pub async fn let_go(
        &mut self,
        executor: &Rc<dyn Executor>,
        before: Index,
        config: &(Index, Config),
        keep: Keep,
    ) -> Result<()> {
        let needed = self.held.iter().rfind(|held| held.before <= before).map_or(0, |held| held.sequence);
        if needed <= self.first_needed() {
            return Ok(());
        }
        self.record.config = config.clone();
        self.extent().first_segment = needed;
        self.save(executor).await?;
        self.retire_oldest(executor, keep).await
    }

    fn first_needed(&self) -> u64 {
        self.record.extent.as_ref().map_or(0, |extent| extent.first_segment)
    }

    /// Whether [`RaftStore::retire_oldest`] has work to do.
    pub fn has_unneeded(&self) -> bool {
        self.held.front().is_some_and(|oldest| oldest.sequence < self.first_needed())
    }

    /// Recycles one compacted segment, or retains it for others. It handles one per call, so that
    /// entries are written in between.
    pub async fn retire_oldest(&mut self, executor: &Rc<dyn Executor>, keep: Keep) -> Result<()> {
        let Some(held) = self.has_unneeded().then(|| self.held.pop_front()).flatten() else { return Ok(()) };
        let last = self.held.front().expect("the last segment is never retired").before;
        if keep.history_bytes > 0 || (last > keep.behind && keep.bytes_max > 0) {
            return self.keep_old(executor, Old { sequence: held.sequence, last, bytes: held.capacity }).await;
        }
        self.shelf.lock().forget(held.sequence);
        let segment = Segment {
            file: held.file,
            sequence: held.sequence,
            base: Lsn::ZERO,
            capacity: held.capacity.saturating_sub(BLOCK as u64),
            written: 0,
        };
        self.spares.recycle(executor, segment).await
    }

    async fn keep_old(&mut self, executor: &Rc<dyn Executor>, old: Old) -> Result<()> {
        let (dir, sequence) = (self.dir.clone(), old.sequence);
        let renamed = off_core(&**executor, move || {
            let (from, to) = (dir.file_path(sequence), dir.path.join(old_segment_name(sequence)));
            dir.fs.rename(&from, &to).map_err(|e| Error::io("rename", dir.shown(&from), e))?;
            dir.sync()?;
            Ok::<_, Error>(dir.fs.space())
        });
        let space = renamed.await?;
        self.old_bytes += old.bytes;
        self.old.push_back(old);
        self.room_for_old = space.map_or(u64::MAX, |space| (space.free + self.all_bytes()) / ROOM_PARTS);
        Ok(())
    }

    fn all_bytes(&self) -> u64 {
        self.old_bytes + self.held.iter().map(|held| held.capacity).sum::<u64>()
    }

    pub fn has_old(&self) -> bool {
        !self.old.is_empty()
    }

    /// Whether the oldest retained segment should be removed. The limit for lagging replicas also
    /// counts live segments. Otherwise many segments would become retained at once and as many be
    /// removed at once, just as a replica starts to read them.
    pub fn has_surplus(&self, keep: Keep) -> bool {
        self.old.front().is_some_and(|oldest| {
            let is_for_copies = oldest.last > keep.behind && self.all_bytes() <= keep.bytes_max.min(self.room_for_old);
            !is_for_copies && self.old_bytes > keep.history_bytes.min(self.room_for_old)
        })
    }

    /// Removes the oldest retained segment. It removes one per call, so that entries are written in
    /// between.
    pub async fn remove_oldest(&mut self, executor: &Rc<dyn Executor>) -> Result<()> {
        let Some(Old { sequence, bytes, .. }) = self.old.pop_front() else { return Ok(()) };
        self.old_bytes -= bytes;
        let (dir, shelf) = (self.dir.clone(), self.shelf());
        let remove = move || {
            shelf.lock().forget(sequence);
            let path = dir.path.join(old_segment_name(sequence));
            dir.fs.remove_file(&path).map_err(|e| Error::io("remove", dir.shown(&path), e))
        };
        off_core(&**executor, remove).await
    }
}

async fn write_durable(executor: &Rc<dyn Executor>, file: &Arc<dyn File>, offset: u64, buf: IoBuf) -> Result<()> {
    let done = executor.io(file, IoOp::WriteDurable { offset, buf }).await;
    done.written().map(drop).map_err(|e| Error::io_at("write", file.path(), offset, e))
}
