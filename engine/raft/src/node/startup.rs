//! Decides at startup whether a replica may use its Raft log.
//!
//! Guards: a replica that may have lost acknowledged state never votes or leads under its id.
//!
//! | the directory | the other voters are a quorum | they are not |
//! |---|---|---|
//! | intact | takes part | takes part |
//! | log damaged or too short | quarantined | fails with [`Error::Corrupt`] |
//! | copied or moved | quarantined | fails with [`Error::InvalidArgument`] |
//!
//! A quarantined replica keeps its files until it hears from a leader, which has every committed
//! entry. It is then replaced by a snapshot, under a new id.

use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_runtime::{Executor, Fs, TaskClass};

use super::{NodeShared, disk_tasks, tick};
use crate::FeatureLevel;
use crate::format::member::MemberRecord;
use crate::protocol::{Consensus, Membership};
use crate::store::{RaftStore, RecoveredStore};

pub(super) enum OpenedStore {
    Intact(Box<RecoveredStore>),
    Quarantined { record: Box<MemberRecord>, members: Membership, cause: Error },
}

/// The tasks of a node that was [loaded](super::RaftNode::load).
pub struct RaftTasks {
    pub(super) shared: Arc<NodeShared>,
    pub(super) store: Option<RaftStore>,
}

impl RaftTasks {
    pub fn spawn(self, executor: &Rc<dyn Executor>) {
        let RaftTasks { shared, store } = self;
        let (writer_shared, writer_executor) = (Arc::clone(&shared), Rc::clone(executor));
        let write = async move {
            if let Some(mut store) = store {
                disk_tasks::run_writer(&writer_shared, writer_executor, &mut store).await;
                store.close().await;
            }
            writer_shared.state.lock().is_writer_done = true;
            writer_shared.wake_all();
        };
        executor.spawn(TaskClass::Foreground, Box::pin(write));
        executor
            .spawn(TaskClass::Foreground, Box::pin(disk_tasks::run_reader(Arc::clone(&shared), Rc::clone(executor))));
        executor.spawn(TaskClass::Foreground, Box::pin(tick(shared, Rc::clone(executor))));
    }
}

pub(super) fn open(fs: &Arc<dyn Fs>, segment_bytes: u64) -> Result<OpenedStore> {
    let cause = match RaftStore::open(fs, segment_bytes) {
        Ok(recovered) if !recovered.store.was_copied() => return Ok(OpenedStore::Intact(Box::new(recovered))),
        Ok(_) => Error::invalid(format!(
            "{} was copied, moved or restored, so it may lack what this node acknowledged. If the cluster cannot \
             elect a leader without it, `corering cluster alone` recovers its data",
            fs.root().display()
        )),
        Err(error @ Error::Corrupt { .. }) => error,
        Err(error) => return Err(error),
    };
    let record = RaftStore::peek_record(fs)?;
    let members = record.extent.as_ref().map_or(&record.config.1, |extent| &extent.members).clone();
    if !members.is_quorum(|id| id != record.id) {
        return Err(cause);
    }
    tracing::error!(%cause, "this node does not vote; it gets a new snapshot once the other nodes have a leader");
    Ok(OpenedStore::Quarantined { record: Box::new(record), members, cause })
}

/// Checks that this build can continue from what another one has written, and records that it does.
pub(super) fn check_build(store: &mut RaftStore, consensus: &Consensus) -> Result<()> {
    if store.record().group_level > FeatureLevel::CURRENT {
        return Err(Error::invalid("the cluster was upgraded to a newer release than this one"));
    }
    if store.record().build_level < FeatureLevel::RAFT_RS && consensus.has_change_that_blocks_upgrade() {
        return Err(Error::invalid(
            "this node cannot be upgraded in the middle of a membership change. Start it with the previous \
             release, wait until the cluster has accepted a write, and upgrade it then",
        ));
    }
    store.record_build_level()
}
