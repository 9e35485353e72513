//! Connections that wait for an element of a list or a sorted set (BLPOP and its kin), or for an entry of a stream.
//!
//! Guards: what a step adds is given to those who wait for it in that same step, the first of the line first. So nobody sees it in between, and a
//! crash leaves both or neither. A waiter is answered once the step is durable; if the step fails, the waiter is in line again.
//! A consumer of a stream's group is also told when the stream or the group is gone, whatever removed it.
//! Does not: hold shards. A waiter that needs one which the step does not hold is woken, and looks in a step of its own.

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

/// Keys are told apart by so many counts. Two that share one cost each other a look, no more.
const COUNTS: usize = 1024;

/// Takes something of a key for a waiter, in the step that put it there.
pub type Take = Box<dyn FnMut(&mut Tx<'_>, &[u8]) -> Result<Popped, CommandError> + Send>;

/// Who waits.
pub trait Waiter: Send + Sync {
    fn id(&self) -> u64;
    /// It will not take an answer any more.
    fn is_killed(&self) -> bool;
}

/// What somebody waits for.
pub struct Wish {
    pub of: Type,
    pub keyspace: Keyspace,
    /// Any of these.
    pub keys: Vec<Box<[u8]>>,
    /// Keys that `take` uses, too.
    pub others: Vec<Box<[u8]>>,
    /// A consumer is also served when a key is gone, or holds something else.
    pub consumer: Option<Consumer>,
    pub take: Take,
}

/// How a wait ended.
#[derive(Debug)]
pub enum Waited {
    Answer(Answer),
    /// Somebody else ended it as if its time were over.
    TimedOut,
}

enum Stage {
    /// Not in line, or in line.
    Waiting,
    /// By a step that is not durable yet.
    Served(Answer),
    Over(Waited),
    /// Nobody wants the answer any more.
    Left,
}

struct State {
    stage: Stage,
    /// It is to look in a step of its own.
    is_woken: bool,
    /// When a consumer has to look again: one of its keys expires, or has an entry to claim.
    ends_ms: Option<u64>,
    /// The consumers behind it rely on its timer. When it leaves, the next one looks, and sets its own.
    keeps_timer: bool,
    sleeps: Option<Completer<()>>,
}

struct Popper {
    of: Kind,
    keyspace: Keyspace,
    keys: Vec<Box<[u8]>>,
    others: Vec<Box<[u8]>>,
    consumer: Option<Consumer>,
    /// Its number in the order of arrival.
    ticket: u64,
    client: Arc<dyn Waiter>,
    /// Held by whoever serves it or takes it out of the line, so that it gets one thing. Taken before all other locks here.
    take: Mutex<Take>,
    state: Mutex<State>,
}

impl Popper {
    fn is_waiting(&self) -> bool {
        matches!(self.state.lock().stage, Stage::Waiting) && !self.client.is_killed()
    }

    /// Have it look for itself.
    fn wake(&self) {
        self.change(|state| state.is_woken = true);
    }

    /// Change its state, and have its connection look at that.
    fn change(&self, f: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        f(&mut state);
        let sleeps = state.sleeps.take();
        drop(state);
        if let Some(sleeps) = sleeps {
            sleeps.complete(Ok(()));
        }
    }

    /// Have a consumer look again when `key` expires, or has an entry to claim.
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
/// What the consumers of one line have in common: their group and their `claim_ms`.
type GroupLine = (Box<[u8]>, Option<u64>);

#[derive(Default)]
struct Lines {
    /// All waiters but consumers.
    of_keys: HashMap<Key, Line>,
    of_groups: HashMap<Key, BTreeMap<GroupLine, Line>>,
    of_clients: HashMap<u64, Arc<Popper>>,
}

impl Lines {
    /// The line in which `popper` waits for a key.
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
    /// Places in all lines.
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

/// What became of one waiter that a step looked at.
enum Served {
    Yes,
    /// There is nothing for it.
    No,
    /// It has been served by another step, or goes.
    Gone,
    /// It looks for itself, and others after it.
    Later,
}

impl Poppers {
    /// Whether anybody waits for anything. Asked in a step: who comes later looks for itself after that step.
    pub fn are_waiting(&self) -> bool {
        self.awaited.load(Ordering::SeqCst) > 0
    }

    /// Whether somebody may wait for this key.
    pub fn is_awaited(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        self.are_waiting() && self.count_of(keyspace, key).load(Ordering::SeqCst) > 0
    }

    fn count_of(&self, keyspace: Keyspace, key: &[u8]) -> &AtomicU32 {
        &self.counts[self.hasher.hash_one((keyspace.0, key)) as usize % COUNTS]
    }

    /// Keys that those who wait for these use beside them: a step that holds their shards, too, can serve everybody.
    pub fn others(&self, keyspace: Keyspace, keys: &[&[u8]]) -> Vec<Box<[u8]>> {
        self.others_of(keys.iter().map(|key| (keyspace, *key)))
    }

    pub fn others_of<'k>(&self, keys: impl Iterator<Item = (Keyspace, &'k [u8])>) -> Vec<Box<[u8]>> {
        let mut others = Vec::new();
        let mut next: Vec<Key> = keys
            .filter(|(keyspace, key)| self.is_awaited(*keyspace, key))
            .map(|(keyspace, key)| (keyspace, Box::from(key)))
            .collect();
        // What is moved on may be awaited there, again by somebody who moves it.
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

    /// Serve those who wait for what a step has written since `seen`, or for the keys that it names as grown, in their order.
    /// Gives what is to be told of that, among it the answers.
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
        // An entry is there for every reader.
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

    /// Serves a key's consumers in the order of their arrival. A line is done once its first consumer finds nothing.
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

    /// The first in line that is like this.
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
        // One that moves something writes twice, and may fail in between.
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
                // Whoever wrote the element is not to blame: the waiter meets the error in its own step, which may hold more shards.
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

    /// Have those who wait for a key as a group's consumers look for themselves: something changed it, and not in a step that serves them.
    pub fn look_at(&self, keyspace: Keyspace, key: &[u8]) {
        if self.is_awaited(keyspace, key) {
            let lines = self.lines.lock();
            let groups = lines.of_groups.get(&(keyspace, Box::from(key)));
            groups.into_iter().flat_map(BTreeMap::values).flatten().for_each(|popper| popper.wake());
        }
    }

    /// As [`Poppers::look_at`], for all keys.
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

    /// End a client's wait. False: it does not wait, or has been served.
    pub fn unblock(&self, client: u64, how: Waited) -> bool {
        let Some(popper) = self.lines.lock().of_clients.get(&client).cloned() else { return false };
        let take = popper.take.lock();
        // Also one that takes no answer any more, because its permission was revoked.
        let waits = matches!(popper.state.lock().stage, Stage::Waiting);
        if waits {
            self.remove(&popper);
            popper.change(|state| state.stage = Stage::Over(how));
        }
        drop(take);
        waits
    }

    /// To wait for something. It is in no line yet.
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

/// An answer for a waiter, until the step that made it is durable. Dropped before, the waiter waits on.
pub struct Handover {
    poppers: Arc<Poppers>,
    popper: Arc<Popper>,
}

impl Handover {
    /// The step is durable.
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
        f.debug_struct("Handover").field("client", &self.popper.client.id()).finish_non_exhaustive()
    }
}

/// A waiter, as its steps know it.
#[derive(Clone)]
pub struct Place {
    poppers: Arc<Poppers>,
    popper: Arc<Popper>,
}

impl Place {
    /// Come into line, in the step that found nothing.
    pub fn join(&self, tx: &Tx<'_>) {
        self.poppers.add(&self.popper, false);
        self.popper.keys.iter().for_each(|key| self.popper.set_timer(tx, key));
    }

    /// Look at all its keys, in a step that holds their shards. Those behind it in line are served, too, if there is more.
    pub fn look(&self, tx: &mut Tx<'_>) -> Vec<Told> {
        let all: Vec<Told> = self.popper.keys.iter().map(|key| Told::grown(self.popper.keyspace, key)).collect();
        self.poppers.serve_all(tx, &mut Vec::new(), &all, Some(&self.popper))
    }
}

/// Somebody who waits, until this is dropped.
pub struct InLine {
    pub place: Place,
}

impl InLine {
    /// How it ended, if it has.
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

    /// Whether it is to look for itself; asked before it does.
    pub fn take_wake(&self, now_ms: u64) -> bool {
        let mut state = self.place.popper.state.lock();
        let is_over = state.ends_ms.is_some_and(|at_ms| at_ms <= now_ms);
        if is_over {
            state.ends_ms = None;
        }
        std::mem::take(&mut state.is_woken) | is_over
    }

    /// Answered when its state changes from here on; with the time, by the wall clock, when it has to look for itself at the latest.
    pub fn sleep(&self) -> (Pending<()>, Option<u64>) {
        let mut state = self.place.popper.state.lock();
        if state.is_woken || matches!(state.stage, Stage::Over(_)) {
            return (Pending::ready(Ok(())), None);
        }
        let (completer, woken) = pending(None);
        state.sleeps = Some(completer);
        (woken, state.ends_ms)
    }

    /// Its time is over. False: a step has served it, and will answer soon.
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

    /// Others may wait for what it did not look for.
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
