//! Flushes the write-ahead log: runs the writes and fsyncs of a [`FlushPlan`], on a shard's core or
//! in a waiting caller's thread.
//!
//! Guards: each step starts after the previous one has returned. The first failure ends the plan
//! and reports its [`Stage`]. Nothing is retried.

use std::io;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::Stage;
use corering_runtime::{AlignedBuf, Clock, DurableWay, Executor, File, IoBuf, IoOp};

use super::log::FlushPlan;
use super::segment_marker::MarkerWrite;

/// The I/O error that ended a log flush.
#[derive(Debug)]
pub struct FlushError {
    pub stage: Stage,
    pub file: String,
    pub offset: u64,
    pub source: io::Error,
}

impl std::fmt::Display for FlushError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at byte {}: {}", self.file, self.offset, self.source)
    }
}

fn flush_error(stage: Stage, file: &Arc<dyn File>, offset: u64) -> impl FnOnce(io::Error) -> FlushError {
    move |source| FlushError { stage, file: file.path().display().to_string(), offset, source }
}

/// The result of an fsync is final: a failed fsync is never retried.
fn final_sync_result(result: io::Result<()>, file: &Arc<dyn File>) -> io::Result<()> {
    match result {
        Err(_) if planted(Canary::RetryFailedSync) => file.sync_data_blocking(),
        result => result,
    }
}

/// Fails if the file was unlinked, as when the database directory is removed. Data written to such
/// a file is lost when the process exits.
fn check_not_removed(file: &Arc<dyn File>) -> Result<(), FlushError> {
    let gone = || io::Error::new(io::ErrorKind::NotFound, "the file was removed while the database was open");
    if file.is_removed() { Err(flush_error(Stage::Write, file, 0)(gone())) } else { Ok(()) }
}

async fn sync(executor: &Rc<dyn Executor>, file: &Arc<dyn File>) -> Result<(), FlushError> {
    let result = executor.io(file, IoOp::SyncData).await.result.map(drop);
    final_sync_result(result, file).map_err(flush_error(Stage::Sync, file, 0))
}

fn sync_blocking(file: &Arc<dyn File>) -> Result<(), FlushError> {
    final_sync_result(file.sync_data_blocking(), file).map_err(flush_error(Stage::Sync, file, 0))
}

fn write_durable_blocking(file: &Arc<dyn File>, offset: u64, bytes: &[u8]) -> Result<(), FlushError> {
    final_sync_result(file.write_durable_blocking(offset, bytes), file).map_err(flush_error(Stage::Sync, file, offset))
}

/// Runs the plan without blocking the core for long. `waiters` is the number of writers waiting for
/// it.
pub async fn perform(
    executor: &Rc<dyn Executor>,
    clock: &dyn Clock,
    mut plan: FlushPlan,
    waiters: usize,
) -> Result<FlushPlan, FlushError> {
    if let Some(roll) = &mut plan.roll {
        if let Some(old) = &roll.sync_old {
            sync(executor, old).await?;
        }
        let file = &roll.next.file;
        let buf = std::mem::replace(&mut roll.header, IoBuf::heap(AlignedBuf::zeroed(0), 0));
        let done = executor.io(file, IoOp::WriteDurable { offset: 0, buf }).await;
        roll.header = done.written().map_err(flush_error(Stage::Write, file, 0))?;
        let MarkerWrite { file, offset, buf } = &mut roll.marker;
        let buf = std::mem::replace(buf, IoBuf::heap(AlignedBuf::zeroed(0), 0));
        let done = executor.io(file, IoOp::WriteDurable { offset: *offset, buf }).await;
        done.written().map_err(flush_error(Stage::Write, file, *offset))?;
    }
    if let Some(write) = plan.write.take() {
        let (file, offset) = (Arc::clone(&write.file), write.offset);
        let len = write.buf.len();
        let way = write.durable.then(|| (executor.durable_way(len, waiters), clock.monotonic_ns()));
        if let Some((DurableWay::Blocking, _)) = way {
            write_durable_blocking(&file, offset, &write.buf)?;
            plan.write = Some(write);
        } else {
            let (op, stage) = if write.durable {
                (IoOp::WriteDurable { offset, buf: write.buf }, Stage::Sync)
            } else {
                (IoOp::Write { offset, buf: write.buf }, Stage::Write)
            };
            let mut done = executor.io(&file, op).await;
            if write.durable {
                let len = done.buf.as_ref().map_or(0, |buf| buf.len());
                done.result = done.result.or_else(|e| final_sync_result(Err(e), &file).map(|()| len));
            }
            let buf = done.written().map_err(flush_error(stage, &file, offset))?;
            plan.write = Some(super::log::BatchWrite { buf, ..write });
        }
        if let Some((way, started_ns)) = way {
            executor.durable_took(way, len, clock.monotonic_ns().saturating_sub(started_ns));
        }
        check_not_removed(&file)?;
    }
    if let Some(file) = &plan.sync {
        sync(executor, file).await?;
    }
    Ok(plan)
}

/// Runs the plan in the calling thread.
pub fn perform_blocking(plan: FlushPlan) -> Result<FlushPlan, FlushError> {
    if let Some(roll) = &plan.roll {
        if let Some(old) = &roll.sync_old {
            sync_blocking(old)?;
        }
        let file = &roll.next.file;
        file.write_durable_blocking(0, &roll.header).map_err(flush_error(Stage::Write, file, 0))?;
        let MarkerWrite { file, offset, buf } = &roll.marker;
        file.write_durable_blocking(*offset, buf).map_err(flush_error(Stage::Write, file, *offset))?;
    }
    if let Some(write) = &plan.write {
        let file = &write.file;
        if write.durable {
            write_durable_blocking(file, write.offset, &write.buf)?;
        } else {
            file.write_blocking(write.offset, &write.buf).map_err(flush_error(Stage::Write, file, write.offset))?;
        }
        check_not_removed(file)?;
    }
    if let Some(file) = &plan.sync {
        sync_blocking(file)?;
    }
    Ok(plan)
}
