//! Blocked clients: connections that wait for an element of a list or sorted set (BLPOP and
//! similar), or for a stream entry.
//!
//! Guards: the operation that adds elements also hands them to the blocked clients, in FIFO order.
//! So no client sees the elements in between, and a crash keeps both effects or neither. A waiter
//! gets its reply once the operation is durable. If the operation fails, the waiter returns to its
//! wait queue. A consumer in a stream's group is also unblocked when the stream or the group is
//! removed, by any cause.
//! Does not: acquire shards. A waiter that needs a shard which the operation does not hold is
//! woken, and retries in its own operation.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fmt;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};

use corering_engine::pending::{Completer, pending};
use corering_engine::{Keyspace, Kind, Pending, Tx};
use hashbrown::DefaultHashBuilder;
use parking_lot::Mutex;

use super::cell::Answer;
use super::errors::CommandError;
use super::found::{Found, STREAM, Type};
use super::steps::Told;
use super::wait::{Consumer, Popped};

type Key = (Keyspace, Box<[u8]>);

/// Number of hash buckets that count waiters per key. A collision only costs an extra lookup.
const COUNTS: usize = 1024;

/// Pops from a key on behalf of a waiter, inside the operation that added the element.
pub type Take = Box<dyn FnMut(&mut Tx<'_>, &[u8]) -> Result<Popped, CommandError> + Send>;

/// A client that can block.
pub trait Waiter: Send + Sync {
    fn id(&self) -> u64;
    /// Whether the client no longer accepts a reply.
    fn is_killed(&self) -> bool;
}

/// What a client blocks on.
pub struct Wish {
    pub of: Type,
    pub keyspace: Keyspace,
    /// The client waits for any of these keys.
    pub keys: Vec<Box<[u8]>>,
    /// Further keys that `take` uses.
    pub others: Vec<Box<[u8]>>,
    /// A consumer is also served when a key is deleted or changes its type.
    pub consumer: Option<Consumer>,
    pub take: Take,
}

/// How a wait ended.
#[derive(Debug)]
pub enum Waited {
    Answer(Answer),
    /// Another client ended the wait as if it had timed out.
    TimedOut,
}

enum Stage {
    /// Not served yet, whether or not it is queued.
    Waiting,
    /// Served by an operation that is not durable yet.
    Served(Answer),
    Over(Waited),
    /// The client no longer wants the reply.
    Left,
}

struct State {
    stage: Stage,
    /// The waiter must retry in its own operation.
    is_woken: bool,
    /// When a consumer must retry, because one of its keys expires or has an entry to claim.
    ends_ms: Option<u64>,
    /// The consumers behind this one rely on its timer. When it leaves, the next one retries and
    /// sets its own.
    keeps_timer: bool,
    sleeps: Option<Completer<()>>,
}

struct Popper {
    of: Kind,
    keyspace: Keyspace,
    keys: Vec<Box<[u8]>>,
    others: Vec<Box<[u8]>>,
    consumer: Option<Consumer>,
    /// Sequence number in the order of arrival.
    ticket: u64,
    client: Arc<dyn Waiter>,
    /// Held while serving or dequeuing the waiter, so that it gets only one result. Acquired before
    /// all other locks of this module.
    take: Mutex<Take>,
    state: Mutex<State>,
}

impl Popper {
    fn is_waiting(&self) -> bool {
        matches!(self.state.lock().stage, Stage::Waiting) && !self.client.is_killed()
    }

    /// Makes the waiter retry in its own operation.
    fn wake(&self) {
        self.change(|state| state.is_woken = true);
    }

    /// Updates the state and wakes the waiter's connection.
    fn change(&self, f: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        f(&mut state);
        let sleeps = state.sleeps.take();
        drop(state);
        if let Some(sleeps) = sleeps {
            sleeps.complete(Ok(()));
        }
    }

    /// Makes a consumer retry when `key` expires or has an entry to claim.
    fn set_timer(&self, tx: &Tx<'_>, key: &[u8]) {
        let (Some(consumer), Ok(found)) = (&self.consumer, Found::of(tx, self.keyspace, key)) else { return };
        let expiry_ms = found.value.and_then(|value| value.expiry.unix_ms());
        let Some(at_ms) = expiry_ms.into_iter().chain((consumer.claimable_ms)(&found, consumer)).min() else { return };
        if self.state.lock().ends_ms.is_none_or(|known| at_ms < known) {
            self.change(|state| (state.ends_ms, state.keeps_timer) = (Some(at_ms), true));
        }
    }

    fn group_line(&self) -> Option<GroupLine> {
        self.consumer.as_ref().map(|consumer| (consumer.group.clone(), consumer.claim_ms))
    }
}

type Line = VecDeque<Arc<Popper>>;
/// Identifies a consumer wait queue: the group and `claim_ms`.
type GroupLine = (Box<[u8]>, Option<u64>);

#[derive(Default)]
struct Lines {
    /// All waiters except consumers.
    of_keys: HashMap<Key, Line>,
    of_groups: HashMap<Key, BTreeMap<GroupLine, Line>>,
    of_clients: HashMap<u64, Arc<Popper>>,
}

impl Lines {
    /// The queue in which `waiter` waits for a key.
    fn line_of(&self, popper: &Popper, place: &Key) -> Option<&Line> {
        match popper.group_line() {
            None => self.of_keys.get(place),
            Some(name) => self.of_groups.get(place)?.get(&name),
        }
    }

    fn enter(&mut self, popper: &Popper, place: Key) -> &mut Line {
        match popper.group_line() {
            None => self.of_keys.entry(place).or_default(),
            Some(name) => self.of_groups.entry(place).or_default().entry(name).or_default(),
        }
    }

    fn leave(&mut self, popper: &Arc<Popper>, place: &Key) {
        let line = self.enter(popper, place.clone());
        if let Some(at) = line.iter().position(|other| Arc::ptr_eq(other, popper)) {
            line.remove(at);
        }
        if !line.is_empty() {
            return;
        }
        let Some(name) = popper.group_line() else { return drop(self.of_keys.remove(place)) };
        if let Some(groups) = self.of_groups.get_mut(place) {
            groups.remove(&name);
            if groups.is_empty() {
                self.of_groups.remove(place);
            }
        }
    }
}

pub struct Poppers {
    lines: Mutex<Lines>,
    /// Total number of entries in all wait queues.
    awaited: AtomicUsize,
    tickets: AtomicU64,
    counts: Box<[AtomicU32]>,
    hasher: DefaultHashBuilder,
}

impl Default for Poppers {
    fn default() -> Poppers {
        Poppers {
            lines: Mutex::default(),
            awaited: AtomicUsize::new(0),
            tickets: AtomicU64::new(0),
            counts: (0..COUNTS).map(|_| AtomicU32::new(0)).collect(),
            hasher: DefaultHashBuilder::default(),
        }
    }
}

/// The result of trying to serve one waiter.
enum Served {
    Yes,
    /// Nothing is available for it.
    No,
    /// It was served by another operation, or is leaving.
    Gone,
    /// It will retry in its own operation, and the waiters behind it after that.
    Later,
}

impl Poppers {
    /// Whether any client is blocked. Inside an operation this is race-free: a client that blocks
    /// later checks its keys after that operation.
    pub fn are_waiting(&self) -> bool {
        self.awaited.load(Ordering::SeqCst) > 0
    }

    /// Whether a client may be blocked on this key.
    pub fn is_awaited(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        self.are_waiting() && self.count_of(keyspace, key).load(Ordering::SeqCst) > 0
    }

    fn count_of(&self, keyspace: Keyspace, key: &[u8]) -> &AtomicU32 {
        &self.counts[self.hasher.hash_one((keyspace.0, key)) as usize % COUNTS]
    }

    /// The further keys that clients blocked on `keys` use. An operation that also holds their
    /// shards can serve all these clients.
    pub fn others(&self, keyspace: Keyspace, keys: &[&[u8]]) -> Vec<Box<[u8]>> {
        self.others_of(keys.iter().map(|key| (keyspace, *key)))
    }

    pub fn others_of<'k>(&self, keys: impl Iterator<Item = (Keyspace, &'k [u8])>) -> Vec<Box<[u8]>> {
        let mut others = Vec::new();
        let mut next: Vec<Key> = keys
            .filter(|(keyspace, key)| self.is_awaited(*keyspace, key))
            .map(|(keyspace, key)| (keyspace, Box::from(key)))
            .collect();
        // A moved element may unblock a client at its destination, which may move it again.
        while let Some(place) = next.pop() {
            let lines = self.lines.lock();
            for other in lines.of_keys.get(&place).into_iter().flatten().flat_map(|popper| &popper.others) {
                if !others.contains(other) {
                    others.push(other.clone());
                    next.push((place.0, other.clone()));
                }
            }
        }
        others
    }

    /// Serves the clients blocked on the keys that `notifications` marks as ready, in that order,
    /// and on the keys written since `seen`. Returns the resulting notifications, including the
    /// replies.
    pub fn serve(self: &Arc<Self>, tx: &mut Tx<'_>, seen: &mut Vec<usize>, told: &[Told]) -> Vec<Told> {
        if !self.are_waiting() {
            return Vec::new();
        }
        self.serve_all(tx, seen, told, None)
    }

    fn serve_all(
        self: &Arc<Self>,
        tx: &mut Tx<'_>,
        seen: &mut Vec<usize>,
        told: &[Told],
        own: Option<&Arc<Popper>>,
    ) -> Vec<Told> {
        let (mut ready, mut more) = (VecDeque::new(), Vec::new());
        let add = |ready: &mut VecDeque<Key>, keyspace, key: &[u8]| {
            let is_known = |known: &Key| known.0 == keyspace && *known.1 == *key;
            if self.is_awaited(keyspace, key) && !ready.iter().any(is_known) {
                ready.push_back((keyspace, Box::from(key)));
            }
        };
        told.iter().filter_map(Told::as_grown).for_each(|(keyspace, key)| add(&mut ready, keyspace, key));
        loop {
            tx.each_written(seen, |keyspace, key| add(&mut ready, keyspace, key));
            let Some((keyspace, key)) = ready.pop_front() else { return more };
            let from = more.len();
            self.serve_key(tx, keyspace, &key, own, &mut more);
            more[from..].iter().filter_map(Told::as_grown).for_each(|(keyspace, key)| add(&mut ready, keyspace, key));
        }
    }

    fn serve_key(
        self: &Arc<Self>,
        tx: &mut Tx<'_>,
        keyspace: Keyspace,
        key: &[u8],
        own: Option<&Arc<Popper>>,
        told: &mut Vec<Told>,
    ) {
        let kind = tx.stored(keyspace, key).ok().flatten().map(|value| value.kind);
        if kind.is_some_and(|kind| kind != STREAM.kind) {
            while let Some(popper) = self.first(keyspace, key, |popper| Some(popper.of) == kind) {
                match self.serve_one(tx, &popper, key, own, told) {
                    Served::Yes | Served::Gone => {}
                    Served::No | Served::Later => break,
                }
            }
        }
        let place = (keyspace, Box::from(key));
        // A stream entry is available to every reader.
        if kind == Some(STREAM.kind) {
            let is_reader = |popper: &&Arc<Popper>| popper.of == STREAM.kind && popper.consumer.is_none();
            let readers: Vec<Arc<Popper>> = match own {
                Some(own) => Some(own).filter(is_reader).cloned().into_iter().collect(),
                None => {
                    self.lines.lock().of_keys.get(&place).into_iter().flatten().filter(is_reader).cloned().collect()
                }
            };
            for popper in readers {
                self.serve_one(tx, &popper, key, own, told);
            }
        }
        self.serve_consumers(tx, &place, own, told);
    }

    /// Serves a key's consumers in the order of their arrival. A queue is done once its first
    /// consumer finds nothing.
    fn serve_consumers(
        self: &Arc<Self>,
        tx: &mut Tx<'_>,
        place: &Key,
        own: Option<&Arc<Popper>>,
        told: &mut Vec<Told>,
    ) {
        let head =
            |line: &Line| line.iter().find(|popper| popper.is_waiting()).map(|head| (head.ticket, Arc::clone(head)));
        let mut heads: BTreeMap<u64, Arc<Popper>> =
            self.lines.lock().of_groups.get(place).into_iter().flat_map(BTreeMap::values).filter_map(head).collect();
        while let Some((_, popper)) = heads.pop_first() {
            match self.serve_one(tx, &popper, &place.1, own, told) {
                Served::Yes | Served::Gone => heads.extend(self.lines.lock().line_of(&popper, place).and_then(head)),
                Served::No => popper.set_timer(tx, &place.1),
                Served::Later => {}
            }
        }
    }

    /// The first waiter in the key's queue that matches `predicate`.
    fn first(&self, keyspace: Keyspace, key: &[u8], is: impl Fn(&Popper) -> bool) -> Option<Arc<Popper>> {
        let lines = self.lines.lock();
        let line = lines.of_keys.get(&(keyspace, Box::from(key)))?;
        line.iter().find(|popper| is(popper) && popper.is_waiting()).cloned()
    }

    fn serve_one(
        self: &Arc<Self>,
        tx: &mut Tx<'_>,
        popper: &Arc<Popper>,
        key: &[u8],
        own: Option<&Arc<Popper>>,
        told: &mut Vec<Told>,
    ) -> Served {
        let mut take = popper.take.lock();
        if !popper.is_waiting() {
            return Served::Gone;
        }
        // A move writes twice and may fail in between, so save the draft for a rollback.
        let before = (!popper.others.is_empty()).then(|| {
            let draft = tx.take_draft();
            tx.resume(draft.clone());
            draft
        });
        let answer = match take(tx, key) {
            Ok((None, _)) => return Served::No,
            Ok((Some(answer), more)) => {
                told.extend(more);
                answer
            }
            Err(error) => {
                if let (Some(_), Some(before)) = (error.cause(), before) {
                    drop(tx.take_draft());
                    tx.resume(before);
                }
                // The writer must not fail for this. The waiter retries in its own operation, which
                // may hold more shards, and gets any error there.
                if error.cause().is_some() && !own.is_some_and(|own| Arc::ptr_eq(own, popper)) {
                    popper.wake();
                    return Served::Later;
                }
                Answer::Failed(error)
            }
        };
        popper.state.lock().stage = Stage::Served(answer);
        self.remove(popper);
        told.push(Told::Served(Handover { poppers: Arc::clone(self), popper: Arc::clone(popper) }));
        Served::Yes
    }

    /// Wakes the consumers blocked on a key, after a change by an operation that does not serve
    /// them.
    pub fn look_at(&self, keyspace: Keyspace, key: &[u8]) {
        if self.is_awaited(keyspace, key) {
            let lines = self.lines.lock();
            let groups = lines.of_groups.get(&(keyspace, Box::from(key)));
            groups.into_iter().flat_map(BTreeMap::values).flatten().for_each(|popper| popper.wake());
        }
    }

    /// Like [`BlockedClients::wake_consumers`], for all keys.
    pub fn look_at_all(&self) {
        if self.are_waiting() {
            self.lines
                .lock()
                .of_clients
                .values()
                .filter(|popper| popper.consumer.is_some())
                .for_each(|popper| popper.wake());
        }
    }

    /// Ends a client's wait. Returns false if the client is not blocked or was already served.
    pub fn unblock(&self, client: u64, how: Waited) -> bool {
        let Some(popper) = self.lines.lock().of_clients.get(&client).cloned() else { return false };
        let take = popper.take.lock();
        // This includes a client that accepts no reply any more because its permission was revoked.
        let waits = matches!(popper.state.lock().stage, Stage::Waiting);
        if waits {
            self.remove(&popper);
            popper.change(|state| state.stage = Stage::Over(how));
        }
        drop(take);
        waits
    }

    /// Creates a waiter. It is not in any wait queue yet.
    pub fn wish(self: &Arc<Self>, client: Arc<dyn Waiter>, wish: Wish) -> InLine {
        let Wish { of, keyspace, mut keys, others, consumer, take } = wish;
        keys.sort_unstable();
        keys.dedup();
        let state = State { stage: Stage::Waiting, is_woken: false, ends_ms: None, keeps_timer: false, sleeps: None };
        let popper = Popper {
            of: of.kind,
            keyspace,
            keys,
            others,
            consumer,
            ticket: self.tickets.fetch_add(1, Ordering::Relaxed),
            client,
            take: Mutex::new(take),
            state: Mutex::new(state),
        };
        InLine { place: Place { poppers: Arc::clone(self), popper: Arc::new(popper) } }
    }

    fn add(&self, popper: &Arc<Popper>, is_first: bool) {
        let mut lines = self.lines.lock();
        if lines.of_clients.insert(popper.client.id(), Arc::clone(popper)).is_some() {
            return;
        }
        for key in &popper.keys {
            let line = lines.enter(popper, (popper.keyspace, key.clone()));
            if is_first {
                line.push_front(Arc::clone(popper))
            } else {
                line.push_back(Arc::clone(popper))
            }
            self.count_of(popper.keyspace, key).fetch_add(1, Ordering::SeqCst);
        }
        self.awaited.fetch_add(popper.keys.len(), Ordering::SeqCst);
    }

    fn remove(&self, popper: &Arc<Popper>) {
        let mut lines = self.lines.lock();
        if lines.of_clients.remove(&popper.client.id()).is_none() {
            return;
        }
        let hands_over = popper.consumer.is_some() && {
            let state = popper.state.lock();
            state.keeps_timer || state.is_woken
        };
        for key in &popper.keys {
            let place = (popper.keyspace, key.clone());
            lines.leave(popper, &place);
            if hands_over
                && let Some(next) =
                    lines.line_of(popper, &place).and_then(|line| line.iter().find(|next| next.is_waiting()))
            {
                next.change(|state| (state.is_woken, state.keeps_timer) = (true, true));
            }
            self.count_of(popper.keyspace, key).fetch_sub(1, Ordering::SeqCst);
        }
        self.awaited.fetch_sub(popper.keys.len(), Ordering::SeqCst);
    }
}

