//! Serves `corering backup` at a follower, from its own replica.
//!
//! Guards: the backup has every write that was acknowledged before it was requested. A follower that
//! cannot confirm that with a leader makes none, so it never replaces a backup with an older state.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corering_cluster::node::Node;
use corering_engine::Engine;
use corering_engine::replication::{ReadLevel, ReplicaReads};
use corering_exec::exit::{self, Failure};

use super::backups::{self, BackupServer};

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Serves requests until it is dropped.
pub struct FollowerBackups(Option<BackupServer>);

impl FollowerBackups {
    pub fn start(dir: &Path, node: &Arc<Node>) -> io::Result<FollowerBackups> {
        let reads = Arc::clone(&node.root_reads);
        backups::serve_from(dir, Arc::new(move || caught_up_engine(&reads)), Some(Arc::clone(node) as _))
            .map(Some)
            .map(FollowerBackups)
    }
}

impl Drop for FollowerBackups {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(BackupServer::stop);
    }
}

fn caught_up_engine(reads: &ReplicaReads) -> Result<Engine, Failure> {
    let (freshness, started) = (ReadLevel::Stale(Duration::ZERO).freshness(reads.now_ns(), 0), Instant::now());
    while started.elapsed() < CATCH_UP_TIMEOUT {
        if let Some((reader, freshness)) = reads.reader().zip(freshness)
            && reader.admit(freshness).wait().is_ok()
        {
            return Ok(reader.engine().clone());
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
    let message = "this node is a follower, and cannot confirm that it is up to date: it is behind, it has no leader, or \
        some nodes are not upgraded yet; make the backup on the leader";
    Err(Failure::new(exit::IN_USE, message))
}
