//! One shard's write-ahead log in the simulation, with a crash at every point. Recovery returns a
//! prefix that contains every acknowledged record.
//!
//! Records are numbered in append order. Some are acknowledged once durable, the others
//! immediately. A process crash may lose neither kind, and a machine crash only the latter. A
//! checkpoint in the middle trims and recycles segments. A short durable write into never-written
//! space must be followed by zero padding.

use std::cell::RefCell;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use corering_engine::format::batch::{DecodedHeader, Frames, decode_header};
use corering_engine::format::mirror_file::MirrorFile;
use corering_engine::runtime::{Fs, LocalFuture, OpenMode};
use corering_engine::wal::log_buffer::{SLOTS, buffer_bytes, find_slots, open_log_buffer};
use corering_engine::wal::{
    FlushPlan, FlushStep, Log, LogIdentity, ReplayBounds, Segment, SegmentDir, SpaceClass, flush, recover,
};
use corering_engine::{Lsn, ShardId};
use corering_simulator::harness::{CrashPlan, RunContext, Summary, enumerate};
use corering_simulator::{CrashKind, Fault, FaultRule, Faults, Rng, Sim, SimConfig, Trigger};

use crate::support::recovers_for_each_seed;

const SEGMENT_BYTES: u64 = 64 << 10;

/// What clients know, independent of crashes.
#[derive(Clone, Default, Debug)]
struct Model {
    created: bool,
    attempted: u64,
    acknowledged: u64,
    acknowledged_durable: u64,
}

/// The test's superblock: the epoch of the last open, where replay starts, and the number of
/// records before that.
#[derive(Clone, Copy)]
struct Root {
    epoch: u64,
    from: u64,
    before: u64,
}

impl Root {
    fn save(self, mirror: &mut MirrorFile) -> Result<(), String> {
        let words = [self.epoch, self.from, self.before].map(u64::to_le_bytes).concat();
        mirror.save(&words).map_err(|e| e.to_string())
    }

    fn load(bytes: &[u8]) -> Option<Root> {
        let mut words = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
        Some(Root { epoch: words.next()?, from: words.next()?, before: words.next()? })
    }
}

struct OpenLog {
    log: Log,
    mirror: MirrorFile,
    root: Root,
    /// Total number of records.
    records: u64,
    /// The end of the last record that bypassed the log buffer. Later records are acknowledged only
    /// once it is written.
    unbuffered_end: Lsn,
    /// How far each file has been written in this epoch, including before it was recycled.
    written: HashMap<PathBuf, u64>,
}

fn error_text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

fn create(fs: &Arc<dyn Fs>) -> Result<(), String> {
    fs.create_dir(Path::new("log")).map_err(error_text)?;
    let mut mirror = MirrorFile::create(fs, Path::new("log/root")).map_err(error_text)?;
    Root { epoch: 1, from: 0, before: 0 }.save(&mut mirror)?;
    fs.sync_dir(Path::new("")).map_err(error_text)
}

async fn open(ctx: &RunContext<Model>) -> Result<OpenLog, String> {
    let fs = ctx.host.fs();
    let (mut mirror, record) = MirrorFile::load(&fs, Path::new("log/root")).map_err(error_text)?;
    let mut root = record.as_deref().and_then(Root::load).ok_or("the root is empty")?;
    let id = LogIdentity { db_id: 7, shard: ShardId(0) };
    let dir =
        SegmentDir { fs: Arc::clone(&fs), path: "log".into(), id, segment_bytes: SEGMENT_BYTES, history_bytes: 0 };
    let buffer_path = Path::new("log/stage");
    let buffered =
        async |end| Ok(find_slots(&open_log_buffer(&fs, buffer_path)?, id, corering_engine::Epoch(root.epoch), end));
    let from = Lsn(root.from);
    let start = ReplayBounds { from, durable_floor: from, epoch: corering_engine::Epoch(root.epoch) };
    let mut records = root.before;
    let mut first_bad_record = None;
    let mut apply = |frames: Frames<'_>, _remaining| {
        for (_, payload) in frames {
            if payload.get(..8) != Some(&records.to_le_bytes()[..]) {
                first_bad_record.get_or_insert(records);
            }
            records += 1;
        }
        Ok(())
    };
    let recovered = recover(&ctx.executor, &dir, start, buffered, &mut apply).await.map_err(error_text)?;
    if let Some(record) = first_bad_record {
        return Err(format!("unexpected payload in record {record}"));
    }
    root.epoch += 1;
    root.save(&mut mirror)?;
    let region = fs.shared_region(buffer_path, buffer_bytes(SEGMENT_BYTES)).map_err(error_text)?;
    fs.sync_dir(Path::new("log")).map_err(error_text)?;
    let slots = region.take_slots(SLOTS);
    let log = Log::new(dir, corering_engine::Epoch(root.epoch), slots, recovered.segments, recovered.end, from);
    Ok(OpenLog { log, mirror, root, records, unbuffered_end: Lsn::ZERO, written: HashMap::new() })
}