/// A waiter's reply, held until the operation that produced it is durable. If it is dropped
/// earlier, the waiter is queued again.
pub struct Handover {
    poppers: Arc<Poppers>,
    popper: Arc<Popper>,
}

impl Handover {
    /// Delivers the reply. The operation must be durable.
    pub fn give(&self) {
        self.popper.change(|state| {
            if let Stage::Served(_) = state.stage
                && let Stage::Served(answer) = std::mem::replace(&mut state.stage, Stage::Left)
            {
                state.stage = Stage::Over(Waited::Answer(answer));
            }
        });
    }
}

impl Drop for Handover {
    fn drop(&mut self) {
        let mut state = self.popper.state.lock();
        if !matches!(state.stage, Stage::Served(_)) {
            return;
        }
        state.stage = Stage::Waiting;
        drop(state);
        self.poppers.add(&self.popper, true);
        self.popper.wake();
    }
}

impl fmt::Debug for Handover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServedReply").field("client", &self.popper.client.id()).finish_non_exhaustive()
    }
}

/// A handle to a waiter, for use inside its operations.
#[derive(Clone)]
pub struct Place {
    poppers: Arc<Poppers>,
    popper: Arc<Popper>,
}

impl Place {
    /// Enters the wait queues. Call it inside the operation that found nothing.
    pub fn join(&self, tx: &Tx<'_>) {
        self.poppers.add(&self.popper, false);
        self.popper.keys.iter().for_each(|key| self.popper.set_timer(tx, key));
    }

