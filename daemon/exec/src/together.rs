//! The batcher: merges the commands of a thread's connections into few engine operations. It
//! batches MSETs, and pipelined single-key commands.
//!
//! Guards: a connection's commands keep their order in the engine, across all shards. No client
//! sees a later one first, and no crash keeps it without the earlier ones
//! (docs/internals/life-of-a-request.md). An unbatched command submits the pending batches first.
//! A batch changes each string at most once, so that a watcher sees every change. For a collection,
//! watchers only learn that it changed. Each command remains atomic.
//!
//! A multi-shard operation holds all its shards, so a few long ones cost less than many short ones:
//! no other thread waits for the shards in between, and their data stays in one CPU's cache.
//! Commands on the same single shard are batched together, and take one log record and one position
//! in the queue for the disk.
//!
//! If replies wait for the disk, a connection's commands on several shards become one operation
//! over all those shards. Otherwise they become a sequence of single-shard batches, each visible
//! before the next starts, which needs no disk write.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::hash::BuildHasher;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};

use corering_engine::runtime::{Executor, TaskClass};
use corering_engine::{
    Client, Durability, Error, Expiry, KEY_LEN_MAX, Keys, Keyspace, Kind, Pending, ShardId, Tx, VALUE_LEN_MAX,
    WriteBatch, WriteOptions,
};
use hashbrown::{DefaultHashBuilder, HashTable};

use super::cell::Answer;
use super::hub::Hub;
use super::lookups::Lookups;
use super::room::Room;
use super::shard_set::ShardSet;
use super::steps::{Done, Step, Told};

/// Maximum bytes of keys and values in one batch. It fits into a journal record together with other
/// shards' writes.
pub const BYTES_MAX: usize = 64 << 10;

/// Maximum number of key tables kept for reuse.
const SPARE_MAX: usize = 32;

/// An MSET with more keys than this leaves the detection of duplicate keys to the engine.
const COMPARED_MAX: usize = 16;

/// The keys and values of one MSET.
pub trait Pairs<'a>: Iterator<Item = (&'a [u8], &'a [u8])> + Clone {}

impl<'a, P: Iterator<Item = (&'a [u8], &'a [u8])> + Clone> Pairs<'a> for P {}

/// State shared by the connections of one thread, including their batches that have not been
/// submitted yet.
pub struct Together {
    hub: Arc<Hub>,
    client: Client,
    executor: Rc<dyn Executor>,
    /// Limits the in-flight writes of all connections of this thread.
    pub room: Room,
    pub lookups: Arc<Lookups>,
    /// Number of connections on this thread.
    connections: Cell<usize>,
    /// Pending batches, in submission order.
    gathered: RefCell<Vec<Gathered>>,
    /// The last submitted batch, if it could be overtaken, for example because a shard had no
    /// capacity for it.
    overtakable: RefCell<Option<Rc<Fate>>>,
    hasher: DefaultHashBuilder,
    /// Reusable key tables for later batches.
    spare_keys: RefCell<Vec<HashTable<Known>>>,
    /// Reusable buffer for the keys of the next command.
    own_keys: Cell<Vec<Known>>,
    /// Number of strings and bytes that the last batch set. Used to size the next one.
    last_set: Cell<(usize, usize)>,
}

