//! Client operations on ephemeral keys and sequential keys.

use corering_engine::{Durability, Error, Expiry, LockError, Made, SessionKey, WriteOptions};

use super::SimClient;
use crate::swarm::ephemeral::{EPHEMERAL, KeyVersion, PREFIXES};
use crate::swarm::model::number_of;
use crate::swarm::world::Outcome;

/// The number of ephemeral keys that each client writes.
const KEYS_PER_CLIENT: u64 = 3;

impl SimClient {
    pub(super) async fn ephemeral_op(&mut self) -> Result<(), String> {
        let key = format!("owned:{}:{}", self.number, self.rng.below(KEYS_PER_CLIENT)).into_bytes();
        match self.rng.below(8) {
            0 | 1 => self.read_any_ephemeral(),
            2 => self.check_owner(&key).await,
            _ if self.indeterminate_keys.contains(&key) => Ok(()),
            3 => self.delete_ephemeral(key).await,
            4 => self.put_ephemeral(key, None).await,
            _ => match self.pick_session().await? {
                Some(session) => self.put_ephemeral(key, Some(session)).await,
                None => Ok(()),
            },
        }
    }

    fn read_ephemeral(&self, key: &[u8]) -> Result<(), String> {
        match self.world.classify("get", self.client.get(EPHEMERAL, key))? {
            Outcome::Done(found) => {
                let (locks, now_ms) = (self.world.locks.borrow(), self.world.now_ms());
                self.world.ephemeral.borrow_mut().check_read(key, found.as_ref(), &locks, now_ms)
            }
            Outcome::Rejected | Outcome::Unknown => Ok(()),
        }
    }

    fn read_any_ephemeral(&mut self) -> Result<(), String> {
        let names = self.world.ephemeral.borrow().names();
        if names.is_empty() {
            return Ok(());
        }
        let key = &names[self.rng.index(names.len())];
        self.read_ephemeral(key)
    }

    /// Checks that the engine reports the key's owner for as long as the key exists.
    async fn check_owner(&mut self, key: &[u8]) -> Result<(), String> {
        let Outcome::Done(before) = self.world.classify("get", self.client.get(EPHEMERAL, key))? else { return Ok(()) };
        let owner = self.client.ephemeral_owner(EPHEMERAL, key);
        let owner = self.wait_for(owner).await;
        let Outcome::Done(owner) = self.world.classify("ephemeral_owner", owner)? else { return Ok(()) };
        let expected = before.and_then(|value| self.world.ephemeral.borrow().owner(key, number_of(&value.bytes)));
        let may_be_gone = |id| self.world.locks.borrow().may_have_ended(id, self.world.now_ms());
        if owner == expected || (owner.is_none() && expected.is_some_and(may_be_gone)) {
            return Ok(());
        }
        Err(format!("{key:?} is owned by {owner:?}, expected {expected:?}"))
    }

    fn ephemeral_options(&self, level: Durability, session: Option<SessionKey>) -> WriteOptions {
        WriteOptions { session, ..self.options(level, Expiry::NEVER) }
    }

    async fn put_ephemeral(&mut self, key: Vec<u8>, session: Option<SessionKey>) -> Result<(), String> {
        let (level, content) = (self.level(), self.new_content(Expiry::NEVER));
        let (number, durable_on_ack) = (content.number(), level == Durability::Sync);
        let key_version = KeyVersion { number: Some(number), owner: session.map(|session| session.id), durable_on_ack };
        self.world.watches.borrow_mut().on_invoke(number, EPHEMERAL, key.clone());
        self.world.ephemeral.borrow_mut().on_invoke(&key, key_version);
        let put = self.client.put(EPHEMERAL, &key, &content.bytes, self.ephemeral_options(level, session));
        let put = self.wait_for(put).await;
        match self.classify_ephemeral("ephemeral put", put)? {
            Outcome::Done(commit) => {
                self.world.ephemeral.borrow_mut().on_ack(&key);
                self.world.watches.borrow_mut().on_ack(commit, EPHEMERAL, key, Some(number), durable_on_ack)
            }
            Outcome::Rejected => {
                self.world.ephemeral.borrow_mut().on_reject(&key)?;
                self.world.watches.borrow_mut().on_reject(number)
            }
            // The key's value is now indeterminate, so later writes to it could not be checked.
            Outcome::Unknown => {
                self.indeterminate_keys.insert(key);
                Ok(())
            }
        }
    }

