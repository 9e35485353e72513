//! Key locks that transactions hold until they end (`get_for_update`), kept on the shard that owns
//! the key.
//!
//! Guards: a key has at most one holder. There are no deadlocks, and no transaction waits for one
//! that has ended.
//!
//! The rule is wound-wait (Rosenkrantz, Stearns, Lewis 1978). An older transaction never waits for
//! a younger one, but takes the lock from it. The younger one learns at its next operation that it
//! must restart, and keeps its age. A transaction therefore waits only for older ones, and the
//! oldest always makes progress.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use corering_base::ids::Keyspace;
use corering_base::pending::Completer;
use parking_lot::Mutex;

/// The age of a transaction: smaller is older. It is unique within an epoch of the database.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TxNumber(pub u64);

/// The state that a transaction shares with those that conflict with it.
#[derive(Debug)]
pub struct TxStatus {
    pub number: TxNumber,
    /// When it is aborted, whatever its client does.
    pub deadline_ms: u64,
    /// An older transaction took a key lock from it, or its deadline passed while others were
    /// waiting.
    wounded: AtomicBool,
    /// It has ended and needs no more key locks.
    ended: AtomicBool,
    conflicts: Mutex<ConflictKeys>,
}

/// The keys on which a transaction, or an earlier attempt with the same number, lost a conflict.
#[derive(Clone, Debug, Default)]
pub struct ConflictKeys {
    pub keys: BTreeSet<Key>,
    /// The latest attempt lost a conflict, so the retry has key locks to wait for.
    pub in_last_attempt: bool,
}

/// Limits on the number and total size of the keys that a retry waits for.
const CONFLICT_KEYS_MAX: usize = 64;
const CONFLICT_BYTES_MAX: usize = 16 << 10;

impl TxStatus {
    /// `before` has the conflict keys of the previous attempt with the same number.
    pub fn new(number: TxNumber, deadline_ms: u64, before: BTreeSet<Key>) -> Arc<TxStatus> {
        let (wounded, ended) = (AtomicBool::new(false), AtomicBool::new(false));
        let conflicts = Mutex::new(ConflictKeys { keys: before, in_last_attempt: false });
        Arc::new(TxStatus { number, deadline_ms, wounded, ended, conflicts })
    }

    /// Records a lost conflict on a key.
    pub fn record_conflict(&self, keyspace: Keyspace, key: &[u8]) {
        if key.len() > CONFLICT_BYTES_MAX {
            return;
        }
        let mut conflicts = self.conflicts.lock();
        conflicts.in_last_attempt = true;
        conflicts.keys.insert((keyspace, key.into()));
        let too_many = |keys: &BTreeSet<Key>| {
            keys.len() > CONFLICT_KEYS_MAX || keys.iter().map(|(_, key)| key.len()).sum::<usize>() > CONFLICT_BYTES_MAX
        };
        while too_many(&conflicts.keys) {
            // Keep the newest key, and evict any other.
            let other = conflicts.keys.iter().find(|(of, name)| (*of, &name[..]) != (keyspace, key)).cloned();
            let Some(other) = other else { return };
            conflicts.keys.remove(&other);
        }
    }

    pub fn conflicts(&self) -> ConflictKeys {
        self.conflicts.lock().clone()
    }

    pub fn is_wounded(&self) -> bool {
        self.wounded.load(Ordering::SeqCst)
    }

    /// Marks the transaction as wounded: an older one takes this key, or its deadline has passed.
    fn wound(&self, (keyspace, key): &Key) {
        self.record_conflict(*keyspace, key);
        self.wounded.store(true, Ordering::SeqCst);
    }

    /// Marks the transaction as ended. Key locks that it has requested but not yet received are no
    /// longer granted.
    pub fn end(&self) {
        self.ended.store(true, Ordering::SeqCst);
    }

    pub fn has_ended(&self) -> bool {
        self.ended.load(Ordering::SeqCst)
    }

    /// Whether its key locks are still valid.
    fn holds_locks(&self) -> bool {
        !self.is_wounded() && !self.has_ended()
    }
}

pub type Key = (Keyspace, Box<[u8]>);

