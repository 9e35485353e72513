//! Applies a committed split to one replica: its tables become those of two (docs/internals/groups.md).
//!
//! Guards: the child has exactly the commits before the split entry, and the parent's reservation
//! of commit numbers. It is complete before the parent gives up its slots (laws 19 and 21).
//! Crash leaves: the parent's old range, and maybe a part or all of the child; the entry is then
//! applied again. Or the new range and the whole child.
//! Leaves to the caller: not running the child while the parent has its slots.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::layout::{MEMBER_FILE, SUPERBLOCK_FILE};
use corering_base::slots::SlotRange;
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_raft::protocol::Payload;
use corering_raft::store::RaftStore;
use corering_raft::{Algorithm, Bootstrap, LogId, LogIndex, Member, Members};
use corering_runtime::{Executor, Fs, Host};

use super::format::split::{ChildVoter, Split, SplitEntry};
use super::{Replica, has_replica};
use crate::backup::{SnapshotTarget, forget_mark};

const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Returns the slots in a database's superblock. `None`: it is not one of several groups.
pub fn stored_slots(fs: &Arc<dyn Fs>) -> Result<Option<SlotRange>> {
    let (path, shown) = (Path::new(SUPERBLOCK_FILE), fs.root().join(SUPERBLOCK_FILE));
    let exists = fs.exists(path).map_err(|error| Error::io("look for", &shown, error))?;
    let Some(bytes) = (if exists { MirrorFile::peek(fs, path)? } else { None }) else { return Ok(None) };
    let superblock = Superblock::decode(&bytes);
    Ok(superblock.map_err(|error| Error::Incompatible { path: shown, what: error.to_string() })?.slots)
}

/// Whether a closed replica is one of several groups, or will be once it has applied its log.
pub fn is_split(fs: &Arc<dyn Fs>) -> Result<bool> {
    let member = Path::new(MEMBER_FILE);
    if stored_slots(fs)?.is_some() {
        return Ok(true);
    }
    if !fs.exists(member).map_err(|error| Error::io("look for", fs.root().join(member), error))? {
        return Ok(false);
    }
    let log = RaftStore::peek_log(fs)?;
    let mut entries = (log.compacted().index.next().0..=log.last_index().0).filter_map(|at| log.entry(LogIndex(at)));
    let is_split = |bytes| matches!(SplitEntry::from_entry(bytes), Some(SplitEntry::Split(_)));
    Ok(entries.any(|entry| matches!(&entry.payload, Payload::Data(bytes) if is_split(bytes))))
}

impl Replica {
    /// Applies the split that [`Replica::follow_or_split`] returned, and closes the replica.
    /// `child_host` creates the child's directory. It is called only if the split names this replica.
    pub async fn split(
        mut self,
        split: &Split,
        algorithm: Algorithm,
        executor: &Rc<dyn Executor>,
        child_host: &dyn Fn() -> Result<Arc<dyn Host>>,
    ) -> Result<()> {
        let applied = async {
            let through = self.following.through();
            while self.following.apply(Some(through), true).await? < through && !planted(Canary::SplitWithoutFlush) {
                executor.sleep(FLUSH_POLL_INTERVAL).await;
            }
            if planted(Canary::CommitSplitBeforeChild) {
                self.following.shrink_to(split.kept)?;
            }
            let id = self.group.status().id;
            if let Some(own) = split.voters.iter().find(|voter| voter.parent == id) {
                self.create_child(split, own, algorithm, executor, &child_host()?).await?;
            }
            self.following.shrink_to(split.kept)
        };
        let applied = applied.await;
        if applied.is_ok() {
            self.group.compact_log(self.applied);
        }
        self.close().await;
        applied
    }

    async fn create_child(
        &self,
        split: &Split,
        own: &ChildVoter,
        algorithm: Algorithm,
        executor: &Rc<dyn Executor>,
        host: &Arc<dyn Host>,
    ) -> Result<()> {
        if has_replica(host)? {
            // The removal of its marker may not be durable yet.
            return crate::shard::recover::sync_dir(&host.fs(), Path::new(""));
        }
        let (image, _pinned_tables) = self.following.image_with(split.given);
        let mut target = SnapshotTarget::begin(host, executor).await?;
        target.plan(&image).await?;
        target.link_tables(&self.host.fs(), &image).await?;
        let _lock = target.finish(&image).await?;
        let member =
            |voter: &ChildVoter| Member { id: voter.child, node: voter.node, is_voter: true, metadata: [].into() };
        let mut members: Members = split.voters.iter().map(member).collect();
        members.sort_by_key(|member| member.id);
        Bootstrap { cluster: split.cluster, id: own.child, members, last_included: LogId::default() }.create_at_level(
            &host.fs(),
            algorithm,
            self.group.feature_level(),
        )?;
        forget_mark(&host.fs())
    }
}
