//! A durable coordinator for sagas and for try, confirm, cancel (docs/sagas.md).
//!
//! ```
//! use corering_engine::prelude::*;
//! use corering_engine::services::saga::{Failure, Phase, Plan, RunState, Saga, Step};
//!
//! let dir = tempfile::tempdir()?;
//! let engine = Engine::open(dir.path(), Options::default())?;
//! let (db, order) = (engine.client(), Saga::named("order")?);
//! let plan = Plan { steps: vec![Step::named("reserve"), Step::named("charge")], ..Plan::default() };
//! db.call(order.start(Some(b"7"), &plan, b"two pears")?).wait()?;
//!
//! while let Some(task) = db.call(order.claim(1)?.once()).wait()?.pop() {
//!     let report = match (&task.run.step[..], task.run.phase) {
//!         (b"charge", Phase::Action) => order.fail(&task.run.id, task.token, Failure::Permanent, b"declined"),
//!         _ => order.complete(&task.run.id, task.token, b""),
//!     };
//!     db.call(report?).wait()?;
//! }
//! assert_eq!(db.call(order.run(b"7")?).wait()?.unwrap().state, RunState::Compensated);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#[doc(hidden)]
pub mod format;
mod machine;
mod runs;
mod types;

use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::pending::Pending;
use corering_format::services::{SAGAS, SERVICE_DATA};

pub use self::format::Phase;
use self::format::{Progress, RUNS, SagaHeader, StoredRun};
use self::types::check_data_size;
pub use self::types::{Failure, Plan, Resume, Run, RunFilter, RunState, SagaStats, Started, Step, Task};
use super::limits::{check_count, check_name, positive_millis, truncate_reason};
use super::namespace::{self, Namespace};
use super::rebuild::Rebuild;
use super::store::Store;
use super::{Call, Poll, Refusal};
use crate::client::{Client, Keys, WriteOptions};
use crate::shard::call::{Readiness, Topic};

/// The maximum number of steps in a run.
pub const STEPS_MAX: usize = 100;
/// The maximum total size of a run's input and results. Each task rewrites them.
pub const DATA_MAX: usize = 1 << 20;
/// What a run counts towards the size of a commit, beyond its data.
const RUN_BYTES: usize = 256;

type SagaStore<'s, 'e> = Store<'s, 'e, SagaHeader>;

/// The name of a saga, under which runs start and workers claim tasks. Its methods check their
/// arguments and build calls. The first start creates the saga.
///
/// A call with a token fails with [`Refusal::Stale`] once its task has timed out, completed or
/// failed. A change of a run that does not exist fails with [`Refusal::NotFound`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Saga(Namespace);

fn run_id(id: &[u8]) -> Result<Vec<u8>> {
    check_name("a run id", id).map(|()| id.to_vec())
}

fn wrong_state(run: &StoredRun, rule: &str) -> Error {
    Refusal::WrongState.error(format_args!("the run is {}; {rule}", run.state().as_str()))
}

impl Saga {
    /// Checks a name. The saga's runs are on the shard of a key with that name.
    pub fn named(name: impl AsRef<[u8]>) -> Result<Saga> {
        Namespace::new(SAGAS, name.as_ref()).map(Saga)
    }

    pub fn name(&self) -> &[u8] {
        &self.0.name
    }

    /// Starts a run, unless one with this id exists. Without an id, it gets a unique one.
    pub fn start(&self, id: Option<&[u8]>, plan: &Plan, input: &[u8]) -> Result<Call<Started>> {
        let (id, run) = (id.map(run_id).transpose()?, plan.new_run(input.to_vec())?);
        Ok(self.0.call(RUN_BYTES + input.len(), move |store: &mut SagaStore<'_, '_>, tx| {
            store.start(id.as_deref(), StoredRun { number: tx.unique_number(), ..run.clone() })
        }))
    }

    /// Claims the tasks of up to `count` runs, each for the timeout of its step.
    pub fn claim(&self, count: usize) -> Result<Poll<Vec<Task>>> {
        check_count("tasks", count)?;
        let call = self.0.call(count * RUN_BYTES, move |store: &mut SagaStore<'_, '_>, tx| {
            let tasks = store.claim(count, tx.unique_number())?;
            store.polled(tasks, &[runs::CLAIMED, runs::WAITING])
        });
        Ok(Poll::new("claim", call))
    }

    fn change(
        &self,
        id: &[u8],
        bytes: usize,
        f: impl Fn(&mut StoredRun, u64) -> Result<()> + Send + Sync + 'static,
    ) -> Result<Call<()>> {
        let id = run_id(id)?;
        Ok(self.0.call(RUN_BYTES + bytes, move |store: &mut SagaStore<'_, '_>, _| store.change(&id, &f)))
    }

    /// Reports that a task has succeeded. Later tasks get the `result` of an action.
    pub fn complete(&self, id: &[u8], token: u64, result: &[u8]) -> Result<Call<()>> {
        check_data_size(result.len())?;
        let result = result.to_vec();
        self.change(id, result.len(), move |run, now_ms| {
            run.check_token(token, now_ms)?;
            run.succeed(&result, now_ms);
            check_data_size(run.data_size())
        })
    }

