//! Notices that a client has given up on requests that still wait in the cluster.
//!
//! Guards: such requests are not tried again. Their client may have written the same keys through
//! another node since.
//! Does not: cancel an attempt that is running, or affect a client that closes its sending side
//! with its last request and then waits for the replies.

use std::task::Poll;
use std::time::{Duration, Instant};

use futures_lite::future;

use super::thread::NodeThread;
use crate::connection::forwarding::execution::{HALF_CLOSE_MAX, STALL_MIN};
use crate::connection::handle::{Connection, Phase};
use crate::connection::registry::ClientFlags;

const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Runs beside a connection's requests. Sets [`ClientFlags::ABANDONED`] if the client closes the connection
/// while one of them is stalled. Never resolves.
pub async fn watch(connection: &Connection, thread: &NodeThread) {
    if !ends_in_a_stall(connection, thread).await || thread.follower.shared.services.is_stopping() {
        return future::pending().await;
    }
    connection.info.set(ClientFlags::ABANDONED, true);
    connection.info.mailbox.wake();
    while connection.info.has(ClientFlags::ABANDONED) {
        // The stalled request may yet succeed, but those behind it would be late.
        if thread.leader().is_none() && thread.root_link.uplink().is_none() {
            connection.skips_requests.set(true);
        }
        thread.sleep(CHECK_INTERVAL).await;
    }
    future::pending().await
}

/// Resolves when the input has ended. A server that stops ends it itself.
async fn ends_in_a_stall(connection: &Connection, thread: &NodeThread) -> bool {
    loop {
        let step = connection.steps.get();
        let is_stalled = || connection.steps.get() == step;
        thread.sleep(HALF_CLOSE_MAX).await;
        if is_stalled() && connection.stream.has_input_ended() {
            return false;
        }
        let since = Instant::now();
        while is_stalled() {
            if since.elapsed() >= STALL_MIN && connection.stream.has_input_ended() {
                return true;
            }
            // Other waits notice a close themselves. Only this task changes the phase, so no waker is needed.
            let is_working = || connection.phase.get() == Phase::Working && !connection.skips_requests.get();
            future::poll_fn(|_| if is_working() { Poll::Ready(()) } else { Poll::Pending }).await;
            thread.sleep(CHECK_INTERVAL).await;
        }
    }
}
