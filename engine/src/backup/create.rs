//! Creates a backup of a running database.
//!
//! Guards: the order of steps in docs/internals/backup.md. The snapshot's memtables are written and
//! released before any table is copied. Every table that the backup lists was verified by this
//! backup. The work blocks, so it runs on its own thread.

use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Lsn, ShardId};
use corering_base::layout::{SUPERBLOCK_FILE, ShardPaths, table_name};
use corering_base::options::Compression;
use corering_format::backup::{BackupRoot, BackupShard, BackupTable};
use corering_format::manifest::{ForeignWriter, KeyBound, Manifest, TableMeta};
use corering_format::mirror_file::MirrorFile;
use corering_lsm::compaction::{Retention, RunTarget, TABLE_BYTES, WriteExtent, write_run};
use corering_lsm::file::{Table, TableIdentity};
use corering_lsm::gap::{coalesce_gaps, describe_lost_keys, gap_runs, write_gaps};
use corering_lsm::source::Source;
use corering_lsm::table_set::{Run, TableSet, open_table};
use corering_lsm::value_gc::{LiveValue, live_values, write_placeholder, write_values};
use corering_runtime::{Fs, OpenMode};

use super::capture::{Capture, ShardCapture};
use super::copier::{TableCopier, TransferMethod};
use super::emptiness::{has_no_keys, is_empty};
use super::restore::open_backup_table;
use super::store::{BackupStore, backup_table_path, check_data_key, cluster_of, has_data, named_cluster};
use super::{Backup, BackupOptions, BackupReport, LostRange};
use crate::client::Client;
use crate::encryption::copy_keyring;
use crate::shard::follower::is_table_damage;

type Tables = Vec<Arc<Table>>;

pub async fn create_backup(
    copier: &TableCopier,
    client: &Client,
    dest: &Arc<dyn Fs>,
    options: BackupOptions,
) -> Result<Backup> {
    let Some(first) = client.shards().first() else { return Err(Error::Closed) };
    let source = first.with_core(|core| Arc::clone(&core.log().dir().fs));
    let store = BackupStore::open(Arc::clone(dest))?;
    check_data_key(dest)?;
    let record = client.root().record();
    let cluster = if record.is_replica { cluster_of(&source) } else { 0 };
    // Each replica of a cluster has an identity of its own, and any of them may be the leader that
    // makes the next backup. But an empty cluster may have been recreated after a loss of all nodes.
    let may_be_foreign = || match named_cluster(dest) {
        Some(named) => is_empty(client) || cluster != 0 && named != cluster,
        None => has_no_keys(client),
    };
    if !options.replace_other && (!record.is_replica || may_be_foreign() && has_data(dest)?) {
        check_lineage(&store, &source, record.db_id)?;
    }
    copy_keyring(&source, dest)?;
    let skips_damage = options.skip_damaged_blocks || client.skips_damage;
    let result =
        async { write_backup(copier, Capture::take(client).await?, cluster, &source, &store, skips_damage).await }
            .await;
    if result.is_err() {
        // Free the space of unfinished files. The database may be on the same disk.
        let _ = store.clear_unfinished();
    }
    // A compaction replaces the tables that were found damaged.
    client.shards().iter().for_each(|shard| shard.compaction.set());
    result
}

/// Refuses to replace a backup unless it is of this database, or of one that this was restored
/// from.
fn check_lineage(store: &BackupStore, source: &Arc<dyn Fs>, db_id: u64) -> Result<()> {
    let db_ids = store.databases()?;
    let Some(other) = db_ids.first().filter(|_| !db_ids.contains(&db_id)) else { return Ok(()) };
    // A restore records the original permanently among the writers of every manifest.
    let path = ShardPaths::of(ShardId(0)).manifest;
    let manifest = Manifest::decode(&MirrorFile::peek(source, &path)?.unwrap_or_default())
        .map_err(|damage| damage.in_file(&source.root().join(&path), 0))?;
    if manifest.writers.iter().any(|writer| db_ids.contains(&writer.db_id)) {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "{} holds a backup of another database ({other:016x}; this is {db_id:016x}): choose another directory, or overwrite it with \
         `corering backup --replace`",
        store.fs.root().display()
    )))
}

