//! Pub/sub: the subscribers of each channel and pattern.
//!
//! Guards: a message reaches the mailbox of every client that was subscribed when it was published,
//! in publication order. A subscriber whose mailbox exceeds its limit is disconnected, so a
//! publisher never waits for it.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use corering_acl::glob;
use corering_exec::hub::Audience;
use corering_resp::{Protocol, Reply};
use parking_lot::RwLock;

use super::registry::ClientInfo;

type Listeners = HashMap<Vec<u8>, HashMap<u64, Arc<ClientInfo>>>;

#[derive(Default)]
struct Names {
    channels: Listeners,
    patterns: Listeners,
    shard_channels: Listeners,
}

impl Names {
    fn of(&mut self, kind: Kind) -> &mut Listeners {
        match kind {
            Kind::Channel => &mut self.channels,
            Kind::Pattern => &mut self.patterns,
            Kind::Shard => &mut self.shard_channels,
        }
    }

    fn len(&self) -> usize {
        self.channels.len() + self.patterns.len() + self.shard_channels.len()
    }
}

/// The kind of a subscription.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Channel,
    Pattern,
    /// A shard channel (SSUBSCRIBE). It receives only SPUBLISH messages.
    Shard,
}

#[derive(Default)]
pub struct PubSub {
    names: RwLock<Names>,
    /// Number of channels and patterns with a subscriber.
    count: AtomicUsize,
}

/// A message and its encoding in each protocol, built when the first subscriber needs it.
struct Message<'a> {
    words: Vec<&'a [u8]>,
    written: [Option<Arc<[u8]>>; 2],
}

impl<'a> Message<'a> {
    fn new(words: Vec<&'a [u8]>) -> Message<'a> {
        Message { words, written: [None, None] }
    }

    fn bytes(&mut self, protocol: Protocol) -> Arc<[u8]> {
        let [resp2, resp3] = &mut self.written;
        let place = if protocol == Protocol::Resp3 { resp3 } else { resp2 };
        let words = &self.words;
        let written = place.get_or_insert_with(|| {
            let mut bytes = Vec::new();
            let mut reply = Reply::new(&mut bytes, protocol);
            reply.push(words.len());
            words.iter().for_each(|word| reply.bulk(word));
            bytes.into()
        });
        Arc::clone(written)
    }
}

impl PubSub {
    pub fn add(&self, kind: Kind, name: &[u8], client: &Arc<ClientInfo>) {
        let mut names = self.names.write();
        names.of(kind).entry(name.to_vec()).or_default().insert(client.id, Arc::clone(client));
        self.count.store(names.len(), Ordering::Release);
    }

    pub fn remove(&self, kind: Kind, name: &[u8], client: &ClientInfo) {
        let mut names = self.names.write();
        let all = names.of(kind);
        if let Some(listeners) = all.get_mut(name) {
            listeners.remove(&client.id);
            if listeners.is_empty() {
                all.remove(name);
            }
        }
        self.count.store(names.len(), Ordering::Release);
    }

    /// Whether there are no subscriptions.
    pub fn is_silent(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Puts a message into the mailboxes of all subscribers and returns their number. Calls
    /// `check_limit` with the bytes queued in each mailbox.
    pub fn publish(
        &self,
        to: Audience,
        channel: &[u8],
        message: &[u8],
        overfull: impl Fn(&ClientInfo, usize),
    ) -> usize {
        if self.is_silent() {
            return 0;
        }
        let names = self.names.read();
        let mut count = 0;
        let mut tell = |listeners: &HashMap<u64, Arc<ClientInfo>>, mut message: Message<'_>| {
            for client in listeners.values().filter(|client| !client.is_killed()) {
                let waiting = client.mailbox.put(message.bytes(client.protocol()));
                overfull(client, waiting);
                count += 1;
            }
        };
        if to == Audience::Shard {
            if let Some(listeners) = names.shard_channels.get(channel) {
                tell(listeners, Message::new(vec![b"smessage", channel, message]));
            }
            return count;
        }
        if let Some(listeners) = names.channels.get(channel) {
            tell(listeners, Message::new(vec![b"message", channel, message]));
        }
        for (pattern, listeners) in &names.patterns {
            if glob::matches(pattern, channel) {
                tell(listeners, Message::new(vec![b"pmessage", pattern, channel, message]));
            }
        }
        count
    }

    /// Number of subscribers that a message on this channel would reach.
    pub fn receivers(&self, of: Audience, channel: &[u8]) -> usize {
        let names = self.names.read();
        if of == Audience::Shard {
            return names.shard_channels.get(channel).map_or(0, HashMap::len);
        }
        let by_pattern = names.patterns.iter().filter(|(pattern, _)| glob::matches(pattern, channel));
        names.channels.get(channel).into_iter().chain(by_pattern.map(|(_, all)| all)).map(HashMap::len).sum()
    }

    /// The channels that have a direct subscriber.
    pub fn channels(&self, of: Audience, pattern: Option<&[u8]>) -> Vec<Vec<u8>> {
        let names = self.names.read();
        let channels = if of == Audience::Shard { &names.shard_channels } else { &names.channels };
        let matching = |name: &&Vec<u8>| pattern.is_none_or(|pattern| glob::matches(pattern, name));
        channels.keys().filter(matching).cloned().collect()
    }

    /// Number of a channel's direct subscribers, excluding patterns.
    pub fn listeners(&self, of: Audience, channel: &[u8]) -> usize {
        let names = self.names.read();
        let channels = if of == Audience::Shard { &names.shard_channels } else { &names.channels };
        channels.get(channel).map_or(0, HashMap::len)
    }

    /// Numbers of channels, patterns and shard channels that have a subscriber.
    pub fn counts(&self) -> [usize; 3] {
        let names = self.names.read();
        [names.channels.len(), names.patterns.len(), names.shard_channels.len()]
    }
}
