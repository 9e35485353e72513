//! A shard's part in eviction (`eviction/`): it shows each record to its meter, and writes evictions.
//!
//! Guards: an eviction is logged, and waits in the commit queue like a client's delete. Otherwise a
//! client could find nothing to delete, and a crash could bring the stale value back.

use std::collections::BTreeMap;
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::Result;
use corering_base::ids::CommitTs;
use corering_base::options::Durability;
use corering_format::block::Op;
use corering_format::record::OpRef;

use super::core::ShardCore;
use super::range_deletes::range_tombstones;
use super::request::Reply;
use crate::eviction::budget::Budget;
use crate::eviction::caches::{Caches, Config};
use crate::eviction::candidates::Victim;
use crate::eviction::meter::{Meter, ShardData};
use crate::prepared::record::{PREPARED, Record};
use crate::write_batch::Destination;

/// Stored keys that a writer measures for each key that it writes, so that a cache cannot grow much
/// before its size is known.
const MEASURE_STEPS_PER_WRITE: usize = 64;

impl ShardCore {
    /// Calls `f` unless no keyspace has a limit.
    pub(crate) fn with_meter<T>(&mut self, f: impl FnOnce(&mut Meter, &ShardData<'_>) -> T) -> Option<T> {
        let ShardCore { meter: Some(meter), view, ring, ephemerals, clock, timestamps, .. } = self else { return None };
        Some(f(
            meter,
            &ShardData {
                id: view.id,
                state: view.latest().0,
                ring,
                ephemerals,
                intents: &view.intents,
                clock: &**clock,
                timestamps,
            },
        ))
    }

    pub(crate) fn configure_caches(&mut self, caches: &Arc<Caches>, config: &Arc<Config>) {
        if config.budgets.is_empty() {
            self.meter = None;
        } else {
            self.meter.get_or_insert_with(|| Box::new(Meter::new(caches, config, self.view.id)));
            self.with_meter(|meter, data| meter.configure(data, config));
        }
    }

    /// Measures up to `steps` stored keys and pages. Returns whether more can be measured at once.
    pub(crate) fn measure_caches(&mut self, steps: usize) -> bool {
        if self.refusal().is_some() || self.is_paused {
            return false;
        }
        if let Some(is_permanent) = self.meter.as_ref().and_then(|meter| meter.needs_order()) {
            self.ensure_ordered(is_permanent);
        }
        self.with_meter(|meter, data| meter.measure(data, steps)).unwrap_or(false)
    }

    /// Charges a record that is about to be inserted into the memtable.
    #[inline(never)]
    pub(super) fn meter_record<'a>(&mut self, commit: CommitTs, ops: impl Iterator<Item = OpRef<'a>>) {
        let ops = self.metered(ops);
        if !ops.is_empty() {
            self.with_meter(|meter, data| meter.record(data, commit, &ops));
        }
    }

    fn metered<'a>(&self, ops: impl Iterator<Item = OpRef<'a>>) -> Vec<OpRef<'a>> {
        ops.filter(|op| self.meter.as_ref().is_some_and(|meter| meter.covers(op))).collect()
    }

    /// Whether the engine, and not a server above it, refuses writes to a full cache.
    #[inline]
    pub(super) fn checks_cache_limits(&self) -> bool {
        self.meter.as_ref().is_some_and(|meter| meter.config.server.is_none())
    }

    /// Does the work that earlier writes have left: measuring, and evicting as much as they added to
    /// a cache whose evictor has fallen behind. The shard must have no stalled request.
    #[inline(never)]
    pub(super) fn assist_evictor(&mut self) {
        let Some(meter) = self.meter.as_mut().filter(|meter| meter.has_work_for_writers()) else { return };
        if let writes @ 1.. = std::mem::take(&mut meter.unmeasured_writes) {
            self.measure_caches(writes * MEASURE_STEPS_PER_WRITE);
        }
        while let Some((budget, mut debt)) = self.meter.as_mut().and_then(|meter| meter.take_debt()) {
            // Twice the debt makes up for evictions that found no log space.
            debt *= 2;
            while debt > 0 && budget.is_exceeded() {
                let victims = self.with_meter(|meter, data| meter.local_victims(data, &budget)).unwrap_or_default();
                let Some(freed) = self.evict(&budget, victims) else { break };
                debt -= freed;
            }
        }
    }

    /// Evicts the victims that still have to go. Returns the freed bytes, or `None` if another attempt
    /// would fail too. The shard must have no stalled request.
    pub(crate) fn evict(&mut self, budget: &Arc<Budget>, victims: Vec<Victim>) -> Option<i64> {
        if victims.is_empty() || self.refusal().is_some() {
            return None;
        }
        let (victims, config) =
            self.with_meter(|meter, data| (meter.confirm(data, budget, victims), Arc::clone(&meter.config)))?;
        if victims.is_empty() {
            return Some(0);
        }
        let level = if planted(Canary::EvictWithoutSync) { Durability::None } else { config.durability };
        let deletes = victims.iter().enumerate().map(|(nth, (victim, _))| {
            let is_logged = nth == 0 || !planted(Canary::EvictWithoutLog);
            let op = OpRef { keyspace: victim.keyspace, key: &victim.key, change: Op::Delete };
            (op, if is_logged { Destination::LogAndMemory } else { Destination::MemoryOnly })
        });
        let Ok((commit, need)) = self.write_routed(deletes, level) else {
            (self.outbox.kick_background, self.outbox.kick_flusher) = (true, true);
            return None;
        };
        self.meter.as_mut()?.count_evictions(&victims);
        let freed = victims.iter().map(|(_, bytes)| bytes).sum();
        let keys = victims.into_iter().map(|(victim, _)| (victim.keyspace, victim.key));
        let notify = config.server.as_ref().map(|server| server.listener.evicting(keys.collect()));
        let reply = Reply::new(move |done| notify.filter(|_| done.is_ok()).map_or((), |notify| notify()));
        self.enqueue_waiter(need, Some(commit), reply);
        // No caller waits for this commit.
        self.start_pending_io();
        Some(freed)
    }
}

/// Refuses a commit that grows a full cache. `parts` has the writes of some of the `cores`, by index.
#[inline(never)]
pub(super) fn check_cache_limits<'a, O: Iterator<Item = OpRef<'a>>>(
    cores: &mut [&mut ShardCore],
    parts: impl Iterator<Item = (usize, O)> + Clone,
) -> Result<()> {
    let Some(meter) = &mut cores[0].meter else { return Ok(()) };
    let all = || parts.clone().flat_map(|(_, ops)| ops);
    // Nothing may refuse these writes once they are prepared.
    for prepared in all().filter(|op| op.keyspace == PREPARED && op.change != Op::Delete) {
        meter.check_value_sizes(Record::parse(prepared.change.value())?.writes.into_iter())?;
    }
    let bytes = all().map(|op| op.byte_len()).sum();
    if all().all(|op| meter.surely_admits(&op, bytes)) {
        return Ok(());
    }
    let mut growth = BTreeMap::new();
    for (index, ops) in parts.clone() {
        let ops = cores[index].metered(ops);
        cores[index].with_meter(|meter, data| meter.add_growth(data, &ops, &mut growth)).transpose()?;
    }
    let Some(meter) = &mut cores[0].meter else { return Ok(()) };
    // What a range delete frees is not known yet, so its commit may replace the keys of a full cache.
    for tombstone in range_tombstones(all()) {
        if growth.remove(&tombstone.keyspace).is_some() {
            meter.check_value_sizes(all().filter(|op| op.keyspace == tombstone.keyspace))?;
        }
    }
    meter.admit(&growth)
}