impl OpenLog {
    fn append(&mut self, model: &RefCell<Model>, len: usize) -> bool {
        let number = self.records;
        model.borrow_mut().attempted = number + 1;
        let appended = self.log.append(len, SpaceClass::Ordinary, |out| {
            out.fill(number as u8);
            out[..8].copy_from_slice(&number.to_le_bytes());
        });
        match appended {
            Ok(appended) => {
                self.records += 1;
                if !appended.survives_kill {
                    self.unbuffered_end = appended.end;
                }
                if self.log.marks().written() >= self.unbuffered_end {
                    model.borrow_mut().acknowledged = self.records;
                }
                true
            }
            Err(_) => {
                model.borrow_mut().attempted = number;
                false
            }
        }
    }

    /// Flushes until the log is idle. More records are appended while a flush is in flight.
    async fn flush(&mut self, ctx: &RunContext<Model>, rng: &mut Rng) -> Result<(), String> {
        loop {
            match self.log.start_flush(ctx.host.clock().monotonic_ns()) {
                FlushStep::Flush(plan) => {
                    self.check_plan(&plan)?;
                    let clock = ctx.host.clock();
                    let performing = flush::perform(&ctx.executor, &*clock, plan, 1);
                    let appending = async {
                        ctx.executor.yield_now().await;
                        if rng.coin() {
                            self.append(&ctx.model, 40);
                        }
                    };
                    let (plan, ()) = futures_lite::future::zip(performing, appending).await;
                    self.log.finish_flush(plan.map_err(error_text)?);
                }
                FlushStep::Idle { .. } => break,
                FlushStep::NeedsSegment => {}
            }
            if let Some((sequence, bytes)) = self.log.segment_to_preallocate() {
                let spare = self.log.dir().preallocate(&ctx.executor, sequence, bytes).await.map_err(error_text)?;
                drop(self.log.set_preallocated(spare));
            }
        }
        Ok(())
    }

    /// Checks a planned write. Only zeros may follow the batch, and a short durable write into
    /// never-written space must have them.
    fn check_plan(&mut self, plan: &FlushPlan) -> Result<(), String> {
        let Some(write) = &plan.write else { return Ok(()) };
        let batch = write.batch_len;
        if write.buf[batch..].iter().any(|byte| *byte != 0) {
            return Err("the padding after a batch is not all zeros".to_owned());
        }
        let DecodedHeader::Valid(header) = decode_header(&write.buf) else {
            return Err("the write does not start with a batch header".to_owned());
        };
        if header.len() != batch || header.end() != write.end {
            return Err(format!("the write is not the batch that ends at {}", write.end));
        }
        let size = write.file.size().map_err(error_text)?;
        let [end, padded_end] = [batch, write.buf.len()].map(|len| write.offset + len as u64);
        let written = self.written.entry(write.file.path().to_path_buf()).or_default();
        let is_short = batch <= 16 << 10 && (write.durable || plan.sync.is_some());
        let (is_first, has_zeros) = (end > *written && end < size, padded_end > end);
        if padded_end > size || is_short && is_first != has_zeros || !is_short && has_zeros {
            return Err(format!(
                "a batch of {batch} bytes at {} of {size}, {written} written: {padded_end}",
                write.offset
            ));
        }
        *written = padded_end.max(*written);
        Ok(())
    }

