//! Client reads: point reads, snapshot reads and scans. Each result is checked against the model.

use std::collections::BTreeMap;
use std::ops::Bound;

use corering_engine::{Keyspace, ScanRange, Snapshot, Value};

use super::{Found, SimClient};
use crate::swarm::model::View;
use crate::swarm::world::{COUNTER_NAMES, COUNTERS, Outcome};

impl SimClient {
    fn read(&self, key: usize) -> Result<(), String> {
        let (keyspace, name) = self.name(key);
        match self.world.classify("get", self.client.get(keyspace, &name))? {
            Outcome::Done(found) => self.world.model.borrow_mut().check_read(key, found.as_ref(), self.now_ms()),
            Outcome::Rejected | Outcome::Unknown => Ok(()),
        }
    }

    pub(super) fn get(&mut self) -> Result<(), String> {
        if self.rng.one_in(5) {
            let at = self.rng.index(COUNTER_NAMES.len());
            let result = self.client.get(COUNTERS, COUNTER_NAMES[at]);
            return match self.world.classify("get", result)? {
                Outcome::Done(found) => self.world.counters.borrow_mut()[at].check_read(found.as_ref()),
                Outcome::Rejected | Outcome::Unknown => Ok(()),
            };
        }
        let key = self.random_key();
        self.read(key)
    }

    pub(super) fn multi_get(&mut self) -> Result<(), String> {
        let keyspace = Keyspace(self.rng.below(2) as u16);
        let keys: Vec<usize> = (0..self.rng.between(1, 5)).map(|_| self.random_key()).collect();
        let keys: Vec<usize> = keys.into_iter().filter(|key| self.name(*key).0 == keyspace).collect();
        let names: Vec<Vec<u8>> = keys.iter().map(|key| self.name(*key).1).collect();
        let names: Vec<&[u8]> = names.iter().map(Vec::as_slice).collect();
        let Outcome::Done(found) = self.world.classify("multi_get", self.client.multi_get(keyspace, &names))? else {
            return Ok(());
        };
        for (key, found) in keys.iter().zip(&found) {
            self.world.model.borrow_mut().check_read(*key, found.as_ref(), self.now_ms())?;
        }
        Ok(())
    }

    async fn new_view(&mut self) -> Result<Option<(Snapshot, View)>, String> {
        let floors = self.world.model.borrow().floors();
        let now_ms = self.now_ms();
        let snapshot = self.client.snapshot_async().await;
        Ok(match self.world.classify("snapshot", snapshot)? {
            Outcome::Done(snapshot) => {
                let mut view = self.world.model.borrow().view(floors, Some(snapshot.version()));
                view.take_at(now_ms);
                Some((snapshot, view))
            }
            Outcome::Rejected | Outcome::Unknown => None,
        })
    }

    /// Takes a snapshot for later reads. Drops a random one first if three are held.
    pub(super) async fn take_snapshot(&mut self) -> Result<(), String> {
        if self.views.len() >= 3 {
            let old = self.rng.index(self.views.len());
            self.views.swap_remove(old);
        }
        let view = self.new_view().await?;
        self.views.extend(view);
        Ok(())
    }

    pub(super) fn read_snapshot(&mut self) -> Result<(), String> {
        if self.views.is_empty() {
            return Ok(());
        }
        let (key, at) = (self.random_key(), self.rng.index(self.views.len()));
        let (keyspace, name) = self.name(key);
        let now_ms = self.now_ms();
        let (snapshot, view) = &mut self.views[at];
        let result = self.client.get_at(snapshot, keyspace, &name);
        match self.world.classify("get_at", result)? {
            Outcome::Done(found) => self.world.model.borrow_mut().check_view_read(view, key, found.as_ref(), now_ms),
            Outcome::Rejected | Outcome::Unknown => Ok(()),
        }
    }

    pub(super) async fn scan_now(&mut self) -> Result<(), String> {
        let Some((snapshot, mut view)) = self.new_view().await? else { return Ok(()) };
        self.scan(&snapshot, &mut view).await
    }

    pub(super) async fn scan_snapshot(&mut self) -> Result<(), String> {
        if self.views.is_empty() {
            return Ok(());
        }
        let at = self.rng.index(self.views.len());
        let (snapshot, mut view) = self.views.swap_remove(at);
        self.scan(&snapshot, &mut view).await?;
        self.views.push((snapshot, view));
        Ok(())
    }

