//! What a thread's connections ask for together, as few steps of the engine: MSETs, and in pipelines commands on one key.
//!
//! Guards: what a connection asks for behind its own comes behind it in the engine, too, on whatever shards: nobody sees it earlier, and no crash
//! keeps it without that (docs/internals/life-of-a-request.md). Whatever does not join them has them run first.
//! No string is changed by two of them in one step, so that who watches it hears of each change; of a collection it is only said that it changed.
//! Each is still all or nothing.
//!
//! A step over several shards holds all of them, so that few long ones cost less than many short ones: nobody else waits for the shards in
//! between, and what they have in memory stays with one processor. What lies in one shard goes there with its like: one record, one place in
//! the line of those who wait for the disk.
//!
//! Where answers wait for the disk, what a connection asks of several shards is one step over all of them. Where they do not, it is a row of steps,
//! each on one shard and seen before the next begins: so it costs no write of the disk.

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

/// Of keys and values in one step: what a record of the journal takes with what others have for it.
pub const BYTES_MAX: usize = 64 << 10;

/// Tables of keys that are kept for the next steps.
const SPARE_MAX: usize = 32;

/// Of an MSET with more keys the engine finds those that it names twice.
const COMPARED_MAX: usize = 16;

/// What one MSET sets.
pub trait Pairs<'a>: Iterator<Item = (&'a [u8], &'a [u8])> + Clone {}

impl<'a, P: Iterator<Item = (&'a [u8], &'a [u8])> + Clone> Pairs<'a> for P {}

/// What the connections of one thread have in common: among it, what they asked for and has not been run yet.
pub struct Together {
    hub: Arc<Hub>,
    client: Client,
    executor: Rc<dyn Executor>,
    /// For writes of all connections of this thread.
    pub room: Room,
    pub lookups: Arc<Lookups>,
    /// How many connections there are.
    connections: Cell<usize>,
    /// In the order in which they are run.
    gathered: RefCell<Vec<Gathered>>,
    /// Those run last, if they found no room and could be overtaken.
    overtakable: RefCell<Option<Rc<Fate>>>,
    hasher: DefaultHashBuilder,
    /// Room for the keys of the next ones.
    spare_keys: RefCell<Vec<HashTable<Known>>>,
    /// Room for the keys of the one that joins next.
    own_keys: Cell<Vec<Known>>,
    /// How many strings the last ones set, and their bytes: the next will be like them.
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

/// A key that takes part.
#[derive(Clone, Copy)]
struct Known {
    hash: u64,
    /// Others of its like may follow in the same step.
    repeats: bool,
}

struct Gathered {
    place: Place,
    /// Those that it comes behind on, its own among them, if they are several.
    shards: ShardSet,
    /// Strings that are set, whatever their keys held.
    batch: WriteBatch,
    /// One MSET among them may name a key twice.
    has_twins: bool,
    /// Whatever else is done, on keys that are not among those.
    steps: Vec<Step>,
    /// One of the steps' keys.
    key: Option<Box<[u8]>>,
    bytes: usize,
    /// Of its keys. Two with one hash are taken for the same.
    keys: HashTable<Known>,
    options: WriteOptions,
    told: Vec<Told>,
    fate: Rc<Fate>,
}

impl Gathered {
    /// Run it; where somebody listens, its events have their place among all.
    fn run(self, client: &Client, hub: Arc<Hub>, is_listened: bool) -> Pending<Vec<Answer>> {
        let Gathered { place, shards, mut batch, has_twins, mut steps, key, options, told, .. } = self;
        let is_over_one = place != Place::Several;
        if !is_listened && is_over_one && key.is_none() && !hub.poppers.are_waiting() {
            if !has_twins {
                batch.promise_distinct_keys();
            }
            let poppers = Arc::clone(&hub.poppers);
            return client.write_batch(batch, options).then(move |_| {
                // Somebody may wait since we asked.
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
                // Whoever waits gets what this one leaves, before the next one sees it.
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

    /// Whether one more can be run with it.
    #[inline(always)]
    fn takes(&self, own: &Own<'_>, options: WriteOptions) -> bool {
        let is_in_the_way = |key: &Known| {
            self.keys.find(key.hash, |known| known.hash == key.hash && !(known.repeats && key.repeats)).is_some()
        };
        self.bytes + own.bytes <= BYTES_MAX && self.options == options && !own.keys.iter().any(is_in_the_way)
    }

    /// Have it be over its own place, another and more shards.
    fn spread(&mut self, place: Place, shards: &ShardSet) {
        self.place.add_to(&mut self.shards);
        place.add_to(&mut self.shards);
        self.shards.add(shards);
        self.place = Place::Several;
    }
}

/// One that joins others.
struct Own<'k> {
    place: Place,
    /// Where its keys lie, if that is on several.
    shards: ShardSet,
    keys: &'k [Known],
    bytes: usize,
}

/// Whether what is written so is seen and answered only when the disk has it.
fn waits_for_disk(options: WriteOptions) -> bool {
    matches!(options.durability, None | Some(Durability::Sync))
}

/// What a connection asked for before, and has no answer to.
#[derive(Clone, Copy)]
pub struct Before<'a> {
    /// Where it may not be seen yet.
    pub shards: Option<&'a ShardSet>,
    /// The last of it, if that joined others.
    pub joined: Option<&'a Joined>,
}

/// Where the keys of a step may lie.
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

    /// Whether what is under way on `shards` could be seen after it, if it stood in line at this place alone.
    fn is_behind_others(self, shards: &ShardSet) -> bool {
        match self {
            Place::One(shard) => shards.has_others(shard),
            Place::Several => true,
        }
    }

    /// Where one of these keys lies.
    pub fn shard_of(self, key: &[u8], client: &Client) -> ShardId {
        match self {
            Place::One(shard) => shard,
            Place::Several => client.shard_of(key),
        }
    }
}

/// What becomes of those that run as one step.
#[derive(Default)]
pub struct Fate {
    /// The answers of the steps among them.
    ended: RefCell<Option<Result<Vec<Answer>, Error>>>,
    waiting: RefCell<Vec<Waker>>,
}

/// One of those, and which step it is; `None`: it sets strings.
pub struct Joined {
    fate: Rc<Fate>,
    step: Option<usize>,
    /// Where its own keys lie.
    pub place: Place,
    /// What was there had to run before it.
    pub cuts: bool,
}

impl Joined {
    /// Whether it has set its strings.
    #[inline]
    pub fn is_stored(&self) -> bool {
        self.step.is_none() && matches!(*self.fate.ended.borrow(), Some(Ok(_)))
    }

