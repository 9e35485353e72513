//! The evictor: a task that measures stored keys, and evicts the best victims of all shards.
//!
//! Guards: it locks one shard at a time, for one sample or one record. Only a leader runs it,
//! because a follower has no serving shards.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use corering_base::error::Error;
use corering_runtime::Executor;
use futures_lite::future::or;

use super::budget::Budget;
use super::caches::Caches;
use super::candidates::Sample;
use super::meter::victims_wanted;
use crate::client::Client;
use crate::shard::ShardHandle;

/// The interval at which expired keys are subtracted and the access clock advances.
const TICK: Duration = Duration::from_millis(100);
/// The delay after a shard could not take a write.
const RETRY: Duration = Duration::from_millis(5);
/// Keys and pages are measured in batches, of which this many run between two yields.
const MEASURE_BATCHES: usize = 8;
pub(crate) const MEASURE_BATCH_STEPS: usize = 64;
/// A batch that takes longer has waited for the disk.
const MEASURE_BATCH_TIME_MAX: Duration = Duration::from_millis(1);
/// After this many empty samples in a row, a budget has nothing to evict.
const EMPTY_SAMPLES_MAX: usize = 4;

pub(crate) async fn run(
    client: Client,
    caches: Arc<Caches>,
    shards: Vec<Arc<ShardHandle>>,
    executor: Rc<dyn Executor>,
) {
    let mut next_tick_ns = 0;
    loop {
        let now_ns = client.clock().monotonic_ns();
        if now_ns >= next_tick_ns {
            next_tick_ns = now_ns + TICK.as_nanos() as u64;
            // This notices a dropped keyspace. After any other error the limits in force remain.
            if let Err(Error::Closed) = client.load_cache_limits(None) {
                return;
            }
            caches.accesses.advance_clock(now_ns);
            for shard in &shards {
                shard.with_core(|core| core.with_meter(|meter, data| meter.tick(data)));
            }
        }
        let (config, mut pause) = (caches.config.load_full(), Duration::from_nanos(next_tick_ns - now_ns));
        if config.distinct_budgets().any(|budget| budget.is_measuring()) {
            for shard in &shards {
                if measure(&client, shard, &*executor).await {
                    pause = Duration::ZERO;
                }
            }
        }
        for budget in config.distinct_budgets() {
            if budget.is_exceeded() && !client.is_read_only() {
                pause = pause.min(evict(&client, &shards, budget));
            } else {
                budget.is_exhausted.store(false, Relaxed);
            }
        }
        if config.budgets.is_empty() {
            caches.wake.wait().await;
        } else if pause.is_zero() {
            executor.yield_now().await;
        } else {
            or(caches.wake.wait(), executor.sleep(pause)).await;
        }
    }
}

/// Returns whether more can be measured. Its reads block the thread, so after one that was slow, it
/// leaves the thread to the clients for as long.
async fn measure(client: &Client, shard: &ShardHandle, executor: &dyn Executor) -> bool {
    for _ in 0..MEASURE_BATCHES {
        let started_ns = client.clock().monotonic_ns();
        if !shard.with_core(|core| core.measure_caches(MEASURE_BATCH_STEPS)) {
            return false;
        }
        let taken = Duration::from_nanos(client.clock().monotonic_ns() - started_ns);
        if taken > MEASURE_BATCH_TIME_MAX {
            executor.sleep(taken.min(TICK)).await;
        }
    }
    executor.yield_now().await;
    true
}

/// Evicts the best victims of one sample. Returns the time until the next attempt.
fn evict(client: &Client, shards: &[Arc<ShardHandle>], budget: &Arc<Budget>) -> Duration {
    let wanted = victims_wanted(budget);
    let draw = |_| {
        let (mut sample, population) = (Sample::default(), budget.candidates());
        for shard in shards {
            shard.with_core(|core| {
                core.with_meter(|meter, data| meter.sample(data, budget, population, wanted, &mut sample))
            });
        }
        Some(sample.into_victims(wanted)).filter(|victims| !victims.is_empty())
    };
    let victims = (0..EMPTY_SAMPLES_MAX).find_map(draw);
    budget.is_exhausted.store(victims.is_none() && budget.is_exceeded(), Relaxed);
    let Some(mut victims) = victims else { return TICK };
    let mut pause = RETRY;
    while let Some(shard) = victims.first().map(|best| client.shard_of(&best.key)) {
        let own = victims.extract_if(.., |victim| client.shard_of(&victim.key) == shard).collect();
        if shards[shard.index()].with_core(|core| core.accepts() && core.evict(budget, own).is_some()) {
            pause = Duration::ZERO;
        }
    }
    pause
}