struct KeyLock {
    holder: Arc<TxStatus>,
    /// The wait queue, oldest first.
    waiting: BTreeMap<TxNumber, (Arc<TxStatus>, Completer<()>)>,
}

/// A shard's key locks. See the module documentation.
#[derive(Default)]
pub struct KeyLocks {
    held: HashMap<Key, KeyLock>,
    by_transaction: HashMap<TxNumber, Vec<Key>>,
}

/// A granted key lock whose reply must be sent.
pub struct KeyGrant {
    pub key: Key,
    pub reply: Completer<()>,
}

impl KeyLocks {
    /// Acquires a key lock or waits for it. Returns the grants to reply to.
    pub fn acquire(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        txn: &Arc<TxStatus>,
        reply: Completer<()>,
    ) -> Vec<KeyGrant> {
        let full: Key = (keyspace, key.into());
        let Some(held) = self.held.get_mut(&full) else {
            self.insert(full.clone(), txn);
            return vec![KeyGrant { key: full, reply }];
        };
        if held.holder.number == txn.number {
            // The holder may be an earlier attempt.
            held.holder = Arc::clone(txn);
            return vec![KeyGrant { key: full, reply }];
        }
        self.by_transaction.entry(txn.number).or_default().push(full.clone());
        held.waiting.insert(txn.number, (Arc::clone(txn), reply));
        if held.holder.number < txn.number && !held.holder.has_ended() {
            return Vec::new();
        }
        // Preempt a younger or ended holder. Its other locks are released when it notices, or when
        // they are requested.
        self.preempt(&full)
    }

    fn preempt(&mut self, key: &Key) -> Vec<KeyGrant> {
        let Some(held) = self.held.get(key) else { return Vec::new() };
        held.holder.wound(key);
        let loser = held.holder.number;
        if let Some(keys) = self.by_transaction.get_mut(&loser) {
            keys.retain(|own| own != key);
        }
        self.grant_next(key)
    }

    /// The earliest deadline of a waiter, or of a holder that has waiters.
    pub fn next_due_ms(&self) -> Option<u64> {
        let awaited = self.held.values().filter(|held| !held.waiting.is_empty());
        let all = awaited.flat_map(|held| held.waiting.values().map(|(txn, _)| txn).chain([&held.holder]));
        all.map(|txn| txn.deadline_ms).min()
    }

    /// Passes the locks of holders past their deadline to their waiters. A waiter past its own is
    /// wounded and then answered, so that its next operation reports the timeout.
    pub fn expire(&mut self, now_ms: u64) -> Vec<KeyGrant> {
        let mut answered = Vec::new();
        for (key, held) in &mut self.held {
            let overdue =
                held.waiting.iter().filter(|(_, (txn, _))| txn.deadline_ms <= now_ms).map(|(number, _)| *number);
            for (txn, reply) in Vec::from_iter(overdue).iter().filter_map(|number| held.waiting.remove(number)) {
                txn.wound(key);
                answered.push(KeyGrant { key: key.clone(), reply });
            }
        }
        let is_over = |held: &KeyLock| held.holder.deadline_ms <= now_ms || held.holder.has_ended();
        let is_due = |held: &KeyLock| is_over(held) && !held.waiting.is_empty();
        let due: Vec<Key> = self.held.iter().filter(|(_, held)| is_due(held)).map(|(key, _)| key.clone()).collect();
        answered.into_iter().chain(due.iter().flat_map(|key| self.preempt(key))).collect()
    }

    fn insert(&mut self, key: Key, txn: &Arc<TxStatus>) {
        self.by_transaction.entry(txn.number).or_default().push(key.clone());
        self.held.insert(key, KeyLock { holder: Arc::clone(txn), waiting: BTreeMap::new() });
    }

    /// Grants a released lock to its oldest waiter.
    fn grant_next(&mut self, key: &Key) -> Vec<KeyGrant> {
        let Some(held) = self.held.get_mut(key) else { return Vec::new() };
        match held.waiting.pop_first() {
            Some((_, (txn, reply))) => {
                held.holder = txn;
                vec![KeyGrant { key: key.clone(), reply }]
            }
            None => {
                self.held.remove(key);
                Vec::new()
            }
        }
    }

