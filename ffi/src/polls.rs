//! A completion queue's waits for messages, tasks and refills, indexed by tag for cancellation.
//!
//! Does not: complete anything. The engine ends a cancelled wait as if it had timed out.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::backend::{Backend, either};
use crate::engine::AskId;
use crate::engine::services;

type Cancel = Backend<services::Cancel, corering_connect::Canceller>;

#[derive(Default)]
pub(crate) struct Polls(Mutex<BTreeMap<(u64, u64), Cancel>>);

impl Polls {
    fn open(&self) -> MutexGuard<'_, BTreeMap<(u64, u64), Cancel>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn insert(&self, user_data: u64, id: AskId, cancel: Cancel) {
        self.open().insert((user_data, id.0), cancel);
    }

    pub(crate) fn remove(&self, user_data: u64, id: AskId) {
        self.open().remove(&(user_data, id.0));
    }

    /// Cancels the waits with these tags. Returns false if there are none.
    pub(crate) fn cancel(&self, tags: RangeInclusive<u64>) -> bool {
        let keys = (*tags.start(), 0)..=(*tags.end(), u64::MAX);
        // A cancellation runs the completion, which takes the mutex.
        let found: Vec<_> = self.open().range(keys).map(|(_, cancel)| cancel.clone()).collect();
        found.iter().for_each(|cancel| either!(cancel, |cancel| cancel.cancel()));
        !found.is_empty()
    }
}
