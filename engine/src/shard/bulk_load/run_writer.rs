//! Writes one sorted run of a bulk load, whose entries all have the load's version.
//!
//! Guards: the tables of the finished run are synced and were read back. The run stops growing
//! before the disk is full, or soon after its load is cancelled.

use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_format::block::EntryRef;
use corering_format::record::OpRef;
use corering_lsm::compaction::TABLE_BYTES;
use corering_lsm::table_set::Run;
use corering_lsm::writer::{TableWriter, WriteBuffers};
use corering_runtime::LocalFuture;
use futures_lite::future::poll_once;

use super::LoadContext;

/// Bytes of entries written between two yields.
const YIELD_BYTES: u64 = 32 << 10;
/// The free disk space is checked this many times per table.
const SPACE_CHECKS_PER_TABLE: u64 = 64;
/// Reading back a run's last table overlaps with no other work. Tables therefore start at this
/// size, and grow to the usual one while they stay within `1 / TAIL_RATIO` of the run.
const FIRST_TABLE_BYTES: u64 = 16 << 20;
const TAIL_RATIO: u64 = 8;

pub(super) struct RunWriter {
    version: CommitTs,
    table_bytes: u64,
    /// The size of `table` before compression at which it ends.
    uncompressed_bytes_max: u64,
    /// The tables that are written and verified.
    run: Run,
    /// The next table, which is synced and read back while `table` is written. It is polled at each
    /// yield, so it ends with the writer and needs no cancellation.
    finishing: Option<LocalFuture<'static, Result<(Run, WriteBuffers)>>>,
    table: Option<TableWriter>,
    /// The keys that `table` may still take.
    keys_left: u64,
    /// Bytes that may be written before the disk space is checked again.
    allowance: u64,
    bytes_since_yield: u64,
}

impl RunWriter {
    pub fn new(context: &LoadContext<'_>, version: CommitTs) -> RunWriter {
        RunWriter {
            version,
            table_bytes: context.tasks.table_manager.full_table_bytes(),
            uncompressed_bytes_max: FIRST_TABLE_BYTES,
            run: Run::new(Vec::new()),
            finishing: None,
            table: None,
            keys_left: 0,
            allowance: 0,
            bytes_since_yield: 0,
        }
    }

    /// The fast path of [`RunWriter::add`], for an entry that fits the current block. Returns false
    /// if it did nothing.
    #[inline(always)]
    pub fn try_add(&mut self, op: OpRef<'_>) -> bool {
        let entry = EntryRef { keyspace: op.keyspace, key: op.key, ts: self.version, op: op.change };
        let len = entry.encoded_len() as u64;
        let is_added = len <= self.allowance
            && self.keys_left > 1
            && self.table.as_mut().is_some_and(|table| table.try_add(&entry));
        if is_added {
            self.allowance -= len;
            self.keys_left -= 1;
            self.bytes_since_yield += len;
        }
        is_added
    }

    /// Appends an entry whose key is above all earlier ones.
    pub async fn add(&mut self, context: &mut LoadContext<'_>, op: OpRef<'_>) -> Result<()> {
        let tasks = context.tasks;
        let entry = EntryRef { keyspace: op.keyspace, key: op.key, ts: self.version, op: op.change };
        let len = entry.encoded_len() as u64;
        if len > self.allowance {
            self.allowance = len.max(self.table_bytes / SPACE_CHECKS_PER_TABLE);
            tasks.table_manager.check_load_space(self.allowance)?;
        }
        self.allowance -= len;
        let table = match &mut self.table {
            Some(table) => table,
            None => {
                let (id, table) = tasks.table_manager.create_table(&tasks.executor, context.buffers.pop())?;
                context.files.insert(id);
                self.keys_left = tasks.table_manager.load_table_keys_max();
                self.table.insert(table)
            }
        };
        table.add(&entry, true).await?;
        self.keys_left -= 1;
        if self.keys_left == 0 || table.has_reached(self.table_bytes, self.uncompressed_bytes_max) {
            self.finish_table(context).await?;
        }
        self.bytes_since_yield += len;
        if self.bytes_since_yield >= YIELD_BYTES {
            self.bytes_since_yield = 0;
            tasks.executor.yield_now().await;
            if context.status.is_cancelled() || tasks.handle.jobs.is_closed() {
                return Err(Error::Closed);
            }
            if let Some(finishing) = &mut self.finishing
                && let Some(finished) = poll_once(finishing).await
            {
                self.finishing = None;
                self.append_finished(context, finished?);
            }
        }
        Ok(())
    }

    async fn finish_table(&mut self, context: &mut LoadContext<'_>) -> Result<()> {
        let Some(table) = self.table.take() else { return Ok(()) };
        self.await_finished(context).await?;
        self.uncompressed_bytes_max = (self.run.bytes() / TAIL_RATIO).clamp(FIRST_TABLE_BYTES, TABLE_BYTES);
        self.finishing = Some(context.tasks.table_manager.finish_table(&context.tasks.executor, table));
        Ok(())
    }

    async fn await_finished(&mut self, context: &mut LoadContext<'_>) -> Result<()> {
        if let Some(finishing) = self.finishing.take() {
            self.append_finished(context, finishing.await?);
        }
        Ok(())
    }

    fn append_finished(&mut self, context: &mut LoadContext<'_>, (table, buffers): (Run, WriteBuffers)) {
        self.run = self.run.with_appended(&table);
        context.buffers.push(buffers);
    }

    pub async fn finish(mut self, context: &mut LoadContext<'_>) -> Result<Run> {
        self.finish_table(context).await?;
        self.await_finished(context).await?;
        Ok(self.run)
    }
}
