//! The connection handle, shared by the connection's task and its thread's housekeeping task.

use std::cell::Cell;
use std::sync::Arc;

use corering_exec::config::OutputLimit;

use super::registry::ClientInfo;
use super::transactions::Transactions;
use super::transport::Transport;

/// What a connection's task is doing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// Idle: waiting for a request.
    Receiving,
    Working,
    /// Blocked, for example on a lock.
    Blocked,
    /// Waiting for the peer to read `bytes` of replies.
    Sending {
        bytes: u64,
    },
}

pub struct Connection {
    pub info: Arc<ClientInfo>,
    pub stream: Transport,
    pub transactions: Transactions,
    pub phase: Cell<Phase>,
    pub since_ms: Cell<u64>,
    /// Since when the queued messages have exceeded the soft limit. Zero if they do not.
    pub over_limit_since_ms: Cell<u64>,
    /// The thread-balancing round in which the connection last had a request.
    pub active_round: Cell<u32>,
    /// At a cluster node: counts the requests and batches that have ended.
    pub steps: Cell<u32>,
    /// No further request starts: the client has given up, or has switched to library calls.
    pub skips_requests: Cell<bool>,
}

impl Connection {
    pub fn new(info: Arc<ClientInfo>, stream: Transport) -> Connection {
        Connection {
            info,
            stream,
            transactions: Transactions::default(),
            phase: Cell::new(Phase::Working),
            since_ms: Cell::new(0),
            over_limit_since_ms: Cell::new(0),
            active_round: Cell::new(0),
            steps: Cell::new(0),
            skips_requests: Cell::new(false),
        }
    }

    /// Whether the queued messages have exceeded the soft limit for longer than `limit` allows.
    pub fn exceeds_soft_limit(&self, limit: OutputLimit, now_ms: u64) -> bool {
        if limit.soft_bytes == 0 || (self.info.mailbox.bytes() as u64) < limit.soft_bytes {
            self.over_limit_since_ms.set(0);
            return false;
        }
        if self.over_limit_since_ms.get() == 0 {
            self.over_limit_since_ms.set(now_ms.max(1));
        }
        now_ms.saturating_sub(self.over_limit_since_ms.get()) > limit.soft_seconds * 1000
    }

    pub fn set_phase(&self, phase: Phase, now_ms: u64) {
        self.phase.set(phase);
        self.since_ms.set(now_ms);
    }
}
