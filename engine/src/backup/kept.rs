//! Reads the logs that were kept since an image was made, and adds them to what a restore makes of it.
//!
//! Guards: the result is a state that the original had: every commit up to one number. Where a commit may be missing, nothing is made.

use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use super::carry::Carrier;
use super::store::list;
use crate::error::{Error, Result};
use crate::format::image::Image;
use crate::format::kept::{FRAME_LEN, KeptFrame, Seal, decode, parse_file_name, payload_len};
use crate::format::manifest::Manifest;
use crate::format::placement::placed_by;
use crate::format::record::RecordRef;
use crate::ids::{CommitTs, ShardId};
use crate::layout::ShardPaths;
use crate::now::Now;
use crate::options::Compression;
use crate::ring::Ring;
use crate::runtime::{File, Fs, OpenMode};
use crate::shard::recover::Home;
use crate::table::compaction::{Extent, Retention, RunTarget, TABLE_BYTES, write_run};
use crate::table::source::Source;
use crate::table::{MemWriter, NewVersion, Order};

/// So much of one shard is gathered before it becomes tables.
const MEMTABLE_BYTES: u64 = 32 << 20;

/// One file, as far as it was sealed.
pub struct KeptFile {
    pub path: PathBuf,
    pub after: CommitTs,
    /// Bytes up to the last seal that counts.
    pub sealed: u64,
    pub last: Option<Seal>,
    /// It has seals of later moments than were asked for.
    pub goes_on: bool,
}

/// The logs that lead from an image to a later moment.
pub struct Kept {
    fs: Arc<dyn Fs>,
    /// Each with the commit up to which those before it have all.
    files: Vec<(KeptFile, CommitTs)>,
    at: CommitTs,
    wall_ms: u64,
}

impl Kept {
    /// The way from an image to the last sealed moment not after `until_ms`, or to the last of all.
    pub fn since(fs: &Arc<dyn Fs>, image: &Image, until_ms: Option<u64>) -> Result<Kept> {
        let until_ms = until_ms.unwrap_or(u64::MAX);
        if until_ms < image.wall_ms {
            return Err(Error::invalid("the image is of a later moment than that: take an earlier one"));
        }
        let mut kept = Kept { fs: Arc::clone(fs), files: Vec::new(), at: image.at, wall_ms: image.wall_ms };
        for (path, after) in files_of(fs, image.superblock.db_id)? {
            let file = read_file(fs, path, after, until_ms)?;
            let goes_on = file.goes_on;
            let Some(last) = file.last.as_ref().filter(|last| last.upto > kept.at) else {
                // What comes later is of no use, also where a clock was set back.
                if goes_on { break } else { continue }
            };
            if file.after > kept.at {
                let shown = fs.root().join(&file.path);
                let what = format!(
                    "commits {} to {} were not kept: restore to a moment before that, or from a later image",
                    kept.at.0 + 1,
                    file.after
                );
                return Err(Error::corrupt(shown, 0, what));
            }
            let before = kept.at;
            (kept.at, kept.wall_ms) = (last.upto, last.wall_ms);
            kept.files.push((file, before));
            if goes_on {
                break;
            }
        }
        Ok(kept)
    }

    /// The last commit that they have, and when it was the last.
    pub fn end(&self) -> (CommitTs, u64) {
        (self.at, self.wall_ms)
    }

    /// Write what they have as tables of a database that is being restored, and name them. Gives the number of commits, counted in each shard.
    pub async fn apply(&self, carrier: &Carrier, home: &Home, manifests: &mut [Manifest], now_ms: u64) -> Result<u64> {
        let ring = Ring::new(home.shards, home.vnodes);
        let new = || MemWriter::new(Order::Deferred, home.hash_seed);
        let mut memory: Vec<MemWriter> = manifests.iter().map(|_| new()).collect();
        let mut commits = 0;
        for (kept, before) in &self.files {
            let shown = self.fs.root().join(&kept.path);
            let file = self.fs.open(&kept.path, OpenMode::Read).map_err(|error| Error::io("open", &shown, error))?;
            let mut at = 0;
            while at < kept.sealed {
                let Some(frame) = read_frame(&*file, at)? else {
                    return Err(Error::corrupt(shown, at, "the file changed while it was read"));
                };
                let decoded = decode(&frame).map_err(|damage| damage.in_file(&shown, at))?;
                if let KeptFrame::Records(records) = decoded {
                    for record in records {
                        let bad = |bad| Error::corrupt(&shown, at, format!("{bad}"));
                        let record = RecordRef::decode(record).map_err(bad)?;
                        let ts = record.commit_ts;
                        if ts <= *before || ts > self.at {
                            continue;
                        }
                        commits += 1;
                        let insert = |op: crate::format::record::OpRef<'_>| {
                            let shard = ring.owner_of_key(placed_by(op.keyspace, op.key));
                            let version = NewVersion { ts, op: op.change };
                            memory[shard.index()].insert(op.keyspace, op.key, version);
                        };
                        record.for_each(insert).map_err(bad)?;
                    }
                }
                at += frame.len() as u64;
                for shard in 0..memory.len() {
                    if memory[shard].bytes() >= MEMTABLE_BYTES {
                        let full = std::mem::replace(&mut memory[shard], new());
                        write(carrier, home, &mut manifests[shard], full, now_ms).await?;
                    }
                }
            }
        }
        for (last, manifest) in memory.into_iter().zip(manifests) {
            write(carrier, home, manifest, last, now_ms).await?;
        }
        Ok(commits)
    }
}

