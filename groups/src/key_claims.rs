//! Keeps a group's pipelines and its prepares off each other's keys. An intent that arrived in the
//! middle of a pipeline would fail one command and let later ones pass, so it could not be repeated.
//!
//! Guards: each waits only for earlier claims. A prepare never waits for a pipeline that waits for
//! another prepare, which could close a cycle over groups.
//! Leaves to the engine's intents: safety. Claims only avoid errors, so they may lapse.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corering_engine::runtime::Executor;
use corering_engine::{Keyspace, ScanRange};
use parking_lot::Mutex;

use crate::{CallError, CallResult, Leader, timeout};

/// Neither a client that does not read nor a silent coordinator delays others for longer.
const LIFE_NS: u64 = 2_000_000_000;
/// Meanwhile the transaction's keys in other groups may be under intents.
const PREPARE_WAIT_MAX: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_micros(200);
/// A footprint omits what exceeds these.
const KEY_BYTES_MAX: usize = 16 << 20;
const RANGES_MAX: usize = 256;

/// What a prepare may put under intents.
#[derive(Default)]
pub struct Footprint {
    /// Of any keyspace, so that they include the names of queues and sagas.
    keys: BTreeSet<Vec<u8>>,
    key_bytes: usize,
    ranges: Vec<ScanRange>,
}

impl Footprint {
    pub fn add_key(&mut self, key: &[u8]) {
        if self.key_bytes < KEY_BYTES_MAX && self.keys.insert(key.to_vec()) {
            self.key_bytes += key.len() + size_of::<Vec<u8>>();
        }
    }

    pub fn add_range(&mut self, range: &ScanRange) {
        self.ranges.extend((self.ranges.len() < RANGES_MAX).then(|| range.clone()));
    }

    fn overlaps(&self, Pipeline { keyspace, keys }: &Pipeline) -> bool {
        let ranges = self.ranges.iter().filter(|range| range.keyspace == *keyspace);
        let bounds = ranges.map(|range| (range.lower.as_ref(), range.upper.as_ref()));
        let is_in_range = |key| bounds.clone().any(|it| RangeBounds::<Vec<u8>>::contains::<Vec<u8>>(&it, key));
        keys.iter().any(|key| self.keys.contains(key) || is_in_range(key))
    }
}

struct Pipeline {
    keyspace: Keyspace,
    keys: Vec<Vec<u8>>,
}

/// Orders claims by their arrival.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Ticket {
    number: u64,
    until_ns: u64,
}

#[derive(Default)]
struct Queue {
    issued: u64,
    pipelines: BTreeMap<Ticket, Pipeline>,
    prepares: BTreeMap<Ticket, Footprint>,
}

impl Queue {
    fn next_ticket(&mut self, now_ns: u64) -> Ticket {
        self.issued += 1;
        Ticket { number: self.issued, until_ns: now_ns + LIFE_NS }
    }

    fn is_behind_prepare(&self, pipeline: Ticket, now_ns: u64) -> bool {
        let mut earlier = self.prepares.range(..pipeline).filter(|(ticket, _)| now_ns < ticket.until_ns);
        earlier.any(|(_, footprint)| footprint.overlaps(&self.pipelines[&pipeline]))
    }

    fn is_behind_pipeline(&self, prepare: Ticket, now_ns: u64) -> CallResult<bool> {
        let earlier = self.pipelines.range(..prepare).filter(|(ticket, _)| now_ns < ticket.until_ns);
        earlier.filter(|(_, pipeline)| self.prepares[&prepare].overlaps(pipeline)).try_fold(false, |_, (ticket, _)| {
            if self.is_behind_prepare(*ticket, now_ns) { Err(CallError::Conflict) } else { Ok(true) }
        })
    }
}

#[derive(Default)]
pub(crate) struct KeyClaims {
    has_had_draft: AtomicBool,
    queue: Arc<Mutex<Queue>>,
}

impl KeyClaims {
    pub fn expect_prepares(&self) {
        self.has_had_draft.store(true, Ordering::Relaxed);
    }

    fn enqueue(&self, now_ns: u64, insert: impl FnOnce(&mut Queue, Ticket)) -> Claim {
        let mut queue = self.queue.lock();
        let ticket = queue.next_ticket(now_ns);
        insert(&mut queue, ticket);
        Claim { queue: Arc::clone(&self.queue), ticket }
    }
}

/// Dropping it frees the keys.
pub struct Claim {
    queue: Arc<Mutex<Queue>>,
    ticket: Ticket,
}

impl Claim {
    /// After the prepare, commands wait for the intents of its scans, which are often much narrower.
    pub(crate) fn release_ranges(&self) {
        self.queue.lock().prepares.entry(self.ticket).and_modify(|footprint| footprint.ranges.clear());
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut queue = self.queue.lock();
        let removed = (queue.pipelines.remove(&self.ticket), queue.prepares.remove(&self.ticket));
        drop((queue, removed));
    }
}

impl Leader {
    /// Pipelines need no claims until a transaction of another group has come here.
    pub fn needs_claims(&self) -> bool {
        self.key_claims.has_had_draft.load(Ordering::Relaxed)
    }

    /// Holds back further prepares of these keys, and waits until the earlier ones are resolved.
    pub async fn claim_for_pipeline(&self, keyspace: Keyspace, keys: Vec<Vec<u8>>, executor: &dyn Executor) -> Claim {
        let pipeline = Pipeline { keyspace, keys };
        let claim =
            self.key_claims.enqueue(self.now_ns(), |queue, ticket| drop(queue.pipelines.insert(ticket, pipeline)));
        while claim.queue.lock().is_behind_prepare(claim.ticket, self.now_ns()) {
            executor.sleep(POLL_INTERVAL).await;
        }
        claim
    }

    /// Holds back further pipelines on the footprint, and waits for the earlier ones.
    pub(crate) async fn claim_for_prepare(&self, footprint: Footprint, executor: &dyn Executor) -> CallResult<Claim> {
        let claim =
            self.key_claims.enqueue(self.now_ns(), |queue, ticket| drop(queue.prepares.insert(ticket, footprint)));
        let wait = async {
            while claim.queue.lock().is_behind_pipeline(claim.ticket, self.now_ns())? {
                executor.sleep(POLL_INTERVAL).await;
            }
            Ok(claim)
        };
        timeout(executor, PREPARE_WAIT_MAX, wait).await.unwrap_or(Err(CallError::Conflict))
    }
}