    async fn delete_ephemeral(&mut self, key: Vec<u8>) -> Result<(), String> {
        let level = self.level();
        let key_version = KeyVersion { number: None, owner: None, durable_on_ack: level == Durability::Sync };
        self.world.ephemeral.borrow_mut().on_invoke(&key, key_version);
        let delete = self.client.delete(EPHEMERAL, &key, self.ephemeral_options(level, None));
        let delete = self.wait_for(delete).await;
        match self.classify_ephemeral("delete", delete)? {
            Outcome::Done(true) => {
                self.world.ephemeral.borrow_mut().on_ack(&key);
                Ok(())
            }
            // The key did not exist, so nothing was written.
            Outcome::Done(false) | Outcome::Rejected => self.world.ephemeral.borrow_mut().on_reject(&key),
            Outcome::Unknown => {
                self.indeterminate_keys.insert(key);
                Ok(())
            }
        }
    }

    /// Creates a sequential key, either ephemeral or permanent.
    pub(super) async fn sequential_op(&mut self) -> Result<(), String> {
        let session = if self.rng.coin() { self.pick_session().await? } else { None };
        let (level, content) = (self.level(), self.new_content(Expiry::NEVER));
        let (number, durable_on_ack) = (content.number(), level == Durability::Sync);
        let prefix = self.rng.index(PREFIXES.len());
        let before = self.world.ephemeral.borrow().last_number(prefix);
        self.world.watches.borrow_mut().on_invoke(number, EPHEMERAL, PREFIXES[prefix].to_vec());
        let options = self.ephemeral_options(level, session);
        let made = self.client.put_sequential(EPHEMERAL, PREFIXES[prefix], &content.bytes, options);
        let made = self.wait_for(made).await;
        match self.classify_ephemeral("put_sequential", made)? {
            Outcome::Done(made) => {
                let key_version =
                    KeyVersion { number: Some(number), owner: session.map(|session| session.id), durable_on_ack };
                self.world.ephemeral.borrow_mut().made(prefix, &made, before, key_version)?;
                let Made { key, version } = made;
                self.world.watches.borrow_mut().on_ack(version, EPHEMERAL, key, Some(number), durable_on_ack)
            }
            Outcome::Rejected => self.world.watches.borrow_mut().on_reject(number),
            Outcome::Unknown => Ok(()),
        }
    }

    fn classify_ephemeral<T>(&mut self, what: &str, result: Result<T, Error>) -> Result<Outcome<T>, String> {
        match result {
            Err(Error::Lock(LockError::NoSession { id })) => {
                self.on_no_session(what, id)?;
                Ok(Outcome::Rejected)
            }
            other => match self.world.classify(what, other)? {
                Outcome::Done(done) => Ok(Outcome::Done(done)),
                Outcome::Rejected => Ok(Outcome::Rejected),
                Outcome::Unknown => Ok(Outcome::Unknown),
            },
        }
    }

    /// Checks every ephemeral and sequential key against the oracle after recovery.
    pub fn verify_ephemeral(&mut self) -> Result<(), String> {
        let names = self.world.ephemeral.borrow().names();
        for key in names {
            let found = self.client.get(EPHEMERAL, &key).map_err(|e| e.to_string())?;
            let (locks, now_ms) = (self.world.locks.borrow(), self.world.now_ms());
            self.world.ephemeral.borrow_mut().check_recovered(&key, found.as_ref(), &locks, now_ms)?;
        }
        self.world.watches.borrow_mut().on_recovery();
        Ok(())
    }
}
