//! The session reaper and deadlock detector: it ends expired sessions and breaks cycles of waiting
//! sessions. No single shard can see either.
//!
//! Guards: once a session starts to end, it is ended on every shard. A lasting deadlock loses its
//! youngest wait within two checks. The task is idle while there is nothing to check.

use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_txn::lock::deadlock::{DeadlockDetector, Victim};
use futures_lite::future::{or, pending};

use crate::client::{Client, Local};

/// Interval of deadlock checks while there are waiters. The second check that sees a cycle breaks
/// it, within a second.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Longest interval. Slow checks are spaced out to take a tenth of the time, as long as two of them
/// fit into a second.
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(400);
/// Delay before a suspected cycle is checked again.
const RECHECK_DELAY: Duration = Duration::from_millis(20);

pub async fn run(local: Local) {
    let Local { client, executor, .. } = local;
    let mut detector = DeadlockDetector::default();
    // The time of the next deadlock check, while there are waiters.
    let mut next_check_ms = None;
    let mut is_recheck = false;
    loop {
        let Ok(unfinished) = end_sessions(&client).await else { return };
        let mut now_ms = client.now_ms();
        if next_check_ms.is_some_and(|at| at <= now_ms) {
            let Ok(suspects) = break_deadlocks(&client, &mut detector).await else { return };
            let check_duration = Duration::from_millis(client.now_ms() - now_ms);
            now_ms = client.now_ms();
            is_recheck = suspects && !is_recheck;
            let pause =
                if is_recheck { RECHECK_DELAY } else { (check_duration * 9).clamp(CHECK_INTERVAL, CHECK_INTERVAL_MAX) };
            next_check_ms = Some(now_ms + pause.as_millis() as u64);
        }
        // The first new waiter wakes this task. A wait that ends before the first check causes no
        // check.
        if !client.watch_waits(true) && !client.watch_waits(false) {
            next_check_ms = None;
            detector.reset();
        } else {
            next_check_ms.get_or_insert(now_ms + CHECK_INTERVAL.as_millis() as u64);
        }
        if unfinished {
            // Sleep unconditionally, because a failed attempt also wakes this task.
            executor.sleep(CHECK_INTERVAL).await;
            continue;
        }
        let due_ms = [client.next_session_due_ms(), next_check_ms].into_iter().flatten().min();
        let timer = async {
            match due_ms {
                Some(at_ms) => executor.sleep(Duration::from_millis(at_ms.saturating_sub(now_ms))).await,
                None => pending().await,
            }
        };
        or(client.wait_for_lock_activity(), timer).await;
    }
}

/// Ends the expired sessions. Returns true if some could not be ended yet, and an error if the
/// engine is closing.
async fn end_sessions(client: &Client) -> Result<bool> {
    let mut failed = false;
    for chunk in client.sessions_to_end().chunks(client.session_end_batch_len()) {
        let ends: Vec<_> = chunk.iter().map(|id| (id, client.finish_session(*id))).collect();
        for (id, end) in ends {
            match end.await {
                Ok(()) => {}
                Err(Error::Closed) => return Err(Error::Closed),
                Err(error) => {
                    if !matches!(error, Error::Poisoned(_)) {
                        tracing::warn!(session = %id, %error, "cannot finish ending a session; will retry");
                    }
                    failed = true;
                }
            }
        }
    }
    Ok(failed)
}

/// Aborts one wait of each cycle that the previous check also saw. Returns true if more cycles are
/// suspected.
async fn break_deadlocks(client: &Client, detector: &mut DeadlockDetector) -> Result<bool> {
    let candidates = client.deadlock_candidates().await?;
    if candidates.is_empty() {
        detector.reset();
        return Ok(false);
    }
    let blocked = client.blocked_waits(candidates).await?;
    for Victim { wait, cycle } in detector.detect(&blocked) {
        if let Some(name) = client.abort_victim(wait, cycle.clone()).await? {
            let name = String::from_utf8_lossy(&name).into_owned();
            tracing::info!(lock = %name, sessions = ?cycle, "broke a deadlock between waiting sessions");
        }
    }
    Ok(detector.has_suspects())
}
