//! Makes an image of a serving database.
//!
//! Guards: the order of steps in docs/internals/backup.md. Memory that the moment holds is written, and let go, before any table is brought.

use std::rc::Rc;
use std::sync::Arc;

use super::BackupReport;
use super::carry::{Brought, Carrier};
use super::moment::{Moment, ShardMoment};
use super::store::Store;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::format::image::{Image, ImageShard, ImageTable};
use crate::format::manifest::{Manifest, TableMeta, Writer};
use crate::ids::{CommitTs, Lsn, ShardId};
use crate::layout::{ShardPaths, table_name};
use crate::options::Compression;
use crate::runtime::Fs;
use crate::table::compaction::{Extent, Retention, RunTarget, TABLE_BYTES, write_run};
use crate::table::file::Table;
use crate::table::source::Source;
use crate::table::table_set::open_table;

pub async fn make(carrier: &Carrier, client: &Client, dest: &Arc<dyn Fs>) -> Result<BackupReport> {
    let fs = Arc::clone(dest);
    let store = Arc::new(carrier.aside(move || Store::open(fs)).await?);
    let made = make_in(carrier, client, &store).await;
    if made.is_err() {
        // What was begun takes room that somebody may need, be it the database on the same disk.
        let _ = carrier.aside(move || store.clear_unfinished()).await;
    }
    made
}

async fn make_in(carrier: &Carrier, client: &Client, store: &Arc<Store>) -> Result<BackupReport> {
    let Some(first) = client.shards().first() else { return Err(Error::Closed) };
    let source = first.with_core(|core| Arc::clone(&core.log().dir().fs));
    let Moment { at, wall_ms, superblock, mut shards } = Moment::take(client).await?;
    let mut making = Making {
        carrier,
        store,
        source: &source,
        report: BackupReport { at, wall_ms, ..BackupReport::default() },
        ring_version: superblock.ring_version,
        db_id: superblock.db_id,
    };
    let mut written = Vec::new();
    for shard in &mut shards {
        written.push(making.write_memory(shard).await?);
        shard.memtables.clear();
    }
    let mut image = Image { at, wall_ms, superblock, shards: Vec::new() };
    for (shard, newest) in shards.iter().zip(written) {
        image.shards.push(making.bring_tables(shard, newest, image.at).await?);
    }
    let report = making.report;
    let publishing = Arc::clone(store);
    let publish = move || {
        publishing.publish(&image)?;
        publishing.forget_others(&image)
    };
    carrier.aside(publish).await?;
    Ok(report)
}

struct Making<'a> {
    carrier: &'a Carrier,
    store: &'a Arc<Store>,
    source: &'a Arc<dyn Fs>,
    report: BackupReport,
    ring_version: u64,
    db_id: u64,
}

