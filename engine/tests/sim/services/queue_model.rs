//! Compares random calls on a queue with a model that searches all its messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use corering_engine::canary::Canary;
use corering_engine::services::Call;
use corering_engine::services::codec::Record;
use corering_engine::services::queue::format::Content;
use corering_engine::services::queue::{DeadLetters, NewMessage, Queue, QueueConfig, Receipt, Retry};
use corering_engine::{Result, WriteOptions};
use corering_format::services::SERVICE_DATA;

use super::{MS, User, is_stale, run_alone};
use crate::planted::assert_detected;
use crate::support::for_each_seed;

const SEEDS: u64 = 12;
const ATTEMPTS: u32 = 3;
const BACKOFF_MS: u64 = 10;

#[derive(Default)]
struct Entry {
    key: Option<Vec<u8>>,
    body: Vec<u8>,
    sent_ms: u64,
    due_ms: u64,
    attempts: u32,
    receipt: Option<Receipt>,
}

struct Model {
    user: User,
    queue: Queue,
    live: BTreeMap<u64, Entry>,
    dead: BTreeMap<u64, Entry>,
    receipts: Vec<Receipt>,
    last_id: u64,
    now_ms: u64,
}

fn body_of(id: u64) -> Vec<u8> {
    id.to_le_bytes().repeat(if id.is_multiple_of(50) { 500 } else { id as usize % 4 })
}

