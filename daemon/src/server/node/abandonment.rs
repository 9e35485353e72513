//! Notices that a client has given up on writes that still wait in the cluster.
//!
//! Guards: such writes are not tried again. Their client may have written the same keys through
//! another node since.
//! Does not: cancel an attempt that is running, or affect a client that closes its sending side
//! with its last request and then waits for the replies.

use std::time::Duration;

use futures_lite::future;

use super::thread::NodeThread;
use crate::connection::handle::{Connection, Phase};
use crate::connection::registry::ClientFlags;

const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// A client that streams requests may end its input during any shorter wait, and still expects them to run.
const STALL_MIN: Duration = Duration::from_millis(200);
/// A blocked command watches its client itself, so this only finds the end of that wait.
const BLOCKED_INTERVAL: Duration = Duration::from_millis(500);

/// Sets [`ClientFlags::ABANDONED`] if the client closes the connection, unless it does so at once. Never resolves.
pub async fn watch(connection: &Connection, thread: &NodeThread) {
    thread.sleep(CHECK_INTERVAL).await;
    if !connection.stream.has_input_ended() {
        thread.sleep(STALL_MIN).await;
        while !connection.stream.has_input_ended() {
            thread
                .sleep(if connection.phase.get() == Phase::Blocked { BLOCKED_INTERVAL } else { CHECK_INTERVAL })
                .await;
        }
        // A server that stops ends the input itself.
        connection.info.set(ClientFlags::ABANDONED, !thread.follower.shared.services.is_stopping());
        connection.info.mailbox.wake();
    }
    future::pending().await
}
