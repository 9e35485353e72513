//! Runs the transaction workload of `corering_proof::txn::load` on an engine, from blocking threads
//! or from simulation tasks.

// Each test binary uses only one of the two modes.
#![allow(dead_code)]

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::atomic::AtomicI64;

use corering_engine::{
    Client, Error, Expiry, Fate, Keys, Keyspace, Kind, Pending, ScanRange, TransactionId, TransactionOptions,
    WriteOptions,
};
use corering_proof::txn::load::{Course, Doing, Plan, Step, Way};
use corering_proof::txn::{Outcome, Txn};

const KS: Keyspace = Keyspace::DEFAULT;

/// A transaction that may have committed, although its client got no result.
pub struct UnderWay {
    pub txn: Txn,
    pub id: Option<TransactionId>,
}

/// The history of one client.
#[derive(Default)]
pub struct Record {
    pub done: Vec<Txn>,
    pub under_way: Option<UnderWay>,
    /// A violation that the client saw directly, without a history check.
    pub wrong: Option<String>,
}

/// One client of the workload.
pub struct Player<'a> {
    pub client: Client,
    pub number: u32,
    pub course: Course,
    pub values: &'a AtomicI64,
    pub tick: &'a dyn Fn() -> u64,
    /// Whether the client runs in its own thread and blocks on results.
    pub blocks: bool,
    pub write: WriteOptions,
}

impl Player<'_> {
    async fn answer<T>(&self, pending: Pending<T>) -> Result<T, Error> {
        if self.blocks { pending.wait() } else { pending.await }
    }

    /// Runs one transaction. Returns `false` if the engine is gone; the transaction in flight then
    /// stays in the record.
    pub async fn one(&self, below: &mut dyn FnMut(u64) -> u64, record: &RefCell<Record>) -> bool {
        let plan = self.course.plan(&mut *below, self.values);
        let asked = (self.tick)();
        let mut doing = Doing::new(self.course);
        let mut wrong = None;
        let done = match plan.way {
            Way::Interactive | Way::ReadOnly => self.interactive(&plan, asked, &mut doing, &mut wrong, record).await,
            Way::AtOnce => self.at_once(&plan, asked, &mut doing, record).await,
            Way::Single => self.single(&plan, &mut doing),
        };
        let outcome = match done {
            Ok(()) => Outcome::Committed { at: (self.tick)() },
            Err(error) if error.is_retryable() => Outcome::Aborted,
            Err(_) => return false,
        };
        let mut record = record.borrow_mut();
        record.under_way = None;
        if matches!(outcome, Outcome::Committed { .. }) && wrong.is_some() {
            record.wrong = wrong;
        }
        record.done.push(Txn { client: self.number, actions: doing.actions, asked, outcome });
        true
    }

    fn single(&self, plan: &Plan, doing: &mut Doing) -> Result<(), Error> {
        for step in &plan.steps {
            if let Step::Look { key, .. } = *step {
                let found = self.client.get(KS, &self.course.key(key))?;
                doing.looked(key, found.as_ref().map(|value| &value.bytes[..]));
            }
        }
        Ok(())
    }

    async fn interactive(
        &self,
        plan: &Plan,
        asked: u64,
        doing: &mut Doing,
        wrong: &mut Option<String>,
        record: &RefCell<Record>,
    ) -> Result<(), Error> {
        let options = TransactionOptions {
            read_only: plan.way == Way::ReadOnly,
            durability: self.write.durability,
            ..TransactionOptions::default()
        };
        let mut tx = self.client.begin(options)?;
        for step in &plan.steps {
            match *step {
                Step::Look { key, keep } | Step::Change { key, keep, .. } => {
                    let name = self.course.key(key);
                    let found = if keep {
                        let kept = tx.keep(KS, &name)?;
                        self.answer(kept).await?;
                        tx.get_kept(KS, &name)?
                    } else {
                        tx.get(KS, &name)?
                    };
                    let found = found.as_ref().map(|value| &value.bytes[..]);
                    match *step {
                        Step::Change { value, by, .. } => {
                            if let Some(bytes) = doing.change(key, found, value, by) {
                                tx.put(KS, &name, &bytes)?;
                            }
                        }
                        Step::Look { .. } | Step::LookAtAll => doing.looked(key, found),
                    }
                }
                Step::LookAtAll => {
                    let all = ScanRange::prefix(KS, &self.course.prefix());
                    let rows = if self.blocks { tx.scan(all, 1000)? } else { tx.scan_async(all, 1000).await? };
                    // Only a transaction that commits is guaranteed to have seen a consistent
                    // state.
                    *wrong = doing.looked_at_all(rows.iter().map(|row| (&row.key[..], &row.value.bytes[..]))).err();
                }
            }
        }
        let txn = Txn { client: self.number, actions: doing.actions.clone(), asked, outcome: Outcome::Unknown };
        record.borrow_mut().under_way = Some(UnderWay { txn, id: Some(tx.id()) });
        let commit = tx.commit();
        self.answer(commit).await.map(drop)
    }

    async fn at_once(&self, plan: &Plan, asked: u64, doing: &mut Doing, record: &RefCell<Record>) -> Result<(), Error> {
        let actions = Doing::unknown(self.course, plan);
        let txn = Txn { client: self.number, actions: actions.clone(), asked, outcome: Outcome::Unknown };
        record.borrow_mut().under_way = Some(UnderWay { txn, id: None });
        // The intended actions, in case the operation is rejected.
        doing.actions = actions;
        let (course, steps) = (self.course, plan.steps.clone());
        let names: BTreeSet<Vec<u8>> = steps.iter().filter_map(key_of).map(|key| course.key(key)).collect();
        let names: Vec<&[u8]> = names.iter().map(|name| &name[..]).collect();
        let done = self.client.run_over(Keys::Of(&names), Vec::new(), self.write, move |tx| {
            let mut doing = Doing::new(course);
            for step in &steps {
                let Some(key) = key_of(step) else { continue };
                let name = course.key(key);
                let found = tx.get(KS, &name)?.map(|value| value.bytes.to_vec());
                match *step {
                    Step::Change { value, by, .. } => {
                        if let Some(bytes) = doing.change(key, found.as_deref(), value, by) {
                            tx.put(KS, &name, &bytes, Kind::BYTES, Expiry::NEVER)?;
                        }
                    }
                    Step::Look { .. } | Step::LookAtAll => doing.looked(key, found.as_deref()),
                }
            }
            Ok(doing)
        });
        *doing = self.answer(done).await?;
        Ok(())
    }
}

fn key_of(step: &Step) -> Option<u64> {
    match *step {
        Step::Look { key, .. } | Step::Change { key, .. } => Some(key),
        Step::LookAtAll => None,
    }
}

impl Record {
    /// After a reopen, resolves the outcome of the transaction that was in flight, if it has an id.
    pub async fn settle(record: &RefCell<Record>, client: &Client, tick: &dyn Fn() -> u64) -> Result<(), Error> {
        let under_way = record.borrow_mut().under_way.take();
        let Some(UnderWay { mut txn, id }) = under_way else { return Ok(()) };
        if let Some(id) = id {
            txn.outcome = match client.fate(id).await? {
                Fate::Committed(_) => Outcome::Committed { at: tick() },
                // A transaction without writes has no recorded outcome. Treating it as aborted
                // makes no observable difference.
                Fate::NotCommitted => Outcome::Aborted,
            };
        }
        record.borrow_mut().done.push(txn);
        Ok(())
    }
}
