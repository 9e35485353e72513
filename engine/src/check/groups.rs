//! Checks the groups of a cluster that has several: in a node's directory, or in a backup. The
//! report has each shard's sum over the groups.

use std::path::Path;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::layout::{GROUPS_DIR, MEMBER_FILE, NODE_FILE, RESTORING_FILE};
use corering_runtime::host::Machine;
use corering_runtime::{Fs, Host};

use super::{Findings, backup, check_database, list};
use crate::backup::{is_group_dir, read_groups};

/// The directory of the node, if `dir` is its replica of a data group.
pub(crate) fn enclosing_node(dir: &Path) -> Option<Arc<dyn Fs>> {
    let with = |dir: &Path, names: &[&str]| {
        let fs = Machine::new(dir, false).ok()?.fs();
        names.iter().all(|name| fs.exists(Path::new(name)).unwrap_or(false)).then_some(fs)
    };
    with(dir, &[MEMBER_FILE]).and_then(|_| with(&dir.join("../.."), &[GROUPS_DIR, NODE_FILE]))
}

/// Fails if `dir` is a node's replica of a data group.
#[doc(hidden)]
pub fn refuse_part_of_node(dir: &Path) -> Result<()> {
    enclosing_node(dir).map_or(Ok(()), |_| Err(part_of_node(dir)))
}

pub(crate) fn part_of_node(dir: &Path) -> Error {
    Error::invalid(format!("{} is a part of a node: give the node's directory, two levels up", dir.display()))
}

pub fn check_backup(fs: &Arc<dyn Fs>, out: &mut Findings<'_>) {
    match read_groups(fs) {
        Ok(groups) => groups.iter().for_each(|group| backup::check_tables(fs, &group.dir, &group.image, out)),
        Err(error @ Error::InvalidArgument { .. }) => out.damage(fs.root(), 0, error.to_string()),
        Err(error) => out.report_error(error),
    }
    sum_shards(out);
}

pub async fn check_replicas(host: &dyn Host, out: &mut Findings<'_>) -> Result<()> {
    // The replicas of a restored share have no Raft state until their node first starts.
    let is_share =
        list(&host.fs(), Path::new(""), out).iter().all(|name| name != MEMBER_FILE && name != RESTORING_FILE);
    for name in list(&host.fs(), Path::new(GROUPS_DIR), out).iter().filter(|name| is_group_dir(name)) {
        let fs = host.fs_at(&host.fs().root().join(GROUPS_DIR).join(name))?;
        let names = list(&fs, Path::new(""), out);
        if names.iter().any(|name| name == RESTORING_FILE) || !is_share && names.iter().all(|name| name != MEMBER_FILE)
        {
            out.note(fs.root(), "an incomplete replica; the node removes it, and fetches it again if it is needed");
        } else {
            check_database(&fs, out).await;
        }
    }
    sum_shards(out);
    Ok(())
}

fn sum_shards(out: &mut Findings<'_>) {
    out.report.shards.sort_by_key(|found| found.shard);
    out.report.shards.dedup_by(|next, sum| {
        if next.shard == sum.shard {
            sum.tables += next.tables;
            sum.entries += next.entries;
            sum.bytes_read += next.bytes_read;
        }
        next.shard == sum.shard
    });
}