impl Together {
    pub fn new(hub: Arc<Hub>, client: Client, executor: Rc<dyn Executor>, lookups: Arc<Lookups>) -> Together {
        let room = Room::new(hub.settings().inbox_len, client.shard_count());
        Together {
            hub,
            client,
            executor,
            room,
            lookups,
            connections: Cell::new(0),
            gathered: RefCell::default(),
            overtakable: RefCell::default(),
            hasher: DefaultHashBuilder::default(),
            spare_keys: RefCell::default(),
            own_keys: Cell::default(),
            last_set: Cell::default(),
        }
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn set_connections(&self, count: usize) {
        self.connections.set(count);
    }

    /// Whether this thread has more than one connection.
    pub fn serves_several(&self) -> bool {
        self.connections.get() > 1
    }
}

/// A key in a batch.
#[derive(Clone, Copy)]
struct Known {
    hash: u64,
    /// Other commands with this flag may use the same key in the same batch.
    repeats: bool,
}

struct Gathered {
    place: Place,
    /// For a multi-shard batch: its own shards and those that it must be ordered behind.
    shards: ShardSet,
    /// Unconditional string writes.
    batch: WriteBatch,
    /// One of the MSETs may name a key twice.
    has_twins: bool,
    /// All other operations. Their keys are not in `puts`.
    steps: Vec<Step>,
    /// The key of one of the operations.
    key: Option<Box<[u8]>>,
    bytes: usize,
    /// The batch's key hashes. Two keys with the same hash are treated as equal.
    keys: HashTable<Known>,
    options: WriteOptions,
    told: Vec<Told>,
    fate: Rc<Fate>,
}

impl Gathered {
    /// Submits the batch. If keyspace notifications are on, its events get a position in the
    /// notification order.
    fn run(self, client: &Client, hub: Arc<Hub>, is_listened: bool) -> Pending<Vec<Answer>> {
        let Gathered { place, shards, mut batch, has_twins, mut steps, key, options, told, .. } = self;
        let is_over_one = place != Place::Several;
        if !is_listened && is_over_one && key.is_none() && !hub.poppers.are_waiting() {
            if !has_twins {
                batch.promise_distinct_keys();
            }
            let poppers = Arc::clone(&hub.poppers);
            return client.write_batch(batch, options).then(move |_| {
                // A client may have blocked since the check.
                poppers.look_at_all();
                Ok(Vec::new())
            });
        }
        let run = move |tx: &mut Tx<'_>| {
            tx.write_all(&batch, None)?;
            let mut seen = Vec::new();
            let mut news = hub.serve(tx, &mut seen, Vec::new(), is_listened);
            let mut answers = Vec::with_capacity(steps.len());
            for step in &mut steps {
                let (answer, told) = answer_of(step, tx);
                answers.push(answer);
                // Blocked clients are served from this operation's result before the next operation
                // sees it.
                hub.serve_next(tx, &mut seen, told, &mut news);
            }
            Ok((answers, news))
        };
        let done = match (place, key) {
            (Place::One(_), Some(key)) if !is_listened => client.run(&key, options, run),
            (Place::One(shard), _) => client.run_over(Keys::On(&[shard]), Vec::new(), options, run),
            (Place::Several, _) => client.run_over(Keys::On(&shards.to_vec()), Vec::new(), options, run),
        };
        done.then(|(answers, mut news)| {
            let mut told = told;
            news.begin_with(&mut told);
            news.tell();
            Ok(answers)
        })
    }

    /// Whether the batch can take one more command.
    #[inline(always)]
    fn takes(&self, own: &Own<'_>, options: WriteOptions) -> bool {
        let is_in_the_way = |key: &Known| {
            self.keys.find(key.hash, |known| known.hash == key.hash && !(known.repeats && key.repeats)).is_some()
        };
        self.bytes + own.bytes <= BYTES_MAX && self.options == options && !own.keys.iter().any(is_in_the_way)
    }

    /// Makes this a multi-shard batch that also spans `placement` and `shards`.
    fn spread(&mut self, place: Place, shards: &ShardSet) {
        self.place.add_to(&mut self.shards);
        place.add_to(&mut self.shards);
        self.shards.add(shards);
        self.place = Place::Several;
    }
}

/// A command that is being added to a batch.
struct Own<'k> {
    place: Place,
    /// The shards of its keys, if there are several.
    shards: ShardSet,
    keys: &'k [Known],
    bytes: usize,
}

/// Whether a write with these options is visible and acknowledged only once it is on disk.
fn waits_for_disk(options: WriteOptions) -> bool {
    matches!(options.durability, None | Some(Durability::Sync))
}

/// A connection's earlier commands that are still unacknowledged.
#[derive(Clone, Copy)]
pub struct Before<'a> {
    /// The shards on which they may not be visible yet.
    pub shards: Option<&'a ShardSet>,
    /// The last of them, if it was batched.
    pub joined: Option<&'a Joined>,
}

/// The shards that the keys of a batch may be on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Place {
    One(ShardId),
    Several,
}

impl Place {
    fn add_to(self, shards: &mut ShardSet) {
        if let Place::One(shard) = self {
            shards.insert(shard);
        }
    }

    /// Whether a command that is queued only at this placement could become visible before the
    /// in-flight writes on `shards`.
    fn is_behind_others(self, shards: &ShardSet) -> bool {
        match self {
            Place::One(shard) => shards.has_others(shard),
            Place::Several => true,
        }
    }

