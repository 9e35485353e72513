//! Single-shard client writes and counter increments. Each result is checked against the model.

use corering_engine::{CommitTs, Condition, Durability, Error, Expiry, Keyspace, Kind, Pending, PutIf, WriteBatch};

use super::SimClient;
use crate::swarm::model::WriteId;
use crate::swarm::world::{COUNTER_NAMES, COUNTERS, Outcome};

/// A write in flight.
struct InFlightWrite {
    id: WriteId,
    what: &'static str,
    pending: Pending<CommitTs>,
}

impl SimClient {
    fn submit_put(&mut self, key: usize, expiry: Expiry) -> InFlightWrite {
        let (level, content) = (self.level(), self.new_content(expiry));
        let id = self.invoke_write(level, vec![(key, Some(content.clone()))]);
        let (keyspace, name) = self.name(key);
        let pending = self.client.put(keyspace, &name, &content.bytes, self.options(level, expiry));
        InFlightWrite { id, what: "put", pending }
    }

    pub(super) async fn put(&mut self, expiry: Expiry) -> Result<(), String> {
        let key = self.random_own_key();
        let InFlightWrite { id, what, pending } = self.submit_put(key, expiry);
        let result = self.wait_for(pending).await;
        self.complete_write(id, what, result.map(Some))
    }

    /// Submits writes to different keys together and awaits them in random order.
    pub(super) async fn burst(&mut self) -> Result<(), String> {
        let mut in_flight = Vec::new();
        for key in self.own_keys.clone() {
            if self.rng.coin() {
                in_flight.push(self.submit_put(key, Expiry::NEVER));
            }
            if self.rng.one_in(4) {
                self.executor.yield_now().await;
            }
            if self.rng.one_in(3) {
                // Writes in flight must not be visible too early.
                self.get()?;
            }
        }
        while !in_flight.is_empty() {
            let next = self.rng.index(in_flight.len());
            let InFlightWrite { id, what, pending } = in_flight.swap_remove(next);
            let result = self.wait_for(pending).await;
            self.complete_write(id, what, result.map(Some))?;
        }
        Ok(())
    }

    /// `key`, followed by a random subset of this client's other keys on the same shard.
    fn neighbours(&mut self, key: usize) -> Vec<usize> {
        let shard = self.shard_of(key);
        let others = self.own_keys.clone().into_iter().filter(|other| *other != key && self.shard_of(*other) == shard);
        let others: Vec<usize> = others.collect();
        std::iter::once(key).chain(others.into_iter().filter(|_| self.rng.coin())).collect()
    }

    pub(super) async fn batch(&mut self) -> Result<(), String> {
        let key = self.random_own_key();
        let keys = self.neighbours(key);
        self.batch_of(keys).await
    }

    pub(super) async fn batch_of(&mut self, keys: Vec<usize>) -> Result<(), String> {
        let level = self.level();
        let mut batch = WriteBatch::new();
        let mut changes = Vec::new();
        for key in keys {
            let (keyspace, name) = self.name(key);
            // The last write to a key in a batch wins.
            if self.rng.one_in(4) {
                batch.put(keyspace, &name, b"is overwritten in the same batch");
            }
            if self.rng.one_in(3) {
                batch.delete(keyspace, &name);
                changes.push((key, None));
            } else {
                let expiry = if self.rng.one_in(4) { self.near_expiry() } else { Expiry::NEVER };
                let content = self.new_content(expiry);
                batch.put_full(keyspace, &name, &content.bytes, Kind::BYTES, expiry);
                changes.push((key, Some(content)));
            }
        }
        let id = self.invoke_write(level, changes);
        let pending = self.client.write_batch(batch, self.options(level, Expiry::NEVER));
        let result = self.wait_for(pending).await;
        self.complete_write(id, "batch", result.map(Some))
    }

    /// Whether the key exists and is unexpired at each of the two times.
    fn existed_at(&self, key: usize, times: [u64; 2]) -> [bool; 2] {
        let model = self.world.model.borrow();
        times.map(|now| model.current(key).as_ref().is_some_and(|content| !content.expiry.is_past(now)))
    }

    pub(super) async fn delete(&mut self) -> Result<(), String> {
        let (key, level) = (self.random_own_key(), self.level());
        let (keyspace, name) = self.name(key);
        let start_ms = self.now_ms();
        let [before, _] = self.existed_at(key, [start_ms; 2]);
        let id = self.invoke_write(level, vec![(key, None)]);
        let pending = self.client.delete(keyspace, &name, self.options(level, Expiry::NEVER));
        let result = self.wait_for(pending).await;
        if let Ok(existed) = &result {
            // The key can only have expired in the meantime, not appeared.
            if *existed && !before {
                return Err(format!("delete wrongly reports that key {key} existed"));
            }
            if !existed {
                self.reject_write(id)?;
                return match self.existed_at(key, [start_ms, self.now_ms()]) {
                    [true, true] => Err(format!("delete wrongly reports that key {key} did not exist")),
                    _ => Ok(()),
                };
            }
        }
        self.complete_write(id, "delete", result.map(|_| None))
    }

