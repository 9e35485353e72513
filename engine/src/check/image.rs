//! Checks a backup: its root file, and every byte of the tables that it lists.

use std::sync::Arc;

use corering_runtime::Fs;

use super::{Findings, ShardCheck};
use crate::backup::{open_named, path_of, read_image};

pub fn check(fs: &Arc<dyn Fs>, out: &mut Findings<'_>) {
    let image = match read_image(fs) {
        Ok(image) => image,
        Err(error) => return out.damaged(error),
    };
    for shard in &image.shards {
        let before = out.bytes_read;
        let mut found = ShardCheck { shard: shard.manifest.shard, ..ShardCheck::default() };
        for named in shard.tables() {
            found.tables += 1;
            let table = open_named(fs, &named, &path_of(&named));
            match table.and_then(|table| table.verify(&mut |bytes| out.read(table.path(), bytes))) {
                Ok(()) => found.entries += named.meta.entries,
                Err(error) => out.damaged(error),
            }
        }
        found.bytes_read = out.bytes_read - before;
        out.report.shards.push(found);
    }
}