    /// Retries all of the waiter's keys, in an operation that holds their shards. Also serves the
    /// waiters behind it if elements remain.
    pub fn look(&self, tx: &mut Tx<'_>) -> Vec<Told> {
        let all: Vec<Told> = self.popper.keys.iter().map(|key| Told::grown(self.popper.keyspace, key)).collect();
        self.poppers.serve_all(tx, &mut Vec::new(), &all, Some(&self.popper))
    }
}

/// Owns a wait. Dropping it cancels the wait.
pub struct InLine {
    pub place: Place,
}

impl InLine {
    /// The outcome of the wait, if it has ended.
    pub fn take_end(&self) -> Option<Waited> {
        let mut state = self.place.popper.state.lock();
        match std::mem::replace(&mut state.stage, Stage::Left) {
            Stage::Over(waited) => Some(waited),
            stage => {
                state.stage = stage;
                None
            }
        }
    }

    /// Whether the waiter must retry. Clears the condition, so call it before the retry.
    pub fn take_wake(&self, now_ms: u64) -> bool {
        let mut state = self.place.popper.state.lock();
        let is_over = state.ends_ms.is_some_and(|at_ms| at_ms <= now_ms);
        if is_over {
            state.ends_ms = None;
        }
        std::mem::take(&mut state.is_woken) | is_over
    }