pub(super) async fn write_backup(
    copier: &TableCopier,
    capture: Capture,
    cluster: u64,
    source: &Arc<dyn Fs>,
    store: &BackupStore,
    skips_damage: bool,
) -> Result<Backup> {
    let Capture { at, wall_ms, superblock, mut shards } = capture;
    let mut writer = BackupWriter {
        copier,
        store,
        source,
        report: BackupReport { at, wall_ms, ..BackupReport::default() },
        ring_version: superblock.ring_version,
        db_id: superblock.db_id,
        skips_damage,
        next_files: shards.iter().map(|shard| next_file(&shard.tables.metas().concat())).collect(),
    };
    let mut written = Vec::new();
    for shard in &mut shards {
        let sources: Vec<Source> = shard.memtables.drain(..).map(Source::Memtable).collect();
        let rewrite =
            Rewrite { shard: shard.shard, ring_version: writer.ring_version, bottom: shard.tables.is_empty() };
        written.push(writer.write(Content::Keys(sources), rewrite).await?.0);
    }
    let manifests = shards.iter().map(|shard| ShardPaths::of(shard.shard).manifest);
    for path in manifests.chain([SUPERBLOCK_FILE.into()]).filter(|path| matches!(source.exists(path), Ok(false))) {
        let path = source.root().join(path);
        tracing::error!(
            "{} is missing, so the next start will fail; `corering salvage` can then copy the keys",
            path.display()
        );
    }
    for table in shards.iter().flat_map(|shard| shard.tables.tables()) {
        // All at once, also those that the destination has: the database could not open again without them.
        if let Some(error) = reopen(source, table).err().filter(is_table_damage) {
            table.record_failed_reopen(&error);
        }
        copier.pause().await;
    }
    let mut backup = BackupRoot { at, wall_ms, superblock, cluster, shards: Vec::new() };
    for (shard, newest) in shards.iter().zip(written) {
        backup.shards.push(writer.copy_tables(shard, newest, backup.at).await?);
    }
    let lost = lost_ranges(&backup);
    if let Some(LostRange { first: (_, first), last: (_, last) }) = lost.first().filter(|_| !skips_damage) {
        let what = format!(
            "{}, and an earlier backup may still have them; skip-damaged-blocks allows a backup without them",
            describe_lost_keys(first, last)
        );
        return Err(Error::corrupt(source.root(), 0, what));
    }
    store.publish(&backup)?;
    store.remove_unlisted_tables(&backup)?;
    for LostRange { first: (_, first), last: (_, last) } in &lost {
        tracing::warn!("{}, so the backup lacks them", describe_lost_keys(first, last));
    }
    let (tables, bytes) = (backup.tables().count() as u64, backup.tables().map(|table| table.meta.bytes).sum());
    Ok(Backup { report: BackupReport { tables, bytes, lost_ranges: lost.len() as u64, ..writer.report }, lost })
}

/// Returns the key ranges of a backup's gap tables.
pub(super) fn lost_ranges(backup: &BackupRoot) -> Vec<LostRange> {
    let key = |bound: &KeyBound| (bound.keyspace, bound.prefix().to_vec());
    let gaps = backup.tables().filter(|table| table.meta.entries == 0);
    gaps.map(|table| LostRange { first: key(&table.meta.lower), last: key(&table.meta.upper) }).collect()
}

struct BackupWriter<'a> {
    copier: &'a TableCopier,
    store: &'a BackupStore,
    source: &'a Arc<dyn Fs>,
    report: BackupReport,
    ring_version: u64,
    db_id: u64,
    skips_damage: bool,
    /// Per shard, the number of the next table that is written only for the backup. The database
    /// may later use the same number for another table; the fingerprint distinguishes them.
    next_files: Vec<u64>,
}

/// What the tables that are written only for the backup hold.
enum Content {
    Keys(Vec<Source>),
    Values(Vec<LiveValue>),
}

