//! The value that a key had before a change.
//!
//! Guards: it is read under the shard's lock, just before the commit is applied, and only for keys
//! of watches that asked for it. Neither the log nor the hub's history stores it.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use corering_base::error::Result;
use corering_base::ids::{Keyspace, Kind};
use corering_base::value::Value;
use corering_lsm::Lookup;
use corering_lsm::collection::pieces::reassemble;

use super::{Change, WatchSelection, What};
use crate::shard::read_view::{Look, live};

/// The state of a key before the commit that changed it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Previous {
    /// The key had this value. For a deletion it may be an expired value, if that was still stored.
    Value(Arc<Value>),
    /// The key did not exist, or had expired.
    Absent,
    /// The change was replayed for a watch that starts in the past and had not caught up yet, or
    /// the old value is in a damaged block.
    Unavailable,
}

impl Previous {
    pub(super) fn bytes(&self) -> u64 {
        let value = if let Previous::Value(value) = self { size_of::<Value>() + value.bytes.len() } else { 0 };
        (size_of::<Previous>() + value) as u64
    }

    /// `before` is a view of the shard without the change's commit.
    fn read(change: &Change, before: &Look<'_>) -> Result<Previous> {
        let stored = match (before.state.get(change.keyspace, &change.key, before.at)?, &change.what) {
            // The deletion that reports an expiry carries the expired value.
            (Lookup::Found(stored), What::Deleted) => Some(stored),
            (found, _) => live(found, || before.now()),
        };
        let Some(stored) = stored else { return Ok(Previous::Absent) };
        Ok(Previous::Value(Arc::new(match stored.kind {
            Kind::PIECES => reassemble(before, change.keyspace, &change.key, stored)?,
            _ => stored.to_value(),
        })))
    }
}

/// The previous values of one commit's keys.
#[derive(Default, Debug)]
pub struct PreviousValues(BTreeMap<Keyspace, BTreeMap<Vec<u8>, Previous>>);

impl PreviousValues {
    pub fn get(&self, change: &Change) -> Previous {
        let found = self.0.get(&change.keyspace).and_then(|keys| keys.get(&change.key));
        found.cloned().unwrap_or(Previous::Unavailable)
    }

    pub fn merge(&mut self, other: PreviousValues) {
        other.0.into_iter().for_each(|(keyspace, keys)| self.0.entry(keyspace).or_default().extend(keys));
    }

    pub fn bytes(&self) -> u64 {
        self.0.values().flatten().map(|(key, previous)| key.len() as u64 + previous.bytes()).sum()
    }
}

type Selected = Arc<(Keyspace, WatchSelection)>;

/// The selections of the watches that want previous values.
#[derive(Default)]
pub struct PreviousRequests(ArcSwap<Vec<Selected>>);

/// An entry in [`PreviousRequests`], which is removed on drop.
pub struct PreviousRequest(Arc<PreviousRequests>, Selected);

impl PreviousRequests {
    pub fn add(self: &Arc<Self>, keyspace: Keyspace, selection: &WatchSelection) -> PreviousRequest {
        let selected = Arc::new((keyspace, selection.clone()));
        self.0.rcu(|all| all.iter().chain([&selected]).cloned().collect::<Vec<_>>());
        PreviousRequest(Arc::clone(self), selected)
    }

    pub fn is_empty(&self) -> bool {
        self.0.load().is_empty()
    }

    /// Reads the requested values that `changes` are about to replace.
    pub fn read(&self, changes: &[Arc<Change>], before: &Look<'_>) -> PreviousValues {
        let (all, mut values) = (self.0.load(), PreviousValues::default());
        for change in changes {
            if all.iter().any(|selected| selected.0 == change.keyspace && selected.1.matches(&change.key)) {
                let previous = Previous::read(change, before).unwrap_or(Previous::Unavailable);
                values.0.entry(change.keyspace).or_default().insert(change.key.clone(), previous);
            }
        }
        values
    }
}

impl Drop for PreviousRequest {
    fn drop(&mut self) {
        let PreviousRequest(requests, own) = self;
        requests.0.rcu(|all| all.iter().filter(|other| !Arc::ptr_eq(other, own)).cloned().collect::<Vec<_>>());
    }
}