    /// Releases the locks of an ended transaction and cancels its waits.
    pub fn release_all(&mut self, number: TxNumber) -> Vec<KeyGrant> {
        let mut granted = Vec::new();
        for key in self.by_transaction.remove(&number).unwrap_or_default() {
            let Some(held) = self.held.get_mut(&key) else { continue };
            if held.holder.number == number {
                granted.append(&mut self.grant_next(&key));
            } else {
                held.waiting.remove(&number);
            }
        }
        granted
    }

    /// Removes all waiters and returns their replies.
    pub fn take_waits(&mut self) -> Vec<Completer<()>> {
        let waiting = self.held.values_mut().map(|held| std::mem::take(&mut held.waiting));
        waiting.flat_map(BTreeMap::into_values).map(|(_, reply)| reply).collect()
    }

    /// Whether another transaction holds the key's lock.
    pub fn is_held_by_other(&self, keyspace: Keyspace, key: &[u8], number: TxNumber) -> bool {
        if self.held.is_empty() {
            return false;
        }
        self.held
            .get(&(keyspace, Box::from(key)))
            .is_some_and(|held| held.holder.number != number && held.holder.holds_locks())
    }

    /// Whether an older transaction holds the key's lock.
    pub fn is_held_by_older(&self, keyspace: Keyspace, key: &[u8], number: TxNumber) -> bool {
        self.is_held_by_other(keyspace, key, number) && self.held[&(keyspace, Box::from(key))].holder.number < number
    }

    pub fn len(&self) -> usize {
        self.held.len()
    }

    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use corering_base::pending::{Pending, pending};

    use super::*;

    const KS: Keyspace = Keyspace(0);

    fn acquire(locks: &mut KeyLocks, key: &[u8], txn: &Arc<TxStatus>) -> Pending<()> {
        let (reply, result) = pending(None);
        for granted in locks.acquire(KS, key, txn, reply) {
            granted.reply.complete(Ok(()));
        }
        result
    }

    fn end(locks: &mut KeyLocks, txn: &Arc<TxStatus>) {
        for granted in locks.release_all(txn.number) {
            granted.reply.complete(Ok(()));
        }
    }

    fn transactions() -> [Arc<TxStatus>; 3] {
        [1, 2, 3].map(|n| TxStatus::new(TxNumber(n), 1000 * n, BTreeSet::new()))
    }

    #[test]
    fn younger_transactions_wait_and_the_oldest_waiter_is_served_first() {
        let (mut locks, [old, middle, young]) = (KeyLocks::default(), transactions());
        assert!(acquire(&mut locks, b"k", &old).is_ready());
        let waits = [acquire(&mut locks, b"k", &young), acquire(&mut locks, b"k", &middle)];
        assert!(!waits[0].is_ready() && !waits[1].is_ready());
        end(&mut locks, &old);
        assert!(!waits[0].is_ready() && waits[1].is_ready());
        end(&mut locks, &middle);
        assert!(waits[0].is_ready());
        end(&mut locks, &young);
        assert!(locks.is_empty() && !old.is_wounded() && !middle.is_wounded() && !young.is_wounded());
    }

    #[test]
    fn the_older_takes_the_key_from_the_younger_at_once() {
        let (mut locks, [old, _, young]) = (KeyLocks::default(), transactions());
        assert!(acquire(&mut locks, b"k", &young).is_ready());
        assert!(acquire(&mut locks, b"k", &old).is_ready());
        assert!(young.is_wounded() && !old.is_wounded());
        // Ending the wounded transaction does not release the winner's lock.
        end(&mut locks, &young);
        assert!(locks.is_held_by_other(KS, b"k", young.number));
        end(&mut locks, &old);
        assert!(locks.is_empty());
    }

    #[test]
    fn two_that_want_each_others_keys_do_not_wait_for_each_other() {
        let (mut locks, [old, young, _]) = (KeyLocks::default(), transactions());
        assert!(acquire(&mut locks, b"a", &old).is_ready());
        assert!(acquire(&mut locks, b"b", &young).is_ready());
        let young_waits = acquire(&mut locks, b"a", &young);
        assert!(!young_waits.is_ready());
        assert!(acquire(&mut locks, b"b", &old).is_ready());
        assert!(young.is_wounded());
        end(&mut locks, &young);
        // Its wait was cancelled when it ended.
        end(&mut locks, &old);
        assert!(locks.is_empty());
        assert!(young_waits.wait().is_err());
    }