impl Content {
    fn of(table: &Arc<Table>, all: &TableSet) -> Result<Content> {
        Ok(match table.meta().has_values() {
            true => Content::Values(live_values(all, table, 0..usize::MAX)?),
            false => Content::Keys(vec![Source::Run(Run::new(vec![Arc::clone(table)]))]),
        })
    }
}

/// Parameters for tables that are written only for the backup.
struct Rewrite {
    shard: ShardId,
    ring_version: u64,
    /// See [`Retention::bottommost`].
    bottom: bool,
}

impl BackupWriter<'_> {
    /// Writes the content as tables of the backup. The second list has the gap tables for their
    /// damaged blocks.
    async fn write(&mut self, content: Content, rewrite: Rewrite) -> Result<(Tables, Tables)> {
        let Rewrite { shard, ring_version, bottom } = rewrite;
        let (executor, fs, db_id) = (&self.copier.executor, &*self.store.fs, self.db_id);
        let next = &mut self.next_files[shard.index()];
        let mut next_file = || {
            *next += 1;
            *next - 1
        };
        let retention = Retention { snapshots: &[], bottommost: bottom, now: self.copier.clock.now(), filter: None };
        let dir = BackupStore::unfinished("");
        let target = RunTarget {
            executor: Rc::clone(executor),
            fs,
            dir: &dir,
            db_id,
            shard,
            ring_version,
            next_file: &mut next_file,
            table_bytes: TABLE_BYTES,
            compression: Compression::default(),
            progress: None,
            extent: WriteExtent::Full,
        };
        let (tables, gaps) = match content {
            Content::Keys(sources) => {
                write_run(&sources, target, &retention).await.map(|run| (run.tables, run.gaps))?
            }
            Content::Values(values) => {
                let (intact, lost): (Vec<_>, Vec<_>) = values.into_iter().partition(|value| value.verify().is_ok());
                let gaps = coalesce_gaps(lost.iter().map(LiveValue::gap).collect());
                let written = if intact.is_empty() {
                    write_placeholder(target).await
                } else {
                    write_values(intact, target, false).await
                };
                (Vec::from_iter(written?), gaps)
            }
        };
        let mut next_identity = || TableIdentity { db_id, shard, id: next_file() };
        let gaps = write_gaps(executor, fs, &dir, &mut next_identity, ring_version, &gaps).await?;
        Ok((self.install_written(shard, tables).await?, self.install_written(shard, gaps).await?))
    }

    /// Verifies newly written tables and moves them to their final names.
    async fn install_written(&mut self, shard: ShardId, metas: Vec<TableMeta>) -> Result<Tables> {
        let (dir, mut tables) = (BackupStore::unfinished(""), Vec::new());
        for meta in metas {
            let table = open_table(&*self.store.fs, &dir, self.db_id, shard, &meta)?;
            self.copier.check_unless_gap(&table).await?;
            self.store.install_table(&dir.join(table_name(meta.id)), &describe_table(&table).file_name())?;
            self.report.bytes_copied += meta.bytes;
            tables.push(table);
        }
        Ok(tables)
    }

    /// Copies all tables of a shard into the backup directory.
    async fn copy_tables(&mut self, shard: &ShardCapture, newest: Tables, at: CommitTs) -> Result<BackupShard> {
        let mut runs = vec![newest];
        for run in shard.tables.all_runs() {
            let (mut tables, mut gaps) = (Vec::new(), Vec::new());
            for table in run.tables() {
                let (copied, lost) = self.copy_table(table, &shard.tables).await?;
                tables.extend(copied);
                gaps.extend(lost);
            }
            runs.push(tables);
            runs.extend(gap_runs(gaps).iter().map(|run| run.tables().to_vec()));
        }
        runs.retain(|run| !run.is_empty());
        Ok(describe_shard((self.db_id, self.ring_version), shard.shard, at, &runs))
    }

    /// Backs up one table. Returns the table itself or, if it has damaged blocks, its intact keys
    /// and gap tables.
    async fn copy_table(&mut self, table: &Arc<Table>, all: &TableSet) -> Result<(Tables, Tables)> {
        let (entry, TableMeta { id, bytes, ring_version, .. }) = (describe_table(table), table.meta().clone());
        let unchanged = (vec![Arc::clone(table)], Vec::new());
        match self.verify_earlier_copy(&entry).await {
            Ok(false) => {}
            Ok(true) => {
                self.report.bytes_there += bytes;
                return Ok(unchanged);
            }
            Err(error) => tracing::warn!(%error, "a table of the earlier backup is damaged; copying it again"),
        }
        let rewrite = Rewrite { shard: entry.shard, ring_version, bottom: false };
        let reopened = match reopen(self.source, table) {
            Err(_) if table.needs_replacement() => return self.write(Content::of(table, all)?, rewrite).await,
            reopened => reopened?,
        };
        if self.skips_damage {
            reopened.treat_unreadable_as_damaged();
        }
        let checked = self.copier.check_unless_gap(&reopened).await;
        // So that it is reported, and a replica is rebuilt.
        table.adopt_damage(&reopened);
        match checked {
            Err(error @ Error::Corrupt { .. }) => {
                tracing::error!(%error, "a table of the database is damaged; the backup gets its intact blocks");
                let written = self.write(Content::of(&reopened, all)?, rewrite).await;
                table.adopt_damage(&reopened);
                return written;
            }
            checked => checked?,
        }
        let from = ShardPaths::of(entry.shard).table(id);
        let name = entry.file_name();
        let unfinished = BackupStore::unfinished(&name);
        match self.copier.link_or_copy(self.source, &from, &self.store.fs, &unfinished).await? {
            TransferMethod::Shared => self.report.bytes_shared += bytes,
            TransferMethod::Copied => self.report.bytes_copied += bytes,
        }
        self.store.install_table(&unfinished, &name)?;
        Ok(unchanged)
    }

    /// Verifies every block of the copy that an earlier backup left. Returns false if there is
    /// none.
    async fn verify_earlier_copy(&self, table: &BackupTable<'_>) -> Result<bool> {
        let (fs, path) = (&self.store.fs, backup_table_path(table));
        let file = match fs.open(&path, OpenMode::Read) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
            opened => opened.map_err(|error| Error::io("open", fs.root().join(&path), error))?,
        };
        self.copier.read_through(&file).await?;
        self.copier.check_unless_gap(&open_backup_table(fs, table, &path)?).await?;
        Ok(true)
    }
}

