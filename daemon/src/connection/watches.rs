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
const MAIL_MAX: usize = 1 << 20;
/// How often a paused watch checks the mailbox.
const LOOK: Duration = Duration::from_millis(5);

#[derive(Default)]
pub struct Watches {
    all: BTreeMap<u64, (Arc<Watch>, WatchKeys)>,
    last: u64,
}

impl Watches {
    /// Starts forwarding a watch's events to the client. Returns its id within the connection.
    pub fn add(&mut self, watch: Watch, keys: WatchKeys, executor: &Rc<dyn Executor>, client: &Arc<ClientInfo>) -> u64 {
        self.last += 1;
        let watch = Arc::new(watch);
        self.all.insert(self.last, (Arc::clone(&watch), keys));
        client.set_watches(self.all.len());
        let carried = carry(watch, self.last, Rc::clone(executor), Arc::clone(client));
        executor.spawn(TaskClass::Foreground, Box::pin(carried));
        self.last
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

async fn carry(watch: Arc<Watch>, id: u64, executor: Rc<dyn Executor>, client: Arc<ClientInfo>) {
    loop {
        let event = watch.next().await;
        let (letter, is_last) = match event {
            Ok(event) => (message(id, &event, client.protocol()), false),
            // The watch was stopped, or the server is stopping.
            Err(Error::Closed) => return,
            Err(error) => (end(id, &error, watch.progress(), client.protocol()), true),
        };
        client.mailbox.put(letter);
        if is_last {
            return;
        }
        while client.mailbox.bytes() > MAIL_MAX && !client.is_killed() {
            executor.sleep(LOOK).await;
        }
    }
}

fn written(protocol: Protocol, write: impl FnOnce(&mut Reply<'_>)) -> Arc<[u8]> {
    let mut bytes = Vec::new();
    write(&mut Reply::new(&mut bytes, protocol));
    bytes.into()
}

pub fn number(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn message(id: u64, event: &WatchEvent, protocol: Protocol) -> Arc<[u8]> {
    written(protocol, |reply| {
        reply.push(4);
        reply.bulk(b"key-change");
        reply.integer(number(id));
        reply.integer(number(event.at.0));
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
                    reply.integer(expiry.unix_ms().map_or(-1, number));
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

fn end(id: u64, error: &Error, reached: CommitTs, protocol: Protocol) -> Arc<[u8]> {
    let (why, from) = match error {
        Error::Lagged { resume } => (b"LAGGED".as_slice(), *resume),
        Error::Compacted { oldest } => (b"COMPACTED".as_slice(), *oldest),
        _ => (b"ERR".as_slice(), reached),
    };
    written(protocol, |reply| {
        reply.push(5);
        reply.bulk(b"key-watch-end");
        reply.integer(number(id));
        reply.bulk(why);
        reply.integer(number(from.0));
        reply.bulk(error.to_string().as_bytes());
    })
}
