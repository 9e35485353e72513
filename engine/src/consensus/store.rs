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
//! | a batch damaged, and a later one whole | refuses: what was damaged had been durable |
//! | files of the front removed in part | begins with the first that is there; they go one by one, oldest first |
//! | segments that were kept for others (`*.old`) | removes them: a copy that needs them is filled from tables |
//! | `member` copied to another place | refuses: two copies with one id would count as one. It joins anew, under a new id |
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

use parking_lot::Mutex;

use super::raft::{Ballot, Config, Log, Work};
use super::shelf::Shelf;
use super::spares::Spares;
use super::{CopyId, Index, Members, Place};
use crate::error::{Error, Result};
use crate::format::entry_log::{Batch, EntrySegment};
use crate::format::member::MemberRecord;
use crate::ids::{Lsn, ShardId};
use crate::layout::{
    ENTRIES_DIR, MEMBER_FILE, is_old_segment, is_unfinished_segment, old_segment_name, parse_segment_name,
};
use crate::mirror::MirrorFile;
use crate::runtime::{AlignedBuf, BLOCK, Executor, File, Fs, IoOp, OpenMode, off_core};
use crate::wal::segments::{Segment, SegmentDir};
use crate::wal::stage::LogIdentity;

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

pub struct Store {
    dir: SegmentDir,
    member: Arc<Mutex<MirrorFile>>,
    record: MemberRecord,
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
        };
        member.save(&record.encode())
    }
}

