//! One connection's subscriptions: channels, channel patterns and key watches.

use std::collections::BTreeSet;

use corering_engine::{CommitTs, WatchKeys, WatchOptions};
use corering_exec::errors::CommandError;

use super::forwarding::state::SubscriptionChange;
use super::pubsub::SubscriptionKind;
use super::session::Session;
use super::watches::SavedWatch;

type Names = BTreeSet<Vec<u8>>;

#[derive(Default)]
pub struct Subscriptions {
    channels: Names,
    patterns: Names,
    shard_channels: Names,
}

impl Subscriptions {
    pub fn names(&self, kind: SubscriptionKind) -> &Names {
        match kind {
            SubscriptionKind::Channel => &self.channels,
            SubscriptionKind::Pattern => &self.patterns,
            SubscriptionKind::Shard => &self.shard_channels,
        }
    }

    fn names_mut(&mut self, kind: SubscriptionKind) -> &mut Names {
        match kind {
            SubscriptionKind::Channel => &mut self.channels,
            SubscriptionKind::Pattern => &mut self.patterns,
            SubscriptionKind::Shard => &mut self.shard_channels,
        }
    }
}

impl Session {
    /// Starts sending all commands to this client (MONITOR).
    pub fn start_monitor(&self) {
        self.server.shared.monitors.add(&self.connection.info);
    }

    /// Whether tracking or a monitor needs to see each command of this client.
    pub fn is_observed(&self) -> bool {
        self.tracks() || self.server.shared.monitors.has_any()
    }

    pub fn feed_monitors(&self, line: &[u8]) {
        let shared = &self.server.shared;
        let bytes_max = self.settings().client_output_buffer_limit.hard_bytes;
        shared.monitors.broadcast(line, |client, queued_bytes| {
            if bytes_max > 0 && queued_bytes as u64 > bytes_max {
                shared.stats.count_disconnect("unread_messages");
                tracing::warn!(client.address = %client.addr, client_id = client.id, "disconnecting a client: it does not read its MONITOR output");
                shared.registry.kill(client);
            }
        });
    }

    /// Subscribes to a channel or a pattern.
    pub fn subscribe(&mut self, kind: SubscriptionKind, name: &[u8]) {
        if self.subscriptions.names_mut(kind).insert(name.to_vec()) {
            self.pubsub().add(kind, name, &self.connection.info);
            self.report_subscription(kind, name, true);
            self.count_subscriptions();
        }
    }

    /// Unsubscribes. Messages published earlier reach the client before the next reply.
    pub fn unsubscribe(&mut self, kind: SubscriptionKind, name: &[u8]) {
        if self.subscriptions.names_mut(kind).remove(name) {
            self.pubsub().remove(kind, name, &self.connection.info);
            self.report_subscription(kind, name, false);
            self.count_subscriptions();
            self.connection.info.mailbox.take(self.executor.output.buffer(), usize::MAX);
        }
    }

    fn report_subscription(&mut self, kind: SubscriptionKind, name: &[u8], is_subscribed: bool) {
        if let Some(remote) = &mut self.remote {
            remote.subscriptions.push(SubscriptionChange { kind, name: name.to_vec(), is_subscribed });
        }
    }

    pub fn subscribed(&self, kind: SubscriptionKind) -> Vec<Vec<u8>> {
        self.subscriptions.names(kind).iter().cloned().collect()
    }

    fn count_subscriptions(&self) {
        let count = |kind| self.subscriptions.names(kind).len();
        self.info().set_subscriptions([
            count(SubscriptionKind::Channel),
            count(SubscriptionKind::Pattern),
            count(SubscriptionKind::Shard),
        ]);
    }

    /// Starts sending key changes to the client. Returns the watch's id and the commit after which
    /// it starts.
    pub fn watch_keys(&mut self, keys: WatchKeys, options: WatchOptions) -> Result<(u64, CommitTs), CommandError> {
        let watch = self.client().watch(self.executor.ctx.keyspace, keys.clone(), options)?;
        let from = options.from.unwrap_or_else(|| watch.progress());
        self.watches.last_id += 1;
        let saved = SavedWatch {
            id: self.watches.last_id,
            keyspace: self.keyspace(),
            key: keys.bytes().to_vec(),
            is_prefix: matches!(keys, WatchKeys::Prefix(_)),
            limit_bytes: options.limit_bytes,
            progress: from.max(CommitTs(self.shared().group.is_some().into())),
            has_ended: false,
        };
        self.watches.add(Some(watch), saved, &self.server, &self.connection.info);
        Ok((self.watches.last_id, from))
    }

    /// Ends a watch. Its earlier messages reach the client before the next reply.
    pub fn end_watch(&mut self, id: u64) -> bool {
        let ended = self.watches.remove(id, &self.connection.info);
        self.connection.info.mailbox.take(self.executor.output.buffer(), usize::MAX);
        ended
    }

    pub fn watches(&self) -> Vec<u64> {
        self.watches.ids()
    }

    /// The watch's progress. All changes up to that commit reach the client before the next reply.
    pub fn watch_progress(&mut self, id: u64) -> Option<CommitTs> {
        let progress = self.watches.progress(id)?;
        self.connection.info.mailbox.take(self.executor.output.buffer(), usize::MAX);
        Some(progress)
    }

    /// Ends MONITOR and all watches.
    pub(super) fn stop_watching(&mut self) {
        self.server.shared.monitors.remove(&self.connection.info);
        for id in self.watches.ids() {
            self.watches.remove(id, &self.connection.info);
        }
    }

    pub(super) fn unsubscribe_all(&mut self) {
        self.stop_watching();
        for kind in [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard] {
            for name in self.subscribed(kind) {
                self.unsubscribe(kind, &name);
            }
        }
    }
}