    #[test]
    fn a_holder_blocks_waiters_only_until_its_deadline() {
        let (mut locks, [old, young, _]) = (KeyLocks::default(), transactions());
        assert!(acquire(&mut locks, b"k", &old).is_ready());
        assert_eq!(locks.next_due_ms(), None);
        let waits = acquire(&mut locks, b"k", &young);
        assert_eq!(locks.next_due_ms(), Some(1000));
        assert!(locks.expire(999).is_empty());
        locks.expire(1000).into_iter().for_each(|granted| granted.reply.complete(Ok(())));
        assert!(waits.is_ready() && old.is_wounded() && !young.is_wounded());
    }

    #[test]
    fn a_waiter_waits_only_until_its_own_deadline() {
        let (mut locks, [old, ..]) = (KeyLocks::default(), transactions());
        let impatient = TxStatus::new(TxNumber(9), 10, BTreeSet::new());
        assert!(acquire(&mut locks, b"k", &old).is_ready());
        let waits = acquire(&mut locks, b"k", &impatient);
        assert!(locks.next_due_ms() == Some(10) && locks.expire(9).is_empty());
        locks.expire(10).into_iter().for_each(|granted| granted.reply.complete(Ok(())));
        assert!(waits.is_ready() && impatient.is_wounded() && locks.next_due_ms().is_none());
        end(&mut locks, &impatient);
        assert!(locks.is_held_by_other(KS, b"k", impatient.number) && !old.is_wounded());
    }

    #[test]
    fn a_holder_that_ended_without_releasing_blocks_no_request() {
        let (mut locks, [old, middle, young]) = (KeyLocks::default(), transactions());
        assert!(acquire(&mut locks, b"k", &old).is_ready());
        let waits = acquire(&mut locks, b"k", &young);
        old.end();
        assert!(!locks.is_held_by_other(KS, b"k", young.number));
        // Earlier waiters come first only if they are older.
        assert!(acquire(&mut locks, b"k", &middle).is_ready() && !waits.is_ready());
        end(&mut locks, &middle);
        assert!(waits.is_ready());
        // A retry can be wounded like any other transaction.
        let again = TxStatus::new(young.number, 3000, BTreeSet::new());
        assert!(acquire(&mut locks, b"k", &again).is_ready());
        assert!(acquire(&mut locks, b"k", &TxStatus::new(TxNumber(0), 3000, BTreeSet::new())).is_ready());
        assert!(again.is_wounded() && !young.is_wounded());
    }

    #[test]
    fn the_newest_conflict_key_is_never_evicted() {
        let txn = TxStatus::new(TxNumber(1), 1000, BTreeSet::new());
        assert!(!txn.conflicts().in_last_attempt);
        for i in 0..200_u32 {
            txn.record_conflict(KS, &i.to_be_bytes());
            let lost = txn.conflicts();
            assert!(
                lost.in_last_attempt
                    && lost.keys.len() <= CONFLICT_KEYS_MAX
                    && lost.keys.contains(&(KS, i.to_be_bytes().into()))
            );
        }
        txn.record_conflict(KS, &vec![7; CONFLICT_BYTES_MAX]);
        assert_eq!(txn.conflicts().keys.len(), 1);
        txn.record_conflict(KS, &vec![7; CONFLICT_BYTES_MAX + 1]);
        assert_eq!(txn.conflicts().keys.len(), 1);
        let again = TxStatus::new(TxNumber(1), 1000, txn.conflicts().keys);
        assert!(!again.conflicts().in_last_attempt && again.conflicts().keys.len() == 1);
    }

    #[test]
    fn a_key_may_be_taken_again_by_its_holder() {
        let (mut locks, [old, ..]) = (KeyLocks::default(), transactions());
        assert!(acquire(&mut locks, b"k", &old).is_ready());
        assert!(acquire(&mut locks, b"k", &old).is_ready());
        assert!(!locks.is_held_by_other(KS, b"k", old.number));
        end(&mut locks, &old);
        assert!(locks.is_empty());
    }
}
