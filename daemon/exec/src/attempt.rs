//! Optimistic execution of a script: its commands run one by one against a draft, then commit
//! together.
//!
//! Guards: a script's writes take effect in one atomic operation, across all shards, and only if no
//! key that it read has changed since. So the whole script appears to run at the moment of its
//! commit. Each command sees the writes of earlier ones. No other client sees anything before the
//! commit.
//!
//! Each command runs when the script calls it, in an operation that commits nothing: its writes are
//! kept as a draft, and its keys are added to the read set. The final operation validates the read
//! set and writes the draft. After a command over all keys, any later change by any client is a
//! conflict.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use corering_engine::{CommitTs, Draft, Error, Expiry, Guard, Keys, Keyspace, Pending, ScanRange, ShardId, Tx};
use corering_resp::{Value, direct};
use parking_lot::Mutex;

use super::asker::Asker;
use super::cell::Answer;
use super::errors::CommandError;
use super::hub::Audience;
use super::steps::{Told, undoes};
use super::watched::Watched;
use super::work::Program;
use crate::config::DATABASES;

/// One execution attempt of a script.
#[derive(Default)]
pub struct Attempt {
    /// One key for each shard that the script needs. An operation over these keys may use any key
    /// of their shards.
    places: BTreeMap<ShardId, Vec<u8>>,
    guards: Vec<Guard>,
    known: HashSet<(Keyspace, Vec<u8>)>,
    watched: Vec<Watched>,
    /// The latest commit when the script first read all keys, if it did.
    whole: Option<CommitTs>,
    draft: Draft,
    told: Vec<Told>,
    /// The script published a message. It must be delivered even if keyspace notifications are off.
    publishes: bool,
}

/// The result of one command of a script.
pub enum Tried<T = Value> {
    Answered(T),
    /// A shard has no capacity at the moment. Restart the script when this completes.
    NotNow(Pending<()>),
    Failed(CommandError),
}

impl<T> Tried<T> {
    pub fn map<U>(self, f: impl FnOnce(T) -> U) -> Tried<U> {
        match self {
            Tried::Answered(answer) => Tried::Answered(f(answer)),
            Tried::NotNow(pending) => Tried::NotNow(pending),
            Tried::Failed(error) => Tried::Failed(error),
        }
    }
}

impl Attempt {
    /// Queues a message for publication after the commit. Returns the current number of receivers.
    pub fn publish(&mut self, asker: &Asker, to: Audience, channel: &[u8], message: &[u8]) -> usize {
        self.publishes = true;
        self.told.push(Told::Published { to, channel: channel.into(), message: message.into() });
        asker.hub.receivers(to, channel)
    }
}

/// Passes an operation's result to the script, from whichever thread runs the operation.
type Slot = Arc<Mutex<Option<Result<Tryout, Error>>>>;

struct Tryout {
    answer: Answer,
    told: Vec<Told>,
    draft: Draft,
    looked: Vec<Watched>,
    last: CommitTs,
}

impl Asker {
    /// Starts an attempt that commits only if the `watched` keys have not changed.
    pub fn attempt_if(&self, watched: &[Watched]) -> Attempt {
        let mut attempt = Attempt { watched: watched.to_vec(), ..Attempt::default() };
        for watched in watched {
            let key = watched.key();
            attempt.places.entry(self.client().shard_of(key)).or_insert_with(|| key.to_vec());
        }
        attempt
    }

    /// Runs a prepared command as the script's next command.
    pub async fn try_step(&self, attempt: &mut Attempt, program: Program) -> Tried {
        match self.try_answer(attempt, program).await {
            Tried::Answered(answer) => value_of(answer),
            Tried::NotNow(pending) => Tried::NotNow(pending),
            Tried::Failed(error) => Tried::Failed(error),
        }
    }

