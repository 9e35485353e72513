//! Restores some groups of a cluster's backup into the directory of a new node, each as a replica
//! without Raft state.
//!
//! Guards: each replica's commit numbers start above those of all groups in the backup.
//! Crash leaves: the marker `restoring` in the node's directory, until all its replicas are durable.
//! Leaves to the caller: that no other node of the new cluster starts the same group.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_base::layout::GROUPS_DIR;
use corering_base::slots::SlotRange;
use corering_format::superblock::Superblock;
use corering_runtime::{Executor, Fs, Host};

use super::groups::{GroupBackup, is_cluster_backup, last_issued, note_issued, read_groups_of, require_complete};
use super::restore::{begin_restore, restore_image};
use super::{RestoreReport, list, restored_superblock};
use crate::encryption::copy_keyring;
use crate::shard::recover::sync_dir;

/// The images of the latest complete backup in a directory.
#[doc(hidden)]
pub struct GroupImages {
    /// No other backup has this name.
    pub name: String,
    source: Arc<dyn Fs>,
    groups: Vec<GroupBackup>,
}

impl GroupImages {
    pub fn read(source: Arc<dyn Fs>) -> Result<GroupImages> {
        if !is_cluster_backup(&list(&source, "")?) {
            return Err(Error::invalid(format!(
                "{} holds no backup of a cluster with several groups",
                source.root().display()
            )));
        }
        let id = require_complete(&source)?;
        Ok(GroupImages { name: id.file("backup").display().to_string(), groups: read_groups_of(&source, id)?, source })
    }

    /// The restored commit numbers also start above `issued`, which the backup may not know of.
    #[must_use]
    pub fn above(mut self, issued: CommitTs) -> GroupImages {
        note_issued(&mut self.groups, issued);
        self
    }

    /// The data groups in the order of their slots, with the bytes of their tables.
    pub fn sizes(&self) -> impl Iterator<Item = (SlotRange, u64)> {
        let data_groups = self.groups.iter().filter(|group| !group.slots.is_empty());
        data_groups.map(|group| (group.slots, group.image.tables().map(|table| table.meta.bytes).sum()))
    }

    /// Whether a transaction waits for the decision of an outside coordinator.
    pub fn has_prepared(&self) -> Result<bool> {
        Ok(!super::merge::read_prepared(&self.source, &self.groups)?.join(false)?.is_empty())
    }

    /// Marks the node's directory and gives it the backup's keyring. Returns its lock.
    pub fn begin(&self, node: &Arc<dyn Fs>) -> Result<impl Sized + use<>> {
        let lock = begin_restore(node)?;
        copy_keyring(&self.source, node).map(|()| lock)
    }

    /// After [`GroupImages::begin`]: restores the chosen data groups, and then the root group.
    /// `host_of` creates and unlocks a group's directory.
    pub async fn restore(
        &self,
        is_chosen: &dyn Fn(SlotRange) -> bool,
        host_of: &dyn Fn(SlotRange) -> Result<Arc<dyn Host>>,
        executor: &Rc<dyn Executor>,
    ) -> Result<RestoreReport> {
        let (node, issued) = (host_of(SlotRange::EMPTY)?.fs(), last_issued(&self.groups));
        let mut all = RestoreReport::default();
        for GroupBackup { dir, slots, image } in
            self.groups.iter().filter(|it| it.slots.is_empty() || is_chosen(it.slots))
        {
            let host = host_of(*slots)?;
            if !slots.is_empty() {
                // The node's lock covers its groups.
                drop(begin_restore(&host.fs())?);
                [GROUPS_DIR, ""].iter().try_for_each(|parent| sync_dir(&node, Path::new(parent)))?;
            }
            let superblock = Superblock { is_replica: true, ..restored_superblock(image, issued, &*host) };
            let one = restore_image(executor, &self.source, dir, image, None, &superblock, &*host).await?;
            all = RestoreReport {
                at: all.at.max(one.at),
                tables: all.tables + one.tables,
                bytes: all.bytes + one.bytes,
                bytes_shared: all.bytes_shared + one.bytes_shared,
                lost_ranges: all.lost_ranges + one.lost_ranges,
                ..one
            };
        }
        Ok(all)
    }
}