impl Store {
    pub fn open(fs: &Arc<dyn Fs>, segment_bytes: u64) -> Result<Found> {
        let path = fs.root().join(MEMBER_FILE);
        let (mut member, bytes) = MirrorFile::load(fs, Path::new(MEMBER_FILE))?;
        let bytes = bytes.ok_or_else(|| Error::invalid(format!("{} belongs to no group", fs.root().display())))?;
        let mut record = MemberRecord::decode(&bytes).map_err(|damage| damage.in_file(&path, 0))?;
        if record.place != 0 && member.place() != record.place {
            let root = fs.root();
            let what = "was copied or put back: it may lack what this copy of the group promised. It has to join anew";
            return Err(Error::invalid(format!("{} {what}", root.display())));
        }
        record.life += 1;
        member.save(&record.encode())?;
        let dir = segment_dir(fs, record.cluster, segment_bytes);
        let mut replay = Replay::default();
        let mut held = VecDeque::new();
        let (segments, last_name) = list(&dir, &record)?;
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
        if let Some((file, _)) = segments.last() {
            // What was read here may be in a cache only.
            file.sync_data_blocking().map_err(|e| Error::io("sync", file.path(), e))?;
        }
        let log = replay
            .log
            .ok_or_else(|| Error::corrupt(dir.shown(&dir.path), 0, "the log of entries has no first segment"))?;
        let store = Store {
            spares: Spares::new(dir.clone(), last_name + 1),
            dir,
            member: Arc::new(Mutex::new(member)),
            record,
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
        if !self.is_begun || self.held.back().is_none_or(|last| self.offset + len > last.capacity) {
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
        write_durable(executor, &file, offset, batch.encode()).await?;
        self.shelf.lock().note(&file, offset, len as usize, &batch);
        self.next_batch += 1;
        self.offset += len;
        if self.offset > capacity / 2 {
            self.spares.make_ahead(executor, len <= SHORT_WRITE);
        }
        Ok(())
    }

    /// Ready when nothing is written to the files any more.
    pub async fn end(mut self) {
        self.spares.settle().await;
    }

    async fn save(&self, executor: &Rc<dyn Executor>) -> Result<()> {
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

    /// The log begins behind `before` now, where these members are in force. Files that it needs no more go, the oldest first.
    pub async fn let_go(
        &mut self,
        executor: &Rc<dyn Executor>,
        before: Index,
        config: &(Index, Config),
        keep: Keep,
    ) -> Result<()> {
        let needed_from = self.held.iter().rposition(|held| held.before <= before).unwrap_or(0);
        if needed_from == 0 {
            return Ok(());
        }
        if self.record.config != *config {
            self.record.config = config.clone();
            self.save(executor).await?;
        }
        for _ in 0..needed_from {
            let held = self.held.pop_front().expect("counted above");
            let last = self.held.front().expect("the last one stays").before;
            if keep.history_bytes > 0 || (last > keep.behind && keep.bytes_max > 0) {
                self.keep_old(executor, Old { sequence: held.sequence, last, bytes: held.capacity }).await?;
                continue;
            }
            self.shelf.lock().forget(held.sequence);
            let segment = Segment {
                file: held.file,
                sequence: held.sequence,
                base: Lsn::ZERO,
                capacity: held.capacity.saturating_sub(BLOCK as u64),
                written: 0,
            };
            self.spares.recycle(executor, segment).await?;
        }
        Ok(())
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

async fn write_durable(
    executor: &Rc<dyn Executor>,
    file: &Arc<dyn File>,
    offset: u64,
    buf: crate::runtime::IoBuf,
) -> Result<()> {
    let done = executor.io(file, IoOp::WriteDurable { offset, buf }).await;
    done.written().map(drop).map_err(|e| Error::io_at("write", file.path(), offset, e))
}

/// A file with its header.
type Begun = (Arc<dyn File>, EntrySegment);

/// Segments that were begun, oldest first, and the last number in use. What else lies there is removed: files that were being made, old ones and spares.
fn list(dir: &SegmentDir, record: &MemberRecord) -> Result<(Vec<Begun>, u64)> {
    let names = dir.fs.list(&dir.path).map_err(|e| Error::io("list", dir.shown(&dir.path), e))?;
    let mut segments = Vec::new();
    let mut last = 0;
    for name in names {
        let path = dir.path.join(&name);
        let remove = || dir.fs.remove_file(&path).map_err(|e| Error::io("remove", dir.shown(&path), e));
        let Some(sequence) = parse_segment_name(&name) else {
            if is_unfinished_segment(&name) || is_old_segment(&name) {
                remove()?;
            }
            continue;
        };
        last = sequence;
        let file = dir.fs.open(&path, OpenMode::Direct).map_err(|e| Error::io("open", dir.shown(&path), e))?;
        file.await_late_writes();
        let mut block = AlignedBuf::zeroed(BLOCK);
        file.read_blocking(0, &mut block).map_err(|e| Error::io("read", dir.shown(&path), e))?;
        match EntrySegment::decode(&block).filter(|header| header.segment == sequence) {
            Some(header) if header.cluster == record.cluster && header.copy == record.id => {
                segments.push((file, header))
            }
            Some(_) => return Err(Error::corrupt(dir.shown(&path), 0, "a segment of another copy's log")),
            None => remove()?,
        }
    }
    Ok((segments, last))
}

/// The log as its segments tell it.
#[derive(Default)]
struct Replay {
    log: Option<Log>,
    agreed: Index,
    next_batch: u64,
    shelf: Shelf,
}

impl Replay {
    /// Read a segment, of which the batches up to `end` count, or all that are whole.
    fn read(&mut self, file: &Arc<dyn File>, header: &EntrySegment, end: Option<u64>) -> Result<()> {
        let damaged = |at: usize, what: String| Error::corrupt(file.path(), at as u64, what);
        if self.log.is_some() && header.batch != self.next_batch {
            return Err(damaged(0, format!("begins with batch {}, and {} comes next", header.batch, self.next_batch)));
        }
        self.next_batch = header.batch;
        self.log.get_or_insert_with(|| Log::behind(header.before));
        let size = file.size().map_err(|e| Error::io("size of", file.path(), e))?;
        let mut bytes = AlignedBuf::zeroed(usize::try_from(size).unwrap_or(usize::MAX));
        file.read_blocking(0, &mut bytes).map_err(|e| Error::io("read", file.path(), e))?;
        let mut at = BLOCK;
        while end.is_none_or(|end| self.next_batch < end) {
            let found = bytes.get(at..).and_then(|rest| Batch::decode(rest, header.segment));
            let Some(found) = found else { break };
            let (batch, len) = found.map_err(|damage| damage.in_file(file.path(), at as u64))?;
            if batch.number != self.next_batch {
                return Err(damaged(at, format!("is batch {}, and {} comes next", batch.number, self.next_batch)));
            }
            self.shelf.note(file, at as u64, len, &batch);
            self.take(batch).map_err(|what| damaged(at, what.to_owned()))?;
            at += len;
        }
        // Only one write was under way at a time: behind a torn one there is none.
        let is_later = |at: usize| {
            let found = Batch::decode(&bytes[at..], header.segment);
            found.is_some_and(|found| found.is_ok_and(|(batch, _)| batch.number > self.next_batch))
        };
        let rest = end.is_none().then(|| (at + BLOCK..bytes.len()).step_by(BLOCK).find(|at| is_later(*at))).flatten();
        let is_short = end.is_some_and(|end| self.next_batch < end) || rest.is_some();
        if is_short { Err(damaged(at, format!("batch {} is damaged", self.next_batch))) } else { Ok(()) }
    }

    fn take(&mut self, batch: Batch) -> std::result::Result<(), &'static str> {
        let log = self.log.as_mut().expect("begun with the first segment");
        if batch.before.index < log.before().index {
            // All that the first segment calls gone was replaced later.
            *log = Log::behind(batch.before);
        }
        if !log.replace(batch.before, batch.entries) {
            return Err("its entries come behind one that is not there");
        }
        self.agreed = self.agreed.max(batch.agreed);
        self.next_batch += 1;
        Ok(())
    }
}
