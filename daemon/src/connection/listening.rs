//! One connection's subscriptions: channels, channel patterns and key watches.

use std::collections::BTreeSet;

use corering_engine::{CommitTs, WatchKeys, WatchOptions};
use corering_exec::errors::CommandError;

use super::pubsub::Kind;
use super::session::Session;

type Names = BTreeSet<Vec<u8>>;

#[derive(Default)]
pub struct Subscriptions {
    channels: Names,
    patterns: Names,
    shard_channels: Names,
}

impl Subscriptions {
    pub fn of(&self, kind: Kind) -> &Names {
        match kind {
            Kind::Channel => &self.channels,
            Kind::Pattern => &self.patterns,
            Kind::Shard => &self.shard_channels,
        }
    }

    fn of_mut(&mut self, kind: Kind) -> &mut Names {
        match kind {
            Kind::Channel => &mut self.channels,
            Kind::Pattern => &mut self.patterns,
            Kind::Shard => &mut self.shard_channels,
        }
    }
}

impl Session {
    /// Starts sending all commands to this client (MONITOR).
    pub fn begin_monitor(&self) {
        self.server.shared.monitors.add(&self.connection.info);
    }

    /// Whether tracking or a monitor needs to see each command of this client.
    pub fn is_noted(&self) -> bool {
        self.tracks() || self.server.shared.monitors.are_there()
    }

    pub fn show_to_monitors(&self, line: &[u8]) {
        let shared = &self.server.shared;
        let bytes_max = self.settings().client_output_buffer_limit.hard_bytes;
        shared.monitors.show(line, |client, waiting| {
            if bytes_max > 0 && waiting as u64 > bytes_max {
                shared.stats.count_ended("unread_messages");
                tracing::warn!(client.address = %client.addr, client_id = client.id, "disconnecting a client: it does not read its MONITOR output");
                shared.registry.kill(client);
            }
        });
    }

    /// Subscribes to a channel or a pattern.
    pub fn subscribe(&mut self, kind: Kind, name: &[u8]) {
        if self.subscriptions.of_mut(kind).insert(name.to_vec()) {
            self.pubsub().add(kind, name, &self.connection.info);
            self.count_subscriptions();
        }
    }

    /// Unsubscribes. Messages published earlier reach the client before the next reply.
    pub fn unsubscribe(&mut self, kind: Kind, name: &[u8]) {
        if self.subscriptions.of_mut(kind).remove(name) {
            self.pubsub().remove(kind, name, &self.connection.info);
            self.count_subscriptions();
            self.connection.info.mailbox.take(self.desk.output.buffer(), usize::MAX);
        }
    }

    pub fn subscribed(&self, kind: Kind) -> Vec<Vec<u8>> {
        self.subscriptions.of(kind).iter().cloned().collect()
    }

    fn count_subscriptions(&self) {
        let count = |kind| self.subscriptions.of(kind).len();
        self.info().set_subscriptions([count(Kind::Channel), count(Kind::Pattern), count(Kind::Shard)]);
    }

    /// Starts sending key changes to the client. Returns the watch's id and the commit after which
    /// it starts.
    pub fn watch_keys(&mut self, keys: WatchKeys, options: WatchOptions) -> Result<(u64, CommitTs), CommandError> {
        let watch = self.client().watch(self.desk.asker.keyspace, keys.clone(), options)?;
        let from = options.from.unwrap_or_else(|| watch.progress());
        Ok((self.watches.add(watch, keys, &self.server.executor, &self.connection.info), from))
    }

    /// Ends a watch. Its earlier messages reach the client before the next reply.
    pub fn end_watch(&mut self, id: u64) -> bool {
        let ended = self.watches.remove(id, &self.connection.info);
        self.connection.info.mailbox.take(self.desk.output.buffer(), usize::MAX);
        ended
    }

    pub fn watches(&self) -> Vec<u64> {
        self.watches.ids()
    }

    /// The watch's progress. All changes up to that commit reach the client before the next reply.
    pub fn watch_progress(&mut self, id: u64) -> Option<CommitTs> {
        let progress = self.watches.progress(id)?;
        self.connection.info.mailbox.take(self.desk.output.buffer(), usize::MAX);
        Some(progress)
    }

    pub(super) fn stop_listening(&mut self) {
        self.server.shared.monitors.remove(&self.connection.info);
        for id in self.watches.ids() {
            self.watches.remove(id, &self.connection.info);
        }
        for kind in [Kind::Channel, Kind::Pattern, Kind::Shard] {
            for name in self.subscribed(kind) {
                self.unsubscribe(kind, &name);
            }
        }
    }
}