    /// Reports that a task has failed.
    pub fn fail(&self, id: &[u8], token: u64, failure: Failure, reason: &[u8]) -> Result<Call<()>> {
        let (id, reason) = (run_id(id)?, truncate_reason(reason));
        Ok(self.0.call(RUN_BYTES + reason.len(), move |store: &mut SagaStore<'_, '_>, _| {
            store.header.failed_attempts += 1;
            store.change(&id, |run, now_ms| run.check_token(token, now_ms).map(|()| run.fail(failure, &reason, now_ms)))
        }))
    }

    /// Gives back a task whose work has not begun. It is due at once, and the claim does not count as
    /// an attempt, so it needs no compensation.
    pub fn release(&self, id: &[u8], token: u64) -> Result<Call<()>> {
        self.change(id, 0, move |run, now_ms| run.check_token(token, now_ms).map(|()| run.release(now_ms)))
    }

    /// Restarts the timeout of a claimed task, with `timeout` or that of its step.
    pub fn extend(&self, id: &[u8], token: u64, timeout: Option<Duration>) -> Result<Call<()>> {
        let timeout_ms = timeout.map(|time| positive_millis("the timeout", time)).transpose()?;
        self.change(id, 0, move |run, now_ms| {
            run.check_token(token, now_ms)?;
            run.due_ms = now_ms + timeout_ms.unwrap_or(run.current_step().timeout_ms);
            Ok(())
        })
    }

    /// Makes a run compensate, unless it does already. Refused once all its actions have succeeded.
    pub fn abort(&self, id: &[u8], reason: &[u8]) -> Result<Call<()>> {
        let reason = truncate_reason(if reason.is_empty() { b"the run was aborted" } else { reason });
        self.change(id, reason.len(), move |run, now_ms| {
            match (run.state(), run.phase) {
                (RunState::Running, _) => run.abort(&reason, now_ms),
                (_, Phase::Compensate) => {}
                (_, Phase::Action | Phase::Confirm) => return Err(wrong_state(run, "all its actions have succeeded")),
            }
            Ok(())
        })
    }

    /// Continues a parked run. Refused for any other.
    pub fn resume(&self, id: &[u8], how: Resume) -> Result<Call<()>> {
        self.change(id, 0, move |run, now_ms| {
            match (run.progress, how) {
                (Progress::Parked, Resume::Retry) => run.resume(now_ms),
                (Progress::Parked, Resume::Skip) => run.succeed(&[], now_ms),
                _ => return Err(wrong_state(run, "only a parked run can be resumed")),
            }
            Ok(())
        })
    }

    /// Returns a run, if it exists.
    pub fn run(&self, id: &[u8]) -> Result<Call<Option<Run>>> {
        self.outcome(id).map(Poll::once)
    }

    /// Like [`Saga::run`], and can wait until the run has ended or is parked.
    pub fn outcome(&self, id: &[u8]) -> Result<Poll<Option<Run>>> {
        let id = run_id(id)?;
        let topic = Topic { keyspace: SERVICE_DATA, key: self.0.key(RUNS, &id).into(), kind: "outcome" };
        let call = self.0.query(move |store: &SagaStore<'_, '_>| {
            let run = store.run(&id)?;
            let readiness = match run.as_ref().map(|run| run.progress) {
                Some(Progress::Claimed | Progress::Waiting) => Readiness::NotYet { retry_in_ms: None },
                Some(Progress::Parked | Progress::Ended) | None => Readiness::Ready,
            };
            Ok((run.map(|run| run.describe(&id)), readiness))
        });
        Ok(Poll { call, topic })
    }

    /// Lists up to `count` runs whose ids follow `after`. It stops early once it has 4 MiB.
    pub fn runs(&self, filter: RunFilter, after: &[u8], count: usize) -> Result<Call<Vec<Run>>> {
        check_count("runs", count)?;
        let after = after.to_vec();
        Ok(self.0.query(move |store: &SagaStore<'_, '_>| store.runs(filter, &after, count)))
    }

    /// Like [`Client::saga_stats`], as a call.
    pub fn stats(&self) -> Call<Option<SagaStats>> {
        self.0.query(|store: &SagaStore<'_, '_>| store.stats())
    }
}

/// What [`Client::delete_saga`] does if some runs have not ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unfinished {
    /// It fails with [`Refusal::WrongState`].
    Refuse,
    /// It deletes them without compensation.
    Abandon,
}

impl Client {
    /// Lists the first `count` saga names that follow `after`, which is empty at first.
    pub fn sagas(&self, after: &[u8], count: usize) -> Result<Vec<Vec<u8>>> {
        namespace::list(self, SAGAS, after, count)
    }

    /// Returns the state of a saga, if it exists. It visits no runs and does not wait.
    pub fn saga_stats(&self, saga: &Saga) -> Result<Option<SagaStats>> {
        self.look(saga.name(), |view| saga.0.read(view, |store: &SagaStore<'_, '_>| store.stats()))?
    }

    /// Deletes a saga with all its runs, in constant time. The result says whether it existed.
    pub fn delete_saga(&self, saga: &Saga, unfinished: Unfinished) -> Pending<bool> {
        let namespace = saga.0.clone();
        self.run_over(Keys::All, Vec::new(), WriteOptions::default(), move |tx| {
            if unfinished == Unfinished::Refuse
                && let runs @ 1.. = namespace.read(tx, SagaHeader::count)?
            {
                return Err(Refusal::WrongState.error(format_args!("the saga has unfinished runs: {runs}")));
            }
            namespace.delete(tx)
        })
    }
}
