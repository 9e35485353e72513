//! The mailbox: out-of-band (push) messages for one connection.
//!
//! Guards: any thread may add a message. The connection's task takes them in order, between two
//! replies. The sender enforces the size limit.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use corering_cluster::bell::Bell;
use parking_lot::Mutex;

use super::tracking::Form;

enum Letter {
    Written(Arc<[u8]>),
    /// Invalidated keys with a common prefix. More keys may be merged in while the message is
    /// queued.
    Keys(Form, Box<[u8]>, BTreeSet<Box<[u8]>>),
}

#[derive(Default)]
struct Letters {
    queue: VecDeque<Letter>,
    bytes: usize,
}

#[derive(Default)]
pub struct Mailbox {
    letters: Mutex<Letters>,
    bell: Bell,
}

impl Mailbox {
    /// Queues a message encoded in the connection's protocol. Returns the bytes now queued.
    pub fn put(&self, letter: Arc<[u8]>) -> usize {
        let bytes = {
            let mut letters = self.letters.lock();
            letters.bytes += letter.len();
            letters.queue.push_back(Letter::Written(letter));
            letters.bytes
        };
        self.bell.ring();
        bytes
    }

    /// Queues an invalidation of `keys`, merged into a trailing message for the same prefix if
    /// there is one. Returns the bytes now queued.
    pub fn put_keys(&self, form: Form, prefix: &[u8], keys: &[&[u8]]) -> usize {
        let bytes = {
            let mut letters = self.letters.lock();
            let Letters { queue, bytes } = &mut *letters;
            let last = queue.iter_mut().rev().map_while(|letter| match letter {
                Letter::Keys(of, prefix, keys) => Some((*of, prefix, keys)),
                Letter::Written(_) => None,
            });
            let mut new = BTreeSet::new();
            let own = match last.into_iter().find(|(of, other, _)| *of == form && &***other == prefix) {
                Some((_, _, keys)) => keys,
                None => &mut new,
            };
            *bytes += keys.iter().filter(|key| own.insert(Box::from(**key))).map(|key| key.len()).sum::<usize>();
            if !new.is_empty() {
                queue.push_back(Letter::Keys(form, prefix.into(), new));
            }
            *bytes
        };
        self.bell.ring();
        bytes
    }

    /// Appends queued messages to `out`, up to about `max` bytes. Returns true if none is left.
    pub fn take(&self, out: &mut Vec<u8>, max: usize) -> bool {
        let mut letters = self.letters.lock();
        let mut taken = 0;
        while taken < max
            && let Some(letter) = letters.queue.pop_front()
        {
            match letter {
                Letter::Written(letter) => {
                    letters.bytes -= letter.len();
                    taken += letter.len();
                    out.extend_from_slice(&letter);
                }
                Letter::Keys(form, _, keys) => {
                    letters.bytes -= keys.iter().map(|key| key.len()).sum::<usize>();
                    let keys: Vec<&[u8]> = keys.iter().map(|key| &**key).collect();
                    let letter = form.write(&keys);
                    taken += letter.len();
                    out.extend_from_slice(&letter);
                }
            }
        }
        letters.queue.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.letters.lock().bytes
    }

    /// Wakes the connection's task, for a message or any other reason.
    pub fn ring(&self) {
        self.bell.ring();
    }

    /// Whether there is a wake-up that the connection's task has not handled.
    pub fn is_rung(&self) -> bool {
        self.bell.is_rung()
    }

    pub async fn heard(&self) {
        self.bell.heard().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_come_out_in_order_and_as_many_as_are_asked_for() {
        let mailbox = Mailbox::default();
        assert_eq!(mailbox.put(Arc::from(b"abc".as_slice())), 3);
        assert_eq!(mailbox.put(Arc::from(b"de".as_slice())), 5);
        let mut out = Vec::new();
        assert!(!mailbox.take(&mut out, 1));
        assert_eq!((out.as_slice(), mailbox.bytes()), (b"abc".as_slice(), 2));
        assert!(mailbox.take(&mut out, usize::MAX));
        assert_eq!((out.as_slice(), mailbox.bytes()), (b"abcde".as_slice(), 0));
        futures_lite::future::block_on(mailbox.heard());
    }
}