    async fn write(&mut self, ctx: &RunContext<Model>, rng: &mut Rng, durable: bool) -> Result<(), String> {
        for _ in 0..rng.between(1, 4) {
            let len = *rng.pick(&[8, 100, 700, 3_000, 9_000]);
            self.append(&ctx.model, len);
        }
        let records = self.records;
        if durable {
            self.log.want_durable(self.log.marks().appended());
        } else {
            self.log.write_by(0);
        }
        self.flush(ctx, rng).await?;
        let mut model = ctx.model.borrow_mut();
        model.acknowledged = model.acknowledged.max(records);
        if durable {
            model.acknowledged_durable = records;
        }
        Ok(())
    }

    /// Trims the log as if everything so far had been flushed to tables.
    async fn checkpoint(&mut self, ctx: &RunContext<Model>, rng: &mut Rng) -> Result<(), String> {
        let (at, records) = (self.log.seal_batch(), self.records);
        self.log.want_durable(at);
        self.flush(ctx, rng).await?;
        self.root = Root { from: at.0, before: records, ..self.root };
        self.root.save(&mut self.mirror)?;
        for segment in self.log.trim(at) {
            let next = self.log.segment_to_preallocate();
            let written = self.written.remove(segment.file.path());
            if let Some(spare) = self.log.dir().recycle(segment, next).map_err(error_text)? {
                self.written.extend(written.map(|written| (spare.file.path().to_path_buf(), written)));
                drop(self.log.set_preallocated(spare));
            }
        }
        Ok(())
    }
}

async fn scenario(ctx: RunContext<Model>, seed: u64) -> Result<(), String> {
    let mut rng = Rng::stream(seed, "records");
    create(&ctx.host.fs())?;
    ctx.model.borrow_mut().created = true;
    let mut open = open(&ctx).await?;
    for round in 0..12 {
        let durable = rng.coin();
        open.write(&ctx, &mut rng, durable).await?;
        if round == 7 {
            open.checkpoint(&ctx, &mut rng).await?;
        }
    }
    Ok(())
}

async fn check(ctx: RunContext<Model>, seed: u64) -> Result<(), String> {
    if ctx.previous_crash == Some(CrashKind::Machine) {
        // Record this immediately: a process crash may interrupt this recovery.
        let mut model = ctx.model.borrow_mut();
        model.acknowledged = model.acknowledged_durable;
    }
    let before = ctx.model.borrow().clone();
    if !before.created {
        return Ok(());
    }
    let mut open = open(&ctx).await.map_err(|e| format!("{e} ({before:?})"))?;
    if !(before.acknowledged..=before.attempted).contains(&open.records) {
        return Err(format!("{} records were recovered; model: {before:?}", open.records));
    }
    // A record that was read once must never be lost.
    let records = open.records;
    *ctx.model.borrow_mut() =
        Model { created: true, attempted: records, acknowledged: records, acknowledged_durable: records };
    open.write(&ctx, &mut Rng::stream(seed, "after"), true).await
}

pub fn run(seed: u64) -> Result<Summary, String> {
    let mut plan = CrashPlan::new("the_log_survives_every_crash", seed);
    plan.config = SimConfig { step_budget: 100_000, ..plan.config };
    let scenario = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(scenario(ctx, seed)) };
    let check = move |ctx: RunContext<Model>| -> LocalFuture<'static, _> { Box::pin(check(ctx, seed)) };
    enumerate(&plan, Model::default(), scenario, check).map_err(|failure| failure.to_string())
}

#[test]
fn the_log_survives_every_crash() {
    recovers_for_each_seed(0..8, run);
}

#[test]
fn a_segment_whose_new_name_needs_space_is_removed() {
    let sim = Sim::new(0);
    let (fs, id) = (sim.host().fs(), LogIdentity { db_id: 7, shard: ShardId(0) });
    let dir =
        SegmentDir { fs: Arc::clone(&fs), path: PathBuf::new(), id, segment_bytes: SEGMENT_BYTES, history_bytes: 0 };
    let file = fs.open(&dir.file_path(1), OpenMode::CreateNewDirect).unwrap();
    file.allocate(SEGMENT_BYTES).unwrap();
    sim.set_faults(Faults::new([FaultRule::new("*2.seg", Fault::NoSpace, Trigger::From(0))]));
    let segment = Segment { file, sequence: 1, base: Lsn::ZERO, capacity: 0, written: 0 };
    assert!(dir.recycle(segment, Some((2, SEGMENT_BYTES))).unwrap().is_none());
    assert_eq!(fs.list(Path::new("")).unwrap(), [""; 0]);
}
