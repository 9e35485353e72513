//! The change listener ([`Follower`]), which is notified of a change as soon as it is visible and
//! before its writer is acknowledged.
//!
//! Guards: the listener is called once the change is visible, so a read that starts after the call
//! sees it. It is called before the writer's reply, so no client with that reply knows more than
//! the listener. Watches are notified later, but in a global order.
//! Does not: report keys that expire, or name the keys of a range delete or a large load.

use std::collections::VecDeque;
use std::sync::Arc;

use corering_base::ids::{CommitTs, Expiry, Keyspace};
use corering_format::block::Op;
use corering_format::range_tombstone::{RANGE_TOMBSTONES, RangeTombstone};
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

    /// Any key of the keyspace may have changed, by a range delete or a large load. Each shard
    /// reports a range delete. `mark` is as in [`Touched`].
    fn touched_keyspace(&self, _keyspace: Keyspace, _mark: u64) {}
}

/// A notification to deliver after the shard is unlocked.
pub struct ListenerNotification {
    listener: Arc<dyn Follower>,
    keys: Vec<Touched>,
    keyspaces: Vec<(Keyspace, u64)>,
}

impl ListenerNotification {
    pub fn deliver(self) {
        self.keyspaces.into_iter().for_each(|(keyspace, mark)| self.listener.touched_keyspace(keyspace, mark));
        if !self.keys.is_empty() {
            self.listener.touched(&self.keys);
        }
    }
}

/// A shard's listener state: the changes that are committed but not visible yet.
pub struct ListenerState {
    pub listener: Arc<dyn Follower>,
    not_visible: VecDeque<(CommitTs, Touched)>,
    /// The keyspace and the client mark of each range delete.
    ranges_not_visible: VecDeque<(CommitTs, (Keyspace, u64))>,
    /// The client mark of the next commit.
    pub writer_tag: u64,
}

impl ListenerState {
    pub fn new(listener: Arc<dyn Follower>) -> ListenerState {
        ListenerState { listener, not_visible: VecDeque::new(), ranges_not_visible: VecDeque::new(), writer_tag: 0 }
    }

    pub fn record_commit<'a>(&mut self, at: CommitTs, ops: impl Iterator<Item = OpRef<'a>>) {
        let mark = std::mem::take(&mut self.writer_tag);
        for op in ops.filter(|op| op.keyspace < Keyspace::FIRST_INTERNAL || op.keyspace == RANGE_TOMBSTONES) {
            let expiry = match op.change {
                Op::Put { value, .. } if op.keyspace == RANGE_TOMBSTONES => {
                    let deleted = RangeTombstone::decode(value).ok();
                    self.ranges_not_visible.extend(deleted.map(|deleted| (at, (deleted.keyspace, mark))));
                    continue;
                }
                Op::Delete if op.keyspace == RANGE_TOMBSTONES => continue,
                Op::Put { expiry, .. } => expiry,
                Op::Delete => Expiry::NEVER,
            };
            self.not_visible.push_back((at, Touched { keyspace: op.keyspace, key: op.key.into(), expiry, mark }));
        }
    }

    /// Adds the changes up to `at`, which are now visible, to the notification.
    pub fn collect_visible(&mut self, at: CommitTs, notification: &mut Option<Box<ListenerNotification>>) {
        let count = self.not_visible.partition_point(|(own, _)| *own <= at);
        let range_count = self.ranges_not_visible.partition_point(|(own, _)| *own <= at);
        if count + range_count == 0 {
            return;
        }
        let notification = notification.get_or_insert_with(|| {
            Box::new(ListenerNotification {
                listener: Arc::clone(&self.listener),
                keys: Vec::new(),
                keyspaces: Vec::new(),
            })
        });
        notification.keys.extend(self.not_visible.drain(..count).map(|(_, touched)| touched));
        notification.keyspaces.extend(self.ranges_not_visible.drain(..range_count).map(|(_, deleted)| deleted));
    }
}