/// An open table does not verify its footer, its index, or a block that it has read, a second time.
fn reopen(source: &Arc<dyn Fs>, table: &Table) -> Result<Arc<Table>> {
    let entry = describe_table(table);
    open_backup_table(source, &entry, &ShardPaths::of(entry.shard).table(entry.meta.id))
}

fn describe_table(table: &Table) -> BackupTable<'_> {
    let identity = table.identity();
    BackupTable { db_id: identity.db_id, shard: identity.shard, meta: table.meta(), fingerprint: table.fingerprint() }
}

/// Builds one shard's entry of a backup. `runs` are sorted newest first and hold every commit up to
/// `at`.
pub(crate) fn describe_shard(
    (db_id, ring_version): (u64, u64),
    shard: ShardId,
    at: CommitTs,
    runs: &[Vec<Arc<Table>>],
) -> BackupShard {
    let fingerprints = runs.iter().flatten().map(|table| table.fingerprint()).collect();
    let metas: Vec<Vec<_>> = runs.iter().map(|run| run.iter().map(|table| table.meta().clone()).collect()).collect();
    let manifest = Manifest {
        db_id,
        shard,
        ring_version,
        next_file: next_file(&metas.concat()),
        replay_from: Lsn::ZERO,
        max_ts: at,
        writers: ForeignWriter::from_tables(db_id, runs.iter().flatten().map(|table| writer_of(table))),
        runs: metas,
    };
    BackupShard { manifest, fingerprints }
}

fn writer_of(table: &Table) -> (u64, u64) {
    (table.identity().db_id, table.identity().id)
}

/// Returns a file number above those of all `tables`.
fn next_file(tables: &[TableMeta]) -> u64 {
    tables.iter().map(|table| table.id).max().unwrap_or(0) + 1
}
