//! Pub/sub: the subscribers of each channel and pattern.
//!
//! Guards: a message reaches the mailbox of every client that was subscribed when it was published,
//! in publication order. A subscriber whose mailbox exceeds its limit is disconnected, so a
//! publisher never waits for it.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use corering_acl::glob;
use corering_exec::services::Audience;
use corering_resp::{Protocol, Reply};
use parking_lot::RwLock;

use super::registry::ClientInfo;

type Subscribers = HashMap<Vec<u8>, HashMap<u64, Arc<ClientInfo>>>;

#[derive(Default)]
struct SubscriberTables {
    channels: Subscribers,
    patterns: Subscribers,
    shard_channels: Subscribers,
}

impl SubscriberTables {
    fn table_mut(&mut self, kind: SubscriptionKind) -> &mut Subscribers {
        match kind {
            SubscriptionKind::Channel => &mut self.channels,
            SubscriptionKind::Pattern => &mut self.patterns,
            SubscriptionKind::Shard => &mut self.shard_channels,
        }
    }

    fn len(&self) -> usize {
        self.channels.len() + self.patterns.len() + self.shard_channels.len()
    }
}

/// The kind of a subscription.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SubscriptionKind {
    Channel,
    Pattern,
    /// A shard channel (SSUBSCRIBE). It receives only SPUBLISH messages.
    Shard,
}

#[derive(Default)]
pub struct PubSub {
    tables: RwLock<SubscriberTables>,
    /// Number of channels and patterns with a subscriber.
    count: AtomicUsize,
}

/// A message and its encoding in each protocol, built when the first subscriber needs it.
struct Message<'a> {
    words: Vec<&'a [u8]>,
    encoded: [Option<Arc<[u8]>>; 2],
}

impl<'a> Message<'a> {
    fn new(words: Vec<&'a [u8]>) -> Message<'a> {
        Message { words, encoded: [None, None] }
    }

    fn bytes(&mut self, protocol: Protocol) -> Arc<[u8]> {
        let [resp2, resp3] = &mut self.encoded;
        let slot = if protocol == Protocol::Resp3 { resp3 } else { resp2 };
        let words = &self.words;
        let encoded = slot.get_or_insert_with(|| {
            let mut bytes = Vec::new();
            let mut reply = Reply::new(&mut bytes, protocol);
            reply.push(words.len());
            words.iter().for_each(|word| reply.bulk(word));
            bytes.into()
        });
        Arc::clone(encoded)
    }
}

impl PubSub {
    pub fn add(&self, kind: SubscriptionKind, name: &[u8], client: &Arc<ClientInfo>) {
        let mut tables = self.tables.write();
        tables.table_mut(kind).entry(name.to_vec()).or_default().insert(client.id, Arc::clone(client));
        self.count.store(tables.len(), Ordering::Release);
    }

    pub fn remove(&self, kind: SubscriptionKind, name: &[u8], client: &ClientInfo) {
        let mut tables = self.tables.write();
        let all = tables.table_mut(kind);
        if let Some(subscribers) = all.get_mut(name) {
            subscribers.remove(&client.id);
            if subscribers.is_empty() {
                all.remove(name);
            }
        }
        self.count.store(tables.len(), Ordering::Release);
    }

    /// Whether there are no subscriptions.
    pub fn has_no_subscribers(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Puts a message into the mailboxes of all subscribers and returns their number. Calls
    /// `check_limit` with the bytes queued in each mailbox.
    pub fn publish(
        &self,
        audience: Audience,
        channel: &[u8],
        message: &[u8],
        check_limit: impl Fn(&ClientInfo, usize),
    ) -> usize {
        self.publish_to(|_| true, audience, channel, message, check_limit)
    }

    /// Like [`PubSub::publish`], for some of the subscribers.
    pub fn publish_to(
        &self,
        includes: impl Fn(&ClientInfo) -> bool,
        audience: Audience,
        channel: &[u8],
        message: &[u8],
        check_limit: impl Fn(&ClientInfo, usize),
    ) -> usize {
        if self.has_no_subscribers() {
            return 0;
        }
        let tables = self.tables.read();
        let mut count = 0;
        let mut deliver = |subscribers: &HashMap<u64, Arc<ClientInfo>>, mut message: Message<'_>| {
            for client in subscribers.values().filter(|client| !client.is_killed() && includes(client)) {
                let queued_bytes = client.mailbox.put(message.bytes(client.protocol()));
                check_limit(client, queued_bytes);
                count += 1;
            }
        };
        if audience == Audience::Shard {
            if let Some(subscribers) = tables.shard_channels.get(channel) {
                deliver(subscribers, Message::new(vec![b"smessage", channel, message]));
            }
            return count;
        }
        if let Some(subscribers) = tables.channels.get(channel) {
            deliver(subscribers, Message::new(vec![b"message", channel, message]));
        }
        for (pattern, subscribers) in &tables.patterns {
            if glob::matches(pattern, channel) {
                deliver(subscribers, Message::new(vec![b"pmessage", pattern, channel, message]));
            }
        }
        count
    }

    /// Number of subscribers that a message on this channel would reach.
    pub fn receivers(&self, audience: Audience, channel: &[u8]) -> usize {
        let tables = self.tables.read();
        if audience == Audience::Shard {
            return tables.shard_channels.get(channel).map_or(0, HashMap::len);
        }
        let by_pattern = tables.patterns.iter().filter(|(pattern, _)| glob::matches(pattern, channel));
        tables.channels.get(channel).into_iter().chain(by_pattern.map(|(_, all)| all)).map(HashMap::len).sum()
    }

    /// The channels that have a direct subscriber.
    pub fn channels(&self, audience: Audience, pattern: Option<&[u8]>) -> Vec<Vec<u8>> {
        let tables = self.tables.read();
        let channels = if audience == Audience::Shard { &tables.shard_channels } else { &tables.channels };
        let matching = |name: &&Vec<u8>| pattern.is_none_or(|pattern| glob::matches(pattern, name));
        channels.keys().filter(matching).cloned().collect()
    }

    /// Number of a channel's direct subscribers, excluding patterns.
    pub fn subscriber_count(&self, audience: Audience, channel: &[u8]) -> usize {
        let tables = self.tables.read();
        let channels = if audience == Audience::Shard { &tables.shard_channels } else { &tables.channels };
        channels.get(channel).map_or(0, HashMap::len)
    }

    /// Numbers of channels, patterns and shard channels that have a subscriber.
    pub fn counts(&self) -> [usize; 3] {
        let tables = self.tables.read();
        [tables.channels.len(), tables.patterns.len(), tables.shard_channels.len()]
    }
}
