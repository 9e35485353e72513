//! Checks a backup: its root file, and every byte of the tables that it lists.

use std::path::Path;
use std::sync::Arc;

use corering_format::backup::BackupRoot;
use corering_runtime::Fs;

use super::{Findings, ShardCheck};
use crate::backup::{backup_table_path, open_backup_table, read_backup_root};

pub fn check(fs: &Arc<dyn Fs>, out: &mut Findings<'_>) {
    match read_backup_root(fs) {
        Ok(root) => check_tables(fs, Path::new(""), &root, out),
        Err(error) => out.report_error(error),
    }
}

pub fn check_tables(fs: &Arc<dyn Fs>, dir: &Path, root: &BackupRoot, out: &mut Findings<'_>) {
    for shard in &root.shards {
        let before = out.bytes_read;
        let mut found = ShardCheck { shard: shard.manifest.shard, ..ShardCheck::default() };
        for entry in shard.tables() {
            found.tables += 1;
            let table = open_backup_table(fs, &entry, &dir.join(backup_table_path(&entry)));
            match table.and_then(|table| table.verify(&mut |bytes| out.count_read(table.path(), bytes))) {
                Ok(()) => found.entries += entry.meta.entries,
                Err(error) => out.report_error(error),
            }
        }
        found.bytes_read = out.bytes_read - before;
        out.report.shards.push(found);
    }
}
