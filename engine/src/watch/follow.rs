//! The change listener ([`Follower`]), which is notified of a change as soon as it is visible and
//! before its writer is acknowledged.
//!
//! Guards: the listener is called once the change is visible, so a read that starts after the call
//! sees it. It is called before the writer's reply, so no client with that reply knows more than
//! the listener. Watches are notified later, but in a global order.
//! Does not: report keys that expire.

use std::collections::VecDeque;
use std::sync::Arc;

use corering_base::ids::{CommitTs, Expiry, Keyspace};
use corering_format::block::Op;
use corering_format::record::OpRef;

/// A key that was changed or deleted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Touched {
    pub keyspace: Keyspace,
    pub key: Box<[u8]>,
    /// Its expiry. A deleted key has none.
    pub expiry: Expiry,
    /// The mark of the client that wrote it (`Client::marked`), or zero for an unmarked client.
    pub mark: u64,
}

/// A change listener. It is called in the writers' threads with no shard locked, and must be quick
/// and must not block.
pub trait Follower: Send + Sync {
    /// Receives the keys that one or more commits changed on one shard.
    fn touched(&self, keys: &[Touched]);
}

/// A notification to deliver after the shard is unlocked.
pub struct Report {
    follower: Arc<dyn Follower>,
    keys: Vec<Touched>,
}

impl Report {
    pub fn tell(self) {
        self.follower.touched(&self.keys);
    }
}

/// A shard's listener state: the changes that are committed but not visible yet.
pub struct Following {
    follower: Arc<dyn Follower>,
    unseen: VecDeque<(CommitTs, Touched)>,
    /// The client mark of the next commit.
    pub mark: u64,
}

impl Following {
    pub fn new(follower: Arc<dyn Follower>) -> Following {
        Following { follower, unseen: VecDeque::new(), mark: 0 }
    }

    pub fn note<'a>(&mut self, at: CommitTs, ops: impl Iterator<Item = OpRef<'a>>) {
        let mark = std::mem::take(&mut self.mark);
        for op in ops.filter(|op| op.keyspace < Keyspace::FIRST_INTERNAL) {
            let expiry = match op.change {
                Op::Put { expiry, .. } => expiry,
                Op::Delete => Expiry::NEVER,
            };
            self.unseen.push_back((at, Touched { keyspace: op.keyspace, key: op.key.into(), expiry, mark }));
        }
    }

    /// Adds the changes up to `at`, which are now visible, to the notification.
    pub fn show(&mut self, at: CommitTs, report: &mut Option<Box<Report>>) {
        let count = self.unseen.partition_point(|(own, _)| *own <= at);
        if count == 0 {
            return;
        }
        let report =
            report.get_or_insert_with(|| Box::new(Report { follower: Arc::clone(&self.follower), keys: Vec::new() }));
        report.keys.extend(self.unseen.drain(..count).map(|(_, touched)| touched));
    }
}
