//! The key watches of one connection. Their events become push messages.
//!
//! Guards: changes arrive in order. If a connection does not read its messages, its watches stall
//! and the engine cancels them. The connection then receives the version from which to resume,
//! after the earlier messages.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::{Executor, TaskClass};
use corering_engine::{CommitTs, Error, Kind, Watch, WatchEvent, WatchKeys, What};
use corering_resp::{Protocol, Reply};

use super::registry::ClientInfo;

/// A watch pauses while the mailbox holds more than this number of bytes.
const MAILBOX_BYTES_MAX: usize = 1 << 20;
/// How often a paused watch checks the mailbox.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Default)]
pub struct Watches {
    all: BTreeMap<u64, (Arc<Watch>, WatchKeys)>,
    last_id: u64,
}

impl Watches {
    /// Starts forwarding a watch's events to the client. Returns its id within the connection.
    pub fn add(&mut self, watch: Watch, keys: WatchKeys, executor: &Rc<dyn Executor>, client: &Arc<ClientInfo>) -> u64 {
        self.last_id += 1;
        let watch = Arc::new(watch);
        self.all.insert(self.last_id, (Arc::clone(&watch), keys));
        client.set_watches(self.all.len());
        let task = forward_events(watch, self.last_id, Rc::clone(executor), Arc::clone(client));
        executor.spawn(TaskClass::Foreground, Box::pin(task));
        self.last_id
    }

    pub fn remove(&mut self, id: u64, client: &ClientInfo) -> bool {
        let removed = self.all.remove(&id);
        client.set_watches(self.all.len());
        if let Some((watch, _)) = &removed {
            watch.stop();
        }
        removed.is_some()
    }

    /// Each watched key or prefix, and whether it is a prefix.
    pub fn keys(&self) -> impl Iterator<Item = (&[u8], bool)> {
        self.all.values().map(|(_, keys)| (keys.bytes(), matches!(keys, WatchKeys::Prefix(_))))
    }

    pub fn ids(&self) -> Vec<u64> {
        self.all.keys().copied().collect()
    }

    /// The commit up to which all changes are in the mailbox or were sent.
    pub fn progress(&self, id: u64) -> Option<CommitTs> {
        self.all.get(&id).map(|(watch, _)| watch.progress())
    }
}

async fn forward_events(watch: Arc<Watch>, id: u64, executor: Rc<dyn Executor>, client: Arc<ClientInfo>) {
    loop {
        let event = watch.next().await;
        let (bytes, is_last) = match event {
            Ok(event) => (encode_event(id, &event, client.protocol()), false),
            // The watch was stopped, or the server is stopping.
            Err(Error::Closed) => return,
            Err(error) => (encode_end(id, &error, watch.progress(), client.protocol()), true),
        };
        client.mailbox.put(bytes);
        if is_last {
            return;
        }
        while client.mailbox.bytes() > MAILBOX_BYTES_MAX && !client.is_killed() {
            executor.sleep(POLL_INTERVAL).await;
        }
    }
}

fn encode(protocol: Protocol, write: impl FnOnce(&mut Reply<'_>)) -> Arc<[u8]> {
    let mut bytes = Vec::new();
    write(&mut Reply::new(&mut bytes, protocol));
    bytes.into()
}

pub fn resp_integer(resp_integer: u64) -> i64 {
    i64::try_from(resp_integer).unwrap_or(i64::MAX)
}

fn encode_event(id: u64, event: &WatchEvent, protocol: Protocol) -> Arc<[u8]> {
    encode(protocol, |reply| {
        reply.push(4);
        reply.bulk(b"key-change");
        reply.integer(resp_integer(id));
        reply.integer(resp_integer(event.at.0));
        reply.array(event.changes.len());
        for change in &event.changes {
            match &change.what {
                What::Put { value, expiry, kind } => {
                    reply.array(4);
                    reply.bulk(b"put");
                    reply.bulk(&change.key);
                    // For a collection, only the fact of the change is reported.
                    if *kind == Kind::BYTES {
                        reply.bulk(value)
                    } else {
                        reply.null()
                    }
                    reply.integer(expiry.unix_ms().map_or(-1, resp_integer));
                }
                What::Deleted => {
                    reply.array(2);
                    reply.bulk(b"del");
                    reply.bulk(&change.key);
                }
            }
        }
    })
}

fn encode_end(id: u64, error: &Error, reached: CommitTs, protocol: Protocol) -> Arc<[u8]> {
    let (reason, from) = match error {
        Error::Lagged { resume } => (b"LAGGED".as_slice(), *resume),
        Error::Compacted { oldest } => (b"COMPACTED".as_slice(), *oldest),
        _ => (b"ERR".as_slice(), reached),
    };
    encode(protocol, |reply| {
        reply.push(5);
        reply.bulk(b"key-watch-end");
        reply.integer(resp_integer(id));
        reply.bulk(reason);
        reply.integer(resp_integer(from.0));
        reply.bulk(error.to_string().as_bytes());
    })
}