    /// The shard of `key`, which must belong to this placement.
    pub fn shard_of(self, key: &[u8], client: &Client) -> ShardId {
        match self {
            Place::One(shard) => shard,
            Place::Several => client.shard_of(key),
        }
    }
}

/// The outcome of a batch, shared by its commands.
#[derive(Default)]
pub struct Fate {
    /// The responses of the batch's operations, once it has finished.
    ended: RefCell<Option<Result<Vec<Answer>, Error>>>,
    waiting: RefCell<Vec<Waker>>,
}

/// A command's claim on the outcome of its batch. `op_index` is `None` for a command that only sets
/// strings.
pub struct Joined {
    fate: Rc<Fate>,
    step: Option<usize>,
    /// The placement of the command's own keys.
    pub place: Place,
    /// The command did not fit into a pending batch, which must run before it.
    pub cuts: bool,
}

impl Joined {
    /// Whether the command only sets strings and has succeeded.
    #[inline]
    pub fn is_stored(&self) -> bool {
        self.step.is_none() && matches!(*self.fate.ended.borrow(), Some(Ok(_)))
    }

    /// The operation's response, if it has finished without an error.
    pub fn now(&self) -> Option<Answer> {
        let mut ended = self.fate.ended.borrow_mut();
        let answer = ended.as_mut()?.as_mut().ok()?.get_mut(self.step?)?;
        (!matches!(answer, Answer::Failed(_))).then(|| take(answer))
    }

    pub async fn answer(self) -> Result<Answer, Error> {
        self.fate.ended().await?;
        let mut ended = self.fate.ended.borrow_mut();
        let answer = match (&mut *ended, self.step) {
            (Some(Ok(answers)), Some(step)) => answers.get_mut(step),
            _ => None,
        };
        Ok(answer.map_or(Answer::Ok, take))
    }
}

/// Each response is taken only once.
fn take(answer: &mut Answer) -> Answer {
    std::mem::replace(answer, Answer::Null)
}

impl Fate {
    fn has_ended(&self) -> bool {
        self.ended.borrow().is_some()
    }

    async fn ended(&self) -> Result<(), Error> {
        poll_fn(|context| match &*self.ended.borrow() {
            Some(result) => Poll::Ready(result.as_ref().map(drop).map_err(Error::clone)),
            None => {
                self.waiting.borrow_mut().push(context.waker().clone());
                Poll::Pending
            }
        })
        .await
    }

    fn end(&self, result: Result<Vec<Answer>, Error>) {
        *self.ended.borrow_mut() = Some(result);
        self.waiting.take().into_iter().for_each(Waker::wake);
    }
}

/// Decides whether batching pays off for a connection.
#[derive(Default)]
pub struct Company {
    /// Number of commands batched since the last batch boundary.
    in_a_row: u32,
    /// Number of further commands to run unbatched.
    alone: Cell<u32>,
}

impl Company {
    /// Fewer commands than this are cheaper to run one by one.
    const FEW: u32 = 4;
    /// Number of unbatched commands before batching is tried again.
    const ALONE: u32 = 256;

    /// Whether to batch a command. Call it once for each eligible command.
    pub fn pays(&self) -> bool {
        let alone = self.alone.get();
        self.alone.set(alone.saturating_sub(1));
        alone == 0
    }

    pub fn joined(&mut self, cuts: bool) {
        if cuts {
            self.parted();
        }
        self.in_a_row += 1;
    }

    /// Records a batch boundary: the batched commands must run now.
    pub fn parted(&mut self) {
        if (1..Company::FEW).contains(&std::mem::take(&mut self.in_a_row)) {
            self.alone.set(Company::ALONE);
        }
    }
}

/// Runs one operation of a batch. A failed operation has changed nothing and does not affect the
/// others.
fn answer_of(step: &mut Step, tx: &mut Tx<'_>) -> Done {
    step(tx).unwrap_or_else(|error| (Answer::Failed(error.into()), Vec::new()))
}

/// The size in bytes of an MSET, if it can be batched: it is small, and no key or value is too
/// large.
pub fn may_join<'a>(pairs: impl Pairs<'a>) -> Option<usize> {
    let mut bytes = 0;
    for (key, value) in pairs {
        bytes += key.len() + value.len();
        if bytes > BYTES_MAX || key.len() > KEY_LEN_MAX || value.len() > VALUE_LEN_MAX {
            return None;
        }
    }
    Some(bytes)
}

