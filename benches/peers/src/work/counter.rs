//! Durable transactions from many threads that all increment one counter.
//!
//! Guards: the counter must equal the number of commits afterwards.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use super::Size;
use crate::child::Reporter;
use crate::figures::Figure;
use crate::measure::run;
use crate::store::Outcome;
use crate::tx::{self, Access};

const THREADS: u64 = 64;
const KEY: &[u8] = b"counter";

pub fn measure(system: &str, size: Size, dir: &Path, reporter: &mut Reporter) -> Outcome<()> {
    let store = &*tx::open(system, dir)?;
    reporter.settings(store.settings());
    let commits = &AtomicU64::new(0);
    reporter.measure("counter_64", || {
        let conflicts = &AtomicU64::new(0);
        let measured = run(THREADS, size.times(), |_| {
            let mut session = store.session()?;
            Ok(move || {
                let retries = tx::run(&mut *session, Access::Writes, &mut |tx| tx.increment(KEY))?;
                conflicts.fetch_add(retries.into(), Ordering::Relaxed);
                commits.fetch_add(1, Ordering::Relaxed);
                Ok(1)
            })
        })?;
        let (mut counter, commits) = (0, commits.load(Ordering::Relaxed));
        tx::run(&mut *store.session()?, Access::Reads, &mut |tx| {
            counter = tx::parse_counter(tx.get(KEY)?)?;
            Ok(())
        })?;
        if counter != commits {
            return Err(format!("the counter is {counter} after {commits} commits"));
        }
        Ok(Some(measured.with(Figure::Conflicts, conflicts.load(Ordering::Relaxed) as f64)))
    });
    Ok(())
}
