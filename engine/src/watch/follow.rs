//! A follower: hears of a change as soon as readers see it, before whoever made it has an answer.
//!
//! Guards: the follower is called when the change is visible, so that a read which begins behind the call finds it; and before the
//! answer of its writer, so that nobody who has that answer knows more than the follower. Watches have an order over all shards
//! instead, and come later.
//! Does not: tell of keys that end by their time.

use std::collections::VecDeque;
use std::sync::Arc;

use corering_base::ids::{CommitTs, Expiry, Keyspace};
use corering_format::block::Op;
use corering_format::record::OpRef;

/// A key that is another now, or gone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Touched {
    pub keyspace: Keyspace,
    pub key: Box<[u8]>,
    /// When it ends; never, if it is gone.
    pub expiry: Expiry,
    /// The mark of the client that wrote it (`Client::marked`); zero for all others.
    pub mark: u64,
}

/// Called in the writers' threads, with no shard held: it must be quick and must not block.
pub trait Follower: Send + Sync {
    /// What one or more commits did to the keys of one shard.
    fn touched(&self, keys: &[Touched]);
}

/// What is to be told once the shard is free.
pub struct Report {
    follower: Arc<dyn Follower>,
    keys: Vec<Touched>,
}

impl Report {
    pub fn tell(self) {
        self.follower.touched(&self.keys);
    }
}

/// A shard's part: what it committed and nobody sees yet.
pub struct Following {
    follower: Arc<dyn Follower>,
    unseen: VecDeque<(CommitTs, Touched)>,
    /// Whose the next commit is.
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

    /// Everything up to `at` is visible now.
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
