//! Checks one shard: its manifest, directory entries, tables and log.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;

use corering_base::ids::{CommitTs, Keyspace, ShardId};
use corering_base::layout::ShardPaths;
use corering_base::ring::Ring;
use corering_format::manifest::Manifest;
use corering_format::placement::{is_stored_on, routing_key};
use corering_format::superblock::Superblock;
use corering_runtime::Fs;
use corering_wal::journal_file::JournalContents;
use corering_wal::segment_marker;

use super::{Findings, ShardCheck, list, log, root, tables};

/// The context shared by the parts of a shard's check.
pub struct ShardContext<'a> {
    pub fs: &'a Arc<dyn Fs>,
    pub superblock: &'a Superblock,
    pub journal: &'a JournalContents,
    pub ring: &'a Ring,
    pub shard: ShardId,
    pub paths: ShardPaths,
    pub manifest: Manifest,
    /// The newest version of [`IMPORT_MARKER`](super::IMPORT_MARKER) so far, and whether that is a put.
    pub import_marker: Cell<(CommitTs, bool)>,
}

impl ShardContext<'_> {
    /// Describes the problem if the key belongs to another shard.
    pub fn misplaced(&self, keyspace: Keyspace, key: &[u8]) -> Option<String> {
        let owner = self.ring.owner_of_key(routing_key(keyspace, key));
        (!is_stored_on(self.ring, self.shard, keyspace, key))
            .then(|| format!("a key of {} bytes that belongs to shard {owner}", key.len()))
    }
}

pub async fn check(
    fs: &Arc<dyn Fs>,
    superblock: &Superblock,
    journal: &JournalContents,
    ring: &Ring,
    shard: ShardId,
    out: &mut Findings<'_>,
) -> ShardCheck {
    let before = out.bytes_read;
    let mut found = ShardCheck { shard, ..ShardCheck::default() };
    let paths = ShardPaths::of(shard);
    check_names(fs, &paths, out);
    if let Err(error) =
        segment_marker::check_exists(&**fs, &paths.segment_marker, superblock.has_segment_markers, superblock.epoch)
    {
        out.report_error(error);
    }
    if let Some(manifest) = read_manifest(fs, superblock, shard, &paths, out) {
        let ctx =
            ShardContext { fs, superblock, journal, ring, shard, paths, manifest, import_marker: Cell::default() };
        tables::check(&ctx, &mut found, out);
        log::check(&ctx, &mut found, out).await;
        if ctx.import_marker.get().1 {
            out.note(fs.root(), super::INTERRUPTED_IMPORT);
        }
    }
    found.bytes_read = out.bytes_read - before;
    found
}

fn check_names(fs: &Arc<dyn Fs>, paths: &ShardPaths, out: &mut Findings<'_>) {
    let known =
        [&paths.wal, &paths.tables, &paths.manifest, &paths.log_buffer, &paths.segment_marker, &paths.copy_detector];
    for name in list(fs, &paths.dir, out) {
        let path = paths.dir.join(name);
        if !known.contains(&&path) {
            out.note(fs.root().join(path), "not a file of a shard");
        }
    }
}

fn read_manifest(
    fs: &Arc<dyn Fs>,
    superblock: &Superblock,
    shard: ShardId,
    paths: &ShardPaths,
    out: &mut Findings<'_>,
) -> Option<Manifest> {
    let full_path = fs.root().join(&paths.manifest);
    let Some(bytes) = root::check_mirrored(fs, &paths.manifest, out)? else {
        out.damage(full_path, 0, "the manifest was never written, though the superblock lists the shard");
        return None;
    };
    let mut manifest = match Manifest::decode(&bytes) {
        Ok(manifest) => manifest,
        Err(damage) => {
            out.report_error(damage.in_file(&full_path, 0));
            return None;
        }
    };
    if manifest.db_id != superblock.db_id || manifest.shard != shard {
        let what = format!(
            "the manifest belongs to shard {} of database {:016x}, not to shard {shard} of {:016x}",
            manifest.shard, manifest.db_id, superblock.db_id
        );
        out.damage(full_path, 0, what);
        return None;
    }
    manifest.resolve_pending_load(superblock.history_after);
    check_numbers(&manifest, &full_path, out);
    Some(manifest)
}

/// Checks that a manifest's file numbers and commit numbers are consistent.
fn check_numbers(manifest: &Manifest, full_path: &Path, out: &mut Findings<'_>) {
    let mut ids: Vec<u64> = manifest.runs.iter().flatten().map(|table| table.id).collect();
    ids.sort_unstable();
    if let Some([id, _]) = ids.array_windows().find(|[id, next]| id == next) {
        out.damage(full_path, 0, format!("table {id} is listed twice"));
    }
    if let Some(last) = ids.last().filter(|last| **last >= manifest.next_file) {
        out.damage(
            full_path,
            0,
            format!("table {last} is listed, but the next free file number is {}", manifest.next_file),
        );
    }
    let newest = manifest.runs.iter().flatten().map(|table| table.max_ts).max().unwrap_or_default();
    if newest > manifest.max_ts {
        let what = format!("the tables go up to commit {newest}, but the manifest says {}", manifest.max_ts);
        out.damage(full_path, 0, what);
    }
}
