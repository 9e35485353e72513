//! The mailbox: out-of-band (push) messages for one connection.
//!
//! Guards: any thread may add a message. The connection's task takes them in order, between two
//! replies. The sender enforces the size limit.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use corering_cluster::notifier::Notifier;
use parking_lot::Mutex;

use super::tracking::InvalidationForm;

enum Message {
    Encoded(Arc<[u8]>),
    /// Invalidated keys with a common prefix. More keys may be merged in while the message is
    /// queued.
    Keys(InvalidationForm, Box<[u8]>, BTreeSet<Box<[u8]>>),
}

#[derive(Default)]
struct MessageQueue {
    queue: VecDeque<Message>,
    bytes: usize,
}

#[derive(Default)]
pub struct Mailbox {
    messages: Mutex<MessageQueue>,
    notify: Notifier,
}

impl Mailbox {
    /// Queues a message encoded in the connection's protocol. Returns the bytes now queued.
    pub fn put(&self, message: Arc<[u8]>) -> usize {
        let bytes = {
            let mut messages = self.messages.lock();
            messages.bytes += message.len();
            messages.queue.push_back(Message::Encoded(message));
            messages.bytes
        };
        self.notify.notify();
        bytes
    }

    /// Queues an invalidation of `keys`, merged into a trailing message for the same prefix if
    /// there is one. Returns the bytes now queued.
    pub fn put_keys(&self, form: InvalidationForm, prefix: &[u8], keys: &[&[u8]]) -> usize {
        let bytes = {
            let mut messages = self.messages.lock();
            let MessageQueue { queue, bytes } = &mut *messages;
            let last = queue.iter_mut().rev().map_while(|message| match message {
                Message::Keys(other_form, prefix, keys) => Some((*other_form, prefix, keys)),
                Message::Encoded(_) => None,
            });
            let mut new = BTreeSet::new();
            let merged =
                match last.into_iter().find(|(other_form, other, _)| *other_form == form && &***other == prefix) {
                    Some((_, _, keys)) => keys,
                    None => &mut new,
                };
            *bytes += keys.iter().filter(|key| merged.insert(Box::from(**key))).map(|key| key.len()).sum::<usize>();
            if !new.is_empty() {
                queue.push_back(Message::Keys(form, prefix.into(), new));
            }
            *bytes
        };
        self.notify.notify();
        bytes
    }

    /// Appends queued messages to `out`, up to about `max` bytes. Returns true if none is left.
    pub fn take(&self, out: &mut Vec<u8>, max: usize) -> bool {
        let mut messages = self.messages.lock();
        let mut taken = 0;
        while taken < max
            && let Some(message) = messages.queue.pop_front()
        {
            match message {
                Message::Encoded(message) => {
                    messages.bytes -= message.len();
                    taken += message.len();
                    out.extend_from_slice(&message);
                }
                Message::Keys(form, _, keys) => {
                    messages.bytes -= keys.iter().map(|key| key.len()).sum::<usize>();
                    let keys: Vec<&[u8]> = keys.iter().map(|key| &**key).collect();
                    let message = form.write(&keys);
                    taken += message.len();
                    out.extend_from_slice(&message);
                }
            }
        }
        messages.queue.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.messages.lock().bytes
    }

    /// Wakes the connection's task, for a message or any other reason.
    pub fn wake(&self) {
        self.notify.notify();
    }

    /// Whether there is a wake-up that the connection's task has not handled.
    pub fn is_notified(&self) -> bool {
        self.notify.is_notified()
    }

    pub async fn notified(&self) {
        self.notify.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_taken_in_order_up_to_the_limit() {
        let mailbox = Mailbox::default();
        assert_eq!(mailbox.put(Arc::from(b"abc".as_slice())), 3);
        assert_eq!(mailbox.put(Arc::from(b"de".as_slice())), 5);
        let mut out = Vec::new();
        assert!(!mailbox.take(&mut out, 1));
        assert_eq!((out.as_slice(), mailbox.bytes()), (b"abc".as_slice(), 2));
        assert!(mailbox.take(&mut out, usize::MAX));
        assert_eq!((out.as_slice(), mailbox.bytes()), (b"abcde".as_slice(), 0));
        futures_lite::future::block_on(mailbox.notified());
    }
}