impl Making<'_> {
    /// Write what a shard had in memory as tables of the image alone. Their numbers come behind those of all its tables; the database may give
    /// the same to others later, which the fingerprint tells apart.
    async fn write_memory(&mut self, shard: &ShardMoment) -> Result<Vec<Arc<Table>>> {
        let sources: Vec<Source> = shard.memtables.iter().cloned().map(Source::Memtable).collect();
        let mut next = next_file(&shard.tables.metas().concat());
        let retention =
            Retention { snapshots: &[], bottom: shard.tables.is_empty(), now: self.carrier.clock.now(), keep: None };
        let dir = Store::unfinished("");
        let target = RunTarget {
            executor: Rc::clone(&self.carrier.executor),
            fs: &*self.store.fs,
            dir: &dir,
            db_id: self.db_id,
            shard: shard.shard,
            ring_version: self.ring_version,
            next_file: &mut || {
                next += 1;
                next - 1
            },
            table_bytes: TABLE_BYTES,
            compression: Compression::default(),
            progress: None,
            extent: Extent::Whole,
        };
        let metas = write_run(&sources, target, &retention).await?.tables;
        drop(sources);
        let mut tables = Vec::new();
        for meta in metas {
            let (fs, db_id, of) = (Arc::clone(&self.store.fs), self.db_id, shard.shard);
            let (opened_in, named) = (dir.clone(), meta.clone());
            let table = self.carrier.aside(move || open_table(&*fs, &opened_in, db_id, of, &named)).await?;
            self.carrier.check(&table).await?;
            let name = self.described(&table).file_name();
            let (store, from) = (Arc::clone(self.store), dir.join(table_name(meta.id)));
            self.carrier.aside(move || store.keep(&from, &name)).await?;
            self.report.bytes_copied += meta.bytes;
            self.note(&table);
            tables.push(table);
        }
        Ok(tables)
    }

    /// Have all tables of a shard in the image's directory.
    async fn bring_tables(&mut self, shard: &ShardMoment, newest: Vec<Arc<Table>>, at: CommitTs) -> Result<ImageShard> {
        for table in shard.tables.runs().iter().flat_map(|run| run.tables()) {
            self.note(table);
            self.bring(table).await?;
        }
        let mut runs: Vec<Vec<Arc<Table>>> = Vec::new();
        runs.extend((!newest.is_empty()).then_some(newest));
        runs.extend(shard.tables.runs().iter().map(|run| run.tables().to_vec()));
        Ok(shard_of((self.db_id, self.ring_version), shard.shard, at, &runs))
    }

    async fn bring(&mut self, table: &Arc<Table>) -> Result<()> {
        let bytes = table.meta().bytes;
        let (name, print) = (self.described(table).file_name(), table.print());
        let has = {
            let (store, name) = (Arc::clone(self.store), name.clone());
            self.carrier.aside(move || store.has(&name, bytes, print)).await?
        };
        if has {
            self.report.bytes_there += bytes;
            return Ok(());
        }
        self.carrier.check(table).await?;
        let from = ShardPaths::of(table.identity().shard).table(table.meta().id);
        let unfinished = Store::unfinished(&name);
        match self.carrier.bring(self.source, &from, &self.store.fs, &unfinished).await? {
            Brought::Shared => self.report.bytes_shared += bytes,
            Brought::Copied => self.report.bytes_copied += bytes,
        }
        let store = Arc::clone(self.store);
        self.carrier.aside(move || store.keep(&unfinished, &name)).await
    }

    fn described<'t>(&self, table: &'t Table) -> ImageTable<'t> {
        let identity = table.identity();
        ImageTable { db_id: identity.db_id, shard: identity.shard, meta: table.meta(), print: table.print() }
    }

    fn note(&mut self, table: &Table) {
        self.report.tables += 1;
        self.report.bytes += table.meta().bytes;
    }
}

/// A shard of the image of a database, which is given with the version of its ring: runs of tables, newest first, that have every commit up to `at`.
pub(super) fn shard_of(
    (db_id, ring_version): (u64, u64),
    shard: ShardId,
    at: CommitTs,
    runs: &[Vec<Arc<Table>>],
) -> ImageShard {
    let prints = runs.iter().flatten().map(|table| table.print()).collect();
    let metas: Vec<Vec<_>> = runs.iter().map(|run| run.iter().map(|table| table.meta().clone()).collect()).collect();
    let manifest = Manifest {
        db_id,
        shard,
        ring_version,
        next_file: next_file(&metas.concat()),
        replay_from: Lsn::ZERO,
        max_ts: at,
        writers: Writer::of(db_id, runs.iter().flatten().map(|table| writer_of(table))),
        runs: metas,
    };
    ImageShard { manifest, prints }
}

fn writer_of(table: &Table) -> (u64, u64) {
    (table.identity().db_id, table.identity().id)
}

/// Above the number of every table.
fn next_file(tables: &[TableMeta]) -> u64 {
    tables.iter().map(|table| table.id).max().unwrap_or(0) + 1
}