    /// Returns a future that completes at the next state change, and the wall-clock time by which
    /// the waiter must retry.
    pub fn sleep(&self) -> (Pending<()>, Option<u64>) {
        let mut state = self.place.popper.state.lock();
        if state.is_woken || matches!(state.stage, Stage::Over(_)) {
            return (Pending::ready(Ok(())), None);
        }
        let (completer, woken) = pending(None);
        state.sleeps = Some(completer);
        (woken, state.ends_ms)
    }

    /// Cancels the wait after a timeout. Returns false if an operation has already served it and
    /// will reply soon.
    pub fn give_up(&self) -> bool {
        let popper = &self.place.popper;
        let _take = popper.take.lock();
        let mut state = popper.state.lock();
        if !matches!(state.stage, Stage::Waiting) {
            return false;
        }
        state.stage = Stage::Left;
        let is_woken = state.is_woken;
        drop(state);
        self.place.poppers.remove(popper);
        if is_woken {
            self.pass_on();
        }
        true
    }

    /// Passes an unused wake-up on to the next waiter of each key.
    fn pass_on(&self) {
        let popper = &self.place.popper;
        for key in &popper.keys {
            if let Some(next) = self.place.poppers.first(popper.keyspace, key, |next| next.of == popper.of) {
                next.wake();
            }
        }
    }
}

impl Drop for InLine {
    fn drop(&mut self) {
        if !self.give_up() {
            self.place.popper.state.lock().stage = Stage::Left;
        }
    }
}
