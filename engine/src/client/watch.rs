//! The client API for watches and change listeners (docs/watch.md).

use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::pending::Pending;

use super::Client;
use crate::root::Root;
use crate::shard::Request;
use crate::shard::ShardHandle;
use crate::shard::tx::check_sizes;
use crate::watch::hub::WatchHub;
use crate::watch::queue::WatchQueue;
use crate::watch::{Follower, Watch, WatchKeys, WatchOptions, WatchSelection};

impl Client {
    /// Watches every change of `keys` after commit `options.from`, or from now on if that is
    /// `None`.
    pub fn watch(&self, keyspace: Keyspace, keys: WatchKeys, options: WatchOptions) -> Result<Watch> {
        self.watch_selection(keyspace, keys.into(), options)
    }

    /// Like [`Client::watch`], but can also watch a key range and deliver previous values.
    pub fn watch_selection(&self, keyspace: Keyspace, keys: WatchSelection, options: WatchOptions) -> Result<Watch> {
        self.start_watch(keyspace, keys, options, false)
    }

    /// In a group that a split has created: watches all changes since that split. The watch's progress
    /// starts at zero. It ends as compacted if the group no longer has the start of its log.
    #[doc(hidden)]
    pub fn watch_since_split(&self, keyspace: Keyspace, keys: WatchSelection, limit_bytes: u64) -> Result<Watch> {
        self.start_watch(keyspace, keys, WatchOptions { from: Some(CommitTs::ZERO), limit_bytes }, true)
    }

    fn start_watch(
        &self,
        keyspace: Keyspace,
        keys: WatchSelection,
        options: WatchOptions,
        starts_at_split: bool,
    ) -> Result<Watch> {
        self.check_open()?;
        [&keys.lower].into_iter().chain(&keys.upper).try_for_each(|bound| check_sizes(bound, 0))?;
        let hub = &self.shared.hub;
        // Requested before the shards are locked below, so every later commit sees the request.
        let previous = keys.wants_previous.then(|| hub.previous.add(keyspace, &keys));
        // Readers may still find keys whose expiry is delayed.
        let now = self.shared.clock.now();
        let times = self.shared.shards.iter().map(|it| it.view.time_at(it.view.visible(), now).unix_ms);
        let began_ms = if options.from.is_some() { 0 } else { times.fold(now.unix_ms, u64::min) };
        loop {
            let round = hub.round();
            for handle in &self.shared.shards {
                handle.with_core(|core| core.start_feed(hub, round));
            }
            let make = |from| {
                let mut queue = WatchQueue::new(keyspace, keys.clone(), options.limit_bytes, from, began_ms);
                queue.starts_at_split = starts_at_split;
                queue
            };
            if let Some(entered) = hub.register(round, options.from, make) {
                let (id, queue) = entered?;
                return Ok(Watch::new(queue, Arc::clone(hub), id, previous));
            }
        }
    }

    /// Registers `follower` as the change listener, replacing any previous one. It is notified of
    /// each key change as soon as readers see it, and before the write is acknowledged.
    ///
    /// The result is ready once that holds for every change that later reads can see.
    pub fn follow(&self, follower: &Arc<dyn Follower>) -> Pending<()> {
        self.shared
            .shards
            .iter()
            .for_each(|handle| handle.with_core(|core| core.set_listener(Some(follower), &self.shared.hub)));
        // Earlier writes that are not visible yet are not reported, so wait for them.
        self.on_every_shard(|reply| Request::Fence { reply })
    }

    /// Removes the change listener.
    pub fn unfollow(&self) {
        self.shared.shards.iter().for_each(|handle| handle.with_core(|core| core.set_listener(None, &self.shared.hub)));
    }

    /// Returns the last commit number issued. A watch from this commit starts now.
    pub fn last_commit(&self) -> CommitTs {
        self.shared.hub.last()
    }

    /// Whether a watch is open, or was a moment ago.
    #[doc(hidden)]
    pub fn has_watches(&self) -> bool {
        self.hub().is_running()
    }

    pub(crate) fn hub(&self) -> &Arc<WatchHub> {
        &self.shared.hub
    }

    pub(crate) fn shards(&self) -> &[Arc<ShardHandle>] {
        &self.shared.shards
    }

    pub(crate) fn root(&self) -> &Arc<Root> {
        &self.shared.root
    }

    /// Returns the commit before which the log belongs to another ring.
    pub(crate) fn history_after(&self) -> CommitTs {
        self.shared.root.record().history_after
    }

    /// Returns how the commits since the open follow the earlier ones.
    #[doc(hidden)]
    pub fn epoch_origin(&self) -> crate::root::EpochOrigin {
        self.shared.root.origin()
    }

    /// Returns a number that changes when the machine restarts.
    #[doc(hidden)]
    pub fn boot(&self) -> u64 {
        self.shared.root.boot
    }
}