/// Write a memtable as the newest run of a shard.
async fn write(carrier: &Carrier, home: &Home, manifest: &mut Manifest, memory: MemWriter, now_ms: u64) -> Result<()> {
    let memtable = memory.seal();
    if memtable.is_empty() {
        return Ok(());
    }
    let shard: ShardId = manifest.shard;
    let retention = Retention { snapshots: &[], bottom: manifest.runs.is_empty(), now: Now::at_ms(now_ms), keep: None };
    let dir = ShardPaths::of(shard).tables;
    let next_file = &mut manifest.next_file;
    let target = RunTarget {
        executor: Rc::clone(&carrier.executor),
        fs: &*home.fs,
        dir: &dir,
        db_id: home.db_id,
        shard,
        ring_version: home.ring_version,
        next_file: &mut || {
            *next_file += 1;
            *next_file - 1
        },
        table_bytes: TABLE_BYTES,
        compression: Compression::default(),
        progress: None,
        extent: Extent::Whole,
    };
    let written = write_run(&[Source::Memtable(memtable)], target, &retention).await?;
    if !written.tables.is_empty() {
        manifest.runs.insert(0, written.tables);
    }
    Ok(())
}

/// The files of one database, in the order of its commits.
pub fn files_of(fs: &Arc<dyn Fs>, db_id: u64) -> Result<Vec<(PathBuf, CommitTs)>> {
    let names = list(fs, "")?;
    let of = |name: &String| parse_file_name(name).filter(|(of, _)| *of == db_id);
    Ok(names.iter().filter_map(|name| of(name).map(|(_, after)| (PathBuf::from(name), after))).collect())
}

/// What a file has up to its last seal that is not after `until_ms`.
pub fn read_file(fs: &Arc<dyn Fs>, path: PathBuf, after: CommitTs, until_ms: u64) -> Result<KeptFile> {
    let shown = fs.root().join(&path);
    let file = fs.open(&path, OpenMode::Read).map_err(|error| Error::io("open", &shown, error))?;
    let mut kept = KeptFile { path, after, sealed: 0, last: None, goes_on: false };
    let mut at = 0;
    while let Some(frame) = read_frame(&*file, at)? {
        let Ok(decoded) = decode(&frame) else { break };
        at += frame.len() as u64;
        match decoded {
            KeptFrame::Seal(seal) if seal.wall_ms <= until_ms => (kept.sealed, kept.last) = (at, Some(seal)),
            KeptFrame::Seal(_) => kept.goes_on = true,
            KeptFrame::Begin { .. } | KeptFrame::Records(_) => {}
        }
    }
    Ok(kept)
}

/// The frame at a place of a file; `None` if none is there whole.
fn read_frame(file: &dyn File, at: u64) -> Result<Option<Vec<u8>>> {
    let problem = |error| Error::io_at("read", file.path(), at, error);
    let mut frame = vec![0; FRAME_LEN];
    if file.read_blocking(at, &mut frame).map_err(problem)? < FRAME_LEN {
        return Ok(None);
    }
    let Some(len) = payload_len(&frame) else { return Ok(None) };
    if file.size().map_err(problem)? < at + (FRAME_LEN + len) as u64 {
        return Ok(None);
    }
    frame.resize(FRAME_LEN + len, 0);
    file.read_all_blocking(at + FRAME_LEN as u64, &mut frame[FRAME_LEN..]).map_err(problem)?;
    Ok(Some(frame))
}
