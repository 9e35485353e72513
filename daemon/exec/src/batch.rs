//! Runs the commands of a MULTI/EXEC transaction as one atomic operation.

use std::sync::Arc;

use corering_engine::{Expiry, Guard, Keys, Tx};

use super::asker::Asker;
use super::cell::Answer;
use super::errors::CommandError;
use super::steps::{Step, undoes};
use super::watched::Watched;
use super::work::Program;

/// The result of one command of an EXEC.
pub enum Part {
    Said(Answer),
    Failed(CommandError),
}

/// Collects the key commands of an EXEC into one atomic operation.
#[derive(Default)]
pub struct Batch {
    keys: Vec<Vec<u8>>,
    all_keys: bool,
    guards: Vec<Guard>,
    steps: Vec<Step>,
    parts: Vec<Option<Part>>,
}

impl Batch {
    pub fn add(&mut self, program: Result<Program, CommandError>) {
        self.parts.push(match program {
            Err(error) => Some(Part::Failed(error)),
            Ok(Program { mut keys, all_keys, mut guards, step, said }) => {
                self.guards.append(&mut guards);
                match step {
                    None => Some(Part::Said(said)),
                    Some(step) => {
                        self.keys.append(&mut keys);
                        self.all_keys |= all_keys;
                        self.steps.push(step);
                        None
                    }
                }
            }
        });
    }
}

impl Asker {
    /// Runs the whole batch atomically. Returns `None`, without any effect, if a watched key has
    /// changed.
    pub async fn run_batch(&self, batch: Batch, watched: Vec<Watched>) -> Result<Option<Vec<Part>>, CommandError> {
        let Batch { mut keys, all_keys, guards, mut steps, parts } = batch;
        keys.extend(watched.iter().map(|watched| watched.key().to_vec()));
        let mut answers = Vec::new();
        if keys.is_empty() && !all_keys {
            // With only guards, run on the shard of the first guard's lock, plus the shards of the
            // other guards.
            keys.extend(guards.first().map(|guard| guard.name.clone()));
        }
        if !keys.is_empty() || all_keys {
            let (hub, tells) = (Arc::clone(&self.hub), self.tells());
            let mut keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
            let others = hub.poppers.others(self.keyspace(), &keys);
            keys.extend(others.iter().map(|key| &**key));
            let keys = if all_keys { Keys::All } else { Keys::Of(&keys) };
            if all_keys {
                self.client().in_order().await?;
            }
            let program = move |tx: &mut Tx<'_>| {
                for watched in &watched {
                    if watched.has_changed(tx)? {
                        return Ok(None);
                    }
                }
                let (mut all, mut told) = (Vec::with_capacity(steps.len()), Vec::new());
                for step in &mut steps {
                    let (answer, more) = step(tx)?;
                    if let Some(error) = undoes(&answer) {
                        return Err(error);
                    }
                    all.push(answer);
                    told.extend(more);
                }
                // Blocked clients see only the state after all commands.
                Ok(Some((all, hub.serve(tx, &mut Vec::new(), told, tells))))
            };
            let options = self.write_options(Expiry::NEVER);
            let Some((all, news)) = self.client().run_over(keys, guards, options, program).await? else {
                return Ok(None);
            };
            news.tell();
            answers = all;
        }
        let mut answers = answers.into_iter();
        let parts =
            parts.into_iter().map(|part| part.unwrap_or_else(|| Part::Said(answers.next().unwrap_or(Answer::Null))));
        Ok(Some(parts.collect()))
    }
}