    pub(super) async fn put_if(&mut self) -> Result<(), String> {
        let (key, level) = (self.random_own_key(), self.level());
        let (keyspace, name) = self.name(key);
        let (current, commit) = {
            let model = self.world.model.borrow();
            (model.current(key).clone(), model.current_commit(key))
        };
        let condition = match (self.rng.below(5), &current, commit) {
            (0, _, _) => Condition::Absent,
            (1, _, _) => Condition::Present,
            (2, Some(content), _) => Condition::Equal(content.bytes.to_vec()),
            (3, _, Some(commit)) => Condition::Version(commit),
            (4, _, _) => Condition::Equal(b"never written".to_vec()),
            _ => Condition::Always,
        };
        let start_ms = self.now_ms();
        let content = self.new_content(Expiry::NEVER);
        let before = self.existed_at(key, [start_ms; 2])[0];
        let id = self.invoke_write(level, vec![(key, Some(content.clone()))]);
        let options = self.options(level, Expiry::NEVER);
        let pending = self.client.put_if(keyspace, &name, &content.bytes, condition.clone(), options);
        let result = self.wait_for(pending).await;
        let after = before && current.as_ref().is_some_and(|content| !content.expiry.is_past(self.now_ms()));
        let holds = |exists: bool| match &condition {
            Condition::Always => true,
            Condition::Absent => !exists,
            Condition::Present | Condition::Version(_) => exists,
            Condition::Equal(bytes) => exists && current.as_ref().is_some_and(|content| *content.bytes == bytes[..]),
        };
        let allowed = [holds(before), holds(after)];
        match result {
            Ok(PutIf::Done(_)) if !allowed.contains(&true) => {
                Err(format!("put_if with {condition:?} succeeded on {current:?}"))
            }
            Ok(PutIf::Refused { .. }) if !allowed.contains(&false) => {
                Err(format!("put_if with {condition:?} was rejected on {current:?}"))
            }
            Ok(PutIf::Refused { current: found }) => {
                if found.is_some() && commit.is_some() && found != commit {
                    return Err(format!("put_if found version {found:?}, not {commit:?}"));
                }
                self.reject_write(id)
            }
            Ok(PutIf::Done(commit)) => self.complete_write(id, "put_if", Ok(Some(commit))),
            Err(error) => self.complete_write(id, "put_if", Err(error)),
        }
    }

    /// Runs a program that atomically reads two keys and changes both.
    pub(super) async fn run_program(&mut self) -> Result<(), String> {
        let (key, level) = (self.random_own_key(), self.level());
        let keys = self.neighbours(key);
        let other = *keys.last().expect("at least the key itself");
        let content = self.new_content(Expiry::NEVER);
        let mut changes = vec![(key, Some(content.clone()))];
        if other != key {
            changes.push((other, None));
        }
        let id = self.invoke_write(level, changes.clone());
        let names: Vec<_> = changes.iter().map(|(key, _)| self.name(*key)).collect();
        let bytes = content.bytes.to_vec();
        let first = names[0].1.clone();
        let start_ms = self.now_ms();
        let pending = self.client.run_commit(
            &first,
            self.options(level, Expiry::NEVER),
            move |tx| {
                let read = |name: &(Keyspace, Vec<u8>)| Ok(tx.get(name.0, &name.1)?.map(|value| value.bytes.to_vec()));
                let found = names.iter().map(read).collect::<Result<Vec<_>, Error>>()?;
                tx.put(names[0].0, &names[0].1, &bytes, Kind::BYTES, Expiry::NEVER)?;
                if let Some((keyspace, name)) = names.get(1) {
                    tx.delete(*keyspace, name)?;
                }
                Ok(found)
            },
            |found, commit| (found, commit),
        );
        let result = self.wait_for(pending).await;
        if let Ok((found, _)) = &result {
            for ((key, _), found) in changes.iter().zip(found) {
                self.check_read_before(*key, id, found.as_deref(), [start_ms, self.now_ms()])?;
            }
        }
        self.complete_write(id, "run", result.map(|(_, commit)| Some(commit)))
    }

    /// Checks what a program of the key's writer read before it wrote.
    fn check_read_before(&self, key: usize, id: WriteId, found: Option<&[u8]>, times: [u64; 2]) -> Result<(), String> {
        let model = self.world.model.borrow();
        let state = model.before(key, id);
        let allowed = times.map(|now| state.as_ref().filter(|c| !c.expiry.is_past(now)).map(|c| &*c.bytes));
        if allowed.contains(&found) {
            Ok(())
        } else {
            Err(format!("a program read {found:?} from key {key}, expected one of {allowed:?}"))
        }
    }

    pub(super) async fn increment(&mut self) -> Result<(), String> {
        let (at, level) = (self.rng.index(COUNTER_NAMES.len()), self.level());
        let above = self.world.counters.borrow_mut()[at].on_invoke();
        let pending = self.client.incr(COUNTERS, COUNTER_NAMES[at], 1, self.options(level, Expiry::NEVER));
        let result = self.wait_for(pending).await;
        let outcome = self.world.classify("incr", result)?;
        let counter = &mut self.world.counters.borrow_mut()[at];
        match outcome {
            Outcome::Done(count) => counter.on_ack(count, above, level == Durability::Sync),
            Outcome::Rejected => {
                counter.on_reject();
                Ok(())
            }
            Outcome::Unknown => Ok(()),
        }
    }
}
