//! The key watches of one connection. Their events become push messages.
//!
//! Guards: changes arrive in order. If a connection does not read its messages, its watches stall
//! and the engine cancels them. The connection then receives the version from which to resume,
//! after the earlier messages.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::{Executor, TaskClass};
use corering_engine::{CommitTs, Error, Keyspace, Kind, Watch, WatchEvent, WatchKeys, WatchOptions, What};
use corering_resp::{Protocol, Reply};

use super::registry::ClientInfo;
use super::thread::ServerThread;

/// A watch pauses while the mailbox holds more than this number of bytes.
const MAILBOX_BYTES_MAX: usize = 1 << 20;
/// How often a paused watch checks the mailbox.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// What another leader needs to continue a watch.
#[derive(Clone)]
pub struct SavedWatch {
    /// Its id within the connection.
    pub id: u64,
    pub keyspace: Keyspace,
    pub key: Vec<u8>,
    pub is_prefix: bool,
    pub limit_bytes: u64,
    /// In a data group, zero stands for the split that created the group.
    pub progress: CommitTs,
    /// The client was told of its end.
    pub has_ended: bool,
}

struct OpenWatch {
    /// `None` if it had ended before this engine was opened.
    watch: Option<Watch>,
    start: SavedWatch,
    has_ended: Cell<bool>,
}

impl OpenWatch {
    fn progress(&self) -> CommitTs {
        self.watch.as_ref().map_or(self.start.progress, Watch::progress)
    }
}

#[derive(Default)]
pub struct Watches {
    all: BTreeMap<u64, Rc<OpenWatch>>,
    pub last_id: u64,
}

impl Watches {
    /// Starts forwarding a watch's events to the client.
    pub fn add(&mut self, watch: Option<Watch>, start: SavedWatch, thread: &ServerThread, client: &Arc<ClientInfo>) {
        let open = Rc::new(OpenWatch { watch, has_ended: Cell::new(start.has_ended), start });
        self.all.insert(open.start.id, Rc::clone(&open));
        client.set_watches(self.all.len());
        let is_node = thread.shared.cluster.is_some();
        let task = forward_events(open, Rc::clone(&thread.executor), Arc::clone(client), is_node);
        thread.executor.spawn(TaskClass::Foreground, Box::pin(task));
    }

    pub fn save(&self) -> Vec<SavedWatch> {
        let save = |open: &Rc<OpenWatch>| SavedWatch {
            progress: open.progress().max(open.start.progress),
            has_ended: open.has_ended.get(),
            ..open.start.clone()
        };
        self.all.values().map(save).collect()
    }

    /// Continues the watch of an earlier leader, or tells the client why it has ended.
    pub fn resume(&mut self, mut saved: SavedWatch, thread: &ServerThread, client: &Arc<ClientInfo>) {
        let keys = if saved.is_prefix { WatchKeys::Prefix } else { WatchKeys::One }(saved.key.clone());
        let options = WatchOptions { from: Some(saved.progress), limit_bytes: saved.limit_bytes };
        // The group's log also has the earlier changes of keys that a split has given away.
        let resume = || match saved.progress == CommitTs::ZERO && thread.shared.group.is_some() {
            true => thread.client.watch_since_split(saved.keyspace, keys.into(), saved.limit_bytes),
            false => thread.client.watch(saved.keyspace, keys, options),
        };
        let watch = match (!saved.has_ended).then(resume) {
            Some(Ok(watch)) => Some(watch),
            None | Some(Err(Error::Closed | Error::Poisoned(_))) => None,
            Some(Err(error)) => {
                client.mailbox.put(encode_end(saved.id, &error, saved.progress, client.protocol()));
                saved.has_ended = true;
                None
            }
        };
        let reports = watch.is_some() && thread.client.slots().is_some();
        let id = saved.id;
        self.add(watch, saved, thread, client);
        if reports {
            let (open, executor) = (Rc::downgrade(&self.all[&id]), Rc::clone(&thread.executor));
            let task = report_catch_up(open, thread.client.opened_at(), executor, Arc::clone(client));
            thread.executor.spawn(TaskClass::Foreground, Box::pin(task));
        }
    }

    pub fn remove(&mut self, id: u64, client: &ClientInfo) -> bool {
        let removed = self.all.remove(&id).inspect(|open| open.has_ended.set(true));
        client.set_watches(self.all.len());
        removed.inspect(|open| open.watch.iter().for_each(Watch::stop)).is_some()
    }

    /// Each watched key or prefix, and whether it is a prefix.
    pub fn keys(&self) -> impl Iterator<Item = (&[u8], bool)> {
        self.all.values().map(|open| (&open.start.key[..], open.start.is_prefix))
    }

    pub fn ids(&self) -> Vec<u64> {
        self.all.keys().copied().collect()
    }

    /// The commit up to which all changes are in the mailbox or were sent.
    pub fn progress(&self, id: u64) -> Option<CommitTs> {
        self.all.get(&id).map(|open| open.progress())
    }
}

/// Wakes the session once the watch has passed all splits, so that its node learns of that.
async fn report_catch_up(open: Weak<OpenWatch>, at: CommitTs, executor: Rc<dyn Executor>, client: Arc<ClientInfo>) {
    while open.upgrade().is_some_and(|open| open.progress() < at && !open.has_ended.get()) {
        executor.sleep(4 * POLL_INTERVAL).await;
    }
    client.mailbox.wake();
}

async fn forward_events(open: Rc<OpenWatch>, executor: Rc<dyn Executor>, client: Arc<ClientInfo>, is_node: bool) {
    let (Some(watch), id) = (&open.watch, open.start.id) else { return };
    loop {
        // No message describes a range delete, so the client must read its keys again.
        let event = watch.next_update().await.and_then(|update| match update.deleted_ranges.is_empty() {
            true => Ok(update.event),
            false => Err(Error::Compacted { oldest: update.event.at }),
        });
        let (bytes, is_last) = match event {
            // The next leader delivers the events that a removed watch has left in its queue.
            _ if open.has_ended.get() => return,
            Ok(event) => (encode_event(id, &event, client.protocol()), false),
            // The watch was stopped, or the server is stopping.
            Err(Error::Closed) => return,
            // The next leader continues the watch.
            Err(Error::Poisoned(_)) if is_node => return,
            Err(error) => (encode_end(id, &error, watch.progress(), client.protocol()), true),
        };
        client.mailbox.put(bytes);
        if is_last {
            return open.has_ended.set(true);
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
