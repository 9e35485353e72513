//! The command executor: runs one client's key commands and queues their replies in command order.
//!
//! Guards: a read sees the same client's earlier writes on that shard, even unacknowledged ones,
//! because it is queued behind them. Other clients see a client's writes in command order, across
//! all shards, and no crash keeps a later write without an earlier one
//! (docs/internals/life-of-a-request.md).
//! Does not: wait. Work that must yield is returned to the connection's task, which continues it.

use std::rc::Rc;
use std::sync::Arc;

use corering_engine::{Durability, Error, Expiry, Guard, Keys, Pending, ShardId, Tx};
use corering_resp::{Reply, Request};

use super::asker::Asker;
use super::cell::Answer;
use super::errors::{CommandError, Outcome};
use super::events::Event;
use super::found::{Found, HASH};
use super::output::{Output, UNKNOWN_BYTES, Waiting};
use super::steps::{Step, Told};
use super::together::{BYTES_MAX, Company, Pairs, Place, Together, may_join};
use super::walk::Visit;
use super::work::{Entries, Kind, Read, Work, pairs, step_of};

/// Bytes charged for a collection update, on top of the request's size. This limits a batch to
/// about 300 updates, so that it does not hold its shard for long.
const COLLECTION_BYTES: usize = 160;
/// Number of keys to read between yields.
const READS_PER_TURN: usize = 128;
/// Number of collection entries to reply between yields.
pub const ENTRIES_PER_TURN: u64 = 512;

pub struct Desk {
    pub asker: Asker,
    pub output: Output,
    pub together: Rc<Together>,
    /// The client wants no reply to the current command.
    pub muted: bool,
    /// Scratch buffer for muted replies.
    pub void: Vec<u8>,
    /// While set, replies go here instead of to the client.
    captured: Option<Vec<u8>>,
    /// The current request follows others in a pipeline.
    pub pipelined: bool,
    pub company: Company,
}

/// How far the executor got with a command's work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ran {
    /// The work is done, or its reply is queued.
    Whole,
    /// The work must yield. The connection's task continues it.
    Begun,
}

/// How an operation is submitted and batched.
#[derive(Clone, Copy, Default)]
struct How {
    /// The request's size in bytes, if it is batched.
    joins: Option<usize>,
    repeats: bool,
    only_reads: bool,
    adds: bool,
}

impl Desk {
    pub fn new(asker: Asker, together: Rc<Together>) -> Desk {
        Desk {
            output: Output::new(asker.client.shard_count()),
            asker,
            together,
            muted: false,
            void: Vec::new(),
            captured: None,
            pipelined: false,
            company: Company::default(),
        }
    }

    /// Starts capturing replies instead of sending them.
    pub fn capture(&mut self) {
        self.captured = Some(Vec::new());
    }

    /// Stops capturing and returns the captured replies.
    pub fn take_captured(&mut self) -> Vec<u8> {
        self.captured.take().unwrap_or_default()
    }

