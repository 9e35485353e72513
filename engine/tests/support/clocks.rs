//! Invariants of a cluster whose nodes have wrong wall clocks. No commit number is assigned twice,
//! and a clock that was set back does not affect keys written afterwards.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::raft::Term;
use corering_engine::runtime::Executor;
use corering_engine::{Client, Expiry, Keyspace, WriteOptions};
use parking_lot::Mutex;

/// Upper bound on the length of a run.
const RUN_MS: u64 = 15_000;

#[derive(Default)]
pub struct ClockChecker {
    /// The first and last commit number seen at the leader of each term, whether Raft committed it
    /// or not.
    numbers: Arc<Mutex<BTreeMap<Term, (u64, u64)>>>,
    /// Keys whose TTL outlasts the run, and whether their write was acknowledged.
    long_lived: RefCell<BTreeMap<String, bool>>,
}

impl ClockChecker {
    /// Runs while a replica is leader. Returns only with a violation.
    pub async fn watch(&self, client: Client, term: Term, executor: &dyn Executor) -> String {
        let expiry_check = async {
            match self.check_long_lived_keys(&client, term).await {
                Some(violation) => violation,
                None => std::future::pending().await,
            }
        };
        futures_lite::future::or(expiry_check, self.sample_commit_numbers(&client, term, executor)).await
    }

    /// Those whose write was acknowledged.
    pub fn long_lived_keys(&self) -> Vec<String> {
        let acknowledged = |(key, is_acknowledged): (&String, &bool)| is_acknowledged.then(|| key.clone());
        self.long_lived.borrow().iter().filter_map(acknowledged).collect()
    }

    /// Checks the keys of earlier terms, and writes another.
    async fn check_long_lived_keys(&self, client: &Client, term: Term) -> Option<String> {
        let keys = self.long_lived_keys();
        client.let_in().await.ok()?;
        if let Some(key) = keys.iter().find(|key| matches!(client.get(Keyspace::DEFAULT, key.as_bytes()), Ok(None))) {
            return Some(format!("{key} expired early, in term {term}"));
        }
        let (key, expiry_ms) = (format!("lasting:{term}"), client.clock().wall_ms() + 2 * RUN_MS);
        self.long_lived.borrow_mut().insert(key.clone(), false);
        let options = WriteOptions { expiry: Expiry::at_ms(expiry_ms), ..WriteOptions::default() };
        client.put(Keyspace::DEFAULT, key.as_bytes(), b"", options).await.ok()?;
        self.long_lived.borrow_mut().insert(key, true);
        None
    }

    async fn sample_commit_numbers(&self, client: &Client, term: Term, executor: &dyn Executor) -> String {
        loop {
            let numbers = Arc::clone(&self.numbers);
            // The operation runs immediately, but its result may never arrive.
            drop(client.run(b"", WriteOptions::default(), move |tx| {
                let last = tx.last_commit().0;
                numbers.lock().entry(term).or_insert((last, last)).1 = last;
                Ok(())
            }));
            executor.sleep(Duration::from_millis(5)).await;
        }
    }

    /// Checks, at the end of a run, that the commit numbers of successive terms do not overlap.
    pub fn check_numbers(&self) -> Result<(), String> {
        let numbers = self.numbers.lock();
        match numbers.iter().zip(numbers.iter().skip(1)).find(|((_, (_, last)), (_, (first, _)))| first < last) {
            Some((before, after)) => Err(format!("commit numbers were assigned twice: {before:?}, then {after:?}")),
            None => Ok(()),
        }
    }
}
