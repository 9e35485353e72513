//! Connections at the cluster port that have not yet sent their request.
//!
//! Guards: slow peers cannot lock members out. At the limit, the oldest connection is closed to
//! admit the newest.

use std::collections::VecDeque;
use std::io;
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const PENDING_MAX: usize = 64;
/// Time limit for the whole handshake. A socket timeout applies to each call, so a peer that sends
/// one byte per second would never reach it.
const DEADLINE: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Handshakes(Mutex<PendingHandshakes>);

#[derive(Default)]
struct PendingHandshakes {
    last_id: u64,
    pending: VecDeque<(u64, Instant, TcpStream)>,
}

impl Handshakes {
    /// Registers a connection and closes overdue ones. The other nodes' health checks call this
    /// every second.
    pub fn register(&self, stream: &TcpStream) -> io::Result<u64> {
        let (stream, mut state) = (stream.try_clone()?, self.0.lock());
        while let Some((_, started_at, oldest)) = state.pending.front()
            && (state.pending.len() >= PENDING_MAX || started_at.elapsed() > DEADLINE)
        {
            let peer = oldest.peer_addr().map_or_else(|_| String::new(), |peer| peer.to_string());
            tracing::warn!(client.address = %peer, "closed a connection to the cluster port: its handshake is too slow");
            // This wakes the connection's thread. It fails only if the peer has already
            // disconnected.
            let _ = oldest.shutdown(Shutdown::Both);
            state.pending.pop_front();
        }
        state.last_id += 1;
        let id = state.last_id;
        state.pending.push_back((id, Instant::now(), stream));
        Ok(id)
    }

    pub fn unregister(&self, id: u64) {
        self.0.lock().pending.retain(|(other, ..)| *other != id);
    }
}