impl Model {
    /// Commits the operation even if the call fails, as a pipeline does.
    async fn call<T: Send + 'static>(&mut self, call: Result<Call<T>>) -> Result<T> {
        let call = call?;
        let run =
            self.user.db.run(self.queue.name(), WriteOptions::default(), move |tx| Ok((call.run(tx), tx.now_ms())));
        let result;
        (result, self.now_ms) = run.await.unwrap();
        result
    }

    fn unblocked(&self) -> impl Iterator<Item = (&u64, &Entry)> {
        let mut keys = BTreeSet::new();
        self.live.iter().filter(move |(_, entry)| entry.key.as_ref().is_none_or(|key| keys.insert(key.clone())))
    }

    fn ready(&self) -> Vec<u64> {
        self.unblocked().filter(|(_, entry)| entry.due_ms <= self.now_ms).map(|(id, _)| *id).collect()
    }

    fn add(&mut self, key: Option<Vec<u8>>, body: Vec<u8>, delay_ms: u64) {
        self.last_id += 1;
        self.live.insert(
            self.last_id,
            Entry { key, body, sent_ms: self.now_ms, due_ms: self.now_ms + delay_ms, ..Entry::default() },
        );
    }

    fn recent_receipt(&mut self) -> Receipt {
        self.receipts[self.receipts.len() - 1 - self.user.rng.index(self.receipts.len().min(12))]
    }

    fn is_accepted<T>(&self, receipts: &[Receipt], result: &Result<T>) -> bool {
        let is_current = |receipt: &Receipt| {
            self.live
                .get(&receipt.id)
                .is_some_and(|entry| entry.receipt == Some(*receipt) && self.now_ms < entry.due_ms)
        };
        let is_valid = receipts.iter().all(is_current) && receipts.get(1) != receipts.first();
        assert_eq!(result.as_ref().err().map(is_stale), (!is_valid).then_some(true), "{receipts:?}");
        is_valid
    }

    async fn receive(&mut self, count: usize, visibility_ms: u64) {
        let receive = self.queue.receive(count, Some(Duration::from_millis(visibility_ms))).unwrap();
        let (messages, now_ms) = (self.call(Ok(receive.once())).await.unwrap(), self.now_ms);
        for letter in self.call(self.queue.dead_letters(0, 1000)).await.unwrap() {
            if let Some(entry) = self.live.remove(&letter.id) {
                assert!(entry.attempts == ATTEMPTS && entry.due_ms <= now_ms);
                self.dead.insert(letter.id, entry);
            }
        }
        self.now_ms = now_ms;
        for message in &messages {
            let id = message.receipt.id;
            assert!(self.ready().contains(&id), "message {id} is delivered too early");
            let is_plain = |entry: &Entry| entry.key.is_none() && entry.due_ms == entry.sent_ms;
            assert!(!self.live.range(..id).any(|(_, entry)| entry.attempts == 0 && is_plain(entry)), "{id} overtakes");
            let entry = self.live.get_mut(&id).unwrap();
            (entry.attempts, entry.due_ms, entry.receipt) =
                (entry.attempts + 1, now_ms + visibility_ms, Some(message.receipt));
            assert_eq!(
                (message.attempt, &message.ordering_key, message.sent_ms, &message.body),
                (entry.attempts, &entry.key, entry.sent_ms, &entry.body)
            );
            assert!(entry.attempts <= ATTEMPTS);
            self.receipts.push(message.receipt);
        }
        assert!(messages.len() == count || self.ready().is_empty(), "a ready message is not delivered");
    }

    async fn step(&mut self) {
        let (receipt, other) = (self.recent_receipt(), self.recent_receipt());
        let (rng, queue) = (&mut self.user.rng, self.queue.clone());
        let (ms, count) = (rng.between(1, 100), rng.between(1, 8) as usize);
        match rng.below(20) {
            0 => {
                let (count, mut messages) = (if ms <= 10 { 40 } else { count }, Vec::new());
                for id in (self.last_id + 1..).take(count) {
                    let ordering_key = rng.one_in(40).then(|| vec![0]);
                    messages.push(NewMessage { ordering_key, ..NewMessage::new(body_of(id)) });
                }
                assert_eq!(self.call(queue.send_many(messages.clone())).await.unwrap().len(), count);
                messages.into_iter().for_each(|message| self.add(message.ordering_key, message.body, 0));
            }
            1..5 => {
                let (key, ms) = (rng.one_in(3).then(|| vec![rng.below(4) as u8]), if rng.one_in(4) { ms } else { 0 });
                let body = body_of(self.last_id + 1);
                let message =
                    NewMessage { ordering_key: key.clone(), delay: MS * ms as u32, ..NewMessage::new(&body[..]) };
                assert_eq!(self.call(queue.send(message)).await.unwrap().id, self.last_id + 1);
                self.add(key, body, ms);
            }
            5..10 => self.receive(count, ms).await,
            10..14 => {
                let following = self.receipts.iter().skip_while(|earlier| **earlier != receipt);
                let receipts = &match count {
                    1 => vec![receipt, other],
                    _ => following.take(count / 2).copied().collect(),
                };
                let result = self.call(queue.ack(receipts.to_vec())).await;
                if self.is_accepted(receipts, &result) {
                    receipts.iter().for_each(|receipt| drop(self.live.remove(&receipt.id)));
                }
            }
            14 | 15 => {
                let retry = [Retry::Never, Retry::Backoff, Retry::After(MS * ms as u32)][count % 3];
                let result = self.call(queue.reject(receipt, retry, b"")).await;
                if self.is_accepted(&[receipt], &result) {
                    let entry = self.live.remove(&receipt.id).unwrap();
                    let is_retried = retry != Retry::Never && entry.attempts < ATTEMPTS;
                    assert_eq!(result.unwrap(), is_retried);
                    let due_ms =
                        self.now_ms + if retry == Retry::Backoff { BACKOFF_MS << (entry.attempts - 1) } else { ms };
                    if is_retried { &mut self.live } else { &mut self.dead }
                        .insert(receipt.id, Entry { due_ms, receipt: None, ..entry });
                }
            }
            16 if count % 2 == 0 => {
                let result = self.call(Ok(queue.release(receipt))).await;
                if self.is_accepted(&[receipt], &result) {
                    let entry = self.live.get_mut(&receipt.id).unwrap();
                    (entry.due_ms, entry.receipt, entry.attempts) = (self.now_ms, None, entry.attempts - 1);
                }
            }
            16 => {
                let result = self.call(queue.extend(receipt, Some(MS * ms as u32))).await;
                if self.is_accepted(&[receipt], &result) {
                    self.live.get_mut(&receipt.id).unwrap().due_ms = self.now_ms + ms;
                }
            }
            17 => {
                assert_eq!(
                    self.call(queue.redrive(DeadLetters::Oldest(1))).await.unwrap(),
                    self.dead.len().min(1) as u64
                );
                self.dead.pop_first().into_iter().for_each(|(_, entry)| self.add(entry.key, entry.body, 0));
            }
            18 if ms <= 2 => {
                let deleted = std::mem::take(&mut self.live).len() + std::mem::take(&mut self.dead).len();
                assert_eq!(self.user.db.purge_queue(&queue).await.unwrap(), deleted as u64);
            }
            _ => self.user.sleep(ms / 4).await,
        }
    }

    /// The stored bundles hold all messages, and each holds at least one.
    fn check_bundles(&self) {
        let (db, prefix, mut found) = (&self.user.db, b"{b}\x20\x04a{b}m", 0);
        let id_key = |id: u64| [&prefix[..], &id.to_be_bytes()].concat();
        for first in 1..=self.last_id {
            let Some(bundle) = db.get(SERVICE_DATA, &id_key(first)).unwrap() else { continue };
            let mut rest = &bundle.bytes[..];
            let ids = (first..).take_while(|_| <(u64, Content)>::read(&mut rest).is_some());
            let needed = ids.filter(|id| self.live.contains_key(id) || self.dead.contains_key(id)).count();
            assert!(needed > 0, "the bundle {first} is not deleted");
            found += needed;
        }
        assert_eq!(found, self.live.len() + self.dead.len());
    }

    async fn compare_stats(&mut self) {
        let stats = self.call(Ok(self.queue.stats())).await.unwrap().unwrap();
        let in_flight =
            self.live.values().filter(|entry| entry.receipt.is_some() && self.now_ms < entry.due_ms).count();
        let (depth, ready, unblocked) = (self.live.len(), self.ready().len(), self.unblocked().count());
        assert_eq!(
            [stats.depth, stats.ready, stats.in_flight, stats.delayed, stats.blocked, stats.dead],
            [depth, ready, in_flight, unblocked - ready - in_flight, depth - unblocked, self.dead.len()]
                .map(|n| n as u64),
            "the counts differ"
        );
        assert_eq!(stats.oldest_age_ms, self.live.values().next().map_or(0, |entry| self.now_ms - entry.sent_ms));
    }
}

fn run(seed: u64) -> std::result::Result<(), String> {
    run_alone(seed, async |_, _, user| {
        let (queue, receipts) = (Queue::named("a{b}").unwrap(), vec![Receipt { id: 1, token: 0 }]);
        let config =
            QueueConfig { max_attempts: Some(ATTEMPTS), backoff: Some(MS * BACKOFF_MS as u32), ..Default::default() };
        user.call(queue.configure(config)).await.unwrap();
        let mut model =
            Model { user, queue, live: BTreeMap::new(), dead: BTreeMap::new(), receipts, last_id: 0, now_ms: 0 };
        for _ in 0..1500 {
            model.step().await;
            model.compare_stats().await;
        }
        model.check_bundles();
        Ok(())
    })
}

#[test]
fn a_queue_matches_its_model() {
    for_each_seed(0..SEEDS, run);
}

#[test]
fn an_ignored_delay_and_a_forgotten_redelivery_are_detected() {
    assert_detected(Canary::IgnoreDelay, SEEDS, run, &["the counts differ", "too early"]);
    assert_detected(Canary::ForgetRedelivery, SEEDS, run, &["is not delivered"]);
}