    /// The writer for the next reply.
    pub fn reply(&mut self) -> Reply<'_> {
        let form = self.asker.form();
        Reply::new(self.split().1, form)
    }

    /// The command context, and the buffer for the next reply.
    fn split(&mut self) -> (&Asker, &mut Vec<u8>) {
        let buffer = if let Some(captured) = &mut self.captured {
            captured
        } else if self.muted {
            self.void.clear();
            &mut self.void
        } else {
            self.output.buffer()
        };
        (&self.asker, buffer)
    }

    /// The request's size in bytes, if its work should be batched with others of its pipeline or
    /// thread.
    #[inline(always)]
    pub fn joins(&self, work: &Work<'_>, request: Request<'_>, is_short: bool) -> Option<usize> {
        // With nothing in flight, a read is answered at once. Marked writes must stay
        // distinguishable from other clients' writes.
        let is_alone = self.output.is_settled() && work.only_reads() || self.asker.client.is_marked();
        if !work.guards.is_empty() || is_alone {
            return None;
        }
        match &work.kind {
            Kind::PutAll(request) => self.may_join(pairs(*request)),
            Kind::Said(_) | Kind::Guards => None,
            // Only an unbatched put detects whether its key is new.
            Kind::Put(..) if self.asker.settings.notify_keyspace_events.tells_new() => None,
            _ if is_short => self.may_join_pipeline(work.keys.only()?, work.repeats, request),
            _ => None,
        }
    }

    /// The size in bytes of a single-key command, if it should be batched with others of its
    /// pipeline. The command writes at most that many bytes plus a number. Collection updates are
    /// also batched across connections, because one operation writes each page only once.
    #[inline(always)]
    fn may_join_pipeline(&self, key: &[u8], repeats: bool, request: Request<'_>) -> Option<usize> {
        let has_company = self.pipelined || repeats && self.together.serves_several();
        if !has_company || !self.company.pays() {
            return None;
        }
        // A client blocked on the key may need another shard in the same operation.
        if self.is_awaited(key) && !self.asker.hub.poppers.others(self.asker.keyspace, &[key]).is_empty() {
            return None;
        }
        let bytes = request.extent();
        (bytes <= BYTES_MAX / 2).then_some(bytes)
    }

    /// The size in bytes of these pairs, if they can be batched and more writes are likely to
    /// follow.
    fn may_join<'a>(&self, pairs: impl Pairs<'a>) -> Option<usize> {
        // Only an unbatched put detects whether its key is new.
        let has_company = (self.pipelined || self.together.serves_several())
            && !self.asker.settings.notify_keyspace_events.tells_new();
        has_company.then(|| may_join(pairs)).flatten()
    }

    /// Runs or starts a command's work. The work is passed by reference, to avoid a move for each
    /// command.
    pub fn run(&mut self, work: &mut Work<'_>, joins: Option<usize>) -> Result<Ran, CommandError> {
        let key = work.keys.first();
        match &mut work.kind {
            Kind::Put(value, expiry) => {
                if joins.is_some() {
                    self.put_joined(std::iter::once((key, *value)), *expiry);
                    return Ok(Ran::Whole);
                }
                if work.guards.is_empty()
                    && let Some(shard) = self.own_shard(key)
                {
                    self.put_alone(shard, key, value, *expiry);
                    return Ok(Ran::Whole);
                }
            }
            Kind::PutAll(request) if joins.is_some() => {
                self.put_joined(pairs(*request), Expiry::NEVER);
                return Ok(Ran::Whole);
            }
            Kind::Delete if joins.is_none() && work.guards.is_empty() => {
                if let Some(shard) = self.own_shard(key) {
                    self.delete_alone(shard, key);
                    return Ok(Ran::Whole);
                }
            }
            Kind::Read(f) if self.reads_in_place(&work.guards, key) => {
                return self.read_here(key, *f).map(|()| Ran::Whole);
            }
            Kind::Look(f) if self.reads_in_place(&work.guards, key) => {
                return self.look_here(key, f).map(|()| Ran::Whole);
            }
            Kind::LookBy(request, f) if self.reads_in_place(&work.guards, key) => {
                return self.look_here(key, |found, reply| f(found, *request, reply)).map(|()| Ran::Whole);
            }
            Kind::Stretch(request, entries) => {
                if !self.reads_in_place(&work.guards, key) {
                    return Ok(Ran::Begun);
                }
                entries.are_many = !self.reply_short(key, *request, entries)?;
                return Ok(if entries.are_many { Ran::Begun } else { Ran::Whole });
            }
            Kind::Visit(visit) if work.keys.only().is_some() && self.reads_in_place(&work.guards, key) => {
                return self.visit_one(key, &mut **visit).map(|()| Ran::Whole);
            }
            Kind::Over(_) | Kind::Visit(_) | Kind::Walk(_) | Kind::Wait(_) | Kind::Flush(_) => return Ok(Ran::Begun),
            Kind::Said(answer) => {
                return match std::mem::replace(answer, Answer::Null) {
                    Answer::Failed(error) => Err(error),
                    answer => answer.write(&mut self.reply()).map(|()| Ran::Whole),
                };
            }
            Kind::Guards if !work.guards.is_empty() => {
                return Err(CommandError::fixed(
                    "ERR GUARD must precede a non-blocking command that writes keys, or be used between MULTI and EXEC",
                ));
            }
            _ => {}
        }
        self.run_step(work, joins);
        Ok(Ran::Whole)
    }

    /// Runs the work as an atomic operation over its keys.
    fn run_step(&mut self, work: &mut Work<'_>, joins: Option<usize>) {
        let only_reads = work.only_reads();
        let how = How { joins, repeats: work.repeats || only_reads, only_reads, adds: work.adds };
        let keys = &*work.keys.all();
        let bytes = match &work.kind {
            Kind::Step(_, bytes) => *bytes,
            Kind::PutAll(request) => pairs(*request).map(|(_, value)| value.len()).sum(),
            _ if only_reads => UNKNOWN_BYTES,
            _ => work.keys.first().len(),
        };
        let kind = std::mem::replace(&mut work.kind, Kind::Guards);
        let step = step_of(kind, keys, work.adds, &self.asker);
        self.submit(keys, bytes, how, std::mem::take(&mut work.guards), step);
    }

    /// Replies with a range of a collection if it is small, or could shrink during the reply.
    /// Otherwise writes nothing and returns false.
    pub fn reply_short(&mut self, key: &[u8], request: Request<'_>, entries: &Entries) -> Result<bool, CommandError> {
        let Entries { of, find, shape, .. } = *entries;
        self.look_here(key, |found, reply| {
            found.with(of, |collection| {
                let stretch = find(collection, request)?;
                // Fields that expire during the reply would be missing after its header has
                // announced their number.
                let may_shrink = of == HASH && collection.trees() > of.trees;
                if stretch.len() as u64 > ENTRIES_PER_TURN && !may_shrink {
                    return Ok(false);
                }
                (shape.head)(reply, stretch.len());
                shape.write(collection, &stretch, reply).map(|()| true)
            })
        })
    }

    /// Reads a key's value on the calling thread and lets `f` write the reply.
    fn read_here(&mut self, key: &[u8], f: Read) -> Outcome {
        let (asker, buffer) = self.split();
        let mut reply = Reply::new(buffer, asker.form());
        let (found, outcome) =
            asker.client.get_with(asker.keyspace, key, |found| (found.is_some(), f(found, &mut reply)))?;
        self.count_lookup(key, found);
        outcome
    }

    /// Reads a key and its collection on the calling thread and lets `f` write the reply.
    pub fn look_here<T>(
        &mut self,
        key: &[u8],
        mut f: impl FnMut(&Found<'_>, &mut Reply<'_>) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let (asker, buffer) = self.split();
        let (Asker { client, keyspace, .. }, form) = (asker, asker.form());
        let before = buffer.len();
        let (found, outcome) = client.look(key, |look| {
            let found = Found::of(look, *keyspace, key)?;
            Ok::<_, CommandError>((found.value.is_some(), f(&found, &mut Reply::new(buffer, form))))
        })??;
        if outcome.is_err() {
            buffer.truncate(before);
        }
        self.count_lookup(key, found);
        outcome
    }

    fn visit_one(&mut self, key: &[u8], visit: &mut dyn Visit) -> Outcome {
        self.look_here(key, |found, reply| {
            visit.begin(1, reply);
            visit.visit(found, reply);
            visit.end(reply);
            Ok(())
        })
    }

    /// Whether a read needs no lock guards and no ordering behind this client's writes.
    fn reads_in_place(&self, guards: &[Guard], key: &[u8]) -> bool {
        guards.is_empty() && !self.output.waits_on(|| self.asker.client.shard_of(key))
    }

    fn is_awaited(&self, key: &[u8]) -> bool {
        self.asker.hub.poppers.is_awaited(self.asker.keyspace, key)
    }

    /// The key's shard, if a write to the key needs no notification, unblocks no client and needs
    /// no other shard.
    fn own_shard(&self, key: &[u8]) -> Option<ShardId> {
        let shard = self.asker.client.shard_of(key);
        let is_alone = !self.asker.tells() && !self.is_awaited(key) && self.comes_behind(&[shard], false).is_none();
        is_alone.then_some(shard)
    }

    /// The shards that a write on `key_shards` must span, so that no client sees it before this
    /// client's in-flight writes on other shards. `None` if the write is already ordered behind
    /// them.
    fn comes_behind(&self, own: &[ShardId], only_reads: bool) -> Option<Vec<ShardId>> {
        let under_way = self.output.under_way().filter(|_| !only_reads)?;
        let is_apart = match own {
            [shard] => under_way.has_others(*shard),
            _ => !under_way.to_vec().iter().all(|shard| own.contains(shard)),
        };
        is_apart.then(|| under_way.to_vec().into_iter().chain(own.iter().copied()).collect())
    }

    fn put_alone(&mut self, shard: ShardId, key: &[u8], value: &[u8], expiry: Expiry) {
        let Asker { client, keyspace, .. } = &self.asker;
        let pending = client.put(*keyspace, key, value, self.asker.write_options(expiry));
        // A client may have blocked on the key since the check.
        self.asker.hub.poppers.look_at(*keyspace, key);
        match pending.now() {
            Ok(Ok(_)) => self.reply().ok(),
            Ok(failed) => self.wait_for(shard, Waiting::Stored(Pending::ready(failed)), 0),
            Err(pending) => self.wait_for(shard, Waiting::Stored(pending), value.len()),
        }
    }

    fn delete_alone(&mut self, shard: ShardId, key: &[u8]) {
        let Asker { client, keyspace, .. } = &self.asker;
        let pending = client.delete(*keyspace, key, self.asker.write_options(Expiry::NEVER));
        self.asker.hub.poppers.look_at(*keyspace, key);
        self.wait_for(shard, Waiting::Deleted(pending), 0);
    }

    /// Runs an atomic operation over `keys` and replies with its response once it is durable.
    fn submit(&mut self, keys: &[&[u8]], bytes: usize, how: How, guards: Vec<Guard>, mut step: Step) {
        if let (Some(len), [key]) = (how.joins, keys) {
            return self.step_joined(key, len, bytes, how, step);
        }
        let (keyspace, poppers) = (self.asker.keyspace, &self.asker.hub.poppers);
        if how.adds || self.asker.tells() || keys.iter().any(|key| poppers.is_awaited(keyspace, key)) {
            let (answer, shards) = self.served_step(keys, how.only_reads, guards, step);
            return self.wait_for_all(shards.into_iter(), Waiting::Answer(answer), bytes);
        }
        let shards = self.asker.shards_of(keys);
        let mut answer = self.step(keys, &shards, how.only_reads, guards, move |tx| step(tx).map(|(answer, _)| answer));
        if answer.has_place() {
            // A client may have blocked on a key since the check.
            keys.iter().for_each(|key| poppers.look_at(keyspace, key));
        } else {
            let poppers = Arc::clone(poppers);
            answer = answer.then(move |answer| {
                poppers.look_at_all();
                Ok(answer)
            });
        }
        self.wait_for_all(shards.into_iter(), Waiting::Answer(answer), bytes);
    }

    /// Runs an operation that may add elements for blocked clients. The caller awaits the result.
    pub fn ask_elements<T: Send + 'static>(
        &self,
        keys: &[&[u8]],
        f: impl FnMut(&mut Tx<'_>) -> Result<(T, Vec<Told>), Error> + Send + 'static,
    ) -> Pending<T> {
        self.served_step(keys, false, Vec::new(), f).0
    }

    /// Runs an operation over all keys. It may add elements for blocked clients.
    pub fn ask_over_all(&self, guards: Vec<Guard>, mut step: Step) -> Pending<Answer> {
        let (hub, tells, options) =
            (Arc::clone(&self.asker.hub), self.asker.tells(), self.asker.write_options(Expiry::NEVER));
        let step = move |tx: &mut Tx<'_>| {
            let (answer, told) = step(tx)?;
            Ok((answer, hub.serve(tx, &mut Vec::new(), told, tells)))
        };
        self.asker.client.run_over(Keys::All, guards, options, step).then(|(answer, news)| {
            news.tell();
            Ok(answer)
        })
    }

    /// Runs an operation that also serves the clients blocked on the keys it writes, then publishes
    /// the notifications of both. Also returns the shards that it holds.
    fn served_step<T: Send + 'static>(
        &self,
        keys: &[&[u8]],
        only_reads: bool,
        guards: Vec<Guard>,
        mut f: impl FnMut(&mut Tx<'_>) -> Result<(T, Vec<Told>), Error> + Send + 'static,
    ) -> (Pending<T>, Vec<ShardId>) {
        let (hub, tells) = (Arc::clone(&self.asker.hub), self.asker.tells());
        let others = hub.poppers.others(self.asker.keyspace, keys);
        let keys: Vec<&[u8]> = keys.iter().copied().chain(others.iter().map(|key| &**key)).collect();
        let shards = self.asker.shards_of(&keys);
        let step = move |tx: &mut Tx<'_>| {
            let (answer, told) = f(tx)?;
            Ok((answer, hub.serve(tx, &mut Vec::new(), told, tells)))
        };
        let answer = self.step(&keys, &shards, only_reads, guards, step).then(|(answer, news)| {
            news.tell();
            Ok(answer)
        });
        (answer, shards)
    }

    fn step<T: Send + 'static>(
        &self,
        keys: &[&[u8]],
        shards: &[ShardId],
        only_reads: bool,
        guards: Vec<Guard>,
        f: impl FnMut(&mut Tx<'_>) -> Result<T, Error> + Send + 'static,
    ) -> Pending<T> {
        let (client, options) = (&self.asker.client, self.asker.write_options(Expiry::NEVER));
        if let Some(shards) = self.comes_behind(shards, only_reads) {
            return client.run_over(Keys::On(&shards), guards, options, f);
        }
        match keys.first() {
            Some(key) if shards.len() == 1 && guards.is_empty() => client.run(key, options, f),
            Some(key) if shards.len() == 1 => client.run_guarded(key, guards, options, f),
            _ => client.run_over(Keys::Of(keys), guards, options, f),
        }
    }

    /// Adds a single-key operation to a batch. The request has `len` bytes. `bytes` count as in
    /// flight until the reply.
    fn step_joined(&mut self, key: &[u8], len: usize, bytes: usize, how: How, step: Step) {
        let options = self.asker.write_options(Expiry::NEVER);
        let written = if how.repeats { len + COLLECTION_BYTES } else { len };
        let mut before = self.output.before();
        if how.only_reads {
            before.shards = None;
        }
        let joined = self.together.join_step((self.asker.keyspace, key), written, how.repeats, before, options, step);
        self.company.joined(joined.cuts);
        let shard = joined.place.shard_of(key, &self.asker.client);
        self.wait_for(shard, Waiting::Joined(joined), bytes);
    }

    /// Adds unconditional string writes to a batch.
    fn put_joined<'a>(&mut self, pairs: impl Pairs<'a>, expiry: Expiry) {
        let (tells, keyspace) = (self.asker.tells(), self.asker.keyspace);
        let told = pairs.clone().filter(|_| tells).map(|(key, _)| Told::set(keyspace, key, expiry));
        let options = self.asker.write_options(Expiry::NEVER);
        let (joined, bytes) =
            self.together.join_set(keyspace, pairs.clone(), self.output.before(), expiry, options, told);
        self.company.joined(joined.cuts);
        match joined.place {
            Place::One(shard) => self.wait_for(shard, Waiting::Joined(joined), bytes),
            Place::Several => {
                let together = Rc::clone(&self.together);
                self.wait_for_all(
                    pairs.map(|(key, _)| together.client().shard_of(key)),
                    Waiting::Joined(joined),
                    bytes,
                );
            }
        }
    }

    /// Queues the reply to a write on `shard` that carries about `bytes`.
    #[inline(always)]
    fn wait_for(&mut self, shard: ShardId, waiting: Waiting, bytes: usize) {
        self.wait_for_all(std::iter::once(shard), waiting, bytes);
    }

    /// Like [`CommandExecutor::queue_reply`], for several shards.
    #[inline(always)]
    fn wait_for_all(&mut self, shards: impl Iterator<Item = ShardId>, waiting: Waiting, bytes: usize) {
        self.together.room.take();
        self.output.push(shards, waiting, self.muted, self.asker.form(), bytes);
    }

    /// Whether unbatched commands must complete before this batched one.
    pub fn must_settle_apart(&self, joins: Option<usize>) -> bool {
        // A sequence of batches is not ordered behind unbatched commands.
        joins.is_some() && self.output.has_apart() && self.asker.settings.durability != Durability::Sync
    }

    pub fn count_lookup(&self, key: &[u8], found: bool) {
        if !found && self.asker.settings.notify_keyspace_events.tells_missed() {
            self.asker.hub.tell_event(self.asker.keyspace, key, Event::Missed);
        }
        let lookups = &self.together.lookups;
        if found { lookups.hits.add(1) } else { lookups.misses.add(1) }
    }

    /// Whether to yield after reading this number of keys.
    pub fn is_turn_over(looked_at: usize) -> bool {
        looked_at.is_multiple_of(READS_PER_TURN)
    }
}