    /// Scans a whole range.
    pub async fn scan_all(&mut self, range: ScanRange) -> Result<(), String> {
        let Some((snapshot, mut view)) = self.new_view().await? else { return Ok(()) };
        self.scan_range(&snapshot, &mut view, range, usize::MAX).await
    }

    fn random_range(&mut self) -> ScanRange {
        let keyspace = Keyspace(self.rng.below(2) as u16);
        let reverse = self.rng.coin();
        let range = match self.rng.below(3) {
            0 => ScanRange::all(keyspace),
            1 => {
                let name = {
                    let key = self.random_key();
                    self.name(key).1
                };
                let len = self.rng.index(name.len() + 1);
                ScanRange::prefix(keyspace, &name[..len])
            }
            _ => {
                let mut bound = || {
                    let key = self.random_key();
                    let name = self.name(key).1;
                    [Bound::Unbounded, Bound::Included(name.clone()), Bound::Excluded(name)][self.rng.index(3)].clone()
                };
                ScanRange { lower: bound(), upper: bound(), ..ScanRange::all(keyspace) }
            }
        };
        ScanRange { reverse, ..range }
    }

    /// Scans all or part of a random range, yielding now and then, and checks every key in the
    /// scanned part.
    pub(super) async fn scan(&mut self, snapshot: &Snapshot, view: &mut View) -> Result<(), String> {
        let range = self.random_range();
        let limit = if self.rng.coin() { usize::MAX } else { self.rng.index(6) };
        self.scan_range(snapshot, view, range, limit).await
    }

    async fn scan_range(
        &mut self,
        snapshot: &Snapshot,
        view: &mut View,
        range: ScanRange,
        limit: usize,
    ) -> Result<(), String> {
        let scanning = self.client.scan_async(snapshot, range.clone()).await;
        let now_ms = self.now_ms();
        let Outcome::Done(mut scan) = self.world.classify("scan", scanning)? else { return Ok(()) };
        let mut found: Vec<(Vec<u8>, Value)> = Vec::new();
        let mut ended = false;
        while found.len() < limit {
            let Some(entry) = scan.next() else {
                ended = true;
                break;
            };
            let entry = entry.map_err(|e| format!("scan: {e}"))?;
            found.push((entry.key, entry.value));
            if self.rng.one_in(8) {
                self.executor.yield_now().await;
            }
        }
        self.check_scan(&range, found, ended, view, now_ms).map_err(|e| format!("scan of {range:?}: {e}"))
    }

    fn check_scan(
        &self,
        range: &ScanRange,
        found: Vec<(Vec<u8>, Value)>,
        ended: bool,
        view: &mut View,
        now_ms: u64,
    ) -> Result<(), String> {
        let in_order =
            |pair: &[(Vec<u8>, Value)]| if range.reverse { pair[0].0 > pair[1].0 } else { pair[0].0 < pair[1].0 };
        if !found.windows(2).all(in_order) {
            return Err("keys out of order".to_owned());
        }
        let last = found.last().map(|(key, _)| key.clone());
        let passed = |name: &Vec<u8>| {
            ended || last.as_ref().is_some_and(|last| if range.reverse { name >= last } else { name <= last })
        };
        let mut found: BTreeMap<Vec<u8>, Value> = found.into_iter().collect();
        let mut model = self.world.model.borrow_mut();
        for (key, (keyspace, name)) in model.names().to_vec().iter().enumerate() {
            if *keyspace == range.keyspace && is_in(range, name) && passed(name) {
                let value: Found = found.remove(name);
                model.check_view_read(view, key, value.as_ref(), now_ms)?;
            }
        }
        match found.keys().next() {
            None => Ok(()),
            Some(unexpected) => Err(format!("found {unexpected:?}, which is not in the range or was never written")),
        }
    }
}

fn is_in(range: &ScanRange, name: &Vec<u8>) -> bool {
    let above = match &range.lower {
        Bound::Unbounded => true,
        Bound::Included(bound) => name >= bound,
        Bound::Excluded(bound) => name > bound,
    };
    let below = match &range.upper {
        Bound::Unbounded => true,
        Bound::Included(bound) => name <= bound,
        Bound::Excluded(bound) => name < bound,
    };
    above && below
}
