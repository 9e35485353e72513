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
use corering_proof::txn::workload::{Step, TxnPlan, TxnRecorder, TxnStyle, WorkloadInstance};
use corering_proof::txn::{Outcome, Txn};

const KS: Keyspace = Keyspace::DEFAULT;

/// A transaction that may have committed, although its client got no result.
pub struct InFlight {
    pub txn: Txn,
    pub id: Option<TransactionId>,
}

/// The history of one client.
#[derive(Default)]
pub struct ClientRecord {
    pub done: Vec<Txn>,
    pub in_flight: Option<InFlight>,
    /// A violation that the client saw directly, without a history check.
    pub violation: Option<String>,
}

/// One client of the workload.
pub struct WorkloadClient<'a> {
    pub client: Client,
    pub number: u32,
    pub workload: WorkloadInstance,
    pub values: &'a AtomicI64,
    pub tick: &'a dyn Fn() -> u64,
    /// Whether the client runs in its own thread and blocks on results.
    pub is_blocking: bool,
    pub write_options: WriteOptions,
}

impl WorkloadClient<'_> {
    async fn resolve<T>(&self, pending: Pending<T>) -> Result<T, Error> {
        if self.is_blocking { pending.wait() } else { pending.await }
    }

    /// Runs one transaction. Returns `false` if the engine is gone; the transaction in flight then
    /// stays in the record.
    pub async fn run_transaction(&self, below: &mut dyn FnMut(u64) -> u64, record: &RefCell<ClientRecord>) -> bool {
        let plan = self.workload.plan(&mut *below, self.values);
        let invoked_at = (self.tick)();
        let mut execution = TxnRecorder::new(self.workload);
        let mut violation = None;
        let done = match plan.style {
            TxnStyle::Interactive | TxnStyle::ReadOnly => {
                self.run_interactive(&plan, invoked_at, &mut execution, &mut violation, record).await
            }
            TxnStyle::OneShot => self.run_atomic_op(&plan, invoked_at, &mut execution, record).await,
            TxnStyle::Single => self.run_single(&plan, &mut execution),
        };
        let outcome = match done {
            Ok(()) => Outcome::Committed { at: (self.tick)() },
            Err(error) if error.is_retryable() => Outcome::Aborted,
            Err(_) => return false,
        };
        let mut record = record.borrow_mut();
        record.in_flight = None;
        if matches!(outcome, Outcome::Committed { .. }) && violation.is_some() {
            record.violation = violation;
        }
        record.done.push(Txn { client: self.number, actions: execution.actions, invoked: invoked_at, outcome });
        true
    }

    fn run_single(&self, plan: &TxnPlan, execution: &mut TxnRecorder) -> Result<(), Error> {
        for step in &plan.steps {
            if let Step::Read { key, .. } = *step {
                let found = self.client.get(KS, &self.workload.key(key))?;
                execution.record_read(key, found.as_ref().map(|value| &value.bytes[..]));
            }
        }
        Ok(())
    }

    async fn run_interactive(
        &self,
        plan: &TxnPlan,
        invoked_at: u64,
        execution: &mut TxnRecorder,
        violation: &mut Option<String>,
        record: &RefCell<ClientRecord>,
    ) -> Result<(), Error> {
        let options = TransactionOptions {
            read_only: plan.style == TxnStyle::ReadOnly,
            durability: self.write_options.durability,
            ..TransactionOptions::default()
        };
        let mut tx = self.client.begin(options)?;
        for step in &plan.steps {
            match *step {
                Step::Read { key, for_update: keep } | Step::Update { key, for_update: keep, .. } => {
                    let name = self.workload.key(key);
                    let found = if keep {
                        let key_lock = tx.keep(KS, &name)?;
                        self.resolve(key_lock).await?;
                        tx.get_kept(KS, &name)?
                    } else {
                        tx.get(KS, &name)?
                    };
                    let found = found.as_ref().map(|value| &value.bytes[..]);
                    match *step {
                        Step::Update { value, by, .. } => {
                            if let Some(bytes) = execution.record_update(key, found, value, by) {
                                tx.put(KS, &name, &bytes)?;
                            }
                        }
                        Step::Read { .. } | Step::ReadAll => execution.record_read(key, found),
                    }
                }
                Step::ReadAll => {
                    let all = ScanRange::prefix(KS, &self.workload.prefix());
                    let rows = if self.is_blocking { tx.scan(all, 1000)? } else { tx.scan_async(all, 1000).await? };
                    // Only a transaction that commits is guaranteed to have seen a consistent
                    // state.
                    *violation =
                        execution.record_read_all(rows.iter().map(|row| (&row.key[..], &row.value.bytes[..]))).err();
                }
            }
        }
        let txn = Txn {
            client: self.number,
            actions: execution.actions.clone(),
            invoked: invoked_at,
            outcome: Outcome::Unknown,
        };
        record.borrow_mut().in_flight = Some(InFlight { txn, id: Some(tx.id()) });
        let commit = tx.commit();
        self.resolve(commit).await.map(drop)
    }

    async fn run_atomic_op(
        &self,
        plan: &TxnPlan,
        invoked_at: u64,
        execution: &mut TxnRecorder,
        record: &RefCell<ClientRecord>,
    ) -> Result<(), Error> {
        let actions = TxnRecorder::intended_writes(self.workload, plan);
        let txn = Txn { client: self.number, actions: actions.clone(), invoked: invoked_at, outcome: Outcome::Unknown };
        record.borrow_mut().in_flight = Some(InFlight { txn, id: None });
        // The intended actions, in case the operation is rejected.
        execution.actions = actions;
        let (workload, steps) = (self.workload, plan.steps.clone());
        let names: BTreeSet<Vec<u8>> = steps.iter().filter_map(key_of).map(|key| workload.key(key)).collect();
        let names: Vec<&[u8]> = names.iter().map(|name| &name[..]).collect();
        let done = self.client.run_over(Keys::Of(&names), Vec::new(), self.write_options, move |tx| {
            let mut execution = TxnRecorder::new(workload);
            for step in &steps {
                let Some(key) = key_of(step) else { continue };
                let name = workload.key(key);
                let found = tx.get(KS, &name)?.map(|value| value.bytes.to_vec());
                match *step {
                    Step::Update { value, by, .. } => {
                        if let Some(bytes) = execution.record_update(key, found.as_deref(), value, by) {
                            tx.put(KS, &name, &bytes, Kind::BYTES, Expiry::NEVER)?;
                        }
                    }
                    Step::Read { .. } | Step::ReadAll => execution.record_read(key, found.as_deref()),
                }
            }
            Ok(execution)
        });
        *execution = self.resolve(done).await?;
        Ok(())
    }
}

fn key_of(step: &Step) -> Option<u64> {
    match *step {
        Step::Read { key, .. } | Step::Update { key, .. } => Some(key),
        Step::ReadAll => None,
    }
}

impl ClientRecord {
    /// After a reopen, resolves the outcome of the transaction that was in flight, if it has an id.
    pub async fn resolve_in_flight(
        record: &RefCell<ClientRecord>,
        client: &Client,
        tick: &dyn Fn() -> u64,
    ) -> Result<(), Error> {
        let in_flight = record.borrow_mut().in_flight.take();
        let Some(InFlight { mut txn, id }) = in_flight else { return Ok(()) };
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
