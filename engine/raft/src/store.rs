//! What a copy has on its disk of its group: its promises, and the log of entries.
//!
//! Guards: [`Store::write`] returns once everything is durable. What was cut from the log never comes back: whatever is written later counts
//! before it, and the first segment that is kept says what was in front of it.
//! Crash leaves: the last write in part, which is as if it had never been, or whole. Both are allowed, since nobody was told of it.
//!
//! | a crash leaves | the next opening |
//! |---|---|
//! | `member` torn, or one of its copies older | takes the other copy (`format/mirror.rs`); the vote had not left |
//! | the last batch of entries in part | ignores it: no node was told of it |
//! | the last batch whole, and no node told | keeps it: it may be agreed on, or cut by a leader |
//! | a segment without a header of its own number | removes it: it was never begun |
//! | a new segment that `member` does not record yet | keeps it: nothing in it was acknowledged |
//! | files of the front removed in part | begins with the first that is there; they go one by one, oldest first |
//! | segments that were kept for others (`*.old`) | removes them: a copy that needs them is filled from tables |
//!
//! Anything else is damage, and the opening fails with [`Error::Corrupt`] before it removes a file. To tell the two
//! apart, `member` records the [`LogExtent`]: at each opening, before a new segment's first batch is acknowledged,
//! before segments are removed, when the log is idle, and at the end.
//!
//! | damage | detected by |
//! |---|---|
//! | a batch, with a later one whole | the later one: only one write was under way at a time |
//! | the last batches | `next_batch`, unless they were written after the extent was saved |
//! | the first or last segment missing, truncated or with a bad header | the extent |
//! | a segment in between | the batch number in the next header |
//! | a bad header, and no extent (release 2d3b80d) | a whole batch of that segment after it |
//! | `member` older than the log | an entry of a later term than the ballot's |
//!
//! Nothing is cut in a file. A batch says which entry it comes behind, and replaces all that the log had from there on. Batches are numbered
//! over all segments, so a stale one is noticed.
//!
//! Entries that are in tables are let go, and with them segments. A segment's header has index and term of the entry before its first, so
//! that place survives. The members in force there are saved in `member` first. A segment that another copy or a watch may
//! need is renamed instead, and stays as long as [`Keep`] says.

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

/// A copy that is about to take part in a group for the first time.
#[derive(Clone, Debug)]
pub struct Founding {
    pub cluster: u64,
    /// Drawn for this copy.
    pub id: CopyId,
    pub members: Members,
    /// The copy's tables hold all entries up to here: zero for a new group.
    pub filled: Place,
}

/// A segment that holds entries.
struct Held {
    file: Arc<dyn File>,
    sequence: u64,
    /// See [`EntrySegment::before`].
    before: Index,
    capacity: u64,
}

/// A segment that this copy needs no more.
struct Old {
    sequence: u64,
    /// It has no later entry.
    last: Index,
    bytes: u64,
}

/// Which segments stay though tables have their entries.
#[derive(Clone, Copy)]
pub struct Keep {
    /// Those with entries behind this one, as long as all segments together take no more than `bytes_max`.
    pub behind: Index,
    pub bytes_max: u64,
    /// The newest ones, up to so many bytes.
    pub history_bytes: u64,
}

/// Old segments are kept within one part in so many of the room that there would be without the log.
const ROOM_PARTS: u64 = 4;
/// Longer writes gain less from zeros ahead than those cost.
const SHORT_WRITE: u64 = 64 << 10;
/// Longer batches are encoded off the thread that sends heartbeats.
const LONG_BATCH: u64 = 1 << 20;

pub struct Store {
    dir: SegmentDir,
    member: Arc<Mutex<MirrorFile>>,
    record: MemberRecord,
    /// Whether `record` has changed since it was saved.
    is_record_stale: bool,
    /// Oldest first; the last one is written to, if `is_begun`.
    held: VecDeque<Held>,
    /// Oldest first; they come before those.
    old: VecDeque<Old>,
    /// Their sum: it is asked for in each turn of the writer, and a long history has thousands.
    old_bytes: u64,
    /// What the disk allows them, as of the last one that came.
    room_for_old: u64,
    shelf: Arc<Mutex<Shelf>>,
    /// Whether this opening has a segment of its own.
    is_begun: bool,
    /// Where the next batch goes in the last segment.
    offset: u64,
    spares: Spares,
    next_batch: u64,
}

/// What an opening found.
pub struct Found {
    pub store: Store,
    pub log: Log,
    /// Entries up to here are agreed, as the log tells.
    pub agreed: Index,
}

fn segment_dir(fs: &Arc<dyn Fs>, cluster: u64, segment_bytes: u64) -> SegmentDir {
    // These are not read here: the headers of these segments are others.
    let id = LogIdentity { db_id: cluster, shard: ShardId(0) };
    SegmentDir { fs: Arc::clone(fs), path: PathBuf::from(ENTRIES_DIR), id, segment_bytes, history_bytes: 0 }
}