    /// Like [`CommandContext::try_command`], but returns the response as a client would get it.
    pub async fn try_answer(&self, attempt: &mut Attempt, mut program: Program) -> Tried<Answer> {
        attempt.guards.append(&mut program.guards);
        let Some(mut step) = program.step.take() else { return Tried::Answered(program.said) };
        let looks_at_all = program.all_keys && attempt.whole.is_none();
        if program.all_keys
            && let Err(error) = self.client().in_order().await
        {
            return Tried::Failed(error.into());
        }
        let keyspace = self.keyspace();
        let mut new = Vec::new();
        for key in program.keys {
            if attempt.known.insert((keyspace, key.clone())) {
                attempt.places.entry(self.client().shard_of(&key)).or_insert_with(|| key.clone());
                new.push(key);
            }
        }
        let slot = Slot::default();
        let (place, mut draft) = (Arc::clone(&slot), Some(std::mem::take(&mut attempt.draft)));
        let program = move |tx: &mut Tx<'_>| {
            let mut run = || {
                let looked =
                    new.iter().map(|key| Watched::look(tx, keyspace, key.clone())).collect::<Result<_, _>>()?;
                // The operation commits no write that could run out of capacity, so it runs only
                // once.
                tx.resume(draft.take().unwrap_or_default());
                let (answer, told) = step(tx)?;
                Ok(Tryout { answer, told, draft: tx.take_draft(), looked, last: tx.last_commit() })
            };
            let done = run();
            if done.is_err() {
                // Discard the draft, so that none of it is committed.
                drop(tx.take_draft());
            }
            *place.lock() = Some(done);
            Ok(())
        };
        let keys: Vec<&[u8]> = attempt.places.values().map(Vec::as_slice).collect();
        let keys = if looks_at_all || attempt.whole.is_some() { Keys::All } else { Keys::Of(&keys) };
        // This runs at once on the calling thread, unless a shard has no capacity. The final
        // operation waits until everything that was read is durable.
        let answer = self.client().run_over(keys, Vec::new(), self.write_options(Expiry::NEVER), program);
        let done = slot.lock().take();
        match done {
            None => Tried::NotNow(answer),
            Some(Err(error)) => Tried::Failed(error.into()),
            Some(Ok(Tryout { answer, mut told, draft, mut looked, last })) => {
                attempt.draft = draft;
                if looks_at_all {
                    attempt.whole = Some(last);
                }
                attempt.watched.append(&mut looked);
                attempt.told.append(&mut told);
                match undoes(&answer) {
                    Some(error) => Tried::Failed(error.into()),
                    None => Tried::Answered(answer),
                }
            }
        }
    }

    /// Commits the script's writes. Returns false, without any effect, if something that it read
    /// has changed.
    pub async fn commit_script(&self, attempt: Attempt) -> Result<bool, CommandError> {
        let Attempt { places, guards, watched, whole, draft, mut told, publishes, .. } = attempt;
        if places.is_empty() && whole.is_none() {
            if publishes {
                self.hub.place().tell(told);
            }
            return Ok(true);
        }
        if whole.is_some() {
            self.client().in_order().await?;
        }
        let (hub, tells) = (Arc::clone(&self.hub), publishes || self.tells());
        let grown: Vec<(Keyspace, Box<[u8]>)> =
            told.iter().filter_map(Told::as_grown).map(|(keyspace, key)| (keyspace, key.into())).collect();
        let program = move |tx: &mut Tx<'_>| {
            for watched in &watched {
                if watched.has_changed(tx)? {
                    return Ok(None);
                }
            }
            if let Some(since) = whole {
                for database in 0..DATABASES {
                    if tx.has_changed_after(ScanRange::all(Keyspace(database)), since)? {
                        return Ok(None);
                    }
                }
            }
            tx.resume(draft.clone());
            let grown = grown.iter().map(|(keyspace, key)| Told::grown(*keyspace, key)).collect();
            Ok(Some(hub.serve(tx, &mut Vec::new(), grown, tells)))
        };
        let others = self.hub.poppers.others_of(told.iter().filter_map(Told::as_grown));
        let keys: Vec<&[u8]> = places.values().map(Vec::as_slice).chain(others.iter().map(|key| &**key)).collect();
        let keys = if whole.is_some() { Keys::All } else { Keys::Of(&keys) };
        let options = self.write_options(Expiry::NEVER);
        let done = self.client().run_over(keys, guards, options, program).await?;
        let Some(mut news) = done else { return Ok(false) };
        news.begin_with(&mut told);
        news.tell();
        Ok(true)
    }
}

fn value_of(answer: Answer) -> Tried {
    match answer {
        Answer::Ok => Tried::Answered(Value::Simple(b"OK".to_vec())),
        Answer::Null => Tried::Answered(Value::Null),
        Answer::Integer(number) => Tried::Answered(Value::Integer(number)),
        Answer::Bulk(bytes) => Tried::Answered(Value::Bulk(bytes)),
        Answer::Raw(bytes) => match direct::read(&bytes) {
            Some((value, _)) => Tried::Answered(value),
            None => Tried::Failed(CommandError::fixed("ERR the command's reply cannot be converted for a script")),
        },
        Answer::Failed(error) => Tried::Answered(Value::Error(error.as_bytes().to_vec())),
    }
}