    /// The answer of its step, if that has run and this is no error.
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

/// Each answer is asked for once.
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

/// Whether it pays for a connection to have its commands run together.
#[derive(Default)]
pub struct Company {
    /// Those that joined since something had to run before the next.
    in_a_row: u32,
    /// So many more run alone.
    alone: Cell<u32>,
}

impl Company {
    /// Fewer than these cost less one by one.
    const FEW: u32 = 4;
    /// Until it is tried again.
    const ALONE: u32 = 256;

    /// Asked once for each command that may.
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

    /// What joined has to run now.
    pub fn parted(&mut self) {
        if (1..Company::FEW).contains(&std::mem::take(&mut self.in_a_row)) {
            self.alone.set(Company::ALONE);
        }
    }
}

/// What a step says. One that fails has changed nothing, and is nothing to the others.
fn answer_of(step: &mut Step, tx: &mut Tx<'_>) -> Done {
    step(tx).unwrap_or_else(|error| (Answer::Failed(error.into()), Vec::new()))
}

/// The bytes of an MSET that can run with others: it is short, and nothing of it is refused.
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
    /// Set strings with others that come until somebody runs them. Gives the bytes of keys and values, too.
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

    /// Run a step on one key, to which it writes no more than `bytes`, with others; also with such that `repeats` is said of, on the same key.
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
            // One that repeats is there once.
            if !key.repeats || gathered.keys.find(key.hash, |known| known.hash == key.hash).is_none() {
                gathered.keys.insert_unique(key.hash, key, |known| known.hash);
            }
        }
        gathered.bytes += own.bytes;
        Joined { step: add(gathered), fate: Rc::clone(&gathered.fate), place: own.place, cuts }
    }

    /// Where answers wait for the disk: which of those that are there takes it, so that it does not come before what its connection has under
    /// way; and whether all that were there had to run first. Steps of one shard are there beside each other, or one over several alone.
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
            // The only one there becomes one over several.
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

    /// Where answers do not wait: the first in the row that takes it, from that on which has the last of its connection. Says whether there would have
    /// been one, but for what is in it.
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

    /// Whether some are there that nobody has run.
    pub fn has_gathered(&self) -> bool {
        !self.gathered.borrow().is_empty()
    }

    /// Whether what is asked for now might come before some that were run.
    pub fn could_be_overtaken(&self) -> bool {
        self.overtakable.borrow().as_ref().is_some_and(|last| !last.has_ended())
    }

    /// Run those that are there.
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
                // Somebody else had the shard. Those behind it would wait for a wake-up.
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
        // In a row, each is seen before the next begins.
        if !waits || !asked.as_ref().is_ok_and(Pending::has_place) {
            self.overtakable.replace(Some(Rc::clone(&fate)));
        }
        let server = Rc::clone(self);
        let end = async move {
            let answer = match asked {
                Ok(answer) => answer,
                Err((before, ask)) => {
                    // However it ended, it is over.
                    let _ = before.ended().await;
                    ask(&server.client)
                }
            };
            fate.end(answer.await);
        };
        self.executor.spawn(TaskClass::Foreground, Box::pin(end));
    }
}