impl Together {
    /// Adds string writes to a pending batch. Also returns the bytes of their keys and values.
    pub fn join_set<'a>(
        self: &Rc<Self>,
        keyspace: Keyspace,
        pairs: impl Pairs<'a>,
        before: Before<'_>,
        expiry: Expiry,
        options: WriteOptions,
        told: impl Iterator<Item = Told>,
    ) -> (Joined, usize) {
        let (mut keys, mut bytes, mut place, mut shards) = (self.own_keys.take(), 0, None, ShardSet::default());
        keys.clear();
        for (key, value) in pairs.clone() {
            keys.push(Known { hash: self.hasher.hash_one((keyspace.0, key)), repeats: false });
            bytes += key.len() + value.len();
            let shard = self.client.shard_of(key);
            place = Some(match place {
                None => Place::One(shard),
                Some(Place::One(first)) if first == shard => Place::One(shard),
                Some(before) => {
                    before.add_to(&mut shards);
                    shards.insert(shard);
                    Place::Several
                }
            });
        }
        let is_twin = |at: usize| keys[..at].iter().any(|before| before.hash == keys[at].hash);
        let has_twins = keys.len() > COMPARED_MAX || (1..keys.len()).any(is_twin);
        let own = Own { place: place.unwrap_or(Place::One(ShardId::default())), shards, keys: &keys, bytes };
        let joined = self.join(own, before, options, |gathered| {
            for (key, value) in pairs {
                gathered.batch.put_full(keyspace, key, value, Kind::BYTES, expiry);
            }
            gathered.has_twins |= has_twins;
            gathered.told.extend(told);
            None
        });
        self.own_keys.set(keys);
        (joined, bytes)
    }

    /// Adds a single-key operation that writes at most `bytes` to a pending batch. With
    /// `shares_key`, the batch may hold other such operations on the same key.
    pub fn join_step(
        self: &Rc<Self>,
        (keyspace, key): (Keyspace, &[u8]),
        bytes: usize,
        repeats: bool,
        before: Before<'_>,
        options: WriteOptions,
        step: Step,
    ) -> Joined {
        let hash = self.hasher.hash_one((keyspace.0, key));
        let place = Place::One(self.client.shard_of(key));
        let keys = &[Known { hash, repeats }];
        let own = Own { place, shards: ShardSet::default(), keys, bytes: key.len() + bytes };
        self.join(own, before, options, |gathered| {
            gathered.key.get_or_insert_with(|| key.into());
            gathered.steps.push(step);
            Some(gathered.steps.len() - 1)
        })
    }

    fn join(
        self: &Rc<Self>,
        own: Own<'_>,
        before: Before<'_>,
        options: WriteOptions,
        add: impl FnOnce(&mut Gathered) -> Option<usize>,
    ) -> Joined {
        let (found, cuts) = if waits_for_disk(options) {
            self.room_in_one_step(&own, before, options)
        } else {
            self.room_in_row(&own, before, options)
        };
        let mut all = self.gathered.borrow_mut();
        let at = found.unwrap_or_else(|| {
            let (writes, bytes) = self.last_set.get();
            all.push(Gathered {
                place: own.place,
                shards: ShardSet::default(),
                batch: WriteBatch::with_capacity(writes, bytes),
                has_twins: false,
                steps: Vec::new(),
                key: None,
                bytes: 0,
                keys: self.spare_keys.borrow_mut().pop().unwrap_or_default(),
                options,
                told: Vec::new(),
                fate: Rc::default(),
            });
            all.len() - 1
        });
        let gathered = &mut all[at];
        if gathered.place != own.place || own.place == Place::Several {
            gathered.spread(own.place, &own.shards);
        }
        if let Some(shards) = before.shards
            && waits_for_disk(options)
            && own.place.is_behind_others(shards)
        {
            gathered.spread(own.place, shards);
        }
        for &key in own.keys {
            // A shared key is inserted only once.
            if !key.repeats || gathered.keys.find(key.hash, |known| known.hash == key.hash).is_none() {
                gathered.keys.insert_unique(key.hash, key, |known| known.hash);
            }
        }
        gathered.bytes += own.bytes;
        Joined { step: add(gathered), fate: Rc::clone(&gathered.fate), place: own.place, cuts }
    }

    /// Finds a batch when replies wait for the disk. Returns the pending batch that can take the
    /// command without overtaking its connection's in-flight writes, and whether all pending
    /// batches had to be submitted first. The pending batches are either all single-shard, or one
    /// multi-shard batch.
    fn room_in_one_step(
        self: &Rc<Self>,
        own: &Own<'_>,
        before: Before<'_>,
        options: WriteOptions,
    ) -> (Option<usize>, bool) {
        let all = self.gathered.borrow();
        let spreads = before.shards.is_some_and(|shards| own.place.is_behind_others(shards));
        let is_over_several = spreads || all.iter().any(|gathered| gathered.place == Place::Several);
        let place = if is_over_several { Place::Several } else { own.place };
        let found = match place {
            Place::One(_) => all.iter().position(|gathered| gathered.place == place),
            // The only pending batch becomes a multi-shard batch.
            Place::Several => (all.len() == 1).then_some(0),
        };
        let has_room = found.is_some_and(|at| all[at].takes(own, options));
        let cuts = match place {
            Place::One(_) => found.is_some() && !has_room,
            Place::Several => !all.is_empty() && !has_room,
        };
        drop(all);
        if cuts {
            self.run_together();
        }
        (found.filter(|_| has_room), cuts)
    }

    /// Finds a batch when replies do not wait for the disk: the first in the sequence that accepts
    /// the command, starting at the batch with its connection's last command. Also returns whether
    /// a batch with the right placement existed but could not accept it.
    #[inline(always)]
    fn room_in_row(&self, own: &Own<'_>, before: Before<'_>, options: WriteOptions) -> (Option<usize>, bool) {
        let all = self.gathered.borrow();
        let has_last = |gathered: &Gathered| before.joined.is_some_and(|last| Rc::ptr_eq(&last.fate, &gathered.fate));
        let from = all.iter().rposition(has_last).unwrap_or(0);
        let mut has_alike = false;
        for (at, gathered) in all.iter().enumerate().skip(from).filter(|(_, gathered)| gathered.place == own.place) {
            if gathered.takes(own, options) {
                return (Some(at), false);
            }
            has_alike = true;
        }
        (None, has_alike)
    }

    /// Whether any batch has not been submitted yet.
    pub fn has_gathered(&self) -> bool {
        !self.gathered.borrow().is_empty()
    }

    /// Whether a command submitted now could overtake a submitted batch.
    pub fn could_be_overtaken(&self) -> bool {
        self.overtakable.borrow().as_ref().is_some_and(|last| !last.has_ended())
    }

    /// Submits all pending batches.
    pub fn run_together(self: &Rc<Self>) {
        self.gathered.take().into_iter().for_each(|gathered| self.run_gathered(gathered));
    }

    fn run_gathered(self: &Rc<Self>, mut gathered: Gathered) {
        let (fate, mut keys) = (Rc::clone(&gathered.fate), std::mem::take(&mut gathered.keys));
        keys.clear();
        let mut spare = self.spare_keys.borrow_mut();
        if spare.len() < SPARE_MAX {
            spare.push(keys);
        }
        drop(spare);
        let writes = gathered.batch.len();
        self.last_set.set((writes, if writes == 0 { 0 } else { gathered.bytes }));
        let before = self.overtakable.borrow().clone().filter(|before| !before.has_ended());
        let is_listened = self.hub.settings().notify_keyspace_events.tells();
        let hub = Arc::clone(&self.hub);
        let (waits, place) = (waits_for_disk(gathered.options), gathered.place);
        let ask = move |client: &Client| {
            let answer = gathered.run(client, hub, is_listened);
            if let Place::One(shard) = place
                && !waits
                && !answer.is_ready()
            {
                // Another thread held the shard. Run its inbox here, or the later batches would
                // wait for a wake-up.
                client.run_waiting(shard);
            }
            answer
        };
        let asked = match before {
            None => match ask(&self.client).now() {
                Ok(done) => return fate.end(done),
                Err(answer) => Ok(answer),
            },
            Some(before) => Err((before, ask)),
        };
        // In a sequence, each batch is visible before the next starts.
        if !waits || !asked.as_ref().is_ok_and(Pending::has_place) {
            self.overtakable.replace(Some(Rc::clone(&fate)));
        }
        let server = Rc::clone(self);
        let end = async move {
            let answer = match asked {
                Ok(answer) => answer,
                Err((before, ask)) => {
                    // Only the completion matters here, not the result.
                    let _ = before.ended().await;
                    ask(&server.client)
                }
            };
            fate.end(answer.await);
        };
        self.executor.spawn(TaskClass::Foreground, Box::pin(end));
    }
}
