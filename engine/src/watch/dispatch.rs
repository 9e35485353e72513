//! The dispatcher task: moves changes from the shards' feeds to the watches, and stops the feeds
//! after a period without watches.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::ids::CommitTs;
use corering_runtime::TaskClass;
use futures_lite::future::or;

use super::backlog::catch_up;
use super::expiry::{delete_expired, scan_expiries};
use crate::client::{Client, Local};

/// How long the feeds keep running without watches, so that a returning watcher can resume from
/// memory.
const LINGER: Duration = Duration::from_secs(10);

/// The longest sleep while a watched key has an expiry, because the wall clock may jump.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the last commit that may be reported. A leader's watches go on at the next leader, so they
/// must not see a write below `sync` before a quorum has it.
async fn await_committed(client: &Client) -> CommitTs {
    if client.proposer().is_none() {
        return CommitTs::MAX;
    }
    // Commit numbers are issued only while a shard is held, so the logs then have all commits up to this.
    let (hub, last) = (client.hub(), client.hub().last());
    let waits = client.shards().iter().filter(|_| hub.is_running()).filter_map(|shard| shard.sync_if_needed());
    for wait in Vec::from_iter(waits) {
        if wait.await.is_err() {
            return hub.frontier();
        }
    }
    last
}

pub async fn dispatch(local: Local) {
    let Local { client, executor, .. } = local;
    let hub = Arc::clone(client.hub());
    let linger_ms = LINGER.as_millis() as u64;
    let mut idle_since_ms = None;
    // Expired keys are deleted a few hundred at a time.
    let is_deleting = Rc::new(Cell::new(false));
    loop {
        let limit = await_committed(&client).await;
        let touched = hub.dispatch(limit, client.shards().iter().map(|handle| &*handle.view));
        touched.iter().for_each(|queue| queue.signal());
        for backlog in hub.take_new_backlogs() {
            let task = catch_up(client.clone(), Rc::clone(&executor), Arc::clone(&hub), backlog);
            executor.spawn(TaskClass::Background, Box::pin(task));
        }
        for scan in hub.take_expiry_scans() {
            let task = scan_expiries(client.clone(), Rc::clone(&executor), Arc::clone(&hub), scan);
            executor.spawn(TaskClass::Background, Box::pin(task));
        }
        if !is_deleting.get() {
            let due = hub.take_due(client.clock().wall_ms());
            if !due.is_empty() {
                is_deleting.set(true);
                let (hub, is_deleting) = (Arc::clone(&hub), Rc::clone(&is_deleting));
                let delete = delete_expired(client.clone(), Rc::clone(&executor), Arc::clone(&hub), due);
                let task = async move {
                    delete.await;
                    is_deleting.set(false);
                    hub.wake.set();
                };
                executor.spawn(TaskClass::Background, Box::pin(task));
            }
        }
        if !hub.is_idle() {
            idle_since_ms = None;
            match hub.next_expiry_ms().filter(|_| !is_deleting.get()) {
                Some(at_ms) => {
                    let left_ms = at_ms.saturating_sub(client.clock().wall_ms());
                    let delay = Duration::from_millis(left_ms).min(CLOCK_CHECK_INTERVAL);
                    or(hub.wake.wait(), executor.sleep(delay)).await;
                }
                None => hub.wake.wait().await,
            }
            continue;
        }
        let now_ms = client.now_ms();
        let until_ms = *idle_since_ms.get_or_insert(now_ms) + linger_ms;
        if now_ms < until_ms {
            or(hub.wake.wait(), executor.sleep(Duration::from_millis(until_ms - now_ms))).await;
        } else if let Some(round) = hub.stop_if_idle() {
            client.shards().iter().for_each(|handle| handle.with_core(|core| core.stop_feed(round)));
        }
    }
}