impl Founding {
    /// Make the files. A crash leaves none that count, or all; an attempt that broke off is taken up again.
    pub fn create(&self, fs: &Arc<dyn Fs>) -> Result<()> {
        let (path, entries) = (Path::new(MEMBER_FILE), Path::new(ENTRIES_DIR));
        let shown = |path: &Path| fs.root().join(path);
        let exists = |path: &Path| fs.exists(path).map_err(|e| Error::io("look for", shown(path), e));
        let mut member = match exists(path)? {
            true => match MirrorFile::load(fs, path)? {
                (member, None) => member,
                (_, Some(_)) => {
                    return Err(Error::invalid(format!("{} belongs to a group already", fs.root().display())));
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
    let bytes = bytes.ok_or_else(|| Error::invalid(format!("{} belongs to no group", fs.root().display())))?;
    MemberRecord::decode(&bytes).map_err(|damage| damage.in_file(&fs.root().join(MEMBER_FILE), 0))
}

/// The last membership among these entries.
fn last_members<'a>(entries: impl DoubleEndedIterator<Item = &'a Entry>) -> Option<&'a Config> {
    entries.rev().find_map(|entry| if let Payload::Members(config) = &entry.payload { Some(config) } else { None })
}

impl Store {
    /// The record in `member`, whatever the state of the log.
    pub fn peek_record(fs: &Arc<dyn Fs>) -> Result<MemberRecord> {
        decode_record(fs, MirrorFile::peek(fs, Path::new(MEMBER_FILE))?)
    }

    /// Also opens a directory that [was copied](Store::was_copied).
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
            return Err(Error::corrupt(dir.shown(&dir.path), 0, "the log of entries has no first segment"));
        };
        if extent.is_some_and(|extent| replay.next_batch < extent.next_batch) {
            let what = format!("batch {} was durable, and is damaged or missing", replay.next_batch);
            return Err(Error::corrupt(last.file.path(), replay.end, what));
        }
        if log.last().term > record.ballot.term {
            let what = format!("it has term {}, but the log has term {}", record.ballot.term, log.last().term);
            return Err(Error::corrupt(fs.root().join(MEMBER_FILE), 0, what));
        }
        for path in unused {
            fs.remove_file(&path).map_err(|e| Error::io("remove", dir.shown(&path), e))?;
        }
        // What was read here may be in a cache only.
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

    /// Records durably that this replica may promise this silence. Returns the longest that it may have promised.
    pub fn promise_silence(&mut self, silence_ns: u64) -> Result<u64> {
        if silence_ns > self.record.silence_ns {
            self.record.silence_ns = silence_ns;
            self.member.lock().save(&self.record.encode())?;
        }
        Ok(self.record.silence_ns)
    }

    /// All longer promises have expired. The next save records that.
    pub fn shorten_silence(&mut self, silence_ns: u64) {
        self.record.silence_ns = silence_ns;
    }

    /// Whether the log has batches beyond the saved extent.
    pub fn is_record_stale(&self) -> bool {
        self.is_record_stale
    }

    fn extent(&mut self) -> &mut LogExtent {
        self.is_record_stale = true;
        self.record.extent.as_mut().expect("set by the opening")
    }

    fn has_room_for(&self, len: u64) -> bool {
        self.is_begun && self.held.back().is_some_and(|last| self.offset + len <= last.capacity)
    }

    /// Whether the work takes exactly one durable write.
    pub fn is_one_batch(&self, work: &Work) -> bool {
        let is_data = work.ballot.is_none() && !work.entries.is_empty() && last_members(work.entries.iter()).is_none();
        is_data && self.has_room_for(Batch::disk_len(&work.entries) as u64)
    }

    /// Has each entry once it is durable.
    pub fn shelf(&self) -> Arc<Mutex<Shelf>> {
        Arc::clone(&self.shelf)
    }

    /// Have the work durable.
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
        let last = self.held.back().expect("a segment was begun");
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

    /// Ready when nothing is written to the files any more.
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

    /// The log begins behind `before` now, where these members are in force. The oldest file that it needs no more goes; see [`Store::retire_oldest`].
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

    /// Whether [`Store::retire_oldest`] has something to do.
    pub fn has_unneeded(&self) -> bool {
        self.held.front().is_some_and(|oldest| oldest.sequence < self.first_needed())
    }

    /// Recycles a segment that was let go, or keeps it for others. One at a time, so that entries are written in between.
    pub async fn retire_oldest(&mut self, executor: &Rc<dyn Executor>, keep: Keep) -> Result<()> {
        let Some(held) = self.has_unneeded().then(|| self.held.pop_front()).flatten() else { return Ok(()) };
        let last = self.held.front().expect("the last one stays").before;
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

    /// Whether the oldest of the old segments is to go. For copies the others count, too: they become old many at a time, and as many would
    /// go at once, under a copy that has just begun to read them.
    pub fn has_surplus(&self, keep: Keep) -> bool {
        self.old.front().is_some_and(|oldest| {
            let is_for_copies = oldest.last > keep.behind && self.all_bytes() <= keep.bytes_max.min(self.room_for_old);
            !is_for_copies && self.old_bytes > keep.history_bytes.min(self.room_for_old)
        })
    }

    /// Remove it. One at a time, so that entries are written in between.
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
