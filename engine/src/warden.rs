//! The session reaper and deadlock detector: it ends expired sessions and breaks cycles of waiting
//! sessions. No single shard can see either.
//!
//! Guards: once a session starts to end, it is ended on every shard. A lasting deadlock loses its
//! youngest wait within two checks. The task is idle while there is nothing to check.

use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_txn::lock::deadlock::{Detector, Victim};
use futures_lite::future::{or, pending};

use crate::client::{Client, Local};

/// Interval of deadlock checks while there are waiters. The second check that sees a cycle breaks
/// it, within a second.
const LOOK: Duration = Duration::from_millis(200);
/// Longest interval. Slow checks are spaced out to take a tenth of the time, as long as two of them
/// fit into a second.
const LOOK_MAX: Duration = Duration::from_millis(400);
/// Delay before a suspected cycle is checked again.
const SECOND_LOOK: Duration = Duration::from_millis(20);

pub async fn watch(local: Local) {
    let Local { client, executor, .. } = local;
    let mut detector = Detector::default();
    // The time of the next deadlock check, while there are waiters.
    let mut next_look_ms = None;
    let mut is_second = false;
    loop {
        let Ok(unfinished) = end_sessions(&client).await else { return };
        let mut now_ms = client.now_ms();
        if next_look_ms.is_some_and(|at| at <= now_ms) {
            let Ok(suspects) = look_for_circles(&client, &mut detector).await else { return };
            let looked = Duration::from_millis(client.now_ms() - now_ms);
            now_ms = client.now_ms();
            is_second = suspects && !is_second;
            let pause = if is_second { SECOND_LOOK } else { (looked * 9).clamp(LOOK, LOOK_MAX) };
            next_look_ms = Some(now_ms + pause.as_millis() as u64);
        }
        // The first new waiter wakes this task. A wait that ends before the first check causes no
        // check.
        if !client.watch_waits(true) && !client.watch_waits(false) {
            next_look_ms = None;
            detector.see_nothing();
        } else {
            next_look_ms.get_or_insert(now_ms + LOOK.as_millis() as u64);
        }
        if unfinished {
            // Sleep unconditionally, because a failed attempt also wakes this task.
            executor.sleep(LOOK).await;
            continue;
        }
        let due_ms = [client.next_session_due_ms(), next_look_ms].into_iter().flatten().min();
        let slept = async {
            match due_ms {
                Some(at_ms) => executor.sleep(Duration::from_millis(at_ms.saturating_sub(now_ms))).await,
                None => pending().await,
            }
        };
        or(client.lock_stir(), slept).await;
    }
}

/// Ends the expired sessions. Returns true if some could not be ended yet, and an error if the
/// engine is closing.
async fn end_sessions(client: &Client) -> Result<bool> {
    let mut failed = false;
    for some in client.sessions_to_end().chunks(client.sessions_at_once()) {
        let ends: Vec<_> = some.iter().map(|id| (id, client.finish_session(*id))).collect();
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
async fn look_for_circles(client: &Client, detector: &mut Detector) -> Result<bool> {
    let entangled = client.entangled().await?;
    if entangled.is_empty() {
        detector.see_nothing();
        return Ok(false);
    }
    let blocked = client.blocked(entangled).await?;
    for Victim { wait, cycle } in detector.look(&blocked) {
        if let Some(name) = client.give_way(wait, cycle.clone()).await? {
            let name = String::from_utf8_lossy(&name).into_owned();
            tracing::info!(lock = %name, sessions = ?cycle, "broke a deadlock between waiting sessions");
        }
    }
    Ok(detector.has_suspects())
}
